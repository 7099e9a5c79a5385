//! Tests the steps that a connection goes through before the application protocol: TLS, PROXY protocol headers and
//! connection access control.

use std::{net::SocketAddr, time::Duration};

use flotilla_proxy::{
    App,
    model::{AccessSettings, PortSettings, Protocol, RouteSettings, TlsSettings},
};
use flotilla_spec::{Access, ProxyMode, SendProxy, TlsVersion};
use rustls::{ProtocolVersion, SupportedProtocolVersion};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{support::*, tls_support::*};

const V12: &[&SupportedProtocolVersion] = &[&rustls::version::TLS12];

fn with_tls(mut app: App, tls: TlsSettings) -> App {
    app.ports[0].tls = Some(tls);
    app
}

async fn round_trip<S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin>(
    stream: &mut S,
    text: &str,
) -> String {
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut back = vec![0; text.len()];
    tokio::time::timeout(TIMEOUT, stream.read_exact(&mut back))
        .await
        .expect("timed out waiting for the echo")
        .unwrap();
    String::from_utf8(back).unwrap()
}

#[tokio::test]
async fn tls_termination_forwards_data_and_eof_in_both_directions() {
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let origin = Origin::echo().await;
    let proxy = proxy();
    let (app, listen) = app(Protocol::Tcp, &[origin.address]);
    let config = modified(ca.tls(&["web"]), |it| it.spec.alpn = vec!["echo".to_owned()]);
    serve(&proxy, &with_tls(app, config)).await;
    for (versions, want) in
        [(rustls::ALL_VERSIONS, ProtocolVersion::TLSv1_3), (V12, ProtocolVersion::TLSv1_2)]
    {
        let connector = ca.client().with_versions(versions).alpn(&["other", "echo"]).connector();
        let mut stream = tls(&connector, listen, "web.test").await.unwrap();
        assert_eq!((version(&stream), alpn(&stream)), (want, "echo".to_owned()));
        assert_eq!(round_trip(&mut stream, "hello").await, "hello");
        // This is larger than all buffers on the path, so it must be read while it is written.
        let sent: Vec<u8> = (0..3_000_000u32).flat_map(|n| n.to_le_bytes()).collect();
        let (mut read, mut write) = tokio::io::split(stream);
        let mut got = Vec::new();
        let (copied, written) = tokio::join!(read.read_to_end(&mut got), async {
            write.write_all(&sent).await?;
            write.shutdown().await
        });
        written.unwrap();
        assert_eq!(copied.unwrap(), sent.len());
        assert!(got == sent);
    }
}

#[tokio::test]
async fn sni_selects_the_certificate_and_unknown_names_get_the_first() {
    let ca = TestCa::new();
    let web = ca.issue("web", &["web.test", "www.web.test"]);
    let star = ca.issue("star", &["*.star.test"]);
    let origin = Origin::echo().await;
    let proxy = proxy();
    let (app, listen) = app(Protocol::Tcp, &[origin.address]);
    serve(&proxy, &with_tls(app, ca.tls(&["web", "star"]))).await;
    let connector = ca.client().connector();
    for (name, want) in [("web.test", &web), ("WWW.web.test", &web), ("a.star.test", &star)] {
        let stream = tls(&connector, listen, name).await.unwrap();
        assert_eq!(certificate(&stream), want, "{name}");
    }
    for name in ["other.test", "a.b.star.test", "star.test"] {
        // Names without a certificate get the first one, which is for another name.
        let refused = tls(&connector, listen, name).await.unwrap_err();
        assert!(refused.to_string().contains("not valid for name"), "{name}: {refused}");
    }
}

#[tokio::test]
async fn a_reloaded_certificate_applies_to_new_handshakes_and_closes_no_connection() {
    let ca = TestCa::new();
    let first = ca.issue("web", &["web.test"]);
    let origin = Origin::echo().await;
    let proxy = proxy();
    let (app, listen) = app(Protocol::Tcp, &[origin.address]);
    serve(&proxy, &with_tls(app, ca.tls(&["web"]))).await;
    let mut old = tls(&ca.client().connector(), listen, "web.test").await.unwrap();
    assert_eq!(certificate(&old), &first);
    // An invalid certificate file is ignored.
    std::fs::write(ca.directory.path().join("web.pem"), "rubbish").unwrap();
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    let still = tls(&ca.client().connector(), listen, "web.test").await.unwrap();
    assert_eq!(certificate(&still), &first);
    let second = ca.issue("web", &["web.test"]);
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let new = tls(&ca.client().connector(), listen, "web.test").await.unwrap();
        if *certificate(&new) == second {
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "the new certificate was never served");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(round_trip(&mut old, "still here").await, "still here");
}

#[tokio::test]
async fn a_tls_session_is_resumed_on_any_worker_and_after_a_traffic_shift() {
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let origin = Origin::echo().await;
    let proxy = proxy();
    let (app, listen) = app(Protocol::Tcp, &[origin.address]);
    let mut app = with_tls(app, ca.tls(&["web"]));
    serve(&proxy, &app).await;
    for versions in [rustls::ALL_VERSIONS, V12] {
        let connector = ca.client().with_versions(versions).connector();
        let mut first = tls(&connector, listen, "web.test").await.unwrap();
        assert!(!is_resumed(&first));
        // TLS 1.3 tickets arrive with the first application data, so exchange some before the next connection.
        assert_eq!(round_trip(&mut first, "x").await, "x");
        for _ in 0..8 {
            let mut next = tls(&connector, listen, "web.test").await.unwrap();
            assert_eq!(round_trip(&mut next, "x").await, "x");
            assert!(is_resumed(&next));
        }
        app.generation += 1;
        app.ports[0].tls.as_mut().unwrap().spec.alpn.push(format!("unused-{}", app.generation));
        serve(&proxy, &app).await;
        let mut after = tls(&connector, listen, "web.test").await.unwrap();
        assert_eq!(round_trip(&mut after, "x").await, "x");
        assert!(is_resumed(&after));
    }
}

#[tokio::test]
async fn the_minimum_version_and_client_certificates_are_enforced() {
    let (ca, other_ca) = (TestCa::new(), TestCa::new());
    ca.issue("web", &["web.test"]);
    ca.issue("friend", &["friend.test"]);
    other_ca.issue("stranger", &["stranger.test"]);
    let (_root, client_ca) = ca.root_file();
    let origin = Origin::echo().await;
    let proxy = proxy();
    let (app, listen) = app(Protocol::Tcp, &[origin.address]);
    let tls_config = modified(TlsSettings { client_ca: Some(client_ca), ..ca.tls(&["web"]) }, |it| {
        it.spec.min_version = TlsVersion::V13
    });
    serve(&proxy, &with_tls(app, tls_config)).await;
    let old = ca.client().with_versions(V12).with_client_cert(&ca, "friend").connector();
    assert!(tls(&old, listen, "web.test").await.is_err());
    let friend = ca.client().with_client_cert(&ca, "friend").connector();
    let mut stream = tls(&friend, listen, "web.test").await.unwrap();
    assert_eq!(round_trip(&mut stream, "hello").await, "hello");
    for (case, connector) in [
        ("no certificate", ca.client().connector()),
        ("untrusted certificate", ca.client().with_client_cert(&other_ca, "stranger").connector()),
    ] {
        // In TLS 1.3 the client completes the handshake before the server has verified its certificate.
        let mut stream = tls(&connector, listen, "web.test").await.unwrap();
        let _ignored = stream.write_all(b"hello").await;
        let error = stream.read_u8().await.expect_err(case);
        assert!(error.to_string().contains("fatal alert"), "{case}: {error}");
    }
    assert_eq!(origin.accepted(), 1);
}

#[tokio::test]
async fn a_client_that_does_not_complete_the_handshake_is_disconnected() {
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let origin = Origin::echo().await;
    let proxy = proxy();
    let (app, listen) = app(Protocol::Tcp, &[origin.address]);
    let mut app = with_tls(app, ca.tls(&["web"]));
    app.timeouts.tls_handshake = Duration::from_millis(200);
    serve(&proxy, &app).await;
    let mut silent = connect(listen).await;
    let mut plaintext = connect(listen).await;
    send(&mut plaintext, "GET / HTTP/1.1\r\n\r\n").await;
    assert_eq!(read_to_end(&mut silent).await.unwrap(), b"");
    let _alert = read_to_end(&mut plaintext).await;
    eventually("both connections are closed", || proxy.connections() == 0).await;
    assert_eq!(origin.accepted(), 0);
}

#[tokio::test]
async fn an_unusable_certificate_is_reported_before_traffic_shifts() {
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    ca.issue("other", &["web.test"]);
    let path = ca.directory.path();
    std::fs::copy(path.join("other.key"), path.join("web.key")).unwrap();
    let proxy = proxy();
    for (name, expected) in [("web", "does not match"), ("missing", "there is no certificate `missing`")] {
        let (app, _) = app(Protocol::Tcp, &["127.0.0.1:1".parse().unwrap()]);
        let error = proxy.prepare(with_tls(app, ca.tls(&[name]))).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

fn host_route(name: &str, host: &str, pool: &str) -> RouteSettings {
    RouteSettings::hosts(name, [host], pool)
}

#[tokio::test]
async fn tls_passthrough_routes_sessions_by_sni() {
    // Each origin is an app on a second proxy, which terminates TLS.
    let ca = TestCa::new();
    let a = ca.issue("a", &["a.test"]);
    let b = ca.issue("b", &["b.test", "x.b.test"]);
    let echo = Origin::echo().await;
    let backend = proxy();
    let mut addresses = Vec::new();
    for name in ["a", "b"] {
        let (mut app, listen) = app(Protocol::Tcp, &[echo.address]);
        app.app = name.into();
        serve(&backend, &with_tls(app, ca.tls(&[name]))).await;
        addresses.push(listen);
    }
    let front = proxy();
    let (mut app, listen) = app(Protocol::Tcp, &[]);
    app.pools.clear();
    app.pools.insert("a".to_owned(), pool(&addresses[..1]));
    app.pools.insert("b".to_owned(), pool(&addresses[1..]));
    app.routes = vec![
        host_route("a", "a.test", "a"),
        host_route("b", "b.test", "b"),
        host_route("stars", "*.b.test", "b"),
    ];
    serve(&front, &app).await;
    let connector = ca.client().connector();
    for (name, want) in [("a.test", &a), ("b.test", &b), ("x.b.test", &b)] {
        let mut stream = tls(&connector, listen, name).await.unwrap();
        assert_eq!(certificate(&stream), want, "{name}");
        assert_eq!(round_trip(&mut stream, name).await, name);
    }
    // An unknown server name and non-TLS bytes cause an immediate reset.
    tls(&connector, listen, "nobody.test").await.unwrap_err();
    let mut plain = connect(listen).await;
    send(&mut plain, "GET / HTTP/1.1\r\n\r\n").await;
    assert_reset(&mut plain).await;
}

/// A test origin that reads until the client sends `!`, and then echoes everything before it, including the PROXY
/// header.
async fn raw_echo_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            let mut received = Vec::new();
            while let Ok(byte) = stream.read_u8().await {
                if byte == b'!' {
                    break;
                }
                received.push(byte);
            }
            let _ignored = stream.write_all(&received).await;
        })
    })
    .await
}

fn enable_proxy_protocol(app: &mut App, mode: ProxyMode) {
    app.ports[0].listen.proxy_protocol = mode;
    app.ports[0].listen.trusted_proxies = vec!["127.0.0.1/32".parse().unwrap()];
}

async fn exchange(listen: SocketAddr, sent: &[u8]) -> std::io::Result<String> {
    // A rejected connection may be reset before `connect` returns.
    let mut stream = tokio::net::TcpStream::connect(listen).await?;
    stream.write_all(sent).await?;
    read_to_end(&mut stream).await.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

#[tokio::test]
async fn the_client_address_from_a_trusted_proxy_is_forwarded() {
    let origin = raw_echo_origin().await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Tcp, &[origin.address]);
    enable_proxy_protocol(&mut app, ProxyMode::Require);
    app.pools.get_mut("default").unwrap().upstream.send_proxy = SendProxy::V1;
    serve(&proxy, &app).await;
    let line = "PROXY TCP4 192.0.2.7 198.51.100.1 1234 80\r\n";
    assert_eq!(exchange(listen, format!("{line}hi!").as_bytes()).await.unwrap(), format!("{line}hi"));
    // The result is the same when the header arrives byte by byte.
    let mut slow = connect(listen).await;
    for byte in format!("{line}hi!").bytes() {
        send(&mut slow, [byte]).await;
        tokio::task::yield_now().await;
    }
    assert_eq!(read_to_end(&mut slow).await.unwrap(), format!("{line}hi").into_bytes());
    // With a LOCAL header (PROXY version 2) the client is the sender of the header itself.
    let local = exchange(listen, b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0hi!").await.unwrap();
    assert!(local.starts_with("PROXY TCP4 127.0.0.1 127.0.0.1 "), "{local}");
    assert!(local.ends_with(&format!(" {}\r\nhi", listen.port())), "{local}");
    // A missing or malformed header is rejected.
    assert!(exchange(listen, b"hi!").await.is_err());
    assert!(exchange(listen, b"PROXY TCP4 nonsense\r\nhi!").await.is_err());
    assert_eq!(origin.accepted(), 3);
}

#[tokio::test]
async fn a_generation_without_the_proxy_protocol_knows_that_headers_still_arrive() {
    for mode in [ProxyMode::Accept, ProxyMode::Require] {
        let (origin, proxy) = (raw_echo_origin().await, proxy());
        let (mut app, listen) = app(Protocol::Tcp, &[origin.address]);
        let plain = App { generation: 2, ..app.clone() };
        enable_proxy_protocol(&mut app, mode);
        serve(&proxy, &app).await;
        proxy.prepare(plain).await.unwrap();
        assert_eq!(proxy.port_with_proxy_headers("web", 2), None);
        let send_headers = async {
            while proxy.port_with_proxy_headers("web", 2).is_none() {
                exchange(listen, b"PROXY TCP4 192.0.2.7 198.51.100.1 1234 80\r\nhi!").await.unwrap();
            }
        };
        tokio::time::timeout(TIMEOUT, send_headers).await.unwrap();
    }
}

#[tokio::test]
async fn accept_mode_serves_connections_with_and_without_a_proxy_header() {
    let origin = raw_echo_origin().await;
    let proxy = proxy_with(|config| config.proxy_header_timeout = TIMEOUT * 3);
    let (mut app, listen) = app(Protocol::Tcp, &[origin.address]);
    enable_proxy_protocol(&mut app, ProxyMode::Accept);
    app.pools.get_mut("default").unwrap().upstream.send_proxy = SendProxy::V1;
    serve(&proxy, &app).await;
    let line = "PROXY TCP4 192.0.2.7 198.51.100.1 1234 80\r\n";
    assert_eq!(exchange(listen, format!("{line}hi!").as_bytes()).await.unwrap(), format!("{line}hi"));
    for sent in ["hi!", "P!", "PROX!", "POST / HTTP/1.1!", "\r\n\r\nx!"] {
        let received = exchange(listen, sent.as_bytes()).await.unwrap();
        let (from, forwarded) = received.split_once("\r\n").unwrap();
        assert!(from.starts_with("PROXY TCP4 127.0.0.1 127.0.0.1 "), "{received}");
        assert_eq!(format!("{forwarded}!"), sent);
    }
    // One client sends byte by byte, and another waits for the server to send first.
    let mut slow = connect(listen).await;
    for byte in "POST!".bytes() {
        send(&mut slow, [byte]).await;
        tokio::task::yield_now().await;
    }
    assert!(read_to_end(&mut slow).await.unwrap().ends_with(b"\r\nPOST"));
    let greeter = Origin::greeter("220 ready").await;
    let proxy = proxy_with(|config| config.proxy_header_timeout = Duration::from_millis(300));
    let (mut app, listen) = crate::support::app(Protocol::Tcp, &[greeter.address]);
    enable_proxy_protocol(&mut app, ProxyMode::Accept);

    serve(&proxy, &app).await;
    assert_eq!(read_to_end(&mut connect(listen).await).await.unwrap(), b"220 ready");
}

#[tokio::test]
async fn a_late_optional_proxy_header_is_not_read_as_a_request() {
    let (origin, timeout) = (Origin::http("ok").await, Duration::from_millis(50));
    let proxy = proxy_with(|config| config.proxy_header_timeout = timeout);
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    enable_proxy_protocol(&mut app, ProxyMode::Accept);
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    // A silent connection may be accepted only after a second.
    tokio::time::sleep(Duration::from_secs(2)).await;
    send(&mut client, "PROXY UNKNOWN\r\n").await;
    assert_eq!(get(&mut client, "/").await.0, 200);
}

#[tokio::test]
async fn a_proxy_header_from_an_untrusted_peer_closes_the_connection() {
    let (origin, proxy) = (raw_echo_origin().await, proxy());
    for protocol in [Protocol::Tcp, Protocol::Http] {
        for mode in [ProxyMode::Accept, ProxyMode::Require] {
            let (mut app, listen) = app(protocol, &[origin.address]);
            enable_proxy_protocol(&mut app, mode);
            app.app = format!("{protocol:?}{mode:?}").into();
            app.ports[0].listen.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap()];
            serve(&proxy, &app).await;
            let sent = b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\nGET /! HTTP/1.0\r\nHost: a\r\n\r\n";
            assert_eq!(exchange(listen, sent).await.unwrap_or_default(), "", "{protocol:?} {mode:?}");
            if (protocol, mode) == (Protocol::Tcp, ProxyMode::Accept) {
                assert_eq!(exchange(listen, b"PROX!").await.unwrap(), "PROX");
            }
        }
    }
}

#[tokio::test]
async fn a_proxy_header_after_the_server_has_spoken_closes_the_connection() {
    let origin = Origin::echo().await;
    let proxy = proxy_with(|config| config.proxy_header_timeout = Duration::from_millis(50));
    let (mut app, listen) = app(Protocol::Tcp, &[origin.address]);
    enable_proxy_protocol(&mut app, ProxyMode::Accept);
    // The target echoes this header, which tells the client that the session has begun.
    app.pools.get_mut("default").unwrap().upstream.send_proxy = SendProxy::V1;
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    while client.read_u8().await.unwrap() != b'\n' {}
    send(&mut client, "PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n").await;
    assert_eq!(read_to_end(&mut client).await.unwrap_or_default(), b"");
}

#[tokio::test]
async fn a_proxy_that_sends_no_header_in_time_is_reset() {
    let origin = raw_echo_origin().await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Tcp, &[origin.address]);
    enable_proxy_protocol(&mut app, ProxyMode::Accept);
    serve(&proxy, &app).await;
    let mut slow = connect(listen).await;
    send(&mut slow, "PROXY TCP4 192").await;
    assert_reset(&mut slow).await;
    assert_eq!((origin.accepted(), proxy.connections()), (0, 0));
}

#[tokio::test]
async fn limits_and_access_lists_apply_to_the_client_and_not_to_the_load_balancer() {
    let origin = Origin::echo().await;
    let proxy = proxy_with(|config| config.max_connections_per_source = 2);
    let (mut app, listen) = app(Protocol::Tcp, &[origin.address]);
    enable_proxy_protocol(&mut app, ProxyMode::Require);
    app.access.spec.deny = vec!["192.0.2.0/25".parse().unwrap()];
    serve(&proxy, &app).await;
    let from = |client: &str| format!("PROXY TCP4 {client} 198.51.100.1 1234 80\r\nx");
    let open = |client: &'static str| async move {
        let mut stream = connect(listen).await;
        send(&mut stream, from(client)).await;
        let mut byte = [0];
        let got = tokio::time::timeout(TIMEOUT, stream.read_exact(&mut byte)).await.unwrap();
        got.ok().map(|_| stream)
    };
    let _one = open("192.0.2.200").await.unwrap();
    let _two = open("192.0.2.200").await.unwrap();
    assert!(open("192.0.2.200").await.is_none());
    assert!(open("192.0.2.1").await.is_none());
    let _others: Vec<_> =
        [open("192.0.2.201").await, open("198.51.100.9").await].map(|stream| stream.unwrap()).into();
}

#[tokio::test]
async fn only_allowed_clients_are_admitted_and_access_lists_update_in_place() {
    let origin = Origin::echo().await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Tcp, &[origin.address]);
    for (allow, deny, is_admitted) in [
        ("127.0.0.0/8", None, true),
        ("127.0.0.0/8", Some("127.0.0.1/32"), false),
        ("10.0.0.0/8", None, false),
        ("0.0.0.0/0", Some("10.0.0.0/8"), true),
    ] {
        app.access = AccessSettings {
            spec: Access {
                allow: vec![allow.parse().unwrap()],
                deny: deny.into_iter().map(|deny| deny.parse().unwrap()).collect(),
                ..Access::default()
            },
            ..AccessSettings::default()
        };
        serve(&proxy, &app).await;
        app.generation += 1;
        if is_admitted {
            let mut stream = connect(listen).await;
            assert_eq!(round_trip(&mut stream, "hello").await, "hello", "{allow} {deny:?}");
        } else {
            assert_reset_at(listen).await;
        }
    }
}

#[tokio::test]
async fn the_per_source_connection_limit_spans_all_generations_of_an_app() {
    let origin = Origin::echo().await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Tcp, &[origin.address]);
    app.limits.max_connections_per_ip = 2;
    serve(&proxy, &app).await;
    let mut first = connect(listen).await;
    assert_eq!(round_trip(&mut first, "x").await, "x");
    app.generation += 1;
    serve(&proxy, &app).await;
    let mut second = connect(listen).await;
    assert_eq!(round_trip(&mut second, "x").await, "x");
    assert_reset_at(listen).await;
    drop(first);
    eventually("the connection permit is released", || proxy.connections() == 1).await;
    let mut third = connect(listen).await;
    assert_eq!(round_trip(&mut third, "x").await, "x");
}

#[tokio::test]
async fn proxy_protocol_without_trusted_proxies_is_rejected() {
    let (mut app, listen) = app(Protocol::Tcp, &["127.0.0.1:1".parse().unwrap()]);
    app.ports = vec![modified(PortSettings::new(listen, Protocol::Tcp), |it| {
        it.listen.proxy_protocol = ProxyMode::Accept
    })];
    let error = proxy().prepare(app).await.unwrap_err();
    assert!(error.to_string().contains("has no trusted proxies"), "{error}");
}

#[tokio::test]
async fn a_client_that_offers_a_post_quantum_key_exchange_gets_it() {
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let (origin, proxy) = (Origin::echo().await, proxy());
    let (app, listen) = app(Protocol::Tcp, &[origin.address]);
    serve(&proxy, &with_tls(app, ca.tls(&["web"]))).await;
    let (_directory, root) = ca.root_file();
    let client = flotilla_proxy::certificate::client(Some(std::fs::read(root).unwrap())).unwrap();
    let stream = tls(&client.into(), listen, "web.test").await.unwrap();
    let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519MLKEM768);
}

#[tokio::test]
async fn a_proxy_header_names_the_client_unless_request_headers_are_trusted_too() {
    let origin = Origin::mirror().await;
    for (setting, client, chain) in [
        ("", Some("192.0.2.7"), "192.0.2.7"),
        ("forwarding_proxies = ['192.0.2.7']", Some("192.0.2.2"), "192.0.2.1, 192.0.2.2, 192.0.2.7"),
        ("forwarding_proxies = ['192.0.2.0/24']", Some("192.0.2.1"), "192.0.2.1, 192.0.2.2, 192.0.2.7"),
        ("client_ip_header = 'x-forwarded-for'", Some("192.0.2.2"), "192.0.2.1, 192.0.2.2, 192.0.2.7"),
        ("client_ip_header = 'proxy_protocol'", Some("192.0.2.7"), "192.0.2.7"),
    ] {
        let (proxy, listen) = (proxy(), free_addr());
        let spec = format!(
            "[[app]]\nname = 'web'\ntargets = ['{}']\ncheck = 'none'\nrequest_headers.set.x-client = '{{client_ip}}'
            [[app.listen]]\naddress = '{}'\nport = {}\nprotocol = 'http'
            proxy_protocol = 'require'\ntrusted_proxies = ['0.0.0.0/0']\n{setting}",
            origin.address,
            listen.ip(),
            listen.port()
        );
        serve_resolved(&proxy, &spec, 1, &flotilla_proxy::NodeSettings::default()).await;
        let request = "PROXY TCP4 192.0.2.7 198.51.100.1 1234 80\r\nGET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\
            x-forwarded-for: 192.0.2.1, 192.0.2.2\r\nx-forwarded-proto: https\r\n\r\n";
        let response = exchange(listen, request.as_bytes()).await.unwrap();
        let (_, seen) = response.split_once("\r\n\r\n").unwrap();
        let scheme = if chain.contains(',') { "https" } else { "http" };
        assert_eq!(
            ["x-client", "x-forwarded-for", "x-forwarded-proto"].map(|name| header_value(seen, name)),
            [client, Some(chain), Some(scheme)],
            "{setting}"
        );
    }
}

#[tokio::test]
async fn limits_apply_to_the_client_that_a_trusted_sender_names_and_not_to_the_sender() {
    let origin = Origin::mirror().await;
    let (proxy, listen) = (proxy(), free_addr());
    let spec = format!(
        "[[app]]\nname = 'web'\ntargets = ['{}']\ncheck = 'none'
        limits.rate = {{ per_second = 1, per = '1h', ban_for = '1h' }}
        [[app.listen]]\naddress = '{}'\nport = {}\nprotocol = 'http'
        proxy_protocol = 'require'\ntrusted_proxies = ['0.0.0.0/0']\nclient_ip_header = 'proxy_protocol'",
        origin.address,
        listen.ip(),
        listen.port()
    );
    serve_resolved(&proxy, &spec, 1, &flotilla_proxy::NodeSettings::default()).await;
    let client = "TCP4 192.0.2.7 198.51.100.1 1234 80";
    for (source, expected) in [("UNKNOWN", 200), ("UNKNOWN", 200), (client, 200), (client, 429)] {
        let request = format!("PROXY {source}\r\nGET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
        assert_eq!(status(&exchange(listen, request.as_bytes()).await.unwrap()), expected, "{source}");
    }
}

#[tokio::test]
async fn a_denied_client_gets_an_acme_challenge_and_nothing_else() {
    let (ca, origin, proxy, secure) = (TestCa::new(), Origin::http("page").await, proxy(), free_addr());
    ca.issue("web", &["web.test"]);
    let certificate = ca.issue("challenge", &["web.test"]);
    let (mut app, plain) = app(Protocol::Http, &[origin.address]);
    app.ports.push(PortSettings { tls: Some(ca.tls(&["web"])), ..PortSettings::new(secure, Protocol::Http) });
    app.access.spec.allow = vec!["10.0.0.0/8".parse().unwrap()];
    serve(&proxy, &app).await;
    let challenges = flotilla_proxy::AcmeChallenges {
        http: [("token".to_owned(), "proof".to_owned())].into(),
        tls: [("web.test".to_owned(), (certificate.clone(), ca.identity("challenge").1))].into(),
    };
    proxy.set_acme_challenges(challenges).unwrap();
    for path in ["/.well-known/acme-challenge/token", "/.well-known/acme-challenge/other", "/"] {
        let mut client = connect(plain).await;
        send(&mut client, format!("GET {path} HTTP/1.1\r\nhost: web.test\r\n\r\n")).await;
        let body = read_to_end(&mut client).await.map(|response| response.ends_with(b"\r\n\r\nproof"));
        assert_eq!(body.ok(), path.ends_with("token").then_some(true), "{path}");
    }
    for (protocol, expected) in [("acme-tls/1", Some(certificate)), ("http/1.1", None)] {
        let stream = tls(&ca.client().alpn(&[protocol]).connector(), secure, "web.test").await;
        assert_eq!(stream.ok().map(|stream| crate::tls_support::certificate(&stream).clone()), expected);
    }
    assert_eq!(origin.accepted(), 0);
}
