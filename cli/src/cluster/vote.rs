//! `flotilla cluster promote|demote|transfer-leader`: who votes, and who leads.

use flotilla_api::v1::set_node_request::Action;

use crate::{
    args::GlobalArgs,
    exit::{Exit, Failure},
    node::set,
};

/// Give a node a vote in the cluster
///
/// The fleet chooses up to five voters itself, spread over zones. A promoted node gets the vote of one that the fleet has
/// chosen, as soon as it has caught up.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster promote n4")]
pub(crate) struct Promote {
    /// Name or id of the node; a prefix is enough if it matches no other node, current or removed
    node: String,
}

/// Take a node's vote
///
/// The node goes on serving apps. Another node gets the vote if there is one; without one the cluster tolerates fewer
/// failures. `flotilla cluster promote` gives the vote back.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster demote n3")]
pub(crate) struct Demote {
    /// Name or id of the node; a prefix is enough if it matches no other node, current or removed
    node: String,
}

/// Let another voter lead the cluster
///
/// Changes wait for a moment; traffic does not notice. A leader that is stopped does this by itself.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster transfer-leader
  flotilla cluster transfer-leader n2")]
pub(crate) struct TransferLeader {
    /// Name or id of the next leader [default: the voter that is furthest]
    node: Option<String>,
}

pub(crate) async fn promote(args: Promote, globals: &GlobalArgs) -> Result<Exit, Failure> {
    set::run(globals, args.node, Action::Promote, "gets a vote as soon as it has caught up").await
}

pub(crate) async fn demote(args: Demote, globals: &GlobalArgs) -> Result<Exit, Failure> {
    set::run(globals, args.node, Action::Demote, "gives up its vote").await
}

pub(crate) async fn transfer_leader(args: TransferLeader, globals: &GlobalArgs) -> Result<Exit, Failure> {
    set::run(globals, args.node.unwrap_or_default(), Action::Lead, "leads").await
}
