//! Test steps that recover the cluster after it has lost a majority of its nodes, or all of them.

use super::rollouts::{as_deployer, check_teams};
use crate::production::{
    clients,
    deployment::{Deployment, Role, flotilla, try_flotilla, wait_until},
    oracle,
};

/// Test step: kills two of three nodes and recovers the cluster on the third. The killed nodes then rejoin, one with
/// its old disk and one with an empty disk.
pub(super) async fn recover(deployment: &mut Deployment) {
    let survivor = deployment.choose(Role::Follower).await;
    let [with_disk, without_disk] = [1, 2].map(|offset| (survivor + offset) % 3);
    deployment.kill(&[with_disk, without_disk]).await;
    deployment.nodes[without_disk].wipe().await;

    let recover = format!("--addr {} cluster recover", deployment.nodes[survivor].address);
    retry_until_success(&format!("{recover} --dry-run")).await;
    flotilla(&format!("{recover} --yes")).await;
    deployment.start_empty_node(with_disk).await;
    deployment.start_empty_node(without_disk).await;
}

/// Test step: wipes the disks of all nodes, and checks that a default backup restores the same
/// certificates, secrets and ports.
pub(super) async fn restore(deployment: &mut Deployment) {
    flotilla("cluster backup fra.flotilla").await;
    flotilla("cluster verify fra.flotilla").await;
    let teams_before = flotilla("team list -o json").await.json();
    let ports_before = deployment.placement["reports"].clone();

    deployment.kill(&[0, 1, 2]).await;
    for index in 0..3 {
        deployment.nodes[index].wipe().await;
        deployment.start_empty_node(index).await;
    }
    flotilla("--addr 10.0.0.11 cluster init --name fra").await;
    // An app with a fixed number of replicas returns to its nodes only if they have joined.
    wait_until("all nodes have joined", async || {
        let status = try_flotilla("--addr 10.0.0.11 cluster status -o json").await;
        if status.json()["votersLive"] == 3 { Ok(()) } else { Err(status) }
    })
    .await;
    flotilla("--addr 10.0.0.11 cluster restore fra.flotilla --yes").await;
    as_deployer("app plan -f apps/api.toml").await;
    assert_eq!(flotilla("team list -o json").await.json(), teams_before);
    check_teams(deployment).await;
    // The operators' script still rotates a secret that they have handed to a team.
    flotilla("secret put users -f secrets/users").await;
    // A backup contains the serving version, not the apply that failed after it.
    deployment.expected.is_rolled_back = false;
    // The new cluster has its own data key, from which the key of session cookies is derived.
    oracle::converge(&deployment.nodes, &deployment.balancers, &deployment.expected).await;
    clients::sign_in_again(&deployment.credentials).await;
    deployment.dashboard.sign_in_again(&deployment.nodes[0]).await;

    oracle::check(deployment).await;
    let ports = &deployment.placement["reports"];
    let is_kept = |(node, port)| ports_before.get(node).is_none_or(|before| before == port);
    assert!(ports.iter().all(is_kept), "the ports of `reports` were {ports_before:?}, and are {ports:?}");
}

async fn retry_until_success(arguments: &str) {
    wait_until(arguments, async || {
        let output = try_flotilla(arguments).await;
        if output.code == Some(0) { Ok(()) } else { Err(output) }
    })
    .await;
}
