//! `flotilla cluster recover`: shows how old the surviving node's state is, prompts for confirmation, and forces a new
//! cluster.

use flotilla_api::v1::{LostMember, RecoverReply, RecoverRequest};
use serde_json::{Value, json};

use super::restore::confirm;
use crate::{
    client::cluster,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{age, local_time, plural},
    json,
    style::Style,
};

/// Force a new cluster from one surviving node, after a majority of the voters is permanently lost
///
/// Run this against the surviving node while it is running. Its traffic is not interrupted: the process replaces its
/// membership and keeps its sockets. It becomes the only voter of a cluster with a new id, so the lost nodes can never
/// outvote it. If they come back, they detect this, set their old data aside and join as new nodes; so do other
/// survivors. The command is refused if a majority is still available or another survivor has a newer log. If the other
/// nodes were only partitioned and still have a quorum, their history wins when the network heals. The plan is shown
/// before anything is changed.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla --addr 10.0.0.13 cluster recover --dry-run    show how old its state is and what may be missing
  flotilla --addr 10.0.0.13 cluster recover              prompts for the cluster name")]
pub(crate) struct Args {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    globals.require_single_address("the surviving node", "cluster recover")?;
    let client = globals.client();
    let call = async |dry_run| {
        let recover = async |channel| cluster(channel).recover(RecoverRequest { dry_run }).await;
        client.call_first_node(globals.request_timeout(), recover).await
    };
    let plan = call(true).await?;
    if args.dry_run {
        globals.output.emit("RecoveryPlan", || as_json(&plan), |style| render_plan(&plan, style))?;
        return Ok(Exit::Done);
    }
    confirm(globals, &render_plan(&plan, globals.output.stderr), &plan.cluster_name, args.yes)?;
    let done = call(false).await?;
    globals.output.emit(
        "ClusterRecovered",
        || as_json(&done),
        |style| {
            let (mark, id) = (style.green("✓"), &done.cluster_id);
            format!(
                "{mark} {} is the leader of the recovered cluster {} (id {id})",
                done.node, done.cluster_name
            )
        },
    )?;
    globals.output.note(
        "A single node tolerates no failure: start more nodes, and add them with [join] addresses or `cluster join`.",
    );
    Ok(Exit::Done)
}

fn render_plan(plan: &RecoverReply, style: Style) -> String {
    let RecoverReply { node, cluster_name, index, seen, now_ms, last_change_ms, .. } = plan;
    let mut lines = vec![format!(
        "This recreates the cluster {cluster_name} from the state of node {node}: {} up to index {index}.",
        plural(plan.apps as usize, "app")
    )];
    if *last_change_ms > 0 {
        let at = local_time(*last_change_ms, &jiff::tz::TimeZone::system());
        let old = age(now_ms.saturating_sub(*last_change_ms));
        lines.push(format!("  its last change is {old} old ({at}); any later changes are lost"));
    }
    if seen > index {
        let missing = seen - index;
        lines.push(format!(
            "{} other voters were seen at index {seen}: {missing} or more entries are missing",
            style.yellow("!")
        ));
    }
    let names = |is_reachable: bool| {
        let matching = plan.others.iter().filter(|other| other.answers == is_reachable);
        matching.map(|other: &LostMember| other.node.as_str()).collect::<Vec<_>>().join(", ")
    };
    match (names(false).as_str(), names(true).as_str()) {
        ("", "") => {}
        ("", reachable) => lines.push(format!("  reachable, will join automatically: {reachable}")),
        (lost, "") => lines.push(format!("  unreachable, will be removed: {lost}")),
        (lost, reachable) => {
            lines.push(format!("  unreachable, will be removed: {lost}"));
            lines.push(format!("  reachable, will join automatically: {reachable}"));
        }
    }
    lines.push(
        "  a node that comes back joins as a new node; its old data is set aside, not deleted".to_owned(),
    );
    lines.push(format!("  traffic continues, and node {node} keeps its id and its apps; if it is drained, run `flotilla node undrain {node}`"));
    lines.join("\n")
}

fn as_json(reply: &RecoverReply) -> Value {
    json!({
        "clusterId": reply.cluster_id,
        "clusterName": reply.cluster_name,
        "node": reply.node,
        "index": reply.index,
        "seen": reply.seen,
        "lastChangeAgeMs": (reply.last_change_ms > 0).then(|| reply.now_ms.saturating_sub(reply.last_change_ms)),
        "apps": reply.apps,
        "others": json::list(&reply.others, |other| json!({
            "node": other.node, "voter": other.voter, "answers": other.answers, "index": other.index,
        })),
    })
}
