//! Warnings about settings that are valid but risky. Performs no I/O.

use crate::{AppSpec, ClientAuth, Listen, Protocol, RedirectHttps, Tls, UpstreamTls};

/// Returns a one-sentence warning for each valid but risky setting in a spec.
pub fn warnings(spec: &AppSpec) -> Vec<String> {
    let access = &spec.access;
    let tls: [(&str, &str, Option<&UpstreamTls>); 3] = [
        ("upstream.tls", "a target", spec.upstream.tls.as_ref()),
        (
            "access.forward.tls",
            "the authorization service",
            access.forward.as_ref().and_then(|service| service.tls.as_ref()),
        ),
        (
            "access.ext_authz.tls",
            "the authorization service",
            access.ext_authz.as_ref().and_then(|service| service.tls.as_ref()),
        ),
    ];
    let is_insecure =
        |tls: Option<&UpstreamTls>| tls.is_some_and(|tls| tls.enabled && tls.insecure_accept_any_certificate);
    tls.into_iter()
        .filter(|(_, _, tls)| is_insecure(*tls))
        .map(|(path, peer, _)| {
            format!("`{path}` accepts any certificate: an on-path attacker can impersonate {peer} and read all traffic")
        })
        .chain(unauthenticated_ports(spec))
        .collect()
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
