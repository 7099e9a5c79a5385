//! Creating, joining and rejoining a cluster, and what its members report about themselves.

pub(crate) mod bootstrap;
pub(crate) mod diagnostics;
pub(crate) mod duplicate_identity;
pub(crate) mod join;
pub(crate) mod member_update;
pub(crate) mod rejoin;
pub(crate) mod reports;
