//! Tests container discovery against a mock of the Docker Engine API, for states that are hard to set up with a real
//! engine. The test with Podman is in the `sources` module.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_chaos_tests::{
    client::get,
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{
    net::{UdpSocket, UnixListener},
    task::JoinSet,
    time::timeout,
};

use crate::PROGRAM;

/// A test fixture with a Flotilla node that discovers containers through a mock Docker Engine API.
struct Fixture {
    fleet: TestFleet,
    /// The mock Docker Engine API's details of each running container, by id. If a container's details are null, a
    /// request to inspect it fails.
    containers: Arc<Mutex<BTreeMap<&'static str, Value>>>,
    _server: JoinSet<()>,
}

impl Fixture {
    async fn start() -> Self {
        let mut fleet = TestFleet::empty(PROGRAM);
        let socket = fleet.directory().join("engine.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let (containers, mut server) = (Arc::<Mutex<_>>::default(), JoinSet::new());
        let served = Arc::clone(&containers);
        server.spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let service = service_fn(|request: http::Request<_>| {
                    std::future::ready(respond(&served.lock().unwrap(), request.uri().path()))
                });
                // The node may be killed during a request.
                drop(
                    http1::Builder::new()
                        .keep_alive(false)
                        .serve_connection(TokioIo::new(stream), service)
                        .await,
                );
            }
        });
        let environment = vec![("DOCKER_HOST".to_owned(), format!("unix://{}", socket.display()))];
        fleet.add(NodeSettings { environment, ..NodeSettings::default() }).await;
        fleet.init(0).await;
        Self { fleet, containers, _server: server }
    }

    fn run(&self, id: &'static str, details: Value) {
        self.containers.lock().unwrap().insert(id, details);
    }

    fn stop(&self, id: &str) {
        self.containers.lock().unwrap().remove(id);
    }

    async fn apply(&self, listen: &str) {
        self.fleet
            .apply(&spec::app("web", listen, &["docker:app=web"], "check = \"none\""))
            .await
            .assert_exit(0);
    }

    /// Waits until exactly the `expected` test backends respond through the proxy. Each is identified by the body of
    /// its 200 responses.
    async fn wait_for_origins(&self, expected: &[&str]) {
        eventually(&format!("exactly {expected:?} respond"), SOON, async || {
            let mut bodies = std::collections::BTreeSet::new();
            for _ in 0..20 {
                let (status, body) = get(self.fleet.node(0).port(8080), "/").await?;
                bodies.extend((status == 200).then(|| body.trim().to_owned()));
            }
            if bodies.iter().eq(expected) { Ok(()) } else { Err(format!("{bodies:?}")) }
        })
        .await;
    }
}

/// Returns a mock Docker Engine API's response to a request for `path`. The mock has no event stream, so the node polls
/// it for containers.
fn respond(containers: &BTreeMap<&str, Value>, path: &str) -> http::Result<http::Response<String>> {
    let id = path.strip_circumfix("/containers/", "/json");
    let (status, body) = match id.and_then(|id| containers.get(id)) {
        Some(Value::Null) => (500, json!({ "message": "failed" })),
        Some(details) => (200, details.clone()),
        None if path == "/containers/json" => {
            let labeled = containers.iter().filter(|(_, details)| details["Config"]["Labels"] != json!({}));
            (200, labeled.map(|(id, _)| json!({ "Id": id })).collect())
        }
        None => (404, Value::Null),
    };
    http::Response::builder().status(status).body(body.to_string())
}

/// Returns the mock Docker API's JSON description of a container that has the label `app=web` and exposes the port of
/// `address`.
fn container(address: SocketAddr, protocol: &str) -> Value {
    json!({
        "State": { "Running": true },
        "Config": { "Labels": { "app": "web" }, "ExposedPorts": { format!("{}/{protocol}", address.port()): {} } },
        "NetworkSettings": { "Networks": { "bridge": { "IPAddress": address.ip() } } },
    })
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_stopped_container_gets_no_traffic_whatever_is_wrong_with_the_others() {
    let fixture = Fixture::start().await;
    // The origins keep running, like other containers that get the addresses of stopped ones.
    let [one, two] = ["one", "two"].map(origin::Http::start);
    fixture.run("one", container(one.address(), "tcp"));
    fixture.run("two", container(two.address(), "tcp"));
    fixture.run("worker", json!({ "State": { "Running": true }, "Config": { "Labels": { "app": "web" } } }));
    fixture.apply("\"http:8080\"").await;
    fixture.wait_for_origins(&["one", "two"]).await;

    fixture.run("two", Value::Null);
    fixture.stop("one");
    fixture.wait_for_origins(&["two"]).await;
    fixture.stop("two");
    fixture.wait_for_origins(&[]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_container_that_shares_a_network_stack_has_the_address_of_its_owner() {
    let fixture = Fixture::start().await;
    let origin = origin::Http::start("web");
    let (mut owner, mut web) = (container(origin.address(), "tcp"), container(origin.address(), "tcp"));
    owner["Config"] = json!({ "Labels": {} });
    web["HostConfig"] = json!({ "NetworkMode": "container:vpn" });
    web["NetworkSettings"] = json!({ "Networks": {} });
    fixture.run("vpn", owner);
    fixture.run("web", web);
    fixture.apply("\"http:8080\"").await;
    fixture.wait_for_origins(&["web"]).await;
}

#[tokio::test]
async fn a_udp_app_uses_the_udp_port_of_a_container_that_also_has_a_tcp_port() {
    let fixture = Fixture::start().await;
    let target = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut details = container(target.local_addr().unwrap(), "udp");
    details["Config"]["ExposedPorts"]["1/tcp"] = json!({});
    fixture.run("dns", details);
    fixture.apply("\"udp:5300\"").await;
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    eventually("a datagram reaches the container", SOON, async || {
        client.send_to(b"x", fixture.fleet.node(0).port(5300)).await.unwrap();
        timeout(Duration::from_secs(1), target.recv(&mut [0; 8])).await.map(Result::unwrap)
    })
    .await;
}
