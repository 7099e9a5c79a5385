//! `flotilla target add` and `remove` roll out a version of an app that has one target more or less.

use flotilla_api::v1::{
    AddTargetRequest, AppChanged, RemoveTargetRequest, app_changed::Outcome, targets_client::TargetsClient,
};
use tokio::time::Instant;
use tonic::{Response, Status, transport::Channel};

use super::wait::{Goal, Wait};
use crate::{
    app::{apply, with_suggestion},
    client::Client,
    exit::{Exit, Failure},
    follow::WaitUntil,
    globals::GlobalArgs,
    humanize::printable,
};

/// How long one call waits for another rollout of the app; less than the timeout of an attempt.
const WAIT_MS: u32 = 3_000;

/// Add a target to an app
///
/// This rolls out a new version of the app, after any rollout that is in progress, so several scripts may run at once.
/// For a target that the app has already, it changes only the settings that are given. `flotilla sync` sees the change
/// as drift from its files.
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
    /// After the rollout, also wait until it is healthy and in use on every node
    #[arg(long)]
    wait: bool,
}

/// Remove a target from an app
///
/// This rolls out a new version of the app, like `target add`. Requests and sessions in progress may finish. Nothing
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
    /// After the rollout, also wait until its last request and session have ended on every node
    #[arg(long)]
    wait: bool,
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
        wait_ms: Some(WAIT_MS),
    };
    let mut client = globals.client();
    let wait = if wait { Some(Wait::prepare(&client, globals, &app, &target).await?) } else { None };
    let wait = wait.map(|wait| wait.in_pool(Some(&*request.pool).filter(|pool| !pool.is_empty())));
    let call = async |channel| TargetsClient::new(channel).add_target(request.clone()).await;
    let changed = send_in_turn(&client, globals, &app, call).await?;
    let apps = [changed];
    let (exit, rollouts) = apply::wait(globals, &mut client, &apps, WaitUntil::Finished).await?;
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
    let request =
        RemoveTargetRequest { app: app.clone(), target: target.clone(), pool, wait_ms: Some(WAIT_MS) };
    let mut client = globals.client();
    let wait = if wait { Some(Wait::prepare(&client, globals, &app, &target).await?) } else { None };
    let wait = wait.map(Wait::require_known).transpose()?;
    let call = async |channel| TargetsClient::new(channel).remove_target(request.clone()).await;
    let changed = send_in_turn(&client, globals, &app, call).await?;
    if changed.outcome() == Outcome::Unchanged {
        globals.output.note(format!("the spec of {app} does not list {}", printable(&target)));
    }
    let apps = [changed];
    let (exit, rollouts) = apply::wait(globals, &mut client, &apps, WaitUntil::Finished).await?;
    if let Some(wait) = wait.filter(|_| exit == Exit::Done) {
        wait.require_out_of_rotation(&client).await?;
        wait.until(&client, Goal::Idle, "it is no longer in the spec").await?;
        globals.output.note(format!("✓ {} is idle on every node", printable(&target)));
    }
    globals.output.json("AppsApplied", || apply::applied_json(&apps, &rollouts))?;
    Ok(exit)
}

/// Repeats an edit for as long as another rollout of the app is in progress.
async fn send_in_turn(
    client: &Client,
    globals: &GlobalArgs,
    app: &str,
    call: impl AsyncFn(Channel) -> Result<Response<AppChanged>, Status>,
) -> Result<AppChanged, Failure> {
    let (deadline, mut reported) = (Instant::now() + globals.rollout_timeout(), String::new());
    loop {
        match client.write(globals.request_timeout(), &call).await {
            Err(failure) if failure.code.as_deref() == Some("E0302") => {
                if Instant::now() >= deadline {
                    return Err(Failure { exit: Exit::InProgress, ..failure });
                }
                if reported != failure.message {
                    globals.output.note(format!("waiting: {}", failure.message));
                }
                reported = failure.message;
            }
            Err(failure) => return Err(with_suggestion(client, app, failure).await),
            Ok(changed) => return Ok(changed),
        }
    }
}
