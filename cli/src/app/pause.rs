//! `flotilla app pause` and `flotilla app resume` hold an app's new requests and sessions on all nodes, and release them.

use std::time::Duration;

use flotilla_api::v1::{
    AbortInFlightRequest, Activity, GetActivityRequest, NodeActivity, PauseAppRequest, ResumeAppRequest,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{suspension, with_suggestion};
use crate::{
    ban::warn_of_unconfirmed,
    client::{Client, restrictions},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{duration, plural, printable},
    json,
    output::Output,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long `flotilla app resume` waits for the app's targets to become available before it prints a message that it is
/// waiting.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(500);
/// How long `flotilla app pause` waits for the requests and sessions that it has aborted to end.
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Hold the new requests and sessions of an app on all nodes, and wait for those in flight to finish
///
/// Use it while a database fails over or a single server restarts. The held requests and sessions continue at `app
/// resume`, or after --max, with the targets that the app has by then. If some are still in flight after --wait, the
/// command fails and the app stays paused. Pausing again restarts --max.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app pause web --max 30s
  flotilla app pause postgres --max 1m --wait 5s --sessions close")]
pub(crate) struct PauseArgs {
    /// Name of the app
    app: String,
    /// Time after which the app resumes by itself, up to 1h
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration)]
    max: Duration,
    /// How long to wait for the requests and sessions in flight [default: a third of --max]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
    /// What to do about open TCP and UDP sessions and WebSockets
    #[arg(long, value_enum, default_value_t = Sessions::Wait)]
    sessions: Sessions,
    /// Maximum number of requests and sessions that each node queues during the pause; further ones get a 503 or a
    /// reset
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    queue: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Sessions {
    /// Wait for open sessions to end
    Wait,
    /// Leave the sessions open, and wait only for HTTP requests
    Keep,
    /// Wait for open sessions to end, and after --wait abort everything that is still in flight
    Close,
}

/// Forward the held requests and sessions of a paused app, and serve it as usual again
///
/// The command first waits until, on every node, each pool of the app has an available target that passes a new health
/// check.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app resume web")]
pub(crate) struct ResumeArgs {
    /// Name of the app
    app: String,
    /// How long to wait for available targets; the app then resumes anyway
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = humantime::parse_duration)]
    wait: Duration,
}

pub(crate) async fn pause(args: PauseArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let PauseArgs { app, max, wait, sessions, queue } = args;
    let wait = wait.unwrap_or(max / 3);
    if wait >= max || max < Duration::from_millis(1) {
        return Err(
            Failure::usage("--max must be longer than --wait").help("the app resumes by itself after --max")
        );
    }
    let (client, output) = (globals.majority_client().await, &globals.output);
    let max_ms = u64::try_from(max.as_millis()).unwrap_or(u64::MAX);
    let request = PauseAppRequest { app: app.clone(), max_ms, queue_max: queue };
    let call = async |channel| restrictions(channel).pause_app(request.clone()).await;
    let changed = match client.write(globals.request_timeout(), call).await {
        Ok(changed) => changed,
        Err(failure) => return Err(with_suggestion(&client, &app, failure).await),
    };
    output.note(format!("{app} is paused for at most {}; waiting for what is in flight", duration(max)));
    let is_idle = |activity: &Activity| blockers(activity, sessions).is_empty();
    let has_ended = |activity: &Activity| is_idle(activity) || has_resumed(activity);
    let mut activity = poll(&client, &app, wait, Targets::Ignore, has_ended).await?;
    if has_resumed(&activity) {
        let failure = Failure::new(Exit::Failed, format!("{app} was resumed before it became idle"));
        return Err(failure.code("E0335").help("`flotilla audit` shows who resumed it"));
    }
    if sessions == Sessions::Close && !is_idle(&activity) {
        output
            .note(format!("aborting what is still in flight: {}", blockers(&activity, sessions).join("; ")));
        let request = AbortInFlightRequest { app: app.clone() };
        client
            .write(globals.request_timeout(), async |channel| {
                restrictions(channel).abort_in_flight(request.clone()).await
            })
            .await?;
        activity = poll(&client, &app, ABORT_TIMEOUT, Targets::Ignore, is_idle).await?;
    }
    let blockers = blockers(&activity, sessions);
    if !blockers.is_empty() {
        let help = format!(
            "the pause continues until --max or `flotilla app resume {app}`; --sessions keep ignores open sessions, and \
             --sessions close aborts them"
        );
        let message = format!("{app} has not become idle: {}", blockers.join("; "));
        return Err(Failure::new(Exit::Failed, message).code("E0335").help(help));
    }
    let open = match activity.nodes.iter().map(|node| node.sessions).sum() {
        0 => "nothing is in flight".to_owned(),
        open => format!("no request is in flight, with {} still open", count(open, "session")),
    };
    let to_json = || {
        let mut value = suspension::changed_json(&changed);
        value["nodes"] = json::list(&activity.nodes, node_json);
        value
    };
    output.emit_change(client.has_changed(), "AppSuspension", to_json, |_| {
        format!("✓ {app} is paused, and {open}. Continue with: {} app resume {app}", globals.invocation())
    })?;
    let down = activity.nodes.iter().filter(|node| node.down).map(|node| node.node.clone());
    warn_of_unconfirmed(output, &down.collect::<Vec<_>>());
    Ok(Exit::Done)
}

pub(crate) async fn resume(args: ResumeArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (client, request) = (globals.majority_client().await, ResumeAppRequest { app: args.app });
    wait_for_targets(&client, &request.app, args.wait, &globals.output).await;
    let call = async |channel| restrictions(channel).resume_app(request.clone()).await;
    let changed = match client.write(globals.request_timeout(), call).await {
        Ok(changed) => changed,
        Err(failure) => return Err(with_suggestion(&client, &request.app, failure).await),
    };
    let state =
        if changed.was_active { "has resumed" } else { "was not paused, or had already resumed after --max" };
    suspension::print_change(&globals.output, &client, &changed, format!("✓ {} {state}", request.app))
}

/// Waits until every upstream pool of a paused app has an available target on every node where the app is paused. A
/// failure is ignored, because it must not keep the app from resuming.
async fn wait_for_targets(client: &Client, app: &str, timeout: Duration, output: &Output) {
    let lacks_target = |node: &&NodeActivity| node.paused && !node.unavailable_pools.is_empty();
    let mut is_announced = timeout.is_zero();
    let announce_at = Instant::now() + ANNOUNCE_DELAY;
    let is_ready = |activity: &Activity| {
        let is_ready = !activity.nodes.iter().any(|node| lacks_target(&node));
        if !is_ready && Instant::now() >= announce_at && !std::mem::replace(&mut is_announced, true) {
            output.note(format!(
                "waiting up to {} for the targets of {app} to pass their health checks",
                duration(timeout)
            ));
        }
        is_ready
    };
    let targets = if timeout.is_zero() { Targets::Ignore } else { Targets::Recheck };
    let activity = poll(client, app, timeout, targets, is_ready).await.unwrap_or_default();
    for node in activity.nodes.iter().filter(lacks_target) {
        let pools = node.unavailable_pools.join(", ");
        output.eprint(&printable(&format!("warning: {} has no available target in pool {pools}", node.node)));
    }
}

/// Whether nodes rerun the health checks of an app's targets when the CLI polls their status during `app pause` or `app
/// resume`.
#[derive(Clone, Copy)]
enum Targets {
    Ignore,
    Recheck,
}

/// Polls the nodes for an app's in-flight requests and sessions until `is_done` returns true or `timeout` has passed.
/// Returns the result of the last poll.
async fn poll(
    client: &Client,
    app: &str,
    timeout: Duration,
    targets: Targets,
    mut is_done: impl FnMut(&Activity) -> bool,
) -> Result<Activity, Failure> {
    let start = Instant::now();
    loop {
        let checked_within_ms = match targets {
            Targets::Ignore => 0,
            Targets::Recheck => u32::try_from(start.elapsed().as_millis()).unwrap_or(u32::MAX).max(1),
        };
        let request = GetActivityRequest { app: app.to_owned(), checked_within_ms };
        let activity =
            client.read(async |channel| restrictions(channel).get_activity(request.clone()).await).await?;
        if is_done(&activity) || start.elapsed() >= timeout {
            return Ok(activity);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether at least one node has responded to the status query, and the app is no longer paused on any node that
/// responded.
fn has_resumed(activity: &Activity) -> bool {
    let mut responded = activity.nodes.iter().filter(|node| node.error.is_empty()).peekable();
    responded.peek().is_some() && responded.all(|node| !node.paused)
}

/// Returns a message for each node on which an app is not fully paused yet, so that the node may still send traffic to
/// the app's upstream targets. Nodes that are down are ignored.
fn blockers(activity: &Activity, sessions: Sessions) -> Vec<String> {
    let describe = |node: &NodeActivity| {
        let open = if sessions == Sessions::Keep { 0 } else { node.sessions };
        let state = match (node.requests, open) {
            _ if !node.error.is_empty() => format!("is in an unknown state ({})", node.error),
            _ if !node.paused => "is not paused".to_owned(),
            (0, 0) => return None,
            (requests, 0) => format!("has {}", count(requests, "request")),
            (0, open) => format!("has {}", count(open, "session")),
            (requests, open) => format!("has {} and {}", count(requests, "request"), count(open, "session")),
        };
        Some(printable(&format!("{} {state}", node.node)))
    };
    activity.nodes.iter().filter(|node| !node.down).filter_map(describe).collect()
}

fn count(count: u64, noun: &str) -> String {
    plural(usize::try_from(count).unwrap_or(usize::MAX), noun)
}

fn node_json(node: &NodeActivity) -> Value {
    json!({
        "node": node.node,
        "down": node.down,
        "requests": node.requests,
        "sessions": node.sessions,
        "held": node.held,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_waits_for_every_node_that_may_still_send_traffic() {
        let node =
            |name: &str| NodeActivity { node: name.to_owned(), paused: true, ..NodeActivity::default() };
        let nodes = vec![
            NodeActivity { held: 9, ..node("idle") },
            NodeActivity { requests: 1, sessions: 2, ..node("busy") },
            NodeActivity { sessions: 1, ..node("open") },
            NodeActivity { paused: false, ..node("new") },
            NodeActivity { error: "timeout".to_owned(), ..node("slow") },
            NodeActivity { error: "refused".to_owned(), down: true, ..node("dead") },
        ];
        let (activity, rest) =
            (Activity { nodes }, "new is not paused; slow is in an unknown state (timeout)");
        let all = format!("busy has 1 request and 2 sessions; open has 1 session; {rest}");
        assert_eq!(blockers(&activity, Sessions::Wait).join("; "), all);
        assert_eq!(blockers(&activity, Sessions::Keep).join("; "), format!("busy has 1 request; {rest}"));
    }
}
