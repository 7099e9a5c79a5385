//! Lists the processes that reloads have replaced, and ends sessions early where that cannot be avoided: those of the
//! oldest process when a reload needs its room, and those of an app whose change a process cannot read.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_api::v1::OldProcess;
use flotilla_node_controllers::migration::old_process;
use flotilla_raft_store::{Fleet, LastKnownGood, PREVIOUS_RELEASE};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tracing::warn;

use super::{replaced::UNFOLLOWED_MAX, supervisor};
use crate::restrictions::draining_activity::{self, PROCESSES_MAX, Query, Socket};

mod migration;

const LIST_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a process may take to close its sessions before it is killed.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// Ends the oldest processes until the remaining ones `fit`, and the one that serves now can join them.
pub(super) async fn make_room(data_dir: &Path, supervisor: Pid, fleet: &Fleet, fit: impl Fn(&[u32]) -> bool) {
    let sockets = oldest_first(data_dir).await;
    let pids = Vec::from_iter(sockets.iter().map(|socket| socket.pid));
    for socket in &sockets[..surplus(&pids, fit)] {
        warn!(pid = socket.pid, "ending the oldest process and its sessions: this reload needs its memory");
        end(data_dir, *socket, supervisor, fleet).await;
    }
}

/// Keeps `listed` current, and gives outdated sessions [`UNFOLLOWED_MAX`].
pub(in crate::node) async fn watch(
    data_dir: PathBuf,
    served: watch::Receiver<LastKnownGood>,
    listed: watch::Sender<Option<Vec<OldProcess>>>,
) -> anyhow::Result<()> {
    // The process that has just been replaced has yet to open its socket.
    let complete_at = Instant::now() + LIST_INTERVAL;
    let (mut before, mut outdated_at) = (served.borrow().fleet.clone(), BTreeMap::new());
    loop {
        let LastKnownGood { identity, fleet } = served.borrow().clone();
        if !fleet.is_readable_by(PREVIOUS_RELEASE) {
            for app in old_process::outdated_apps(&before, &fleet, identity.node) {
                outdated_at.entry(app).or_insert_with(Instant::now);
            }
        }
        let overdue = Vec::from_iter(outdated_at.extract_if(.., |_, at| at.elapsed() >= UNFOLLOWED_MAX));
        let mut all = Vec::new();
        for socket in oldest_first(&data_dir).await {
            let Ok(reply) = socket.query(&data_dir, &Query::default()).await else { continue };
            let (pid, version) = (socket.pid, migration::version(&reply).to_owned());
            for (app, _) in overdue.iter().filter(|_| !fleet.is_readable_by(&version)) {
                warn!(pid, version, %app, "closing the app's sessions in an old process that cannot read its change");
                migration::abort(socket, &data_dir, app).await;
            }
            all.push(OldProcess {
                pid,
                version,
                connections: reply.connections,
                replaced_ms: reply.replaced_ms,
            });
        }
        before = fleet;
        let is_complete = Instant::now() >= complete_at;
        if is_complete || all.iter().any(|old| old.connections > 0) {
            listed.send_replace(Some(all));
        }
        sleep(if is_complete { LIST_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Returns how many of `pids`, oldest first, have to end.
fn surplus(pids: &[u32], fit: impl Fn(&[u32]) -> bool) -> usize {
    let may_stay = |rest: &[u32]| rest.len() < PROCESSES_MAX && fit(rest);
    (0..pids.len()).find(|ended| may_stay(&pids[*ended..])).unwrap_or(pids.len())
}

async fn oldest_first(data_dir: &Path) -> Vec<Socket> {
    let mut sockets = draining_activity::sockets(data_dir).await;
    sockets.sort_by_cached_key(|socket| supervisor::start_time(Pid::from_raw(socket.pid.cast_signed())));
    sockets
}

/// A stop signal would not do, because a process passes it on to its successors.
async fn end(data_dir: &Path, socket: Socket, supervisor: Pid, fleet: &Fleet) {
    let ended = async {
        migration::request_exit(socket, data_dir, fleet).await;
        while socket.is_open(data_dir).await {
            sleep(POLL_INTERVAL).await;
        }
    };
    let pid = Pid::from_raw(socket.pid.cast_signed());
    // The node would end with its supervisor.
    if timeout(END_TIMEOUT, ended).await.is_err() && pid != supervisor && socket.is_open(data_dir).await {
        warn!(%pid, "killing an old process that does not exit");
        let _already_exited = kill(pid, Signal::SIGKILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_end_and_no_more_than_the_reload_needs() {
        let full = [1; PROCESSES_MAX];
        // Each id stands for the memory of its process.
        for (pids, budget, expected) in [
            (&[][..], 0, 0),
            (&[5, 3, 2], 10, 0),
            (&[5, 3, 2], 9, 1),
            (&[1, 1, 8], 8, 2),
            (&[5, 3, 2], 1, 3),
            (&full[1..], 100, 0),
            (&full, 100, 1),
        ] {
            assert_eq!(
                surplus(pids, |rest| rest.iter().sum::<u32>() <= budget),
                expected,
                "{pids:?} {budget}"
            );
        }
    }
}
