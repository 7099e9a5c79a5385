//! Sends a request to an endpoint and reads the head of the response: chooses, connects, sends, and sends again where
//! that is safe.
//!
//! A request is executed once. It is sent again only if it is idempotent (RFC 9110 §9.2.2), or if no endpoint has acted
//! on it: none of it has left, or the endpoint says so (RFC 9113 §8.7). Every other repetition must be set by the user,
//! see [`crate::upstream::retry`].
//!
//! The sender of the request is a [`Front`]. Everything here is the same for clients and for requests of the proxy
//! itself.

use std::{
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use super::{
    body::{BodyError, Outgoing, Source},
    deadline::{Awaited, Deadline},
    h2::link::Carrier,
    head::Head,
    headers,
    hedge::Met,
    link::Link,
    refusal::Refusal,
    turn,
};
use crate::{
    config::{RetryConfig, UpstreamProtocol},
    log::Trail,
    metrics::AppCells,
    serving::generation::{LocalServing, Unchosen},
    tcp::stream::Stream,
    upstream::{
        connect::{Attempts, Chosen, Outcome, Unreachable},
        pool::{InFlight, Opening},
        retry::{self, Budget, Trouble},
    },
    worker::{Worker, clock::Expired},
};

mod failure;
mod kept;
mod needs;
mod private;
mod sending;

pub(super) use needs::is_grpc;
pub(crate) use private::{Owner, PrivateConnections};

use failure::Failure;
use kept::Kept;
use private::Lease;
use sending::send;

/// The sender of a request, who also waits for its response.
pub(crate) trait Front: Source {
    /// Ready once the sender no longer waits for the response. Called only while its body is not being read.
    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()>;
    /// Tells the sender of an interim response.
    fn inform(&mut self, response: &mut Head);
    /// Tells the sender that its body is wanted now.
    fn go_on(&mut self);
    /// Says that the endpoint takes trailers even behind a body of known length.
    fn expect_trailers(&mut self) {}
    /// Writes what [`Front::inform`] and [`Front::go_on`] have put down for the sender.
    fn poll_informed(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// A request that is ready to be sent.
pub(crate) struct Question<'a> {
    /// The index of the pool that takes the request.
    pub(crate) pool: usize,
    /// The hash that a hashing strategy chooses the endpoint by; `None` for all others.
    pub(crate) key: Option<u64>,
    pub(crate) request: &'a Head,
    /// The outgoing message. The head of the request is already in it, as text.
    pub(crate) up: &'a mut Outgoing,
    /// Where the head of the response is put.
    pub(crate) response: &'a mut Head,
    pub(crate) has_body: bool,
    /// Whether all of the request is in `up`, and sending it twice does no more than sending it once.
    pub(crate) may_repeat: bool,
    /// Whether sending the request twice does no more than sending it once (RFC 9110 §9.2.2).
    pub(crate) is_idempotent: bool,
    /// Whether the sender waits for `100 Continue` before it sends the body.
    pub(crate) expects: bool,
    /// The endpoints that were already asked for a hedged request; `None` for all others.
    pub(crate) met: Option<&'a Met>,
    /// Where the log finds the endpoints that were asked.
    pub(crate) trail: Option<&'a Trail>,
    /// The client that keeps the connection after an NTLM or Negotiate login; `None`: the connection is closed then.
    pub(crate) owner: Option<Owner<'a>>,
}

/// An endpoint that has answered. The head of its response was read, and the body is next on the link.
pub(crate) struct Answered {
    pub(crate) link: Link,
    pub(crate) in_flight: InFlight,
    /// How much of the request the endpoint has taken.
    pub(crate) upload: Upload,
    /// Whether the rest of the request body is still forwarded after the response has ended.
    pub(crate) finishes_upload: bool,
    /// Present if the connection is private to the client.
    lease: Option<Box<Lease>>,
}

impl Answered {
    /// Returns the connection to its pool or owner if it may carry another request, and closes it otherwise. `goes_on`:
    /// the response was read to its end and does not end the connection.
    pub(crate) fn release(self, worker: &Worker, goes_on: bool) {
        let Answered { mut link, in_flight, upload, lease, .. } = self;
        link.held.release(&worker.buffers);
        // Bytes behind the response belong to no request, so such a connection is closed.
        let is_reusable = goes_on && upload == Upload::Done && link.held.is_empty();
        match lease {
            Some(mut lease) => lease.release(&in_flight.0, (is_reusable || link.is_shared()).then_some(link)),
            None if is_reusable => in_flight.0.put(link, worker.clock.now()),
            None => {}
        }
    }
}

/// How far the sending of a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Upload {
    /// The client keeps the body until it is asked for it.
    Waiting,
    /// The request is being sent.
    Going,
    /// All of the request is sent.
    Done,
    /// The endpoint takes no more of the request, but it may have answered all the same.
    Broken,
}

/// Finds an endpoint, sends it the request, and reads the head of its response.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
pub(crate) fn ask<F: Front>(
    worker: &Worker,
    serving: &LocalServing,
    deadline: &mut Deadline,
    mut question: Question<'_>,
    front: &mut F,
) -> impl Future<Output = Result<Answered, Refusal>> {
    async move {
        let mut course = Course::begin(worker, serving, deadline, &question, front).await?;
        if course.lease.is_some() && std::mem::take(&mut question.expects) {
            // A challenge before the body would force both connections to close, and the login to fail.
            front.go_on();
        }
        let mut front = Kept::new(front);
        let (link, upload) = loop {
            let is_reused = course.pooled.is_some();
            let Some(mut link) = course.link(deadline, &question).await? else { continue };
            if link.is_shared() && question.request.method() == b"CONNECT" {
                return Err(Refusal::Upstream("no CONNECT is sent to an endpoint in HTTP/2\n"));
            }
            front.begin(link.is_shared() && question.has_body);
            let needs = course.needs;
            let sent = send(worker, serving, deadline, &mut question, needs, &mut front, &mut link).await;
            if question.has_body && !link.is_shared() {
                // The body's beginning lies behind the head as HTTP/1.1 text, so the request can no longer go in
                // HTTP/2.
                course.need(UpstreamProtocol::Http1);
            }
            match sent {
                Ok(upload) if !course.wants_another(&question) => break (link, upload),
                // Nothing of this answer went to the client. The connection is closed with it.
                Ok(_) => {}
                Err(failure) => {
                    if matches!(failure, Failure::Http1Required { .. }) {
                        course.chosen.in_flight.0.requires_http1(worker.clock.now());
                        course.need(UpstreamProtocol::Http1);
                    }
                    // On a shared connection, what was sent has been kept and can be sent again.
                    let is_whole = question.is_whole() || link.is_shared() && front.is_whole();
                    let may_be_stale = is_reused && !course.is_retry;
                    if is_whole && failure.is_harmless(question.is_idempotent, may_be_stale, course.unseen) {
                        let was_shared = question.rewind(link);
                        course.at_once(deadline, was_shared).await;
                        continue;
                    }
                    course.fail(failure, &question, is_whole)?;
                }
            }
            question.rewind(link);
            Box::pin(course.again(deadline)).await?;
        };
        Ok(course.end(&question, link, upload))
    }
}

/// Where a request stands among its attempts.
struct Course<'a> {
    worker: &'a Worker,
    serving: &'a LocalServing,
    retries: Retries<'a>,
    attempts: Attempts<'a>,
    chosen: Chosen,
    /// An open connection to the chosen endpoint; `None`: a new one is made.
    pooled: Option<Link>,
    /// Present if the request needs a connection that is private to its client.
    lease: Option<Box<Lease>>,
    needs: UpstreamProtocol,
    /// Number of the present attempt, from 1.
    made: u32,
    is_retry: bool,
    /// How often the request was sent again because no endpoint had looked at it.
    unseen: u32,
}

impl<'a> Course<'a> {
    /// Chooses the first endpoint.
    async fn begin<F: Front>(
        worker: &'a Worker,
        serving: &'a LocalServing,
        deadline: &mut Deadline,
        question: &Question<'a>,
        front: &mut F,
    ) -> Result<Self, Refusal> {
        let local = &serving.local;
        let config = &local.generation.config;
        let mut lease = match question.is_private(serving) {
            true => Box::pin(Lease::acquire(worker, serving, deadline, question)).await?,
            false => None,
        };
        deadline.enter(&worker.clock, Awaited::Upstream, config.timeouts.connect);
        let pool = &local.pools[question.pool];
        let mut attempts = Attempts::new(worker, pool, question.key, deadline.timer.deadline());
        attempts.trail = question.trail;
        if let Some(met) = question.met {
            attempts.avoid(&met.borrow());
        }
        if let Some(endpoint) = lease.as_ref().and_then(|lease| lease.endpoint()) {
            attempts.restrict_to(endpoint);
        }
        let chosen = match attempts.choose(worker) {
            Ok(chosen) => chosen,
            Err(Unchosen::Nobody) => return Err(Refusal::NoTarget),
            Err(Unchosen::Full) => {
                Box::pin(turn::for_target(worker, serving, deadline, &mut attempts, front)).await?
            }
        };
        if let Some(met) = question.met {
            met.borrow_mut().push(chosen.in_flight.0.address.clone());
        }
        let mut needs = needs::needs(question.request, question.has_body);
        if lease.is_some() {
            attempts.lift_restriction();
            if needs == UpstreamProtocol::Auto {
                // Servers such as IIS accept these logins in HTTP/1.1 only.
                needs = UpstreamProtocol::Http1;
            }
        }
        attempts.need(needs);
        let pooled = joined(worker, &chosen, needs, lease.as_deref_mut()).await;
        let retries = Retries { config: &config.retry, budget: &local.retries, cells: &local.cells };
        let made = retries.begin(worker);
        Ok(Self {
            worker,
            serving,
            retries,
            attempts,
            chosen,
            pooled,
            lease,
            needs,
            made,
            is_retry: false,
            unseen: 0,
        })
    }

    fn need(&mut self, needs: UpstreamProtocol) {
        self.needs = needs;
        self.attempts.need(needs);
    }

    /// A connection to the chosen endpoint. `None`: it was not had, and there is another chance.
    async fn link(
        &mut self,
        deadline: &mut Deadline,
        question: &Question<'_>,
    ) -> Result<Option<Link>, Refusal> {
        if let Some(link) = self.pooled.take() {
            self.serving.local.cells.pool_hit.one();
            return Ok(Some(link));
        }
        // On the heap: the future is large, and seldom needed where connections are reused.
        Box::pin(self.connect(deadline, question)).await
    }

    async fn connect(
        &mut self,
        deadline: &mut Deadline,
        question: &Question<'_>,
    ) -> Result<Option<Link>, Refusal> {
        let (worker, cells) = (self.worker, &self.serving.local.cells);
        let endpoint = &self.chosen.in_flight.0;
        let opening = match self.lease {
            None => endpoint.opens_for_all(endpoint.protocol(self.needs, worker.clock.now())),
            Some(_) => None,
        };
        match self.attempts.connect(worker, &deadline.timer, &mut self.chosen).await {
            Ok(stream) => {
                cells.pool_new.one();
                Ok(begin(worker, cells, &self.chosen, self.needs, stream, opening, self.lease.as_deref_mut())
                    .await)
            }
            Err(why) => {
                drop(opening);
                let trouble = (why != Unreachable::Cut).then_some(Trouble::Connect);
                if !self.retries.allow(worker, question, question.is_whole(), self.made, trouble) {
                    return Err(why.into());
                }
                self.again(deadline).await?;
                Ok(None)
            }
        }
    }

    fn enter(&self, deadline: &mut Deadline) -> u64 {
        let connect = self.serving.local.generation.config.timeouts.connect;
        deadline.enter(&self.worker.clock, Awaited::Upstream, connect);
        deadline.timer.deadline()
    }

    /// Goes on to the next endpoint, after a pause.
    async fn again(&mut self, deadline: &mut Deadline) -> Result<(), Refusal> {
        self.retries.pause(self.worker, deadline, self.made).await?;
        (self.made, self.is_retry) = (self.made + 1, true);
        let until = self.enter(deadline);
        self.chosen = self.attempts.again(self.worker, &self.chosen, until).ok_or(Refusal::NoTarget)?;
        self.pooled = joined(self.worker, &self.chosen, self.needs, self.lease.as_deref_mut()).await;
        Ok(())
    }

    /// Goes on with the same endpoint over another connection: it has not looked at the request.
    async fn at_once(&mut self, deadline: &mut Deadline, was_shared: bool) {
        (self.is_retry, self.unseen) = (true, self.unseen + 1);
        let until = self.enter(deadline);
        self.attempts.until(until);
        // Other idle connections may have been closed along with this one. Shared connections are known to be open.
        let lease = self.lease.as_deref_mut();
        self.pooled =
            if was_shared { joined(self.worker, &self.chosen, self.needs, lease).await } else { None };
    }

    /// Whether an answer is one for which the request is sent again.
    fn wants_another(&self, question: &Question<'_>) -> bool {
        let status = question.response.status();
        // A retry would abandon the connection that the client's login is on.
        let has_login = |lease: &Lease| lease.is_reused() || matches!(status, 401 | 407);
        let may_retry = status >= 400 && !self.lease.as_deref().is_some_and(has_login);
        let trouble = may_retry.then_some(Trouble::Status(status));
        let wants = self.retries.allow(self.worker, question, question.is_whole(), self.made, trouble);
        if wants {
            self.attempts.report(self.worker, &self.chosen, Outcome::of(status));
        }
        wants
    }

    /// Passes the failure on unless the request may be sent again.
    fn fail(&self, failure: Failure, question: &Question<'_>, is_whole: bool) -> Result<(), Refusal> {
        if failure.is_of_endpoint() {
            self.attempts.report(self.worker, &self.chosen, Outcome::Failed);
        }
        if self.retries.allow(self.worker, question, is_whole, self.made, failure.trouble()) {
            return Ok(());
        }
        if self.is_retry {
            self.serving.local.cells.retries_failed.one();
        }
        if matches!(failure, Failure::Body(BodyError::TooLarge)) {
            self.worker.limits.body_bytes.one();
        }
        Err(failure.into())
    }

    fn end(self, question: &Question<'_>, link: Link, upload: Upload) -> Answered {
        if self.is_retry {
            self.serving.local.cells.retries_ok.one();
        }
        self.attempts.report(self.worker, &self.chosen, Outcome::of(question.response.status()));
        if let Some(lease) = &self.lease {
            lease.record(question.response);
        }
        let finishes_upload = upload == Upload::Going && self.expects_rest_of_body(question.response);
        Answered { link, in_flight: self.chosen.in_flight, upload, finishes_upload, lease: self.lease }
    }

    /// Whether an endpoint that has responded before the end of the request body still reads it (RFC 9112 §9.5).
    fn expects_rest_of_body(&self, response: &Head) -> bool {
        match response.status() {
            // The end of its response ends a gRPC call.
            _ if self.needs == UpstreamProtocol::Http2 => false,
            200..=299 => true,
            300..=399 => !headers::is_last(response),
            401 | 407 => self.lease.is_some() && !headers::is_last(response),
            _ => false,
        }
    }
}

/// Takes a connection from the pool, or waits for one that another request is opening for all. `None`: a new one is
/// needed.
async fn joined(
    worker: &Worker,
    chosen: &Chosen,
    needs: UpstreamProtocol,
    lease: Option<&mut Lease>,
) -> Option<Link> {
    let endpoint = &chosen.in_flight.0;
    let protocol = endpoint.protocol(needs, worker.clock.now());
    if let Some(lease) = lease {
        return poll_fn(|cx| Poll::Ready(lease.checkout(cx, endpoint, protocol))).await;
    }
    let may_join = || protocol != UpstreamProtocol::Http1 && endpoint.shared.is_opening();
    match poll_fn(|cx| Poll::Ready(endpoint.take(cx, protocol))).await {
        None if may_join() => {}
        taken => return taken,
    }
    Box::pin(endpoint.shared.join()).await.map(Link::shared)
}

/// Begins HTTP on a new connection. `None`: the endpoint does not know the version that was tried, and is to be asked
/// in another.
async fn begin(
    worker: &Worker,
    cells: &Rc<AppCells>,
    chosen: &Chosen,
    needs: UpstreamProtocol,
    stream: Stream,
    opening: Option<Opening>,
    lease: Option<&mut Lease>,
) -> Option<Link> {
    let endpoint = &chosen.in_flight.0;
    if !endpoint.speaks_http2(&stream, endpoint.protocol(needs, worker.clock.now())) {
        return Some(Link::new(stream, cells));
    }
    let carrier = Carrier::open(worker, cells, stream, opening);
    if needs == UpstreamProtocol::Http1 {
        // The first that the endpoint says is whether it takes WebSockets.
        let _is_misunderstood = Box::pin(carrier.is_misunderstood()).await;
    }
    if let Some(lease) = lease {
        let is_http2 = Box::pin(endpoint.confirm_http2(&carrier, worker.clock.now())).await;
        return is_http2.then(|| lease.open_stream(carrier));
    }
    Box::pin(endpoint.share(carrier, worker.clock.now())).await
}

/// The retry settings of the app, with the budget that retries are taken from.
struct Retries<'a> {
    config: &'a RetryConfig,
    budget: &'a Budget,
    cells: &'a AppCells,
}

impl Retries<'_> {
    fn is_off(&self) -> bool {
        self.config.attempts <= 1
    }

    /// Counts the request in the retry budget. Returns the number of the first attempt.
    fn begin(&self, worker: &Worker) -> u32 {
        if !self.is_off() {
            self.budget.request(worker.clock.now());
        }
        1
    }

    /// Whether to try again. If so, the retry is taken out of the budget.
    fn allow(
        &self,
        worker: &Worker,
        question: &Question<'_>,
        is_whole: bool,
        attempts: u32,
        trouble: Option<Trouble>,
    ) -> bool {
        let Some(trouble) = trouble.filter(|_| !self.is_off()) else { return false };
        let request = retry::Request { is_idempotent: question.is_idempotent, is_whole, attempts };
        if !retry::may_retry(self.config, trouble, request) {
            return false;
        }
        let is_affordable = self.budget.retry(worker.clock.now(), self.config.budget_percent);
        if !is_affordable {
            self.cells.retries_over_budget.one();
        }
        is_affordable
    }

    /// Waits before the next attempt, for longer with each one.
    async fn pause(&self, worker: &Worker, deadline: &mut Deadline, attempts: u32) -> Result<(), Refusal> {
        let pause = retry::backoff(self.config, attempts, worker.random());
        deadline.enter(&worker.clock, Awaited::Upstream, Duration::ZERO);
        let until = deadline.timer.deadline();
        match worker.clock.within(&deadline.timer, until, tokio::time::sleep(pause)).await {
            Ok(()) => Ok(()),
            Err(Expired::Deadline) => Err(Refusal::ResponseTimeout),
            Err(Expired::Cut) => Err(Refusal::Cut),
        }
    }
}

impl Question<'_> {
    /// Whether all of the request is still there to be sent again.
    fn is_whole(&self) -> bool {
        !self.has_body || self.up.moved() == 0
    }

    /// Lets go of a connection and prepares the request for the next one. Returns whether the connection was shared.
    fn rewind(&mut self, link: Link) -> bool {
        let was_shared = link.is_shared();
        if was_shared {
            self.up.rewind_frames()
        } else {
            self.up.rewind()
        }
        was_shared
    }
}
