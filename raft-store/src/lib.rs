//! The replicated state of a cluster, and its storage.
//!
//! `fleet` is the replicated state, and `command` defines everything that changes it. `codec` is their protobuf
//! encoding. `log`, `disk` and `state_machine` implement openraft's storage on sled and plain files. `propose` batches
//! commands into log entries. This crate does not depend on sockets, node clocks or the proxy.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

// The replicated state, and the commands that change it.
mod command;
mod fleet;

// Their encoding in the log.
pub mod codec;

// Proposing and storage.
mod disk;
mod log;
mod null_store;
mod propose;
mod state_machine;
pub mod types;

// For tests.
#[cfg(any(test, fuzzing))]
pub mod fuzz;

pub use command::*;
pub use disk::{
    FsyncObserver, Identity, LastKnownGood, LastKnownGoodFile, OpenError, OpenedStore, RECOVERY_INDEX_GAP,
    Store, StoreOptions, StoreStatus,
};
pub use fleet::*;
pub use log::{LogEnd, LogStore};
pub use null_store::{NullLogStore, NullStateMachine};
pub use propose::{ProposeError, ProposeOptions, Proposer, ProposerTask, check_size};
pub use state_machine::{SnapshotBuilder, State as AppliedState, StateMachine};
