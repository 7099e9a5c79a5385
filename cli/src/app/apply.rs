//! `flotilla app apply`: creates and updates apps, and waits until they are serving.

use flotilla_api::{
    state::RolloutState,
    v1::{
        AppChange, AppChanged, ApplyAppsReply, ApplyAppsRequest, Rollout, Sender, SetPortsRequest,
        WatchRolloutRequest, app_changed::Outcome,
    },
};
use flotilla_spec::{AppSpec, Port, Specs};
use serde_json::{Value, json};

use super::{modules, plan, prune};
use crate::{
    bundle_upload, cert,
    client::{Client, fleet},
    exit::{Exit, Failure},
    follow::{RolloutRef, WaitUntil, follow},
    globals::GlobalArgs,
    humanize::plural,
    json, migration, regions,
    spec_file::{self, SpecSet},
};

/// Create or update apps and wait until they are serving
///
/// All apps in the files are changed atomically. Each app then rolls out its new version, after the one that is being
/// rolled out, and rolls back if it fails. Ctrl-C detaches; the rollout continues. Files that a spec refers
/// to are read relative to the spec, and filter modules and static files are uploaded if the fleet does not have them yet.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app apply -f web.toml
  flotilla app apply -f web.toml --now              on all nodes at once, as in an incident
  flotilla app apply -f apps/                       all specs in a directory, atomically
  flotilla app apply -f web.toml -f mail.yaml       both files, atomically
  flotilla app apply -f web.toml --if-version 12    only if the app is still at version 12
  flotilla app apply -f apps/ --prune               also delete apps that are not in the directory
  flotilla --context fra,ams app apply -f web.toml  one region at a time, waiting until each is serving
  generate-spec | flotilla app apply -f -")]
pub(crate) struct Args {
    /// Spec file (TOML, YAML or JSON), directory of spec files, or - for stdin; may be repeated
    #[arg(short, long, value_name = "FILE|DIR|-", required = true)]
    file: Vec<String>,
    /// Show what would change without changing anything
    #[arg(long, conflicts_with = "no_wait")]
    dry_run: bool,
    /// Shift all nodes as soon as they are ready: ahead of a running rollout, without steps, bakes or automatic rollback
    #[arg(long, conflicts_with = "dry_run")]
    now: bool,
    /// What to wait for: `serving` on every live node, verified by digest; `ready` on every live node; or `committed`
    /// to the Raft log
    #[arg(long, value_enum, value_name = "UNTIL", require_equals = true, num_args = 0..=1,
          default_value = "serving", default_missing_value = "serving", conflicts_with = "dry_run")]
    wait: Wait,
    /// Same as --wait=committed
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    /// Fail unless the app is at this version; 0 means that it must not exist
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// Also delete the apps that are not in the directory, once all other apps are serving
    #[arg(long, conflicts_with_all = ["no_wait", "if_version"])]
    prune: bool,
    /// Do not ask for confirmation before deleting apps
    #[arg(short, long, requires = "prune")]
    yes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Wait {
    Serving,
    Ready,
    Committed,
}

/// How fast the apps of an apply are rolled out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    AsSpecified,
    Now,
}

impl Args {
    fn pace(&self) -> Pace {
        if self.now { Pace::Now } else { Pace::AsSpecified }
    }
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    if args.prune {
        prune::check_directories(&args.file)?;
    }
    let specs = spec_file::read_all(&args.file, &globals.output)?;
    // A dry run prints the warnings as part of the plan.
    if !args.dry_run {
        spec_file::warn(&specs, &globals.output);
    }
    if !globals.has_regions() {
        return apply_to_cluster(&args, globals, &specs).await;
    }
    let files: String = args.file.iter().map(|file| format!(" -f {file}")).collect();
    let resume_command = format!("app apply{files}{}", if args.now { " --now" } else { "" });
    regions::run_sequentially(globals, &resume_command, async |region| {
        apply_to_cluster(&args, &region.globals, &specs).await
    })
    .await
}

/// Creates or updates the apps in the given specs on one cluster.
async fn apply_to_cluster(args: &Args, globals: &GlobalArgs, specs: &SpecSet) -> Result<Exit, Failure> {
    let mut client = globals.client();
    let changes = changes_of(specs, args.if_version)?;
    if args.prune && !changes.is_empty() {
        return apply_and_prune(args, globals, &mut client, specs, changes).await;
    }
    if args.dry_run {
        plan::show(&client, globals, &args.file, changes, specs).await?;
        return Ok(Exit::Done);
    }

    let Some(reply) = submit(globals, &client, specs, changes, Sender::User, args.pace()).await? else {
        return Ok(Exit::Done);
    };
    wait_and_report(globals, &mut client, &reply.apps, if args.no_wait { Wait::Committed } else { args.wait })
        .await
}

async fn apply_and_prune(
    args: &Args,
    globals: &GlobalArgs,
    client: &mut Client,
    specs: &SpecSet,
    changes: Vec<AppChange>,
) -> Result<Exit, Failure> {
    if args.wait != Wait::Serving {
        return Err(Failure::usage(
            "--prune requires --wait=serving: it deletes only once the other apps serve",
        ));
    }
    let pruning = prune::plan(client, globals, specs, changes.clone(), args.dry_run).await?;
    if args.dry_run {
        return Ok(Exit::Done);
    }
    pruning.confirm(globals, args.yes)?;
    let reply = submit(globals, client, specs, changes, Sender::User, args.pace()).await?.unwrap_or_default();
    let (exit, rollouts) = wait(globals, client, &reply.apps, WaitUntil::Finished).await?;
    let mut apps = reply.apps;
    if exit == Exit::Done {
        apps.extend(pruning.delete(client, globals).await?);
    } else if !pruning.is_empty() {
        globals.output.eprint("nothing was deleted because not all other apps are serving");
    }
    globals.output.json("AppsApplied", || applied_json(&apps, &rollouts))?;
    Ok(exit)
}

/// Waits until the rollouts of the changed apps reach the requested stage, then prints the result.
pub(crate) async fn wait_and_report(
    globals: &GlobalArgs,
    client: &mut Client,
    apps: &[AppChanged],
    until: Wait,
) -> Result<Exit, Failure> {
    let until = match until {
        Wait::Committed => return report_accepted(globals, apps),
        Wait::Ready => WaitUntil::Ready,
        Wait::Serving => WaitUntil::Finished,
    };
    let (exit, rollouts) = wait(globals, client, apps, until).await?;
    globals.output.json("AppsApplied", || applied_json(apps, &rollouts))?;
    Ok(exit)
}

/// Applies specs through `client` and waits until they are serving, as `app apply` does.
pub(crate) async fn apply(
    globals: &GlobalArgs,
    client: &mut Client,
    specs: &SpecSet,
) -> Result<Exit, Failure> {
    let changes = app_changes(&specs.apps, None)?;
    upload(globals, client, specs, &changes, Sender::User).await?;
    if !specs.ports.is_empty() {
        set_ports(globals, client, specs).await?;
    }
    let reply = send(globals, client, changes, Sender::User, Pace::AsSpecified).await?;
    wait_and_report(globals, client, &reply.apps, Wait::Serving).await
}

/// Sends the modules, `[acme]`, `[[port]]` and the apps of spec files. Returns `None` if they have no apps.
pub(crate) async fn submit(
    globals: &GlobalArgs,
    client: &Client,
    specs: &SpecSet,
    changes: Vec<AppChange>,
    sender: Sender,
    pace: Pace,
) -> Result<Option<ApplyAppsReply>, Failure> {
    upload(globals, client, specs, &changes, sender).await?;
    let is_alone = changes.is_empty() && specs.ports.is_empty();
    // The apps need the settings first, which must not change if the apps are rejected.
    let plan = match specs.has_settings() && !is_alone {
        true => Some(plan::fetch(client, changes.clone(), specs, sender).await?),
        false => None,
    };
    // Without a change, a deployer may apply a directory that has the tables.
    if plan.as_ref().is_some_and(|plan| !plan.reply.changed_ports.is_empty()) {
        set_ports(globals, client, specs).await?;
    } else if changes.is_empty() && !specs.ports.is_empty() {
        globals.output.note("= the settings of the ports are unchanged");
    }
    if let Some(acme) = &specs.acme {
        cert::set_issuer(globals, client, acme).await?;
        if plan.is_none_or(|plan| plan.new_acme.is_some()) {
            globals
                .output
                .note(format!("ACME settings stored; they apply to the next orders from {}", acme.directory));
        }
    }
    if changes.is_empty() && specs.has_settings() {
        return Ok(None);
    }
    send(globals, client, changes, sender, pace).await.map(Some)
}

async fn set_ports(globals: &GlobalArgs, client: &Client, specs: &Specs) -> Result<(), Failure> {
    let request = SetPortsRequest { request: Some(client.request_id()), ports: Port::to_json(&specs.ports) };
    let call = async |channel| fleet(channel).set_ports(request.clone()).await;
    warn(globals, &client.write(globals.rollout_timeout(), call).await?.warnings);
    let ports = Vec::from_iter(specs.ports.keys().map(u16::to_string));
    globals.output.note(format!(
        "✓ the settings of {} are in effect",
        flotilla_api::health::list_names("port", &ports)
    ));
    Ok(())
}

/// Uploads the modules and bundles that the fleet lacks.
pub(super) async fn upload(
    globals: &GlobalArgs,
    client: &Client,
    specs: &SpecSet,
    changes: &[AppChange],
    sender: Sender,
) -> Result<(), Failure> {
    modules::upload(globals, client, &specs.modules).await?;
    if !specs.packs.is_empty() {
        // A refusal must not come only after gigabytes. Unlike this read, the upload waits for a leader.
        if let Err(refusal @ Failure { exit: Exit::Failed | Exit::Usage | Exit::Conflict, .. }) =
            plan::fetch(client, changes.to_vec(), specs, sender).await
        {
            return Err(refusal);
        }
    }
    for pack in &specs.packs {
        let name = format!("{} ({})", pack.directory.display(), plural(pack.index.files(), "file"));
        bundle_upload::upload(globals, client, pack.id, &name, &|buffer, at| pack.read_at(buffer, at))
            .await?;
    }
    Ok(())
}

pub(crate) async fn send(
    globals: &GlobalArgs,
    client: &Client,
    apps: Vec<AppChange>,
    sender: Sender,
    pace: Pace,
) -> Result<ApplyAppsReply, Failure> {
    migration::check_may_send_specs(client).await?;
    let request = ApplyAppsRequest {
        request: Some(client.request_id()),
        apps,
        sender: sender.into(),
        now: pace == Pace::Now,
    };
    let call = async |channel| {
        fleet(channel)
            .apply_apps(request.clone())
            .await
            .inspect(|response| warn(globals, &response.get_ref().change_warnings))
    };
    client.write(globals.request_timeout(), call).await
}

/// Prints the warnings that came with the response to a change.
pub(super) fn warn(globals: &GlobalArgs, warnings: &[String]) {
    for warning in warnings {
        globals.output.eprint(&format!("warning: {warning}"));
    }
}

pub(crate) async fn wait(
    globals: &GlobalArgs,
    client: &mut Client,
    apps: &[AppChanged],
    until: WaitUntil,
) -> Result<(Exit, Vec<Rollout>), Failure> {
    let (serving, rolling_out) = partition_by_serving(client, apps).await;
    for app in &serving {
        globals.output.note(format!("= {} is unchanged and serving (version {})", app.app, app.version));
    }
    let followed = rolling_out
        .iter()
        .map(|app| RolloutRef { app: app.app.clone(), generation: app.generation })
        .collect();
    let result = follow(globals, client, followed, until).await?;
    Ok((result.exit, result.rollouts))
}

/// Like [`app_changes`], but accepts files that have only `[acme]` or `[[port]]`.
pub(crate) fn changes_of(specs: &Specs, if_version: Option<u64>) -> Result<Vec<AppChange>, Failure> {
    if specs.apps.is_empty() && specs.has_settings() {
        Ok(Vec::new())
    } else {
        app_changes(&specs.apps, if_version)
    }
}

/// Converts specs to the `AppChange` messages of the API.
pub(crate) fn app_changes(specs: &[AppSpec], if_version: Option<u64>) -> Result<Vec<AppChange>, Failure> {
    if if_version.is_some() && specs.len() != 1 {
        let message = format!("--if-version requires exactly one app, but found {}", specs.len());
        return Err(Failure::usage(message).help("apply the app from a separate file"));
    }
    if specs.is_empty() {
        return Err(Failure::usage("no apps found in the input").help("an app begins with `[[app]]`"));
    }
    Ok(specs.iter().map(|spec| AppChange { spec: spec.to_json(), if_version, merges_tables: true }).collect())
}

fn report_accepted(globals: &GlobalArgs, apps: &[AppChanged]) -> Result<Exit, Failure> {
    let text = |app: &AppChanged| match app.outcome() {
        Outcome::Unchanged => format!("= {} is unchanged (version {})", app.app, app.version),
        Outcome::Unspecified | Outcome::Created | Outcome::Changed | Outcome::Deleted => {
            format!("✓ {} {}: version {}", app.app, json::outcome(app.outcome()), app.version)
        }
    };
    globals.output.emit(
        "AppsApplied",
        || applied_json(apps, &[]),
        |_| apps.iter().map(text).collect::<Vec<_>>().join("\n"),
    )?;
    globals
        .output
        .note("the rollout continues in the background; watch it with: flotilla rollout status --watch");
    Ok(Exit::Done)
}

/// Splits apps into those that already serve the requested spec and those that are still rolling out. An unchanged app
/// may still be rolling out from an earlier apply.
async fn partition_by_serving<'a>(
    client: &Client,
    apps: &'a [AppChanged],
) -> (Vec<&'a AppChanged>, Vec<&'a AppChanged>) {
    let (mut serving, mut rolling_out) = (Vec::new(), Vec::new());
    for app in apps {
        let is_serving = app.outcome() == Outcome::Unchanged
            && rollout_state(client, app).await == RolloutState::Completed;
        if is_serving { serving.push(app) } else { rolling_out.push(app) }
    }
    (serving, rolling_out)
}

async fn rollout_state(client: &Client, app: &AppChanged) -> Option<RolloutState> {
    let request = WatchRolloutRequest { app: app.app.clone(), generation: app.generation };
    let opened =
        client.open_stream(async |channel| fleet(channel).watch_rollout(request.clone()).await).await;
    let rollout = opened.ok()?.stream.message().await.ok()??;
    rollout.state()
}

pub(crate) fn applied_json(apps: &[AppChanged], rollouts: &[Rollout]) -> Value {
    let app_json = |app: &AppChanged| {
        let mut object = json::changed(app);
        let rollout = rollouts.iter().find(|rollout| rollout.app == app.app);
        object["rollout"] = rollout.map(json::rollout).unwrap_or_default();
        object
    };
    let is_changed = apps.iter().any(|app| app.outcome() != Outcome::Unchanged);
    json!({ "apps": json::list(apps, app_json), "changed": is_changed })
}
