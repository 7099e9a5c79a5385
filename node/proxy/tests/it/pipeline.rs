//! Tests the phases of request processing in every HTTP version: path handling, the order of filters and rewrites, and
//! protected headers.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use flotilla_proxy::{
    App, Extensions, Layers, Proxy, ProxyConfig,
    model::{
        Action, EditConfig, FilterModule, FilterSettings, PathMatch, Protocol, RedirectConfig, RespondConfig,
        RouteSettings,
    },
};
use flotilla_spec::{Filter, FilterFailure, ForwardAuth, Rate, RateKey, Rewrite};
use tokio::{task::JoinSet, time::timeout};
use tower::util::MapRequestLayer;

use crate::{
    h3,
    route::{BOTH_VERSIONS, TestRequest, Version, echo_head, route, send_request, serve_http_app},
    support::*,
    tls_support::TestCa,
};

/// A test Wasm filter that responds with 403 to paths that begin with `/adm`. Otherwise it replaces the `x-user`
/// header, and copies the path to `x-seen`. It adds `x-user` to every response.
const AUTH_FILTER: &str = r#"(module
    (import "env" "proxy_get_header_map_value" (func $get (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_replace_header_map_value" (func $replace (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_add_header_map_value" (func $add (param i32 i32 i32 i32 i32) (result i32)))
    (import "env" "proxy_send_local_response" (func $respond (param i32 i32 i32 i32 i32 i32 i32 i32) (result i32)))
    (memory (export "memory") 1)
    (data (i32.const 64) ":path") (data (i32.const 80) "x-user") (data (i32.const 96) "x-seen") (data (i32.const 112) "ann")
    (func (export "proxy_abi_version_0_2_1"))
    (func (export "malloc") (param i32) (result i32) i32.const 4096)
    (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
        (drop (call $get (i32.const 0) (i32.const 64) (i32.const 5) (i32.const 8) (i32.const 12)))
        (if (i32.eq (i32.load (i32.const 4096)) (i32.const 0x6d64612f)) (then
            (drop (call $respond (i32.const 403) (i32.const 0) (i32.const 0) (i32.const 112) (i32.const 3)
                (i32.const 0) (i32.const 0) (i32.const -1)))
            (return (i32.const 1))))
        (drop (call $replace (i32.const 0) (i32.const 96) (i32.const 6) (i32.const 4096) (i32.load (i32.const 12))))
        (drop (call $replace (i32.const 0) (i32.const 80) (i32.const 6) (i32.const 112) (i32.const 3)))
        i32.const 0)
    (func (export "proxy_on_response_headers") (param i32 i32 i32) (result i32)
        (drop (call $add (i32.const 2) (i32.const 80) (i32.const 6) (i32.const 112) (i32.const 3)))
        i32.const 0))"#;

/// A test Wasm filter that overwrites the first three bytes of every response body.
const BODY_FILTER: &str = r#"(module
    (import "env" "proxy_set_buffer_bytes" (func $set (param i32 i32 i32 i32 i32) (result i32)))
    (memory (export "memory") 1)
    (data (i32.const 64) "new")
    (func (export "proxy_abi_version_0_2_1"))
    (func (export "malloc") (param i32) (result i32) i32.const 4096)
    (func (export "proxy_on_response_body") (param i32 i32 i32) (result i32)
        (drop (call $set (i32.const 1) (i32.const 0) (i32.const 3) (i32.const 64) (i32.const 3)))
        i32.const 0))"#;

fn filter(name: &str, text: &str) -> FilterSettings {
    FilterSettings {
        spec: Filter {
            name: name.into(),
            fail: FilterFailure::Closed,
            timeout: Duration::from_secs(5),
            max_memory: 1 << 20,
            ..Filter::default()
        },
        module: FilterModule::new(wat::parse_str(text).unwrap()),
        settings: Bytes::new(),
    }
}

fn respond(status: u16, body: &str) -> Action {
    Action::Respond(RespondConfig { status, headers: Vec::new(), body: body.into() })
}

fn prefixes(strip: &str, add: &str) -> Rewrite {
    Rewrite {
        strip_prefix: Some(strip.into()),
        add_prefix: Some(add.into()),
        reverse: false,
        ..Rewrite::default()
    }
}

fn routes() -> Vec<RouteSettings> {
    let forbidden = |route| RouteSettings { action: respond(403, ""), ..route };
    let regex = |name, pattern: &str| RouteSettings {
        paths: vec![PathMatch::Regex(pattern.into())],
        ..route(name, "/")
    };
    let regex_rewrite = |pattern: &str, text: &str| Rewrite {
        regex: Some(pattern.into()),
        replace: text.into(),
        ..Rewrite::default()
    };
    vec![
        forbidden(route("admin", "/admin")),
        forbidden(route("staff", "/@staff")),
        forbidden(regex("php", r"\.php$")),
        forbidden(modified(route("rule", "/"), |it| {
            it.spec.matches.expr = Some("request.path == '/rule'".into())
        })),
        forbidden(modified(route("spelled", "/"), |it| {
            it.spec.matches.expr = Some("request.path.startsWith('/q%2f')".into())
        })),
        forbidden(regex("tea", r"^/th%c3%a9|^/café|^/m\[1\]")),
        forbidden(regex("tilde", r"^/%7Ebob|^/%7eeve%2fx|^/x%2ey")),
        forbidden(modified(route("tilde-rule", "/"), |it| {
            it.spec.matches.expr = Some("request.path == '/%7Erule'".into())
        })),
        modified(regex("home", "^/%7Eann/"), |it| {
            it.spec.rewrite = regex_rewrite("^/%7Eann/(.*)", "/home/$1")
        }),
        modified(route("slow", "/slow"), |it| it.spec.timeout = Some(TIMEOUT)),
        modified(regex("top", "^/t-[^/;]+$"), |it| it.spec.rewrite = prefixes("/", "/top")),
        forbidden(route("below", "/t-admin")),
        modified(route("strip", "/s"), |it| it.spec.rewrite = prefixes("/s", "/")),
        modified(route("me", "/@me"), |it| it.spec.rewrite = regex_rewrite("^/@me/(.*)", "/users/me/$1")),
        modified(route("v1", "/v1"), |it| it.spec.rewrite = prefixes("/v1", "/app")),
        modified(route("project", "/p/group%2Fname"), |it| it.spec.rewrite = prefixes("/", "/one")),
        modified(regex("npm", "^/@corp%2f"), |it| it.spec.rewrite = prefixes("/", "/npm")),
        modified(regex("img", "^/img"), |it| it.spec.rewrite = regex_rewrite("^/img(.*)", "/files/$1")),
    ]
}

/// Summarizes a test response: for status 200, the request target that the [`echo_head`] origin received; otherwise the
/// status code.
fn outcome(status: u16, body: &str) -> String {
    if status == 200 { body.split(' ').nth(1).unwrap().to_owned() } else { status.to_string() }
}

async fn check(listen: SocketAddr, cases: &[(&str, &str)]) {
    for version in BOTH_VERSIONS {
        for (path, expected) in cases {
            let response = send_request(version, listen, TestRequest::get(path)).await;
            assert_eq!(outcome(response.status, response.text()), *expected, "{version:?} {path}");
        }
    }
}

const PATH_CASES: &[(&str, &str)] = &[
    // The normalised path selects the route.
    ("/%61dmin/x", "403"),
    ("//admin", "403"),
    ("/x/%2e%2E/./admin", "403"),
    ("/%40staff", "403"),
    ("/index.%70hp", "403"),
    ("/x/../rul%65", "403"),
    ("/q%2fb", "403"),
    ("/x/../q%2Fb", "403"),
    ("/th%C3%A9", "403"),
    ("/caf%c3%a9", "403"),
    // `%7E` in a pattern matches a tilde in any encoding. Other escapes of unreserved characters match only themselves.
    ("/%7Ebob", "403"),
    ("/~bob", "403"),
    ("/x/..//%7ebob", "403"),
    ("/~eve%2Fx", "403"),
    ("/~rule", "403"),
    ("/~ann/x", "/home/x"),
    ("/%7Eann/x", "/home/x"),
    ("/x/../%7eann/x", "/home/x"),
    ("/~other", "/~other"),
    ("/x%2ey", "403"),
    ("/x.y", "/x.y"),
    // Some targets would interpret these as the path of another route.
    ("/m%5B1%5D", "400"),
    ("/t-admin%2Fusers", "400"),
    ("/%40me/x", "400"),
    ("/s/%5Chost/admin", "400"),
    ("/admin%2fx", "400"),
    ("/admin;v=1/x", "400"),
    ("/admin\\x", "400"),
    ("/x/..%5Cadmin", "400"),
    ("/x/..;/admin", "400"),
    ("/%2Fadmin", "400"),
    ("/index.php;.png", "400"),
    ("/rule;x", "400"),
    // The target receives the path exactly as the client sent it.
    ("/bucket//a/../%7ekey%2b%20?x=/../%61", "/bucket//a/../%7ekey%2b%20?x=/../%61"),
    ("/projects/group%2Fname/files/a%2f..%2fb", "/projects/group%2Fname/files/a%2f..%2fb"),
    ("/@scope%2fname", "/@scope%2fname"),
    ("/cart;jsessionid=1", "/cart;jsessionid=1"),
    ("/slow;jsessionid=1", "/slow;jsessionid=1"),
    ("/%761/%7ea%2fb//c?q", "/app/%7ea%2fb//c?q"),
    ("/p/group%2fname/x", "/one/p/group%2fname/x"),
    ("/@corp%2fname", "/npm/@corp%2fname"),
    ("/img%7ea", "/files/%7ea"),
    // The raw path is not safe to forward, but the normalised path is.
    ("/admin/../public?q", "/public?q"),
    ("//host/admin", "/host/admin"),
    ("/v1/../v1/x", "/app/x"),
    ("/s//host/admin", "/host/admin"),
    // These would escape the prefix.
    ("/v1/..%2Fv1/x", "400"),
    ("/v1/..;/secret", "400"),
    ("/img../secret", "400"),
];

#[tokio::test]
async fn no_path_encoding_bypasses_a_route_or_escapes_a_prefix() {
    let origin = echo_head().await;
    let (_proxy, listen) = serve_http_app(&origin, |app| app.routes = routes()).await;
    check(listen, PATH_CASES).await;
    for (path, expected) in PATH_CASES {
        let (status, body) = get(&mut connect(listen).await, &format!("http://web.test{path}")).await;
        assert_eq!(outcome(status, &body), *expected, "absolute form of {path}");
    }
}

#[tokio::test]
async fn a_target_gets_no_path_that_leaves_the_root() {
    let origin = echo_head().await;
    let (_proxy, listen) = serve_http_app(&origin, |_| {}).await;
    let cases = [
        ("/../../b", "/b"),
        ("/%2e%2e/%2e%2e/b", "/b"),
        ("/..%2f..%2fb", "400"),
        ("/a/..%5c..%5cb", "400"),
        ("/..;/b", "400"),
        ("/a/../b", "/a/../b"),
        ("/a/..%2fb", "/a/..%2fb"),
    ];
    check(listen, &cases).await;
}

#[tokio::test]
async fn a_path_with_trailing_parameters_gets_the_response_headers_of_the_bare_path() {
    let origin = echo_head().await;
    let setting = |pattern: &str, names: &[&str]| RouteSettings {
        paths: vec![PathMatch::Regex(pattern.into())],
        response_headers: EditConfig {
            set: names.iter().map(|name| ((*name).to_owned(), "1".to_owned())).collect(),
            ..EditConfig::default()
        },
        ..route(pattern, "/")
    };
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        let request_headers = EditConfig { remove: vec!["cookie".into()], ..EditConfig::default() };
        app.pools.insert("other".to_owned(), pool(&[origin.address]));
        app.routes = vec![
            setting(r"\.css$", &["x-all", "x-cached"]),
            setting(r"\.png$", &["x-cached"]),
            RouteSettings { request_headers, ..setting(r"\.js$", &["x-all"]) },
            modified(setting(r"\.svg$", &["x-all"]), |it| it.spec.rewrite = prefixes("/", "/app")),
            RouteSettings { action: Action::Pool("other".into()), ..setting(r"\.gif$", &["x-all"]) },
            setting("^/", &["x-all"]),
        ];
    })
    .await;
    for version in BOTH_VERSIONS {
        for (path, expected, is_cached) in [
            ("/a.css;jsessionid=1?q", "/a.css;jsessionid=1?q", true),
            ("/%61.css;jsessionid=1", "/%61.css;jsessionid=1", true),
            ("/account/../a.css;jsessionid=1", "/a.css;jsessionid=1", true),
            ("/account;jsessionid=1", "/account;jsessionid=1", false),
            // Some targets would respond with a private page, which a cache would then store.
            ("/account;x.css", "400", false),
            ("/a.css;%2F..%2Faccount", "400", false),
            ("/account%2F..%2Fa.css;x", "400", false),
            // One interpretation of the path would lose a header, or the routes differ in more than response headers.
            ("/a.png;jsessionid=1", "400", false),
            ("/a.js;jsessionid=1", "400", false),
            ("/a.svg;jsessionid=1", "400", false),
            ("/a.gif;jsessionid=1", "400", false),
        ] {
            let response = send_request(version, listen, TestRequest::get(path)).await;
            assert_eq!(outcome(response.status, response.text()), expected, "{version:?} {path}");
            assert_eq!(response.header_values("x-cached") == ["1"], is_cached, "{version:?} {path}");
            assert_eq!(
                response.header_values("x-all") == ["1"],
                response.status == 200,
                "{version:?} {path}"
            );
        }
    }
}

#[tokio::test]
async fn no_path_encoding_bypasses_the_rate_limit_of_a_route() {
    let origin = echo_head().await;
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        app.routes = vec![route("login", "/login")];
        app.limits.rate = vec![Rate { key: RateKey::Route, ..Rate::default() }];
    })
    .await;
    let cases = [("/login;x", "400"), ("/login%2Fx", "400"), ("/login", "/login"), ("/cart;x", "/cart;x")];
    check(listen, &cases).await;
}

#[tokio::test]
async fn http3_handles_paths_the_same_way() {
    let (origin, ca, proxy) = (echo_head().await, TestCa::new(), proxy());
    ca.issue("web", &["web.test"]);
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &h3::with_http3(App { routes: routes(), ..app }, ca.tls(&["web"]))).await;
    let client = h3::Client::new(&ca, listen).await;
    for (path, expected) in PATH_CASES {
        let (status, body) = client.get(path).await;
        assert_eq!(outcome(status, &body), *expected, "{path}");
    }
}

#[tokio::test]
async fn raw_paths_are_matched_and_forwarded_as_sent() {
    let origin = echo_head().await;
    let (_proxy, listen) =
        serve_http_app(&origin, |app| (app.routes, app.raw_paths) = (routes(), true)).await;
    let cases = [
        ("/admin", "403"),
        ("/%61dmin", "/%61dmin"),
        ("/admin%2fx", "/admin%2fx"),
        ("/%7Ebob", "403"),
        ("/~bob", "/~bob"),
        ("/v1/../x", "/app/../x"),
    ];
    check(listen, &cases).await;
}

#[tokio::test]
async fn filters_see_the_normalized_path_before_the_rewrite() {
    let origin = echo_head().await;
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        app.filters = vec![filter("guard", AUTH_FILTER)];
        app.routes = ["/admin", "/v1"]
            .map(|at| modified(route(at, at), |it| it.spec.rewrite = prefixes(at, "/")))
            .into();
    })
    .await;
    let cases = [
        ("/admin/users", "403"),
        ("//%61dmin/users", "403"),
        ("/open/..%2Fadmx", "400"),
        ("/%2Fadmx", "400"),
        ("/admx/../open", "/open"),
        ("/queues/%2f/%7ea", "/queues/%2f/%7ea"),
    ];
    check(listen, &cases).await;
    let received = send_request(
        Version::Http1,
        listen,
        TestRequest::get("/v1/%7ea?q").with_headers(&[("x_user", "boss")]),
    )
    .await;
    assert_eq!(outcome(received.status, received.text()), "/%7ea?q");
    assert_eq!(header_value(received.text(), "x-seen"), Some("/v1/~a?q"));
    assert!(!received.text().contains("boss"), "{}", received.text());
}

#[tokio::test]
async fn filters_see_local_responses() {
    let origin = echo_head().await;
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        app.pools = [("down".to_owned(), pool(&[free_addr()]))].into();
        app.filters =
            vec![filter("first", AUTH_FILTER), filter("second", AUTH_FILTER), filter("body", BODY_FILTER)];
        let moved = RedirectConfig { host: Some("new.test".into()), ..RedirectConfig::default() };
        app.routes = vec![
            RouteSettings { action: respond(200, "old text"), ..route("text", "/text") },
            RouteSettings { action: respond(200, "secret"), ..route("admin", "/admin") },
            RouteSettings { action: Action::Redirect(moved), ..route("moved", "/moved") },
            RouteSettings { action: Action::Pool("down".into()), ..route("down", "/down") },
        ];
    })
    .await;
    for version in BOTH_VERSIONS {
        // Filters after the one that rejects a request see neither the request nor the response.
        for (path, status, filters, body) in [
            ("/text", 200, 2, "new text"),
            ("/admin", 403, 1, "ann"),
            ("/moved/%7e", 302, 2, ""),
            ("/none", 404, 2, "newroute"),
            ("/down", 502, 2, "new"),
        ] {
            let response = send_request(version, listen, TestRequest::get(path)).await;
            assert_eq!(
                (response.status, response.header_values("x-user").len()),
                (status, filters),
                "{version:?} {path}"
            );
            assert!(response.text().starts_with(body), "{version:?} {path}: {response:?}");
            assert_eq!(response.header_values("content-length"), [response.body.len().to_string()]);
            assert_eq!(response.header_values("location") == ["http://new.test/moved/%7e"], status == 302);
            let head =
                send_request(version, listen, TestRequest { method: "HEAD", ..TestRequest::get(path) }).await;
            assert_eq!(
                (head.status, head.header_values("x-user").len(), head.body.len()),
                (status, filters, 0)
            );
        }
    }
}

#[tokio::test]
async fn layers_see_the_normalized_path_and_their_headers_cannot_be_forged() {
    let origin = echo_head().await;
    let mut layers = Layers::default();
    let tag = |mut request: ::http::Request<()>| {
        let path = request.uri().path().parse().unwrap();
        request.headers_mut().insert("x-seen", path);
        request
    };
    layers.register("tag", MapRequestLayer::new(tag));
    let config = ProxyConfig { workers: 1, ..ProxyConfig::default() };
    let proxy = Proxy::start_with(config, Extensions { layers, ..Extensions::default() }).unwrap();
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &App { layers: vec!["tag".into()], ..app }).await;
    let received =
        send_request(Version::Http1, listen, TestRequest::get("/%61//b").with_headers(&[("x_seen", "boss")]))
            .await;
    assert_eq!(outcome(received.status, received.text()), "/%61//b");
    assert_eq!(
        (header_value(received.text(), "x-seen"), header_value(received.text(), "x_seen")),
        (Some("/a/b"), None)
    );
}

/// Starts a test app that sets the request headers `x-user` by forward auth and `x-tier` by a route, and removes
/// `x-role` and `x-internal`. The auth service echoes the URI that it received in the `x-uri` header.
async fn serve_with_forward_auth(origin: &Origin) -> (Proxy, SocketAddr, Origin) {
    let service = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let uri = header_value(&head, "x-forwarded-uri").unwrap();
                let status = if head.contains("forged") { 403 } else { 200 };
                let headers = format!("x-user: ann\r\nx-uri: {uri}\r\ncontent-length: 0");
                send(&mut stream, format!("HTTP/1.1 {status} X\r\n{headers}\r\n\r\n")).await;
            }
        })
    })
    .await;
    let (proxy, listen) = serve_http_app(origin, |app| {
        app.pools.insert("auth".to_owned(), pool(&[service.address]));
        let copy = ["x-user", "x-role", "x-uri"].map(str::to_owned).into();
        app.access.forward_pool = Some("auth".into());
        app.access.spec.forward =
            Some(ForwardAuth { path: "/".into(), copy, timeout: TIMEOUT, ..ForwardAuth::default() });
        let set = vec![("x-tier".into(), "free".into())];
        let request_headers = EditConfig { set, remove: vec!["x-internal".into()], add: Vec::new() };
        app.routes = vec![RouteSettings { request_headers, ..route("all", "/") }];
    })
    .await;
    (proxy, listen, service)
}

#[tokio::test]
async fn a_client_cannot_forge_or_remove_headers_set_by_the_proxy() {
    let origin = echo_head().await;
    let (_proxy, listen, _service) = serve_with_forward_auth(&origin).await;
    let aliases = [
        ("x_user", "boss"),
        ("x.role", "boss"),
        ("x_tier", "boss"),
        ("x_internal", "boss"),
        ("x_forwarded_for", "forged"),
        ("x_forwarded_uri", "forged"),
        ("x_request_id", "forged"),
        ("api_key", "7"),
    ];
    for version in BOTH_VERSIONS {
        let response =
            send_request(version, listen, TestRequest::get("/a/%2e%2e/%62").with_headers(&aliases)).await;
        let received = response.text();
        assert_eq!(outcome(response.status, received), "/b");
        assert!(!received.contains("boss") && !received.contains("forged"), "{received}");
        assert_eq!(
            (header_value(received, "x-uri"), header_value(received, "api_key")),
            (Some("/b"), Some("7"))
        );
        let two = [("authorization", "Bearer checked"), ("authorization", "Bearer unchecked")];
        assert_eq!(send_request(version, listen, TestRequest::get("/").with_headers(&two)).await.status, 400);
    }
    let options = [("connection", "x-user, x-tier, x-forwarded-for, x-hop"), ("x-hop", "1")];
    let response = send_request(Version::Http1, listen, TestRequest::get("/").with_headers(&options)).await;
    let received =
        ["x-user", "x-tier", "x-forwarded-for", "x-hop"].map(|name| header_value(response.text(), name));
    assert_eq!(received, [Some("ann"), Some("free"), Some("127.0.0.1"), None]);
}

#[tokio::test]
async fn trailers_cannot_forge_headers_set_by_the_proxy() {
    const TRAILERS: [(&str, &str); 5] = [
        ("x-user", "boss"),
        ("x_role", "boss"),
        ("x-internal", "boss"),
        ("authorization", "boss"),
        ("sum", "7"),
    ];
    // Responds with the chunked body, which ends with an empty line like a head.
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while read_head(&mut stream).await.is_ok() {
                let body = read_head(&mut stream).await.unwrap();
                send(&mut stream, format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
                    .await;
            }
        })
    })
    .await;
    let (_proxy, listen, _service) = serve_with_forward_auth(&origin).await;
    let expected = "1\r\na\r\n0\r\nsum: 7\r\n\r\n";

    let mut client = connect(listen).await;
    let lines = TRAILERS.map(|(name, value)| format!("{name}: {value}\r\n")).concat();
    send(
        &mut client,
        format!("POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\n{lines}\r\n"),
    )
    .await;
    assert_eq!(read_response(&mut client).await.1, expected);

    let (mut client, connection) = ::h2::client::handshake(connect(listen).await).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let (response, mut body) =
        client.send_request(::http::Request::post("http://a/").body(()).unwrap(), false).unwrap();
    body.send_data(Bytes::from_static(b"a"), false).unwrap();
    let trailers =
        TRAILERS.map(|(name, value)| (::http::HeaderName::from_static(name), value.parse().unwrap()));
    body.send_trailers(trailers.into_iter().collect()).unwrap();
    let mut response = timeout(TIMEOUT, response).await.unwrap().unwrap().into_body();
    assert_eq!(timeout(TIMEOUT, response.data()).await.unwrap().unwrap().unwrap(), expected);
}
