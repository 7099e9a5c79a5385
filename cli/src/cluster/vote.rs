//! `flotilla cluster promote|demote|transfer-leader`: changes the Raft voters and transfers leadership.

use flotilla_api::v1::set_node_request::Action;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
    node::change_state,
};

/// Promote a node to a voter
///
/// The fleet automatically chooses up to five voters, spread across zones. Once it has caught up, a promoted node
/// replaces one of the automatically chosen voters.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster promote n4")]
pub(crate) struct Promote {
    /// Name or id of the node; a prefix is enough if it matches no other node, current or removed
    node: String,
}

/// Demote a voter to a learner
///
/// The node continues to serve apps. Another node becomes a voter if one is available; otherwise the cluster tolerates
/// fewer failures. `flotilla cluster promote` makes the node a voter again.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster demote n3")]
pub(crate) struct Demote {
    /// Name or id of the node; a prefix is enough if it matches no other node, current or removed
    node: String,
}

/// Transfer leadership to another voter
///
/// Changes are delayed briefly; traffic is not affected. A leader does this automatically when it is stopped.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster transfer-leader
  flotilla cluster transfer-leader n2")]
pub(crate) struct TransferLeader {
    /// Name or id of the new leader [default: the most up-to-date voter]
    node: Option<String>,
}

pub(crate) async fn promote(args: Promote, globals: &GlobalArgs) -> Result<Exit, Failure> {
    change_state::run(globals, args.node, Action::Promote, "becomes a voter as soon as it has caught up")
        .await
}

pub(crate) async fn demote(args: Demote, globals: &GlobalArgs) -> Result<Exit, Failure> {
    change_state::run(globals, args.node, Action::Demote, "is being demoted to a learner").await
}

pub(crate) async fn transfer_leader(args: TransferLeader, globals: &GlobalArgs) -> Result<Exit, Failure> {
    change_state::run(globals, args.node.unwrap_or_default(), Action::Lead, "is now the leader").await
}
