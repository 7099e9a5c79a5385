//! `flotilla rollout pause`, `resume`, `promote` and `abort`: steer a rollout that is under way.

use flotilla_api::v1::{SteerRolloutRequest, steer_rollout_request::Word};

use crate::{
    app::with_suggestion,
    args::GlobalArgs,
    client::fleet,
    exit::{Exit, Failure},
    follow::{render_progress, render_summary},
    json,
};

#[derive(Debug, clap::Args)]
pub(crate) struct RolloutSelector {
    /// Name of the app
    app: String,
    /// Refuse unless the app is at this version
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
}

/// Pause a rollout and leave the traffic as it is
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla rollout pause web")]
pub(crate) struct PauseArgs {
    #[command(flatten)]
    pub(super) target: RolloutSelector,
}

/// Continue a paused rollout and try again what failed
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla rollout resume web && flotilla rollout status web --watch")]
pub(crate) struct ResumeArgs {
    #[command(flatten)]
    pub(super) target: RolloutSelector,
}

/// Continue a rollout that waits to be promoted (auto_promote = false)
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla rollout promote web
  flotilla rollout promote web --full      without the bakes and gates that are left")]
pub(crate) struct PromoteArgs {
    #[command(flatten)]
    pub(super) target: RolloutSelector,
    /// Skip the remaining bakes and gates, but still wait for readiness
    #[arg(long)]
    pub(super) full: bool,
}

/// Abort a rollout and return to the version before it
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla rollout abort web && flotilla rollout status web --watch")]
pub(crate) struct AbortArgs {
    #[command(flatten)]
    pub(super) target: RolloutSelector,
}

pub(super) async fn run(
    selector: RolloutSelector,
    action: Word,
    globals: &GlobalArgs,
) -> Result<Exit, Failure> {
    let client = globals.client();
    let request = SteerRolloutRequest {
        request: Some(client.request_id()),
        app: selector.app.clone(),
        if_version: selector.if_version,
        word: action.into(),
    };
    let result = client
        .write(globals.request_timeout(), async |channel| fleet(channel).steer_rollout(request.clone()).await)
        .await;
    let rollout = match result {
        Ok(rollout) => rollout,
        Err(failure) => return Err(with_suggestion(&client, &selector.app, failure).await),
    };
    globals.output.emit(
        "Rollout",
        || json::rollout(&rollout),
        |style| format!("{}\n{}", render_summary(&rollout, style), render_progress(&rollout, style)),
    )?;
    globals.output.note(format!("watch it with: flotilla rollout status {} --watch", selector.app));
    Ok(Exit::Done)
}
