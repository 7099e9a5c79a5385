//! Compares the fleet status reported by CLI commands, `/readyz` and the load balancer with the state that the test
//! expects.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::try_join_all;
use serde_json::Value;

use super::Placement;
use crate::production::{
    balancer::Balancers,
    clients::CLIENTS,
    deployment::{ExpectedState, try_flotilla, wait_until},
    machine::{Machine, State},
    shell::try_sh,
    site::PREVIOUS,
};

/// The exit code of commands that need a leader and find none.
const NO_LEADER: i32 = 4;

/// Waits until the CLI output, `/readyz` and the load balancer all agree with the cluster state that the test expects,
/// and returns the nodes and ports on which each app is served.
pub(in crate::production) async fn converge(
    nodes: &[Machine],
    balancers: &Balancers,
    expected: &ExpectedState,
) -> Placement {
    match expected.has_quorum {
        true => wait_until("`cluster status` agrees", async || cluster_status(nodes).await).await,
        false => wait_until("no node has a leader", async || no_quorum(nodes).await).await,
    }
    let placement = wait_until("`app ports`, /readyz and the balancer agree", async || {
        let placement = app_ports(nodes).await?;
        let behind = node_behind_the_log(nodes).await;
        readyz(nodes, &placement, behind).await?;
        balancer_state(nodes, balancers, &placement, behind).await?;
        anyhow::Ok(placement)
    })
    .await;
    if expected.has_quorum {
        tokio::join!(
            wait_until("`app list` agrees", async || app_list(nodes, &placement, expected).await),
            wait_until("all replicas hold the same state", async || replicas(nodes).await),
        );
    }
    wait_until("`status` agrees", async || status_command(nodes, &placement, expected).await).await;
    wait_until("`check` agrees", async || check_command(nodes, expected).await).await;
    placement
}

/// Whether the test expects a node to serve traffic, given the state that it has put the node in.
pub(super) fn should_serve(node: &Machine) -> bool {
    match node.state {
        State::Up | State::BadDisk => true,
        State::NotAMember | State::Down | State::Drained => false,
    }
}

/// Whether the rollout that may run beside a step came after a node's disk had failed.
fn has_missed_overlap(nodes: &[Machine], health: &Value) -> bool {
    let reason = |node: &Machine| format!("{}: the node cannot apply changes because of its disk", node.name);
    health["name"] == "docs"
        && nodes.iter().any(|node| matches!(node.state, State::BadDisk) && health["reason"] == reason(node))
}

/// Returns the node that has left the balancers, because the log has grown since its disk failed.
async fn node_behind_the_log(nodes: &[Machine]) -> Option<IpAddr> {
    let node = nodes.iter().find(|node| node.state == State::BadDisk)?;
    let (_, reason) = node.get("/readyz?app=www").await.ok()?;
    reason.contains("cannot follow the log").then_some(node.address.into())
}

async fn json(arguments: &str) -> Result<Value> {
    let output = try_flotilla(&format!("{arguments} -o json")).await;
    ensure!(output.code == Some(0), "{output}");
    Ok(output.json())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

async fn cluster_status(nodes: &[Machine]) -> Result<()> {
    let status = json("cluster status").await?;
    let wanted = nodes.iter().filter_map(|node| {
        let state = match node.state {
            State::NotAMember => return None,
            State::Down => "unreachable",
            State::Up => "ready",
            State::Drained => "draining",
            State::BadDisk => "disk fails",
        };
        Some((node.name.as_str(), state))
    });
    let members = items(&status["nodes"]).map(|node| (text(&node["name"]), text(&node["state"])));
    let mut members: Vec<_> = members.filter(|(_, state)| *state != "left").collect();
    members.sort_unstable();
    let wanted: Vec<_> = wanted.collect();
    ensure!(members == wanted, "expected the members {wanted:?}, found {members:?}");
    let is_impaired = nodes.iter().any(|node| matches!(node.state, State::Down | State::BadDisk));
    let health = if is_impaired { "degraded" } else { "healthy" };
    ensure!(status["health"] == health && status["voters"] == 3, "expected {health} with 3 voters: {status}");
    ensure!(status["trust"] == "closed", "mTLS is off: {status}");
    ensure!(items(&status["alarms"]).count() == 0, "alarms: {}", status["alarms"]);
    ensure!(is_impaired || items(&status["troubles"]).count() == 0, "{}", status["troubles"]);
    Ok(())
}

async fn no_quorum(nodes: &[Machine]) -> Result<()> {
    for node in nodes.iter().filter(|node| node.is_running()) {
        let output = try_flotilla(&format!("--addr {} cluster status", node.address)).await;
        ensure!(output.code == Some(NO_LEADER), "{output}");
    }
    Ok(())
}

/// Returns the nodes and ports that each app of the test deployment is assigned to. Asserts that every app is assigned
/// to all nodes that serve traffic, except the app `reports`, which must be on exactly two.
async fn app_ports(nodes: &[Machine]) -> Result<Placement> {
    let ports = json("app ports").await?;
    let mut placement = Placement::new();
    // The client of `api` also checks `docs` and `help`, which share its host.
    for app in CLIENTS.iter().map(|client| client.app).chain(["docs", "help", "syslog"]) {
        let serving = items(&ports["items"]).filter(|port| port["app"] == app && port["desired"] == "serve");
        let assigned =
            serving.map(|port| (text(&port["node"]).to_owned(), port["port"].to_string().parse().unwrap()));
        // Sorted, so that a port which the fleet has allocated is the one that is kept.
        let assigned: BTreeMap<String, u16> = assigned.collect::<BTreeSet<_>>().into_iter().collect();
        let is_assigned = |node: &Machine| assigned.contains_key(&node.name);
        let is_complete = match app {
            "reports" => assigned.len() == 2,
            _ => nodes.iter().filter(|node| should_serve(node)).all(is_assigned),
        };
        let on_drained = nodes.iter().any(|node| node.state == State::Drained && is_assigned(node));
        ensure!(is_complete && !on_drained, "{app} is assigned to {assigned:?}");
        placement.insert(app, assigned);
    }
    Ok(placement)
}

fn serving_nodes(nodes: &[Machine], placement: &Placement, app: &str) -> BTreeSet<IpAddr> {
    let serving = nodes.iter().filter(|node| {
        should_serve(node) && placement.get(app).is_some_and(|on| on.contains_key(&node.name))
    });
    serving.map(|node| node.address.into()).collect()
}

async fn readyz(nodes: &[Machine], placement: &Placement, behind: Option<IpAddr>) -> Result<()> {
    for node in nodes.iter().filter(|node| node.is_running()) {
        let apps =
            placement.iter().map(|(app, on)| (format!("/readyz?app={app}"), on.contains_key(&node.name)));
        for (path, is_assigned) in apps.chain([("/readyz".to_owned(), true)]) {
            let (status, reason) =
                node.get(&path).await.map_err(|error| anyhow!("{}: {error}", node.name))?;
            let is_behind = behind == Some(node.address.into());
            let wanted = if should_serve(node) && is_assigned && !is_behind { 200 } else { 503 };
            ensure!(status == wanted, "{}{path} is {status}: {reason}", node.name);
        }
    }
    Ok(())
}

/// Compares the nodes that should receive traffic with the live state of HAProxy and nftables.
async fn balancer_state(
    nodes: &[Machine],
    balancers: &Balancers,
    placement: &Placement,
    behind: Option<IpAddr>,
) -> Result<()> {
    let ready_nodes = |app: &str| {
        let mut ready = serving_nodes(nodes, placement, app);
        ready.retain(|node| Some(*node) != behind);
        ready
    };
    for balancer in &balancers.machines {
        let backends = balancer.backends().await.map_err(anyhow::Error::msg)?;
        ensure!(backends.len() == 9, "the backends are {backends:?}");
        for (backend, found) in backends {
            // All other apps run on every node.
            let wanted = ready_nodes(if backend == "tcp_8080" { "reports" } else { "www" });
            ensure!(found == wanted, "backend {backend} uses {found:?}, expected {wanted:?}");
        }
        for (port, app) in [(53, "dns"), (443, "www")] {
            let (found, wanted) = (balancer.udp_nodes(port).await, ready_nodes(app));
            ensure!(found == wanted, "UDP port {port} goes to {found:?}, expected {wanted:?}");
        }
    }
    Ok(())
}

async fn app_list(nodes: &[Machine], placement: &Placement, expected: &ExpectedState) -> Result<()> {
    let list = json("app list").await?;
    let names: Vec<_> = items(&list["items"]).map(|app| text(&app["name"])).collect();
    ensure!(names.iter().eq(placement.keys()), "the apps are {names:?}");
    for app in items(&list["items"]) {
        let name = text(&app["name"]);
        let serving = serving_nodes(nodes, placement, name).len();
        let state = match name {
            "shop" if expected.canary.is_some() => "rolling out",
            "shop" if expected.is_rolled_back => "rolled back",
            _ if serving < placement[name].len() || has_missed_overlap(nodes, &app["health"]) => "degraded",
            _ => "serving",
        };
        ensure!(
            app["state"] == state && app["nodesServing"] == serving,
            "expected {state} on {serving} nodes: {app}"
        );
        if let Some(version) = expected.versions.get(name).filter(|_| state != "rolling out") {
            let is_current = |target: &Value| text(target).ends_with(&format!(":{version}"));
            ensure!(items(&app["targets"]).all(is_current), "expected targets on port {version}: {app}");
        }
    }
    Ok(())
}

/// Checks that all running nodes have the same applied Raft index, and read the same certificates and apps from their
/// local replicas. The nodes themselves compare a digest of the whole state, and report a mismatch as an alarm in
/// `cluster status`.
async fn replicas(nodes: &[Machine]) -> Result<()> {
    let replicas: Vec<_> =
        nodes.iter().filter(|node| matches!(node.state, State::Up | State::Drained)).collect();
    let applied = try_join_all(replicas.iter().map(|node| applied_index(node))).await?;
    ensure!(applied.iter().all(|index| *index == applied[0]), "{applied:?}");
    for command in ["cert list", "app get --all"] {
        // On its own machine the user of a node needs no certificate.
        let read = async |node: &&Machine| {
            let command = node.command(&format!("--addr {} {command} -o json", node.address));
            stored_fields(&try_sh(&command).await.map_err(anyhow::Error::msg)?)
        };
        // Each release prints the same spec in its own way.
        let (previous, current): (Vec<_>, Vec<_>) =
            replicas.iter().partition(|node| node.release == PREVIOUS);
        for nodes in [previous, current] {
            let states = try_join_all(nodes.into_iter().map(&read)).await?;
            ensure!(states.iter().all(|state| *state == states[0]), "`{command}` differs: {states:?}");
        }
    }
    Ok(())
}

/// Removes from a JSON certificate list the fields that a node computes rather than stores: which hosts and apps use a
/// certificate.
fn stored_fields(list: &str) -> Result<Value> {
    let mut list: Value = serde_json::from_str(list)?;
    list.as_object_mut().context("the list is not an object")?.remove("hosts");
    for item in list["items"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        item.remove("apps");
    }
    Ok(list)
}

async fn applied_index(node: &Machine) -> Result<String> {
    let (_, metrics) = node.get("/metrics").await.map_err(anyhow::Error::msg)?;
    let line = metrics.lines().find(|line| line.starts_with("flotilla_raft_applied_index"));
    line.map(str::to_owned).context("no applied index")
}

/// Checks that `flotilla status` reports each faulty node exactly once, and does not report any app as impaired because
/// of such a node.
async fn status_command(nodes: &[Machine], placement: &Placement, expected: &ExpectedState) -> Result<()> {
    if !expected.has_quorum {
        for node in nodes.iter().filter(|node| node.is_running()) {
            let output = try_flotilla(&format!("--addr {} status -o json", node.address)).await;
            ensure!(output.code == Some(NO_LEADER) && output.json()["state"] == "unknown", "{output}");
        }
        return Ok(());
    }
    let status = json("status").await?;
    let faulty = nodes.iter().filter(|node| matches!(node.state, State::Down | State::BadDisk));
    let mut wanted: Vec<&str> = faulty.map(|node| node.name.as_str()).collect();
    wanted.extend((expected.is_rolled_back && expected.canary.is_none()).then_some("shop"));
    let faults = items(&status["problems"]).filter(|problem| problem["severity"] != "info");
    let mut subjects: Vec<&str> = faults.map(|problem| text(&problem["subject"])).collect();
    subjects.sort_unstable();
    ensure!(subjects == wanted, "expected problems of {wanted:?}: {}", status["problems"]);
    ensure!(status["state"] == if wanted.is_empty() { "healthy" } else { "degraded" }, "{}", status["state"]);
    for app in items(&status["apps"]) {
        let name = text(&app["name"]);
        let serving = serving_nodes(nodes, placement, name).len();
        let state = match name {
            _ if expected.in_maintenance == Some(name) => "maintenance",
            _ if has_missed_overlap(nodes, app) => "degraded",
            _ => "healthy",
        };
        ensure!(
            app["state"] == state && app["nodesServing"] == serving,
            "expected {state} on {serving} nodes: {app}"
        );
    }
    Ok(())
}

/// Verifies that `flotilla check` succeeds if and only if the test cluster has a quorum and no node is down or has a
/// failing disk, and that it does not warn about the shipped apps.
async fn check_command(nodes: &[Machine], expected: &ExpectedState) -> Result<()> {
    let is_broken =
        !expected.has_quorum || nodes.iter().any(|node| matches!(node.state, State::Down | State::BadDisk));
    let output = try_flotilla("check -o json").await;
    ensure!((output.code == Some(0)) != is_broken, "{output}");
    let report = if is_broken { Value::Null } else { output.json() };
    let mut checks = items(&report["sections"]).flat_map(|section| items(&section["checks"]));
    let is_about_a_spec = |check: &&Value| ["W0715", "W0716"].contains(&text(&check["code"]));
    let warning = checks.find(is_about_a_spec);
    ensure!(warning.is_none(), "the sample's own apps cause a warning: {warning:?}");
    Ok(())
}
