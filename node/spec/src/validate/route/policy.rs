//! Validates the app settings that a route overrides, with the checks for the app's own tables.

use crate::{
    AppSpec, Override, Route, RouteTimeouts, Timeouts,
    diagnostic::{CONTRADICTION, UNKNOWN_NAME},
    validate::{Findings, cors, resilience, validate_buffer_size, validate_compression, validate_timeouts},
};

/// Largest number of rate limits on one route. Every request is counted against each.
const MAX_RATE_LIMITS: usize = 8;

pub(super) fn validate(path: &str, route: &Route, spec: &AppSpec, findings: &mut Findings) {
    let Route { timeout, limits, timeouts, retry, cors, compression, filter, .. } = route;
    if timeout.is_some() && timeouts.request.is_some() {
        let message = "`timeout` and `timeouts.request` are the same setting";
        findings.add(&format!("{path}.timeout"), CONTRADICTION, message).help("remove `timeout`");
    }
    findings.nested(&format!("{path}."), |findings| {
        let is_overridden = limits.buffer_requests.is_some() || limits.max_body_size.is_some();
        if is_overridden && limits.buffer_requests.unwrap_or(spec.limits.buffer_requests) {
            validate_buffer_size(limits.max_body_size.unwrap_or(spec.limits.max_body_size), findings);
        }
        for name in
            filter.iter().flatten().filter(|name| spec.filter.iter().all(|known| known.name != **name))
        {
            findings
                .add("filter", UNKNOWN_NAME, format!("the app has no filter `{name}`"))
                .help("a route lists filters by the `name` of their `[[app.filter]]`");
        }
        findings.check_range("limits.rate", limits.rate.len(), 0..=MAX_RATE_LIMITS);
        for (index, rate) in limits.rate.iter().enumerate() {
            let path = if limits.rate.len() == 1 {
                "limits.rate".to_owned()
            } else {
                format!("limits.rate[{index}]")
            };
            resilience::rate_limit(&path, rate, findings);
        }
        let effective = RouteTimeouts { request: timeout.or(timeouts.request), ..timeouts.clone() }
            .resolve(&spec.timeouts);
        if *timeouts != RouteTimeouts::default() {
            // An inherited `response_header` that is longer than the route's `request` is not a mistake.
            let response_header = timeouts.response_header.unwrap_or(Timeouts::default().response_header);
            validate_timeouts(&Timeouts { response_header, ..effective.clone() }, findings);
        }
        if let Some(retry) = retry {
            resilience::retry(retry, &effective, findings);
        }
        if let Override::Set(cors) = cors {
            cors::validate(cors, findings);
        }
        if let Override::Set(compression) = compression {
            validate_compression(compression, findings);
        }
    });
}
