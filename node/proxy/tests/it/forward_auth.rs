//! Tests the request that a forward auth service gets, and what the client gets of its response.

use std::{net::SocketAddr, time::Duration};

use flotilla_proxy::{
    App,
    model::{Protocol, RouteSettings},
};
use flotilla_spec::ForwardAuth;
use tokio::sync::mpsc;

use crate::{client_certificates::head_echo_origin, support::*};

/// A service that allows everything and renews two cookies.
pub(crate) struct Service {
    origin: Origin,
    pub(crate) requests: mpsc::Receiver<String>,
}

impl Service {
    pub(crate) async fn guard(app: &mut App) -> Self {
        let (sender, requests) = mpsc::channel(8);
        let origin = Origin::new(move |mut stream| {
            let sender = sender.clone();
            Box::pin(async move {
                while let Ok(head) = read_head(&mut stream).await {
                    sender.send(head).await.unwrap();
                    send(&mut stream, "HTTP/1.1 200 OK\r\nset-cookie: a=2\r\nset-cookie: b=2\r\n").await;
                    send(&mut stream, "x-forwarded-user: ann\r\n").await;
                    send(&mut stream, format!("content-length: 70000\r\n\r\n{}", " ".repeat(70_000))).await;
                }
            })
        })
        .await;
        app.pools.insert("auth".to_owned(), pool(&[origin.address]));
        let (pool, path) = ("auth".to_owned(), "/verify?x".to_owned());
        app.access.forward_pool = Some(pool);
        app.access.spec.forward = Some(ForwardAuth { path, timeout: TIMEOUT, ..ForwardAuth::default() });
        Self { origin, requests }
    }

    /// Returns the same guard as the last table of a spec.
    fn as_table(&self) -> String {
        format!(
            "[app.access.forward]\ntargets = ['{}']\npath = '/verify?x'\ntimeout = '{TIMEOUT:?}'",
            self.origin.address
        )
    }
}

async fn exchange(listen: SocketAddr, names: &str) -> (String, String) {
    let headers: String = names.split_whitespace().map(|name| format!("{name}: client\r\n")).collect();
    let mut client = connect(listen).await;
    send(&mut client, format!("DELETE /a?b HTTP/1.1\r\nhost: web\r\n{headers}\r\n")).await;
    read_response(&mut client).await
}

#[tokio::test]
async fn the_service_gets_credentials_but_no_forged_description_and_no_precondition() {
    let (origin, proxy) = (head_echo_origin().await, proxy());
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    let (mut service, mut route) =
        (Service::guard(&mut app).await, RouteSettings::hosts("all", ["web"], "default"));
    route.request_headers.set =
        ["x-tenant", "authorization"].map(|name| (name.into(), "proxy".into())).into();
    route.request_headers.remove = vec!["x-api-key".to_owned()];
    app.routes.push(route);
    serve(&proxy, &app).await;
    let dropped = "X-Original-URL X_Original_URI x-original-method X-Rewrite-URL X-Auth-Request-Redirect X-Forwarded-Uri \
                   X-Envoy-Internal X-Tenant X_Tenant Client-Cert ssl-client-verify If-Match If_None_Match If-Modified-Since Range";
    let (_, forwarded) = exchange(listen, &format!("{dropped} authorization cookie x-api-key")).await;
    let request = service.requests.recv().await.unwrap();
    let of_client: Vec<_> = request.lines().filter_map(|line| line.strip_suffix(": client")).collect();
    assert_eq!(of_client, ["authorization", "cookie", "x-api-key"]);
    assert_eq!(header_value(&forwarded, "if-match"), Some("client"));
}

#[tokio::test]
async fn the_spec_chooses_the_host_and_further_headers_for_the_service_alone() {
    let (origin, proxy) = (head_echo_origin().await, proxy());
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    let mut service = Service::guard(&mut app).await;
    let settings = "host = 'auth.test'
        request_headers.set = { x-line = '{method} {host}{path}', x-id = '{request_id}' }
        request_headers.remove = ['x-noise']
        request_headers.add.x-device = '{client_cert_subject}'";
    serve_with_spec(&proxy, &app, &format!("{}\n{settings}", service.as_table())).await;
    let (_, forwarded) = exchange(listen, "x-line x_line x-noise x-device").await;
    let request = service.requests.recv().await.unwrap();
    assert!(request.starts_with("GET /verify?x ") && !request.contains("client"), "{request}");
    let values = |head, names: [&str; 3]| names.map(|name| header_value(head, name).unwrap());
    let [host, line, id] = values(&request, ["host", "x-line", "x-id"]);
    assert_eq!([host, line], ["auth.test", "DELETE web/a"]);
    assert_eq!(values(&forwarded, ["host", "x-line", "x-request-id"]), ["web", "client", id]);
}

#[tokio::test]
async fn the_cookies_of_the_service_reach_the_client_even_if_the_target_fails() {
    let public =
        "HTTP/1.1 200 OK\r\ncdn-cache-control: max-age=60\r\nset-cookie: a=3\r\ncontent-length: 0\r\n\r\n";
    for (response, expected) in [(public, 200), ("nonsense\r\n\r\n", 502)] {
        let (origin, proxy) = (Origin::respond_once(response, AfterResponse::Close).await, proxy());
        let (mut app, listen) = app(Protocol::Http, &[origin.address]);
        let _service = Service::guard(&mut app).await;
        serve(&proxy, &app).await;
        let (head, _) = exchange(listen, "").await;
        assert_eq!(status(&head), expected);
        assert!(head.contains("Set-Cookie: a=2\r\nSet-Cookie: b=2\r\n"), "{head}");
        assert!(expected != 200 || head.find("a=3") > head.find("a=2"), "the target's cookie wins: {head}");
        assert!(head.contains("Cache-Control: private") && !head.contains("cdn-"), "{head}");
    }
}

#[tokio::test]
async fn the_router_the_service_and_the_target_agree_on_the_host() {
    for trusted in ["127.0.0.0/8", "192.0.2.0/24"] {
        let (origin, proxy) = (head_echo_origin().await, proxy());
        let (mut app, listen) = app(Protocol::Http, &[origin.address]);
        let mut service = Service::guard(&mut app).await;
        app.ports[0].listen.trusted_proxies = vec![trusted.parse().unwrap()];
        serve_with_spec(&proxy, &app, &(service.as_table() + "\nrequest_headers.set.x-host = '{host}'"))
            .await;
        let (mut client, own) = (connect(listen).await, format!(":{}", listen.port()));
        for name in ["web", "WEB", "web."] {
            for (port, kept) in [("", ""), (":80", ""), (":1", ""), (&*own, &*own)] {
                for forged in [
                    "",
                    "x-forwarded-host: forged\r\n",
                    "forwarded: host=forged\r\n",
                    "client-cert: :forged:\r\n",
                ] {
                    send(&mut client, format!("GET / HTTP/1.1\r\nhost: {name}{port}\r\n{forged}\r\n")).await;
                    let (_, forwarded) = read_response(&mut client).await;
                    assert_eq!(header_value(&forwarded, "forwarded"), None);
                    assert_eq!(header_value(&forwarded, "x-forwarded-host"), Some(&*format!("{name}{port}")));
                    let request = service.requests.recv().await.unwrap();
                    assert!(!request.contains("forged"), "{request}");
                    for header in ["host", "x-forwarded-host", "x-host"] {
                        assert_eq!(header_value(&request, header), Some(&*format!("web{kept}")), "{request}");
                    }
                }
            }
        }
    }
}

#[tokio::test]
async fn a_service_that_asks_for_it_gets_the_client_cert_of_a_trusted_proxy() {
    for (trusted, expected) in [("127.0.0.0/8", Some("client")), ("10.0.0.0/8", None)] {
        let (origin, proxy) = (head_echo_origin().await, proxy());
        let (mut app, listen) = app(Protocol::Http, &[origin.address]);
        let mut service = Service::guard(&mut app).await;
        app.ports[0].listen.trusted_proxies = vec![trusted.parse().unwrap()];
        let table = service.as_table() + "\nrequest_headers.set.client-cert = '{header.client-cert}'";
        serve_with_spec(&proxy, &app, &table).await;
        exchange(listen, "client-cert").await;
        assert_eq!(header_value(&service.requests.recv().await.unwrap(), "client-cert"), expected);
    }
}

#[tokio::test]
async fn a_second_check_gets_the_cookies_and_the_identity_from_the_first() {
    let (origin, proxy) = (head_echo_origin().await, proxy());
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    let mut service = Service::guard(&mut app).await;
    app.access.spec.forward.as_mut().unwrap().copy = vec!["x-forwarded-user".to_owned()];
    let access = Some(Box::new(app.access.clone()));
    app.routes.push(RouteSettings { access, ..RouteSettings::hosts("all", ["web"], "default") });
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: web\r\ncookie: a=1; c=1\r\nx-forwarded-user: eve\r\n\r\n")
        .await;
    read_response(&mut client).await;
    for expected in [[Some("a=1; c=1"), None], [Some("c=1; a=2; b=2"), Some("ann")]] {
        let request = service.requests.recv().await.unwrap();
        assert_eq!(["cookie", "x-forwarded-user"].map(|name| header_value(&request, name)), expected);
    }
}

#[tokio::test]
async fn a_service_that_leads_back_to_its_app_ends_in_a_508() {
    let (origin, proxy) = (head_echo_origin().await, proxy());
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    let _service = Service::guard(&mut app).await;
    serve(&proxy, &app).await;
    app.generation += 1;
    app.pools.insert("auth".to_owned(), pool(&[listen]));
    serve(&proxy, &app).await;
    assert_eq!(status(&exchange(listen, "").await.0), 508);
}

#[tokio::test]
async fn the_service_may_take_longer_than_the_targets() {
    let slow = Origin::new(|mut stream| {
        Box::pin(async move {
            while read_head(&mut stream).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(600)).await;
                send(&mut stream, "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n").await;
            }
        })
    })
    .await;
    let ((mut app, listen), proxy) = (app(Protocol::Http, &[slow.address]), proxy());
    let (pool, path) = ("default".to_owned(), "/".to_owned());
    app.access.forward_pool = Some(pool);
    app.access.spec.forward = Some(ForwardAuth { path, timeout: TIMEOUT, ..ForwardAuth::default() });
    app.timeouts.response_header = Some(Duration::from_millis(100));
    app.retry.per_try_timeout = app.timeouts.effective_response_header();
    serve(&proxy, &app).await;
    assert_eq!(status(&exchange(listen, "").await.0), 403);
}

#[tokio::test]
async fn the_body_of_a_decision_may_take_as_long_as_its_timeout() {
    let (origin, proxy) = (Origin::http("ok").await, proxy());
    let service = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.pools.insert("auth".to_owned(), pool(&[service.local_addr().unwrap()]));
    let (pool, path, timeout) = ("auth".to_owned(), "/".to_owned(), Duration::from_secs(60));
    app.access.forward_pool = Some(pool);
    app.access.spec.forward = Some(ForwardAuth { path, timeout, ..ForwardAuth::default() });
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: web\r\n\r\n").await;
    let (mut stream, _) = service.accept().await.unwrap();
    read_head(&mut stream).await.unwrap();
    send(&mut stream, "HTTP/1.1 403 Forbidden\r\ncontent-length: 2\r\n\r\n").await;
    // After 5 s, the proxy would have checked that the request was acknowledged.
    assert!(tokio::time::timeout(Duration::from_secs(6), client.peek(&mut [0])).await.is_err());
    send(&mut stream, "no").await;
    assert_eq!(read_response(&mut client).await.1, "no");
}

#[tokio::test]
async fn a_response_that_varies_on_the_user_is_private_for_caches_in_front() {
    for (name, is_personal) in [("X-Forwarded-User", true), ("Authorization", true), ("Accept", false)] {
        let response = format!(
            "HTTP/1.1 200 OK\r\nvary: {name}\r\ncache-control: public, max-age=9\r\ncontent-length: 0\r\n\r\n"
        );
        let (origin, proxy) = (Origin::respond_once(response, AfterResponse::Close).await, proxy());
        let (mut app, listen) = app(Protocol::Http, &[origin.address]);
        // A service that sets a cookie would make every response private.
        let service = Origin::respond_once("HTTP/1.1 204 No Content\r\n\r\n", AfterResponse::Hold).await;
        app.pools.insert("auth".to_owned(), pool(&[service.address]));
        let copy = vec!["authorization".to_owned(), "x-forwarded-user".to_owned()];
        let (pool, path) = ("auth".to_owned(), "/".to_owned());
        app.access.forward_pool = Some(pool);
        app.access.spec.forward =
            Some(ForwardAuth { path, copy, timeout: TIMEOUT, ..ForwardAuth::default() });
        serve(&proxy, &app).await;
        let (head, _) = exchange(listen, "").await;
        let (scope, more) = if is_personal { ("private", ", Authorization, Cookie") } else { ("public", "") };
        assert_eq!(header_value(&head, "cache-control").unwrap(), format!("{scope}, max-age=9"));
        assert_eq!(header_value(&head, "vary").unwrap(), format!("{name}{more}"));
    }
}

#[tokio::test]
async fn an_instance_of_the_service_that_responds_with_a_listed_status_is_ejected() {
    let instance = async |status: u16| {
        let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
        Origin::respond_once(response, AfterResponse::Close).await
    };
    let (origin, proxy, instances) =
        (head_echo_origin().await, proxy(), [instance(200).await, instance(500).await]);
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    let targets = instances.each_ref().map(|instance| instance.address.to_string());
    serve_with_spec(&proxy, &app, &format!("outlier.status = [500]\naccess.forward.targets = {targets:?}"))
        .await;
    let (deadline, mut successes) = (tokio::time::Instant::now() + TIMEOUT, 0);
    while successes < 30 {
        assert!(tokio::time::Instant::now() < deadline, "the instance still gets requests");
        successes = if status(&exchange(listen, "").await.0) == 200 { successes + 1 } else { 0 };
    }
}
