//! Hosts that the fleet gets certificates for. PURE.

use std::collections::BTreeMap;

use flotilla_raft_store::{Fleet, Origin, Timestamp};
use flotilla_spec::{AppName, AppSpec, Listen};

/// The certificates that an app cannot do without: their hosts in lower case, each with who makes it.
pub(crate) fn needs(spec: &AppSpec) -> impl Iterator<Item = (String, Origin)> + '_ {
    let of_listen = |listen: &Listen| {
        let tls = listen.tls.as_ref()?;
        match (tls.acme, tls.internal) {
            (true, _) => Some(Origin::Ordered),
            (false, true) => Some(Origin::Internal),
            (false, false) => None,
        }
    };
    let made = spec.listen.iter().filter_map(move |listen| Some((listen, of_listen(listen)?)));
    let hosts = made.flat_map(|(listen, origin)| listen.hosts.iter().map(move |host| (host, origin)));
    let hosts = hosts.map(|(host, origin)| (host.trim_end_matches('.').to_ascii_lowercase(), origin));
    let shows = spec.upstream.tls.as_ref().is_some_and(|tls| tls.enabled && tls.internal);
    hosts.chain(shows.then(|| (identity(&spec.name), Origin::Internal)))
}

/// The name of an app in the certificate that its targets are shown.
pub(crate) fn identity(app: &AppName) -> String {
    format!("{app}.app.internal")
}

/// What all apps need, as they serve and as they are to serve. A host below a wildcard that has a certificate, or gets one,
/// needs none of its own.
pub(crate) fn of_fleet(fleet: &Fleet) -> BTreeMap<String, Origin> {
    let mut wanted = BTreeMap::new();
    let mut want = |spec: &AppSpec| {
        for (host, origin) in needs(spec) {
            let known = wanted.entry(host).or_insert(origin);
            // A client that believes the fleet's own authority believes others, too.
            if origin == Origin::Ordered {
                *known = origin;
            }
        }
    };
    for (name, app) in fleet.apps.iter().filter(|(_, app)| !app.deleted) {
        want(&app.spec);
        let serving = app.serving.filter(|serving| *serving != app.wanted);
        if let Some(generation) = serving.and_then(|serving| fleet.generations.get(&(name.clone(), serving)))
        {
            want(&generation.spec);
        }
    }
    let is_below = |host: &String| {
        let Some((_, above)) = host.split_once('.') else { return false };
        let above = format!("*.{above}");
        let known = fleet.certificates.get(&above);
        above != *host
            && (wanted.contains_key(&above) || known.is_some_and(|known| known.origin == Origin::Imported))
    };
    wanted.iter().filter(|(host, _)| !is_below(host)).map(|(host, origin)| (host.clone(), *origin)).collect()
}

/// The first host of an app that has no certificate yet, with who makes it.
pub(crate) fn missing(fleet: &Fleet, spec: &AppSpec) -> Option<(String, Origin)> {
    needs(spec).find(|(host, _)| fleet.certificate_for(host).is_none())
}

/// When the last certificate of an app came that the fleet makes or orders.
pub(crate) fn since(fleet: &Fleet, spec: &AppSpec) -> Timestamp {
    let times = needs(spec).filter_map(|(host, _)| Some(fleet.certificate_for(&host)?.since));
    times.max().unwrap_or_default()
}

/// Why a host has no certificate yet, for people.
pub(crate) fn why_missing(fleet: &Fleet, host: &str, origin: Origin) -> String {
    if origin == Origin::Internal {
        return "the fleet is about to sign it".to_owned();
    }
    let above = || format!("*.{}", host.split_once('.').map_or(host, |(_, above)| above));
    let order = fleet.orders.get(host).or_else(|| fleet.orders.get(&above()));
    match (order, &fleet.issuer) {
        (Some(order), _) if !order.problem.is_empty() => order.problem.clone(),
        (Some(_), Some(issuer)) => format!("it is ordered from {}", issuer.settings.directory),
        (None, Some(_)) => "it is to be ordered".to_owned(),
        (_, None) => "no authority is named to order it from: write `[acme]` into a spec".to_owned(),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;

    use flotilla_raft_store::{App, Blob, Certificate, GenerationId};
    use flotilla_spec::{Format, parse};

    use super::*;

    /// Gives the fleet the app of this file.
    pub(in crate::certificates) fn add(fleet: &mut Fleet, text: &str) {
        let spec = Arc::new(parse(text, Format::Toml).unwrap().remove(0));
        let app = App {
            targets: Default::default(),
            version: 1,
            wanted: GenerationId(1),
            serving: None,
            history: Default::default(),
            deleted: false,
            scale: None,
            spec: spec.clone(),
        };
        fleet.apps.insert(spec.name.clone(), Arc::new(app));
    }

    /// A fleet with one app that orders certificates for these hosts.
    pub(in crate::certificates) fn fleet(hosts: &[&str]) -> Fleet {
        let mut fleet = Fleet::default();
        let text = format!(
            "[[app]]\nname = \"web\"\nlisten = [\"https:443\"]\nhosts = {hosts:?}\ntls = {{ acme = true }}\ntargets = [\"a:1\"]"
        );
        add(&mut fleet, &text);
        fleet
    }

    pub(in crate::certificates) fn keep(fleet: &mut Fleet, name: &str, origin: Origin) {
        let certificate =
            Certificate { chain: String::new(), key: Blob::default(), origin, since: Timestamp(5) };
        fleet.certificates.insert(name.to_owned(), Arc::new(certificate));
    }

    #[test]
    fn a_wildcard_stands_for_the_hosts_below_it() {
        let mut fleet = fleet(&["A.shop.example", "b.shop.example", "c.other.example", "*.other.example"]);
        let wanted = |fleet: &Fleet| of_fleet(fleet).into_keys().collect::<Vec<_>>().join(" ");
        assert_eq!(wanted(&fleet), "*.other.example a.shop.example b.shop.example");
        let spec = fleet.apps.values().next().unwrap().spec.clone();
        assert_eq!(missing(&fleet, &spec).unwrap().0, "a.shop.example");
        keep(&mut fleet, "*.shop.example", Origin::Imported);
        assert_eq!(wanted(&fleet), "*.other.example");
        assert_eq!(missing(&fleet, &spec).unwrap().0, "c.other.example");
        keep(&mut fleet, "*.other.example", Origin::Ordered);
        assert_eq!((missing(&fleet, &spec), since(&fleet, &spec)), (None, Timestamp(5)));
    }
}
