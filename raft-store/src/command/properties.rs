//! Declares each command once: its format level, what it conflicts with, what it does in a team, and its text in the
//! audit log. A new command does not compile until it is listed here.

use std::fmt;

use flotilla_spec::{AppName, AppSpec};

use crate::{
    Availability, CERTIFICATES_MAX, CertificateChange, Change, Extension, Fleet,
    FormatLevel::{self, V0_2, V0_3, V0_5, V0_6},
    Invitation, Object, OrderChange, RestoreChange, RolloutAction, TargetOverride, Transition, TrustChange,
    VoterPreference,
    schema_version::RequiredVersion,
};

#[derive(Default)]
pub(crate) struct Properties<'a> {
    /// `None` if every version supports the command.
    pub(crate) since: Option<RequiredVersion>,
    /// The specs that it stores, which may require a later format level.
    pub(crate) specs: Vec<&'a AppSpec>,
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

const MTLS: &str = "clusters with mTLS";
const PIPELINE_TOKENS: &str = "tokens that end their certificates";

impl Change {
    pub(crate) fn properties(&self) -> Properties<'_> {
        let base = Properties::default();
        match self {
            Self::Tell { source, .. } if source.is_empty() => {
                base.since(V0_5, "customer domains and a second CA")
            }
            Self::InitCluster { .. }
            | Self::AddMember { .. }
            | Self::UpdateMember { .. }
            | Self::SetAvailability { .. }
            | Self::DrainNode { .. } => base.members(),
            Self::FoundCluster { .. } | Self::AdmitMember { .. } => base.members().since(V0_2, MTLS),
            Self::SetBallot { .. } => base.members().since(V0_2, "promoting or demoting voters"),
            Self::ReplaceMember(_) => base.members().since(V0_3, "nodes that rejoin in place"),
            Self::ClearAlarms { .. } => base.since(V0_3, "nodes that rejoin in place"),
            Self::ApplyApps { apps } => {
                let specs = apps.iter().map(|app| &app.spec);
                base.stores(specs.clone()).replaces(specs.map(|spec| &spec.name)).owns_apps(TeamEffect::Apply)
            }
            Self::RestoreApps { apps } => {
                let specs = apps.iter().map(|app| &app.apply.spec);
                let past = apps.iter().flat_map(|app| &app.past).map(|entry| entry.spec.as_ref());
                base.since(V0_2, "restoring app history from a backup")
                    .stores(specs.clone().chain(past))
                    .replaces(specs.map(|spec| &spec.name))
                    .owns_apps(TeamEffect::Put)
            }
            Self::Rollback { app, .. } => base.replaces([app]).owns_apps(TeamEffect::Apply),
            Self::DeleteApp { app, .. } => base.replaces([app]),
            Self::Steer { app, .. } | Self::ScaleApp { app, .. } => base.app(app),
            Self::SetTarget { app, .. } => base.app(app).since(V0_2, "manual target overrides"),
            Self::SetServingTarget { app, .. } => {
                base.app(app).since(V0_3, "overriding a target that is not in the newest spec")
            }
            Self::PurgeCache(_) => base.since(V0_3, "the HTTP cache"),
            Self::Module { .. } => base.since(V0_2, "filters"),
            Self::Tell { .. } => base.since(V0_2, "sync events"),
            Self::Restore(RestoreChange::PrependVersion { entry }) => base
                .since(crate::FormatLevel::V0_6, "restoring a history of over 2 MiB")
                .stores(std::iter::once(entry.spec.as_ref()))
                .app(&entry.spec.name),
            Self::Restore(_) => base.since(V0_3, "port reservations and deferred balancers"),
            Self::Team(_) => base.since(V0_3, "teams"),
            Self::PutBalancer { .. } | Self::RemoveBalancer { .. } | Self::TakeControl { .. } => base,
            Self::Trust(change) => of_trust(change),
            Self::Certificate(change) => of_certificate(change),
            Self::Coordinate { transition, .. } => of_transition(transition),
            Self::By { change, .. } => Properties { in_team: None, ..change.properties() }.since(V0_2, MTLS),
            Self::InTeam { change, .. } => {
                Properties { in_team: None, ..change.properties() }.since(V0_3, "teams")
            }
        }
    }

    /// The apps whose unfinished rollouts this command may end.
    #[doc(hidden)]
    pub fn superseded_apps(&self) -> Vec<&AppName> {
        self.properties().supersedes
    }
}

fn of_trust(change: &TrustChange) -> Properties<'_> {
    let base = Properties::default().since(V0_2, MTLS);
    match change {
        TrustChange::PutUser { .. } => base.in_team(TeamEffect::Put(Vec::new())),
        TrustChange::PutSecret { name, .. } => {
            base.in_team(TeamEffect::Put(vec![Object::Secret(name.clone())]))
        }
        TrustChange::RemoveSecret { name } => base.in_team(TeamEffect::Remove(Object::Secret(name.clone()))),
        TrustChange::RevokeToken { .. } => base.since(V0_6, PIPELINE_TOKENS),
        TrustChange::Invite { invitation, .. } if invitation.has_dependents_or_parent() => {
            base.since(V0_6, PIPELINE_TOKENS)
        }
        TrustChange::RestoreUsers { tokens, .. }
            if tokens.values().any(Invitation::has_dependents_or_parent) =>
        {
            base.since(V0_6, PIPELINE_TOKENS)
        }
        TrustChange::SetRecoveryKey { .. } | TrustChange::RestoreUsers { .. } => {
            base.since(V0_3, "recovery keys")
        }
        TrustChange::RetireAuthority => base.since(V0_3, "tokens that outlive a CA rotation"),
        TrustChange::Invite { .. }
        | TrustChange::Uninvite { .. }
        | TrustChange::RemoveUser { .. }
        | TrustChange::AddKey { .. }
        | TrustChange::AddAuthority { .. }
        | TrustChange::DropAuthorities
        | TrustChange::Secure { .. }
        | TrustChange::Certified
        | TrustChange::Close
        | TrustChange::Reopen
        | TrustChange::Refused { .. } => base,
    }
}

fn of_certificate(change: &CertificateChange) -> Properties<'_> {
    let base = Properties::default().since(V0_2, "certificates stored in the fleet");
    let object = |name: &String| Object::Certificate(name.clone());
    match change {
        CertificateChange::Put { name, .. } => base.in_team(TeamEffect::Put(vec![object(name)])),
        CertificateChange::PutAll { certificates } => base
            .since(V0_3, format!("more than {CERTIFICATES_MAX} certificates"))
            .in_team(TeamEffect::Put(certificates.iter().map(|(name, _)| object(name)).collect())),
        CertificateChange::Remove { name } => base.in_team(TeamEffect::Remove(object(name))),
        CertificateChange::Order(
            OrderChange::Issuer { settings } | OrderChange::SwitchIssuer { settings },
        ) if settings.has_fields_since_0_5() => {
            base.since(V0_5, "`max_orders`, `order_period`, `dns_servers` and `fallback` in `[acme]`")
        }
        CertificateChange::Order(OrderChange::SwitchIssuer { .. } | OrderChange::RecordFailure { .. }) => {
            base.since(V0_3, "independent ACME orders")
        }
        CertificateChange::ReplaceRoot(_) => base.since(V0_6, "replacing the internal CA"),
        CertificateChange::Order(_) | CertificateChange::Found(_) => base,
    }
}

fn of_transition(transition: &Transition) -> Properties<'_> {
    let base = match transition.app() {
        Some(app) => Properties::default().app(app),
        None => Properties::default().members(),
    };
    match transition {
        Transition::PlaceStable { .. } | Transition::JoinRollout { .. } => {
            base.since(V0_3, "nodes that join during a rollout")
        }
        Transition::Advance { .. }
        | Transition::Complete { .. }
        | Transition::RollBack { .. }
        | Transition::RolledBack { .. }
        | Transition::Pause { .. }
        | Transition::Assign { .. }
        | Transition::Forget { .. }
        | Transition::Place { .. }
        | Transition::Note { .. }
        | Transition::ChoosePorts { .. }
        | Transition::AdvanceDrain { .. }
        | Transition::TellPresence { .. }
        | Transition::Scale { .. } => base,
    }
}

impl<'a> Properties<'a> {
    /// Requires at least `level`. `feature` completes the error "n2 runs 0.2.0, which does not support …".
    fn since(self, level: FormatLevel, feature: impl Into<String>) -> Self {
        let later = self.since.filter(|required| required.since > level);
        Self { since: later.or_else(|| Some(RequiredVersion::new(level, feature))), ..self }
    }

    fn stores(self, specs: impl Iterator<Item = &'a AppSpec>) -> Self {
        Self { specs: specs.collect(), ..self }
    }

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

    fn in_team(self, effect: TeamEffect) -> Self {
        Self { in_team: Some(effect), ..self }
    }

    /// In a team, it has this effect on the apps that it replaces.
    fn owns_apps(self, effect: fn(Vec<Object>) -> TeamEffect) -> Self {
        let apps = self.supersedes.iter().copied().cloned().map(Object::App).collect();
        self.in_team(effect(apps))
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
            Change::ApplyApps { apps } => {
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
            Change::RemoveBalancer { name } => format!("remove balancer {name}"),
            Change::Tell { source, .. } => match change.extension() {
                None => format!("report the sync from {source}"),
                Some(Extension::Domain(change)) => change.to_string(),
                Some(Extension::Budgets(_)) => "store the budgets of the CAs".to_owned(),
                Some(Extension::FallbackAccount(_)) => "store the account with the fallback CA".to_owned(),
            },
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
                CertificateChange::Put { name, .. } => format!("put certificate {name}"),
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
