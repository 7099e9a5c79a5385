//! Normalizes host names, addresses and methods in a spec to the form that clients send on the wire.
//!
//! Only unambiguous values are normalized. `validate` rejects ambiguous ones.

use std::{
    borrow::Cow,
    mem,
    net::{IpAddr, Ipv6Addr},
};

use crate::{
    AppSpec, CacheKey, Check, CheckKind, Cors, Listen, Match, Override, Pool, Protocol, Target,
    is_claim_prefix, port_sharing::DEFAULT_POOL, split_claim, validate::is_host,
};

/// Normalizes the host names, addresses and HTTP methods in an app spec. For example, `müller.example` becomes
/// `xn--mller-kva.example`, and `get` becomes `GET`.
pub(crate) fn normalize_spec(spec: &mut AppSpec) {
    let is_udp = spec.is_udp();
    normalize_check(&mut spec.check, is_udp);
    let are_udp: Vec<bool> = spec.pool.keys().map(|name| spec.is_udp_pool(name)).collect();
    for (pool, is_udp) in spec.pool.values_mut().zip(are_udp) {
        pool.check.iter_mut().for_each(|check| normalize_check(check, is_udp));
    }
    omit_default_close_sessions(spec);
    spec.listen.iter_mut().flat_map(|listen| &mut listen.hosts).for_each(normalize_claim);
    expand_same_port_targets(spec);
    let access = spec.route.iter_mut().map(|route| &mut route.access).chain([&mut spec.access]);
    let auth_targets = access.flat_map(|access| {
        let forward = access.forward.as_mut().map(|forward| &mut forward.targets);
        forward.into_iter().chain(access.ext_authz.as_mut().map(|service| &mut service.targets))
    });
    let pools = spec.pool.values_mut().map(|pool| &mut pool.targets);
    pools.chain(auth_targets).chain([&mut spec.targets]).flatten().for_each(normalize_target);
    let probes = spec.probe.iter_mut().map(|probe| &mut probe.host);
    let tls = spec.pool.values_mut().map(|pool| &mut pool.upstream.tls).chain([&mut spec.upstream.tls]);
    probes.chain(tls.flatten().map(|tls| &mut tls.server_name)).flatten().for_each(normalize_host);
    spec.cors.iter_mut().for_each(normalize_cors);
    spec.cache.iter_mut().for_each(|cache| cache.key.mark_declined(&CacheKey::default()));
    let app_key = spec.cache.as_ref().map(|cache| cache.key.clone()).unwrap_or_default();
    for route in &mut spec.route {
        if let Override::Set(cache) = &mut route.cache {
            cache.key.mark_declined(&app_key);
        }
        if let Override::Set(cors) = &mut route.cors {
            normalize_cors(cors);
        }
        let Match { host: hosts, methods, .. } = &mut route.matches;
        hosts.iter_mut().for_each(normalize_host_or_address);
        // Methods are upper case by convention (RFC 9110 §9.1).
        methods.iter_mut().for_each(|method| method.make_ascii_uppercase());
        route
            .redirect
            .iter_mut()
            .filter_map(|redirect| redirect.host.as_mut())
            .for_each(normalize_host_or_address);
    }
}

/// Expands targets of the form `HOST:*` (the same port as the listener) into one pool per listen port, so that each
/// port of a target is health checked separately. If such targets are not allowed for the app, they stay unexpanded so
/// that validation reports them.
fn expand_same_port_targets(spec: &mut AppSpec) {
    // An invalid address is not expanded, so that `validate` reports it as it is written.
    let host_of = |target: &Target| {
        target.address.strip_suffix(":*").filter(|host| is_host(&to_ascii_host(host))).map(str::to_owned)
    };
    let pool_name = |listen: &Listen| format!("port-{}", listen.port);
    let is_expandable = |listen: &Listen| {
        listen.protocol != Protocol::Http && listen.port != 0 && !spec.pool.contains_key(&pool_name(listen))
    };
    if !spec.targets.iter().any(|target| host_of(target).is_some())
        || spec.targets.iter().any(|target| target.address.ends_with(":*") && host_of(target).is_none())
        || !spec.route.is_empty()
        || !spec.listen.iter().all(is_expandable)
    {
        return;
    }
    let targets = mem::take(&mut spec.targets);
    for listen in
        spec.listen.iter_mut().filter(|listen| listen.pool.as_deref().is_none_or(|pool| pool == DEFAULT_POOL))
    {
        let with_port = |target: &Target| match host_of(target) {
            Some(host) => Target { address: format!("{host}:{}", listen.port), ..target.clone() },
            None => target.clone(),
        };
        let pool = Pool { targets: targets.iter().map(with_port).collect(), ..Pool::default() };
        spec.pool.insert(pool_name(listen), pool);
        listen.pool = Some(pool_name(listen));
    }
}

/// `close_sessions = false` is the default of a check that no failover pool uses.
fn omit_default_close_sessions(spec: &mut AppSpec) {
    let mut app_check_fails_over = spec.balance.is_failover();
    for pool in spec.pool.values_mut() {
        let is_failover = pool.balance.as_ref().unwrap_or(&spec.balance).is_failover();
        match &mut pool.check {
            Some(check) => {
                check.close_sessions = check.close_sessions.filter(|closes| *closes || is_failover)
            }
            None => app_check_fails_over |= is_failover,
        }
    }
    spec.check.close_sessions = spec.check.close_sessions.filter(|closes| *closes || app_check_fails_over);
}

/// Normalizes the kind and the host name of a health check. `is_udp` is true if every port of the app is UDP.
fn normalize_check(check: &mut Check, is_udp: bool) {
    check.method.make_ascii_uppercase();
    check.kind = match check.kind {
        CheckKind::Auto if !is_udp && !check.body.is_empty() => CheckKind::Http,
        // Unless every port is UDP, `auto` already means a TCP check.
        CheckKind::Tcp if !is_udp => CheckKind::Auto,
        kind => kind,
    };
    check.host.iter_mut().for_each(normalize_host);
    if let Override::Set(tls) = &mut check.tls {
        tls.server_name.iter_mut().for_each(normalize_host);
    }
}

/// Normalizes the allowed CORS origins to the form that browsers send (RFC 6454 §6.2): lower case, without a default
/// port or a trailing slash.
fn normalize_cors(cors: &mut Cors) {
    cors.methods.iter_mut().for_each(|method| method.make_ascii_uppercase());
    for origin in &mut cors.origins {
        let lower = origin.to_lowercase();
        let Some((scheme, host)) = lower.split_once("://") else { continue };
        let host = host.strip_suffix('/').unwrap_or(host);
        let host = match (scheme, host.rsplit_once(':')) {
            ("http", Some((host, "80"))) | ("https", Some((host, "443"))) => host,
            _ => host,
        };
        *origin = format!("{scheme}://{}", to_ascii_host(host));
    }
}

/// Returns the ASCII (IDNA) form of a host name, as used in requests and DNS (RFC 5891), or the input if it has none.
pub(crate) fn to_ascii_host(name: &str) -> Cow<'_, str> {
    if name.is_ascii() {
        return Cow::Borrowed(name);
    }
    let (wildcard, domain) = name.strip_prefix("*.").map_or(("", name), |domain| ("*.", domain));
    match idna::domain_to_ascii_cow(domain.as_bytes(), idna::AsciiDenyList::URL) {
        Ok(ascii) => Cow::Owned(format!("{wildcard}{ascii}")),
        Err(_) => Cow::Borrowed(name),
    }
}

/// Normalizes an IPv6 address, with or without brackets, to its form in the `Host` header: RFC 5952 in brackets. An
/// IPv4-mapped address becomes the IPv4 address. Returns `None` if the text is not an IPv6 address.
pub(crate) fn ipv6_host(text: &str) -> Option<String> {
    let bare = text.strip_circumfix('[', ']').unwrap_or(text);
    Some(match bare.parse::<Ipv6Addr>().ok()?.to_canonical() {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("[{address}]"),
    })
}

fn normalize_claim(claim: &mut String) {
    let (host, prefix) = split_claim(claim);
    // A URL is left as it is, for `validate` to report.
    if !is_claim_prefix(prefix) {
        return;
    }
    let mut host = host.to_owned();
    normalize_host_or_address(&mut host);
    *claim = host + prefix;
}

fn normalize_host_or_address(name: &mut String) {
    match ipv6_host(name) {
        Some(address) => *name = address,
        None => normalize_host(name),
    }
}

fn normalize_host(name: &mut String) {
    if !name.is_ascii() {
        *name = to_ascii_host(name).into_owned();
    }
}

fn normalize_target(target: &mut Target) {
    let address = &target.address;
    if target.source().is_some()
        || address.is_ascii()
        || address.starts_with("unix:")
        || address.contains("//")
    {
        return;
    }
    if let Some((host, port)) = address.rsplit_once(':') {
        target.address = format!("{}:{port}", to_ascii_host(host));
    }
}

#[cfg(test)]
mod tests {
    use super::to_ascii_host;
    use crate::{AppSpec, Format, parse};

    #[test]
    fn an_ipv6_host_is_stored_in_one_form_wherever_it_is_written() {
        let stored = |host: &str| {
            let text = format!(
                "[[app]]\nname = 'web'\nlisten = ['http:80']\nhosts = ['{host}']\ntargets = ['a:1']\n\
                 [[app.route]]\nname = 'r'\nmatch.host = ['{host}']\nredirect.host = '{host}'"
            );
            let app = parse(&text, Format::Toml).ok()?.remove(0);
            assert_eq!(app.route[0].matches.host, app.listen[0].hosts);
            assert_eq!(app.route[0].redirect.as_ref().unwrap().host.as_ref(), app.listen[0].hosts.first());
            Some(app.listen[0].hosts[0].clone())
        };
        for (host, expected) in [
            ("::1", Some("[::1]")),
            ("[::1]", Some("[::1]")),
            ("[2001:0DB8:0:0:0:0:0:A]", Some("[2001:db8::a]")),
            ("::ffff:192.0.2.1", Some("192.0.2.1")),
            ("[::1]:443", None),
            ("[::1].", None),
            ("[::1", None),
            ("*.[::1]", None),
            ("fe80::1%eth0", None),
            ("[192.0.2.1]", None),
        ] {
            assert_eq!(stored(host).as_deref(), expected, "{host}");
        }
    }

    #[test]
    fn the_api_normalises_ipv6_so_two_apps_cannot_claim_one_address() {
        let json =
            r#"{"name":"web","listen":[{"port":80,"protocol":"http","hosts":["[0::1]"]}],"targets":["a:1"]}"#;
        assert_eq!(AppSpec::from_json(json.as_bytes()).unwrap().listen[0].hosts, ["[::1]"]);
    }

    #[test]
    fn internationalized_host_names_are_converted_to_punycode() {
        for (name, expected) in [
            ("müller.example", "xn--mller-kva.example"),
            ("*.Müller.example", "*.xn--mller-kva.example"),
            ("例え。テスト", "xn--r8jz45g.xn--zckzah"),
            ("shop.example", "shop.example"),
            ("*.shop.example", "*.shop.example"),
            ("a b.müller", "a b.müller"),
        ] {
            assert_eq!(to_ascii_host(name), expected, "{name}");
        }
    }
}
