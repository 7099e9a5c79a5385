//! This node's participation in Raft: its replica of the cluster state, elections, membership changes, the transport to
//! its peers, and consistency checks of its Raft store.

pub mod consistency;
pub mod convert;
pub mod disk;
pub mod elections;
pub mod leader_status;
pub mod link_probe;
pub mod liveness;
pub mod membership;
pub mod peer;
pub mod replica;
pub mod watchdog;
