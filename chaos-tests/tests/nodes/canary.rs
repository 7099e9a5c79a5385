//! Tests that a new config generation that responds with 500 to one request in ten is detected at the canary step of
//! its rollout, and rolled back.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_chaos_tests::{
    client::get,
    load::Load,
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket},
    task::JoinSet,
};

use crate::PROGRAM;

/// Starts an origin that serves one request per connection. With `fails`, every tenth response has status 500.
async fn origin(fails: bool) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    #[allow(clippy::disallowed_methods, reason = "it serves until the runtime of the test ends")]
    let _server = tokio::spawn(async move {
        let mut sessions = JoinSet::new();
        for number in 0..u64::MAX {
            let (mut stream, _) = listener.accept().await.unwrap();
            sessions.spawn(async move {
                let mut head = [0; 1024];
                // A TCP health check connects without sending a request.
                let Ok(1..) = stream.read(&mut head).await else { return };
                let status = if fails && number % 10 == 0 { "500 Oh" } else { "200 OK" };
                let response = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                let _result = stream.write_all(response.as_bytes()).await;
            });
            while sessions.try_join_next().is_some() {}
        }
    });
    address
}

/// Sends one request from a loopback address derived from `client`, and returns the status code.
async fn request(client: u64, node: SocketAddr) -> std::io::Result<String> {
    let [.., third, fourth] = client.to_be_bytes();
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from(([127, 1, third, fourth], 0)))?;
    let mut stream = socket.connect(node).await?;
    stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response.split(' ').nth(1).unwrap_or_default().to_owned())
}

/// Succeeds if the Prometheus metrics of any node in the test cluster contain the given line.
async fn has_metric(fleet: &TestFleet, line: &str) -> Result<(), String> {
    let name = line.split('{').next().unwrap_or(line);
    let mut others = Vec::new();
    for node in fleet.nodes() {
        let (_, text) = get(node.admin_address(), "/metrics").await?;
        if text.lines().any(|sample| sample == line) {
            return Ok(());
        }
        others.extend(text.lines().filter(|sample| sample.starts_with(name)).map(str::to_owned));
    }
    Err(others.join("\n"))
}

#[tokio::test]
async fn a_generation_that_rejects_its_clients_is_rolled_back() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let target = origin::Http::start("origin");
    let app = |listen: &str| {
        format!(
            "[[app]]\nname = \"web\"\nlisten = [{listen}]\ntargets = [\"{}\"]\nrollout = {{ min_healthy = \"3s\" }}\n",
            target.address()
        )
    };
    fleet.apply(&app("\"http:8080\"")).await.assert_exit(0);
    let load = Load::http(fleet.port(8080), "/").per_second(100).start();
    // This traffic is the baseline with which the next version is compared.
    eventually("clients get responses", SOON, async || match load.finished() {
        200.. => Ok(()),
        count => Err(count),
    })
    .await;
    // Require a PROXY protocol header, which the clients do not send.
    let rejecting = "{ port = 8080, protocol = \"http\", proxy_protocol = \"require\", trusted_proxies = [\"127.0.0.0/8\"] }";
    fleet
        .apply(&app(rejecting))
        .await
        .assert_exit(1)
        .assert_contains("connections did not fit the `protocol`");
    let baseline = load.finished();
    eventually("the load continues", SOON, async || match load.finished() - baseline {
        100.. => Ok(()),
        count => Err(count),
    })
    .await;
    assert_eq!(get(fleet.node(0).port(8080), "/").await.unwrap().0.as_u16(), 200);
    eprintln!("{}", load.stop().await);
}

#[tokio::test]
async fn an_unchanged_error_rate_does_not_fail_a_rollout_on_the_only_node() {
    let (fleet, target) = (TestFleet::start(PROGRAM, 1).await, origin(true).await);
    let app = |more: &str| {
        format!(
            "[[app]]\nname = \"web\"\nlisten = [\"http:8080\"]\ntargets = [\"{target}\"]\ncheck = \"none\"\n\
             rollout = {{ min_healthy = \"3s\" }}\n{more}"
        )
    };
    fleet.apply(&app("")).await.assert_exit(0);
    let load = Load::http(fleet.port(8080), "/").per_second(100).start();
    eventually("clients get responses", SOON, async || match load.finished() {
        200.. => Ok(()),
        count => Err(count),
    })
    .await;
    fleet.apply(&app("compression = {}")).await.assert_exit(0);
    eprintln!("{}", load.stop().await);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_generation_that_fails_one_request_in_ten_is_rolled_back_at_the_canary_step() {
    let (good, bad) = (origin(false).await, origin(true).await);
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let check = "check = \"none\"";
    fleet.apply(&spec::app("web", "\"http:8080\"", &[good], check)).await.assert_exit(0);
    let (stop, ok, failed) =
        (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let nodes = fleet.port(8080);
    let mut clients = JoinSet::new();
    for task in 0..6_u64 {
        let (stop, ok, failed, nodes) = (stop.clone(), ok.clone(), failed.clone(), nodes.clone());
        clients.spawn(async move {
            for round in 0_u64.. {
                if stop.load(SeqCst) {
                    return;
                }
                let client = round * 6 + task;
                let node = nodes[usize::try_from(client % 3).unwrap()];
                let count = if request(client, node).await.unwrap() == "200" { &ok } else { &failed };
                count.fetch_add(1, SeqCst);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
    }
    let bad = format!(
        "[[app]]\nname = \"web\"\nlisten = [\"http:8080\"]\ntargets = [\"{bad}\"]\n{check}\n\
         rollout = {{ strategy = \"canary\", steps = [20, 100], min_healthy = \"30s\" }}\n"
    );
    let monitored = eventually("the metrics show the monitoring phase", SOON * 2, async || {
        has_metric(&fleet, "flotilla_rollout_phase{app=\"web\",phase=\"monitoring\"} 1").await
    });
    let (applied, ()) = tokio::join!(fleet.apply(&bad), monitored);
    let applied = applied.assert_exit(1);
    let (failures, successes) = (failed.load(SeqCst), ok.load(SeqCst));
    eprintln!("{applied:?}\n{failures} requests failed, {successes} succeeded");
    applied.assert_contains("rolled back");
    assert!((3..100).contains(&failures), "{failures} requests failed");
    // The old generation has all traffic again, so hundreds of further requests must all succeed.
    let (before, baseline) = (failed.load(SeqCst), ok.load(SeqCst));
    eventually("clients get responses", SOON, async || match ok.load(SeqCst) - baseline {
        300.. => Ok(()),
        more => Err(format!("{more} more")),
    })
    .await;
    assert_eq!(failed.load(SeqCst), before, "the bad generation receives no more requests");
    for line in ["rollouts_total{app=\"web\",result=\"rolled_back\"} 1", "rollout_in_progress{app=\"web\"} 0"]
    {
        eventually("the metrics show the rollback", SOON, async || {
            has_metric(&fleet, &format!("flotilla_{line}")).await
        })
        .await;
    }
    stop.store(true, SeqCst);
    while let Some(client) = clients.join_next().await {
        client.expect("every request got a response");
    }
}
