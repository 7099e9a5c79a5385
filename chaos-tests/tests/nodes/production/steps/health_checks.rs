//! Tests health checks that several apps share.

use std::sync::atomic::Ordering;

use crate::production::deployment::{Deployment, wait_until};

/// The total number of health check results that the test waits for: three rounds for two apps on three nodes.
const RESULTS: u64 = 18;

/// Checks that the apps `www` and `docs`, which have the same target and health check, share their probes: each health
/// check request yields a result for both apps.
pub(super) async fn shared(deployment: &mut Deployment) {
    let received = || deployment.targets.www_checks.load(Ordering::Relaxed);
    let (results_before, received_before) = (passed_checks(deployment).await, received());
    let (requests, results) = wait_until("the apps have new health check results", async || {
        let requests = received() - received_before;
        let results = passed_checks(deployment).await - results_before;
        (results >= RESULTS).then_some((requests, results)).ok_or(format!("{results} results"))
    })
    .await;
    // Each node may have one request whose results are not counted yet.
    assert!(requests <= results / 2 + 3, "the target received {requests} checks for {results} results");
}

/// Returns the number of passed health checks of the test apps `www` and `docs`, summed over all nodes.
async fn passed_checks(deployment: &Deployment) -> u64 {
    let mut total = 0;
    for node in &deployment.nodes[..3] {
        let (_, metrics) = node.get("/metrics").await.unwrap();
        for app in ["www", "docs"] {
            let series = format!("flotilla_target_health_checks_total{{app=\"{app}\",result=\"pass\"}} ");
            let count = metrics.lines().find_map(|line| line.strip_prefix(&series));
            total += count.unwrap_or_else(|| panic!("{} has no {series}", node.name)).parse::<u64>().unwrap();
        }
    }
    total
}
