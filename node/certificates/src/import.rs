//! Checks that an imported certificate matches its name and does not break the apps that use it. Performs no I/O.

use std::net::IpAddr;

use flotilla_proxy::certificate::{
    CertificateInfo,
    select::{Kind, Validity},
    store::{Entry, wildcard_of},
};
use flotilla_raft_store::Fleet;
use flotilla_spec::{AppSpec, Certificate};

use crate::{desired, usage::Catalog};

/// Maximum number of host names listed in a warning or error about a certificate import.
const HOSTS_LISTED_MAX: usize = 3;

/// Validates a certificate import, and returns a warning for each way in which it may not have the expected effect.
/// `now` is in seconds since the Unix epoch.
///
/// # Errors
///
/// Fails if the import would break clients. The message gives the reason and a fix.
pub(crate) fn check(fleet: &Fleet, entry: Entry, now: i64) -> Result<Vec<String>, String> {
    let (name, info, validity) = (entry.name.clone(), entry.facts.clone(), entry.validity(now));
    if validity == Validity::Expired {
        return Err("the certificate has expired; clients would reject it on every node".to_owned());
    }
    let catalog = Catalog::new(fleet, now);
    let before = catalog.hosts();
    // Any other name is just a label that specs refer to, as is the name of an earlier import that did not cover that name.
    let is_host = name.starts_with("*.")
        || name.parse::<IpAddr>().is_ok()
        || before.iter().any(|selection| selection.host == name);
    let is_label =
        catalog.store.get(&name).is_some_and(|old| old.kind == Kind::Imported && !old.facts.covers(&name));
    let mismatch = (!info.covers(&name)).then(|| {
        format!("the certificate is for {}, not for {name}: is it the right file?", format_hosts(&info.hosts))
    });
    if let Some(mismatch) = mismatch.as_ref().filter(|_| is_host && !is_label) {
        return Err(mismatch.clone());
    }

    let old = catalog.store.get(&name);
    catalog.store.insert(entry);
    let after = catalog.hosts();
    let broken = before
        .iter()
        .zip(&after)
        .find(|(before, after)| before.usable().is_some() && after.usable().is_none());
    if let Some((selection, _)) = broken {
        return Err(lost_host(selection.app, &selection.host, &info, now));
    }
    let versions = |certificate: &Certificate| {
        let Certificate::Named(other) = certificate else { return None };
        let new = catalog.named(other)?;
        let old = if new.name == name { old.as_ref()? } else { &new };
        Some([old.facts.clone(), new.facts.clone()])
    };
    let stored = [Certificate::Named(name.clone())];
    catalog.specs().try_for_each(|spec| check_replacement(spec, &stored, versions, now))?;

    let managed = desired::for_fleet(fleet);
    let is_named = |host: &str| host == name || wildcard_of(host).is_some_and(|wildcard| wildcard == name);
    let ignored =
        managed.keys().map(|(host, _)| host).filter(|host| info.hosts.contains(host) && !is_named(host));
    let ignored: Vec<String> = ignored.cloned().collect();
    let warning = ignored.first().map(|host| {
        format!(
            "apps with `acme` or `internal` keep their own certificate for {}; to replace that, import this one as {host}",
            format_hosts(&ignored)
        )
    });
    let not_yet_valid =
        (validity == Validity::NotYetValid).then(|| "the certificate is not valid yet".to_owned());
    let mismatch = mismatch.filter(|_| is_host || looks_like_host(&name));
    Ok(warning.into_iter().chain(not_yet_valid).chain(mismatch).collect())
}

/// Fails if new versions of an app's certificates leave one of its hosts without a usable one. The hosts of a listener
/// without `hosts` are unknown, so there each certificate must keep one of its names.
///
/// `versions` returns a certificate before and after the change, if it is known. `stored` has those that `tls = {}` finds.
pub fn check_replacement(
    spec: &AppSpec,
    stored: &[Certificate],
    versions: impl Fn(&Certificate) -> Option<[CertificateInfo; 2]>,
    now: i64,
) -> Result<(), String> {
    for listen in &spec.listen {
        let (Some(tls), hosts) = (&listen.tls, spec.served_hosts(listen)) else { continue };
        let takes_all = hosts.is_empty() && desired::accepts_any_certificate(listen);
        let certificates = if takes_all { stored } else { &tls.certificate[..] };
        let all: Vec<_> = certificates.iter().filter_map(&versions).collect();
        for [old, new] in &all {
            let is_lost = |host: &String| {
                defect(old, host, now).is_none()
                    && all.iter().all(|[_, new]| defect(new, host, now).is_some())
            };
            let lost = match hosts.is_empty() {
                true => old.hosts.first().filter(|_| old.hosts.iter().all(is_lost)),
                false => hosts.iter().find(|host| is_lost(host)),
            };
            lost.map_or(Ok(()), |host| Err(lost_host(spec.name.as_str(), host, new, now)))?;
        }
    }
    Ok(())
}

/// Returns why the clients of `host` would reject a certificate.
fn defect(info: &CertificateInfo, host: &str, now: i64) -> Option<String> {
    match Validity::at(now, info.not_before, info.not_after) {
        _ if !info.covers(host) => Some(format!("is for {}", format_hosts(&info.hosts))),
        Validity::NotYetValid => Some("is not valid yet".to_owned()),
        Validity::Expired => Some("has expired".to_owned()),
        Validity::Valid => {
            info.is_not_for_servers.then(|| "is not a server certificate (extended key usage)".to_owned())
        }
    }
}

fn lost_host(app: &str, host: &str, new: &CertificateInfo, now: i64) -> String {
    format!(
        "app {app} would have no usable certificate for {host}, because this one {}: store it under another name, or \
         change the app first",
        defect(new, host, now).unwrap_or_else(|| "is not of the kind that the app requests".to_owned())
    )
}

/// Whether a name looks like a host name, because it ends in something like a top-level domain. `shop` and `shop.2025`
/// do not.
fn looks_like_host(name: &str) -> bool {
    name.rsplit_once('.')
        .is_some_and(|(_, last)| last.len() > 1 && last.bytes().all(|byte| byte.is_ascii_alphabetic()))
}

fn format_hosts(hosts: &[String]) -> String {
    match hosts.split_at_checked(HOSTS_LISTED_MAX) {
        _ if hosts.is_empty() => "no host".to_owned(),
        Some((listed, rest)) if !rest.is_empty() => format!("{} and {} more", listed.join(", "), rest.len()),
        Some(_) | None => hosts.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::usage::tests::{NOW, chain, fleet};

    #[test]
    fn an_import_is_rejected_if_it_does_not_match_its_name_or_breaks_a_host() {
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
            (
                "file.example",
                "blog.example",
                2025,
                "error: the certificate is for blog.example, not for file",
            ),
            ("2001:db8::1", "2001:db8::1", 2025, "ok"),
            (
                "2001:db8::1",
                "2001:db8::2",
                2025,
                "error: the certificate is for 2001:db8::2, not for 2001:db8::1",
            ),
            (
                "other.example",
                "*.other.example",
                2025,
                "warning: the certificate is for *.other.example, not for",
            ),
            ("*.other.example", "other.example", 2025, "error: the certificate is for other.example"),
            ("new", "blog.example", 2025, "error: app any would have no usable certificate for shop.example"),
            ("bought", "blog.example", 2025, "error: app all would have no usable certificate for a.corp"),
            ("expired", "blog.example", 2025, "ok"),
            ("new", "shop.example", 2026, "because this one is not valid yet"),
        ] {
            let entry = Entry::new(name, Kind::Imported, &chain(host, year), &[]).unwrap();
            let result = match check(&fleet, entry, NOW) {
                Ok(warnings) if warnings.is_empty() => "ok".to_owned(),
                Ok(warnings) => format!("warning: {}", warnings.join("; ")),
                Err(reason) => format!("error: {reason}"),
            };
            assert!(
                result == expected || expected != "ok" && result.contains(expected),
                "{name} {host}: {result}"
            );
        }
    }

    #[test]
    fn an_import_that_never_covered_its_name_can_be_renewed() {
        let mut fleet = fleet();
        fleet.certificates.insert("file.example".to_owned(), Arc::clone(&fleet.certificates["new"]));
        let entry = Entry::new("file.example", Kind::Imported, &chain("shop.example", 2025), &[]).unwrap();
        let warning = "the certificate is for shop.example, not for file.example: is it the right file?";
        assert_eq!(check(&fleet, entry, NOW).unwrap(), [warning]);
    }
}
