//! `flotilla node undrain`

use flotilla_api::v1::set_node_request::Action;

use super::set;
use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Cancel the drain of a node, in any phase
///
/// If the drain has not finished, the node still has all its apps and receives traffic again immediately. Otherwise its
/// apps are placed on it again as soon as their old ports have closed.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla node undrain n3")]
pub(crate) struct Args {
    /// Name or id of the node; a prefix is enough if it matches no other node, current or removed
    node: String,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    set::run(globals, args.node, Action::Undrain, "receives traffic again").await
}
