//! This node's participation in Raft: its replica of the cluster state, elections, membership changes, the transport to
//! its peers, and consistency checks of its Raft store.

pub(crate) mod consistency;
pub(crate) mod convert;
pub(crate) mod disk;
pub(crate) mod elections;
pub(crate) mod leader_status;
pub(crate) mod liveness;
pub(crate) mod membership;
pub(crate) mod peer;
pub(crate) mod replica;
