//! Decides whether an imported certificate fits its name and its use. PURE.

use flotilla_proxy::certificate::{
    select::Validity,
    store::{Entry, wildcard_of},
};
use flotilla_raft_store::Fleet;

use super::{usage::Catalog, wanted};

/// Most hosts that a message names.
const HOSTS_NAMED: usize = 3;

/// Returns a warning for each way in which the import will not have the effect that one might expect. `now` is in seconds
/// since 1970.
///
/// # Errors
///
/// Says why the import would make clients fail, and what to do.
pub(super) fn check(fleet: &Fleet, entry: Entry, now: i64) -> Result<Vec<String>, String> {
    let (name, facts, validity) = (entry.name.clone(), entry.facts.clone(), entry.validity(now));
    if validity == Validity::Expired {
        return Err("the certificate has expired, and clients would refuse it on every node".to_owned());
    }
    let managed = wanted::of_fleet(fleet);
    let is_named = |host: &str| host == name || wildcard_of(host).is_some_and(|wildcard| wildcard == name);
    if (name.starts_with("*.") || managed.iter().any(|(host, _)| is_named(host))) && !facts.covers(&name) {
        return Err(format!(
            "the certificate is for {}, not for {name}: is it the right file?",
            list(&facts.hosts)
        ));
    }

    let catalog = Catalog::new(fleet, now);
    let before = catalog.hosts();
    catalog.store.insert(entry);
    let after = catalog.hosts();
    let broken = before
        .iter()
        .zip(&after)
        .find(|(before, after)| before.usable().is_some() && after.usable().is_none());
    if let Some((served, _)) = broken {
        let why = match validity {
            _ if !facts.covers(&served.host) => format!("is for {}", list(&facts.hosts)),
            Validity::NotYetValid => "is not valid yet".to_owned(),
            Validity::Valid | Validity::Expired => "is not for servers (extended key usage)".to_owned(),
        };
        return Err(format!(
            "app {} would have no usable certificate for {}, because this one {why}: import it under another name, or \
             change the app first",
            served.app, served.host
        ));
    }

    let ignored =
        managed.iter().map(|(host, _)| host).filter(|host| facts.hosts.contains(host) && !is_named(host));
    let ignored: Vec<String> = ignored.cloned().collect();
    let warning = ignored.first().map(|host| {
        format!(
            "apps with `acme` or `internal` keep their own certificate for {}; to replace that, import this one as {host}",
            list(&ignored)
        )
    });
    let early = (validity == Validity::NotYetValid).then(|| "the certificate is not valid yet".to_owned());
    Ok(warning.into_iter().chain(early).collect())
}

fn list(hosts: &[String]) -> String {
    match hosts.split_at_checked(HOSTS_NAMED) {
        _ if hosts.is_empty() => "no host".to_owned(),
        Some((named, rest)) if !rest.is_empty() => format!("{} and {} more", named.join(", "), rest.len()),
        Some(_) | None => hosts.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proxy::certificate::select::Kind;

    use super::*;
    use crate::certificates::usage::tests::{NOW, chain, fleet};

    #[test]
    fn an_import_is_refused_if_it_does_not_fit_its_name_or_breaks_a_host() {
        let fleet = fleet();
        for (name, host, year, expected) in [
            ("new", "shop.example", 2025, "ok"),
            ("next", "shop.example", 2026, "warning: the certificate is not valid yet"),
            ("a.corp.example", "*.corp.example", 2025, "warning: apps with `acme` or `internal` keep"),
            ("b.corp.example", "b.corp.example", 2025, "ok"),
            ("release.2025", "other.example", 2025, "ok"),
            ("other", "b.corp.example", 2025, "import this one as b.corp.example"),
            ("other", "other.example", 2024, "error: the certificate has expired"),
            (
                "a.corp.example",
                "blog.example",
                2025,
                "error: the certificate is for blog.example, not for a.corp",
            ),
            ("*.other.example", "other.example", 2025, "error: the certificate is for other.example"),
            ("new", "blog.example", 2025, "error: app any would have no usable certificate for shop.example"),
            ("new", "shop.example", 2026, "because this one is not valid yet"),
        ] {
            let entry = Entry::new(name, Kind::Imported, &chain(host, year), &[]).unwrap();
            let result = match check(&fleet, entry, NOW) {
                Ok(warnings) if warnings.is_empty() => "ok".to_owned(),
                Ok(warnings) => format!("warning: {}", warnings.join("; ")),
                Err(why) => format!("error: {why}"),
            };
            assert!(
                result == expected || expected != "ok" && result.contains(expected),
                "{name} {host}: {result}"
            );
        }
    }
}
