//! Advice about valid specs: risks that the author has chosen, and effects that depend on more than the spec. Whatever
//! would give a wrong result is an error of `validate` instead. Performs no I/O.

use crate::{Access, AppSpec, Limits, TlsVersion, UpstreamTls, validate::placeholder};

/// Returns one sentence for each piece of advice.
pub fn warnings(spec: &AppSpec) -> Vec<String> {
    unverified_peers(spec)
        .chain(unencrypted_issuers(spec))
        .chain(placeholder::warnings(spec))
        .chain(bypassed_splits(spec))
        .chain(unused_filters(spec))
        .chain(path_prefix_warnings(spec))
        .collect()
}

fn unverified_peers(spec: &AppSpec) -> impl Iterator<Item = String> {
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
        .filter(move |(_, _, tls)| tls.as_ref().is_some_and(is_insecure))
        .map(|(path, peer, _)| {
            format!("`{path}` accepts any certificate: an on-path attacker can impersonate {peer} and read all traffic")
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Format, parse};

    #[test]
    fn a_chosen_risk_produces_a_warning() {
        let insecure = "insecure_accept_any_certificate = true";
        for (settings, expected) in [
            (format!("upstream.tls = {{ {insecure} }}"), Some("`upstream.tls` accepts any certificate")),
            (format!("upstream.tls = {{ enabled = false, {insecure} }}"), None),
            ("upstream.tls = {}".to_owned(), None),
            ("hosts = ['a.test/b']\ntls.groups = ['x25519']".to_owned(), Some("421")),
        ] {
            let text =
                format!("[[app]]\nname = 'web'\nlisten = ['https:443']\ntargets = ['a:1']\n{settings}");
            let all = warnings(&parse(&text, Format::Toml).unwrap()[0]).concat();
            assert!(expected.map_or(all.is_empty(), |text| all.contains(text)), "{settings}: {all}");
        }
    }
}
