//! `flotilla node uncordon` allows new apps to be placed on a node again.

use flotilla_api::v1::set_node_request::Action;

use super::change_state;
use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Allow new apps to be placed on a cordoned node again
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla node uncordon n3")]
pub(crate) struct Args {
    /// Name or id of the node; a prefix is enough if it matches no other node, current or removed
    node: String,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    change_state::run(globals, args.node, Action::Uncordon, "is uncordoned: new apps can be placed on it")
        .await
}
