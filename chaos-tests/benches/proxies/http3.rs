//! CPU cost of HTTP/3, compared with Caddy and Envoy: new connections with one request each, and requests on open
//! connections. Both are counted per CPU second of the proxy, and Flotilla's ratio to each other proxy is computed per
//! round.
//!
//! The clients (quinn and the `h3` crate) run on one thread and the targets on another; both share CPU 1.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Command, ExitCode},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use flotilla_test_tls::http3;
use futures_util::future::join_all;
use quinn::{Connection, Endpoint, TransportConfig};
use rustls::{
    ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use crate::{
    harness::{Harness, TargetKind},
    proxy::{FLOTILLA, RunningProxy, free_port, generate_certificate, is_installed, program},
    ratio::median,
};

/// Number of concurrent connections in the HTTP/3 benchmark, and of concurrent requests on each open connection.
const CONNECTIONS: usize = 16;
const REQUESTS: usize = 8;

struct ProxyUnderTest {
    name: &'static str,
    version_command: &'static [&'static str],
    start: fn(&Path, u16, &[SocketAddr]) -> Command,
}

const PROXIES: [ProxyUnderTest; 3] = [
    ProxyUnderTest { name: "flotilla", version_command: &[FLOTILLA, "--version"], start: flotilla },
    ProxyUnderTest { name: "caddy", version_command: &["caddy", "version"], start: caddy },
    ProxyUnderTest { name: "envoy", version_command: &["envoy", "--version"], start: envoy },
];

pub(crate) fn run(rounds: usize, seconds: f64) -> ExitCode {
    let duration = Duration::from_secs_f64(seconds);
    let targets = targets();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let proxies: Vec<&ProxyUnderTest> =
        PROXIES.iter().filter(|proxy| is_installed(proxy.version_command)).collect();
    let mut costs = vec![[Vec::new(), Vec::new()]; proxies.len()];
    for round in 0..rounds {
        for offset in 0..proxies.len() {
            let proxy = (offset + round) % proxies.len();
            let directory = tempfile::tempdir().unwrap();
            generate_certificate(directory.path());
            let port = free_port();
            let command = (proxies[proxy].start)(directory.path(), port, &targets);
            let running = RunningProxy::launch(&command, directory, Some("0"));
            let address = SocketAddr::from(([127, 0, 0, 1], port));
            runtime.block_on(async {
                let endpoint = endpoint();
                wait_until_ready(&endpoint, address, proxies[proxy].name).await;
                let connections = measure(&running, duration, async |stop, count| {
                    connection_load(&endpoint, address, stop, count).await;
                });
                costs[proxy][0].push(connections.await);
                let requests = measure(&running, duration, async |stop, count| {
                    request_load(&endpoint, address, stop, count).await;
                });
                costs[proxy][1].push(requests.await);
            });
        }
    }
    println!("| HTTP/3, per CPU-s of the proxy | by | median | ours divided by theirs |\n|---|---|---|---|");
    for (name, index) in [("new connections, one request each", 0), ("requests on kept connections", 1)] {
        for (proxy, theirs) in proxies.iter().zip(&costs) {
            let rounds = costs[0][index].iter().zip(&theirs[index]);
            let ratios: Vec<f64> = rounds.map(|(ours, theirs)| ours / theirs).collect();
            println!("| {name} | {} | {:.0} | {:.2} |", proxy.name, median(&theirs[index]), median(&ratios));
        }
    }
    ExitCode::SUCCESS
}

/// Starts the benchmark's backend servers on their own thread, which runs until the process exits.
fn targets() -> Vec<SocketAddr> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut harness = Harness::new();
        sender.send(harness.start_targets(TargetKind::Http, 3)).unwrap();
        harness.serve_until(|| false);
    });
    receiver.recv().unwrap()
}

/// Runs an HTTP/3 load for `duration`. Returns the number of operations per second of CPU time that the proxy used.
async fn measure(
    running: &RunningProxy,
    duration: Duration,
    work: impl AsyncFn(&AtomicBool, &AtomicU64),
) -> f64 {
    let (stop, count) = (AtomicBool::new(false), AtomicU64::new(0));
    let before = running.cpu_seconds();
    let clock = async {
        tokio::time::sleep(duration).await;
        stop.store(true, Relaxed);
    };
    tokio::join!(clock, work(&stop, &count));
    let cpu = running.cpu_seconds() - before;
    #[allow(clippy::cast_precision_loss)]
    let count = count.load(Relaxed) as f64;
    assert!(count > 0.0, "no response was received");
    count / cpu
}

async fn connection_load(endpoint: &Endpoint, address: SocketAddr, stop: &AtomicBool, count: &AtomicU64) {
    let client = async || {
        while !stop.load(Relaxed) {
            let connection = endpoint.connect(address, "bench.test").unwrap().await.unwrap();
            get(&open(connection.clone()).await).await;
            connection.close(0x100_u32.into(), b"");
            count.fetch_add(1, Relaxed);
        }
    };
    join_all((0..CONNECTIONS).map(|_| client())).await;
}

async fn request_load(endpoint: &Endpoint, address: SocketAddr, stop: &AtomicBool, count: &AtomicU64) {
    let client = async || {
        let connection = endpoint.connect(address, "bench.test").unwrap().await.unwrap();
        let client = open(connection).await;
        let one = async || {
            while !stop.load(Relaxed) {
                get(&client).await;
                count.fetch_add(1, Relaxed);
            }
        };
        join_all((0..REQUESTS).map(|_| one())).await;
    };
    join_all((0..CONNECTIONS).map(|_| client())).await;
}

/// An HTTP/3 client connection, driven until it is dropped.
struct Client {
    send: http3::SendRequest,
    _driver: tokio::task::JoinSet<()>,
}

async fn open(connection: Connection) -> Client {
    let mut tasks = tokio::task::JoinSet::new();
    let send = http3::handshake(connection, &mut tasks).await.unwrap();
    Client { send, _driver: tasks }
}

async fn get(client: &Client) {
    let request = http::Request::get("https://bench.test/").body(()).unwrap();
    let mut stream = client.send.clone().send_request(request).await.unwrap();
    stream.finish().await.unwrap();
    assert_eq!(stream.recv_response().await.unwrap().status(), 200);
    while stream.recv_data().await.unwrap().is_some() {}
}

/// Waits until the proxy being benchmarked responds to an HTTP/3 request.
async fn wait_until_ready(endpoint: &Endpoint, address: SocketAddr, name: &str) {
    let start = Instant::now();
    loop {
        let connecting = endpoint.connect(address, "bench.test").unwrap();
        if let Ok(Ok(connection)) = tokio::time::timeout(Duration::from_secs(1), connecting).await {
            return get(&open(connection).await).await;
        }
        assert!(start.elapsed() < Duration::from_secs(20), "{name} does not respond");
    }
}

fn endpoint() -> Endpoint {
    let provider = flotilla_test_tls::provider();
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).unwrap();
    let mut config = builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(InsecureVerifier(provider)))
        .with_no_client_auth();
    // Measure full handshakes.
    config.resumption = rustls::client::Resumption::disabled();
    http3::endpoint(config, TransportConfig::default())
}

/// Accepts every certificate: the server is known, and the benchmark measures the proxy, not the client.
#[derive(Debug)]
struct InsecureVerifier(Arc<CryptoProvider>);

impl ServerCertVerifier for InsecureVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

fn flotilla(directory: &Path, port: u16, targets: &[SocketAddr]) -> Command {
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| directory.join(name));
    let targets: Vec<_> = targets.iter().map(SocketAddr::to_string).collect();
    let spec = format!(
        "[[app]]\nname = \"web\"\ntargets = {targets:?}\n\
         tls = {{ certificate = {{ cert = {cert:?}, key = {key:?} }}, http3 = true }}\n\
         listen = [\"https:127.0.0.1:{port}\"]\n"
    );
    let file = directory.join("apps.toml");
    fs::write(&file, spec).unwrap();
    let mut command = Command::new(program());
    command.args(["-q", "proxy", "--max-connections-per-source", "0", "--workers", "1", "-f"]).arg(file);
    command
}

fn caddy(directory: &Path, port: u16, targets: &[SocketAddr]) -> Command {
    let dir = directory.display();
    let targets: Vec<_> = targets.iter().map(SocketAddr::to_string).collect();
    let config = format!(
        "{{\n admin off\n auto_https off\n log default {{\n  level ERROR\n }}\n}}\n\
         https://bench.test:{port} {{\n bind 127.0.0.1\n tls {dir}/cert.pem {dir}/key.pem\n \
         reverse_proxy {} {{\n  lb_policy random_choose 2\n }}\n}}\n",
        targets.join(" ")
    );
    let file = directory.join("Caddyfile");
    fs::write(&file, config).unwrap();
    // One thread, like the other proxies.
    let mut command = Command::new("env");
    command.args(["GOMAXPROCS=1", "caddy", "run", "--adapter", "caddyfile", "--config"]).arg(file);
    command
}

fn envoy(directory: &Path, port: u16, targets: &[SocketAddr]) -> Command {
    const EXTENSIONS: &str = "type.googleapis.com/envoy.extensions";
    let dir = directory.display();
    let socket = |address: SocketAddr| {
        format!("socket_address: {{ address: {}, port_value: {} }}", address.ip(), address.port())
    };
    let targets = targets
        .iter()
        .map(|target| format!("          - endpoint: {{ address: {{ {} }} }}\n", socket(*target)));
    let config = format!(
        "static_resources:
  listeners:
  - name: quic
    address: {{ socket_address: {{ protocol: UDP, address: 127.0.0.1, port_value: {port} }} }}
    udp_listener_config: {{ quic_options: {{}}, downstream_socket_config: {{ prefer_gro: true }} }}
    filter_chains:
    - transport_socket:
        name: envoy.transport_sockets.quic
        typed_config:
          \"@type\": {EXTENSIONS}.transport_sockets.quic.v3.QuicDownstreamTransport
          downstream_tls_context:
            common_tls_context:
              tls_certificates:
              - certificate_chain: {{ filename: {dir}/cert.pem }}
                private_key: {{ filename: {dir}/key.pem }}
      filters:
      - name: http
        typed_config:
          \"@type\": {EXTENSIONS}.filters.network.http_connection_manager.v3.HttpConnectionManager
          codec_type: HTTP3
          stat_prefix: http3
          route_config:
            virtual_hosts:
            - name: all
              domains: [\"*\"]
              routes: [{{ match: {{ prefix: / }}, route: {{ cluster: app }} }}]
          http_filters:
          - name: router
            typed_config: {{ \"@type\": {EXTENSIONS}.filters.http.router.v3.Router }}
  clusters:
  - name: app
    lb_policy: LEAST_REQUEST
    load_assignment:
      cluster_name: app
      endpoints:
      - lb_endpoints:
{}",
        targets.collect::<String>()
    );
    let file = directory.join("envoy.yaml");
    fs::write(&file, config).unwrap();
    let mut command = Command::new("envoy");
    command.args(["--concurrency", "1", "--use-dynamic-base-id", "-l", "error", "-c"]).arg(file);
    command
}
