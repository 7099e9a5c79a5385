//! Validates load balancing settings.

use std::time::Duration;

use super::Findings;
use crate::{
    Balance, CheckKind, HashOn, Outlier, Policy, PoolSettings, StickyCookie, Target,
    diagnostic::{CONTRADICTION, OUT_OF_RANGE, WRONG_VALUE},
    table::Table as _,
};

const MAX_COOKIE_NAME_BYTES: usize = 128;
/// Largest `Max-Age` allowed for a sticky session cookie. Browsers cap cookie lifetimes at this value (RFC 6265bis
/// §5.5).
const MAX_COOKIE_AGE: Duration = Duration::from_secs(400 * 24 * 3600);

pub(super) fn validate(balance: &Balance, findings: &mut Findings) {
    let Balance { policy, hash_on, per_datagram, .. } = balance;
    if let Policy::Custom(name) = policy
        && !is_identifier(name)
    {
        let message =
            format!("`custom:{name}` is not a valid strategy name: use letters, digits, `_` and `-`");
        findings.add("balance.policy", WRONG_VALUE, message);
    }
    self::hash_on("balance.hash_on", hash_on, findings);
    if *hash_on != HashOn::default() && !policy.is_hashing() {
        let message = format!("`{}` does not hash, so `hash_on` would do nothing", policy.name());
        findings
            .add("balance.hash_on", CONTRADICTION, message)
            .help("write `policy = \"maglev\"`, `\"ring_hash\"` or `\"rendezvous\"`");
    }
    if *per_datagram && !matches!(policy, Policy::RoundRobin | Policy::Random | Policy::Custom(_)) {
        let message = format!("`{}` can send all datagrams of a client to one target", policy.name());
        findings
            .add("balance.per_datagram", CONTRADICTION, message)
            .help("write `policy = \"round_robin\"` or `\"random\"`");
    }
    balance.check_ranges("balance", findings);
}

/// Rejects whatever would move the traffic of a failover pool without a failed check, or could not take effect there.
pub(super) fn validate_failover(pool: &PoolSettings<'_>, steps: &[u8], findings: &mut Findings) {
    let PoolSettings { balance, outlier, .. } = pool;
    if !balance.is_failover() {
        if !balance.failback {
            findings
                .add("balance.failback", CONTRADICTION, "`failback` applies only to failover")
                .help("write `policy = \"failover\"`");
        }
        return;
    }
    if pool.check.kind == CheckKind::None {
        findings
            .add(
                "check",
                CONTRADICTION,
                "without health checks, `failover` would never leave the first target",
            )
            .help("write `check = \"tcp\"`, or use `backup` targets with another policy");
    }
    let has_weight = |target: &Target| ![0, Target::default_weight()].contains(&target.weight);
    for (path, name, is_set) in [
        ("balance.slow_start", "slow_start", !balance.slow_start.is_zero()),
        ("balance.zone_aware", "zone_aware", balance.zone_aware),
        ("balance.panic_threshold", "panic_threshold", balance.effective_panic_threshold() > 0),
        ("balance.sticky_cookie", "sticky_cookie", balance.sticky_cookie.is_some()),
        ("outlier", "outlier", **outlier != Outlier::default() && outlier.consecutive_failures > 0),
        ("balance", "rollout.steps", steps.len() > 1),
        ("breaker", "breaker", pool.breaker.is_some()),
        ("balance", "weight", pool.targets.iter().any(has_weight)),
    ] {
        if is_set {
            findings
                .add(path, CONTRADICTION, format!("`{name}` does not apply to `failover`"))
                .help("remove it: only health checks and the order of the targets decide which one is used");
        }
    }
}

pub(super) fn validate_sticky_cookie(cookie: Option<&StickyCookie>, findings: &mut Findings) {
    const PATH: &str = "balance.sticky_cookie";
    let Some(StickyCookie { name, max_age, .. }) = cookie else { return };
    if !is_token(name) || name.len() > MAX_COOKIE_NAME_BYTES {
        findings.add(PATH, WRONG_VALUE, format!("`{name}` is not a valid cookie name"));
    }
    if !max_age.is_zero() && !(Duration::from_secs(1)..=MAX_COOKIE_AGE).contains(max_age) {
        findings.add(
            &format!("{PATH}.max_age"),
            OUT_OF_RANGE,
            "`max_age` must be 0, or from 1 second to 400 days",
        );
    }
}

pub(super) fn hash_on(path: &str, hash_on: &HashOn, findings: &mut Findings) {
    match hash_on {
        HashOn::ClientIp | HashOn::Path => {}
        // Both names are tokens (RFC 9110 §5.1, RFC 6265 §4.1.1).
        HashOn::Header(name) | HashOn::Cookie(name) if !is_header_name(name) => {
            findings.add(path, WRONG_VALUE, format!("`{name}` is not a valid header or cookie name"));
        }
        HashOn::Header(_) | HashOn::Cookie(_) => {}
    }
}

pub(super) fn is_identifier(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
}

/// A `*` is legal in a header name, but whoever writes one expects a wildcard.
pub(crate) fn is_header_name(text: &str) -> bool {
    is_token(text) && !text.contains('*')
}

pub(super) fn invalid_header_name(name: &str) -> String {
    let reason = if is_token(name) { ": only `remove` takes a `*`, so name each header" } else { "" };
    format!("`{name}` is not a valid header name{reason}")
}

/// Whether the text is a valid HTTP token (RFC 9110 §5.6.2).
pub(super) fn is_token(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}
