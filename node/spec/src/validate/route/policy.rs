//! Validates a route's overrides of app-level settings, such as timeouts, with the same checks that apply to the
//! app-level settings.

use crate::{
    AppSpec, Override, Route, RouteTimeouts, Timeouts,
    diagnostic::{CONTRADICTION, UNKNOWN_NAME},
    validate::{
        Findings, cache, cors, resilience, validate_buffer_size, validate_compression, validate_timeouts,
    },
};

pub(super) fn validate(path: &str, route: &Route, spec: &AppSpec, findings: &mut Findings) {
    let Route { timeout, limits, timeouts, retry, cors, cache, compression, filter, .. } = route;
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
        resilience::rate_limits(&limits.rate, findings);
        let effective = RouteTimeouts { request: timeout.or(timeouts.request), ..timeouts.clone() }
            .resolve(&spec.timeouts);
        if *timeouts != RouteTimeouts::default() {
            // An inherited `response_header` that is longer than the route's `request` is not a mistake.
            let response_header = timeouts.response_header;
            validate_timeouts(&Timeouts { response_header, ..effective.clone() }, findings);
        }
        if let Some(retry) = retry {
            resilience::retry(retry, &effective, findings);
        }
        if let Override::Set(cors) = cors {
            cors::validate(cors, findings);
        }
        if let Override::Set(cache) = cache {
            cache::validate_table(cache, findings);
        }
        if route.share_cache && cache.resolve(spec.cache.as_ref()).is_none() {
            findings
                .add("share_cache", CONTRADICTION, "`share_cache` needs a cache, but this route has none")
                .help("add `cache = {}` to the route or the app");
        }
        route.error_page.iter().for_each(|pages| crate::validate::error_page::validate(pages, findings));
        if let Override::Set(compression) = compression {
            validate_compression(compression, findings);
        }
    });
}
