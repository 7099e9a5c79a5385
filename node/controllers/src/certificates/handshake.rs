//! Determines whose TLS settings apply when several apps share a host name by serving different path prefixes. The path
//! is unknown during the TLS handshake, so one app handles the handshake for all of them. The data plane applies the
//! same rule. Performs no I/O.

use std::collections::BTreeMap;

use flotilla_proxy::certificate::select::Strictness;
use flotilla_raft_store::Teams;
use flotilla_spec::{AppSpec, ClientAuth, claims, split_claim};

/// Records which app's TLS settings apply to the handshakes for each port and host name. Several apps may share a host
/// name by serving different path prefixes.
pub(super) struct Handshakes<'a> {
    /// By port and host name or wildcard.
    by_host: BTreeMap<(u16, String), Candidate<'a>>,
    /// The port on which an app serves a path prefix of a host name, keyed by app and host name.
    prefixes: BTreeMap<(&'a str, String), u16>,
}

/// One of the apps that share a host name. The lowest handles its TLS handshakes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate<'a> {
    has_prefix: bool,
    verifies_clients: bool,
    /// With whether clients must trust the internal CA.
    strictness: (Strictness, bool),
    prefix: String,
    app: &'a str,
    team: Option<&'a str>,
}

impl<'a> Handshakes<'a> {
    pub(super) fn new(specs: impl Iterator<Item = &'a AppSpec>, teams: &'a Teams) -> Self {
        let mut handshakes = Handshakes { by_host: BTreeMap::new(), prefixes: BTreeMap::new() };
        for (spec, listen) in specs.flat_map(|spec| spec.listen.iter().map(move |listen| (spec, listen))) {
            let Some(tls) = &listen.tls else { continue };
            for claim in claims(spec, listen) {
                let ((host, prefix), app) = (split_claim(&claim), spec.name.as_str());
                let (has_prefix, verifies_clients) = (!prefix.is_empty(), tls.client_ca.is_some());
                let requires_certificate = verifies_clients && tls.client_auth == ClientAuth::Require;
                let strictness =
                    (Strictness::new(requires_certificate, tls.min_version, &tls.alpn), tls.internal);
                let (prefix, team) = (prefix.to_owned(), teams.team_of_app(&spec.name));
                let candidate = Candidate { has_prefix, verifies_clients, strictness, prefix, app, team };
                handshakes.prefixes.extend(has_prefix.then(|| ((app, host.to_owned()), listen.port)));
                let key = (listen.port, host.to_owned());
                if handshakes.by_host.get(&key).is_none_or(|best| candidate < *best) {
                    handshakes.by_host.insert(key, candidate);
                }
            }
        }
        handshakes
    }

    /// Finds the app that performs the TLS handshakes for `host`, of which `app` serves only a path prefix. Returns
    /// that other app and its host name or wildcard that matches `host`; `None` if `app` performs the handshakes
    /// itself. `covers` says whether the certificate of an app for one of its names is valid for `host`.
    pub(super) fn other_app(
        &self,
        app: &'a str,
        host: &str,
        covers: impl Fn(&str, &str) -> bool,
    ) -> Option<(&'a str, String)> {
        let port = *self.prefixes.get(&(app, host.to_owned()))?;
        let dots = || host.match_indices('.').map(|(dot, _)| dot);
        let by_suffix = dots().map(|dot| format!("*{}", &host[dot..]));
        let by_prefix = dots().rev().map(|dot| format!("{}*", &host[..=dot]));
        let find = |name: String| Some((self.by_host.get(&(port, name.clone()))?, name));
        let (exact, name) = find(host.to_owned())?;
        let wildcard = by_suffix.chain(by_prefix).find_map(find).filter(|(wide, name)| {
            let imposes =
                wide.team.is_some() && wide.team != exact.team && wide.strictness > exact.strictness;
            let is_unsuitable = imposes || !covers(wide.app, name);
            exact.has_prefix && !(is_unsuitable && covers(exact.app, host))
        });
        let (other, name) = wildcard.unwrap_or((exact, name));
        (other.app != app).then_some((other.app, name))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_spec::{Format, parse};

    use super::*;

    #[test]
    fn the_whole_host_wins_and_otherwise_the_first_prefix_without_a_client_ca() {
        let apps = [
            ("front", 443, "shop.example", ""),
            ("api", 443, "shop.example/api", ""),
            ("elsewhere", 8443, "shop.example/x", ""),
            ("previews", 443, "*.preview.example", ""),
            ("docs", 443, "a.preview.example/docs", ""),
            ("admin", 443, "b.example/admin", "tls.client_ca = 'staff'"),
            ("blog", 443, "b.example/blog", ""),
            ("wiki", 443, "b.example/wiki", ""),
            ("about", 443, "b.example/about", "tls.internal = true"),
        ];
        let table = |(name, port, claim, more)| {
            format!(
                "[[app]]\nname = '{name}'\nlisten = ['https:{port}']\nhosts = ['{claim}']\ntargets = ['a:1']\n{more}\n"
            )
        };
        let specs = parse(&apps.map(table).concat(), Format::Toml).unwrap();
        let teams = Teams::default();
        let handshakes = Handshakes::new(specs.iter(), &teams);
        assert_eq!(handshakes.other_app("docs", "a.preview.example", |app, _| app == "docs"), None);
        let other = |(name, _, claim, _)| {
            handshakes.other_app(name, split_claim(claim).0, |_, _| true).map_or("", |(app, _)| app)
        };
        assert_eq!(apps.map(other), ["", "front", "", "", "previews", "blog", "", "blog", "blog"]);
    }
}
