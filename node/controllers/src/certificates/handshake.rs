//! Determines whose TLS settings apply when several apps share a host name by serving different path prefixes. The path
//! is unknown during the TLS handshake, so one app handles the handshake for all of them. The data plane applies the
//! same rule. Performs no I/O.

use std::collections::BTreeMap;

use flotilla_spec::{AppSpec, claims, split_claim};

/// Records which app's TLS settings apply to the handshakes for each port and host name. Several apps may share a host
/// name by serving different path prefixes.
pub(super) struct Handshakes<'a> {
    /// For each port and host name (or wildcard), the app that handles the TLS handshakes, with its priority among the
    /// apps that share the name.
    by_host: BTreeMap<(u16, String), (Priority, &'a str)>,
    /// The port on which an app serves a path prefix of a host name, keyed by app and host name.
    prefixes: BTreeMap<(&'a str, String), u16>,
}

/// The priority that decides which of the apps sharing a host name handles its TLS handshakes; the lowest wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    WholeHost,
    Prefix { verifies_clients: bool, prefix: String },
}

impl<'a> Handshakes<'a> {
    pub(super) fn new(specs: impl Iterator<Item = &'a AppSpec>) -> Self {
        let mut handshakes = Handshakes { by_host: BTreeMap::new(), prefixes: BTreeMap::new() };
        for (spec, listen) in specs.flat_map(|spec| spec.listen.iter().map(move |listen| (spec, listen))) {
            let Some(tls) = &listen.tls else { continue };
            for claim in claims(spec, listen) {
                let ((host, prefix), app) = (split_claim(&claim), spec.name.as_str());
                let priority = match prefix {
                    "" => Priority::WholeHost,
                    _ => {
                        handshakes.prefixes.insert((app, host.to_owned()), listen.port);
                        Priority::Prefix {
                            verifies_clients: tls.client_ca.is_some(),
                            prefix: prefix.to_owned(),
                        }
                    }
                };
                let key = (listen.port, host.to_owned());
                if handshakes.by_host.get(&key).is_none_or(|(best, _)| priority < *best) {
                    handshakes.by_host.insert(key, (priority, app));
                }
            }
        }
        handshakes
    }

    /// Finds the app that performs the TLS handshakes for `host`, of which `app` serves only a path prefix. Returns
    /// that other app and its host name or wildcard that matches `host`; `None` if `app` performs the handshakes
    /// itself.
    pub(super) fn other_app(&self, app: &'a str, host: &str) -> Option<(&'a str, String)> {
        let port = *self.prefixes.get(&(app, host.to_owned()))?;
        let dots = || host.match_indices('.').map(|(dot, _)| dot);
        let by_suffix = dots().map(|dot| format!("*{}", &host[dot..]));
        let by_prefix = dots().rev().map(|dot| format!("{}*", &host[..=dot]));
        let names = [host.to_owned()].into_iter().chain(by_suffix).chain(by_prefix);
        let candidates = names.filter_map(|name| Some((self.by_host.get(&(port, name.clone()))?, name)));
        // Of equal priorities the first one wins, which is the most specific name.
        let ((_, other), name) = candidates.min_by_key(|((priority, _), _)| priority)?;
        (*other != app).then_some((*other, name))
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
        ];
        let table = |(name, port, claim, more)| {
            format!(
                "[[app]]\nname = '{name}'\nlisten = ['https:{port}']\nhosts = ['{claim}']\ntargets = ['a:1']\n{more}\n"
            )
        };
        let specs = parse(&apps.map(table).concat(), Format::Toml).unwrap();
        let handshakes = Handshakes::new(specs.iter());
        let other =
            |(name, _, claim, _)| handshakes.other_app(name, split_claim(claim).0).map_or("", |(app, _)| app);
        assert_eq!(apps.map(other), ["", "front", "", "", "previews", "blog", "", "blog"]);
    }
}
