//! Cluster membership: creating, joining and rejoining a cluster, securing it, managing its users, and handling the
//! status reports of its members.

pub mod admission;
pub mod bootstrap;
pub mod convert;
pub mod duplicate_identity;
pub mod eligibility;
pub mod enable_mtls;
pub mod handle;
pub mod join;
pub mod member_update;
pub mod observed;
pub mod rejoin;
pub mod reports;
pub mod ticket_keys;
pub mod traffic_address;
pub mod users;
