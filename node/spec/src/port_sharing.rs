//! Rules for apps that share a port: the host names that each app claims, and the settings that must match.

use std::collections::BTreeSet;

use crate::{AppSpec, Listen, Placement, Protocol};

/// The wildcard host of a port's default app, which serves all host names that no other app on the port serves.
pub const ANY_HOST: &str = "*";

/// Maximum length in bytes of the path prefix that may follow a listener's host name, as in `shop.example/api`.
const PREFIX_BYTES_MAX: usize = 255;

/// Name of the default pool, which an app's top-level `targets` field defines. It receives all traffic that matches no
/// route.
pub(crate) const DEFAULT_POOL: &str = "default";

/// Returns the host names that an app serves on a listener's port, in lower case and without a trailing dot.
///
/// If the listener lists hosts, those are returned, each with its path prefix, as in `shop.example/api` (see
/// [`split_claim`]). Otherwise the hosts of the app's routes are returned, provided that every route lists hosts and
/// the app has no default upstream pool. In all other cases the result is the wildcard [`ANY_HOST`].
pub fn claims(app: &AppSpec, listen: &Listen) -> BTreeSet<String> {
    if !listen.hosts.is_empty() {
        return listen.hosts.iter().map(|host| normalize_host(host)).collect();
    }
    // If the app has HTTP ports as well, its routes are for requests and not for TCP sessions.
    let is_routed =
        listen.protocol == Protocol::Http || app.listen.iter().all(|listen| listen.protocol == Protocol::Tcp);
    let only_listed_hosts = !app.route.is_empty()
        && app.targets.is_empty()
        && !app.pool.contains_key(DEFAULT_POOL)
        && app.route.iter().all(|route| !route.matches.host.is_empty());
    if !(is_routed && only_listed_hosts) {
        return BTreeSet::from([ANY_HOST.to_owned()]);
    }
    app.route.iter().flat_map(|route| &route.matches.host).map(|host| normalize_host(host)).collect()
}

/// The error message and hint for a UDP port that conflicts with an HTTP/3 listener of the same number.
/// [`settings_mismatch`] does not detect this conflict, because it compares only listeners of the same port and
/// transport.
pub const HTTP3_TAKES_UDP: &str =
    "HTTP/3 uses the UDP port of the same number: use another port, or remove `http3`";

/// Splits a listener's host entry, such as `shop.example/api`, into its host name and its path prefix. The prefix has
/// no trailing slash, so it is empty for a whole host.
pub fn split_claim(claim: &str) -> (&str, &str) {
    let (host, prefix) = claim.split_at(claim.find('/').unwrap_or(claim.len()));
    (host, prefix.strip_suffix('/').unwrap_or(prefix))
}

/// Whether the host pattern `pattern` matches every host and path that the host pattern `claim` matches. Both may be
/// wildcards or have a path prefix.
pub fn covers(pattern: &str, claim: &str) -> bool {
    let ((pattern, wide), (host, narrow)) = (split_claim(pattern), split_claim(claim));
    let host = host.trim_matches(['[', ']']);
    let covers_host = match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
        _ if pattern == ANY_HOST => true,
        (Some(domain), _) => host.ends_with(domain),
        (None, Some(start)) => host.starts_with(start),
        (None, None) => pattern.trim_matches(['[', ']']) == host,
    };
    covers_host && narrow.strip_prefix(wide).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the ports and hosts whose requests an app must keep until another app serves them, if one change replaces both
/// specs. Each pair has a spec before and after that change.
pub fn handed_over(
    (old, new): (&AppSpec, &AppSpec),
    receiver: (Option<&AppSpec>, &AppSpec),
) -> Vec<(u16, String)> {
    let ([had, keeps, gets], owned) =
        ([old, new, receiver.1].map(port_claims), receiver.0.map(port_claims).unwrap_or_default());
    let includes =
        |wide: &(u16, String), narrow: &(u16, String)| wide.0 == narrow.0 && covers(&wide.1, &narrow.1);
    let is_dropped = |claim: &(u16, String)| !keeps.iter().any(|kept| includes(kept, claim));
    // An app that keeps the wider claim may still have dropped the rules for this part of it.
    let has_other_rules = old.route != new.route || old.access != new.access;
    let is_taken = |claim: &&(u16, String)| {
        had.iter().any(|own| match includes(own, claim) {
            true => is_dropped(claim) || has_other_rules && !keeps.contains(*claim),
            false => includes(claim, own) && is_dropped(own),
        })
    };
    gets.difference(&owned).filter(is_taken).cloned().collect()
}

/// Returns the [`claims`] of an app on its fixed TCP ports.
pub fn port_claims(app: &AppSpec) -> BTreeSet<(u16, String)> {
    let fixed = app.listen.iter().filter(|listen| listen.port != 0 && listen.protocol != Protocol::Udp);
    fixed.flat_map(|listen| claims(app, listen).into_iter().map(|host| (listen.port, host))).collect()
}

/// Whether a path prefix is valid after a listener's host name, as in `shop.example/api`. It must consist of segments
/// of unreserved characters (RFC 3986 §2.3), which have only one normalised form. The empty prefix is valid.
pub fn is_claim_prefix(prefix: &str) -> bool {
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let is_segment =
        |segment: &str| !matches!(segment, "" | "." | "..") && segment.bytes().all(is_unreserved);
    prefix.len() <= PREFIX_BYTES_MAX && prefix.split('/').skip(1).all(is_segment)
}

fn normalize_host(claim: &str) -> String {
    let (host, prefix) = split_claim(claim);
    host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase() + prefix
}

/// Returns the reason why two apps cannot share a port, not even temporarily while both are updated; `None` if they can.
pub fn conflict(one: &Listen, other: &Listen) -> Option<&'static str> {
    if one.address != other.address {
        return Some("they listen on different addresses");
    }
    if one.protocol != other.protocol {
        return Some("one uses HTTP and the other TCP");
    }
    (one.tls.is_some() != other.tls.is_some()).then_some("one terminates TLS and the other does not")
}

pub const TRUST_MISMATCH: &str = "they differ in `proxy_protocol` or `trusted_proxies`";

/// Returns the reason why the listener settings of two apps prevent them from sharing a port, regardless of their host
/// names; `None` if they can share it.
pub fn settings_mismatch(one: &Listen, other: &Listen) -> Option<&'static str> {
    if let Some(reason) = conflict(one, other) {
        return Some(reason);
    }
    if one.socket != other.socket {
        return Some("their `socket` options differ");
    }
    let is_silent = one.takes_port_settings() || other.takes_port_settings();
    (!is_silent && one.trust() != other.trust()).then_some(TRUST_MISMATCH)
}

/// Whether no node can satisfy the placement rules of both apps: they have no region in common, or require different
/// values for a node label.
pub fn are_disjoint(one: &Placement, other: &Placement) -> bool {
    let is_anywhere = one.regions.is_empty() || other.regions.is_empty();
    let share_region = is_anywhere || one.regions.iter().any(|region| other.regions.contains(region));
    let differs = |(label, value)| other.require.get(label).is_some_and(|wanted| wanted != value);
    !share_region || one.require.iter().any(differs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Format, parse};

    fn app(rest: &str) -> AppSpec {
        let text = format!("[[app]]\nname = \"web\"\n{rest}");
        parse(&text, Format::Toml).unwrap_or_else(|error| panic!("{error:?}")).remove(0)
    }

    #[track_caller]
    fn check(rest: &str, expected: &[&str]) {
        let app = app(rest);
        let claims = claims(&app, &app.listen[0]);
        assert_eq!(claims.iter().map(String::as_str).collect::<Vec<_>>(), expected, "{rest}");
    }

    #[test]
    fn an_app_claims_its_listed_hosts_or_else_the_default_host() {
        let routed = "pool.p.targets = [\"a:1\"]\n[[app.route]]\nname = \"r\"\npool = \"p\"\n";
        check("listen = [\"http:80\"]\ntargets = [\"a:1\"]", &["*"]);
        check(
            "listen = [{ port = 80, protocol = \"http\", hosts = [\"B.test.\", \"*.a.test\"] }]\ntargets = [\"a:1\"]",
            &["*.a.test", "b.test"],
        );
        check(&format!("listen = [\"http:80\"]\n{routed}match = {{ host = [\"A.test\"] }}"), &["a.test"]);
        check(&format!("listen = [\"http:80\"]\n{routed}match = {{ path_prefix = \"/\" }}"), &["*"]);
        check(
            &format!(
                "listen = [\"http:80\"]\ntargets = [\"a:1\"]\n{routed}match = {{ host = [\"a.test\"] }}"
            ),
            &["*"],
        );
        check(
            &format!(
                "listen = [\"http:80\"]\npool.default.targets = [\"a:1\"]\n{routed}match = {{ host = [\"a.test\"] }}"
            ),
            &["*"],
        );
        check(&format!("listen = [443]\n{routed}match = {{ host = [\"a.test\"] }}"), &["a.test"]);
    }

    #[test]
    fn the_apps_of_a_port_agree_on_whether_only_the_proxy_header_counts() {
        let listen = |header: &str| {
            let trust = "proxy_protocol = 'require', trusted_proxies = ['10.0.0.0/8']";
            let listen =
                format!("{{ port = 80, protocol = 'http', {trust}, client_ip_header = '{header}' }}");
            app(&format!("listen = [{listen}]\ntargets = ['a:1']")).listen.remove(0)
        };
        assert_eq!(settings_mismatch(&listen("x-real-ip"), &listen("x-client")), None);
        assert_eq!(settings_mismatch(&listen("x-real-ip"), &listen("proxy_protocol")), None);
    }

    #[test]
    fn apps_with_disjoint_placements_may_use_the_same_port() {
        let check = |one: &str, other: &str, overlap: bool| {
            let app = |name: &str, placement: &str| {
                let listen = "listen = [80]\ntargets = [\"a:1\"]";
                format!("[[app]]\nname = \"{name}\"\n{listen}\nplacement = {{ {placement} }}\n")
            };
            let parsed = parse(&(app("one", one) + &app("two", other)), Format::Toml);
            assert_eq!(parsed.is_err(), overlap, "{one} and {other}");
        };
        check("require = { disk = \"ssd\" }", "require = { disk = \"hdd\" }", false);
        check("require = { disk = \"ssd\" }", "require = { rack = \"1\" }", true);
        check("regions = [\"fra\"]", "regions = [\"ams\"]", false);
        check("regions = [\"fra\", \"ams\"]", "regions = [\"ams\"]", true);
        check("regions = [\"fra\"]", "", true);
    }

    const HTTP3: &str = "{ port = 443, protocol = \"http\", tls.http3 = true }";
    const TAKES_UDP: &str = "app `one` listens on port 443 too, and HTTP/3 uses the UDP port of the same number: use another port, or remove `http3`";

    #[test]
    fn apps_in_one_file_share_a_port_by_host_name() {
        let first_error = |one: &str, other: &str| {
            let app = |name: &str, listen: &str| {
                format!("[[app]]\nname = \"{name}\"\nlisten = [{listen}]\ntargets = [\"a:1\"]\n")
            };
            parse(&(app("one", one) + &app("two", other)), Format::Toml)
                .err()
                .map(|all| all[0].message.clone())
        };
        let http = |rest: &str| format!("{{ port = 80, protocol = \"http\", {rest} }}");
        let (a, b) = (http("hosts = [\"a.test\"]"), http("hosts = [\"b.test\", \"c.test\"]"));
        for (one, other, expected) in [
            (&*a, &*b, None),
            (&a, "\"http:80\"", None),
            ("80", "80", Some("app `one` listens on port 80 too")),
            (&b, &http("hosts = [\"C.test\"]"), Some("app `one` listens on port 80 too, for `c.test`")),
            ("80", &b, Some("app `one` listens on port 80 too, and one uses HTTP and the other TCP")),
            ("\"udp:443\"", "\"https:443\"", None),
            ("\"udp:443\"", HTTP3, Some(TAKES_UDP)),
            (HTTP3, "\"udp:443\"", Some(TAKES_UDP)),
            (HTTP3, "\"udp:444\"", None),
        ] {
            assert_eq!(first_error(one, other).as_deref(), expected, "{one} {other}");
        }
    }

    #[test]
    fn only_tls_settings_and_names_may_differ() {
        let listen = |text: &str| app(&format!("listen = [{text}]\ntargets = [\"a:1\"]")).listen.remove(0);
        let check = |one: &str, other: &str, expected: Option<&str>| {
            assert_eq!(settings_mismatch(&listen(one), &listen(other)), expected, "{one} {other}");
        };
        check(
            "\"http:80\"",
            "{ port = 80, protocol = \"http\", hosts = [\"a.test\"], max_connections = 7 }",
            None,
        );
        check("80", "\"http:80\"", Some("one uses HTTP and the other TCP"));
        check("\"https:443\"", "\"http:443\"", Some("one terminates TLS and the other does not"));
        let tls = |text: &str| format!("{{ port = 443, protocol = \"http\", tls = {{ {text} }} }}");
        check("\"https:443\"", &tls("certificate = \"a\""), None);
        check("\"https:443\"", &tls("min_version = \"1.3\", client_ca = \"staff\""), None);
        check("80", "{ port = 80, address = \"127.0.0.1\" }", Some("they listen on different addresses"));
    }
}
