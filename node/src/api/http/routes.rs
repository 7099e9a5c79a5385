//! Maps HTTP requests to gRPC methods, by the routes that `security/rpcs.rs` declares. Performs no I/O.

use flotilla_api::RpcMethod;

use crate::security::rpcs::{Route, rpc};

/// The route of the HTTP API that a request has matched, with the gRPC method that it maps to and the path parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RouteMatch {
    pub(crate) method: RpcMethod,
    pub(crate) route: Route,
    /// The parameters in the path of an HTTP API request, each as the name of the gRPC request field that it fills and
    /// its value. The values are still percent-encoded.
    pub(crate) fields: Vec<(&'static str, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RouteError {
    UnknownPath,
    /// The path is unknown, and this one has replaced it.
    Renamed(&'static str),
    /// The request path matches a route of the HTTP API, but the method does not. Holds the methods that are allowed.
    MethodNotAllowed(Vec<&'static str>),
}

pub(crate) fn find(http_method: &str, path: &str) -> Result<RouteMatch, RouteError> {
    // HEAD is routed like GET.
    let http_method = if http_method == "HEAD" { "GET" } else { http_method };
    if path == "/v1/authority" {
        return Err(RouteError::Renamed("/v1/ca"));
    }
    let mut allowed = Vec::new();
    for &method in RpcMethod::ALL {
        let Some(route) = rpc(method).route else { continue };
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
            (Some(expected), Some(part)) => match expected.strip_circumfix('{', '}') {
                Some(field) if !part.is_empty() => fields.push((field, part.to_owned())),
                Some(_) => return None,
                None if expected == part => {}
                None => return None,
            },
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
            ("GET", "/v1/apps", Ok((RpcMethod::FleetListApps, vec![]))),
            ("HEAD", "/v1/apps", Ok((RpcMethod::FleetListApps, vec![]))),
            ("PUT", "/v1/apps", Ok((RpcMethod::FleetApplyApps, vec![]))),
            ("GET", "/v1/apps/web", Ok((RpcMethod::FleetDescribeApp, field("app", "web")))),
            ("POST", "/v1/apps/web/rollback", Ok((RpcMethod::FleetRollbackApp, field("app", "web")))),
            ("POST", "/v1/apps", Err(RouteError::MethodNotAllowed(vec!["GET", "PUT"]))),
            ("GET", "/v1/ca", Ok((RpcMethod::CertificatesShowRoot, Vec::new()))),
            ("GET", "/v1/authority", Err(RouteError::Renamed("/v1/ca"))),
            ("GET", "/v1/apps/", Err(RouteError::UnknownPath)),
            ("GET", "/v1/apps/web/", Err(RouteError::UnknownPath)),
            ("GET", "/v2/apps", Err(RouteError::UnknownPath)),
        ] {
            assert_eq!(found(http_method, path), expected, "{http_method} {path}");
        }
    }

    #[test]
    fn routes_are_unique_and_cover_the_fleet_service() {
        let routes: Vec<_> = RpcMethod::ALL.iter().filter_map(|method| rpc(*method).route).collect();
        let requests: BTreeSet<_> = routes.iter().map(|route| (route.http_method, route.path)).collect();
        assert_eq!(requests.len(), routes.len());
        let needs_route = |method: &&RpcMethod| {
            let is_fleet_method = method.path().starts_with("/flotilla.v1.Fleet/");
            is_fleet_method && !matches!(method, RpcMethod::FleetSurvey | RpcMethod::FleetDump)
        };
        for method in RpcMethod::ALL.iter().filter(needs_route) {
            assert!(rpc(*method).route.is_some(), "{method:?}");
        }
    }
}
