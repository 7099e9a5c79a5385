//! One request of a client: checked, routed, sent to an endpoint by [`ask`], and answered.
//!
//! The task of the connection drives both directions. Nothing is allocated for a request: the worker lends what is
//! needed as [`Parts`].

use std::{future::poll_fn, rc::Rc, sync::Arc, task::Poll, time::Duration};

use http::Method;
use tokio::time::Instant;

use super::{
    ask::{Answered, Front, Question, Upload, ask},
    body::{Arriving, BodyError, Encode, Framing, Incoming, Medium as _, Outgoing, Source},
    compress::{self, Coding, Packer},
    connection::{Client, Close, Connection, Tunnel},
    deadline::Awaited,
    error_page,
    filter::{Facts, Filtered, Way},
    guard::Fields,
    head::{Field, Head, Tag},
    headers::{self, Onward, Outward, Seen},
    hedge::hedged,
    layered::Layered,
    mirror::Copy,
    refusal::Refusal,
    reply::{Answer, is_bodiless},
    route::{Request, To, Treatment},
    splice::Rest,
    transfer::{self, Transfer},
    turn,
};
use crate::{
    accept::rate::{self, Rates},
    config::{ContentCoding, HashOn, RateKey},
    log::{Draft, Reason},
    metrics::{AppCells, Count},
    serving::{
        generation::{LocalServing, Pin},
        session::End,
    },
    upstream::{key, room::Berth},
    worker::Worker,
};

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

/// The destination of a request once its guards let it pass.
enum Goal {
    Endpoint(Routed),
    /// The app answers the request itself, without an endpoint.
    Answer(Refusal),
}

/// A request that was checked and routed, and goes to an endpoint.
struct Routed {
    /// The index of the pool that takes the request.
    pool: usize,
    /// The hash by which a pool or endpoint is chosen; `None` where nothing is hashed.
    key: Option<u64>,
    body: Framing,
    /// Whether the request has no body and may be sent twice, see [`is_idempotent`].
    may_repeat: bool,
    is_idempotent: bool,
    /// Whether the client waits for `100 Continue` before it sends the body.
    expects: bool,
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
    let refusal = match admit(connection, &mut exchange, parts) {
        Ok(goal) => match go_on(connection, &mut exchange, parts, goal).await {
            Ok(then) => return then,
            Err(refusal) => refusal,
        },
        Err(refusal) => refusal,
    };
    refuse(connection, &mut exchange, parts, &refusal).await
}

/// Asks the guards about a request, and sends it on. Guards also stand before answers that the app gives itself, and
/// before a 404, so whoever may not ask learns nothing of the routes.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
fn go_on<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    goal: Goal,
) -> impl Future<Output = Result<Then, Refusal>> {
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

/// Checks a request and finds out where it goes.
fn admit<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
) -> Result<Goal, Refusal> {
    let Parts { request, upload, .. } = parts;
    let limits = &connection.worker.limits;
    let generation = &exchange.serving.local.generation;
    let max = generation.config.limits.max_body_bytes;
    let method = Method::from_bytes(request.method()).ok();
    exchange.is_head = method == Some(Method::HEAD);
    exchange.is_last = headers::is_last(request);
    let (body, connect) = check::<C>(&exchange.serving, request, method.as_ref()).map_err(|why| {
        // Whether the request has a body is unknown; the connection ends anyway.
        upload.begin(Framing::Length(0), 0);
        limits.framing.one();
        Refusal::Bad(why)
    })?;
    exchange.connect = connect;
    exchange.http3 = exchange.serving.serving.has_http3.then(|| headers::https_port_of(request));
    upload.begin(body, max);
    if max != 0 && matches!(body, Framing::Length(length) if length > max) {
        limits.body_bytes.one();
        return Err(Refusal::TooLarge);
    }
    if generation.entry_rules.as_ref().is_some_and(|entry_rules| !entry_rules.admits(connection.seen.ip)) {
        exchange.cells().rejected_access.one();
        return Err(Refusal::Denied);
    }
    let method = method.unwrap_or_default();
    // Redirect before any guard asks for a password or a token, which must not travel unencrypted. A client that came
    // by https to a proxy in front is not redirected: it would be sent in circles.
    if let Some(redirect) =
        exchange.serving.serving.redirect.as_ref().filter(|_| !connection.seen.is_secure())
    {
        return Err(answer(redirect.answer(request, &connection.seen).map(Arc::new)));
    }
    let rules_failed = &exchange.serving.local.cells.rules_failed;
    let route = generation.router.route(&Request::new(request, &method, &connection.seen, rules_failed));
    if route.is_none() && exchange.connect {
        limits.framing.one();
        return Err(Refusal::Bad(headers::BadRequest::Connect));
    }
    exchange.route = route.and_then(|route| route.index);
    if let Some(rates) = &generation.rates {
        limit_rate(connection, exchange, rates, request)?;
    }
    let Some(route) = route else { return Ok(Goal::Answer(Refusal::NoRoute)) };
    let pool = match route.to {
        To::Pool(pool) => pool,
        To::Split(split) => {
            let key = split.sticky.as_ref().and_then(|on| key_of(on, &connection.seen, request));
            split.choose(key, connection.worker.random())
        }
        To::Reply(reply) => return Ok(Goal::Answer(answer(reply.answer(request, &connection.seen)))),
    };
    if let Some(timeout) = route.treatment.and_then(|treatment| treatment.timeout) {
        connection.deadline.bound(connection.worker.clock.after(timeout));
    }
    exchange.upgrade = !exchange.connect && headers::is_upgrade(request);
    exchange.wanted = match &generation.config.compression {
        Some(config) if !exchange.connect => compress::preferred(request, &config.codings),
        Some(_) | None => None,
    };
    let hash_on = exchange.serving.local.pools[pool].hash_on();
    let key = hash_on.and_then(|on| key_of(on, &connection.seen, request));
    let has_body = body != Framing::Length(0);
    let expects = has_body && !request.is_http10() && headers::expects_continue(request);
    let is_idempotent = is_idempotent(&method);
    let may_repeat = !has_body && is_idempotent;
    Ok(Goal::Endpoint(Routed { pool, key, body, may_repeat, is_idempotent, expects }))
}

/// Checks the head of a request. Returns where its body ends, and whether it is a CONNECT that a route may take.
fn check<C: Client>(
    serving: &LocalServing,
    request: &mut Head,
    method: Option<&Method>,
) -> Result<(Framing, bool), headers::BadRequest> {
    let checked = match method {
        Some(method) => headers::check_request(request, method),
        None => Err(headers::BadRequest::Method),
    };
    let is_redirected = serving.serving.redirect.is_some();
    match checked {
        Err(headers::BadRequest::Connect)
            if !C::IS_FRAMED && !is_redirected && serving.local.generation.router.takes_connect() =>
        {
            headers::check_connect(request)?;
            request.take_authority_form();
            Ok((Framing::Length(0), true))
        }
        checked => checked.map(|body| (body, false)),
    }
}

/// The answer that a route gives. `None`: the answer needs a host, and the request names none.
fn answer(answer: Option<Arc<Answer>>) -> Refusal {
    answer.map_or(Refusal::Bad(headers::BadRequest::NoHost), Refusal::Answer)
}

/// Makes the head of a request ready for the endpoint.
fn ready<C: Client>(connection: &Connection<C>, exchange: &Exchange, request: &mut Head, routed: &Routed) {
    let target = match request.has(Tag::Host) {
        true => "",
        false => exchange.serving.local.pools[routed.pool].host(),
    };
    let onward = Onward { upgrade: exchange.upgrade, body: routed.body, target };
    headers::sanitize_request(request, &connection.seen, onward);
    if let Some(draft) = &exchange.draft {
        draft.name(&connection.worker, request);
    }
    if let Some(treatment) = exchange.treatment() {
        treatment.request.apply_to_request(request, &connection.seen);
        // The target of a CONNECT is a host, not a path.
        if !exchange.connect {
            treatment.rewrite.apply(request);
        }
    }
}

/// Refuses a request if its client, or its route, asks more often than the app allows.
fn limit_rate<C: Client>(
    connection: &Connection<C>,
    exchange: &Exchange,
    rates: &Rates,
    request: &Head,
) -> Result<(), Refusal> {
    let client = rate::Key::Client(connection.seen.ip);
    let is_client = connection.seen.client_address().is_some();
    let router = &exchange.serving.local.generation.router;
    let key = match &rates.config.key {
        RateKey::ClientIp => client,
        RateKey::Header(name) => fields(request, name).next().map_or(client, rate::Key::Field),
        RateKey::Route => rate::Key::Route(exchange.route.map_or("", |route| router.name(route))),
    };
    if key == client && !is_client {
        // A balancer that does not say for whom it asks: all of its clients would share one rate.
        return Ok(());
    }
    match rates.take(key, exchange.start) {
        Ok(false) => Ok(()),
        Ok(true) => {
            connection.worker.limits.rate_keys.one();
            Ok(())
        }
        Err(too_often) => {
            exchange.cells().rate_limited.one();
            Err(Refusal::TooOften(too_often))
        }
    }
}

/// The hash of what a request is known by, for choices that must be the same each time.
fn key_of(on: &HashOn, seen: &Seen, request: &Head) -> Option<u64> {
    match on {
        HashOn::ClientIp => seen.client_address().map(key::of_client),
        HashOn::Header(name) => fields(request, name).next().map(key::hash),
        HashOn::Cookie(name) => key::cookie(fields(request, "cookie"), name).map(key::hash),
        HashOn::Path => Some(key::hash(request.path().as_bytes())),
    }
}

fn fields<'a>(head: &'a Head, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let named = head.iter().filter(|field: &Field<'_>| field.name.eq_ignore_ascii_case(name.as_bytes()));
    named.map(|field| field.value)
}

/// Whether repeating a request does no more than sending it once (RFC 9110 §9.2.2).
fn is_idempotent(method: &Method) -> bool {
    matches!(
        *method,
        Method::GET | Method::HEAD | Method::OPTIONS | Method::PUT | Method::DELETE | Method::TRACE
    )
}

/// Sends a request to an endpoint and its response to the client.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
fn forward<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    mut routed: Routed,
) -> impl Future<Output = Result<Then, Refusal>> {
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

/// Sends the response of an endpoint to the client, or lets the two talk as they like.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
fn hand_over<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    answered: Answered,
    layered: Option<Layered>,
) -> impl Future<Output = Result<Then, Refusal>> {
    async move {
        let serving = Rc::clone(&exchange.serving);
        let Parts { request, response, download, .. } = parts;
        if let Some(draft) = &exchange.draft {
            draft.trail.reached(&answered.in_flight.0.address);
        }
        let is_tunnel = exchange.connect && matches!(response.status(), 200..300);
        if is_tunnel || response.status() == 101 {
            return switch(connection, exchange, parts, answered).await;
        }
        if let Some(layered) = layered {
            Box::pin(layered.end(response, &connection.deadline, &connection.worker.clock)).await?;
        }
        if let Some(filtered) = &mut exchange.filtered {
            let bodiless = exchange.is_head || is_bodiless(response.status());
            let body = headers::check_response(response, bodiless).map_err(Refusal::Upstream)?;
            let endpoint = answered.in_flight.0.address.to_string();
            let Connection { deadline, .. } = &*connection;
            exchange.is_resized = Box::pin(filtered.respond(response, body, endpoint, deadline)).await?;
        }
        let pages = &serving.local.generation.config.error_pages;
        if let Some(page) = error_page::instead_of(pages, request, response) {
            let (is_head, cells) = (exchange.is_head, &serving.local.cells);
            error_page::skip(answered, response, download, is_head, &connection.worker, cells);
            return Err(Refusal::answer_with(page));
        }
        let reused = write_head(connection, exchange, parts, &answered)?;
        if C::IS_FRAMED && connection.io.send_head(&parts.response, reused.is_whole).is_err() {
            return Err(Refusal::Gone);
        }
        Ok(stream(connection, exchange, parts, answered, reused).await)
    }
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

/// Which connections can be used again after a response, and how its body goes out.
#[derive(Clone, Copy, Debug)]
struct Reused {
    /// Whether the connection to the endpoint can carry another request, as far as the response says.
    link: bool,
    /// Whether the connection to the client can carry another request.
    client: bool,
    /// How the body is compressed on its way to the client; `None`: it is not.
    squeezed: Option<ContentCoding>,
    /// Whether the response has no body.
    is_whole: bool,
}

/// Makes the head of a response ready for the client, and decides what becomes of both connections afterwards.
fn write_head<C: Client>(
    connection: &Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    answered: &Answered,
) -> Result<Reused, Refusal> {
    let Parts { request, response, download, down, granted, .. } = parts;
    let bodiless = exchange.is_head || matches!(response.status(), 204 | 304);
    let framing = headers::check_response(response, bodiless).map_err(Refusal::Upstream)?;
    let is_http10 = request.is_http10();
    let coding = match &exchange.serving.local.generation.config.compression {
        // A route that sets `Content-Encoding` itself knows better.
        Some(config) if !is_http10 && !exchange.sets_coding() => {
            // RFC 9110 §9.3.2: the answer to a HEAD has the fields that the answer to a GET would have, so the body of
            // that one decides.
            let body = if exchange.is_head { headers::check_response(response, false) } else { Ok(framing) };
            compress::choose(config, response, body.unwrap_or(framing), exchange.wanted)
        }
        Some(_) | None => Coding::AsItIs,
    };
    let squeezed = match coding {
        Coding::Is(coding) if !exchange.is_head => Some(coding),
        Coding::Is(_) | Coding::Varies | Coding::AsItIs => None,
    };
    let has_length = matches!(framing, Framing::Length(_)) && squeezed.is_none() && !exchange.is_resized;
    // Decided only now, because it may have changed while the endpoint took its time. If the client was never asked for
    // its body, it is unknown where its next request begins.
    let closes = C::IS_FRAMED
        || exchange.is_over
        || exchange.is_last
        || connection.is_unwanted()
        || answered.upload == Upload::Waiting
        || exchange.connect && !connection.held.is_empty()
        || is_http10 && !has_length;
    let chunked = !has_length && !is_http10 && !C::IS_FRAMED;
    let link = !headers::is_last(response) && framing != Framing::UntilClose;
    let date = connection.worker.date.at(connection.worker.clock.now());
    let outward = Outward {
        upgrade: false,
        chunked,
        connection: match (closes, is_http10) {
            (true, _) if C::IS_FRAMED => None,
            (true, _) => Some("close"),
            (false, true) => Some("keep-alive"),
            (false, false) => None,
        },
        date: &date,
    };
    headers::sanitize_response(response, &outward);
    if let Some(port) = exchange.http3 {
        headers::announce_http3(response, port);
    }
    if let Some(treatment) = exchange.treatment() {
        treatment.response.apply(response);
    }
    granted.apply(response);
    compress::announce(coding, response);
    let out = down.begin(if chunked { Encode::Chunked } else { Encode::Plain });
    if !C::IS_FRAMED {
        response.write_status_line(out);
        response.write_fields(out);
        out.extend_from_slice(b"\r\n");
    }
    download.begin(framing, 0);
    exchange.status = response.status();
    let first_byte = exchange.start.elapsed();
    exchange.cells().first_byte.record(first_byte);
    exchange.first_byte = Some(first_byte);
    let is_whole = framing == Framing::Length(0);
    Ok(Reused { link, client: !closes, squeezed, is_whole })
}

/// Carries the response to the client, and what is left of the request to the endpoint.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
fn stream<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    answered: Answered,
    reused: Reused,
) -> impl Future<Output = Then> {
    async move {
        let serving = Rc::clone(&exchange.serving);
        let (local, cells) = (&serving.local, &serving.local.cells);
        let Connection { io, held, worker, deadline, .. } = connection;
        let Parts { upload, up, download, down, .. } = parts;
        deadline.enter(&worker.clock, Awaited::Body, local.generation.config.timeouts.stream_idle);
        let uploaded = upload.bytes();
        let coding = local.generation.config.compression.as_ref().zip(reused.squeezed);
        let packer = coding.map(|(config, coding)| Box::new(Packer::new(coding, config).in_turns()));
        let filters = exchange.filtered.as_ref().is_some_and(|filtered| filtered.reads(Way::Response));
        let is_bare = packer.is_none() && !filters;
        down.let_splice(is_bare && io.is_plain() && answered.link.stream.is_plain());
        let mut transfer = Transfer {
            io,
            held,
            worker,
            deadline,
            cells,
            answered,
            upload,
            up,
            download,
            down,
            packer,
            filtered: exchange.filtered.as_deref_mut(),
            state: transfer::State::default(),
        };
        let broken = poll_fn(|cx| transfer.poll(cx)).await;
        let Transfer { packer, state, held, answered, upload, download, down, .. } = transfer;
        if let (true, Some(tally)) = (state.has_broken_off, &serving.tally) {
            tally.reset();
        }
        cells.request_bytes.add(upload.bytes() - uploaded);
        cells.response_bytes.add(download.bytes());
        if packer.is_some() {
            cells.compressed.one();
            cells.compressed_bytes.add(download.bytes());
        }
        if !state.has_waited {
            exchange.whole = exchange.first_byte;
        }
        if let Some(draft) = &mut exchange.draft {
            // What compression leaves is known only together with the head.
            draft.moved(upload.bytes(), if packer.is_some() { down.moved() } else { download.bytes() });
            draft.end_with(why(broken.as_ref()));
        }
        if let Some(close) = broken {
            return Then::Close(close);
        }
        let sent = answered.upload;
        let has_heard_all = (sent == Upload::Done || sent != Upload::Waiting && upload.skip(held))
        // After a CONNECT that was refused, bytes meant for the tunnel are no request.
        && (!exchange.connect || held.is_empty());
        answered.release(worker, reused.link);
        match (reused.client && has_heard_all, exchange.is_last && has_heard_all) {
            (true, _) => Then::Next,
            (false, true) => Then::Close(Close::Done),
            (false, false) => Then::Close(Close::Politely),
        }
    }
}

/// Why the log says that a response ended. `broken`: what became of the connection because it is not complete.
fn why(broken: Option<&Close>) -> Reason {
    match broken {
        None => Reason::Done,
        Some(Close::BrokeOff) => Reason::TargetBroke,
        Some(Close::Reset(end)) => (*end).into(),
        Some(_) => Reason::ClientGone,
    }
}

/// Passes on the 101, or the 2xx to a CONNECT, and turns both connections into a tunnel.
async fn switch<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    answered: Answered,
) -> Result<Then, Refusal> {
    if !exchange.upgrade && parts.response.status() == 101 {
        return Err(Refusal::Upstream("the endpoint changed the protocol unasked\n"));
    }
    let serving = Rc::clone(&exchange.serving);
    let Parts { response, download, down, granted, .. } = parts;
    let date = connection.worker.date.at(connection.worker.clock.now());
    if exchange.connect {
        // RFC 9110 §9.3.6: neither a length nor a transfer encoding means anything here. `sanitize_response` removes
        // the encoding.
        response.retain(|field| field.tag != Tag::ContentLength);
    }
    let outward = Outward { upgrade: exchange.upgrade, chunked: false, connection: None, date: &date };
    headers::sanitize_response(response, &outward);
    granted.apply(response);
    let out = down.begin(Encode::Plain);
    response.write_status_line(out);
    response.write_fields(out);
    out.extend_from_slice(b"\r\n");
    download.begin(Framing::Length(0), 0);
    exchange.status = response.status();
    let first_byte = exchange.start.elapsed();
    exchange.cells().first_byte.record(first_byte);
    if let Some(end) = write_out(connection, &serving, down).await {
        return Ok(Then::Close(Close::Reset(end)));
    }
    let Some((upstream, early, active)) = answered.link.into_stream(&connection.worker.buffers) else {
        return Ok(Then::Close(Close::Reset(End::Reset)));
    };
    let idle = serving.local.generation.config.timeouts.tunnel;
    let pin = exchange.pin.take().expect("a request is pinned until it is answered");
    let mut draft = exchange.draft.take();
    if let Some(draft) = &mut draft {
        draft.become_tunnel(exchange.status, exchange.route, first_byte, exchange.start);
    }
    let tunnel = Tunnel { upstream, early, idle, pin, in_flight: answered.in_flight, active, draft };
    Ok(Then::Close(Close::Tunnel(Box::new(tunnel))))
}

/// Writes all of a message without a body. Returns why it could not, or `None`.
async fn write_out<C: Client>(
    connection: &mut Connection<C>,
    serving: &LocalServing,
    down: &mut Outgoing,
) -> Option<End> {
    let Connection { io, worker, deadline, .. } = connection;
    if C::IS_FRAMED {
        return io.answer(down.text()).err().map(|_gone| End::Reset);
    }
    deadline.enter(&worker.clock, Awaited::Body, serving.local.generation.config.timeouts.stream_idle);
    poll_fn(|cx| match down.poll_head(cx, io, &serving.local.cells.sent_client) {
        Poll::Ready(Ok(())) => Poll::Ready(None),
        Poll::Ready(Err(_)) => Poll::Ready(Some(End::Reset)),
        Poll::Pending => deadline.poll_expired(&worker.clock, cx).map(|expired| Some(expired.into())),
    })
    .await
}

/// Answers a request without an endpoint.
async fn refuse<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    refusal: &Refusal,
) -> Then {
    if let Some(draft) = &mut exchange.draft {
        draft.refuse(refusal.reason());
    }
    match refusal {
        Refusal::Gone => return Then::Close(Close::Reset(End::Reset)),
        Refusal::Cut => return Then::Close(Close::Reset(End::Cut)),
        _ => {}
    }
    let serving = Rc::clone(&exchange.serving);
    let Parts { request, upload, down, .. } = parts;
    // Bytes behind a CONNECT may be meant for the tunnel, so none of them are read as a request.
    let has_heard_all = !refusal.ends_connection() && !exchange.connect && upload.skip(&mut connection.held);
    let goes_on = has_heard_all && !exchange.is_over && !exchange.is_last && !connection.is_unwanted();
    let out = down.begin(Encode::Plain);
    let again = refusal.retry_after();
    let page = error_page::of_refusal(&serving.local.generation.config.error_pages, refusal, request);
    let given = match refusal {
        Refusal::Answer(answer) => Some(&**answer),
        _ => None,
    };
    let (status, head) = match page.as_ref().or(given) {
        Some(answer) => {
            let date = connection.worker.date.at(connection.worker.clock.now());
            let says = Refusal::connection(request.is_http10(), goes_on);
            (answer.status, answer.write(&date, says, out))
        }
        None => {
            let (status, text) = refusal.answer();
            (status, Refusal::write(status, request.is_http10(), goes_on, again, &text, out))
        }
    };
    out.truncate(if exchange.is_head { head } else { out.len() });
    if let Some(draft) = &mut exchange.draft {
        draft.moved(upload.bytes(), (out.len() - head) as u64);
    }
    exchange.status = status;
    if let Some(end) = write_out(connection, &serving, down).await {
        return Then::Close(Close::Reset(end));
    }
    if goes_on { Then::Next } else { Then::Close(Close::Politely) }
}

/// The client of a request that is being sent to an endpoint: the source of its body, and the one to be told of interim
/// responses.
struct Asking<'a, C> {
    body: Arriving<'a, C>,
    down: &'a mut Outgoing,
    sent: &'a Count,
    is_http10: bool,
    /// The copy of the request for a mirror, if there is one.
    copy: Option<&'a mut Copy>,
    /// The filters that the body goes through; `None`: it goes on as it is.
    filtered: Option<&'a mut Filtered>,
}

impl<C: Client> Source for Asking<'_, C> {
    fn poll_bytes(&mut self, cx: &mut std::task::Context<'_>) -> Poll<Result<(), BodyError>> {
        match &mut self.filtered {
            Some(filtered) => filtered.poll(Way::Request, cx, &mut self.body),
            None => self.body.poll_bytes(cx),
        }
    }

    fn bytes(&self) -> &[u8] {
        self.filtered.as_ref().map_or_else(|| self.body.bytes(), |filtered| filtered.bytes(Way::Request))
    }

    fn consume(&mut self, n: usize) {
        if let Some(copy) = &mut self.copy {
            let bytes = match &self.filtered {
                Some(filtered) => filtered.bytes(Way::Request),
                None => self.body.bytes(),
            };
            copy.take(&bytes[..n]);
        }
        match &mut self.filtered {
            Some(filtered) => filtered.consume(Way::Request, n),
            None => self.body.consume(n),
        }
    }

    fn is_end(&self) -> bool {
        self.filtered.as_ref().map_or_else(|| self.body.is_end(), |filtered| filtered.is_end(Way::Request))
    }

    fn is_long(&self) -> bool {
        // Filters and mirrors see every byte.
        self.filtered.is_none() && self.copy.is_none() && self.body.is_long()
    }

    fn rest(&mut self) -> Option<Rest<'_>> {
        self.body.rest()
    }

    fn trailers(&self) -> &[u8] {
        self.filtered
            .as_ref()
            .map_or_else(|| self.body.trailers(), |filtered| filtered.trailers(Way::Request))
    }
}

impl<C: Client> Front for Asking<'_, C> {
    fn poll_gone(&mut self, cx: &mut std::task::Context<'_>) -> Poll<()> {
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
