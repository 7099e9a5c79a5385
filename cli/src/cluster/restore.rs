//! `flotilla cluster restore`: shows the plan, prompts for confirmation, restores the backup and waits until the apps
//! are serving.

use std::{
    io::{self, IsTerminal as _},
    os::unix::fs::FileExt as _,
    path::PathBuf,
    time::Duration,
};

use flotilla_api::{
    backup,
    v1::{AppChanged, NotRestored, RestoreReply, RestoreRequest, app_changed::Outcome},
};
use futures_util::stream;
use serde_json::{Value, json};

use super::{
    backup_file::{self, BackupFile},
    recovery_key,
};
use crate::{
    app::apply::{self, Wait},
    bundle_upload,
    client::{Client, cluster},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::plural,
    json,
    style::Style,
};

/// Maximum number of names printed in each list of the plan that `cluster restore` shows.
const LISTED_NAMES_MAX: usize = 20;
/// How much longer a restore may take by default for each further MiB of the backup.
const TIME_PER_PART: Duration = Duration::from_secs(20);

/// Restore a backup: apps with their ports and history, balancers, secrets, certificates and users
///
/// The cluster at --addr may be the one that wrote the file or a new one; a new one needs the recovery key for secrets,
/// certificates and users. Each app that differs is rolled out, so traffic continues. All nodes are kept, and so are
/// apps that are not in the file. The command reports what it cannot restore, and is safe to repeat. In another
/// cluster, balancers are inactive until `flotilla balancer activate`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster restore fra.flotilla --dry-run    show what would change
  flotilla cluster restore fra.flotilla              prompts for the cluster name
  flotilla cluster restore fra.flotilla --yes        for scripts
  flotilla cluster restore fra.flotilla --recovery-key fra.key --yes

If all nodes are lost: start one with an empty data directory, run `flotilla cluster init --name fra`, then restore.")]
pub(crate) struct Args {
    /// File written by `cluster backup`, or - for stdin
    #[arg(value_name = "FILE|-")]
    file: String,
    /// File with the recovery key, which is never sent [default: the matching one in ~/.config/flotilla/recovery-keys]
    #[arg(long, value_name = "KEYFILE")]
    recovery_key: Option<PathBuf>,
    /// Restore everything that does not need the recovery key, for when the key is lost
    #[arg(long, conflicts_with = "recovery_key")]
    without_keys: bool,
    /// Try the backup in a spare cluster: it orders no certificates, and sends no access logs to syslog servers
    #[arg(long)]
    trial: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Show what would change without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Return once the changes are committed, without waiting until the apps are serving
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let file = backup_file::read(&args.file)?;
    file.warn_of_missing(&globals.output);
    let BackupFile { backup, bytes, bundles, file, .. } = file;
    let found = || recovery_key::find(&backup.head.recovery_recipient).filter(|_| !args.without_keys);
    let key = args.recovery_key.clone().or_else(found).map(|path| recovery_key::decrypt(&backup, &path));
    let mut key = key.transpose()?.map(|key| key.to_bytes()).unwrap_or_default();
    let mut client = globals.client();
    // The data key must not be sent to an insecure cluster, in plaintext.
    if !key.is_empty()
        && let Err(failure) = recovery_key::current(&client).await
    {
        if args.recovery_key.is_some() || failure.code.as_deref() != Some("E0530") {
            return Err(failure);
        }
        key.clear();
    }
    let parts = |dry_run| backup::parts_with_key(&bytes, dry_run, key.clone());
    let plan = send(globals, &client, &args, parts(true)).await?;
    if plan.needs_recovery_key && !args.without_keys {
        let recipient = &backup.head.recovery_recipient;
        let message = format!("the backup needs the recovery key {recipient}; nothing was changed");
        return Err(Failure::usage(message)
            .code("E0530")
            .help("pass your copy with --recovery-key KEYFILE; the cluster must be secured")
            .help("if the key is lost, --without-keys restores all but secrets, certificates and users"));
    }
    let text = |style| format!("{}\n{}", plan_heading(&plan, &args), plan_text(&plan, style));
    if args.dry_run {
        globals.output.emit("RestorePlan", || as_json(&plan), text)?;
        return Ok(if plan.missing.is_empty() { Exit::Done } else { Exit::Failed });
    }
    // Also without other changes, because the cluster may have lost a bundle.
    let upload_bundles = async |client: &Client| {
        for &(id, start) in &bundles {
            let read = |buffer: &mut [u8], offset| file.read_exact_at(buffer, start + offset);
            bundle_upload::upload(globals, client, id, &format!("bundle {id}"), &read).await?;
        }
        Ok::<(), Failure>(())
    };
    if plan.missing.is_empty() && !plan.has_changes {
        upload_bundles(&client).await?;
        let text = format!(
            "= {} already matches the backup: {}",
            plan.cluster_name,
            backup_file::describe(&backup.head)
        );
        globals.output.emit("Restored", || as_json(&plan), |_| text)?;
        plan.warnings.iter().for_each(|warning| globals.output.eprint(&warning_text(warning)));
        return Ok(Exit::Done);
    }
    confirm(globals, &text(globals.output.stderr), &plan.cluster_name, args.yes)?;

    upload_bundles(&client).await?;
    let done = send(globals, &client, &args, parts(false)).await?;
    let wait = if args.no_wait { Wait::Committed } else { Wait::Serving };
    let exit = match done.apps.is_empty() {
        true => Exit::Done,
        false => apply::wait_and_report(globals, &mut client, &done.apps, wait).await?,
    };
    // Plan again for late warnings: a node reports only now that another process holds a port, and the app then gets a
    // different one.
    let after = match args.no_wait {
        true => None,
        false => send(globals, &client, &args, parts(true)).await.ok(),
    };
    let mut warnings = done.warnings.clone();
    let later = after.into_iter().flat_map(|after| after.warnings);
    warnings.extend(later.filter(|warning| !done.warnings.contains(warning)));
    warnings.iter().for_each(|warning| globals.output.eprint(&warning_text(warning)));
    for missing in &done.missing {
        globals.output.eprint(&format!("! {} was not restored: {}", missing.what, missing.why));
    }
    if done.missing.is_empty() {
        return Ok(exit);
    }
    let message = format!("failed to restore {} of the backup", plural(done.missing.len(), "part"));
    Err(Failure::new(Exit::Failed, message)
        .help("fix the causes above, then run the same command again to restore the rest"))
}

async fn send(
    globals: &GlobalArgs,
    client: &Client,
    args: &Args,
    parts: Vec<RestoreRequest>,
) -> Result<RestoreReply, Failure> {
    let restore = async |channel| {
        let mut request = tonic::Request::new(stream::iter(parts.clone()));
        if args.trial {
            backup::mark_trial(request.metadata_mut());
        }
        cluster(channel).restore(request).await
    };
    let limit =
        globals.request_timeout() + TIME_PER_PART * u32::try_from(parts.len() - 1).unwrap_or(u32::MAX);
    client.write(limit.min(globals.rollout_timeout()), restore).await
}

fn warning_text(warning: &NotRestored) -> String {
    format!("! {}: {}", warning.what, warning.why)
}

fn plan_heading(plan: &RestoreReply, args: &Args) -> String {
    let head = plan.head.clone().unwrap_or_default();
    let relation = match (head.cluster_id == plan.cluster_id, args.trial) {
        (true, _) => "which wrote it",
        (false, true) => "as a trial: without [acme], and with access logs for syslog servers on stdout",
        (false, false) => {
            "which is a different cluster.\nUnless you add --trial, it will order certificates and write access logs as \
             the original does"
        }
    };
    format!(
        "This restores the backup of {}\ninto the cluster {}, {relation}.",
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
    line(style.green("+"), "apps to restore", apps_with(Outcome::Created));
    line(style.yellow("~"), "apps to update with a rollout", apps_with(Outcome::Changed));
    line(style.yellow("~"), "balancers to restore", plan.balancers.clone());
    line("=".to_owned(), "unchanged apps", apps_with(Outcome::Unchanged));
    line(style.green("+"), "keys to restore", plan.keys.clone());
    line(style.green("+"), "users, with their certificates and tokens", plan.users.clone());
    line(style.yellow("~"), "overrides", plan.overrides.clone());
    line("=".to_owned(), "apps that are not in the backup and are kept", plan.kept.clone());
    line("=".to_owned(), "nodes", vec!["all are kept, with their ids".to_owned()]);
    for missing in &plan.missing {
        lines.push(format!("{} {} cannot be restored now: {}", style.red("✗"), missing.what, missing.why));
    }
    lines.extend(plan.warnings.iter().map(warning_text));
    lines.join("\n")
}

fn format_names(names: &[String]) -> String {
    let shown = names.iter().take(LISTED_NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(LISTED_NAMES_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Prints what a command is about to do. Without `--yes`, the user must type the cluster's name, because a "y" is too
/// easily typed into the wrong terminal.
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
        return Err(Failure::usage(
            "cannot ask for confirmation: stdin is not a terminal; nothing was changed",
        )
        .help("pass --yes to skip the confirmation"));
    };
    eprintln!("Type the name of the cluster to continue: {cluster}");
    let mut input = String::new();
    terminal.read_line(&mut input)?;
    match input.trim() == cluster {
        true => Ok(()),
        false => Err(Failure::new(Exit::Failed, "the cluster name does not match; nothing was changed")),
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
        "pastVersions": true,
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
