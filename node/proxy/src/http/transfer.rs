//! The response on its way to the client, and what is left of the request on its way to the endpoint.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::AsyncWrite as _;

use super::{
    ask::{Answered, Upload},
    body::{Arriving, BodyError, Incoming, MoveError, Outgoing},
    compress::{Packer, Squeezed},
    connection::{Client, Close},
    deadline::{Awaited, Deadline},
    filter::{Direction, Filtered, Sifted},
    held::Held,
    link::Wire,
    splice,
};
use crate::{
    config::Timeouts,
    metrics::AppCells,
    serving::session::End,
    worker::{Worker, clock::Expired},
};

/// Both directions of a request that was answered. The heads of request and response are out, or lie in `up` and
/// `down`.
pub(super) struct Transfer<'a, C> {
    pub(super) io: &'a mut C,
    pub(super) held: &'a mut Held,
    pub(super) worker: &'a Worker,
    pub(super) deadline: &'a mut Deadline,
    pub(super) cells: &'a AppCells,
    pub(super) answered: Answered,
    /// The body of the request.
    pub(super) upload: &'a mut Incoming,
    pub(super) up: &'a mut Outgoing,
    /// The body of the response.
    pub(super) download: &'a mut Incoming,
    pub(super) down: &'a mut Outgoing,
    /// `None`: the response goes out as it is.
    pub(super) packer: Option<Box<Packer>>,
    /// The filters that the bodies go through; `None`: there are none.
    pub(super) filtered: Option<&'a mut Filtered>,
    pub(super) timeouts: &'a Timeouts,
    pub(super) state: State,
}

#[derive(Default)]
pub(super) struct State {
    /// Whether the endpoint ended the response before it was complete.
    pub(super) has_broken_off: bool,
    /// Whether the client had to be waited for.
    pub(super) has_waited: bool,
    /// Set once the response is complete and only the upload is left: whether that waits for the endpoint.
    is_upload_blocked: Option<bool>,
}

fn gone() -> Close {
    Close::Reset(End::Reset)
}

impl<C: Client> Transfer<'_, C> {
    /// Ready when the response is complete, or with what becomes of the connection because it is not.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Close>> {
        if self.state.is_upload_blocked.is_some() {
            return self.poll_rest_of_upload(cx);
        }
        let before = self.up.moved() + self.down.moved();
        if self.answered.upload == Upload::Going && self.poll_request(cx).is_err() {
            return Poll::Ready(Some(gone()));
        }
        if let Poll::Ready(ended) = self.poll_response(cx) {
            if self.answered.finishes_upload && ended.is_none() {
                return self.poll_rest_of_upload(cx);
            }
            return Poll::Ready(ended);
        }
        self.state.has_waited = true;
        if self.answered.upload != Upload::Going && self.arriving().poll_gone(cx).is_ready() {
            return Poll::Ready(Some(gone()));
        }
        if self.up.moved() + self.down.moved() != before {
            self.deadline.extend(&self.worker.clock);
        }
        self.deadline.poll_expired(&self.worker.clock, cx).map(|expired| {
            if expired == Expired::Deadline {
                self.worker.limits.body_idle.one();
            }
            Some(Close::Reset(expired.into()))
        })
    }

    /// Forwards the rest of the request body after a complete response. A failure here does not reset the client's
    /// connection, because that could destroy the response.
    #[cold]
    fn poll_rest_of_upload(&mut self, cx: &mut Context<'_>) -> Poll<Option<Close>> {
        self.state.has_waited = true;
        let before = self.up.moved();
        if self.answered.upload == Upload::Going && self.poll_request(cx).is_err() {
            return Poll::Ready(None);
        }
        let flushed = match &mut self.answered.link.stream {
            // The process must not exit while the shared connection still buffers the end of the upload.
            Wire::Shared(stream) if self.answered.upload == Upload::Done && self.worker.is_stopping() => {
                stream.poll_delivered(cx).map(Ok)
            }
            // Nothing reads from the endpoint any more, so only a flush sends what TLS has buffered.
            stream => Pin::new(stream).poll_flush(cx),
        };
        match (&flushed, self.answered.upload) {
            (Poll::Pending, Upload::Done) | (Poll::Pending | Poll::Ready(Ok(())), Upload::Going) => {}
            _ => return Poll::Ready(None),
        }
        let Self { io, held, upload, worker, cells, .. } = self;
        let source = Arriving {
            from: &mut **io,
            held,
            body: upload,
            buffers: &worker.buffers,
            received: &cells.received_client,
        };
        let is_blocked = flushed.is_pending() || self.up.is_blocked(&source);
        if self.state.is_upload_blocked.replace(is_blocked) != Some(is_blocked) || self.up.moved() != before {
            let window = if is_blocked { self.timeouts.stream_idle } else { self.timeouts.request_body };
            self.deadline.enter(&self.worker.clock, Awaited::Body, window);
        }
        self.deadline.poll_expired(&self.worker.clock, cx).map(|expired| match expired {
            Expired::Cut => Some(Close::Reset(End::Cut)),
            Expired::Deadline => {
                self.worker.limits.body_idle.one();
                self.answered.upload = Upload::Broken;
                None
            }
        })
    }

    fn arriving(&mut self) -> Arriving<'_, C> {
        Arriving {
            from: self.io,
            held: self.held,
            body: self.upload,
            buffers: &self.worker.buffers,
            received: &self.cells.received_client,
        }
    }

    /// Sends more of the request. Fails if the client has gone.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Result<(), BodyError> {
        let Self { io, held, worker, cells, answered, upload, up, filtered, .. } = self;
        let mut arriving = Arriving {
            from: &mut **io,
            held,
            body: upload,
            buffers: &worker.buffers,
            received: &cells.received_client,
        };
        let (to, sent) = (&mut answered.link.stream, &cells.sent_upstream);
        let filtered = filtered.as_deref_mut().filter(|filtered| filtered.reads(Direction::Request));
        let moved = match filtered {
            None => splice::poll_send(cx, &worker.pipes, up, &mut arriving, to, sent),
            Some(filtered) => {
                let mut sifted = Sifted { source: &mut arriving, filtered, way: Direction::Request };
                up.poll_move(cx, &mut sifted, to, sent)
            }
        };
        match moved {
            Poll::Ready(Ok(())) => answered.upload = Upload::Done,
            Poll::Ready(Err(MoveError::Target)) => answered.upload = Upload::Broken,
            // The response may still say why the rest is not wanted. The endpoint is told what the client said: no more
            // comes.
            Poll::Ready(Err(MoveError::Source(BodyError::BrokeOff)))
                if upload.sender.is_silent() && (C::IS_FRAMED || !answered.link.is_shared()) =>
            {
                answered.upload = Upload::Broken;
                // If the endpoint does not hear it, reading the response will tell.
                let _told: Poll<_> = Pin::new(&mut answered.link.stream).poll_shutdown(cx);
            }
            Poll::Ready(Err(MoveError::Source(error))) => return Err(error),
            Poll::Pending => {}
        }
        Ok(())
    }

    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Option<Close>> {
        if !self.state.has_broken_off {
            match ready!(self.poll_move(cx)) {
                Ok(()) => return Poll::Ready(None),
                Err(MoveError::Target) => return Poll::Ready(Some(gone())),
                Err(MoveError::Source(_)) => self.state.has_broken_off = true,
            }
        }
        // Whatever there is of the response goes out first, even if it is only the head.
        let sent = self.down.poll_head(cx, self.io, &self.cells.sent_client);
        sent.map(|sent| Some(if sent.is_ok() { Close::BrokeOff } else { gone() }))
    }

    fn poll_move(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), MoveError>> {
        let Self { io, worker, cells, answered, download, down, packer, filtered, .. } = self;
        let mut response = Arriving {
            from: &mut answered.link.stream,
            held: &mut answered.link.held,
            body: download,
            buffers: &worker.buffers,
            received: &cells.received_upstream,
        };
        if let Some(filtered) = filtered.as_deref_mut().filter(|filtered| filtered.reads(Direction::Response))
        {
            let mut sifted = Sifted { source: &mut response, filtered, way: Direction::Response };
            return match packer {
                None => down.poll_move(cx, &mut sifted, &mut **io, &cells.sent_client),
                Some(packer) => {
                    let mut squeezed = Squeezed { source: &mut sifted, packer };
                    down.poll_move(cx, &mut squeezed, &mut **io, &cells.sent_client)
                }
            };
        }
        match packer {
            None => splice::poll_send(cx, &worker.pipes, down, &mut response, &mut **io, &cells.sent_client),
            Some(packer) => {
                let mut squeezed = Squeezed { source: &mut response, packer };
                down.poll_move(cx, &mut squeezed, &mut **io, &cells.sent_client)
            }
        }
    }
}
