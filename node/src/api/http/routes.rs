//! The table that maps HTTP requests to gRPC methods. A new method does not compile until it is listed here.
//!
//! Performs no I/O. Permissions come from the same table as for gRPC, `security/roles.rs`.

use flotilla_api::Method;

/// The HTTP method and path under which the HTTP API exposes a gRPC method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) http_method: HttpMethod,
    /// The URL path template of an HTTP API route. A `{field}` segment sets that field of the gRPC request message.
    /// Other fields come from the query string, or from the body if there is one.
    pub(crate) path: &'static str,
    pub(crate) response_mode: ResponseMode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HttpMethod {
    Get,
    Put,
    Post,
    Delete,
}

/// How the response messages of a gRPC call become an HTTP response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseMode {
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
pub(crate) enum Cursor {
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

/// Returns the HTTP route of a gRPC method; `None` if it has none, as with methods that are called only by nodes or by
/// clients that generate their own keys.
pub(crate) fn route(method: Method) -> Option<Route> {
    use HttpMethod::{Delete, Get, Post, Put};
    let single = |http_method, path| Some(Route { http_method, path, response_mode: ResponseMode::Single });
    let incremental = |path, follow, cursor| {
        Some(Route { http_method: Get, path, response_mode: ResponseMode::Incremental { follow, cursor } })
    };
    match method {
        Method::FleetListApps => single(Get, "/v1/apps"),
        Method::FleetApplyApps => single(Put, "/v1/apps"),
        Method::FleetPlanApps => single(Post, "/v1/plan"),
        Method::FleetPutModule => single(Put, "/v1/modules/{module}"),
        Method::FleetDescribeApp => single(Get, "/v1/apps/{app}"),
        Method::FleetDeleteApp => single(Delete, "/v1/apps/{app}"),
        Method::FleetRollbackApp => single(Post, "/v1/apps/{app}/rollback"),
        Method::FleetScaleApp => single(Put, "/v1/apps/{app}/scale"),
        Method::FleetSetTarget => single(Post, "/v1/apps/{app}/targets/{target}"),
        Method::TargetsAddTarget => single(Put, "/v1/apps/{app}/targets/{target}"),
        Method::TargetsRemoveTarget => single(Delete, "/v1/apps/{app}/targets/{target}"),
        Method::TargetsGetTargetActivity => single(Get, "/v1/apps/{app}/targets/{target}/activity"),
        Method::UpgradesGetFormat => single(Get, "/v1/format"),
        Method::CertificatesListCertificates => single(Get, "/v1/certificates"),
        Method::CertificatesImportCertificate => single(Put, "/v1/certificates/{name}"),
        Method::CertificatesRemoveCertificate => single(Delete, "/v1/certificates/{name}"),
        Method::CertificatesRenewCertificate => single(Post, "/v1/certificates/{name}/renew"),
        Method::CertificatesNameIssuer => single(Put, "/v1/acme"),
        Method::CertificatesShowRoot => single(Get, "/v1/ca"),
        Method::FleetListTargets => single(Get, "/v1/targets"),
        Method::LimitsListLimits => single(Get, "/v1/limits"),
        Method::FleetListPorts => single(Get, "/v1/ports"),
        Method::FleetListRollouts => single(Get, "/v1/rollouts"),
        Method::FleetWatchRollout => {
            Some(Route { http_method: Get, path: "/v1/rollouts/{app}", response_mode: ResponseMode::Latest })
        }
        Method::FleetSteerRollout => single(Post, "/v1/rollouts/{app}"),
        Method::FleetWatchEvents => incremental("/v1/events", "follow", Cursor::Index { after: "after" }),
        Method::FleetTellEvent => single(Post, "/v1/events"),
        Method::FleetWatchLogs => incremental("/v1/logs", "follow", Cursor::Time { after: "after_us" }),
        Method::FleetWatchTraffic => incremental("/v1/traffic", "follow", Cursor::Index { after: "after" }),
        Method::FleetGetTrafficHistory => single(Get, "/v1/traffic/history"),
        Method::FleetListBalancers => single(Get, "/v1/balancers"),
        Method::FleetPutBalancer => single(Put, "/v1/balancers"),
        Method::FleetRemoveBalancer => single(Delete, "/v1/balancers/{name}"),
        Method::FleetExport => incremental("/v1/export", "watch", Cursor::None),
        Method::FleetListNodes => single(Get, "/v1/nodes"),
        Method::FleetSetNode => single(Post, "/v1/nodes/{node}"),
        Method::FleetClusterStatus => single(Get, "/v1/cluster"),
        Method::FleetHealthGetHealth => single(Get, "/v1/health"),
        Method::ClusterClearAlarms => single(Post, "/v1/alarms/clear"),
        Method::ClusterInvite => single(Post, "/v1/invitations"),
        Method::ClusterBackup => {
            Some(Route { http_method: Get, path: "/v1/backup", response_mode: ResponseMode::File })
        }
        Method::ClusterCreateToken => single(Post, "/v1/tokens"),
        Method::ClusterListTokens => single(Get, "/v1/tokens"),
        Method::ClusterRevokeToken => single(Delete, "/v1/tokens/{id}"),
        Method::ClusterPutUser => single(Put, "/v1/users"),
        Method::ClusterListUsers => single(Get, "/v1/users"),
        Method::ClusterRemoveUser => single(Delete, "/v1/users/{name}"),
        Method::ClusterWatchAudit => incremental("/v1/audit", "follow", Cursor::Index { after: "after" }),
        Method::ClusterPutSecret => single(Put, "/v1/secrets/{name}"),
        Method::ClusterListSecrets => single(Get, "/v1/secrets"),
        Method::ClusterRemoveSecret => single(Delete, "/v1/secrets/{name}"),
        Method::TeamsListTeams => single(Get, "/v1/teams"),
        Method::TeamsUpdateTeam => single(Post, "/v1/teams/{name}"),
        Method::TeamsRemoveTeam => single(Delete, "/v1/teams/{name}"),
        Method::TeamsAssignToTeam => single(Post, "/v1/teams/{name}/assign"),
        // `/v1/me` serves this, also to callers without a role.
        Method::ClusterWhoAmI => None,
        Method::CachePurgeCache => single(Post, "/v1/apps/{app}/cache/purge"),
        Method::RestrictionsListBans => single(Get, "/v1/bans"),
        Method::RestrictionsAddBans => single(Post, "/v1/bans"),
        Method::RestrictionsRemoveBans => single(Post, "/v1/bans/remove"),
        Method::RestrictionsPauseApp => single(Post, "/v1/apps/{app}/pause"),
        Method::RestrictionsResumeApp => single(Post, "/v1/apps/{app}/resume"),
        Method::RestrictionsGetActivity => single(Get, "/v1/apps/{app}/activity"),
        Method::RestrictionsAbortInFlight => single(Post, "/v1/apps/{app}/abort"),
        Method::RestrictionsSetMaintenance => single(Put, "/v1/apps/{app}/maintenance"),
        Method::RestrictionsPeerPush | Method::RestrictionsPeerGetActivity => None,
        // Raw data for `flotilla check`, `top` and `debug dump`. Scripts can use `/metrics` and `/v1/traffic` instead.
        Method::FleetSurvey | Method::FleetDump => None,
        // These create, take over or replace a whole cluster. That requires the CLI, which stores the resulting keys.
        Method::ClusterInit
        | Method::ClusterJoin
        | Method::ClusterRestore
        | Method::ClusterSetRecoveryKey
        | Method::ClusterShowRecoveryKey
        | Method::ClusterRecover
        | Method::ClusterRejoin
        | Method::ClusterListLostChanges
        | Method::ClusterRotate
        | Method::ClusterSecure
        | Method::ClusterEnrol => None,
        Method::ClusterAdmit
        | Method::ClusterDraw
        | Method::PeerAppendEntries
        | Method::PeerVote
        | Method::PeerCanvass
        | Method::PeerTakeOver
        | Method::PeerInstallSnapshot
        | Method::PeerReport
        | Method::PeerRecall
        | Method::PeerAnnounce
        | Method::PeerLimitsExchange
        | Method::PeerCacheCountPurges
        | Method::PeerCacheAwaitPurges
        | Method::PeerOidcClaimRefresh
        | Method::PeerOidcPublishRefresh
        | Method::PeerBalance
        | Method::PeerIdentify
        | Method::TicketKeysExchange
        | Method::PeerRefused => None,
    }
}

impl HttpMethod {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Put => "PUT",
            Self::Post => "POST",
            Self::Delete => "DELETE",
        }
    }

    /// Whether HTTP API requests with this method carry the fields of the corresponding gRPC request message in their
    /// body.
    pub(crate) fn has_body(self) -> bool {
        matches!(self, Self::Put | Self::Post)
    }
}

/// The route of the HTTP API that a request has matched, with the gRPC method that it maps to and the path parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RouteMatch {
    pub(crate) method: Method,
    pub(crate) route: Route,
    /// The parameters in the path of an HTTP API request, each as the name of the gRPC request field that it fills and
    /// its value. The values are still percent-encoded.
    pub(crate) fields: Vec<(&'static str, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RouteError {
    UnknownPath,
    /// The request path matches a route of the HTTP API, but the method does not. Holds the methods that are allowed.
    MethodNotAllowed(Vec<&'static str>),
}

/// HTTP API paths from earlier releases that are still accepted, each with its current path.
pub(crate) const RENAMED_PATHS: [(&str, &str); 1] = [("/v1/authority", "/v1/ca")];

pub(crate) fn find(http_method: &str, path: &str) -> Result<RouteMatch, RouteError> {
    // HEAD is routed like GET.
    let http_method = if http_method == "HEAD" { "GET" } else { http_method };
    let path = RENAMED_PATHS.iter().find(|(former, _)| *former == path).map_or(path, |(_, current)| current);
    let mut allowed = Vec::new();
    for &method in Method::ALL {
        let Some(route) = route(method) else { continue };
        let Some(fields) = match_path(route.path, path) else { continue };
        if route.http_method.name() == http_method {
            return Ok(RouteMatch { method, route, fields });
        }
        allowed.push(route.http_method.name());
    }
    allowed.sort_unstable();
    Err(if allowed.is_empty() { RouteError::UnknownPath } else { RouteError::MethodNotAllowed(allowed) })
}

/// Matches `path` against a template and returns the path parameters; `None` if it does not match.
fn match_path(template: &'static str, path: &str) -> Option<Vec<(&'static str, String)>> {
    let (mut expected, mut parts) = (template.split('/'), path.split('/'));
    let mut fields = Vec::new();
    loop {
        match (expected.next(), parts.next()) {
            (None, None) => return Some(fields),
            (Some(expected), Some(part)) => {
                match expected.strip_prefix('{').and_then(|expected| expected.strip_suffix('}')) {
                    Some(field) if !part.is_empty() => fields.push((field, part.to_owned())),
                    Some(_) => return None,
                    None if expected == part => {}
                    None => return None,
                }
            }
            (Some(_), None) | (None, Some(_)) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_request_is_routed_to_its_grpc_method() {
        let found = |http_method, path| find(http_method, path).map(|found| (found.method, found.fields));
        let field = |name, value: &str| vec![(name, value.to_owned())];
        for (http_method, path, expected) in [
            ("GET", "/v1/apps", Ok((Method::FleetListApps, vec![]))),
            ("HEAD", "/v1/apps", Ok((Method::FleetListApps, vec![]))),
            ("PUT", "/v1/apps", Ok((Method::FleetApplyApps, vec![]))),
            ("GET", "/v1/apps/web", Ok((Method::FleetDescribeApp, field("app", "web")))),
            ("POST", "/v1/apps/web/rollback", Ok((Method::FleetRollbackApp, field("app", "web")))),
            ("POST", "/v1/apps", Err(RouteError::MethodNotAllowed(vec!["GET", "PUT"]))),
            ("GET", "/v1/ca", Ok((Method::CertificatesShowRoot, Vec::new()))),
            ("GET", "/v1/authority", Ok((Method::CertificatesShowRoot, Vec::new()))),
            ("GET", "/v1/apps/", Err(RouteError::UnknownPath)),
            ("GET", "/v1/apps/web/", Err(RouteError::UnknownPath)),
            ("GET", "/v2/apps", Err(RouteError::UnknownPath)),
        ] {
            assert_eq!(found(http_method, path), expected, "{http_method} {path}");
        }
    }

    #[test]
    fn routes_are_unique_and_cover_the_fleet_service() {
        let routes: Vec<_> = Method::ALL.iter().filter_map(|method| route(*method)).collect();
        let requests: BTreeSet<_> = routes.iter().map(|route| (route.http_method, route.path)).collect();
        assert_eq!(requests.len(), routes.len());
        let needs_route = |method: &&Method| {
            let is_fleet_method = method.path().starts_with("/flotilla.v1.Fleet/");
            is_fleet_method && !matches!(method, Method::FleetSurvey | Method::FleetDump)
        };
        for method in Method::ALL.iter().filter(needs_route) {
            assert!(route(*method).is_some(), "{method:?}");
        }
    }
}
