//! Cluster membership: creating, joining and rejoining a cluster, securing it, managing its users, and handling the
//! status reports of its members.

pub(crate) mod admission;
pub(crate) mod bootstrap;
pub(crate) mod convert;
pub(crate) mod duplicate_identity;
pub(crate) mod enable_mtls;
pub(crate) mod handle;
pub(crate) mod join;
pub(crate) mod member_update;
pub(crate) mod observed;
pub(crate) mod rejoin;
pub(crate) mod reports;
pub(crate) mod ticket_keys;
pub(crate) mod traffic_address;
pub(crate) mod users;
