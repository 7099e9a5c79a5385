//! Follows rollouts until they have finished.
//!
//! Watching does not affect a rollout, which continues when the terminal is closed. If a watch stream breaks because
//! its node failed, it is reopened on another node. A rollout counts as failed only if the fleet reports it as failed.

mod render;
mod screen;

use std::time::Duration;

use flotilla_api::v1::{Rollout, WatchRolloutRequest};
use futures_util::{StreamExt as _, stream};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep, timeout_at},
};
use tonic::Code;

pub(crate) use self::render::{
    KEPT_AFTER_FAILURE, for_display, render_progress, render_summary, state_text, versions,
};
use self::{
    render::{RolloutOutcome, is_ready, pending_nodes, render_result, rollout_outcome},
    screen::ProgressDisplay,
};
use crate::{
    client::{Client, fleet},
    exit::{self, Exit, Failure},
    globals::GlobalArgs,
    output::Format,
};

/// Maximum number of rollouts that are watched concurrently. The others are queued.
const WATCHES_MAX: usize = 64;
/// Delay before the CLI reopens a failed stream of rollout updates.
const RECONNECT_DELAY: Duration = Duration::from_millis(300);
/// How long the CLI retries after "not found" errors when it starts to follow a rollout. The queried node may not yet
/// have applied the Raft log entry that created the rollout.
const NOT_FOUND_GRACE: Duration = Duration::from_secs(5);

/// Identifies a rollout by its app and the config version (generation) that it rolls out.
#[derive(Clone, Debug)]
pub(crate) struct RolloutRef {
    pub(crate) app: String,
    /// The app's config generation that is being rolled out; 0 = the newest.
    pub(crate) generation: u64,
}

/// The point at which the CLI stops watching a rollout's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitUntil {
    /// Stop following the rollout when the new config generation is ready on every live node.
    Ready,
    /// Stop following the rollout when it has finished, successfully or not.
    Finished,
}

impl WaitUntil {
    fn is_met(self, rollout: &Rollout) -> bool {
        rollout.finished || (self == Self::Ready && is_ready(rollout))
    }
}

/// The final state of the watched rollouts, and the resulting exit code.
pub(crate) struct WatchResult {
    /// The rollouts whose progress the CLI has displayed, in the order in which they finished.
    pub(crate) rollouts: Vec<Rollout>,
    pub(crate) exit: Exit,
}

/// Shows the progress and the result of each rollout. Ctrl-C only stops watching; the rollouts continue.
pub(crate) async fn follow(
    globals: &GlobalArgs,
    client: &mut Client,
    rollout_refs: Vec<RolloutRef>,
    until: WaitUntil,
) -> Result<WatchResult, Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    client.discover_nodes().await;
    let detail = if globals.verbose > 0 { render::Detail::Full } else { render::Detail::Brief };
    let screen = ProgressDisplay::new(&globals.output, detail);
    let names: Vec<String> = rollout_refs.iter().map(|rollout_ref| rollout_ref.app.clone()).collect();
    let started = Instant::now();
    let deadline = started + globals.rollout_timeout();

    let client = &*client;
    let mut watches = stream::iter(rollout_refs.into_iter().map(|rollout_ref| {
        let screen = &screen;
        async move {
            (
                watch(client, |rollout| screen.update(rollout), &rollout_ref, until, deadline).await,
                rollout_ref.app,
            )
        }
    }))
    .buffer_unordered(WATCHES_MAX);

    let mut result = WatchResult { rollouts: Vec::new(), exit: Exit::Done };
    loop {
        // Both are cancel-safe: the stream keeps its futures, and signals are kept until received.
        let next = tokio::select! {
            next = watches.next() => next,
            _ = interrupt.recv() => {
                screen.clear();
                globals.output.note(detached_message(globals, &names));
                return Ok(WatchResult { exit: Exit::Interrupted, ..result });
            }
        };
        let Some((outcome, app)) = next else { break };
        let rollout = match outcome {
            Ok(rollout) => rollout,
            Err(failure) => {
                screen.clear();
                return Err(failure.help(format!(
                    "the rollout continues; watch it with `{}`",
                    reattach_command(globals, &[app])
                )));
            }
        };
        screen.finish(&rollout.app, || print_result(globals, &rollout, started.elapsed()))?;
        if rollout.finished && rollout_outcome(&rollout) != RolloutOutcome::Completed {
            result.exit = Exit::Failed;
        }
        result.rollouts.push(rollout);
    }
    Ok(result)
}

/// Waits until a rollout has finished, without showing its progress.
pub(crate) async fn wait_until_finished(
    client: &Client,
    rollout_ref: &RolloutRef,
    deadline: Instant,
) -> Result<Rollout, Failure> {
    watch(client, |_| {}, rollout_ref, WaitUntil::Finished, deadline).await
}

/// Prints the result of a rollout. Success goes to stdout, unless the output format is JSON; everything else goes to
/// stderr.
fn print_result(globals: &GlobalArgs, rollout: &Rollout, elapsed: Duration) -> Result<(), Failure> {
    let (output, flotilla) = (&globals.output, globals.invocation());
    if !rollout.finished {
        let (app, version) = (&rollout.app, rollout.to_version);
        output.note(format!(
            "✓ {app} {version} is ready on every live node; watch the rest of the rollout with: {}",
            reattach_command(globals, std::slice::from_ref(app))
        ));
        return Ok(());
    }
    match (rollout_outcome(rollout), output.format) {
        (RolloutOutcome::Completed, Format::Table | Format::Wide) => {
            output.print(&render_result(rollout, elapsed, &flotilla, output.stdout))?;
        }
        (RolloutOutcome::Completed, Format::Json) => {
            output.note(render_result(rollout, elapsed, &flotilla, output.stderr))
        }
        (
            RolloutOutcome::RolledBack
            | RolloutOutcome::Paused
            | RolloutOutcome::Failed
            | RolloutOutcome::KeptAfterFailure
            | RolloutOutcome::Superseded,
            _,
        ) => {
            output.eprint(&render_result(rollout, elapsed, &flotilla, output.stderr));
        }
    }
    Ok(())
}

/// Watches a rollout until it reaches the requested stage, switching to another node if the gRPC stream breaks. Fails
/// at `deadline`.
async fn watch(
    client: &Client,
    on_update: impl Fn(&Rollout),
    rollout_ref: &RolloutRef,
    until: WaitUntil,
    deadline: Instant,
) -> Result<Rollout, Failure> {
    let mut not_found_since = None;
    let mut last: Option<Rollout> = None;
    loop {
        let request =
            WatchRolloutRequest { app: rollout_ref.app.clone(), generation: rollout_ref.generation };
        let opened =
            client.open_stream(async |channel| fleet(channel).watch_rollout(request.clone()).await).await;
        let error = match opened {
            Err(status) => Some(status),
            Ok(mut opened) => {
                let error = loop {
                    match timeout_at(deadline, opened.stream.message()).await {
                        Err(_) => return Err(timeout_error(&rollout_ref.app, last.as_ref())),
                        Ok(Ok(Some(rollout))) => {
                            not_found_since = None;
                            on_update(&rollout);
                            if until.is_met(&rollout) {
                                return Ok(rollout);
                            }
                            last = Some(rollout);
                        }
                        Ok(Ok(None)) => break None,
                        Ok(Err(status)) => break Some(status),
                    }
                };
                client.fail_over_from(opened.node);
                error
            }
        };
        match error {
            Some(status) if status.code() == Code::NotFound => {
                let since = *not_found_since.get_or_insert_with(Instant::now);
                if since.elapsed() > NOT_FOUND_GRACE {
                    return Err(status.into());
                }
            }
            Some(status) if exit::is_final(&status) => return Err(status.into()),
            Some(_) | None => {}
        }
        if Instant::now() + RECONNECT_DELAY > deadline {
            return Err(timeout_error(&rollout_ref.app, last.as_ref()));
        }
        sleep(RECONNECT_DELAY).await;
    }
}

fn timeout_error(app: &str, last: Option<&Rollout>) -> Failure {
    let pending =
        last.map(|rollout| pending_nodes(&for_display(rollout))).filter(|pending| !pending.is_empty());
    let pending = pending.map_or(String::new(), |pending| format!("; pending nodes: {pending}"));
    Failure::new(
        Exit::InProgress,
        format!("the rollout of `{app}` has not finished within --timeout{pending}"),
    )
}

fn detached_message(globals: &GlobalArgs, apps: &[String]) -> String {
    format!("detached; the rollout continues. Watch it again with: {}", reattach_command(globals, apps))
}

fn reattach_command(globals: &GlobalArgs, apps: &[String]) -> String {
    let flotilla = globals.invocation();
    match apps {
        [app] => format!("{flotilla} rollout status {app} --watch"),
        _ => format!("{flotilla} rollout status --watch"),
    }
}
