//! Tests client bans: which clients are rejected, and what happens to their open connections.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::{
    App, BanKey, Proxy,
    model::{LogSettings, LogTo, Protocol},
};
use flotilla_spec::ProxyMode;
use tokio::{
    net::{TcpStream, UdpSocket},
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::{h3, support::*, tls_support::tls};

fn key(app: Option<&str>, network: &str) -> BanKey {
    BanKey { app: app.map(Arc::from), network: network.parse().unwrap() }
}

fn ban(proxy: &Proxy, app: Option<&str>, network: &str) {
    proxy.bans().update([(key(app, network), Some(Instant::now() + HOUR))]);
}

pub(crate) async fn echoes(stream: &mut TcpStream) {
    send(stream, "ping").await;
    assert_eq!(receive(stream, 4).await, b"ping");
}

/// Starts a test origin server that accepts a WebSocket upgrade at `/socket`, never responds at `/slow`, and responds
/// with 200 otherwise.
pub(crate) async fn web_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                if head.starts_with("GET /socket") {
                    send(&mut stream, "HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
                        .await;
                }
                if head.starts_with("GET /s") {
                    return hold(stream).await;
                }
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await;
            }
        })
    })
    .await
}

pub(crate) async fn websocket(listen: SocketAddr) -> TcpStream {
    let mut stream = connect(listen).await;
    send(&mut stream, "GET /socket HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
        .await;
    assert_eq!(status(&read_head(&mut stream).await.unwrap()), 101);
    stream
}

/// Starts a UDP target that echoes datagrams.
pub(crate) async fn udp_echo(tasks: &mut JoinSet<()>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tasks.spawn(async move {
        let mut datagram = [0; 64];
        while let Ok((length, from)) = socket.recv_from(&mut datagram).await {
            socket.send_to(&datagram[..length], from).await.unwrap();
        }
    });
    address
}

pub(crate) async fn receive_datagram(socket: &UdpSocket) -> String {
    let mut datagram = [0; 64];
    let length = timeout(TIMEOUT, socket.recv(&mut datagram)).await.unwrap().unwrap();
    String::from_utf8(datagram[..length].to_vec()).unwrap()
}

fn behind_proxy(mut app: App, proxy_protocol: ProxyMode) -> App {
    app.ports[0].listen.trusted_proxies = vec!["127.0.0.1/32".parse().unwrap()];
    app.ports[0].listen.proxy_protocol = proxy_protocol;
    app
}

#[tokio::test]
async fn a_ban_ends_open_sessions_rejects_new_ones_and_expires() {
    let origin = Origin::echo().await;
    let (proxy, listen) = serve_targets(Protocol::Tcp, &[origin.address]).await;
    let mut open = connect(listen).await;
    let others = (0..100_000).map(|host| Ipv4Addr::from_bits(10 << 24 | host << 1));
    let expires = Some(Instant::now() + HOUR);
    proxy.bans().update(others.map(|ip| (BanKey { app: None, network: IpAddr::V4(ip).into() }, expires)));
    ban(&proxy, Some("other"), "127.0.0.0/8");
    echoes(&mut open).await;
    echoes(&mut connect(listen).await).await;

    ban(&proxy, Some("web"), "127.0.0.0/8");
    assert_reset_at(listen).await;
    assert_reset(&mut open).await;

    proxy
        .bans()
        .update([(key(Some("web"), "127.0.0.0/8"), Some(Instant::now() + Duration::from_millis(200)))]);
    let accepted = origin.accepted();
    let mut attempts = Vec::new();
    eventually("the ban expires", || {
        attempts.push(std::net::TcpStream::connect(listen));
        origin.accepted() > accepted
    })
    .await;
    assert_eq!(proxy.generation_stats("web", 1).unwrap().rejected, 0, "a rollout must not count bans");
}

#[tokio::test]
async fn a_ban_ends_requests_websockets_and_idle_connections_and_is_logged() {
    let (origin, directory, proxy) = (web_origin().await, tempfile::tempdir().unwrap(), proxy());
    let path = directory.path().join("web.log");
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.log = Some(Arc::new(LogSettings { to: LogTo::File(path.clone()), ..LogSettings::default() }));
    serve(&proxy, &app).await;
    // With this many connections, one is parked after its first response.
    let mut silent = Vec::new();
    for _ in 0..520 {
        silent.push(connect(listen).await);
    }
    eventually("all are accepted", || proxy.connections() == 520).await;
    let (mut parked, mut idle, mut slow) =
        (connect(listen).await, connect(listen).await, connect(listen).await);
    assert_eq!(get(&mut parked, "/").await.0, 200);
    assert_eq!([get(&mut idle, "/").await.0, get(&mut idle, "/").await.0], [200, 200]);
    send(&mut slow, "GET /slow HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let mut socket = websocket(listen).await;
    eventually("the request is in flight", || proxy.status()[0].pins == 2).await;

    ban(&proxy, None, "127.0.0.1/32");
    for stream in [&mut parked, &mut idle, &mut slow, &mut socket, &mut silent[0]] {
        assert_reset(stream).await;
    }
    let logged = || fs::read_to_string(&path).unwrap_or_default().matches("\"banned\"").count();
    eventually("the request and the WebSocket are logged", || logged() == 2).await;
}

#[tokio::test]
async fn a_ban_closes_http2_and_http3_connections() {
    let origin = web_origin().await;
    let (proxy, listen, ca) = h3::start_http3_proxy(&origin).await;
    let stream = tls(&ca.client().alpn(&["h2"]).connector(), listen, "web.test").await.unwrap();
    let (_sender, http2) = h2::client::handshake(stream).await.unwrap();
    let http3 = h3::Client::new(&ca, listen).await;

    assert!(proxy.bans().ban_client(LOCALHOST, &"web".into(), HOUR));
    assert!(h3::connect_quic(ca.client(), listen, "web.test").await.is_err());
    assert_reset_at(listen).await;
    let _closed = timeout(TIMEOUT / 2, http2).await.expect("the HTTP/2 connection closes");
    timeout(TIMEOUT / 2, http3.quic.closed()).await.expect("the HTTP/3 connection closes");
}

#[tokio::test]
async fn the_address_in_a_proxy_header_is_banned_and_the_balancer_is_not() {
    let (origin, proxy) = (Origin::echo().await, proxy());
    let (app, listen) = app(Protocol::Tcp, &[origin.address]);
    serve(&proxy, &behind_proxy(app, ProxyMode::Require)).await;
    let from = async |client: &str| {
        let mut stream = connect(listen).await;
        send(&mut stream, format!("PROXY TCP6 {client} 2001:db8::1 1000 80\r\n")).await;
        stream
    };
    let (mut banned, mut other) = (from("2001:db8:1::7").await, from("2001:db8:2::7").await);
    echoes(&mut banned).await;
    ban(&proxy, None, "127.0.0.0/8");
    ban(&proxy, None, "2001:db8:1::/48");
    assert_reset(&mut banned).await;
    assert_reset(&mut from("2001:db8:1::8").await).await;
    echoes(&mut other).await;
    echoes(&mut from("2001:db8:2::8").await).await;
}

#[tokio::test]
async fn behind_a_trusted_proxy_only_the_requests_of_the_banned_client_fail() {
    let (origin, proxy) = (web_origin().await, proxy());
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &behind_proxy(app, ProxyMode::Off)).await;
    let request = |path: &str, client: &str| {
        format!("GET {path} HTTP/1.1\r\nhost: a\r\nx-forwarded-for: {client}\r\n\r\n")
    };
    let status_for = async |stream: &mut TcpStream, client: &str| {
        send(stream, request("/", client)).await;
        status(&read_response(stream).await.0)
    };
    let (mut pooled, mut slow) = (connect(listen).await, connect(listen).await);
    assert_eq!(status_for(&mut pooled, "192.0.2.1").await, 200);
    send(&mut slow, request("/slow", "192.0.2.1")).await;
    eventually("the request is in flight", || {
        proxy.status()[0].tally.requests == 1 && proxy.status()[0].pins == 1
    })
    .await;
    ban(&proxy, None, "127.0.0.0/8");
    ban(&proxy, None, "192.0.2.1/32");
    assert_reset(&mut slow).await;
    assert_eq!(status_for(&mut pooled, "192.0.2.1").await, 403);
    assert_eq!(status_for(&mut pooled, "192.0.2.2").await, 200);
    assert_eq!(get(&mut pooled, "/").await.0, 200, "the proxy's own request");
}

#[tokio::test]
async fn on_a_shared_port_a_ban_from_one_app_leaves_the_others_reachable() {
    let (origin, proxy) = (web_origin().await, proxy());
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    for name in ["shop", "blog"] {
        let mut app = App { app: name.into(), ..app.clone() };
        app.ports[0].listen.hosts = vec![format!("{name}.test")];
        serve(&proxy, &app).await;
    }
    ban(&proxy, Some("shop"), "127.0.0.1/32");
    let mut client = connect(listen).await;
    for (host, expected) in [("shop.test", 403), ("blog.test", 200), ("shop.test", 403), ("blog.test", 200)] {
        send(&mut client, format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n")).await;
        assert_eq!(status(&read_response(&mut client).await.0), expected, "{host}");
    }
    ban(&proxy, None, "127.0.0.1/32");
    assert_reset(&mut client).await;
    assert_reset_at(listen).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_ban_ends_udp_sessions_and_drops_datagrams() {
    let (mut tasks, proxy) = (JoinSet::new(), proxy_with(|config| config.workers = 1));
    let (app, listen) = app(Protocol::Udp, &[udp_echo(&mut tasks).await]);
    serve(&proxy, &app).await;
    let [banned, other] =
        [UdpSocket::bind("127.0.0.2:0").await.unwrap(), UdpSocket::bind("127.0.0.3:0").await.unwrap()];
    let exchange = async |socket: &UdpSocket, text: &str| {
        socket.send_to(text.as_bytes(), listen).await.unwrap();
        assert_eq!(receive_datagram(socket).await, text);
    };
    exchange(&banned, "first").await;
    exchange(&other, "first").await;
    ban(&proxy, None, "127.0.0.2/32");
    eventually("one session has ended", || proxy.connections() == 1).await;
    banned.send_to(b"dropped", listen).await.unwrap();
    exchange(&other, "second").await;
    proxy.bans().update([(key(None, "127.0.0.2/32"), None)]);
    exchange(&banned, "third").await;
}
