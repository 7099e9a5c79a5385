//! The cache phase of a request. It runs after the access checks and after all changes to the request. It serves a
//! cached response, waits for a concurrent fetch of the same URL, or lets the request go upstream.

use std::{future::poll_fn, pin::pin, rc::Rc, sync::Arc, task::Poll};

use flotilla_http::{
    h1::Framing,
    head::{Head, HeaderField, KnownHeader, protected::is_same_variable},
};
use flotilla_net::runtime::clock::Expiry;
use flotilla_rules::{
    claims::Claims,
    error::ProxyError,
    headers::{self, ClientInfo},
    path,
    rewrite::TemplateInput,
    route::RouteFilters,
};
use flotilla_spec::template::Placeholder;
use tokio::{sync::watch, time::Instant};

use self::{
    background::{Destination, RepeatedRequest},
    status::ForwardReason,
    store::{FetchContext, Fetched, OwnFetch},
};
use super::{Exchange, RequestBuffers, admit::RoutedRequest};
use crate::{
    cache::{
        CachePolicy, CacheResult,
        backoff::Backoff,
        conditional::Conditions,
        fetch::{Collapse, Lookup, Outcome, Start},
        fill::BodyCursor,
        freshness::{Credentials, Freshness},
        key::{self, Selector},
        partition::Resource,
        response::CachedResponse,
        vary::Vary,
    },
    generation::outcome::RequestOutcome,
    http::{
        body::BodyReader,
        connection::{Connection, Downstream},
        deadline::TimeoutKind,
        filter::Direction,
        upstream::{ConnectionOwner, UpstreamResponse},
    },
    upstream::conn_pool::LocalEndpoint,
};

mod background;
mod download;
mod invalidate;
mod send;
mod status;
mod store;

pub(super) use send::take_body;

/// Maximum number of times that a request waits for a concurrent request for the same URL (request collapsing) before
/// it goes upstream itself. A request waits again if the other one was abandoned, or if the response was for different
/// values of the headers listed in `Vary`.
const WAITS_MAX: usize = 3;
/// The request headers that make a request bypass the cache: preconditions that only the upstream target can evaluate,
/// and headers with which some frameworks let a client override the method or the path, which would allow cache
/// poisoning. Spellings such as `X_Original_URL` count too, because CGI-style servers do not distinguish them.
const BYPASS_HEADERS: [&[u8]; 7] = [
    b"if-match",
    b"if-unmodified-since",
    b"x-http-method-override",
    b"x-http-method",
    b"x-method-override",
    b"x-original-url",
    b"x-rewrite-url",
];

/// The state of a request to an app that has a cache.
#[derive(Default)]
pub(super) struct CacheExchange {
    /// The bytes that identify the request's response in the cache. They start with the cache key of the URL. A
    /// secondary key is appended once it is known, and covers the route, the upstream pool and the form in which the
    /// request is sent upstream.
    identity: Vec<u8>,
    key_len: usize,
    /// Whether the request's method is not known to be safe (RFC 9110 §9.2.1).
    is_unsafe: bool,
    credentials: Credentials,
    /// Whether the request's route has `share_cache`.
    shares_cache: bool,
    /// The original head of an authenticated request, as the client sent it; `None` for other requests.
    sent_request: Option<Head>,
    /// Which parts of `cache.key` had a value before the route's edits; empty if it has none.
    had_key_parts: Vec<bool>,
    conditions: Conditions,
    destination: Destination,
    /// The stale cached response that matches the request, if there is one.
    stale: Option<Arc<CachedResponse>>,
    /// Why the request is forwarded upstream instead of being served from the cache; `None` if it is not forwarded, or
    /// if its route has no cache.
    reason: Option<ForwardReason>,
    fetch: Option<OwnFetch>,
    /// The read position in the cached body that is sent to the client, if the response is served from the cache.
    body: BodyCursor,
    /// The response that `body` belongs to, if that was still being received.
    streamed: Option<Arc<CachedResponse>>,
    /// The upstream endpoint that responded to the request; `None` if no endpoint has responded.
    pub(super) endpoint: Option<Rc<LocalEndpoint>>,
    /// The cache status of the request, such as hit or miss; `None` if the cache has not handled the request.
    pub(super) result: Option<CacheResult>,
    /// Whether a stale response was served in place of an error.
    pub(super) hides_failure: bool,
}

/// The next step for a request after its cache lookup: respond from the cache, forward it upstream, or wait for another
/// request's response.
pub(super) enum Next {
    /// The request is served from the cache: the response head is ready to be sent, and the body is read from the
    /// cache.
    Respond,
    Forward,
    Wait(watch::Receiver<Outcome>),
}

/// Records the request's URL and credentials for the cache as the client sent them, before access checks, WebAssembly
/// filters and rewrites change them. `Client-Cert` must already be set to the verified certificate.
pub(super) fn record_request(exchange: &mut Exchange, request: &Head, client_info: &ClientInfo) {
    let generation = &exchange.worker_config.local.generation;
    let Some(app) = &generation.policies.app_cache else { return };
    let (mut identity, path) = (Vec::with_capacity(256), request.path());
    let is_unsafe = !matches!(request.method(), b"GET" | b"HEAD" | b"OPTIONS" | b"TRACE");
    // An unsafe request invalidates its URL under the rules of every route.
    let query = &*match exchange.policy().cache.as_ref().filter(|_| !is_unsafe) {
        Some(policy) => key::keyed_query(request, &policy.config.key, &[]),
        None => request.path_and_query()[path.len()..].into(),
    };
    let path = if generation.config.raw_paths { path::normalize(path) } else { path.into() };
    key::write_key(app.id, headers::original_host(request, client_info), [&path, query], &mut identity);
    let key_len = identity.len();
    // Spellings share a key but not a response, even if a rewrite gives them the same path.
    if [&*path, query].iter().any(|part| part.contains(['%', '+'])) {
        identity.extend([&*path, query].iter().flat_map(|part| part.bytes()));
    }
    let is_authenticated = exchange.checks_credentials()
        || request.has(KnownHeader::ClientCert)
        || request.get_all_named(b"authorization").next().is_some();
    exchange.cache = Some(Box::new(CacheExchange {
        key_len,
        identity,
        is_unsafe,
        credentials: if is_authenticated { Credentials::Authenticated } else { Credentials::None },
        sent_request: is_authenticated.then(|| request.clone()),
        ..CacheExchange::default()
    }));
}

/// Looks the request up in the HTTP cache. The request must already be in the form in which the target would receive
/// it, except that it is not signed yet.
pub(super) fn look_up<C: Downstream>(
    connection: &Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    routed: &RoutedRequest,
) -> Next {
    let worker_config = Rc::clone(&exchange.worker_config);
    let generation = &worker_config.local.generation;
    let Some(policy) = &generation.policies.of(exchange.route).cache else { return Next::Forward };
    let (client_info, request) = (&connection.client_info, &bufs.request);
    let owner = ConnectionOwner { connections: &connection.private_conns, address: &client_info.ip };
    // A filter that expects whole bodies would miss what spans two ranges, so only the target may cut one.
    let is_filtered_range = exchange.filter_chain.as_ref().is_some_and(|chain| {
        request.get_all_named(b"range").next().is_some() && chain.has_body_callback(Direction::Response)
    });
    // NTLM authenticates the connection, so its later requests have no credentials. A stopping process gets no purges.
    let is_excluded = exchange.is_upgrade
        || is_filtered_range
        || connection.worker.is_stopping()
        || owner.has_connection(generation, routed.pool);
    let is_authenticated = exchange.checks_credentials() || request.has(KnownHeader::ClientCert);
    let (route, start, is_head) = (exchange.route, exchange.start, exchange.is_head);
    let Some(cache) = exchange.cache.as_deref_mut() else { return Next::Forward };
    // These identify no user, whatever their names suggest.
    let is_from_proxy = |header: &HeaderField<'_>| {
        let filters = route.and_then(|route| generation.router.route_filters(route));
        let pool = &worker_config.local.pools[routed.pool];
        filters.is_some_and(|filters| filters.request.sets_constant(header.name, header.value))
            || pool.config.sticky_cookie.as_ref().is_some_and(|it| is_only_cookie(header, &it.cookie.name))
                && request.all_cookies().count() == 1
                && pool.sticky_session(&connection.worker, request).is_some()
    };
    let is_get = matches!(request.method(), b"GET" | b"HEAD") && !cache.is_unsafe;
    let input = || super::template_input(connection, &worker_config, bufs.policy_state.as_deref(), None);
    let has_value = |index: usize, part: &Placeholder| {
        cache.had_key_parts.get(index) == Some(&true) || identifies(input(), part, request)
    };
    if !is_get
        || is_excluded
        || is_authenticated
            && key::lacks_identity(
                &policy.key_parts,
                &generation.config,
                cache.sent_request.as_ref(),
                has_value,
            )
        || routed.body != Framing::Length(0)
        || !cache.read_headers(request, is_from_proxy)
    {
        cache.forward(if is_get { ForwardReason::Bypass } else { ForwardReason::Method });
        return Next::Forward;
    }
    if cache.sent_request.as_ref().is_some_and(|sent| policy.credential_headers.are_rewritten(sent, request))
    {
        cache.credentials = Credentials::Rewritten;
    } else if is_authenticated {
        cache.credentials = Credentials::Authenticated;
    }
    cache.shares_cache = generation.policies.of(route).shares_cache;
    let selector = Selector {
        policy: policy.id,
        route: route.filter(|index| *index < policy.scope.routes),
        pool: routed.pool,
        is_secure: client_info.is_secure(),
    };
    if !policy.key_parts.is_empty() {
        let value_of = |part: &Placeholder| key_value(input(), part, request);
        key::write_parts(&policy.key_parts, request, value_of, &mut cache.identity);
        // Authentication may have removed a part, such as the cookie of a login.
        if let Some(sent) = &cache.sent_request {
            key::write_parts(&policy.key_parts, sent, |_| Vec::new(), &mut cache.identity);
        }
    }
    let filters = route.and_then(|route| generation.router.route_filters(route));
    let own_parameters = filters.map_or(&[][..], |filters| filters.rewrite.added_parameters());
    let of_authz = bufs.policy_state.as_ref().map_or(&[][..], |state| &state.authz_parameters);
    selector.write(request, (&policy.config.key, own_parameters), &mut cache.identity);
    cache.identity.extend(of_authz);
    // A secret changes without a new generation, and may select another account at the target.
    if let Some(hash) = filters.and_then(|filters| filters.request.hash_secrets(request)) {
        cache.identity.extend(hash.to_le_bytes());
    }
    // A stored response may contain it, even if the target does not get it.
    if let Some(host) = &exchange.client_host {
        cache.identity.extend(b"\n:".iter().chain(host.as_bytes()));
    }
    cache.destination = Destination { pool: routed.pool, hash_key: routed.hash_key };

    // A request may have waited for an access check, and a purge may have been missed meanwhile.
    let now = policy.app.millis_at(if is_authenticated || exchange.held.was_held() {
        Instant::now()
    } else {
        start
    });
    let lookup = cache.lookup(policy, request, now);
    let resource = policy.app.partition.load().get(lookup.key);
    let stored = resource.as_ref().and_then(|all| all.select(lookup.selector, request, lookup.credentials));
    if stored.is_some_and(|stored| key::may_depend_on_dropped(&stored.head, request, &policy.config.key)) {
        cache.forward(ForwardReason::Bypass);
        return Next::Forward;
    }
    let usable = match stored.map(|stored| (stored, lookup.staleness(stored))) {
        Some((stored, None)) => return cache.respond(stored, CacheResult::Hit, now, bufs),
        Some((stored, Some(staleness))) if staleness < stored.metadata.freshness.while_revalidating => {
            Some(stored)
        }
        Some(_) | None => None,
    };
    if let Some(stored) = usable.filter(|_| cache.may_repeat(request)) {
        let number = generation.config.generation;
        let context = FetchContext::new(connection, &worker_config, route, exchange.client_host.clone());
        let context = context.into_background(routed.pool, &mut stored.backoff(), now);
        if let Some(context) = context {
            RepeatedRequest::new(request, *client_info, cache.destination)
                .revalidate(context, &lookup, stored);
        }
        cache.hides_failure = stored.backoff().hides_failure(number);
        return cache.respond(stored, CacheResult::Stale, now, bufs);
    }
    let variant = resource.as_ref().and_then(|all| all.any_variant(lookup.selector));
    let collapse = cache.collapse(resource.as_deref(), variant, request, now);
    cache.forward(match (stored, variant) {
        (Some(_), _) => ForwardReason::Stale,
        (None, Some(variant)) if variant.metadata.vary.matches(request) => ForwardReason::Request,
        (None, Some(_)) => ForwardReason::VaryMiss,
        (None, None) => ForwardReason::UriMiss,
    });
    // The response to HEAD has no body to store.
    if is_head || bufs.request.method() == b"HEAD" {
        cache.stale = stored.cloned();
        return Next::Forward;
    }
    match (cache.start(policy, collapse, now, bufs), usable) {
        (Next::Wait(_), Some(stale)) => {
            cache.reason = None;
            cache.respond(stale, CacheResult::Stale, now, bufs)
        }
        (next, _) => next,
    }
}

/// Waits, for at most the cache lock timeout, for the upstream response to a concurrent request for the same URL.
/// Returns whether this request can be served from that response or from the cache.
pub(super) async fn wait<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    mut outcome: watch::Receiver<Outcome>,
) -> Result<bool, ProxyError> {
    let worker_config = Rc::clone(&exchange.worker_config);
    let settings = worker_config.local.generation.policies.of(exchange.route);
    let (Some(policy), Some(cache)) = (&settings.cache, exchange.cache.as_deref_mut()) else {
        return Ok(false);
    };
    let Connection { io, read_buf, worker, deadline, .. } = connection;
    let left = deadline.suspend(&worker.clock);
    deadline.start(&worker.clock, TimeoutKind::Upstream, policy.config.lock_timeout);
    for waits in 1.. {
        let received = &worker_config.local.metrics.received_client;
        let mut client =
            BodyReader { io, read_buf, decoder: &mut bufs.upload, buffers: &worker.buffers, received };
        let mut published = pin!(async move {
            let published = outcome.wait_for(|outcome| !matches!(outcome, Outcome::Pending)).await;
            published.map_or(Outcome::Abandoned, |outcome| outcome.clone())
        });
        let result = poll_fn(|cx| match published.as_mut().poll(cx) {
            Poll::Ready(outcome) => Poll::Ready(Ok(outcome)),
            Poll::Pending if client.poll_disconnected(cx).is_ready() => {
                Poll::Ready(Err(ProxyError::ClientDisconnected))
            }
            Poll::Pending => deadline.poll_expired(&worker.clock, cx).map(|expiry| match expiry {
                Expiry::Deadline => Ok(Outcome::Private),
                Expiry::Aborted => Err(ProxyError::Aborted),
            }),
        })
        .await;
        deadline.set_hard_deadline(worker.clock.after_millis(left));
        let now = policy.app.millis_at(Instant::now());
        let collapse = match cache.use_outcome(policy, result?, now, bufs) {
            None => return Ok(true),
            Some(collapse) if waits < WAITS_MAX => collapse,
            Some(_) => Collapse::Never,
        };
        outcome = match cache.start(policy, collapse, now, bufs) {
            Next::Respond => return Ok(true),
            Next::Forward => break,
            Next::Wait(next) => next,
        };
    }
    Ok(false)
}

/// Passes the result of an upstream request to the cache. Returns the upstream response to forward, or `None` if the
/// client's response is now to be served from the cache.
pub(super) fn handle_response<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    result: Result<UpstreamResponse, ProxyError>,
) -> Result<Option<UpstreamResponse>, ProxyError> {
    let worker_config = Rc::clone(&exchange.worker_config);
    let policies = &worker_config.local.generation.policies;
    let Some(cache) = exchange.cache.as_deref_mut() else { return result.map(Some) };
    let route = exchange.route;
    let context = || FetchContext::new(connection, &worker_config, route, exchange.client_host.clone());
    if let (Some(app), true, Ok(upstream)) = (&policies.app_cache, cache.is_unsafe, &result) {
        let mut head = bufs.response.clone();
        context().prepare(&bufs.request, &mut head, upstream);
        invalidate::after_unsafe_request(app, &cache.identity[..cache.key_len], &bufs.request, &head);
    }
    let Some(policy) = &policies.of(exchange.route).cache else { return result.map(Some) };
    let now = policy.app.millis_at(Instant::now());
    let upstream = match result {
        Ok(upstream) => upstream,
        Err(error) => {
            cache.fetch.take().into_iter().for_each(|fetch| fetch.fail(&error));
            let is_served =
                store::is_unreachable(&error) && cache.serve_stale(policy, |it| it.if_unreachable, now, bufs);
            if is_served {
                cache.hides_failure = RequestOutcome::of_error(&error) == RequestOutcome::Failed;
                // The target may have used up the time of the request.
                let (clock, timeout) = (&connection.worker.clock, policies.of(route).timeouts.request);
                connection.deadline.set_hard_deadline(clock.after(timeout));
                connection.deadline.extend(clock);
            }
            return if is_served { Ok(None) } else { Err(error) };
        }
    };
    cache.endpoint = Some(upstream.in_flight.0.clone());
    let status = bufs.response.status();
    let is_error = store::is_server_error(status)
        || cache.stale.is_some()
            && headers::check_response(&bufs.response, exchange.is_head || matches!(status, 204 | 304))
                .is_err();
    let fetched = match cache.fetch.take() {
        Some(fetch)
            if !upstream.is_private()
                && fetch.lacks_only_body(&bufs.response, now)
                && cache.may_repeat(&bufs.request) =>
        {
            if let Some(context) =
                context().into_background(cache.destination.pool, &mut Backoff::default(), now)
            {
                RepeatedRequest::new(&bufs.request, connection.client_info, cache.destination)
                    .fill(context, policy, fetch);
            }
            Fetched::Unstored(upstream)
        }
        Some(fetch) => fetch.complete(
            context(),
            (&bufs.request, &mut bufs.response),
            upstream,
            &mut exchange.permit,
            now,
        ),
        None => {
            if let Some(stale) = cache.stale.take_if(|_| store::ends_stale_serving(status)) {
                policy.app.partition.load().remove(&cache.identity[..cache.key_len], &stale);
            }
            Fetched::Unstored(upstream)
        }
    };
    let (response, result, keep_readable) = match fetched {
        Fetched::Stored(response, cursor) => (response, CacheResult::Miss, Some(cursor)),
        Fetched::Revalidated(response) => (response, CacheResult::Revalidated, None),
        Fetched::Unstored(_) if is_error && cache.serve_stale(policy, |it| it.if_error, now, bufs) => {
            return Ok(None);
        }
        Fetched::Unstored(upstream) => {
            status::add_forwarded(cache.reason, status, &mut bufs.response);
            return Ok(Some(upstream));
        }
    };
    // Cookies are not stored, and go only to the client that they were sent for.
    let cookies: Vec<_> = bufs.response.get_all_named(b"set-cookie").map(<[u8]>::to_vec).collect();
    cache.respond(&response, result, now, bufs);
    cookies.iter().for_each(|cookie| bufs.response.add("Set-Cookie", &[cookie]));
    drop(keep_readable);
    Ok(None)
}

/// Whether the request has a value for a part of the key. A password beside a JWT may be that of many users.
fn identifies(input: TemplateInput<'_>, part: &Placeholder, request: &Head) -> bool {
    let value = input.value(part, request);
    let is_password = matches!(part, Placeholder::Header(name) if name == "authorization")
        && value.get(..6).is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"basic "));
    !matches!(&*value, b"" | b"\"\"") && !is_password
}

/// The target may get the claims of the app's check beside those of the route's, so both count.
fn key_value(input: TemplateInput<'_>, part: &Placeholder, request: &Head) -> Vec<u8> {
    let mut value = input.owned_value(part, request);
    if let Some(earlier) = input.claims.and_then(Claims::of_app) {
        value.push(0);
        value.extend(key_value(TemplateInput { claims: Some(earlier), ..input }, part, request));
    }
    value
}

fn is_credential(placeholder: &Placeholder) -> bool {
    !matches!(placeholder, Placeholder::Header(name) if !Credentials::may_be_in(name.as_bytes()))
}

impl CacheExchange {
    /// Records what the route's `edits` are about to remove from the request, or to move where the lookup would not
    /// recognise it: the parts of `cache.key`, and credentials.
    pub(super) fn record_before_edits(
        &mut self,
        policy: &CachePolicy,
        edits: &RouteFilters,
        request: &Head,
        input: TemplateInput<'_>,
    ) {
        key::write_parts(
            &policy.key_parts,
            request,
            |part| key_value(input, part, request),
            &mut self.identity,
        );
        self.had_key_parts = policy.key_parts.iter().map(|part| identifies(input, part, request)).collect();
        if edits.rewrite.changes_query() && Credentials::may_be_in_query(request.query()) {
            self.credentials = self.credentials.max(Credentials::Cookie);
        }
        for credential in edits.request.copied_fields().iter().filter(|field| is_credential(field)) {
            key::write_parts(
                std::slice::from_ref(credential),
                request,
                |part| input.owned_value(part, request),
                &mut self.identity,
            );
            if !input.value(credential, request).is_empty() {
                self.credentials = self.credentials.max(Credentials::Cookie);
            }
        }
    }

    /// Records the request's credentials, preconditions and byte range for the cache lookup. Returns false if the
    /// request must bypass the cache because it has a header that only the upstream server can evaluate.
    fn read_headers(&mut self, request: &Head, is_from_proxy: impl Fn(&HeaderField<'_>) -> bool) -> bool {
        let mut has_conditions = false;
        for header in request.iter().filter(|header| header.kind == KnownHeader::Other) {
            let is = |name: &[u8]| header.name.eq_ignore_ascii_case(name);
            let has_other_unit = is(b"range")
                && !header.value.get(..6).is_some_and(|unit| unit.eq_ignore_ascii_case(b"bytes="));
            if has_other_unit || BYPASS_HEADERS.iter().any(|name| is_same_variable(header.name, name)) {
                return false;
            }
            if is(b"authorization") {
                self.credentials = Credentials::Authenticated;
            } else if Credentials::may_be_in(header.name) && !is_from_proxy(&header) {
                self.credentials = self.credentials.max(Credentials::Cookie);
            }
            has_conditions |= is(b"if-none-match") || is(b"if-modified-since") || is(b"range");
        }
        if has_conditions {
            self.conditions = Conditions::of(request);
        }
        true
    }

    /// Whether the request's conditions may have been replaced with those of a stored response.
    pub(super) fn has_stale(&self) -> bool {
        self.stale.is_some()
    }

    /// Whether the request may be sent in the background, where a renewed cookie would not reach its client.
    fn may_repeat(&self, request: &Head) -> bool {
        self.shares_cache
            || self.credentials == Credentials::None
            || request.get_all_named(b"cookie").next().is_none()
    }

    fn lookup<'a>(&'a self, policy: &'a Arc<CachePolicy>, request: &'a Head, now: u64) -> Lookup<'a> {
        let (key, selector) = self.identity.split_at(self.key_len);
        let sent_request = self.sent_request.as_ref();
        let CacheExchange { credentials, shares_cache, .. } = *self;
        Lookup { policy, key, selector, request, sent_request, credentials, shares_cache, now }
    }

    fn forward(&mut self, reason: ForwardReason) {
        let is_bypass = matches!(reason, ForwardReason::Bypass | ForwardReason::Method);
        self.result = Some(if is_bypass { CacheResult::Bypass } else { CacheResult::Miss });
        self.reason = Some(reason);
    }

    /// Decides whether a request that missed the cache waits for a concurrent fetch of the same URL (request
    /// collapsing). `variant` is a cached response for that URL, if there is one.
    fn collapse(
        &self,
        resource: Option<&Resource>,
        variant: Option<&Arc<CachedResponse>>,
        request: &Head,
        now: u64,
    ) -> Collapse {
        let is_never_fresh = |stored: &Arc<CachedResponse>| stored.metadata.freshness.lifetime == 0;
        if resource.is_some_and(|known| known.is_uncacheable(self.credentials, now))
            || variant.is_some_and(is_never_fresh)
        {
            return Collapse::Never;
        }
        self.collapse_by(variant.map(|stored| stored.metadata.vary.for_request(request)).unwrap_or_default())
    }

    fn collapse_by(&self, vary: Vary) -> Collapse {
        if self.conditions.has_range() { Collapse::OnlyJoin } else { Collapse::By(vary) }
    }

    /// Handles a request that the cache cannot serve directly: either waits for a concurrent request's fetch of the
    /// same response, or prepares the request to be sent upstream.
    fn start(
        &mut self,
        policy: &Arc<CachePolicy>,
        collapse: Collapse,
        now: u64,
        bufs: &mut RequestBuffers,
    ) -> Next {
        let (expects_storable, mut stale) = (collapse != Collapse::Never, None);
        let start = self.lookup(policy, &bufs.request, now).start(collapse, &mut stale);
        self.stale = stale;
        match start {
            Start::Stored(response) => self.respond(&response, CacheResult::Hit, now, bufs),
            Start::Join(outcome) => Next::Wait(outcome),
            Start::Fetch(fetch) => {
                let traits = self.lookup(policy, &bufs.request, now).traits();
                let mut fetch = OwnFetch::new(fetch, traits, self.stale.clone());
                // Until a response has been stored, only the target knows what the client's conditions mean.
                if self.stale.is_some() {
                    // A signature may cover them.
                    if traits.shares_cache || bufs.request.get_all_named(b"authorization").next().is_none() {
                        fetch.replace_conditions(&mut bufs.request);
                    }
                } else {
                    fetch.wants_body =
                        expects_storable && bufs.request.get_all_named(b"range").next().is_none();
                }
                self.fetch = Some(fetch);
                Next::Forward
            }
        }
    }

    /// Tries to serve a request from `outcome`, the result of another request's upstream fetch of the same URL (request
    /// collapsing). Returns `None` if the request was served. Otherwise, returns whether it may wait for another such
    /// fetch.
    fn use_outcome(
        &mut self,
        policy: &Arc<CachePolicy>,
        outcome: Outcome,
        now: u64,
        bufs: &mut RequestBuffers,
    ) -> Option<Collapse> {
        let is_served = match outcome {
            Outcome::Shared(response) if !response.metadata.vary.matches(&bufs.request) => {
                return Some(self.collapse_by(response.metadata.vary.for_request(&bufs.request)));
            }
            Outcome::Shared(response) => {
                response.is_for(&self.identity[self.key_len..], &bufs.request, self.credentials)
                    && !key::may_depend_on_dropped(&response.head, &bufs.request, &policy.config.key)
                    && matches!(self.respond(&response, CacheResult::Collapsed, now, bufs), Next::Respond)
            }
            Outcome::ServerError => self.serve_stale(policy, |it| it.if_error, now, bufs),
            Outcome::Unreachable => self.serve_stale(policy, |it| it.if_unreachable, now, bufs),
            Outcome::Private => false,
            Outcome::Pending | Outcome::Abandoned => return Some(self.collapse_by(Vary::default())),
        };
        (!is_served).then_some(Collapse::Never)
    }

    /// Serves a stale cached response if it is still within the period that `window` selects, such as `stale-if-error`.
    /// Returns whether the response was served.
    fn serve_stale(
        &mut self,
        policy: &Arc<CachePolicy>,
        window: fn(&Freshness) -> u64,
        now: u64,
        bufs: &mut RequestBuffers,
    ) -> bool {
        let Some(stale) = self.stale.take() else { return false };
        let lookup = self.lookup(policy, &bufs.request, now);
        let is_in_window = lookup.staleness(&stale).unwrap_or(0) < window(&stale.metadata.freshness);
        // It may have been purged while the request was upstream.
        let is_stored = policy.app.partition.load().get(lookup.key).is_some_and(|all| all.contains(&stale));
        self.hides_failure = is_in_window
            && is_stored
            && matches!(self.respond(&stale, CacheResult::Stale, now, bufs), Next::Respond);
        self.hides_failure
    }

    /// Serves a cached response to this request. Returns [`Next::Forward`] if its body is still being received, and
    /// can no longer be read or cannot serve the requested range soon.
    fn respond(
        &mut self,
        cached: &Arc<CachedResponse>,
        result: CacheResult,
        now: u64,
        bufs: &mut RequestBuffers,
    ) -> Next {
        let (upstream_status, head) = (bufs.response.status(), &mut bufs.response);
        head.copy_from(&cached.head);
        let range = self.conditions.select(&cached.head, cached.length()).apply(head);
        self.conditions.keep_weak_etag(head);
        let range = if bufs.request.method() == b"HEAD" { 0..0 } else { range };
        let lacks_range = self.conditions.has_range() && cached.length().is_none();
        if result == CacheResult::Collapsed && (lacks_range || cached.body.is_far_from(range.start)) {
            return Next::Forward;
        }
        let Some(body) = BodyCursor::new(&cached.body, range) else { return Next::Forward };
        status::add_served(cached, (result, self.reason), upstream_status, now, head);
        self.streamed = (!body.is_end()).then(|| Arc::clone(cached));
        (self.body, self.result) = (body, Some(result));
        Next::Respond
    }
}

/// Whether a header has the cookie `name`, and nothing that a lenient parser could read as another.
fn is_only_cookie(header: &HeaderField<'_>, name: &str) -> bool {
    let value = header.value.strip_prefix(name.as_bytes()).and_then(|rest| rest.strip_prefix(b"="));
    header.name.eq_ignore_ascii_case(b"cookie")
        && value.is_some_and(|value| !value.iter().any(|byte| b"=;".contains(byte)))
}
