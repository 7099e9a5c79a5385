//! Checks that the traffic history, from which the dashboard draws its charts, includes every running node.

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::Value;

use crate::production::{
    deployment::{Deployment, wait_until},
    machine::{Machine, State},
    shell::try_sh,
};

/// Checks that the newest time step of the traffic history lacks exactly the nodes that are down or run version 0.2,
/// and that the last hour has requests. Retries, because a node that has just started takes up to 5 s to record its
/// first step.
pub(super) async fn check(deployment: &Deployment) {
    wait_until("the traffic history includes all running nodes", async || query(&deployment.nodes).await)
        .await;
}

async fn query(nodes: &[Machine]) -> Result<()> {
    let members = nodes.iter().filter(|node| node.state != State::NotAMember);
    let (recording, missing): (Vec<_>, Vec<_>) =
        members.partition(|node| node.is_running() && node.release != "0.2");
    let Some(Machine { name, address, .. }) = recording.first() else { return Ok(()) };
    let curl =
        format!("ip netns exec {name} curl -sSf --noproxy '*' http://{address}:7401/v1/traffic/history");
    let history: Value = serde_json::from_str(&try_sh(&curl).await.map_err(|error| anyhow!(error))?)?;
    let points = history["points"].as_array().context("the reply has no points")?;
    let newest = points.last().context("the history is empty")?;
    let missing: Vec<_> = missing.iter().map(|node| node.name.as_str()).collect();
    ensure!(
        newest["missingNodes"] == Value::from(missing.clone()),
        "expected {missing:?} to be missing: {newest}"
    );
    ensure!(points.iter().any(|point| point["requests"] != 0), "no requests were recorded: {history}");
    Ok(())
}
