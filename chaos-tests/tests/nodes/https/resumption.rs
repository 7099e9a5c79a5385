//! Tests that TLS sessions resume on every node, but only for the app and the client certificate policy that they began
//! with.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use flotilla_api::v1::{self, ticket_keys_client::TicketKeysClient};
use flotilla_chaos_tests::{
    client::get,
    origin, peers,
    poll::eventually,
    process::{Node, NodeSettings, SOON, TestFleet},
    spec,
};
use flotilla_test_tls::{Cert, Params, client_config, http3, provider, roots};
use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};
use tokio::{io::AsyncWriteExt as _, process::Command, task::JoinSet, time::timeout};

use super::revocation::{put_secret, retry_command};
use crate::PROGRAM;

const VERSIONS: [&str; 2] = ["-tls1_2", "-tls1_3"];
const STAFF_ONLY: &str = ", client_ca = 'secret:staff'";
/// The request header in which the target receives the subject of the client certificate.
const SUBJECT: &str = "x-client: CN=ann";

/// A fleet with a server certificate for `admin.test` and `open.test`, a client CA, and the client certificate `ann`.
struct Site {
    fleet: TestFleet,
    origin: origin::Http,
    staff: Cert,
}

/// A TLS session that `openssl s_client` has saved.
struct Session {
    file: PathBuf,
    version: &'static str,
}

/// The output of `openssl s_client`, including the HTTP response.
struct Transcript(String);

impl Transcript {
    fn is_resumed(&self) -> bool {
        self.0.contains("\nReused, TLS")
    }

    fn is_served(&self) -> bool {
        self.0.contains("HTTP/1.1 200")
    }
}

impl Site {
    fn new(fleet: TestFleet) -> Option<Self> {
        peers::program("openssl")?;
        let staff = Cert::ca("staff");
        fleet.file("ann.pem", &Params::leaf(&[]).common_name("ann").signed_by(&staff).pem_with_key());
        fleet.file("server.pem", &Cert::self_signed(&["admin.test", "open.test"]).pem_with_key());
        Some(Self { fleet, origin: origin::Http::start("origin"), staff })
    }

    /// Starts three nodes with the app `admin`, which requires a client certificate.
    async fn start() -> Option<Self> {
        let site = Self::new(TestFleet::start(PROGRAM, 3).await)?;
        put_secret(&site.fleet, "staff", &site.staff.pem()).await;
        site.apply_admin(STAFF_ONLY, "").await;
        Some(site)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.fleet.directory().join(name)
    }

    async fn apply(&self, name: &str, (host, port): (&str, u16), tls: &str, more: &str) {
        let file = self.path("server.pem");
        let settings = format!(
            "hosts = ['{host}']\ncheck = 'none'\ntls = {{ certificate = {{ cert = {file:?}, key = {file:?} }}{tls} }}\n{more}"
        );
        let spec = spec::app(name, &format!("'https:{port}'"), &[self.origin.address()], &settings);
        self.fleet.apply(&spec).await.assert_exit(0);
    }

    async fn apply_admin(&self, tls: &str, more: &str) {
        let route =
            "[[app.route]]\nname = 'all'\nrequest_headers = { set = { x-client = '{client_cert_subject}' } }";
        self.apply("admin", ("admin.test", 9443), tls, &format!("{more}\n{route}")).await;
    }

    /// Makes a full TLS handshake with the test's client certificate, and saves the session for resumption. Retries
    /// until the node issues a session ticket.
    async fn new_session(&self, node: usize, name: &str, version: &'static str) -> Session {
        static SESSIONS: AtomicUsize = AtomicUsize::new(0);
        let file = self.path(&format!("session-{}", SESSIONS.fetch_add(1, SeqCst)));
        let (address, certificate) = (self.fleet.node(node).port(9443), self.path("ann.pem"));
        let arguments =
            [version, "-cert", certificate.to_str().unwrap(), "-sess_out", file.to_str().unwrap()];
        eventually("the node issues a ticket", SOON, async || {
            let transcript = s_client(address, name, name, &arguments).await;
            let has_ticket = transcript.0.contains("TLS session ticket:");
            (transcript.is_served() && has_ticket).then_some(()).ok_or(transcript.0)
        })
        .await;
        Session { file, version }
    }

    async fn new_sessions(&self, node: usize) -> [Session; 2] {
        [
            self.new_session(node, "admin.test", VERSIONS[0]).await,
            self.new_session(node, "admin.test", VERSIONS[1]).await,
        ]
    }

    /// Tries to resume a TLS session with the test app `admin`, without presenting a client certificate.
    async fn resume(&self, node: usize, session: &Session) -> Transcript {
        session.offer(self.fleet.node(node).port(9443), "admin.test", "admin.test").await
    }

    /// Asserts that the TLS sessions resume on a node at the first attempt, and that the target receives the subject of
    /// the client certificate.
    async fn assert_resume(&self, node: usize, sessions: &[Session]) {
        for session in sessions {
            let transcript = self.resume(node, session).await;
            assert!(
                transcript.is_resumed() && transcript.0.contains(SUBJECT),
                "node {node}: {}",
                transcript.0
            );
        }
    }

    async fn wait_until_resumed(&self, node: usize, session: &Session, expected: bool) {
        eventually(&format!("resumption on node {node} is {expected}"), SOON, async || {
            let transcript = self.resume(node, session).await;
            let is_connected = transcript.0.contains("CONNECTED");
            (is_connected && transcript.is_resumed() == expected).then_some(()).ok_or(transcript.0)
        })
        .await;
    }

    async fn upgrade(&self, node: usize) {
        let file = self.path(&format!("n{}/node.toml", node + 1));
        retry_command(&self.fleet, &["node", "upgrade", "-f", file.to_str().unwrap()]).await;
    }
}

impl Session {
    async fn offer(&self, address: SocketAddr, server_name: &str, host: &str) -> Transcript {
        s_client(address, server_name, host, &[self.version, "-sess_in", self.file.to_str().unwrap()]).await
    }
}

/// Sends one request with `openssl s_client`. The response body lists the request headers that the target received.
async fn s_client(address: SocketAddr, server_name: &str, host: &str, arguments: &[&str]) -> Transcript {
    let mut command = Command::new("openssl");
    command.args(["s_client", "-ign_eof", "-connect", &address.to_string(), "-servername", server_name]);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().unwrap();
    let request = format!("GET /fields HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    // The write fails if the handshake has already failed, which the transcript shows.
    let _written = child.stdin.take().unwrap().write_all(request.as_bytes()).await;
    let output = timeout(SOON, child.wait_with_output()).await.expect("openssl exits in time").unwrap();
    Transcript(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

async fn wait_for_resumed_handshakes(node: &Node, count: u32) {
    let expected = format!("flotilla_tls_resumed_handshakes_total{{app=\"admin\"}} {count}");
    eventually(&expected, SOON, async || {
        let (_, metrics) = get(node.admin_address(), "/metrics").await?;
        let line = metrics.lines().find(|line| line.starts_with("flotilla_tls_resumed_handshakes_total"));
        (line == Some(&expected)).then_some(()).ok_or(format!("{line:?}"))
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn sessions_resume_on_every_node_after_upgrades_and_restarts_and_without_a_quorum() {
    let Some(mut site) = Site::start().await else { return };
    let sessions = site.new_sessions(0).await;
    for node in 0..3 {
        site.assert_resume(node, &sessions).await;
        wait_for_resumed_handshakes(site.fleet.node(node), 2).await;
    }
    site.apply_admin(&format!("{STAFF_ONLY}, http3 = true"), "balance = 'least_conn'").await;
    site.assert_resume(1, &sessions).await;

    // With its peers stopped, the new process can have the keys only from the old one.
    site.fleet.node_mut(0).kill();
    site.fleet.node(1).pause();
    site.upgrade(2).await;
    site.assert_resume(2, &sessions).await;
    site.fleet.node(1).resume();

    // Two of the three nodes have lost their keys in turn.
    site.fleet.node_mut(1).kill();
    site.fleet.node_mut(0).start().await;
    site.wait_until_resumed(0, &sessions[0], true).await;
    site.assert_resume(0, &sessions).await;
    site.assert_resume(2, &site.new_sessions(0).await).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_restarted_node_gets_the_keys_without_a_leader_but_not_from_its_disk() {
    let Some(mut site) = Site::new(TestFleet::start(PROGRAM, 5).await) else { return };
    site.apply_admin("", "").await;
    let session = site.new_session(0, "admin.test", VERSIONS[1]).await;
    site.wait_until_resumed(4, &session, true).await;
    // A node that stops in order has saved its last known good state.
    site.fleet.node_mut(3).stop().await;
    site.fleet.node_mut(0).kill();
    site.fleet.node_mut(1).kill();
    site.fleet.node(2).pause();
    site.fleet.node_mut(3).start().await;
    site.wait_until_resumed(3, &session, true).await;

    for node in 2..5 {
        site.fleet.node_mut(node).kill();
    }
    site.fleet.node_mut(3).start().await;
    site.fleet.node_mut(4).start().await;
    let new_session = site.new_session(3, "admin.test", VERSIONS[1]).await;
    site.wait_until_resumed(3, &new_session, true).await;
    assert!(!site.resume(3, &session).await.is_resumed());
}

#[tokio::test]
async fn a_ticket_does_not_bypass_another_app_or_a_changed_client_policy() {
    let Some(site) = Site::start().await else { return };
    site.apply("open", ("open.test", 9443), "", "").await;
    site.apply("twin", ("admin.test", 9444), STAFF_ONLY, "").await;
    let (shared, twin) = (site.fleet.node(1).port(9443), site.fleet.node(1).port(9444));
    for version in VERSIONS {
        let open = site.new_session(0, "open.test", version).await;
        let admin = site.new_session(0, "admin.test", version).await;
        for (session, address) in [(&open, shared), (&admin, twin)] {
            let transcript = session.offer(address, "admin.test", "admin.test").await;
            assert!(!transcript.is_resumed() && transcript.0.contains("alert"), "{}", transcript.0);
            assert!(!transcript.is_served(), "{}", transcript.0);
        }
        let transcript = open.offer(shared, "open.test", "admin.test").await;
        assert!(transcript.is_resumed() && transcript.0.contains("HTTP/1.1 421"), "{}", transcript.0);
    }

    // The client's certificate stays valid throughout, so only the binding of the ticket can prevent a resumption.
    put_secret(&site.fleet, "crl", &site.staff.crl(1, &[])).await;
    let with_crl = format!("{STAFF_ONLY}, client_crl = 'secret:crl'");
    let optional = format!("{with_crl}, client_auth = 'optional'");
    for change in 0..4 {
        let sessions = site.new_sessions(0).await;
        site.wait_until_resumed(1, &sessions[0], true).await;
        match change {
            0 => site.apply_admin(&with_crl, "").await,
            1 => site.apply_admin(&optional, "").await,
            2 => put_secret(&site.fleet, "crl", &site.staff.crl(1, &[7])).await,
            _ => put_secret(&site.fleet, "staff", &(site.staff.pem() + &Cert::ca("guests").pem())).await,
        }
        for (node, session) in (0..3).flat_map(|node| sessions.iter().map(move |session| (node, session))) {
            site.wait_until_resumed(node, session, false).await;
            assert!(!site.resume(node, session).await.0.contains(SUBJECT));
        }
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_keys_that_a_removed_member_knows_are_replaced() {
    let Some(site) = Site::start().await else { return };
    let before = site.new_sessions(2).await;
    site.assert_resume(0, &before).await;
    site.fleet.cli(["node", "remove", "n3", "--yes", "--quiet-for", "100ms"]).await.assert_exit(0);
    for node in 0..2 {
        site.wait_until_resumed(node, &before[1], false).await;
    }
    let after = site.new_sessions(0).await;
    site.wait_until_resumed(1, &after[0], true).await;
    site.assert_resume(1, &after).await;
    assert!(!site.resume(1, &before[0]).await.is_resumed());
}

/// Calls the RPC that exchanges TLS session ticket keys as a local program without a node certificate, and returns the
/// gRPC status code.
async fn request_keys(fleet: &TestFleet) -> tonic::Code {
    let status = fleet.node(0).status().await.unwrap();
    let envelope = v1::Envelope { cluster_id: status.id, from: status.nodes[1].id, to: 0 };
    let request = v1::ExchangeTicketKeysRequest { envelope: Some(envelope), keys: None };
    let channel =
        flotilla_chaos_tests::process::admin_channel(fleet.node(0).cluster_address()).await.unwrap();
    TicketKeysClient::new(channel).exchange(request).await.unwrap_err().code()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn keys_are_shared_only_once_the_cluster_has_mtls_and_only_with_members() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings::default()).await;
    fleet.add(NodeSettings::default()).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "test", "--insecure"]).await.assert_exit(0);
    fleet.join(1, 0).await;
    fleet.wait_until_settled().await;
    let Some(site) = Site::new(fleet) else { return };
    site.apply_admin("", "").await;
    for (node, other) in [(0, 1), (1, 0)] {
        let session = site.new_session(node, "admin.test", VERSIONS[1]).await;
        assert!(site.resume(node, &session).await.is_resumed());
        let transcript = site.resume(other, &session).await;
        assert!(transcript.is_served() && !transcript.is_resumed(), "{}", transcript.0);
    }
    assert_eq!(request_keys(&site.fleet).await, tonic::Code::PermissionDenied);

    site.fleet.cli(["cluster", "secure"]).await.assert_exit(0);
    wait_until_shared(&site, 0, 1).await;
    assert_eq!(request_keys(&site.fleet).await, tonic::Code::PermissionDenied);
}

async fn wait_until_shared(site: &Site, from: usize, to: usize) {
    eventually("a new session resumes on the other node", SOON, async || {
        let transcript = site.resume(to, &site.new_session(from, "admin.test", VERSIONS[1]).await).await;
        transcript.is_resumed().then_some(()).ok_or(transcript.0)
    })
    .await;
}

/// A client certificate that counts how often a server requests it, which happens only in full handshakes.
#[derive(Debug)]
struct CountedCertificate {
    key: Arc<CertifiedKey>,
    requests: AtomicUsize,
}

impl ResolvesClientCert for CountedCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.requests.fetch_add(1, SeqCst);
        Some(Arc::clone(&self.key))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn quic_client(server: &Path, client: &Path) -> (quinn::Endpoint, Arc<CountedCertificate>) {
    let pem = fs::read(client).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(&pem).unwrap()];
    let key =
        CertifiedKey::from_der(chain, PrivateKeyDer::from_pem_slice(&pem).unwrap(), &provider()).unwrap();
    let certificate = Arc::new(CountedCertificate { key: Arc::new(key), requests: AtomicUsize::new(0) });
    let mut config = client_config(roots(&fs::read_to_string(server).unwrap()), None);
    config.client_auth_cert_resolver = certificate.clone();
    (http3::endpoint(config, quinn::TransportConfig::default()), certificate)
}

/// Sends one HTTP/3 request on a new connection, and returns the request headers that the target received.
async fn get_over_http3(endpoint: &quinn::Endpoint, address: SocketAddr) -> String {
    let connection = endpoint.connect(address, "admin.test").unwrap().await.unwrap();
    let mut tasks = JoinSet::new();
    let mut send = http3::handshake(connection, &mut tasks).await.unwrap();
    let request = http::Request::get("https://admin.test/fields").body(()).unwrap();
    let mut stream = send.send_request(request).await.unwrap();
    stream.finish().await.unwrap();
    assert_eq!(stream.recv_response().await.unwrap().status(), 200);
    let mut body = Vec::new();
    while let Some(chunk) = stream.recv_data().await.unwrap() {
        bytes::BufMut::put(&mut body, chunk);
    }
    String::from_utf8(body).unwrap()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn quic_sessions_resume_on_every_node_until_the_client_policy_changes() {
    let Some(site) = Site::start().await else { return };
    site.apply_admin(&format!("{STAFF_ONLY}, http3 = true"), "").await;
    // Waits until the nodes issue tickets.
    for node in 0..3 {
        site.new_session(node, "admin.test", VERSIONS[1]).await;
    }
    let (endpoint, certificate) = quic_client(&site.path("server.pem"), &site.path("ann.pem"));
    for address in site.fleet.port(9443) {
        assert!(get_over_http3(&endpoint, address).await.contains(SUBJECT));
        assert_eq!(certificate.requests.load(SeqCst), 1);
    }
    for (node, count) in [(1, 1), (2, 1), (0, 0)] {
        wait_for_resumed_handshakes(site.fleet.node(node), count).await;
    }
    site.apply_admin(&format!("{STAFF_ONLY}, http3 = true, client_auth = 'optional'"), "").await;
    assert!(get_over_http3(&endpoint, site.fleet.node(0).port(9443)).await.contains(SUBJECT));
    assert_eq!(certificate.requests.load(SeqCst), 2);
}
