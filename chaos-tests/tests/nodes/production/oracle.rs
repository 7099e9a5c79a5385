//! The test oracle, which validates the fleet after every test step.
//!
//! It first waits until every source of fleet status agrees with the expected state (module `views`). After that,
//! nothing is retried: every app must serve on every live node on the first attempt (module `probes`). After a step it
//! also checks the results of the background traffic and the logs.

mod cache;
mod logs;
mod probes;
mod resumption;
mod sso;
mod syslog;
mod traffic_history;
mod views;

use std::{collections::BTreeMap, sync::atomic::Ordering};

use tokio::time::Instant;

pub(super) use self::{
    logs::Logs,
    probes::{WrongKey, probe_all, probe_node},
    views::converge,
};
use super::{
    deployment::{Deployment, wait_until},
    machine::Machine,
    traffic::{Killed, Totals},
};

/// For each app, the names of the nodes that run it, and the app's highest port on each of them.
pub(super) type Placement = BTreeMap<&'static str, BTreeMap<String, u16>>;

pub(super) struct Verdict {
    pub(super) requests: Totals,
    pub(super) problems: Vec<String>,
}

/// Checks that the test cluster is in the expected state after a test step. Steps also call this midway, while a node
/// is down or a canary rollout is pending.
pub(super) async fn check(deployment: &mut Deployment) {
    deployment.nodes.iter_mut().for_each(Machine::assert_alive);
    let Deployment { nodes, balancers, expected, traffic, .. } = deployment;
    deployment.placement = converge(nodes, balancers, expected).await;
    traffic.end_outages(|killed| match killed {
        Killed::Node(address) => nodes.iter().any(|node| node.address == address && node.is_running()),
        Killed::App(_) | Killed::Balancer => true,
    });
    let result = probe_all(deployment).await;
    result.unwrap_or_else(|error| panic!("the fleet reports that all is as expected, but {error:#}"));
}

/// Checks the fleet's state, the traffic and the logs after a test step. `expected_errors` are substrings of the ERROR
/// log lines that the step may cause.
pub(super) async fn after_step(deployment: &mut Deployment, expected_errors: &[&str]) -> Verdict {
    let ended = Instant::now();
    check(deployment).await;
    syslog::check(deployment).await;
    resumption::check(deployment).await;
    cache::check().await;
    sso::check(deployment).await;
    traffic_history::check(deployment).await;
    deployment.traffic.wait_for_sessions(ended).await;
    let targets = &deployment.targets;
    for (what, count) in [("mirrored requests", &targets.mirrored), ("traces", &targets.traces)] {
        wait_until(&format!("{what} arrive"), async || {
            (count.swap(0, Ordering::Relaxed) > 0).then_some(()).ok_or("none since the last step")
        })
        .await;
    }
    let (requests, mut problems) = deployment.traffic.take_results(&deployment.balancers).await;
    problems.extend(deployment.logs.unexpected_lines(&deployment.nodes, expected_errors));
    Verdict { requests, problems }
}
