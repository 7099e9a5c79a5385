//! Every metric of the proxy, with its labels and its meaning. Recorders, `/metrics` and the docs read it here.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

/// A metric, of which there is one series for each combination of its labels.
#[derive(Clone, Copy, Debug)]
pub struct Family {
    pub kind: Kind,
    pub name: &'static str,
    /// Labels in order, each with all values that it can have. [`ANY`] stands for names that come from specs and settings.
    pub labels: &'static [(&'static str, &'static [&'static str])],
    pub help: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// Values of a label that are names of apps, ports, targets and the like.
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

/// Values of the label `limit`.
const LIMITS: [&str; 27] = [
    "connections",
    "connections_per_source",
    "in_flight",
    "target_hard",
    "pending",
    "pending_timeout",
    "rate_keys",
    "memory",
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

/// The metrics of the proxy by what they are about.
pub const FAMILIES: &[(&str, &[Family])] = &[
    (
        "Connections",
        &[
            counter(
                "flotilla_connections_opened_total",
                &[APP, PORT, ("protocol", &["tcp", "http", "http3", "udp"])],
                "Connections accepted, and UDP sessions begun",
            ),
            counter(
                "flotilla_connections_closed_total",
                &[APP, ("reason", &["done", "reset", "idle", "cut", "no_target"])],
                "Connections that ended; `cut` means at the deadline of a drain",
            ),
            counter(
                "flotilla_connections_rejected_total",
                &[APP, ("reason", &["limit", "overload", "no_target", "acl", "proxy_header"])],
                "Connections closed right after accept",
            ),
            gauge("flotilla_connections_active", &[APP, PORT], "Connections open now"),
            gauge(
                "flotilla_connections_parked",
                &[APP],
                "HTTP/1.1 connections open now and idle for a while",
            ),
            histogram("flotilla_connection_duration_seconds", &[APP], "Life of a connection"),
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
                "Datagrams that the kernel did not take: its buffer was full, or there was no way to the receiver",
            ),
            counter(
                "flotilla_tls_handshakes_total",
                &[APP, ("result", &["ok", "failed", "timeout"]), ("version", &["1.2", "1.3", ""])],
                "TLS handshakes with clients; one that failed has no version",
            ),
            counter(
                "flotilla_tls_handshake_failures_total",
                &[APP, ("reason", &crate::tls::failure::REASONS)],
                "TLS handshakes with clients that failed; the node's log has a line for each reason and second",
            ),
            gauge(
                "flotilla_tls_certificate_not_before_timestamp_seconds",
                &[("certificate", ANY)],
                "When a certificate that is served became valid, in seconds since 1970",
            ),
            gauge(
                "flotilla_tls_certificate_not_after_timestamp_seconds",
                &[("certificate", ANY)],
                "When a certificate that is served expires, in seconds since 1970",
            ),
            counter(
                "flotilla_tls_certificates_reloaded_total",
                &[("result", &["ok", "failed"])],
                "Times that changed certificate files were read",
            ),
        ],
    ),
    (
        "HTTP",
        &[
            counter(
                "flotilla_http_requests_total",
                &[APP, PORT, ("code_class", &["1xx", "2xx", "3xx", "4xx", "5xx"]), ROUTE],
                "Requests answered; `route` is empty where no route took the request",
            ),
            histogram(
                "flotilla_http_request_duration_seconds",
                &[APP],
                "From the head of a request to the end of its response",
            ),
            histogram(
                "flotilla_http_time_to_first_byte_seconds",
                &[APP],
                "From the head of a request to the head of its response",
            ),
            counter("flotilla_http_request_bytes_total", &[APP], "Bytes of request bodies forwarded"),
            counter("flotilla_http_response_bytes_total", &[APP], "Bytes of response bodies forwarded"),
            gauge("flotilla_http_requests_in_flight", &[APP], "Requests whose response has not ended"),
            counter(
                "flotilla_http_retries_total",
                &[APP, ("result", &["ok", "failed", "over_budget"])],
                "Requests tried again",
            ),
            counter(
                "flotilla_http_hedges_total",
                &[APP],
                "Requests asked at a further endpoint because the answer took long",
            ),
            counter(
                "flotilla_http_mirrored_total",
                &[APP, ("result", &["ok", "failed", "too_large", "over_limit", "unfinished"])],
                "Requests copied to another pool, or not",
            ),
            counter("flotilla_http_compressed_total", &[APP], "Responses compressed on their way"),
            counter(
                "flotilla_http_compressed_bytes_total",
                &[APP],
                "Bytes of compressed responses, before that",
            ),
            counter(
                "flotilla_http_rule_failures_total",
                &[APP],
                "Rules of routes that could not be evaluated for a request",
            ),
        ],
    ),
    (
        "Filters",
        &[
            counter(
                "flotilla_filter_failures_total",
                &[APP, FILTER],
                "Times that a WebAssembly filter broke off or took too long",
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
                "Sum of these observations, in the filter's own unit",
            ),
        ],
    ),
    (
        "Routes and targets in detail",
        &[
            histogram(
                "flotilla_route_request_duration_seconds",
                &[APP, ROUTE],
                "From the head of a request to the end of its response; of apps with `metrics.detail = \"route\"` or `\"target\"`",
            ),
            counter(
                "flotilla_target_requests_total",
                &[APP, TARGET, ("result", &["served", "error", "failed"])],
                "Requests and sessions sent to a target; `error` is a 500 or 501, `failed` an answer that says that it cannot serve, or none; of apps with `metrics.detail = \"target\"`",
            ),
            histogram(
                "flotilla_target_response_duration_seconds",
                &[APP, TARGET],
                "From the choice of a target to the head of its response, or to the connection of a session; of apps with `metrics.detail = \"target\"`",
            ),
        ],
    ),
    (
        "Access logs and traces",
        &[
            counter("flotilla_log_lines_total", &[], "Lines of access logs that were written"),
            counter(
                "flotilla_log_lines_lost_total",
                &[("reason", &["traffic", "receiver"])],
                "Lines of access logs that were lost: there was too much traffic, or their receiver was slow or absent",
            ),
            counter("flotilla_traces_total", &[], "Traced requests whose spans were taken by their receiver"),
            counter(
                "flotilla_traces_lost_total",
                &[("reason", &["traffic", "receiver"])],
                "Traced requests whose spans were lost: there was too much traffic, or their receiver was slow, absent or refused them",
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
                    ("guard", &["basic", "jwt", "forward", "ext_authz"]),
                    ("reason", &["denied", "failed"]),
                ],
                "Requests that a guard turned away; `failed` means that it could not be asked in time",
            ),
            counter(
                "flotilla_access_keys_failed_total",
                &[APP],
                "Times that the keys of tokens could not be fetched",
            ),
            counter(
                "flotilla_rate_limited_total",
                &[APP],
                "Requests refused because their client asks too often",
            ),
            gauge("flotilla_requests_pending", &[APP], "Requests and sessions that wait for room"),
            counter("flotilla_limit_hits_total", &[("limit", &LIMITS)], "Times that a limit was reached"),
            gauge("flotilla_memory_used_bytes", &[], "Anonymous memory of the process"),
            gauge(
                "flotilla_memory_budget_bytes",
                &[],
                "Memory that the process may have; connections may fill 95 percent of it",
            ),
            gauge("flotilla_overloaded", &[], "1 while new connections are turned away for want of memory"),
        ],
    ),
    (
        "Targets",
        &[
            gauge(
                "flotilla_target_healthy",
                &[APP, TARGET],
                "1 while an endpoint of the target passes its checks",
            ),
            counter(
                "flotilla_target_health_checks_total",
                &[APP, ("result", &["pass", "fail"])],
                "Checks of endpoints",
            ),
            counter(
                "flotilla_target_ejections_total",
                &[APP, TARGET],
                "Endpoints taken out because of failures in a row",
            ),
            gauge("flotilla_circuit_state", &[APP, TARGET], "0 = closed, 1 = half open, 2 = open"),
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
                "Requests that found an idle connection, or had to open one",
            ),
            counter(
                "flotilla_dns_lookups_total",
                &[("result", &["ok", "failed"])],
                "Names and services of targets looked up",
            ),
        ],
    ),
    (
        "Ports and workers",
        &[
            gauge(
                "flotilla_listeners",
                &[APP, PORT, ("state", &["serving", "draining"])],
                "1 in the state that a listening port is in",
            ),
            gauge("flotilla_listener_generation", &[APP], "The generation that serves"),
            histogram(
                "flotilla_listener_drain_duration_seconds",
                &[APP],
                "From the moment that a port is not wanted any more until it is closed",
            ),
            counter(
                "flotilla_listener_drain_forced_total",
                &[APP],
                "Generations whose last sessions were cut at the deadline",
            ),
            counter(
                "flotilla_listener_restarts_total",
                &[APP],
                "Accept tasks that died and were started again",
            ),
            counter(
                "flotilla_worker_stalls_total",
                &[],
                "Times a traffic thread made no progress for seconds",
            ),
        ],
    ),
];

impl Family {
    /// Tells the recorder what the metric means, and its unit, which is the end of its name.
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

    /// Whether a series with these labels belongs to the metric.
    pub fn has<'a>(&self, labels: impl Iterator<Item = (&'a str, &'a str)>) -> bool {
        let mut found = 0;
        let all_known = labels.inspect(|_| found += 1).all(|(key, value)| {
            let known = self.labels.iter().find(|(label, _)| *label == key);
            known.is_some_and(|(_, values)| values.is_empty() || values.contains(&value))
        });
        all_known && found == self.labels.len()
    }
}
