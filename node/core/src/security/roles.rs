//! Role-based access control: checks a caller against the permission that `rpcs` declares for an RPC.

use flotilla_api::RpcMethod;
use flotilla_raft_store::Role;

use super::{
    caller::{AuthError, Caller},
    rpcs::rpc,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Anyone may make the API call. Its handler checks the caller where necessary.
    Public,
    /// The API call requires the caller to have at least this RBAC role.
    Role(Role),
    /// Only nodes that are members of the cluster may make the API call.
    Member,
    /// Cluster members and former members may make the API call. Former members need it to detect that they were
    /// removed.
    MemberOrFormer,
}

/// Returns the permission that the gRPC method at `path` requires. gRPC health checks are public, because load
/// balancers have no client certificate. Server reflection is allowed for every role.
pub fn permission_for_path(path: &str) -> Permission {
    let service = path.rsplit_once('/').map(|(service, _)| service);
    match (RpcMethod::from_path(path), service) {
        (Some(method), _) => permission_for(method),
        (None, Some("/grpc.health.v1.Health")) => Permission::Public,
        (
            None,
            Some("/grpc.reflection.v1.ServerReflection" | "/grpc.reflection.v1alpha.ServerReflection"),
        ) => Permission::Role(Role::Viewer),
        // An unknown method.
        (None, _) => Permission::Member,
    }
}

/// Whether a gRPC method is part of the user-facing API, that is, whether it requires a role.
pub fn is_user_facing(method: impl Into<RpcMethod>) -> bool {
    match permission_for(method) {
        Permission::Role(_) => true,
        Permission::Public | Permission::Member | Permission::MemberOrFormer => false,
    }
}

pub fn permission_for(method: impl Into<RpcMethod>) -> Permission {
    rpc(method.into()).permission
}

/// Returns the permission that an RPC requires from this caller, which may differ for a member of a team. `permission`
/// is what the RPC requires from callers without a team.
pub fn permission_for_caller(
    caller: &Caller,
    method: Option<RpcMethod>,
    permission: Permission,
) -> Result<Permission, DenyReason> {
    let (Caller::User { team: Some(_), .. }, Some(method), Permission::Role(_)) =
        (caller, method, permission)
    else {
        return Ok(permission);
    };
    rpc(method).team_role.map(Permission::Role).ok_or(DenyReason::ConfinedToTeam)
}

/// Why a caller is denied an API call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenyReason {
    Unauthenticated(AuthError),
    Role {
        has: Role,
        needs: Permission,
    },
    /// The API call is denied because it affects the whole cluster, and the caller's permissions are limited to one
    /// team.
    ConfinedToTeam,
    Removed,
}

/// Checks that `caller` has the required permission. Performs no I/O.
pub fn check(caller: &Caller, permission: Permission) -> Result<(), DenyReason> {
    match (caller, permission) {
        (_, Permission::Public) | (Caller::Anyone | Caller::Machine(_) | Caller::Node(_), _) => Ok(()),
        (Caller::User { role, .. }, Permission::Role(needed)) if *role >= needed => Ok(()),
        (
            Caller::User { role, .. },
            Permission::Role(_) | Permission::Member | Permission::MemberOrFormer,
        ) => Err(DenyReason::Role { has: *role, needs: permission }),
        // A lagging node may not know yet that its leader has rejoined, and can only learn that from the leader.
        (
            Caller::Returning(_),
            Permission::Role(Role::Viewer) | Permission::Member | Permission::MemberOrFormer,
        )
        | (Caller::Left(_), Permission::MemberOrFormer) => Ok(()),
        (Caller::Returning(_) | Caller::Left(_), _) => Err(DenyReason::Removed),
        (Caller::Nobody(error), _) => Err(DenyReason::Unauthenticated(*error)),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::NodeId;

    use super::*;

    #[test]
    fn an_unauthenticated_client_may_only_join_bootstrap_or_enrol() {
        let anonymous = Caller::Nobody(AuthError::Certificate);
        let allowed: Vec<_> = RpcMethod::ALL
            .iter()
            .filter(|method| check(&anonymous, permission_for(**method)).is_ok())
            .collect();
        assert_eq!(allowed, [&RpcMethod::ClusterAdmit, &RpcMethod::ClusterDraw, &RpcMethod::ClusterEnrol]);
    }

    #[test]
    fn each_role_allows_more_methods_than_the_one_below() {
        let allowed = |role| {
            let user = Caller::User { name: "ann".to_owned(), role, team: None };
            let is_allowed = |method: &&RpcMethod| check(&user, permission_for(**method)).is_ok();
            RpcMethod::ALL.iter().filter(is_allowed).count()
        };
        let counts = [Role::Viewer, Role::Deployer, Role::Operator, Role::Admin].map(allowed);
        assert!(counts.is_sorted_by(|fewer, more| fewer < more), "{counts:?}");
    }

    #[test]
    fn users_and_removed_nodes_cannot_act_as_members() {
        let admin = Caller::User { name: "ann".to_owned(), role: Role::Admin, team: None };
        for method in RpcMethod::ALL.iter().filter(|method| method.path().contains("Peer/")) {
            assert!(check(&admin, permission_for(*method)).is_err(), "{method:?}");
            let is_allowed = check(&Caller::Left(NodeId(3)), permission_for(*method)).is_ok();
            assert_eq!(is_allowed, *method == RpcMethod::PeerRecall, "{method:?}");
            assert_eq!(check(&Caller::Returning(NodeId(3)), permission_for(*method)), Ok(()), "{method:?}");
        }
    }
}
