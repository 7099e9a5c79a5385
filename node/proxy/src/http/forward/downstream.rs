//! The downstream side of a forwarded request: reads the request body from the client, and sends interim (1xx)
//! responses to it.

use std::task::Poll;

use flotilla_http::{h1::BodyError, head::Head};
use flotilla_net::{metrics::LocalCounter, runtime::clock::Clock};
use flotilla_rules::{
    error::ProxyError,
    headers::{self, ResponseOptions},
    route::response_edits::ResponseEdits,
};

use super::REQUEST_BYTES;
use crate::{
    http::{
        body::{BodyEncoding, BodyReader, BodySource, MessageWriter},
        connection::Downstream,
        filter::{Direction, FilterChain},
        mirror::MirrorRequest,
        splice::RemainingBody,
        upstream::RequestSource,
    },
    limit::memory::{Need, Reservation},
    upstream::concurrency_limit::Permit,
    worker::Worker,
};

/// The client side of a request that is being sent upstream: supplies the request body, and receives interim responses.
pub(super) struct DownstreamBody<'a, C> {
    pub(super) body: BodyReader<'a, C>,
    pub(super) response_writer: &'a mut MessageWriter,
    pub(super) sent: &'a LocalCounter,
    pub(super) is_http10: bool,
    pub(super) is_first_request: bool,
    /// See [`RequestSource::app_permit`].
    pub(super) app_permit: Option<&'a mut Option<Permit>>,
    /// The reservation to which a stream window is added; `None` if the request reserves none.
    pub(super) memory: Option<&'a mut Reservation>,
    /// The route's changes to response headers, which also apply to 103 unless they have placeholders.
    pub(super) response_edits: Option<&'a ResponseEdits>,
    /// The copy of the request that is sent to a mirror pool; `None` if the request is not mirrored.
    pub(super) mirror: Option<&'a mut MirrorRequest>,
    /// The request's state in the app's chain of WebAssembly filters; `None` if the app has no filters.
    pub(super) filter_chain: Option<&'a mut FilterChain>,
}

impl<C> DownstreamBody<'_, C> {
    /// Returns the request's WebAssembly filter chain if its filters process the request body.
    fn body_filters(&self) -> Option<&FilterChain> {
        self.filter_chain.as_deref().filter(|chain| chain.filters_body(Direction::Request))
    }
}

impl<C: Downstream> BodySource for DownstreamBody<'_, C> {
    fn poll_bytes(&mut self, cx: &mut std::task::Context<'_>) -> Poll<Result<(), BodyError>> {
        match &mut self.filter_chain {
            Some(chain) if chain.filters_body(Direction::Request) => {
                chain.poll_body(Direction::Request, cx, &mut self.body)
            }
            Some(_) | None => self.body.poll_bytes(cx),
        }
    }

    #[inline]
    fn bytes(&self) -> &[u8] {
        self.body_filters().map_or_else(|| self.body.bytes(), |chain| chain.bytes(Direction::Request))
    }

    #[inline]
    fn consume(&mut self, n: usize) {
        if let Some(mirror) = self.mirror.take() {
            mirror.append_body(&self.bytes()[..n]);
            self.mirror = Some(mirror);
        }
        match &mut self.filter_chain {
            Some(chain) if chain.filters_body(Direction::Request) => chain.consume(Direction::Request, n),
            Some(_) | None => self.body.consume(n),
        }
    }

    fn is_end(&self) -> bool {
        self.body_filters().map_or_else(|| self.body.is_end(), |chain| chain.is_end(Direction::Request))
    }

    fn should_splice(&self) -> bool {
        // Filters and mirrors see every byte.
        self.body_filters().is_none() && self.mirror.is_none() && self.body.should_splice()
    }

    fn splice_source(&mut self) -> Option<RemainingBody<'_>> {
        self.body.splice_source()
    }

    fn trailers(&self) -> &[u8] {
        self.body_filters().map_or_else(|| self.body.trailers(), |chain| chain.trailers(Direction::Request))
    }
}

impl<C: Downstream> RequestSource for DownstreamBody<'_, C> {
    fn app_permit(&mut self) -> Option<&mut Option<Permit>> {
        self.app_permit.as_deref_mut()
    }

    fn reserve_window(&mut self, worker: &Worker) -> Result<(), ProxyError> {
        let Some(memory) = &mut self.memory else { return Ok(()) };
        // What a request body or an earlier attempt has reserved counts towards the window.
        let more = (2 * REQUEST_BYTES).saturating_sub(memory.bytes());
        if more == 0 || memory.grow(more, Need::Required) {
            return Ok(());
        }
        worker.limit_metrics.memory.inc();
        Err(ProxyError::Overloaded)
    }

    fn is_first_request(&self) -> bool {
        self.is_first_request
    }

    fn poll_disconnected(&mut self, cx: &mut std::task::Context<'_>) -> Poll<()> {
        if self.filter_chain.as_mut().is_some_and(|chain| chain.poll_interrupt(cx).is_ready()) {
            return Poll::Ready(());
        }
        self.body.poll_disconnected(cx)
    }

    fn poll_aborted(&mut self, cx: &mut std::task::Context<'_>, clock: &Clock) -> Poll<()> {
        self.body.poll_aborted(cx, clock)
    }

    fn send_interim(&mut self, response: &mut Head) {
        // RFC 9110 §15.2: HTTP/1.0 has no interim responses.
        if !self.is_http10 {
            let options = ResponseOptions { upgrade: false, chunked: false, connection: None, date: &[] };
            headers::sanitize_response(response, &options);
            if let Some(edits) = self.response_edits.filter(|_| response.status() == 103) {
                edits.apply(response, &[]);
            }
            if C::IS_FRAMED {
                // A failure here is detected by the next read from the client.
                let _ignored = self.body.io.send_head(response, false);
                return;
            }
            let out = self.response_writer.begin(BodyEncoding::Plain);
            response.write_status_line(out);
            response.write_headers(out);
            out.extend_from_slice(b"\r\n");
        }
    }

    fn bytes_received(&self) -> u64 {
        self.body.decoder.bytes()
    }

    fn waits_for_filter(&self) -> bool {
        self.body_filters().is_some_and(FilterChain::holds_request_body)
    }

    fn expect_trailers(&mut self) {
        if C::IS_FRAMED {
            self.body.decoder.read_until_end_stream();
        }
    }

    fn send_continue(&mut self) {
        if C::IS_FRAMED {
            let _ignored = self.body.io.send_continue();
            return;
        }
        self.response_writer.begin(BodyEncoding::Plain).extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
    }

    fn poll_flush_interim(&mut self, cx: &mut std::task::Context<'_>) -> Poll<()> {
        // A failure here is detected by the next read from the client.
        if C::IS_FRAMED {
            return std::pin::Pin::new(&mut *self.body.io).poll_flush(cx).map(drop);
        }
        self.response_writer.poll_write_head(cx, self.body.io, self.sent).map(drop)
    }
}
