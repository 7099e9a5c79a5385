//! API calls shared by the `flotilla node` subcommands that change a node's state.

use flotilla_api::{
    REMOVED_KEY,
    v1::{ListNodesReply, ListNodesRequest, Node, SetNodeRequest, set_node_request::Action},
};
use tonic::{Response, Status};

use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    json, migration,
};

/// Sends a request to change a node's state, such as a cordon or drain, and returns the updated node.
pub(super) async fn send(
    client: &Client,
    globals: &GlobalArgs,
    request: SetNodeRequest,
) -> Result<Node, Failure> {
    let request = SetNodeRequest { request: Some(client.request_id()), ..request };
    client
        .write(globals.request_timeout(), async |channel| fleet(channel).set_node(request.clone()).await)
        .await
}

/// Runs a subcommand that changes a node's state and is complete once the change is committed. Prints the node's name
/// followed by `message`.
pub(crate) async fn run(
    globals: &GlobalArgs,
    node: String,
    action: Action,
    message: &str,
) -> Result<Exit, Failure> {
    let client = globals.client();
    let request = SetNodeRequest { node, action: action.into(), ..SetNodeRequest::default() };
    let node = send(&client, globals, request).await?;
    globals.output.emit_change(
        client.has_changed(),
        "Node",
        || json::node(&node),
        |_| format!("✓ {} {message}", node.name),
    )?;
    Ok(Exit::Done)
}

/// Fetches the current state of a node. Returns `None` if it is no longer a member.
pub(super) async fn fetch_node(client: &Client, id: u64) -> Result<Option<Node>, Failure> {
    let call = async |channel| match fleet(channel).list_nodes(ListNodesRequest {}).await {
        // The node itself may be the only one that the CLI knows.
        Err(status) if removed_node(&status) == Some(id) => Ok(Response::new(ListNodesReply::default())),
        reply => reply,
    };
    Ok(client.read(call).await?.nodes.into_iter().find(|node| node.id == id))
}

/// Returns the id of the responding node if it refused the call because it was removed from its cluster.
fn removed_node(status: &Status) -> Option<u64> {
    match status.metadata().get(REMOVED_KEY) {
        Some(id) => id.to_str().ok()?.parse().ok(),
        None => migration::removed_node(status.message()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_node_is_recognized_whatever_its_message() {
        let mut status = Status::failed_precondition("gone");
        assert_eq!(removed_node(&status), None);
        status.metadata_mut().insert(REMOVED_KEY, 7_u64.into());
        assert_eq!(removed_node(&status), Some(7));
    }
}
