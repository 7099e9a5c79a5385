//! Validates limits with `scope = "fleet"`.

use super::Findings;
use crate::{
    AppSpec, LimitScope, Protocol,
    diagnostic::{CONTRADICTION, NOT_SUPPORTED},
};

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    let limits = &spec.limits;
    let mut has_fleet_target_limit = false;
    for pool in spec.pools() {
        let is_limited = pool.limits.target_hard.unwrap_or(limits.target_hard) > 0;
        if pool.limits.scope == Some(LimitScope::Fleet) && !is_limited {
            let message = "`scope` has no effect, because the pool has no `target_hard`";
            findings.add(&format!("pool.{}.limits.scope", pool.name), CONTRADICTION, message);
        }
        has_fleet_target_limit |=
            is_limited && pool.limits.scope.unwrap_or(limits.scope) == LimitScope::Fleet;
    }
    let is_fleet = limits.scope == LimitScope::Fleet;
    let queues = has_fleet_target_limit || is_fleet && limits.max_in_flight > 0;
    let has_fleet_limit = queues || is_fleet && limits.max_connections_per_ip > 0;
    if is_fleet && !has_fleet_limit {
        let message = "`scope` has no effect: it applies to `target_hard`, `max_in_flight` and `max_connections_per_ip`";
        findings.add("limits.scope", CONTRADICTION, message).help(
            "for a fleet-wide rate limit, set it there: `rate = { per_second = 100, scope = \"fleet\" }`",
        );
    }
    if queues && limits.pending_timeout.is_zero() {
        let message = "a fleet-wide concurrency limit needs a queue, in which requests wait for permits from other nodes";
        findings.add("limits.pending_timeout", CONTRADICTION, message).help("set it to at least \"100ms\"");
    }
    let has = |protocol| spec.listen.iter().any(|listen| listen.protocol == protocol);
    if has(Protocol::Udp) && limits.rate.iter().any(|rate| rate.scope == LimitScope::Fleet) {
        let message = "this app has a UDP port, whose sessions cannot wait for a fleet-wide rate limit";
        findings
            .add("limits.rate", NOT_SUPPORTED, message)
            .help("remove `scope` to limit the rate on each node");
    }
    if has_fleet_limit && has(Protocol::Udp) {
        let message =
            "this app has a UDP port, whose sessions cannot wait for a fleet-wide concurrency limit";
        findings
            .add("limits.scope", NOT_SUPPORTED, message)
            .help("split it into two apps: one for the UDP port, and one for the others");
    }
}
