//! Determines whose TLS settings apply when several apps share a host name by serving different path prefixes. The path
//! is unknown during the TLS handshake, so one app handles the handshake for all of them. The data plane applies the
//! same rule. Performs no I/O.

use std::collections::BTreeMap;

use flotilla_proxy::certificate::select::{HandshakeRank, Rank, Strictness, Validity};
use flotilla_raft_store::Teams;
use flotilla_spec::{ANY_HOST, AppSpec, ClientAuth, Listen, Tls, claims, split_claim};

use crate::usage::{Catalog, HostSelection};

struct Candidate<'a> {
    spec: &'a AppSpec,
    listen: &'a Listen,
    tls: &'a Tls,
    /// The host or wildcard that it claims.
    name: String,
}

/// Returns the selection of the app that does the handshakes, by each other app with a prefix and its host.
pub(crate) fn of_prefixes<'a>(
    catalog: &Catalog<'a>,
    teams: &Teams,
) -> BTreeMap<(&'a str, String), HostSelection<'a>> {
    let mut by_host = BTreeMap::<(u16, String), BTreeMap<String, Candidate<'a>>>::new();
    for (spec, listen) in catalog.specs().flat_map(|spec| spec.listen.iter().map(move |it| (spec, it))) {
        let Some(tls) = &listen.tls else { continue };
        for claim in claims(spec, listen) {
            let (host, prefix) = split_claim(&claim);
            let candidate = Candidate { spec, listen, tls, name: host.to_owned() };
            by_host.entry((listen.port, host.to_owned())).or_default().insert(prefix.to_owned(), candidate);
        }
    }
    let mut found = BTreeMap::new();
    for ((port, host), apps) in &by_host {
        let select = |it: &Candidate<'a>| {
            let name = if it.tls.acme || it.tls.internal { &it.name } else { host };
            catalog.select(it.spec, it.listen, name.clone())
        };
        let rank = |it: &&Candidate<'a>| {
            let (HostSelection { ranked, has_files, .. }, tls) = (select(it), it.tls);
            let stored = ranked.iter().find(|(_, entry)| entry.facts.covers(host)).map(|(rank, _)| *rank);
            let file = (has_files && it.name != ANY_HOST).then(|| Rank::listed(Validity::Valid, false));
            let is_required = tls.client_ca.is_some() && tls.client_auth == ClientAuth::Require;
            HandshakeRank::new(
                stored.or(file),
                tls.internal,
                Strictness::new(is_required, tls.min_version, &tls.alpn),
            )
        };
        let whole = |name: String| by_host.get(&(*port, name))?.get("");
        let chosen = apps.get("").or_else(|| {
            let dots = || host.match_indices('.').map(|(dot, _)| dot);
            let by_suffix = dots().map(|dot| format!("*{}", &host[dot..]));
            let wildcard =
                by_suffix.chain(dots().rev().map(|dot| format!("{}*", &host[..=dot]))).find_map(whole);
            let catch_all = whole(ANY_HOST.to_owned()).filter(|_| wildcard.is_none());
            let chosen = HandshakeRank::choose(apps.values(), wildcard, catch_all, rank, |app, other| {
                let [own, other] = [app, other].map(|it| teams.team_of_app(&it.spec.name));
                own.is_some() && own != other
            });
            chosen.map(|(app, _)| app)
        });
        let Some(chosen) = chosen else { continue };
        let others = apps.values().filter(|it| it.spec.name != chosen.spec.name);
        found.extend(others.map(|it| ((it.spec.name.as_str(), host.clone()), select(chosen))));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        desired::tests::add_app,
        usage::tests::{NOW, fleet},
    };

    #[test]
    fn the_whole_host_wins_and_otherwise_the_app_that_fails_the_fewest_clients() {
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
            ("pending", 443, "a.corp.example/a", "tls.internal = true"),
        ];
        let table = |(name, port, claim, more)| {
            format!(
                "[[app]]\nname = '{name}'\nlisten = ['https:{port}']\nhosts = ['{claim}']\ntargets = ['a:1']\n{more}\n"
            )
        };
        let mut fleet = fleet();
        fleet.apps = fleet.apps.into_iter().filter(|(name, _)| name.as_str() == "all").collect();
        for app in apps {
            add_app(&mut fleet, &table(app));
        }
        let found = of_prefixes(&Catalog::new(&fleet, NOW), &fleet.teams);
        let other =
            |(name, _, claim, _)| found.get(&(name, split_claim(claim).0.to_owned())).map_or("", |it| it.app);
        assert_eq!(apps.map(other), ["", "front", "", "", "previews", "blog", "", "blog", "blog", "all"]);
    }
}
