//! Makes a new cluster from what one member of an old one has, when most of its voters are lost.
//!
//! The whole log counts, including entries that were never known to be committed: a change that a lost leader
//! acknowledged may have reached this node only as an entry. The result is a store of its own, with the fleet in a
//! snapshot, this node as the only voter, and a cluster id that keeps the old members out. It is made in a folder of
//! the data directory. Once that folder has its final name the recovery is decided, and whatever happens, the next
//! start finishes it.
//!
//! ```text
//! <dir>/recovered.new/   being made; worthless
//! <dir>/recovered/       decided: takes the place of the old store, which goes to <dir>/lost-N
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
    ClusterId, Fleet, Timestamp, codec,
    types::{LogId, Membership, SnapshotMeta, StorageError, StoredMembership, Vote},
};

const STAGING_DIR: &str = "recovered.new";
const COMMITTED_DIR: &str = "recovered";
/// Files and folders of a store, in the order in which they are moved. The identity comes last: without it the
/// directory counts as empty.
const STORE_FILES: [&str; 6] = ["log", "snapshots", "mark.a", "mark.b", "node.a", "node.b"];
/// Number of log indexes that a recovery skips. Indexes serve as ids, and lost members may have given some since.
pub const RECOVERY_INDEX_GAP: u64 = 1_000_000;

impl Store {
    /// Makes the member that lives in `dir` the first of a new cluster, which begins with what its store has. The
    /// store is closed before and after. `address` is where other nodes reach this one.
    pub async fn recover(
        dir: &Path,
        options: StoreOptions,
        cluster: ClusterId,
        address: &str,
        time: Timestamp,
    ) -> Result<Identity, OpenError> {
        let ReplayedStore { identity, fleet: saved, last, vote } = replay(dir, options).await?;
        let end = last.map_or(0, |last| last.index + 1);
        let identity = Identity { cluster, ..identity };
        // The new term is above every term that this node knows of.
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

    /// Finishes a recovery that was decided. Must be called before anything else is done with a data directory.
    pub fn finish_recovery(dir: &Path) -> Result<(), OpenError> {
        let committed = dir.join(COMMITTED_DIR);
        if !committed.is_dir() {
            return Ok(());
        }
        let (_lock, _closed) = DirLock::acquire(dir)?;
        // The log is moved first: as long as it is in the new folder, the old store is where it was or on its way
        // out.
        if committed.join(STORE_FILES[0]).exists() && STORE_FILES.iter().any(|file| dir.join(file).exists()) {
            let old_store = super::set_aside::move_store_aside(dir)?;
            tracing::warn!(path = %old_store.display(), "the store of the old cluster is kept here");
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

/// What a store contains when its whole log is applied, committed or not.
pub(super) struct ReplayedStore {
    identity: Identity,
    pub(super) fleet: Fleet,
    last: Option<LogId>,
    vote: Option<Vote>,
}

/// Opens the store in `dir`, applies its whole log in memory, and closes it.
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

/// Writes the new store and decides the recovery.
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
    // The vote is that of a node that has led, so it stands for election at once.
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

    /// Checks a recovery that was interrupted. `old` lists the parts of the old store that are still there, and
    /// `come` is how many parts of the new one have arrived.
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
        assert_eq!(kept, old.len(), "nothing of the old store is deleted");
        Store::finish_recovery(dir).unwrap();
    }

    #[test]
    fn a_committed_recovery_completes_wherever_it_was_interrupted() {
        check(&STORE_FILES, 0);
        check(&["mark.b", "log", "snapshots"], 0);
        (0..=STORE_FILES.len()).for_each(|moved| check(&[], moved));
    }
}
