//! `flotilla app describe`: shows one app and its state on each node.

use flotilla_api::{
    state::{InstanceState, ProbeState, Readiness, Resolution},
    v1::{
        App, AppDescription, HostCertificate, ListCertificatesRequest, NodeGeneration, Rollout, TargetStatus,
    },
};

use super::{describe, failed_apply, history, suspension};
use crate::{
    cert,
    exit::{Exit, Failure},
    follow,
    globals::GlobalArgs,
    health,
    humanize::printable,
    json,
    output::Format,
    style::Style,
    table::{self, or_dash, state, text},
};

/// Show one app and its state on each node
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app describe web
  flotilla app describe web -o json | jq .nodes")]
pub(crate) struct Args {
    /// Name of the app
    app: String,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.current_client().await?;
    let description = describe(&client, &args.app).await?;
    let zone = jiff::tz::TimeZone::system();
    let hosts = host_certificates(&description, globals).await;
    globals.output.emit(
        "App",
        || {
            let mut value = json::description(&description);
            value["certificates"] = json::list(&hosts, cert::host_json);
            value
        },
        |style| match &hosts[..] {
            [] => render(&description, style, globals.output.format, &zone),
            hosts => format!(
                "{}\n{}",
                render(&description, style, globals.output.format, &zone),
                cert::render_hosts(style, hosts)
            ),
        },
    )?;
    Ok(Exit::Done)
}

/// Fetches the TLS certificate of each of an app's hosts for `app describe`. The output is useful without them, so a
/// failure only prints a note.
async fn host_certificates(description: &AppDescription, globals: &GlobalArgs) -> Vec<HostCertificate> {
    let has_tls =
        |app: &&App| app.listen.iter().any(|listen| listen.starts_with("https") || listen.starts_with("tls"));
    let Some(app) = description.app.as_ref().filter(has_tls) else { return Vec::new() };
    let request = ListCertificatesRequest { app: app.name.clone(), ..Default::default() };
    cert::list(globals, request).await.map(|reply| reply.hosts).unwrap_or_else(|_| {
        globals.output.note("failed to read the app's certificates; run `flotilla cert list` for details");
        Vec::new()
    })
}

fn render(description: &AppDescription, style: Style, format: Format, zone: &jiff::tz::TimeZone) -> String {
    let app = description.app.clone().unwrap_or_default();
    let summary_rows = vec![
        vec![text("version"), text(failed_apply::format_version(&app))],
        vec![text("state"), suspension::state_cell(&app)],
        vec![text("listen"), text(app.listen.join(", "))],
        vec![text("targets"), text(targets_summary(&app))],
        vec![text("policy"), text(&app.policy)],
        vec![text("nodes"), text(nodes_summary(&app))],
        vec![text("digest"), text(or_dash(description.digest.get(..12).unwrap_or(&description.digest)))],
    ];
    let mut parts = vec![format!("{}\n{}", style.bold(&app.name), table::render(style, None, summary_rows))];

    if !description.nodes.is_empty() {
        parts.push(render_nodes(description, style, format));
    }
    parts.extend(
        suspension::describe(&app).iter().map(|sentence| format!("{} {sentence}\n", style.yellow("!"))),
    );
    if let Some(message) = failed_apply::failure_message(&app) {
        parts.push(format!("{} {message}\n", style.yellow("!")));
    }
    match &description.rollout.as_ref().map(follow::for_display) {
        Some(rollout) if !rollout.finished => {
            let rollout = &without_repeated_details(rollout, &description.nodes);
            parts.push(format!(
                "{}\n{}\n",
                follow::render_summary(rollout, style),
                follow::render_progress(rollout, style)
            ));
        }
        // A failed apply has been described above.
        Some(rollout @ Rollout { to_version, reason, .. })
            if !reason.is_empty() && app.failed_apply.is_none() =>
        {
            let state = follow::state_text(rollout);
            parts.push(format!("{} version {to_version} {state}: {reason}\n", style.yellow("!")));
        }
        Some(_) | None => {}
    }
    if !description.history.is_empty() {
        parts.push(history::render(&description.history, style, format, true, zone));
    }
    parts.join("\n")
}

/// Returns a copy of `rollout` without the messages that duplicate a `detail` message in `nodes`. The CLI already
/// prints those details below the table of nodes.
fn without_repeated_details(rollout: &Rollout, nodes: &[NodeGeneration]) -> Rollout {
    let details = || nodes.iter().map(|node| node.detail.as_str()).filter(|detail| !detail.is_empty());
    let mut rollout = rollout.clone();
    rollout.waiting.retain(|reason| !details().any(|detail| reason.ends_with(detail)));
    for step in &mut rollout.steps {
        step.warnings.retain(|warning| !details().any(|detail| detail.contains(warning)));
        if details().any(|detail| detail == step.detail) {
            step.detail.clear();
        }
    }
    rollout
}

/// Formats an app's upstream targets, followed by any manual drain or weight overrides, as in `a:1, b:1; b:1 is
/// drained`.
fn targets_summary(app: &App) -> String {
    let overrides = app.target_settings.iter().map(|setting| {
        let target = printable(&setting.target);
        match (setting.drained_ms, setting.weight) {
            (Some(_), _) => format!("{target} is drained"),
            (None, weight) => format!("{target} has weight {}", weight.unwrap_or(0)),
        }
    });
    [app.targets.join(", ")].into_iter().chain(overrides).collect::<Vec<_>>().join("; ")
}

/// Formats how many nodes serve the app, and any manual scaling: `1 of 3 serve; scaled to 2; to undo: flotilla app
/// scale web --auto`.
fn nodes_summary(app: &App) -> String {
    let nodes = match health::nodes_serving(app) {
        Some(serving) => format!("{serving} of {} serve", app.nodes_placed),
        None => format!("{} assigned; how many serve is unknown", app.nodes_placed),
    };
    let to = match app.scaled_to {
        None => return nodes,
        Some(0) => "all nodes".to_owned(),
        Some(count) if count > app.nodes_fit => format!("{count} (only {} eligible)", app.nodes_fit),
        Some(count) => count.to_string(),
    };
    format!("{nodes}; scaled to {to}; to undo: flotilla app scale {} --auto", app.name)
}

fn render_nodes(description: &AppDescription, style: Style, format: Format) -> String {
    const COLUMNS: [&str; 10] = [
        "NODE",
        "VERSION",
        "DESIRED",
        "STATE",
        "DIGEST",
        "PORTS",
        "ACTIVE",
        "TARGETS",
        "PROBES",
        "GENERATION",
    ];
    let AppDescription { app, nodes, history, .. } = description;
    let unhealthy = app.as_ref().and_then(|app| app.health.as_ref()).map_or(&[][..], |health| &health.nodes);
    let node_state = |node: &NodeGeneration| match unhealthy.iter().find(|health| health.node == node.node) {
        Some(health) if node.readiness() == Readiness::Serving => state(&health.state),
        Some(_) | None => state(&node.readiness),
    };
    let column_count = if format == Format::Wide { COLUMNS.len() } else { COLUMNS.len() - 1 };
    let row = |node: &NodeGeneration| {
        let entry = history.iter().find(|entry| entry.generation == node.generation);
        let mut row = vec![
            text(&node.node),
            text(entry.map_or("-".to_owned(), |entry| entry.version.to_string())),
            text(or_dash(&node.desired)),
            node_state(node),
            text(digest_cell(node)),
            text(node.ports.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")),
            text(if node.readiness() == Readiness::Unknown { "-".to_owned() } else { node.pins.to_string() }),
            text(targets_cell(node)),
            text(probes_cell(node)),
            text(node.generation.to_string()),
        ];
        row.truncate(column_count);
        row
    };
    let mut rendered = table::render(style, Some(&COLUMNS[..column_count]), nodes.iter().map(row).collect());
    // The details below explain most other states.
    let has_detail = |node: &NodeGeneration| {
        !node.detail.is_empty() || node.targets.iter().any(|one| !one.detail.is_empty())
    };
    for health in unhealthy.iter().filter(|health| health.state() != InstanceState::Pending) {
        if !nodes.iter().any(|node| node.node == health.node && has_detail(node)) {
            rendered += &format!("{} {}: {}\n", style.yellow("!"), health.node, printable(&health.reason));
        }
    }
    for node in nodes {
        if !node.detail.is_empty() {
            rendered += &format!("{} {}: {}\n", style.yellow("!"), node.node, node.detail);
        }
        if node.repairs > 0 {
            let times = node.repairs;
            rendered +=
                &format!("{} {}: configuration drift was repaired {times}×\n", style.yellow("!"), node.node);
        }
        let is_new = |target: &&TargetStatus| {
            let is_printed = node.detail.contains(&target.target) && node.detail.contains(&target.detail);
            !target.detail.is_empty() && !is_printed
        };
        for target in node.targets.iter().filter(is_new) {
            rendered += &format!(
                "{} {}: target {}: {}\n",
                style.yellow("!"),
                node.node,
                target.target,
                target.detail
            );
        }
    }
    rendered
}

/// Formats the digest of the spec that the node reports, which may differ from the desired spec. A ready or serving
/// node is marked ✓ if the two match, otherwise ✗.
fn digest_cell(node: &NodeGeneration) -> String {
    let short = node.digest.get(..12).unwrap_or(&node.digest);
    match (short.is_empty(), node.digest_matches, node.readiness()) {
        (true, _, _) => "-".to_owned(),
        (false, true, _) => format!("✓ {short}"),
        (false, false, Some(Readiness::Ready | Readiness::Serving)) => format!("✗ {short}"),
        (false, false, _) => short.to_owned(),
    }
}

/// Formats how many of a node's readiness and liveness probes for an app pass, out of all its probes: `2/3 pass`.
fn probes_cell(node: &NodeGeneration) -> String {
    if node.probes.is_empty() {
        return "-".to_owned();
    }
    let passing = node.probes.iter().filter(|probe| probe.state() == ProbeState::Passing).count();
    format!("{passing}/{} pass", node.probes.len())
}

/// Formats a table cell with the number of available upstream endpoints out of all that the app's targets resolved to
/// on a node, such as `2/3 up`.
fn targets_cell(node: &NodeGeneration) -> String {
    if node.targets.is_empty() {
        return "-".to_owned();
    }
    let sum = |count: fn(&TargetStatus) -> u32| node.targets.iter().map(count).sum::<u32>();
    let unresolved = node.targets.iter().filter(|target| target.resolution() != Resolution::Resolved).count();
    let up = format!(
        "{}/{} up",
        sum(|target| target.available.min(target.endpoints.saturating_sub(target.ejected + target.failing))),
        sum(|target| target.endpoints)
    );
    if unresolved > 0 { format!("{up}, {unresolved} unresolved") } else { up }
}

#[cfg(test)]
mod tests {
    use flotilla_api::v1::{ProbeStatus, RolloutStep, TargetSetting};

    use super::*;

    #[test]
    fn a_description_shows_the_state_and_problems_of_each_node() {
        let target = |name: &str, available, detail: &str| TargetStatus {
            target: name.to_owned(),
            resolution: "resolved".to_owned(),
            endpoints: 1,
            available,
            failing: 0,
            ejected: 0,
            detail: detail.to_owned(),
        };
        let description = AppDescription {
            app: Some(App {
                name: "web".to_owned(),
                version: 2,
                wanted: 9,
                state: "rolling out".to_owned(),
                listen: vec!["http:8080".to_owned()],
                targets: vec!["a:1".to_owned(), "b:1".to_owned()],
                policy: "p2c".to_owned(),
                nodes_placed: 1,
                scaled_to: Some(9),
                nodes_fit: 1,
                target_settings: vec![TargetSetting {
                    target: "b:1".to_owned(),
                    drained_ms: Some(1),
                    weight: None,
                }],
                ..App::default()
            }),
            digest: "0123456789abcdef".to_owned(),
            nodes: vec![NodeGeneration {
                node: "n1".to_owned(),
                generation: 9,
                desired: "prepare".to_owned(),
                readiness: "preparing".to_owned(),
                detail: "waiting for a target".to_owned(),
                ports: vec![8080],
                targets: vec![target("a:1", 1, ""), target("b:1", 0, "connection refused")],
                digest: "0123456789abcdef".to_owned(),
                probes: vec![ProbeStatus { state: "pending".to_owned(), ..ProbeStatus::default() }],
                repairs: 1,
                ..NodeGeneration::default()
            }],
            ..AppDescription::default()
        };
        let expected = "\
web
version  2
state    rolling out
listen   http:8080
targets  a:1, b:1; b:1 is drained
policy   p2c
nodes    0 of 1 serve; scaled to 9 (only 1 eligible); to undo: flotilla app scale web --auto
digest   0123456789ab

NODE  VERSION  DESIRED  STATE      DIGEST        PORTS  ACTIVE  TARGETS  PROBES
n1    -        prepare  preparing  0123456789ab  8080   0       1/2 up   0/1 pass
! n1: waiting for a target
! n1: configuration drift was repaired 1×
! n1: target b:1: connection refused
";
        assert_eq!(render(&description, Style::PLAIN, Format::Table, &jiff::tz::TimeZone::UTC), expected);
    }

    #[test]
    fn the_error_that_blocks_a_rollout_is_printed_once() {
        let warning = "target k8s:a/b does not resolve: 403 Forbidden".to_owned();
        let detail = format!("0 of 1 targets are healthy: {warning}");
        let target =
            TargetStatus { target: "k8s:a/b".into(), detail: "403 Forbidden".into(), ..Default::default() };
        let step =
            RolloutStep { live: true, detail: detail.clone(), warnings: vec![warning], ..Default::default() };
        let waiting = vec![format!("node n1 is not ready: {detail}")];
        let description = AppDescription {
            nodes: vec![NodeGeneration { detail, targets: vec![target], ..NodeGeneration::default() }],
            rollout: Some(Rollout { steps: vec![step], waiting, ..Rollout::default() }),
            ..AppDescription::default()
        };
        let rendered = render(&description, Style::PLAIN, Format::Table, &jiff::tz::TimeZone::UTC);
        assert_eq!(rendered.matches("403 Forbidden").count(), 1, "{rendered}");
    }
}
