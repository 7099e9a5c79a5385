//! Validates concurrency and rate limits, outlier detection, the circuit breaker and retries.

use std::time::Duration;

use super::{
    Findings, MAX_DURATION, MIN_DURATION,
    balance::{invalid_header_name, is_header_name},
};
use crate::{
    Breaker, Hedge, Outlier, Rate, RateKey, Retry, RetryOn, Timeouts,
    diagnostic::{CONTRADICTION, OUT_OF_RANGE, WRONG_VALUE},
    units::format_duration,
};

/// Maximum number of attempts per request that a retry policy may allow. More would only delay the failure.
const MAX_ATTEMPTS: u32 = 10;
/// Maximum number of hedged requests that an app spec may configure per client request. More would overload targets
/// that are already slow.
const MAX_HEDGES: u32 = 3;
/// Maximum backoff between retries of a request. Clients would time out during a longer one.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Minimum window over which a circuit breaker counts errors: ten buckets of at least ten milliseconds.
const MIN_WINDOW: Duration = Duration::from_millis(100);
const MAX_WINDOW: Duration = Duration::from_secs(3600);

/// Longest time that a request may be queued for free capacity. Clients would give up during a longer wait.
const MAX_PENDING_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum configurable rate limit, in requests per second: one per microsecond.
const MAX_RATE: u32 = 1_000_000;
/// Largest number of rate limit keys to track. Each takes 16 bytes, and up to 56 with `scope = "fleet"`.
const MAX_RATE_KEYS: u32 = 10_000_000;

pub(super) fn concurrency_limits(pending_timeout: Duration, soft: u32, hard: u32, findings: &mut Findings) {
    findings.check_duration_or_off("limits.pending_timeout", pending_timeout, MAX_PENDING_TIMEOUT);
    if hard != 0 && soft > hard {
        let message = format!("`target_soft` ({soft}) must not be more than `target_hard` ({hard})");
        findings.add("limits.target_soft", CONTRADICTION, message);
    }
}

fn rate_limit(path: &str, rate: &Rate, findings: &mut Findings) {
    let Rate { key, per_second, per, burst, max_keys, scope: _, headers: _, dry_run: _, ban_for } = rate;
    findings.check_duration_or_off(&format!("{path}.ban_for"), *ban_for, MAX_DURATION);
    if !ban_for.is_zero() && *key != RateKey::ClientIp {
        let message = "`ban_for` bans a client address, so it needs `key = \"client_ip\"`";
        findings.add(&format!("{path}.ban_for"), CONTRADICTION, message);
    }
    findings.check_range(&format!("{path}.per_second"), *per_second, 1..=MAX_RATE);
    findings.check_duration(&format!("{path}.per"), *per, Duration::from_secs(1)..=MAX_WINDOW);
    findings.check_range(&format!("{path}.burst"), *burst, 0..=MAX_RATE);
    findings.check_range(&format!("{path}.max_keys"), *max_keys, 1..=MAX_RATE_KEYS);
    if let RateKey::Header(name) = key
        && !is_header_name(name)
    {
        let message = invalid_header_name(name);
        findings.add(&format!("{path}.key"), WRONG_VALUE, message);
    }
}

pub(super) fn outlier(outlier: &Outlier, findings: &mut Findings) {
    let Outlier { consecutive_failures: _, ejection, max_ejected } = outlier;
    findings.check_duration("outlier.ejection", *ejection, MIN_DURATION..=MAX_DURATION);
    findings.check_range("outlier.max_ejected", *max_ejected, 0..=100);
}

pub(super) fn breaker(breaker: Option<&Breaker>, findings: &mut Findings) {
    let Some(Breaker { error_percent, window, min_requests: _, open_for }) = breaker else { return };
    findings.check_range("breaker.error_percent", *error_percent, 1..=100);
    findings.check_duration("breaker.window", *window, MIN_WINDOW..=MAX_WINDOW);
    findings.check_duration("breaker.open_for", *open_for, MIN_DURATION..=MAX_WINDOW);
}

pub(super) fn retry(retry: &Retry, timeouts: &Timeouts, findings: &mut Findings) {
    let Retry { attempts, on, per_try_timeout, backoff, budget, methods: _, hedge } = retry;
    if let Some(Hedge { after, max }) = hedge {
        findings.check_duration("retry.hedge.after", *after, MIN_DURATION..=MAX_DURATION);
        findings.check_range("retry.hedge.max", *max, 1..=MAX_HEDGES);
    }
    findings.check_range("retry.attempts", *attempts, 1..=MAX_ATTEMPTS);
    for (index, on) in on.iter().enumerate() {
        if let RetryOn::Status(status) = on
            && !(400..=599).contains(status)
        {
            let message = format!("a status code to retry on must be from 400 to 599, not {status}");
            findings.add(&format!("retry.on[{index}]"), OUT_OF_RANGE, message);
        }
    }
    findings.check_duration_or_off("retry.per_try_timeout", *per_try_timeout, MAX_DURATION);
    if !timeouts.request.is_zero() && *per_try_timeout > timeouts.request {
        let message = format!(
            "`per_try_timeout` ({}) is longer than `timeouts.request` ({}), which ends the request first",
            format_duration(*per_try_timeout),
            format_duration(timeouts.request),
        );
        findings.add("retry.per_try_timeout", CONTRADICTION, message);
    }
    findings.check_duration_or_off("retry.backoff.base", backoff.base, MAX_BACKOFF);
    findings.check_duration_or_off("retry.backoff.max", backoff.max, MAX_BACKOFF);
    if backoff.base > backoff.max {
        let (base, max) = (format_duration(backoff.base), format_duration(backoff.max));
        let message = format!("`base` ({base}) is longer than `max` ({max})");
        findings.add("retry.backoff", CONTRADICTION, message);
    }
    findings.check_range("retry.budget", *budget, 0..=100);
}

/// Validates the rate limit settings of an app or a route.
pub(super) fn rate_limits(rates: &[&Rate], findings: &mut Findings) {
    /// Maximum number of rate limits that an app or a route may have. Every request is counted against all of them.
    const MAX_RATE_LIMITS: usize = 8;
    findings.check_range("limits.rate", rates.len(), 0..=MAX_RATE_LIMITS);
    for (index, rate) in rates.iter().enumerate() {
        let path = if rates.len() == 1 { "limits.rate".to_owned() } else { format!("limits.rate[{index}]") };
        rate_limit(&path, rate, findings);
    }
}
