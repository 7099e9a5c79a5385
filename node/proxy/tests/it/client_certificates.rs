//! Tests client certificates on a port that several apps share, and clients that send no server name (SNI).

use std::{
    net::{Ipv6Addr, SocketAddr},
    path::PathBuf,
    time::{Duration, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_proxy::{
    App, GroupConfig,
    certificate::select::Request,
    model::{CertificateSource, EditConfig, Protocol, RouteSettings, TlsSettings},
};
use flotilla_spec::{ClientAuth, TlsVersion};
use flotilla_test_tls::Params;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{h3, support::*, tls_support::*};

/// Two test CAs: one issues the server certificates, and the other the client certificates of the users `ann` and
/// `bob`.
struct Pki {
    servers: TestCa,
    staff: TestCa,
    staff_ca: (tempfile::TempDir, PathBuf),
}

impl Pki {
    fn new() -> Pki {
        let (servers, staff) = (TestCa::new(), TestCa::new());
        for name in ["admin", "open", "optional", "web"] {
            servers.issue(name, &[&format!("{name}.test")]);
        }
        for name in ["ann", "bob"] {
            staff.issue(name, &[&format!("{name}.staff")]);
        }
        Pki { staff_ca: staff.root_file(), servers, staff }
    }

    fn requires_staff(&self, name: &str) -> TlsSettings {
        TlsSettings { client_ca: Some(self.staff_ca.1.clone()), ..self.servers.tls(&[name]) }
    }

    fn client(&self, name: &str) -> TlsConnector {
        self.servers.client().with_client_cert(&self.staff, name).connector()
    }

    fn anonymous(&self) -> TlsConnector {
        self.servers.client().connector()
    }
}

/// A test origin that returns each request head as the response body, and echoes all data after a protocol upgrade.
pub(crate) async fn head_echo_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                if header_value(&head, "upgrade").is_some() {
                    send(&mut stream, "HTTP/1.1 101 Go\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
                        .await;
                    let (mut from, mut to) = stream.split();
                    let _closed = tokio::io::copy(&mut from, &mut to).await;
                    return;
                }
                send(&mut stream, format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{head}", head.len()))
                    .await;
            }
        })
    })
    .await
}

/// Builds the configuration of a test app called `name` that serves the host `name.test`. The app forwards the client
/// certificate's SANs in the `x-san` header.
fn site(name: &str, listen: SocketAddr, origin: &Origin, tls: TlsSettings) -> App {
    let (mut app, _) = app(Protocol::Http, &[origin.address]);
    app.app = name.into();
    let port = &mut app.ports[0];
    (port.listen.address, port.listen.port, port.listen.hosts, port.tls) =
        (listen.ip(), listen.port(), vec![format!("{name}.test")], Some(tls));
    let set = vec![("x-san".to_owned(), "{client_cert_san}".to_owned())];
    let request_headers = EditConfig { set, ..EditConfig::default() };
    app.routes = vec![RouteSettings { request_headers, ..RouteSettings::hosts("all", [""; 0], "default") }];
    app
}

/// Sends a request over the TLS connection and returns the response status and body; `None` if the connection fails.
async fn request(stream: &mut TlsStream<TcpStream>, host: &str, headers: &str) -> Option<(u16, String)> {
    stream.write_all(format!("GET / HTTP/1.1\r\nhost: {host}\r\n{headers}\r\n").as_bytes()).await.ok()?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(timeout(TIMEOUT, stream.read_u8()).await.expect("a response in time").ok()?);
    }
    let head = String::from_utf8(head).unwrap();
    let mut body = vec![0; header_value(&head, "content-length").map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).await.unwrap();
    Some((status(&head), String::from_utf8(body).unwrap()))
}

async fn status_of(
    connector: &TlsConnector,
    listen: SocketAddr,
    server_name: &str,
    host: &str,
) -> Option<u16> {
    let mut stream = tls(connector, listen, server_name).await.ok()?;
    Some(request(&mut stream, host, "").await?.0)
}

async fn assert_closed(stream: &mut TlsStream<TcpStream>) {
    assert!(timeout(TIMEOUT, stream.read_u8()).await.expect("the connection is closed").is_err());
}

#[tokio::test]
async fn a_removed_port_rejects_clients_once_the_app_requires_certificates_that_it_does_not_verify() {
    let (pki, origin) = (Pki::new(), head_echo_origin().await);
    let proxy = proxy_with(|config| config.close_horizon = Some(Duration::from_secs(3600)));
    let [unverified, verified, last] = [free_addr(), free_addr(), free_addr()];
    let generations = [
        (unverified, pki.servers.tls(&["admin"])),
        (verified, pki.requires_staff("admin")),
        (last, pki.requires_staff("admin")),
    ];
    for (generation, (listen, tls)) in (1..).zip(generations) {
        serve(&proxy, &App { generation, ..site("admin", listen, &origin, tls) }).await;
        let status = status_of(&pki.anonymous(), unverified, "admin.test", "admin.test").await;
        assert_eq!(status == Some(200), generation == 1, "{status:?}");
    }
    assert_eq!(status_of(&pki.client("ann"), verified, "admin.test", "admin.test").await, Some(200));
}

#[tokio::test]
async fn the_address_rules_of_an_app_with_a_path_prefix_do_not_close_the_other_prefixes() {
    let (pki, origin, proxy, listen) = (Pki::new(), head_echo_origin().await, proxy(), free_addr());
    // The first prefix in alphabetical order does the TLS handshake.
    for (name, allow) in [("admin", vec!["10.0.0.0/8".parse().unwrap()]), ("blog", Vec::new())] {
        let mut app = site(name, listen, &origin, pki.servers.tls(&["web"]));
        (app.ports[0].listen.hosts, app.access.spec.allow) = (vec![format!("web.test/{name}")], allow);
        serve(&proxy, &app).await;
    }
    for (path, expected) in [("/blog", 200), ("/admin", 403)] {
        let mut stream = tls(&pki.anonymous(), listen, "web.test").await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: web.test\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(status(&response), expected, "{path}");
    }
}

#[tokio::test]
async fn each_app_on_a_port_has_its_own_client_auth_and_no_connection_bypasses_it() {
    let (pki, origin, proxy, listen) = (Pki::new(), head_echo_origin().await, proxy(), free_addr());
    let others = TestCa::new();
    others.issue("eve", &["ann.staff"]);
    let others_ca = others.root_file();
    let optional = modified(pki.requires_staff("optional"), |it| it.spec.client_auth = ClientAuth::Optional);
    let web = TlsSettings { client_ca: Some(others_ca.1.clone()), ..pki.servers.tls(&["web"]) };
    let admin = modified(pki.requires_staff("admin"), |it| it.spec.min_version = TlsVersion::V13);
    for (name, tls) in
        [("admin", admin), ("open", pki.servers.tls(&["open"])), ("optional", optional), ("web", web)]
    {
        serve(&proxy, &site(name, listen, &origin, tls)).await;
    }
    let (ann, anonymous) = (pki.client("ann"), pki.anonymous());
    let eve = pki.servers.client().with_client_cert(&others, "eve").connector();
    const V12: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS12];
    let old = pki.servers.client().with_versions(V12).with_client_cert(&pki.staff, "ann").connector();
    for (who, connector, server_name, host, expected) in [
        ("ann", &ann, "admin", "admin", Some(200)),
        ("anonymous", &anonymous, "admin", "admin", None),
        ("anonymous", &anonymous, "open", "open", Some(200)),
        ("anonymous", &anonymous, "optional", "optional", Some(200)),
        ("eve", &eve, "optional", "optional", None),
        ("anonymous", &anonymous, "open", "admin", Some(421)),
        ("anonymous", &anonymous, "optional", "admin", Some(421)),
        ("ann", &ann, "open", "optional", Some(421)),
        ("eve", &eve, "web", "admin", Some(421)),
        ("ann", &ann, "optional", "admin", Some(200)),
        ("old", &old, "optional", "optional", Some(200)),
        ("old", &old, "optional", "admin", Some(421)),
    ] {
        let status =
            status_of(connector, listen, &format!("{server_name}.test"), &format!("{host}.test")).await;
        assert_eq!(status, expected, "{who} connects to {server_name} and requests {host}");
    }
}

#[tokio::test]
async fn targets_get_the_verified_identity_and_never_what_the_client_claims() {
    let (pki, origin, proxy, listen) = (Pki::new(), head_echo_origin().await, proxy(), free_addr());
    let certificate = format!(":{}:", STANDARD.encode(pki.staff.issue("ann", &["ann.staff"])));
    let optional = modified(pki.requires_staff("optional"), |it| it.spec.client_auth = ClientAuth::Optional);
    let mut optional = site("optional", listen, &origin, optional);
    let mut service = crate::forward_auth::Service::guard(&mut optional).await;
    serve(&proxy, &optional).await;
    serve(&proxy, &site("open", listen, &origin, pki.servers.tls(&["open"]))).await;
    let forged = "Client-Cert: :forged:\r\nclient_cert: forged\r\nclient-cert-chain: forged\r\nx-san: forged\r\n\
                  connection: client-cert, x-san\r\n";
    for (connector, host, is_verified) in [
        (pki.client("ann"), "optional.test", true),
        (pki.anonymous(), "optional.test", false),
        (pki.client("ann"), "open.test", false),
    ] {
        let mut stream = tls(&connector, listen, "optional.test").await.unwrap();
        let (_, forwarded) = request(&mut stream, host, forged).await.unwrap();
        assert!(!forwarded.contains("forged"), "{forwarded}");
        assert_eq!(
            header_value(&forwarded, "client-cert"),
            is_verified.then_some(certificate.as_str()),
            "{forwarded}"
        );
        assert_eq!(header_value(&forwarded, "x-san"), is_verified.then_some("DNS:ann.staff"), "{forwarded}");
        if host == "optional.test" {
            let subrequest = service.requests.recv().await.unwrap();
            assert!(!subrequest.contains("forged"), "{subrequest}");
            assert_eq!(header_value(&subrequest, "client-cert"), header_value(&forwarded, "client-cert"));
        }
    }
}

#[tokio::test]
async fn a_revocation_ends_the_connections_and_session_tickets_of_only_that_client() {
    let (pki, origin, proxy, listen) = (Pki::new(), head_echo_origin().await, proxy(), free_addr());
    let bob = pki.staff.issue("bob", &["bob.staff"]);
    let crl = pki.staff_ca.0.path().join("crl");
    let first = pki.staff.crl(1, &[]);
    std::fs::write(&crl, &first).unwrap();
    let rules = TlsSettings { client_crl: Some(crl.clone()), ..pki.requires_staff("admin") };
    serve(&proxy, &site("admin", listen, &origin, rules)).await;
    let (ann, bob_client) = (pki.client("ann"), pki.client("bob"));
    let mut tunnels = Vec::new();
    for connector in [&ann, &bob_client] {
        let mut stream = tls(connector, listen, "admin.test").await.unwrap();
        let upgraded =
            request(&mut stream, "admin.test", "connection: upgrade\r\nupgrade: websocket\r\n").await;
        assert_eq!(upgraded.unwrap().0, 101);
        tunnels.push(stream);
    }

    // The newer CRL is appended to the older one.
    std::fs::write(&crl, first + &pki.staff.crl(2, &[bob])).unwrap();
    assert_closed(&mut tunnels[1]).await;
    assert_eq!(status_of(&bob_client, listen, "admin.test", "admin.test").await, None);
    assert_eq!(status_of(&ann, listen, "admin.test", "admin.test").await, Some(200));
    tunnels[0].write_all(b"x").await.unwrap();
    assert_eq!(tunnels[0].read_u8().await.unwrap(), b'x');
}

#[tokio::test]
async fn no_fault_of_a_file_keeps_a_removed_ca_or_a_revoked_client_valid() {
    let (pki, origin, proxy, listen) = (Pki::new(), head_echo_origin().await, proxy(), free_addr());
    let (partners, bob) = (TestCa::new().intermediate("partners"), pki.staff.issue("bob", &["bob.staff"]));
    partners.issue("eve", &["eve.partners"]);
    let ([ca, crl], staff) =
        ([pki.staff_ca.1.clone(), pki.staff_ca.0.path().join("crl")], pki.staff.certificate().pem());
    std::fs::write(&ca, staff.clone() + &partners.certificate().pem()).unwrap();
    std::fs::write(&crl, pki.staff.crl(1, &[])).unwrap();
    let rules = TlsSettings { client_crl: Some(crl.clone()), ..pki.requires_staff("admin") };
    let CertificateSource::Named { directory, .. } = &rules.certificates[0] else { panic!("{rules:?}") };
    serve(&proxy, &site("admin", listen, &origin, rules.clone())).await;
    let clients = [
        pki.client("ann"),
        pki.client("bob"),
        pki.servers.client().with_client_cert(&partners, "eve").connector(),
    ];
    let wait_for = async |expected: [bool; 3]| {
        let deadline = tokio::time::Instant::now() + 3 * TIMEOUT;
        for (client, is_admitted) in clients.iter().zip(expected) {
            while status_of(client, listen, "admin.test", "admin.test").await != is_admitted.then_some(200) {
                assert!(tokio::time::Instant::now() < deadline, "never {expected:?}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    };
    wait_for([true; 3]).await;

    // The server's own certificate stays in use.
    std::fs::write(directory.join("admin.pem"), "damaged").unwrap();
    std::fs::write(&ca, [&staff[..200], "\n", &staff].concat()).unwrap();
    wait_for([true, true, false]).await;
    let revoking = pki.staff.crl(2, &[bob]);
    std::fs::write(&crl, [&revoking, &revoking[..60]].concat()).unwrap();
    wait_for([false; 3]).await;
    std::fs::write(&crl, revoking).unwrap();
    wait_for([true, false, false]).await;
    std::fs::remove_file(&ca).unwrap();
    wait_for([false; 3]).await;
}

#[tokio::test]
async fn each_crl_applies_to_the_ca_that_signed_it_even_in_a_ca_bundle() {
    let (pki, origin, proxy, listen) = (Pki::new(), head_echo_origin().await, proxy(), free_addr());
    // The successor CA has the same subject as `staff`, but a different key.
    let (successor, revoked, valid) =
        (TestCa::new(), pki.staff.intermediate("a"), pki.staff.intermediate("b"));
    let below_revoked = revoked.intermediate("c");
    let cas =
        [(&pki.staff, true), (&successor, true), (&revoked, false), (&below_revoked, false), (&valid, true)];
    let bundle: String = cas.iter().map(|(ca, _)| ca.certificate().pem()).collect();
    std::fs::write(&pki.staff_ca.1, bundle).unwrap();
    let [bob, eve] = [&pki.staff, &successor].map(|ca| ca.issue("gone", &["gone.staff"]));
    let crl = pki.staff_ca.0.path().join("crl");
    let crls = pki.staff.crl(1, &[bob, revoked.certificate().der().clone()]) + &successor.crl(2, &[eve]);
    std::fs::write(&crl, crls).unwrap();
    let rules = TlsSettings { client_crl: Some(crl), ..pki.requires_staff("admin") };
    serve(&proxy, &site("admin", listen, &origin, rules)).await;
    let status = async |ca: &TestCa, name: &str| {
        status_of(
            &pki.servers.client().with_client_cert(ca, name).connector(),
            listen,
            "admin.test",
            "admin.test",
        )
        .await
    };
    for (at, (ca, is_admitted)) in cas.into_iter().enumerate() {
        ca.issue("ann", &["ann.staff"]);
        assert_eq!(status(ca, "ann").await, is_admitted.then_some(200), "CA {at}");
    }
    assert_eq!([status(&pki.staff, "gone").await, status(&successor, "gone").await], [None, None]);
}

#[tokio::test]
async fn a_session_ticket_does_not_outlive_the_client_certificate() {
    let (pki, origin, proxy, listen) = (Pki::new(), head_echo_origin().await, proxy(), free_addr());
    serve(&proxy, &site("admin", listen, &origin, pki.requires_staff("admin"))).await;
    let expires = async {
        let client = loop {
            let not_after =
                rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap() + Duration::from_secs(1);
            pki.staff
                .issue_with("ann", Params::leaf(&["ann.staff"]).with(|params| params.not_after = not_after));
            let client = pki.client("ann");
            if status_of(&client, listen, "admin.test", "admin.test").await == Some(200) {
                break client;
            }
        };
        // Each connection resumes the one before it.
        let mut interval = tokio::time::interval(Duration::from_millis(100));
        while status_of(&client, listen, "admin.test", "admin.test").await.is_some() {
            interval.tick().await;
        }
    };
    timeout(TIMEOUT, expires).await.expect("the client is refused");
}

#[tokio::test]
async fn a_new_client_ca_ends_connections_without_a_certificate_in_every_protocol() {
    let (pki, proxy) = (Pki::new(), proxy());
    let (web, echo) = (head_echo_origin().await, Origin::echo().await);
    for (protocol, origin) in [(Protocol::Http, &web), (Protocol::Tcp, &echo)] {
        let (mut app, listen) = app(protocol, &[origin.address]);
        app.app = format!("{protocol:?}").into();
        let alpn = vec!["h2".to_owned(), "http/1.1".to_owned()];
        app.ports[0].tls = Some(modified(pki.servers.tls(&["web"]), |it| it.spec.alpn = alpn));
        if protocol == Protocol::Http {
            app.ports.push(app.ports[0].http3());
        }
        serve(&proxy, &app).await;
        let mut idle = tls(&pki.anonymous(), listen, "web.test").await.unwrap();
        let mut others = None;
        if protocol == Protocol::Http {
            assert_eq!(request(&mut idle, "web.test", "").await.unwrap().0, 200);
            let stream =
                tls(&pki.servers.client().alpn(&["h2"]).connector(), listen, "web.test").await.unwrap();
            let http3 = h3::Client::new(&pki.servers, listen).await;
            assert_eq!(http3.get("/").await.0, 200);
            others = Some((h2::client::handshake(stream).await.unwrap(), http3));
        }

        app.generation += 1;
        for tls in app.ports.iter_mut().filter_map(|port| port.tls.as_mut()) {
            tls.client_ca = Some(pki.staff_ca.1.clone());
        }
        serve(&proxy, &app).await;
        assert_closed(&mut idle).await;
        if let Some(((_sender, http2), http3)) = others {
            let _reset = timeout(TIMEOUT, http2).await.expect("the HTTP/2 connection is closed");
            http3.closed().await;
        }
    }
}

#[tokio::test]
async fn a_new_client_ca_ends_only_the_requests_of_its_app_on_a_shared_connection() {
    let (pki, proxy, listen) = (Pki::new(), proxy(), free_addr());
    let endless = Origin::new(|mut stream| {
        Box::pin(async move {
            while read_head(&mut stream).await.is_ok() {
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nx").await;
            }
        })
    })
    .await;
    let open = modified(pki.servers.tls(&["open"]), |it| it.spec.alpn = vec!["h2".to_owned()]);
    for name in ["admin", "open"] {
        serve(&proxy, &site(name, listen, &endless, open.clone())).await;
    }
    let stream = tls(&pki.servers.client().alpn(&["h2"]).connector(), listen, "open.test").await.unwrap();
    let (sender, connection) = h2::client::handshake(stream).await.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(connection);
    let get = async |name: &str| {
        let request = http::Request::get(format!("https://{name}.test/")).body(()).unwrap();
        sender.clone().ready().await.unwrap().send_request(request, true).unwrap().0.await.unwrap()
    };
    let (mut ended, mut kept) = (get("admin").await.into_body(), get("open").await.into_body());
    for body in [&mut ended, &mut kept] {
        body.data().await.unwrap().unwrap();
    }
    serve(&proxy, &App { generation: 2, ..site("admin", listen, &endless, pki.requires_staff("admin")) })
        .await;
    timeout(TIMEOUT, ended.data()).await.expect("the request is aborted").unwrap().unwrap_err();
    assert_eq!(get("open").await.status(), 200);
    assert_eq!(get("admin").await.status(), 421);
    assert!(timeout(Duration::ZERO, kept.data()).await.is_err());
}

#[tokio::test]
async fn a_client_without_sni_gets_the_app_of_its_address_or_one_without_client_auth() {
    let (pki, origin, proxy, listen) = (Pki::new(), head_echo_origin().await, proxy(), free_addr());
    let address = listen.ip().to_string();
    let alpn = vec!["http/1.1".to_owned()];
    serve(&proxy, &site("admin", listen, &origin, pki.requires_staff("admin"))).await;
    for name in ["open", "web"] {
        serve(
            &proxy,
            &site(
                name,
                listen,
                &origin,
                modified(pki.servers.tls(&[name]), |it| it.spec.alpn = alpn.clone()),
            ),
        )
        .await;
    }
    let mut config = pki.servers.client().alpn(&["http/1.0"]).config();
    config.enable_sni = false;
    let without_sni = TlsConnector::from(std::sync::Arc::new(config));
    for (host, expected) in [("open.test", 200), ("web.test", 200), ("admin.test", 421)] {
        assert_eq!(status_of(&without_sni, listen, "open.test", host).await, Some(expected), "{host}");
    }

    pki.servers.issue("address", &[&address]);
    let mut by_address = site("address", listen, &origin, pki.servers.tls(&["web", "address"]));
    by_address.ports[0].listen.hosts = vec!["other.test".to_owned(), address.clone()];
    serve(&proxy, &by_address).await;
    assert_eq!(status_of(&pki.anonymous(), listen, &address, &address).await, Some(200));
}

#[tokio::test]
async fn an_ipv6_address_is_a_host_in_any_spelling_and_has_its_own_certificate() {
    let (pki, origin, proxy) = (Pki::new(), head_echo_origin().await, proxy());
    let (listen, other) = (free_addr_at(Ipv6Addr::LOCALHOST.into()), Origin::http("other").await);
    pki.servers.issue("address", &["::1"]);
    serve(&proxy, &site("open", listen, &other, pki.servers.tls(&["open"]))).await;
    let mut by_address = site("v6", listen, &origin, pki.servers.tls(&["web", "address"]));
    by_address.ports[0].listen.hosts = vec!["web.test".to_owned(), "[0::1]".to_owned()];
    serve(&proxy, &by_address).await;
    // The client sends no server name, and verifies the address.
    let mut stream = tls(&pki.anonymous(), listen, "::1").await.unwrap();
    for host in ["[::1]", "[::1]:443", "[0:0:0:0:0:0:0:0001]:443"] {
        let (status, forwarded) = request(&mut stream, host, "").await.unwrap();
        assert_eq!((status, header_value(&forwarded, "host")), (200, Some(host)));
    }
    assert_eq!(request(&mut stream, "open.test", "").await.unwrap().1, "other");
    assert_ne!(request(&mut stream, "[::2]:443", "").await.unwrap().0, 200);
}

fn listener(at: SocketAddr, more: &str) -> String {
    format!("[[app.listen]]\nprotocol = 'http'\naddress = '{}'\nport = {}\n{more}\n", at.ip(), at.port())
}

#[tokio::test]
async fn client_cert_is_passed_on_only_from_a_trusted_proxy_to_an_app_that_asks_for_it() {
    let (pki, origin) = (Pki::new(), head_echo_origin().await);
    let ask = |name: &str| format!("request_headers.set.{name} = '{{header.{name}}}'\n");
    let both = ask("client-cert") + &ask("client-cert-chain");
    let CertificateSource::Named { directory, .. } = pki.servers.named("web") else { unreachable!() };
    let (cert, key, ca) = (directory.join("web.pem"), directory.join("web.key"), &pki.staff_ca.1);
    let verifying = format!(
        "tls = {{ certificate = {{ cert = {cert:?}, key = {key:?} }}, client_ca = {ca:?}, client_auth = 'optional' }}"
    );
    for (trusted, settings, tls, expected) in [
        ("127.0.0.0/8", "", None, [None, None]),
        ("127.0.0.0/8", &ask("client-cert"), None, [Some(":leaf:"), None]),
        ("127.0.0.0/8", &both, None, [Some(":leaf:"), Some(":chain:")]),
        ("10.0.0.0/8", &both, None, [None, None]),
        ("127.0.0.0/8", &both, Some(&verifying), [None, None]),
    ] {
        let (proxy, plain) = (proxy(), free_addr());
        let mut text =
            format!("[[app]]\nname = 'web'\ntargets = ['{}']\ncheck = 'none'\n{settings}", origin.address);
        text += &listener(plain, &format!("trusted_proxies = ['{trusted}']"));
        text.extend(tls.map(|tls| listener(free_addr(), tls)));
        serve_resolved(&proxy, &text, 1, &Default::default()).await;
        let mut stream = connect(plain).await;
        let headers = "Client-Cert: :leaf:\r\nClient-Cert-Chain: :chain:\r\nclient_cert: alias\r\n";
        send(&mut stream, format!("GET / HTTP/1.1\r\nhost: web.test\r\n{headers}\r\n")).await;
        let (head, forwarded) = read_response(&mut stream).await;
        assert!(status(&head) == 200 && !forwarded.contains("alias"), "{head}{forwarded}");
        assert_eq!(
            ["client-cert", "client-cert-chain"].map(|name| header_value(&forwarded, name)),
            expected,
            "{text}"
        );
    }
}

#[tokio::test]
async fn a_forwarded_scheme_does_not_stand_in_for_a_certificate() {
    let (pki, origin) = (Pki::new(), head_echo_origin().await);
    let CertificateSource::Named { directory, .. } = pki.servers.named("web") else { unreachable!() };
    let (cert, key, ca) = (directory.join("web.pem"), directory.join("web.key"), &pki.staff_ca.1);
    for (client_auth, is_public, expected) in
        [("require", false, 308), ("require", true, 200), ("optional", false, 200)]
    {
        let (proxy, plain) = (proxy(), free_addr());
        let text = format!(
            "[[app]]\nname = 'web'\ntargets = ['{}']\ncheck = 'none'\nredirect_https = true\n{}{}",
            origin.address,
            listener(plain, &format!("trusted_proxies = ['127.0.0.0/8']\npublic = {is_public}")),
            listener(
                free_addr(),
                &format!(
                    "tls = {{ certificate = {{ cert = {cert:?}, key = {key:?} }}, client_ca = {ca:?}, client_auth = '{client_auth}' }}"
                )
            ),
        );
        serve_resolved(&proxy, &text, 1, &Default::default()).await;
        let mut stream = connect(plain).await;
        send(&mut stream, "GET / HTTP/1.1\r\nhost: web.test\r\nx-forwarded-proto: https\r\n\r\n").await;
        assert_eq!(status(&read_response(&mut stream).await.0), expected, "{text}");
    }
}

#[tokio::test]
async fn no_tls_setting_of_one_group_rejects_the_clients_of_another() {
    const V12: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS12];
    let (pki, origin) = (Pki::new(), head_echo_origin().await);
    pki.servers.issue("pay", &["a.corp.test", "a.eu.corp.test"]);
    let wildcard = pki.servers.issue("wide", &["*.corp.test"]);
    let plain = pki.servers.tls(&["wide"]);
    let (mut internal, store) = (plain.clone(), Default::default());
    internal
        .certificates
        .insert(0, CertificateSource::ByHost { store, request: Request::Internal, hosts: [].into() });
    let settings = [
        plain.clone(),
        pki.requires_staff("wide"),
        modified(plain.clone(), |it| it.spec.min_version = TlsVersion::V13),
        modified(plain, |it| it.spec.alpn = vec!["h2".to_owned()]),
        internal,
    ];
    for claim in ["*.corp.test", "a.corp.test/a", "b.corp.test"] {
        for (number, settings) in settings.iter().enumerate() {
            let (proxy, listen) = (proxy(), free_addr());
            let mut group = GroupConfig::default();
            group.apps.insert("other".into());
            group.networks.0.push("127.0.0.0/8".parse().unwrap());
            proxy.set_groups([("web".to_owned(), group)].into());
            let mut pay = site("pay", listen, &origin, pki.servers.tls(&["pay"]));
            pay.ports[0].listen.hosts = vec!["a.corp.test/pay".to_owned(), "a.eu.corp.test/pay".to_owned()];
            let mut other = site("other", listen, &origin, settings.clone());
            other.ports[0].listen.hosts = vec![claim.to_owned()];
            serve(&proxy, &pay).await;
            serve(&proxy, &other).await;
            for (host, has_sni) in [("a.corp.test", true), ("a.eu.corp.test", true), ("a.corp.test", false)] {
                let case = format!("{claim} with settings {number}, {host}, SNI: {has_sni}");
                let mut config = pki.servers.client().with_versions(V12).alpn(&["http/1.1"]).config();
                config.enable_sni = has_sni;
                let connector = TlsConnector::from(std::sync::Arc::new(config));
                let mut stream = tls(&connector, listen, host).await.expect(&case);
                if (claim, number, host) == ("*.corp.test", 0, "a.corp.test") {
                    assert_eq!(certificate(&stream), &wildcard, "{case}");
                }
                assert!(number == 0 || !has_sni || certificate(&stream) != &wildcard, "{case}");
                let request = format!("GET /pay HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
                stream.write_all(request.as_bytes()).await.unwrap();
                let mut response = String::new();
                stream.read_to_string(&mut response).await.unwrap();
                assert_eq!(status(&response), 200, "{case}");
            }
        }
    }
}

#[tokio::test]
async fn a_path_prefix_of_another_group_changes_nothing_for_the_clients_of_a_host() {
    let (pki, origin, partners) = (Pki::new(), head_echo_origin().await, TestCa::new());
    let (host, partners_ca) = ("a.corp.test", partners.root_file());
    partners.issue("eve", &["eve.partners"]);
    partners.issue("private", &[host]);
    pki.servers.issue("valid", &[host]);
    pki.servers.issue_with(
        "expired",
        Params::leaf(&[host]).with(|it| it.not_after = rcgen::date_time_ymd(2020, 1, 1)),
    );
    let (mut internal, store) = (partners.tls(&["private"]), Default::default());
    internal
        .certificates
        .insert(0, CertificateSource::ByHost { store, request: Request::Internal, hosts: [].into() });
    let [open, expired, elsewhere] = ["valid", "expired", "web"].map(|name| pki.servers.tls(&[name]));
    let for_partners = TlsSettings { client_ca: Some(partners_ca.1.clone()), ..open.clone() };
    let neighbours = [open.clone(), expired, elsewhere, internal, for_partners];
    for claim in [None, Some("*.corp.test"), Some("a.corp.test/pay")] {
        for own in [open.clone(), pki.requires_staff("valid")] {
            let (proxy, listen, is_open) = (proxy(), free_addr(), own.client_ca.is_none());
            let mut group = GroupConfig::default();
            group.apps.insert("pay".into());
            group.networks.0.push("127.0.0.0/8".parse().unwrap());
            proxy.set_groups([("pay".to_owned(), group)].into());
            let mut pay = site("pay", listen, &origin, own);
            pay.ports[0].listen.hosts = Vec::from_iter(claim.map(str::to_owned));
            serve(&proxy, &pay).await;
            for (generation, settings) in (1..).zip(&neighbours) {
                let mut api = App { generation, ..site("api", listen, &origin, settings.clone()) };
                api.ports[0].listen.hosts = vec![format!("{host}/api")];
                serve(&proxy, &api).await;
                let partner = pki.servers.client().with_client_cert(&partners, "eve").connector();
                for (name, client) in [("ann", pki.client("ann")), ("eve", partner), ("", pki.anonymous())] {
                    let case = format!("{claim:?}, open: {is_open}, neighbour {generation}, client `{name}`");
                    let (mut stream, mut response) =
                        (tls(&client, listen, host).await.expect(&case), String::new());
                    let request = format!("GET /pay HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
                    stream.write_all(request.as_bytes()).await.expect(&case);
                    let _closed = stream.read_to_string(&mut response).await;
                    assert_eq!(status(&response), if is_open || name == "ann" { 200 } else { 421 }, "{case}");
                    assert_eq!(response.contains("ann.staff"), !is_open && name == "ann", "{case}");
                    assert!(!response.contains("eve.partners"), "{case}");
                }
            }
        }
    }
}
