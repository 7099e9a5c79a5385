//! The test step that moves a fleet between the previous release and this one.

use super::{keys, restarts::wait_for_old_processes, restrictions, rollouts};
use crate::production::{
    deployment::{Deployment, Role, flotilla, try_flotilla},
    oracle,
    shell::{sh, try_sh},
    site,
};

const RELOAD: &str = "node upgrade -f /etc/flotilla/node.toml";

/// Upgrades the fleet, returns to the previous release, upgrades it again, and finalizes that with an apply.
pub(super) async fn there_and_back(deployment: &mut Deployment) {
    upgrade(deployment).await;
    install(deployment, site::PREVIOUS).await;
    upgrade(deployment).await;
    finalize(deployment).await;
}

/// Reloads one node after another into `release`, and checks the mixed fleet after each.
async fn install(deployment: &mut Deployment, release: &'static str) {
    let first = deployment.choose(Role::Follower).await;
    for offset in 0..3 {
        let node = &mut deployment.nodes[(first + offset) % 3];
        node.install(release).await;
        sh(&node.command(RELOAD)).await;
        let address = node.address;
        oracle::check(deployment).await;
        if offset == 0 && release != site::PREVIOUS {
            let upgraded = site::operator(&address.to_string());
            upgraded
                .run(["app", "apply", "-f", "apps/api.toml"])
                .await
                .assert_exit(1)
                .assert_contains("E0310");
            upgraded.run(["cluster", "finalize", "--yes"]).await.assert_exit(1).assert_contains("E0310");
            let outdated = site::operator(&deployment.nodes[(first + 1) % 3].address.to_string());
            outdated
                .run(["app", "apply", "-f", "apps/api.toml"])
                .await
                .assert_exit(1)
                .assert_contains("E0310");
        }
        if offset == 1 {
            restrictions::ban_pause_and_maintenance(deployment).await;
        }
    }
    wait_for_old_processes(&deployment.nodes[..3]).await;
}

/// Upgrades the fleet after a rollout, and then does what must leave the way back open.
async fn upgrade(deployment: &mut Deployment) {
    rollouts::apply(deployment).await;
    install(deployment, "a").await;
    flotilla("app apply -f apps/api.toml").await.assert_contains("unchanged");
    rollouts::roll_back_api(deployment).await;
    keys::renew_certificates(deployment).await;
    let leader = deployment.choose(Role::Leader).await;
    rollouts::drain(deployment, leader).await;
    try_flotilla("cluster user add robot --role viewer --uses 9")
        .await
        .assert_exit(1)
        .assert_contains("finalize");
    flotilla("status").await.assert_contains("a downgrade to 0.5 is possible until the next apply");
}

async fn finalize(deployment: &mut Deployment) {
    site::edit("apps/wiki.toml", "name    = \"wiki\"", "name = \"wiki\"\ndescription = \"finalizes\"");
    flotilla("app plan -f apps/wiki.toml").await.assert_contains("this apply finalizes the upgrade");
    flotilla("app apply -f apps/wiki.toml").await.assert_contains("this apply finalizes the upgrade");
    flotilla("cluster status").await.assert_contains("a downgrade to 0.5 is no longer possible");
    flotilla("cluster finalize").await.assert_contains("nothing changed");

    let node = &mut deployment.nodes[0];
    node.install(site::PREVIOUS).await;
    let refusal = try_sh(&node.command(RELOAD)).await.unwrap_err();
    assert!(refusal.contains("the old process keeps running"), "{refusal}");
    node.install("a").await;
}
