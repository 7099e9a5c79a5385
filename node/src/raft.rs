//! The Raft member: its replica of the state, elections, membership changes, the transport to its peers, and checks of
//! its store.

pub(crate) mod consistency;
pub(crate) mod convert;
pub(crate) mod disk;
pub(crate) mod elections;
pub(crate) mod leader_status;
pub(crate) mod liveness;
pub(crate) mod membership;
pub(crate) mod peer;
pub(crate) mod replica;
