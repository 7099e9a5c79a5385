//! Durable storage: everything that must be on disk before a write is acknowledged to Raft.
//!
//! ```text
//! <dir>/lock              one process at a time
//! <dir>/node.a node.b     node identity and vote              (ab_file)
//! <dir>/mark.a mark.b     log high-water mark, commit index   (ab_file)
//! <dir>/log/              sled                                (engine, chunk)
//! <dir>/snapshots/*.snap  the two newest snapshots            (snapshot)
//! <dir>/served.a served.b last known good state               (last_known_good)
//! <dir>/served.modules/   its WebAssembly modules             (last_known_good)
//! <dir>/served.records/   its certificates and domains        (last_known_good)
//! <dir>/lost-N/           stores that were set aside          (set_aside)
//! ```
//! A single thread (`writer`) writes the log, the vote and the high-water mark. Each durability rule is explained next
//! to the code that enforces it. This module does not interpret commands.

mod ab_file;
mod chunk;
pub(crate) mod engine;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod last_known_good;
mod lock;
mod open;
mod record;
mod recover;
mod set_aside;
pub(crate) mod snapshot;
mod status;
pub(crate) mod writer;

use std::{fs::File, io, path::Path, sync::Arc};

use tokio::sync::watch;

pub(crate) use self::lock::DirLock;
pub use self::{
    last_known_good::{LastKnownGood, LastKnownGoodFile},
    open::{OpenError, Store, StoreOptions},
    record::Identity,
    recover::RECOVERY_INDEX_GAP,
    status::{FsyncObserver, StoreStatus},
};
use crate::{Fleet, log::LogStore, state_machine::StateMachine};

/// A Raft store (log and state machine) that has been opened and validated, so that its node may participate in Raft.
#[derive(Debug)]
pub struct OpenedStore {
    pub identity: Identity,
    pub log: LogStore,
    pub state_machine: StateMachine,
    /// The applied cluster state. `openraft::Raft::new` replays the log up to the last committed entry before it looks
    /// for a leader, and the state is published on this channel after each step of that replay.
    pub fleet: watch::Receiver<Arc<Fleet>>,
    pub status: StoreStatus,
    /// The highest log index in the log or in the snapshot; 0 if the store is empty.
    pub reached: u64,
    /// Whether this node was the Raft leader when its Raft store was last written.
    pub has_led: bool,
}

/// Fsyncs a directory, so that file creations, renames and removals in it are durable.
fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
