//! Validates a CORS policy.

use super::{Findings, address::is_authority, balance::is_token};
use crate::{
    Cors,
    diagnostic::{CONTRADICTION, MISSING, WRONG_VALUE},
    table::Table as _,
};

/// Maximum number of entries in each list of a CORS policy, such as the allowed origins. Requests are compared with all
/// entries.
const MAX_ENTRIES: usize = 100;

pub(super) fn validate(cors: &Cors, findings: &mut Findings) {
    let Cors { origins, methods, headers, expose, credentials, .. } = cors;
    cors.check_ranges("cors", findings);
    if origins.is_empty() {
        findings
            .add("cors", MISSING, "`origins` is required")
            .help("add `origins = [\"https://app.example\"]`, or `[\"*\"]` for a public API");
    }
    findings.check_range("cors.origins", origins.len(), 0..=MAX_ENTRIES);
    for (index, origin) in origins.iter().enumerate() {
        let path = format!("cors.origins[{index}]");
        if origin == "*" && *credentials {
            findings
                .add(&path, CONTRADICTION, "`*` with `credentials` would let every website act as the user")
                .help("list the origins instead");
        } else if origin != "*" && !is_origin(origin) {
            findings
                .add(&path, WRONG_VALUE, format!("`{origin}` is not an origin"))
                .help("write a scheme and a host, without a path: \"https://app.example\" or \"https://*.example.com\"");
        }
    }
    for (field, names) in [("methods", methods), ("headers", headers), ("expose", expose)] {
        findings.check_range(&format!("cors.{field}"), names.len(), 0..=MAX_ENTRIES);
        for (index, name) in names.iter().enumerate() {
            let path = format!("cors.{field}[{index}]");
            if !is_token(name) {
                findings.add(&path, WRONG_VALUE, format!("`{name}` is not a valid method or header name"));
            } else if name != "*" && name.contains('*') {
                findings
                    .add(
                        &path,
                        WRONG_VALUE,
                        format!("`{name}` matches nothing: browsers take `*` only by itself"),
                    )
                    .help("write \"*\", or list each name");
            } else if name == "*" && *credentials && field == "expose" {
                findings
                    .add(&path, CONTRADICTION, "browsers ignore `*` here with `credentials`")
                    .help("list the headers");
            }
        }
    }
}

/// Whether the text is a CORS origin of the form `scheme://host[:port]`, where the host may start with `*.`.
fn is_origin(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, authority)| {
        !scheme.is_empty()
            && scheme
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"+-.".contains(&byte))
            && is_authority(authority.strip_prefix("*.").unwrap_or(authority))
    })
}
