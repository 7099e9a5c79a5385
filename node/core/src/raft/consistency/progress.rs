//! Records, for each Raft voter, the highest committed log index that it has acknowledged. The other members keep this
//! record.
//!
//! It detects a voter whose Raft store was restored from an old disk snapshot. Such a store is internally consistent,
//! so the voter cannot detect this alone. Raft never removes committed entries from the end of a log, so a log that
//! ends before the recorded index has lost data.
//!
//! The indexes are persisted, because the other members may be restarted or restored at the same time.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use flotilla_api::v1;
use flotilla_raft_store::NodeId;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::Instant};
use tracing::{debug, warn};

use crate::{
    host::{blocking, data_dir},
    raft::replica::Replica,
};

const FILE: &str = "progress.json";
/// Minimum interval between two writes of the file that records the highest committed Raft log index that each voter is
/// known to have stored.
const WRITE_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Limits how often the file that records each voter's Raft log progress is written. The pause after a write lasts at
/// least this many times as long as the write took.
const WRITE_PAUSE_FACTOR: u32 = 10;

#[derive(Default)]
pub struct Progress(watch::Sender<BTreeMap<NodeId, u64>>);

#[derive(Serialize, Deserialize)]
struct ProgressFile {
    /// The cluster id and node id of the node that wrote this file of each voter's highest acknowledged Raft index. If
    /// these ids differ from the node's current ones, the indexes may refer to a different Raft log.
    owner: (String, NodeId),
    indexes: BTreeMap<NodeId, u64>,
}

impl Progress {
    pub fn merge(&self, updates: impl IntoIterator<Item = v1::Reached>) {
        self.0.send_if_modified(|known| {
            let mut has_grown = false;
            for v1::Reached { node, applied } in updates {
                let highest = known.entry(NodeId(node)).or_default();
                has_grown |= applied > *highest;
                *highest = applied.max(*highest);
            }
            has_grown
        });
    }

    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub fn all(&self) -> Vec<v1::Reached> {
        self.0.borrow().iter().map(|(node, index)| v1::Reached { node: node.0, applied: *index }).collect()
    }

    /// Returns the high-water mark of `node`, the highest committed log index that it is known to have stored, or 0 if
    /// unknown.
    fn get(&self, node: NodeId) -> u64 {
        self.0.borrow().get(&node).copied().unwrap_or(0)
    }
}

impl Replica {
    /// Highest committed Raft log index that the member `node` is known to have stored; 0 if nothing is known.
    pub fn progress_of(&self, node: NodeId) -> u64 {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let matched = metrics.replication.as_ref().and_then(|replication| *replication.get(&node)?);
        let committed = matched.min(metrics.last_applied).map_or(0, |id| id.index);
        committed.max(self.progress.get(node))
    }

    /// Records and returns the highest committed Raft log index that each voter is known to have stored. The leader
    /// distributes these indexes to all members.
    pub fn share_progress(&self) -> Vec<v1::Reached> {
        let membership = self.raft.metrics().borrow().membership_config.clone();
        let entry_for = |node: NodeId| v1::Reached { node: node.0, applied: self.progress_of(node) };
        let voters: Vec<_> = membership.membership().voter_ids().map(entry_for).collect();
        self.progress.merge(voters.iter().copied());
        voters
    }
}

/// Loads from `data_dir` the highest committed Raft log index that each voter was known to have stored before this node
/// restarted. These indexes are used to detect a voter that has lost log entries. A corrupt file is ignored, because
/// the other nodes keep the same indexes.
pub fn load(replica: &Replica, data_dir: &Path) {
    let Ok(text) = blocking::read_file(&data_dir.join(FILE)) else { return };
    match serde_json::from_slice::<ProgressFile>(&text) {
        Ok(record) if record.owner == owner(replica) => drop(replica.progress.0.send_replace(record.indexes)),
        Ok(_) => {}
        Err(error) => warn!(%error, file = FILE, "failed to read the progress of the other members"),
    }
}

/// Writes the highest committed Raft log index that each voter is known to have stored to disk, whenever one of these
/// indexes changes.
pub async fn persist(replica: Arc<Replica>, data_dir: PathBuf) -> anyhow::Result<()> {
    let mut progress = replica.progress.0.subscribe();
    loop {
        progress.changed().await?;
        let mut indexes = progress.borrow_and_update().clone();
        indexes.retain(|node, _| !replica.has_left(*node));
        let text = serde_json::to_vec(&ProgressFile { owner: owner(&replica), indexes })?;
        let (data_dir, started) = (data_dir.clone(), Instant::now());
        let written = tokio::task::spawn_blocking(move || data_dir::replace_file(&data_dir, FILE, &text));
        if let Err(error) = written.await.context("failed to write the progress of the other members")? {
            // The state of the disk is reported elsewhere.
            debug!(%error, "failed to write the progress of the other members");
        }
        tokio::time::sleep(WRITE_INTERVAL_MIN.max(started.elapsed() * WRITE_PAUSE_FACTOR)).await;
    }
}

fn owner(replica: &Replica) -> (String, NodeId) {
    (replica.identity.cluster.0.clone(), replica.me())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_index_is_kept_regardless_of_arrival_order() {
        let progress = Progress::default();
        for applied in [7, 9, 8] {
            progress.merge([v1::Reached { node: 2, applied }, v1::Reached { node: 3, applied: 1 }]);
        }
        assert_eq!([2, 3, 4].map(|node| progress.get(NodeId(node))), [9, 1, 0]);
    }
}
