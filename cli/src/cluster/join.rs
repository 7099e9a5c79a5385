//! `flotilla cluster join`: joins a node to an existing cluster.

use std::time::Duration;

use flotilla_api::v1::{InviteRequest, JoinRequest};
use serde_json::json;

use crate::{
    client::{Client, cluster},
    exit::{Exit, Failure},
    globals::{GlobalArgs, normalize_address},
};

/// How long a node's invitation (its authorization to join an mTLS cluster) is valid.
const INVITATION_TTL: Duration = Duration::from_secs(60);
/// How long the request that authorizes a node to join is retried while the cluster has no leader.
const INVITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Join the node at --addr to an existing cluster
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla --addr 10.0.0.2 cluster join 10.0.0.1
  flotilla --addr 10.0.0.3 cluster join 10.0.0.1 10.0.0.2")]
pub(crate) struct Args {
    /// Addresses of cluster members; the first one that responds admits the node
    #[arg(required = true, value_name = "ADDR")]
    members: Vec<String>,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let request =
        JoinRequest { addresses: args.members.iter().map(|member| normalize_address(member)).collect() };
    let client = Client::for_joining_node(globals.addresses());
    let was_member = super::init::own_cluster(&client, globals).await.is_some();
    if !was_member {
        invite(globals, &request.addresses).await;
    }
    let reply = client
        .call_first_node(globals.request_timeout(), async |channel| {
            cluster(channel).join(request.clone()).await
        })
        .await?;
    globals.output.emit_change(
        !was_member,
        "ClusterJoined",
        || json!({ "clusterId": reply.cluster_id, "name": reply.cluster_name, "node": reply.node }),
        |style| format!("{} joined cluster {} as node {}", style.green("✓"), reply.cluster_name, reply.node),
    )?;
    globals.output.note("Check it with:  flotilla cluster status");
    Ok(Exit::Done)
}

/// Uses the CLI user's credentials to authorize a node to join, because a cluster with mTLS admits only invited nodes.
/// A failure here is only logged, because the join request that follows then fails and reports the reason.
async fn invite(globals: &GlobalArgs, members: &[String]) {
    let client = Client::with_context(members, globals.context());
    let host = |address: &String| {
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
        host.trim_matches(['[', ']']).to_owned()
    };
    // A loopback host is omitted for members elsewhere: the CLI then runs on the node's machine, and they use the
    // request's source address.
    let is_loopback = |host: &String| {
        host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
    };
    let is_reachable =
        |node: &String| !is_loopback(node) || members.iter().map(host).all(|it| is_loopback(&it));
    let hosts = globals.addresses().first().map(host).filter(is_reachable).into_iter().collect();
    let ttl_ms = u64::try_from(INVITATION_TTL.as_millis()).unwrap_or(u64::MAX);
    let request = InviteRequest { hosts, ttl_ms };
    let limit = globals.request_timeout().min(INVITE_TIMEOUT);
    let result = client.write(limit, async |channel| cluster(channel).invite(request.clone()).await).await;
    if let Err(failure) = result {
        tracing::debug!(error = failure.message, "failed to invite the node");
    }
}
