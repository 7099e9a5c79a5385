//! `flotilla sync DIR`: syncs the apps of a fleet from a directory of specs, such as a repository checkout or a mounted
//! ConfigMap.
//!
//! The directory is applied atomically, at startup and after every change. Manual changes in between are not reverted:
//! the leader keeps a rollback in effect until the app's spec changes. Running several syncs of identical directories is
//! harmless, because applying an unchanged spec does nothing.

use std::{collections::BTreeSet, future::pending, path::Path, time::Duration};

use flotilla_api::{
    state::AppState,
    v1::{App, AppChanged, ListAppsRequest, Sender, TellEventRequest, app_changed::Outcome},
};
use flotilla_spec::{AppSpec, SYNC_LABEL};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep,
};

use crate::{
    app::{
        apply::{self, Wait},
        failed_apply, plan, prune,
    },
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::plural,
    spec_file::SpecFiles,
};

mod scan;
mod watch;

use scan::Snapshot;
use watch::DirWatcher;

/// Maximum length, in bytes, of the name of a `flotilla sync` instance. The name appears as the source of the events
/// that the instance records.
const NAME_BYTES_MAX: usize = 63;
/// Delay before `flotilla sync` retries when the cluster is unreachable or has no leader.
const RETRY_DELAY_UNAVAILABLE: Duration = Duration::from_secs(5);
/// Delay before `flotilla sync` retries after an error other than an unavailable cluster. A rejected change may succeed
/// later, for example once another app releases a port.
const RETRY_DELAY_REJECTED: Duration = Duration::from_secs(60);
/// The end of the message that `flotilla sync` prints if it has applied the specs in a directory, but has not deleted
/// the apps that are missing from that directory.
const NOT_PRUNED: &str = "no app was deleted";

/// Sync apps from a directory
///
/// Applies all specs in the directory atomically, and again after every change. If they are invalid, nothing is
/// changed, and the errors are printed and recorded in `flotilla events`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla sync apps/                         apply now and after every change
  flotilla sync apps/ --name shop --prune     also delete synced apps that were removed from the directory
  flotilla sync apps/ --once                  for CI: exit when all apps are serving
  flotilla sync apps/ --dry-run               show what would change")]
pub(crate) struct Args {
    /// Directory of specs (TOML, YAML, JSON); several directories are applied as one set
    #[arg(value_name = "DIR", required = true)]
    folders: Vec<String>,
    /// Name of this `flotilla sync` instance; it is set as the `synced-from` label of the apps
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Delete apps with this sync's label that are no longer in the directory, once all other apps are serving
    #[arg(long, requires = "name")]
    prune: bool,
    /// Apply the directory once, and exit when all its apps are serving
    #[arg(long)]
    once: bool,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let is_valid_name = |name: &String| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
    };
    if let Some(name) = args.name.as_ref().filter(|name| !is_valid_name(name)) {
        return Err(Failure::usage(format!("invalid sync name `{name}`"))
            .help("use up to 63 letters, digits, `-`, `_` and `.`"));
    }
    let syncer = Syncer { args, globals };
    if syncer.args.once || syncer.args.dry_run {
        let snapshot = scan::take_snapshot(&syncer.args.folders);
        return syncer.sync_once(&mut globals.client(), &snapshot).await;
    }
    // A running sync would only report this and retry.
    if syncer.args.prune {
        prune::check_directories(&syncer.args.folders)?;
    }
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    // All are cancel-safe: a change in flight is either committed or not, and the next run starts from the fleet's state.
    tokio::select! {
        result = syncer.run_forever() => result,
        _ = interrupt.recv() => Ok(Exit::Interrupted),
        _ = terminate.recv() => Ok(Exit::Done),
    }
}

struct Syncer<'a> {
    args: Args,
    globals: &'a GlobalArgs,
}

impl Syncer<'_> {
    /// Watches the spec directories and applies them to the cluster after every change. Never returns.
    async fn run_forever(&self) -> Result<Exit, Failure> {
        let folders = &self.args.folders;
        let watch = DirWatcher::new(folders);
        let mut client = self.globals.client();
        client.discover_nodes().await;
        let mut last_error = String::new();
        loop {
            let snapshot = scan::wait_until_stable(folders).await;
            // Cancel the sync if the directories change again, because its specs are then outdated.
            let result = tokio::select! {
                result = self.sync_once(&mut client, &snapshot) => result,
                () = watch.wait_for_change(&snapshot) => continue,
            };
            let retry_delay = match result {
                Ok(Exit::Interrupted) => return Ok(Exit::Interrupted),
                // A retry would only roll the same specs out again, so this waits for a change of the directory.
                Ok(Exit::Failed) => {
                    last_error = format!("failed to apply: a rollout failed, so {NOT_PRUNED}");
                    self.record_event(&client, &last_error).await;
                    None
                }
                Ok(_) => {
                    if !last_error.is_empty() {
                        self.record_event(&client, "succeeded after an earlier failure").await;
                        last_error.clear();
                    }
                    None
                }
                Err(failure) => {
                    if last_error != failure.message {
                        self.globals.output.error(&failure);
                        self.record_event(&client, &format!("failed to apply: {}", failure.message)).await;
                        last_error.clone_from(&failure.message);
                    }
                    let is_unavailable =
                        matches!(failure.exit, Exit::Unreachable | Exit::NoLeader | Exit::InProgress);
                    Some(if is_unavailable { RETRY_DELAY_UNAVAILABLE } else { RETRY_DELAY_REJECTED })
                }
            };
            let pause = async {
                match retry_delay {
                    Some(pause) => sleep(pause).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                () = watch.wait_for_change(&snapshot) => {}
                () = pause => {}
            }
        }
    }

    /// Applies the app specs in the synced directories to the cluster once. `snapshot` records the files as they were
    /// before reading. If the files have changed since, this run deletes no apps whose specs are missing.
    async fn sync_once(&self, client: &mut Client, snapshot: &Snapshot) -> Result<Exit, Failure> {
        let Args { folders, name, prune, once, dry_run } = &self.args;
        snapshot.as_ref().map_err(|reason| Failure::usage(reason.clone()))?;
        if *prune {
            prune::check_directories(folders)?;
        }
        let mut files = SpecFiles::new(folders.clone()).read_all_quiet()?;
        if let Some(name) = name {
            files.specs.apps.iter_mut().try_for_each(|spec| add_owner_label(spec, name))?;
        }
        let specs = &files.apps;
        let listed = client.read(async |channel| fleet(channel).list_apps(ListAppsRequest {}).await).await?;
        check_owners(specs, &listed.apps, name.as_deref())?;
        let mut prunable = match name.as_deref().filter(|_| *prune) {
            Some(name) => prunable_apps(specs, &listed.apps, name),
            None => Vec::new(),
        };
        // Decided before anything is applied: afterwards, the apps of a wrong directory would belong to this sync.
        if !prunable.is_empty() {
            check_not_pruning_all(specs, &listed.apps, &prunable, name.as_deref())?;
        }
        let changes = apply::changes_of(&files, None)?;
        if *dry_run {
            let plan = plan::fetch(client, changes, &files, Sender::Sync).await?;
            self.report_held(specs, plan.reply.apps.iter().map(|app| app.app.as_str()), &mut prunable);
            if *prune {
                prune::print_plan(self.globals, &plan, &prunable)?;
            } else {
                plan.print(self.globals)?;
            }
            return Ok(Exit::Done);
        }
        let names: BTreeSet<&str> = specs.iter().map(|spec| spec.name.as_str()).collect();
        let synced = listed.apps.iter().filter(|app| names.contains(app.name.as_str()));
        failed_apply::warn_of_failed_applies(&self.globals.output, synced);
        let Some(reply) =
            apply::submit(self.globals, client, &files, changes, Sender::Sync, apply::Pace::AsSpecified)
                .await?
        else {
            return Ok(Exit::Done);
        };
        let apps = reply.apps;
        let is_any_held = self.report_held(specs, apps.iter().map(|app| app.app.as_str()), &mut prunable);
        if *once || !prunable.is_empty() {
            let exit = apply::wait_and_report(self.globals, client, &apps, Wait::Serving).await?;
            if is_any_held && exit == Exit::Done {
                self.globals.output.eprint("to roll such a spec out again, run: flotilla app apply -f FILE");
                return Ok(Exit::Failed);
            }
            if prunable.is_empty() {
                return Ok(exit);
            }
            if exit != Exit::Done {
                self.globals.output.eprint(&format!("not all apps are serving, so {NOT_PRUNED}"));
                return Ok(exit);
            }
            if scan::take_snapshot(folders) != *snapshot {
                return Err(Failure::new(
                    Exit::Failed,
                    format!("the directory changed during the sync, so {NOT_PRUNED}"),
                ));
            }
            prune::delete(prunable, client, self.globals).await?;
            return Ok(exit);
        }
        let changed: Vec<AppChanged> =
            apps.iter().filter(|app| app.outcome() != Outcome::Unchanged).cloned().collect();
        if changed.is_empty() {
            self.globals.output.note(format!("= {} up to date", plural(apps.len(), "app")));
            return Ok(Exit::Done);
        }
        apply::wait_and_report(self.globals, client, &changed, Wait::Committed).await
    }

    /// Names the apps that the leader has left out because they are rolled back, and returns whether there are any.
    fn report_held<'a>(
        &self,
        specs: &[AppSpec],
        sent: impl Iterator<Item = &'a str>,
        prunable: &mut Vec<App>,
    ) -> bool {
        let (output, sent) = (&self.globals.output, BTreeSet::from_iter(sent));
        for spec in specs.iter().filter(|spec| !sent.contains(spec.name.as_str())) {
            output.eprint(&format!("! {} stays rolled back until its spec changes", spec.name));
        }
        let is_any_held = sent.len() < specs.len();
        // The version that was rolled back may have been meant to replace those apps.
        if is_any_held && !std::mem::take(prunable).is_empty() {
            output.eprint(&format!("an app is rolled back, so {NOT_PRUNED}"));
        }
        is_any_held
    }

    /// Adds a message from `flotilla sync` to the cluster's event log. A failure to add it is only logged, because the
    /// command also prints sync failures locally.
    async fn record_event(&self, client: &Client, message: &str) {
        let Args { name, folders, .. } = &self.args;
        let folder = || Path::new(&folders[0]).file_name().unwrap_or_default().to_string_lossy().into_owned();
        let source = name.clone().unwrap_or_else(folder);
        let source =
            if source.is_empty() || source.len() > NAME_BYTES_MAX { "a folder".to_owned() } else { source };
        let request =
            TellEventRequest { request: Some(client.request_id()), source, message: message.to_owned() };
        let result = client.read(async |channel| fleet(channel).tell_event(request.clone()).await).await;
        if let Err(failure) = result {
            tracing::debug!(%failure, "failed to record the event");
        }
    }
}

fn add_owner_label(spec: &mut AppSpec, name: &str) -> Result<(), Failure> {
    match spec.labels.insert(SYNC_LABEL.to_owned(), name.to_owned()) {
        Some(other) if other != name => {
            let message = format!(
                "app `{}` sets the label `{SYNC_LABEL} = \"{other}\"`, which is reserved for sync",
                spec.name
            );
            Err(Failure::usage(message).help("remove the label from the spec"))
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks that no app in the spec directories is managed by another `flotilla sync` instance. Two instances would
/// overwrite each other on every change.
fn check_owners(specs: &[AppSpec], apps: &[App], name: Option<&str>) -> Result<(), Failure> {
    let desired: BTreeSet<&str> = specs.iter().map(|spec| spec.name.as_str()).collect();
    let other = apps.iter().filter(|app| desired.contains(app.name.as_str())).find_map(|app| {
        let owner = app.labels.get(SYNC_LABEL)?;
        (Some(owner.as_str()) != name).then_some((&app.name, owner))
    });
    match other {
        None => Ok(()),
        Some((app, owner)) => {
            Err(Failure::new(Exit::Conflict, format!("app `{app}` is owned by sync `{owner}`")).help(
                format!(
                    "if this is the same sync, pass --name {owner}; otherwise remove the app from one of them"
                ),
            ))
        }
    }
}

/// Returns the apps that this `flotilla sync` instance manages and that are no longer in its spec directories.
fn prunable_apps(specs: &[AppSpec], apps: &[App], name: &str) -> Vec<App> {
    let desired: BTreeSet<&str> = specs.iter().map(|spec| spec.name.as_str()).collect();
    let is_prunable = |app: &&App| {
        is_owned_by(app, name) && app.state() != AppState::Deleting && !desired.contains(app.name.as_str())
    };
    apps.iter().filter(is_prunable).cloned().collect()
}

fn is_owned_by(app: &App, name: &str) -> bool {
    !app.is_out_of_scope && app.labels.get(SYNC_LABEL).is_some_and(|owner| owner == name)
}

/// Fails if pruning would delete all apps that this `flotilla sync` instance manages, because that suggests that the
/// wrong spec directory was given.
fn check_not_pruning_all(
    specs: &[AppSpec],
    apps: &[App],
    prunable: &[App],
    name: Option<&str>,
) -> Result<(), Failure> {
    let stays = |app: &&App| specs.iter().any(|spec| spec.name.as_str() == app.name);
    if apps.iter().filter(|app| name.is_some_and(|name| is_owned_by(app, name))).any(|app| stays(&app)) {
        return Ok(());
    }
    let names = prunable.iter().map(|app| app.name.as_str()).collect::<Vec<_>>().join(" ");
    let message =
        format!("refusing to prune: the directory contains none of the previously synced apps: {names}");
    Err(Failure::new(Exit::Failed, message)
        .help("nothing was changed. If this is the right directory, first run `flotilla app delete APP` for each one"))
}

#[cfg(test)]
mod tests {
    use flotilla_spec::{Format, parse};

    use super::*;

    fn specs(names: &[&str]) -> Vec<AppSpec> {
        let one = |(name, port): (&&str, u16)| {
            format!("[[app]]\nname = \"{name}\"\nlisten = [{port}]\ntargets = [\"a:1\"]\n")
        };
        parse(&names.iter().zip(8000..).map(one).collect::<String>(), Format::Toml).unwrap()
    }

    fn app(name: &str, owner: &str) -> App {
        let labels =
            [(SYNC_LABEL.to_owned(), owner.to_owned())].into_iter().filter(|(_, owner)| !owner.is_empty());
        App { name: name.to_owned(), labels: labels.collect(), ..App::default() }
    }

    #[test]
    fn a_sync_prunes_only_its_own_apps_and_never_all_of_them() {
        let fleet = [app("web", "shop"), app("old", "shop"), app("mail", "office"), app("db", "")];
        let prune_with = |names: &[&str]| {
            let prunable = prunable_apps(&specs(names), &fleet, "shop");
            let is_allowed = check_not_pruning_all(&specs(names), &fleet, &prunable, Some("shop")).is_ok();
            (prunable.into_iter().map(|app| app.name).collect::<Vec<_>>(), is_allowed)
        };
        assert_eq!(prune_with(&["web", "old"]), (vec![], true));
        assert_eq!(prune_with(&["web", "new"]), (vec!["old".to_owned()], true));
        assert_eq!(prune_with(&["other"]), (vec!["web".to_owned(), "old".to_owned()], false));
    }

    #[test]
    fn an_app_belongs_to_one_sync() {
        let fleet = [app("web", "shop"), app("db", "")];
        let check =
            |names: &[&str], name| check_owners(&specs(names), &fleet, name).map_err(|err| err.message);
        assert_eq!(check(&["web", "db", "new"], Some("shop")), Ok(()));
        assert_eq!(check(&["db"], None), Ok(()), "a manually applied app is adopted");
        for name in [Some("office"), None] {
            assert_eq!(check(&["db", "web"], name).unwrap_err(), "app `web` is owned by sync `shop`");
        }
        let mut spec = specs(&["web"]).remove(0);
        add_owner_label(&mut spec, "shop").unwrap();
        assert_eq!(spec.labels[SYNC_LABEL], "shop");
        assert!(
            add_owner_label(&mut spec, "office").unwrap_err().message.contains("which is reserved for sync")
        );
    }
}
