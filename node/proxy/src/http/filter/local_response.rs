//! Passes local responses through the response filters: direct responses of routes and filters, and proxy errors.
//!
//! As in Envoy, a filter sees a response only if it has seen the request headers, and sees at most one response.

use std::{future::poll_fn, task::Poll};

use flotilla_http::{
    h1::Framing,
    head::{Head, KnownHeader, header_lines::write_line},
};

use super::{Direction, FilterChain};
use crate::{
    http::{
        deadline::Deadline, direct_response::LocalResponse, error::ProxyError, subrequest::SubrequestBody,
    },
    runtime::clock::Expiry,
};

impl FilterChain {
    /// Returns the filtered response; `None` if it is not passed through the filters. `is_head`: the request's method
    /// is HEAD, so no body is sent.
    pub(in crate::http) async fn local_response(
        &mut self,
        response: &LocalResponse,
        is_head: bool,
        deadline: &Deadline,
    ) -> Result<Option<LocalResponse>, ProxyError> {
        let (mut text, mut head) = (Vec::new(), Head::default());
        let head_len = response.write(&self.worker.date.at(self.worker.clock.now()), None, &mut text);
        if self.context.state().response.is_some()
            || head.parse_response(&text[..head_len], head_len).is_err()
        {
            return Ok(None);
        }
        // A filter whose failure caused this response must not fail it again.
        for entry in &mut self.entries {
            entry.is_bypassed |= !entry.has_seen_request || entry.instance.borrow().has_crashed();
        }
        self.error = None;
        let length = if is_head { 0 } else { response.body.len() as u64 };
        self.on_response_headers(&mut head, Framing::Length(length), None, deadline).await?;
        let body = match self.filters_body(Direction::Response) {
            true => self.filter_full_body(&response.body, deadline).await?.into(),
            false => response.body.clone(),
        };
        let mut header_lines = Vec::new();
        // These headers are generated again when the response is sent.
        let is_generated = |tag| {
            matches!(tag, KnownHeader::ContentLength | KnownHeader::TransferEncoding | KnownHeader::Date)
        };
        for header in head.iter().filter(|header| !is_generated(header.kind)) {
            write_line(header.name, header.value, &mut header_lines);
        }
        Ok(Some(LocalResponse { status: head.status(), header_lines, body }))
    }

    /// Passes a complete response body through the filters.
    async fn filter_full_body(&mut self, body: &[u8], deadline: &Deadline) -> Result<Vec<u8>, ProxyError> {
        let (mut source, mut output) = (SubrequestBody::new(body, |_| Poll::Pending), Vec::new());
        poll_fn(|cx| {
            while let Poll::Ready(polled) = self.poll_body(Direction::Response, cx, &mut source) {
                if polled.is_err() {
                    return Poll::Ready(Err(self.take_error().unwrap_or(ProxyError::FilterFailed)));
                }
                let len = self.bytes(Direction::Response).len();
                output.extend_from_slice(self.bytes(Direction::Response));
                self.consume(Direction::Response, len);
                if self.is_end(Direction::Response) {
                    return Poll::Ready(Ok(std::mem::take(&mut output)));
                }
            }
            deadline.poll_expired(&self.worker.clock, cx).map(|expired| match expired {
                Expiry::Deadline => Err(ProxyError::ResponseTimeout),
                Expiry::Aborted => Err(ProxyError::Aborted),
            })
        })
        .await
    }
}
