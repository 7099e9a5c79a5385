//! Checks a request and finds out where it goes. Nothing here waits.

use std::sync::Arc;

use http::Method;

use super::{Exchange, Parts};
use crate::{
    accept::rate::{self, Rates},
    config::{HashOn, RateKey},
    http::{
        body::Framing,
        compress,
        connection::{Client, Connection},
        head::{Field, Head, Tag},
        headers::{self, Onward, Seen},
        refusal::Refusal,
        reply::Answer,
        route::{Request, To},
    },
    serving::generation::LocalServing,
    upstream::key,
};

/// The destination of a request once its guards let it pass.
pub(super) enum Goal {
    Endpoint(Routed),
    /// The app answers the request itself, without an endpoint.
    Answer(Refusal),
}

/// A request that was checked and routed, and goes to an endpoint.
pub(super) struct Routed {
    /// The index of the pool that takes the request.
    pub(super) pool: usize,
    /// The hash by which a pool or endpoint is chosen; `None` where nothing is hashed.
    pub(super) key: Option<u64>,
    pub(super) body: Framing,
    /// Whether the request has no body and may be sent twice, see [`is_idempotent`].
    pub(super) may_repeat: bool,
    pub(super) is_idempotent: bool,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub(super) expects: bool,
}

/// Checks a request and finds out where it goes.
pub(super) fn admit<C: Client>(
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
pub(super) fn ready<C: Client>(
    connection: &Connection<C>,
    exchange: &Exchange,
    request: &mut Head,
    routed: &Routed,
) {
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
pub(super) fn is_idempotent(method: &Method) -> bool {
    matches!(
        *method,
        Method::GET | Method::HEAD | Method::OPTIONS | Method::PUT | Method::DELETE | Method::TRACE
    )
}
