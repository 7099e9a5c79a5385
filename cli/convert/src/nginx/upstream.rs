//! Converts an `upstream`, or the address in a `proxy_pass`, to a pool.

use std::collections::BTreeSet;

use super::{
    catalog, fidelity::has_replaced_header, notes::Notes, route::Pool, router::Converted, scope::Scope,
    setup::Setup, syntax::Directive, template::Template, units,
};
use crate::{
    app_name,
    table::{Table, Value},
};

/// The weight of a target without one. nginx's is 1.
const WEIGHT_UNIT: u64 = 100;
const WEIGHT_MAX: u64 = 65_535;

/// `address` is the name of an `upstream`, `HOST[:PORT]` or `unix:PATH`.
pub(super) fn pool<'a>(
    address: &str,
    default_port: u16,
    pass: &'a Directive,
    scope: &Scope<'a>,
    notes: &Notes,
) -> Converted<'a, Pool<'a>> {
    // nginx has no active health checks.
    let unchecked = |targets: Vec<Value>| Table::new().with("targets", targets).with("check", "none");
    let Some(upstream) = find(address, scope) else {
        let name = app_name(address.rsplit('/').next().unwrap_or(address), &BTreeSet::new()).to_string();
        return Ok(Pool {
            name,
            origin: pass,
            table: unchecked(vec![target_address(address, default_port).into()]),
        });
    };
    if let Some(unknown) = upstream.children().iter().find(|child| catalog::reason_to_close(child).is_some())
    {
        return Err(catalog::unconvertible(unknown));
    }
    let (down, servers): (Vec<_>, Vec<_>) = upstream
        .children()
        .iter()
        .filter(|child| child.name == "server")
        .partition(|server| server.has("down"));
    for server in down {
        notes.difference(server, "a server that is `down` is left out");
    }
    if servers.is_empty() {
        return Err(upstream.unconvertible("it has no server that is up"));
    }
    let number =
        |server: &Directive, name| server.parameter(name).and_then(|value| value.parse::<u64>().ok());
    let fits = servers.iter().all(|server| number(server, "weight").unwrap_or(1) <= WEIGHT_MAX / WEIGHT_UNIT);
    let targets = servers.iter().map(|server| {
        let address = target_address(server.arg(0), 80);
        let mut target = Table::new().with("address", address.as_str());
        let weight = number(server, "weight").unwrap_or(1) * if fits { WEIGHT_UNIT } else { 1 };
        if weight != WEIGHT_UNIT {
            target.set("weight", weight.min(WEIGHT_MAX));
        }
        if server.has("backup") {
            target.set("backup", true);
        }
        if target.entries.len() == 1 { address.into() } else { target.into() }
    });
    let mut table = unchecked(targets.collect());
    if servers.len() > 1 {
        table.set("balance", balance(upstream, notes));
        let (outlier, has_max_fails) =
            (outlier(&servers), servers.iter().any(|it| it.parameter("max_fails").is_some()));
        if outlier.get("consecutive_failures") != Some(&0_u64.into()) {
            let count = if has_max_fails { "the lowest `max_fails`" } else { "five" };
            notes.difference(upstream, &format!("a target is ejected after {count} failures in a row, and for longer each time; see `outlier` and `check`"));
        }
        if !outlier.is_empty() {
            table.set("outlier", outlier);
        }
    }
    if let Some(limit) =
        servers.iter().filter_map(|server| number(server, "max_conns")).filter(|limit| *limit > 0).min()
    {
        table.set("limits.target_hard", limit);
        notes.difference(
            upstream,
            "the lowest `max_conns` applies to each target, and further requests wait for up to 2 s",
        );
    }
    for server in servers.iter().filter(|server| {
        ["service", "slow_start", "route"].iter().any(|name| server.parameter(name).is_some())
    }) {
        notes.unsupported(
            server,
            "`service`, `slow_start` and `route` are left out. See `srv:` targets and `balance`",
        );
    }
    Ok(Pool { name: app_name(address, &BTreeSet::new()).to_string(), origin: upstream, table })
}

/// Converts `max_fails` and `fail_timeout`, where they are written.
fn outlier(servers: &[&Directive]) -> Table {
    let mut table = Table::new();
    let max_fails = servers.iter().map(|server| server.parameter("max_fails")?.parse::<u64>().ok());
    if max_fails.clone().any(|limit| limit.is_some()) {
        let limits = max_fails.map(|limit| limit.unwrap_or(1)).filter(|limit| *limit > 0);
        table.set("consecutive_failures", limits.min().unwrap_or(0).min(u32::MAX.into()));
    }
    let timeouts = servers.iter().filter_map(|server| units::duration(server.parameter("fail_timeout")?));
    table.set_if_some("ejection", timeouts.filter(|timeout| !timeout.is_zero()).min());
    table
}

/// A status counts towards `max_fails` only if `proxy_next_upstream` names it, and 403 and 404 never do.
pub(super) fn add_failure_statuses(pool: &mut Pool<'_>, module: &str, scope: &Scope<'_>) {
    let cases = scope.enabled(&format!("{module}_next_upstream")).into_iter().flat_map(|next| &next.args);
    let statuses = cases.filter_map(|case| case.strip_prefix("http_")?.parse::<u16>().ok());
    let statuses = Vec::from_iter(statuses.filter(|status| matches!(status, 429 | 500..=599)));
    if !statuses.is_empty() && pool.table.get("balance").is_some() {
        pool.table.set("outlier.status", statuses);
    }
}

pub(super) fn find<'a>(name: &str, scope: &Scope<'a>) -> Option<&'a Directive> {
    scope
        .directives()
        .find(|directive| directive.name == "upstream" && directive.arg(0).eq_ignore_ascii_case(name))
}

/// Returns `upstream.tls`. `module` is `proxy` or `grpc`, and `address` is as for [`pool`].
pub(super) fn tls<'a>(
    module: &str,
    address: &str,
    pass: &'a Directive,
    scope: &Scope<'a>,
    (setup, notes): (&Setup, &Notes),
) -> Converted<'a, Table> {
    let get = |name: &str| scope.enabled(&format!("{module}_ssl_{name}"));
    let mut tls = Table::new();
    let is_named = get("verify").is_some() || get("server_name").is_some();
    match get("name").filter(|name| is_named && name.arg(0) != "$proxy_host") {
        Some(name) if name.arg(0).contains('$') => {
            return Err(
                name.unconvertible("`upstream.tls.server_name` is a constant. Write one pool for each name")
            );
        }
        Some(name) => tls.set("server_name", name.arg(0)),
        None if is_named && find(address, scope).is_some() => tls.set("server_name", address),
        None => {}
    }
    if get("verify").is_none() {
        tls.set("insecure_accept_any_certificate", true);
        notes.difference(pass, "as in nginx, the target's certificate is not verified, but its name is sent in SNI. Replace `insecure_accept_any_certificate` by `ca` if you can");
    } else if let Some(ca) = get("trusted_certificate") {
        tls.set("ca", setup.secret(ca.arg(0)));
    }
    if let (Some(certificate), Some(key)) = (get("certificate"), get("certificate_key")) {
        tls.set("certificate", setup.certificate("client", certificate.arg(0), key.arg(0)));
    }
    Ok(tls)
}

fn target_address(address: &str, default_port: u16) -> String {
    match address.strip_prefix("unix:") {
        Some(path) => format!("unix:/{}", path.trim_start_matches('/')),
        None if address.contains(':') && !address.ends_with(']') => address.to_owned(),
        None => format!("{address}:{default_port}"),
    }
}

fn balance(upstream: &Directive, notes: &Notes) -> Value {
    let is_method =
        |child: &&Directive| ["least_conn", "random", "ip_hash", "hash"].contains(&child.name.as_str());
    let Some(method) = upstream.children().iter().rfind(is_method) else { return "round_robin".into() };
    let key = match (method.name.as_str(), method.arg(0)) {
        ("random", "two") => return "p2c".into(),
        ("least_conn" | "random", _) => return method.name.as_str().into(),
        ("ip_hash", _) | (_, "$remote_addr" | "$binary_remote_addr") => Some("client_ip".to_owned()),
        (_, "$uri" | "$request_uri") => Some("path".to_owned()),
        (_, key) if key.matches('$').count() > 1 || has_replaced_header(&Template::parse(key)) => None,
        (_, key) => (key.strip_prefix("$http_").map(|header| format!("header:{}", header.replace('_', "-"))))
            .or(key.strip_prefix("$cookie_").map(|cookie| format!("cookie:{cookie}"))),
    };
    match key {
        Some(_) => notes
            .difference(method, "the hash function differs, so a key may get another target than with nginx"),
        None => notes.unsupported(
            method,
            "`hash_on` takes the client's address, the path, a header or a cookie. The address is used",
        ),
    }
    Table::new().with("policy", "maglev").with("hash_on", key.unwrap_or("client_ip".to_owned())).into()
}
