//! Test steps that stop, crash and upgrade nodes.

use std::{fs, path::PathBuf};

use crate::production::{
    clients,
    deployment::{Deployment, Role, create_teams, flotilla, wait_until},
    machine::{Machine, State},
    oracle,
    shell::sh,
    site::{self, WORK},
};

pub(super) async fn stop(deployment: &mut Deployment) {
    let index = deployment.choose(Role::Leader).await;
    deployment.nodes[index].stop().await;
    oracle::check(deployment).await;
    deployment.start_node(index, State::Up).await;
}

/// Restarts one node after another, and waits for no load balancer in between.
pub(super) async fn restart_all(deployment: &mut Deployment) {
    let first = deployment.choose(Role::Leader).await;
    for index in (0..3).map(|offset| (first + offset) % 3) {
        deployment.nodes[index].stop().await;
        deployment.start_node(index, State::Up).await;
    }
}

pub(super) async fn kill(deployment: &mut Deployment) {
    let index = deployment.choose(Role::Leader).await;
    deployment.kill(&[index]).await;
    oracle::check(deployment).await;
    deployment.start_node(index, State::Up).await;
}

/// Blocks the cluster port between all nodes, which stay reachable for clients, and restarts one node.
/// HAProxy is reloaded meanwhile.
pub(super) async fn without_quorum(deployment: &mut Deployment) {
    let index = deployment.choose(Role::Leader).await;
    let partition = "table ip partition { chain input { type filter hook input priority 0; \
                     ip saddr 10.0.0.11-10.0.0.14 iif eth0 tcp dport 7400 reject with tcp reset; }; }";
    sh(&format!("for node in n1 n2 n3; do echo '{partition}' | ip netns exec $node nft -f -; done")).await;
    deployment.expected.has_quorum = false;
    deployment.nodes[index].stop().await;
    deployment.start_node(index, State::Up).await;
    oracle::check(deployment).await;
    super::balancers::reload(deployment).await;
    sh("for node in n1 n2 n3; do ip netns exec $node nft delete table ip partition; done").await;
    deployment.expected.has_quorum = true;
}

/// Test step: upgrades each node in place. Each node was started through a symlink; the step points that symlink at
/// another release, and then reloads the node as the systemd unit does.
pub(super) async fn upgrade(deployment: &mut Deployment) {
    let first = deployment.choose(Role::Follower).await;
    for index in (0..3).map(|offset| (first + offset) % 3) {
        let node = &mut deployment.nodes[index];
        node.install(if node.release == "a" { "b" } else { "a" }).await;
        sh(&node.command("node upgrade -f /etc/flotilla/node.toml")).await;
    }
    wait_for_old_processes(&deployment.nodes[..3]).await;
}

/// Moves a fleet of version 0.3 or 0.4 to this version, back, and forward again, with a rollout in each version.
pub(super) async fn there_and_back(deployment: &mut Deployment) {
    for release in ["a", "previous", "a"] {
        let first = deployment.choose(Role::Follower).await;
        for index in (0..3).map(|offset| (first + offset) % 3) {
            let node = &mut deployment.nodes[index];
            node.install(release).await;
            sh(&node.command("node upgrade -f /etc/flotilla/node.toml")).await;
        }
        wait_for_old_processes(&deployment.nodes[..3]).await;
        super::rollouts::apply(deployment).await;
        if release == "a" {
            oracle::check(deployment).await;
            super::rollouts::replace_backends(deployment).await;
            flotilla("cluster status").await.assert_contains("a downgrade to 0.4 is possible");
        }
    }
}

/// Two ways to configure the certificate of the test app `chat`: as a cluster secret, as in the example deployment, and
/// as a file on each node.
const CHAT_CERTIFICATE: [&str; 2] =
    ["\"secret:chat\"", "{ cert = \"/run/site/chat.pem\", key = \"/run/site/chat.pem\" }"];
/// Two spec fragments that configure the client CA of the test app `admin`: the original one with a revocation list,
/// and one without it.
const ADMIN_CLIENTS: [&str; 2] =
    ["\"secret:staff-ca\"\nclient_crl = \"secret:staff-crl\"", "\"secret:staff-ca\""];
/// The reference to the API key secret, as it appears in a header value in the spec of the test app `api`.
const API_KEY_SECRET: &str = "secret:api-key";

/// Removes the settings that require Flotilla 0.3 from a test spec file.
fn remove_0_3_settings(file: &str) {
    let spec = fs::read_to_string(site::shipped().join(file)).unwrap();
    site::edit(file, &spec[spec.find(site::NEEDS_0_3).unwrap()..], "");
}

/// Adapts the test deployment to Flotilla 0.2, which cannot read a certificate or header from a secret and supports
/// neither route policies nor revocation lists. Renames the UDP listener field `responses` to its old name, `answers`.
pub(in crate::production) fn work_around_released() {
    fs::copy(format!("{WORK}/secrets/chat.pem"), "/run/site/chat.pem").unwrap();
    site::edit("apps/chat.toml", CHAT_CERTIFICATE[0], CHAT_CERTIFICATE[1]);
    site::edit("apps/admin.toml", ADMIN_CLIENTS[0], ADMIN_CLIENTS[1]);
    ["apps/api.toml", "apps/postgres.toml", "apps/reports.toml"].into_iter().for_each(remove_0_3_settings);
    for app in ["docs", "help", "wiki"] {
        fs::remove_file(format!("{WORK}/apps/{app}.toml")).unwrap();
    }
    site::edit("apps/dns.toml", ":*", ":53");
    site::edit("apps/api.toml", API_KEY_SECRET, crate::production::pki::API_KEY);
    site::edit("apps/dns.toml", "responses = 1", "answers = 1");
}

/// Upgrades the test cluster from an earlier release node by node, checking the mixed-version cluster after each node,
/// and then applies the spec files that ship with the project.
pub(super) async fn upgrade_from_release(deployment: &mut Deployment) {
    let first = deployment.choose(Role::Follower).await;
    for index in (0..3).map(|offset| (first + offset) % 3) {
        let node = &mut deployment.nodes[index];
        node.install("a").await;
        sh(&format!("cp {WORK}/nodes/{}.toml {}/etc/node.toml", node.name, node.root())).await;
        // Version 0.2 does not resolve the symlink again.
        sh(&node
            .command(&format!("node upgrade -f /etc/flotilla/node.toml --binary {}/flotilla", node.root())))
        .await;
        super::keys::expect_reissued_certificates(deployment).await;
        oracle::check(deployment).await;
    }
    wait_for_old_processes(&deployment.nodes[..3]).await;
    site::edit("apps/chat.toml", CHAT_CERTIFICATE[1], CHAT_CERTIFICATE[0]);
    site::edit("apps/admin.toml", ADMIN_CLIENTS[1], ADMIN_CLIENTS[0]);
    for file in [
        "apps/api.toml",
        "apps/dns.toml",
        "apps/docs.toml",
        "apps/help.toml",
        "apps/postgres.toml",
        "apps/reports.toml",
        "apps/wiki.toml",
    ] {
        fs::copy(site::shipped().join(file), format!("{WORK}/{file}")).unwrap();
    }
    flotilla("app apply -f apps/").await;
    create_teams().await;
    oracle::converge(&deployment.nodes, &deployment.balancers, &deployment.expected).await;
    clients::sign_in(&deployment.credentials).await;
    deployment.dashboard.sign_in(&deployment.nodes[0]).await;
}

async fn wait_for_old_processes(nodes: &[Machine]) {
    for node in nodes {
        let expected = [PathBuf::from(site::binary(node.release))];
        wait_until(&format!("{} runs only {expected:?}", node.name), async || {
            let running = node.running_binaries().await;
            (running == expected).then_some(()).ok_or(format!("{running:?}"))
        })
        .await;
    }
}
