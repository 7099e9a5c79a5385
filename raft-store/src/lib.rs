//! The state that a cluster agrees on, and its storage.
//!
//! `fleet` is the replicated value, and `command` everything that changes it; `codec` is their protobuf form, and
//! `level` says which members know it. `log`, `disk` and `state_machine` are the durable half: openraft's storage
//! over sled and files. `propose` is the way into the log. Nothing here knows sockets, nodes' clocks or the proxy.

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

// The replicated value, and what changes it.
mod command;
mod fleet;

// Their form in the log.
pub mod codec;
mod schema_version;

// The way into the log and onto the disk.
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
pub use propose::{ProposeError, ProposeOptions, Proposer, ProposerTask};
pub use schema_version::{FIELDS, SchemaVersion, TooNew};
pub use state_machine::{SnapshotBuilder, State as AppliedState, StateMachine};
