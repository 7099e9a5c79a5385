//! Sends a request on a connection and waits for the head of its response.

use std::{
    future::poll_fn,
    task::{Context, Poll, ready},
    time::Duration,
};

use super::{Failure, Front, Question, Upload};
use crate::{
    config::UpstreamProtocol,
    http::{
        body::{Medium as _, MoveError, Outgoing},
        deadline::{Awaited, Deadline},
        head::Head,
        link::{HeadError, Link},
        splice,
    },
    metrics::AppCells,
    serving::generation::LocalServing,
    worker::{Worker, clock::Expired},
};

/// How long to wait for an endpoint's `100 Continue`. Then the body is sent anyway (RFC 9110 §10.1.1).
const EXPECT_WAIT: Duration = Duration::from_secs(1);
/// How many bytes of interim responses may precede the final one (RFC 9110 §15.2). They are buffered for a client that
/// does not read. The limit is not a count, because a long operation may send `102 Processing` every few seconds.
const INTERIM_BYTES_MAX: usize = 256 * 1024;
/// What an interim response counts for besides its headers, in bytes.
const INTERIM_OVERHEAD: usize = 32;
/// How long an endpoint may accept nothing of a request body. This is below the `TCP_USER_TIMEOUT` of the connection,
/// which would look like a reset and cause a 502 instead of a 504.
const SEND_TIMEOUT: Duration = Duration::from_secs(55);

struct Sending<'a, F> {
    worker: &'a Worker,
    cells: &'a AppCells,
    deadline: &'a mut Deadline,
    front: &'a mut F,
    link: &'a mut Link,
    up: &'a mut Outgoing,
    response: &'a mut Head,
    upload: Upload,
    /// Whether there is a body that the endpoint has not taken yet.
    has_body: bool,
    /// What of the request had moved before.
    begun: u64,
    interim_bytes: usize,
    /// Whether the upload waits for the endpoint to accept data, and not for the sender to provide it.
    is_blocked: bool,
    /// How long the sender may pause.
    idle: Duration,
    /// How long the endpoint may accept nothing of the body.
    send: Duration,
    /// How long the endpoint may take once it has the request.
    answer: Duration,
}

/// The shorter of two timeouts; zero = no limit.
fn shorter(one: Duration, other: Duration) -> Duration {
    match (one, other) {
        (one, Duration::ZERO) => one,
        (Duration::ZERO, other) => other,
        (one, other) => one.min(other),
    }
}

/// Sends the request of `question`. Returns how much of it the endpoint has taken when it answers.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
pub(super) fn send<F: Front>(
    worker: &Worker,
    serving: &LocalServing,
    deadline: &mut Deadline,
    question: &mut Question<'_>,
    needs: UpstreamProtocol,
    front: &mut F,
    link: &mut Link,
) -> impl Future<Output = Result<Upload, Failure>> {
    async move {
        let config = &serving.local.generation.config;
        let cells = &serving.local.cells;
        let Question { request, up, response, has_body, expects, .. } = question;
        // A gRPC stream may be silent for longer than an upload.
        let is_stream = needs == UpstreamProtocol::Http2;
        let mut sending = Sending {
            worker,
            cells,
            begun: up.moved(),
            upload: if *expects { Upload::Waiting } else { Upload::Going },
            has_body: *has_body,
            interim_bytes: 0,
            is_blocked: false,
            send: match is_stream {
                true => config.timeouts.stream_idle,
                false => shorter(config.timeouts.response_header, SEND_TIMEOUT),
            },
            idle: if is_stream { config.timeouts.stream_idle } else { config.timeouts.request_body },
            answer: shorter(config.timeouts.response_header, config.retry.per_try_timeout),
            deadline,
            front,
            link,
            up,
            response,
        };
        sending.begin(request)?;
        poll_fn(|cx| sending.poll(cx)).await
    }
}

impl<F: Front> Sending<'_, F> {
    fn begin(&mut self, request: &Head) -> Result<(), Failure> {
        if let Some(sent) = self.link.ask(request, &self.cells.sent_upstream) {
            sent.map_err(Failure::from)?;
            self.front.expect_trailers();
            if self.upload == Upload::Waiting {
                // In HTTP/2 an unwanted body costs one stream and not the connection, so there is no waiting for a `100
                // Continue`.
                self.upload = Upload::Going;
                self.front.go_on();
            }
        }
        let patience = match (self.has_body, self.upload) {
            (true, Upload::Waiting) => EXPECT_WAIT,
            (true, _) => self.idle,
            (false, _) => self.answer,
        };
        self.deadline.enter(&self.worker.clock, Awaited::Upstream, patience);
        self.up.let_splice(self.has_body && self.link.stream.is_plain());
        self.link.begin();
        Ok(())
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Upload, Failure>> {
        loop {
            self.poll_request(cx)?;
            match self.poll_head(cx)? {
                Poll::Ready(true) => return Poll::Ready(Ok(self.upload)),
                Poll::Ready(false) => continue,
                Poll::Pending => {}
            }
            if self.upload != Upload::Going && self.front.poll_gone(cx).is_ready() {
                return Poll::Ready(Err(Failure::Gone));
            }
            let _later: Poll<()> = self.front.poll_informed(cx);
            let expired = ready!(self.deadline.poll_expired(&self.worker.clock, cx));
            self.expire(expired)?;
        }
    }

    fn poll_request(&mut self, cx: &mut Context<'_>) -> Result<(), Failure> {
        let before = self.up.moved();
        let sent = &self.cells.sent_upstream;
        match self.upload {
            Upload::Waiting => {
                if let Poll::Ready(Err(_)) = self.up.poll_head(cx, &mut self.link.stream, sent) {
                    self.upload = Upload::Broken;
                }
            }
            Upload::Going => match splice::poll_send(
                cx,
                &self.worker.pipes,
                self.up,
                self.front,
                &mut self.link.stream,
                sent,
            ) {
                Poll::Ready(Ok(())) => self.upload = Upload::Done,
                Poll::Ready(Err(MoveError::Target)) => self.upload = Upload::Broken,
                Poll::Ready(Err(MoveError::Source(error))) => return Err(Failure::Body(error)),
                Poll::Pending => {}
            },
            Upload::Done | Upload::Broken => {}
        }
        if self.has_body {
            match self.upload {
                Upload::Done | Upload::Broken => {
                    self.has_body = false;
                    self.deadline.enter(&self.worker.clock, Awaited::Upstream, self.answer);
                }
                Upload::Going => {
                    let is_blocked = self.up.is_blocked(self.front);
                    if self.up.moved() != before || is_blocked != self.is_blocked {
                        self.is_blocked = is_blocked;
                        let window = if is_blocked { self.send } else { self.idle };
                        self.deadline.enter(&self.worker.clock, Awaited::Upstream, window);
                    }
                }
                Upload::Waiting => {}
            }
        }
        Ok(())
    }

    /// Ready with a head: whether it is that of the final response.
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, Failure>> {
        match ready!(self.link.poll_head(cx, &self.worker.buffers, self.cells, self.response)) {
            Ok(()) => {}
            Err(HeadError::Stale) if !self.link.is_shared() => {
                return Poll::Ready(Err(Failure::Stale { is_unsent: self.up.moved() == self.begun }));
            }
            Err(error) => return Poll::Ready(Err(error.into())),
        }
        match self.response.status() {
            100 if self.upload == Upload::Waiting => self.go_on(),
            101 | 200.. => return Poll::Ready(Ok(true)),
            status => {
                self.interim_bytes += self.response.len() + INTERIM_OVERHEAD;
                if self.interim_bytes > INTERIM_BYTES_MAX {
                    return Poll::Ready(Err(Failure::BrokeOff));
                }
                if status > 101 {
                    self.front.inform(self.response);
                }
            }
        }
        Poll::Ready(Ok(false))
    }

    /// The body is wanted now.
    fn go_on(&mut self) {
        self.upload = Upload::Going;
        self.front.go_on();
        self.deadline.enter(&self.worker.clock, Awaited::Upstream, self.idle);
    }

    fn expire(&mut self, expired: Expired) -> Result<(), Failure> {
        match (expired, self.upload) {
            (Expired::Cut, _) => Err(Failure::Cut),
            (Expired::Deadline, Upload::Waiting) => {
                self.go_on();
                Ok(())
            }
            (Expired::Deadline, Upload::Going) if self.has_body && !self.is_blocked => {
                self.worker.limits.body_idle.one();
                Err(Failure::UploadTimeout)
            }
            (Expired::Deadline, Upload::Going | Upload::Done | Upload::Broken) => {
                Err(Failure::ResponseTimeout)
            }
        }
    }
}
