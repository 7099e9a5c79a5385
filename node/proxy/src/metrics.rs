//! The metrics of the proxy, and the cells in which the workers count. [`families`] says what each of them means.
//!
//! A worker counts in plain cells of its own and adds them to the shared handles once per round of upkeep, so the hot
//! path touches neither an atomic nor a name. No label has a value that a client can choose.

use std::{
    cell::{Cell, RefCell},
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

use self::families::Family;
use crate::{
    config::{MetricsDetail, Protocol},
    upstream::connect::Outcome,
    worker::rounds::Rounds,
};

pub mod families;

/// Whether anything is counted. It is switched off only to measure the cost of counting (feature `without-metrics`).
const ON: bool = cfg!(not(feature = "without-metrics"));

/// Upper bounds of the latency buckets, in seconds. A worker keeps one cell per bucket.
pub const LATENCY_BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Describes every metric of this crate to the recorder. Call it once, after a recorder is installed.
pub fn describe() {
    families::FAMILIES.iter().flat_map(|(_, families)| *families).for_each(Family::describe);
}

/// A group of cells that can add its counts to the shared handles.
pub(crate) trait Flush {
    fn flush(&self);
}

/// All cells of a worker that are in use.
#[derive(Default)]
pub(crate) struct Registry(Rounds<Weak<dyn Flush>>);

impl Registry {
    pub(crate) fn add<T: Flush + 'static>(&self, cells: T) -> Rc<T> {
        let cells = Rc::new(cells);
        let weak: Weak<dyn Flush> = Rc::downgrade(&(Rc::clone(&cells) as Rc<dyn Flush>));
        self.0.add(weak);
        cells
    }

    /// Adds everything that was counted since the last time to the shared handles.
    pub(crate) async fn flush(&self) {
        self.0.go(flush).await;
    }

    /// Adds all counts to the shared handles at once, without giving other tasks their turn.
    pub(crate) fn flush_now(&self) {
        self.0.run(flush);
    }
}

/// Adds the counts of one group of cells. Returns false if it is not in use any more.
fn flush(cells: &Weak<dyn Flush>) -> bool {
    cells.upgrade().inspect(|cells| cells.flush()).is_some()
}

/// One worker's part of a counter.
pub(crate) struct Count {
    pending: Cell<u64>,
    handle: Counter,
}

impl Count {
    fn new(handle: Counter) -> Count {
        Count { pending: Cell::new(0), handle }
    }

    pub(crate) fn one(&self) {
        self.add(1);
    }

    pub(crate) fn add(&self, n: u64) {
        if ON {
            self.pending.set(self.pending.get() + n);
        }
    }

    /// Makes a counter that no recorder sees.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn unseen() -> Count {
        Count::new(Counter::noop())
    }

    /// Returns what was counted since the last flush.
    #[cfg(test)]
    pub(crate) fn pending(&self) -> u64 {
        self.pending.get()
    }

    fn flush(&self) {
        let n = self.pending.take();
        if n > 0 {
            self.handle.increment(n);
        }
    }
}

impl Drop for Count {
    fn drop(&mut self) {
        self.flush();
    }
}

/// One worker's part of a gauge. The value of the gauge is the sum over all workers.
pub(crate) struct Level {
    now: Cell<i32>,
    published: Cell<i32>,
    handle: Gauge,
}

impl Level {
    fn new(handle: Gauge) -> Level {
        Level { now: Cell::new(0), published: Cell::new(0), handle }
    }

    pub(crate) fn up(&self) {
        if ON {
            self.now.set(self.now.get() + 1);
        }
    }

    pub(crate) fn down(&self) {
        if ON {
            self.now.set(self.now.get() - 1);
        }
    }

    fn flush(&self) {
        let change = self.now.get() - self.published.replace(self.now.get());
        if change != 0 {
            self.handle.increment(f64::from(change));
        }
    }
}

impl Drop for Level {
    fn drop(&mut self) {
        self.now.set(0);
        self.flush();
    }
}

/// One worker's part of a histogram: count and sum per bucket. They are recorded as that many times their mean, which
/// keeps both the buckets and the total exact.
pub(crate) struct Timing {
    buckets: [Cell<(u32, f64)>; LATENCY_BUCKETS.len() + 1],
    handle: Histogram,
}

impl Timing {
    fn new(handle: Histogram) -> Timing {
        Timing { buckets: Default::default(), handle }
    }

    pub(crate) fn record(&self, duration: Duration) {
        if !ON {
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

impl Drop for Timing {
    fn drop(&mut self) {
        self.flush();
    }
}

macro_rules! cells {
    ($(#[$doc:meta])* $name:ident { $($field:ident: $kind:ident),* $(,)? }) => {
        $(#[$doc])*
        pub(crate) struct $name { $(pub(crate) $field: $kind),* }
        impl Flush for $name {
            fn flush(&self) { $(self.$field.flush();)* }
        }
    };
}

cells! {
    /// Metrics of one app on one worker.
    AppCells {
        request_duration: Timing, first_byte: Timing, request_bytes: Count, response_bytes: Count,
        in_flight: Level, pending: Level, rate_limited: Count, retries_ok: Count, retries_failed: Count, retries_over_budget: Count, hedged: Count,
        closed_done: Count, closed_reset: Count, closed_idle: Count, closed_cut: Count, closed_no_target: Count,
        rejected_limit: Count, rejected_overload: Count, rejected_no_target: Count, rejected_access: Count, rejected_proxy_header: Count, connection_duration: Timing,
        received_client: Count, received_upstream: Count, sent_client: Count, sent_upstream: Count,
        connect_duration: Timing, connects_ok: Count, connects_failed: Count, connects_timeout: Count, connects_lost: Count,
        begun: Count, parked: Level, upstream_active: Level, pool_hit: Count, pool_new: Count, rules_failed: Count,
        mirrored_ok: Count, mirrored_failed: Count, mirrored_too_large: Count, mirrored_over_limit: Count,
        mirrored_unfinished: Count, compressed: Count, compressed_bytes: Count,
    }
}

impl AppCells {
    /// Makes the cells. `begun` counts HTTP requests, and TCP sessions on which the client sent something.
    pub(crate) fn new(app: &Arc<str>, begun: Counter) -> AppCells {
        let closed = |reason| {
            Count::new(
                counter!("flotilla_connections_closed_total", "app" => app.clone(), "reason" => reason),
            )
        };
        let rejected = |reason| {
            Count::new(
                counter!("flotilla_connections_rejected_total", "app" => app.clone(), "reason" => reason),
            )
        };
        let retries = |result| {
            Count::new(counter!("flotilla_http_retries_total", "app" => app.clone(), "result" => result))
        };
        let received = |side| {
            Count::new(counter!("flotilla_received_bytes_total", "app" => app.clone(), "side" => side))
        };
        let sent =
            |side| Count::new(counter!("flotilla_sent_bytes_total", "app" => app.clone(), "side" => side));
        let connects = |result| {
            Count::new(counter!("flotilla_upstream_connects_total", "app" => app.clone(), "result" => result))
        };
        let pool = |result| {
            Count::new(
                counter!("flotilla_upstream_pool_requests_total", "app" => app.clone(), "result" => result),
            )
        };
        let mirrored = |result| {
            Count::new(counter!("flotilla_http_mirrored_total", "app" => app.clone(), "result" => result))
        };
        let timing = |name: &'static str| Timing::new(histogram!(name, "app" => app.clone()));
        let plain = |name: &'static str| Count::new(counter!(name, "app" => app.clone()));
        let level = |name: &'static str| Level::new(gauge!(name, "app" => app.clone()));
        AppCells {
            request_duration: timing("flotilla_http_request_duration_seconds"),
            first_byte: timing("flotilla_http_time_to_first_byte_seconds"),
            request_bytes: plain("flotilla_http_request_bytes_total"),
            response_bytes: plain("flotilla_http_response_bytes_total"),
            in_flight: level("flotilla_http_requests_in_flight"),
            pending: level("flotilla_requests_pending"),
            rate_limited: plain("flotilla_rate_limited_total"),
            retries_ok: retries("ok"),
            retries_failed: retries("failed"),
            retries_over_budget: retries("over_budget"),
            hedged: plain("flotilla_http_hedges_total"),
            closed_done: closed("done"),
            closed_reset: closed("reset"),
            closed_idle: closed("idle"),
            closed_cut: closed("cut"),
            closed_no_target: closed("no_target"),
            rejected_limit: rejected("limit"),
            rejected_overload: rejected("overload"),
            rejected_no_target: rejected("no_target"),
            rejected_access: rejected("acl"),
            rejected_proxy_header: rejected("proxy_header"),
            connection_duration: timing("flotilla_connection_duration_seconds"),
            received_client: received("client"),
            received_upstream: received("upstream"),
            sent_client: sent("client"),
            sent_upstream: sent("upstream"),
            connect_duration: timing("flotilla_upstream_connect_duration_seconds"),
            connects_ok: connects("ok"),
            connects_failed: connects("failed"),
            connects_timeout: connects("timeout"),
            connects_lost: connects("lost"),
            begun: Count::new(begun),
            parked: level("flotilla_connections_parked"),
            upstream_active: level("flotilla_upstream_connections_active"),
            pool_hit: pool("hit"),
            pool_new: pool("new"),
            rules_failed: plain("flotilla_http_rule_failures_total"),
            mirrored_ok: mirrored("ok"),
            mirrored_failed: mirrored("failed"),
            mirrored_too_large: mirrored("too_large"),
            mirrored_over_limit: mirrored("over_limit"),
            mirrored_unfinished: mirrored("unfinished"),
            compressed: plain("flotilla_http_compressed_total"),
            compressed_bytes: plain("flotilla_http_compressed_bytes_total"),
        }
    }
}

/// Metrics of one port of one app on one worker.
pub(crate) struct PortCells {
    pub(crate) opened: Count,
    pub(crate) active: Level,
    app: Arc<str>,
    port: String,
    /// Requests by route and status class. Routes are in file order, and the last entry is for requests that no route
    /// took. A counter is made when it is first needed.
    requests: Vec<[RefCell<Option<Count>>; 5]>,
    /// How long requests took, by route as above; empty unless the app wants to know.
    durations: Vec<RefCell<Option<Timing>>>,
    routes: Vec<String>,
}

impl PortCells {
    pub(crate) fn new(
        app: &Arc<str>,
        port: u16,
        protocol: Protocol,
        routes: Vec<String>,
        detail: MetricsDetail,
    ) -> PortCells {
        let protocol = match protocol {
            Protocol::Tcp => "tcp",
            Protocol::Http => "http",
            Protocol::Http3 => "http3",
            Protocol::Udp => "udp",
        };
        let port = port.to_string();
        PortCells {
            opened: Count::new(counter!("flotilla_connections_opened_total",
                "app" => app.clone(), "port" => port.clone(), "protocol" => protocol)),
            active: Level::new(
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

    /// Counts one answered request. `route` is an index into the routes; `None` = no route took it.
    pub(crate) fn request(&self, route: Option<usize>, status: u16, took: Duration) {
        let route = route.unwrap_or(self.routes.len());
        if let Some(duration) = self.durations.get(route) {
            duration.borrow_mut().get_or_insert_with(|| self.route_duration(route)).record(took);
        }
        let class = usize::from(status / 100).clamp(1, 5) - 1;
        let mut cell = self.requests[route][class].borrow_mut();
        cell.get_or_insert_with(|| self.request_count(route, class)).one();
    }

    fn route_duration(&self, route: usize) -> Timing {
        let route = self.routes.get(route).cloned().unwrap_or_default();
        let labels = [("app", self.app.to_string()), ("route", route)];
        Timing::new(histogram!("flotilla_route_request_duration_seconds", &labels))
    }

    fn request_count(&self, route: usize, class: usize) -> Count {
        let class = ["1xx", "2xx", "3xx", "4xx", "5xx"][class];
        let route = self.routes.get(route).cloned().unwrap_or_default();
        Count::new(counter!("flotilla_http_requests_total",
            "app" => self.app.clone(), "port" => self.port.clone(), "code_class" => class, "route" => route))
    }
}

impl Flush for PortCells {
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
    TlsCells { ok_v12: Count, ok_v13: Count, failed: Count, timeout: Count }
}

impl TlsCells {
    pub(crate) fn new(app: &Arc<str>) -> TlsCells {
        let handshakes = |result, version| {
            Count::new(counter!("flotilla_tls_handshakes_total",
                "app" => app.clone(), "result" => result, "version" => version))
        };
        TlsCells {
            ok_v12: handshakes("ok", "1.2"),
            ok_v13: handshakes("ok", "1.3"),
            failed: handshakes("failed", ""),
            timeout: handshakes("timeout", ""),
        }
    }
}

cells! {
    /// Datagrams of one app on one worker.
    UdpCells { received_client: Count, received_upstream: Count, lost_buffer: Count }
}

impl UdpCells {
    pub(crate) fn new(app: &Arc<str>) -> UdpCells {
        let received =
            |side| Count::new(counter!("flotilla_udp_datagrams_total", "app" => app.clone(), "side" => side));
        UdpCells {
            received_client: received("client"),
            received_upstream: received("upstream"),
            lost_buffer: Count::new(counter!("flotilla_udp_unsent_total", "app" => app.clone())),
        }
    }
}

cells! {
    /// Requests of one app that its guards turned away on one worker: denied, or not checked because of a failure.
    GuardCells {
        basic_denied: Count, basic_failed: Count, jwt_denied: Count, jwt_failed: Count, forward_denied: Count,
        forward_failed: Count, grpc_denied: Count, grpc_failed: Count,
    }
}

impl GuardCells {
    pub(crate) fn new(app: &Arc<str>) -> GuardCells {
        let refused = |guard, reason| {
            Count::new(counter!("flotilla_access_refused_total",
                "app" => app.clone(), "guard" => guard, "reason" => reason))
        };
        GuardCells {
            basic_denied: refused("basic", "denied"),
            basic_failed: refused("basic", "failed"),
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
    /// Metrics of one filter on one worker.
    FilterCells { failed: Count }
}

impl FilterCells {
    pub(crate) fn new(app: &Arc<str>, filter: &Arc<str>) -> FilterCells {
        let labels = [("app", app.to_string()), ("filter", filter.to_string())];
        FilterCells { failed: Count::new(counter!("flotilla_filter_failures_total", &labels)) }
    }
}

cells! {
    /// Requests and sessions that one worker has in progress at one target.
    TargetCells { load: Level }
}

impl TargetCells {
    pub(crate) fn new(app: &Arc<str>, target: &Arc<str>) -> TargetCells {
        TargetCells {
            load: Level::new(
                gauge!("flotilla_target_load", "app" => app.clone(), "target" => target.clone()),
            ),
        }
    }
}

cells! {
    /// What became of the requests and sessions that one worker has sent to one target, for apps that want to know it.
    AskedCells { served: Count, error: Count, failed: Count, response: Timing }
}

impl AskedCells {
    pub(crate) fn new(app: &Arc<str>, target: &Arc<str>) -> AskedCells {
        let requests = |result| {
            Count::new(counter!("flotilla_target_requests_total",
                "app" => app.clone(), "target" => target.clone(), "result" => result))
        };
        AskedCells {
            served: requests("served"),
            error: requests("error"),
            failed: requests("failed"),
            response: Timing::new(histogram!("flotilla_target_response_duration_seconds",
                "app" => app.clone(), "target" => target.clone())),
        }
    }

    pub(crate) fn add(&self, outcome: Outcome, took: Duration) {
        match outcome {
            Outcome::Served => self.served.one(),
            Outcome::Error => self.error.one(),
            Outcome::Failed => return self.failed.one(),
        }
        self.response.record(took);
    }
}

cells! {
    /// How often one worker has reached each limit.
    LimitCells {
        connections: Count, per_source: Count, in_flight: Count, target_hard: Count, pending: Count,
        pending_timeout: Count, rate_keys: Count, memory: Count, header_bytes: Count, header_fields: Count, request_line: Count,
        header_timeout: Count, keep_alive_idle: Count, requests_per_connection: Count, body_idle: Count,
        body_bytes: Count, framing: Count, proxy_header_timeout: Count, tls_handshake_timeout: Count,
        h2_resets: Count, h2_pings: Count, h2_settings: Count, h2_frames: Count, h2_streams: Count, h3_resets: Count, unclaimed: Count,
    }
}

impl LimitCells {
    pub(crate) fn new() -> LimitCells {
        let limit = |name| Count::new(counter!("flotilla_limit_hits_total", "limit" => name));
        LimitCells {
            connections: limit("connections"),
            per_source: limit("connections_per_source"),
            in_flight: limit("in_flight"),
            target_hard: limit("target_hard"),
            pending: limit("pending"),
            pending_timeout: limit("pending_timeout"),
            rate_keys: limit("rate_keys"),
            memory: limit("memory"),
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
            unclaimed: limit("unclaimed_host"),
        }
    }
}

/// Counts a datagram that was dropped on its way to the worker whose it is.
pub(crate) fn datagram_dropped() {
    counter!("flotilla_limit_hits_total", "limit" => "h3_handover").increment(1);
}

/// Control side: sets whether the checks of a target pass.
pub(crate) fn target_healthy(app: &Arc<str>, target: &Arc<str>, is_healthy: bool) {
    gauge!("flotilla_target_healthy", "app" => app.clone(), "target" => target.clone()).set(if is_healthy {
        1.0
    } else {
        0.0
    });
}

/// Control side: counts a finished check.
pub(crate) fn target_checked(app: &Arc<str>, has_passed: bool) {
    let result = if has_passed { "pass" } else { "fail" };
    counter!("flotilla_target_health_checks_total", "app" => app.clone(), "result" => result).increment(1);
}

/// Control side: counts an endpoint that was ejected because it failed too often in a row.
pub(crate) fn target_ejected(app: &Arc<str>, target: &Arc<str>) {
    counter!("flotilla_target_ejections_total", "app" => app.clone(), "target" => target.clone())
        .increment(1);
}

/// Control side: sets the memory usage and its limit in bytes, and whether the limit is reached.
pub(crate) fn memory(used: u64, budget: u64, is_overloaded: bool) {
    #[allow(clippy::cast_precision_loss, reason = "a gauge is a float; bytes of memory stay far below 2^53")]
    let [used, budget] = [used as f64, budget as f64];
    gauge!("flotilla_memory_used_bytes").set(used);
    gauge!("flotilla_memory_budget_bytes").set(budget);
    gauge!("flotilla_overloaded").set(if is_overloaded { 1.0 } else { 0.0 });
}

/// Control side: counts a failed attempt to fetch the keys of tokens.
pub(crate) fn keys_failed(app: &Arc<str>) {
    counter!("flotilla_access_keys_failed_total", "app" => app.clone()).increment(1);
}

/// Control side: sets the state of a circuit.
pub(crate) fn circuit(app: &Arc<str>, target: &Arc<str>, state: u8) {
    gauge!("flotilla_circuit_state", "app" => app.clone(), "target" => target.clone()).set(f64::from(state));
}

/// Control side: counts lines of access logs. `lost`: why they were not written; empty if they were.
pub(crate) fn log_lines(lost: &'static str, lines: u64) {
    match lost {
        _ if lines == 0 => {}
        "" => counter!("flotilla_log_lines_total").increment(lines),
        reason => counter!("flotilla_log_lines_lost_total", "reason" => reason).increment(lines),
    }
}

/// Control side: counts traced requests whose spans nobody gets.
pub(crate) fn traces_lost(reason: &'static str, requests: u64) {
    if requests > 0 {
        counter!("flotilla_traces_lost_total", "reason" => reason).increment(requests);
    }
}

/// Control side: counts an accept task that died and was started again.
pub(crate) fn listener_restarted(app: &Arc<str>) {
    counter!("flotilla_listener_restarts_total", "app" => app.clone()).increment(1);
}

/// Control side: counts a worker that made no progress.
pub(crate) fn worker_stalled() {
    counter!("flotilla_worker_stalls_total").increment(1);
}

/// Control side: sets whether one port is serving or draining.
pub(crate) fn listener(app: &Arc<str>, port: u16, serving: bool, draining: bool) {
    for (state, is) in [("serving", serving), ("draining", draining)] {
        gauge!("flotilla_listeners", "app" => app.clone(), "port" => port.to_string(), "state" => state)
            .set(if is { 1.0 } else { 0.0 });
    }
}

/// Control side: sets the life of a certificate that clients get from now on, in seconds since 1970.
#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; seconds stay far below 2^53")]
pub fn certificate(name: &str, not_before: i64, not_after: i64) {
    gauge!("flotilla_tls_certificate_not_before_timestamp_seconds", "certificate" => name.to_owned())
        .set(not_before as f64);
    gauge!("flotilla_tls_certificate_not_after_timestamp_seconds", "certificate" => name.to_owned())
        .set(not_after as f64);
}

/// Counts a failed TLS handshake with a client. The lookup of the series costs little beside the handshake.
pub(crate) fn tls_handshake_failed(app: &Arc<str>, reason: &'static str) {
    counter!("flotilla_tls_handshake_failures_total", "app" => app.clone(), "reason" => reason).increment(1);
}

/// Control side: counts a lookup of a name, once for all apps that use the name.
pub(crate) fn name_looked_up(is_ok: bool) {
    counter!("flotilla_dns_lookups_total", "result" => if is_ok { "ok" } else { "failed" }).increment(1);
}

/// Control side: counts a reload of changed certificate files.
pub(crate) fn certificates_reloaded(result: &'static str) {
    counter!("flotilla_tls_certificates_reloaded_total", "result" => result).increment(1);
}

/// Control side: sets the generation that serves an app.
pub(crate) fn generation(app: &Arc<str>, generation: u64) {
    #[allow(clippy::cast_precision_loss, reason = "a gauge is a float; generations stay far below 2^53")]
    gauge!("flotilla_listener_generation", "app" => app.clone()).set(generation as f64);
}

/// Control side: records how long a port took to close after it was last needed.
pub(crate) fn drained(app: &Arc<str>, after: Duration) {
    histogram!("flotilla_listener_drain_duration_seconds", "app" => app.clone()).record(after.as_secs_f64());
}

/// Control side: counts a generation whose sessions were cut.
pub(crate) fn drain_forced(app: &Arc<str>) {
    counter!("flotilla_listener_drain_forced_total", "app" => app.clone()).increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_that_goes_away_takes_its_part_back() {
        let level = Level::new(Gauge::noop());
        level.up();
        level.up();
        level.down();
        level.flush();
        assert_eq!((level.now.get(), level.published.get()), (1, 1));
    }

    #[test]
    fn a_duration_lands_in_the_bucket_that_bounds_it() {
        let timing = Timing::new(Histogram::noop());
        for ms in [0, 1, 3, 20_000] {
            timing.record(Duration::from_millis(ms));
        }
        let counts: Vec<u32> = timing.buckets.iter().map(|bucket| bucket.get().0).collect();
        assert_eq!(counts, [1, 1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
    }
}
