//! Tests placeholders in headers, redirects, rewrites and logs, and that a client's text stays text in each.

use std::fs;

use crate::{
    any_client::{Site, VERSIONS},
    support::*,
    tls_support::{TestCa, tls},
};

async fn log_lines(site: &Site, count: usize) -> Vec<String> {
    let read = || fs::read_to_string(site.ca.directory.path().join("web.log")).unwrap_or_default();
    eventually("the lines are written", || read().matches('\n').count() >= count).await;
    let lines = Vec::from_iter(read().lines().map(str::to_owned));
    assert_eq!(lines.len(), count, "{lines:?}");
    lines
}

#[tokio::test]
async fn requests_and_responses_have_the_same_values_in_every_protocol() {
    let origin = Origin::mirror().await;
    let all = "{uri} {path} {query} {protocol} {port} {header.X-A} {cookie.b} [{header.none}]";
    let settings = format!(
        "request_headers = {{ set.x-all = '{all}', remove = ['x-a'] }}\nresponse_headers.set.x-all = '{all}'
        route = [
          {{ match.path_prefix = '/fixed', respond = {{ status = 200, headers = {{ x-own = '{{cookie.b}}', set-cookie = 'u={{uri}}; Secure' }} }} }},
          {{ match.path_prefix = '/a', rewrite.strip_prefix = '/a' }},
        ]"
    );
    let site = Site::with_spec(&origin, "", &settings).await;
    let headers = [("x-a", "1"), ("x-a", "{host}"), ("cookie", "ab=1; b=2")];
    for (version, name) in VERSIONS.into_iter().zip(["HTTP/1.1", "HTTP/2.0", "HTTP/3.0"]) {
        let client = site.client(version).await;
        let response = client.get("/a/%62?c=%20", &headers).await;
        let expected = format!("/a/%62?c=%20 /a/b c=%20 {name} {} 1, {{host}} 2 []", site.listen.port());
        assert_eq!(header_value(&response.body, "x-all"), Some(&*expected));
        assert_eq!(response.header("x-all"), Some(&*expected));
        let fixed = client.get("/fixed?;Domain=test", &headers).await;
        assert_eq!(fixed.header("set-cookie"), Some("u=/fixed?%3BDomain=test; Secure"));
        assert_eq!(fixed.header("x-own"), Some("2"));
        assert!(fixed.header("x-all").unwrap().starts_with("/fixed?;Domain=test /fixed "));
    }
}

#[tokio::test]
async fn a_client_cannot_turn_a_redirect_to_another_site() {
    let origin = Origin::mirror().await;
    let settings = "route = [
      { match.path_prefix = '/login', redirect = { status = 302, path = '/in?next={uri}&l={header.x-a}#top' } },
      { match.path_prefix = '/lang', redirect = { status = 302, path = '/{header.x-a}/start' } },
      { match.path_prefix = '/back', respond = { status = 302, headers.location = '/{header.x-a}' } },
      { match.path_regex = '^/g/(.*)', redirect = { status = 302, path = '/n?p=$1' } },
      { respond = { status = 302, headers.location = '{uri}' } },
    ]";
    let site = Site::with_spec(&origin, "", settings).await;
    for version in VERSIONS {
        let client = site.client(version).await;
        for (path, value, expected) in [
            (
                "/login?a=1&b=%0d",
                "x&y#z",
                "https://web.test/in?next=%2Flogin%3Fa%3D1%26b%3D%250d&l=x%26y%23z#top",
            ),
            ("/lang?a=1", "/evil.test", "https://web.test/%2Fevil.test/start?a=1"),
            ("/back", "/evil.test", "/%2Fevil.test"),
            ("/back", "\\evil.test", "/%5Cevil.test"),
            ("/g/a/b&c=d+e", "", "https://web.test/n?p=a/b%26c=d%2Be"),
            ("//evil.test/a", "", "/evil.test/a"),
        ] {
            let response = client.get(path, &[("x-a", value)]).await;
            assert_eq!(response.header("location"), Some(expected), "{version:?} {path}");
        }
    }
}

#[tokio::test]
async fn a_value_in_a_rewrite_stays_one_segment_or_parameter() {
    let origin = Origin::mirror().await;
    let settings = "[[app.route]]\nmatch.path_prefix = '/t'\nrewrite.add_prefix = '/tenants/{header.x-a}'
        [[app.route]]\nmatch.path_prefix = '/r'\nrewrite = { regex = '^/r/(.*)', replace = '/{header.x-a}/$1' }
        [[app.route]]\nmatch.path_regex = '^/q/(.*)'
        rewrite.query = { set = { user = '{header.x-a}', page = '$1' }, add.via = 'a b', remove = ['utm_*'] }";
    let site = Site::with_spec(&origin, "", settings).await;
    let client = site.client(VERSIONS[1]).await;
    for (path, value, expected) in [
        ("/t/a?b", "x y?", Some("/tenants/x%20y%3F/t/a?b")),
        ("/r/a", "$1", Some("/%241/a")),
        ("/t", "..", None),
        ("/t", "", None),
        ("/t", "a/../../admin", None),
        ("/r/a", "%2e%2e", None),
        (
            "/q/a&b%20?utm_x=1&via=0&us%65r=root&k=%7e",
            "a&user=root",
            Some("/q/a&b%20?via=0&k=%7e&page=a%26b%20&user=a%26user%3Droot&via=a%20b"),
        ),
    ] {
        let response = client.get(path, &[("x-a", value)]).await;
        assert_eq!((response.status != 400).then(|| response.target()), expected, "{path} {value}");
    }
}

#[tokio::test]
async fn a_log_template_has_the_user_the_connection_and_the_times_of_the_target() {
    let origin = Origin::mirror().await;
    let settings = r#"log.output = 'file:web.log'
        log.template = '{user} {connection} {connection_requests} {status} {upstream_connect_s} {upstream_header_ms} {upstream_response_s} "{header.x-a}" {uri}'
        access.basic.users.ann = 'HASH'"#;
    let site =
        Site::with_spec(&origin, "", &settings.replace("HASH", &bcrypt::hash("sesame", 4).unwrap())).await;
    for version in VERSIONS {
        let client = site.client(version).await;
        client.get("/a?b", &[("authorization", "Basic YW5uOnNlc2FtZQ=="), ("x-a", "\"\ta")]).await;
        client.get("/c", &[("authorization", "Basic YW5uOng=")]).await;
    }
    let mut lines = Vec::from_iter(
        log_lines(&site, 6).await.iter().map(|line| Vec::from_iter(line.split(' ').map(str::to_owned))),
    );
    lines.sort_by_key(|line| (line[1].clone(), line[2].clone()));
    for pair in lines.chunks(2) {
        let [first, second] = pair else { unreachable!() };
        assert_eq!(
            [&first[0], &first[2], &first[3], &first[7], &first[8]],
            ["ann", "1", "200", r#""\"\x09a""#, "/a?b"]
        );
        assert!(first[4..7].iter().all(|time| time.parse::<f64>().is_ok()), "{first:?}");
        assert_eq!(second.join(" "), format!(r#"- {} 2 401 - - - "-" /c"#, first[1]));
    }
}

#[tokio::test]
async fn a_log_template_has_the_handshake_of_a_session() {
    let (echo, ca, proxy, listen) = (Origin::echo().await, TestCa::new(), proxy(), free_addr());
    ca.issue("web", &["web.test"]);
    let settings = "tls.certificate = 'web'
        log = { output = 'file:web.log', template = '{tls_sni} {tls_version} {method} {connection}' }";
    let mut node = flotilla_proxy::NodeSettings::default();
    (node.certificates, node.logs) = (ca.directory.path().into(), ca.directory.path().into());
    serve_resolved(&proxy, &tcp_spec(listen, &[echo.address], settings).replace("'tcp:", "'tls:"), 1, &node)
        .await;
    drop(tls(&ca.client().connector(), listen, "web.test").await.unwrap());
    let read = || fs::read_to_string(ca.directory.path().join("web.log")).unwrap_or_default();
    eventually("the line is written", || read().ends_with('\n')).await;
    let connection = read().trim_end().strip_prefix("web.test TLSv1.3 - ").map(str::parse::<u64>);
    assert!(matches!(connection, Some(Ok(1..))), "{}", read());
}

#[tokio::test]
async fn a_log_template_that_is_json_stays_valid() {
    let origin = Origin::mirror().await;
    let settings = r#"log.output = 'file:web.log'
        log.template = '{"a": "<{header.x-a}>", "b": {header.x-a}, "status": {status}, "user": {user}, "from": {header.referer}, "at": {time_local}}'
        log.query = false"#;
    let site = Site::with_spec(&origin, "", settings).await;
    let text = r#"\", "status": 1}"#;
    site.client(VERSIONS[1]).await.get("/", &[("x-a", text), ("referer", "/reset?token=1")]).await;
    let line: serde_json::Value = serde_json::from_str(&log_lines(&site, 1).await[0]).unwrap();
    assert_eq!(
        line,
        serde_json::json!({ "a": format!("<{text}>"), "b": text, "status": 200, "user": null, "from": "/reset", "at": line["at"].as_str().unwrap() })
    );
}

#[tokio::test]
async fn only_a_trusted_proxy_can_name_the_client_in_its_own_header() {
    let origin = Origin::mirror().await;
    let settings = "request_headers.set.x-client = '{client_ip}'\naccess.deny = ['192.0.2.66']";
    let [real, forwarded] = [("cf-connecting-ip", "192.0.2.1"), ("x-forwarded-for", "192.0.2.2")];
    for (trusted, headers, expected) in [
        ("127.0.0.0/8", &[real, forwarded][..], Some("192.0.2.1")),
        ("127.0.0.0/8", &[forwarded], Some("127.0.0.1")),
        ("127.0.0.0/8", &[(real.0, "unknown")], Some("127.0.0.1")),
        ("127.0.0.0/8", &[(real.0, "192.0.2.66")], None),
        ("10.0.0.0/8", &[real, forwarded], Some("127.0.0.1")),
    ] {
        let listener = format!("trusted_proxies = ['{trusted}']\nclient_ip_header = 'CF-Connecting-IP'");
        let site = Site::with_spec(&origin, &listener, settings).await;
        for version in VERSIONS {
            let response = site.client(version).await.get("/", headers).await;
            assert_eq!(
                header_value(&response.body, "x-client"),
                expected,
                "{version:?} {trusted} {headers:?}"
            );
            let is_untrusted = trusted.starts_with("10.");
            assert!(!is_untrusted || !response.body.contains("192.0.2."), "{}", response.body);
        }
    }
}
