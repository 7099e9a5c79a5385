//! The secrets of the fleet that a spec refers to, as `secret:NAME`.

use std::collections::BTreeSet;

use crate::{AppSpec, Resource, Usage, resource::SECRET_PREFIX, resources};

/// The names of all secrets that a spec refers to: in place of a file, or as a value that a route sets or matches.
pub fn secrets(spec: &AppSpec) -> BTreeSet<String> {
    with_usage(spec).map(|(name, _)| name.to_owned()).collect()
}

/// The names of the secrets that a spec uses as values of headers or query parameters.
pub fn header_secrets(spec: &AppSpec) -> impl Iterator<Item = &str> {
    with_usage(spec).filter(|(_, usage)| *usage == Usage::Content).map(|(name, _)| name)
}

fn with_usage(spec: &AppSpec) -> impl Iterator<Item = (&str, Usage)> {
    resources(spec).into_iter().filter_map(|reference| {
        let Resource::Secret(name, usage) = reference.resource else { return None };
        Some((name, usage))
    })
}

/// Whether a value in an app spec consists only of a reference to a secret, `secret:NAME`.
pub(crate) fn is_reference(value: &str) -> bool {
    let is_name =
        |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    value.strip_prefix(SECRET_PREFIX).is_some_and(is_name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Format, parse};

    #[test]
    fn secrets_are_found_in_files_and_headers_but_not_in_free_text() {
        let text = r#"
            [[app]]
            name = "web"
            listen = ["https:443"]
            targets = ["a:1"]
            labels = { note = "secret:label" }
            tls = { certificate = "secret:certificate" }
            access = { basic = { file = "secret:users" } }
            response_headers = { set = { a = "secret:h1" }, add = { b = "secret:h2" } }
            [[app.route]]
            name = "one"
            match = { headers = { labels = "secret:h3" }, query = { key = "secret:h4" } }
            request_headers = { set = { body = "secret:h5" }, add = { description = "secret:h6" } }
            response_headers = { set = { a = "secret:h7" }, add = { b = "secret:h8" } }
            [[app.route]]
            name = "two"
            respond = { status = 200, headers = { a = "secret:h9" }, body = "secret:text" }"#;
        let spec = parse(text, Format::Toml).unwrap().remove(0);
        let names = Vec::from_iter(secrets(&spec)).join(" ");
        assert_eq!(names, "certificate h1 h2 h3 h4 h5 h6 h7 h8 h9 users");
        assert_eq!(header_secrets(&spec).count(), 9);
    }
}
