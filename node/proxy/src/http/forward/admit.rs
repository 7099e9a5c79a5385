//! The processing phases that a request passes through before it is sent upstream. [`super::serve_request`] calls them
//! in the order in which this file defines them.
//!
//! [`crate::phases`] makes the decisions that depend only on the configuration and the request. This file carries out
//! those decisions, and implements the phases that need shared state.

use std::rc::Rc;

use flotilla_http::{
    h1::Framing,
    head::{Head, KnownHeader},
};
use flotilla_net::runtime::clock::stop_sharing_readings;
use flotilla_rules::{
    cors,
    error::ProxyError,
    headers::{self, BadRequest, RequestOptions},
    identity::Identity,
    rewrite::TemplateInput,
    route::Split,
};
use http::Method;

use super::{Exchange, RequestBuffers, RequestPolicyState, files::Trial, login, restrictions};
use crate::{
    access_log,
    generation::{filters::context::RequestInfo, outcome::RequestOutcome},
    http::{
        body::BodyReader,
        compress,
        connection::{Connection, Downstream},
        deadline::TimeoutKind,
        disconnect::unless_disconnected,
        filter::FilterChain,
        upstream::{ConnectionOwner, REPLAY_BYTES_MAX},
    },
    phases::{self, ParsedRequest, RouteAction, RouteMatch, compute_hash_key},
    worker::{
        admit::{RejectReason, acquire_app_permits, admit_forwarded, record_rejection},
        generation::WorkerConfig,
    },
};

/// Where a request goes after it has passed the access checks and filters: to an upstream pool, or to a response that
/// the proxy generates itself.
pub(super) enum Destination {
    Upstream(RoutedRequest),
    /// The proxy responds itself instead of forwarding the request, because it matched a `respond` or `redirect` route,
    /// matched no route, or has a path that upstream servers could interpret differently.
    Local(ProxyError),
    /// With the index of the route that has the files, and the request as it was routed if the app's routes depend on files.
    Files(usize, Option<Box<Trial>>),
}

/// An HTTP request that has been routed to an upstream pool.
pub(super) struct RoutedRequest {
    /// The index of the upstream pool to which the request was routed.
    pub(super) pool: usize,
    /// The key by which the load balancer picks the endpoint: the request's sticky session key if it has one, or else
    /// the hash of the request attribute that the pool balances on.
    pub(super) hash_key: Option<u64>,
    pub(super) body: Framing,
    /// Whether the whole body is in memory, with room for a copy.
    pub(super) is_buffered: bool,
    pub(super) is_idempotent: bool,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub(super) expects_continue: bool,
    is_from_proxy: bool,
}

impl RoutedRequest {
    /// Returns how much of the body is kept for another attempt.
    pub(super) fn replay_bytes_max(&self) -> usize {
        match self.body {
            _ if !self.is_idempotent => 0,
            Framing::Length(length) if self.is_buffered || length <= REPLAY_BYTES_MAX as u64 => {
                usize::try_from(length).unwrap_or(0)
            }
            Framing::Length(_) => 0,
            Framing::Chunked | Framing::UntilClose => REPLAY_BYTES_MAX,
        }
    }
}

/// Validates the request head, and applies the listener-wide rules: bans, IP allow and deny lists, the HTTPS redirect,
/// and maintenance.
pub(super) fn parse<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
) -> Result<ParsedRequest, ProxyError> {
    let RequestBuffers { request, upload, policy_state, .. } = bufs;
    let Connection { worker, client_info, listener, .. } = &*connection;
    // First, so that nothing relies on a header that the target will not receive.
    request.remove_connection_options();
    let generation = &exchange.worker_config.local.generation;
    if client_info.is_peer_trusted() {
        phases::check_forwarded_host(&generation.config, &generation.host_claims, request);
    }
    exchange.log_record = exchange.worker_config.log_request(
        worker,
        client_info,
        listener.port.listener.port,
        request,
        C::VERSION,
    );
    if let Some(record) = exchange.log_record.as_mut().filter(|record| record.has_template()) {
        let id = listener.connection_info(client_info.peer_address(), &exchange.worker_config.shared).id;
        let input = template_input(connection, &exchange.worker_config, None, None);
        record.capture_for_template(
            |placeholder| input.owned_value(placeholder, request),
            id,
            connection.io.stream_number().unwrap_or(connection.requests),
        );
    }
    if generation.policies.has_cors
        && let Some(origin) = cors::origin(request)
    {
        policy_state.get_or_insert_default().origin = Some(origin.into());
    }
    upload.is_half_close_final = generation.config.cancel_on_half_close;
    exchange.is_head = request.method() == b"HEAD";
    exchange.close_requested = headers::closes_connection(request);
    let rules = exchange.worker_config.shared.rules();
    let parsed = phases::validate(rules, request, !C::IS_FRAMED).map_err(|reason| {
        // Whether the request has a body is unknown; the connection ends anyway.
        upload.begin(Framing::Length(0), 0);
        worker.limit_metrics.framing.inc();
        ProxyError::BadRequest(reason)
    })?;
    exchange.is_connect = parsed.is_connect;
    exchange.http3_port = exchange.worker_config.shared.has_http3.then(|| headers::https_port_of(request));
    upload.begin(parsed.body, rules.policies.max_body_bytes_before_routing());
    restrictions::check_ban(connection, exchange)?;
    phases::check_before_routing(
        exchange.worker_config.shared.rules(),
        &connection.client_info,
        request,
        parsed.body,
    )
    .inspect_err(|error| count_rejection(connection, exchange, error))?;
    restrictions::check_suspension(connection, exchange, request)?;
    Ok(parsed)
}

/// Applies the connection limits to a request that a trusted proxy has forwarded.
pub(super) async fn limit_forwarded_client<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &Exchange,
) -> Result<(), ProxyError> {
    let (worker, config, mut permits) = (&connection.worker, &exchange.worker_config, (None, None));
    if let Some(client) = connection.client_info.client_address() {
        permits.1 =
            admit_forwarded(worker, config, client).await.map_err(|_| ProxyError::ConcurrencyLimited)?;
    }
    if connection.is_pooled() {
        permits.0 =
            Some(acquire_app_permits(&connection.listener.binding, config, true).ok_or_else(|| {
                record_rejection(
                    worker,
                    config,
                    connection.client_info.peer_address(),
                    RejectReason::AppLimit,
                );
                ProxyError::ConcurrencyLimited
            })?);
    }
    connection.forwarded_permit = Some(Box::new(permits));
    Ok(())
}

/// Updates the metrics for a request that is rejected before or during routing.
#[cold]
fn count_rejection<C>(connection: &Connection<C>, exchange: &Exchange, error: &ProxyError) {
    let limit_metrics = &connection.worker.limit_metrics;
    match error {
        ProxyError::AddressDenied => exchange.metrics().rejected_access.inc(),
        ProxyError::BodyTooLarge => limit_metrics.body_bytes.inc(),
        ProxyError::BadRequest(BadRequest::Connect) => limit_metrics.framing.inc(),
        _ => {}
    }
}

/// Replaces the headers that only the proxy may set, selects the route and the pool, and applies the route's IP allow
/// and deny lists and its body size limit.
pub(super) fn match_route<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    RequestBuffers { request, upload, .. }: &mut RequestBuffers,
    parsed: ParsedRequest,
    mut matched: RouteMatch,
) -> Result<Destination, ProxyError> {
    let local = &exchange.worker_config.local;
    let rules = exchange.worker_config.shared.rules();
    let identity = identity(connection, &exchange.worker_config);
    phases::replace_untrusted_headers(rules, &connection.client_info, identity, request);
    exchange.has_other_login = rules.has_other_login;
    let failures = &local.metrics.expression_failures;
    let action = phases::route(rules, &connection.client_info, request, &parsed, failures, &mut matched);
    let RouteMatch { route, original_path, is_preflight, .. } = matched;
    (exchange.route, exchange.original_path, exchange.is_preflight) = (route, original_path, is_preflight);
    exchange.log_record.iter_mut().for_each(|record| record.set_routed(rules.policies.of(route).is_logged));
    let action = action.inspect_err(|error| count_rejection(connection, exchange, error))?;
    let (ParsedRequest { method, body, is_from_proxy, .. }, policy) = (parsed, rules.policies.of(route));
    if rules.policies.apply_after_routing() {
        upload.begin(body, policy.max_body_bytes);
    }
    let pool = match action {
        RouteAction::Pool(pool) => pool,
        RouteAction::Split(split) => {
            let pool = choose_pool(connection, &exchange.worker_config, split, request);
            exchange.pool_cookie = split.cookie(pool, request);
            pool
        }
        RouteAction::Respond(response) => return Ok(Destination::Local(response)),
        RouteAction::Files(route, _) => return Ok(Destination::Files(route, None)),
    };
    if let Some(timeout) = exchange.route_filters().and_then(|route_filters| route_filters.timeout) {
        connection.deadline.set_hard_deadline(connection.worker.clock.after(timeout));
    }
    exchange.is_upgrade = !exchange.is_connect && headers::is_upgrade(request);
    exchange.accept_encoding = match &policy.compression {
        Some(config) if !exchange.is_connect => compress::negotiate(request, &config.codings),
        Some(_) | None => None,
    };
    let hash_key = local.pools[pool].sticky_session(&connection.worker, request).or_else(|| {
        local.pools[pool].hash_on().and_then(|on| compute_hash_key(on, &connection.client_info, request))
    });
    let has_body = body != Framing::Length(0);
    let expects_continue = has_body && !request.is_http10() && headers::expects_continue(request);
    let is_idempotent = is_idempotent(&method);
    Ok(Destination::Upstream(RoutedRequest {
        pool,
        hash_key,
        body,
        is_buffered: false,
        is_idempotent,
        expects_continue,
        is_from_proxy,
    }))
}

pub(super) fn identity<'a, C: Downstream>(
    connection: &'a Connection<C>,
    worker_config: &WorkerConfig,
) -> Option<&'a Identity> {
    connection.listener.tls.as_ref()?.identity(&worker_config.shared)
}

/// Runs the authentication and authorization checks for a request. They also run before proxy-generated responses,
/// including the 404 for no matching route, so that an unauthorized client learns nothing about the routes.
pub(super) async fn authorize<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
) -> Result<(), ProxyError> {
    // `Authorization` is not a list (RFC 9110 §11.6.2). A check would verify one header, and the target might use the
    // other.
    if bufs.request.is_repeated(b"authorization") {
        return Err(ProxyError::BadRequest(BadRequest::RepeatedCredentials));
    }
    let worker_config = Rc::clone(&exchange.worker_config);
    let policies = &worker_config.local.generation.policies;
    if let Some(logins) = &policies.logins {
        let served = Box::pin(login::serve_endpoint(connection, exchange, bufs, logins)).await;
        served.inspect_err(|denial| record_denial(exchange, denial))?;
    }
    let checks = async {
        let policy = policies.of(exchange.route);
        let (mut sessions, deferred) = match &policies.logins {
            Some(logins) => {
                Box::pin(login::require_session(connection, exchange, policy, bufs, logins)).await?
            }
            None => Default::default(),
        };
        for (auth, options) in &policy.auth {
            // All logins run first, but the claims of a route's must replace those of the app's JWT.
            if auth.login_rule().is_some() {
                bufs.add_claims(sessions.remove(0), options);
            }
            if options.forward_headers.uses_request_id || options.pools.grpc.is_some() {
                access_log::fix_request_id(
                    exchange.log_record.as_deref_mut(),
                    &connection.worker,
                    &mut bufs.request,
                );
            }
            auth.check_access(connection, &worker_config, bufs, options, exchange.route_filters()).await?;
        }
        deferred.into_iter().for_each(|header| header.set(&mut bufs.request));
        Ok(())
    };
    let result = checks.await;
    exchange.log_record.iter_mut().for_each(|log_record| log_record.capture_identity(&bufs.request));
    if let Err(denial) = &result {
        record_denial(exchange, denial);
        exchange.log_record.iter_mut().for_each(|log_record| log_record.mark_unauthorized());
    } else if let Some(record) = exchange.log_record.as_mut().filter(|record| record.has_template()) {
        let has_password = policies.of(exchange.route).auth.iter().any(|(auth, _)| auth.basic.is_some());
        let name = has_password.then(|| crate::auth::basic::user_name(&bufs.request)).flatten();
        let claims = bufs.policy_state.as_ref().and_then(|state| state.claims.as_ref());
        record.capture_user(name, |claim| Some(claims?.header_value(claim).into_bytes()));
    }
    result
}

/// A 5xx response of an auth service or an OpenID provider is its failure, and not a decision.
fn record_denial(exchange: &mut Exchange, denial: &ProxyError) {
    if let ProxyError::LocalResponse(response) = denial {
        exchange.record_outcome(RequestOutcome::of_status(response.status));
    }
}

/// Replaces the request's hop-by-hop headers with those for the upstream hop, and adds the request id.
pub(super) fn proxy_headers<C: Downstream>(
    connection: &Connection<C>,
    exchange: &Exchange,
    request: &mut Head,
    destination: &mut Destination,
) -> Result<(), ProxyError> {
    let local = &exchange.worker_config.local;
    let upgrade = exchange.is_upgrade;
    phases::restrict_to_routed_host(&local.generation.config, &connection.client_info, request);
    if let Destination::Upstream(RoutedRequest { pool, body, is_from_proxy, .. }) = *destination {
        let default_host = if request.has(KnownHeader::Host) { "" } else { local.pools[pool].default_host() };
        match phases::add_hop(request, is_from_proxy, RequestOptions { upgrade, body, default_host }) {
            Ok(()) => {}
            Err(ProxyError::LoopDetected) => {
                connection.worker.warn_of_loop(&local.generation.config.app);
                return Err(ProxyError::LoopDetected);
            }
            Err(response) => *destination = Destination::Local(response),
        }
    }
    if !matches!(destination, Destination::Upstream(_)) {
        // Only filters read the headers of a request that ends here.
        if matches!(destination, Destination::Local(_)) && exchange.policy().filters.is_empty() {
            return Ok(());
        }
        let options = RequestOptions { upgrade, body: Framing::Length(0), default_host: "" };
        headers::sanitize_request(request, options);
    }
    if let Some(log_record) = &exchange.log_record {
        log_record.add_id_headers(&connection.worker, request);
    }
    Ok(())
}

/// Passes the request headers through the app's WebAssembly filters. If the proxy responds to the request itself, the
/// request body is not read, so the filters see no body.
pub(super) async fn request_filters<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    RequestBuffers { request, upload, .. }: &mut RequestBuffers,
    destination: &mut Destination,
) -> Result<(), ProxyError> {
    let Connection { io, read_buf, worker, deadline, client_info, listener, .. } = connection;
    let worker_config = Rc::clone(&exchange.worker_config);
    let local = &worker_config.local;
    stop_sharing_readings();
    deadline.start(
        &worker.clock,
        TimeoutKind::Upstream,
        exchange.policy().timeouts.effective_response_header(),
    );
    let routed = match destination {
        Destination::Upstream(routed) => Some(routed),
        Destination::Local(_) | Destination::Files(..) => None,
    };
    let info = RequestInfo {
        source: client_info.split_key().address,
        connection: listener.connection_info(client_info.split_key().address, &worker_config.shared),
        is_secure: client_info.is_secure(),
        protocol: protocol::<C>(request),
        start: exchange.start,
        route: exchange.route.map(|route| local.generation.router.name(route).to_owned()),
        pool: routed
            .as_ref()
            .map_or_else(String::new, |routed| local.generation.pools[routed.pool].name.to_string()),
    };
    let chain = FilterChain::open(worker, &worker_config, request, info, exchange.policy(), deadline).await?;
    // Stored before the filters run, because they also see the response if one of them rejects the request.
    let chain = exchange.filter_chain.insert(Box::new(chain));
    let Some(routed) = routed else {
        return chain.on_request_headers(request, &mut Framing::Length(0), deadline).await;
    };
    let received = &local.metrics.received_client;
    let mut client = BodyReader { io, read_buf, decoder: upload, buffers: &worker.buffers, received };
    let hash_on = local.pools[routed.pool].hash_on();
    let hash = |request: &Head| compute_hash_key(hash_on?, client_info, request);
    let is_hashed = routed.hash_key == hash(request);
    // A filter may pause the request for ever.
    let filtered = chain.on_request_headers(request, &mut routed.body, deadline);
    unless_disconnected(|cx| client.poll_disconnected(cx), filtered).await??;
    if is_hashed {
        routed.hash_key = hash(request);
    }
    // A filter may have changed the method, and with it whether the request is idempotent.
    routed.is_idempotent &= Method::from_bytes(request.method()).is_ok_and(|method| is_idempotent(&method));
    Ok(())
}

/// Returns the HTTP version as Envoy names it.
pub(in crate::http) fn protocol<C: Downstream>(request: &Head) -> &'static str {
    match C::VERSION {
        Some(version) => version.trim_end_matches(".0"),
        None if request.is_http10() => "HTTP/1.0",
        None => "HTTP/1.1",
    }
}

/// Returns the response to a request that is not forwarded, with all placeholders of its route expanded.
#[cold]
pub(super) fn local_response<C: Downstream>(
    connection: &Connection<C>,
    exchange: &mut Exchange,
    RequestBuffers { request, policy_state, .. }: &mut RequestBuffers,
    response: ProxyError,
) -> ProxyError {
    let router = &exchange.worker_config.local.generation.router;
    let Some(direct) = router.response_with_templates(exchange.route) else { return response };
    access_log::fix_request_id(exchange.log_record.as_deref_mut(), &connection.worker, request);
    let request_id = access_log::request_id(&connection.worker, request);
    let input =
        template_input(connection, &exchange.worker_config, policy_state.as_deref(), Some(&request_id));
    direct.response_for(request, TemplateInput { original_path: exchange.original_path.as_deref(), ..input })
}

/// Applies a route's header changes (`request_headers`) and path rewrite (`rewrite`) to the request.
pub(super) fn rewrite<C: Downstream>(
    connection: &Connection<C>,
    exchange: &mut Exchange,
    RequestBuffers { request, policy_state, .. }: &mut RequestBuffers,
    route: Option<usize>,
) -> Result<(), ProxyError> {
    let generation = &exchange.worker_config.local.generation;
    let Some(route_filters) = route.and_then(|route| generation.router.route_filters(route)) else {
        return Ok(());
    };
    let request_id =
        route_filters.uses_request_id.then(|| access_log::request_id(&connection.worker, request));
    let input =
        template_input(connection, &exchange.worker_config, policy_state.as_deref(), request_id.as_deref());
    let rules = exchange.worker_config.shared.rules();
    if route_filters.rewrite.is_reversed {
        exchange.client_host = Some(headers::original_host(request, &connection.client_info).into());
    }
    if let Some(cache) = &mut exchange.cache
        && let Some(policy) = &generation.policies.of(exchange.route).cache
    {
        cache.record_before_edits(policy, route_filters, request, input);
    }
    let values = phases::rewrite(rules, route_filters, input, request, &mut exchange.original_path)?;
    if !values.is_empty() {
        policy_state.get_or_insert_default().response_values = values;
    }
    exchange.log_record.iter_mut().for_each(|log_record| log_record.capture_identity(request));
    Ok(())
}

#[inline(always)]
pub(in crate::http) fn template_input<'a, C: Downstream>(
    connection: &'a Connection<C>,
    worker_config: &WorkerConfig,
    policy_state: Option<&'a RequestPolicyState>,
    request_id: Option<&'a [u8]>,
) -> TemplateInput<'a> {
    TemplateInput {
        client_info: &connection.client_info,
        tls: connection.listener.info.as_ref().and_then(|info| info.tls.as_ref()),
        identity: identity(connection, worker_config),
        claims: policy_state.and_then(|state| state.claims.as_ref()),
        host: None,
        request_id: request_id.unwrap_or_default(),
        version: C::VERSION,
        original_path: None,
        matched_path: policy_state.and_then(|state| state.matched_path.as_deref()),
    }
}

/// Picks the upstream pool for a request in a traffic split. In order of preference: the pool to which the client has
/// an authenticated connection (NTLM or Negotiate), the pool in its affinity cookie, a pool in which it has a sticky
/// session, or a pool chosen by weight.
fn choose_pool<C: Downstream>(
    connection: &Connection<C>,
    worker_config: &WorkerConfig,
    split: &Split,
    request: &Head,
) -> usize {
    let owner =
        ConnectionOwner { connections: &connection.private_conns, address: &connection.client_info.ip };
    let key = split.sticky.as_ref().and_then(|on| compute_hash_key(on, &connection.client_info, request));
    let has_session =
        |pool: usize| worker_config.local.pools[pool].sticky_session(&connection.worker, request).is_some();
    split
        .pools()
        .find(|&pool| owner.has_connection(&worker_config.local.generation, pool))
        .or_else(|| split.pool_in_cookie(request).filter(|_| key.is_some() || split.has_own_cookie()))
        .or_else(|| split.pool_with_session(request, has_session))
        .unwrap_or_else(|| split.choose(key, connection.worker.random()))
}

/// Whether repeating a request with this method has the same effect as sending it once (RFC 9110 §9.2.2).
fn is_idempotent(method: &Method) -> bool {
    matches!(
        *method,
        Method::GET | Method::HEAD | Method::OPTIONS | Method::PUT | Method::DELETE | Method::TRACE
    )
}
