//! Test steps that change apps as a CI system would: as a deployer with limited permissions.

use crate::production::{
    deployment::{Deployment, Role, flotilla, wait_until},
    machine::State,
    oracle,
    shell::try_sh,
    site::{self, NODE_ADDRESSES, WORK},
    targets::{SLOW_VERSION, VERSIONS},
};

/// The index of the test's fourth node, which joins the cluster with a join token.
const N4: usize = 3;

/// Test step: switches the app `api` from one of its two backend versions to the other, with a node-by-node rollout.
pub(super) async fn apply(deployment: &mut Deployment) {
    switch_api(deployment, "app apply -f apps/api.toml").await;
    let error = try_as_deployer("app rollback postgres").await.unwrap_err();
    assert!(error.contains("E060"), "the deployer must be refused for an app of another team: {error}");
    check_teams(deployment).await;
}

/// Test step: two commits follow each other closely, and then a fix must not wait for a canary.
pub(super) async fn overlapping_applies(deployment: &mut Deployment) {
    switch_api(deployment, "app apply -f apps/api.toml --no-wait").await;
    let description = "description = \"the second commit\"\nlabels ";
    site::edit("apps/api.toml", "labels ", description);
    as_deployer("app apply -f apps/api.toml").await;
    oracle::check(deployment).await;
    site::edit("apps/api.toml", description, "labels ");
    switch_api(deployment, "app apply -f apps/api.toml --now").await;

    start_canary(deployment).await;
    as_deployer("app apply -f apps/shop.toml --now").await;
    let (_, version) = deployment.expected.canary.take().unwrap();
    deployment.expected.versions.insert("shop", version);
}

/// Undoes [`apply`].
pub(super) async fn roll_back_api(deployment: &mut Deployment) {
    switch_api(deployment, "app rollback api").await;
}

async fn switch_api(deployment: &mut Deployment, command: &str) {
    let (old, new) = versions(deployment, "api");
    for host in ["10.0.1.31", "10.0.1.32"] {
        site::edit("apps/api.toml", &format!("{host}:{old}"), &format!("{host}:{new}"));
    }
    // A CLI sends no spec to the nodes of an earlier release.
    let result = try_with_release(deployment.nodes[0].release, command).await;
    result.unwrap_or_else(|output| panic!("`{command}` failed:\n{output}"));
    deployment.expected.versions.insert("api", new);
}

pub(super) async fn canary(deployment: &mut Deployment) {
    start_canary(deployment).await;
    oracle::check(deployment).await;
    promote(deployment, "").await;
}

/// Test step: rolls out a version that is too slow, so that the rollout's latency check rolls it back although no
/// request fails.
pub(super) async fn automatic_rollback(deployment: &mut Deployment) {
    let (stable, _) = versions(deployment, "shop");
    edit_shop(stable, SLOW_VERSION);
    let output = try_as_deployer("app apply -f apps/shop.toml").await.unwrap_err();
    assert!(output.contains("rolled back") && output.contains("took longer than"), "{output}");
    edit_shop(SLOW_VERSION, stable);
    deployment.expected.is_rolled_back = true;
}

/// Tests that a manual rollback completes without promotion, although the app's normal rollouts wait for a canary to be
/// promoted.
pub(super) async fn manual_rollback(deployment: &mut Deployment) {
    let (old, new) = versions(deployment, "shop");
    start_canary(deployment).await;
    promote(deployment, " --full").await;
    as_deployer("app rollback shop").await;
    edit_shop(new, old);
    deployment.expected.versions.insert("shop", old);
}

/// Test step: checks that a node that joins the cluster, or returns from a drain, serves the stable version of an app
/// while the app's canary awaits promotion.
pub(super) async fn join_and_drain(deployment: &mut Deployment) {
    let canary = start_canary(deployment).await;
    let token = flotilla("cluster token create").await.stdout;
    std::fs::write(format!("{}/etc/join.token", deployment.nodes[N4].root()), token).unwrap();
    deployment.start_empty_node(N4).await;
    oracle::check(deployment).await;

    let chosen = deployment.choose(Role::Leader).await;
    let index = if deployment.nodes[chosen].name == canary { (chosen + 1) % 3 } else { chosen };
    drain(deployment, index).await;
    promote(deployment, " --full").await;

    flotilla(&format!("node remove n4 --yes {DRAIN}")).await;
    let n4 = &mut deployment.nodes[N4];
    n4.wait_for_exit().await;
    n4.wipe().await;
    n4.state = State::NotAMember;
}

/// Drains a node and brings it back.
pub(super) async fn drain(deployment: &mut Deployment, index: usize) {
    let name = deployment.nodes[index].name.clone();
    for (command, state) in
        [(format!("node drain {name} {DRAIN}"), State::Drained), (format!("node undrain {name}"), State::Up)]
    {
        flotilla(&command).await;
        deployment.nodes[index].state = state;
        oracle::check(deployment).await;
    }
}

const DRAIN: &str = "--quiet-for 1s --deadline 1m";

/// Starts a rollout that switches the test app `shop` to the other of two backend versions, waits until the canary
/// awaits promotion, and returns the name of the canary node.
async fn start_canary(deployment: &mut Deployment) -> String {
    let (old, new) = versions(deployment, "shop");
    edit_shop(old, new);
    as_deployer("app apply -f apps/shop.toml --no-wait").await;
    let rollout = wait_until("the canary waits for its promotion", async || {
        let rollout = flotilla("app describe shop -o json").await.json()["rollout"].take();
        if rollout["waiting"].to_string().contains("rollout promote") { Ok(rollout) } else { Err(rollout) }
    })
    .await;
    let steps = rollout["steps"].as_array().unwrap();
    let canaries: Vec<_> = steps.iter().filter(|step| step["readiness"] == "serving").collect();
    assert_eq!(canaries.len(), 1, "{rollout}");
    let node = canaries[0]["node"].as_str().unwrap().to_owned();
    deployment.expected.canary = Some((node.clone(), new));
    deployment.expected.is_rolled_back = false;
    node
}

async fn promote(deployment: &mut Deployment, flags: &str) {
    as_deployer(&format!("rollout promote shop{flags}")).await;
    as_deployer("rollout status shop --watch").await;
    let (_, version) = deployment.expected.canary.take().unwrap();
    deployment.expected.versions.insert("shop", version);
}

/// Returns the backend version that a test app currently serves, and the other version that the test can switch it to.
fn versions(deployment: &Deployment, app: &str) -> (u16, u16) {
    let [first, second] = VERSIONS;
    if deployment.expected.versions[app] == first { (first, second) } else { (second, first) }
}

fn edit_shop(from: u16, to: u16) {
    site::edit("apps/shop.toml", &format!(":{from}\""), &format!(":{to}\""));
}

/// Runs a CLI command as the test's CI user, a deployer with limited permissions, and panics if it fails.
pub(super) async fn as_deployer(arguments: &str) {
    try_as_deployer(arguments).await.unwrap_or_else(|output| panic!("`{arguments}` failed:\n{output}"));
}

/// Checks that the CI user sees only its own team's apps and cannot change another team's app.
pub(super) async fn check_teams(deployment: &Deployment) {
    let list = try_as_deployer("app list --no-headers").await.unwrap();
    let apps: Vec<_> = list.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(apps, ["api", "shop"]);
    let error =
        try_with_release(deployment.nodes[0].release, "app apply -f apps/chat.toml").await.unwrap_err();
    assert!(error.contains("does not belong to team shop"), "{error}");
}

/// Runs a command with the CI user's token, in an empty home directory.
async fn try_as_deployer(arguments: &str) -> Result<String, String> {
    try_with_release("a", arguments).await
}

async fn try_with_release(release: &str, arguments: &str) -> Result<String, String> {
    let script = format!(
        "cd {WORK}; export HOME=$(mktemp -d -p /run/site) FLOTILLA_TOKEN_FILE=ci.token FLOTILLA_ADDR={NODE_ADDRESSES}
         timeout 120 {} {arguments}",
        site::binary(release)
    );
    // On a busy machine the command's connect timeout can be too short.
    wait_until(&format!("`{arguments}` reaches a node"), async || match try_sh(&script).await {
        Err(output) if output.contains("failed to connect") => Err(output),
        result => Ok(result),
    })
    .await
}

/// Creates a new token for the test deployment's CI user, by repeating the `cluster user add` command that created that
/// user.
pub(super) async fn renew_deployer_token() {
    let token =
        flotilla("cluster user add ci --role deployer --team shop --app team=shop --uses 1000 --ttl 30d")
            .await
            .stdout;
    std::fs::write(format!("{WORK}/ci.token"), token).unwrap();
}

/// Does what a deploy script does to the backends of three apps.
pub(super) async fn replace_backends(_: &mut Deployment) {
    let targets = async |app: &str| -> Vec<String> {
        let listed = flotilla(&format!("target list {app} -o json")).await.json();
        let address = |item: &serde_json::Value| item["target"].as_str().unwrap().to_owned();
        listed["items"].as_array().unwrap().iter().map(address).collect()
    };
    for target in targets("shop").await {
        flotilla(&format!("target drain shop {target} --wait")).await;
        flotilla(&format!("target undrain shop {target} --wait --check-pool default")).await;
    }
    let spare = &targets("api").await[0].replace(".31:", ".32:");
    flotilla(&format!("target add api {spare} --wait")).await;
    flotilla(&format!("target remove api {spare} --pool default")).await;
    for target in [spare, &spare.replace(".32:", ".31:")] {
        flotilla(&format!("target set api {target}")).await;
    }
    // A switchover of the database, and back. The pause lets the transactions end first.
    for (action, from, to) in [("drain", 71, 72), ("undrain", 72, 71)] {
        flotilla("app pause postgres --max 1m").await.assert_contains("nothing is in flight");
        flotilla(&format!("target {action} postgres 10.0.1.71:5432 --wait")).await;
        let event = format!("failover of pool `default` from 10.0.1.{from}:5432 to 10.0.1.{to}:5432");
        wait_until("the leader has chosen the other server", async || {
            let events = flotilla("events postgres").await.stdout;
            if events.contains(&event) { Ok(()) } else { Err(events) }
        })
        .await;
        flotilla("app resume postgres").await;
    }
}
