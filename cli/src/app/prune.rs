//! `flotilla app apply --prune`: deletes the apps that are no longer in the directory, once all other apps are serving.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, IsTerminal as _},
    path::{Path, PathBuf},
};

use flotilla_api::{
    state::AppState,
    v1::{App, AppChange, AppChanged, DeleteAppRequest, ListAppsRequest, Sender},
};
use flotilla_spec::Specs;
use serde_json::json;

use super::plan::{self, Plan};
use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::plural,
    json, spec_file,
    style::Style,
};

/// The apps that `--prune` will delete, each at the version that was shown to the user.
pub(super) struct PrunePlan {
    to_delete: Vec<App>,
    /// Human-readable description of all changes that `flotilla app apply --prune` plans to make.
    plan: String,
}

/// Checks that the inputs given with `--prune` are complete directories of specs: a single file does not imply that all
/// other apps should be deleted.
pub(crate) fn check_directories(given: &[String]) -> Result<(), Failure> {
    for name in given {
        let path = Path::new(name);
        if name == "-" || !path.is_dir() {
            return Err(Failure::usage(format!(
                "--prune requires directories, but {name} is not a directory"
            ))
            .help("--prune deletes every app of the fleet that is not in the directory"));
        }
        let unread = unread_specs(path, given)
            .map_err(|err| Failure::usage(format!("failed to read {name}: {err}")))?;
        if let Some(nested) = unread.as_deref().map(Path::display) {
            return Err(Failure::usage(format!(
                "{nested} also contains specs, but subdirectories are not read"
            ))
            .help(format!("pass it as well, or its apps would be deleted: -f {name} -f {nested}")));
        }
    }
    Ok(())
}

/// Returns a directory at any depth below `parent` that has specs and is not among `given`.
fn unread_specs(parent: &Path, given: &[String]) -> io::Result<Option<PathBuf>> {
    for entry in fs::read_dir(parent)? {
        let nested = entry?.path();
        if !nested.is_dir()
            || spec_file::is_hidden(&nested)
            || given.iter().any(|given| is_same_path(Path::new(given), &nested))
        {
            continue;
        }
        if spec_file::has_specs(&nested) {
            return Ok(Some(nested));
        }
        // A link may form a cycle, and `lost+found` cannot be read.
        if !nested.is_symlink()
            && let found @ Ok(Some(_)) = unread_specs(&nested, given)
        {
            return found;
        }
    }
    Ok(None)
}

fn is_same_path(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// Determines which apps `flotilla app apply --prune` would change and which it would delete. Prints this plan if
/// `dry_run` is set.
pub(super) async fn plan(
    client: &Client,
    globals: &GlobalArgs,
    specs: &Specs,
    changes: Vec<AppChange>,
    dry_run: bool,
) -> Result<PrunePlan, Failure> {
    let desired: BTreeSet<&str> = specs.apps.iter().map(|spec| spec.name.as_str()).collect();
    let listed = client.read(async |channel| fleet(channel).list_apps(ListAppsRequest {}).await).await?;
    let should_delete = |app: &App| {
        !app.is_out_of_scope && app.state() != AppState::Deleting && !desired.contains(app.name.as_str())
    };
    let to_delete: Vec<App> = listed.apps.into_iter().filter(should_delete).collect();
    let reply = plan::fetch(client, changes, specs, Sender::User).await.map_err(|failure| {
        match to_delete.as_slice() {
        // The port or host name of a pruned app is released only after its last connection has drained.
        [first, ..] if failure.code.as_deref() == Some("E0201") => failure.help(format!(
            "if the conflicting app is to be pruned, delete it first: flotilla app delete {} --wait=closed",
            first.name
        )),
        _ => failure,
    }
    })?;
    if dry_run {
        print_plan(globals, &reply, &to_delete)?;
    }
    let plan = render_plan(&reply, &to_delete, globals.output.stderr);
    Ok(PrunePlan { to_delete, plan })
}

/// Prints the result of a dry run of applying app specs with `--prune`: the changes to apps, and the apps that would be
/// deleted.
pub(crate) fn print_plan(globals: &GlobalArgs, plan: &Plan, to_delete: &[App]) -> Result<(), Failure> {
    globals.output.emit(
        "Plan",
        || {
            let mut object = plan.to_json();
            object["appsDeleted"] =
                json::list(to_delete, |app| json!({ "app": app.name, "version": app.version }));
            object
        },
        |style| render_plan(plan, to_delete, style),
    )
}

fn render_plan(plan: &Plan, to_delete: &[App], style: Style) -> String {
    format!("{}\n{}", plan.render(style), render_deletions(to_delete))
}

fn render_deletions(to_delete: &[App]) -> String {
    if to_delete.is_empty() {
        return "No app is deleted: all of them are in the directory.".to_owned();
    }
    let line = |app: &App| {
        let nodes = plural(app.nodes_placed as usize, "node");
        format!("- {}   deleted   version {}, {}, on {nodes}\n", app.name, app.version, app.listen.join(" "))
    };
    let lines: String = to_delete.iter().map(line).collect();
    format!("{lines}{} deleted, with their past versions.", plural(to_delete.len(), "app"))
}

impl PrunePlan {
    pub(super) fn is_empty(&self) -> bool {
        self.to_delete.is_empty()
    }

    /// Shows the changes planned by an apply with `--prune`. Unless `--yes` was given, prompts for confirmation if any
    /// app would be deleted.
    pub(super) fn confirm(&self, globals: &GlobalArgs, yes: bool) -> Result<(), Failure> {
        if yes || self.is_empty() {
            globals.output.note(&self.plan);
            return Ok(());
        }
        globals.output.eprint(&self.plan);
        let what = plural(self.to_delete.len(), "app");
        if !io::stdin().is_terminal() {
            return Err(Failure::usage(format!("--prune would delete {what}, but stdin is not a terminal"))
                .help("preview with --dry-run, or pass --yes to skip the confirmation"));
        }
        match globals.output.confirm(&format!("Apply this, and delete {what}?"))? {
            true => Ok(()),
            false => Err(Failure::new(Exit::Failed, "nothing was changed")),
        }
    }

    pub(super) async fn delete(
        self,
        client: &Client,
        globals: &GlobalArgs,
    ) -> Result<Vec<AppChanged>, Failure> {
        delete(self.to_delete, client, globals).await
    }
}

/// Deletes the apps that `app apply --prune` has selected. Fails at the first app that was modified since it was
/// selected.
pub(crate) async fn delete(
    to_delete: Vec<App>,
    client: &Client,
    globals: &GlobalArgs,
) -> Result<Vec<AppChanged>, Failure> {
    let mut deleted = Vec::new();
    for app in to_delete {
        let request = DeleteAppRequest {
            request: Some(client.request_id()),
            app: app.name.clone(),
            if_version: Some(app.version),
        };
        let result = client
            .write(globals.request_timeout(), async |channel| {
                fleet(channel)
                    .delete_app(request.clone())
                    .await
                    .inspect(|response| super::apply::warn(globals, &response.get_ref().warnings))
            })
            .await;
        match result {
            Ok(changed) => deleted.push(changed),
            // Another client has already deleted the app.
            Err(failure) if failure.exit == Exit::NotFound => continue,
            Err(failure) => return Err(failure),
        }
        globals.output.note(format!("✓ {} is being deleted; its sessions are draining", app.name));
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prune_accepts_only_complete_directories() {
        let home = tempfile::tempdir().unwrap();
        let path = |name: &str| home.path().join(name).display().to_string();
        let check = |given: &[&str]| {
            let given: Vec<String> = given.iter().map(|name| path(name)).collect();
            check_directories(&given).map_err(|failure| failure.message)
        };
        fs::create_dir_all(home.path().join("apps/more")).unwrap();
        fs::write(home.path().join("apps/web.toml"), "").unwrap();
        assert_eq!(check(&["apps"]), Ok(()));
        assert!(check(&["apps/web.toml"]).unwrap_err().contains("--prune requires directories"));
        assert!(check(&["gone"]).unwrap_err().contains("--prune requires directories"));
        assert!(check_directories(&["-".to_owned()]).is_err());
        // The apps in the subdirectory would be mistaken for removed ones.
        fs::write(home.path().join("apps/more/mail.yaml"), "").unwrap();
        assert!(check(&["apps"]).unwrap_err().contains("more also contains specs"));
        assert_eq!(check(&["apps", "apps/more"]), Ok(()));
        // The files of a mounted Kubernetes ConfigMap are symlinks into a hidden directory like this one.
        fs::rename(home.path().join("apps/more"), home.path().join("apps/..2026")).unwrap();
        assert_eq!(check(&["apps"]), Ok(()));
        fs::create_dir(home.path().join("apps/teams")).unwrap();
        fs::rename(home.path().join("apps/..2026"), home.path().join("apps/teams/shop")).unwrap();
        assert!(check(&["apps"]).unwrap_err().contains("shop also contains specs"));
    }
}
