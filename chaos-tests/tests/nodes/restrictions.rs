//! Tests client bans, app pauses and maintenance mode on real nodes, including nodes that are down, frozen, newly
//! joined or upgraded.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use flotilla_chaos_tests::{
    client::get,
    poll::eventually,
    process::{Output, SOON, TestFleet},
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    time::timeout,
};

mod access;
mod bans;
mod fail2ban;
mod suspension;

/// Source addresses for test clients, distinct from the address of any node.
const CLIENT: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 201);
const OTHER_CLIENT: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 202);
const WEB: &str = "\"http:8080\"";

async fn run(fleet: &TestFleet, node: usize, command: &str) -> Output {
    fleet.cli_at(node, command.split(' ')).await
}

async fn json(fleet: &TestFleet, node: usize, command: &str) -> Value {
    run(fleet, node, &format!("{command} -o json")).await.assert_exit(0).json()
}

async fn connect_from(client: Ipv4Addr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((client, 0).into())?;
    socket.connect(to).await
}

/// Sends an HTTP GET request from the given client address. Returns the whole response as text, or else `reset` for a
/// connection reset, or the text of any other error.
async fn request_from(client: Ipv4Addr, to: SocketAddr, path: &str) -> String {
    let exchange = async {
        let (mut stream, mut response) = (connect_from(client, to).await?, String::new());
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").as_bytes())
            .await?;
        stream.read_to_string(&mut response).await.map(|_| response)
    };
    match timeout(2 * SOON, exchange).await.expect("a response in time") {
        Ok(response) => response,
        Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) => {
            "reset".to_owned()
        }
        Err(error) => error.to_string(),
    }
}

/// Asserts that the response of every running node to `client` contains `expected`.
async fn assert_all(fleet: &TestFleet, client: Ipv4Addr, expected: &str) {
    for address in fleet.port(8080) {
        let response = request_from(client, address, "/").await;
        assert!(response.contains(expected), "{client} at {address}: {response}");
    }
}

/// Waits until every running node answers a request from the IP address `client` with a response that contains the text
/// `expected`.
async fn wait_for_all(fleet: &TestFleet, client: Ipv4Addr, expected: &str) {
    for address in fleet.port(8080) {
        eventually(&format!("{client} gets {expected} at {address}"), SOON, async || {
            let response = request_from(client, address, "/").await;
            if response.contains(expected) { Ok(()) } else { Err(response) }
        })
        .await;
    }
}

/// Opens a session with an echo server, and checks that it works.
async fn open_session(client: Ipv4Addr, to: SocketAddr) -> TcpStream {
    let (mut stream, mut echoed) = (connect_from(client, to).await.unwrap(), [0; 5]);
    stream.write_all(b"ping\n").await.unwrap();
    timeout(SOON, stream.read_exact(&mut echoed)).await.unwrap().unwrap();
    stream
}

async fn assert_reset(stream: &mut TcpStream) {
    let read = timeout(Duration::from_secs(10), stream.read(&mut [0])).await.expect("the session ends");
    assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

async fn wait_for_metric(fleet: &TestFleet, node: usize, sample: &str) {
    eventually(sample, SOON, async || {
        let (_, text) = get(fleet.node(node).admin_address(), "/metrics").await?;
        let name = sample.split('{').next().unwrap();
        let samples: Vec<_> = text.lines().filter(|line| line.starts_with(name)).collect();
        if samples.contains(&sample) { Ok(()) } else { Err(samples.join("\n")) }
    })
    .await;
}

async fn upgrade(fleet: &TestFleet, node: usize) {
    let file = fleet.directory().join(fleet.node(node).name()).join("node.toml");
    run(fleet, node, &format!("node upgrade -f {}", file.display())).await.assert_exit(0);
}
