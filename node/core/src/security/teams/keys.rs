//! Decides which secrets and certificates the members of a team may change. Callers that belong to no team may change
//! all of them, but write `TEAM/NAME` to replace one that only its team has written.

use std::collections::BTreeSet;

use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::{Fleet, Grant, GrantKind, Object, Origin};
use flotilla_spec::{Resource, resources};

use super::{
    Denial, Scope, conflicts::Conflicts, denial::MissingGrant, granted_hosts, grants::missing_grants,
    pattern::covers,
};
use crate::security::app_certificates;

/// Splits `TEAM/NAME` or `NAME`, as the caller writes a secret or certificate that is to be stored.
pub fn split_owner(name: &str) -> (Option<&str>, &str) {
    name.split_once('/').map_or((None, name), |(team, name)| (Some(team), name))
}

impl Scope {
    /// Checks that the caller's team owns an app, secret or certificate.
    pub fn check_owned(&self, fleet: &Fleet, object: &Object) -> Result<(), Denial> {
        match self.team_for_keys()? {
            Some(team) if fleet.teams.team_of(object) != Some(team) => {
                let help = format!("`flotilla team describe {team}` shows what the team owns");
                Err(Denial::not_owner(format!("{object} does not belong to team {team}"), &help))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the team on whose behalf the caller changes secrets and certificates, if any. Fails for a team member
    /// who is limited to some apps, because a team's secrets and certificates are shared by all of its apps.
    fn team_for_keys(&self) -> Result<Option<&str>, Denial> {
        match self.apps.is_empty() {
            true => Ok(self.team()),
            false => Err(Denial::not_owner(
                format!(
                    "{} is limited to the apps {}, and cannot change secrets or certificates",
                    self.user,
                    self.apps.join(", ")
                ),
                "a member of the team without `--app` can",
            )),
        }
    }

    /// Checks that new content reaches no team by accident: neither an owner that the caller has not named, nor a team
    /// that has lost its grant.
    fn check_readers(
        &self,
        fleet: &Fleet,
        object: &Object,
        kind: GrantKind,
        written: &str,
    ) -> Result<(), Denial> {
        let ((named, name), owner, own) =
            (split_owner(written), fleet.teams.team_of(object), self.team_for_keys()?);
        let mut assumed = own.filter(|_| owner.is_some()).into_iter().chain(named);
        if let Some(team) = assumed.find(|team| owner != Some(*team)) {
            return Err(name_taken(object, team));
        }
        if let (Some(team), None) = (owner, named.or(own))
            && fleet.with_origins().teams.owner(object).is_some_and(|owner| !owner.has_outside_writer)
        {
            let help = format!("choose another name, or write {team}/{name} to replace it for that team");
            return Err(Denial::not_owner(format!("{object} belongs to team {team}"), &help));
        }
        // A version that is draining still sends requests and health checks.
        let assigned: BTreeSet<_> = fleet.assignments.values().flatten().map(|(key, _)| key).collect();
        let assigned = assigned.into_iter().filter_map(|key| Some(&fleet.generations.get(key)?.spec));
        let grant = Some(Grant::Named(kind, name.to_owned()));
        let has_name = |it: &Resource<'_>| {
            let (Resource::Secret(used, _) | Resource::Certificate(used, _)) = it else { return false };
            *used == name
        };
        for spec in assigned.chain(fleet.apps.values().filter(|app| !app.deleted).map(|app| &app.spec)) {
            if let Some(team) = fleet.teams.team_of_app(&spec.name).filter(|team| Some(*team) != own)
                && resources(spec).iter().any(|it| has_name(&it.resource))
                && missing_grants(fleet, team, spec).iter().any(|missing| missing.grant == grant)
            {
                return Err(Denial::conflict(
                    format!(
                        "app {} of team {team} uses {object} without a grant, and would get its new content",
                        spec.name
                    ),
                    "delete that app or apply it without this use, and wait until it has drained; or use a new name",
                ));
            }
        }
        Ok(())
    }

    /// `written` is `NAME` or `TEAM/NAME`.
    pub fn check_put_secret(&self, fleet: &Fleet, written: &str) -> Result<(), Denial> {
        let name = split_owner(written).1;
        let object = Object::Secret(name.to_owned());
        self.check_readers(fleet, &object, GrantKind::Secret, written)?;
        let Some(team) = self.team_for_keys()?.filter(|team| fleet.teams.team_of(&object) != Some(team))
        else {
            return Ok(());
        };
        let exists = fleet.trust.as_ref().is_some_and(|trust| trust.secrets.contains_key(name));
        // After a partial restore, an app may name a secret that does not exist yet.
        match exists || Conflicts::of_team(fleet, team).others_use_secret(name) {
            true => Err(name_taken(&object, team)),
            false => Ok(()),
        }
    }

    /// Checks that the caller's team may import a certificate called `written` for `hosts`. Apps select certificates by
    /// host and by name, so neither the hosts nor the name may be in use by apps outside the team.
    pub fn check_import(&self, fleet: &Fleet, written: &str, hosts: &[String]) -> Result<(), Denial> {
        let name = split_owner(written).1;
        let object = Object::Certificate(name.to_owned());
        self.check_readers(fleet, &object, GrantKind::Certificate, written)?;
        let Some(team) = self.team_for_keys()? else { return Ok(()) };
        let conflicts = Conflicts::of_team(fleet, team).with_reserved(&[]);
        let existing = fleet.certificates.get(name).filter(|known| known.origin == Origin::Imported);
        let is_own = fleet.teams.team_of(&object) == Some(team);
        if !is_own && (existing.is_some() || conflicts.others_use_certificate(name)) {
            return Err(name_taken(&object, team));
        }
        // Managed certificates are stored under their host names, so a name of that form counts as a host.
        let as_host =
            (!is_own && (name.contains('.') || fleet.certificates.contains_key(name))).then_some(name);
        let hosts = || hosts.iter().map(String::as_str).chain(as_host);
        Denial::if_missing(team, &object, &missing_hosts(fleet, team, hosts()))?;

        // A renewal may cover the same hosts as before, even if an operator has since added an app under the team's
        // wildcard.
        let known = existing.and_then(|known| CertificateInfo::of(&known.chain)).unwrap_or_default().hosts;
        hosts().filter(|host| !known.iter().any(|known| known == host)).try_for_each(|host| {
            let checked = match conflicts.other_host_covered_by(host) {
                Some(other) => {
                    Err((format!("another app serves {other}"), "have an operator import it".to_owned()))
                }
                None => conflicts.check_host(host),
            };
            checked.map_err(|(reason, help)| {
                Denial::conflict(format!("{object} must not cover {host}: {reason}"), &help)
            })
        })
    }

    /// Checks that the caller's team may remove a certificate from the cluster. A team may not force the removal of a
    /// certificate that an app still uses. The app would then treat the certificate's name as a file path, and read
    /// that file on the node.
    pub fn check_remove_certificate(
        &self,
        fleet: &Fleet,
        object: &Object,
        force: bool,
    ) -> Result<(), Denial> {
        self.check_owned(fleet, object)?;
        match force && self.team.is_some() {
            true => Err(Denial::not_owner(
                "members of a team cannot remove a certificate with --force".to_owned(),
                "apply the apps without the certificate first",
            )),
            false => Ok(()),
        }
    }

    /// Checks that the caller's team may renew a certificate: the team must own it, or the cluster must issue it only
    /// for that team's apps.
    pub fn check_renew(&self, fleet: &Fleet, name: &str) -> Result<(), Denial> {
        let Some(team) = self.team_for_keys()? else { return Ok(()) };
        let owners: BTreeSet<_> =
            app_certificates::requested_by(fleet, name).map(|app| fleet.teams.team_of_app(app)).collect();
        match owners == BTreeSet::from([Some(team)]) {
            true => Ok(()),
            false => self.check_owned(fleet, &Object::Certificate(name.to_owned())),
        }
    }
}

fn name_taken(object: &Object, team: &str) -> Denial {
    let help = "names are unique in the fleet: choose another one";
    Denial::not_owner(format!("{object} does not belong to team {team}"), help)
}

/// Returns the host names of a certificate that a team has no grant for.
pub(super) fn missing_hosts<'a>(
    fleet: &Fleet,
    team: &str,
    hosts: impl Iterator<Item = &'a str>,
) -> BTreeSet<MissingGrant> {
    let granted = || fleet.teams.get(team).into_iter().flat_map(granted_hosts);
    let is_own_domain =
        |host: &str| fleet.domains.get(host).is_some_and(|it| fleet.teams.team_of_app(&it.app) == Some(team));
    let missing = hosts
        .filter(|host| !granted().any(|pattern| covers(pattern, host)) && !is_own_domain(host))
        .map(|host| MissingGrant {
            resource: format!("host {host}"),
            grant: Some(Grant::Host(host.to_owned())),
            hint: None,
        });
    missing.collect()
}
