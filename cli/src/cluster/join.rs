//! `flotilla cluster join`

use std::time::Duration;

use flotilla_api::v1::{InviteRequest, JoinRequest};
use serde_json::json;

use crate::{
    args::{Shell, with_port},
    client::{Client, cluster},
    exit::{Exit, Failure},
};

/// How long the invitation is valid for a node that is told to join.
const INVITED_FOR: Duration = Duration::from_secs(60);
/// How long the invitation is retried while the cluster has no leader.
const INVITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Bring the node at --addr into the cluster of other nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla --addr 10.0.0.2 cluster join 10.0.0.1
  flotilla --addr 10.0.0.3 cluster join 10.0.0.1 10.0.0.2")]
pub(crate) struct Args {
    /// Members of the cluster; the first that answers lets the node in
    #[arg(required = true, value_name = "ADDR")]
    members: Vec<String>,
}

pub(crate) async fn run(args: Args, shell: &Shell) -> Result<Exit, Failure> {
    let request = JoinRequest { addresses: args.members.iter().map(|member| with_port(member)).collect() };
    invite(shell, &request.addresses).await;
    let reply = Client::to_newcomer(shell.addresses())
        .once(shell.answer_within(), async |channel| cluster(channel).join(request.clone()).await)
        .await?;
    shell.output.emit(
        "ClusterJoined",
        || json!({ "clusterId": reply.cluster_id, "name": reply.cluster_name, "node": reply.node }),
        |style| format!("{} joined cluster {} as node {}", style.green("✓"), reply.cluster_name, reply.node),
    )?;
    shell.output.note("Look at it:  flotilla cluster status");
    Ok(Exit::Done)
}

/// A closed cluster lets the node in because somebody who may has asked for it. Where that cannot be done, the answer to the
/// node says why.
async fn invite(shell: &Shell, members: &[String]) {
    let client = Client::new(members);
    let host = |address: &String| {
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
        host.trim_matches(['[', ']']).to_owned()
    };
    // From the machine of the node itself: the members see its address better than it does.
    let is_here = |host: &String| {
        host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
    };
    let hosts = shell.addresses().first().map(host).filter(|host| !is_here(host)).into_iter().collect();
    let ttl_ms = u64::try_from(INVITED_FOR.as_millis()).unwrap_or(u64::MAX);
    let request = InviteRequest { hosts, ttl_ms };
    let limit = shell.answer_within().min(INVITE_TIMEOUT);
    let asked = client.write(limit, async |channel| cluster(channel).invite(request.clone()).await).await;
    if let Err(failure) = asked {
        tracing::debug!(error = failure.message, "the node is not invited");
    }
}
