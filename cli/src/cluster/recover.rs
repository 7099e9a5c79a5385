//! `flotilla cluster recover`: says how old the state of the survivor is, asks, and founds the cluster anew.

use flotilla_api::v1::{LostMember, RecoverReply, RecoverRequest};
use serde_json::{Value, json};

use super::restore::confirm;
use crate::{
    args::GlobalArgs,
    client::cluster,
    exit::{Exit, Failure},
    humanize::{age, local_time, plural},
    json,
    output::Style,
};

/// Found the cluster anew from one node that is left, when most voters are lost for good
///
/// Asked of that node while it runs, and its traffic goes on all the time: the process exchanges its membership and keeps
/// its sockets. It becomes the only voter of a cluster with a new id, so those that are lost can never outvote it. When
/// they come back they find that out, put their old data away and join as new nodes; so do others that are left. Where a
/// majority is there, or another one that is left knows more, it is refused. If the others were only cut off and still have
/// a quorum, their history wins when the network returns. Everything is shown before it is done.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla --addr 10.0.0.13 cluster recover --dry-run    how old its state is, and what may be missing
  flotilla --addr 10.0.0.13 cluster recover              asks for the name of the cluster")]
pub(crate) struct Args {
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    /// Show what would happen, and change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    globals.require_single_address("the node that is left")?;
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
            format!("{mark} {} leads {} anew (id {id})", done.node, done.cluster_name)
        },
    )?;
    globals.output.note(
        "One node tolerates no failure: start others, which join by [join] addresses or `cluster join`.",
    );
    Ok(Exit::Done)
}

fn render_plan(plan: &RecoverReply, style: Style) -> String {
    let RecoverReply { node, cluster_name, index, seen, now_ms, last_change_ms, .. } = plan;
    let mut lines = vec![format!(
        "This founds the cluster {cluster_name} anew, from what node {node} has: {} up to index {index}.",
        plural(plan.apps as usize, "app")
    )];
    if *last_change_ms > 0 {
        let at = local_time(*last_change_ms, &jiff::tz::TimeZone::system());
        let old = age(now_ms.saturating_sub(*last_change_ms));
        lines.push(format!("  the last change in it is {old} old ({at}); what came later is lost"));
    }
    if seen > index {
        let missing = seen - index;
        lines.push(format!(
            "{} others were seen at index {seen}: {missing} or more entries are missing",
            style.yellow("!")
        ));
    }
    let names = |is_reachable: bool| {
        let matching = plan.others.iter().filter(|other| other.answers == is_reachable);
        matching.map(|other: &LostMember| other.node.as_str()).collect::<Vec<_>>().join(", ")
    };
    match (names(false).as_str(), names(true).as_str()) {
        ("", "") => {}
        ("", reachable) => lines.push(format!("  is there, and follows by itself: {reachable}")),
        (lost, "") => lines.push(format!("  does not answer, and is given up: {lost}")),
        (lost, reachable) => {
            lines.push(format!("  does not answer, and is given up: {lost}"));
            lines.push(format!("  is there, and follows by itself: {reachable}"));
        }
    }
    lines.push("  who comes back joins as a new node; its old data is put away, not deleted".to_owned());
    lines.push(format!("  traffic goes on, and node {node} keeps its id and its apps"));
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
