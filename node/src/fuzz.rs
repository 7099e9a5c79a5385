//! Fuzz targets for rollout invariants under any order of events, and for arbitrary input on the cluster port.
//! `chaos-tests/fuzz` runs them, and unit tests replay their corpora. The module is compiled only for those two uses.

use flotilla_api::{Token, v1};
use flotilla_raft_store::codec::raft::decode_snapshot_meta;
use prost::Message;

use crate::{
    api::auth,
    balancer,
    cluster::{self, users},
    raft, security,
};

#[cfg(fuzzing)]
pub use crate::coordinator::plan::simulation::rollout_plan;

/// Fuzz target that decodes its input as each type of cluster RPC message that needs validation. Each must be accepted
/// or rejected without a panic.
pub fn cluster_messages(data: &[u8]) {
    fn read<M: Message + Default, T>(data: &[u8], validate: impl Fn(M) -> T) {
        drop(M::decode(data).map(validate));
    }
    read(data, |message: v1::AdmitRequest| cluster::convert::member(message.member));
    read(data, |message: v1::AnnounceRequest| cluster::convert::member(message.member));
    read(data, cluster::convert::report);
    read(data, raft::convert::append_request);
    read(data, raft::convert::append_reply);
    read(data, raft::convert::vote_request);
    read(data, raft::convert::vote_reply);
    read(data, |message: v1::SnapshotHead| decode_snapshot_meta(&message.meta).is_ok());
    read(data, |message: v1::BalanceRequest| balancer::convert::services(message.services));
    read(data, balancer::convert::outcome);
    read(data, |message: v1::EnrolRequest| security::is_public_key(&message.public_key));
    read(data, |message: v1::PutUserRequest| users::put_user(message.user.unwrap_or_default()).is_ok());
    auth::fuzz_caller_header(data);
    drop(std::str::from_utf8(data).map(str::parse::<Token>));
}

#[cfg(test)]
#[path = "../../chaos-tests/fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::replay::replay;

    #[test]
    fn any_message_on_the_cluster_port_is_parsed_or_rejected() {
        replay("cluster_messages", 3_000, super::cluster_messages);
    }
}
