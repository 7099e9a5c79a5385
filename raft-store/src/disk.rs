//! The durable half of the store: everything that has to be on disk before Raft may be told so.
//!
//! ```text
//! <dir>/lock              one process at a time
//! <dir>/node.a node.b     who this node is, and its vote      (slots)
//! <dir>/mark.a mark.b     how far the log reached, committed  (slots)
//! <dir>/log/              sled                                (engine, chunk)
//! <dir>/snapshots/*.snap  the last two                        (snapshot)
//! <dir>/served.a served.b what the node served last           (served)
//! <dir>/served.modules/   the code of filters among that      (served)
//! <dir>/lost-N/           stores that were set aside          (aside)
//! ```
//! One thread writes (`writer`). The rules and where they come from stand with the code that keeps them.
//! Nothing here knows what a command means.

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

/// A store that was opened, checked, and may take part in Raft.
#[derive(Debug)]
pub struct OpenedStore {
    pub identity: Identity,
    pub log: LogStore,
    pub state_machine: StateMachine,
    /// The applied state. `openraft::Raft::new` replays the log up to the last committed entry before it looks for a
    /// leader, and publishes every step of that here.
    pub fleet: watch::Receiver<Arc<Fleet>>,
    pub status: StoreStatus,
    /// The highest log index in the log or in the snapshot; 0 if the store is empty.
    pub reached: u64,
    /// Whether the node led when the store was last written.
    pub has_led: bool,
}

/// Makes created, renamed and removed names in a directory durable.
fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
