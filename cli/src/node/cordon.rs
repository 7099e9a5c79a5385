//! `flotilla node cordon` stops new apps from being placed on a node.

use flotilla_api::v1::set_node_request::Action;

use super::change_state;
use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Stop placing new apps on a node
///
/// The node keeps its current apps and their traffic. It still gets an app that runs on all nodes and shares one of its
/// ports, because load balancers send it the clients of that port.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla node cordon n3")]
pub(crate) struct Args {
    /// Name or id of the node; a prefix is enough if it matches no other node, current or removed
    node: String,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    change_state::run(
        globals,
        args.node,
        Action::Cordon,
        "is cordoned: it gets no new apps, except on its shared ports",
    )
    .await
}
