//! Declares each RPC once: who may call it, and its HTTP route. A new RPC does not compile until it is listed here.
//!
//! Authorization, the audit of denied calls, gRPC reflection, HTTP routing and the OpenAPI document all read this table.

use flotilla_api::RpcMethod;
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

pub fn rpc(method: RpcMethod) -> Rpc {
    match method {
        RpcMethod::FleetListApps => per_team(Viewer).http(Get, "/v1/apps"),
        RpcMethod::FleetDescribeApp => per_team(Viewer).http(Get, "/v1/apps/{app}"),
        RpcMethod::FleetPlanApps => per_team(Viewer).http(Post, "/v1/plan"),
        RpcMethod::FleetApplyApps => per_team(Deployer).http(Put, "/v1/apps"),
        RpcMethod::FleetDeleteApp => per_team(Deployer).http(Delete, "/v1/apps/{app}"),
        RpcMethod::FleetRollbackApp => per_team(Deployer).http(Post, "/v1/apps/{app}/rollback"),
        RpcMethod::FleetScaleApp => per_team(Deployer).http(Put, "/v1/apps/{app}/scale"),
        RpcMethod::FleetPutModule => per_team(Deployer).http(Put, "/v1/modules/{module}"),
        RpcMethod::BundlesPutBundle => per_team(Deployer).http(Put, "/v1/bundles/{bundle}"),
        RpcMethod::FleetListPorts => per_team(Viewer).http(Get, "/v1/ports"),
        RpcMethod::FleetListRollouts => per_team(Viewer).http(Get, "/v1/rollouts"),
        RpcMethod::FleetWatchRollout => per_team(Viewer).stream("/v1/rollouts/{app}", Latest),
        RpcMethod::FleetSteerRollout => per_team(Deployer).http(Post, "/v1/rollouts/{app}"),
        RpcMethod::CachePurgeCache => per_team(Deployer).http(Post, "/v1/apps/{app}/cache/purge"),

        RpcMethod::FleetListTargets => per_team(Viewer).http(Get, "/v1/targets"),
        RpcMethod::FleetSetTarget => per_team(Deployer).http(Post, "/v1/apps/{app}/targets/{target}"),
        RpcMethod::TargetsAddTarget => per_team(Deployer).http(Put, "/v1/apps/{app}/targets/{target}"),
        RpcMethod::TargetsRemoveTarget => per_team(Deployer).http(Delete, "/v1/apps/{app}/targets/{target}"),
        RpcMethod::TargetsSetTargets => per_team(Deployer).local().http(Put, "/v1/apps/{app}/targets"),
        RpcMethod::TargetsGetTargetActivity => {
            per_team(Viewer).http(Get, "/v1/apps/{app}/targets/{target}/activity")
        }

        RpcMethod::RestrictionsListBans => per_team(Viewer).http(Get, "/v1/bans"),
        // The handlers require an operator for bans from all apps.
        RpcMethod::RestrictionsAddBans => per_team(Deployer).local().http(Post, "/v1/bans"),
        RpcMethod::RestrictionsRemoveBans => per_team(Deployer).local().http(Post, "/v1/bans/remove"),
        RpcMethod::RestrictionsGetActivity => per_team(Viewer).http(Get, "/v1/apps/{app}/activity"),
        RpcMethod::RestrictionsPauseApp => per_team(Deployer).local().http(Post, "/v1/apps/{app}/pause"),
        RpcMethod::RestrictionsResumeApp => per_team(Deployer).local().http(Post, "/v1/apps/{app}/resume"),
        RpcMethod::RestrictionsAbortInFlight => per_team(Deployer).local().http(Post, "/v1/apps/{app}/abort"),
        RpcMethod::RestrictionsSetMaintenance => {
            per_team(Deployer).local().http(Put, "/v1/apps/{app}/maintenance")
        }

        RpcMethod::FleetHealthGetHealth => per_team(Viewer).http(Get, "/v1/health"),
        RpcMethod::FleetWatchEvents => per_team(Viewer).stream("/v1/events", FOLLOW_INDEX),
        RpcMethod::FleetTellEvent => per_team(Deployer).http(Post, "/v1/events"),
        RpcMethod::FleetWatchLogs => per_team(Viewer).local().stream("/v1/logs", FOLLOW_TIME),
        RpcMethod::FleetWatchTraffic => per_team(Viewer).stream("/v1/traffic", FOLLOW_INDEX),
        RpcMethod::FleetGetTrafficHistory => per_team(Viewer).http(Get, "/v1/traffic/history"),
        RpcMethod::LimitsListLimits => per_team(Viewer).http(Get, "/v1/limits"),
        RpcMethod::ClusterWatchAudit => fleet_wide(Operator).stream("/v1/audit", FOLLOW_INDEX),
        // Raw data for `flotilla check`, `top` and `debug dump`. Scripts can use `/metrics` and `/v1/traffic` instead.
        RpcMethod::FleetSurvey => per_team(Viewer),
        RpcMethod::FleetDump => fleet_wide(Operator).local(),

        RpcMethod::FleetListBalancers => fleet_wide(Viewer).http(Get, "/v1/balancers"),
        RpcMethod::FleetSetPorts => fleet_wide(Operator).http(Put, "/v1/ports"),
        RpcMethod::FleetPutBalancer => fleet_wide(Operator).http(Put, "/v1/balancers"),
        RpcMethod::FleetRemoveBalancer => fleet_wide(Operator).http(Delete, "/v1/balancers/{name}"),
        RpcMethod::FleetExport => {
            fleet_wide(Viewer).stream("/v1/export", Incremental { follow: "watch", cursor: Cursor::None })
        }

        RpcMethod::CertificatesListCertificates => per_team(Viewer).http(Get, "/v1/certificates"),
        RpcMethod::CertificatesImportCertificate => {
            fleet_wide(Operator).in_team(Deployer).http(Put, "/v1/certificates/{name}")
        }
        RpcMethod::CertificatesRemoveCertificate => {
            fleet_wide(Operator).in_team(Deployer).http(Delete, "/v1/certificates/{name}")
        }
        RpcMethod::CertificatesRenewCertificate => {
            fleet_wide(Operator).in_team(Deployer).http(Post, "/v1/certificates/{name}/renew")
        }
        RpcMethod::CertificatesNameIssuer => fleet_wide(Operator).http(Put, "/v1/acme"),
        RpcMethod::CertificatesShowRoot => per_team(Viewer).http(Get, "/v1/ca"),
        RpcMethod::DomainsListDomains => per_team(Viewer).http(Get, "/v1/domains"),
        RpcMethod::DomainsGetDomain => per_team(Viewer).http(Get, "/v1/domains/{host}"),
        RpcMethod::DomainsSummarizeDomains => per_team(Viewer).http(Get, "/v1/domain-summary"),
        RpcMethod::DomainsAddDomains => per_team(Deployer).http(Post, "/v1/apps/{app}/domains"),
        RpcMethod::DomainsRetryDomains => per_team(Deployer).http(Post, "/v1/domains/retry"),
        RpcMethod::DomainsRemoveDomains => per_team(Deployer).http(Post, "/v1/domains/remove"),
        RpcMethod::ClusterListSecrets => fleet_wide(Operator).in_team(Deployer).http(Get, "/v1/secrets"),
        RpcMethod::ClusterPutSecret => fleet_wide(Operator).in_team(Deployer).http(Put, "/v1/secrets/{name}"),
        RpcMethod::ClusterRemoveSecret => {
            fleet_wide(Operator).in_team(Deployer).http(Delete, "/v1/secrets/{name}")
        }

        RpcMethod::TeamsListTeams => per_team(Viewer).http(Get, "/v1/teams"),
        RpcMethod::TeamsUpdateTeam => fleet_wide(Admin).http(Post, "/v1/teams/{name}"),
        RpcMethod::TeamsRemoveTeam => fleet_wide(Admin).http(Delete, "/v1/teams/{name}"),
        RpcMethod::TeamsAssignToTeam => fleet_wide(Admin).http(Post, "/v1/teams/{name}/assign"),
        RpcMethod::ClusterListUsers => fleet_wide(Admin).http(Get, "/v1/users"),
        RpcMethod::ClusterPutUser => fleet_wide(Admin).http(Put, "/v1/users"),
        RpcMethod::ClusterRemoveUser => fleet_wide(Admin).http(Delete, "/v1/users/{name}"),
        // `/v1/me` serves this, also to callers without a role.
        RpcMethod::ClusterWhoAmI => per_team(Viewer),
        // Over HTTP, a token could renew itself for ever.
        RpcMethod::DashboardSignIn => per_team(Viewer).local(),

        RpcMethod::FleetListNodes => per_team(Viewer).http(Get, "/v1/nodes"),
        RpcMethod::FleetRebalance => fleet_wide(Operator).http(Post, "/v1/rebalance"),
        RpcMethod::FleetSetNode => fleet_wide(Operator).http(Post, "/v1/nodes/{node}"),
        RpcMethod::FleetClusterStatus => per_team(Viewer).http(Get, "/v1/cluster"),
        RpcMethod::UpgradesGetFormat => per_team(Viewer).http(Get, "/v1/format"),
        RpcMethod::UpgradesFinalize => fleet_wide(Operator).http(Post, "/v1/format/finalize"),
        RpcMethod::ClusterClearAlarms => fleet_wide(Operator).http(Post, "/v1/alarms/clear"),
        RpcMethod::ClusterListLostChanges => fleet_wide(Operator),
        RpcMethod::ClusterShowRecoveryKey => fleet_wide(Viewer),
        // A node has full access, so adding one requires the admin role. A backup contains the secrets of all specs.
        RpcMethod::ClusterInvite => fleet_wide(Admin).http(Post, "/v1/invitations"),
        RpcMethod::ClusterListTokens => fleet_wide(Admin).http(Get, "/v1/tokens"),
        RpcMethod::ClusterCreateToken => fleet_wide(Admin).http(Post, "/v1/tokens"),
        RpcMethod::ClusterRevokeToken => fleet_wide(Admin).http(Delete, "/v1/tokens/{id}"),
        RpcMethod::ClusterBackup => fleet_wide(Admin).local().stream("/v1/backup", File),
        // These create, take over or replace a whole cluster. That requires the CLI, which stores the resulting keys.
        RpcMethod::ClusterInit
        | RpcMethod::ClusterJoin
        | RpcMethod::ClusterRestore
        | RpcMethod::ClusterSetRecoveryKey
        | RpcMethod::ClusterRecover
        | RpcMethod::ClusterRejoin
        | RpcMethod::ClusterRotate
        | RpcMethod::ClusterSecure => fleet_wide(Admin),

        RpcMethod::ClusterAdmit | RpcMethod::ClusterDraw | RpcMethod::ClusterEnrol => {
            requires(Permission::Public)
        }
        RpcMethod::RestrictionsPeerPush
        | RpcMethod::RestrictionsPeerGetActivity
        | RpcMethod::PeerAppendEntries
        | RpcMethod::PeerVote
        | RpcMethod::PeerCanvass
        | RpcMethod::PeerPing
        | RpcMethod::PeerTakeOver
        | RpcMethod::PeerInstallSnapshot
        | RpcMethod::PeerReport
        | RpcMethod::PeerAnnounce
        | RpcMethod::PeerLimitsExchange
        | RpcMethod::PeerCacheCountPurges
        | RpcMethod::PeerCacheAwaitPurges
        | RpcMethod::PeerBundlesReplicate
        | RpcMethod::PeerBundlesRead
        | RpcMethod::PeerDomainsAskDomain
        | RpcMethod::PeerDomainsMatchCertificates
        | RpcMethod::PeerOidcClaimRefresh
        | RpcMethod::PeerOidcPublishRefresh
        | RpcMethod::PeerBalance
        | RpcMethod::PeerIdentify
        | RpcMethod::PeerRefused
        | RpcMethod::PeerGetEndpoints
        | RpcMethod::TicketKeysExchange => requires(Permission::Member),
        RpcMethod::PeerRecall => requires(Permission::MemberOrFormer),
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
