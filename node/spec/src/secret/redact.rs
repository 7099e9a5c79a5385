//! Redacts possible credentials from an app spec before it is shared with third parties.

use std::collections::BTreeSet;

use serde_json::Value;

use super::references::is_reference;

const REDACTED: &str = "***";
/// Names of the spec fields to redact because their values may be credentials. These values are sent to other programs
/// or are compared with what other programs send, as header values are. Everything nested in such a field is redacted,
/// except lists of header names.
const OPAQUE: [&str; 15] = [
    "headers",
    "request_headers",
    "response_headers",
    "response_rule",
    "query",
    "params",
    "expr",
    "config",
    "vm_config",
    "send",
    "body",
    "command",
    "users",
    "password",
    "steps",
];

/// Redacts possible credentials from an app spec in its canonical JSON form. The removed values are added to the set
/// `removed`, because other messages may quote them. Names of headers and references to secrets are kept.
pub fn redact(spec: &mut Value, removed: &mut BTreeSet<String>) {
    match spec {
        Value::Array(items) => items.iter_mut().for_each(|item| redact(item, removed)),
        Value::Object(fields) => {
            for (name, field) in fields {
                match (name.as_str(), &mut *field) {
                    // `log.headers` lists only header names.
                    ("headers", Value::Array(_)) => {}
                    // The keys of `pool` are names that users chose.
                    ("pool", Value::Object(pools)) => {
                        pools.values_mut().for_each(|pool| redact(pool, removed))
                    }
                    ("request_headers" | "response_headers", Value::Object(edits)) => {
                        let values =
                            edits.iter_mut().filter(|(kind, _)| !matches!(kind.as_str(), "remove" | "hsts"));
                        values.for_each(|(_, values)| redact_all(values, removed));
                    }
                    (name, _) if OPAQUE.contains(&name) => redact_all(field, removed),
                    (_, _) => redact(field, removed),
                }
            }
        }
        Value::String(text) => redact_url(text, removed),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn redact_all(value: &mut Value, removed: &mut BTreeSet<String>) {
    match value {
        Value::String(text) if text.is_empty() || is_reference(text) => {}
        Value::String(text) => drop(removed.insert(std::mem::replace(text, REDACTED.to_owned()))),
        Value::Array(items) => items.iter_mut().for_each(|item| redact_all(item, removed)),
        Value::Object(fields) => fields.values_mut().for_each(|field| redact_all(field, removed)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Redacts the user information and the query of a URL or a path.
fn redact_url(text: &mut String, removed: &mut BTreeSet<String>) {
    let authority = text.find("://").map(|scheme_end| scheme_end + 3);
    if let Some(mark) = text.find('?').filter(|_| authority.is_some() || text.starts_with('/')) {
        removed.insert(text.split_off(mark + 1));
        text.push_str(REDACTED);
    }
    if let Some(start) = authority.filter(|start| *start <= text.len())
        && let Some(length) = text[start..].rfind('@')
    {
        removed.insert(text[start..start + length].to_owned());
        text.replace_range(start..start + length, REDACTED);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Format, parse};

    #[test]
    fn values_are_removed_and_names_are_kept() {
        let text = r#"
            [[app]]
            name = "web"
            listen = ["http:80"]
            targets = ["a:1"]
            pool = { body = { targets = ["kept:1"] } }
            log = { headers = ["x-logged"] }
            check = { type = "http", path = "/health?MARK" }
            access = { jwt = { jwks = "https://ann:MARK@id.example/keys?k=MARK", any_audience = true } }
            response_headers = { set = { a = "MARK1" }, add = { remove = "MARK2" }, remove = ["x-removed"] }
            [[app.route]]
            name = "one"
            pool = "body"
            request_headers = { set = { x-set = "MARK3", b = "secret:api" }, add = { c = "MARK4" } }
            [app.route.match]
            headers = { x-matched = "MARK5", b = { regex = "^MARK6$" } }
            query = { key = "MARK7" }
            expr = "request.headers['a'] == 'MARK8'"
            [[app.route]]
            name = "two"
            respond = { status = 200, headers = { a = "MARK9" }, body = "MARK" }"#;
        let spec = parse(text, Format::Toml).unwrap().remove(0);
        let mut spec: Value = serde_json::from_slice(&spec.to_json()).unwrap();
        spec["filter"] = json!([{ "name": "f", "config": "MARK", "vm_config": "MARK" }]);
        spec["probe"] = json!([{ "send": "AUTH MARK", "command": ["check", "--password=MARK"] }]);
        spec["pool"]["body"]["check"] = json!({ "password": "MARK", "steps": [{ "send_hex": "MARK" }] });
        let mut removed = BTreeSet::new();
        redact(&mut spec, &mut removed);
        let redacted = spec.to_string();
        assert!(!redacted.contains("MARK"), "{redacted}");
        for kept in ["kept:1", "x-logged", "x-removed", "x-set", "x-matched", "secret:api", "id.example/keys"]
        {
            assert!(redacted.contains(kept), "{kept}: {redacted}");
        }
        assert!(removed.contains("MARK3") && removed.contains("ann:MARK"), "{removed:?}");
    }
}
