//! Tests upstream targets that are Unix sockets.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_proxy::{
    App, GenerationStats, Resolution,
    model::{
        Protocol::{self, Http, Tcp},
        UpstreamTlsSettings,
    },
};
use flotilla_spec::{Check, CheckKind, Target, UpstreamProtocol, UpstreamTls};
use socket2::{Domain, SockAddr, Socket, Type};
use tempfile::TempDir;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;

use crate::{
    bulk::{assert_same, random_bytes},
    support::*,
    tls_support::TestCa,
};

/// An origin that listens on a Unix socket. The socket file is removed on drop.
struct UnixOrigin {
    accepted: Arc<AtomicUsize>,
    path: PathBuf,
    _tasks: JoinSet<()>,
}

impl UnixOrigin {
    fn new(path: &Path, script: impl Fn(UnixStream) -> Task + Send + Sync + 'static) -> UnixOrigin {
        Self::on(UnixListener::bind(path).unwrap(), path, script)
    }

    fn on(
        listener: UnixListener,
        path: &Path,
        script: impl Fn(UnixStream) -> Task + Send + Sync + 'static,
    ) -> UnixOrigin {
        let accepted = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&accepted);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut sessions = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                count.fetch_add(1, SeqCst);
                sessions.spawn(script(stream));
            }
        });
        UnixOrigin { accepted, path: path.to_owned(), _tasks: tasks }
    }

    /// An origin that echoes what it receives, and closes a connection when the client does.
    fn echo(path: &Path) -> UnixOrigin {
        Self::new(path, |stream| Box::pin(echo(stream)))
    }

    /// An origin that responds to each request with the request itself, followed by `body`.
    fn http(path: &Path, body: Vec<u8>) -> UnixOrigin {
        Self::new(path, move |stream| {
            let body = body.clone();
            Box::pin(async move {
                echo_requests(stream, &body).await;
            })
        })
    }

    /// An origin that, like [`Self::http`], responds to each request with the request itself followed by `body`, but
    /// over TLS.
    fn https(path: &Path, acceptor: TlsAcceptor, body: Vec<u8>) -> UnixOrigin {
        Self::new(path, move |stream| {
            let (acceptor, body) = (acceptor.clone(), body.clone());
            Box::pin(async move {
                // A client that does not trust the certificate aborts the handshake.
                let Ok(stream) = acceptor.accept(stream).await else { return };
                echo_requests(stream, &body).await;
            })
        })
    }

    /// An HTTP/2-only test origin, which uses TLS if it is given an `acceptor`. It returns the request path in the
    /// `x-path` header, streams the request body back, and ends with a trailer.
    fn http2(path: &Path, acceptor: Option<TlsAcceptor>) -> UnixOrigin {
        Self::new(path, move |stream| {
            let acceptor = acceptor.clone();
            Box::pin(async move {
                match acceptor {
                    None => echo_streams(stream).await,
                    Some(acceptor) => echo_streams(acceptor.accept(stream).await.unwrap()).await,
                }
            })
        })
    }

    fn accepted(&self) -> usize {
        self.accepted.load(SeqCst)
    }
}

impl Drop for UnixOrigin {
    fn drop(&mut self) {
        let _ignored = std::fs::remove_file(&self.path);
    }
}

async fn echo(mut stream: UnixStream) {
    let (mut read, mut write) = stream.split();
    if tokio::io::copy(&mut read, &mut write).await.is_ok() {
        let _ignored = write.shutdown().await;
    }
}

async fn echo_requests<S: AsyncRead + AsyncWrite + Unpin>(stream: S, body: &[u8]) {
    let mut stream = BufReader::new(stream);
    while let Some(mut response) = read_request_head(&mut stream).await {
        let length = header_value(&response, "content-length").map_or(0, |value| value.parse().unwrap());
        let mut sent = vec![0; length];
        stream.read_exact(&mut sent).await.unwrap();
        let bytes = response.len() + sent.len() + body.len();
        response.insert_str(0, &format!("HTTP/1.1 200 OK\r\ncontent-length: {bytes}\r\n\r\n"));
        let response = [response.as_bytes(), &sent, body].concat();
        stream.write_all(&response).await.unwrap();
        stream.flush().await.unwrap();
    }
}

async fn echo_streams<S: AsyncRead + AsyncWrite + Unpin>(stream: S) {
    let Ok(mut connection) = h2::server::handshake(stream).await else { return };
    let mut streams = JoinSet::new();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        streams.spawn(async move {
            let response = http::Response::builder().header("x-path", request.uri().path());
            let mut send = respond.send_response(response.body(()).unwrap(), false).unwrap();
            let mut body = request.into_body();
            while let Some(Ok(data)) = body.data().await {
                body.flow_control().release_capacity(data.len()).unwrap();
                send.reserve_capacity(data.len());
                send.send_data(data, false).unwrap();
            }
            let trailers = [("grpc-status".parse().unwrap(), "0".parse().unwrap())];
            let _ignored = send.send_trailers(trailers.into_iter().collect());
        });
    }
}

async fn read_request_head<S: AsyncRead + Unpin>(stream: &mut BufReader<S>) -> Option<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    Some(String::from_utf8(head).unwrap())
}

/// Returns a temporary directory and an unused socket path in it.
fn temp_socket_path() -> (TempDir, PathBuf) {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("app.sock");
    (directory, path)
}

fn unix_socket_app(protocol: Protocol, path: &Path) -> (App, std::net::SocketAddr) {
    let (mut config, listen) = app(protocol, &[]);
    let target = Target::new(target(path), 100);
    config.pools.get_mut("default").unwrap().targets = vec![target];
    (config, listen)
}

fn target(path: &Path) -> String {
    format!("unix:{}", path.display())
}

#[tokio::test]
async fn data_flows_in_both_directions_and_half_close_works() {
    let (_directory, path) = temp_socket_path();
    let origin = UnixOrigin::echo(&path);
    let proxy = proxy();
    let (config, listen) = unix_socket_app(Tcp, &path);
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    // Several writes, because the second one involves a TCP option that Unix sockets do not have.
    for word in ["one", "two", "six"] {
        send(&mut client, word).await;
        assert_eq!(receive(&mut client, 3).await, word.as_bytes());
    }
    send(&mut client, "end").await;
    client.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"end");
    assert_eq!(origin.accepted(), 1);
    let status = &proxy.status()[0].targets[0];
    assert_eq!((&*status.target, &status.resolution), (&*target(&path), &Resolution::Resolved));
    assert_eq!(status.endpoints[0].address.to_string(), target(&path));
    assert_eq!(status.endpoints[0].address.inet(), None);
}

#[tokio::test]
async fn a_session_survives_the_deferred_setup_of_tcp_keepalive() {
    let (_directory, path) = temp_socket_path();
    let _origin = UnixOrigin::echo(&path);
    let (config, listen) = unix_socket_app(Tcp, &path);
    let proxy = proxy();
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    send(&mut client, "x").await;
    receive(&mut client, 1).await;
    let start = tokio::time::Instant::now();
    while start.elapsed() < Duration::from_millis(1500) {
        tokio::time::sleep(Duration::from_millis(50)).await;
        send(&mut client, "y").await;
        assert_eq!(receive(&mut client, 1).await, b"y");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_data_arrives_intact_in_both_directions_at_once() {
    let (up, down) = (random_bytes(24 << 20, 11), random_bytes((24 << 20) + 13, 12));
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let (_directory, path) = temp_socket_path();
    let sent = down.clone();
    let _origin = UnixOrigin::new(&path, move |stream| {
        let (sender, sent) = (sender.clone(), sent.clone());
        Box::pin(async move {
            let (mut read, mut write) = stream.into_split();
            let mut received = Vec::new();
            let writing = async {
                write.write_all(&sent).await.unwrap();
                write.shutdown().await.unwrap();
            };
            let ((), n) = tokio::join!(writing, read.read_to_end(&mut received));
            n.unwrap();
            sender.send(received).await.unwrap();
        })
    });
    let proxy = proxy();
    let (config, listen) = unix_socket_app(Tcp, &path);
    serve(&proxy, &config).await;
    let (mut read, mut write) = connect(listen).await.into_split();
    let mut received = Vec::new();
    let writing = async {
        write.write_all(&up).await.unwrap();
        write.shutdown().await.unwrap();
    };
    let ((), n) = tokio::join!(writing, timeout(TIMEOUT * 3, read.read_to_end(&mut received)));
    n.expect("timed out waiting for the close").unwrap();
    assert_same(&received, &down, "down");
    assert_same(&receiver.recv().await.unwrap(), &up, "up");
}

#[tokio::test]
async fn an_aborted_unix_socket_connection_resets_the_client() {
    let (_directory, path) = temp_socket_path();
    let _origin = UnixOrigin::new(&path, |mut stream| {
        // The connection closes with unread data, as when a process is killed.
        Box::pin(async move {
            let _first = stream.read_u8().await.unwrap();
        })
    });
    let proxy = proxy();
    let (config, listen) = unix_socket_app(Tcp, &path);
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    send(&mut client, "go").await;
    assert_reset(&mut client).await;
    eventually("the reset is counted for the generation", || proxy.status()[0].tally.resets == 1).await;
}

#[tokio::test]
async fn requests_reuse_a_connection_and_bodies_of_every_size_arrive() {
    let (_directory, path) = temp_socket_path();
    // Large enough to be spliced.
    let body = random_bytes(3 << 20, 13);
    let origin = UnixOrigin::http(&path, body.clone());
    // One worker, so that there is one pool.
    let proxy = proxy_with(|config| config.workers = 1);
    let (config, listen) = unix_socket_app(Http, &path);
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    for upload in [0, 1, 100_000] {
        let sent = random_bytes(upload, 14);
        send(&mut client, format!("POST /a HTTP/1.1\r\nhost: shop.test\r\ncontent-length: {upload}\r\n\r\n"))
            .await;
        send(&mut client, &sent).await;
        let head = read_head(&mut client).await.unwrap();
        assert_eq!(status(&head), 200);
        let length = header_value(&head, "content-length").unwrap().parse().unwrap();
        let response = receive(&mut client, length).await;
        assert!(response.starts_with(b"POST /a HTTP/1.1\r\n"));
        assert_same(&response[length - body.len()..], &body, "down");
        assert_same(&response[length - body.len() - upload..length - body.len()], &sent, "up");
    }
    drop(client);
    let mut client = connect(listen).await;
    send(&mut client, "GET /b HTTP/1.1\r\nhost: shop.test\r\n\r\n").await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 200);
    assert_eq!(origin.accepted(), 1, "four requests from two clients share one connection");
}

#[tokio::test]
async fn the_certificate_of_a_unix_socket_target_is_verified() {
    let (authority, untrusted) = (TestCa::new(), TestCa::new());
    authority.issue("web", &["web.test"]);
    let ((_root, ca), (_other_root, other_ca)) = (authority.root_file(), untrusted.root_file());
    let body = random_bytes(1 << 20, 15);
    let (_directory, path) = temp_socket_path();
    let origin = UnixOrigin::https(&path, authority.acceptor("web"), body.clone());
    let good = UpstreamTlsSettings {
        spec: UpstreamTls { server_name: Some("web.test".to_owned()), ..UpstreamTls::default() },
        ca,
        ..UpstreamTlsSettings::default()
    };
    const UNVERIFIED: &str = "wrong name and CA, with verification disabled";
    for (what, protocol, tls, want) in [
        ("negotiated by ALPN", UpstreamProtocol::Auto, good.clone(), 200),
        ("HTTP/1.1", UpstreamProtocol::Http1, good.clone(), 200),
        (
            "wrong name",
            UpstreamProtocol::Auto,
            modified(good.clone(), |it| it.spec.server_name = Some("b.test".to_owned())),
            502,
        ),
        (
            "wrong CA",
            UpstreamProtocol::Auto,
            UpstreamTlsSettings { ca: other_ca.clone(), ..good.clone() },
            502,
        ),
        (
            UNVERIFIED,
            UpstreamProtocol::Auto,
            UpstreamTlsSettings {
                spec: UpstreamTls { server_name: Some("b.test".to_owned()), ..UpstreamTls::default() },
                ca: other_ca,
                ..UpstreamTlsSettings::default()
            },
            200,
        ),
        (
            "no server name",
            UpstreamProtocol::Auto,
            modified(good.clone(), |it| it.spec.server_name = None),
            502,
        ),
    ] {
        let proxy = proxy_with(|config| config.workers = 1);
        let (mut config, listen) = unix_socket_app(Http, &path);
        let pool = config.pools.get_mut("default").unwrap();
        (pool.upstream.protocol, pool.tls) = (protocol, Some(tls));
        pool.tls.as_mut().unwrap().spec.insecure_accept_any_certificate = what == UNVERIFIED;
        serve(&proxy, &config).await;
        let before = origin.accepted();
        let mut client = connect(listen).await;
        for _again in 0..3 {
            send(&mut client, "GET /a HTTP/1.1\r\nhost: shop.test\r\n\r\n").await;
            let head = read_head(&mut client).await.unwrap();
            assert_eq!(status(&head), want, "{what}");
            let length = header_value(&head, "content-length").unwrap().parse().unwrap();
            let response = receive(&mut client, length).await;
            if want == 200 {
                assert!(response.starts_with(b"GET /a HTTP/1.1\r\n"), "{what}");
                assert_same(&response[length - body.len()..], &body, what);
            }
        }
        if want == 200 {
            assert_eq!(origin.accepted(), before + 1, "{what}: one connection for all three");
        }
    }
}

#[tokio::test]
async fn requests_share_one_http2_connection_to_a_unix_socket() {
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    let (_root, ca) = authority.root_file();
    let tls = UpstreamTlsSettings {
        spec: UpstreamTls { server_name: Some("web.test".to_owned()), ..UpstreamTls::default() },
        ca,
        ..UpstreamTlsSettings::default()
    };
    let http2 = || authority.acceptor_with("web", &["h2"]);
    for (what, protocol, acceptor) in [
        ("cleartext", UpstreamProtocol::Http2, None),
        ("over TLS", UpstreamProtocol::Http2, Some(http2())),
        ("negotiated by ALPN", UpstreamProtocol::Auto, Some(http2())),
    ] {
        let (_directory, path) = temp_socket_path();
        let is_secure = acceptor.is_some();
        let origin = UnixOrigin::http2(&path, acceptor);
        let proxy = proxy_with(|config| config.workers = 1);
        let (mut config, listen) = unix_socket_app(Http, &path);
        let pool = config.pools.get_mut("default").unwrap();
        (pool.upstream.protocol, pool.tls) = (protocol, is_secure.then(|| tls.clone()));
        serve(&proxy, &config).await;
        // The first request opens the connection that the others share.
        let check_request = async |number: u64, bytes: usize| {
            let (sent, mut client) = (random_bytes(bytes, number), connect(listen).await);
            let head_sent = format!("POST /{number} HTTP/1.1\r\nhost: a\r\ncontent-length: {bytes}\r\n\r\n");
            send(&mut client, head_sent).await;
            let (mut read, mut write) = client.split();
            let response = async {
                let mut response = Vec::new();
                while !response.ends_with(b"0\r\ngrpc-status: 0\r\n\r\n") {
                    let more = timeout(TIMEOUT, read.read_buf(&mut response)).await;
                    assert_ne!(more.expect("timed out waiting for a response").unwrap(), 0, "{what}");
                }
                response
            };
            let (response, written) = tokio::join!(response, write.write_all(&sent));
            written.unwrap();
            let end = response.windows(4).position(|at| at == b"\r\n\r\n").unwrap() + 4;
            let head = std::str::from_utf8(&response[..end]).unwrap();
            assert_eq!(
                (status(head), header_value(head, "x-path")),
                (200, Some(&*format!("/{number}"))),
                "{what}"
            );
            assert_same(&decode_chunked(&response[end..]), &sent, what);
        };
        check_request(1, 5).await;
        check_request(2, 5).await;
        assert_eq!(origin.accepted(), 1, "{what}");
        tokio::join!(check_request(3, 300_000), check_request(4, 0), check_request(5, 70_000));
    }
}

/// Decodes an HTTP body with chunked transfer coding, up to its trailers.
fn decode_chunked(mut body: &[u8]) -> Vec<u8> {
    let mut content = Vec::new();
    loop {
        let end = body.windows(2).position(|at| at == b"\r\n").unwrap();
        let length = usize::from_str_radix(std::str::from_utf8(&body[..end]).unwrap(), 16).unwrap();
        if length == 0 {
            return content;
        }
        content.extend_from_slice(&body[end + 2..][..length]);
        body = &body[end + 2 + length + 2..];
    }
}

#[tokio::test]
async fn health_checks_of_a_unix_socket_use_tls_as_requests_do() {
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    let (_root, ca) = authority.root_file();
    let (_directory, path) = temp_socket_path();
    let _origin = UnixOrigin::https(&path, authority.acceptor("web"), Vec::new());

    for (kind, name, want) in [
        (CheckKind::Http, "web.test", true),
        (CheckKind::Http, "b.test", false),
        (CheckKind::Tcp, "web.test", true),
        (CheckKind::Tcp, "b.test", false),
    ] {
        let proxy = proxy();
        let (mut config, _) = unix_socket_app(Http, &path);
        let pool = config.pools.get_mut("default").unwrap();
        pool.tls = Some(UpstreamTlsSettings {
            spec: UpstreamTls { server_name: Some(name.to_owned()), ..UpstreamTls::default() },
            ca: ca.clone(),
            ..UpstreamTlsSettings::default()
        });
        pool.check = Check { kind, expect: vec![(200, 299)], fall: 1, rise: 1, ..Check::default() };
        serve(&proxy, &config).await;
        let checked = || proxy.status()[0].targets[0].endpoints[0].clone();
        eventually("the health check has run", || checked().available == Some(want)).await;
        let error = checked().last_error.map(|error| error.to_string()).unwrap_or_default();
        assert_eq!(error.starts_with("TLS: certificate verification failed: "), !want, "{error}");
    }
}

#[tokio::test]
async fn a_target_whose_socket_file_is_missing_is_unreachable() {
    let (_directory, path) = temp_socket_path();
    let proxy = proxy();
    let (config, listen) = unix_socket_app(Http, &path);
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let (head, body) = read_response(&mut client).await;
    assert_eq!((status(&head), &*body), (502, "failed to connect to a target\n"));
    eventually("the request is counted as an error", || proxy.status()[0].tally.errors == 1).await;
    // The client connection stays open, and requests succeed once the socket exists.
    let _origin = UnixOrigin::http(&path, Vec::new());
    assert_eq!(get(&mut client, "/").await.0, 200);

    let (_directory, path) = temp_socket_path();
    let (mut config, listen) = unix_socket_app(Tcp, &path);
    config.app = "bytes".into();
    serve(&proxy, &config).await;
    assert_reset_at(listen).await;
    let stats = |app: &str| -> GenerationStats {
        proxy.status().into_iter().find(|status| *status.app == *app).unwrap().tally
    };
    eventually("the session is counted as unreached", || stats("bytes").unreached == 1).await;
    // A socket file without a listener refuses connections.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists());
    assert_reset_at(listen).await;
    eventually("the session is counted as unreached", || stats("bytes").unreached == 2).await;
}

#[tokio::test]
async fn health_checks_pass_only_while_the_socket_file_exists() {
    let short_interval = Duration::from_millis(20);

    for kind in [CheckKind::Tcp, CheckKind::Http] {
        let (_directory, path) = temp_socket_path();
        let proxy = proxy();
        let (mut config, listen) = unix_socket_app(Http, &path);
        let pool = config.pools.get_mut("default").unwrap();
        pool.check = Check {
            kind,
            path: "/healthz".to_owned(),
            expect: vec![(200, 299)],
            interval: short_interval,
            fall: 1,
            rise: 1,
            ..Check::default()
        };
        // Otherwise panic mode would use the only target although it is unhealthy.
        pool.balance.panic_threshold = Some(0);
        serve(&proxy, &config).await;
        let endpoint = || proxy.status()[0].targets[0].endpoints[0].clone();
        eventually("the check fails", || endpoint().available == Some(false)).await;
        assert_eq!(endpoint().last_error.unwrap().to_string(), "no such file");
        let mut client = connect(listen).await;
        assert_eq!(get(&mut client, "/").await.0, 503);
        let origin = UnixOrigin::http(&path, Vec::new());
        eventually("the check passes", || endpoint().available == Some(true)).await;
        let (status, response) = get(&mut client, "/x").await;
        assert_eq!(status, 200);
        assert!(response.starts_with("GET /x HTTP/1.1\r\n"), "{response}");
        drop(origin);
        eventually("the check fails again", || endpoint().available == Some(false)).await;
    }
}

#[tokio::test]
async fn an_http_health_check_uses_localhost_unless_a_host_is_configured() {
    for (named, expected) in [(None, "localhost"), (Some("shop.test"), "shop.test")] {
        let (_directory, path) = temp_socket_path();
        let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
        let _origin = UnixOrigin::new(&path, move |stream| {
            let sender = sender.clone();
            Box::pin(async move {
                let mut stream = BufReader::new(stream);
                let Some(head) = read_request_head(&mut stream).await else { return };
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
                stream.get_mut().write_all(response).await.unwrap();
                // Only the first request is checked.
                let _full = sender.try_send(head);
            })
        });
        let proxy = proxy();
        let (mut config, _) = unix_socket_app(Http, &path);
        let host = named.map(str::to_owned);

        config.pools.get_mut("default").unwrap().check =
            Check { kind: CheckKind::Http, host, expect: vec![(200, 299)], ..Check::default() };
        serve(&proxy, &config).await;
        let head =
            timeout(TIMEOUT, receiver.recv()).await.expect("timed out waiting for a health check").unwrap();
        assert_eq!(header_value(&head, "host"), Some(expected));
    }
}

#[tokio::test]
async fn a_connect_waits_while_the_backlog_of_a_unix_socket_is_full() {
    let (_directory, path) = temp_socket_path();
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
    socket.bind(&SockAddr::unix(&path).unwrap()).unwrap();
    socket.listen(1).unwrap();
    socket.set_nonblocking(true).unwrap();
    // Nothing accepts connections, so the backlog fills up (unix(7), EAGAIN of connect(2)).
    let mut waiting = Vec::new();
    loop {
        let client = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        client.set_nonblocking(true).unwrap();
        match client.connect(&SockAddr::unix(&path).unwrap()) {
            Ok(()) => waiting.push(client),
            Err(error) => break assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock),
        }
    }
    let proxy = proxy();
    let (config, listen) = unix_socket_app(Tcp, &path);
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    send(&mut client, "hello").await;
    eventually("the session has started", || proxy.status()[0].pins == 1).await;
    let origin = UnixOrigin::on(
        UnixListener::from_std(std::os::fd::OwnedFd::from(socket).into()).unwrap(),
        &path,
        |stream| Box::pin(echo(stream)),
    );
    assert_eq!(receive(&mut client, 5).await, b"hello");
    assert!(origin.accepted() > waiting.len());
}
