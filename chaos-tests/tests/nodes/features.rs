//! Tests the proxy's features together, configured through the cluster: TLS, HTTP/2 and gRPC on a port that two apps
//! share, with a Unix socket target. Every kind of change to an app's spec must take effect without closing open
//! connections.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use bytes::Bytes;
use flotilla_chaos_tests::{
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use flotilla_test_tls::{Cert, client_config, roots};
use futures_util::{future::join_all, stream};
use h2::{RecvStream, SendStream, client::SendRequest};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::BoxBody};
use hyper::{body::Frame, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use jsonwebtoken::{EncodingKey, Header, encode};
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UnixListener},
    sync::watch,
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::PROGRAM;

/// The listening port that both test apps share, unlike `DEDICATED_PORT`, on which only the app `shop` listens.
const SHARED_PORT: u16 = 8443;
const DEDICATED_PORT: u16 = 8080;
const SECRET: &[u8] = b"a key that tokens are signed with";
/// The timeout of each I/O operation in the test. It is long because a loaded machine can be ten times slower.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// A CA and the directory in which it stores the certificates that it issues.
struct TestCa {
    issuer: Cert,
    directory: PathBuf,
}

impl TestCa {
    fn new(directory: &Path) -> TestCa {
        TestCa { issuer: Cert::ca("test CA"), directory: directory.to_owned() }
    }

    fn path(&self, file: &str) -> String {
        self.directory.join(file).to_str().unwrap().to_owned()
    }

    /// Issues a certificate for `host` and writes it to `FILE.pem` and `FILE.key`, replacing existing files.
    fn issue(&self, file: &str, host: &str) -> CertificateDer<'static> {
        let certificate = self.issuer.issue(&[host]);
        certificate.write_files(&self.directory, file);
        certificate.der().clone()
    }

    fn connector(&self, alpn: &str) -> TlsConnector {
        let mut config = client_config(roots(&self.issuer.pem()), None);
        config.alpn_protocols = vec![alpn.into()];
        // A resumed session outlasts a change of certificate, and reports the one from its first handshake.
        config.resumption = rustls::client::Resumption::disabled();
        Arc::new(config).into()
    }
}

/// A test HTTP/1.1 server on a Unix socket. It responds with the request path in compressible text. The response to
/// `/held` stays open until the test releases it.
struct UnixOrigin {
    requests: Arc<AtomicUsize>,
    /// The number of connections that are currently open to the test origin.
    open: Arc<AtomicUsize>,
    release: watch::Sender<bool>,
    _tasks: JoinSet<()>,
}

type Body = BoxBody<Bytes, !>;

impl UnixOrigin {
    fn start(path: &Path) -> UnixOrigin {
        let listener = UnixListener::bind(path).unwrap();
        let (requests, open) = (Arc::<AtomicUsize>::default(), Arc::<AtomicUsize>::default());
        let (release, held) = watch::channel(false);
        let (count, open_count) = (Arc::clone(&requests), Arc::clone(&open));
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut sessions = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let (count, open_count, held) = (Arc::clone(&count), Arc::clone(&open_count), held.clone());
                sessions.spawn(async move {
                    open_count.fetch_add(1, SeqCst);
                    let service = service_fn(|request: Request<hyper::body::Incoming>| {
                        count.fetch_add(1, SeqCst);
                        let response = Self::respond(request.uri().path(), held.clone());
                        async { Ok::<_, !>(response) }
                    });
                    // Ignore errors: a node that stops aborts the connection.
                    let _result = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
                    open_count.fetch_sub(1, SeqCst);
                });
            }
        });
        UnixOrigin { requests, open, release, _tasks: tasks }
    }

    fn respond(path: &str, held: watch::Receiver<bool>) -> Response<Body> {
        let body = match path {
            "/held" => {
                let parts = stream::unfold((held, 0), |(mut held, part)| async move {
                    if part == 1 {
                        held.wait_for(|is_released| *is_released).await.ok()?;
                    }
                    let text = *["begun ", "and ended"].get(part)?;
                    Some((Ok(Frame::data(Bytes::from_static(text.as_bytes()))), (held, part + 1)))
                });
                StreamBody::new(parts).boxed()
            }
            _ => Full::from(format!("{path} from a file, ").repeat(100)).boxed(),
        };
        Response::builder().header("content-type", "text/plain").body(body).unwrap()
    }
}

/// A gRPC server that echoes each message of a call as it arrives, and ends the call with status 0.
struct GrpcEcho {
    address: SocketAddr,
    _tasks: JoinSet<()>,
}

impl GrpcEcho {
    async fn start() -> GrpcEcho {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut sessions = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                sessions.spawn(Self::serve_connection(stream));
            }
        });
        GrpcEcho { address, _tasks: tasks }
    }

    async fn serve_connection(stream: TcpStream) {
        // A health check connects without an HTTP/2 handshake.
        let Ok(mut connection) = h2::server::handshake(stream).await else { return };
        let mut calls = JoinSet::new();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            calls.spawn(async move {
                let response =
                    Response::builder().header("content-type", "application/grpc").body(()).unwrap();
                let mut send = respond.send_response(response, false).unwrap();
                let mut messages = request.into_body();
                while let Some(Ok(message)) = messages.data().await {
                    messages.flow_control().release_capacity(message.len()).unwrap();
                    send.send_data(message, false).unwrap();
                }
                let status = [("grpc-status".parse().unwrap(), "0".parse().unwrap())];
                let _result = send.send_trailers(status.into_iter().collect());
            });
        }
    }
}

async fn connect_tls(
    connector: &TlsConnector,
    address: SocketAddr,
    host: &'static str,
) -> TlsStream<TcpStream> {
    let stream = TcpStream::connect(address).await.unwrap();
    let name = ServerName::try_from(host).unwrap();
    timeout(IO_TIMEOUT, connector.connect(name, stream)).await.expect("a handshake in time").unwrap()
}

/// An HTTP/2 client connection. It keeps the connection's task, to detect when the connection closes.
struct H2Client {
    send: SendRequest<Bytes>,
    certificate: CertificateDer<'static>,
    host: &'static str,
    connection: JoinSet<Result<(), h2::Error>>,
}

/// Returns a new value for the `x-client` header, so that the request does not hit the per-client rate limit.
fn unique_client_id() -> String {
    static LAST: AtomicUsize = AtomicUsize::new(0);
    format!("nobody-{}", LAST.fetch_add(1, SeqCst))
}

/// An HTTP response that a test has received, with its complete body.
struct FullResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl FullResponse {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }
}

impl H2Client {
    async fn connect(connector: &TlsConnector, address: SocketAddr, host: &'static str) -> H2Client {
        let stream = connect_tls(connector, address, host).await;
        let session = stream.get_ref().1;
        assert_eq!(session.alpn_protocol(), Some(&b"h2"[..]));
        let certificate = session.peer_certificates().unwrap()[0].clone().into_owned();
        let (send, running) = h2::client::handshake(stream).await.unwrap();
        let mut connection = JoinSet::new();
        connection.spawn(running);
        H2Client { send, certificate, host, connection }
    }

    async fn send_request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        end_of_stream: bool,
    ) -> (Response<RecvStream>, SendStream<Bytes>) {
        let mut request = Request::builder().method(method).uri(format!("https://{}{path}", self.host));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if !headers.iter().any(|(name, _)| *name == "x-client") {
            request = request.header("x-client", unique_client_id());
        }
        let mut send = self.send.clone().ready().await.unwrap();
        let (response, body) = send.send_request(request.body(()).unwrap(), end_of_stream).unwrap();
        (timeout(IO_TIMEOUT, response).await.expect("a response in time").unwrap(), body)
    }

    async fn get(&self, path: &str, headers: &[(&str, &str)]) -> FullResponse {
        let (response, _) = self.send_request(Method::GET, path, headers, true).await;
        let (head, mut body) = response.into_parts();
        let mut read = Vec::new();
        while let Some(data) = timeout(IO_TIMEOUT, body.data()).await.expect("a body in time") {
            let data = data.unwrap();
            body.flow_control().release_capacity(data.len()).unwrap();
            read.extend_from_slice(&data);
        }
        FullResponse { status: head.status, headers: head.headers, body: read }
    }

    fn assert_open(&mut self, when: &str) {
        let ended = self.connection.try_join_next();
        assert!(ended.is_none(), "{when}: the connection was closed: {ended:?}");
    }
}

/// Long-lived test connections to one node: HTTP/2 connections with a download and a gRPC call in flight, and HTTP/1.1
/// keep-alive connections.
struct OpenConnections {
    shop: H2Client,
    download: RecvStream,
    h1_tls: TlsStream<TcpStream>,
    h1_plain: TcpStream,
    api: H2Client,
    call: SendStream<Bytes>,
    messages: RecvStream,
}

impl OpenConnections {
    async fn open(fixture: &Fixture, node: usize) -> OpenConnections {
        let (shared, h1_plain) =
            (fixture.fleet.port(SHARED_PORT)[node], fixture.fleet.port(DEDICATED_PORT)[node]);
        let shop = H2Client::connect(&fixture.h2, shared, "shop.test").await;
        let (response, _) =
            shop.send_request(Method::GET, "/held", &[("authorization", &fixture.basic)], true).await;
        let mut download = response.into_body();
        let first_chunk =
            timeout(IO_TIMEOUT, download.data()).await.expect("a body in time").unwrap().unwrap();
        assert_eq!(first_chunk, "begun ");
        let api = H2Client::connect(&fixture.h2, shared, "api.test").await;
        let headers =
            [("authorization", &*fixture.bearer), ("content-type", "application/grpc"), ("te", "trailers")];
        let (response, call) = api.send_request(Method::POST, "/test.Talk/Chat", &headers, false).await;
        assert_eq!(response.status(), 200);
        let h1_tls = connect_tls(&fixture.h1, shared, "shop.test").await;
        let h1_plain = TcpStream::connect(h1_plain).await.unwrap();
        let mut held =
            OpenConnections { shop, download, h1_tls, h1_plain, api, call, messages: response.into_body() };
        held.assert_usable(fixture, "at first").await;
        held
    }

    /// Checks that the long-lived client connections still work: the open gRPC call continues, the other connections
    /// serve another request, and none was closed.
    async fn assert_usable(&mut self, fixture: &Fixture, when: &str) {
        self.call.send_data(Bytes::copy_from_slice(when.as_bytes()), false).unwrap();
        let echoed = timeout(IO_TIMEOUT, self.messages.data()).await.expect("a message in time");
        assert_eq!(echoed.unwrap().unwrap(), when);
        let response = self.shop.get("/h2", &[("authorization", &fixture.basic)]).await;
        assert_eq!((response.status.as_u16(), &response.body[..4]), (200, &b"/h2 "[..]), "{when}");
        assert_eq!(get(&mut self.h1_tls, "shop.test", &fixture.basic).await, 200, "{when}");
        assert_eq!(get(&mut self.h1_plain, "shop.test", &fixture.basic).await, 200, "{when}");
        self.shop.assert_open(when);
        self.api.assert_open(when);
    }

    async fn finish(mut self) {
        let last_chunk = timeout(IO_TIMEOUT, self.download.data()).await.expect("a body in time");
        assert_eq!(last_chunk.unwrap().unwrap(), "and ended");
        assert!(self.download.data().await.is_none());
        self.call.send_data(Bytes::new(), true).unwrap();
        assert!(timeout(IO_TIMEOUT, self.messages.data()).await.expect("end of stream in time").is_none());
        let status = self.messages.trailers().await.unwrap().unwrap();
        assert_eq!(status["grpc-status"], "0");
    }
}

/// Sends `GET /h1` on a keep-alive connection and returns the response status.
async fn get<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S, host: &str, authorization: &str) -> u16 {
    let client = unique_client_id();
    let request = format!(
        "GET /h1 HTTP/1.1\r\nhost: {host}\r\nauthorization: {authorization}\r\nx-client: {client}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(timeout(IO_TIMEOUT, stream.read_u8()).await.expect("a response head in time").unwrap());
    }
    let head = String::from_utf8(head).unwrap().to_ascii_lowercase();
    assert!(!head.contains("connection: close"), "{head}");
    let length = head.split("content-length: ").nth(1).and_then(|rest| rest.split("\r\n").next());
    let mut body = vec![0; length.unwrap_or_else(|| panic!("no length: {head}")).parse().unwrap()];
    timeout(IO_TIMEOUT, stream.read_exact(&mut body)).await.expect("a body in time").unwrap();
    head.split(' ').nth(1).unwrap().parse().unwrap()
}

struct Fixture {
    fleet: TestFleet,
    ca: TestCa,
    h1: TlsConnector,
    h2: TlsConnector,
    /// The `Authorization` header values that the test client sends: `basic` for Basic auth, and `bearer` for JWT auth.
    basic: String,
    bearer: String,
    unix_origin: UnixOrigin,
    canary: origin::Http,
    shadow: origin::Http,
    grpc: GrpcEcho,
}

/// The settings of the app `shop` that the test changes.
#[derive(Clone, Copy)]
struct ShopSettings {
    /// The value of the `x-beta` request header that selects the test app's canary route.
    beta: &'static str,
    certificate: &'static str,
    nodelay: bool,
}

impl Fixture {
    async fn new() -> Fixture {
        let fleet = TestFleet::start(PROGRAM, 3).await;
        let directory = fleet.directory().join("certificates");
        std::fs::create_dir(&directory).unwrap();
        let ca = TestCa::new(&directory);
        let unix_origin = UnixOrigin::start(&fleet.directory().join("app.sock"));
        let key = serde_json::json!({ "kty": "oct", "kid": "one", "k": URL_SAFE_NO_PAD.encode(SECRET) });
        fleet.file("keys.json", &serde_json::json!({ "keys": [key] }).to_string());
        // 2100-01-01.
        let claims = serde_json::json!({ "iss": "id", "aud": "api", "exp": 4_102_444_800_u64 });
        let header = Header { kid: Some("one".to_owned()), ..Header::default() };
        let token = encode(&header, &claims, &EncodingKey::from_secret(SECRET).unwrap()).unwrap();
        Fixture {
            h1: ca.connector("http/1.1"),
            h2: ca.connector("h2"),
            fleet,
            ca,
            basic: format!("Basic {}", STANDARD.encode("ann:secret")),
            bearer: format!("Bearer {token}"),
            unix_origin,
            canary: origin::Http::start("canary"),
            shadow: origin::Http::start("shadow"),
            grpc: GrpcEcho::start().await,
        }
    }

    fn listen(&self, host: &str, certificate: &str) -> String {
        let (cert, key) =
            (self.ca.path(&format!("{certificate}.pem")), self.ca.path(&format!("{certificate}.key")));
        format!(
            "{{ port = {SHARED_PORT}, protocol = \"http\", hosts = [\"{host}\"], \
             tls = {{ certificate = {{ cert = \"{cert}\", key = \"{key}\" }} }} }}"
        )
    }

    fn shop(&self, ShopSettings { beta, certificate, nodelay }: ShopSettings) -> String {
        let dedicated =
            format!("{{ port = {DEDICATED_PORT}, protocol = \"http\", socket = {{ nodelay = {nodelay} }} }}");
        let listen = format!("{}, {dedicated}", self.listen("shop.test", certificate));
        let target = format!("unix:{}", self.fleet.directory().join("app.sock").display());
        let (canary, shadow) = (self.canary.address(), self.shadow.address());
        let hash = bcrypt::hash("secret", 4).unwrap();
        let more = format!(
            r#"
[app.pool.canary]
targets = ["{canary}"]
[app.pool.shadow]
targets = ["{shadow}"]
[[app.route]]
name = "beta"
pool = "canary"
[app.route.match]
expr = 'request.headers["x-beta"] == "{beta}"'
[[app.route]]
name = "copied"
pool = "default"
mirror = {{ pool = "shadow" }}
[app.route.match]
path = "/copied"
[app.compression]
[app.limits.rate]
key = "header:x-client"
per_second = 1
burst = 2
[app.access.basic]
users = {{ ann = "{hash}" }}
[app.upstream]
warm = 2
"#
        );
        spec::app("shop", &listen, &[target], &more)
    }

    fn api(&self) -> String {
        let more = format!(
            r#"
[app.upstream]
protocol = "http2"
[app.access.jwt]
jwks = "{}"
issuer = "id"
audience = ["api"]
algorithms = ["hs256"]
"#,
            self.fleet.directory().join("keys.json").display()
        );
        spec::app("api", &self.listen("api.test", "api"), &[self.grpc.address], &more)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn features_work_together_and_config_changes_close_no_connection() {
    let fixture = Fixture::new().await;
    let first = fixture.ca.issue("shop", "shop.test");
    fixture.ca.issue("api", "api.test");
    let shop = ShopSettings { beta: "1", certificate: "shop", nodelay: true };
    fixture.fleet.apply(&(fixture.shop(shop) + &fixture.api())).await.assert_exit(0);

    eventually("warm connections are opened", SOON, async || {
        let open = fixture.unix_origin.open.load(SeqCst);
        if open >= 6 { Ok(()) } else { Err(format!("{open} are open")) }
    })
    .await;
    assert_eq!(fixture.unix_origin.requests.load(SeqCst), 0, "warm connections send no requests");

    let basic = ("authorization", &*fixture.basic);
    for (node, address) in fixture.fleet.port(SHARED_PORT).into_iter().enumerate() {
        let client = H2Client::connect(&fixture.h2, address, "shop.test").await;
        assert_eq!(client.certificate, first);
        // Authentication, rate limit, compression, routing and mirroring.
        assert_eq!(client.get("/", &[]).await.status, 401);
        let response = client.get("/a", &[basic]).await;
        assert_eq!(
            (response.status.as_u16(), &*response.body),
            (200, "/a from a file, ".repeat(100).as_bytes())
        );
        let same_client = [basic, ("x-client", &*format!("eager-{node}"))];
        let responses = join_all((0..20).map(|_| client.get("/", &same_client))).await;
        let count = |status: u16| responses.iter().filter(|response| response.status == status).count();
        assert!(count(200) >= 2 && count(429) >= 1 && count(200) + count(429) == 20, "{}", count(200));
        let response = client.get("/gzip", &[basic, ("accept-encoding", "gzip")]).await;
        assert_eq!((response.status.as_u16(), response.header("content-encoding")), (200, Some("gzip")));
        assert_eq!(&response.body[..2], b"\x1f\x8b");
        let response = client.get("/", &[basic, ("x-beta", "1")]).await;
        assert_eq!((response.status.as_u16(), response.header("x-target")), (200, Some("canary")));
        let response = client.get("/", &[basic, ("x-beta", "2")]).await;
        assert_eq!((response.status.as_u16(), response.header("x-target")), (200, None));
        let mirrored = fixture.shadow.requests();
        assert_eq!(client.get("/copied", &[basic]).await.status, 200);
        eventually("the mirrored request arrives", SOON, async || {
            if fixture.shadow.requests() == mirrored + 1 { Ok(()) } else { Err("none") }
        })
        .await;
        // The second app is selected by SNI and by the host of the request.
        let client = H2Client::connect(&fixture.h2, address, "api.test").await;
        assert_ne!(client.certificate, first);
        assert_eq!(client.get("/", &[]).await.status, 401);
        assert_eq!(client.get("/", &[basic]).await.status, 401);
        let response = client.get("/", &[("authorization", &fixture.bearer)]).await;
        assert_eq!(
            (response.status.as_u16(), response.header("content-type")),
            (200, Some("application/grpc"))
        );
        // No app serves this host.
        let misdirected = H2Client { host: "nobody.test", ..client };
        assert_eq!(misdirected.get("/", &[]).await.status, 421);
    }

    let mut connections = Vec::new();
    for node in 0..3 {
        connections.push(OpenConnections::open(&fixture, node).await);
    }
    // C0: a route change, which also applies to existing connections.
    let shop = ShopSettings { beta: "2", ..shop };
    fixture.fleet.apply(&fixture.shop(shop)).await.assert_exit(0);
    for connections in &mut connections {
        let response = connections.shop.get("/", &[basic, ("x-beta", "2")]).await;
        assert_eq!((response.status.as_u16(), response.header("x-target")), (200, Some("canary")));
        let response = connections.shop.get("/", &[basic, ("x-beta", "1")]).await;
        assert_eq!((response.status.as_u16(), response.header("x-target")), (200, None));
        connections.assert_usable(&fixture, "after a change of routes").await;
    }
    // C1: a new certificate, first through the spec and then by replacing the file.
    let other = fixture.ca.issue("other", "shop.test");
    let shop = ShopSettings { certificate: "other", ..shop };
    fixture.fleet.apply(&fixture.shop(shop)).await.assert_exit(0);
    for (address, connections) in fixture.fleet.port(SHARED_PORT).into_iter().zip(&mut connections) {
        assert_eq!(H2Client::connect(&fixture.h2, address, "shop.test").await.certificate, other);
        connections.assert_usable(&fixture, "after a change of certificates").await;
    }
    let renewed = fixture.ca.issue("other", "shop.test");
    for (address, connections) in fixture.fleet.port(SHARED_PORT).into_iter().zip(&mut connections) {
        eventually("the renewed certificate is presented", SOON, async || {
            let presented = H2Client::connect(&fixture.h2, address, "shop.test").await.certificate;
            if presented == renewed { Ok(()) } else { Err("different certificate") }
        })
        .await;
        connections.assert_usable(&fixture, "after a renewal").await;
    }
    // C2: an option of the listening sockets.
    let shop = ShopSettings { nodelay: false, ..shop };
    let file = fixture.fleet.file("shop.toml", &fixture.shop(shop));
    fixture
        .fleet
        .cli(["app", "plan", "-f", &file, "--exit-code"])
        .await
        .assert_exit(10)
        .assert_contains("change socket options");
    fixture.fleet.cli(["app", "apply", "-f", &file]).await.assert_exit(0);
    for connections in &mut connections {
        connections.assert_usable(&fixture, "after a change of a socket option").await;
    }
    // The download and the gRPC call that were in flight throughout complete normally.
    fixture.unix_origin.release.send_replace(true);
    for connections in connections {
        connections.finish().await;
    }
}
