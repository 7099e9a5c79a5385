use flotilla_http::head::Head;
use flotilla_net::metrics::LocalCounter;
use flotilla_spec::{Mirror, ValueMatch};

use super::*;
use crate::{
    headers::ClientInfo,
    model::{Action, FieldMatch, PathMatch, RespondConfig, RouteSettings, SplitConfig},
};

struct TestRouter {
    router: Router,
    names: Vec<String>,
}

/// Builds a router from lines of the form `name host[,host] path [METHOD,..]`. `-` omits a part, and a path that ends
/// in `*` is a prefix. Each route forwards to a pool with the same name.
fn router(lines: &[&str]) -> TestRouter {
    let mut pools = vec!["default".to_owned()];
    let list = |text: &str| match text {
        "-" => Vec::new(),
        text => text.split(',').map(str::to_owned).collect(),
    };
    let mut routes = Vec::new();
    for line in lines {
        let words: Vec<&str> = line.split(' ').collect();
        pools.push(words[0].to_owned());
        routes.push(modified(
            RouteSettings {
                paths: Vec::from_iter(match words[2] {
                    "-" => None,
                    path => Some(match path.strip_suffix('*') {
                        Some(prefix) => PathMatch::Prefix(prefix.to_owned()),
                        None => PathMatch::Exact(path.to_owned()),
                    }),
                }),
                ..RouteSettings::hosts(words[0], list(words[1]), words[0])
            },
            |it| it.spec.matches.methods = list(words.get(3).copied().unwrap_or("-")),
        ));
    }
    TestRouter {
        router: Router::compile(&routes, &pools, PathForm::Normalized).unwrap(),
        names: pools.split_off(1),
    }
}

#[track_caller]
fn check(TestRouter { router, names }: &TestRouter, request: &str, expected: Option<&str>) {
    let (method, rest) = request.split_once(' ').unwrap();
    let (host, path) = rest.split_once(' ').unwrap();
    let route =
        RouteRequest { path, method: &method.parse().unwrap(), ..RouteRequest::from_server_name(host) };
    let route = router.route(&route).unwrap();
    assert_eq!(route.index.map(|index| names[index].as_str()), expected, "{request}");
    assert_eq!(route.pool() == Some(0), expected.is_none(), "only the default pool is pool 0");
}

#[test]
fn hosts_match_exactly_or_by_whole_labels_at_either_end() {
    let router = router(&[
        "api api.example.com -",
        "wild *.example.com,*.org -",
        "v6 [::1] -",
        "lead admin.*,a.b.* -",
    ]);
    for (host, expected) in [
        ("admin.example.com", Some("wild")),
        ("admin.example.net", Some("lead")),
        ("ADMIN.net:80", Some("lead")),
        ("admin", None),
        ("admin.", None),
        ("administrator.net", None),
        ("x.admin.net", None),
        ("a.b.net", Some("lead")),
        ("a.net", None),
        ("api.example.com", Some("api")),
        ("API.Example.COM", Some("api")),
        ("api.example.com:8080", Some("api")),
        ("api.example.com:", Some("api")),
        ("api.example.com.", Some("api")),
        ("api.example.com.:80", Some("api")),
        ("a.example.com", Some("wild")),
        ("A.b.EXAMPLE.com:1", Some("wild")),
        ("example.com", None),
        (".example.com", None),
        ("xexample.com", None),
        ("example.com.evil", None),
        ("a.b.c.org", Some("wild")),
        ("org", None),
        ("[::1]", Some("v6")),
        ("[::1]:80", Some("v6")),
        ("[0:0:0:0:0:0:0:0001]:80", Some("v6")),
        ("[::2]:80", None),
        ("", None),
        (":80", None),
        ("api.example.com:80x", None),
    ] {
        check(&router, &format!("GET {host} /"), expected);
    }
}

#[test]
fn a_host_pattern_with_an_empty_label_is_rejected() {
    for host in ["a..*", ".a.*", ".*", "*..a", "*.", "a..b", ".a", "a..", ""] {
        let route = RouteSettings::hosts("r", [host], "web");
        let result = Router::compile(&[route], &["web".to_owned()], PathForm::Normalized);
        assert!(matches!(result, Err(CompileError::Host { .. })), "{host}: {result:?}");
        assert!(!is_host_pattern(host), "{host}");
    }
    for host in ["a.b.", "*.a.", "a.*", "[::1]"] {
        assert!(is_host_pattern(host), "{host}");
    }
}

#[test]
fn a_host_longer_than_any_name_matches_only_routes_without_host() {
    let long = format!("{}.example.com", "A".repeat(300));
    check(&router(&["wild *.example.com -"]), &format!("GET {long} /"), None);
    check(&router(&["wild *.example.com -", "any - -"]), &format!("GET {long} /"), Some("any"));
}

#[test]
fn a_prefix_matches_whole_segments() {
    let router = router(&["exact - /exact", "slash - /s/*", "v1 - /v1*"]);
    for (path, expected) in [
        ("/v1", Some("v1")),
        ("/v1/", Some("v1")),
        ("/v1/x", Some("v1")),
        ("/v10", None),
        ("/V1", None),
        ("/v", None),
        ("/%761", None),
        ("//v1", None),
        ("/s", Some("slash")),
        ("/s/", Some("slash")),
        ("/s/t", Some("slash")),
        ("/st", None),
        ("/exact", Some("exact")),
        ("/exact/", None),
        ("*", None),
    ] {
        check(&router, &format!("GET h {path}"), expected);
    }
    check(&self::router(&["all - /*"]), "GET h /anything", Some("all"));
}

#[test]
fn methods_narrow_a_route() {
    let router = router(&["write - /x* POST,PUT", "odd - /x* PURGE"]);
    check(&router, "POST h /x", Some("write"));
    check(&router, "PUT h /x/1", Some("write"));
    check(&router, "PURGE h /x", Some("odd"));
    check(&router, "GET h /x", None);
    check(&router, "post h /x", None);
}

#[test]
fn the_first_route_in_the_file_wins_regardless_of_its_host_pattern() {
    let by_order = ["any - /a*", "wild *.x.y /b*", "exact h.x.y -", "deep *.h.x.y -", "late - -"];
    let router = router(&by_order);
    check(&router, "GET h.x.y /a", Some("any"));
    check(&router, "GET h.x.y /b", Some("wild"));
    check(&router, "GET h.x.y /c", Some("exact"));
    check(&router, "GET g.h.x.y /b", Some("wild"));
    check(&router, "GET g.h.x.y /c", Some("deep"));
    check(&router, "GET z /c", Some("late"));
}

#[test]
fn routing_is_equivalent_to_trying_every_route_in_order() {
    // Compares all combinations of a small universe with the obvious implementation.
    let hosts = ["-", "a.b", "*.b", "*.a.b", "c"];
    let paths = ["-", "/p", "/p*"];
    let mut lines = Vec::new();
    for round in 0..60_usize {
        // A fixed shuffle: both factors are coprime to the number of combinations.
        let pick = (round * 7 + round / 15) % 15;
        lines.push(format!("r{round} {} {}", hosts[pick % 5], paths[pick / 5]));
    }
    for start in 0..lines.len() {
        let lines: Vec<&str> = lines[start..].iter().take(4).map(String::as_str).collect();
        let compiled = router(&lines);
        for host in ["a.b", "x.b", "x.a.b", "b", "c", "d"] {
            for path in ["/p", "/p/q", "/q"] {
                let is_match = |line: &&&str| {
                    let words: Vec<&str> = line.split(' ').collect();
                    let by_host = match words[1] {
                        "-" => true,
                        name => match name.strip_prefix('*') {
                            Some(suffix) => host.ends_with(suffix) && host != suffix,
                            None => host == name,
                        },
                    };
                    by_host
                        && match words[2] {
                            "-" => true,
                            "/p" => path == "/p",
                            _ => path == "/p" || path.starts_with("/p/"),
                        }
                };
                let expected = lines.iter().find(is_match).map(|line| line.split(' ').next().unwrap());
                check(&compiled, &format!("GET {host} {path}"), expected);
            }
        }
    }
}

#[test]
fn without_a_default_pool_an_unmatched_request_has_no_route() {
    let route = RouteSettings::hosts("r", ["h"], "p");
    let router = Router::compile(&[route], &["p".to_owned()], PathForm::Normalized).unwrap();
    let route = router.route(&RouteRequest::from_server_name("h")).unwrap();
    assert_eq!((route.index, route.pool()), (Some(0), Some(0)));
    assert!(router.route(&RouteRequest::from_server_name("i")).is_none());
}

#[test]
fn a_regex_matches_anywhere_in_the_path_unless_it_is_anchored() {
    for (pattern, path, should_match) in [
        ("^/v[0-9]+/", "/v12/x", true),
        ("^/v[0-9]+/", "/a/v12/x", false),
        ("/v[0-9]+$", "/a/v12", true),
        (r"\.(png|jpg)$", "/a.png", true),
        (r"\.(png|jpg)$", "/a.png/", false),
        ("(?i)^/API", "/api", true),
        ("^/API", "/api", false),
        ("^/ä", "/ä", true),
        (r"^/\w+$", "/ä", false),
    ] {
        let path_is = Some(PathMatch::Regex(pattern.to_owned()));
        let routes =
            [RouteSettings { paths: Vec::from_iter(path_is), ..RouteSettings::hosts("r", ["h"], "p") }];
        let router = Router::compile(&routes, &["p".to_owned()], PathForm::Normalized).unwrap();
        let found = router.route(&RouteRequest { path, ..RouteRequest::from_server_name("h") }).is_some();
        assert_eq!(found, should_match, "{pattern} {path}");
    }
}

#[test]
fn headers_and_query_parameters_narrow_a_route() {
    let parse_condition = |text: &str| {
        let (name, value) = text.split_once('=').unwrap();
        let value = match (value, value.strip_prefix('~')) {
            ("+", _) => ValueMatch::Present(true),
            ("-", _) => ValueMatch::Present(false),
            (_, Some(pattern)) => ValueMatch::Regex(pattern.to_owned()),
            (exact, None) => ValueMatch::Exact(exact.to_owned()),
        };
        FieldMatch { name: name.to_owned(), value }
    };
    for (headers, query, target, header_lines, should_match) in [
        ("X-Beta=1", "", "/", "x-beta: 1", true),
        ("X-Beta=1", "", "/", "x-beta: 10", false),
        ("X-Beta=1", "", "/", "x-beta: 0\r\nX-BETA: 1", true),
        ("X-Beta=1", "", "/", "", false),
        ("x-beta=+", "", "/", "x-beta:", true),
        ("x-beta=+", "", "/", "", false),
        ("x-beta=-", "", "/", "", true),
        ("x-beta=-", "", "/", "x-beta: 1", false),
        ("user-agent=~^curl/", "", "/", "user-agent: curl/8", true),
        ("user-agent=~^curl/", "", "/", "user-agent: not curl/8", false),
        ("a=1 b=2", "", "/", "a: 1\r\nb: 2", true),
        ("a=1 b=2", "", "/", "a: 1", false),
        ("", "v=2", "/?v=2", "", true),
        ("", "v=2", "/?a&v=2&b=3", "", true),
        ("", "v=2", "/?v=1&v=2", "", true),
        ("", "v=2", "/?v=22", "", false),
        ("", "v=2", "/?V=2", "", false),
        ("", "v=2", "/?v=%32", "", true),
        ("", "v=a%20b", "/?v=a%20b", "", true),
        ("", "v=ü&", "/?v=%C3%BC%26", "", true),
        ("", "v%=%z", "/?v%=%z", "", true),
        ("", "v=~^a.b$", "/?%76=a+b", "", true),
        ("", "v=2", "/v=2", "", false),
        ("", "v=+", "/?v", "", true),
        ("", "v=+", "/?vv", "", false),
        ("", "v=-", "/", "", true),
        ("", "v=~^[0-9]+$", "/?v=17", "", true),
        ("", "v=~^[0-9]+$", "/?v=1x", "", false),
        ("a=1", "v=2", "/?v=2", "a: 1", true),
        ("a=1", "v=2", "/?v=2", "a: 2", false),
    ] {
        let list = |text: &str| text.split_whitespace().map(parse_condition).collect::<Vec<_>>();
        let routes = [RouteSettings {
            headers: list(headers),
            query: list(query),
            ..RouteSettings::hosts("r", ["h"], "p")
        }];
        let router = Router::compile(&routes, &["p".to_owned()], PathForm::Normalized).unwrap();
        let mut head = Head::default();
        let header_lines =
            if header_lines.is_empty() { String::new() } else { format!("{header_lines}\r\n") };
        let text = format!("GET {target} HTTP/1.1\r\nHost: h\r\n{header_lines}\r\n");
        assert_eq!(head.parse_request(text.as_bytes(), 9999), Ok(Some(text.len())));
        let client_info = ClientInfo::new("192.0.2.1:1".parse().unwrap(), 80, false);
        let failed = LocalCounter::noop();
        let found = router.route(&RouteRequest::new(&head, &Method::GET, &client_info, &failed)).is_some();
        assert_eq!(found, should_match, "{headers} {query}: {text}");
        assert!(
            router.route(&RouteRequest::from_server_name("h")).is_none(),
            "a TLS session has no headers or query"
        );
    }
}

#[test]
fn neither_a_repeated_value_nor_an_error_gets_past_a_guard() {
    let to =
        Action::Respond(crate::model::RespondConfig { status: 403, headers: Vec::new(), body: "".into() });
    let expr = Some(r#"request.headers.a == "bad" || int(request.query.n) > 5"#.to_owned());
    let routes = [modified(
        RouteSettings { action: to, ..RouteSettings::hosts("r", Vec::<String>::new(), "p") },
        |it| it.spec.matches.expr = expr,
    )];
    let router = Router::compile(&routes, &[], PathForm::Normalized).unwrap();
    for (query, headers, is_refused) in [
        ("n=1&n=2", "A: ok\r\na: ok\r\n", false),
        ("n=1&n=9", "", true),
        ("n=x", "", true),
        ("n=1", "A: bad\r\na: ok\r\n", true),
        ("n=1", "A: ok\r\na: bad\r\n", true),
    ] {
        let mut head = Head::default();
        head.parse_request(format!("GET /?{query} HTTP/1.1\r\nHost: a\r\n{headers}\r\n").as_bytes(), 9999)
            .unwrap();
        let (client_info, count) =
            (ClientInfo::new("192.0.2.1:1".parse().unwrap(), 80, false), LocalCounter::noop());
        let found = router.route(&RouteRequest::new(&head, &Method::GET, &client_info, &count));
        assert_eq!(found.is_some(), is_refused, "{query} {headers}");
    }
}

#[test]
fn an_expression_matches_when_true_and_evaluation_errors_are_counted() {
    for (expression, should_match, failed) in [
        ("true", true, 0),
        ("false", false, 0),
        (r#"request.method == "GET" && request.path == "/a/b""#, true, 0),
        (r#"request.host == "h.example""#, true, 0),
        (r#"request.headers["x-beta"] == "1" && source.ip.startsWith("192.0.")"#, true, 0),
        (r#"request.headers["x-beta"] == "2""#, false, 0),
        (r#"request.headers["x-twice"] == "1, 2" && request.headers.cookie == "a=1; b=2""#, true, 0),
        (r#""x-none" in request.headers"#, false, 0),
        (r#"has(request.query.v) && int(request.query.v) > 2"#, true, 0),
        (r#"request.query.w == "%20""#, true, 0),
        (r#"request.query.size() == 2"#, true, 0),
        (r#"request.headers.exists(name, name.startsWith("x-t"))"#, true, 0),
        (r#"request.path.matches("^/[a-z]/")"#, true, 0),
        (r#"source.ip == "192.0.2.1""#, true, 0),
        (
            r#"request.headers["X-Beta"] == "1" && "X-Beta" in request.headers && has(request.headers.Cookie)"#,
            true,
            0,
        ),
        (r#"request.headers["x-none"] == "1""#, false, 0),
        (r#"request.headers["x-none"] != "1""#, true, 0),
        (r#"request.headers.none == "" && request.query["none"] == "" && request.query.V == """#, true, 0),
        (r#"has(request.headers.none) || has( request.query.none )"#, false, 0),
        (r#"int(request.headers["x-word"]) > 1"#, false, 1),
        (r#"request.path"#, false, 1),
        (r#"request.body == """#, false, 1),
        (r#"path == "/""#, false, 1),
    ] {
        let routes = [modified(RouteSettings::hosts("r", Vec::<String>::new(), "p"), |it| {
            it.spec.matches.expr = Some(expression.to_owned())
        })];
        let router = Router::compile(&routes, &["p".to_owned()], PathForm::Normalized).unwrap();
        let mut head = Head::default();
        let text = "GET /a/b?v=3&w=%20&v=4 HTTP/1.1\r\nHost: H.example:80\r\nX-Beta: 1\r\nX-Twice: 1\r\n\
            x-twice: 2\r\nCookie: a=1\r\ncookie: b=2\r\nx-word: two\r\n\r\n";
        assert_eq!(head.parse_request(text.as_bytes(), 9999), Ok(Some(text.len())));
        let client_info = ClientInfo::new("192.0.2.1:1".parse().unwrap(), 80, false);
        let count = LocalCounter::noop();
        let found = router.route(&RouteRequest::new(&head, &Method::GET, &client_info, &count)).is_some();
        assert_eq!((found, count.pending()), (should_match, failed), "{expression}");
    }
    for expression in ["(", "", "request.path ==", &"x".repeat(2000)] {
        let routes = [modified(RouteSettings::hosts("r", Vec::<String>::new(), "p"), |it| {
            it.spec.matches.expr = Some(expression.to_owned())
        })];
        let error =
            Router::compile(&routes, &["p".to_owned()], PathForm::Normalized).unwrap_err().to_string();
        assert!(error.starts_with("route `r`: invalid expression: "), "{error}");
    }
}

#[test]
fn connect_matches_only_routes_that_accept_it() {
    let pools = ["default".to_owned(), "p".to_owned()];
    let any = RouteSettings::hosts("any", Vec::<String>::new(), "p");
    let tunnel = modified(RouteSettings::hosts("tunnel", ["a", "*.a"], "p"), |it| it.spec.connect = true);
    let only = modified(
        modified(tunnel.clone(), |it| {
            it.spec.name = "only".to_owned();
            it.spec.matches.host = vec!["b".to_owned()];
        }),
        |it| it.spec.matches.methods = vec!["CONNECT".to_owned()],
    );
    let narrow = modified(tunnel.clone(), |it| {
        it.spec.matches.methods = vec!["GET".to_owned()];
        it.spec.matches.host = vec!["c".to_owned()];
    });
    let path = RouteSettings { paths: vec![PathMatch::Prefix("/".to_owned())], ..any.clone() };
    let with = [path.clone(), only, narrow, tunnel.clone(), any.clone()];
    let without = [path.clone(), any.clone()];
    for (routes, request, want) in [
        (&with[..], "CONNECT a:443", Some(3)),
        (&with[..], "CONNECT x.A:443", Some(3)),
        (&with[..], "CONNECT b:443", Some(1)),
        (&with[..], "CONNECT c:443", None),
        (&with[..], "CONNECT d:443", None),
        (&with[1..], "GET a:443", Some(2)),
        (&with[1..], "GET b:443", Some(3)),
        (&without[..], "CONNECT a:443", None),
    ] {
        let router = Router::compile(routes, &pools, PathForm::Normalized).unwrap();
        assert_eq!(router.accepts_connect(), routes.len() > 2);
        let (method, host) = request.split_once(' ').unwrap();
        let target = if method == "CONNECT" { host } else { "/" };
        let text = format!("{method} {target} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        let mut head = Head::default();
        head.parse_request(text.as_bytes(), 4096).unwrap().unwrap();
        let (method, failed) = (method.parse().unwrap(), LocalCounter::noop());
        let client_info = ClientInfo::new("192.0.2.7:4711".parse().unwrap(), 80, false);
        let found = router.route(&RouteRequest::new(&head, &method, &client_info, &failed));
        assert_eq!(found.map(|route| route.index), want.map(Some), "{request}");
    }
    let respond = Action::Respond(RespondConfig { status: 200, headers: Vec::new(), body: String::new() });
    let mirror = Some(Mirror { pool: "p".to_owned(), percent: 1, max_body_size: 0 });
    for route in [
        modified(path, |it| it.spec.connect = true),
        RouteSettings { action: respond, ..tunnel.clone() },
        modified(tunnel, |it| it.spec.mirror = mirror),
    ] {
        let error = Router::compile(std::slice::from_ref(&route), &pools, PathForm::Normalized).unwrap_err();
        assert_eq!(error, CompileError::Connect { route: route.spec.name });
    }
    // Routing a TLS session by SNI is not a CONNECT request.
    assert!(
        Router::compile(&[any], &pools, PathForm::Normalized)
            .unwrap()
            .route(&RouteRequest::from_server_name("a"))
            .is_some()
    );
}

#[test]
fn a_split_gives_each_pool_its_share_and_equal_keys_the_same_pool() {
    let pools = ["a".to_owned(), "b".to_owned(), "c".to_owned()];
    let split = |weights: &[(&str, u32)]| {
        let pools_of = weights.iter().map(|(name, weight)| ((*name).to_owned(), *weight)).collect();
        let to = Action::Split(SplitConfig { pools: pools_of, sticky: None });
        Router::compile(
            &[RouteSettings { action: to, ..RouteSettings::hosts("r", ["h"], "") }],
            &pools,
            PathForm::Normalized,
        )
    };
    let spread = |router: &Router, keyed: bool| {
        let Some(Route { destination: RouteDestination::Split(split), .. }) =
            router.route(&RouteRequest::from_server_name("h"))
        else {
            panic!("expected a split")
        };
        let mut counts = [0_u32; 3];
        for n in 0..100_000_u64 {
            let number = crate::hash_key::hash(&n.to_be_bytes());
            let pool = if keyed { split.choose(Some(number), 0) } else { split.choose(None, number) };
            assert!(!keyed || pool == split.choose(Some(number), u64::MAX), "the key alone decides");
            counts[pool] += 1;
        }
        counts
    };
    for keyed in [false, true] {
        let counts = spread(&split(&[("b", 5), ("a", 95), ("c", 0)]).unwrap(), keyed);
        assert!((94_500..95_500).contains(&counts[0]) && counts[2] == 0, "{counts:?}");
        assert_eq!(spread(&split(&[("c", 1)]).unwrap(), keyed), [0, 0, 100_000]);
    }
    let compile_error = |weights| split(weights).unwrap_err().to_string();
    assert_eq!(
        compile_error(&[("a", 0), ("b", 0)]),
        "route `r`: at least one pool must have a non-zero weight"
    );
    assert_eq!(compile_error(&[]), "route `r`: at least one pool must have a non-zero weight");
    assert_eq!(compile_error(&[("q", 1)]), "route `r`: unknown pool `q`");
}

#[test]
fn compile_errors_name_the_route_and_the_cause() {
    let good = RouteSettings::hosts("r", Vec::<String>::new(), "p");
    let compile_error = |route: RouteSettings| {
        Router::compile(&[route], &["p".to_owned()], PathForm::Normalized).unwrap_err().to_string()
    };
    let pool = RouteSettings { action: Action::Pool("q".to_owned()), ..good.clone() };
    assert_eq!(compile_error(pool), "route `r`: unknown pool `q`");
    let method = modified(good.clone(), |it| it.spec.matches.methods = vec!["GE T".to_owned()]);
    assert_eq!(compile_error(method), "route `r`: `GE T` is not an HTTP method");
    for path in [PathMatch::Prefix("v1".to_owned()), PathMatch::Exact("v1".to_owned())] {
        let path = RouteSettings { paths: vec![path], ..good.clone() };
        assert_eq!(compile_error(path), "route `r`: the path `v1` does not start with `/`");
    }
    let long = "a".repeat(2000);
    for pattern in ["(", "a{9999}{9999}", &long] {
        let path = RouteSettings { paths: vec![PathMatch::Regex(pattern.to_owned())], ..good.clone() };
        let error = compile_error(path);
        assert!(error.starts_with(&format!("route `r`: invalid regex `{pattern}`: ")), "{error}");
    }
    for host in ["", "*", "*.", ".*", "a..b", "a b", "*.a.*", "a*", "*.*.b", "a:80", "[::1", "http://a"] {
        let route = modified(good.clone(), |it| it.spec.matches.host = vec![host.to_owned()]);
        assert_eq!(
            compile_error(route),
            format!("route `r`: invalid host `{host}`: expected a host name, `*.NAME` or `NAME.*`")
        );
    }
}

#[test]
fn no_spelling_or_repetition_of_a_value_gets_past_a_guard() {
    use flotilla_spec::ValueMatch;

    use crate::model::{FieldMatch, RespondConfig};
    let open = || RouteSettings::hosts("r", Vec::<String>::new(), "p");
    let refusing = |route: RouteSettings| RouteSettings {
        action: Action::Respond(RespondConfig { status: 403, headers: Vec::new(), body: "".into() }),
        ..route
    };
    let restricted = |route: RouteSettings| {
        let mut access = crate::model::AccessSettings::default();
        access.spec.basic.get_or_insert_default();
        RouteSettings { access: Some(Box::new(access)), ..route }
    };
    for kind in ["query", "expr", "header", "header expr"] {
        let matching = |value: &str| {
            let list = vec![FieldMatch { name: "x-do".into(), value: ValueMatch::Exact(value.into()) }];
            match kind {
                "query" => RouteSettings { query: list, ..open() },
                "expr" => modified(open(), |it| {
                    it.spec.matches.expr = Some(format!("request.query['x-do'] == '{value}'"))
                }),
                "header expr" => modified(open(), |it| {
                    it.spec.matches.expr = Some(format!("request.headers['x-do'].endsWith('{value}')"))
                }),
                _ => RouteSettings { headers: list, ..open() },
            }
        };
        let spellings = match kind {
            "header" | "header expr" => ["x-do: view", "x-do: edit", "X-Do: edit", "x_do: edit"],
            _ => ["x-do=view", "x-do=edit", "x-do=%65dit", "x-%64o=edit"],
        };
        for routes in [
            [refusing(matching("edit")), open()],
            [matching("view"), refusing(open())],
            [restricted(matching("view")), refusing(open())],
        ] {
            let router = Router::compile(&routes, &["p".to_owned()], PathForm::Normalized).unwrap();
            for (first, second) in
                spellings.into_iter().flat_map(|first| spellings.map(|second| (first, second)))
            {
                let text = match kind {
                    "header" | "header expr" => {
                        format!("GET / HTTP/1.1\r\nHost: a\r\n{first}\r\n{second}\r\n\r\n")
                    }
                    _ => format!("GET /?{first}&{second} HTTP/1.1\r\nHost: a\r\n\r\n"),
                };
                let (mut head, count) = (Head::default(), LocalCounter::noop());
                head.parse_request(text.as_bytes(), 9999).unwrap();
                let client_info = ClientInfo::new("192.0.2.1:1".parse().unwrap(), 80, false);
                let must_reject = std::cell::Cell::new(false);
                let mut request = RouteRequest::new(&head, &Method::GET, &client_info, &count);
                request.must_reject = Some(&must_reject);
                let is_forwarded = router.route(&request).unwrap().pool().is_some() && !must_reject.get();
                assert_eq!(is_forwarded, !text.contains("dit"), "{kind}: {text}");
            }
        }
    }
}

#[test]
fn a_guard_for_get_also_matches_head() {
    for (status, matches_head) in [(403, true), (200, false)] {
        let to =
            Action::Respond(crate::model::RespondConfig { status, headers: Vec::new(), body: "".into() });
        let route = modified(RouteSettings { action: to, ..RouteSettings::hosts("r", ["a"], "p") }, |it| {
            it.spec.matches.methods = vec!["GET".to_owned()]
        });
        let router = Router::compile(&[route], &[], PathForm::Normalized).unwrap();
        let request = RouteRequest { method: &Method::HEAD, ..RouteRequest::from_server_name("a") };
        assert_eq!(router.route(&request).is_some(), matches_head, "{status}");
    }
}

/// Returns `value` after `change`: the struct update syntax for nested fields.
fn modified<T>(mut value: T, change: impl FnOnce(&mut T)) -> T {
    change(&mut value);
    value
}
