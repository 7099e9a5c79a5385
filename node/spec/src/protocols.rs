//! Finds the fields that no port of an app uses. Listeners and routes are checked elsewhere, each against its own port.

use serde_json::Value;

use crate::{
    AppSpec, Pool, Protocol,
    table::{Field, Protocols, Table as _},
};

/// A field that is set, but applies to no port of its app.
pub(crate) struct UnusedSetting {
    pub(crate) path: String,
    pub(crate) message: String,
    pub(crate) help: &'static str,
}

impl UnusedSetting {
    fn new(path: String, field: &Field, protocols: Protocols) -> Self {
        let (protocols, help) = match protocols {
            Protocols::Http => ("HTTP", "listen on \"http:PORT\" if the clients speak HTTP, or remove it"),
            Protocols::Tcp => ("TCP", "remove it"),
            Protocols::Udp => ("UDP", "remove it"),
            Protocols::HttpOrTcp | Protocols::All => ("HTTP or TCP", "remove it"),
        };
        let message = format!("`{path}` applies only to {protocols}, but this app has no {protocols} port");
        Self { path, message, help: field.instead.unwrap_or(help) }
    }
}

/// Whether the app has a port with one of the protocols. An app without ports has its own error, and counts as having all.
pub(crate) fn has(spec: &AppSpec, protocols: &[Protocol]) -> bool {
    spec.listen.is_empty() || spec.listen.iter().any(|listen| protocols.contains(&listen.protocol))
}

pub(crate) fn unused_settings(spec: &AppSpec) -> Vec<UnusedSetting> {
    // The canonical form has only the fields that differ from their defaults.
    let canonical = serde_json::to_value(spec).unwrap_or_default();
    let mut unused = Vec::new();
    collect(spec, "", AppSpec::FIELDS, &canonical, &mut unused);
    for (name, pool) in canonical["pool"].as_object().into_iter().flatten() {
        collect(spec, &format!("pool.{name}."), Pool::FIELDS, pool, &mut unused);
    }
    unused
}

/// `table` is the path of `value`, with a final dot.
fn collect(spec: &AppSpec, table: &str, fields: &[Field], value: &Value, unused: &mut Vec<UnusedSetting>) {
    value.as_array().into_iter().flatten().for_each(|item| collect(spec, table, fields, item, unused));
    for (key, value) in value.as_object().into_iter().flatten() {
        let Some(field) = fields.iter().find(|field| field.key == key && key != "pool") else { continue };
        match field.protocols {
            Some(protocols) if has(spec, protocols.list()) => {}
            Some(protocols) => unused.push(UnusedSetting::new(format!("{table}{key}"), field, protocols)),
            None => collect(spec, &format!("{table}{key}."), field.fields, value, unused),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Format, parse};

    #[test]
    fn every_field_declares_its_protocols() {
        fn check(fields: &[Field]) {
            for field in fields.iter().filter(|field| field.protocols.is_none()) {
                assert!(!field.fields.is_empty(), "`{}` needs `on` or `only_on`", field.key);
                check(field.fields);
            }
        }
        check(AppSpec::FIELDS);
    }

    #[test]
    fn a_field_that_no_port_uses_is_reported() {
        for (listen, more, expected) in [
            ("8080", "compression = {}", Some("`compression` applies only to HTTP")),
            (
                "8080",
                "pool.b = { targets = ['b:1'], upstream.max_idle = 1 }",
                Some("`pool.b.upstream.max_idle`"),
            ),
            (
                "8080",
                "limits.rate = [{ per_second = 1 }, { per_second = 9, per = '1m', headers = true }]",
                Some("rate.headers`"),
            ),
            ("'http:80'", "timeouts.tcp_idle = '1s'", Some("has no TCP port")),
            ("'udp:53'", "limits.max_pending = 1", Some("has no HTTP or TCP port")),
            ("8080, 'http:80'", "compression = {}\ntimeouts.tcp_idle = '1s'", None),
            ("8080, 'http:80'", "limits.max_body_size = '1KiB'", Some("`tcp:8080` would reach")),
            (
                "8080, 'http:80'",
                "route = [{ match.path = '/a', respond.status = 403 }]",
                Some("`tcp:8080` would reach"),
            ),
            ("8080", "limits.rate.per_second = 2", None),
            ("8080", "limits.max_body_size = '1KiB'", Some("`limits.max_body_size` applies only to HTTP")),
            ("8080", "limits.max_in_flight = 1", Some("`limits.max_in_flight` applies only to HTTP")),
            ("8080", "limits.rate = { per_second = 2, key = 'header:a' }", Some("no HTTP port")),
            ("'udp:53'", "limits.rate = { per_second = 2, scope = 'fleet' }", Some("cannot wait")),
            ("'udp:53'", "upstream.protocol = 'http2'", Some("applies only to HTTP")),
            ("'udp:53'", "hosts = ['a.example']", Some("no host name")),
            ("{ port = 0, client_ip_header = 'proxy_protocol' }", "", Some("accepts no PROXY header")),
        ] {
            let text = format!("[[app]]\nname = 'web'\nlisten = [{listen}]\ntargets = ['a:1']\n{more}");
            match (parse(&text, Format::Toml), expected) {
                (Ok(_), None) => {}
                (Err(errors), Some(part)) if errors.len() == 1 && errors[0].message.contains(part) => {}
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }
}
