//! `flotilla cluster recover`: says how old the state of the survivor is, asks, and founds the cluster anew.

use flotilla_api::v1::{LostMember, RecoverReply, RecoverRequest};
use serde_json::{Value, json};

use super::restore::confirm;
use crate::{
    args::Shell,
    client::cluster,
    exit::{Exit, Failure},
    json,
    output::Style,
    view::{age, moment, plural},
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

pub(crate) async fn run(args: Args, shell: &Shell) -> Result<Exit, Failure> {
    shell.one_address("the node that is left")?;
    let client = shell.client();
    let ask = async |dry_run| {
        let recover = async |channel| cluster(channel).recover(RecoverRequest { dry_run }).await;
        client.once(shell.answer_within(), recover).await
    };
    let found = ask(true).await?;
    if args.dry_run {
        shell.output.emit("RecoveryPlan", || as_json(&found), |style| text(&found, style))?;
        return Ok(Exit::Done);
    }
    confirm(shell, &text(&found, shell.output.stderr), &found.cluster_name, args.yes)?;
    let done = ask(false).await?;
    shell.output.emit(
        "ClusterRecovered",
        || as_json(&done),
        |style| {
            let (mark, id) = (style.green("✓"), &done.cluster_id);
            format!("{mark} {} leads {} anew (id {id})", done.node, done.cluster_name)
        },
    )?;
    shell.output.note(
        "One node tolerates no failure: start others, which join by [join] addresses or `cluster join`.",
    );
    Ok(Exit::Done)
}

fn text(found: &RecoverReply, style: Style) -> String {
    let RecoverReply { node, cluster_name, index, seen, now_ms, last_change_ms, .. } = found;
    let mut lines = vec![format!(
        "This founds the cluster {cluster_name} anew, from what node {node} has: {} up to index {index}.",
        plural(found.apps as usize, "app")
    )];
    if *last_change_ms > 0 {
        let at = moment(*last_change_ms, &jiff::tz::TimeZone::system());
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
    let names = |answers: bool| {
        let of = found.others.iter().filter(|other| other.answers == answers);
        of.map(|other: &LostMember| other.node.as_str()).collect::<Vec<_>>().join(", ")
    };
    match (names(false).as_str(), names(true).as_str()) {
        ("", "") => {}
        ("", there) => lines.push(format!("  is there, and follows by itself: {there}")),
        (lost, "") => lines.push(format!("  does not answer, and is given up: {lost}")),
        (lost, there) => {
            lines.push(format!("  does not answer, and is given up: {lost}"));
            lines.push(format!("  is there, and follows by itself: {there}"));
        }
    }
    lines.push("  who comes back joins as a new node; its old data is put away, not deleted".to_owned());
    lines.push(format!("  traffic goes on, and node {node} keeps its id and its apps"));
    lines.join("\n")
}

fn as_json(found: &RecoverReply) -> Value {
    json!({
        "clusterId": found.cluster_id,
        "clusterName": found.cluster_name,
        "node": found.node,
        "index": found.index,
        "seen": found.seen,
        "lastChangeAgeMs": (found.last_change_ms > 0).then(|| found.now_ms.saturating_sub(found.last_change_ms)),
        "apps": found.apps,
        "others": json::list(&found.others, |other| json!({
            "node": other.node, "voter": other.voter, "answers": other.answers, "index": other.index,
        })),
    })
}
