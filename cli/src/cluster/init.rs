//! `flotilla cluster init`: creates a new cluster.

use std::time::Duration;

use flotilla_api::v1::{ClusterStatusReply, ClusterStatusRequest, InitReply, InitRequest};
use serde_json::json;

use super::recovery_key;
use crate::{
    client::{
        Client, cluster, fleet,
        key::{IssuedCredentials, UserKey},
    },
    exit::{ALREADY_MEMBER, Exit, Failure},
    globals::GlobalArgs,
    humanize,
};

/// Create a cluster, with the node at --addr as its first member
///
/// The cluster is secured (mTLS) by default: nodes and users need certificates. Yours is saved in ~/.config/flotilla
/// and used automatically, and so is the recovery key that backups need. For ten minutes, the nodes in the first node's `[join]` addresses may join without an
/// invitation.
///
/// The command may run concurrently on several nodes that list each other in `[join]`: one of them creates the cluster,
/// and the others join it. On a member of a cluster with this name, it changes nothing.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster init --name fra
  flotilla --addr 10.0.0.1 cluster init
  flotilla cluster init --insecure            no mTLS: anyone who can reach the nodes has full access")]
pub(crate) struct Args {
    /// Name of the cluster, usually its region
    #[arg(long, default_value = "flotilla")]
    name: String,
    /// Create an insecure cluster, without mTLS: anyone who can reach its nodes has full access
    #[arg(long)]
    insecure: bool,
    /// How long the nodes in the first node's `[join]` addresses may join without an invitation; 0s disables this
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = humantime::parse_duration, conflicts_with = "insecure")]
    join_window: Duration,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let key = UserKey::generate()?;
    let request = InitRequest {
        name: args.name.clone(),
        open: args.insecure,
        public_key: if args.insecure { Vec::new() } else { key.public_key_der() },
        join_window_ms: Some(u64::try_from(args.join_window.as_millis()).unwrap_or(u64::MAX)),
    };
    let client = Client::for_joining_node(globals.addresses());
    let init = async |channel| cluster(channel).init(request.clone()).await;
    let reply = match client.call_first_node(globals.request_timeout(), init).await {
        Err(failure) if failure.code.as_deref() == Some(ALREADY_MEMBER) => {
            let trust = if args.insecure { "open" } else { "closed" };
            let existing = own_cluster(&client, globals).await;
            let existing = existing.filter(|status| status.name == args.name && status.trust == trust);
            return report_existing(&existing.ok_or(failure)?, globals);
        }
        result => result?,
    };
    if reply.joined {
        return report_joined(&reply, globals);
    }
    let is_secured = !reply.authority.is_empty();
    let saved = is_secured.then(|| save_context(&args.name, &key, &reply, client.first_address()));
    globals.output.emit_change(
        true,
        "ClusterMade",
        || {
            json!({
                "clusterId": reply.cluster_id,
                "name": args.name,
                "node": reply.node,
                "clusterAddress": reply.cluster_address,
                "trust": if is_secured { "closed" } else { "open" },
                "silent": reply.silent,
            })
        },
        |style| format!("{} created cluster {} with one node", style.green("✓"), args.name),
    )?;
    match saved {
        Some(Ok(name)) => globals.output.note(format!("Your certificate is saved as context {name}. Make it the default with:  flotilla context use {name}")),
        // The cluster was created regardless, so this is only a note.
        Some(Err(failure)) => globals.output.note(format!(
            "Failed to save your certificate ({}): only root and the node's user can manage the cluster, from the \
             node's machine",
            failure.message
        )),
        None => {}
    }
    if is_secured {
        // Only this node is sure to be of the new cluster.
        let founder = Client::new(&[client.first_address().to_owned()]);
        recovery_key::ensure_or_postpone(&args.name, globals, &founder).await;
    }
    if !reply.invited.is_empty() {
        let window = humanize::duration(args.join_window);
        globals.output.note(format!(
            "These nodes may join automatically within {window}: {}",
            reply.invited.join(", ")
        ));
    }
    if !reply.silent.is_empty() {
        let silent = reply.silent.join(", ");
        globals
            .output
            .note(format!("No response from {silent}: nodes there will join once they are running"));
    }
    globals.output.note(format!(
        "Add other nodes with:  flotilla --addr THEIR_ADDRESS cluster join {}",
        reply.cluster_address
    ));
    Ok(Exit::Done)
}

/// Returns the status of the cluster to which the first node of `client` belongs, if any.
pub(super) async fn own_cluster(client: &Client, globals: &GlobalArgs) -> Option<ClusterStatusReply> {
    let ask = async |channel| fleet(channel).cluster_status(ClusterStatusRequest::default()).await;
    client.call_first_node(globals.request_timeout(), ask).await.ok()
}

fn report_existing(status: &ClusterStatusReply, globals: &GlobalArgs) -> Result<Exit, Failure> {
    globals.output.emit_change(
        false,
        "ClusterMade",
        || json!({ "clusterId": status.id, "name": status.name, "trust": status.trust }),
        |style| format!("{} this node belongs to cluster {}", style.green("✓"), status.name),
    )?;
    Ok(Exit::Done)
}

/// Reports that the node joined another node's cluster, because `cluster init` ran on several nodes at once.
fn report_joined(reply: &InitReply, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let InitReply { cluster_id, cluster_name, node, .. } = reply;
    globals.output.emit_change(true, "ClusterJoined",
        || json!({ "clusterId": cluster_id, "name": cluster_name, "node": node }),
        |style| {
            let done = style.green("✓");
            format!(
                "{done} another node created cluster {cluster_name}, and this one has joined it as node {node}"
            )
        },
    )?;
    globals.output.note("Check it with:  flotilla cluster status");
    Ok(Exit::Done)
}

fn save_context(
    name: &str,
    key: &UserKey,
    reply: &InitReply,
    contacted_address: &str,
) -> Result<String, Failure> {
    let mut addresses = vec![contacted_address.to_owned(), reply.cluster_address.clone()];
    addresses.extend(reply.invited.iter().cloned());
    addresses.dedup();
    key.save_context(&IssuedCredentials {
        cluster: &reply.cluster_id,
        name,
        user: "admin",
        is_insecure: false,
        addresses,
        ca_certificate: &reply.authority,
        certificate: &reply.certificate,
    })
}
