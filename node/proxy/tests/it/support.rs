//! Shared test helpers: a proxy, raw connections, scripted origins, and polling for conditions.

use std::{
    env,
    future::Future,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_proxy::{
    App,
    model::{PoolSettings, Protocol},
};
use flotilla_spec::{Check, CheckKind};

pub(crate) use flotilla_panics::{free_addr, free_addr_at};
use flotilla_proxy::{NodeSettings, Proxy, ProxyConfig};
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// A period that never ends during a test.
pub(crate) const HOUR: Duration = Duration::from_secs(3_600);

pub(crate) fn proxy_with(change: impl FnOnce(&mut ProxyConfig)) -> Proxy {
    let mut config =
        ProxyConfig { workers: 2, close_horizon: Some(Duration::from_millis(300)), ..ProxyConfig::default() };
    change(&mut config);
    Proxy::start(config).unwrap()
}

pub(crate) fn proxy() -> Proxy {
    proxy_with(|_| ())
}

/// Returns the configuration and address of a test app that listens on a free port and forwards to `targets`, without
/// health checks.
pub(crate) fn app(protocol: Protocol, targets: &[SocketAddr]) -> (App, SocketAddr) {
    let listen = free_addr();
    let targets: Vec<String> = targets.iter().map(ToString::to_string).collect();
    let mut app = match protocol {
        Protocol::Tcp => App::tcp("web", listen, targets),
        Protocol::Http | Protocol::Http3 => App::http("web", listen, targets),
        Protocol::Udp => App::udp("web", listen, targets),
    };
    app.pools.get_mut("default").unwrap().check = Check { kind: CheckKind::None, ..Check::default() };
    (app, listen)
}

pub(crate) fn pool(targets: &[SocketAddr]) -> PoolSettings {
    let check = Check { kind: CheckKind::None, ..Check::default() };
    PoolSettings { check, ..PoolSettings::new(targets.iter().map(ToString::to_string)) }
}

/// Returns `value` after `change`: the struct update syntax for nested fields.
pub(crate) fn modified<T>(mut value: T, change: impl FnOnce(&mut T)) -> T {
    change(&mut value);
    value
}

pub(crate) async fn serve(proxy: &Proxy, app: &App) {
    proxy.prepare(app.clone()).await.unwrap();
    proxy.serve(&app.app, app.generation).unwrap();
}

/// Serves a spec with the ports, default targets and generation of `app`, no health checks, and the lines `settings`.
pub(crate) async fn serve_with_spec(proxy: &Proxy, app: &App, settings: &str) {
    let listen = Vec::from_iter(app.ports.iter().map(|port| {
        let (protocol, address) = (format!("{:?}", port.protocol).to_lowercase(), port.listen.address);
        let trusted = Vec::from_iter(port.listen.trusted_proxies.iter().map(ToString::to_string));
        format!(
            "{{ protocol = '{protocol}', address = '{address}', port = {}, trusted_proxies = {trusted:?} }}",
            port.listen.port
        )
    }));
    let targets = Vec::from_iter(app.pools["default"].targets.iter().map(|target| &target.address));
    let text = format!(
        "[[app]]\nname = 'web'\nlisten = [{}]\ntargets = {targets:?}\ncheck = 'none'\n{settings}",
        listen.join(", ")
    );
    serve_resolved(proxy, &text, app.generation, &NodeSettings::default()).await;
}

/// Serves a spec whose app is named `web`.
pub(crate) async fn serve_resolved(proxy: &Proxy, text: &str, generation: u64, node: &NodeSettings) {
    let spec = flotilla_spec::parse(text, flotilla_spec::Format::Toml).unwrap().remove(0);
    let resolved = flotilla_proxy::App::from_spec(&spec, generation, node);
    proxy.prepare_compiled(proxy.compile_app(resolved).unwrap()).await.unwrap();
    // An auth service has a health check whatever the spec says, and a rollout would wait for it.
    eventually("the auth services have been checked", || {
        let mut targets = proxy.status().into_iter().flat_map(|generation| generation.targets);
        targets.all(|target| {
            !target.dependency.is_guard()
                || target.resolution != flotilla_proxy::Resolution::Pending
                    && !target.has_unchecked_endpoint()
        })
    })
    .await;
    proxy.serve("web", generation).unwrap();
}

/// Returns the spec of a TCP app.
pub(crate) fn tcp_spec(listen: SocketAddr, targets: &[SocketAddr], settings: &str) -> String {
    let targets = Vec::from_iter(targets.iter().map(ToString::to_string));
    format!("[[app]]\nname = 'web'\nlisten = ['tcp:{listen}']\ntargets = {targets:?}\n{settings}")
}

/// Starts a proxy in front of `targets`, and returns it with its listen address.
pub(crate) async fn serve_targets(protocol: Protocol, targets: &[SocketAddr]) -> (Proxy, SocketAddr) {
    let proxy = proxy();
    let (app, listen) = app(protocol, targets);
    serve(&proxy, &app).await;
    (proxy, listen)
}

/// A seeded random number generator (Vigna's splitmix64).
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % n
    }

    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[usize::try_from(self.below(items.len() as u64)).unwrap()]
    }
}

pub(crate) async fn eventually(what: &str, mut is_true: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_true() {
        assert!(Instant::now() < deadline, "timed out waiting for: {what}");
        sleep(Duration::from_millis(5)).await;
    }
}

/// Runs the current test in a process of its own, for tests that measure process-wide memory or metrics. Returns `true`
/// once it has passed there, and `false` in that process.
pub(crate) async fn passed_in_own_process() -> bool {
    const IS_CHILD: &str = "FLOTILLA_TEST_OWN_PROCESS";
    if env::var_os(IS_CHILD).is_some() {
        return false;
    }
    // The harness names a test's thread after the test.
    let test = std::thread::current().name().unwrap().to_owned();
    let mut command = tokio::process::Command::new(env::current_exe().unwrap());
    let run = command.args(["--exact", &test, "--nocapture"]).env(IS_CHILD, "1").output().await.unwrap();
    let output = String::from_utf8_lossy(&run.stdout) + String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success() && output.contains(" 1 passed"), "{output}");
    true
}

pub(crate) type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A test origin server that runs a given async handler for each connection. It stops when dropped.
pub(crate) struct Origin {
    pub(crate) address: SocketAddr,
    pub(crate) accepted: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl Origin {
    pub(crate) async fn new(script: impl Fn(TcpStream) -> Task + Send + Sync + 'static) -> Origin {
        Origin::on(TcpListener::bind("127.0.0.1:0").await.unwrap(), script)
    }

    pub(crate) fn on(
        listener: TcpListener,
        script: impl Fn(TcpStream) -> Task + Send + Sync + 'static,
    ) -> Origin {
        // A script may unwrap the errors of a connection that the proxy has closed. Any other panic fails the test.
        ["kind: BrokenPipe", "kind: ConnectionReset", "UnexpectedEof"]
            .into_iter()
            .for_each(flotilla_panics::allow);
        let address = listener.local_addr().unwrap();
        let accepted = Arc::new(AtomicUsize::new(0));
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
        Origin { address, accepted, _tasks: tasks }
    }

    pub(crate) fn accepted(&self) -> usize {
        self.accepted.load(SeqCst)
    }

    /// An origin that echoes what it receives, and closes a connection when the client does.
    pub(crate) async fn echo() -> Origin {
        Origin::new(|mut stream| {
            Box::pin(async move {
                let (mut read, mut write) = stream.split();
                if tokio::io::copy(&mut read, &mut write).await.is_ok() {
                    let _gone = write.shutdown().await;
                }
            })
        })
        .await
    }

    /// A test origin that sends `name` on each new connection, and then closes the connection.
    pub(crate) async fn greeter(name: &'static str) -> Origin {
        Origin::new(move |mut stream| {
            Box::pin(async move {
                let _gone = stream.write_all(name.as_bytes()).await;
            })
        })
        .await
    }

    /// An origin that responds to each request with 200 and `body`.
    pub(crate) async fn http(body: &'static str) -> Origin {
        Origin::new(move |mut stream| {
            Box::pin(async move {
                while let Ok(head) = read_head(&mut stream).await {
                    let length =
                        header_value(&head, "content-length").map_or(0, |value| value.parse().unwrap());
                    let mut sent = vec![0; length];
                    stream.read_exact(&mut sent).await.unwrap();
                    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            })
        })
        .await
    }

    /// Responds with the head of the request, and with the status and type in its `x-status` and `x-type`.
    pub(crate) async fn mirror() -> Origin {
        Origin::new(|mut stream| {
            Box::pin(async move {
                while let Ok(head) = read_head(&mut stream).await {
                    let status = header_value(&head, "x-status").unwrap_or("200");
                    let kind = header_value(&head, "x-type").unwrap_or("text/plain");
                    let fields = format!("content-type: {kind}\r\ncontent-length: {}", head.len());
                    send(&mut stream, format!("HTTP/1.1 {status} S\r\n{fields}\r\n\r\n{head}")).await;
                }
            })
        })
        .await
    }

    /// A test origin that responds to the first request of each connection, reads the second, and closes.
    pub(crate) async fn close_at_second_request() -> Origin {
        Origin::new(|mut stream| {
            Box::pin(async move {
                read_head(&mut stream).await.unwrap();
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await;
                let _second = read_head(&mut stream).await;
            })
        })
        .await
    }

    /// A test origin that responds to the first request of each connection with the given bytes. `after` selects what
    /// it then does with the connection.
    pub(crate) async fn respond_once(response: impl Into<Vec<u8>>, after: AfterResponse) -> Origin {
        let response = response.into();
        // Another test's proxy may still connect to an ephemeral port, which would count as accepted.
        let listener = TcpListener::bind(free_addr()).await.unwrap();
        Origin::on(listener, move |mut stream| {
            let response = response.clone();
            Box::pin(async move {
                if read_head(&mut stream).await.is_err() {
                    return;
                }
                stream.write_all(&response).await.unwrap();
                match after {
                    AfterResponse::Close => {}
                    AfterResponse::Reset => reset(stream),
                    AfterResponse::Hold => hold(stream).await,
                }
            })
        })
    }
}

#[derive(Clone, Copy)]
pub(crate) enum AfterResponse {
    Close,
    Reset,
    Hold,
}

/// Keeps a connection open and discards its data until the peer closes it.
pub(crate) async fn hold(mut stream: TcpStream) {
    let mut rest = Vec::new();
    let _ended = stream.read_to_end(&mut rest).await;
}

pub(crate) fn reset(stream: TcpStream) {
    SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(stream);
}

pub(crate) async fn connect(address: SocketAddr) -> TcpStream {
    timeout(TIMEOUT, TcpStream::connect(address)).await.expect("a connection in time").unwrap()
}

pub(crate) async fn send(stream: &mut TcpStream, bytes: impl AsRef<[u8]>) {
    stream.write_all(bytes.as_ref()).await.unwrap();
}

pub(crate) async fn receive(stream: &mut TcpStream, n: usize) -> Vec<u8> {
    let mut bytes = vec![0; n];
    timeout(TIMEOUT, stream.read_exact(&mut bytes)).await.expect("bytes in time").unwrap();
    bytes
}

/// Reads until EOF. Fails if the connection is reset.
pub(crate) async fn read_to_end(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await.expect("EOF in time")?;
    Ok(bytes)
}

pub(crate) async fn assert_reset(stream: &mut TcpStream) {
    let error = read_to_end(stream).await.expect_err("a reset, not EOF");
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset, "{error}");
}

/// Asserts that a new TCP connection to the address is reset, possibly before `connect` has returned.
pub(crate) async fn assert_reset_at(address: SocketAddr) {
    match TcpStream::connect(address).await {
        Ok(mut stream) => assert_reset(&mut stream).await,
        Err(error) => assert_eq!(error.kind(), io::ErrorKind::ConnectionReset, "{error}"),
    }
}

/// Reads one HTTP/1 message head from a test connection, one byte at a time so that nothing after it is consumed.
pub(crate) async fn read_head(stream: &mut TcpStream) -> io::Result<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(timeout(TIMEOUT * 3, stream.read_u8()).await.map_err(|_| io::ErrorKind::TimedOut)??);
    }
    Ok(String::from_utf8(head).unwrap())
}

pub(crate) fn header_value<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines()
        .filter_map(|line| line.split_once(':'))
        .find(|(found, _)| found.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.trim())
}

pub(crate) fn status(head: &str) -> u16 {
    head.split(' ').nth(1).unwrap_or_else(|| panic!("no status line: {head:?}")).parse().unwrap()
}

/// Reads a response with a `content-length`, and returns its head and body.
pub(crate) async fn read_response(stream: &mut TcpStream) -> (String, String) {
    let head = read_head(stream).await.unwrap();
    let length = header_value(&head, "content-length")
        .unwrap_or_else(|| panic!("no content-length: {head}"))
        .parse()
        .unwrap();
    let body = receive(stream, length).await;
    (head, String::from_utf8(body).unwrap())
}

/// Sends a GET on a connection that stays open, and returns status and body.
pub(crate) async fn get(stream: &mut TcpStream, path: &str) -> (u16, String) {
    send(stream, format!("GET {path} HTTP/1.1\r\nhost: test\r\n\r\n")).await;
    let (head, body) = read_response(stream).await;
    (status(&head), body)
}

pub(crate) const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
