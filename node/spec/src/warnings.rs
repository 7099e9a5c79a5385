//! Warnings about settings that are valid but risky or without effect. Performs no I/O.

use crate::{
    Access, AppSpec, ClientAuth, Limits, Listen, Override, Protocol, RedirectHttps, Retry, Route, Scheme,
    Tls, TlsVersion, UpstreamTls, protocols,
};

mod identity_headers;
mod other_proxies;
pub(crate) mod unreachable_routes;

/// Returns a one-sentence warning for each valid but risky setting in a spec.
pub fn warnings(spec: &AppSpec) -> Vec<String> {
    let pools =
        spec.pool.iter().map(|(name, pool)| (format!("pool.{name}.upstream.tls"), &pool.upstream.tls));
    let targets = [("upstream.tls".to_owned(), &spec.upstream.tls)].into_iter().chain(pools);
    let services = spec.access_tables().flat_map(|(path, access)| {
        let forward = access.forward.as_ref().map(|service| (format!("{path}.forward.tls"), &service.tls));
        forward
            .into_iter()
            .chain(access.ext_authz.as_ref().map(|service| (format!("{path}.ext_authz.tls"), &service.tls)))
    });
    let is_insecure = |tls: &UpstreamTls| tls.enabled && tls.insecure_accept_any_certificate;
    targets
        .map(|(path, tls)| (path, "a target", tls))
        .chain(services.map(|(path, tls)| (path, "the authorization service", tls)))
        .filter(|(_, _, tls)| tls.as_ref().is_some_and(is_insecure))
        .map(|(path, peer, _)| {
            format!("`{path}` accepts any certificate: an on-path attacker can impersonate {peer} and read all traffic")
        })
        .chain(unencrypted_issuers(spec))
        .chain(unused_settings(spec))
        .chain(crate::validate::placeholder::warnings(spec))
        .chain(retries_without_attempts(spec))
        .chain(identity_headers::warnings(spec))
        .chain(other_proxies::warnings(spec))
        .chain(ports_without_routes(spec))
        .chain(exempt_routes(spec))
        .chain(unused_schemes(spec))
        .chain(replaced_cache_keys(spec))
        .chain(routes_without_head(spec))
        .chain(bypassed_splits(spec))
        .chain(unused_filters(spec))
        .chain(path_prefix_warnings(spec))
        .chain(unreachable_routes::warnings(&spec.route))
        .chain(unreachable_routes::internal_warnings(&spec.route))
        .chain(unauthenticated_ports(spec))
        .collect()
}

fn unused_settings(spec: &AppSpec) -> impl Iterator<Item = String> {
    let unused = protocols::unused_settings(spec).into_iter().filter(|unused| !unused.is_error);
    unused.map(|unused| format!("{}: {}", unused.message, unused.help))
}

fn replaced_cache_keys(spec: &AppSpec) -> impl Iterator<Item = String> {
    let loses_key = move |route: &Route| {
        let kept = route.cache_rules.key.parts();
        matches!(route.cache, Override::Set(_))
            && spec.cache_rules.key.parts().iter().any(|part| !kept.contains(part))
    };
    spec.route.iter().enumerate().filter(move |(_, route)| loses_key(route)).map(|(index, route)| {
        format!(
            "the `cache` of route `{}` replaces the app's, so clients that the app's `cache.key` keeps apart share its responses: repeat the key there",
            route.label(index)
        )
    })
}

fn unused_schemes(spec: &AppSpec) -> impl Iterator<Item = String> {
    let may_arrive = |scheme: Scheme| {
        spec.listen.iter().any(|listen| {
            let is_own = listen.tls.is_some() == (scheme == Scheme::Https);
            let is_redirected =
                scheme == Scheme::Http && listen.tls.is_none() && listen.redirect_https != RedirectHttps::Off;
            (is_own || !listen.trusted_proxies.is_empty()) && !is_redirected
        })
    };
    let routes = spec.route.iter().enumerate();
    routes.filter(move |(_, route)| route.matches.scheme.is_some_and(|scheme| !may_arrive(scheme))).map(|(index, route)| {
        format!(
            "route `{}` never matches: no listener has its `scheme`, or `redirect_https` responds before any route",
            route.label(index)
        )
    })
}

fn retries_without_attempts(spec: &AppSpec) -> Option<String> {
    let default = Retry::default();
    let is_unused = |retry: &Retry| {
        retry.attempts == 1
            && retry.hedge.is_none()
            && (retry.on != default.on || retry.backoff != default.backoff)
    };
    let mut all = spec.route.iter().flat_map(|route| &route.retry).chain([&spec.retry]);
    all.any(is_unused).then(|| {
        "`retry.on` and `retry.backoff` have no effect with one attempt: add `attempts = 2`".to_owned()
    })
}

/// Warns about the TCP and UDP ports of an app whose HTTP ports have routes or limits on requests.
fn ports_without_routes(spec: &AppSpec) -> impl Iterator<Item = String> {
    let (limits, default) = (&spec.limits, Limits::default());
    let has_rules = protocols::has(spec, &[Protocol::Http])
        && (!spec.route.is_empty()
            || (limits.max_body_size, limits.max_in_flight)
                != (default.max_body_size, default.max_in_flight));
    spec.listen.iter().filter(move |listen| has_rules && listen.protocol != Protocol::Http).map(|listen| {
        format!(
            "routes, `max_body_size` and `max_in_flight` apply only to this app's HTTP ports, so `{}` bypasses them: \
             move that port to an app of its own",
            listen.short()
        )
    })
}

/// Warns about OpenID providers that are reached without TLS.
fn unencrypted_issuers(spec: &AppSpec) -> impl Iterator<Item = String> {
    let is_unencrypted =
        |access: &Access| access.oidc.as_ref().is_some_and(|oidc| oidc.issuer.starts_with("http:"));
    spec.access_tables().filter(move |(_, access)| is_unencrypted(access)).map(|(path, _)| {
        format!("`{path}.oidc.issuer` does not use HTTPS: an on-path attacker can sign in as any user")
    })
}

/// Warns about the routes that are exempt from the app's access control settings (`access`).
pub fn exempt_routes(spec: &AppSpec) -> impl Iterator<Item = String> {
    let routes = spec.route.iter().enumerate();
    routes.filter(|(_, route)| !route.access.inherit && spec.access != Access::default()).map(
        |(index, route)| {
            format!(
                "route `{}` has `inherit = false`: the app's `access` does not protect it",
                route.label(index)
            )
        },
    )
}

/// Warns about routes whose access rules apply to GET but not to HEAD, because most servers handle both methods with
/// the same code.
fn routes_without_head(spec: &AppSpec) -> impl Iterator<Item = String> {
    let is_evadable = |route: &Route| {
        let matches = |method: &str| route.matches.methods.iter().any(|listed| listed == method);
        route.access.inherit && route.access != Access::default() && matches("GET") && !matches("HEAD")
    };
    spec.route.iter().enumerate().filter(move |(_, route)| is_evadable(route)).map(|(index, route)| {
        format!(
            "the `access` of route `{}` applies to GET but not to HEAD: add \"HEAD\" to `methods`",
            route.label(index)
        )
    })
}

/// For an app that serves only a path prefix of a shared host, warns about settings whose effect depends on the other
/// apps on that host.
fn path_prefix_warnings(spec: &AppSpec) -> impl Iterator<Item = String> {
    let has_client_ca =
        spec.listen.iter().filter_map(|listen| listen.tls.as_ref()).any(|tls| tls.client_ca.is_some());
    let requires_tls13 = spec
        .listen
        .iter()
        .filter_map(|listen| listen.tls.as_ref())
        .any(|tls| tls.min_version == TlsVersion::V13);
    let mut all_tls = spec.listen.iter().filter_map(|listen| listen.tls.as_ref());
    let limits_algorithms = all_tls.any(|tls| !(tls.ciphers.is_empty() && tls.groups.is_empty()));
    let limits_headers = spec.limits.max_header_size < Limits::default().max_header_size;
    [
        (requires_tls13 || limits_headers, "`tls.min_version` and `limits.max_header_size` take effect before the path is known: unless an app has the whole host, they can also reject the clients of its other path prefixes"),
        (!spec.placement.require.is_empty(), "on nodes that `placement.require` excludes, requests for the app's path prefix get a 503: give all apps of the host the same placement"),
        (limits_algorithms, "the app with the whole host does the handshake: give it the same `tls.ciphers` and `tls.groups`, or requests for this path prefix can get a 421"),
        (has_client_ca, "`client_ca` works below a path prefix only if the app with the whole host requests client certificates too"),
    ]
    .into_iter()
    .filter(|(applies, _)| *applies && spec.has_path_prefix())
    .map(|(_, warning)| warning.to_owned())
}

/// Returns a warning for each route that splits traffic between pools by weight, if another route sends clients to one
/// of these pools directly. A client that gets a sticky session cookie on that other route bypasses the weights.
fn bypassed_splits(spec: &AppSpec) -> impl Iterator<Item = String> {
    let mut pools = spec.pools_outside_splits();
    pools.retain(|name| spec.pools().any(|pool| pool.name == *name && pool.balance.sticky_cookie.is_some()));
    let splits = spec
        .route
        .iter()
        .enumerate()
        .filter(|(_, route)| route.sticky.is_none() && route.weighted_pools().count() > 1);
    splits.filter_map(move |(index, route)| {
        let pool = route.weighted_pools().find(|pool| pools.contains(pool))?;
        Some(format!(
            "the split of route `{}` skips clients that got the sticky cookie of pool `{pool}` on another route: set `sticky = \"client_ip\"` on the route to split all clients",
            route.label(index)
        ))
    })
}

fn unused_filters(spec: &AppSpec) -> impl Iterator<Item = String> {
    let is_listed =
        |name| spec.route.iter().flat_map(|route| route.filter.iter().flatten()).any(|listed| listed == name);
    spec.filter.iter().filter(move |filter| !filter.enabled && !is_listed(&filter.name)).map(|filter| {
        format!("filter `{}` never runs: it has `enabled = false`, and no route lists it", filter.name)
    })
}

/// Warns about the plaintext ports of an app that requires client certificates on another port.
fn unauthenticated_ports(spec: &AppSpec) -> impl Iterator<Item = String> {
    let is_required = |tls: &Tls| tls.client_ca.is_some() && tls.client_auth == ClientAuth::Require;
    let requires_certificates = spec.listen.iter().filter_map(|listen| listen.tls.as_ref()).any(is_required);
    let is_plain = |listen: &Listen| listen.tls.is_none() && listen.redirect_https == RedirectHttps::Off;
    spec.listen.iter().filter(move |listen| requires_certificates && is_plain(listen)).map(|listen| {
        let hint = match listen.protocol {
            Protocol::Http => "set `redirect_https = true`, or remove the port",
            Protocol::Tcp | Protocol::Udp => "remove the port unless this is intended",
        };
        format!(
            "`client_ca` requires client certificates, but `{}` serves clients without one: {hint}",
            listen.short()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Format, parse};

    #[test]
    fn settings_that_a_listener_overrules_produce_a_warning() {
        for (settings, expected) in [
            ("listen = ['http:80', 'https:443']\nroute = [{ match.scheme = 'http' }]", None),
            ("listen = ['http:80']\nroute = [{ match.scheme = 'https' }]", Some("never matches")),
            (
                "listen = ['http:80', 'https:443']\nredirect_https = true\nroute = [{ match.scheme = 'http' }]",
                Some("never matches"),
            ),
            ("listen = ['https:443']\nhosts = ['a.test/b']\ntls.groups = ['x25519']", Some("421")),
        ] {
            let text = format!("[[app]]\nname = 'web'\ntargets = ['a:1']\n{settings}");
            let all = warnings(&parse(&text, Format::Toml).unwrap()[0]).concat();
            assert!(expected.map_or(all.is_empty(), |text| all.contains(text)), "{settings}: {all}");
        }
    }

    #[test]
    fn disabling_certificate_verification_produces_a_warning() {
        let warnings_for = |tls: &str| {
            let text = format!(
                "[[app]]\nname = \"web\"\nlisten = [\"http:80\"]\ntargets = [\"a:1\"]\nupstream = {{ tls = {{ {tls} }} }}"
            );
            warnings(&parse(&text, Format::Toml).unwrap()[0])
        };
        let [one] = &warnings_for("insecure_accept_any_certificate = true")[..] else {
            panic!("one warning")
        };
        assert!(one.starts_with("`upstream.tls` accepts any certificate"), "{one}");
        assert!(warnings_for("").is_empty());
        assert!(warnings_for("enabled = false, insecure_accept_any_certificate = true").is_empty());
    }

    #[test]
    fn a_plaintext_port_on_an_app_that_requires_mtls_produces_a_warning() {
        let both = "'http:80', 'https:443'";
        for (listen, more, expected) in [
            (both, "tls.client_ca = 'staff'", &["`http:80`"][..]),
            ("9000, 'tls:9443'", "tls.client_ca = 'staff'", &["`tcp:9000`"]),
            (both, "tls.client_ca = 'staff'\nredirect_https = true", &[]),
            (both, "tls = { client_ca = 'staff', client_auth = 'optional' }", &[]),
            (both, "", &[]),
            ("'https:443'", "tls.client_ca = 'staff'", &[]),
        ] {
            let text = format!("[[app]]\nname = 'web'\nlisten = [{listen}]\ntargets = ['a:1']\n{more}");
            let found = warnings(&parse(&text, Format::Toml).unwrap()[0]);
            assert_eq!(found.len(), expected.len(), "{text}: {found:?}");
            assert!(found.iter().zip(expected).all(|(warning, port)| warning.contains(port)), "{found:?}");
        }
    }
}
