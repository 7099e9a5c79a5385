//! Tests fleet-wide rate and concurrency limits on real nodes. Simulation tests check the accuracy of the limits; these
//! tests check that they are enforced on every code path.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_chaos_tests::{
    client,
    origin::Http,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};
use futures_util::future::join_all;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use crate::PROGRAM;

/// Starts a three-node test fleet with a long `aggregator_timeout`, so that checks of fleet-wide limits do not time out
/// on a busy machine.
async fn start_fleet() -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    for _ in 0..3 {
        let extra_config = "[limits]\naggregator_timeout = '2s'\n".to_owned();
        fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    for node in 1..3 {
        fleet.join(node, 0).await;
    }
    fleet.wait_until_settled().await;
    fleet
}

async fn apply(fleet: &TestFleet, listen: &str, target: SocketAddr, settings: &str) {
    let app =
        format!("[[app]]\nname = 'web'\nlisten = ['{listen}']\ntargets = ['{target}']\ncheck = 'none'\n");
    fleet.apply(&format!("{app}rollout.min_healthy = '0s'\n{settings}")).await.assert_exit(0);
}

/// Sends a request with an `X-User` header, and returns the response; empty if the connection is closed without one.
async fn get(address: SocketAddr, user: &str) -> String {
    let mut response = String::new();
    if let Ok(mut stream) = TcpStream::connect(address).await {
        let request = format!("GET / HTTP/1.1\r\nHost: a\r\nX-User: {user}\r\nConnection: close\r\n\r\n");
        drop(stream.write_all(request.as_bytes()).await);
        drop(stream.read_to_string(&mut response).await);
    }
    response
}

/// Sends `requests` requests as `user` to the test fleet's running nodes in turn, and returns how many the rate limit
/// allowed (status 200). Asserts that all others get 429.
async fn allowed_of(fleet: &TestFleet, user: &str, requests: usize) -> usize {
    let mut allowed = 0;
    for node in fleet.nodes().iter().filter(|node| node.is_running()).cycle().take(requests) {
        let response = get(node.port(8080), user).await;
        assert!(response.starts_with("HTTP/1.1 200") || response.starts_with("HTTP/1.1 429"), "{response}");
        allowed += usize::from(response.starts_with("HTTP/1.1 200"));
    }
    allowed
}

/// Waits until a fleet-wide rate limit allows a new user exactly `expected` requests across all running nodes, which
/// shows that the nodes share the limit.
async fn wait_until_new_users_get(fleet: &TestFleet, expected: usize) {
    static USERS: AtomicUsize = AtomicUsize::new(0);
    eventually("the nodes share the limit", SOON, async || {
        for node in fleet.nodes().iter().filter(|node| node.is_running()) {
            TcpStream::connect(node.port(8080)).await.map_err(|error| error.to_string())?;
        }
        let allowed = allowed_of(fleet, &format!("user-{}", USERS.fetch_add(1, SeqCst)), 15).await;
        if allowed == expected { Ok(()) } else { Err(format!("{allowed} requests were allowed")) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_fleet_wide_rate_limit_is_exact_and_outlasts_rollouts_restarts_and_the_quorum() {
    let (mut fleet, origin) = (start_fleet().await, Http::start("a"));
    let rate = "limits.rate = { key = 'header:x-user', per_second = 10, per = '1h', scope = 'fleet', headers = true }";
    apply(&fleet, "http:8080", origin.address(), rate).await;
    wait_until_new_users_get(&fleet, 10).await;

    assert_eq!(allowed_of(&fleet, "ann", 3).await, 3);
    let fourth = get(fleet.node(0).port(8080), "ann").await;
    assert!(
        fourth.contains("RateLimit-Policy: \"app\";q=10;w=3600\r\nRateLimit: \"app\";r=6;t=14"),
        "{fourth}"
    );
    assert_eq!(allowed_of(&fleet, "ann", 30).await, 6);
    let rejected = get(fleet.node(1).port(8080), "ann").await;
    assert!(
        rejected.contains("Retry-After: 3") && rejected.contains("RateLimit: \"app\";r=0;t=3"),
        "{rejected}"
    );

    let top =
        fleet.cli(["top", "limits", "--once", "--window", "100ms", "-o", "json"]).await.assert_exit(0).json();
    let (limit, most_limited) = (&top["items"][0], json!({ "key": "ann", "count": 25 }));
    assert_eq!((&limit["scope"], &limit["topKeys"][0]), (&json!("fleet"), &most_limited), "{top}");
    let (_, metrics) = client::get(fleet.node(1).admin_address(), "/metrics").await.unwrap();
    assert!(
        metrics.contains(r#"flotilla_limit_configured{app="web",kind="rate",name="app",scope="fleet"} 10"#),
        "{metrics}"
    );
    assert!(metrics.contains(r#"name="app",result="exceeded"}"#) && !metrics.contains("ann\""), "{metrics}");

    apply(&fleet, "http:8080", origin.address(), &rate.replace(" }", ", max_keys = 1000 }")).await;
    assert_eq!(allowed_of(&fleet, "ann", 9).await, 0, "after a rollout");
    for node in 0..3 {
        fleet.node_mut(node).kill();
        fleet.node_mut(node).start().await;
        fleet.wait_until_settled().await;
        wait_until_new_users_get(&fleet, 10).await;
    }
    assert_eq!(allowed_of(&fleet, "ann", 9).await, 0, "after every node has crashed");

    fleet.node_mut(0).kill();
    wait_until_new_users_get(&fleet, 10).await;
    for command in [&["status"][..], &["top", "limits", "--once", "--window", "100ms"]] {
        eventually("the operator is told", SOON, async || {
            let output = format!("{:?}", fleet.cli(command.iter().copied()).await);
            if output.contains("not enforced exactly") { Ok(()) } else { Err(output) }
        })
        .await;
    }
    fleet.node_mut(1).kill();
    wait_until_new_users_get(&fleet, 3).await;
    assert_eq!(allowed_of(&fleet, "ann", 9).await, 0, "without a quorum");
    eventually("the status of a minority mentions the limits", SOON, async || {
        let output = format!("{:?}", fleet.cli_at(2, ["status"]).await);
        let is_complete = output.contains("has had no") && output.contains("not enforced exactly");
        if is_complete { Ok(()) } else { Err(output) }
    })
    .await;
}

#[tokio::test]
async fn a_dry_run_only_logs_and_an_enforced_limit_bans_on_every_node() {
    let (fleet, origin) = (start_fleet().await, Http::start("a"));
    let rate = |more| {
        format!("limits.rate = {{ per_second = 2, per = '1h', scope = 'fleet', ban_for = '1h'{more} }}")
    };
    apply(&fleet, "http:8080", origin.address(), &rate(", dry_run = true")).await;
    assert_eq!(allowed_of(&fleet, "ann", 12).await, 12);
    fleet.node(2).wait_for_log("rate limit exceeded (dry run)").await;

    apply(&fleet, "http:8080", origin.address(), &rate("")).await;
    get(fleet.node(0).port(8080), "ann").await;
    eventually("another node has banned the client", SOON, async || {
        let bans = fleet.cli_at(2, ["ban", "list"]).await.stdout;
        if bans.contains("127.0.0.1") { Ok(()) } else { Err(bans) }
    })
    .await;
    assert_eq!(get(fleet.node(2).port(8080), "ann").await, "");
}

/// A test upstream server that records its peak number of concurrent requests. Each request takes 30 ms.
struct CountingTarget {
    address: SocketAddr,
    peak: Arc<AtomicUsize>,
    _task: JoinSet<()>,
}

impl CountingTarget {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, peak, mut task) =
            (listener.local_addr().unwrap(), Arc::<AtomicUsize>::default(), JoinSet::new());
        let counts = (peak.clone(), Arc::<AtomicUsize>::default());
        task.spawn(async move {
            let mut requests = JoinSet::new();
            loop {
                let (mut stream, (peak, active)) = (listener.accept().await.unwrap().0, counts.clone());
                requests.spawn(async move {
                    if stream.read(&mut [0; 1024]).await.is_ok_and(|read| read > 0) {
                        peak.fetch_max(active.fetch_add(1, SeqCst) + 1, SeqCst);
                        tokio::time::sleep(Duration::from_millis(30)).await;
                        active.fetch_sub(1, SeqCst);
                        drop(
                            stream
                                .write_all(
                                    b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
                                )
                                .await,
                        );
                    }
                });
            }
        });
        Self { address, peak, _task: task }
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_target_gets_at_most_its_fleet_wide_limit_and_every_node_is_served() {
    let (fleet, target) = (start_fleet().await, CountingTarget::start().await);
    for (listen, port, limit) in [
        ("tcp:8081", 8081, "target_hard"),
        ("http:8082", 8082, "target_hard"),
        ("http:8083", 8083, "max_in_flight"),
    ] {
        let limits = format!("limits = {{ scope = 'fleet', {limit} = 2, pending_timeout = '30s' }}");
        apply(&fleet, listen, target.address, &limits).await;
        for addresses in [fleet.port(port), vec![fleet.node(2).port(port)]] {
            target.peak.store(0, SeqCst);
            let responses =
                join_all(addresses.into_iter().cycle().take(30).map(|address| get(address, "ann"))).await;
            assert!(responses.iter().all(|response| response.starts_with("HTTP/1.1 200")), "{responses:?}");
            assert_eq!(target.peak.load(SeqCst), 2, "{limit} on {listen}");
        }
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_client_has_at_most_its_fleet_wide_connections_and_regains_those_of_a_dead_node() {
    let (mut fleet, origin) = (start_fleet().await, Http::start("a"));
    apply(&fleet, "http:8080", origin.address(), "limits = { scope = 'fleet', max_connections_per_ip = 2 }")
        .await;
    let connect = async |address| {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").await?;
        stream.read_exact(&mut [0; 12]).await.map(|_| stream)
    };
    let addresses = fleet.port(8080);
    let mut open = Vec::new();
    for _ in 0..2 {
        open.push(eventually("the client connects", SOON, async || connect(addresses[2]).await).await);
    }
    for address in &addresses {
        assert!(connect(*address).await.is_err(), "a third connection to {address}");
    }
    fleet.node_mut(2).kill();
    eventually("the dead node's permits return", SOON, async || connect(addresses[0]).await).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn sessions_that_are_open_when_a_limit_becomes_fleet_wide_count_towards_it() {
    let (fleet, origin) = (start_fleet().await, Http::start("a"));
    apply(&fleet, "tcp:8080", origin.address(), "limits = { target_hard = 1 }").await;
    let mut session = TcpStream::connect(fleet.node(0).port(8080)).await.unwrap();
    session.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    session.read_u8().await.unwrap();
    apply(&fleet, "tcp:8080", origin.address(), "limits = { target_hard = 1, scope = 'fleet' }").await;
    assert_eq!(get(fleet.node(1).port(8080), "ann").await, "");
    drop(session);
    assert!(get(fleet.node(1).port(8080), "ann").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_burst_within_the_limit_keeps_its_hashed_target_and_is_not_shed() {
    let (fleet, origins) = (start_fleet().await, ["a", "b", "c"].map(Http::start));
    let targets = origins.each_ref().map(|origin| origin.address().to_string());
    let spec = format!(
        "[[app]]\nname = 'web'\nlisten = ['http:8080']\ntargets = {targets:?}\ncheck = 'none'\nrollout.min_healthy = '0s'
        balance = {{ policy = 'maglev', hash_on = 'header:x-user' }}
        limits = {{ scope = 'fleet', target_hard = 60, max_pending = 1, pending_timeout = '30s' }}"
    );
    fleet.apply(&spec).await.assert_exit(0);
    for address in fleet.port(8080) {
        let responses = join_all((0..20).map(|_| get(address, "ann"))).await;
        assert!(responses.iter().all(|response| response.starts_with("HTTP/1.1 200")), "{responses:?}");
    }
    assert_eq!(origins.iter().map(Http::requests).max(), Some(60));
}
