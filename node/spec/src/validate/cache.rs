//! Validates the HTTP cache settings of an app and its routes.

use crate::{
    AppSpec, Cache, CacheKey, Override, StatusLifetime,
    diagnostic::{CONTRADICTION, MISSING, OUT_OF_RANGE, WRONG_VALUE},
    table::Table as _,
    template::{self, Part},
    validate::{
        Findings, balance::is_header_name, check::validate_statuses, route::validate_parameter_patterns,
    },
};

/// Upper bound for the cache setting `max_object_size`, in bytes. Caching a body copies it once, which delays the other
/// requests on that worker thread.
const OBJECT_BYTES_MAX: u64 = 256 << 20;
const MAX_ITEMS: usize = 20;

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

fn validate_key(key: &CacheKey, findings: &mut Findings) {
    let CacheKey { keep_query, drop_query, headers, cookies, template: _ } = key;
    let template = key.template();
    if keep_query.is_some() && !drop_query.is_empty() {
        findings.add(
            "cache.key.drop_query",
            CONTRADICTION,
            "`keep_query` and `drop_query` are mutually exclusive",
        );
    }
    validate_parameter_patterns("cache.key.keep_query", keep_query.as_deref().unwrap_or_default(), findings);
    validate_parameter_patterns("cache.key.drop_query", drop_query, findings);
    for (field, names) in [("headers", headers), ("cookies", cookies)] {
        let names = names.as_deref().unwrap_or_default();
        findings.check_range(&format!("cache.key.{field}"), names.len(), 0..=MAX_ITEMS);
        for (index, name) in names.iter().enumerate().filter(|(_, name)| !is_header_name(name)) {
            findings.add(
                &format!("cache.key.{field}[{index}]"),
                WRONG_VALUE,
                format!("`{name}` is not a valid name"),
            );
        }
    }
    findings.check_range("cache.key.template", template.len(), 0..=1024);
    if template::parse(template, None)
        .iter()
        .any(|part| matches!(part, Part::Text(text) if text.contains('{')))
    {
        findings
            .add(
                "cache.key.template",
                WRONG_VALUE,
                "it has braces that are no placeholder, which would not count",
            )
            .help("write placeholders such as `{header.x-tenant}`, in lower case and without wildcards");
    }
    if template.contains("{request_id}") {
        findings.add(
            "cache.key.template",
            CONTRADICTION,
            "with `{request_id}`, no two requests would share a response",
        );
    }
}

pub(super) fn validate_table(cache: &Cache, findings: &mut Findings) {
    validate_key(&cache.key, findings);
    findings.check_range("cache.lifetime", cache.lifetime.len(), 0..=MAX_ITEMS);
    for (index, lifetime) in cache.lifetime.iter().enumerate() {
        let path = format!("cache.lifetime[{index}]");
        lifetime.check_ranges(&path, findings);
        if lifetime.status.is_empty() {
            findings.add(&format!("{path}.status"), MISSING, "the lifetime has no status codes");
        }
        let is_never_stored = |(from, to): &&(u16, u16)| from == to && StatusLifetime::is_never_stored(*from);
        if let Some((status, _)) =
            lifetime.status.iter().find(is_never_stored).filter(|_| !lifetime.ttl.is_zero())
        {
            findings
                .add(&format!("{path}.status"), WRONG_VALUE, format!("a {status} is never stored"))
                .help("remove it");
        }
        validate_statuses(&format!("{path}.status"), &lifetime.status, findings);
    }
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
