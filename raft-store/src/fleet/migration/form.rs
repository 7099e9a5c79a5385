//! Says which commands the previous release can replay.
//!
//! No match here has a wildcard arm, so a new command does not compile until it is listed. A command with a new field is
//! [`Form::New`] whenever that field is set.

use crate::{
    CertificateChange, Change, DomainChange, Invitation, IssuanceChange, ModuleChange, OrderChange,
    RestoreChange, TeamChange, Transition, TrustChange,
};

const RESTORE: Form = Form::New("a restore");
const PIPELINE_TOKEN: Form = Form::New("a change of a pipeline's token");

pub(super) enum Form {
    /// The previous release replays it to the same state.
    Old,
    /// It must wait until the upgrade is finalized. The text names it in the error.
    New(&'static str),
    /// It finalizes the upgrade if it changes something.
    Apply,
    Finalize,
}

impl Form {
    pub(super) fn of(change: &Change) -> Self {
        match change {
            Change::By { change, .. } | Change::InTeam { change, .. } => Self::of(change),
            Change::ApplyApps { .. }
            | Change::SyncApps { .. }
            | Change::AmendApp { .. }
            | Change::SetPorts { .. } => Self::Apply,
            Change::Finalize => Self::Finalize,
            Change::RestoreApps { .. }
            | Change::Restore(RestoreChange::DeferBalancer { .. } | RestoreChange::PrependVersion { .. }) => {
                RESTORE
            }
            Change::Restore(RestoreChange::ReservePorts { apps }) => {
                if apps.values().all(|reserved| reserved.hosts.is_empty()) { Self::Old } else { RESTORE }
            }
            Change::PutBalancer { balancer, .. } => {
                let is_exported = matches!(balancer.kind, crate::BalancerKind::Exported(_));
                match balancer.labels.is_empty() && !balancer.hides_clients && !is_exported {
                    true => Self::Old,
                    false => Self::New("a balancer with `--register`, `--label` or `--hide-clients`"),
                }
            }
            Change::Trust(change) => of_trust(change),
            Change::Certificate(change) => of_certificate(change),
            Change::Domain(change) => of_domain(change),
            Change::Coordinate { transition, .. } => of_transition(transition),
            Change::InitCluster { .. }
            | Change::FoundCluster { .. }
            | Change::AddMember { .. }
            | Change::AdmitMember { .. }
            | Change::ReplaceMember(_)
            | Change::ClearAlarms { .. }
            | Change::Team(
                TeamChange::Update { .. }
                | TeamChange::Remove { .. }
                | TeamChange::Assign { .. }
                | TeamChange::Release { .. },
            )
            | Change::Issuance(IssuanceChange::Budgets(_) | IssuanceChange::FallbackAccount(_))
            | Change::Module {
                change:
                    ModuleChange::Add { .. }
                    | ModuleChange::Complete { .. }
                    | ModuleChange::Hold
                    | ModuleChange::Discard { .. }
                    | ModuleChange::Forget { .. },
                ..
            }
            | Change::UpdateMember { .. }
            | Change::SetAvailability { .. }
            | Change::SetBallot { .. }
            | Change::DrainNode { .. }
            | Change::DeleteApp { .. }
            | Change::Rollback { .. }
            | Change::Steer { .. }
            | Change::ScaleApp { .. }
            | Change::SetTarget { .. }
            | Change::SetServingTarget { .. }
            | Change::PurgeCache(_)
            | Change::RemoveBalancer { .. }
            | Change::RecordSyncEvent { .. }
            | Change::TakeControl { .. } => Self::Old,
        }
    }
}

fn of_trust(change: &TrustChange) -> Form {
    match change {
        TrustChange::RestoreUsers { .. } => RESTORE,
        TrustChange::RevokeToken { .. } => PIPELINE_TOKEN,
        TrustChange::Invite { invitation, .. } => {
            // `issuer_note` translates the expiry and the pin.
            let Invitation { guest: _, until: _, expires: _, pin: _, uses: _, by: _, keys, parent } =
                invitation;
            if keys.is_none() && parent.is_none() { Form::Old } else { PIPELINE_TOKEN }
        }
        TrustChange::Uninvite { .. }
        | TrustChange::PutUser { .. }
        | TrustChange::RemoveUser { .. }
        | TrustChange::PutSecret { .. }
        | TrustChange::RemoveSecret { .. }
        | TrustChange::AddAuthority { .. }
        | TrustChange::DropAuthorities
        | TrustChange::RetireAuthority
        | TrustChange::Secure { .. }
        | TrustChange::Certified
        | TrustChange::Close
        | TrustChange::Reopen
        | TrustChange::AddKey { .. }
        | TrustChange::SetRecoveryKey { .. }
        | TrustChange::Refused { .. } => Form::Old,
    }
}

/// `marks` translates the new fields of certificates, orders and domains.
fn of_certificate(change: &CertificateChange) -> Form {
    match change {
        CertificateChange::ReplaceRoot(_) => RESTORE,
        CertificateChange::LegacyPut(_)
        | CertificateChange::PutAll { .. }
        | CertificateChange::Remove { .. }
        | CertificateChange::Found(_)
        | CertificateChange::Order(
            OrderChange::Issuer { .. }
            | OrderChange::SwitchIssuer { .. }
            | OrderChange::Account { .. }
            | OrderChange::Begin { .. }
            | OrderChange::Fail { .. }
            | OrderChange::RecordFailure { .. }
            | OrderChange::Ask { .. }
            | OrderChange::Forget { .. },
        ) => Form::Old,
    }
}

fn of_domain(change: &DomainChange) -> Form {
    match change {
        DomainChange::Add { .. }
        | DomainChange::Remove { .. }
        | DomainChange::Retry { .. }
        | DomainChange::Restore { .. }
        | DomainChange::Dns { .. }
        | DomainChange::BeginOrder { .. }
        | DomainChange::FailOrder { .. }
        | DomainChange::Issue { .. }
        | DomainChange::Window { .. } => Form::Old,
    }
}

pub(super) fn of_transition(transition: &Transition) -> Form {
    match transition {
        Transition::Advance { .. }
        | Transition::Complete { .. }
        | Transition::RollBack { .. }
        | Transition::RolledBack { .. }
        | Transition::Pause { .. }
        | Transition::Assign { .. }
        | Transition::Forget { .. }
        | Transition::Place { .. }
        | Transition::PlaceStable { .. }
        | Transition::JoinRollout { .. }
        | Transition::Note { .. }
        | Transition::ChoosePorts { .. }
        | Transition::AdvanceDrain { .. }
        | Transition::RecordPresence { .. }
        | Transition::Scale { .. } => Form::Old,
        Transition::AwaitPromotion { .. } | Transition::Adopt { .. } | Transition::Replace { .. } => {
            Form::New("a step of a rollout")
        }
        Transition::FailDrain { .. } => Form::New("the failure of a drain"),
        Transition::ChooseTarget { .. } => Form::New("the choice of a failover pool"),
    }
}
