//! `flotilla app apply`: creates and changes apps, and waits until they serve.

use flotilla_api::v1::{
    AppChange, AppChanged, ApplyAppsReply, ApplyAppsRequest, Rollout, WatchRolloutRequest,
    app_changed::Outcome,
};
use flotilla_spec::{AppSpec, Specs};
use serde_json::{Value, json};

use super::{modules, plan, prune};
use crate::{
    args::GlobalArgs,
    cert,
    client::{Client, fleet},
    exit::{Exit, Failure},
    follow::{RolloutRef, WaitUntil, follow},
    json, regions, spec_file,
};

/// Create and change apps, and wait until they serve
///
/// All apps of the files change together or not at all. Each then moves to its next generation
/// node by node, and back by itself when a node does not become ready. Ctrl-C detaches; the
/// rollout goes on. Files that specs name beside themselves are read, and modules of filters
/// are brought to the fleet if it has not got them.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app apply -f web.toml
  flotilla app apply -f apps/                       every spec of a folder, in one step
  flotilla app apply -f web.toml -f mail.yaml       both, in one step
  flotilla app apply -f web.toml --if-version 12    only if nobody else changed it
  flotilla app apply -f apps/ --prune               and delete what the folder does not have any more
  flotilla --context fra,ams app apply -f web.toml  in one region, and when it serves there in the next
  generate-spec | flotilla app apply -f -")]
pub(crate) struct Args {
    /// File (TOML, YAML or JSON), folder of files, or - for stdin; may be repeated
    #[arg(short, long, value_name = "FILE|DIR|-", required = true)]
    file: Vec<String>,
    /// Show what would change, and change nothing
    #[arg(long, conflicts_with = "no_wait")]
    dry_run: bool,
    /// What to wait for: `serving` on every live node, by digest; `ready` on every live node;
    /// or `committed`, which only the log has
    #[arg(long, value_enum, value_name = "UNTIL", require_equals = true, num_args = 0..=1,
          default_value = "serving", default_missing_value = "serving", conflicts_with = "dry_run")]
    wait: Wait,
    /// The same as --wait=committed
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    /// Refuse unless the app is at this version; 0: it must not exist
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// Then delete the apps that the fleet has and the folder has not; all others must serve first
    #[arg(long, conflicts_with_all = ["no_wait", "if_version"])]
    prune: bool,
    /// Do not ask before apps are deleted
    #[arg(short, long, requires = "prune")]
    yes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Wait {
    Serving,
    Ready,
    Committed,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    if args.prune {
        prune::check_directories(&args.file)?;
    }
    let specs = spec_file::read_all(&args.file, &globals.output)?;
    // A plan has the warnings itself.
    if !args.dry_run {
        spec_file::warn(&specs.apps, &globals.output);
    }
    if !globals.has_regions() {
        return apply_to_cluster(&args, globals, &specs).await;
    }
    let files: String = args.file.iter().map(|file| format!(" -f {file}")).collect();
    let resume_command = format!("app apply{files}");
    regions::run_sequentially(globals, &resume_command, async |region| {
        apply_to_cluster(&args, &region.globals, &specs).await
    })
    .await
}

/// Applies the specs to one cluster.
async fn apply_to_cluster(args: &Args, globals: &GlobalArgs, specs: &Specs) -> Result<Exit, Failure> {
    let mut client = globals.client();
    if let Some(acme) = specs.acme.as_ref().filter(|_| !args.dry_run) {
        cert::set_issuer(globals, &client, acme).await?;
        if specs.apps.is_empty() {
            globals.output.note(format!("certificates are ordered from {}", acme.directory));
            return Ok(Exit::Done);
        }
    }
    let changes = app_changes(&specs.apps, args.if_version)?;
    if args.prune {
        return apply_and_prune(args, globals, &mut client, specs, changes).await;
    }
    if args.dry_run {
        plan::show(&client, globals, &args.file, changes, &specs.modules).await?;
        return Ok(Exit::Done);
    }

    modules::upload(globals, &client, &specs.modules).await?;
    let reply = send(globals, &client, changes).await?;
    wait_and_report(globals, &mut client, &reply.apps, if args.no_wait { Wait::Committed } else { args.wait })
        .await
}

async fn apply_and_prune(
    args: &Args,
    globals: &GlobalArgs,
    client: &mut Client,
    specs: &Specs,
    changes: Vec<AppChange>,
) -> Result<Exit, Failure> {
    if args.wait != Wait::Serving {
        return Err(Failure::usage("--prune deletes only when the rest serves, so it cannot wait for less"));
    }
    let pruning = prune::plan(client, globals, specs, changes.clone(), args.dry_run).await?;
    if args.dry_run {
        return Ok(Exit::Done);
    }
    pruning.confirm(globals, args.yes)?;
    modules::upload(globals, client, &specs.modules).await?;
    let reply = send(globals, client, changes).await?;
    let (exit, rollouts) = wait(globals, client, &reply.apps, WaitUntil::Finished).await?;
    let mut apps = reply.apps;
    if exit == Exit::Done {
        apps.extend(pruning.delete(client, globals).await?);
    } else if !pruning.is_empty() {
        globals.output.eprint("nothing was deleted, because not all of the others serve");
    }
    globals.output.json("AppsApplied", || applied_json(&apps, &rollouts))?;
    Ok(exit)
}

/// Says what became of apps that were changed, when they are as far as is waited for.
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

/// Applies specs to the fleet of `client` and waits until they serve, as the verb does.
pub(crate) async fn apply(globals: &GlobalArgs, client: &mut Client, specs: &Specs) -> Result<Exit, Failure> {
    modules::upload(globals, client, &specs.modules).await?;
    let reply = send(globals, client, app_changes(&specs.apps, None)?).await?;
    wait_and_report(globals, client, &reply.apps, Wait::Serving).await
}

pub(crate) async fn send(
    globals: &GlobalArgs,
    client: &Client,
    apps: Vec<AppChange>,
) -> Result<ApplyAppsReply, Failure> {
    let request = ApplyAppsRequest { request: Some(client.request_id()), apps };
    client
        .write(globals.request_timeout(), async |channel| fleet(channel).apply_apps(request.clone()).await)
        .await
}

async fn wait(
    globals: &GlobalArgs,
    client: &mut Client,
    apps: &[AppChanged],
    until: WaitUntil,
) -> Result<(Exit, Vec<Rollout>), Failure> {
    let (serving, rolling_out) = partition_by_serving(client, apps).await;
    for app in &serving {
        globals.output.note(format!("= {} is unchanged and serves (version {})", app.app, app.version));
    }
    let followed = rolling_out
        .iter()
        .map(|app| RolloutRef { app: app.app.clone(), generation: app.generation })
        .collect();
    let result = follow(globals, client, followed, until).await?;
    Ok((result.exit, result.rollouts))
}

/// Specs as the fleet takes them.
pub(crate) fn app_changes(specs: &[AppSpec], if_version: Option<u64>) -> Result<Vec<AppChange>, Failure> {
    if if_version.is_some() && specs.len() != 1 {
        let message = format!("--if-version is about one app, and there are {}", specs.len());
        return Err(Failure::usage(message).help("apply the app from a file of its own"));
    }
    if specs.is_empty() {
        return Err(Failure::usage("there is no app in what was read").help("an app begins with `[[app]]`"));
    }
    Ok(specs.iter().map(|spec| AppChange { spec: spec.to_json(), if_version }).collect())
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
    globals.output.note("the rollout goes on by itself; watch it with: flotilla rollout status --watch");
    Ok(Exit::Done)
}

/// Apps that serve what was asked for already, and apps that have a way to go. An unchanged app
/// may still be on its way from an earlier apply.
async fn partition_by_serving<'a>(
    client: &Client,
    apps: &'a [AppChanged],
) -> (Vec<&'a AppChanged>, Vec<&'a AppChanged>) {
    let (mut serving, mut rolling_out) = (Vec::new(), Vec::new());
    for app in apps {
        let is_serving = app.outcome() == Outcome::Unchanged
            && rollout_state(client, app).await.as_deref() == Some("completed");
        if is_serving { serving.push(app) } else { rolling_out.push(app) }
    }
    (serving, rolling_out)
}

async fn rollout_state(client: &Client, app: &AppChanged) -> Option<String> {
    let request = WatchRolloutRequest { app: app.app.clone(), generation: app.generation };
    let opened =
        client.open_stream(async |channel| fleet(channel).watch_rollout(request.clone()).await).await;
    let rollout = opened.ok()?.stream.message().await.ok()??;
    Some(rollout.state)
}

fn applied_json(apps: &[AppChanged], rollouts: &[Rollout]) -> Value {
    let app_json = |app: &AppChanged| {
        let mut object = json::changed(app);
        let rollout = rollouts.iter().find(|rollout| rollout.app == app.app);
        object["rollout"] = rollout.map(json::rollout).unwrap_or_default();
        object
    };
    json!({ "apps": json::list(apps, app_json) })
}
