//! `flotilla rollout status`: shows the progress of rollouts and what they are waiting for.

use flotilla_api::{state::RolloutState, v1::Rollout};
use serde_json::json;

use super::list::fetch_rollouts;
use crate::{
    exit::{Exit, Failure},
    follow::{RolloutRef, WaitUntil, follow, render_progress, render_summary},
    globals::GlobalArgs,
    json,
    style::Style,
};

/// Show the progress of rollouts and what they are waiting for
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla rollout status                  all unfinished rollouts
  flotilla rollout status web              the newest rollout of one app, and one that it waits for
  flotilla rollout status web --watch      wait until it finishes; exit with 1 if it fails")]
pub(crate) struct Args {
    /// Show only this app
    app: Option<String>,
    /// Keep watching until the rollouts have finished
    #[arg(short, long)]
    watch: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let mut client = globals.current_client().await?;
    let all = fetch_rollouts(&client, args.app.as_deref()).await?;
    let newest = args.app.as_ref().and(all.first()).map(|rollout| rollout.to);
    let is_unfinished = |rollout: &Rollout| !rollout.finished || rollout.state() == RolloutState::Paused;
    let mut selected = Vec::from_iter(
        all.into_iter().filter(|rollout| is_unfinished(rollout) || Some(rollout.to) == newest),
    );
    if selected.is_empty() {
        globals.output.note("no rollout is in progress; `flotilla rollout list` shows the most recent ones");
    }
    if args.watch && !selected.is_empty() {
        // The newest version of an app finishes last, and decides the exit code.
        selected.dedup_by(|older, newer| older.app == newer.app);
        let rollout_refs = selected
            .into_iter()
            .map(|rollout| RolloutRef { app: rollout.app, generation: rollout.to })
            .collect();
        let result =
            follow(&globals.with_all_progress(), &mut client, rollout_refs, WaitUntil::Finished).await?;
        globals
            .output
            .json("RolloutList", || json!({ "items": json::list(&result.rollouts, json::rollout) }))?;
        return Ok(result.exit);
    }
    globals.output.emit(
        "RolloutList",
        || json!({ "items": json::list(&selected, json::rollout) }),
        |style| render(&selected, style),
    )?;
    Ok(Exit::Done)
}

fn render(rollouts: &[Rollout], style: Style) -> String {
    let render_one = |rollout: &Rollout| {
        format!("{}\n{}", render_summary(rollout, style), render_progress(rollout, style))
    };
    rollouts.iter().map(render_one).collect::<Vec<_>>().join("\n\n")
}
