//! The old forms of a spec: what the replay of a log of version 0.5 must know, and the stored name of `responses`.

use serde_json::Value;

use crate::{
    AppSpec,
    diagnostic::{Finding, UNKNOWN_FIELD},
    document::{self, Node},
    template::{Part, Placeholder},
    validate::placeholder::{Context, texts},
};

/// The stored keys that 0.5 added to an app, and to the same tables of a listener, a pool or a route.
const LEVEL_4_KEYS: &str = "domains response_rule cancel_on_half_close client_ip_header tls/ciphers tls/groups \
    access/forward/host access/forward/request_headers cache/key cache/lifetime log/template upstream/accel_redirect \
    balance/per_datagram balance/failback check/method check/user check/password check/database check/role \
    check/send_proxy check/tls check/steps";
/// Those that it added only to a route.
const LEVEL_4_ROUTE_KEYS: &str =
    "share_cache forward_body error_page files match/scheme respond/close rewrite/query";

/// The key under which a listener's `responses` is stored, and which the API of version 0.5 sends.
const STORED_RESPONSES: &str = "answers";

/// Gives the keys of a stored app the names that they have in a file.
pub(crate) fn rename_stored_keys(app: &mut Node) {
    let Some(Node { value: document::Value::List(listeners), .. }) = app.get_mut("listen") else { return };
    for listener in listeners {
        let document::Value::Table(entries) = &mut listener.value else { continue };
        for entry in entries.iter_mut().filter(|entry| entry.key == STORED_RESPONSES) {
            "responses".clone_into(&mut entry.key);
        }
    }
}

/// Gives the check of a failover pool the app's `close_sessions`. One that 0.5 stored has not inherited it, and its
/// written form would decline it with `false`.
pub(crate) fn inherit_close_sessions(spec: &mut AppSpec) {
    for pool in spec.pool.values_mut() {
        let is_failover = pool.balance.as_ref().unwrap_or(&spec.balance).is_failover();
        if let Some(check) = pool.check.as_mut().filter(|_| is_failover) {
            check.close_sessions = check.close_sessions.or(spec.check.close_sessions);
        }
    }
}

/// Reports the keys of an app in a file that only the stored form has.
pub(crate) fn stored_keys(app: &Node) -> impl Iterator<Item = Finding> {
    let entries = app.get("listen").map(Node::items).unwrap_or_default().iter().flat_map(Node::entries);
    entries.filter(|entry| entry.key == STORED_RESPONSES).map(|entry| Finding {
        span: entry.key_span.clone(),
        code: UNKNOWN_FIELD,
        message: format!("unknown field `{STORED_RESPONSES}`"),
        help: Some("did you mean `responses`?".to_owned()),
    })
}

/// Whether `json`, which means `spec`, meant something else to version 0.5, whose tables inherit nothing. Its CLI leaves
/// out every default, also one that keeps a table from inheriting.
pub fn had_another_meaning(json: &[u8], spec: &AppSpec) -> bool {
    AppSpec::from_stored(json).is_ok_and(|mut old| {
        crate::normalize::normalize_spec(&mut old);
        old != *spec
    })
}

/// Returns what the file means today that version 0.5 has stored as `spec`, unless that file wrote out defaults.
pub fn reread(spec: &AppSpec) -> Option<AppSpec> {
    let mut document = Node::from_json(&spec.to_stored());
    rename_stored_keys(&mut document);
    AppSpec::from_json(&serde_json::to_vec(&document).ok()?).ok()
}

/// Whether version 0.5 enters format level 4 when it stores this spec.
pub fn needs_level_4(spec: &AppSpec) -> bool {
    let mut balances = spec.pool.values().flat_map(|pool| &pool.balance).chain([&spec.balance]);
    let mut checks = spec.pool.values().flat_map(|pool| &pool.check).chain([&spec.check]);
    let mut jwts = spec.access_tables().filter_map(|(_, access)| access.jwt.as_ref());
    has_level_4_key(&serde_json::from_slice(&spec.to_stored()).unwrap_or_default())
        || jwts.any(|jwt| jwt.algorithms.iter().any(|algorithm| !algorithm.is_listed_first()))
        || balances.any(crate::Balance::is_failover)
        || checks.any(|check| check.kind.is_dialogue())
        || has_level_4_template(spec)
}

/// The stored form omits defaults, so a key that is present was set.
fn has_level_4_key(app: &Value) -> bool {
    let has_any =
        |table: &Value, keys: &str| keys.split(' ').any(|key| table.pointer(&format!("/{key}")).is_some());
    let list = |key| app[key].as_array().into_iter().flatten();
    let pools = app["pool"].as_object().into_iter().flat_map(|pools| pools.values());
    let mut tables = list("listen").chain(list("route")).chain(pools).chain([app]);
    tables.any(|table| has_any(table, LEVEL_4_KEYS))
        || list("route").any(|route| has_any(route, LEVEL_4_ROUTE_KEYS))
}

fn has_level_4_template(spec: &AppSpec) -> bool {
    texts(spec).into_iter().any(|text| {
        let parts = text.parts();
        let mut placeholders = parts.iter().filter_map(|part| match part {
            Part::Placeholder(placeholder) => Some(placeholder),
            Part::Text(_) | Part::Group(_) => None,
        });
        match text.context {
            Context::RequestHeader => placeholders.any(|one| {
                one.is_url_text() && *one != Placeholder::Path
                    || matches!(
                        one,
                        Placeholder::Protocol
                            | Placeholder::Port
                            | Placeholder::Header(_)
                            | Placeholder::Cookie(_)
                    )
            }),
            Context::ResponseHeader => parts.iter().any(|part| {
                !matches!(part, Part::Text(_) | Part::Placeholder(Placeholder::Query | Placeholder::Port))
            }),
            Context::Redirect => placeholders.next().is_some() || text.text.contains('#'),
            Context::Prefix | Context::Replacement => placeholders.next().is_some(),
            Context::Value | Context::Literal => false,
        }
    })
}

/// Whether version 0.5 enters format level 4 when it stores these settings.
pub fn acme_needs_level_4(acme: &crate::Acme) -> bool {
    let crate::Acme { max_orders, order_period, dns_servers, fallback, .. } = crate::Acme::default();
    *acme != crate::Acme { max_orders, order_period, dns_servers, fallback, ..acme.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Format, parse};

    fn needs(fields: &str) -> bool {
        let text = format!("[[app]]\nname = 'new'\ntargets = ['a:80']\n{fields}");
        needs_level_4(&parse(&text, Format::Toml).unwrap()[0])
    }

    #[test]
    fn what_the_cli_of_0_5_sends_has_another_meaning_only_if_a_table_would_inherit() {
        let app = "[[app]]\nname = 'web'\nlisten = ['https:443']\nhosts = ['a.test']\ntargets = ['a:80']\ncheck = '/up'\n\
                   tls.internal = true\ncors = { origins = ['https://a.test'], credentials = true }\n";
        for (more, expected) in [
            ("", false),
            ("route = [{ match.path_prefix = '/a', cors.origins = ['https://b.test'] }]", false),
            ("route = [{ match.path_prefix = '/a', cors.credentials = false }]", true),
            ("pool.b = { targets = ['b:1'], check.interval = '9s' }", false),
        ] {
            let sent = parse(&format!("{app}{more}"), Format::Toml).unwrap()[0].to_stored();
            assert_eq!(had_another_meaning(&sent, &AppSpec::from_json(&sent).unwrap()), expected, "{more}");
        }
    }

    #[test]
    fn only_the_settings_that_0_5_added_need_level_4() {
        for fields in [
            "listen = [80]",
            "listen = ['https:443']\nlabels.domains = 'a'\ncheck = '/up'\ncache = {}",
            "listen = ['http:80']\nrequest_headers.set.a = '{path}'\nroute = [{ respond.status = 204 }]",
        ] {
            assert!(!needs(fields), "{fields}");
        }
        for fields in [
            "listen = ['http:80']\ncancel_on_half_close = true",
            "listen = ['http:80']\nrequest_headers.set.a = '{uri}'",
            "listen = ['http:80']\nresponse_headers.set.a = '{host}'",
            "listen = ['http:80']\nroute = [{ redirect.path = '/a#b' }]",
            "listen = ['http:80']\nroute = [{ rewrite.add_prefix = '/{host}' }]",
            "listen = ['http:80']\nroute = [{ match.path_regex = '/(.*)', response_headers.set.a = '$1' }]",
            "listen = ['http:80']\nroute = [{ cache.key.cookies = ['a'] }]",
            "listen = ['http:80']\nroute = [{ error_page = [] }]",
            "listen = ['https:443']\ntls.groups = ['x25519']",
            "listen = [5432]\nbalance = 'failover'",
            "listen = [5432]\ncheck = 'postgres'",
            "listen = [5432]\ncheck.tls = false",
            "listen = [5432]\ncheck.steps = [{ expect = 'a' }]",
            "listen = [5432]\npool.b = { targets = ['b:1'], balance = 'failover' }",
            "listen = [5432]\npool.b = { targets = ['b:1'], check = 'smtp' }",
            "listen = ['http:80']\nroute = [{ match.scheme = 'http' }]",
            "listen = ['udp:514']\nbalance = { policy = 'random', per_datagram = true }",
            "listen = ['udp:514']\npool.b = { targets = ['b:1'], balance = { policy = 'random', per_datagram = true } }",
            "listen = ['http:80']\nroute = [{ cache = {}, share_cache = true }]",
            "listen = ['http:80']\naccess.forward = { targets = ['b:1'], host = 'target' }",
            "listen = ['http:80']\nroute = [{ access.forward = { targets = ['b:1'], request_headers.set.a = 'b' } }]",
            "listen = ['http:80']\nroute = [{ access.jwt = { audience = ['a'], jwks = '/keys', algorithms = ['PS256'] } }]",
            "listen = ['http:80']\ncache.key.headers = ['a']",
            "listen = ['http:80']\nroute = [{ respond = { status = 403, close = true } }]",
            "listen = ['http:80']\nroute = [{ files.root = '/srv' }]",
            "listen = ['http:80']\nroute = [{ rewrite.query.remove = ['a'] }]",
            "listen = ['http:80']\nupstream.accel_redirect = true\nroute = [{ match.path_prefix = '/a', files = { root = '/srv', internal = true } }]",
            "listen = ['http:80']\nlog.template = '{uri}'",
        ] {
            assert!(needs(fields), "{fields}");
        }
    }
}
