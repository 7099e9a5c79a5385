//! The protocols that each field of a spec applies to, and the fields that no port of an app uses. Performs no I/O.

use serde_json::Value;

use crate::{
    AppSpec,
    Protocol::{self, Http, Tcp, Udp},
};

/// Fields with the same protocols. A table stands for all its fields, and the fields of `[app]` for those of a pool.
struct Group {
    protocols: &'static [Protocol],
    /// Whether setting one on other protocols is an error rather than a warning, as it is for every guard.
    is_error: bool,
    /// What to do instead; empty = change the port, or remove the field.
    help: &'static str,
    fields: &'static str,
}

/// Listeners and routes are checked one by one, each against its own port.
const GROUPS: [Group; 9] = [
    Group::warning(
        &[Http, Tcp, Udp],
        "name description labels listen hosts tls redirect_https targets route resolve check probe outlier breaker access \
         metrics placement rollout balance.policy balance.slow_start balance.zone_aware balance.panic_threshold \
         limits.scope limits.max_connections limits.max_connections_per_ip limits.target_soft limits.target_hard \
         limits.rate.key limits.rate.per_second limits.rate.per limits.rate.burst limits.rate.max_keys limits.rate.scope \
         limits.rate.dry_run limits.rate.ban_for upstream.send_proxy upstream.tls log.format log.output log.fields \
         log.sample filter",
    ),
    Group::warning(
        &[Http],
        "cancel_on_half_close response_headers compression retry balance.hash_on \
         timeouts.request_header timeouts.request_body \
         timeouts.response_header timeouts.request timeouts.idle timeouts.stream_idle timeouts.tunnel \
         limits.max_header_size limits.max_request_line limits.max_header_fields limits.max_requests_per_connection \
         limits.rate.headers upstream.max_idle upstream.idle_timeout upstream.protocol log.headers log.query",
    ),
    Group::warning(
        &[Http, Tcp],
        "timeouts.connect timeouts.tls_handshake limits.max_pending limits.pending_timeout upstream.tcp_keepalive",
    ),
    Group::warning(&[Tcp], "timeouts.tcp_idle"),
    Group::warning(&[Udp], "timeouts.udp_idle balance.per_datagram"),
    Group::error(
        "",
        "raw_paths layers request_headers cors cache error_page trace limits.buffer_requests upstream.host upstream.warm",
    ),
    Group::error(
        "a TCP or UDP port cannot enforce it: listen on \"http:PORT\", or remove it",
        "limits.max_body_size",
    ),
    Group::error(
        "write `limits.max_connections` to limit the sessions of a TCP or UDP port",
        "limits.max_in_flight",
    ),
    Group::error(
        "write `balance = \"maglev\"` to keep a client address on one target",
        "balance.sticky_cookie",
    ),
];

/// A field that is set, but applies to no port of its app.
pub(crate) struct UnusedSetting {
    pub(crate) path: String,
    pub(crate) is_error: bool,
    pub(crate) message: String,
    pub(crate) help: &'static str,
}

impl Group {
    const fn warning(protocols: &'static [Protocol], fields: &'static str) -> Self {
        Self { protocols, is_error: false, help: "", fields }
    }

    const fn error(help: &'static str, fields: &'static str) -> Self {
        Self { protocols: &[Http], is_error: true, help, fields }
    }

    fn of(field: &str) -> Option<&'static Self> {
        GROUPS.iter().find(|group| group.fields.split_whitespace().any(|known| known == field))
    }

    fn unused(&self, path: String) -> UnusedSetting {
        let (protocols, help) = match self.protocols {
            [Http] => ("HTTP", "listen on \"http:PORT\" if the clients speak HTTP, or remove it"),
            [Tcp] => ("TCP", "remove it"),
            [Udp] => ("UDP", "remove it"),
            _ => ("HTTP or TCP", "remove it"),
        };
        let message = format!("`{path}` applies only to {protocols}, but this app has no {protocols} port");
        UnusedSetting {
            path,
            is_error: self.is_error,
            message,
            help: if self.help.is_empty() { help } else { self.help },
        }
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
    collect(spec, "", "", &canonical, &mut unused);
    for (name, pool) in canonical["pool"].as_object().into_iter().flatten() {
        collect(spec, &format!("pool.{name}."), "", pool, &mut unused);
    }
    unused
}

/// `table` is the path of `value` within the app or pool, with a final dot.
fn collect(spec: &AppSpec, pool: &str, table: &str, value: &Value, unused: &mut Vec<UnusedSetting>) {
    value.as_array().into_iter().flatten().for_each(|item| collect(spec, pool, table, item, unused));
    for (key, value) in value.as_object().into_iter().flatten().filter(|(key, _)| *key != "pool") {
        let field = format!("{table}{key}");
        match Group::of(&field) {
            Some(group) if has(spec, group.protocols) => {}
            Some(group) => unused.push(group.unused(format!("{pool}{field}"))),
            None => collect(spec, pool, &format!("{field}."), value, unused),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Format, REFERENCE, parse, warnings};

    #[test]
    fn every_field_declares_its_protocols() {
        let mut table = String::new();
        for line in REFERENCE.lines().map(|line| line.strip_prefix('#').unwrap_or(line)) {
            if line.starts_with('[') {
                table = line.trim_start_matches('[').split(']').next().unwrap().replace(".pool.canary", "");
            } else if line.starts_with(char::is_lowercase) && table.starts_with("app") {
                let path = format!("{table}.{}.", line.split(' ').next().unwrap());
                let path = &path["app.".len()..];
                assert!(path.match_indices('.').any(|(end, _)| Group::of(&path[..end]).is_some()), "{path}");
            }
        }
    }

    #[test]
    fn a_field_that_no_port_uses_is_reported() {
        for (listen, more, expected) in [
            ("8080", "compression = {}", Ok(Some("`compression` applies only to HTTP"))),
            (
                "8080",
                "pool.b = { targets = ['b:1'], upstream.max_idle = 1 }",
                Ok(Some("`pool.b.upstream.max_idle`")),
            ),
            (
                "8080",
                "limits.rate = [{ per_second = 1 }, { per_second = 9, per = '1m', headers = true }]",
                Ok(Some("rate.headers`")),
            ),
            ("'http:80'", "timeouts.tcp_idle = '1s'", Ok(Some("has no TCP port"))),
            ("'udp:53'", "limits.max_pending = 1", Ok(Some("has no HTTP or TCP port"))),
            ("8080, 'http:80'", "compression = {}\ntimeouts.tcp_idle = '1s'", Ok(None)),
            ("8080, 'http:80'", "limits.max_in_flight = 1", Ok(Some("`tcp:8080` bypasses them"))),
            ("8080, 'http:80'", "route = [{ respond.status = 403 }]", Ok(Some("`tcp:8080` bypasses them"))),
            ("8080", "limits.rate.per_second = 2", Ok(None)),
            ("8080", "limits.max_body_size = '1KiB'", Err("`limits.max_body_size` applies only to HTTP")),
            ("8080", "limits.max_in_flight = 1", Err("`limits.max_in_flight` applies only to HTTP")),
            ("8080", "limits.rate = { per_second = 2, key = 'header:a' }", Err("no HTTP port")),
            ("'udp:53'", "limits.rate = { per_second = 2, scope = 'fleet' }", Err("cannot wait")),
            ("'udp:53'", "upstream.protocol = 'http2'", Err("only to HTTP ports")),
            ("'udp:53'", "hosts = ['a.example']", Err("no host name")),
        ] {
            let text = format!("[[app]]\nname = 'web'\nlisten = [{listen}]\ntargets = ['a:1']\n{more}");
            match (parse(&text, Format::Toml).map(|apps| warnings(&apps[0])), expected) {
                (Ok(found), Ok(None)) if found.is_empty() => {}
                (Ok(found), Ok(Some(part))) if found.len() == 1 && found[0].contains(part) => {}
                (Err(errors), Err(part)) if errors.len() == 1 && errors[0].message.contains(part) => {}
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }
}
