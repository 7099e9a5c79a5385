//! A compile-time check that no reference from an app spec to an external resource, such as a file or a secret, is
//! overlooked. The functions here do nothing at runtime. They destructure the parts of a spec that have no such
//! reference, so adding a field causes a compile error. If the new field names a resource, list it in the parent
//! module.

use crate::{
    AbortOn, Autoscale, Backoff, Balance, Breaker, Cache, Compression, Cors, Hedge, Limits, Metrics, Mirror,
    Outlier, Policy, Rate, Redirect, Resolve, Retry, Rewrite, Rollout, RouteLimits, RouteTimeouts,
    SocketOptions, StickyCookie, TcpKeepalive, Timeouts, Trace,
};

pub(super) fn resilience(resolve: &Resolve, outlier: &Outlier, breaker: Option<&Breaker>, retry: &Retry) {
    let Resolve { mode: _, family: _, min_ttl: _, max_ttl: _, stale: _ } = resolve;
    let Outlier { consecutive_failures: _, ejection: _, max_ejected: _ } = outlier;
    let (None | Some(Breaker { error_percent: _, window: _, min_requests: _, open_for: _ })) = breaker;
    let Retry {
        attempts: _,
        on: _,
        per_try_timeout: _,
        backoff: Backoff { base: _, max: _ },
        budget: _,
        methods: _,
        hedge: None | Some(Hedge { after: _, max: _ }),
    } = retry;
}

pub(super) fn limits(timeouts: &Timeouts, limits: &Limits) {
    let Timeouts {
        connect: _,
        tls_handshake: _,
        request_header: _,
        request_body: _,
        response_header: _,
        request: _,
        idle: _,
        stream_idle: _,
        tcp_idle: _,
        udp_idle: _,
        tunnel: _,
    } = timeouts;
    let Limits {
        scope: _,
        max_connections: _,
        max_connections_per_ip: _,
        max_header_size: _,
        max_request_line: _,
        max_header_fields: _,
        max_requests_per_connection: _,
        max_body_size: _,
        buffer_requests: _,
        max_in_flight: _,
        max_pending: _,
        pending_timeout: _,
        target_soft: _,
        target_hard: _,
        rate:
            None
            | Some(Rate {
                key: _,
                per_second: _,
                per: _,
                burst: _,
                max_keys: _,
                scope: _,
                headers: _,
                dry_run: _,
                ban_for: _,
            }),
        other_rates: _,
    } = limits;
}

/// A compile-time check of an app's compression, tracing and metrics settings. It destructures them, so a new field
/// fails to compile until it has been checked for references to external resources, such as a file or a secret. No
/// current field has such a reference: even traces go to the OTLP collector that each node configures, not to one that
/// the app names.
pub(super) fn reporting(compression: Option<&Compression>, trace: Option<&Trace>, metrics: &Metrics) {
    let (None | Some(Compression { level: _, codings: _, min_size: _, types: _ })) = compression;
    let (None | Some(Trace { sample: _ })) = trace;
    let Metrics { detail: _ } = metrics;
}

pub(super) fn rollout(rollout: &Rollout) {
    let Rollout {
        strategy: _,
        max_parallel: _,
        canary: _,
        steps: _,
        min_healthy: _,
        min_healthy_targets: _,
        healthy_deadline: _,
        progress_deadline: _,
        drain: _,
        auto_promote: _,
        auto_rollback: _,
        abort_on: AbortOn { error_percent: _, p99: _, min_requests: _ },
    } = rollout;
}

pub(super) fn route(redirect: Option<&Redirect>, rewrite: &Rewrite, mirror: Option<&Mirror>) {
    let (None | Some(Redirect { status: _, scheme: _, host: _, port: _, path: _ })) = redirect;
    let Rewrite { strip_prefix: _, add_prefix: _, regex: _, replace: _, reverse: _ } = rewrite;
    let (None | Some(Mirror { pool: _, percent: _, max_body_size: _ })) = mirror;
}

pub(super) fn socket(socket: &SocketOptions) {
    let SocketOptions {
        backlog: _,
        nodelay: _,
        keepalive: _,
        user_timeout: _,
        receive_buffer: _,
        send_buffer: _,
    } = socket;
}

pub(super) fn keepalive(keepalive: &TcpKeepalive) {
    let TcpKeepalive { idle: _, interval: _, count: _ } = keepalive;
}

pub(super) fn autoscale(autoscale: &Autoscale) {
    let Autoscale {
        min: _,
        max: _,
        target_connections: _,
        target_requests_per_second: _,
        target_cpu_percent: _,
        cooldown: _,
    } = autoscale;
}

pub(super) fn route_limits(timeouts: &RouteTimeouts, limits: &RouteLimits) {
    let RouteTimeouts {
        connect: _,
        request_body: _,
        response_header: _,
        request: _,
        stream_idle: _,
        tunnel: _,
    } = timeouts;
    let RouteLimits { max_body_size: _, buffer_requests: _, rate: _ } = limits;
}

pub(super) fn cache(cache: &Cache) {
    let Cache {
        max_object_size: _,
        default_ttl: _,
        heuristic_max: _,
        stale_if_unreachable: _,
        lock_timeout: _,
    } = cache;
}

pub(super) fn cors(cors: &Cors) {
    let Cors { origins: _, methods: _, headers: _, expose: _, credentials: _, max_age: _ } = cors;
}

pub(super) fn balance(balance: &Balance) {
    let Balance {
        policy,
        hash_on: _,
        slow_start: _,
        zone_aware: _,
        per_datagram: _,
        panic_threshold: _,
        sticky_cookie: None | Some(StickyCookie { name: _, max_age: _, same_site: _ }),
    } = balance;
    // A strategy only chooses among the app's own targets.
    let (Policy::P2c
    | Policy::PeakEwma
    | Policy::LeastConn
    | Policy::Random
    | Policy::RoundRobin
    | Policy::Maglev
    | Policy::RingHash
    | Policy::Rendezvous
    | Policy::Custom(_)) = policy;
}
