//! Disaster recovery: forces a new cluster from the store of one member after the old cluster has lost its quorum.
//!
//! The whole log is applied, including entries not known to be committed: a change that a lost leader acknowledged may
//! have reached this node without the commit index. The result is a new store with the state in a snapshot, this node
//! as the only voter, and a new cluster id that locks out the old members. It is built in a subdirectory of the data
//! directory. Renaming that subdirectory commits the recovery: after a crash, the next start finishes it.
//!
//! ```text
//! <dir>/recovered.new/   being built; safe to delete
//! <dir>/recovered/       committed: replaces the old store, which moves to <dir>/lost-N
//! ```

use std::{io, path::Path};

use openraft::{
    BasicNode, CommittedLeaderId, LeaderId,
    storage::{RaftLogReader as _, RaftLogStorage as _, RaftStateMachine as _},
};

use super::{
    DirLock, Identity, OpenError, OpenedStore, Store, StoreOptions,
    ab_file::AbFile,
    engine::{EngineError, EngineWriter},
    record::{MARK, MARK_FORMAT, MarkRecord, NODE, NODE_FORMAT, NodeRecord},
    snapshot::{self, Snapshots},
    sync_dir,
};
use crate::{
    ClusterId, Fleet, Timestamp, WallClockOffset, codec,
    types::{LogId, Membership, SnapshotMeta, StorageError, StoredMembership, Vote},
};

const STAGING_DIR: &str = "recovered.new";
const COMMITTED_DIR: &str = "recovered";
/// The files and directories of a Raft store, in the order in which disaster recovery moves them. The files with the
/// node's identity (`node.a`, `node.b`) come last, because a data directory without them is treated as having no store.
const STORE_FILES: [&str; 6] = ["log", "snapshots", "mark.a", "mark.b", "node.a", "node.b"];
/// Number of Raft log indexes that a disaster recovery skips, so that no node id or config generation id is reused.
/// These ids are derived from log indexes, and the lost members may already have used indexes beyond the end of this
/// node's log.
pub const RECOVERY_INDEX_GAP: u64 = 1_000_000;

impl Store {
    /// Performs disaster recovery: makes the node with the Raft store in `dir` the first member of a new cluster, which
    /// starts from the state in that store. The store must be closed, and is closed again on return. `address` is where
    /// other nodes reach this one.
    ///
    /// The recovery is dated no earlier than `wall_time`, because `time`, on the cluster's clock, lacks the time for which
    /// this node was down.
    pub async fn recover(
        dir: &Path,
        options: StoreOptions,
        cluster: ClusterId,
        address: &str,
        time: Timestamp,
        wall_time: Timestamp,
    ) -> Result<Identity, OpenError> {
        let ReplayedStore { identity, fleet: mut saved, last, vote } = replay(dir, options).await?;
        let time = time.max(saved.time);
        if saved.wall_time(time) < wall_time {
            saved.cluster.day_offset = WallClockOffset::between(time, wall_time);
        }
        let end = last.map_or(0, |last| last.index + 1);
        let identity = Identity { cluster, ..identity };
        // The new term is higher than every term that this node has seen.
        let terms = [vote.map(|vote| vote.leader_id.term), last.map(|last| last.leader_id.term)];
        let term = terms.into_iter().flatten().chain([saved.cluster.controller.term]).max().unwrap_or(0) + 1;
        let index = end + RECOVERY_INDEX_GAP;
        let (dir, new_identity) = (dir.to_owned(), identity.clone());
        let address = address.to_owned();
        let task = tokio::task::spawn_blocking(move || {
            let fleet = saved.recovered(index, time, &new_identity);
            write_recovered_store(&dir, &new_identity, &fleet, term, &address)?;
            Self::finish_recovery(&dir)
        });
        task.await.map_err(io::Error::other)??;
        Ok(identity)
    }

    /// Completes an interrupted disaster recovery: if the recovery had already committed a new Raft store, replaces the
    /// data directory's old store with it. Must be called before any other use of a data directory.
    pub fn finish_recovery(dir: &Path) -> Result<(), OpenError> {
        let committed = dir.join(COMMITTED_DIR);
        if !committed.is_dir() {
            return Ok(());
        }
        let (_lock, _closed) = DirLock::acquire(dir)?;
        // The new log is moved first, so while it is still in `recovered/`, any store files in `dir` belong to the old
        // store.
        if committed.join(STORE_FILES[0]).exists() && STORE_FILES.iter().any(|file| dir.join(file).exists()) {
            let old_store = super::set_aside::move_store_aside(dir)?;
            tracing::warn!(path = %old_store.display(), "moved the old cluster's store aside");
        }
        for file in STORE_FILES {
            match std::fs::rename(committed.join(file), dir.join(file)) {
                Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err.into()),
                Ok(()) | Err(_) => {}
            }
        }
        sync_dir(dir)?;
        std::fs::remove_dir_all(committed)?;
        Ok(sync_dir(dir)?)
    }
}

/// The contents of a Raft store after its whole log has been applied, including uncommitted entries, for disaster
/// recovery.
pub(super) struct ReplayedStore {
    identity: Identity,
    pub(super) fleet: Fleet,
    last: Option<LogId>,
    vote: Option<Vote>,
}

/// Opens the Raft store in `dir`, applies its whole log to a copy of the state in memory, and closes the store.
pub(super) async fn replay(dir: &Path, options: StoreOptions) -> Result<ReplayedStore, OpenError> {
    let OpenedStore { identity, mut log, mut state_machine, fleet, status, .. } =
        Store::open(dir, options).await?;
    let (applied, _) = state_machine.applied_state().await.map_err(read_error)?;
    let last = log.get_log_state().await.map_err(read_error)?.last_log_id.max(applied);
    let end = last.map_or(0, |last| last.index + 1);
    let mut next = applied.map_or(0, |applied| applied.index + 1);
    while next < end {
        let entries = log.limited_get_log_entries(next, end).await.map_err(read_error)?;
        let Some(last_read) = entries.last().map(|entry| entry.log_id.index) else { break };
        state_machine.apply(entries).await.map_err(read_error)?;
        next = last_read + 1;
    }
    let vote = log.read_vote().await.map_err(read_error)?;
    let replayed = ReplayedStore { identity, fleet: Fleet::clone(&fleet.borrow()), last, vote };
    drop((log, state_machine, fleet));
    status.closed().await;
    Ok(replayed)
}

/// Writes the recovered Raft store to a staging directory, then commits the disaster recovery by renaming that
/// directory.
fn write_recovered_store(
    dir: &Path,
    identity: &Identity,
    fleet: &Fleet,
    term: u64,
    address: &str,
) -> Result<(), OpenError> {
    let staging = dir.join(STAGING_DIR);
    if staging.exists() {
        std::fs::remove_dir_all(&staging)?;
    }
    let (log, snapshots) = (staging.join("log"), staging.join("snapshots"));
    std::fs::create_dir_all(&log)?;
    std::fs::create_dir(&snapshots)?;
    let engine = EngineWriter::open(&log).map_err(EngineError::into_open_error)?;
    engine.sync_creation(&log, &identity.owner()).map_err(EngineError::into_open_error)?;
    drop(engine);

    let last = LogId::new(CommittedLeaderId::new(term, identity.node), fleet.index);
    let members = std::collections::BTreeMap::from([(identity.node, BasicNode::new(address))]);
    let membership = Membership::new(vec![[identity.node].into()], members);
    let mut meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), membership),
        snapshot_id: String::new(),
    };
    let body = codec::encode_fleet(fleet);
    meta.snapshot_id = snapshot::id(&meta, &body);
    let (snapshot_files, _, _) = Snapshots::load(&snapshots)?;
    snapshot_files.write(&meta, &body)?;

    AbFile::create(&staging, MARK, MARK_FORMAT, &MarkRecord::default())?;
    let mut record = NodeRecord::new(identity);
    // Store the vote of a former leader, so that the node starts an election immediately.
    record.set_vote(&Vote { leader_id: LeaderId::new(term, identity.node), committed: true });
    AbFile::create(&staging, NODE, NODE_FORMAT, &record)?;
    sync_dir(&staging)?;
    std::fs::rename(staging, dir.join(COMMITTED_DIR))?;
    Ok(sync_dir(dir)?)
}

fn read_error(err: StorageError) -> OpenError {
    OpenError::Io(io::Error::other(err))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Checks that a disaster recovery completes after it was interrupted while replacing the Raft store's files. `old`
    /// lists the old files that are still in place, and `moved` is the number of new files already moved into place.
    fn check(old: &[&str], moved: usize) {
        let dir = tempfile::tempdir().unwrap();
        let (dir, committed) = (dir.path(), dir.path().join(COMMITTED_DIR));
        fs::create_dir(&committed).unwrap();
        old.iter().for_each(|file| fs::write(dir.join(file), "old").unwrap());
        for (position, file) in STORE_FILES.iter().enumerate() {
            let to = if position < moved { dir } else { &committed };
            fs::write(to.join(file), "new").unwrap();
        }
        Store::finish_recovery(dir).unwrap();
        for file in STORE_FILES {
            assert_eq!(fs::read_to_string(dir.join(file)).unwrap(), "new", "{file}, {old:?}, {moved}");
        }
        assert!(!committed.exists());
        let kept = fs::read_dir(dir.join("lost-1")).map_or(0, Iterator::count);
        assert_eq!(kept, old.len(), "no file of the old store is deleted");
        Store::finish_recovery(dir).unwrap();
    }

    #[test]
    fn a_committed_recovery_completes_wherever_it_was_interrupted() {
        check(&STORE_FILES, 0);
        check(&["mark.b", "log", "snapshots"], 0);
        (0..=STORE_FILES.len()).for_each(|moved| check(&[], moved));
    }
}
