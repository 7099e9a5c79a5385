//! `flotilla cluster rejoin`: makes one node archive its Raft data and join the cluster that has a leader.

use flotilla_api::v1::{RejoinReply, RejoinRequest};
use serde_json::{Value, json};

use super::restore::confirm;
use crate::{
    client::cluster,
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Make a node archive its Raft data and join again under a new id
///
/// Nodes do this automatically when it is clear which cluster they should join; otherwise an alarm recommends this
/// command. If `cluster recover` has split the cluster in two, the node joins the other cluster. Otherwise it gets a
/// fresh copy of its own cluster's state. It keeps serving traffic, and `flotilla node diff` prints the changes that
/// exist only in the archived data.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla --addr 10.0.0.13 cluster rejoin --dry-run")]
pub(crate) struct Args {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    globals.require_single_address("the node that is to rejoin", "cluster rejoin")?;
    let client = globals.client();
    let call = async |dry_run| {
        let rejoin = async |channel| cluster(channel).rejoin(RejoinRequest { dry_run }).await;
        client.call_first_node(globals.request_timeout(), rejoin).await
    };
    let plan = call(true).await?;
    if args.dry_run {
        globals.output.emit("RejoinPlan", || as_json(&plan), |_| render_plan(&plan))?;
        return Ok(Exit::Done);
    }
    confirm(globals, &render_plan(&plan), &plan.cluster_name, args.yes)?;
    let done = call(false).await?;
    globals.output.emit(
        "NodeRejoining",
        || as_json(&done),
        |style| {
            format!(
                "{} node {} is rejoining cluster {}; `flotilla cluster status` shows when it is back",
                style.green("✓"),
                done.node,
                done.cluster_name
            )
        },
    )?;
    Ok(Exit::Done)
}

fn render_plan(plan: &RejoinReply) -> String {
    let RejoinReply { node, cluster_id, cluster_name, is_other_cluster, has_diverged } = plan;
    let side = if *is_other_cluster { "the other side of the split cluster" } else { "cluster" };
    let loss = match has_diverged {
        true => {
            "\n  the store has changes that this cluster lacks: they stop being served, and an alarm is raised"
        }
        false => "",
    };
    format!("Node {node} archives its Raft data and joins {side} {cluster_name} (id {cluster_id}).{loss}")
}

fn as_json(reply: &RejoinReply) -> Value {
    json!({
        "node": reply.node,
        "clusterId": reply.cluster_id,
        "clusterName": reply.cluster_name,
        "otherCluster": reply.is_other_cluster,
        "diverged": reply.has_diverged,
    })
}
