//! The proxy's metrics, and their per-worker accumulators. [`families`] describes each metric.
//!
//! A worker counts in its own non-atomic cells and periodically flushes them to the shared handles, so the hot path
//! needs neither an atomic operation nor a name lookup. The free functions update the recorder directly, and are meant
//! for control tasks and rare events. No label has a value that a client can choose.

use std::{
    cell::{Cell, RefCell},
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use flotilla_spec::MetricsDetail;
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

use self::families::Family;
use crate::{protocol::Protocol, runtime::sweep::SweepList};

pub mod families;

/// Whether metrics are collected. They are disabled only to measure their cost (feature `without-metrics`).
const ENABLED: bool = cfg!(not(feature = "without-metrics"));

/// Upper bounds of the latency histogram buckets, in seconds. Each worker thread keeps its own count per bucket.
pub const LATENCY_BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Describes every metric of this crate to the recorder. Call it once, after a recorder is installed.
pub fn describe() {
    families::FAMILIES.iter().flat_map(|(_, families)| *families).for_each(Family::describe);
}

/// A group of per-worker metrics whose values can be flushed to the process-wide metrics.
pub trait Flush {
    fn flush(&self);
}

/// The metric structs of one worker thread that are still in use, and so must be flushed.
#[derive(Default)]
pub struct Registry(SweepList<Weak<dyn Flush>>);

impl Registry {
    pub fn add<T: Flush + 'static>(&self, group: T) -> Rc<T> {
        let group = Rc::new(group);
        let weak: Weak<dyn Flush> = Rc::downgrade(&(Rc::clone(&group) as Rc<dyn Flush>));
        self.0.push(weak);
        group
    }

    /// Flushes all of this worker's metric groups to the process-wide metrics, yielding to other tasks in between.
    pub async fn flush(&self) {
        self.0.sweep(flush).await;
    }

    /// Flushes all of this worker's metric groups to the process-wide metrics without yielding.
    pub fn flush_now(&self) {
        self.0.sweep_now(flush);
    }
}

/// Flushes one group of a worker thread's local metrics to the process-wide metrics. Returns false if the weakly
/// referenced group no longer exists.
fn flush(group: &Weak<dyn Flush>) -> bool {
    group.upgrade().inspect(|group| group.flush()).is_some()
}

/// A counter that one worker thread increments without atomics, and flushes to the process-wide counter.
pub struct LocalCounter {
    pending: Cell<u64>,
    handle: Counter,
}

impl LocalCounter {
    pub fn new(handle: Counter) -> LocalCounter {
        LocalCounter { pending: Cell::new(0), handle }
    }

    #[inline]
    pub fn inc(&self) {
        self.add(1);
    }

    #[inline]
    pub fn add(&self, n: u64) {
        if ENABLED {
            self.pending.set(self.pending.get() + n);
        }
    }

    /// Creates a metrics counter for tests that is not connected to a metrics recorder.
    #[cfg(any(test, fuzzing, feature = "test-hooks"))]
    pub fn noop() -> LocalCounter {
        LocalCounter::new(Counter::noop())
    }

    /// Returns the amount that was added to a worker's local counter since it was last flushed to the shared metric.
    #[cfg(any(test, feature = "test-hooks"))]
    pub fn pending(&self) -> u64 {
        self.pending.get()
    }

    fn flush(&self) {
        let n = self.pending.take();
        if n > 0 {
            self.handle.increment(n);
        }
    }
}

impl Drop for LocalCounter {
    fn drop(&mut self) {
        self.flush();
    }
}

/// One worker's part of a gauge. The value of the gauge is the sum over all workers.
pub struct LocalGauge {
    current: Cell<i32>,
    published: Cell<i32>,
    handle: Gauge,
}

impl LocalGauge {
    fn new(handle: Gauge) -> LocalGauge {
        LocalGauge { current: Cell::new(0), published: Cell::new(0), handle }
    }

    #[inline]
    pub fn inc(&self) {
        if ENABLED {
            self.current.set(self.current.get() + 1);
        }
    }

    #[inline]
    pub fn dec(&self) {
        if ENABLED {
            self.current.set(self.current.get() - 1);
        }
    }

    /// Returns this worker's contribution to the gauge, whose value is the sum over all workers.
    #[inline]
    pub fn get(&self) -> u64 {
        u64::try_from(self.current.get()).unwrap_or(0)
    }

    fn flush(&self) {
        let change = self.current.get() - self.published.replace(self.current.get());
        if change != 0 {
            self.handle.increment(f64::from(change));
        }
    }
}

impl Drop for LocalGauge {
    fn drop(&mut self) {
        self.current.set(0);
        self.flush();
    }
}

/// One worker's local part of a latency histogram: a count and a sum per bucket. Flushing records each bucket's mean in
/// the shared histogram once per sample, which keeps both the bucket counts and the total exact.
pub struct LocalHistogram {
    buckets: [Cell<(u32, f64)>; LATENCY_BUCKETS.len() + 1],
    handle: Histogram,
}

impl LocalHistogram {
    fn new(handle: Histogram) -> LocalHistogram {
        LocalHistogram { buckets: Default::default(), handle }
    }

    #[inline]
    pub fn record(&self, duration: Duration) {
        if !ENABLED {
            return;
        }
        let seconds = duration.as_secs_f64();
        let bucket = &self.buckets[LATENCY_BUCKETS.partition_point(|bound| *bound < seconds)];
        let (count, sum) = bucket.get();
        bucket.set((count + 1, sum + seconds));
    }

    fn flush(&self) {
        for bucket in &self.buckets {
            let (count, sum) = bucket.take();
            if count > 0 {
                self.handle.record_many(sum / f64::from(count), count as usize);
            }
        }
    }
}

impl Drop for LocalHistogram {
    fn drop(&mut self) {
        self.flush();
    }
}

/// Defines a struct of per-worker metrics that are flushed to the process-wide metrics together. Writing the struct's
/// name as `Name(label)` adds a field that holds the value of that metric label.
macro_rules! cells {
    ($(#[$doc:meta])* $name:ident $(($label:ident))? { $($field:ident: $kind:ident),* $(,)? }) => {
        $(#[$doc])*
        pub struct $name { $(pub $label: Arc<str>,)? $(pub $field: $kind),* }
        impl Flush for $name {
            fn flush(&self) { $(self.$field.flush();)* }
        }
    };
}

cells! {
    /// Metrics of one app on one worker.
    AppMetrics(app) {
        request_duration: LocalHistogram, first_byte: LocalHistogram, request_bytes: LocalCounter, response_bytes: LocalCounter,
        in_flight: LocalGauge, pending: LocalGauge, rate_limited: LocalCounter, retries_ok: LocalCounter, retries_failed: LocalCounter, retries_over_budget: LocalCounter, hedged: LocalCounter,
        closed_done: LocalCounter, closed_reset: LocalCounter, closed_idle: LocalCounter, closed_cut: LocalCounter, closed_no_target: LocalCounter,
        rejected_limit: LocalCounter, rejected_overload: LocalCounter, rejected_no_target: LocalCounter, rejected_access: LocalCounter, rejected_proxy_header: LocalCounter, connection_duration: LocalHistogram,
        rejected_banned: LocalCounter, rejected_maintenance: LocalCounter, rejected_paused: LocalCounter, held: LocalGauge,
        received_client: LocalCounter, received_upstream: LocalCounter, sent_client: LocalCounter, sent_upstream: LocalCounter,
        connect_duration: LocalHistogram, connects_ok: LocalCounter, connects_failed: LocalCounter, connects_timeout: LocalCounter, connects_lost: LocalCounter,
        started: LocalCounter, sessions: LocalCounter, parked: LocalGauge, upstream_active: LocalGauge, pool_hit: LocalCounter, pool_new: LocalCounter, expression_failures: LocalCounter,
        mirrored_ok: LocalCounter, mirrored_failed: LocalCounter, mirrored_too_large: LocalCounter, mirrored_over_limit: LocalCounter,
        mirrored_unfinished: LocalCounter, compressed: LocalCounter, compressed_bytes: LocalCounter,
    }
}

impl AppMetrics {
    /// Creates the metrics of an app. `started` counts HTTP requests, and TCP sessions on which the client sent data.
    pub fn new(app: &Arc<str>, started: Counter) -> AppMetrics {
        let closed = |reason| {
            LocalCounter::new(
                counter!("flotilla_connections_closed_total", "app" => app.clone(), "reason" => reason),
            )
        };
        let rejected = |reason| {
            LocalCounter::new(
                counter!("flotilla_connections_rejected_total", "app" => app.clone(), "reason" => reason),
            )
        };
        let retries = |result| {
            LocalCounter::new(
                counter!("flotilla_http_retries_total", "app" => app.clone(), "result" => result),
            )
        };
        let received = |side| {
            LocalCounter::new(counter!("flotilla_received_bytes_total", "app" => app.clone(), "side" => side))
        };
        let sent = |side| {
            LocalCounter::new(counter!("flotilla_sent_bytes_total", "app" => app.clone(), "side" => side))
        };
        let connects = |result| {
            LocalCounter::new(
                counter!("flotilla_upstream_connects_total", "app" => app.clone(), "result" => result),
            )
        };
        let pool = |result| {
            LocalCounter::new(
                counter!("flotilla_upstream_pool_requests_total", "app" => app.clone(), "result" => result),
            )
        };
        let mirrored = |result| {
            LocalCounter::new(
                counter!("flotilla_http_mirrored_total", "app" => app.clone(), "result" => result),
            )
        };
        let app_histogram = |name: &'static str| LocalHistogram::new(histogram!(name, "app" => app.clone()));
        let app_counter = |name: &'static str| LocalCounter::new(counter!(name, "app" => app.clone()));
        let app_gauge = |name: &'static str| LocalGauge::new(gauge!(name, "app" => app.clone()));
        AppMetrics {
            app: Arc::clone(app),
            request_duration: app_histogram("flotilla_http_request_duration_seconds"),
            first_byte: app_histogram("flotilla_http_time_to_first_byte_seconds"),
            request_bytes: app_counter("flotilla_http_request_bytes_total"),
            response_bytes: app_counter("flotilla_http_response_bytes_total"),
            in_flight: app_gauge("flotilla_http_requests_in_flight"),
            pending: app_gauge("flotilla_requests_pending"),
            rate_limited: app_counter("flotilla_rate_limited_total"),
            retries_ok: retries("ok"),
            retries_failed: retries("failed"),
            retries_over_budget: retries("over_budget"),
            hedged: app_counter("flotilla_http_hedges_total"),
            closed_done: closed("done"),
            closed_reset: closed("reset"),
            closed_idle: closed("idle"),
            closed_cut: closed("cut"),
            closed_no_target: closed("no_target"),
            rejected_limit: rejected("limit"),
            rejected_overload: rejected("overload"),
            rejected_no_target: rejected("no_target"),
            rejected_access: rejected("acl"),
            rejected_banned: rejected("banned"),
            rejected_maintenance: rejected("maintenance"),
            rejected_paused: rejected("paused"),
            held: app_gauge("flotilla_requests_held"),
            rejected_proxy_header: rejected("proxy_header"),
            connection_duration: app_histogram("flotilla_connection_duration_seconds"),
            received_client: received("client"),
            received_upstream: received("upstream"),
            sent_client: sent("client"),
            sent_upstream: sent("upstream"),
            connect_duration: app_histogram("flotilla_upstream_connect_duration_seconds"),
            connects_ok: connects("ok"),
            connects_failed: connects("failed"),
            connects_timeout: connects("timeout"),
            connects_lost: connects("lost"),
            started: LocalCounter::new(started),
            sessions: LocalCounter::new(Counter::noop()),
            parked: app_gauge("flotilla_connections_parked"),
            upstream_active: app_gauge("flotilla_upstream_connections_active"),
            pool_hit: pool("hit"),
            pool_new: pool("new"),
            expression_failures: app_counter("flotilla_http_rule_failures_total"),
            mirrored_ok: mirrored("ok"),
            mirrored_failed: mirrored("failed"),
            mirrored_too_large: mirrored("too_large"),
            mirrored_over_limit: mirrored("over_limit"),
            mirrored_unfinished: mirrored("unfinished"),
            compressed: app_counter("flotilla_http_compressed_total"),
            compressed_bytes: app_counter("flotilla_http_compressed_bytes_total"),
        }
    }
}

/// Metrics of one port of one app on one worker.
pub struct PortMetrics {
    pub opened: LocalCounter,
    pub active: LocalGauge,
    app: Arc<str>,
    port: String,
    /// Requests by route and status class. Routes are in file order, and the last entry is for requests that matched no
    /// route. Each counter is created on first use.
    requests: Vec<[RefCell<Option<LocalCounter>>; 5]>,
    /// Request durations by route, indexed like `requests`; empty unless the app enables per-route metrics.
    durations: Vec<RefCell<Option<LocalHistogram>>>,
    routes: Vec<String>,
}

impl PortMetrics {
    pub fn new(
        app: &Arc<str>,
        port: u16,
        protocol: Protocol,
        routes: Vec<String>,
        detail: MetricsDetail,
    ) -> PortMetrics {
        let protocol = match protocol {
            Protocol::Tcp => "tcp",
            Protocol::Http => "http",
            Protocol::Http3 => "http3",
            Protocol::Udp => "udp",
        };
        let port = port.to_string();
        PortMetrics {
            opened: LocalCounter::new(counter!("flotilla_connections_opened_total",
                "app" => app.clone(), "port" => port.clone(), "protocol" => protocol)),
            active: LocalGauge::new(
                gauge!("flotilla_connections_active", "app" => app.clone(), "port" => port.clone()),
            ),
            app: app.clone(),
            port,
            requests: (0..=routes.len()).map(|_| Default::default()).collect(),
            durations: match detail {
                MetricsDetail::App => Vec::new(),
                MetricsDetail::Route | MetricsDetail::Target => {
                    (0..=routes.len()).map(|_| RefCell::default()).collect()
                }
            },
            routes,
        }
    }

    /// Counts one completed request. `route` is an index into the routes, or `None` if no route matched.
    #[inline]
    pub fn record_request(&self, route: Option<usize>, status: u16, elapsed: Duration) {
        let route = route.unwrap_or(self.routes.len());
        if let Some(duration) = self.durations.get(route) {
            duration.borrow_mut().get_or_insert_with(|| self.new_route_histogram(route)).record(elapsed);
        }
        let class = usize::from(status / 100).clamp(1, 5) - 1;
        let mut cell = self.requests[route][class].borrow_mut();
        cell.get_or_insert_with(|| self.new_request_counter(route, class)).inc();
    }

    fn new_route_histogram(&self, route: usize) -> LocalHistogram {
        let route = self.routes.get(route).cloned().unwrap_or_default();
        let labels = [("app", self.app.to_string()), ("route", route)];
        LocalHistogram::new(histogram!("flotilla_route_request_duration_seconds", &labels))
    }

    fn new_request_counter(&self, route: usize, class: usize) -> LocalCounter {
        let route = self.routes.get(route).cloned().unwrap_or_default();
        let requests = |class: &'static str| {
            counter!("flotilla_http_requests_total",
                "app" => self.app.clone(), "port" => self.port.clone(), "code_class" => class, "route" => route.clone())
        };
        // An alert on the error rate would miss the first sample.
        requests("5xx").increment(0);
        LocalCounter::new(requests(["1xx", "2xx", "3xx", "4xx", "5xx"][class]))
    }
}

impl Flush for PortMetrics {
    fn flush(&self) {
        self.opened.flush();
        self.active.flush();
        for cell in self.requests.iter().flatten() {
            if let Some(count) = cell.borrow().as_ref() {
                count.flush();
            }
        }
        for duration in &self.durations {
            if let Some(duration) = duration.borrow().as_ref() {
                duration.flush();
            }
        }
    }
}

cells! {
    /// Metrics of the TLS handshakes of one app on one worker.
    TlsMetrics { ok_v12: LocalCounter, ok_v13: LocalCounter, resumed: LocalCounter, failed: LocalCounter, timeout: LocalCounter }
}

impl TlsMetrics {
    pub fn new(app: &Arc<str>) -> TlsMetrics {
        let handshakes = |result, version| {
            LocalCounter::new(counter!("flotilla_tls_handshakes_total",
                "app" => app.clone(), "result" => result, "version" => version))
        };
        TlsMetrics {
            ok_v12: handshakes("ok", "1.2"),
            ok_v13: handshakes("ok", "1.3"),
            resumed: LocalCounter::new(
                counter!("flotilla_tls_resumed_handshakes_total", "app" => app.clone()),
            ),
            failed: handshakes("failed", ""),
            timeout: handshakes("timeout", ""),
        }
    }
}

cells! {
    /// UDP datagram metrics of one app on one worker.
    UdpMetrics { received_client: LocalCounter, received_upstream: LocalCounter, send_failures: LocalCounter }
}

impl UdpMetrics {
    pub fn new(app: &Arc<str>) -> UdpMetrics {
        let received = |side| {
            LocalCounter::new(counter!("flotilla_udp_datagrams_total", "app" => app.clone(), "side" => side))
        };
        UdpMetrics {
            received_client: received("client"),
            received_upstream: received("upstream"),
            send_failures: LocalCounter::new(counter!("flotilla_udp_unsent_total", "app" => app.clone())),
        }
    }
}

cells! {
    /// Per-worker counters of an app's requests that were rejected by authentication, either because access was denied
    /// or because the check could not be completed.
    AuthMetrics {
        basic_denied: LocalCounter, basic_failed: LocalCounter, jwt_denied: LocalCounter, jwt_failed: LocalCounter, forward_denied: LocalCounter,
        forward_failed: LocalCounter, grpc_denied: LocalCounter, grpc_failed: LocalCounter, api_key_denied: LocalCounter,
        oidc_denied: LocalCounter,
    }
}

impl AuthMetrics {
    pub fn new(app: &Arc<str>) -> AuthMetrics {
        let refused = |guard, reason| {
            LocalCounter::new(counter!("flotilla_access_refused_total",
                "app" => app.clone(), "guard" => guard, "reason" => reason))
        };
        AuthMetrics {
            basic_denied: refused("basic", "denied"),
            basic_failed: refused("basic", "failed"),
            api_key_denied: refused("api_key", "denied"),
            oidc_denied: refused("oidc", "denied"),
            jwt_denied: refused("jwt", "denied"),
            jwt_failed: refused("jwt", "failed"),
            forward_denied: refused("forward", "denied"),
            forward_failed: refused("forward", "failed"),
            grpc_denied: refused("ext_authz", "denied"),
            grpc_failed: refused("ext_authz", "failed"),
        }
    }
}

cells! {
    /// The requests of one app on one worker, by how the HTTP cache handled them.
    CacheMetrics {
        hit: LocalCounter, stale: LocalCounter, collapsed: LocalCounter, revalidated: LocalCounter, miss: LocalCounter, bypass: LocalCounter,
    }
}

impl CacheMetrics {
    pub fn new(app: &Arc<str>) -> CacheMetrics {
        let requests = |result| {
            LocalCounter::new(
                counter!("flotilla_cache_requests_total", "app" => app.clone(), "result" => result),
            )
        };
        let [hit, stale, collapsed, revalidated, miss, bypass] =
            ["hit", "stale", "collapsed", "revalidated", "miss", "bypass"].map(requests);
        CacheMetrics { hit, stale, collapsed, revalidated, miss, bypass }
    }
}

/// Sets the gauges for the memory that the HTTP caches use, and that they may use, in bytes.
pub fn set_cache_memory(used: u64, capacity: u64) {
    #[allow(clippy::cast_precision_loss, reason = "a gauge is a float; bytes of memory stay far below 2^53")]
    let [used, capacity] = [used as f64, capacity as f64];
    gauge!("flotilla_cache_used_bytes").set(used);
    gauge!("flotilla_cache_capacity_bytes").set(capacity);
}

cells! {
    /// Metrics of one WebAssembly filter on one worker thread.
    FilterMetrics { failed: LocalCounter }
}

impl FilterMetrics {
    pub fn new(app: &Arc<str>, filter: &Arc<str>) -> FilterMetrics {
        let labels = [("app", app.to_string()), ("filter", filter.to_string())];
        FilterMetrics { failed: LocalCounter::new(counter!("flotilla_filter_failures_total", &labels)) }
    }
}

cells! {
    /// Gauge of one worker thread's in-flight requests and sessions to one upstream target.
    TargetMetrics { load: LocalGauge }
}

impl TargetMetrics {
    pub fn new(app: &Arc<str>, target: &Arc<str>) -> TargetMetrics {
        TargetMetrics {
            load: LocalGauge::new(
                gauge!("flotilla_target_load", "app" => app.clone(), "target" => target.clone()),
            ),
        }
    }
}

cells! {
    /// Outcomes of the requests and sessions that one worker sent to one target, for apps that enable per-target metrics.
    TargetDetailMetrics { served: LocalCounter, error: LocalCounter, failed: LocalCounter, response: LocalHistogram }
}

impl TargetDetailMetrics {
    pub fn new(app: &Arc<str>, target: &Arc<str>) -> TargetDetailMetrics {
        let requests = |result| {
            LocalCounter::new(counter!("flotilla_target_requests_total",
                "app" => app.clone(), "target" => target.clone(), "result" => result))
        };
        TargetDetailMetrics {
            served: requests("served"),
            error: requests("error"),
            failed: requests("failed"),
            response: LocalHistogram::new(histogram!("flotilla_target_response_duration_seconds",
                "app" => app.clone(), "target" => target.clone())),
        }
    }

    #[inline]
    pub fn record(&self, outcome: Outcome, elapsed: Duration) {
        match outcome {
            Outcome::Success => self.served.inc(),
            Outcome::Error => self.error.inc(),
            Outcome::Failed => return self.failed.inc(),
        }
        self.response.record(elapsed);
    }
}

cells! {
    /// Counters of how often one worker has hit each of the proxy's limits.
    LimitMetrics {
        connections: LocalCounter, per_source: LocalCounter, in_flight: LocalCounter, target_hard: LocalCounter, pending: LocalCounter,
        pending_timeout: LocalCounter, rate_keys: LocalCounter, memory: LocalCounter, descriptors: LocalCounter, header_bytes: LocalCounter, header_fields: LocalCounter, request_line: LocalCounter,
        header_timeout: LocalCounter, keep_alive_idle: LocalCounter, requests_per_connection: LocalCounter, body_idle: LocalCounter,
        body_bytes: LocalCounter, framing: LocalCounter, proxy_header_timeout: LocalCounter, tls_handshake_timeout: LocalCounter,
        h2_resets: LocalCounter, h2_pings: LocalCounter, h2_settings: LocalCounter, h2_frames: LocalCounter, h2_streams: LocalCounter, h3_resets: LocalCounter, unclaimed_host: LocalCounter,
    }
}

impl LimitMetrics {
    #[expect(clippy::new_without_default, reason = "it registers the counters")]
    pub fn new() -> LimitMetrics {
        let limit = |name| LocalCounter::new(counter!("flotilla_limit_hits_total", "limit" => name));
        LimitMetrics {
            connections: limit("connections"),
            per_source: limit("connections_per_source"),
            in_flight: limit("in_flight"),
            target_hard: limit("target_hard"),
            pending: limit("pending"),
            pending_timeout: limit("pending_timeout"),
            rate_keys: limit("rate_keys"),
            memory: limit("memory"),
            descriptors: limit("descriptors"),
            header_bytes: limit("header_bytes"),
            header_fields: limit("header_fields"),
            request_line: limit("request_line"),
            header_timeout: limit("header_timeout"),
            keep_alive_idle: limit("keep_alive_idle"),
            requests_per_connection: limit("requests_per_connection"),
            body_idle: limit("body_idle"),
            body_bytes: limit("body_bytes"),
            framing: limit("framing"),
            proxy_header_timeout: limit("proxy_header_timeout"),
            tls_handshake_timeout: limit("tls_handshake_timeout"),
            h2_resets: limit("h2_resets"),
            h2_pings: limit("h2_pings"),
            h2_settings: limit("h2_settings"),
            h2_frames: limit("h2_frames"),
            h2_streams: limit("h2_streams"),
            h3_resets: limit("h3_resets"),
            unclaimed_host: limit("unclaimed_host"),
        }
    }
}

/// Counts a QUIC datagram that was dropped while being forwarded to the worker that owns its connection.
pub fn datagram_dropped() {
    counter!("flotilla_limit_hits_total", "limit" => "h3_handover").increment(1);
}

/// Sets the gauge that shows whether an upstream target passes its health checks.
pub fn target_healthy(app: &Arc<str>, target: &Arc<str>, is_healthy: bool) {
    gauge!("flotilla_target_healthy", "app" => app.clone(), "target" => target.clone()).set(if is_healthy {
        1.0
    } else {
        0.0
    });
}

/// Counts a health check that is sent to an endpoint, once for all pools that share it.
pub fn health_check_sent() {
    counter!("flotilla_health_checks_sent_total").increment(1);
}

/// Returns the counter of the passed or failed health checks of an app's pools.
pub fn target_checks(app: &Arc<str>, has_passed: bool) -> Counter {
    let result = if has_passed { "pass" } else { "fail" };
    counter!("flotilla_target_health_checks_total", "app" => app.clone(), "result" => result)
}

/// Counts an endpoint that was ejected after consecutive failures.
pub fn target_ejected(app: &Arc<str>, target: &Arc<str>) {
    counter!("flotilla_target_ejections_total", "app" => app.clone(), "target" => target.clone())
        .increment(1);
}

/// Sets the gauges for memory usage and the memory limit, in bytes, and for whether that limit is reached.
pub fn set_memory_usage(used: u64, budget: u64, is_overloaded: bool) {
    #[allow(clippy::cast_precision_loss, reason = "a gauge is a float; bytes of memory stay far below 2^53")]
    let [used, budget] = [used as f64, budget as f64];
    gauge!("flotilla_memory_used_bytes").set(used);
    gauge!("flotilla_memory_budget_bytes").set(budget);
    gauge!("flotilla_overloaded").set(if is_overloaded { 1.0 } else { 0.0 });
}

/// Counts a login, a token refresh or a logout of an app's OpenID Connect client.
pub fn count_oidc_event(app: &Arc<str>, event: &'static str) {
    counter!("flotilla_oidc_events_total", "app" => app.clone(), "event" => event).increment(1);
}

/// Counts a failed attempt to fetch a JWKS.
pub fn jwks_fetch_failed(app: &Arc<str>) {
    counter!("flotilla_access_keys_failed_total", "app" => app.clone()).increment(1);
}

/// Sets the gauge that shows the state of an upstream target's circuit breaker.
pub fn set_circuit_state(app: &Arc<str>, target: &Arc<str>, state: u8) {
    gauge!("flotilla_circuit_state", "app" => app.clone(), "target" => target.clone()).set(f64::from(state));
}

/// Counts access log lines. `loss_reason` is why they were not written, or empty if they were.
pub fn log_lines(loss_reason: &'static str, lines: u64) {
    match loss_reason {
        _ if lines == 0 => {}
        "" => counter!("flotilla_log_lines_total").increment(lines),
        reason => counter!("flotilla_log_lines_lost_total", "reason" => reason).increment(lines),
    }
}

/// Counts traced requests whose spans were dropped.
pub fn traces_lost(reason: &'static str, requests: u64) {
    if requests > 0 {
        counter!("flotilla_traces_lost_total", "reason" => reason).increment(requests);
    }
}

/// Counts an accept task that died and was restarted.
pub fn listener_restarted(app: &Arc<str>) {
    counter!("flotilla_listener_restarts_total", "app" => app.clone()).increment(1);
}

/// Counts a worker thread stall detected by the watchdog.
pub fn worker_stalled() {
    counter!("flotilla_worker_stalls_total").increment(1);
}

/// Sets the gauge that shows whether a listening port is serving or draining.
pub fn set_listener_state(app: &Arc<str>, port: u16, serving: bool, draining: bool) {
    for (state, is_active) in [("serving", serving), ("draining", draining)] {
        gauge!("flotilla_listeners", "app" => app.clone(), "port" => port.to_string(), "state" => state)
            .set(if is_active { 1.0 } else { 0.0 });
    }
}

/// Sets the gauges for the validity period of a certificate that is now served to clients, in seconds since the Unix
/// epoch.
#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; seconds stay far below 2^53")]
pub fn certificate(name: &str, not_before: i64, not_after: i64) {
    gauge!("flotilla_tls_certificate_not_before_timestamp_seconds", "certificate" => name.to_owned())
        .set(not_before as f64);
    gauge!("flotilla_tls_certificate_not_after_timestamp_seconds", "certificate" => name.to_owned())
        .set(not_after as f64);
}

/// Counts a failed TLS handshake with a client. Looking up the series is cheap compared with the handshake.
pub fn tls_handshake_failed(app: Option<&Arc<str>>, reason: &'static str) {
    let app = app.cloned().unwrap_or_default();
    counter!("flotilla_tls_handshake_failures_total", "app" => app, "reason" => reason).increment(1);
}

pub fn port_rejected(port: u16, reason: &'static str) {
    counter!("flotilla_port_rejections_total", "port" => port.to_string(), "reason" => reason).increment(1);
}

/// Counts a DNS lookup, once for all apps that use the name.
pub fn dns_lookup_finished(is_ok: bool) {
    counter!("flotilla_dns_lookups_total", "result" => if is_ok { "ok" } else { "failed" }).increment(1);
}

/// Counts a reload of changed certificate files.
pub fn certificates_reloaded(result: &'static str) {
    counter!("flotilla_tls_certificates_reloaded_total", "result" => result).increment(1);
}

/// Sets the gauge that shows which config generation serves an app.
pub fn set_serving_generation(app: &Arc<str>, generation: u64) {
    #[allow(clippy::cast_precision_loss, reason = "a gauge is a float; generations stay far below 2^53")]
    gauge!("flotilla_listener_generation", "app" => app.clone()).set(generation as f64);
    // An alert on the increase of a counter would miss its first sample.
    counter!("flotilla_listener_drain_forced_total", "app" => app.clone()).increment(0);
}

/// Records how long a listening port took to drain and close after the last config generation stopped using it.
pub fn record_drain_duration(app: &Arc<str>, after: Duration) {
    histogram!("flotilla_listener_drain_duration_seconds", "app" => app.clone()).record(after.as_secs_f64());
}

/// Counts a config generation whose sessions were aborted at the drain deadline.
pub fn drain_forced(app: &Arc<str>) {
    counter!("flotilla_listener_drain_forced_total", "app" => app.clone()).increment(1);
}

/// The outcome of a session or request at its upstream endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Success,
    /// The endpoint responded with a server error that is no failure.
    Error,
    /// The endpoint was unreachable, timed out, reset the connection, or responded with one of `outlier.status`.
    Failed,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_gauge_publishes_its_current_value_on_flush() {
        let local_gauge = LocalGauge::new(Gauge::noop());
        local_gauge.inc();
        local_gauge.inc();
        local_gauge.dec();
        local_gauge.flush();
        assert_eq!((local_gauge.current.get(), local_gauge.published.get()), (1, 1));
    }

    #[test]
    fn a_duration_is_counted_in_the_first_bucket_that_bounds_it() {
        let local_histogram = LocalHistogram::new(Histogram::noop());
        for ms in [0, 1, 3, 20_000] {
            local_histogram.record(Duration::from_millis(ms));
        }
        let counts: Vec<u32> = local_histogram.buckets.iter().map(|bucket| bucket.get().0).collect();
        assert_eq!(counts, [1, 1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
    }
}
