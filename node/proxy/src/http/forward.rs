//! The request pipeline of HTTP/1, HTTP/2 and HTTP/3: [`exchange`] lists its phases, and `docs/pipeline.md` describes them.
//!
//! The task of the connection drives both directions. Nothing is allocated for a request: the worker lends what is
//! needed as [`Parts`].

use std::{rc::Rc, sync::Arc, time::Duration};

use tokio::time::Instant;

use self::{
    admit::{
        Destination, Routed, authorize, client_certificate, limit_rate, match_route, normalize, parse,
        proxy_headers, request_filters, rewrite,
    },
    asking::Asking,
    respond::{Behind, refuse, response_filters, response_headers, stream, switch},
};
use super::{
    ask::{Answered, Owner, Question, ask},
    body::{Arriving, Encode, Framing, Incoming, Outgoing},
    connection::{Client, Close, Connection},
    deadline::Awaited,
    filter::Filtered,
    guard::Fields,
    head::Head,
    hedge::hedged,
    layered::Layered,
    mirror::Copy,
    path::OriginalPath,
    refusal::Refusal,
    route::{PoolCookie, Treatment},
    turn,
};
use crate::{
    config::ContentCoding,
    log::Draft,
    metrics::AppCells,
    serving::generation::{LocalServing, Pin},
    upstream::room::Berth,
    worker::{Worker, buffers::Recycle},
};

mod admit;
mod asking;
mod respond;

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

impl Recycle for Parts {
    fn recycle(&mut self) {
        let Parts { request, response, upload, up, download, down, granted } = self;
        request.recycle();
        response.recycle();
        upload.recycle();
        up.recycle();
        download.recycle();
        down.recycle();
        granted.clear();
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
    /// The client's spelling of the path, if it is not the normalised one and is safe to send to the target.
    original_path: Option<Box<OriginalPath>>,
    /// The cookie that names the chosen pool, if the route is sticky by cookie.
    pool_cookie: Option<Arc<PoolCookie>>,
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
            original_path: None,
            pool_cookie: None,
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

    /// Whether the app has anything that may check credentials.
    fn checks_credentials(&self) -> bool {
        let local = &self.serving.local;
        local.generation.guards.is_some() || !local.filters.is_empty() || local.layers.is_some()
    }

    /// Whether this response turns the connection into a tunnel.
    fn is_tunnel(&self, response: &Head) -> bool {
        response.status() == 101 || self.connect && matches!(response.status(), 200..300)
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

/// Serves the request whose head is in `parts`. Every HTTP version calls this, once per request.
///
/// A phase that returns `Err` ends the request with a local response. Phases that few apps use are boxed, so that they
/// do not enlarge every connection's task.
pub(crate) async fn exchange<C: Client>(connection: &mut Connection<C>, parts: &mut Parts) -> Then {
    let serving = match connection.choose(&parts.request) {
        Ok(serving) => serving,
        Err(close) => return Then::Close(close),
    };
    let exchange = &mut Exchange::new(connection, serving);
    let outcome = C::lodge(async {
        // Parse.
        let parsed = parse(connection, exchange, parts)?;
        // Normalise.
        let path = normalize(exchange, &mut parts.request);
        // Match route.
        let mut destination = match_route(connection, exchange, &mut parts.request, parsed, path)?;
        // Access.
        client_certificate(connection, exchange, &mut parts.request);
        limit_rate(connection, exchange, &parts.request)?;
        if exchange.checks_credentials() {
            Box::pin(authorize(connection, exchange, parts)).await?;
        }
        // Filters, which see the forwarded headers and the request id.
        proxy_headers(connection, exchange, &mut parts.request, &mut destination)?;
        if !exchange.serving.local.filters.is_empty() {
            Box::pin(request_filters(connection, exchange, &mut parts.request, &mut destination)).await?;
        }
        let routed = match destination {
            Destination::Upstream(routed) => routed,
            Destination::Local(response) => return Err(response),
        };
        // Rewrite.
        rewrite(connection, exchange, &mut parts.request)?;
        // Upstream.
        let (answered, layered) = upstream(connection, exchange, parts, routed).await?;
        if exchange.is_tunnel(&parts.response) {
            return switch(connection, exchange, parts, answered).await.map(Behind::Tunnel);
        }
        // Response filters.
        if layered.is_some() || exchange.filtered.is_some() {
            Box::pin(response_filters(connection, exchange, &mut parts.response, &answered, layered)).await?;
        }
        // Response headers.
        response_headers(connection, exchange, parts, answered)
    })
    .await;
    match outcome {
        // Compress, while the body is streamed.
        Ok(Behind::Body(answered, reused)) => stream(connection, exchange, parts, answered, reused).await,
        Ok(Behind::Tunnel(then)) => then,
        // A local response also passes the filters that have seen its request.
        Err(refusal) => refuse(connection, exchange, parts, refusal).await,
    }
    // Log: dropping the exchange counts and records it, also if the task is cancelled.
}

/// Sends the request through the layers and the signer to a target, and receives the response head. Also returns the
/// layers, which wait for that head.
#[expect(clippy::manual_async_fn, reason = "an async fn stores its arguments twice")]
fn upstream<C: Client>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    parts: &mut Parts,
    routed: Routed,
) -> impl Future<Output = Result<(Answered, Option<Layered>), Refusal>> {
    async move {
        let serving = Rc::clone(&exchange.serving);
        let worker = Rc::clone(&connection.worker);
        let Connection { io, held, deadline, seen, private, .. } = connection;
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
        // All decisions on the path are made. The signature must cover what the target receives.
        if let Some(original) = exchange.original_path.take_if(|path| path.normalized == request.path()) {
            request.set_path_before_query(&original.sent);
        }
        if let Some(guards) = &serving.local.generation.guards {
            guards.sign(seen, request)?;
        }
        if has_body {
            upload.protect_trailers(request.protected_names());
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
            filtered: exchange.filtered.as_deref_mut(),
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
            owner: Some(Owner { connections: private, address: &seen.ip }),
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
        if let Some(draft) = &exchange.draft {
            draft.trail.reached(&answered.in_flight.0.address);
        }
        if let Some(cookie) = &exchange.pool_cookie {
            cookie.add_to(response);
        }
        Ok((answered, layered))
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
