//! One request of a client: checked, routed, sent to an endpoint by [`ask`], and answered.
//!
//! The task of the connection drives both directions. Nothing is allocated for a request: the worker lends what is
//! needed as [`Parts`].

use std::{rc::Rc, time::Duration};

use http::Method;
use tokio::time::Instant;

use self::{
    admit::{Goal, Routed, admit, is_idempotent, ready},
    asking::Asking,
    respond::{Behind, hand_over, refuse, stream},
};
use super::{
    ask::{Question, ask},
    body::{Arriving, Encode, Framing, Incoming, Outgoing},
    connection::{Client, Close, Connection},
    deadline::Awaited,
    filter::{Facts, Filtered, Way},
    guard::Fields,
    head::Head,
    headers,
    hedge::hedged,
    layered::Layered,
    mirror::Copy,
    refusal::Refusal,
    route::Treatment,
    turn,
};
use crate::{
    config::ContentCoding,
    log::Draft,
    metrics::AppCells,
    serving::generation::{LocalServing, Pin},
    upstream::room::Berth,
    worker::Worker,
};

mod admit;
mod asking;
mod respond;

/// How many bytes an unusually large message may leave allocated for the next one.
const KEPT_BYTES_MAX: usize = 16 * 1024;

/// The buffers and heads that one request needs. The worker lends them for as long as the request lasts.
#[derive(Default)]
pub(crate) struct Parts {
    pub(crate) request: Head,
    pub(super) response: Head,
    /// The body of the request as it comes from the client.
    pub(super) upload: Incoming,
    /// The request as it goes to the endpoint.
    pub(super) up: Outgoing,
    /// The body of the response as it comes from the endpoint.
    pub(super) download: Incoming,
    /// The response as it goes to the client.
    down: Outgoing,
    /// Fields for the response, set by a service that was asked whether the request may pass.
    pub(super) granted: Fields,
}

impl Parts {
    /// Frees what an unusually large message needed, before the parts are kept for another request.
    pub(crate) fn shrink(&mut self) {
        self.request.shrink();
        self.response.shrink();
        self.upload.forget_sender();
        self.up.shrink(KEPT_BYTES_MAX);
        self.down.shrink(KEPT_BYTES_MAX);
    }
}

/// The next step for the client's connection after a request.
pub(crate) enum Then {
    /// The connection carries another request.
    Next,
    Close(Close),
}

/// A request from its head to the end of its response. Dropping it counts the request.
struct Exchange {
    serving: Rc<LocalServing>,
    /// Keeps the generation that serves the request alive.
    pin: Option<Pin>,
    /// The berth of the request among those the app may have in flight; `None` where the app sets no limit.
    berth: Option<Berth>,
    start: Instant,
    /// Time from the start to the head of the response; `None` before that.
    first_byte: Option<Duration>,
    /// Time from the start to the end of the response, if it is known without reading the clock once more.
    whole: Option<Duration>,
    /// The index of the route that took the request, in file order.
    route: Option<usize>,
    /// The status that is counted for the request.
    status: u16,
    /// Whether this is the last request that the connection may carry.
    is_over: bool,
    /// Whether the client said that this is its last request.
    is_last: bool,
    /// Whether the method is HEAD.
    is_head: bool,
    /// Whether the client asks to change the protocol.
    upgrade: bool,
    /// Whether the request is a CONNECT that a route may take.
    connect: bool,
    /// The coding that the client prefers, if the app compresses.
    wanted: Option<ContentCoding>,
    /// The port where the client can go on in HTTP/3, as it reaches it; `None`: nowhere.
    http3: Option<u16>,
    /// The filters of the app on their way with the request; `None`: there are none.
    filtered: Option<Box<Filtered>>,
    /// Whether a filter may change the length of the response.
    is_resized: bool,
    /// The record of the request for the log; `None`: nobody wants one.
    draft: Option<Box<Draft>>,
}

impl Exchange {
    fn new<C: Client>(connection: &mut Connection<C>, serving: Rc<LocalServing>) -> Exchange {
        let local = &serving.local;
        let pin = local.pins.pin();
        local.cells.in_flight.up();
        connection.deadline.timer.uses(pin.generation());
        connection.deadline.bound(connection.worker.clock.after(local.generation.config.timeouts.request));
        let is_over = connection.next_request();
        if is_over {
            connection.worker.limits.requests_per_connection.one();
        }
        Exchange {
            pin: Some(pin),
            berth: None,
            start: Instant::now(),
            first_byte: None,
            whole: None,
            route: None,
            // The status that is counted if the client goes away before it is answered, as in nginx.
            status: 499,
            is_over,
            is_last: false,
            is_head: false,
            upgrade: false,
            connect: false,
            wanted: None,
            http3: None,
            filtered: None,
            is_resized: false,
            draft: None,
            serving,
        }
    }

    fn cells(&self) -> &AppCells {
        &self.serving.local.cells
    }

    fn sets_coding(&self) -> bool {
        self.treatment().is_some_and(|treatment| treatment.response.touches("content-encoding"))
    }

    /// Everything that the route does besides forwarding; `None` for most routes.
    fn treatment(&self) -> Option<&Treatment> {
        self.route.and_then(|index| self.serving.local.generation.router.treatment(index))
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let cells = &self.serving.local.cells;
        cells.in_flight.down();
        let took = self.whole.unwrap_or_else(|| self.start.elapsed());
        cells.request_duration.record(took);
        if let Some(tally) = &self.serving.tally {
            tally.request(self.status, took);
        }
        self.serving.cells.request(self.route, self.status, took);
        if let Some(draft) = self.draft.take() {
            draft.end_request(self.status, self.route, took, self.first_byte, self.start);
        }
    }
}

/// Answers the request whose head is in `parts`, by forwarding it or with an answer of our own.
pub(crate) async fn exchange<C: Client>(connection: &mut Connection<C>, parts: &mut Parts) -> Then {
    let serving = match connection.choose(&parts.request) {
        Ok(serving) => serving,
        Err(close) => return Then::Close(close),
    };
    let mut exchange = Exchange::new(connection, serving);
    let Connection { worker, seen, at, .. } = connection;
    exchange.draft =
        Draft::of_request(worker, &exchange.serving, seen, at.port.slot.port, &parts.request, C::VERSION);
    parts.down.reset();
    parts.granted.clear();
    let outcome = match admit(connection, &mut exchange, parts) {
        Ok(goal) => C::lodge(go_on(connection, &mut exchange, parts, goal)).await,
        Err(refusal) => Err(refusal),
    };
    match outcome {
        Ok(Behind::Body(answered, reused)) => {
            stream(connection, &mut exchange, parts, answered, reused).await
        }
        Ok(Behind::Tunnel(then)) => then,
        Err(refusal) => refuse(connection, &mut exchange, parts, &refusal).await,
    }
}

/// Asks the guards about a request, and sends it on. Guards also stand before answers that the app gives itself, and
/// before a 404, so whoever may not ask learns nothing of the routes.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
fn go_on<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    goal: Goal,
) -> impl Future<Output = Result<Behind, Refusal>> {
    async move {
        let serving = Rc::clone(&exchange.serving);
        if let Some(guards) = &serving.local.generation.guards {
            // On the heap: the futures of guards are large, and most apps have no guards.
            let passed = Box::pin(guards.pass(connection, &serving, parts)).await;
            if let (Err(_), Some(draft)) = (&passed, &mut exchange.draft) {
                draft.is_unauthorized();
            }
            passed?;
        }
        let routed = match goal {
            Goal::Endpoint(routed) => routed,
            Goal::Answer(answer) => return Err(answer),
        };
        if let Some(answer) = headers::hops::count(&mut parts.request) {
            return Err(Refusal::Answer(answer));
        }
        if headers::hops::goes_in_circles(&mut parts.request) {
            connection.worker.warn_of_circle(&serving.local.generation.config.app);
            return Err(Refusal::Circle);
        }
        ready(connection, exchange, &mut parts.request, &routed);
        forward(connection, exchange, parts, routed).await
    }
}

/// Sends a request to an endpoint and the head of its response to the client.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
fn forward<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    mut routed: Routed,
) -> impl Future<Output = Result<Behind, Refusal>> {
    async move {
        let serving = Rc::clone(&exchange.serving);
        let worker = Rc::clone(&connection.worker);
        if !serving.local.filters.is_empty() {
            // On the heap, as all that few apps have.
            let filtered = Box::pin(filter(connection, exchange, &mut parts.request, &mut routed)).await?;
            exchange.filtered = Some(Box::new(filtered));
        }
        let Connection { io, held, deadline, seen, .. } = connection;
        let Parts { request, response, upload, up, down, .. } = parts;
        let has_body = routed.body != Framing::Length(0);
        let layered = match &serving.local.layers {
            None => None,
            Some(stack) => {
                let patience = serving.local.generation.config.timeouts.response_header;
                deadline.enter(&worker.clock, Awaited::Upstream, patience);
                Some(Box::pin(Layered::begin(stack, request, seen, deadline, &worker.clock)).await?)
            }
        };
        if let Some(guards) = &serving.local.generation.guards {
            guards.sign(seen, request)?;
        }
        write_request(request, up, routed.body);
        let mut copy = copy_of(exchange, &worker, request, routed.body);
        let mut front = Asking {
            body: Arriving {
                from: io,
                held,
                body: upload,
                buffers: &worker.buffers,
                received: &serving.local.cells.received_client,
            },
            down,
            sent: &serving.local.cells.sent_client,
            is_http10: request.is_http10(),
            copy: copy.as_mut(),
            filtered: exchange.filtered.as_deref_mut().filter(|filtered| filtered.reads(Way::Request)),
        };
        if let Some(draft) = &exchange.draft {
            draft.trail.choose();
        }
        if let Some(room) = &serving.local.generation.room {
            exchange.berth = turn::in_app(&worker, &serving, room, deadline, &mut front).await?;
        }
        let question = Question {
            pool: routed.pool,
            key: routed.key,
            request,
            up,
            response,
            has_body,
            may_repeat: routed.may_repeat,
            is_idempotent: routed.is_idempotent,
            expects: routed.expects,
            met: None,
            trail: exchange.draft.as_deref().map(|draft| &draft.trail),
        };
        let hedge = serving.local.generation.config.retry.hedge.as_ref().filter(|_| question.may_repeat);
        let result = match hedge.filter(|_| !exchange.upgrade) {
            None => ask(&worker, &serving, deadline, question, &mut front).await,
            Some(hedge) => Box::pin(hedged(&worker, &serving, deadline, question, hedge, &mut front)).await,
        };
        serving.local.cells.request_bytes.add(upload.bytes());
        if let Some(copy) = copy {
            copy.send(upload.is_done());
        }
        let answered = match (result, &mut exchange.filtered) {
            (Err(refusal), Some(filtered)) => return Err(filtered.take_stop().unwrap_or(refusal)),
            (result, _) => result?,
        };
        hand_over(connection, exchange, parts, answered, layered).await
    }
}

/// Shows a request to the filters of its app.
async fn filter<C: Client>(
    connection: &mut Connection<C>,
    exchange: &Exchange,
    request: &mut Head,
    routed: &mut Routed,
) -> Result<Filtered, Refusal> {
    let Connection { worker, deadline, seen, at, .. } = connection;
    let local = &exchange.serving.local;
    deadline.enter(&worker.clock, Awaited::Upstream, local.generation.config.timeouts.response_header);
    let facts = Facts {
        source: seen.asker().address,
        destination_port: at.port.slot.port,
        is_secure: seen.is_secure(),
        protocol: match C::VERSION {
            // A version of HTTP/2 or HTTP/3 has no second number.
            Some(version) => version.trim_end_matches(".0"),
            None if request.is_http10() => "HTTP/1.0",
            None => "HTTP/1.1",
        },
        start: exchange.start,
        route: exchange.route.map(|route| local.generation.router.name(route).to_owned()),
        pool: local.generation.pools[routed.pool].name.to_string(),
    };
    let filtered =
        Filtered::begin(worker, &exchange.serving, request, facts, &mut routed.body, deadline).await?;
    // A filter may have changed the method, and with it what can be done twice.
    routed.is_idempotent &= Method::from_bytes(request.method()).is_ok_and(|method| is_idempotent(&method));
    routed.may_repeat &= routed.is_idempotent;
    Ok(filtered)
}

fn write_request(request: &Head, up: &mut Outgoing, body: Framing) {
    up.reset();
    let has_length = matches!(body, Framing::Length(_));
    let out = up.begin(if has_length { Encode::Plain } else { Encode::Chunked });
    request.write_request_line(out);
    request.write_fields(out);
    out.extend_from_slice(b"\r\n");
}

/// The copy of a request for a mirror that waits for the body. One without a body is sent at once.
fn copy_of(exchange: &Exchange, worker: &Rc<Worker>, request: &Head, body: Framing) -> Option<Copy> {
    let mirror = exchange.treatment().and_then(|treatment| treatment.mirror.as_ref());
    let mirror = mirror.filter(|_| !exchange.upgrade)?;
    let copy = Copy::begin(mirror, worker, &exchange.serving, request, body)?;
    if body == Framing::Length(0) {
        copy.send(true);
        return None;
    }
    Some(copy)
}
