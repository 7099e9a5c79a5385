//! What a spec resolves to.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use flotilla_net::certificate::{select::Request, store::Store};
use flotilla_spec::{self as spec, UpstreamHost};

use super::*;

static STORE: std::sync::LazyLock<Store> = std::sync::LazyLock::new(Store::default);

fn parsed(tables: &str) -> spec::AppSpec {
    spec::AppSpec::from_json(format!(r#"{{"name":"web",{tables}}}"#).as_bytes()).unwrap()
}

fn translated(tables: &str, ports: &[u16], traffic_address: Option<&str>) -> App {
    let node = NodeSettings {
        traffic_address: traffic_address.map(|address| address.parse().unwrap()),
        certificates: "/certificates".into(),
        store: STORE.clone(),
        logs: "/logs".into(),
        node: "n1".into(),
        ..NodeSettings::with_secrets("/secrets".as_ref())
    };
    App::from_spec_with(&parsed(tables), 7, &node, ports, &code())
}

/// Returns a set of filter modules for tests that contains one empty WebAssembly module.
fn code() -> BTreeMap<spec::ModuleDigest, FilterModule> {
    let module = b"\0asm\x01\0\0\0".as_slice();
    [(spec::ModuleDigest::of(module), FilterModule::new(module))].into()
}

/// Builds a reference to the certificate that the cluster or the node stores under `name`.
fn named(name: &str) -> CertificateSource {
    CertificateSource::FirstOf(vec![
        CertificateSource::Stored { store: STORE.clone(), name: name.to_owned() },
        CertificateSource::Named { directory: "/certificates".into(), name: name.to_owned() },
    ])
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[test]
fn every_field_of_a_spec_is_translated() {
    let tables = r#"
        "listen": [
            {"port":0,"protocol":"http","max_connections":11,"proxy_protocol":"require",
             "trusted_proxies":["10.0.0.0/8"]},
            {"port":9000,"address":"10.0.0.9","proxy_protocol":"accept","trusted_proxies":["::1"],
             "tls":{"certificate":["a",{"cert":"/c","key":"/k"}],"min_version":"1.3","client_ca":"staff","client_auth":"optional","client_crl":"secret:crl"}}
        ],
        "access": {"allow":["10.0.0.0/8"],"deny":["10.1.0.0/16"]},
        "targets": ["a.example:80", {"address":"[::1]:81","weight":7,"zone":"z","backup":true}],
        "pool": {"api": {"targets":["b.example:82"]}},
        "resolve": {"mode":"first","family":"v6","min_ttl":"2s","max_ttl":"3s","stale":"4s"},
        "balance": {"policy":"maglev","hash_on":"header:X-User","slow_start":"30s","zone_aware":true,
                    "panic_threshold":40},
        "check": {"type":"http","path":"/up","host":"h.example","port":83,"interval":"5s","timeout":"6s",
                  "rise":8,"fall":9,"expect":["200-299",404],"close_sessions":true},
        "outlier": {"consecutive_failures":3,"ejection":"7s","max_ejected":20,"status":[503]},
        "breaker": {"error_percent":40,"window":"8s","min_requests":9,"open_for":"3s"},
        "retry": {"attempts":4,"on":["connect","refused_stream","reset","timeout","gateway_error","server_error",429],
                  "per_try_timeout":"5ms","backoff":{"base":"1ms","max":"2ms"},"budget":30,"methods":"all",
                  "hedge":{"after":"49ms","max":2}},
        "timeouts": {"connect":"10ms","tls_handshake":"9ms","request_header":"11ms","request_body":"53ms","response_header":"12ms","request":"13ms",
                     "idle":"14ms","stream_idle":"54ms","tcp_idle":"15ms","udp_idle":"56ms","tunnel":"16ms"},
        "limits": {"max_connections":17,"max_connections_per_ip":25,"max_header_size":"18 B","max_body_size":"19 B",
            "max_request_line":"50 B","max_header_fields":51,"max_requests_per_connection":52,
            "max_in_flight":41,"max_pending":42,"pending_timeout":"43ms","target_soft":44,"target_hard":45,
            "rate":{"key":"header:X-Key","per_second":46,"per":"49s","burst":47,"max_keys":48}},
        "upstream": {"max_idle":20,"warm":5,"idle_timeout":"21s","tcp_keepalive":{"idle":"22s","interval":"23s","count":24},
                     "send_proxy":"v2","protocol":"http1",
                     "tls":{"server_name":"s","ca":"/ca.pem","certificate":"me","insecure_accept_any_certificate":true}},
        "route": [{"name":"api","match":{"host":["API.example"],"path_prefix":"/v1","methods":["GET"]},"pool":"api"},
                  {"name":"exact","match":{"path":"/x"},"pool":"default"}]
        "#;
    let (app, written) = (translated(tables, &[20_001, 9000], Some("192.0.2.1")), parsed(tables));
    let pool = |targets| PoolSettings {
        targets,
        resolve: written.resolve.clone(),
        balance: spec::Balance {
            hash_on: spec::HashOn::Header("x-user".to_owned()),
            ..written.balance.clone()
        },
        outlier: written.outlier.clone(),
        breaker: written.breaker.clone(),
        check: written.check.clone(),
        upstream: spec::UpstreamOptions { tls: None, ..written.upstream.clone() },
        tls: Some(UpstreamTlsSettings {
            spec: spec::UpstreamTls {
                server_name: Some("s".to_owned()),
                insecure_accept_any_certificate: true,
                ..Default::default()
            },
            ca: "/ca.pem".into(),
            identity: Some(named("me")),
        }),
        ..PoolSettings::default()
    };
    let mut http = PortSettings::new("192.0.2.1:20001".parse().unwrap(), Protocol::Http);
    (http.listen.max_connections, http.listen.proxy_protocol) = (11, spec::ProxyMode::Require);
    http.listen.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap()];
    let mut tcp = PortSettings::new("10.0.0.9:9000".parse().unwrap(), Protocol::Tcp);
    tcp.listen.proxy_protocol = spec::ProxyMode::Accept;
    tcp.listen.trusted_proxies = vec!["::1/128".parse().unwrap()];
    tcp.tls = Some(TlsSettings {
        spec: spec::Tls {
            min_version: spec::TlsVersion::V13,
            alpn: Vec::new(),
            client_auth: spec::ClientAuth::Optional,
            ..Default::default()
        },
        certificates: vec![named("a"), CertificateSource::Files { chain: "/c".into(), key: "/k".into() }],
        client_ca: Some("/certificates/staff.pem".into()),
        client_crl: Some("/secrets/crl".into()),
        ..TlsSettings::default()
    });
    let mut api = RouteSettings::hosts("api", ["api.example"], "api");
    (api.paths, api.spec.matches.methods) =
        (vec![PathMatch::Prefix("/v1".to_owned())], vec!["GET".to_owned()]);
    let exact =
        RouteSettings { paths: vec![PathMatch::Exact("/x".to_owned())], ..RouteSettings::catch_all("exact") };
    let mut limits = written.limits.clone();
    limits.rate.iter_mut().for_each(|rate| rate.key = spec::RateKey::Header("x-key".to_owned()));
    let pools = [
        ("api".to_owned(), pool(vec![spec::Target::new("b.example:82", 100)])),
        ("default".to_owned(), pool(written.targets.clone())),
    ];
    let expected = App {
        app: "web".into(),
        generation: 7,
        ports: vec![http, tcp],
        pools: pools.into(),
        routes: vec![api, exact],
        access: AccessSettings { spec: written.access, ..AccessSettings::default() },
        drain: Some(written.rollout.drain),
        retry: written.retry,
        timeouts: written.timeouts,
        limits,
        ..App::default()
    };
    assert_eq!(app, expected);
}

#[test]
fn every_access_field_is_translated_and_auth_services_become_pools() {
    let app = translated(
        r#"
        "listen": ["http:80"], "targets": ["a:1"], "check": "/up",
        "access": {
            "basic": {"realm":"r","users":{"ann":"h"},"file":"/users","timeout":"1ms"},
            "jwt": {"jwks":"https://id/keys","ca":"id","issuer":"i","audience":["x"],"algorithms":["HS256"],
                    "header":"X-Token","leeway":"2s","refresh":"3s","refresh_floor":"4s","timeout":"5s"},
            "forward": {"targets":["auth:2"],"path":"/v","copy":["X-User"],"timeout":"6s"},
            "ext_authz": {"targets":["authz:3"],"timeout":"7s","tls":{"ca":"id"}},
            "signer": "s"
        }
        "#,
        &[80],
        None,
    );
    let seconds = Duration::from_secs;
    let rules = spec::Access {
        basic: Some(spec::Basic {
            realm: "r".to_owned(),
            users: [("ann".to_owned(), "h".to_owned())].into(),
            file: None,
            timeout: millis(1),
        }),
        jwt: Some(spec::Jwt {
            jwks: "https://id/keys".to_owned(),
            issuer: Some("i".to_owned()),
            audience: vec!["x".to_owned()],
            algorithms: vec![spec::JwtAlgorithm::Hs256],
            header: "x-token".to_owned(),
            leeway: seconds(2),
            refresh: seconds(3),
            refresh_floor: seconds(4),
            timeout: seconds(5),
            ..Default::default()
        }),
        forward: Some(spec::ForwardAuth {
            path: "/v".to_owned(),
            copy: vec!["x-user".to_owned()],
            timeout: seconds(6),
            ..Default::default()
        }),
        ext_authz: Some(spec::ExtAuthz { timeout: seconds(7), ..Default::default() }),
        signer: Some("s".to_owned()),
        ..Default::default()
    };
    let expected = AccessSettings {
        spec: rules,
        files: AccessFiles {
            passwords: Some("/users".into()),
            api_keys: None,
            jwks_ca: Some("/certificates/id.pem".into()),
        },
        forward_pool: Some("access:forward".to_owned()),
        ext_authz_pool: Some("access:ext_authz".to_owned()),
        ..AccessSettings::default()
    };
    assert_eq!(app.access, expected);
    let forward = &app.pools["access:forward"];
    assert_eq!(forward.targets, [spec::Target::new("auth:2", 100)]);
    assert_eq!(forward.upstream.protocol, spec::UpstreamProtocol::Auto);
    assert_eq!(forward.check, PoolSettings::default().check);
    let grpc = &app.pools["access:ext_authz"];
    assert_eq!(grpc.upstream.protocol, spec::UpstreamProtocol::Http2);
    assert_eq!(grpc.tls.as_ref().unwrap().ca, std::path::Path::new("/certificates/id.pem"));
}

#[test]
fn auth_services_have_their_own_host_and_none_of_the_settings_of_the_targets() {
    let base = "listen = ['http:80']\ntargets = ['a:1']
        access = { forward.targets = ['b:1'], ext_authz.targets = ['c:1'] }
        route = [{ name = 'r', access.ext_authz = { targets = ['d:1'], tls.server_name = 'e' } }]";
    let services = |setting: &str| {
        let app = translated_toml(&format!("{base}\n{setting}"));
        ["access:forward", "access:ext_authz", "access:ext_authz:r"].map(|name| {
            let pool = app.pools[name].clone();
            (pool.target_limits(&app.limits), pool)
        })
    };
    for setting in [
        "limits.target_soft = 1",
        "limits = { target_hard = 1, scope = 'fleet' }",
        "check = '/up'",
        "balance.sticky_cookie = 'srv'",
        "upstream.host = 'target'",
    ] {
        assert_eq!(services(setting), services(""), "{setting}");
    }
    let hosts = services("").map(|(_, pool)| pool.upstream.host);
    assert_eq!(hosts, [UpstreamHost::Client, UpstreamHost::Target, UpstreamHost::Literal("e".into())]);
}

#[test]
fn https_defaults_to_all_certificates_of_the_node_and_both_http_versions() {
    let app = translated(r#""listen":["https:443"],"targets":["a:1"]"#, &[443], None);
    let tls = app.ports[0].tls.as_ref().unwrap();
    let store = STORE.for_app(&app.app);
    let fleet_certificates = CertificateSource::ByHost { store, request: Request::Any, hosts: [].into() };
    assert_eq!(tls.certificates, [fleet_certificates, CertificateSource::Directory("/certificates".into())]);
    assert_eq!(tls.spec.alpn, ["h2", "http/1.1"]);
    assert_eq!((tls.spec.min_version, &tls.client_ca), (spec::TlsVersion::V12, &None));
}

#[test]
fn http3_gets_a_separate_listener_on_the_same_port_number() {
    let listen =
        r#""listen":[{"port":443,"protocol":"http","tls":{"http3":true}},"https:444"],"targets":["a:1"]"#;
    let app = translated(listen, &[443, 444], None);
    let ports: Vec<_> = app.ports.iter().map(|port| (port.listen.port, port.protocol)).collect();
    let (http, http3) = (Protocol::Http, Protocol::Http3);
    assert_eq!(ports, [(443, http), (443, http3), (444, http)]);
    assert_eq!(app.ports[1].tls.as_ref().unwrap().spec.alpn, ["h3"]);
}

#[test]
fn the_traffic_address_replaces_only_wildcard_addresses() {
    let check = |listen: &str, traffic_address: Option<&str>, expected: &str| {
        let app = translated(&format!(r#""listen":[{listen}],"targets":["a:1"]"#), &[80], traffic_address);
        assert_eq!(app.ports[0].listen.address.to_string(), expected, "{listen} on {traffic_address:?}");
    };
    let (v6, v4) = (r#"{"port":80,"address":"::"}"#, r#"{"port":80,"address":"0.0.0.0"}"#);
    check("80", None, "::");
    check(v4, None, "0.0.0.0");
    check(v6, Some("127.0.0.2"), "127.0.0.2");
    check(v4, Some("127.0.0.2"), "127.0.0.2");
    check(r#"{"port":80,"address":"10.1.1.1"}"#, Some("127.0.0.2"), "10.1.1.1");
}

#[test]
fn every_enum_value_is_translated() {
    let with = |table: &str| translated(&format!(r#""listen":[80],"targets":["a:1"],{table}"#), &[80], None);
    let pool = |table: &str| with(table).pools["default"].clone();
    for (check, kind) in [(r#""tcp""#, spec::CheckKind::Tcp), (r#""none""#, spec::CheckKind::None)] {
        assert_eq!(pool(&format!(r#""check":{check}"#)).check.kind, kind);
    }
    for (family, expected) in [("any", spec::Family::Any), ("v4", spec::Family::V4), ("v6", spec::Family::V6)]
    {
        assert_eq!(pool(&format!(r#""resolve":{{"family":"{family}"}}"#)).resolve.family, expected);
    }
    for (mode, expected) in [("all", spec::ResolveMode::All), ("first", spec::ResolveMode::First)] {
        assert_eq!(pool(&format!(r#""resolve":{{"mode":"{mode}"}}"#)).resolve.mode, expected);
    }
    assert_eq!(pool(r#""balance":"custom:mine""#).balance.policy.name(), "mine");
    for (hash_on, expected) in [
        ("client_ip", spec::HashOn::ClientIp),
        ("path", spec::HashOn::Path),
        ("cookie:Sid", spec::HashOn::Cookie("Sid".to_owned())),
    ] {
        let table = format!(r#""balance":{{"policy":"maglev","hash_on":"{hash_on}"}}"#);
        assert_eq!(pool(&table).balance.hash_on, expected);
    }
}

#[test]
fn every_field_of_a_route_is_translated() {
    let app = translated(
        r#"
        "listen": [{"port":0,"protocol":"http","redirect_https":true},
                   {"port":81,"protocol":"http","redirect_https":8443},
                   {"port":0,"protocol":"http","tls":{}}],
        "targets": ["a:1"],
        "compression": {"level":5,"codings":["gzip","br"],"min_size":"2KiB","types":["text/html"]},
        "log": {"format":"logfmt","output":"file:web.log","fields":["status","time"],"headers":["X-User"],
                "sample":0.5,"query":false},
        "filter": [{"name":"guard","wasm":"sha256:93a44bbb96c751218e4c00d479e4c14358122a389acca16205b1e4d0dc5f9476",
                    "config":"{}","root_id":"gate","vm_config":"vm","fail":"open","timeout":"7ms","max_memory":"2MiB"},
                   {"name":"lost","wasm":"sha256:0000000000000000000000000000000000000000000000000000000000000000"}],
        "error_page": [{"status":[404,"500-503"],"type":"text/plain","body":"sorry","targets":true}],
        "metrics": {"detail":"target"},
        "trace": {"sample":0.5},
        "route": [
            {"name":"all","match":{"path_regex":"^/v","headers":{"a":"b","c":{"present":false}},
                                   "query":{"d":{"regex":"e"}},"expr":"true"},
             "split":{"default":95,"canary":5},"sticky":"header:X-User","timeout":"1s",
             "rewrite":{"strip_prefix":"/v1","add_prefix":"/v2"},
             "request_headers":{"set":{"f":"g"},"add":{"h":"i"},"remove":["j"]},
             "response_headers":{"remove":["k"]},
             "mirror":{"pool":"canary","percent":10,"max_body_size":"3KiB"}},
            {"name":"tunnel","pool":"canary","connect":true},
            {"name":"tea","respond":{"status":418,"headers":{"l":"m"},"body":"n"}},
            {"name":"moved","redirect":{"status":308,"scheme":"https","host":"o","port":82,"path":"/p"}}]
        "#,
        &[20_001, 81, 20_003],
        None,
    );
    let redirects: Vec<_> = app.ports.iter().map(PortSettings::redirect_https).collect();
    assert_eq!(redirects, [Some(20_003), Some(8443), None]);
    let types = vec!["text/html".to_owned()];
    let codings = vec![spec::ContentCoding::Gzip, spec::ContentCoding::Brotli];
    let compression = spec::Compression { level: 5, codings, min_size: 2048, types };
    let page = spec::ErrorPage {
        status: vec![(404, 404), (500, 503)],
        media_type: "text/plain".to_owned(),
        body: "sorry".into(),
        file: None,
        targets: true,
    };
    let filter = FilterSettings {
        spec: spec::Filter {
            name: "guard".into(),
            fail: spec::FilterFailure::Open,
            timeout: millis(7),
            max_memory: 2 << 20,
            ..Default::default()
        },
        module: code().into_values().next().unwrap().with_root_id("gate").with_vm_config("vm"),
        settings: "{}".into(),
    };
    assert_eq!(app.filters[1].module.bytes(), b"", "a missing module is empty, so the proxy rejects it");
    let log = LogSettings {
        spec: spec::Log {
            format: spec::LogFormat::Logfmt,
            fields: vec![spec::LogField::Status, spec::LogField::Time],
            headers: vec!["x-user".to_owned()],
            sample: 0.5,
            query: false,
            ..Default::default()
        },
        to: LogTo::File("/logs/web.log".into()),
        node: "n1".into(),
    };
    assert_eq!(app.trace, Some(spec::Trace { sample: 0.5 }));
    assert_eq!(app.metrics, spec::MetricsDetail::Target);
    assert_eq!((app.compression, app.log), (Some(compression), Some(log.into())));
    assert_eq!((app.error_pages, &app.filters[0]), (vec![page], &filter));
    let value = |name: &str, value| FieldMatch { name: name.to_owned(), value };
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let any = RouteSettings::catch_all;
    let split = SplitConfig {
        pools: vec![("canary".to_owned(), 5), ("default".to_owned(), 95)],
        sticky: Some(spec::HashOn::Header("x-user".to_owned())),
    };
    let respond = RespondConfig { status: 418, headers: vec![pair("l", "m")], body: "n".to_owned() };
    let redirect = RedirectConfig {
        status: 308,
        scheme: Some("https".to_owned()),
        host: Some("o".to_owned()),
        port: Some(82),
        path: Some("/p".to_owned()),
    };
    let expected = [
        RouteSettings {
            spec: spec::Route {
                name: "all".to_owned(),
                matches: spec::Match { expr: Some("true".to_owned()), ..Default::default() },
                timeout: Some(millis(1000)),
                rewrite: spec::Rewrite {
                    strip_prefix: Some("/v1".to_owned()),
                    add_prefix: Some("/v2".to_owned()),
                    ..Default::default()
                },
                mirror: Some(spec::Mirror { pool: "canary".to_owned(), percent: 10, max_body_size: 3072 }),
                ..Default::default()
            },
            paths: vec![PathMatch::Regex("^/v".to_owned())],
            headers: vec![
                value("a", spec::ValueMatch::Exact("b".to_owned())),
                value("c", spec::ValueMatch::Present(false)),
            ],
            query: vec![value("d", spec::ValueMatch::Regex("e".to_owned()))],
            action: Action::Split(split),
            request_headers: EditConfig {
                set: vec![pair("f", "g")],
                add: vec![pair("h", "i")],
                remove: vec!["j".to_owned()],
            },
            response_headers: EditConfig { remove: vec!["k".to_owned()], ..Default::default() },

            ..any("all")
        },
        RouteSettings {
            spec: spec::Route { connect: true, ..any("tunnel").spec },
            action: Action::Pool("canary".to_owned()),
            ..any("tunnel")
        },
        RouteSettings { action: Action::Respond(respond), ..any("tea") },
        RouteSettings { action: Action::Redirect(redirect), ..any("moved") },
    ];
    assert_eq!(app.routes, expected);
}

#[test]
fn an_app_with_only_routes_has_no_default_pool() {
    let app = translated(
        r#""listen":["http:80"],"pool":{"api":{"targets":["a:1"]}},"route":[{"name":"all","pool":"api"}]"#,
        &[80],
        None,
    );
    assert_eq!(app.pools.keys().collect::<Vec<_>>(), ["api"]);
}

/// Tests that a program that uses the proxy as a library gets the same defaults as a user who writes a spec.
#[test]
fn a_minimal_spec_has_the_defaults_of_the_proxy() {
    for (protocol, listen) in
        [(Protocol::Http, r#""http:8080""#), (Protocol::Tcp, "8080"), (Protocol::Udp, r#""udp:8080""#)]
    {
        let app = translated(&format!(r#""listen":[{listen}],"targets":["a:1"]"#), &[8080], None);
        let address = SocketAddr::new(app.ports[0].listen.address, 8080);
        let default = match protocol {
            Protocol::Http | Protocol::Http3 => App::http("web", address, ["a:1"]),
            Protocol::Tcp => App::tcp("web", address, ["a:1"]),
            Protocol::Udp => App::udp("web", address, ["a:1"]),
        };
        assert_eq!(app, App { generation: 7, drain: app.drain, ..default });
    }
}

#[test]
fn app_response_headers_apply_to_every_route_and_to_unmatched_requests() {
    let app = translated(
        r#""listen":["https:443"],"targets":["a:1"],"response_headers":{"hsts":"1h","security":true,"remove":["server"]},
           "route":[{"name":"one","match":{"path":"/x"},"response_headers":{"set":{"X-Frame-Options":"DENY"}}},
                    {"name":"two","match":{"path":"/y"},"respond":{"status":204}}]"#,
        &[443],
        None,
    );
    let value = |route: usize, wanted: &str| {
        let set = &app.routes[route].response_headers.set;
        let found: Vec<_> = set.iter().filter(|(name, _)| name.eq_ignore_ascii_case(wanted)).collect();
        found.iter().map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(value(0, "x-frame-options"), "DENY");
    assert_eq!(value(2, "?x-frame-options"), "SAMEORIGIN");
    assert_eq!(value(2, "strict-transport-security"), "max-age=3600");
    assert_eq!(app.routes[2].response_headers.remove, ["server"]);
    let Action::Respond(response) = &app.routes[1].action else { panic!("{:?}", app.routes[1]) };
    assert!(response.headers.iter().any(|(name, _)| name == "x-content-type-options"));
}

/// Parses and normalizes a TOML spec for an app named `web`, and translates it into the proxy's configuration.
fn translated_toml(settings: &str) -> App {
    let app = &spec::parse(&format!("[[app]]\nname = 'web'\n{settings}"), spec::Format::Toml).unwrap()[0];
    App::from_spec(app, 7, &NodeSettings::default())
}

#[test]
fn sticky_cookies_that_reach_the_same_client_have_different_names() {
    let (sticky, own) = ("balance.sticky_cookie = 'srv'", "balance.sticky_cookie = 'own'");
    for (app, a, b, expected) in [
        (sticky, "", own, ["srv-a", "own", "srv"]),
        (sticky, sticky, "", ["srv-a", "srv-b", "srv"]),
        (sticky, own, own, ["own-a", "own-b", "srv"]),
        (&format!("{sticky}\nhosts = ['shop.test/api']"), "", own, ["srv-a.web", "own.web", "srv.web"]),
    ] {
        let config = translated_toml(&format!(
            "listen = ['http:80']\ntargets = ['a:1']\n{app}
            route = [{{ match.path = '/a', pool = 'a' }}, {{ match.path = '/b', pool = 'b' }}]
            [app.pool.a]\ntargets = ['a:2']\n{a}\n[app.pool.b]\ntargets = ['a:3']\n{b}"
        ));
        let names =
            config.pools.values().map(|pool| pool.sticky_cookie.as_ref().unwrap().cookie.name.as_str());
        assert_eq!(names.collect::<Vec<_>>(), expected, "{app} {a} {b}");
    }
}

#[test]
fn a_pool_that_serves_only_udp_gets_a_udp_check() {
    let config = translated_toml("listen = [25, 53, 'udp:53', 'udp:123']\ntargets = ['a:*']");
    let is_udp = |pool: &str| config.pools[pool].check.kind == spec::CheckKind::Udp;
    assert_eq!(["port-25", "port-53", "port-123"].map(is_udp), [false, false, true]);
}

#[test]
fn targets_and_auth_services_get_the_same_identity() {
    use flotilla_net::certificate::{select::Kind, store::Entry};
    let name = "web.app.internal";
    let chain = flotilla_test_tls::Cert::self_signed(&[name]).pem();
    STORE.insert(Entry::new(name, Kind::Internal, &chain, &[]).unwrap());
    let tables = r#""listen":["http:80"],"targets":["a:1"],"upstream":{"tls":{"internal":true}},"access":{
        "forward":{"targets":["b:1"],"tls":{"internal":true}},
        "ext_authz":{"targets":["c:1"],"tls":{"internal":true}}}"#;
    let pools = translated(tables, &[80], None).pools;
    for service in ["access:forward", "access:ext_authz"] {
        assert_eq!(pools[service].tls, pools["default"].tls);
    }
}

#[test]
fn a_login_must_supply_the_claims_in_the_headers_of_its_routes() {
    let app = translated_toml(
        "listen = ['http:80']\ntargets = ['a:1']
        access.oidc = { issuer = 'https://id.example', client_id = 'a', client_secret = 'secret:a', any_user = true }
        [[app.route]]\nmatch.path = '/a'\nrequest_headers.set.x-user = '{claim.a} {host} {claim.b}'
        [[app.route]]\nrequest_headers.set.x-user = '{claim.c}'
        access = { inherit = false, jwt = { jwks = 'https://id.example/keys', audience = ['a'] } }",
    );
    assert!(AppSettings::new(app).summary.login_claims.iter().map(|(_, name)| name).eq(["a", "b"]));
}

#[test]
fn only_the_routes_that_override_a_setting_are_kept() {
    for (setting, is_kept, is_security_relevant) in [
        ("timeout = '1s'", false, false),
        ("log = true", false, false),
        ("rewrite.add_prefix = '/b'", false, false),
        ("respond.status = 403", false, false),
        ("timeouts.connect = '1s'", true, false),
        ("limits.buffer_requests = true", true, false),
        ("retry.attempts = 2", true, false),
        ("access.deny = ['192.0.2.0/24']", true, true),
        ("access.inherit = false", true, true),
        ("limits.max_body_size = '1KiB'", true, true),
        ("share_cache = true", true, true),
        ("log = false", true, true),
    ] {
        let base = "listen = ['http:80']\ntargets = ['a:1']\ncache = {}\naccess.allow = ['10.0.0.0/8']
            limits.max_body_size = '1MiB'";
        let app = translated_toml(&format!("{base}\n[[app.route]]\nmatch.path = '/a'\n{setting}"));
        assert_eq!(AppSettings::new(app.clone()).policies().eq(&app.routes), is_kept, "{setting}");
        assert_eq!(app.routes[0].is_security_relevant(), is_security_relevant, "{setting}");
    }
}

#[test]
fn the_digest_covers_password_hashes_but_not_the_version() {
    let digest = |hash: &str, version| {
        let users = [("ann".to_owned(), hash.to_owned())].into();
        let mut app = App { version, ..App::default() };
        app.access.spec.basic = Some(spec::Basic { users, ..Default::default() });
        AppSettings::new(app).digest
    };
    assert_eq!(digest("one", None), digest("one", Some(2)));
    assert_ne!(digest("one", None), digest("two", None));
}
