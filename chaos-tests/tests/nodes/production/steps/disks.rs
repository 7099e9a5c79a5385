//! Test steps that restart a node on a disk that is full, read-only, corrupt or outdated, and rotate its logs.

use nix::sys::signal::Signal;

use super::rollouts;
use crate::production::{
    deployment::{Deployment, Role},
    machine::State,
    oracle,
    shell::sh,
    site::WORK,
};

/// Test step: fills the leader's disk while the node runs.
pub(super) async fn full(deployment: &mut Deployment) {
    let index = deployment.choose(Role::Leader).await;
    let junk = format!("{}/junk", deployment.nodes[index].disk());
    sh(&format!("! cat /dev/zero > {junk}")).await;
    deployment.nodes[index].stop().await;
    // A node that stops may free some space.
    sh(&format!("! cat /dev/zero >> {junk}")).await;
    deployment.start_node(index, State::BadDisk).await;
    oracle::check(deployment).await;
    sh(&format!("rm {junk}")).await;
    deployment.nodes[index].state = State::Up;
}

pub(super) async fn read_only(deployment: &mut Deployment) {
    let index = deployment.choose(Role::Follower).await;
    let disk = deployment.nodes[index].disk();
    deployment.nodes[index].stop().await;
    sh(&format!("mount -o remount,ro {disk}")).await;
    deployment.start_node(index, State::BadDisk).await;
    oracle::check(deployment).await;
    sh(&format!("mount -o remount,rw {disk}")).await;
    deployment.nodes[index].state = State::Up;
}

/// Test step: stops a follower and overwrites its Raft log with random bytes.
pub(super) async fn damaged(deployment: &mut Deployment) {
    let index = deployment.choose(Role::Follower).await;
    deployment.nodes[index].stop().await;
    sh(&format!("shred --iterations=1 --exact {}/log/db", deployment.nodes[index].disk())).await;
    deployment.start_node(index, State::Up).await;
}

/// Test step: reverts a node's disk to a snapshot that was taken before the last rollout.
pub(super) async fn restored_from_snapshot(deployment: &mut Deployment) {
    let index = deployment.choose(Role::Follower).await;
    let node = &deployment.nodes[index];
    let (disk, snapshot) = (node.disk(), format!("{}/snapshot", node.root()));
    node.signal_all(Signal::SIGSTOP).await;
    sh(&format!("cp -a {disk} {snapshot}")).await;
    node.signal_all(Signal::SIGCONT).await;
    rollouts::apply(deployment).await;
    oracle::check(deployment).await;

    deployment.nodes[index].stop().await;
    deployment.nodes[index].wipe().await;
    sh(&format!("cp -a {snapshot}/. {disk}; rm -r {snapshot}")).await;
    // It serves the version of the snapshot until it has rejoined.
    deployment.start_empty_node(index).await;
}

/// Rotates the access logs with the shipped file. The probes after the step must be logged in new files.
pub(super) async fn rotate_logs(deployment: &mut Deployment) {
    for node in &deployment.nodes[..3] {
        let (root, disk) = (node.root(), node.disk());
        // The nodes' user has no name here.
        sh(&format!(
            "sed '/^ *su /d; s|/var/lib/flotilla|{disk}|' {WORK}/nodes/logrotate.conf > {root}/logrotate.conf
             chmod 644 {root}/logrotate.conf
             logrotate -f -s {root}/logrotate.state {root}/logrotate.conf
             test -s {disk}/logs/www.log.1"
        ))
        .await;
    }
}
