//! `flotilla app rollback`: rolls an app back to an earlier version.

use flotilla_api::{
    state::RolloutState,
    v1::{AppDescription, RollbackAppRequest},
};
use futures_util::future::join_all;
use serde_json::json;

use super::{describe, with_suggestion};
use crate::{
    client::fleet,
    exit::{Exit, Failure},
    follow::{RolloutRef, WaitUntil, follow},
    globals::GlobalArgs,
    json,
    output::with_changed,
    regions,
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
    check_regions(&args, globals).await?;
    let to = args.to.map(|to| format!(" --to {to}")).unwrap_or_default();
    let resume_command = format!("app rollback {}{to}", args.app);
    regions::run_sequentially(globals, &resume_command, async |region| {
        roll_back(&args, &region.globals).await
    })
    .await
}

/// Checks that the app can be rolled back in every region, so that a predictable failure does not leave the regions on
/// different versions.
async fn check_regions(args: &Args, globals: &GlobalArgs) -> Result<(), Failure> {
    let regions = globals.regions();
    let checks =
        regions.iter().map(async |region| check(args, &describe(&region.globals.client(), &args.app).await?));
    for (region, result) in regions.iter().zip(join_all(checks).await) {
        result.map_err(|failure| {
            let message = format!("region {}: {}; no region was changed", region.name, failure.message);
            Failure { message, ..failure }
                .help("to roll back the other regions, list only those in --context")
        })?;
    }
    Ok(())
}

/// Checks the preconditions of a rollback: the app is at the version given with `--if-version`, if any, and has an
/// earlier version to roll back to. The leader repeats these checks.
fn check(args: &Args, description: &AppDescription) -> Result<(), Failure> {
    let (app, history) = (&args.app, &description.history);
    let current = description.app.as_ref().map_or(0, |app| app.version);
    if let Some(expected) = args.if_version.filter(|expected| *expected != current) {
        let message = format!("version conflict: expected {app} at version {expected}, found {current}");
        return Err(Failure::new(Exit::Conflict, message).code("E0302"));
    }
    let mut earlier = history.iter().filter(|entry| entry.version < current);
    let message = match args.to {
        Some(to) if history.iter().any(|entry| entry.version == to) => return Ok(()),
        Some(to) => format!("app {app} has no version {to}"),
        None if earlier.any(|entry| {
            matches!(entry.outcome(), Some(RolloutState::Completed | RolloutState::Superseded))
        }) =>
        {
            return Ok(());
        }
        None => format!("app {app} has no earlier version that completed its rollout"),
    };
    Err(Failure::new(Exit::NotFound, message).code("E0303"))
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
        .write(globals.request_timeout(), async |channel| {
            fleet(channel)
                .rollback_app(request.clone())
                .await
                .inspect(|response| super::apply::warn(globals, &response.get_ref().warnings))
        })
        .await;
    let changed = match result {
        Ok(changed) => changed,
        Err(failure) => return Err(with_suggestion(&client, &args.app, failure).await),
    };
    if args.no_wait {
        let text = format!("✓ {}: version {} is rolling out", changed.app, changed.version);
        globals.output.emit_change(
            client.has_changed(),
            "AppChanged",
            || json::changed(&changed),
            |_| text,
        )?;
        return Ok(Exit::Done);
    }
    let followed = RolloutRef { app: changed.app.clone(), generation: changed.generation };
    let watched = follow(globals, &mut client, vec![followed], WaitUntil::Finished).await?;
    globals.output.json("AppChanged", || {
        let mut object = json::changed(&changed);
        object["rollout"] = watched.rollouts.first().map(json::rollout).unwrap_or_else(|| json!(null));
        with_changed(object, client.has_changed())
    })?;
    Ok(watched.exit)
}

#[cfg(test)]
mod tests {
    use flotilla_api::v1::{App, HistoryEntry};

    use super::*;

    #[test]
    fn a_rollback_needs_the_expected_version_and_an_earlier_one() {
        for (first_outcome, to, if_version, expected) in [
            ("completed", None, Some(2), None),
            ("superseded", None, None, None),
            ("failed", None, None, Some("E0303")),
            ("failed", Some(1), None, None),
            ("completed", Some(3), None, Some("E0303")),
            ("completed", None, Some(1), Some("E0302")),
        ] {
            let history = [(1, first_outcome), (2, "completed")].map(|(version, outcome)| HistoryEntry {
                version,
                outcome: outcome.to_owned(),
                ..HistoryEntry::default()
            });
            let app = Some(App { version: 2, ..App::default() });
            let description = AppDescription { app, history: history.into(), ..AppDescription::default() };
            let args = Args { app: "web".to_owned(), to, if_version, no_wait: false };
            let code = check(&args, &description).err().and_then(|failure| failure.code);
            assert_eq!(code.as_deref(), expected, "{first_outcome} {args:?}");
        }
    }
}
