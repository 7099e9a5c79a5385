//! `flotilla node undrain`: cancels the drain of a node.

use flotilla_api::v1::{ListNodesRequest, SetNodeRequest, set_node_request::Action};

use super::change_state;
use crate::{
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    json,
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
    let client = globals.client();
    // The reply has only the new state, which is the same whether or not the node was draining.
    let before = client.read(async |channel| fleet(channel).list_nodes(ListNodesRequest {}).await).await?;
    let request =
        SetNodeRequest { node: args.node, action: Action::Undrain.into(), ..SetNodeRequest::default() };
    let node = change_state::send(&client, globals, request).await?;
    let was_active = before.nodes.iter().any(|before| before.id == node.id && before.drain.is_none());
    let message = if was_active { "is not draining" } else { "receives traffic again" };
    globals.output.emit_change(
        client.has_changed(),
        "Node",
        || json::node(&node),
        |_| format!("✓ {} {message}", node.name),
    )?;
    Ok(Exit::Done)
}
