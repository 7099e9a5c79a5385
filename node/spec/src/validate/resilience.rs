//! Validates concurrency and rate limits, outlier detection and retries.

use super::{
    Findings,
    balance::{invalid_header_name, is_header_name},
};
use crate::{
    Outlier, Rate, RateKey, Retry, RetryOn, Timeouts,
    diagnostic::{CONTRADICTION, OUT_OF_RANGE, WRONG_VALUE},
    table::Table as _,
    units::format_duration,
};

pub(super) fn concurrency_limits(soft: u32, hard: u32, findings: &mut Findings) {
    if hard != 0 && soft > hard {
        let message = format!("`target_soft` ({soft}) must not be more than `target_hard` ({hard})");
        findings.add("limits.target_soft", CONTRADICTION, message);
    }
}

fn rate_limit(path: &str, rate: &Rate, findings: &mut Findings) {
    let Rate { key, ban_for, .. } = rate;
    rate.check_ranges(path, findings);
    if !ban_for.is_zero() && *key != RateKey::ClientIp {
        let message = "`ban_for` bans a client address, so it needs `key = \"client_ip\"`";
        findings.add(&format!("{path}.ban_for"), CONTRADICTION, message);
    }
    if let RateKey::Header(name) = key
        && !is_header_name(name)
    {
        let message = invalid_header_name(name);
        findings.add(&format!("{path}.key"), WRONG_VALUE, message);
    }
}

pub(super) fn outlier(outlier: &Outlier, findings: &mut Findings) {
    outlier.check_ranges("outlier", findings);
    super::check::validate_statuses("outlier.status", &outlier.status, findings);
    if let Some(index) = outlier.status.iter().position(|(from, _)| (100..400).contains(from)) {
        let message = "a status code that counts as a failure must be from 400 to 599";
        findings.add(&format!("outlier.status[{index}]"), OUT_OF_RANGE, message);
    }
}

pub(super) fn retry(retry: &Retry, timeouts: &Timeouts, findings: &mut Findings) {
    let Retry { on, per_try_timeout, backoff, hedge, .. } = retry;
    hedge.iter().for_each(|hedge| hedge.check_ranges("retry.hedge", findings));
    retry.check_ranges("retry", findings);
    for (index, on) in on.iter().enumerate() {
        if let RetryOn::Status(status) = on
            && !(400..=599).contains(status)
        {
            let message = format!("a status code to retry on must be from 400 to 599, not {status}");
            findings.add(&format!("retry.on[{index}]"), OUT_OF_RANGE, message);
        }
    }
    if !timeouts.request.is_zero() && *per_try_timeout > timeouts.request {
        let message = format!(
            "`per_try_timeout` ({}) is longer than `timeouts.request` ({}), which ends the request first",
            format_duration(*per_try_timeout),
            format_duration(timeouts.request),
        );
        findings.add("retry.per_try_timeout", CONTRADICTION, message);
    }
    backoff.check_ranges("retry.backoff", findings);
    if backoff.base > backoff.max {
        let (base, max) = (format_duration(backoff.base), format_duration(backoff.max));
        let message = format!("`base` ({base}) is longer than `max` ({max})");
        findings.add("retry.backoff", CONTRADICTION, message);
    }
}

/// Validates the rate limit settings of an app or a route.
pub(super) fn rate_limits(rates: &[Rate], findings: &mut Findings) {
    /// Maximum number of rate limits that an app or a route may have. Every request is counted against all of them.
    const MAX_RATE_LIMITS: usize = 8;
    findings.check_range("limits.rate", rates.len(), 0..=MAX_RATE_LIMITS);
    for (index, rate) in rates.iter().enumerate() {
        let path = if rates.len() == 1 { "limits.rate".to_owned() } else { format!("limits.rate[{index}]") };
        rate_limit(&path, rate, findings);
    }
}
