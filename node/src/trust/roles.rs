//! What each call needs: one table over all of them. A new call does not compile until it is in here.

use flotilla_api::Method;
use flotilla_raft_store::Role;

use super::caller::{Caller, Lack};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Anybody may make the call; its service checks the caller where that is needed.
    Nothing,
    /// The caller must have at least this role.
    Role(Role),
    /// The call is one that members make to each other.
    Member,
    /// The call is for members, and for former members, which have to hear that they were removed.
    Acquaintance,
}

/// What the call at `path` needs. Health checks need nothing, because load balancers have no certificate; reflection is
/// for whoever may use the protocol.
pub(super) fn need_at(path: &str) -> Need {
    let service = path.rsplit_once('/').map(|(service, _)| service);
    match (Method::from_path(path), service) {
        (Some(method), _) => need(method),
        (None, Some("/grpc.health.v1.Health")) => Need::Nothing,
        (
            None,
            Some("/grpc.reflection.v1.ServerReflection" | "/grpc.reflection.v1alpha.ServerReflection"),
        ) => Need::Role(Role::Viewer),
        // No service has it.
        (None, _) => Need::Member,
    }
}

/// Whether people and programs make this call, and not members among themselves.
pub(super) fn is_for_people(method: Method) -> bool {
    match need(method) {
        Need::Role(_) => true,
        Need::Nothing | Need::Member | Need::Acquaintance => false,
    }
}

pub(super) fn need(method: Method) -> Need {
    match method {
        Method::FleetListApps
        | Method::FleetDescribeApp
        | Method::FleetPlanApps
        | Method::FleetListPorts
        | Method::FleetListRollouts
        | Method::FleetWatchRollout
        | Method::FleetWatchEvents
        | Method::FleetWatchLogs
        | Method::FleetWatchTraffic
        | Method::FleetListBalancers
        | Method::FleetExport
        | Method::FleetListNodes
        | Method::CertificatesListCertificates
        | Method::FleetListTargets
        | Method::CertificatesShowRoot
        | Method::ClusterShowRecoveryKey
        | Method::FleetSurvey
        | Method::TeamsListTeams
        | Method::FleetClusterStatus => Need::Role(Role::Viewer),
        Method::FleetApplyApps
        | Method::FleetPutModule
        | Method::FleetDeleteApp
        | Method::FleetRollbackApp
        | Method::FleetSteerRollout
        | Method::FleetScaleApp
        | Method::FleetTellEvent
        | Method::FleetSetTarget => Need::Role(Role::Deployer),
        Method::FleetPutBalancer
        | Method::FleetRemoveBalancer
        | Method::FleetSetNode
        | Method::FleetDump
        | Method::ClusterWatchAudit
        | Method::ClusterListLostChanges
        | Method::ClusterClearAlarms
        | Method::CertificatesImportCertificate
        | Method::CertificatesRemoveCertificate
        | Method::CertificatesRenewCertificate
        | Method::CertificatesNameIssuer
        | Method::ClusterPutSecret
        | Method::ClusterListSecrets
        | Method::ClusterRemoveSecret => Need::Role(Role::Operator),
        // A node can do everything, so who lets one in could, too; and a backup has the secrets of all specs.
        Method::ClusterInit
        | Method::ClusterJoin
        | Method::ClusterInvite
        | Method::ClusterBackup
        | Method::ClusterRestore
        | Method::ClusterSetRecoveryKey
        | Method::ClusterRecover
        | Method::ClusterRejoin
        | Method::ClusterCreateToken
        | Method::ClusterListTokens
        | Method::ClusterRevokeToken
        | Method::ClusterPutUser
        | Method::ClusterSecure
        | Method::ClusterRotate
        | Method::ClusterListUsers
        | Method::TeamsUpdateTeam
        | Method::TeamsRemoveTeam
        | Method::TeamsAssignToTeam
        | Method::ClusterRemoveUser => Need::Role(Role::Admin),
        Method::ClusterAdmit | Method::ClusterDraw | Method::ClusterEnrol => Need::Nothing,
        Method::PeerAppendEntries
        | Method::PeerVote
        | Method::PeerCanvass
        | Method::PeerTakeOver
        | Method::PeerInstallSnapshot
        | Method::PeerReport
        | Method::PeerAnnounce
        | Method::PeerBalance
        | Method::PeerIdentify
        | Method::PeerRefused => Need::Member,
        Method::PeerRecall => Need::Acquaintance,
    }
}

/// The calls that members of a team may make, by the role that they need. Each of these limits its reply or its change to the
/// caller's team; all other calls concern the whole fleet, and are refused.
const IN_TEAM: [(Role, &[Method]); 2] = [
    (
        Role::Viewer,
        &[
            Method::FleetListApps,
            Method::FleetDescribeApp,
            Method::FleetPlanApps,
            Method::FleetListPorts,
            Method::FleetListRollouts,
            Method::FleetWatchRollout,
            Method::FleetWatchEvents,
            Method::FleetWatchLogs,
            Method::FleetWatchTraffic,
            Method::FleetListTargets,
            Method::FleetListNodes,
            Method::FleetSurvey,
            Method::FleetClusterStatus,
            Method::CertificatesListCertificates,
            Method::CertificatesShowRoot,
            Method::TeamsListTeams,
        ],
    ),
    (
        Role::Deployer,
        &[
            Method::FleetApplyApps,
            Method::FleetPutModule,
            Method::FleetDeleteApp,
            Method::FleetRollbackApp,
            Method::FleetSteerRollout,
            Method::FleetScaleApp,
            Method::FleetTellEvent,
            Method::FleetSetTarget,
            Method::CertificatesImportCertificate,
            Method::CertificatesRemoveCertificate,
            Method::CertificatesRenewCertificate,
            Method::ClusterPutSecret,
            Method::ClusterListSecrets,
            Method::ClusterRemoveSecret,
        ],
    ),
];

/// What a call needs from this caller. `need` is what it needs from callers outside teams.
pub(super) fn need_from(caller: &Caller, method: Option<Method>, need: Need) -> Result<Need, Denied> {
    let (Caller::User { team: Some(_), .. }, Some(method), Need::Role(_)) = (caller, method, need) else {
        return Ok(need);
    };
    let found = IN_TEAM.iter().find(|(_, methods)| methods.contains(&method));
    found.map(|(role, _)| Need::Role(*role)).ok_or(Denied::InTeam)
}

/// Why a caller may not make a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Denied {
    Unknown(Lack),
    Role {
        has: Role,
        needs: Need,
    },
    /// The call concerns the whole fleet, and the caller is confined to a team.
    InTeam,
    Removed,
}

/// Checks that `caller` has what a call needs. PURE.
pub(super) fn check(caller: &Caller, need: Need) -> Result<(), Denied> {
    match (caller, need) {
        (_, Need::Nothing) | (Caller::Anyone | Caller::Machine(_) | Caller::Node(_), _) => Ok(()),
        (Caller::User { role, .. }, Need::Role(needed)) if *role >= needed => Ok(()),
        (Caller::User { role, .. }, Need::Role(_) | Need::Member | Need::Acquaintance) => {
            Err(Denied::Role { has: *role, needs: need })
        }
        // A node that lags may not know yet that its leader has returned, and can only learn it from that leader.
        (Caller::Returning(_), Need::Role(Role::Viewer) | Need::Member | Need::Acquaintance)
        | (Caller::Left(_), Need::Acquaintance) => Ok(()),
        (Caller::Returning(_) | Caller::Left(_), _) => Err(Denied::Removed),
        (Caller::Nobody(lack), _) => Err(Denied::Unknown(*lack)),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::NodeId;

    use super::*;

    #[test]
    fn who_is_not_known_may_do_nothing_but_ask_to_be_let_in() {
        let nobody = Caller::Nobody(Lack::Certificate);
        let open: Vec<_> =
            Method::ALL.iter().filter(|method| check(&nobody, need(**method)).is_ok()).collect();
        assert_eq!(open, [&Method::ClusterAdmit, &Method::ClusterDraw, &Method::ClusterEnrol]);
    }

    #[test]
    fn each_role_may_what_those_before_it_may() {
        let allowed = |role| {
            let user = Caller::User { name: "ann".to_owned(), role, team: None };
            let may = |method: &&Method| check(&user, need(**method)).is_ok();
            Method::ALL.iter().filter(may).count()
        };
        let counts = [Role::Viewer, Role::Deployer, Role::Operator, Role::Admin].map(allowed);
        assert!(counts.is_sorted_by(|fewer, more| fewer < more), "{counts:?}");
    }

    #[test]
    fn no_user_speaks_as_a_node_and_no_removed_node_either() {
        let admin = Caller::User { name: "ann".to_owned(), role: Role::Admin, team: None };
        for method in Method::ALL.iter().filter(|method| method.path().starts_with("/flotilla.v1.Peer/")) {
            assert!(check(&admin, need(*method)).is_err(), "{method:?}");
            let is_told = check(&Caller::Left(NodeId(3)), need(*method)).is_ok();
            assert_eq!(is_told, *method == Method::PeerRecall, "{method:?}");
            assert_eq!(check(&Caller::Returning(NodeId(3)), need(*method)), Ok(()), "{method:?}");
        }
    }
}
