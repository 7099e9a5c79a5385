//! Validates the HTTP cache settings of an app and its routes.

use crate::{
    AppSpec, Cache, Override,
    diagnostic::{MISSING, OUT_OF_RANGE},
    validate::Findings,
};

/// Upper bound for the cache setting `max_object_size`, in bytes. Caching a body copies it once, which delays the other
/// requests on that worker thread.
const OBJECT_BYTES_MAX: u64 = 256 << 20;

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    if let Some(cache) = &spec.cache {
        validate_table(cache, findings);
    }
    let has_cache =
        spec.cache.is_some() || spec.route.iter().any(|route| matches!(route.cache, Override::Set(_)));
    if !has_cache && spec.log.iter().flat_map(|log| &log.fields).any(|field| field.name() == "cache") {
        findings
            .add("log.fields", MISSING, "the field `cache` needs a cache, but this app has none")
            .help("add `[app.cache]`, or remove the field");
    }
}

pub(super) fn validate_table(cache: &Cache, findings: &mut Findings) {
    let Cache { max_object_size, lock_timeout, .. } = cache;
    if lock_timeout.is_zero() {
        findings.add("cache.lock_timeout", OUT_OF_RANGE, "must be greater than 0s");
    }
    if !(1..=OBJECT_BYTES_MAX).contains(max_object_size) {
        findings
            .add("cache.max_object_size", OUT_OF_RANGE, "must be from 1B to 256MiB")
            .help("larger responses are forwarded without being stored");
    }
}
