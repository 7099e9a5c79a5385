//! `flotilla cluster restore`: says what it will do, asks, does it, and waits until it serves.

use std::io::{self, IsTerminal as _};

use flotilla_api::{
    backup,
    v1::{AppChanged, RestoreReply, RestoreRequest, app_changed::Outcome},
};
use futures_util::stream;
use serde_json::{Value, json};

use super::file;
use crate::{
    app::apply::{self, Wait},
    args::Shell,
    client::{Client, cluster},
    exit::{Exit, Failure},
    json,
    output::Style,
    view::plural,
};

/// Names of a list that is for reading.
const SHOWN_MAX: usize = 20;

/// Bring back the apps, their past versions, scales and balancers of a backup
///
/// Into the cluster at --addr, whether it is the one that the file is of or a new one. Each app that differs moves to the
/// version of the file by a rollout, so traffic goes on. Nodes, their ids, and apps that the file does not have stay as
/// they are. What cannot come back yet, because a node for it is missing, is named: the same command later brings the rest.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster restore fra.flotilla --dry-run    what it would do
  flotilla cluster restore fra.flotilla              asks for the name of the cluster
  flotilla cluster restore fra.flotilla --yes        for scripts

After the loss of all nodes: start one with an empty data directory, `flotilla cluster init --name fra`, then this.")]
pub(crate) struct Args {
    /// What `cluster backup` wrote, or - for stdin
    #[arg(value_name = "FILE|-")]
    file: String,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Return when the changes are in the log
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
}

pub(crate) async fn run(args: Args, shell: &Shell) -> Result<Exit, Failure> {
    let (backup, bytes) = file::read(&args.file)?;
    let mut client = shell.client();
    let plan = send(shell, &client, backup::parts(&bytes, true)).await?;
    let text = |style| format!("{}\n{}", into(&plan), plan_text(&plan, style));
    if args.dry_run {
        shell.output.emit("RestorePlan", || as_json(&plan), text)?;
        return Ok(if plan.missing.is_empty() { Exit::Done } else { Exit::Failed });
    }
    if plan.missing.is_empty() && !changes_anything(&plan) {
        let text = format!("= {} has all of it already: {}", plan.cluster_name, file::describe(&backup.head));
        shell.output.emit("Restored", || as_json(&plan), |_| text)?;
        return Ok(Exit::Done);
    }
    if args.yes {
        shell.output.note(text(shell.output.stderr));
    } else {
        shell.output.complain(&text(shell.output.stderr));
        confirm(&plan.cluster_name)?;
    }

    let done = send(shell, &client, backup::parts(&bytes, false)).await?;
    let wait = if args.no_wait { Wait::Committed } else { Wait::Serving };
    let exit = match done.apps.is_empty() {
        true => Exit::Done,
        false => apply::finish(shell, &mut client, &done.apps, wait).await?,
    };
    for missing in &done.missing {
        shell.output.complain(&format!("! {} did not come back: {}", missing.what, missing.why));
    }
    if done.missing.is_empty() {
        return Ok(exit);
    }
    let message = format!("{} of the backup did not come back", plural(done.missing.len(), "part"));
    Err(Failure::new(Exit::Failed, message)
        .help("when what they need is there, run the same command again: it brings back the rest"))
}

async fn send(shell: &Shell, client: &Client, parts: Vec<RestoreRequest>) -> Result<RestoreReply, Failure> {
    let restore = async |channel| cluster(channel).restore(stream::iter(parts.clone())).await;
    client.write(shell.answer_within(), restore).await
}

fn changes_anything(plan: &RestoreReply) -> bool {
    !plan.balancers.is_empty()
        || !plan.keys.is_empty()
        || plan.apps.iter().any(|app| app.outcome() != Outcome::Unchanged)
}

fn into(plan: &RestoreReply) -> String {
    let head = plan.head.clone().unwrap_or_default();
    let same = if head.cluster_id == plan.cluster_id { "which it is of" } else { "which is another one" };
    format!(
        "This brings the backup of {}\ninto the cluster {}, {same}.",
        file::describe(&head),
        plan.cluster_name
    )
}

fn plan_text(plan: &RestoreReply, style: Style) -> String {
    let of = |outcome: Outcome| {
        let apps = plan.apps.iter().filter(move |app| app.outcome() == outcome);
        apps.map(|app| format!("{} ({})", app.app, app.version)).collect::<Vec<_>>()
    };
    let mut lines = Vec::new();
    let mut line = |mark: String, what: &str, names: Vec<String>| {
        if !names.is_empty() {
            lines.push(format!("{mark} {what}: {}", listed(&names)));
        }
    };
    line(style.green("+"), "apps that come back", of(Outcome::Created));
    line(style.yellow("~"), "apps that change, by a rollout", of(Outcome::Changed));
    line(style.yellow("~"), "balancers that are told again", plan.balancers.clone());
    line("=".to_owned(), "apps that serve this already", of(Outcome::Unchanged));
    line(style.green("+"), "keys that come back", plan.keys.clone());
    line("=".to_owned(), "apps that the file does not have, and that stay", plan.kept.clone());
    line("=".to_owned(), "nodes", vec!["all stay, with their ids".to_owned()]);
    for missing in &plan.missing {
        lines.push(format!("{} {} cannot come back now: {}", style.red("✗"), missing.what, missing.why));
    }
    if plan.without_past {
        let what = "some nodes run an older version, so versions of the past do not come back";
        lines.push(format!("{} {what}", style.yellow("!")));
    }
    lines.join("\n")
}

fn listed(names: &[String]) -> String {
    let shown = names.iter().take(SHOWN_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(SHOWN_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// The name and not a "y": at night it is easily the wrong terminal.
pub(super) fn confirm(cluster: &str) -> Result<(), Failure> {
    confirm_from(cluster, io::stdin().is_terminal().then(|| io::stdin().lock()))
}

fn confirm_from(cluster: &str, person: Option<impl io::BufRead>) -> Result<(), Failure> {
    let Some(mut person) = person else {
        return Err(Failure::usage("nobody can be asked here, and nothing was changed")
            .help("--yes does it without a question"));
    };
    eprintln!("Type the name of the cluster to go on: {cluster}");
    let mut answer = String::new();
    person.read_line(&mut answer)?;
    match answer.trim() == cluster {
        true => Ok(()),
        false => Err(Failure::new(Exit::Failed, "that is not its name, so nothing was changed")),
    }
}

fn as_json(reply: &RestoreReply) -> Value {
    json!({
        "clusterId": reply.cluster_id,
        "clusterName": reply.cluster_name,
        "apps": json::list(&reply.apps, |app: &AppChanged| json::changed(app)),
        "balancers": reply.balancers,
        "keys": reply.keys,
        "kept": reply.kept,
        "missing": json::list(&reply.missing, |missing| json!({ "what": missing.what, "why": missing.why })),
        "pastVersions": !reply.without_past,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_very_name_goes_on() {
        let answers = |answer: &str| confirm_from("fra", Some(answer.as_bytes())).is_ok();
        assert!(answers("fra\n") && answers("fra"));
        assert!(!answers("y\n") && !answers("") && !answers("FRA\n"));
        assert_eq!(confirm_from("fra", None::<&[u8]>).unwrap_err().exit, Exit::Usage);
    }
}
