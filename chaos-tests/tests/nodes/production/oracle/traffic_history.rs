//! Checks that the traffic history, from which the dashboard draws its charts, includes every running node.

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::Value;

use crate::production::{
    deployment::{Deployment, wait_until},
    machine::{Machine, State},
    shell::try_sh,
};

/// Checks the cluster's traffic history. Its newest sample must include every node except those that are down, and
/// the last hour must contain requests. The check is retried, because a node takes up to 5 s after
/// startup to record its first sample.
pub(super) async fn check(deployment: &Deployment) {
    wait_until("the traffic history includes all running nodes", async || query(&deployment.nodes).await)
        .await;
}

async fn query(nodes: &[Machine]) -> Result<()> {
    let members = nodes.iter().filter(|node| node.state != State::NotAMember);
    let (recording, missing): (Vec<_>, Vec<_>) = members.partition(|node| node.is_running());
    let Some(node @ Machine { name, address, .. }) = recording.first() else { return Ok(()) };
    // The previous release has no such command, and needs no token on its own machine.
    let token = try_sh(&node.command(&format!("--addr {address} dashboard --token"))).await;
    let token = token.map(|token| format!("--oauth2-bearer {}", token.trim())).unwrap_or_default();
    let curl = format!(
        "ip netns exec {name} curl -sSf --noproxy '*' {token} http://{address}:7401/v1/traffic/history"
    );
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
