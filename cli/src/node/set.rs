//! Requests that the verbs which change a node have in common.

use flotilla_api::v1::{ListNodesRequest, Node, SetNodeRequest, set_node_request::Action};

use crate::{
    args::GlobalArgs,
    client::{Client, fleet},
    exit::{Exit, Failure},
    json,
};

/// Sends one change to a node's state, and returns the node as it is after that.
pub(super) async fn set(
    client: &Client,
    globals: &GlobalArgs,
    request: SetNodeRequest,
) -> Result<Node, Failure> {
    let request = SetNodeRequest { request: Some(client.request_id()), ..request };
    client
        .write(globals.request_timeout(), async |channel| fleet(channel).set_node(request.clone()).await)
        .await
}

/// Runs a verb whose change is complete as soon as the cluster has agreed on it, and prints the result.
pub(crate) async fn run(
    globals: &GlobalArgs,
    node: String,
    action: Action,
    message: &str,
) -> Result<Exit, Failure> {
    let client = globals.client();
    let request = SetNodeRequest { node, action: action.into(), ..SetNodeRequest::default() };
    let node = set(&client, globals, request).await?;
    globals.output.emit("Node", || json::node(&node), |_| format!("✓ {} {message}", node.name))?;
    Ok(Exit::Done)
}

/// Asks for the node as it is now; `None` when it is no longer a member.
pub(super) async fn fetch_node(client: &Client, id: u64) -> Result<Option<Node>, Failure> {
    let reply = client.read(async |channel| fleet(channel).list_nodes(ListNodesRequest {}).await).await?;
    Ok(reply.nodes.into_iter().find(|node| node.id == id))
}
