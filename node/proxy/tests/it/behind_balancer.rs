//! Tests the proxy behind a load balancer: client addresses, traffic splits between two config generations, and the
//! rules that the proxy must follow as an HTTP intermediary.

use std::{net::SocketAddr, time::Duration};

use flotilla_proxy::{App, Proxy, model::Protocol};
use flotilla_spec::{HashOn, Policy, ProxyMode, Rate, RateKey, RedirectHttps};

use crate::{support::*, tls_support::*};

/// Starts an origin that sends each request head back as the response body.
async fn head_echo_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(received) = read_head(&mut stream).await {
                let reply =
                    format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{received}", received.len());
                send(&mut stream, reply).await;
            }
        })
    })
    .await
}

fn trust_loopback(mut app: App) -> App {
    app.ports[0].listen.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    app
}

/// Sends a GET with these additional header lines, and returns the status and body of the response.
async fn get_with_headers(stream: &mut tokio::net::TcpStream, headers: &str) -> (u16, String) {
    send(stream, format!("GET / HTTP/1.1\r\nhost: web.test\r\n{headers}\r\n")).await;
    let (head, body) = read_response(stream).await;
    (status(&head), body)
}

#[tokio::test]
async fn forwarding_headers_are_accepted_only_from_trusted_proxies() {
    let origin = head_echo_origin().await;
    let proxy = proxy();
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &app).await;
    let sent = "x-forwarded-for: 203.0.113.9\r\nx-forwarded-proto: https\r\n";
    let mut client = connect(listen).await;
    let (_, received) = get_with_headers(&mut client, sent).await;
    assert_eq!(
        (header_value(&received, "x-forwarded-for"), header_value(&received, "x-forwarded-proto")),
        (Some("127.0.0.1"), Some("http"))
    );
    // The same connection, once its sender is trusted.
    let app = trust_loopback(App { generation: 2, ..app });
    serve(&proxy, &app).await;
    for (sent, from, scheme) in [
        (sent, "203.0.113.9, 127.0.0.1", "https"),
        ("x-forwarded-for: 203.0.113.10\r\n", "203.0.113.10, 127.0.0.1", "http"),
        ("forwarded: for=203.0.113.11;proto=https\r\n", "203.0.113.11, 127.0.0.1", "https"),
        ("", "127.0.0.1", "http"),
    ] {
        let (_, received) = get_with_headers(&mut client, sent).await;
        assert_eq!(
            (header_value(&received, "x-forwarded-for"), header_value(&received, "x-forwarded-proto")),
            (Some(from), Some(scheme))
        );
    }
    // The same holds in HTTP/2.
    let (mut requests, connection) = h2::client::handshake(connect(listen).await).await.unwrap();
    let exchange = async {
        let request =
            http::Request::get("http://web.test/").header("x-forwarded-for", "203.0.113.9").body(());
        let (response, _) = requests.send_request(request.unwrap(), true).unwrap();
        let mut body = response.await.unwrap().into_body();
        let mut received = Vec::new();
        while let Some(data) = body.data().await {
            received.extend_from_slice(&data.unwrap());
        }
        String::from_utf8(received).unwrap()
    };
    let received = tokio::select! {
        received = exchange => received,
        ended = connection => panic!("{ended:?}"),
    };
    assert_eq!(header_value(&received, "x-forwarded-for"), Some("203.0.113.9, 127.0.0.1"));
}

#[tokio::test]
async fn allow_lists_and_limits_apply_to_the_client_address_from_a_trusted_proxy() {
    let origin = Origin::http("ok").await;
    let proxy = proxy_with(|config| config.max_connections_per_source = 2);
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    let mut app = trust_loopback(app);
    app.access.spec.allow = vec!["203.0.113.0/24".parse().unwrap()];
    app.limits.max_connections_per_ip = 1;
    let key = RateKey::ClientIp;
    app.limits.rate =
        vec![Rate { key, per_second: 1, per: HOUR, burst: 2, max_keys: 100, ..Rate::default() }];
    serve(&proxy, &app).await;
    let mut connections = Vec::new();
    for _ in 0..5 {
        connections.push(connect(listen).await);
    }
    let forwarded_for = |client: &str| format!("x-forwarded-for: {client}\r\n");
    for (connection, (client, want)) in connections.iter_mut().zip([
        ("203.0.113.1", 200),
        ("203.0.113.1", 200),
        ("203.0.113.1", 429),
        ("203.0.113.2", 200),
        ("198.51.100.1", 403),
    ]) {
        assert_eq!(get_with_headers(connection, &forwarded_for(client)).await.0, want, "{client}");
    }
    eventually("all five requests are counted", || proxy.status()[0].tally.requests == 5).await;
    assert_eq!(proxy.status()[0].tally.rejected, 0);
}

#[tokio::test]
async fn hashing_uses_the_forwarded_client_address_and_never_that_of_the_balancer() {
    let origins = [Origin::http("a").await, Origin::http("b").await, Origin::http("c").await];
    let proxy = proxy();
    let (app, listen) = app(Protocol::Http, &origins.each_ref().map(|origin| origin.address));
    let mut app = trust_loopback(app);
    let balance = &mut app.pools.get_mut("default").unwrap().balance;
    (balance.policy, balance.hash_on) = (Policy::Maglev, HashOn::ClientIp);
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    for (headers, is_sticky) in [("x-forwarded-for: 203.0.113.9\r\n", true), ("", false)] {
        let mut bodies = std::collections::BTreeSet::new();
        for _ in 0..40 {
            bodies.insert(get_with_headers(&mut client, headers).await.1);
        }
        assert_eq!(bodies.len() == 1, is_sticky, "{headers:?}: {bodies:?}");
    }
}

/// Serves a test app whose traffic is split between two config generations. The backend of one responds with `old`;
/// that of the other responds with `new` and gets `percent` percent of the traffic.
async fn serve_with_split(
    protocol: Protocol,
    percent: u8,
    change: fn(App) -> App,
) -> (Proxy, SocketAddr, [Origin; 2]) {
    let origins = [Origin::http("old").await, Origin::http("new").await];
    let proxy = proxy();
    let (app, listen) = app(protocol, &[origins[0].address]);
    let app = change(app);
    serve(&proxy, &app).await;
    let mut next = App { generation: 2, ..app };
    next.pools.insert("default".to_owned(), pool(&[origins[1].address]));
    proxy.prepare(next).await.unwrap();
    proxy.share("web", 2, percent, 1).unwrap();
    (proxy, listen, origins)
}

#[tokio::test]
async fn traffic_is_split_by_percentage_even_if_it_all_comes_from_one_address() {
    for (name, protocol, per_connection) in [
        ("sessions", Protocol::Tcp, 1),
        ("connections with a request each", Protocol::Http, 1),
        ("one connection of a proxy that reuses it", Protocol::Http, 300),
    ] {
        let (_proxy, listen, _origins) = serve_with_split(protocol, 50, |app| app).await;
        let mut new = 0;
        for _ in 0..300 / per_connection {
            let mut client = connect(listen).await;
            for _ in 0..per_connection {
                new += usize::from(get(&mut client, "/").await.1 == "new");
            }
        }
        assert!((80..220).contains(&new), "{name}: the new generation got {new} of 300 at 50 %");
    }
}

#[tokio::test]
async fn a_forwarded_client_sticks_to_one_generation_and_moves_only_to_the_newer_one() {
    let (proxy, listen, _origins) = serve_with_split(Protocol::Http, 10, trust_loopback).await;
    let mut balancer = connect(listen).await;
    let mut before = [false; 40];
    for percent in [10, 50, 90] {
        proxy.share("web", 2, percent, 1).unwrap();
        for (client, was_new) in before.iter_mut().enumerate() {
            let headers = format!("x-forwarded-for: 203.0.113.{client}\r\n");
            let is_new = get_with_headers(&mut balancer, &headers).await.1 == "new";
            assert!(is_new || !*was_new, "{client} moved back at {percent} %");
            for _ in 0..3 {
                assert_eq!(
                    get_with_headers(&mut balancer, &headers).await.1 == "new",
                    is_new,
                    "{client} is not sticky"
                );
            }
            *was_new = is_new;
        }
    }
    assert!(before.iter().filter(|is_new| **is_new).count() > 25);
}

#[tokio::test]
async fn the_per_source_limit_applies_only_under_load_and_never_to_a_balancer() {
    let origin = Origin::echo().await;
    let proxy = proxy_with(|config| {
        (config.max_connections, config.max_connections_per_source, config.source_bound_from) = (20, 2, 10);
    });
    let (app, listen) = app(Protocol::Tcp, &[origin.address]);
    serve(&proxy, &app).await;
    let mut open = Vec::new();
    for _ in 0..10 {
        let mut client = connect(listen).await;
        send(&mut client, "x").await;
        receive(&mut client, 1).await;
        open.push(client);
    }
    assert_reset_at(listen).await;
    proxy.set_balancer_addresses([LOCALHOST]);
    for _ in 0..10 {
        let mut client = connect(listen).await;
        send(&mut client, "x").await;
        receive(&mut client, 1).await;
        open.push(client);
    }
    assert_reset_at(listen).await;
    assert_eq!(proxy.status()[0].tally.rejected, 0, "the node's limits do not count against the app");
}

#[tokio::test]
async fn rejected_connections_are_counted_but_tcp_health_checks_are_not() {
    let origin = Origin::http("ok").await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    let rejected = || proxy.status().last().unwrap().tally.rejected;
    // A balancer sends a PROXY header to a port that does not expect one.
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    send(&mut client, "PROXY TCP4 192.0.2.7 198.51.100.1 1234 80\r\nGET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(read_to_end(&mut client).await.unwrap().starts_with(b"HTTP/1.1 400 "));
    assert_eq!(rejected(), 1);
    // The PROXY header is required but missing.
    app = trust_loopback(App { generation: 2, ..app });
    app.ports[0].listen.proxy_protocol = ProxyMode::Require;
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_reset(&mut client).await;
    assert_eq!(rejected(), 1);
    // A TCP health check that connects and closes.
    drop(connect(listen).await);
    let mut checked = connect(listen).await;
    send(&mut checked, "PROXY UNKNOWN\r\nGET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(status(&read_head(&mut checked).await.unwrap()), 200);
    assert_eq!(rejected(), 1);
    // A client is rejected because its address is denied.
    app = App { generation: 3, ..app };
    app.ports[0].listen.proxy_protocol = ProxyMode::Off;
    app.ports[0].listen.trusted_proxies.clear();
    app.access.spec.deny = vec!["127.0.0.0/8".parse().unwrap()];
    serve(&proxy, &app).await;
    assert_reset_at(listen).await;
    eventually("the refusal is counted", || proxy.status().last().unwrap().tally.requests == 1).await;
    assert_eq!(rejected(), 0, "the spec has ordered the refusal");
}

#[tokio::test]
async fn a_balancer_reports_tls_termination_in_its_proxy_header() {
    let origin = head_echo_origin().await;
    let proxy = proxy();
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    let mut app = trust_loopback(app);
    app.ports[0].listen.proxy_protocol = ProxyMode::Require;
    serve(&proxy, &app).await;
    for (flags, scheme) in [(1, "https"), (0, "http")] {
        let header = [
            &b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x14"[..],
            &[192, 0, 2, 7, 192, 0, 2, 1, 0x9c, 0x40, 0x01, 0xbb],
            &[0x20, 0, 5, flags, 0, 0, 0, 0],
        ];
        let mut balancer = connect(listen).await;
        send(&mut balancer, header.concat()).await;
        let (_, received) = get_with_headers(&mut balancer, "").await;
        assert_eq!(header_value(&received, "x-forwarded-proto"), Some(scheme));
        assert_eq!(
            (header_value(&received, "x-forwarded-for"), header_value(&received, "x-forwarded-port")),
            (Some("192.0.2.7"), Some("443"))
        );
    }
}

#[tokio::test]
async fn https_terminated_by_a_trusted_proxy_causes_no_redirect_loop() {
    let origin = Origin::http("ok").await;
    let proxy = proxy();
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    let mut app = trust_loopback(app);
    app.ports[0].listen.redirect_https = RedirectHttps::Port(443);
    serve(&proxy, &app).await;
    let mut balancer = connect(listen).await;
    send(&mut balancer, "GET /a HTTP/1.1\r\nhost: inside\r\nx-forwarded-host: web.test\r\n\r\n").await;
    let (head, _) = read_response(&mut balancer).await;
    assert_eq!((status(&head), header_value(&head, "location")), (308, Some("https://web.test/a")));
    assert_eq!(get_with_headers(&mut balancer, "x-forwarded-proto: https\r\n").await, (200, "ok".to_owned()));
}

#[tokio::test]
async fn a_forwarded_host_must_be_one_of_the_apps_hosts() {
    let (origin, proxy) = (head_echo_origin().await, proxy());
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    let mut app = trust_loopback(app);
    app.ports[0].listen.hosts = vec!["web.test".into(), "*.shop.test".into()];
    app.ports[0].listen.redirect_https = RedirectHttps::Port(443);
    serve(&proxy, &app).await;
    let mut balancer = connect(listen).await;
    for (sent, expected) in [("a.shop.test", "a.shop.test"), ("other.test", "web.test")] {
        let headers = format!("x-forwarded-host: {sent}\r\nforwarded: for=192.0.2.7;host={sent}\r\n");
        send(&mut balancer, format!("GET / HTTP/1.1\r\nhost: web.test\r\n{headers}\r\n")).await;
        let (head, _) = read_response(&mut balancer).await;
        assert_eq!(header_value(&head, "location"), Some(&*format!("https://{expected}/")));
        let (_, received) =
            get_with_headers(&mut balancer, &format!("{headers}x-forwarded-proto: https\r\n")).await;
        assert_eq!(header_value(&received, "x-forwarded-host"), Some(expected));
        assert_eq!(header_value(&received, "forwarded").is_some(), sent == expected);
        assert_eq!(header_value(&received, "x-forwarded-for"), Some("192.0.2.7, 127.0.0.1"));
    }
}

#[tokio::test]
async fn a_health_check_without_a_host_header_is_forwarded_with_the_target_as_host() {
    let origin = head_echo_origin().await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut check = connect(listen).await;
    send(&mut check, "OPTIONS / HTTP/1.0\r\n\r\n").await;
    let (_, received) = read_response(&mut check).await;
    assert!(received.starts_with("OPTIONS / HTTP/1.1\r\n"), "{received}");
    assert_eq!(header_value(&received, "host"), Some(&*origin.address.to_string()));
    assert_eq!(header_value(&received, "x-forwarded-host"), None);
}

#[tokio::test]
async fn max_forwards_is_decremented_and_stops_options_and_trace_at_zero() {
    let origin = head_echo_origin().await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    for (method, forwards, arrives) in
        [("OPTIONS", 1, Some("0")), ("OPTIONS", 0, None), ("TRACE", 0, None), ("GET", 0, Some("0"))]
    {
        send(&mut client, format!("{method} / HTTP/1.1\r\nhost: a\r\nmax-forwards: {forwards}\r\n\r\n"))
            .await;
        let (head, received) = read_response(&mut client).await;
        assert_eq!(status(&head), 200);
        let has_arrived = received.contains("X-Forwarded-For");
        assert_eq!(
            header_value(&received, "max-forwards").filter(|_| has_arrived),
            arrives,
            "{method} {forwards}: {received}"
        );
    }
}

#[tokio::test]
async fn plain_http_on_an_https_port_gets_a_readable_error_response() {
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let origin = Origin::http("ok").await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.ports[0].tls = Some(ca.tls(&["web"]));
    app.timeouts.tls_handshake = Duration::from_secs(5);
    serve(&proxy, &app).await;
    for request in [
        "GET / HTTP/1.1\r\nhost: web.test\r\n\r\n".to_owned(),
        format!("POST / HTTP/1.1\r\n\r\n{}", "x".repeat(100_000)),
    ] {
        let mut client = connect(listen).await;
        send(&mut client, request).await;
        let reply = String::from_utf8(read_to_end(&mut client).await.unwrap()).unwrap();
        assert!(reply.starts_with("HTTP/1.1 400 ") && reply.contains("https://"), "{reply}");
        assert_eq!(
            header_value(&reply, "content-length").unwrap(),
            reply.split_once("\r\n\r\n").unwrap().1.len().to_string()
        );
    }
    // Other bytes that are not a TLS handshake get a TLS alert.
    let mut other = connect(listen).await;
    send(&mut other, "PROXY TCP4 192.0.2.7 198.51.100.1 1234 80\r\n").await;
    assert_eq!(receive(&mut other, 1).await, [21]);
    let mut stream = tls(&ca.client().connector(), listen, "web.test").await.unwrap();
    tokio::io::AsyncWriteExt::write_all(&mut stream, b"GET / HTTP/1.1\r\nhost: web.test\r\n\r\n")
        .await
        .unwrap();
    let mut reply = [0; 15];
    tokio::io::AsyncReadExt::read_exact(&mut stream, &mut reply).await.unwrap();
    assert_eq!(&reply, b"HTTP/1.1 200 OK");
}
