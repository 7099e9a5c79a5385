//! `flotilla cluster restore`: says what it will do, asks, does it, and waits until it serves.

use std::{
    io::{self, IsTerminal as _},
    path::PathBuf,
};

use flotilla_api::{
    backup,
    v1::{AppChanged, NotRestored, RestoreReply, RestoreRequest, app_changed::Outcome},
};
use futures_util::stream;
use serde_json::{Value, json};

use super::{backup_file, recovery_key};
use crate::{
    app::apply::{self, Wait},
    args::GlobalArgs,
    client::{Client, cluster},
    exit::{Exit, Failure},
    humanize::plural,
    json,
    output::Style,
};

/// Names of a list that is for reading.
const LISTED_NAMES_MAX: usize = 20;

/// Restore a backup: apps with their ports and history, balancers, secrets, certificates and users
///
/// The cluster at --addr may be the one that wrote the file or a new one; a new one needs --recovery-key for secrets,
/// certificates and users. Each app that differs is rolled out, so traffic continues. Nodes, and apps that the file does
/// not have, are kept. The command names what it cannot restore, and is safe to repeat.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster restore fra.flotilla --dry-run    what it would do
  flotilla cluster restore fra.flotilla              asks for the name of the cluster
  flotilla cluster restore fra.flotilla --yes        for scripts
  flotilla cluster restore fra.flotilla --recovery-key fra.key --yes

After the loss of all nodes: start one with an empty data directory, `flotilla cluster init --name fra`, then this.")]
pub(crate) struct Args {
    /// What `cluster backup` wrote, or - for stdin
    #[arg(value_name = "FILE|-")]
    file: String,
    /// File with the recovery key, an age identity; it is used on this machine and never sent
    #[arg(long, value_name = "KEYFILE")]
    recovery_key: Option<PathBuf>,
    /// The recovery key is lost: restore everything that does not need it
    #[arg(long, conflicts_with = "recovery_key")]
    without_keys: bool,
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

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (backup, bytes) = backup_file::read(&args.file)?;
    let key = args.recovery_key.as_deref().map(|path| recovery_key::decrypt(&backup, path)).transpose()?;
    let key = key.map(|key| key.to_bytes()).unwrap_or_default();
    let parts = |dry_run| backup::parts_with_key(&bytes, dry_run, key.clone());
    let mut client = globals.client();
    if !key.is_empty() {
        // This fails in an open cluster, to which the data key would travel in clear text.
        recovery_key::current(&client).await?;
    }
    let plan = send(globals, &client, parts(true)).await?;
    if plan.needs_recovery_key && !args.without_keys {
        let recipient = &backup.head.recovery_recipient;
        let message = format!("the backup needs the recovery key {recipient}; nothing was changed");
        return Err(Failure::usage(message)
            .code("E0530")
            .help("pass its file with --recovery-key KEYFILE")
            .help("if the key is lost, --without-keys restores all but secrets, certificates and users"));
    }
    let text = |style| format!("{}\n{}", plan_heading(&plan), plan_text(&plan, style));
    if args.dry_run {
        globals.output.emit("RestorePlan", || as_json(&plan), text)?;
        return Ok(if plan.missing.is_empty() { Exit::Done } else { Exit::Failed });
    }
    if plan.missing.is_empty() && !changes_anything(&plan) {
        let text =
            format!("= {} has all of it already: {}", plan.cluster_name, backup_file::describe(&backup.head));
        globals.output.emit("Restored", || as_json(&plan), |_| text)?;
        plan.warnings.iter().for_each(|warning| globals.output.eprint(&warning_text(warning)));
        return Ok(Exit::Done);
    }
    confirm(globals, &text(globals.output.stderr), &plan.cluster_name, args.yes)?;

    let done = send(globals, &client, parts(false)).await?;
    let wait = if args.no_wait { Wait::Committed } else { Wait::Serving };
    let exit = match done.apps.is_empty() {
        true => Exit::Done,
        false => apply::wait_and_report(globals, &mut client, &done.apps, wait).await?,
    };
    // A node reports only now that another process holds a port, and the app then gets another one.
    let after = match args.no_wait {
        true => None,
        false => send(globals, &client, parts(true)).await.ok(),
    };
    let mut warnings = done.warnings.clone();
    let later = after.into_iter().flat_map(|after| after.warnings);
    warnings.extend(later.filter(|warning| !done.warnings.contains(warning)));
    warnings.iter().for_each(|warning| globals.output.eprint(&warning_text(warning)));
    for missing in &done.missing {
        globals.output.eprint(&format!("! {} did not come back: {}", missing.what, missing.why));
    }
    if done.missing.is_empty() {
        return Ok(exit);
    }
    let message = format!("{} of the backup did not come back", plural(done.missing.len(), "part"));
    Err(Failure::new(Exit::Failed, message)
        .help("when what they need is there, run the same command again: it brings back the rest"))
}

async fn send(
    globals: &GlobalArgs,
    client: &Client,
    parts: Vec<RestoreRequest>,
) -> Result<RestoreReply, Failure> {
    let restore = async |channel| cluster(channel).restore(stream::iter(parts.clone())).await;
    let reply = client.write(globals.request_timeout(), restore).await?;
    if parts.first().is_some_and(|first| !first.backup_key.is_empty()) && !reply.used_recovery_key {
        let message = "a restore with a recovery key needs version 0.3 on all nodes";
        return Err(Failure::new(Exit::Failed, message).code("E0530"));
    }
    Ok(reply)
}

fn warning_text(warning: &NotRestored) -> String {
    format!("! {}: {}", warning.what, warning.why)
}

fn changes_anything(plan: &RestoreReply) -> bool {
    // Nodes before version 0.3 do not set `has_changes`.
    plan.has_changes
        || !plan.balancers.is_empty()
        || !plan.keys.is_empty()
        || plan.apps.iter().any(|app| app.outcome() != Outcome::Unchanged)
}

fn plan_heading(plan: &RestoreReply) -> String {
    let head = plan.head.clone().unwrap_or_default();
    let relation = if head.cluster_id == plan.cluster_id { "which it is of" } else { "which is another one" };
    format!(
        "This brings the backup of {}\ninto the cluster {}, {relation}.",
        backup_file::describe(&head),
        plan.cluster_name
    )
}

fn plan_text(plan: &RestoreReply, style: Style) -> String {
    let apps_with = |outcome: Outcome| {
        let apps = plan.apps.iter().filter(move |app| app.outcome() == outcome);
        apps.map(|app| format!("{} ({})", app.app, app.version)).collect::<Vec<_>>()
    };
    let mut lines = Vec::new();
    let mut line = |mark: String, what: &str, names: Vec<String>| {
        if !names.is_empty() {
            lines.push(format!("{mark} {what}: {}", format_names(&names)));
        }
    };
    line(style.green("+"), "apps that come back", apps_with(Outcome::Created));
    line(style.yellow("~"), "apps that change, by a rollout", apps_with(Outcome::Changed));
    line(style.yellow("~"), "balancers that are told again", plan.balancers.clone());
    line("=".to_owned(), "apps that serve this already", apps_with(Outcome::Unchanged));
    line(style.green("+"), "keys that come back", plan.keys.clone());
    line(style.green("+"), "users, with their certificates and tokens", plan.users.clone());
    line(style.yellow("~"), "overrides", plan.overrides.clone());
    line("=".to_owned(), "apps that the file does not have, and that stay", plan.kept.clone());
    line("=".to_owned(), "nodes", vec!["all stay, with their ids".to_owned()]);
    for missing in &plan.missing {
        lines.push(format!("{} {} cannot come back now: {}", style.red("✗"), missing.what, missing.why));
    }
    lines.extend(plan.warnings.iter().map(warning_text));
    if plan.without_past {
        let what = "some nodes run an older version, so versions of the past do not come back";
        lines.push(format!("{} {what}", style.yellow("!")));
    }
    lines.join("\n")
}

fn format_names(names: &[String]) -> String {
    let shown = names.iter().take(LISTED_NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(LISTED_NAMES_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Prints what a command is about to do. Without `--yes` the user has to type the name of the cluster: a "y" is too easily
/// typed into the wrong terminal.
pub(super) fn confirm(globals: &GlobalArgs, plan: &str, cluster: &str, yes: bool) -> Result<(), Failure> {
    if yes {
        globals.output.note(plan);
        return Ok(());
    }
    globals.output.eprint(plan);
    confirm_from(cluster, io::stdin().is_terminal().then(|| io::stdin().lock()))
}

fn confirm_from(cluster: &str, terminal: Option<impl io::BufRead>) -> Result<(), Failure> {
    let Some(mut terminal) = terminal else {
        return Err(Failure::usage("nobody can be asked here, and nothing was changed")
            .help("--yes does it without a question"));
    };
    eprintln!("Type the name of the cluster to go on: {cluster}");
    let mut input = String::new();
    terminal.read_line(&mut input)?;
    match input.trim() == cluster {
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
        "users": reply.users,
        "overrides": reply.overrides,
        "warnings": json::list(&reply.warnings, |warning| json!({ "what": warning.what, "why": warning.why })),
        "kept": reply.kept,
        "missing": json::list(&reply.missing, |missing| json!({ "what": missing.what, "why": missing.why })),
        "pastVersions": !reply.without_past,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_cluster_name_confirms() {
        let confirms = |input: &str| confirm_from("fra", Some(input.as_bytes())).is_ok();
        assert!(confirms("fra\n") && confirms("fra"));
        assert!(!confirms("y\n") && !confirms("") && !confirms("FRA\n"));
        assert_eq!(confirm_from("fra", None::<&[u8]>).unwrap_err().exit, Exit::Usage);
    }
}
