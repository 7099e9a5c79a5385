//! Tests that invalid input is rejected with a reason and an exit code that scripts can check, and that it changes
//! nothing.

use std::{
    net::{SocketAddr, TcpListener},
    time::Duration,
};

use flotilla_chaos_tests::{
    client::whoami,
    origin,
    process::{Output, TestFleet},
    spec,
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, task::JoinSet};

use crate::PROGRAM;

/// A fleet with the app `web`, which responds with `good` on port 9000 of each node.
struct Fixture {
    fleet: TestFleet,
    good: origin::Echo,
}

impl Fixture {
    async fn start(nodes: usize) -> Self {
        let fleet = TestFleet::start(PROGRAM, nodes).await;
        let good = origin::Echo::start("good");
        fleet.apply(&spec::app("web", "9000", &[good.address()], "")).await.assert_exit(0);
        Self { fleet, good }
    }

    fn good_spec(&self) -> String {
        spec::app("web", "9000", &[self.good.address()], "")
    }

    /// Returns the cluster state as text, so that a test can check that a rejected change has not modified it.
    async fn state(&self) -> String {
        let apps = self.fleet.cli(["app", "list", "-o", "json"]).await.assert_exit(0).json();
        let ports = self.fleet.cli(["app", "ports", "-o", "json"]).await.assert_exit(0).json();
        for address in self.fleet.port(9000) {
            assert_eq!(whoami(address).await.unwrap(), "good");
        }
        format!("{}\n{}", apps["items"], ports["items"])
    }
}

#[tokio::test]
async fn an_invalid_spec_is_rejected_with_its_location_and_the_reason() {
    let fixture = Fixture::start(1).await;
    let good = fixture.good_spec();
    let before = fixture.state().await;
    let broken = |from: &str, to: &str| {
        let broken = good.replacen(from, to, 1);
        assert_ne!(broken, good, "`{from}` is not in the spec");
        broken
    };
    for (spec, reason) in [
        (broken("listen", "lisen"), "lisen"),
        (broken("drain = \"2s\"", "drain = \"2 parsecs\""), "2 parsecs"),
        (broken("drain = \"2s\"", "drain = 2"), "needs a unit"),
        (broken("drain = \"2s\"", "drain = \"2\""), "needs a unit"),
        (broken("listen = [9000]", "listen = [99000]"), "99000"),
        (broken("listen = [9000]", "listen = [9000, 9000]"), "9000"),
        (broken("listen = [9000]", "listen = []"), "listen"),
        (broken("name = \"web\"", "name = \"Web_1\""), "Web_1"),
        (broken("targets = [", "targets = [\"nowhere\", "), "nowhere"),
        (broken("targets = [", "targets = [\"https://a\", "), "write \"a:443\""),
        (broken("[[app]]", "[app]"), "write `[[app]]`"),
        (good.clone() + &good, "web"),
        ("[[app".to_owned(), "apply.toml"),
    ] {
        fixture.fleet.apply(&spec).await.assert_exit(2).assert_contains(reason).assert_contains("apply.toml");
        assert_eq!(fixture.state().await, before);
    }
    fixture
        .fleet
        .cli(["app", "apply", "-f", "no-such-file.toml"])
        .await
        .assert_exit(2)
        .assert_contains("no-such-file.toml");
    assert_eq!(fixture.state().await, before);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_change_that_conflicts_with_the_fleet_is_rejected() {
    let fixture = Fixture::start(1).await;
    let before = fixture.state().await;
    let fleet = &fixture.fleet;
    let check = async |output: Output, code: i32, reason: &str| {
        output.assert_exit(code).assert_contains(reason);
        assert_eq!(fixture.state().await, before);
    };
    let file = |name: &str, spec: &str| fleet.file(name, spec);
    let target = [fixture.good.address()];

    let taken = file("taken.toml", &spec::app("blog", "9000", &target, ""));
    check(fleet.cli(["app", "apply", "-f", &taken]).await, 1, "E0201").await;
    // One conflicting app causes the whole file to be rejected.
    let half = spec::app("fine", "9100", &target, "") + &spec::app("blog", "9000", &target, "");
    check(fleet.apply(&half).await, 1, "E0201").await;
    let reserved = file("reserved.toml", &spec::app("ssh", "22", &target, ""));
    check(fleet.cli(["app", "apply", "-f", &reserved]).await, 1, "E0202").await;
    let unplaceable = "[app.placement]\nrequire = { disk = \"floppy\" }";
    let unplaceable = file("nowhere.toml", &spec::app("blog", "9100", &target, unplaceable));
    check(fleet.cli(["app", "apply", "-f", &unplaceable]).await, 1, "E0204").await;

    let next = file("next.toml", &spec::app("web", "9000, 9001", &target, ""));
    check(fleet.cli(["app", "apply", "-f", &next, "--if-version", "7"]).await, 5, "E0302").await;
    check(fleet.cli(["app", "apply", "-f", &next, "--if-version", "0"]).await, 5, "E0302").await;
    check(fleet.cli(["app", "delete", "web", "--yes", "--if-version", "7"]).await, 5, "E0302").await;
    check(fleet.cli(["app", "rollback", "web", "--to", "7"]).await, 6, "E0303").await;
    check(fleet.cli(["app", "delete", "wbe", "--yes"]).await, 6, "web").await;
    check(fleet.cli(["app", "describe", "wbe"]).await, 6, "web").await;
    check(fleet.cli(["app", "aply", "-f", &next]).await, 2, "apply").await;
    check(fleet.cli(["--addr", "127.0.0.1:1", "app", "list"]).await, 3, "127.0.0.1:1").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_port_in_use_by_another_process_stops_the_rollout_before_traffic_shifts() {
    let fixture = Fixture::start(3).await;
    let other = origin::Echo::start("other");
    let held = TcpListener::bind(fixture.fleet.node(1).port(9001)).unwrap();
    let new_spec = spec::app("web", "9000, 9001", &[other.address()], "");
    fixture.fleet.apply(&new_spec).await.assert_exit(1).assert_contains("n2").assert_contains("in use");
    for address in fixture.fleet.port(9000) {
        assert_eq!(whoami(address).await.unwrap(), "good", "at {address}");
    }
    assert!(whoami(fixture.fleet.node(0).port(9001)).await.is_err(), "no node serves the failed version");
    drop(held);
    fixture.fleet.apply(&new_spec).await.assert_exit(0);
    for address in fixture.fleet.port(9001) {
        assert_eq!(whoami(address).await.unwrap(), "other", "at {address}");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_unreachable_target_fails_the_rollout_at_its_deadline() {
    let fixture = Fixture::start(3).await;
    let dead = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let spec = spec::app("web", "9000", &[dead], "")
        .replace("healthy_deadline = \"10s\"", "healthy_deadline = \"2s\"");
    let start = tokio::time::Instant::now();
    fixture.fleet.apply(&spec).await.assert_exit(1).assert_contains(&dead.to_string());
    assert!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
    for address in fixture.fleet.port(9000) {
        assert_eq!(whoami(address).await.unwrap(), "good", "at {address}");
    }
    // A new app with an unreachable target does not affect the ports of other apps.
    let spec = spec.replace("name = \"web\"", "name = \"new\"").replace("9000", "9002");
    fixture.fleet.apply(&spec).await.assert_exit(1).assert_contains(&dead.to_string());
    assert_eq!(whoami(fixture.fleet.node(0).port(9000)).await.unwrap(), "good");
}

/// A pseudo-random number generator, deterministic for a given seed.
struct Xorshift(u64);

impl Xorshift {
    fn below(&mut self, end: u64) -> u64 {
        // Xorshift (Marsaglia).
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % end
    }

    fn bytes(&mut self, length: u64) -> Vec<u8> {
        (0..length).map(|_| u8::try_from(self.below(256)).expect("below 256")).collect()
    }

    /// Generates a protobuf-like message with random field numbers, nested up to `depth` levels.
    fn message(&mut self, depth: u32) -> Vec<u8> {
        let mut message = Vec::new();
        for _ in 0..self.below(8) {
            let field = u8::try_from(self.below(15) + 1).expect("below 16") << 3;
            match self.below(5) {
                0 => message.extend([field, u8::try_from(self.below(128)).expect("below 128")]),
                1 => message.extend([&[field | 1], self.bytes(8).as_slice()].concat()),
                2 if depth > 0 => {
                    let mut inner = self.message(depth - 1);
                    inner.truncate(127);
                    message.extend([field | 2, u8::try_from(inner.len()).expect("below 128")]);
                    message.extend(inner);
                }
                3 => message.extend([&[field | 2, 3], b"web".as_slice()].concat()),
                _ => {
                    let length = self.below(9);
                    message.extend(self.bytes(length));
                }
            }
        }
        message
    }
}

/// Calls every RPC method of a node with a random message, as a fully authorized client.
async fn send_random_rpcs(address: SocketAddr, rng: &mut Xorshift) -> Result<(), Box<dyn std::error::Error>> {
    let stream = TcpStream::connect(address).await?;
    let (client, connection) = h2::client::handshake(stream).await?;
    let mut connections = JoinSet::new();
    connections.spawn(connection);
    let mut client = client.ready().await?;
    for method in flotilla_api::RpcMethod::ALL {
        let message = rng.message(4);
        let mut framed = vec![0];
        framed.extend(u32::try_from(message.len())?.to_be_bytes());
        framed.extend(message);
        let request = http::Request::post(format!("http://{address}{}", method.path()))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        client = client.ready().await?;
        let (response, mut body) = client.send_request(request, false)?;
        body.send_data(framed.into(), true)?;
        // Watch calls never finish. The test only requires that the node keeps running.
        drop(tokio::time::timeout(Duration::from_millis(300), response).await);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_keeps_running_after_garbage_on_the_cluster_port() {
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| u64::from(std::process::id()) << 20 | 1);
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let address = fleet.node(0).cluster_address();
    let mut rng = Xorshift(seed);
    for round in 0..60 {
        if round % 3 == 0 {
            // Random bytes after a TLS prefix, after the HTTP/2 preface, or with no prefix.
            let mut stream = TcpStream::connect(address).await.unwrap();
            let prefix: &[u8] =
                [b"\x16\x03\x01\x00\xff\x01".as_slice(), b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b""]
                    [round / 3 % 3];
            let length = rng.below(500);
            let bytes = [prefix, rng.bytes(length).as_slice()].concat();
            // The node may have closed it already.
            drop(stream.write_all(&bytes).await);
        }
        send_random_rpcs(address, &mut rng).await.unwrap_or_else(|err| panic!("SEED={seed}: {err}"));
    }
    let log = fleet.node(0).log();
    assert!(!log.contains("panicked"), "SEED={seed}: {log}");
    fleet.cli(["cluster", "status"]).await.assert_exit(0);
}
