//! Checks an app and explains how it handles a request, without a cluster and without sending anything.

use flotilla_proxy::{
    App, NodeSettings,
    explain::{ExplainError, Explanation, Request},
};
use flotilla_spec::AppSpec;

use crate::security::{PREFIX, secret_files::StagingDir};

/// Explains how a node that serves `app` would route and rewrite a request, without sending it. A secret's value
/// appears as `secret:NAME`. Route indexes refer to the spec's route list, `app.route`.
pub fn explain(app: &AppSpec, request: &Request) -> Result<Explanation, ExplainError> {
    let (config, _secrets) =
        resolve_offline(app, &Vec::from_iter(app.listen.iter().map(|listen| listen.port)));
    let mut explanation = flotilla_proxy::explain::explain(&config, request)?;
    // The proxy may append a route for all other requests, which the spec does not have.
    explanation.route = explanation.route.filter(|route| route.index < app.route.len());
    Ok(explanation)
}

/// Checks a valid spec as a node does when it compiles it, except for the files and extensions of that node.
pub fn check_compiles(app: &AppSpec) -> Result<(), String> {
    // The cluster replaces port 0 by a free one.
    let mut free = (1..=u16::MAX).filter(|port| app.listen.iter().all(|listen| listen.port != *port));
    let ports =
        app.listen.iter().filter_map(|listen| if listen.port == 0 { free.next() } else { Some(listen.port) });
    let (config, _secrets) = resolve_offline(app, &Vec::from_iter(ports));
    config.validate().map_err(|reason| format!("app `{}`: {reason}", app.name))
}

/// The directory has a placeholder for each secret, and must outlive the use of the configuration.
fn resolve_offline(app: &AppSpec, ports: &[u16]) -> (App, StagingDir) {
    let staging = StagingDir::create();
    for name in flotilla_spec::secrets(app) {
        staging.write(&name, format!("{PREFIX}{name}").into_bytes());
    }
    let settings = NodeSettings::with_secrets(staging.path());
    (App::from_spec_with(app, 0, &settings, ports, &Default::default()), staging)
}

#[cfg(test)]
mod tests {
    use flotilla_proxy::explain::Outcome;
    use flotilla_spec::{Format, parse};

    use super::*;

    const LOGIN: &str = "access.oidc = { any_user = true, issuer = 'https://id.example', client_id = 'a', client_secret = 'secret:a'";

    fn app(more: &str) -> AppSpec {
        let text = format!("[[app]]\nname = 'web'\nlisten = ['http:80']\ntargets = ['a:1']\n{more}");
        parse(&text, Format::Toml).unwrap().remove(0)
    }

    /// Returns the request as the target gets it, or the status and the headers of the proxy's response.
    fn outcome(more: &str, path: &str, header: &str) -> String {
        let headers =
            Vec::from_iter(header.split_once(": ").map(|(name, value)| (name.to_owned(), value.to_owned())));
        let request = Request {
            method: "GET".to_owned(),
            url: format!("http://a.example{path}"),
            headers,
            client: None,
        };
        match explain(&app(more), &request).unwrap().outcome {
            Outcome::Forwarded(mut pools) => pools.remove(0).head.to_lowercase(),
            Outcome::Response { status, head, .. } => format!("{status} {head}"),
        }
    }

    #[test]
    fn a_header_that_one_route_fills_from_a_claim_is_removed_on_all() {
        let more = "[[app.route]]\nmatch.path = '/a'\naccess.jwt = { jwks = 'https://id.example/keys', audience = ['a'] }\n\
                    request_headers.set.x-user = '{claim.sub}'";
        for forged in ["x-user: boss", "X_User: boss"] {
            assert!(!outcome(more, "/b", forged).contains("boss"));
        }
    }

    #[test]
    fn only_an_app_below_a_host_loses_the_login_cookies_of_others() {
        let cookies = "cookie: a=1; __Host-flotilla-oidc-a=2";
        assert!(outcome("hosts = ['a.example/api']", "/api", cookies).contains("cookie: a=1\r\n"));
        assert!(outcome("hosts = ['a.example']", "/api", cookies).contains("oidc-a=2"));
    }

    #[test]
    fn an_expression_that_fails_opens_no_guard() {
        for (action, expected) in [
            ("respond.status = 403", "403"),
            ("redirect.path = '/login'", "302"),
            ("access.allow = ['10.0.0.0/8']", "400"),
            ("respond.status = 200", "get /"),
        ] {
            let more = format!("[[app.route]]\nmatch.expr = 'int(request.headers.level) < 5'\n{action}");
            assert!(outcome(&more, "/", "").starts_with(expected), "{action}");
        }
    }

    #[test]
    fn a_login_serves_its_endpoints_and_sets_its_headers() {
        let more = format!(
            "{LOGIN}, headers.x-forwarded-user = '{{claim.sub}}' }}\nresponse_headers.security = true"
        );
        assert!(outcome(&more, "/", "x-forwarded-user: boss").contains("x-forwarded-user: {claim.sub}\r\n"));
        let login = outcome(&more, "/oauth2/login", "");
        assert!(login.starts_with("303") && login.contains("nosniff"), "{login}");
    }

    #[test]
    fn what_a_node_would_reject_does_not_compile() {
        let with_header =
            |name: &str| check_compiles(&app(&format!("{LOGIN}, headers.{name} = '{{claim.sub}}' }}")));
        assert_eq!(with_header("x-forwarded-user"), Ok(()));
        assert!(with_header("x-forwarded-for").unwrap_err().contains("cannot set the header"));
    }
}
