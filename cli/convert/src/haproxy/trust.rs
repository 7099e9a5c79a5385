//! Converts the rules about a proxy in front of HAProxy to the settings of a listener.

use super::{
    access::{self, IpRules},
    acl,
    bind::Listener,
    condition::{Condition, Test},
    config::Section,
    context::Context,
    format,
    pattern::{Kind, Pattern, Subject},
    rules::{self, Rule},
};
use crate::table::Table;

pub(super) const FORWARDING_HEADERS: &str = "a client's forwarding headers are replaced before routing; list the proxy in front in `trusted_proxies`, and use `match.scheme` or `access`";
const PRIVATE_NETWORKS: [&str; 6] =
    ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "127.0.0.0/8", "fc00::/7", "::1"];

/// An HTTP proxy in front of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Front {
    pub(super) networks: Vec<String>,
    pub(super) client_ip_header: Option<String>,
}

/// The test `hdr(x-forwarded-proto) https`. When routes are matched, that header has the request's scheme.
pub(super) fn forwarded_https() -> Test {
    Test::Text(Subject::Header("x-forwarded-proto".to_owned()), vec![Pattern::new(Kind::Exact, "https")])
}

/// Trusts the proxy whose headers the rules read, and removes the `set-src` that this replaces. A rule that needs such
/// trust and does not get it fails closed.
pub(super) fn set_front<'a>(
    cx: &mut Context<'a>,
    frontend: &Section,
    listeners: &mut [Listener<'a>],
    rules: &mut Vec<Rule<'a>>,
    limits: &Table,
) {
    if listeners.iter().any(Listener::reads_proxy_header) {
        return;
    }
    if let Some((index, front)) = source_from_header(frontend, rules) {
        cx.difference(rules.remove(index).line, "these senders are `trusted_proxies`, so their `X-Forwarded-Proto`, `-Host` and `-Port` count too; the header is removed from the requests of others");
        listeners.iter_mut().for_each(|listener| listener.front = Some(front.clone()));
    } else if let Some(line) = rules::with_test(rules, &|test| *test == forwarded_https())
        // A trusted address could choose the client's address that rules and limits see.
        && rules::with_test(rules, &|test| matches!(test, Test::Source(_))).is_none()
        && limits.is_empty()
    {
        cx.difference(line, "only private networks may send `X-Forwarded-Proto`, and they also name the client in `X-Forwarded-For`: list just your load balancers in `trusted_proxies`");
        let front = Front { networks: PRIVATE_NETWORKS.map(str::to_owned).into(), client_ip_header: None };
        let plain = listeners.iter_mut().filter(|listener| listener.tls.is_none());
        plain.for_each(|listener| listener.front = Some(front.clone()));
    }
}

/// Recognises `http-request set-src hdr(NAME) if { src … }`, if nothing reads the address or edits the header before it.
fn source_from_header(frontend: &Section, rules: &[Rule<'_>]) -> Option<(usize, Front)> {
    let line = *frontend.all("http-request").first().filter(|line| line.word(1) == "set-src")?;
    let index = rules.iter().position(|rule| rule.line == line)?;
    let mut earlier = frontend.all("tcp-request").into_iter();
    if earlier.any(|line| line.word(1) != "inspect-delay") {
        return None;
    }
    let (fetch, argument) = acl::call(line.word(2).trim_start_matches("req."));
    let name = argument.strip_suffix(",-1").unwrap_or(argument).to_ascii_lowercase();
    if !["hdr", "hdr_ip"].contains(&fetch)
        || !format::is_token(&name)
        || ["forwarded", "proxy_protocol"].contains(&&*name)
    {
        return None;
    }
    // Without the header, the address stays as it is anyway.
    let found = Test::Text(Subject::HeaderValue(name.clone()), vec![Pattern::new(Kind::Found, "")]);
    let parts = rules[index].condition.conjuncts().iter();
    let networks = match parts
        .filter(|part| !matches!(part, Condition::Test(it) if *it == found))
        .collect::<Vec<_>>()[..]
    {
        [] => vec!["0.0.0.0/0".to_owned(), "::/0".to_owned()],
        [Condition::Test(Test::Source(networks))] => access::list(networks),
        _ => return None,
    };
    Some((index, Front { networks, client_ip_header: Some(name) }))
}

/// `tcp-request connection` runs before the PROXY header is read, so it tests the sender and not the client.
/// Returns `false` if `trusted_proxies` cannot say which senders it admits, and the listener must be left out.
pub(super) fn restrict_senders<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    listener: &mut Listener<'a>,
) -> bool {
    if !listener.reads_proxy_header() {
        return true;
    }
    for line in
        frontend.all("tcp-request connection").into_iter().filter(|it| it.word(2).starts_with("track-sc"))
    {
        cx.difference(line, "a limit counts the client in the PROXY header, and not the sender");
    }
    let (mut socket, mut senders) = (listener.clone(), IpRules::default());
    socket.trusted_proxies.clear();
    let rejections = access::tcp_rejections(cx, frontend, Some(&mut Table::new()));
    for (line, condition) in rejections.iter().filter(|(line, _)| line.is("tcp-request connection")) {
        let rules = IpRules::rejecting(&socket.specialize(line, condition));
        senders.restrict(&rules.unwrap_or_else(IpRules::deny_all));
        if !senders.deny.is_empty() || senders.allow.as_ref().is_some_and(Vec::is_empty) {
            cx.fails_closed(line, "the port with `accept-proxy` stays closed: the rule tests the sender of the PROXY header, and `trusted_proxies` can only list the allowed ones");
            return false;
        }
    }
    if let Some(allowed) = senders.allow {
        listener.trusted_proxies = access::list(&allowed);
    }
    true
}
