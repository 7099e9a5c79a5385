//! `flotilla app rollback`: rolls an app back to an earlier version.

use flotilla_api::v1::RollbackAppRequest;
use serde_json::json;

use super::with_suggestion;
use crate::{
    client::fleet,
    exit::{Exit, Failure},
    follow::{RolloutRef, WaitUntil, follow},
    globals::GlobalArgs,
    json, regions,
};

/// Roll an app back to an earlier version
///
/// The earlier spec becomes a new version. It must first be ready on every node, but it skips canary steps and bake
/// times, and needs no promotion.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app rollback web             to the last version that completed
  flotilla app rollback web --to 9
  flotilla --context fra,ams app rollback web       one region at a time")]
pub(crate) struct Args {
    /// Name of the app
    app: String,
    /// Version to roll back to, from `flotilla app history` [default: the last one that completed]
    #[arg(long, value_name = "N")]
    to: Option<u64>,
    /// Fail unless the app is at this version
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// Return once the change is accepted, without waiting until it is serving
    #[arg(long)]
    no_wait: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    if !globals.has_regions() {
        return roll_back(&args, globals).await;
    }
    let to = args.to.map(|to| format!(" --to {to}")).unwrap_or_default();
    let resume_command = format!("app rollback {}{to}", args.app);
    regions::run_sequentially(globals, &resume_command, async |region| {
        roll_back(&args, &region.globals).await
    })
    .await
}

/// Rolls an app back to an earlier version in one cluster.
async fn roll_back(args: &Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let mut client = globals.client();
    let request = RollbackAppRequest {
        request: Some(client.request_id()),
        app: args.app.clone(),
        to: args.to,
        if_version: args.if_version,
    };
    let result = client
        .write(globals.request_timeout(), async |channel| fleet(channel).rollback_app(request.clone()).await)
        .await;
    let changed = match result {
        Ok(changed) => changed,
        Err(failure) => return Err(with_suggestion(&client, &args.app, failure).await),
    };
    if args.no_wait {
        let text = format!("✓ {}: version {} is rolling out", changed.app, changed.version);
        globals.output.emit("AppChanged", || json::changed(&changed), |_| text)?;
        return Ok(Exit::Done);
    }
    let followed = RolloutRef { app: changed.app.clone(), generation: changed.generation };
    let watched = follow(globals, &mut client, vec![followed], WaitUntil::Finished).await?;
    globals.output.json("AppChanged", || {
        let mut object = json::changed(&changed);
        object["rollout"] = watched.rollouts.first().map(json::rollout).unwrap_or_else(|| json!(null));
        object
    })?;
    Ok(watched.exit)
}
