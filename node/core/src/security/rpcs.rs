//! Declares each RPC once: who may call it, and its HTTP route. A new RPC does not compile until it is listed here.
//!
//! Authorization, the audit of denied calls, gRPC reflection, HTTP routing and the OpenAPI document all read this table.

use flotilla_api::Method;
use flotilla_raft_store::Role::{self, Admin, Deployer, Operator, Viewer};

use self::{
    HttpMethod::{Delete, Get, Post, Put},
    ResponseMode::{File, Incremental, Latest, Single},
};
use super::roles::Permission;

#[derive(Clone, Copy, Debug)]
pub struct Rpc {
    pub(crate) permission: Permission,
    /// The role that a member of a team needs; `None` if the call is denied to them.
    pub(crate) team_role: Option<Role>,
    /// Whether the call changes something or reveals sensitive data without a leader checking the caller again.
    pub is_local: bool,
    pub route: Option<Route>,
}

pub fn rpc(method: Method) -> Rpc {
    match method {
        Method::FleetListApps => per_team(Viewer).http(Get, "/v1/apps"),
        Method::FleetDescribeApp => per_team(Viewer).http(Get, "/v1/apps/{app}"),
        Method::FleetPlanApps => per_team(Viewer).http(Post, "/v1/plan"),
        Method::FleetApplyApps => per_team(Deployer).http(Put, "/v1/apps"),
        Method::FleetDeleteApp => per_team(Deployer).http(Delete, "/v1/apps/{app}"),
        Method::FleetRollbackApp => per_team(Deployer).http(Post, "/v1/apps/{app}/rollback"),
        Method::FleetScaleApp => per_team(Deployer).http(Put, "/v1/apps/{app}/scale"),
        Method::FleetPutModule => per_team(Deployer).http(Put, "/v1/modules/{module}"),
        Method::FleetListPorts => per_team(Viewer).http(Get, "/v1/ports"),
        Method::FleetListRollouts => per_team(Viewer).http(Get, "/v1/rollouts"),
        Method::FleetWatchRollout => per_team(Viewer).stream("/v1/rollouts/{app}", Latest),
        Method::FleetSteerRollout => per_team(Deployer).http(Post, "/v1/rollouts/{app}"),
        Method::CachePurgeCache => per_team(Deployer).http(Post, "/v1/apps/{app}/cache/purge"),

        Method::FleetListTargets => per_team(Viewer).http(Get, "/v1/targets"),
        Method::FleetSetTarget => per_team(Deployer).http(Post, "/v1/apps/{app}/targets/{target}"),
        Method::TargetsAddTarget => per_team(Deployer).http(Put, "/v1/apps/{app}/targets/{target}"),
        Method::TargetsRemoveTarget => per_team(Deployer).http(Delete, "/v1/apps/{app}/targets/{target}"),
        Method::TargetsGetTargetActivity => {
            per_team(Viewer).http(Get, "/v1/apps/{app}/targets/{target}/activity")
        }

        Method::RestrictionsListBans => per_team(Viewer).http(Get, "/v1/bans"),
        // The handlers require an operator for bans from all apps.
        Method::RestrictionsAddBans => per_team(Deployer).local().http(Post, "/v1/bans"),
        Method::RestrictionsRemoveBans => per_team(Deployer).local().http(Post, "/v1/bans/remove"),
        Method::RestrictionsGetActivity => per_team(Viewer).http(Get, "/v1/apps/{app}/activity"),
        Method::RestrictionsPauseApp => per_team(Deployer).local().http(Post, "/v1/apps/{app}/pause"),
        Method::RestrictionsResumeApp => per_team(Deployer).local().http(Post, "/v1/apps/{app}/resume"),
        Method::RestrictionsAbortInFlight => per_team(Deployer).local().http(Post, "/v1/apps/{app}/abort"),
        Method::RestrictionsSetMaintenance => {
            per_team(Deployer).local().http(Put, "/v1/apps/{app}/maintenance")
        }

        Method::FleetHealthGetHealth => per_team(Viewer).http(Get, "/v1/health"),
        Method::FleetWatchEvents => per_team(Viewer).stream("/v1/events", FOLLOW_INDEX),
        Method::FleetTellEvent => per_team(Deployer).http(Post, "/v1/events"),
        Method::FleetWatchLogs => per_team(Viewer).local().stream("/v1/logs", FOLLOW_TIME),
        Method::FleetWatchTraffic => per_team(Viewer).stream("/v1/traffic", FOLLOW_INDEX),
        Method::FleetGetTrafficHistory => per_team(Viewer).http(Get, "/v1/traffic/history"),
        Method::LimitsListLimits => per_team(Viewer).http(Get, "/v1/limits"),
        Method::ClusterWatchAudit => fleet_wide(Operator).stream("/v1/audit", FOLLOW_INDEX),
        // Raw data for `flotilla check`, `top` and `debug dump`. Scripts can use `/metrics` and `/v1/traffic` instead.
        Method::FleetSurvey => per_team(Viewer),
        Method::FleetDump => fleet_wide(Operator).local(),

        Method::FleetListBalancers => fleet_wide(Viewer).http(Get, "/v1/balancers"),
        Method::FleetPutBalancer => fleet_wide(Operator).http(Put, "/v1/balancers"),
        Method::FleetRemoveBalancer => fleet_wide(Operator).http(Delete, "/v1/balancers/{name}"),
        Method::FleetExport => {
            fleet_wide(Viewer).stream("/v1/export", Incremental { follow: "watch", cursor: Cursor::None })
        }

        Method::CertificatesListCertificates => per_team(Viewer).http(Get, "/v1/certificates"),
        Method::CertificatesImportCertificate => {
            fleet_wide(Operator).in_team(Deployer).http(Put, "/v1/certificates/{name}")
        }
        Method::CertificatesRemoveCertificate => {
            fleet_wide(Operator).in_team(Deployer).http(Delete, "/v1/certificates/{name}")
        }
        Method::CertificatesRenewCertificate => {
            fleet_wide(Operator).in_team(Deployer).http(Post, "/v1/certificates/{name}/renew")
        }
        Method::CertificatesNameIssuer => fleet_wide(Operator).http(Put, "/v1/acme"),
        Method::CertificatesShowRoot => per_team(Viewer).http(Get, "/v1/ca"),
        Method::ClusterListSecrets => fleet_wide(Operator).in_team(Deployer).http(Get, "/v1/secrets"),
        Method::ClusterPutSecret => fleet_wide(Operator).in_team(Deployer).http(Put, "/v1/secrets/{name}"),
        Method::ClusterRemoveSecret => {
            fleet_wide(Operator).in_team(Deployer).http(Delete, "/v1/secrets/{name}")
        }

        Method::TeamsListTeams => per_team(Viewer).http(Get, "/v1/teams"),
        Method::TeamsUpdateTeam => fleet_wide(Admin).http(Post, "/v1/teams/{name}"),
        Method::TeamsRemoveTeam => fleet_wide(Admin).http(Delete, "/v1/teams/{name}"),
        Method::TeamsAssignToTeam => fleet_wide(Admin).http(Post, "/v1/teams/{name}/assign"),
        Method::ClusterListUsers => fleet_wide(Admin).http(Get, "/v1/users"),
        Method::ClusterPutUser => fleet_wide(Admin).http(Put, "/v1/users"),
        Method::ClusterRemoveUser => fleet_wide(Admin).http(Delete, "/v1/users/{name}"),
        // `/v1/me` serves this, also to callers without a role.
        Method::ClusterWhoAmI => per_team(Viewer),

        Method::FleetListNodes => per_team(Viewer).http(Get, "/v1/nodes"),
        Method::FleetSetNode => fleet_wide(Operator).http(Post, "/v1/nodes/{node}"),
        Method::FleetClusterStatus => per_team(Viewer).http(Get, "/v1/cluster"),
        Method::UpgradesGetFormat => per_team(Viewer).http(Get, "/v1/format"),
        Method::ClusterClearAlarms => fleet_wide(Operator).http(Post, "/v1/alarms/clear"),
        Method::ClusterListLostChanges => fleet_wide(Operator),
        Method::ClusterShowRecoveryKey => fleet_wide(Viewer),
        // A node has full access, so adding one requires the admin role. A backup contains the secrets of all specs.
        Method::ClusterInvite => fleet_wide(Admin).http(Post, "/v1/invitations"),
        Method::ClusterListTokens => fleet_wide(Admin).http(Get, "/v1/tokens"),
        Method::ClusterCreateToken => fleet_wide(Admin).http(Post, "/v1/tokens"),
        Method::ClusterRevokeToken => fleet_wide(Admin).http(Delete, "/v1/tokens/{id}"),
        Method::ClusterBackup => fleet_wide(Admin).local().stream("/v1/backup", File),
        // These create, take over or replace a whole cluster. That requires the CLI, which stores the resulting keys.
        Method::ClusterInit
        | Method::ClusterJoin
        | Method::ClusterRestore
        | Method::ClusterSetRecoveryKey
        | Method::ClusterRecover
        | Method::ClusterRejoin
        | Method::ClusterRotate
        | Method::ClusterSecure => fleet_wide(Admin),

        Method::ClusterAdmit | Method::ClusterDraw | Method::ClusterEnrol => requires(Permission::Public),
        Method::RestrictionsPeerPush
        | Method::RestrictionsPeerGetActivity
        | Method::PeerAppendEntries
        | Method::PeerVote
        | Method::PeerCanvass
        | Method::PeerTakeOver
        | Method::PeerInstallSnapshot
        | Method::PeerReport
        | Method::PeerAnnounce
        | Method::PeerLimitsExchange
        | Method::PeerCacheCountPurges
        | Method::PeerCacheAwaitPurges
        | Method::PeerOidcClaimRefresh
        | Method::PeerOidcPublishRefresh
        | Method::PeerBalance
        | Method::PeerIdentify
        | Method::PeerRefused
        | Method::TicketKeysExchange => requires(Permission::Member),
        Method::PeerRecall => requires(Permission::MemberOrFormer),
    }
}

fn requires(permission: Permission) -> Rpc {
    Rpc { permission, team_role: None, is_local: false, route: None }
}

/// A call that affects the whole fleet, and is denied to the members of a team.
fn fleet_wide(role: Role) -> Rpc {
    requires(Permission::Role(role))
}

/// A call whose handler confines a member of a team to that team's resources.
fn per_team(role: Role) -> Rpc {
    fleet_wide(role).in_team(role)
}

impl Rpc {
    /// Like [`per_team`], with another role for the members of a team.
    fn in_team(self, role: Role) -> Self {
        Self { team_role: Some(role), ..self }
    }

    fn local(self) -> Self {
        Self { is_local: true, ..self }
    }

    fn http(self, http_method: HttpMethod, path: &'static str) -> Self {
        Self { route: Some(Route { http_method, path, response_mode: Single }), ..self }
    }

    fn stream(self, path: &'static str, response_mode: ResponseMode) -> Self {
        Self { route: Some(Route { http_method: Get, path, response_mode }), ..self }
    }
}

const FOLLOW_INDEX: ResponseMode = Incremental { follow: "follow", cursor: Cursor::Index { after: "after" } };
const FOLLOW_TIME: ResponseMode =
    Incremental { follow: "follow", cursor: Cursor::Time { after: "after_us" } };

/// The HTTP method and path under which the HTTP API exposes a gRPC method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    pub http_method: HttpMethod,
    /// The URL path template of an HTTP API route. A `{field}` segment sets that field of the gRPC request message.
    /// Other fields come from the query string, or from the body if there is one.
    pub path: &'static str,
    pub response_mode: ResponseMode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HttpMethod {
    Get,
    Put,
    Post,
    Delete,
}

/// How the response messages of a gRPC call become an HTTP response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseMode {
    /// The gRPC method behind this HTTP API route returns a single message. If the client requests server-sent events,
    /// the message is sent again after every change.
    Single,
    /// Each message of the gRPC response stream holds the complete current state, and replaces the previous message.
    Latest,
    /// The response mode of an HTTP API route whose gRPC method streams incremental updates, each adding to the earlier
    /// messages.
    ///
    /// `follow` is the name of a boolean field in the gRPC request that keeps the stream open for new messages. The
    /// HTTP API sets that field to true if the client requests server-sent events.
    Incremental { follow: &'static str, cursor: Cursor },
    /// The HTTP API sends the messages of the gRPC response stream as the chunks of a file download.
    File,
}

/// How an HTTP API client resumes an interrupted stream of server-sent events. A variant's `after` field is the name of
/// the request parameter that carries the position to resume from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cursor {
    /// The server-sent event stream has no cursor. A client that reconnects does not need to resume at a position,
    /// because every message supersedes the previous ones.
    None,
    /// After a reconnect, the server-sent event stream resumes from the Raft log index in the last message that the
    /// client received.
    Index { after: &'static str },
    /// After a reconnect, the server-sent event stream resumes from the time of the last log record sent, in
    /// microseconds since the Unix epoch.
    Time { after: &'static str },
}

impl HttpMethod {
    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Put => "PUT",
            Self::Post => "POST",
            Self::Delete => "DELETE",
        }
    }

    /// Whether HTTP API requests with this method carry the fields of the corresponding gRPC request message in their
    /// body.
    pub fn has_body(self) -> bool {
        matches!(self, Self::Put | Self::Post)
    }
}
