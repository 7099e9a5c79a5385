//! API calls shared by the `flotilla node` subcommands that change a node's state.

use flotilla_api::v1::{ListNodesRequest, Node, SetNodeRequest, set_node_request::Action};

use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    json,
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
    let reply = client.read(async |channel| fleet(channel).list_nodes(ListNodesRequest {}).await).await;
    match reply {
        // The node itself may be the only one that the CLI knows.
        Err(failure) if failure.message.contains(&format!("(id {id}) was removed")) => Ok(None),
        reply => Ok(reply?.nodes.into_iter().find(|node| node.id == id)),
    }
}
