//! Measures the sync delay of load balancers: from when the leader knows that a node serves until the change is
//! observed in the balancer.

use flotilla_chaos_tests::{client::get, peers, process::TestFleet};

use super::support::{fleet_with_web, wait_for_balancer};

const CHANGES: usize = 60;

/// Returns the leader's histogram of load balancer update delays: ascending upper bounds in seconds, with cumulative
/// counts.
async fn delay_histogram(fleet: &TestFleet, balancer: &str) -> Vec<(f64, u64)> {
    let leader = fleet.leader().await;
    let (_, metrics) = get(fleet.node(leader).admin_address(), "/metrics").await.unwrap();
    let label = format!("balancer=\"{balancer}\"");
    let buckets = metrics
        .lines()
        .filter(|line| line.starts_with("flotilla_balancer_delay_seconds_bucket") && line.contains(&label));
    let read = |line: &str| {
        let (_, bound) = line.split_once("le=\"").unwrap();
        let bound = bound.split('"').next().unwrap().replace("+Inf", "inf");
        (bound.parse().unwrap(), line.rsplit(' ').next().unwrap().parse().unwrap())
    };
    buckets.map(read).collect()
}

/// Returns the upper bound, in milliseconds, of the latency histogram bucket that contains the given percentile.
fn quantile(buckets: &[(f64, u64)], percent: u64) -> f64 {
    let all = buckets.last().unwrap().1;
    let rank = (all * percent).div_ceil(100);
    buckets.iter().find(|(_, count)| *count >= rank).unwrap().0 * 1000.0
}

async fn measure(fleet: &TestFleet, balancer: &str) {
    let all = ["n1 ready", "n2 ready", "n3 ready"];
    wait_for_balancer(fleet, balancer, "in sync", &all).await;
    let before = delay_histogram(fleet, balancer).await;
    for _ in 0..CHANGES / 2 {
        fleet.cli("node drain n2 --quiet-for 1h --deadline 3h --no-wait".split(' ')).await.assert_exit(0);
        wait_for_balancer(fleet, balancer, "in sync", &["n1 ready", "n2 drain", "n3 ready"]).await;
        fleet.cli(["node", "undrain", "n2"]).await.assert_exit(0);
        wait_for_balancer(fleet, balancer, "in sync", &all).await;
    }
    let mut after = delay_histogram(fleet, balancer).await;
    for ((_, count), (_, before)) in after.iter_mut().zip(&before) {
        *count -= before;
    }
    let changes = after.last().unwrap().1;
    eprintln!(
        "{balancer}: {changes} changes, p50 within {} ms, p99 within {} ms; {after:?}",
        quantile(&after, 50),
        quantile(&after, 99)
    );
    assert!(changes >= CHANGES as u64 / 2, "{changes}");
}

/// Measures how long HAProxy and Envoy take to apply endpoint updates. Run it with `cargo test --release --workspace
/// --test nodes -- follow_within --ignored --nocapture`.
#[tokio::test]
#[ignore = "a measurement"]
async fn manual_haproxy_and_envoy_follow_within() {
    if peers::program("haproxy").is_none() || peers::program("envoy").is_none() {
        return;
    }
    let (fleet, _echo) = fleet_with_web().await;
    let haproxy = super::haproxy::start(&fleet, 6).unwrap();
    super::haproxy::add(&fleet, &haproxy).await;
    measure(&fleet, "edge").await;
    drop(haproxy);
    fleet.cli(["balancer", "remove", "edge"]).await.assert_exit(0);
    let _envoy = super::envoy::start(&fleet, false).unwrap();
    fleet.cli(["balancer", "add", "envoy", "mesh", "--port", "7403"]).await.assert_exit(0);
    measure(&fleet, "mesh").await;
}
