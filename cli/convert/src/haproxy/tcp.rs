//! Converts one listener of a frontend in `mode tcp`, whose routes can depend only on the TLS server name.

use super::{
    access::{self, IpRules},
    bind::Listener,
    condition::{Condition, Test},
    config::Section,
    context::Context,
    frontend::Body,
    keywords,
    lexer::Line,
    matcher,
    pattern::Subject,
    pool,
    rules::Choice,
    settings,
};
use crate::{output, table::Table};

const ROUTING: &str = "a TCP app chooses its pool only by the whole TLS server name or its domain";

/// Returns `None` if there is no server to send a client to. What cannot be converted closes the whole listener.
pub(super) fn body<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    listener: &Listener<'a>,
    choices: &[Choice<'a>],
) -> Option<Body> {
    let (mut body, mut limits) = (Body::default(), Table::new());
    let mut rules = ip_rules(cx, frontend, listener, Some(&mut limits));
    let mut first: Option<(IpRules, Table)> = None;
    for Choice { line, condition, backend } in choices {
        let condition = listener.specialize(line, condition);
        if condition == Condition::NEVER {
            continue;
        }
        let hosts = server_names(&condition, listener);
        if hosts.is_none() {
            rules = close(cx, line, condition.unknown_reason().unwrap_or(ROUTING));
        }
        match backend.and_then(|backend| {
            Some((backend, pool::convert(cx, backend, listener.destination_port(), None).ok()?))
        }) {
            Some((backend, pool)) => {
                let own_rules = match std::ptr::eq(backend, frontend) {
                    true => IpRules::default(),
                    false => ip_rules(cx, backend, listener, None),
                };
                let mut timeouts = Table::new();
                settings::of_tcp_backend(cx, frontend, backend, &mut timeouts);
                let (shared_rules, shared_timeouts) =
                    first.get_or_insert_with(|| (own_rules.clone(), timeouts.clone()));
                if *shared_rules != own_rules {
                    rules = close(
                        cx,
                        line,
                        "its backends admit different clients; give each an app with `hosts`",
                    );
                } else if *shared_timeouts != timeouts {
                    cx.difference(
                        line,
                        "a TCP app has one set of timeouts, so those of its first backend apply",
                    );
                }
                if backend.is_http() {
                    rules = close(cx, line, "a port cannot serve both TCP and HTTP");
                }
                for line in cx.take_all(backend, "use-server") {
                    rules = close(
                        cx,
                        line,
                        "a TCP pool cannot choose a server by a condition; use a check of the role",
                    );
                }
                let mut table = Table::new();
                if let Some(hosts) = hosts {
                    if !hosts.is_empty() {
                        table.set("match.host", hosts);
                        if listener.tls.is_none() {
                            cx.difference(line, "clients of this port must begin with a TLS handshake; others do not reach the default backend");
                        }
                    }
                    table.set("pool", body.add_pool(cx, backend, pool));
                    body.routes.push(output::Section { comments: vec![line.origin()], table });
                }
            }
            None if condition == Condition::ALWAYS => {}
            None => rules = close(cx, line, "its clients have no server, and must not reach another one"),
        }
        if condition == Condition::ALWAYS {
            break;
        }
    }
    let (shared_rules, timeouts) = first.filter(|_| !body.routes.is_empty())?;
    rules.restrict(&shared_rules);
    body.table.entries.extend(timeouts.entries);
    limits.entries.into_iter().for_each(|(field, value)| body.table.table("limits").insert(&field, value));
    if rules != IpRules::default() {
        body.table.set("access", rules.table());
    }
    // The routes of a TCP app need a host, so other sessions go to the pool `default`.
    if let Some(last) = body.routes.pop_if(|route| route.table.get("match").is_none()) {
        body.make_default(&last);
    }
    Some(body)
}

fn ip_rules<'a>(
    cx: &mut Context<'a>,
    proxy: &'a Section,
    listener: &Listener<'_>,
    limits: Option<&mut Table>,
) -> IpRules {
    let mut rules = keywords::review(cx, proxy).map_or_else(IpRules::default, |_| IpRules::deny_all());
    for (line, condition) in access::tcp_rejections(cx, proxy, limits) {
        let condition = listener.specialize(line, &condition);
        let reason = condition
            .unknown_reason()
            .unwrap_or("`access` has one list of allowed and one of denied addresses");
        rules.restrict(&IpRules::rejecting(&condition).unwrap_or_else(|| close(cx, line, reason)));
    }
    rules
}

fn close(cx: &mut Context<'_>, line: &Line, reason: &str) -> IpRules {
    cx.fails_closed(line, &format!("the app denies all clients: {reason}"));
    IpRules::deny_all()
}

/// Returns the hosts that a condition matches, or none if it always holds.
fn server_names(condition: &Condition, listener: &Listener<'_>) -> Option<Vec<String>> {
    let readable = if listener.tls.is_some() { Subject::TerminatedSni } else { Subject::PassedSni };
    // A server name implies a ClientHello.
    let hello = Condition::Test(Test::ClientHello);
    match condition.conjuncts().iter().filter(|part| **part != hello).collect::<Vec<_>>()[..] {
        [] if *condition == Condition::ALWAYS => Some(Vec::new()),
        [Condition::Test(Test::Text(subject, patterns))] if *subject == readable => matcher::hosts(patterns),
        _ => None,
    }
}
