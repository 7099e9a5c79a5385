//! Fetches and formats the health of the fleet, which the nodes compute.

use flotilla_api::{
    health::Severity,
    state::{AppHealthState, AppState, FleetState, NodeHealthState, NodeState},
    v1::{
        App, AppHealth, HealthProblem, HealthReply, HealthRequest, Node, NodeHealth, PortReadiness,
        fleet_health_client::FleetHealthClient,
    },
};
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::{
    client::Client,
    exit::Failure,
    globals::GlobalArgs,
    humanize::{plural, printable, rfc3339},
    output::{Format, Output},
    style::Style,
};

/// Maximum number of problems that a command prints without `-o wide`; the rest are only counted.
const PROBLEMS_SHOWN_MAX: usize = 10;

pub(crate) async fn fetch(client: &Client) -> Result<HealthReply, Failure> {
    let call = async |channel: Channel| {
        let mut node = FleetHealthClient::new(channel).max_decoding_message_size(usize::MAX);
        node.get_health(HealthRequest::default()).await
    };
    client.read(call).await
}

/// Adds the current `--context` flag to the CLI commands suggested in each health problem's hint.
pub(crate) fn add_context_to_hints(problems: &mut [HealthProblem], globals: &GlobalArgs) {
    for problem in problems {
        problem.hint = globals.hint_with_context(&problem.hint);
    }
}

/// Formats cluster health problems for the terminal: one line per problem, followed by a line with its hint if it has
/// one.
pub(crate) fn render_problems<'a>(
    problems: impl IntoIterator<Item = &'a HealthProblem>,
    output: &Output,
) -> String {
    let (style, mut problems) = (output.stdout, problems.into_iter());
    let max = if output.format == Format::Wide { usize::MAX } else { PROBLEMS_SHOWN_MAX };
    let mut text = String::new();
    for problem in problems.by_ref().take(max) {
        let mark = match problem.known_severity() {
            Severity::Critical => style.red("✗"),
            Severity::Warning => style.yellow("!"),
            Severity::Info => style.dim("·"),
        };
        text += &format!("{mark} {}\n", printable(&problem.message));
        if !problem.hint.is_empty() {
            text += &format!("    {}\n", style.dim(&printable(&problem.hint)));
        }
    }
    match problems.count() {
        0 => text,
        more => format!("{text}  and {}; `-o wide` shows all\n", plural(more, "more problem")),
    }
}

/// Formats a cluster's health state for the terminal: green if healthy, yellow if degraded, and otherwise red.
pub(crate) fn render_state(state: &str, style: Style) -> String {
    match FleetState::parse(state) {
        Some(FleetState::Healthy) => style.green(state),
        Some(FleetState::Degraded) => style.yellow(state),
        Some(FleetState::Critical | FleetState::Unknown) | None => style.red(state),
    }
}

/// Returns an app's state for a CLI table: its health, preceded by the state of its rollout if that has not completed.
pub(crate) fn app_state(app: &App) -> String {
    use AppHealthState::{Degraded, Deleting, Down, Healthy, Maintenance, Paused, Pending, Unknown};
    let (health, text) = match &app.health {
        Some(health) => match health.state() {
            Some(Paused | Maintenance) if health.nodes_serving == 0 => (Some(Down), Down.name()),
            Some(Healthy | Paused | Maintenance) => (Some(Healthy), AppState::Serving.name()),
            other @ (Some(Degraded | Down | Unknown | Pending | Deleting) | None) => (other, &*health.state),
        },
        None if app.unreported => (Some(Unknown), Unknown.name()),
        None => return app.state.clone(),
    };
    match (app.state(), health) {
        (Some(AppState::Serving | AppState::Degraded | AppState::Down), _) => text.to_owned(),
        (_, Some(Healthy | Pending | Deleting)) | (Some(AppState::Failed), Some(Down)) => app.state.clone(),
        (_, Some(Degraded | Down | Unknown | Paused | Maintenance) | None) => {
            format!("{}, {text}", app.state)
        }
    }
}

/// Returns the number of nodes that are known to serve an app; `None` if that is unknown because no leader has status
/// reports from the app's nodes.
pub(crate) fn nodes_serving(app: &App) -> Option<u32> {
    let is_unknown =
        app.unreported || app.health.as_ref().is_some_and(|health| health.state() == AppHealthState::Unknown);
    (!is_unknown).then(|| app.health.as_ref().map_or(app.nodes_serving, |health| health.nodes_serving))
}

/// Returns a node's state for a CLI table. Its drain phase is shown only while it sends status reports to the leader.
pub(crate) fn node_state(node: &Node) -> &str {
    match (node.state(), node.health.as_ref().and_then(NodeHealth::state)) {
        (_, Some(NodeHealthState::Unknown)) => "unknown",
        // The first word is the state in `flotilla status`, and the second is `Node.state`.
        (_, Some(NodeHealthState::Stopped)) if is_unreachable(node) => "stopped (unreachable)",
        _ if is_unreachable(node) => "down (unreachable)",
        (Some(NodeState::Unreachable), _) => "drained, not running",
        (Some(NodeState::Ready), Some(NodeHealthState::Degraded)) => "degraded",
        _ => node.drain.as_ref().map_or(&node.state, |drain| &drain.phase),
    }
}

/// Says on which ports load balancers send a node clients, and why not.
pub(crate) fn readiness(node: &NodeHealth) -> String {
    let describe = |PortReadiness { ports, ready, reason }: &PortReadiness| {
        let answer = if *ready { "yes" } else { "no" };
        match &ports[..] {
            [] => format!("{answer}: {reason}"),
            ports => format!("{answer} on {}: {reason}", flotilla_api::health::list_names("port", ports)),
        }
    };
    match node.state() {
        _ if !node.ports.is_empty() => Vec::from_iter(node.ports.iter().map(describe)).join("; "),
        Some(
            NodeHealthState::Healthy
            | NodeHealthState::Cordoned
            | NodeHealthState::Draining
            | NodeHealthState::Degraded,
        ) => "yes".to_owned(),
        Some(NodeHealthState::Stopped | NodeHealthState::Drained) => "no".to_owned(),
        Some(NodeHealthState::Down | NodeHealthState::Unknown) | None => "-".to_owned(),
    }
}

/// Whether a node is known to be unreachable, and not because it was drained and stopped.
pub(crate) fn is_unreachable(node: &Node) -> bool {
    let health = node.health.as_ref().and_then(NodeHealth::state);
    node.state() == NodeState::Unreachable
        && !matches!(health, Some(NodeHealthState::Unknown | NodeHealthState::Drained))
}

/// Formats a measurement from a node's last status report to the leader, or a dash if that report is stale.
pub(crate) fn if_current(node: &Node, value: String) -> String {
    let is_stale = node.report_age_ms.is_none()
        || matches!(node.state(), Some(NodeState::Unreachable | NodeState::Unknown));
    if is_stale { "-".to_owned() } else { value }
}

/// Converts the overall state and the problems of a fleet to JSON.
pub(crate) fn fleet_json(health: &HealthReply) -> Value {
    json!({
        "state": health.state,
        "summary": health.summary,
        "source": health.source,
        "problems": Value::from_iter(health.problems.iter().map(problem_json)),
    })
}

pub(crate) fn problem_json(problem: &HealthProblem) -> Value {
    json!({
        "kind": problem.kind,
        "severity": problem.severity,
        "subject": problem.subject,
        "subjectType": problem.subject_type,
        "message": problem.message,
        "hint": problem.hint,
        "apps": problem.apps,
        "nodes": problem.nodes,
        "since": (problem.since_ms > 0).then(|| rfc3339(problem.since_ms)),
    })
}

pub(crate) fn app_json(app: &AppHealth) -> Value {
    json!({
        "name": app.name,
        "state": app.state,
        "reason": app.reason,
        "nodesServing": app.nodes_serving,
        "nodesUnknown": app.nodes_unknown,
        "nodesDesired": app.nodes_desired,
        "nodes": Value::from_iter(app.nodes.iter().map(|node| json!({ "node": node.node, "state": node.state, "reason": node.reason }))),
    })
}

pub(crate) fn node_json(node: &NodeHealth) -> Value {
    let old_processes = node.old_processes.iter().map(|old| {
        json!({
            "pid": old.pid,
            "version": old.version,
            "connections": old.connections,
            "replaced": (old.replaced_ms > 0).then(|| rfc3339(old.replaced_ms)),
        })
    });
    let ports =
        node.ports.iter().map(|one| json!({ "ports": one.ports, "ready": one.ready, "reason": one.reason }));
    json!({
        "name": node.name,
        "state": node.state,
        "reason": node.reason,
        "ports": Value::from_iter(ports),
        "oldProcesses": Value::from_iter(old_processes),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_an_app_combines_its_rollout_and_its_health() {
        for (state, health, unreported, expected) in [
            ("degraded", Some("healthy"), false, "serving"),
            ("serving", Some("degraded"), false, "degraded"),
            ("serving", Some("unknown"), true, "unknown"),
            ("rolled back", Some("healthy"), false, "rolled back"),
            ("rolled back", Some("down"), false, "rolled back, down"),
            ("rolling out", Some("pending"), false, "rolling out"),
            ("failed", Some("down"), false, "failed"),
            ("degraded", None, false, "degraded"),
            ("serving", None, true, "unknown"),
        ] {
            let health = health.map(|state| AppHealth { state: state.into(), ..AppHealth::default() });
            assert_eq!(
                app_state(&App { state: state.into(), health, unreported, ..App::default() }),
                expected
            );
        }
    }

    #[test]
    fn a_node_that_does_not_report_has_the_same_state_in_every_table() {
        for (health, expected) in [
            (Some("down"), "down (unreachable)"),
            (Some("stopped"), "stopped (unreachable)"),
            (Some("drained"), "drained, not running"),
            (Some("unknown"), "unknown"),
            (None, "down (unreachable)"),
        ] {
            let health = health.map(|state| NodeHealth { state: state.into(), ..NodeHealth::default() });
            assert_eq!(
                node_state(&Node { state: "unreachable".into(), health, ..Node::default() }),
                expected
            );
        }
    }
}
