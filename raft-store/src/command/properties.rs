//! Declares each command once: what it conflicts with, what it does in a team, and its text in the audit log. A new
//! command does not compile until it is listed here.

use std::fmt;

use flotilla_spec::AppName;

use crate::{
    Availability, CertificateChange, Change, Fleet, IssuanceChange, Object, OrderChange, RestoreChange,
    RolloutAction, TargetOverride, TrustChange, VoterPreference,
};

#[derive(Default)]
pub(crate) struct Properties<'a> {
    pub(crate) conflicts: Vec<ConflictKey>,
    /// The apps whose unfinished rollouts it may end.
    supersedes: Vec<&'a AppName>,
    /// `None` if it cannot be wrapped in [`Change::InTeam`].
    pub(crate) in_team: Option<TeamEffect>,
}

/// Commands with the same key get separate log entries, because ids are log indexes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConflictKey {
    Members,
    App(AppName),
}

/// The objects that a command applies, stores or removes on behalf of a team, which must own them or becomes their owner.
pub(crate) enum TeamEffect {
    Apply(Vec<Object>),
    Put(Vec<Object>),
    Remove(Object),
}

impl Change {
    pub(crate) fn properties(&self) -> Properties<'_> {
        let base = Properties::default();
        match self {
            Self::InitCluster { .. }
            | Self::FoundCluster { .. }
            | Self::AddMember { .. }
            | Self::AdmitMember { .. }
            | Self::ReplaceMember(_)
            | Self::UpdateMember { .. }
            | Self::SetAvailability { .. }
            | Self::SetBallot { .. }
            | Self::DrainNode { .. } => base.members(),
            Self::ApplyApps { apps } | Self::SyncApps { apps } => {
                base.replaces(apps.iter().map(|app| &app.spec.name)).owns_apps(TeamEffect::Apply)
            }
            Self::RestoreApps { apps } => {
                base.replaces(apps.iter().map(|app| &app.apply.spec.name)).owns_apps(TeamEffect::Put)
            }
            Self::Rollback { app, .. } => base.replaces([app]).owns_apps(TeamEffect::Apply),
            Self::AmendApp { app, .. } => Properties {
                in_team: Some(TeamEffect::Apply(vec![Object::App(app.clone())])),
                ..base.app(app)
            },
            Self::DeleteApp { app, .. } => base.replaces([app]),
            Self::Steer { app, .. }
            | Self::ScaleApp { app, .. }
            | Self::SetTarget { app, .. }
            | Self::SetServingTarget { app, .. } => base.app(app),
            Self::Restore(RestoreChange::PrependVersion { entry }) => base.app(&entry.spec.name),
            Self::Restore(RestoreChange::ReservePorts { .. } | RestoreChange::DeferBalancer { .. })
            | Self::ClearAlarms { .. }
            | Self::PurgeCache(_)
            | Self::Module { .. }
            | Self::Domain(_)
            | Self::Issuance(_)
            | Self::RecordSyncEvent { .. }
            | Self::Team(_)
            | Self::PutBalancer { .. }
            | Self::RemoveBalancer { .. }
            | Self::SetPorts { .. }
            | Self::Finalize
            | Self::TakeControl { .. } => base,
            Self::Trust(change) => Properties { in_team: trust_effect(change), ..base },
            Self::Certificate(change) => Properties { in_team: certificate_effect(change), ..base },
            Self::Coordinate { transition, .. } => match transition.app() {
                Some(app) => base.app(app),
                None => base.members(),
            },
            Self::By { change, .. } | Self::InTeam { change, .. } => {
                Properties { in_team: None, ..change.properties() }
            }
        }
    }

    /// The apps whose unfinished rollouts this command may end.
    pub fn superseded_apps(&self) -> Vec<&AppName> {
        self.properties().supersedes
    }
}

/// A team can make no other change of this kind.
fn trust_effect(change: &TrustChange) -> Option<TeamEffect> {
    match change {
        TrustChange::PutUser { .. } => Some(TeamEffect::Put(Vec::new())),
        TrustChange::PutSecret { name, .. } => Some(TeamEffect::Put(vec![Object::Secret(name.clone())])),
        TrustChange::RemoveSecret { name } => Some(TeamEffect::Remove(Object::Secret(name.clone()))),
        _ => None,
    }
}

fn certificate_effect(change: &CertificateChange) -> Option<TeamEffect> {
    let object = |name: &String| Object::Certificate(name.clone());
    match change {
        CertificateChange::LegacyPut(put) => Some(TeamEffect::Put(vec![object(&put.name)])),
        CertificateChange::PutAll { certificates } => {
            Some(TeamEffect::Put(certificates.iter().map(|(name, _)| object(name)).collect()))
        }
        CertificateChange::Remove { name } => Some(TeamEffect::Remove(object(name))),
        CertificateChange::ReplaceRoot(_) | CertificateChange::Order(_) | CertificateChange::Found(_) => None,
    }
}

impl<'a> Properties<'a> {
    fn members(self) -> Self {
        Self { conflicts: vec![ConflictKey::Members], ..self }
    }

    fn app(self, app: &AppName) -> Self {
        Self { conflicts: vec![ConflictKey::App(app.clone())], ..self }
    }

    /// It gives these apps a new generation, or deletes them.
    fn replaces(self, apps: impl IntoIterator<Item = &'a AppName>) -> Self {
        let supersedes = Vec::from_iter(apps);
        let conflicts = supersedes.iter().copied().cloned().map(ConflictKey::App).collect();
        Self { conflicts, supersedes, ..self }
    }

    /// In a team, it has this effect on the apps that it replaces.
    fn owns_apps(self, effect: fn(Vec<Object>) -> TeamEffect) -> Self {
        let apps = self.supersedes.iter().copied().cloned().map(Object::App).collect();
        Self { in_team: Some(effect(apps)), ..self }
    }
}

impl Fleet {
    /// Describes a change for the audit log. Spec values are omitted because they may contain secrets.
    pub(crate) fn describe_change(&self, change: &Change) -> String {
        match change {
            Change::InitCluster { name, .. } | Change::FoundCluster { name, .. } => {
                format!("create cluster {name}")
            }
            Change::AddMember { member } | Change::AdmitMember { member, .. } => {
                format!("admit node {}", member.name)
            }
            Change::ReplaceMember(change) => format!("readmit node {}", change.member.name),
            Change::ClearAlarms { ids } => format!("clear alarms {ids:?}"),
            Change::UpdateMember { node, .. } => format!("update node {}", self.node_name(*node)),
            Change::SetAvailability { node, availability: Availability::Cordoned } => {
                format!("cordon node {}", self.node_name(*node))
            }
            Change::SetAvailability { node, availability: Availability::Active } => {
                format!("activate node {}", self.node_name(*node))
            }
            Change::SetAvailability { node, availability } => {
                format!(
                    "set the availability of node {} to {}",
                    self.node_name(*node),
                    lowercase_debug(availability)
                )
            }
            Change::SetBallot { node, ballot } => match ballot {
                VoterPreference::Open => {
                    format!("clear the voter preference of node {}", self.node_name(*node))
                }
                VoterPreference::Preferred => format!("promote node {}", self.node_name(*node)),
                VoterPreference::Never => format!("demote node {}", self.node_name(*node)),
            },
            Change::DrainNode { node, leaves: false, .. } => format!("drain node {}", self.node_name(*node)),
            Change::DrainNode { node, .. } => format!("remove node {}", self.node_name(*node)),
            Change::ApplyApps { apps } | Change::SyncApps { apps } => {
                let names: Vec<_> = apps.iter().map(|app| app.spec.name.to_string()).collect();
                format!("apply {}", names.join(", "))
            }
            Change::RestoreApps { apps } => {
                let names: Vec<_> = apps.iter().map(|app| app.apply.spec.name.to_string()).collect();
                format!("restore {}", names.join(", "))
            }
            Change::Restore(RestoreChange::ReservePorts { apps }) => {
                let names: Vec<_> = apps.keys().map(ToString::to_string).collect();
                format!("reserve the ports of {}", names.join(", "))
            }
            Change::Restore(RestoreChange::DeferBalancer { name, .. }) => format!("restore balancer {name}"),
            Change::Restore(RestoreChange::PrependVersion { entry }) => {
                format!("restore version {} of {}", entry.version, entry.spec.name)
            }
            Change::AmendApp { app, .. } => format!("edit the targets of {app}"),
            Change::DeleteApp { app, .. } => format!("delete {app}"),
            Change::Rollback { app, to, .. } => match to {
                Some(version) => format!("roll {app} back to version {version}"),
                None => format!("roll {app} back"),
            },
            Change::Steer { app, steer: RolloutAction::Promote { full: false }, .. } => {
                format!("promote the rollout of {app}")
            }
            Change::Steer { app, steer: RolloutAction::Promote { full: true }, .. } => {
                format!("fully promote the rollout of {app}")
            }
            Change::Steer { app, steer, .. } => format!("{} the rollout of {app}", lowercase_debug(steer)),
            Change::ScaleApp { app, .. } => format!("scale {app}"),
            Change::SetTarget { app, target, order } | Change::SetServingTarget { app, target, order } => {
                match order {
                    TargetOverride::Drain => format!("drain target {target} of {app}"),
                    TargetOverride::Undrain => format!("undrain target {target} of {app}"),
                    TargetOverride::Weigh(_) => format!("set the weight of target {target} of {app}"),
                }
            }
            Change::PurgeCache(purge) => format!("purge the cache of {}", purge.app),
            Change::PutBalancer { name, .. } => format!("put balancer {name}"),
            Change::SetPorts { ports } => {
                format!("set port {}", Vec::from_iter(ports.keys().map(u16::to_string)).join(", "))
            }
            Change::RemoveBalancer { name } => format!("remove balancer {name}"),
            Change::RecordSyncEvent { source, .. } => format!("report the sync from {source}"),
            Change::Domain(change) => change.to_string(),
            Change::Issuance(IssuanceChange::Budgets(_)) => "store the budgets of the CAs".to_owned(),
            Change::Issuance(IssuanceChange::FallbackAccount(_)) => {
                "store the account with the fallback CA".to_owned()
            }
            Change::Finalize => "finalize the upgrade".to_owned(),
            Change::Trust(change) => match change {
                TrustChange::Invite { name, .. } => format!("create invitation {name}"),
                TrustChange::Uninvite { name } | TrustChange::RevokeToken { name } => {
                    format!("revoke {name}")
                }
                TrustChange::PutUser { name, role, .. } => format!("give user {name} the role {role}"),
                TrustChange::PutSecret { name, .. } => format!("put secret {name}"),
                TrustChange::RemoveSecret { name } => format!("remove secret {name}"),
                TrustChange::AddAuthority { .. } => "rotate the cluster CA".to_owned(),
                TrustChange::DropAuthorities | TrustChange::RetireAuthority => {
                    "finish the CA rotation".to_owned()
                }
                TrustChange::Secure { .. } => "begin enabling mTLS".to_owned(),
                TrustChange::Certified => "require TLS between nodes".to_owned(),
                TrustChange::Close => "finish enabling mTLS".to_owned(),
                TrustChange::Reopen => "cancel enabling mTLS".to_owned(),
                TrustChange::RemoveUser { name } => format!("remove user {name}"),
                TrustChange::AddKey { user, .. } => format!("issue a client certificate to {user}"),
                TrustChange::SetRecoveryKey { recipient } => format!("set recovery key {recipient}"),
                TrustChange::RestoreUsers { users, .. } => {
                    format!("restore users {}", users.keys().cloned().collect::<Vec<_>>().join(", "))
                }
                TrustChange::Refused { what, .. } => what.clone(),
            },
            Change::Certificate(change) => match change {
                CertificateChange::LegacyPut(put) => format!("put certificate {}", put.name),
                CertificateChange::PutAll { certificates } => match &certificates[..] {
                    [(name, _)] => format!("put certificate {name}"),
                    all => format!("put {} certificates", all.len()),
                },
                CertificateChange::Remove { name } => format!("remove certificate {name}"),
                CertificateChange::Found(_) => "create the internal CA".to_owned(),
                CertificateChange::ReplaceRoot(_) => "replace the internal CA".to_owned(),
                CertificateChange::Order(change) => match change {
                    OrderChange::Issuer { settings } | OrderChange::SwitchIssuer { settings } => {
                        format!("order certificates from {}", settings.directory)
                    }
                    OrderChange::Account { .. } => "store the ACME account".to_owned(),
                    OrderChange::Begin { host, .. } => format!("order a certificate for {host}"),
                    OrderChange::Fail { host, .. } | OrderChange::RecordFailure { host, .. } => {
                        format!("postpone the order for {host}")
                    }
                    OrderChange::Ask { host } => format!("renew certificate {host}"),
                    OrderChange::Forget { host } => format!("cancel the order for {host}"),
                },
            },
            Change::Module { module, .. } => format!("upload module {module}"),
            Change::Team(change) => change.to_string(),
            Change::InTeam { team, change, .. } => format!("{} in team {team}", self.describe_change(change)),
            Change::By { change, .. } => self.describe_change(change),
            Change::TakeControl { .. } | Change::Coordinate { .. } => "coordinate".to_owned(),
        }
    }
}

/// Lowercases a value's `Debug` output: `Pause` becomes `pause`.
fn lowercase_debug(value: &impl fmt::Debug) -> String {
    format!("{value:?}").to_lowercase()
}
