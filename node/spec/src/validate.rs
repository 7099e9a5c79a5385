//! Validates everything about a spec that its types cannot express. Validation is pure, so the leader also runs it on
//! specs that arrive through the API, with the same messages as for a file.

mod access;
mod address;
mod balance;
mod cache;
mod check;
mod cors;
mod domains;
pub(crate) mod error_page;
mod filter;
mod findings;
mod fleet_limits;
mod guards;
mod listen;
mod log;
mod no_effect;
mod oidc;
pub(crate) mod placeholder;
mod probe;
mod resilience;
mod rollout;
mod route;
mod udp;
mod upstream;

use std::{collections::BTreeSet, time::Duration};

pub use self::guards::open_guards;
pub(crate) use self::{
    address::is_host,
    balance::is_header_name,
    findings::{Bounded, Findings},
    listen::missing_client_ca,
    route::compile_pattern,
};
use crate::{
    AppName, AppSpec, Autoscale, Compression, Limits, Listen, Placement, PoolLimits, PoolSettings, Protocol,
    RateKey, RedirectHttps, Replicas, Resolve, Target, Timeouts, UpstreamOptions,
    diagnostic::{CONTRADICTION, DUPLICATE, MISSING, TOO_LARGE, WRONG_VALUE},
    protocols, secret,
    table::Table as _,
    units::{format_duration, format_size},
};

/// A validation error in a spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Path of the invalid field within the app's table in the spec, such as `listen[0].port`.
    pub path: String,
    pub code: &'static str,
    pub message: String,
    pub help: Option<String>,
}

/// Maximum number of middleware layers per app. Every request and response passes through all of them.
const MAX_LAYERS: usize = 20;
/// Maximum number of media types that an app may list for response compression. The type of every response is compared
/// with each of them.
const MAX_TYPES: usize = 50;
/// Maximum number of replicas of an app. The limit exceeds the number of nodes in a region.
const MAX_REPLICAS: u32 = 10_000;
/// Largest spec, in bytes. Raft log entries and snapshots are designed for this size.
const MAX_SPEC_BYTES: usize = 1 << 20;
const MAX_TARGETS: usize = 10_000;
/// Maximum for any duration in an app spec. It exceeds any practical value, but is small enough that adding two such
/// durations to a timestamp cannot overflow.
const MAX_DURATION: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum load balancing weight. Weights are compared and summed, and larger values add no useful precision.
const MAX_WEIGHT: u32 = 65_535;
/// Largest request body that may be buffered, in bytes. Buffers are in memory.
const MAX_BUFFERED_BODY_BYTES: u64 = 64 << 20;

/// Returns all validation errors of a spec; empty if it is valid.
pub fn validate(spec: &AppSpec) -> Vec<Violation> {
    let json = spec.to_stored();
    if let Some(violation) = secret::find_inline_pem(&json) {
        // Other messages could echo the secret.
        return vec![violation];
    }
    let mut findings = Findings::default();
    let AppSpec {
        listen,
        cors,
        retry,
        timeouts,
        limits,
        compression,
        log,
        trace,
        layers,
        placement,
        rollout,
        ..
    } = spec;
    listen::validate(listen, &mut findings);
    let target_count = validate_pools(spec, &mut findings);
    validate_pool_settings(spec, &spec.default_pool(), &mut findings);
    for (pool, (name, own)) in spec.pools().zip(&spec.pool) {
        let prefix = if own.has_overrides() { format!("pool.{name}.") } else { String::new() };
        findings.nested(&prefix, |findings| validate_pool_settings(spec, &pool, findings));
    }
    probe::validate(spec, &mut findings);
    resilience::retry(retry, timeouts, &mut findings);
    validate_timeouts(timeouts, &mut findings);
    validate_limits(limits, &mut findings);
    fleet_limits::validate(spec, &mut findings);
    if !protocols::has(spec, &[Protocol::Http])
        && limits.rate.iter().any(|rate| matches!(rate.key, RateKey::Header(_)))
    {
        findings
            .add(
                "limits.rate",
                CONTRADICTION,
                "a rate limit has a header as its `key`, but this app has no HTTP port",
            )
            .help("remove `key` to count the new connections of each client address");
    }
    domains::validate(spec, &mut findings);
    udp::validate(spec, &mut findings);
    route::validate(spec, &mut findings);
    placeholder::validate(spec, &mut findings);
    no_effect::validate(spec, &mut findings);
    if let Some(cors) = cors {
        cors::validate(cors, &mut findings);
    }
    if let Some(compression) = compression {
        validate_compression(compression, &mut findings);
    }
    cache::validate(spec, &mut findings);
    error_page::validate(&spec.error_page, &mut findings);
    filter::validate(spec, &mut findings);
    if let Some(log) = log {
        log::validate(log, &mut findings);
    }
    if let Some(trace) = trace {
        log::validate_sample_rate("trace.sample", trace.sample, &mut findings);
    }
    validate_layers(layers, &mut findings);
    access::validate(spec, &mut findings);
    validate_placement(placement, &mut findings);
    if spec.has_path_prefix() && (placement.replicas != Replicas::All || placement.autoscale.is_some()) {
        findings
            .add(
                "placement",
                CONTRADICTION,
                "an app with a path prefix must run on every node that serves its host",
            )
            .help(
                "remove `replicas` and `autoscale`: a load balancer chooses a node before the path is known",
            );
    }
    rollout::validate(rollout, target_count, &mut findings);
    guards::validate(spec, &mut findings);
    let size = json.len();
    if size > MAX_SPEC_BYTES {
        let message = format!("the spec is {size} bytes long; the limit is {MAX_SPEC_BYTES}");
        findings.add("", TOO_LARGE, message);
    }
    findings.into()
}

/// Returns the errors that depend on the settings of the ports, which the listeners of `spec` must have. [`validate`]
/// leaves them out for a listener that says nothing about its port.
pub fn validate_trust(spec: &AppSpec) -> Vec<Violation> {
    let mut findings = Findings::default();
    for (index, listener) in spec.listen.iter().enumerate() {
        listen::validate_trust(&format!("listen[{index}]"), listener, &mut findings);
    }
    no_effect::validate_schemes(spec, &mut findings);
    findings.into()
}

/// Validates the upstream targets and pools of an app spec, and returns the total number of targets.
fn validate_pools(spec: &AppSpec, findings: &mut Findings) -> usize {
    let AppSpec { listen, targets, pool, route, .. } = spec;
    validate_targets("targets", targets, findings);
    for (name, pool) in pool {
        let path = format!("pool.{name}");
        if let Err(invalid) = AppName::parse(name) {
            findings.add(&path, WRONG_VALUE, format!("`{name}` is not a pool name: {}", invalid.why));
        }
        if pool.targets.is_empty() {
            findings.add(&path, MISSING, format!("pool `{name}` has no targets"));
        }
        validate_targets(&format!("{path}.targets"), &pool.targets, findings);
    }
    // If every port is TCP, routes match the SNI of the TLS ClientHello; if there are HTTP ports, they match requests.
    let has_http = listen.iter().any(|listen| listen.protocol == Protocol::Http);
    let has_tcp = listen.iter().any(|listen| listen.protocol != Protocol::Http && listen.pool.is_none());
    for (index, listen) in listen.iter().enumerate() {
        let Some(name) = &listen.pool else { continue };
        let path = format!("listen[{index}].pool");
        if listen.protocol == Protocol::Http || !has_http && !route.is_empty() {
            findings
                .add(&path, CONTRADICTION, "the routes choose the pool on this port")
                .help("set `pool` in a route");
        }
        route::check_pool_exists(&path, name, spec, findings);
    }
    let redirects = |listen: &Listen| listen.redirect_https != RedirectHttps::Off;
    let is_served =
        !listen.is_empty() && listen.iter().all(|listen| redirects(listen) || listen.pool.is_some());
    let needs_default = route.is_empty() && !is_served || has_http && has_tcp;
    if targets.is_empty() && needs_default {
        findings
            .add("targets", MISSING, "the app has no targets")
            .help("add at least one: `targets = [\"10.0.0.11:3000\"]`");
    }
    let count = targets.len() + pool.values().map(|pool| pool.targets.len()).sum::<usize>();
    if count > MAX_TARGETS {
        let message = format!("too many targets: {count}; the limit is {MAX_TARGETS}");
        findings.add("targets", TOO_LARGE, message);
    }
    count
}

fn validate_pool_settings(spec: &AppSpec, pool: &PoolSettings<'_>, findings: &mut Findings) {
    balance::validate(pool.balance, findings);
    balance::validate_failover(pool, &spec.rollout.steps, findings);
    balance::validate_sticky_cookie(pool.balance.sticky_cookie.as_ref(), findings);
    if pool.limits != PoolLimits::default() {
        let soft = pool.limits.target_soft.unwrap_or(0);
        let hard = pool.limits.target_hard.unwrap_or(spec.limits.target_hard);
        resilience::concurrency_limits(soft, hard, findings);
    }
    validate_resolve(pool.resolve, findings);
    check::validate(spec, pool, findings);
    resilience::outlier(pool.outlier, findings);
    pool.breaker.inspect(|breaker| breaker.check_ranges("breaker", findings));
    validate_upstream_options(&pool.upstream, findings);
    upstream::validate(&spec.listen, pool, findings);
    if pool.has_host_per_target() && spec.access_tables().any(|(_, access)| access.signer.is_some()) {
        findings
            .add(
                "upstream.host",
                CONTRADICTION,
                "a request is signed before its target is picked, so `Host` must not depend on the target",
            )
            .help("write the value of the header instead, such as `host = \"shop.internal\"`");
    }
    udp::validate_upstream(&spec.listen, &pool.upstream, findings);
}

fn validate_layers(layers: &[String], findings: &mut Findings) {
    for (index, layer) in layers.iter().enumerate() {
        if !balance::is_identifier(layer) {
            let message = format!("`{layer}` is not a valid layer name: use letters, digits, `_` and `-`");
            findings.add(&format!("layers[{index}]"), WRONG_VALUE, message);
        }
    }
    if layers.len() > MAX_LAYERS {
        let message = format!("too many layers: {}; the limit is {MAX_LAYERS}", layers.len());
        findings.add("layers", TOO_LARGE, message);
    }
}

fn validate_targets(path: &str, targets: &[Target], findings: &mut Findings) {
    for (index, target @ Target { address, zone, .. }) in targets.iter().enumerate() {
        address::validate(&format!("{path}[{index}].address"), address, findings);
        target.check_ranges(&format!("{path}[{index}]"), findings);
        if zone.as_deref() == Some("") {
            findings.add(&format!("{path}[{index}].zone"), WRONG_VALUE, "a zone name must not be empty");
        }
    }
    if !targets.is_empty() && targets.iter().all(|target| target.backup) {
        let message = "every target is a backup; at least one primary target is required";
        findings.add(path, CONTRADICTION, message);
    }
    if !targets.is_empty() && targets.iter().all(|target| target.weight == 0) {
        let message = "every target has weight 0, so none of them would get any traffic";
        findings.add(path, CONTRADICTION, message);
    }
}

fn validate_resolve(resolve: &Resolve, findings: &mut Findings) {
    let Resolve { min_ttl, max_ttl, .. } = resolve;
    resolve.check_ranges("resolve", findings);
    if min_ttl > max_ttl {
        let message = format!(
            "`min_ttl` ({}) is longer than `max_ttl` ({})",
            format_duration(*min_ttl),
            format_duration(*max_ttl)
        );
        let path = if *min_ttl == Resolve::default().min_ttl { "resolve.max_ttl" } else { "resolve.min_ttl" };
        findings.add(path, CONTRADICTION, message);
    }
}

fn validate_timeouts(timeouts: &Timeouts, findings: &mut Findings) {
    let Timeouts { response_header, request, .. } = timeouts;
    timeouts.check_ranges("timeouts", findings);
    // Only an explicit value can conflict: with the default, a shorter `request` timeout simply expires first.
    if let Some(response_header) = response_header
        && !request.is_zero()
        && response_header > request
    {
        let message = format!(
            "`response_header` ({}) is longer than `request` ({}), which ends the request first",
            format_duration(*response_header),
            format_duration(*request),
        );
        findings
            .add("timeouts.response_header", CONTRADICTION, message)
            .help(&format!("write `response_header = \"{}\"` or less", format_duration(*request)));
    }
}

fn validate_limits(limits: &Limits, findings: &mut Findings) {
    if limits.buffer_requests {
        validate_buffer_size(limits.max_body_size, findings);
    }
    limits.check_ranges("limits", findings);
    resilience::concurrency_limits(limits.target_soft, limits.target_hard, findings);
    resilience::rate_limits(&limits.rate, findings);
}

/// Checks that an app or route that buffers request bodies has a body size limit, and that the limit is small enough
/// for buffering.
fn validate_buffer_size(max_body_size: u64, findings: &mut Findings) {
    if !(1..=MAX_BUFFERED_BODY_BYTES).contains(&max_body_size) {
        let limit = format_size(MAX_BUFFERED_BODY_BYTES);
        findings
            .add("limits.buffer_requests", CONTRADICTION, format!("buffering requires a `max_body_size` of at most {limit}"))
            .help("set `limits.max_body_size`, or `limits.buffer_requests = false` on the routes for larger bodies");
    }
}

fn validate_upstream_options(upstream: &UpstreamOptions, findings: &mut Findings) {
    let UpstreamOptions { max_idle, warm, tcp_keepalive, .. } = upstream;
    upstream.check_ranges("upstream", findings);
    if warm > max_idle {
        let message = format!(
            "`warm` ({warm}) must not be more than `max_idle` ({max_idle}): the excess would be closed"
        );
        findings.add("upstream.warm", CONTRADICTION, message);
    }
    if !tcp_keepalive.idle.is_zero() {
        tcp_keepalive.check_ranges("upstream.tcp_keepalive", findings);
    }
}

fn validate_compression(compression: &Compression, findings: &mut Findings) {
    let Compression { codings, types, .. } = compression;
    compression.check_ranges("compression", findings);
    if codings.is_empty() {
        findings
            .add("compression.codings", MISSING, "at least one content coding is required")
            .help("write `codings = [\"gzip\"]`, or remove `compression`");
    }
    if (1..codings.len()).any(|index| codings[..index].contains(&codings[index])) {
        findings.add("compression.codings", DUPLICATE, "a coding is listed twice");
    }
    if types.is_empty() || types.len() > MAX_TYPES {
        findings.check_range("compression.types", types.len(), 1..=MAX_TYPES);
    }
    validate_media_types("compression.types", types, findings);
}

fn validate_media_types(path: &str, types: &[String], findings: &mut Findings) {
    for (index, media_type) in types.iter().enumerate() {
        let is_type = media_type.split_once('/').is_some_and(|(family, kind)| {
            balance::is_header_name(family) && (kind == "*" || balance::is_header_name(kind))
        });
        if !is_type {
            findings
                .add(&format!("{path}[{index}]"), WRONG_VALUE, format!("`{media_type}` is not a media type"))
                .help("write \"text/html\", or \"text/*\" for all subtypes");
        }
    }
}

fn validate_placement(placement: &Placement, findings: &mut Findings) {
    let Placement { replicas, regions, autoscale, .. } = placement;
    match replicas {
        Replicas::All => {}
        Replicas::Count(nodes) => findings.check_range("placement.replicas", *nodes, 1..=MAX_REPLICAS),
    }
    if let Some(autoscale) = autoscale {
        validate_autoscale(autoscale, *replicas, findings);
    }
    let mut seen = BTreeSet::new();
    for (index, region) in regions.iter().enumerate() {
        let path = format!("placement.regions[{index}]");
        if region.is_empty() {
            findings.add(&path, WRONG_VALUE, "a region name must not be empty");
        } else if !seen.insert(region) {
            findings.add(&path, DUPLICATE, format!("region `{region}` is listed twice"));
        }
    }
}

fn validate_autoscale(autoscale: &Autoscale, replicas: Replicas, findings: &mut Findings) {
    let Autoscale { min, max, target_connections, target_requests_per_second, target_cpu_percent, .. } =
        autoscale;
    autoscale.check_ranges("placement.autoscale", findings);
    if min > max {
        let message = format!("`min` ({min}) must not be more than `max` ({max})");
        findings.add("placement.autoscale.min", CONTRADICTION, message);
    }
    if target_connections.or(*target_requests_per_second).or(*target_cpu_percent).is_none() {
        let message =
            "one of `target_connections`, `target_requests_per_second` and `target_cpu_percent` is needed";
        findings.add("placement.autoscale", MISSING, message);
    }
    if replicas != Replicas::All {
        let message = "`replicas` is a fixed number: remove it, or remove `autoscale`";
        findings.add("placement.replicas", CONTRADICTION, message);
    }
}
