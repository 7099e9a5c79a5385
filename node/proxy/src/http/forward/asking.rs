//! The client of a request, as the code that asks an endpoint sees it.

use std::task::Poll;

use crate::{
    http::{
        ask::Front,
        body::{Arriving, BodyError, Encode, Outgoing, Source},
        connection::Client,
        filter::{Direction, Filtered},
        head::Head,
        headers::{self, Outward},
        mirror::Copy,
        splice::Rest,
    },
    metrics::Count,
};

/// The client of a request that is being sent to an endpoint: the source of its body, and the one to be told of interim
/// responses.
pub(super) struct Asking<'a, C> {
    pub(super) body: Arriving<'a, C>,
    pub(super) down: &'a mut Outgoing,
    pub(super) sent: &'a Count,
    pub(super) is_http10: bool,
    /// The copy of the request for a mirror, if there is one.
    pub(super) copy: Option<&'a mut Copy>,
    /// The filters of the request; `None`: the app has none.
    pub(super) filtered: Option<&'a mut Filtered>,
}

impl<C> Asking<'_, C> {
    /// The filters, if the body goes through them.
    fn body_filters(&self) -> Option<&Filtered> {
        self.filtered.as_deref().filter(|filtered| filtered.reads(Direction::Request))
    }
}

impl<C: Client> Source for Asking<'_, C> {
    fn poll_bytes(&mut self, cx: &mut std::task::Context<'_>) -> Poll<Result<(), BodyError>> {
        match &mut self.filtered {
            Some(filtered) if filtered.reads(Direction::Request) => {
                filtered.poll(Direction::Request, cx, &mut self.body)
            }
            Some(_) | None => self.body.poll_bytes(cx),
        }
    }

    fn bytes(&self) -> &[u8] {
        self.body_filters().map_or_else(|| self.body.bytes(), |filtered| filtered.bytes(Direction::Request))
    }

    fn consume(&mut self, n: usize) {
        if let Some(copy) = &mut self.copy {
            let bytes = match &self.filtered {
                Some(filtered) if filtered.reads(Direction::Request) => filtered.bytes(Direction::Request),
                Some(_) | None => self.body.bytes(),
            };
            copy.take(&bytes[..n]);
        }
        match &mut self.filtered {
            Some(filtered) if filtered.reads(Direction::Request) => filtered.consume(Direction::Request, n),
            Some(_) | None => self.body.consume(n),
        }
    }

    fn is_end(&self) -> bool {
        self.body_filters().map_or_else(|| self.body.is_end(), |filtered| filtered.is_end(Direction::Request))
    }

    fn is_long(&self) -> bool {
        // Filters and mirrors see every byte.
        self.body_filters().is_none() && self.copy.is_none() && self.body.is_long()
    }

    fn rest(&mut self) -> Option<Rest<'_>> {
        self.body.rest()
    }

    fn trailers(&self) -> &[u8] {
        self.body_filters()
            .map_or_else(|| self.body.trailers(), |filtered| filtered.trailers(Direction::Request))
    }
}

impl<C: Client> Front for Asking<'_, C> {
    fn poll_gone(&mut self, cx: &mut std::task::Context<'_>) -> Poll<()> {
        if self.filtered.as_mut().is_some_and(|filtered| filtered.poll_interrupt(cx).is_ready()) {
            return Poll::Ready(());
        }
        self.body.poll_gone(cx)
    }

    fn inform(&mut self, response: &mut Head) {
        // RFC 9110 §15.2: HTTP/1.0 has no interim responses.
        if !self.is_http10 {
            let outward = Outward { upgrade: false, chunked: false, connection: None, date: &[] };
            headers::sanitize_response(response, &outward);
            if C::IS_FRAMED {
                // If this fails, reading from the client will tell.
                let _unheard = self.body.from.send_head(response, false);
                return;
            }
            let out = self.down.begin(Encode::Plain);
            response.write_status_line(out);
            response.write_fields(out);
            out.extend_from_slice(b"\r\n");
        }
    }

    fn expect_trailers(&mut self) {
        if C::IS_FRAMED {
            self.body.body.end_with_frames();
        }
    }

    fn go_on(&mut self) {
        if C::IS_FRAMED {
            let _unheard = self.body.from.send_continue();
            return;
        }
        self.down.begin(Encode::Plain).extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
    }

    fn poll_informed(&mut self, cx: &mut std::task::Context<'_>) -> Poll<()> {
        // If this fails, reading from the client will tell.
        self.down.poll_head(cx, self.body.from, self.sent).map(drop)
    }
}
