//! The request pipeline of HTTP/1, HTTP/2 and HTTP/3: [`serve_request`] lists its phases, and `docs/pipeline.md`
//! describes them.
//!
//! The connection's task drives both directions. Nothing is allocated per request: the [`RequestBuffers`] come from the
//! worker's pool.

use std::{rc::Rc, sync::Arc, time::Duration};

use flotilla_http::{h1::Framing, head::Head, pool::Recycle};
use flotilla_net::{
    metrics::AppMetrics,
    runtime::{clock::stop_sharing_readings, task::box_cold},
};
use flotilla_rules::{
    claims::Claims,
    error::ProxyError,
    headers::host_of,
    path::OriginalPath,
    route::{PoolCookie, RouteFilters, response_edits::ResponseValues},
};
use flotilla_spec::ContentCoding;
use tokio::time::Instant;

use self::{
    admit::{
        Destination, RoutedRequest, authorize, limit_forwarded_client, local_response, match_route, parse,
        proxy_headers, request_filters, rewrite,
    },
    buffer::buffer_body,
    cache::CacheExchange,
    downstream::DownstreamBody,
    local_body::send_local_body,
    rate_limit::{RateLimitHeaders, limit_rate, wait_for_rate_limits},
    respond::{
        ResponseKind, response_filters, response_headers, send_local_response, stream_body, switch_protocols,
    },
    restrictions::HeldTime,
};
use super::{
    auth::HeaderMutations,
    body::{BodyDecoder, BodyEncoding, BodyReader, BodySource as _, MessageWriter},
    connection::{CloseAction, Connection, Downstream},
    deadline::TimeoutKind,
    filter::FilterChain,
    hedge::send_hedged,
    middleware::MiddlewareCall,
    mirror::MirrorRequest,
    pending_queue,
    upstream::{ConnectionOwner, UpstreamRequest, UpstreamResponse, send_upstream},
};
use crate::{
    access_log::{Reason, RecordBuilder},
    generation::{outcome::RequestOutcome, stats::Waiting},
    limit::memory::{Need, Reservation},
    phases,
    policy::Policy,
    upstream::concurrency_limit::Permit,
    worker::{
        Worker,
        generation::{GenerationGuard, WorkerConfig},
    },
};

mod admit;
mod buffer;
mod cache;
mod downstream;
mod files;
mod local_body;
mod login;
mod rate_limit;
mod respond;
mod restrictions;

pub(super) use admit::{protocol, template_input};

/// What a request holds while its client does not read: its task, its heads, and a read buffer.
const REQUEST_BYTES: u64 = 64 << 10;
/// What a response holds while it waits for the next event of its target.
const IDLE_RESPONSE_BYTES: u64 = 8 << 10;

/// A body adds a stream window, and the copy for a retry.
#[inline]
fn memory_needed(body: Framing) -> u64 {
    let window = match body {
        Framing::Length(length) => length.min(REQUEST_BYTES),
        Framing::Chunked | Framing::UntilClose => REQUEST_BYTES,
    };
    REQUEST_BYTES + 2 * window
}

/// The buffers and message heads of one request. They are taken from the worker's pool for the duration of the request.
#[derive(Default)]
pub(crate) struct RequestBuffers {
    pub(crate) request: Head,
    pub(super) response: Head,
    /// Decodes the request body from the client.
    pub(super) upload: BodyDecoder,
    /// The writer that sends the HTTP request to the upstream endpoint.
    pub(super) request_writer: MessageWriter,
    /// Decodes the framing of the response body received from the upstream endpoint.
    pub(super) download: BodyDecoder,
    /// The writer that sends the HTTP response to the client.
    response_writer: MessageWriter,
    /// Response headers set by an external authorization service or a login.
    pub(super) auth_headers: HeaderMutations,
    /// The per-request state for CORS, authentication and `RateLimit` headers; `None` unless one of them needs it.
    pub(super) policy_state: Option<Box<RequestPolicyState>>,
}

/// The per-request state of CORS, authentication and `RateLimit` headers.
#[derive(Default)]
pub(super) struct RequestPolicyState {
    /// The request's `Origin` header, as the client sent it.
    origin: Option<Box<[u8]>>,
    /// The claims of the request's verified JWT, or else of its OpenID Connect session.
    pub(super) claims: Option<Claims>,
    /// The names of the request headers that `ext_authz` has set or removed.
    pub(super) authz_headers: Vec<String>,
    /// The query parameters that it has set, which count for the cache whatever its key drops.
    pub(super) authz_parameters: Vec<u8>,
    rate_limit_headers: RateLimitHeaders,
    /// The `Host` of a mirrored request, if the route's own pool has replaced it.
    mirror_host: Option<String>,
    response_values: ResponseValues,
    /// See [`TemplateInput::matched_path`](flotilla_rules::rewrite::TemplateInput::matched_path).
    matched_path: Option<String>,
}

fn response_values(state: Option<&RequestPolicyState>) -> &[Option<Vec<u8>>] {
    state.map_or(&[], |state| &state.response_values)
}

impl Recycle for RequestBuffers {
    fn recycle(&mut self) {
        let RequestBuffers {
            request,
            response,
            upload,
            request_writer,
            download,
            response_writer,
            auth_headers,
            policy_state,
        } = self;
        request.recycle();
        response.recycle();
        upload.recycle();
        request_writer.recycle();
        download.recycle();
        response_writer.recycle();
        auth_headers.clear();
        *policy_state = None;
    }
}

/// Whether the client connection is kept alive after a request.
pub(crate) enum KeepAlive {
    /// The client connection is kept open for another request.
    Reuse,
    Close(CloseAction),
}

/// The state of one proxied HTTP request, from receiving its head to the end of its response. Dropping it records the
/// metrics and writes the access log record.
struct Exchange {
    worker_config: Rc<WorkerConfig>,
    /// A guard that keeps the config generation serving this request alive until the request ends.
    generation_guard: Option<GenerationGuard>,
    /// The request's permit of the app's concurrency limit; `None` if the app has no limit.
    permit: Option<Permit>,
    memory: Reservation,
    start: Instant,
    /// Time from the start of the request until the response head is available (time to first byte); `None` while it is
    /// not.
    first_byte: Option<Duration>,
    /// Whether the whole response was sent together with its head, so that the request's duration is known without reading
    /// the clock again.
    ends_at_first_byte: bool,
    /// The index of the matched route, in the order of the app's configuration file.
    route: Option<usize>,
    /// The path as the client sent it, if it differs from the normalised one and is safe to send to the target.
    original_path: Option<Box<OriginalPath>>,
    /// The host that the client has requested, if the route maps the URLs of its responses back.
    client_host: Option<Rc<str>>,
    /// The affinity cookie that identifies the upstream pool chosen for the request, if the response may have to set it.
    pool_cookie: Option<Arc<PoolCookie>>,
    /// Whether this is a CORS preflight request, whose response gets no further CORS headers.
    is_preflight: bool,
    /// Whether another generation had a login when the request was routed, so that it still has its login cookies.
    has_other_login: bool,
    held: HeldTime,
    /// Whether the app is paused and its queue was too full to hold the request.
    is_hold_refused: bool,
    /// How the request counts in the statistics of its generation; `None` if `status` is the target's, and decides.
    outcome: Option<RequestOutcome>,
    /// Set while those statistics count the request as waiting for its response head.
    waiting: Option<Waiting>,
    /// The status code that is recorded for the request.
    status: u16,
    /// Whether the connection can carry no further request, as when it has reached the maximum number.
    max_requests_reached: bool,
    /// Whether the client has signalled that this is its last request, such as with `Connection: close`.
    close_requested: bool,
    /// Whether the request method is HEAD.
    is_head: bool,
    /// Whether the client requests a protocol upgrade.
    is_upgrade: bool,
    /// Whether this is a CONNECT request that was not rejected during parsing. A route may accept such a request to
    /// open a tunnel.
    is_connect: bool,
    /// The content coding that the client prefers, if the app has compression enabled.
    accept_encoding: Option<ContentCoding>,
    /// The HTTP/3 port to advertise in the `Alt-Svc` response header, as seen by the client; `None` if HTTP/3 is not
    /// available.
    http3_port: Option<u16>,
    /// The state of this request's WebAssembly filter chain; `None` if the app has no filters.
    filter_chain: Option<Box<FilterChain>>,
    /// The request's HTTP cache state; `None` if caching is enabled neither for the app nor for any of its routes.
    cache: Option<Box<CacheExchange>>,
    /// Whether a WebAssembly filter may change the length of the response body.
    length_may_change: bool,
    /// The request's access log record; `None` if the request is neither logged nor traced.
    log_record: Option<Box<RecordBuilder>>,
}

impl Exchange {
    #[inline(always)]
    fn new<C: Downstream>(connection: &mut Connection<C>, worker_config: Rc<WorkerConfig>) -> Exchange {
        let (local, start) = (&worker_config.local, connection.worker.clock.read());
        let generation_guard = local.users.acquire();
        local.metrics.in_flight.inc();
        connection.deadline.timer.set_generation(generation_guard.generation());
        connection.deadline.timer.set_binding(connection.listener.binding.shared.id);
        connection
            .deadline
            .set_hard_deadline(connection.worker.clock.after(local.generation.config.timeouts.request));
        let max_requests_reached = connection.count_request();
        if connection.requests == 1 && connection.io.is_first_stream() {
            worker_config.stats.iter().for_each(|stats| stats.record_accepted());
        }
        if max_requests_reached {
            connection.worker.limit_metrics.requests_per_connection.inc();
        }
        Exchange {
            generation_guard: Some(generation_guard),
            permit: None,
            memory: local.memory.reservation(),
            start,
            first_byte: None,
            ends_at_first_byte: false,
            route: None,
            original_path: None,
            client_host: None,
            pool_cookie: None,
            is_preflight: false,
            has_other_login: false,
            held: HeldTime::default(),
            is_hold_refused: false,
            outcome: None,
            waiting: None,
            // As in nginx, 499 is recorded if the client disconnects before it receives a response.
            status: 499,
            max_requests_reached,
            close_requested: false,
            is_head: false,
            is_upgrade: false,
            is_connect: false,
            accept_encoding: None,
            http3_port: None,
            filter_chain: None,
            cache: None,
            length_may_change: false,
            log_record: None,
            worker_config,
        }
    }

    #[inline]
    fn start_waiting(&mut self) {
        self.waiting = self.worker_config.stats.as_ref().map(|stats| stats.start_waiting(self.released_at()));
    }

    #[inline]
    fn end_waiting(&mut self) {
        if let Some((waiting, stats)) = self.waiting.take().zip(self.worker_config.stats.as_ref()) {
            stats.end_waiting(waiting);
        }
    }

    fn record_outcome(&mut self, outcome: RequestOutcome) {
        self.outcome = self.outcome.max(Some(outcome));
    }

    /// Counts a response that has ended early, unless a filter has ended it on purpose.
    #[cold]
    fn record_truncation(&self) {
        let error = self.filter_chain.as_deref().and_then(FilterChain::error);
        if error.is_none_or(|error| RequestOutcome::of_error(error) == RequestOutcome::Failed) {
            self.worker_config.stats.iter().for_each(|stats| stats.record_reset());
        }
    }

    fn metrics(&self) -> &AppMetrics {
        &self.worker_config.local.metrics
    }

    /// Returns the policy of the matched route, or that of the app if no route has matched.
    #[inline]
    fn policy(&self) -> &Policy {
        self.worker_config.local.generation.policies.of(self.route)
    }

    /// Whether the request passes through auth providers, WebAssembly filters or tower layers, any of which may check
    /// its credentials.
    #[inline]
    fn checks_credentials(&self) -> bool {
        let policy = self.policy();
        !policy.auth.is_empty() || !policy.filters.is_empty() || self.worker_config.local.layers.is_some()
    }

    /// Reserves memory that the request cannot do without.
    #[inline]
    fn reserve(&mut self, worker: &Worker, bytes: u64) -> Result<(), ProxyError> {
        if self.memory.grow(bytes, Need::Required) || self.worker_config.shared.is_probe_listener {
            return Ok(());
        }
        worker.limit_metrics.memory.inc();
        Err(ProxyError::Overloaded)
    }

    /// Whether this response turns the connection into a tunnel.
    fn is_tunnel(&self, response: &Head) -> bool {
        response.status() == 101 || self.is_connect && matches!(response.status(), 200..300)
    }

    fn sets_content_encoding(&self, response: &Head) -> bool {
        self.route_filters()
            .is_some_and(|route_filters| route_filters.response.modifies("content-encoding", response))
    }

    /// Returns the matched route's settings for timeout, path rewrite, header changes and mirroring; `None` if it has
    /// none, as most routes do.
    fn route_filters(&self) -> Option<&RouteFilters> {
        self.route.and_then(|index| self.worker_config.local.generation.router.route_filters(index))
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.end_waiting();
        let metrics = &self.worker_config.local.metrics;
        metrics.in_flight.dec();
        let elapsed_time =
            self.first_byte.filter(|_| self.ends_at_first_byte).unwrap_or_else(|| self.start.elapsed());
        metrics.request_duration.record(elapsed_time);
        let cache_result = self.cache.as_ref().and_then(|cache| cache.result);
        if let Some(result) = cache_result {
            self.worker_config.local.cache_metrics.iter().for_each(|metrics| result.count(metrics));
            self.log_record.iter_mut().for_each(|log_record| log_record.set_cache_result(result));
        }
        if let Some(stats) = &self.worker_config.stats {
            let served = if self.held.was_held() {
                elapsed_time.saturating_sub(self.held.duration())
            } else {
                elapsed_time
            };
            // A rollout must see the failures that clients will get once the stale responses have expired.
            match self.cache.as_ref().is_some_and(|cache| cache.hides_failure) {
                true => stats.record_request(
                    RequestOutcome::Failed,
                    served,
                    Some(crate::cache::CacheResult::Miss),
                ),
                false if self.filter_chain.as_ref().is_some_and(|chain| chain.has_failed_open()) => {
                    stats.record_request(RequestOutcome::Failed, served, cache_result);
                }
                false => {
                    let outcome = self.outcome.unwrap_or_else(|| RequestOutcome::of_status(self.status));
                    stats.record_request(outcome, served, cache_result);
                }
            }
        }
        self.worker_config.port_metrics.record_request(self.route, self.status, elapsed_time);
        if let Some(log_record) = self.log_record.take().filter(|_| self.policy().is_logged) {
            log_record.finish_request(self.status, self.route, elapsed_time, self.first_byte, self.start);
        }
    }
}

/// Runs the request whose head is in `bufs` through the phases of the proxy's request pipeline. Every HTTP version
/// calls this, once per request.
///
/// A phase that returns `Err` ends the request with a proxy-generated response. Phases that few apps use are boxed, so
/// that they do not enlarge every connection's task.
pub(crate) async fn serve_request<C: Downstream>(
    connection: &mut Connection<C>,
    bufs: &mut RequestBuffers,
) -> KeepAlive {
    let worker_config = match connection.select_app(&bufs.request) {
        Ok(worker_config) => worker_config,
        Err(close) => match box_cold(connection.select_app_on_demand(&bufs.request, close)).await {
            Ok(worker_config) => worker_config,
            Err(close) => return KeepAlive::Close(close),
        },
    };
    if connection.needs_admission()
        && let Err(close) = box_cold(connection.admit(&worker_config)).await
    {
        return KeepAlive::Close(close);
    }
    let exchange = &mut match restrictions::must_hold(connection, &worker_config) {
        false => Exchange::new(connection, worker_config),
        true => match box_cold(restrictions::hold(connection, bufs, worker_config)).await {
            Ok(exchange) => exchange,
            Err(close) => return KeepAlive::Close(close),
        },
    };
    exchange.start_waiting();
    let outcome = C::maybe_box(async {
        // Parse.
        let parsed = parse(connection, exchange, bufs)?;
        if connection.client_info.is_peer_trusted()
            && (exchange.worker_config.shared.access_rules.is_some() || connection.is_pooled())
        {
            box_cold(limit_forwarded_client(connection, exchange)).await?;
        }
        exchange.reserve(&connection.worker, memory_needed(parsed.body))?;
        if !connection.io.reserve_granted(&exchange.worker_config.local.memory) {
            connection.worker.limit_metrics.memory.inc();
            return Err(ProxyError::Overloaded);
        }
        // Replace untrusted headers, normalise, and match route.
        let mut destination = match exchange.worker_config.local.generation.router.depends_on_files {
            true => box_cold(files::match_route_by_file(connection, exchange, bufs, parsed)).await?,
            false => match_route(connection, exchange, bufs, parsed, phases::RouteMatch::default())?,
        };
        // Access.
        // A probe tests the targets, so neither the cache nor a limit applies to it.
        let is_probe = exchange.worker_config.shared.is_probe_listener;
        if exchange.worker_config.local.generation.policies.app_cache.is_some() && !is_probe {
            cache::record_request(exchange, &bufs.request, &connection.client_info);
        }
        if !exchange.policy().rate_limits.is_empty()
            && !is_probe
            && let Some(pending) = limit_rate(connection, exchange, bufs, 0)?
        {
            box_cold(wait_for_rate_limits(connection, exchange, bufs, pending)).await?;
        }
        if exchange.has_other_login {
            box_cold(login::serve_other_callback(connection, exchange, bufs)).await?;
        }
        if exchange.policy().needs_access_phase || exchange.worker_config.local.layers.is_some() {
            box_cold(authorize(connection, exchange, bufs)).await?;
        }
        // Buffer the request body.
        if exchange.policy().buffers_requests {
            box_cold(buffer_body(connection, exchange, bufs, &mut destination)).await?;
        }
        // Filters, which see the request id.
        proxy_headers(connection, exchange, &mut bufs.request, &mut destination)?;
        if !exchange.policy().filters.is_empty() {
            box_cold(request_filters(connection, exchange, bufs, &mut destination)).await?;
        }
        let routed = match destination {
            Destination::Upstream(routed) => routed,
            Destination::Local(response) => return Err(local_response(connection, exchange, bufs, response)),
            Destination::Files(route, trial) => {
                return box_cold(files::serve(connection, exchange, bufs, route, trial)).await;
            }
        };
        // Rewrite.
        rewrite(connection, exchange, bufs, exchange.route)?;
        // Layers.
        let layered = match exchange.worker_config.local.layers.is_some() {
            true => box_cold(request_layers(connection, exchange, &mut bufs.request)).await?,
            false => None,
        };
        // All decisions on the path are made. The cache key and the signature must cover what the target receives.
        let pool = &exchange.worker_config.local.pools[routed.pool].config;
        if pool.host().is_some() && exchange.route_filters().is_some_and(|filters| filters.mirror.is_some()) {
            bufs.policy_state.get_or_insert_default().mirror_host = Some(host_of(&bufs.request).to_owned());
        }
        phases::address_to_pool(pool, exchange.original_path.take().as_deref(), &mut bufs.request);
        // Cache.
        let is_cached = exchange.cache.is_some()
            && match cache::look_up(connection, exchange, bufs, &routed) {
                cache::Next::Respond => true,
                cache::Next::Forward => false,
                cache::Next::Wait(outcome) => {
                    box_cold(cache::wait(connection, exchange, bufs, outcome)).await?
                }
            };
        // Upstream.
        let upstream_response = match is_cached {
            true => None,
            false => match forward_upstream(connection, exchange, bufs, &routed).await {
                result if exchange.cache.is_some() => {
                    cache::handle_response(connection, exchange, bufs, result)?
                }
                result => Some(result?),
            },
        };
        let upstream_response = match upstream_response {
            Some(upstream_response) if exchange.is_tunnel(&bufs.response) => {
                return box_cold(switch_protocols(connection, exchange, bufs, &routed, upstream_response))
                    .await
                    .map(ResponseKind::Tunnel);
            }
            Some(upstream_response)
                if exchange.worker_config.local.pools[routed.pool].config.upstream.accel_redirect
                    && files::is_redirected(&bufs.response) =>
            {
                return box_cold(files::serve_redirect(
                    connection,
                    exchange,
                    bufs,
                    upstream_response,
                    layered,
                ))
                .await;
            }
            upstream_response => upstream_response,
        };
        // Response filters.
        if layered.is_some() || exchange.filter_chain.is_some() {
            let upstream_response = upstream_response.as_ref();
            box_cold(response_filters(connection, exchange, bufs, upstream_response, layered)).await?;
        }
        // Response headers.
        response_headers(connection, exchange, bufs, Some(&routed), upstream_response)
    })
    .await;
    exchange.end_waiting();
    let keep_alive = match outcome {
        // Compress, while the body is streamed.
        Ok(ResponseKind::Body(upstream_response, plan)) => {
            stream_body(connection, exchange, bufs, upstream_response, plan).await
        }
        Ok(ResponseKind::Cached(plan)) => {
            let body = &mut cache::take_body(connection, exchange, plan);
            send_local_body(connection, exchange, bufs, plan, body).await
        }
        Ok(ResponseKind::File(plan, mut body)) => {
            box_cold(send_local_body(connection, exchange, bufs, plan, &mut *body)).await
        }
        Ok(ResponseKind::Tunnel(keep_alive)) => keep_alive,
        // A local response also passes the filters that have seen its request.
        Err(error) => send_local_response(connection, exchange, bufs, error).await,
    };
    if let Some(log_record) = exchange.log_record.as_mut().filter(|_| connection.deadline.timer.is_banned()) {
        log_record.set_reason(Reason::Banned);
    }
    // Log: dropping the exchange counts and records it, also if the task is cancelled.
    keep_alive
}

/// Passes the request through the tower middleware layers. Returns the suspended layers, which still have to process the
/// response head.
async fn request_layers<C: Downstream>(
    Connection { worker, deadline, client_info, .. }: &mut Connection<C>,
    exchange: &Exchange,
    request: &mut Head,
) -> Result<Option<MiddlewareCall>, ProxyError> {
    let Some(stack) = &exchange.worker_config.local.layers else { return Ok(None) };
    stop_sharing_readings();
    deadline.start(
        &worker.clock,
        TimeoutKind::Upstream,
        exchange.policy().timeouts.effective_response_header(),
    );
    MiddlewareCall::on_request(stack, request, client_info, deadline, &worker.clock).await.map(Some)
}

/// Signs the request if that is configured, sends it upstream and receives the response head.
#[expect(clippy::manual_async_fn, reason = "an async fn stores its arguments twice")]
fn forward_upstream<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    routed: &RoutedRequest,
) -> impl Future<Output = Result<UpstreamResponse, ProxyError>> {
    async move {
        let worker_config = Rc::clone(&exchange.worker_config);
        let policy = worker_config.local.generation.policies.of(exchange.route);
        let worker = Rc::clone(&connection.worker);
        let may_need_window = worker_config.local.pools[routed.pool].config.may_use_http2()
            && !worker_config.shared.is_probe_listener;
        let Connection { io, read_buf, deadline, client_info, private_conns, requests, .. } = connection;
        let RequestBuffers {
            request, response, upload, request_writer, response_writer, policy_state, ..
        } = bufs;
        let has_body = routed.body != Framing::Length(0);
        for (auth, _) in &policy.auth {
            auth.sign(client_info, request)?;
        }
        if has_body {
            upload.protect_trailers(request.protected_names());
        }
        let has_length = matches!(routed.body, Framing::Length(_));
        request_writer
            .start_request(request, if has_length { BodyEncoding::Plain } else { BodyEncoding::Chunked });
        let mut mirror_request =
            start_mirror(exchange, &worker, request, policy_state.as_deref(), routed.body);
        let mut source = DownstreamBody {
            app_permit: None,
            memory: may_need_window.then_some(&mut exchange.memory),
            is_first_request: *requests == 1 && io.is_first_stream(),
            body: BodyReader {
                io,
                read_buf,
                decoder: upload,
                buffers: &worker.buffers,
                received: &worker_config.local.metrics.received_client,
            },
            response_writer,
            sent: &worker_config.local.metrics.sent_client,
            is_http10: request.is_http10(),
            response_edits: exchange
                .route
                .and_then(|route| worker_config.local.generation.router.route_filters(route))
                .map(|filters| &filters.response),
            mirror: mirror_request.as_mut(),
            filter_chain: exchange.filter_chain.as_deref_mut(),
        };
        if let Some(log_record) = &exchange.log_record {
            log_record.attempt_log.start_selection();
        }
        if let Some(limits) = &worker_config.local.generation.concurrency_limits
            && !worker_config.shared.is_probe_listener
        {
            exchange.permit =
                pending_queue::acquire_app_permit(&worker, &worker_config, limits, deadline, &mut source)
                    .await?;
            // Otherwise the sessions of one slow endpoint would fill the limit while the others are idle.
            if worker_config.local.pools[routed.pool].is_sticky() {
                source.app_permit = Some(&mut exchange.permit);
            }
        }
        if let Some(log_record) = &mut exchange.log_record {
            log_record
                .capture_upstream_request(&worker_config.local.generation.pools[routed.pool].config, request);
        }
        let req = UpstreamRequest {
            pool: routed.pool,
            policy,
            hash_key: routed.hash_key,
            request,
            request_writer,
            response,
            has_body,
            replay_bytes_max: routed.replay_bytes_max(),
            is_idempotent: routed.is_idempotent,
            may_queue: true,
            expects_continue: routed.expects_continue,
            tried: None,
            attempt_log: exchange.log_record.as_deref().map(|log_record| &log_record.attempt_log),
            owner: Some(ConnectionOwner { connections: private_conns, address: &client_info.ip }),
        };
        let hedge = policy.retry.hedge.as_ref().filter(|_| req.is_idempotent && !has_body);
        // Another endpoint would respond without the state of a sticky session.
        let result = match hedge
            .filter(|_| !exchange.is_upgrade && !worker_config.local.pools[routed.pool].is_sticky())
        {
            None => send_upstream(&worker, &worker_config, deadline, req, &mut source).await,
            Some(hedge) => {
                box_cold(send_hedged(&worker, &worker_config, deadline, req, hedge, &mut source)).await
            }
        };
        let is_copied = source.mirror.is_some() && source.is_end() && source.bytes().is_empty();
        worker_config.local.metrics.request_bytes.add(source.body.decoder.bytes());
        if let Some(mirror_request) = mirror_request {
            mirror_request.send(is_copied);
        }
        let upstream_response = match (result, &mut exchange.filter_chain) {
            (Err(error), Some(chain)) => return Err(chain.take_error().unwrap_or(error)),
            (result, _) => result?,
        };
        if let Some(log_record) = &exchange.log_record {
            log_record.attempt_log.set_last_target(&upstream_response.in_flight.0.address);
        }
        Ok(upstream_response)
    }
}

/// Starts sending a copy of a request to its route's mirror pool. A request without a body is sent immediately.
/// Otherwise the copy is returned, so that the caller can add the body as it arrives.
#[inline(always)]
fn start_mirror(
    exchange: &Exchange,
    worker: &Rc<Worker>,
    request: &Head,
    state: Option<&RequestPolicyState>,
    body: Framing,
) -> Option<MirrorRequest> {
    let mirror = exchange.route_filters().and_then(|route_filters| route_filters.mirror.as_ref());
    let mirror = mirror.filter(|_| !exchange.is_upgrade)?;
    let host = state.and_then(|state| state.mirror_host.as_deref());
    let mirror_request = MirrorRequest::start(mirror, worker, &exchange.worker_config, request, host, body)?;
    if body == Framing::Length(0) {
        mirror_request.send(true);
        return None;
    }
    Some(mirror_request)
}

impl AsMut<Head> for RequestBuffers {
    fn as_mut(&mut self) -> &mut Head {
        &mut self.request
    }
}
