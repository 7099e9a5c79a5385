//! Takes exchanges through the filters of their app: requests from the first filter to the last, responses back.
//!
//! Filters run on the thread of the worker. One that waits for something stops its own exchange only.

use std::{
    future::poll_fn,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
};

pub(super) use flotilla_filter::Direction;
use flotilla_filter::{Crash, LocalReply, Verdict};

use super::{
    ask::is_grpc,
    body::{BodyError, Framing, Source},
    deadline::Deadline,
    edit::is_editable,
    head::{Head, Tag, lines::write_line},
    refusal::Refusal,
    reply::{Answer, is_bodiless},
};
use crate::{
    config::FilterFailure,
    serving::generation::LocalServing,
    worker::{Worker, clock::Expired},
};

mod errand;
mod local;
mod local_response;
mod properties;
mod view;

use errand::{lines_of, pairs_of};
use local::Running;
pub(crate) use local::{LocalFilter, start_all};
pub(crate) use view::{Facts, View};

pub(crate) type Instance = flotilla_filter::Instance<View>;

/// Most bytes of a body that filters may hold back.
const HELD_BYTES_MAX: usize = 16 << 20;

/// An exchange on its way through the filters of its app. Dropping it tells them that the exchange is over.
pub(crate) struct Filtered {
    worker: Rc<Worker>,
    serving: Rc<LocalServing>,
    view: Arc<View>,
    links: Vec<Link>,
    /// The bodies, by [`Direction`].
    bodies: [Body; 2],
    /// Why the exchange does not go on.
    stop: Option<Refusal>,
}

/// One filter of an exchange.
struct Link {
    local: Rc<LocalFilter>,
    running: Running,
    /// The id by which the filter knows the exchange.
    id: i32,
    /// Whether the exchange goes past this filter, because it has failed and may.
    is_out: bool,
    /// Whether the filter has been called with the request headers.
    has_seen_request: bool,
    /// What the filter holds back, by [`Direction`].
    holds: [Option<End>; 2],
}

/// What comes behind the bytes of a body that are there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// More bytes.
    More,
    Nothing,
    Trailers,
}

/// A body on its way through the filters.
#[derive(Default)]
struct Body {
    /// Whether the filters look at it.
    is_read: bool,
    /// Bytes that have passed all filters, and how many of them were used.
    passed: Vec<u8>,
    used: usize,
    /// Whether all of it has gone into the first filter.
    has_ended: bool,
    /// Whether all of it has passed the last filter.
    is_whole: bool,
    /// The trailers as field lines.
    trailers: Vec<u8>,
    /// How many bytes are still to come, if the length was announced.
    left: Option<u64>,
}

impl Filtered {
    /// Creates a context for the request in each filter, after waiting for those that are being restarted.
    pub(super) async fn open(
        worker: &Rc<Worker>,
        serving: &Rc<LocalServing>,
        request: &Head,
        facts: Facts,
        deadline: &Deadline,
    ) -> Result<Filtered, Refusal> {
        let view = Arc::new(View::new(facts, request.clone()));
        let filters = &serving.local.filters;
        let mut filtered = Filtered {
            worker: Rc::clone(worker),
            serving: Rc::clone(serving),
            view,
            links: Vec::with_capacity(filters.len()),
            bodies: Default::default(),
            stop: None,
        };
        for local in filters {
            let running = match local.running(worker, serving) {
                Some(running) => Some(running),
                None => Box::pin(within(worker, deadline, local.wait_until_running(worker, serving))).await?,
            };
            let opened = running.map(|running| {
                let opened = running.borrow_mut().open(Arc::clone(&filtered.view));
                (running, opened)
            });
            match opened {
                Some((running, Ok(id))) => {
                    let (local, holds) = (Rc::clone(local), [None; 2]);
                    filtered.links.push(Link {
                        local,
                        running,
                        id,
                        is_out: false,
                        has_seen_request: false,
                        holds,
                    });
                }
                Some((_, Err(crash))) => {
                    local.fail(&crash);
                    may_go_on(local)?;
                }
                None => may_go_on(local)?,
            }
        }
        Ok(filtered)
    }

    /// Passes the request headers through the filters, and copies the result to `request`. `body`: how its body is
    /// framed, which may change.
    pub(super) async fn request(
        &mut self,
        request: &mut Head,
        body: &mut Framing,
        deadline: &Deadline,
    ) -> Result<(), Refusal> {
        let passed = self.head(Direction::Request, *body == Framing::Length(0), deadline).await;
        let mut parts = self.view.parts();
        parts.is_open[Direction::Request as usize] = false;
        passed?;
        *body = frame_request(&mut parts.request, *body, self.has_reader(Direction::Request));
        request.clone_from(&parts.request);
        drop(parts);
        self.expect(Direction::Request, *body, *body);
        Ok(())
    }

    /// Shows the filters the head of a response, and takes over their changes. `body`: how its body is framed. Returns
    /// whether the body may get another length than it has.
    pub(super) async fn respond(
        &mut self,
        response: &mut Head,
        body: Framing,
        endpoint: Option<String>,
        deadline: &Deadline,
    ) -> Result<bool, Refusal> {
        let (status, length) = (response.status(), view::content_length(response));
        {
            let mut parts = self.view.parts();
            parts.response = Some(std::mem::take(response));
            parts.is_open[Direction::Response as usize] = true;
            parts.upstream = endpoint;
        }
        let shown = self.head(Direction::Response, body == Framing::Length(0), deadline).await;
        let mut parts = self.view.parts();
        parts.is_open[Direction::Response as usize] = false;
        let is_head = parts.request.method() == b"HEAD";
        if let Some(head) = &parts.response {
            response.clone_from(head);
        }
        drop(parts);
        shown?;
        if !is_head && is_bodiless(status) != is_bodiless(response.status()) {
            // The new status contradicts the framing of the target's response, so only its headers are used.
            let mut fields = view::pairs(response, false);
            fields.retain(|(name, _)| name != b"date");
            return Err(self.answer(LocalReply {
                status: response.status(),
                fields,
                ..LocalReply::default()
            }));
        }
        let received = body;
        let body = match body {
            // Here `content-length` describes a body that is not sent (RFC 9110 §8.6).
            _ if is_head || status == 304 => body,
            Framing::Length(1..) if self.has_reader(Direction::Response) => {
                view::content_length(response).map_or(Framing::UntilClose, Framing::Length)
            }
            // The body cannot get another length, or is streamed without one.
            Framing::Length(_) | Framing::Chunked | Framing::UntilClose => {
                view::set_content_length(response, length);
                body
            }
        };
        self.expect(Direction::Response, received, body);
        Ok(body == Framing::UntilClose)
    }

    /// Whether a filter has a callback for the body of this direction.
    fn has_reader(&self, way: Direction) -> bool {
        self.links.iter().any(|link| !link.is_out && link.running.borrow().reads_body(way))
    }

    /// Prepares for a body that arrives with the framing `received` and leaves with the framing `body`.
    fn expect(&mut self, way: Direction, received: Framing, body: Framing) {
        self.bodies[way as usize] = Body {
            is_read: received != Framing::Length(0) && self.has_reader(way),
            left: match body {
                Framing::Length(length) => Some(length),
                Framing::Chunked | Framing::UntilClose => None,
            },
            ..Body::default()
        };
    }

    /// Whether the body has to go through [`Sifted`].
    pub(super) fn reads(&self, way: Direction) -> bool {
        self.bodies[way as usize].is_read
    }

    /// Why the exchange does not go on, once a body has broken off with [`BodyError::Filter`].
    pub(super) fn take_stop(&mut self) -> Option<Refusal> {
        self.stop.take()
    }

    /// Ready once a filter has responded or closed the stream on its own, such as after a call that did not pause the
    /// request. [`Filtered::take_stop`] then returns the outcome.
    pub(super) fn poll_interrupt(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.stop.is_none() {
            let verdict = self.links.iter().filter(|link| !link.is_out).find_map(|link| {
                match link.running.borrow_mut().poll_interrupt(link.id, cx) {
                    Poll::Ready(verdict) => Some(verdict),
                    Poll::Pending => None,
                }
            });
            self.stop = verdict.map(|verdict| match verdict {
                Verdict::Reply(reply) => self.answer(reply),
                Verdict::Close | Verdict::Go | Verdict::Wait => Refusal::Gone,
            });
        }
        if self.stop.is_some() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// The index of the filter that sees what goes this way as the `turn`-th one, from 0.
    fn at(&self, way: Direction, turn: usize) -> usize {
        match way {
            Direction::Request => turn,
            Direction::Response => self.links.len() - 1 - turn,
        }
    }

    async fn head(&mut self, way: Direction, is_end: bool, deadline: &Deadline) -> Result<(), Refusal> {
        for turn in 0..self.links.len() {
            let at = self.at(way, turn);
            if self.links[at].is_out {
                continue;
            }
            self.links[at].has_seen_request = true;
            let count = {
                let parts = self.view.parts();
                match way {
                    Direction::Request => view::count(&parts.request),
                    Direction::Response => parts.response.as_ref().map_or(0, view::count),
                }
            };
            let mut verdict = self.tell(at, |instance, id| instance.head(id, way, count, is_end))?;
            if verdict == Verdict::Wait {
                let link = &self.links[at];
                let decided = poll_fn(|cx| link.running.borrow_mut().poll(link.id, way, cx));
                let decided = within(&self.worker, deadline, decided).await?;
                verdict = self.judge(at, decided)?;
            }
            match verdict {
                Verdict::Go | Verdict::Wait => {}
                Verdict::Reply(reply) => return Err(self.answer(reply)),
                Verdict::Close => return Err(Refusal::Gone),
            }
        }
        Ok(())
    }

    /// Tells a filter of something, and does what it asks for.
    fn tell(
        &mut self,
        at: usize,
        event: impl FnOnce(&mut Instance, i32) -> Result<Verdict, Crash>,
    ) -> Result<Verdict, Refusal> {
        let link = &self.links[at];
        let has_crashed = link.running.borrow().has_crashed();
        let told = event(&mut link.running.borrow_mut(), link.id);
        if told.is_ok() {
            link.local.settle(&self.worker, &self.serving, &link.running);
        } else if !has_crashed && let Err(crash) = &told {
            link.local.fail(crash);
        }
        self.judge(at, told)
    }

    /// Decides what a failure of a filter means for the exchange.
    fn judge(&mut self, at: usize, told: Result<Verdict, Crash>) -> Result<Verdict, Refusal> {
        let rejected = self.view.parts().rejected.take();
        if let Some(name) = rejected {
            let local = &self.links[at].local;
            local.fail(&Crash(format!("it set the header `{name}` to something that cannot be sent")));
            may_go_on(local)?;
        }
        told.or_else(|_crash| {
            may_go_on(&self.links[at].local)?;
            self.links[at].is_out = true;
            Ok(Verdict::Go)
        })
    }

    /// The answer that a filter gives itself.
    fn answer(&self, reply: LocalReply) -> Refusal {
        let reply = if is_grpc(&self.view.parts().request) { reply.into_grpc() } else { reply };
        let LocalReply { status, fields, mut body, grpc_status: _ } = reply;
        let mut lines = Vec::new();
        let mut add = |name: &[u8], value: &[u8]| write_line(name, value.trim_ascii(), &mut lines);
        let is_proper = |name: &[u8], value: &[u8]| {
            let name = http::HeaderName::from_bytes(name);
            name.is_ok_and(|name| is_editable(&name)) && http::HeaderValue::from_bytes(value).is_ok()
        };
        fields
            .iter()
            .filter(|(name, value)| is_proper(name, value))
            .for_each(|(name, value)| add(name, value));
        if is_bodiless(status) {
            body.clear();
        }
        // As in Envoy, whose filters rely on it.
        if !body.is_empty() && !fields.iter().any(|(name, _)| name.eq_ignore_ascii_case(b"content-type")) {
            write_line(b"content-type", b"text/plain", &mut lines);
        }
        Refusal::answer_with(Answer { status, fields: lines, body: body.into() })
    }

    /// Takes bytes of a body through the filters, from the one at `from` in their order.
    fn pass(&mut self, way: Direction, from: usize, mut bytes: Vec<u8>, end: End) -> Result<(), Refusal> {
        for turn in from..self.links.len() {
            // Without a callback there is no verdict, and what the next filter holds must stay held.
            if bytes.is_empty() && end == End::More {
                return Ok(());
            }
            let at = self.at(way, turn);
            if self.links[at].is_out || !self.links[at].running.borrow().reads_body(way) {
                continue;
            }
            let mut verdict = Verdict::Go;
            if !bytes.is_empty() || end == End::Nothing {
                verdict =
                    self.tell(at, |instance, id| instance.body(id, way, &bytes, end == End::Nothing))?;
            }
            if end == End::Trailers
                && matches!(verdict, Verdict::Go | Verdict::Wait)
                && !self.links[at].is_out
            {
                let count = self.view.parts().trailers[way as usize].len();
                verdict = self.tell(at, |instance, id| instance.trailers(id, way, count))?;
            }
            let link = &mut self.links[at];
            let mut instance = link.running.borrow_mut();
            match verdict {
                Verdict::Go => {
                    bytes.clear();
                    instance.take_body(link.id, way, &mut bytes);
                    link.holds[way as usize] = None;
                }
                Verdict::Wait => {
                    let held = instance.buffered_len(link.id, way);
                    link.holds[way as usize] = Some(end);
                    return if held > HELD_BYTES_MAX { Err(Refusal::TooLarge) } else { Ok(()) };
                }
                Verdict::Reply(reply) => {
                    drop(instance);
                    return Err(self.answer(reply));
                }
                Verdict::Close => return Err(Refusal::Gone),
            }
        }
        let body = &mut self.bodies[way as usize];
        if let Some(left) = &mut body.left {
            let fits = left.checked_sub(bytes.len() as u64).filter(|left| end == End::More || *left == 0);
            let Some(now) = fits else {
                tracing::warn!(
                    app = %self.serving.local.generation.config.app,
                    "a filter has produced a body whose length is not its `content-length`"
                );
                return Err(Refusal::Filter);
            };
            *left = now;
        }
        body.passed.append(&mut bytes);
        if end != End::More {
            body.is_whole = true;
            body.trailers = lines_of(&self.view.parts().trailers[way as usize]);
        }
        Ok(())
    }

    /// Lets go on what filters have held back and hold no longer.
    fn release(&mut self, way: Direction, cx: &Context<'_>) -> Result<(), Refusal> {
        for turn in (0..self.links.len()).rev() {
            let at = self.at(way, turn);
            let Some(end) = self.links[at].holds[way as usize] else { continue };
            let link = &self.links[at];
            let Poll::Ready(decided) = link.running.borrow_mut().poll(link.id, way, cx) else { continue };
            match self.judge(at, decided)? {
                Verdict::Go => {
                    let mut bytes = Vec::new();
                    let link = &mut self.links[at];
                    link.holds[way as usize] = None;
                    link.running.borrow_mut().take_body(link.id, way, &mut bytes);
                    self.pass(way, turn + 1, bytes, end)?;
                }
                Verdict::Wait => {}
                Verdict::Reply(reply) => return Err(self.answer(reply)),
                Verdict::Close => return Err(Refusal::Gone),
            }
        }
        Ok(())
    }

    /// Ready once there are bytes that have passed all filters, as [`Source::poll_bytes`]. `source`: where the body comes from.
    pub(super) fn poll<S: Source + ?Sized>(
        &mut self,
        way: Direction,
        cx: &mut Context<'_>,
        source: &mut S,
    ) -> Poll<Result<(), BodyError>> {
        loop {
            let body = &mut self.bodies[way as usize];
            if body.used < body.passed.len() || body.is_whole {
                return Poll::Ready(Ok(()));
            }
            body.passed.clear();
            body.used = 0;
            if self.stop.is_some() {
                return Poll::Ready(Err(BodyError::Filter));
            }
            let has_ended = body.has_ended;
            let mut moved = self.release(way, cx);
            let body = &self.bodies[way as usize];
            if moved.is_ok() && body.passed.is_empty() && !body.is_whole {
                if has_ended {
                    return Poll::Pending;
                }
                match source.poll_bytes(cx) {
                    Poll::Ready(Ok(())) => {}
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                    Poll::Pending => return Poll::Pending,
                }
                let bytes = source.bytes().to_vec();
                source.consume(bytes.len());
                self.view.parts().body_bytes[way as usize] += bytes.len() as u64;
                let end = match source.is_end() {
                    false => End::More,
                    true if source.trailers().is_empty() => End::Nothing,
                    true => {
                        self.view.parts().trailers[way as usize] = pairs_of(source.trailers());
                        End::Trailers
                    }
                };
                self.bodies[way as usize].has_ended = end != End::More;
                moved = self.pass(way, 0, bytes, end);
            }
            if let Err(refusal) = moved {
                self.stop = Some(refusal);
            }
        }
    }
}

impl Filtered {
    pub(super) fn bytes(&self, way: Direction) -> &[u8] {
        let body = &self.bodies[way as usize];
        &body.passed[body.used..]
    }

    pub(super) fn consume(&mut self, way: Direction, n: usize) {
        self.bodies[way as usize].used += n;
    }

    pub(super) fn is_end(&self, way: Direction) -> bool {
        self.bodies[way as usize].is_whole
    }

    pub(super) fn trailers(&self, way: Direction) -> &[u8] {
        &self.bodies[way as usize].trailers
    }
}

/// Waits for a filter until the deadline of the request.
async fn within<T>(
    worker: &Worker,
    deadline: &Deadline,
    future: impl Future<Output = T>,
) -> Result<T, Refusal> {
    let mut future = pin!(future);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Ok(output)),
        Poll::Pending => deadline.poll_expired(&worker.clock, cx).map(|expired| match expired {
            Expired::Deadline => Err(Refusal::ResponseTimeout),
            Expired::Cut => Err(Refusal::Cut),
        }),
    })
    .await
}

/// Makes the framing headers of a request agree with the `content-length` that the filters have left, and returns the framing
/// towards the target. `may_change`: a filter can change the body.
fn frame_request(request: &mut Head, received: Framing, may_change: bool) -> Framing {
    let announced = request.facts().length;
    if received == Framing::Length(0) || !may_change || view::content_length(request) == announced {
        view::set_content_length(request, announced);
        return received;
    }
    // With a length of 0 the client's body would not be read at all, so that one is sent chunked too.
    let length = view::content_length(request).filter(|length| *length > 0);
    view::set_content_length(request, length);
    request.retain(|field| field.tag != Tag::TransferEncoding);
    if length.is_none() {
        request.add("Transfer-Encoding", &[b"chunked"]);
    }
    length.map_or(Framing::Chunked, Framing::Length)
}

/// Whether exchanges go on without a filter that has failed.
fn may_go_on(local: &LocalFilter) -> Result<(), Refusal> {
    match local.filter.config.failure {
        FilterFailure::Closed => Err(Refusal::Filter),
        FilterFailure::Open => Ok(()),
    }
}

impl Drop for Filtered {
    fn drop(&mut self) {
        for link in &self.links {
            if link.running.borrow().has_crashed() {
                continue;
            }
            let closed = link.running.borrow_mut().close(link.id);
            match closed {
                Ok(()) => link.local.settle(&self.worker, &self.serving, &link.running),
                Err(crash) => link.local.fail(&crash),
            }
        }
    }
}

/// A body that goes through the filters of its exchange.
pub(super) struct Sifted<'a, S: ?Sized> {
    pub(super) source: &'a mut S,
    pub(super) filtered: &'a mut Filtered,
    pub(super) way: Direction,
}

impl<S: Source + ?Sized> Source for Sifted<'_, S> {
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.filtered.poll(self.way, cx, self.source)
    }

    fn bytes(&self) -> &[u8] {
        self.filtered.bytes(self.way)
    }

    fn consume(&mut self, n: usize) {
        self.filtered.consume(self.way, n);
    }

    fn is_end(&self) -> bool {
        self.filtered.is_end(self.way)
    }

    fn trailers(&self) -> &[u8] {
        self.filtered.trailers(self.way)
    }
}
