//! `flotilla target add`, `remove` and `set` change the targets in the spec of an app.

use std::{collections::BTreeSet, time::Duration};

use flotilla_api::{
    state::Readiness,
    v1::{
        AddTargetRequest, AppChanged, AppDescription, DescribeAppRequest, RemoveTargetRequest, Rollout,
        SetTargetsRequest, app_changed::Outcome, targets_client::TargetsClient,
    },
};
use tokio::time::{Instant, sleep};
use tonic::{Response, Status, transport::Channel};

use super::wait::{Goal, POLL_INTERVAL, Wait};
use crate::{
    app::{apply, with_suggestion},
    client::{Client, fleet},
    exit::{Exit, Failure},
    follow::WaitUntil,
    globals::GlobalArgs,
    humanize::printable,
};

/// The error of a new target that fails its check.
const UNHEALTHY: &str = "E0313";
/// Each attempt of `set` has every node check the new targets.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Add a target to an app
///
/// The target gets traffic as soon as it has passed its check, without a bake. During a rollout, all its versions get
/// it. For a target that the app has already, only the given settings change. `flotilla sync` sees the change as drift
/// from its files.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target add web 10.0.0.13:3000 --wait
  flotilla target add web 10.0.0.13:3000 --weight 10")]
pub(crate) struct AddArgs {
    /// Name of the app
    app: String,
    /// The target as in a spec, such as 10.0.0.13:3000
    #[arg(value_name = "ADDR")]
    target: String,
    /// Pool to add it to [default: the app's `targets`]
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Weight relative to the other targets, 0 to 65535 [default: 100]
    #[arg(long, value_name = "N")]
    weight: Option<u16>,
    /// Use it only while too few of the other targets are available
    #[arg(long)]
    backup: bool,
    /// Its zone, for zone-aware load balancing
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// Also wait until it is healthy and in use on every node
    #[arg(long)]
    wait: bool,
}

/// Remove a target from an app
///
/// This takes effect at once, like `target add`. Requests and sessions in progress may finish. Nothing
/// changes if the app's spec does not list the target.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target remove web 10.0.0.11:3000 --wait")]
pub(crate) struct RemoveArgs {
    /// Name of the app
    app: String,
    /// The target as written in the spec
    #[arg(value_name = "ADDR")]
    target: String,
    /// Pool to remove it from; `default` is the app's `targets` [default: all]
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Also wait until its last request and session have ended on every node
    #[arg(long)]
    wait: bool,
}

/// Replace all targets of a pool
///
/// This waits up to 30 seconds for the new targets to pass their checks on every node, and changes nothing if they do
/// not. It then switches to them in one step, and waits until the requests and sessions of the old ones have ended.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target set web 10.0.0.13:3000")]
pub(crate) struct SetArgs {
    /// Name of the app
    app: String,
    /// The targets as in a spec; one that the pool has already keeps its settings
    #[arg(value_name = "ADDR", required = true)]
    targets: Vec<String>,
    /// Pool to replace [default: the app's `targets`]
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
}

pub(super) async fn add(args: AddArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let AddArgs { app, target, pool, weight, backup, zone, wait } = args;
    let request = AddTargetRequest {
        app: app.clone(),
        target: target.clone(),
        pool: pool.unwrap_or_default(),
        weight: weight.map(u32::from),
        backup: backup.then_some(true),
        zone,
        ..AddTargetRequest::default()
    };
    let mut client = globals.client();
    let wait = if wait { Some(Wait::prepare(&client, globals, &app, &target).await?) } else { None };
    let wait = wait.map(|wait| wait.in_pool(Some(&*request.pool).filter(|pool| !pool.is_empty())));
    let call = async |channel| TargetsClient::new(channel).add_target(request.clone()).await;
    let changed = send(&client, globals, &app, call).await?;
    let apps = [changed];
    let (exit, rollouts) = wait_until_served(globals, &mut client, &apps).await?;
    if let Some(wait) = wait.filter(|_| exit == Exit::Done) {
        let (goal, state) =
            if weight == Some(0) { (Goal::Healthy, "healthy") } else { (Goal::InUse, "healthy and in use") };
        wait.until(&client, goal, "it is in the spec").await?;
        globals.output.note(format!("✓ {} is {state}", printable(&target)));
    }
    globals.output.json("AppsApplied", || apply::applied_json(&apps, &rollouts))?;
    Ok(exit)
}

pub(super) async fn remove(args: RemoveArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let RemoveArgs { app, target, pool, wait } = args;
    let pool = pool.unwrap_or_default();
    let request = RemoveTargetRequest {
        app: app.clone(),
        target: target.clone(),
        pool,
        ..RemoveTargetRequest::default()
    };
    let mut client = globals.client();
    let wait = if wait { Some(Wait::prepare(&client, globals, &app, &target).await?) } else { None };
    let wait = wait.map(Wait::require_known).transpose()?;
    let call = async |channel| TargetsClient::new(channel).remove_target(request.clone()).await;
    let changed = send(&client, globals, &app, call).await?;
    if changed.outcome() == Outcome::Unchanged {
        globals.output.note(format!("the spec of {app} does not list {}", printable(&target)));
    }
    let apps = [changed];
    let (exit, rollouts) = wait_until_served(globals, &mut client, &apps).await?;
    if let Some(wait) = wait.filter(|_| exit == Exit::Done) {
        wait.require_out_of_rotation(&client).await?;
        wait.until(&client, Goal::Idle, "it is no longer in the spec").await?;
        globals.output.note(format!("✓ {} is idle on every node", printable(&target)));
    }
    globals.output.json("AppsApplied", || apply::applied_json(&apps, &rollouts))?;
    Ok(exit)
}

pub(super) async fn set(args: SetArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let SetArgs { app, targets, pool } = args;
    let request =
        SetTargetsRequest { app: app.clone(), targets, pool: pool.unwrap_or_default(), check_only: false };
    let mut client = globals.client();
    let before = targets_in(&describe(&client, &app).await?, &[Readiness::Serving, Readiness::Draining]);
    let call = async |channel| TargetsClient::new(channel).set_targets(request.clone()).await;
    let (deadline, mut reported) = (Instant::now() + globals.request_timeout(), String::new());
    let changed = loop {
        match send(&client, globals, &app, &call).await {
            Err(failure) if failure.code.as_deref() == Some(UNHEALTHY) && Instant::now() < deadline => {
                if reported != failure.message {
                    globals.output.note(format!("waiting: {}", printable(&failure.message)));
                }
                reported = failure.message;
                sleep(RECHECK_INTERVAL).await;
            }
            result => break result?,
        }
    };
    let apps = [changed];
    let (exit, rollouts) = wait_until_served(globals, &mut client, &apps).await?;
    if exit == Exit::Done {
        let after = targets_in(&describe(&client, &app).await?, &[Readiness::Serving]);
        for old in before.difference(&after) {
            let wait = Wait::prepare(&client, globals, &app, old).await?;
            if wait.is_in_rotation(&client).await? {
                globals.output.note(format!("! {} still gets traffic, under another name", printable(old)));
            } else {
                wait.until(&client, Goal::Idle, "it is no longer in the spec").await?;
                globals.output.note(format!("✓ {} is idle on every node", printable(old)));
            }
        }
    }
    globals.output.json("AppsApplied", || apply::applied_json(&apps, &rollouts))?;
    Ok(exit)
}

async fn send(
    client: &Client,
    globals: &GlobalArgs,
    app: &str,
    call: impl AsyncFn(Channel) -> Result<Response<AppChanged>, Status>,
) -> Result<AppChanged, Failure> {
    match client.write(globals.request_timeout(), call).await {
        Err(failure) => Err(with_suggestion(client, app, failure).await),
        changed => changed,
    }
}

/// Follows the rollout of an edit. One that was made during another rollout has none, and the nodes are polled.
async fn wait_until_served(
    globals: &GlobalArgs,
    client: &mut Client,
    apps @ [changed]: &[AppChanged; 1],
) -> Result<(Exit, Vec<Rollout>), Failure> {
    if changed.generation != 0 {
        return apply::wait(globals, client, apps, WaitUntil::Finished).await;
    }
    let deadline = Instant::now() + globals.rollout_timeout();
    loop {
        let AppDescription { app, nodes, .. } = describe(client, &changed.app).await?;
        let behind =
            nodes.iter().filter(|node| node.readiness() == Readiness::Serving && !node.digest_matches);
        let behind = Vec::from_iter(behind.map(|node| node.node.as_str()).collect::<BTreeSet<_>>());
        if behind.is_empty() && app.is_some_and(|app| app.version >= changed.version) {
            break;
        }
        if Instant::now() >= deadline {
            let message =
                format!("timed out: the previous targets are still in use on {}", behind.join(", "));
            let help = format!(
                "a node switches once the new ones pass their checks; see `flotilla target list {}`",
                changed.app
            );
            return Err(Failure::new(Exit::InProgress, message).help(help));
        }
        sleep(POLL_INTERVAL).await;
    }
    if changed.outcome() != Outcome::Unchanged {
        globals.output.note(format!("✓ {}: targets changed in all versions of its rollout", changed.app));
    }
    Ok((Exit::Done, Vec::new()))
}

async fn describe(client: &Client, app: &str) -> Result<AppDescription, Failure> {
    let request = DescribeAppRequest { app: app.to_owned() };
    match client.read(async |channel| fleet(channel).describe_app(request.clone()).await).await {
        Err(failure) => Err(with_suggestion(client, app, failure).await),
        description => description,
    }
}

/// Returns the targets of the versions that are in one of `states` on some node.
fn targets_in(description: &AppDescription, states: &[Readiness]) -> BTreeSet<String> {
    let versions =
        description.nodes.iter().filter(|node| node.readiness().is_some_and(|it| states.contains(&it)));
    versions.flat_map(|node| &node.targets).map(|one| one.target.clone()).collect()
}
