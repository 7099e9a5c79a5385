//! Plans how to restore customer domains. Without their certificates, ordering them again could take weeks.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft_store::{
    Change, Domain, DomainCertificate, DomainChange, Fleet, IssuanceChange, ListenerHost,
};
use flotilla_spec::{AppName, claims};

use super::{
    RestorePlanner,
    ports::{is_served, served_claims},
    version_of,
};
use crate::{
    certificates::domains::{default_apps::SitesByTeam, first_host_of_others},
    security::teams::{DomainAdmission, Scope},
};

/// Keeps a log entry below 1 MiB.
const DOMAINS_PER_CHANGE: usize = 128;

/// The domains of a backup. Each has its certificate only if the cluster needs that.
struct SavedDomains {
    by_app: BTreeMap<AppName, Vec<(String, Domain)>>,
    /// Those that belong to another app now.
    taken: Vec<String>,
    undecrypted: usize,
}

impl RestorePlanner<'_> {
    /// Adds the domains of the apps that do not exist yet. They are reserved on the same ports as the hosts of their app,
    /// and likewise only if no running app serves them.
    pub(super) fn reserve_domains(&mut self) {
        let served = served_claims(&self.fleet);
        for (app, mut domains) in self.saved_domains().by_app {
            let hosts = ListenerHost::awaiting_restore(&self.fleet, &app);
            let ports = BTreeSet::from_iter(hosts.map(|host| host.address.port()));
            if !ports.is_empty() {
                domains.retain(|(host, _)| !ports.iter().any(|port| is_served(&served, *port, host)));
                self.add_domains(&app, domains);
            }
        }
    }

    /// `before` is the state before the restore, and `before_apps` the position of the first change that restores an app.
    pub(super) fn restore_domains(&mut self, before: &Fleet, before_apps: usize, sites: &SitesByTeam) {
        let SavedDomains { by_app, taken, undecrypted } = self.saved_domains();
        let served = served_claims(before);
        for (ref app, mut domains) in by_app {
            // The owner of an app is known once it exists.
            if self.fleet.apps.contains_key(app) && !self.fleet.teams.is_empty() {
                let (scope, none) = (Scope::default(), BTreeSet::new());
                let sites = self.fleet.teams.team_of_app(app).and_then(|team| sites.get(team));
                let found = sites.and_then(|sites| sites.as_ref().ok()).unwrap_or(&none);
                let now = DomainAdmission::new(&self.fleet, &scope, app, found);
                let saved = DomainAdmission::new(self.backup, &scope, app, &none);
                let check = |host: &str| match (now.check(host), sites) {
                    (Err(denial), _) => Some(format!("{}; {}", denial.message, denial.help)),
                    (Ok(()), Some(Err(error))) if scope.needs_unused_name(&self.fleet, app, host) => {
                        Some(error.to_string())
                    }
                    (Ok(()), _) => None,
                };
                let (mut denials, mut reserved) = (Vec::new(), Vec::new());
                domains.retain(|(host, _)| {
                    let is_kept = before.domains.get(host).is_some() && before.apps.contains_key(app);
                    // A conflict that the backup already has did not stop the domain there either.
                    let denial = check(host).filter(|_| !is_kept && saved.check(host).is_ok());
                    if denial.is_some() && self.fleet.domains.get(host).is_some() {
                        reserved.push((host.clone(), app.clone()));
                    }
                    denial.map(|denial| denials.push(denial)).is_none()
                });
                if let Some(first) = denials.first() {
                    self.add_missing(&format!("domains of app {app} ({})", denials.len()), first.clone());
                }
                for part in reserved.chunks(DOMAINS_PER_CHANGE) {
                    // The app must not have them even for a moment.
                    if self.attempt(DomainChange::Remove { domains: part.to_vec() }.into()).is_ok() {
                        self.plan.changes[before_apps..].rotate_right(1);
                    }
                }
            }
            if !self.fleet.apps.contains_key(app) {
                // The others would be reserved although a running app serves them.
                domains.retain(|(host, _)| self.fleet.domains.get(host).is_some());
            }
            self.add_domains(app, domains);
            self.report_moved_traffic(before, &served, app);
        }
        for host in taken {
            self.warn(&format!("domain {host}"), "it now belongs to another app, which keeps it".to_owned());
        }
        if undecrypted > 0 {
            let reason = "they are encrypted for the cluster that created the backup, and are ordered again";
            self.warn(&format!("the certificates of domains ({undecrypted})"), reason.to_owned());
        }
    }

    /// Warns if restored domains of `app` take names from another app's wildcard. `served` are the claims in `before`.
    fn report_moved_traffic(&mut self, before: &Fleet, served: &BTreeSet<(u16, String)>, app: &AppName) {
        let Ok(restored) = self.fleet.live_app(app) else { return };
        let spec = &restored.spec;
        let mut others = BTreeSet::new();
        for listen in &spec.listen {
            let own = claims(spec, listen);
            let is_rival = |(port, claim): &&(u16, String)| {
                *port == listen.port && claim.starts_with("*.") && !own.contains(claim)
            };
            others.extend(served.iter().filter(is_rival).cloned());
        }
        let all = self.fleet.domains.iter().take_while(|_| !others.is_empty());
        let mut moved = all.filter(|(host, domain)| {
            domain.app == *app
                && before.domains.get(host).is_none()
                && spec.listen.iter().any(|listen| is_served(&others, listen.port, host))
        });
        let Some((first, _)) = moved.next() else { return };
        let what = format!("domains of app {app} ({})", moved.count() + 1);
        let reason =
            format!("they take requests from the wildcard of another app, such as those for {first}");
        self.warn(&what, reason);
    }

    fn saved_domains(&mut self) -> SavedDomains {
        let (mut by_app, mut taken, mut undecrypted) = (BTreeMap::<_, Vec<_>>::new(), Vec::new(), 0);
        let has_same_root = self.fleet.root.as_ref().map(|it| &it.certificate)
            == self.backup.root.as_ref().map(|it| &it.certificate);
        let first = self.fleet.issuer.as_ref().map(|issuer| issuer.settings.clone());
        let fallback = first.as_ref().and_then(|first| first.of_fallback());
        let directories = Vec::from_iter(first.into_iter().chain(fallback).map(|it| it.directory));
        let backup = self.backup;
        let apps = BTreeSet::from_iter(backup.domains.apps().filter(|app| {
            backup.live_app(app).is_ok_and(|app| !self.has_other_owner(version_of(backup, app).spec))
        }));
        for (host, saved) in backup.domains.iter().filter(|(_, it)| apps.contains(&it.app)) {
            let current = self.fleet.domains.get(host).cloned();
            if current.as_ref().is_some_and(|current| current.app != saved.app) {
                taken.push(host.to_string());
                continue;
            }
            let mut domain = Domain { order: None, ..Domain::clone(saved) };
            let present = current.as_ref().and_then(|current| current.certificate.as_ref());
            let has_acme =
                self.fleet.apps.get(&saved.app).is_some_and(|app| {
                    app.spec.listen.iter().flat_map(|listen| &listen.tls).any(|tls| tls.acme)
                });
            let is_wanted = |it: &DomainCertificate| {
                has_acme && it.issuer.directory.as_ref().is_some_and(|url| directories.contains(url))
            };
            domain.certificate = domain.certificate.and_then(|mut certificate| {
                // A mistake in `tls` or `[acme]` may have replaced it.
                let is_needed = present.is_none_or(|present| is_wanted(&certificate) && !is_wanted(present));
                let is_usable = has_same_root || certificate.issuer.directory.is_some();
                (is_needed && is_usable && self.now.wall < certificate.not_after).then_some(())?;
                let key = self.reseal(&certificate.key);
                undecrypted += usize::from(key.is_none());
                certificate.key = key?;
                Some(certificate)
            });
            by_app.entry(saved.app.clone()).or_default().push((host.to_string(), domain));
        }
        SavedDomains { by_app, taken, undecrypted }
    }

    fn add_domains(&mut self, app: &AppName, mut domains: Vec<(String, Domain)>) {
        domains.retain(|(host, it)| it.certificate.is_some() || self.fleet.domains.get(host).is_none());
        let mut hosts = Vec::from_iter(domains.iter().map(|(host, _)| host.clone()));
        while let Some(host) = first_host_of_others(&self.fleet, app, &hosts).cloned() {
            self.warn(&format!("domain {host}"), "another app now has it in its `hosts`".to_owned());
            hosts.retain(|other| *other != host);
            domains.retain(|(other, _)| *other != host);
        }
        let what = format!("domains of app {app} ({})", domains.len());
        let mut changes =
            domains.chunks(DOMAINS_PER_CHANGE).map(|part| DomainChange::Restore { domains: part.to_vec() });
        match changes.try_for_each(|change| self.attempt(change.into()).map(drop)) {
            Ok(()) if domains.is_empty() => {}
            Ok(()) => self.plan.keys.push(what),
            Err(reason) => self.add_missing(&what, reason),
        }
    }

    pub(super) fn restore_fallback_account(&mut self) {
        let saved = &self.backup.issuance.fallback_account;
        if self.backup.issuer.is_some()
            && !saved.is_empty()
            && self.fleet.issuance.fallback_account.is_empty()
            && let Some(account) = self.reseal(saved)
        {
            self.restore_item(
                "account with the fallback CA".to_owned(),
                Change::Issuance(IssuanceChange::FallbackAccount(account)),
            );
        }
    }
}
