//! Converts a backend to the fields of a pool: targets, balancing, the health check and the connections to them.

use super::{
    acl, check,
    config::Section,
    context::Context,
    lexer::Line,
    server::{self, Server},
};
use crate::table::{Table, Value};

/// Options that decide how a server is reached or judged. A pool has them once, for all its targets.
const SHARED_OPTIONS: [&str; 13] = [
    "addr",
    "agent-check",
    "alpn",
    "ca-file",
    "check-send-proxy",
    "check-ssl",
    "crt",
    "port",
    "proto",
    "sni",
    "ssl",
    "verify",
    "verifyhost",
];
const SHARED_TUNING: [&str; 6] = ["check", "fall", "inter", "maxconn", "rise", "slowstart"];
/// Samples that are the same for all clients of a port.
const CONSTANT_KEYS: [&str; 12] = [
    "always_false",
    "always_true",
    "be_id",
    "be_name",
    "bool",
    "dst",
    "dst_port",
    "fe_id",
    "fe_name",
    "int",
    "ipv4",
    "str",
];

/// Who stays on a server because of a `stick` rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stick<'a> {
    AllClients,
    EachClient(&'a Line),
}

/// Why a backend has no pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoPool {
    NoServer,
    FailsClosed,
}

/// `port` is the client's destination. With `preferred`, which comes from `use-server`, the other servers become backups.
pub(super) fn convert<'a>(
    cx: &mut Context<'a>,
    backend: &'a Section,
    port: Option<u16>,
    preferred: Option<&str>,
) -> Result<Table, NoPool> {
    let mut servers = server::servers(cx, backend, port);
    for server in servers.iter().filter(|server| server.has("disabled")) {
        cx.difference(server.line, "a disabled server is left out; add it with `flotilla target add`");
    }
    let listed = backend.all("server").len() + backend.all("server-template").len();
    let enabled = listed - servers.iter().filter(|server| server.has("disabled")).count();
    // HAProxy skips a `use-server` whose server is down.
    let preferred = preferred.filter(|name| !servers.iter().any(|it| it.name == *name && it.has("disabled")));
    servers.retain(|server| !server.has("disabled"));
    // The server whose options stand for all.
    let model = servers
        .iter()
        .find(|server| server.has("check"))
        .or(servers.first())
        .cloned()
        .ok_or(NoPool::NoServer)?;
    // An agent marks its server down with or without `check`.
    if model.has("agent-check") {
        return Err(close(
            cx,
            model.line,
            "`agent-check` is not supported; check a port of the server itself",
        ));
    }
    servers.retain(|server| is_compatible(cx, server, &model));
    if servers.len() < enabled && servers.iter().all(|server| server.has("backup")) {
        return Err(close(cx, &backend.header, "only backups are left of its servers"));
    }
    if !model.has("check") && servers.iter().any(Server::is_active) {
        for backup in servers.extract_if(.., |it| it.has("backup") && preferred != Some(it.name)) {
            cx.difference(backup.line, "the backup is left out, because no server is marked down without `check`; to switch by hand, use `flotilla target`");
        }
    }
    if let Some(name) = preferred {
        prefer(cx, backend, &mut servers, name)?;
    }
    let is_backup = |server: &Server<'_>| preferred.map_or(server.has("backup"), |name| server.name != name);

    let mut balance = balance(cx, backend, &servers, &model)?;
    if preferred.is_some() {
        // `use-server` overrides the `stick` rules.
        balance.remove("failback");
    }
    let is_failover = balance.get("policy") == Some(&"failover".into());
    let mut pool = Table::new().with("targets", targets(cx, &servers, &is_backup, is_failover));
    if !is_failover && servers.iter().any(is_backup) && !servers.iter().all(is_backup) {
        cx.difference(&backend.header, "a connection that fails at all primary targets goes to a backup at once, whereas HAProxy waits for their checks to fail");
    }
    if (servers.len() > 1 || is_dynamic(&model))
        && !is_failover
        && cx.take(backend, "option redispatch").is_none()
    {
        cx.difference(
            &backend.header,
            "a connection that fails goes to another target, as with `option redispatch`",
        );
    }
    if let Some(period) = model.duration(cx, "slowstart").filter(|_| !is_failover) {
        balance.set("slow_start", period);
    }
    match &balance.entries[..] {
        _ if servers.len() == 1 && !is_dynamic(&model) && balance.get("sticky_cookie").is_none() => {}
        [(_, policy)] => pool.set("balance", policy.clone()),
        _ => pool.set("balance", balance),
    }
    if model.has("check") {
        let mut check =
            check::convert(cx, backend, &model).map_err(|(line, reason)| close(cx, line, reason))?;
        if model.has("on-marked-down") && backend.is_http() {
            cx.unsupported(model.line, "`on-marked-down` is left out, so requests in progress continue");
        } else if model.get("on-marked-down") == Some("shutdown-sessions") {
            check.set("close_sessions", true);
            if is_failover && !model.has("on-marked-up") {
                cx.difference(
                    model.line,
                    "the sessions of a backup are also closed when traffic returns to an earlier target",
                );
            }
        } else if is_failover && !backend.is_http() && !model.has("on-marked-up") {
            // HAProxy keeps the sessions of a server that traffic has left.
            check.set("close_sessions", false);
        }
        if model.has("observe") && is_failover {
            cx.unsupported(
                model.line,
                "`observe` is left out: with `failover`, only the check moves traffic",
            );
        }
        if model.has("on-marked-up") && !is_failover {
            cx.unsupported(model.line, "`on-marked-up` is left out; it needs `balance = \"failover\"`");
        }
        pool.set("check", check);
    } else {
        pool.set("check", "none");
    }
    if servers.len() > 1 && !is_failover {
        // Outlier detection is on by default here, and off in HAProxy.
        let limit = if model.has("observe") { model.number(cx, "error-limit").unwrap_or(10) } else { 0 };
        pool.set("outlier.consecutive_failures", limit);
        if model.get("observe") == Some("layer7") {
            pool.set("outlier.status", vec!["500", "502-504", "506-599"]);
        }
    }
    if let Some(limit) = model.number(cx, "maxconn").filter(|limit| *limit > 0) {
        cx.difference(model.line, "`maxconn` applies to each pool of each app on each node, so their sum can be higher; divide `target_hard` among the pools, and set `limits.scope = \"fleet\"`");
        pool.set("limits.target_hard", limit);
    }
    // Such a connection may carry one client's login, as with NTLM.
    if backend.is_http() && cx.take(backend, "http-reuse").is_some_and(|line| line.word(1) == "never") {
        pool.set("upstream.max_idle", 0_u64);
    }
    if let Some(version) = model.proxy_protocol() {
        if backend.is_http() {
            return Err(close(
                cx,
                model.line,
                "HTTP targets get no PROXY header; let the server read `X-Forwarded-For`",
            ));
        }
        if model.has("ssl") {
            return Err(close(cx, model.line, "a PROXY header cannot be combined with TLS to the targets"));
        }
        if model.has("send-proxy-v2-ssl") || model.has("send-proxy-v2-ssl-cn") {
            cx.difference(model.line, "the PROXY header may lack the TLS details");
        }
        if version == "v2" {
            cx.difference(
                model.line,
                "the PROXY header always has a unique id, and the client's ALPN and server name after TLS",
            );
        }
        pool.set("upstream.send_proxy", version);
    }
    if model.has("ssl") {
        pool.set("upstream.tls", model.tls(cx));
    }
    if backend.is_http() && model.get("proto") == Some("h2") {
        pool.set("upstream.protocol", "http2");
    } else if model.get("proto") == Some("fcgi") {
        return Err(close(cx, model.line, "FastCGI is not supported; let the application serve HTTP"));
    } else if backend.is_http()
        && model.has("ssl")
        && !model.get("alpn").is_some_and(|alpn| alpn.contains("h2"))
    {
        pool.set("upstream.protocol", "http1");
    }
    Ok(pool)
}

/// Puts the server of a `use-server` first, so that it is the one that stays if another has the same address.
fn prefer(
    cx: &mut Context<'_>,
    backend: &Section,
    servers: &mut [Server<'_>],
    name: &str,
) -> Result<(), NoPool> {
    let Some(index) = servers.iter().position(|server| server.name == name) else {
        for line in backend.all("use-server").into_iter().filter(|line| line.word(1) == name) {
            cx.fails_closed(line, "its requests get a 503: the server is not among the targets");
        }
        return Err(NoPool::FailsClosed);
    };
    servers[..=index].rotate_right(1);
    servers[0].ignore_zero_weight();
    Ok(())
}

fn close(cx: &mut Context<'_>, line: &Line, reason: &str) -> NoPool {
    cx.fails_closed(line, &format!("the backend gets no traffic: {reason}"));
    NoPool::FailsClosed
}

fn is_dynamic(server: &Server<'_>) -> bool {
    server.line.is("server-template")
}

fn is_compatible(cx: &mut Context<'_>, server: &Server<'_>, model: &Server<'_>) -> bool {
    let differs = |option: &&&str| server.get(option) != model.get(option);
    let in_proxy_protocol = (server.proxy_protocol() != model.proxy_protocol()).then_some(&"send-proxy");
    if let Some(option) = SHARED_OPTIONS.iter().find(differs).or(in_proxy_protocol) {
        let reason = format!(
            "the server is left out: its `{option}` differs from that of `{}`, and a pool has only one",
            model.name
        );
        cx.fails_closed(server.line, &reason);
        return false;
    }
    if let Some(option) = SHARED_TUNING.iter().find(differs) {
        cx.difference(
            server.line,
            &format!("a pool has only one `{option}`, so that of `{}` applies", model.name),
        );
    }
    true
}

fn targets(
    cx: &mut Context<'_>,
    servers: &[Server<'_>],
    is_backup: &dyn Fn(&Server<'_>) -> bool,
    is_failover: bool,
) -> Vec<Value> {
    let weights: Vec<_> = servers.iter().map(|server| server.number(cx, "weight").unwrap_or(1)).collect();
    let is_weighted =
        weights.contains(&0) || !is_failover && weights.iter().any(|weight| *weight != weights[0]);
    let has_primary = !servers.iter().all(is_backup);
    let mut targets = Vec::new();
    for (index, (server, weight)) in servers.iter().zip(weights).enumerate() {
        if servers[..index].iter().any(|earlier| earlier.address == server.address) {
            cx.difference(server.line, "an earlier server has the same address, which is listed once");
            continue;
        }
        let mut target = Table::new().with("address", server.address.as_str());
        if is_weighted && (weight == 0 || !is_failover) {
            target.set("weight", weight);
        }
        if has_primary && is_backup(server) {
            target.set("backup", true);
        }
        targets.push(if target.entries.len() == 1 { server.address.as_str().into() } else { target.into() });
    }
    targets
}

fn balance<'a>(
    cx: &mut Context<'a>,
    backend: &'a Section,
    servers: &[Server<'_>],
    model: &Server<'_>,
) -> Result<Table, NoPool> {
    let policy = |name: &str| Table::new().with("policy", name);
    let line = cx.take(backend, "balance");
    let mut balance = line.map_or(policy("round_robin"), |line| algorithm(cx, line, servers, model));
    let stick = stick_rule(cx, backend, servers, model)?;
    if stick == Some(Stick::AllClients) {
        balance = policy("failover").with("failback", false);
    }
    let cookie = cx.take(backend, "cookie").filter(|line| {
        let has_values = servers.iter().any(|server| server.has("cookie"))
            || line.words.iter().any(|word| word == "dynamic");
        backend.is_http() && has_values
    });
    let backups: Vec<_> = servers.iter().filter(|server| server.has("backup")).collect();
    let uses_one_backup = cx.take(backend, "option allbackups").is_none() || backups.len() == 1;
    if uses_one_backup && balance.get("policy") != Some(&"failover".into()) {
        // A template stands for several servers.
        let is_one_at_a_time = servers.len() > 1
            && servers.len() - backups.len() <= 1
            && !servers.iter().any(|server| is_dynamic(server) && !server.has("backup"));
        if is_one_at_a_time && model.has("check") && cookie.is_none() {
            balance = policy("failover");
        } else if let [_, second, ..] = backups[..] {
            cx.difference(second.line, "all backups are used at once, as with `option allbackups`");
        }
    }
    if let Some(Stick::EachClient(line)) = stick {
        if balance.get("policy") == Some(&"failover".into()) {
            cx.difference(line, "when an earlier server recovers, new clients also stay on the one in use; drain it to move them");
            balance.set("failback", false);
        } else {
            cx.difference(line, "a hash of the client's address replaces the table, so clients move once, return to a server that recovers, and may get another server in each pool");
            balance = policy("maglev");
        }
    }
    match cookie {
        Some(line) if balance.get("policy") == Some(&"failover".into()) => {
            cx.unsupported(line, "with `failover`, clients do not stay on their server");
        }
        Some(line) => {
            // In the other modes, the cookie is the application's own.
            let is_own = line.words.iter().any(|word| word == "insert");
            balance.set("sticky_cookie", if is_own { line.word(1) } else { "srv" });
            cx.difference(line, "the sticky cookie has Flotilla's values and attributes, so sessions move once; targets get it too, and the application's own cookies are not changed");
            if let Some(backup) = backups.first().filter(|_| backups.len() < servers.len()) {
                cx.difference(
                    backup.line,
                    "a session that began on a backup moves when a primary target returns",
                );
            }
            if line.words.iter().any(|word| word == "nocache" || word == "postonly") {
                cx.difference(line, "a response that sets the cookie keeps its `Cache-Control`, so a cache in front must not store one with `Set-Cookie`");
            }
        }
        None => {}
    }
    Ok(balance)
}

/// Returns `None` if the `stick` rules do not change the choice of a server, or are left out.
fn stick_rule<'a>(
    cx: &mut Context<'a>,
    backend: &'a Section,
    servers: &[Server<'_>],
    model: &Server<'_>,
) -> Result<Option<Stick<'a>>, NoPool> {
    let lines = cx.take_all(backend, "stick");
    let primaries = servers.iter().filter(|server| !server.has("backup"));
    let has_choice = primaries.count() > 1 || servers.iter().any(is_dynamic);
    // Without a choice, a client can stick only to a server that has replaced the first.
    let first = servers.iter().find(|server| !server.has("backup")).unwrap_or(model);
    let candidates = Vec::from_iter(servers.iter().filter(|it| has_choice || it.line != first.line));
    let sticky = candidates.iter().filter(|server| !server.has("non-stick")).count();
    if sticky == 0 {
        return Ok(None);
    }
    let mut stick = None;
    for line in &lines {
        let key = line.word(2);
        let has = |verb| lines.iter().any(|other| other.word(1) == verb && other.word(2) == key);
        let always_applies = (has("on") || has("match") && has("store-request"))
            && !line.words.iter().any(|word| word == "if" || word == "unless");
        let is_constant = CONSTANT_KEYS.contains(&acl::call(acl::split_sample(key)[0]).0);
        if is_constant && always_applies && model.has("check") && sticky == candidates.len() {
            stick = Some(Stick::AllClients);
        } else if is_constant {
            return Err(close(
                cx,
                line,
                "to stay on one server, `failover` needs `check`, a `stick on` without a condition, and no `non-stick`",
            ));
        } else if key == "src" && always_applies {
            stick = stick.or(Some(Stick::EachClient(line)));
        } else if backend.is_http() {
            cx.unsupported(
                line,
                "sessions do not stick by this key; use `balance.sticky_cookie` or `hash_on`",
            );
        } else {
            return Err(close(
                cx,
                line,
                "TCP sessions stick only by `src` or to one server, and without a condition",
            ));
        }
    }
    Ok(stick)
}

fn algorithm(cx: &mut Context<'_>, line: &Line, servers: &[Server<'_>], model: &Server<'_>) -> Table {
    let policy = |name: &str| Table::new().with("policy", name);
    let mut differs = |balance: Table, message: &str| {
        if servers.len() > 1 {
            cx.difference(line, message);
        }
        balance
    };
    let hash = "the hash function is another one, so keys move to other servers once";
    match acl::call(line.word(1)) {
        ("" | "roundrobin" | "static-rr", _) => policy("round_robin"),
        ("leastconn", _) => policy("least_conn"),
        ("random", _) => policy("p2c"),
        ("first", _) if model.has("check") && !model.has("maxconn") => policy("failover"),
        ("source", _) => differs(policy("maglev"), hash),
        ("uri", _) => differs(policy("maglev").with("hash_on", "path"), hash),
        ("hdr", name) => {
            differs(policy("maglev").with("hash_on", format!("header:{}", name.to_ascii_lowercase())), hash)
        }
        _ => {
            differs(policy("round_robin"), "this algorithm is replaced by round robin; see load-balancing.md")
        }
    }
}
