//! Monitors the disk that holds the node's store. A disk problem blocks changes, but never traffic.
//!
//! | free space or store state | behavior of the node |
//! |---|---|
//! | below `[limits] free_space_min_bytes` | proposes no changes, and transfers leadership to a node with free space |
//! | almost no free space | also stops accepting log entries, and resumes when space is available |
//! | no response for 5 s | does not count as a leader or toward the quorum, until it responds |
//! | files deleted or replaced | reports it, and transfers leadership |
//! | read or write errors | closes its store, serves the last known good state, and reopens the store when it can |

use std::{
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flotilla_raft_store::{FsyncObserver, StoreOptions, StoreStatus};
use tracing::{info, warn};

use crate::{config::Config, raft::replica::Replica, telemetry::metrics};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The file in the data directory that an open store writes its log to.
const LOG_FILE: &str = "log/db";

/// The state of a node's data disk, as included in the node's status reports to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskStatus {
    /// Human-readable description of the data disk's problem; empty if there is none.
    pub problem: String,
    /// Whether the node cannot store changes because of its disk. It keeps serving its current state.
    pub is_unwritable: bool,
    /// Whether the disk is nearly full, full or failed, so that the node should not be the leader.
    pub is_degraded: bool,
}

impl DiskStatus {
    /// Builds the disk status of a node whose Raft store is open.
    pub(crate) fn from_store(store: &StoreStatus) -> Self {
        let free = || store.free_bytes().map_or("unknown space".to_owned(), megabytes);
        let dir = store.dir().display();
        if !store.has_space_for(0) {
            let problem = format!(
                "the disk of {dir} is full ({} free): the node keeps serving but cannot apply changes",
                free()
            );
            return Self { problem, is_unwritable: true, is_degraded: true };
        }
        if !store.has_free_space() {
            let problem = format!("the disk of {dir} is nearly full ({} free)", free());
            return Self { problem, is_unwritable: false, is_degraded: true };
        }
        Self::default()
    }

    pub(super) fn deleted(store: &StoreStatus) -> Self {
        let problem = format!(
            "the store in {} was deleted or replaced, so the node loses its state when it stops: run \
             `flotilla cluster backup FILE` now",
            store.dir().display()
        );
        Self { problem, is_unwritable: false, is_degraded: true }
    }

    pub fn hung() -> Self {
        let problem = "the disk hangs: the node keeps serving but cannot apply changes".to_owned();
        Self { problem, is_unwritable: true, is_degraded: true }
    }

    /// Builds the disk status of a node whose Raft store is not open.
    pub fn failed(reason: &str) -> Self {
        let problem =
            format!("the store is closed; the node keeps serving but cannot apply changes: {reason}");
        Self { problem, is_unwritable: true, is_degraded: true }
    }
}

fn megabytes(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

/// Polls the status of the disk that holds the node's Raft store, and logs each change once.
pub async fn watch(replica: Arc<Replica>) -> anyhow::Result<()> {
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut before = DiskStatus::default();
    let mut opened_inode = None;
    loop {
        ticker.tick().await;
        // Writes to an open file still succeed after it has been unlinked.
        let path = replica.store.dir().join(LOG_FILE);
        let is_deleted = match tokio::task::spawn_blocking(move || path.metadata()).await? {
            Ok(file) => *opened_inode.get_or_insert(file.ino()) != file.ino(),
            Err(err) => err.kind() == ErrorKind::NotFound,
        };
        replica.is_store_deleted.store(is_deleted, Ordering::Relaxed);
        let now = replica.disk();
        match (before.is_degraded, now.is_degraded) {
            (true, false) => info!("the data disk is healthy again"),
            _ if (before.is_degraded, before.is_unwritable) != (now.is_degraded, now.is_unwritable) => {
                warn!(error = now.problem, "the data disk is low on space or failing");
            }
            _ => {}
        }
        before = now;
    }
}

pub fn store_options(config: &Config) -> StoreOptions {
    StoreOptions {
        free_space_min_bytes: config.free_space_min_bytes,
        on_fsync: Some(FsyncObserver(Arc::new(metrics::record_fsync))),
        ..StoreOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::StoreOptions;

    use super::*;

    #[test]
    fn a_problem_is_reported_only_when_free_space_is_low() {
        let dir = tempfile::tempdir().unwrap();
        let check = |free_space_min_bytes, is_degraded, is_unwritable| {
            let options = StoreOptions { free_space_min_bytes, ..StoreOptions::default() };
            let disk = DiskStatus::from_store(&StoreStatus::absent(dir.path(), &options));
            assert_eq!((disk.is_degraded, disk.is_unwritable), (is_degraded, is_unwritable), "{disk:?}");
            assert_eq!(disk.problem.contains(&dir.path().display().to_string()), is_degraded, "{disk:?}");
        };
        check(0, false, false);
        check(u64::MAX, true, false);
    }
}
