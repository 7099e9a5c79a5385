//! Tests that authentication, rate limits and error pages apply to a route's direct responses as they do to upstream
//! responses.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_proxy::model::{Action, RedirectConfig, RespondConfig, RouteSettings};
use flotilla_spec::{Basic, ErrorPage, Limits, Rate, RateKey, RedirectHttps};

use crate::{
    route::{BOTH_VERSIONS, TestRequest, echo_head, route, send_request, serve_http_app},
    support::*,
};

fn routes() -> Vec<RouteSettings> {
    let text = RespondConfig { status: 200, headers: Vec::new(), body: "for staff".into() };
    let moved = RedirectConfig { path: Some("/new".into()), ..RedirectConfig::default() };
    let to = |name: &str, to| RouteSettings { action: to, ..route(name, &format!("/{name}")) };
    vec![to("text", Action::Respond(text)), to("moved", Action::Redirect(moved)), route("app", "/app")]
}

#[tokio::test]
async fn basic_auth_is_required_for_every_kind_of_response() {
    let origin = echo_head().await;
    let users = [("ann".to_owned(), bcrypt::hash("secret", 4).unwrap())].into();
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        let default = app.pools["default"].clone();
        // Without a pool named `default`, requests that match no route get a 404.
        app.pools = [("own".to_owned(), default)].into();
        app.routes = routes();
        app.routes[2].action = Action::Pool("own".into());
        app.access.spec.basic = Some(Basic { users, ..Basic::default() });
    })
    .await;
    let credentials = format!("Basic {}", STANDARD.encode("ann:secret"));
    for version in BOTH_VERSIONS {
        for (path, status) in [("/text", 200), ("/moved", 302), ("/app", 200), ("/none", 404)] {
            let anonymous = send_request(version, listen, TestRequest::get(path)).await;
            assert_eq!(anonymous.status, 401, "{version:?} {path}");
            assert!(!anonymous.text().contains("staff") && anonymous.header_values("location").is_empty());
            let wrong_password = [("authorization", "Basic YW5uOmd1ZXNz")];
            assert_eq!(
                send_request(version, listen, TestRequest::get(path).with_headers(&wrong_password))
                    .await
                    .status,
                401
            );
            let credentials = [("authorization", credentials.as_str())];
            let response =
                send_request(version, listen, TestRequest::get(path).with_headers(&credentials)).await;
            assert_eq!(response.status, status, "{version:?} {path}");
        }
    }
}

#[tokio::test]
async fn the_https_redirect_comes_before_the_basic_auth_challenge() {
    let origin = echo_head().await;
    let users = [("ann".to_owned(), bcrypt::hash("secret", 4).unwrap())].into();
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        app.ports[0].listen.redirect_https = RedirectHttps::Port(443);
        app.routes = routes();
        app.access.spec.basic = Some(Basic { users, ..Basic::default() });
    })
    .await;
    for version in BOTH_VERSIONS {
        let response = send_request(version, listen, TestRequest::get("/text")).await;
        assert_eq!(
            (response.status, response.header_values("location")),
            (308, vec!["https://web.test/text"])
        );
        assert!(response.header_values("www-authenticate").is_empty());
    }
}

#[tokio::test]
async fn the_rate_limit_applies_to_every_kind_of_response() {
    let origin = echo_head().await;
    for path in ["/text", "/moved", "/none"] {
        let (_proxy, listen) = serve_http_app(&origin, |app| {
            app.pools = [("own".to_owned(), app.pools["default"].clone())].into();
            app.routes = routes();
            app.routes[2].action = Action::Pool("own".into());
            let rate = Rate { key: RateKey::ClientIp, per_second: 1, per: HOUR, burst: 2, ..Rate::default() };
            app.limits = Limits { rate: vec![rate], ..Limits::default() };
        })
        .await;
        let mut client = connect(listen).await;
        let mut statuses = Vec::new();
        for _ in 0..3 {
            send(&mut client, format!("GET {path} HTTP/1.1\r\nhost: web.test\r\n\r\n")).await;
            statuses.push(status(&read_response(&mut client).await.0));
        }
        assert!(
            statuses[..2].iter().all(|status| *status != 429) && statuses[2] == 429,
            "{path} {statuses:?}"
        );
    }
}

#[tokio::test]
async fn custom_error_pages_are_served_except_to_grpc_clients() {
    let page = |statuses, body: &str, of_endpoints| ErrorPage {
        status: vec![statuses],
        media_type: "text/html".into(),
        body: body.into(),
        targets: of_endpoints,
        ..ErrorPage::default()
    };
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let status = if head.contains(" /bad ") { "500 Oops" } else { "404 Gone" };
                let headers = "content-type: text/plain\r\nset-cookie: a=b\r\ncontent-length: 5";
                let body = if head.starts_with("HEAD") { "" } else { "trace" };
                send(&mut stream, format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}")).await;
            }
        })
    })
    .await;
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        let default = app.pools["default"].clone();
        app.pools = [("own".to_owned(), default)].into();
        app.routes = ["/bad", "/lost"]
            .map(|path| RouteSettings { action: Action::Pool("own".into()), ..route(path, path) })
            .into();
        app.error_pages =
            vec![page((500, 599), "<p>sorry</p>", true), page((400, 599), "<p>what?</p>", false)];
    })
    .await;
    for version in BOTH_VERSIONS {
        for (path, status, content_type, body) in [
            ("/bad", 500, "text/html", "<p>sorry</p>"),
            ("/lost", 404, "text/plain", "trace"),
            ("/none", 404, "text/html", "<p>what?</p>"),
        ] {
            let response = send_request(version, listen, TestRequest::get(path)).await;
            assert_eq!((response.status, response.text()), (status, body), "{version:?} {path}");
            assert_eq!(response.header_values("content-type"), [content_type]);
            assert_eq!(response.header_values("content-length"), [body.len().to_string()]);
            assert_eq!(response.header_values("set-cookie").len(), usize::from(path != "/none"));
            let head =
                send_request(version, listen, TestRequest { method: "HEAD", ..TestRequest::get(path) }).await;
            assert_eq!((head.status, head.body.len()), (status, 0), "{version:?} {path}");
        }
        let grpc = [("content-type", "application/grpc")];
        let response = send_request(version, listen, TestRequest::get("/none").with_headers(&grpc)).await;
        assert_eq!((response.status, response.text()), (404, "no route\n"));
    }
    let mut client = connect(listen).await;
    let before = origin.accepted();
    for _ in 0..5 {
        assert_eq!(get(&mut client, "/bad").await, (500, "<p>sorry</p>".into()));
    }
    assert!(origin.accepted() <= before + 1, "the upstream connection is reused");
}
