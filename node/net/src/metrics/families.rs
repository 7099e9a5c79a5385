//! Every metric of the proxy, with its labels and description. Recorders, `/metrics` and the docs all use this table.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

/// A metric family, which has one series for each combination of label values.
#[derive(Clone, Copy, Debug)]
pub struct Family {
    pub kind: Kind,
    pub name: &'static str,
    /// The metric's labels in order, each with all its possible values. [`ANY`] marks a label whose values are names
    /// from app specs and settings.
    pub labels: &'static [(&'static str, &'static [&'static str])],
    pub help: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// Marks a metric label whose values are not a fixed set, but names of apps, ports, targets and the like.
pub const ANY: &[&str] = &[];

pub const fn counter(name: &'static str, labels: &'static [Label], help: &'static str) -> Family {
    Family { kind: Kind::Counter, name, labels, help }
}

pub const fn gauge(name: &'static str, labels: &'static [Label], help: &'static str) -> Family {
    Family { kind: Kind::Gauge, name, labels, help }
}

pub const fn histogram(name: &'static str, labels: &'static [Label], help: &'static str) -> Family {
    Family { kind: Kind::Histogram, name, labels, help }
}

type Label = (&'static str, &'static [&'static str]);

const APP: Label = ("app", ANY);
const PORT: Label = ("port", ANY);
const ROUTE: Label = ("route", ANY);
const TARGET: Label = ("target", ANY);
const FILTER: Label = ("filter", ANY);
const NAME: Label = ("name", ANY);
const SIDE: Label = ("side", &["client", "upstream"]);

/// The possible values of the metric label `limit`, which names the limit that was reached.
const LIMITS: [&str; 28] = [
    "connections",
    "connections_per_source",
    "in_flight",
    "target_hard",
    "pending",
    "pending_timeout",
    "rate_keys",
    "memory",
    "descriptors",
    "header_bytes",
    "header_fields",
    "request_line",
    "header_timeout",
    "keep_alive_idle",
    "requests_per_connection",
    "body_idle",
    "body_bytes",
    "framing",
    "proxy_header_timeout",
    "tls_handshake_timeout",
    "h2_resets",
    "h2_pings",
    "h2_settings",
    "h2_frames",
    "h2_streams",
    "h3_resets",
    "h3_handover",
    "unclaimed_host",
];

/// The proxy's metrics, grouped by topic.
pub const FAMILIES: &[(&str, &[Family])] = &[
    (
        "Connections",
        &[
            counter(
                "flotilla_connections_opened_total",
                &[APP, PORT, ("protocol", &["tcp", "http", "http3", "udp"])],
                "Connections accepted and UDP sessions started",
            ),
            counter(
                "flotilla_connections_closed_total",
                &[APP, ("reason", &["done", "reset", "idle", "cut", "no_target"])],
                "Connections closed; `cut` means aborted at a drain deadline",
            ),
            counter(
                "flotilla_port_rejections_total",
                &[PORT, ("reason", &["limit", "overload", "banned", "proxy_header", "tls", "request"])],
                "Connections and requests that failed on a shared port before their app was known",
            ),
            counter(
                "flotilla_connections_rejected_total",
                &[
                    APP,
                    (
                        "reason",
                        &[
                            "limit",
                            "overload",
                            "no_target",
                            "acl",
                            "proxy_header",
                            "banned",
                            "maintenance",
                            "paused",
                        ],
                    ),
                ],
                "Connections rejected immediately after accept, and requests rejected for their client address, for maintenance, or because a paused app could not hold them",
            ),
            gauge("flotilla_connections_active", &[APP, PORT], "Currently open connections"),
            gauge(
                "flotilla_connections_parked",
                &[APP],
                "Idle HTTP/1.1 keep-alive connections that are currently parked without a task",
            ),
            histogram("flotilla_connection_duration_seconds", &[APP], "Connection duration"),
            counter(
                "flotilla_received_bytes_total",
                &[APP, SIDE],
                "Bytes read from clients and from targets",
            ),
            counter("flotilla_sent_bytes_total", &[APP, SIDE], "Bytes written to clients and to targets"),
            counter(
                "flotilla_udp_datagrams_total",
                &[APP, SIDE],
                "Datagrams received from clients and from targets, on UDP ports",
            ),
            counter(
                "flotilla_udp_unsent_total",
                &[APP],
                "Datagrams that could not be sent: the socket buffer was full, or the destination was unreachable",
            ),
            counter(
                "flotilla_tls_handshakes_total",
                &[APP, ("result", &["ok", "failed", "timeout"]), ("version", &["1.2", "1.3", ""])],
                "TLS handshakes with clients; `version` is empty for failed handshakes",
            ),
            counter(
                "flotilla_tls_resumed_handshakes_total",
                &[APP],
                "Successful TLS and QUIC handshakes that resumed a session from a ticket",
            ),
            counter(
                "flotilla_tls_handshake_failures_total",
                &[APP, ("reason", &HANDSHAKE_FAILURE_REASONS)],
                "Failed TLS handshakes with clients, with an empty `app` if that was not known yet; the node logs one line per reason per second",
            ),
            gauge(
                "flotilla_tls_certificate_not_before_timestamp_seconds",
                &[("certificate", ANY)],
                "Start of the validity period of a served certificate, as a Unix timestamp",
            ),
            gauge(
                "flotilla_tls_certificate_not_after_timestamp_seconds",
                &[("certificate", ANY)],
                "Expiry time of a served certificate, as a Unix timestamp",
            ),
            counter(
                "flotilla_tls_certificates_reloaded_total",
                &[("result", &["ok", "failed"])],
                "Reloads of changed certificate files",
            ),
        ],
    ),
    (
        "HTTP",
        &[
            counter(
                "flotilla_http_requests_total",
                &[APP, PORT, ("code_class", &["1xx", "2xx", "3xx", "4xx", "5xx"]), ROUTE],
                "Completed HTTP requests; `route` is empty if no route matched",
            ),
            histogram(
                "flotilla_http_request_duration_seconds",
                &[APP],
                "Time from the request head to the end of the response",
            ),
            histogram(
                "flotilla_http_time_to_first_byte_seconds",
                &[APP],
                "Time from the request head to the response head",
            ),
            counter("flotilla_http_request_bytes_total", &[APP], "Bytes of request bodies forwarded"),
            counter("flotilla_http_response_bytes_total", &[APP], "Bytes of response bodies forwarded"),
            gauge(
                "flotilla_requests_held",
                &[APP],
                "Requests and TCP sessions that wait for a paused app to resume",
            ),
            gauge("flotilla_http_requests_in_flight", &[APP], "Requests whose response has not ended"),
            counter(
                "flotilla_http_retries_total",
                &[APP, ("result", &["ok", "failed", "over_budget"])],
                "Request retries",
            ),
            counter(
                "flotilla_http_hedges_total",
                &[APP],
                "Hedged requests sent to an additional endpoint because the response was slow",
            ),
            counter(
                "flotilla_http_mirrored_total",
                &[APP, ("result", &["ok", "failed", "too_large", "over_limit", "unfinished"])],
                "Requests selected for mirroring to another pool, by result",
            ),
            counter(
                "flotilla_cache_requests_total",
                &[APP, ("result", &["hit", "stale", "collapsed", "revalidated", "miss", "bypass"])],
                "Requests to routes with an HTTP cache, by how the cache handled them",
            ),
            gauge("flotilla_cache_used_bytes", &[], "Memory of the cached responses of all apps"),
            gauge("flotilla_cache_capacity_bytes", &[], "Memory that cached responses may use"),
            counter("flotilla_http_compressed_total", &[APP], "Responses compressed by the proxy"),
            counter(
                "flotilla_http_compressed_bytes_total",
                &[APP],
                "Size of compressed responses before compression, in bytes",
            ),
            counter(
                "flotilla_http_rule_failures_total",
                &[APP],
                "Failed evaluations of a route's CEL expression",
            ),
        ],
    ),
    (
        "Filters",
        &[
            counter(
                "flotilla_filter_failures_total",
                &[APP, FILTER],
                "Times that a WebAssembly filter failed or timed out",
            ),
            counter("flotilla_filter_counter_total", &[APP, FILTER, NAME], "Counters that filters define"),
            gauge("flotilla_filter_gauge", &[APP, FILTER, NAME], "Gauges that filters define"),
            counter(
                "flotilla_filter_observations_total",
                &[APP, FILTER, NAME],
                "Observations in histograms that filters define",
            ),
            counter(
                "flotilla_filter_observed_total",
                &[APP, FILTER, NAME],
                "Sum of the observations in histograms that filters define, in the filter's own unit",
            ),
        ],
    ),
    (
        "Routes and targets in detail",
        &[
            histogram(
                "flotilla_route_request_duration_seconds",
                &[APP, ROUTE],
                "Time from the request head to the end of the response; only for apps with `metrics.detail = \"route\"` or `\"target\"`",
            ),
            counter(
                "flotilla_target_requests_total",
                &[APP, TARGET, ("result", &["served", "error", "failed"])],
                "Requests and sessions sent to a target; `failed` is no response or one of `outlier.status`, and `error` any other 5xx; only for apps with `metrics.detail = \"target\"`",
            ),
            histogram(
                "flotilla_target_response_duration_seconds",
                &[APP, TARGET],
                "Time from target selection to the response head, or until a session is connected; only for apps with `metrics.detail = \"target\"`",
            ),
        ],
    ),
    (
        "Access logs and traces",
        &[
            counter("flotilla_log_lines_total", &[], "Access log lines written"),
            counter(
                "flotilla_log_lines_lost_total",
                &[("reason", &["traffic", "receiver"])],
                "Access log lines dropped because of too much traffic, or because the log sink was slow or unavailable",
            ),
            counter("flotilla_traces_total", &[], "Traced requests whose spans the OTLP collector accepted"),
            counter(
                "flotilla_traces_lost_total",
                &[("reason", &["traffic", "receiver"])],
                "Traced requests whose spans were dropped because of too much traffic, or because the OTLP collector was slow, unavailable or rejected them",
            ),
        ],
    ),
    (
        "Access and limits",
        &[
            counter(
                "flotilla_access_refused_total",
                &[
                    APP,
                    ("guard", &["basic", "api_key", "jwt", "oidc", "forward", "ext_authz"]),
                    ("reason", &["denied", "failed"]),
                ],
                "Requests rejected by authentication or authorization; `failed` means that the check could not be completed in time",
            ),
            counter("flotilla_access_keys_failed_total", &[APP], "Failed attempts to fetch a JWKS"),
            counter(
                "flotilla_oidc_events_total",
                &[
                    APP,
                    (
                        "event",
                        &[
                            "login",
                            "login_failed",
                            "refresh",
                            "refresh_rejected",
                            "refresh_failed",
                            "logout",
                            "logout_failed",
                        ],
                    ),
                ],
                "OpenID Connect logins, token refreshes and logouts; a rejected refresh ends its session, and a failed one does not",
            ),
            counter("flotilla_rate_limited_total", &[APP], "Requests rejected by a rate limit"),
            gauge("flotilla_requests_pending", &[APP], "Requests and sessions queued at a concurrency limit"),
            counter("flotilla_limit_hits_total", &[("limit", &LIMITS)], "Times that a limit was reached"),
            gauge("flotilla_memory_used_bytes", &[], "Memory of the process and its sockets"),
            gauge("flotilla_memory_budget_bytes", &[], "Memory budget of the process"),
            gauge("flotilla_overloaded", &[], "1 while new connections are rejected because memory is low"),
        ],
    ),
    (
        "Targets",
        &[
            gauge(
                "flotilla_target_healthy",
                &[APP, TARGET],
                "1 while an endpoint of the target passes its health checks",
            ),
            counter(
                "flotilla_target_health_checks_total",
                &[APP, ("result", &["pass", "fail"])],
                "Health check results; a check that several pools share counts for each of them",
            ),
            counter("flotilla_health_checks_sent_total", &[], "Health checks sent to endpoints"),
            counter(
                "flotilla_target_ejections_total",
                &[APP, TARGET],
                "Endpoints ejected after consecutive failures",
            ),
            gauge(
                "flotilla_circuit_state",
                &[APP, TARGET],
                "Circuit breaker state: 0 = closed, 1 = half open, 2 = open",
            ),
            gauge("flotilla_target_load", &[APP, TARGET], "Requests and sessions in flight"),
            counter(
                "flotilla_upstream_connects_total",
                &[APP, ("result", &["ok", "failed", "timeout", "lost"])],
                "Attempts to connect to an endpoint",
            ),
            histogram("flotilla_upstream_connect_duration_seconds", &[APP], "Time to connect to an endpoint"),
            gauge(
                "flotilla_upstream_connections_active",
                &[APP],
                "Connections to endpoints, idle ones included",
            ),
            counter(
                "flotilla_upstream_pool_requests_total",
                &[APP, ("result", &["hit", "new"])],
                "Requests that reused a pooled connection (`hit`) or opened one (`new`)",
            ),
            counter(
                "flotilla_dns_lookups_total",
                &[("result", &["ok", "failed"])],
                "DNS lookups of target host names and services",
            ),
        ],
    ),
    (
        "Ports and workers",
        &[
            gauge(
                "flotilla_listeners",
                &[APP, PORT, ("state", &["serving", "draining"])],
                "1 for the current state of a listening port",
            ),
            gauge("flotilla_listener_generation", &[APP], "The generation that currently serves the app"),
            histogram(
                "flotilla_listener_drain_duration_seconds",
                &[APP],
                "Time from when a port is no longer needed until it is closed",
            ),
            counter(
                "flotilla_listener_drain_forced_total",
                &[APP],
                "Generations whose remaining sessions were aborted at the drain deadline",
            ),
            counter("flotilla_listener_restarts_total", &[APP], "Accept tasks that died and were restarted"),
            counter(
                "flotilla_worker_stalls_total",
                &[],
                "Times that a worker thread made no progress for several seconds",
            ),
        ],
    ),
];

impl Family {
    /// Registers the metric's description with the recorder, along with the unit that the suffix of its name implies.
    pub fn describe(&self) {
        let name = self.name.trim_end_matches("_total");
        let unit = match name.rsplit('_').next() {
            Some("seconds") => Unit::Seconds,
            Some("bytes") => Unit::Bytes,
            _ => Unit::Count,
        };
        match self.kind {
            Kind::Counter => describe_counter!(self.name, unit, self.help),
            Kind::Gauge => describe_gauge!(self.name, unit, self.help),
            Kind::Histogram => describe_histogram!(self.name, unit, self.help),
        }
    }

    /// Whether a time series with these labels belongs to this metric family.
    pub fn has<'a>(&self, labels: impl Iterator<Item = (&'a str, &'a str)>) -> bool {
        let mut found = 0;
        let all_known = labels.inspect(|_| found += 1).all(|(key, value)| {
            let known = self.labels.iter().find(|(label, _)| *label == key);
            known.is_some_and(|(_, values)| values.is_empty() || values.contains(&value))
        });
        all_known && found == self.labels.len()
    }
}

/// The values of the `reason` metric label for failed TLS handshakes, in the order of `FailureReason`.
pub const HANDSHAKE_FAILURE_REASONS: [&str; 15] = [
    "not_tls",
    "unknown_server_name",
    "no_certificate",
    "protocol_version",
    "no_common_cipher",
    "no_common_alpn",
    "client_certificate_missing",
    "client_certificate_untrusted",
    "client_certificate_expired",
    "client_certificate_revoked",
    "client_certificate_invalid",
    "rejected_by_client",
    "closed",
    "timeout",
    "other",
];
