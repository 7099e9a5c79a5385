//! Passes responses that no target sent through the response filters: those of routes and filters, and errors.
//!
//! As in Envoy, a filter sees a response only if it has seen the request headers, and sees at most one response.

use std::{future::poll_fn, task::Poll};

use super::{Direction, Filtered};
use crate::{
    http::{
        body::Framing,
        deadline::Deadline,
        head::{Head, Tag, lines::write_line},
        own::Own,
        refusal::Refusal,
        reply::Answer,
    },
    worker::clock::Expired,
};

impl Filtered {
    /// Returns the response as the filters leave it; `None` if they do not see it. `is_head`: the request's method is
    /// HEAD, so no body is sent.
    pub(in crate::http) async fn local_response(
        &mut self,
        response: &Answer,
        is_head: bool,
        deadline: &Deadline,
    ) -> Result<Option<Answer>, Refusal> {
        let (mut text, mut head) = (Vec::new(), Head::default());
        let head_len = response.write(&self.worker.date.at(self.worker.clock.now()), None, &mut text);
        if self.view.parts().response.is_some() || head.parse_response(&text[..head_len], head_len).is_err() {
            return Ok(None);
        }
        // A filter whose failure caused this response must not fail it again.
        for link in &mut self.links {
            link.is_out |= !link.has_seen_request || link.running.borrow().has_crashed();
        }
        self.stop = None;
        let length = if is_head { 0 } else { response.body.len() as u64 };
        self.respond(&mut head, Framing::Length(length), None, deadline).await?;
        let body = match self.reads(Direction::Response) {
            true => self.whole_body(&response.body, deadline).await?.into(),
            false => response.body.clone(),
        };
        let mut fields = Vec::new();
        // These are written again when the response is sent.
        let is_generated = |tag| matches!(tag, Tag::ContentLength | Tag::TransferEncoding | Tag::Date);
        for field in head.iter().filter(|field| !is_generated(field.tag)) {
            write_line(field.name, field.value, &mut fields);
        }
        Ok(Some(Answer { status: head.status(), fields, body }))
    }

    /// Passes a complete response body through the filters.
    async fn whole_body(&mut self, body: &[u8], deadline: &Deadline) -> Result<Vec<u8>, Refusal> {
        let (mut source, mut filtered) = (Own::new(body, |_| Poll::Pending), Vec::new());
        poll_fn(|cx| {
            while let Poll::Ready(polled) = self.poll(Direction::Response, cx, &mut source) {
                if polled.is_err() {
                    return Poll::Ready(Err(self.take_stop().unwrap_or(Refusal::Filter)));
                }
                let len = self.bytes(Direction::Response).len();
                filtered.extend_from_slice(self.bytes(Direction::Response));
                self.consume(Direction::Response, len);
                if self.is_end(Direction::Response) {
                    return Poll::Ready(Ok(std::mem::take(&mut filtered)));
                }
            }
            deadline.poll_expired(&self.worker.clock, cx).map(|expired| match expired {
                Expired::Deadline => Err(Refusal::ResponseTimeout),
                Expired::Cut => Err(Refusal::Cut),
            })
        })
        .await
    }
}
