//! Bootstraps a cluster from the nodes of `flotilla dev`.

use flotilla_api::{
    state::NodeState,
    v1::{
        ClusterStatusReply, ClusterStatusRequest, InitRequest, InviteRequest, JoinRequest, PutUserRequest,
        RemoveUserRequest, User,
    },
};
use tokio::time::{Instant, sleep};

use super::{
    POLL_INTERVAL, START_TIMEOUT,
    layout::{Layout, NodeLayout},
    startup_failure,
};
use crate::{
    client::{Client, cluster, fleet},
    exit::{ALREADY_MEMBER, Exit, Failure},
};

/// Error code of a node that is no member yet, and has no invitation.
const NOT_ADMITTED: &str = "E0506";
/// The user whose token is in the banner.
const USER: &str = "dev";
const TOKEN_TTL_MS: u64 = 30 * 24 * 3600 * 1000;

/// Creates the local development cluster or, if it already exists, waits until all its members are ready again.
pub(super) async fn form_cluster(layout: &Layout) -> Result<ClusterStatusReply, Failure> {
    let deadline = Instant::now() + START_TIMEOUT;
    let [first, others @ ..] = layout.nodes.as_slice() else { unreachable!("there is at least one node") };
    ensure_member(first, deadline, async |client: &Client| {
        let request = InitRequest { name: "dev".to_owned(), ..InitRequest::default() };
        client
            .call_first_node(START_TIMEOUT, async |channel| cluster(channel).init(request.clone()).await)
            .await
            .map(drop)
    })
    .await?;
    for node in others {
        ensure_member(node, deadline, async |client: &Client| {
            let request = JoinRequest { addresses: vec![first.cluster.to_string()] };
            let join = async |channel| cluster(channel).join(request.clone()).await;
            match client.call_first_node(START_TIMEOUT, &join).await {
                Err(failure) if failure.code.as_deref() == Some(NOT_ADMITTED) => {
                    invite(first, node).await?;
                    client.call_first_node(START_TIMEOUT, &join).await.map(drop)
                }
                joined => joined.map(drop),
            }
        })
        .await?;
    }

    let client = Client::new(&layout.addresses());
    loop {
        let result = client
            .read(async |channel| fleet(channel).cluster_status(ClusterStatusRequest::default()).await)
            .await;
        match result {
            Ok(status) if is_complete(&status, layout.nodes.len()) => return Ok(status),
            _ if Instant::now() > deadline => {
                return Err(startup_failure("timed out waiting for the cluster to form"));
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns an admin's token for the dashboard and the HTTP API of all nodes, and ends that of an earlier run.
pub(super) async fn issue_token(client: &Client) -> Result<String, Failure> {
    let remove = RemoveUserRequest { request: Some(client.request_id()), name: USER.to_owned() };
    // The first run has no such user.
    drop(
        client.write(START_TIMEOUT, async |channel| cluster(channel).remove_user(remove.clone()).await).await,
    );
    let user = Some(User { name: USER.to_owned(), role: "admin".to_owned(), ..User::default() });
    let add = PutUserRequest { user, ttl_ms: TOKEN_TTL_MS, ..PutUserRequest::default() };
    Ok(client.write(START_TIMEOUT, async |channel| cluster(channel).put_user(add.clone()).await).await?.token)
}

async fn invite(member: &NodeLayout, node: &NodeLayout) -> Result<(), Failure> {
    let request = InviteRequest { hosts: vec![node.cluster.ip().to_string()], ttl_ms: 60_000 };
    let invite = async |channel| cluster(channel).invite(request.clone()).await;
    Client::new(&[member.cluster.to_string()]).write(START_TIMEOUT, invite).await.map(drop)
}

/// Sends an init or join request to a node, retrying while the node is starting. Succeeds if the node is already a member.
async fn ensure_member(
    node: &NodeLayout,
    deadline: Instant,
    send_request: impl AsyncFn(&Client) -> Result<(), Failure>,
) -> Result<(), Failure> {
    loop {
        let failure = match send_request(&Client::new(&[node.cluster.to_string()])).await {
            Ok(()) => return Ok(()),
            Err(failure) if failure.code.as_deref() == Some(ALREADY_MEMBER) => return Ok(()),
            Err(failure) => failure,
        };
        let is_starting = matches!(failure.exit, Exit::Unreachable | Exit::NoLeader);
        if !is_starting {
            return Err(failure);
        }
        if Instant::now() > deadline {
            return Err(startup_failure(&format!(
                "timed out waiting for {} to start: {}",
                node.name, failure.message
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether the cluster has a leader, all nodes are ready, and every voter is alive. At most five nodes are voters.
fn is_complete(status: &ClusterStatusReply, nodes: usize) -> bool {
    let ready = status.nodes.iter().filter(|node| node.state() == NodeState::Ready).count();
    status.leader != 0 && ready >= nodes && status.voters_live == status.voters
}
