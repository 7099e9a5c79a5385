//! The type configuration for openraft, and the only generic part of the crate.
//!
//! `Batch` and `ApplyResults` implement serde's traits only because openraft's `serde` feature requires it. They
//! delegate to the protobuf encoding in `codec`, so there is only one encoding.

use std::time::Duration;

use openraft::SnapshotPolicy;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{ApplyResult, Batch, NodeId, codec};

openraft::declare_raft_types!(
    /// The openraft type configuration. A Raft log entry holds a `Batch` of commands. A snapshot is an open file at
    /// offset 0, so that it is sent and received in chunks and is never held in memory twice.
    pub TypeConfig:
        D = Batch,
        R = ApplyResults,
        NodeId = NodeId,
        Node = openraft::BasicNode,
        SnapshotData = tokio::fs::File,
);

pub type Raft = openraft::Raft<TypeConfig>;
pub type Entry = openraft::Entry<TypeConfig>;
pub type LogId = openraft::LogId<NodeId>;
pub type Vote = openraft::Vote<NodeId>;
pub type Membership = openraft::Membership<NodeId, openraft::BasicNode>;
pub type StoredMembership = openraft::StoredMembership<NodeId, openraft::BasicNode>;
pub type Snapshot = openraft::Snapshot<TypeConfig>;
pub type SnapshotMeta = openraft::SnapshotMeta<NodeId, openraft::BasicNode>;
pub type StorageError = openraft::StorageError<NodeId>;

/// The results of the commands in a batch, in order; empty for Raft's own blank and membership entries.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ApplyResults(pub Vec<ApplyResult>);

/// Raft's heartbeat interval and timeouts. Only their ratios matter for correctness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timings {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
    /// Timeout for installing a snapshot. A node adds time for the transfer, depending on the snapshot's size.
    pub install_snapshot: Duration,
}

impl Timings {
    /// Raft timings for production disks and networks.
    ///
    /// openraft 0.9 writes the log on the task that sends heartbeats, so a slow write delays them. A single fsync was
    /// measured at 250 ms on an ordinary disk. Three heartbeats must fit into an election timeout even with such a
    /// delay.
    pub const PRODUCTION: Self = Self {
        heartbeat: Duration::from_millis(500),
        election_min: Duration::from_millis(1_500),
        election_max: Duration::from_millis(3_000),
        install_snapshot: Duration::from_secs(10),
    };

    /// The production timings divided by `divisor`, for tests. The snapshot timeout is unchanged, because it covers the
    /// real work of writing a file.
    pub fn faster(divisor: u32) -> Self {
        let Self { heartbeat, election_min, election_max, install_snapshot } = Self::PRODUCTION;
        Self {
            heartbeat: heartbeat / divisor,
            election_min: election_min / divisor,
            election_max: election_max / divisor,
            install_snapshot,
        }
    }
}

/// Number of Raft log entries between openraft's automatic snapshots. If the entries are large,
/// `StoreStatus::wants_snapshot` triggers a snapshot earlier, based on their size in bytes.
const SNAPSHOT_EVERY_ENTRIES: u64 = 4_096;
/// Number of Raft log entries that a leader retains although its snapshot already covers them, so that followers that
/// lag slightly need no snapshot.
const KEEP_ENTRIES: u64 = 1_024;
/// The openraft configuration that the store is designed for. The caller chooses only the timings.
pub fn recommended_config(timings: Timings) -> openraft::Config {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1);
    openraft::Config {
        cluster_name: "flotilla".to_owned(),
        heartbeat_interval: millis(timings.heartbeat),
        election_timeout_min: millis(timings.election_min),
        election_timeout_max: millis(timings.election_max),
        install_snapshot_timeout: millis(timings.install_snapshot),
        max_payload_entries: 64,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY_ENTRIES),
        // Must exceed the snapshot interval, or a follower would still count as lagging after a fresh snapshot.
        replication_lag_threshold: 2 * SNAPSHOT_EVERY_ENTRIES,
        max_in_snapshot_log_to_keep: KEEP_ENTRIES,
        purge_batch_size: 256,
        ..openraft::Config::default()
    }
}

impl Serialize for Batch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        codec::encode_batch(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Batch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        codec::decode_batch(&Vec::<u8>::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

impl Serialize for ApplyResults {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        codec::encode_results(&self.0).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ApplyResults {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = Vec::<u8>::deserialize(deserializer)?;
        codec::decode_results(&bytes).map(Self).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openraft_accepts_the_recommended_config_at_any_speed() {
        for timings in [Timings::PRODUCTION, Timings::faster(5), Timings::faster(20)] {
            recommended_config(timings).validate().unwrap();
        }
    }
}
