//! `flotilla rollout pause`, `resume`, `promote` and `abort`: control a rollout that is in progress.

use flotilla_api::v1::{SteerRolloutRequest, steer_rollout_request::Word};

use crate::{
    app::with_suggestion,
    client::fleet,
    exit::{Exit, Failure},
    follow::{render_progress, render_summary},
    globals::GlobalArgs,
    json,
};

#[derive(Debug, clap::Args)]
pub(crate) struct RolloutSelector {
    /// Name of the app
    app: String,
    /// Fail unless the app is at this version
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
}

/// Pause a rollout, keeping the current traffic split
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla rollout pause web")]
pub(crate) struct PauseArgs {
    #[command(flatten)]
    pub(super) target: RolloutSelector,
}

/// Resume a paused rollout and retry the failed steps
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla rollout resume web && flotilla rollout status web --watch")]
pub(crate) struct ResumeArgs {
    #[command(flatten)]
    pub(super) target: RolloutSelector,
}

/// Promote a rollout that is waiting for manual promotion (auto_promote = false)
///
/// The rollout no longer waits for a person. It still finishes a bake that is running and waits for nodes that are not
/// ready, and the output lists those as `waiting`. If a newer version is queued, name one of them with --if-version.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla rollout promote web
  flotilla rollout promote web --full      shift all ready nodes now")]
pub(crate) struct PromoteArgs {
    #[command(flatten)]
    pub(super) target: RolloutSelector,
    /// Shift all nodes as soon as they are ready, without further steps, bakes or automatic rollback
    #[arg(long)]
    pub(super) full: bool,
}

/// Abort a rollout and roll back to the previous version
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla rollout abort web && flotilla rollout status web --watch")]
pub(crate) struct AbortArgs {
    #[command(flatten)]
    pub(super) target: RolloutSelector,
    /// Abort even if a dependency of the previous version fails that works in the new one
    #[arg(long)]
    pub(super) force: bool,
}

pub(super) async fn run(
    selector: RolloutSelector,
    action: Word,
    is_forced: bool,
    globals: &GlobalArgs,
) -> Result<Exit, Failure> {
    let client = globals.client();
    let request = SteerRolloutRequest {
        request: Some(client.request_id()),
        app: selector.app.clone(),
        if_version: selector.if_version,
        word: action.into(),
        force: is_forced,
    };
    let steer = async |channel| fleet(channel).steer_rollout(request.clone()).await;
    let rollout = match client.write(globals.request_timeout(), steer).await {
        Ok(rollout) => rollout,
        Err(failure) => return Err(with_suggestion(&client, &selector.app, failure).await),
    };
    globals.output.emit_change(
        client.has_changed(),
        "Rollout",
        || json::rollout(&rollout),
        |style| format!("{}\n{}", render_summary(&rollout, style), render_progress(&rollout, style)),
    )?;
    globals.output.note(format!("watch it with: flotilla rollout status {} --watch", selector.app));
    Ok(Exit::Done)
}
