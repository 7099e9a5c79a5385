//! Tests that a single spec setting enables HTTP/3 on every node, and that clients get a QUIC stateless reset after a
//! node's process dies.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use flotilla_chaos_tests::{
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
};
use flotilla_test_tls::{Cert, client_config, http3, roots};
use quinn::{Connection, ConnectionError, Endpoint, TransportConfig};
use tokio::{task::JoinSet, time::timeout};

use crate::PROGRAM;

/// Creates a QUIC client that trusts the CA in the file `root`, sends frequent keep-alives and has no idle timeout.
pub(crate) fn client(root: &Path) -> Endpoint {
    let mut transport = TransportConfig::default();
    transport.keep_alive_interval(Some(Duration::from_millis(100))).max_idle_timeout(None);
    http3::endpoint(client_config(roots(&fs::read_to_string(root).unwrap()), None), transport)
}

pub(crate) async fn connect(endpoint: &Endpoint, address: SocketAddr) -> Result<Connection, ConnectionError> {
    let connecting = endpoint.connect(address, "shop.internal").unwrap();
    timeout(SOON, connecting).await.expect("the handshake ends in time")
}

/// Asserts that a QUIC connection is closed by a stateless reset after the node that served it has restarted. The test
/// client has no idle timeout, so nothing but that reset can close the connection.
async fn assert_stateless_reset(connection: Connection) {
    let error = timeout(SOON, connection.closed()).await.expect("the connection is reset in time");
    assert_eq!(error, ConnectionError::Reset);
}

fn spec(listen: &str, tls: &str, target: SocketAddr) -> String {
    format!(
        "[[app]]\nname = \"web\"\nlisten = [\"https:{listen}\"]\nhosts = [\"shop.internal\"]\n\
         tls = {{ {tls}, http3 = true }}\ntargets = [\"{target}\"]\ncheck = \"none\""
    )
}

#[tokio::test]
async fn one_spec_setting_enables_http3_on_all_nodes() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Http::start("in");
    fleet.apply(&spec("9443", "internal = true", echo.address())).await.assert_exit(0);
    let root = fleet.directory().join("root.pem");
    fs::write(&root, fleet.cli(["cert", "ca"]).await.assert_exit(0).stdout).unwrap();
    let endpoint = client(&root);
    let fetch_alt_svc = async |address| {
        let connection = connect(&endpoint, address).await.unwrap();
        let mut tasks = JoinSet::new();
        let mut send = http3::handshake(connection, &mut tasks).await.unwrap();
        let request = http::Request::get("https://shop.internal:9443/").body(()).unwrap();
        let mut stream = send.send_request(request).await.unwrap();
        stream.finish().await.unwrap();
        let response = stream.recv_response().await.unwrap();
        assert_eq!(response.status(), 200);
        response.headers()["alt-svc"].to_str().unwrap().to_owned()
    };
    for address in fleet.port(9443) {
        assert_eq!(fetch_alt_svc(address).await, "h3=\":9443\"; ma=86400");
    }

    let connection = connect(&endpoint, fleet.port(9443)[0]).await.unwrap();
    fleet.node_mut(0).kill();
    fleet.node_mut(0).start().await;
    assert_stateless_reset(connection).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn clients_of_a_killed_proxy_get_a_stateless_reset() {
    let directory = tempfile::tempdir().unwrap();
    let [certificate, key, file] = ["web.pem", "web.key", "web.toml"].map(|name| directory.path().join(name));
    let leaf = Cert::self_signed(&["shop.internal"]);
    fs::write(&certificate, leaf.pem()).unwrap();
    fs::write(&key, leaf.key_pem()).unwrap();
    let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let tls = format!("certificate = {{ cert = {certificate:?}, key = {key:?} }}");
    fs::write(&file, spec(&address.to_string(), &tls, ([127, 0, 0, 1], 1).into())).unwrap();
    let start = || {
        let mut proxy = Command::new(PROGRAM);
        proxy.args(["proxy", "--workers", "2", "-f"]).arg(&file).env("FLOTILLA_UNDER_TEST", "1");
        proxy.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap()
    };
    let endpoint = client(&certificate);
    let mut proxy = start();
    let connection = eventually("the proxy serves", SOON, async || {
        tokio::net::TcpStream::connect(address).await.map_err(|err| err.to_string())?;
        connect(&endpoint, address).await.map_err(|err| err.to_string())
    })
    .await;
    proxy.kill().and_then(|()| proxy.wait()).unwrap();
    let mut next = start();
    assert_stateless_reset(connection).await;
    next.kill().and_then(|()| next.wait()).unwrap();
}
