//! Renders `flotilla status`. Performs no I/O.

use std::collections::BTreeMap;

use flotilla_api::{
    health::Severity,
    state::{AppHealthState, BalancerState, NodeHealthState, StepState},
    v1::{AppHealth, BalancerStatus, Certificate, NodeHealth, OldProcess, Rollout},
};

use super::FleetStatus;
use crate::{
    cluster::finalize,
    follow, health,
    humanize::{age, plural, printable},
    output::{Format, Output},
    table::{self, TableCell, number, or_dash, state, text},
};

/// Maximum number of rows in each table of `flotilla status` without `-o wide`; the rest are only counted.
const ROWS_MAX: usize = 10;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

pub(super) const REGION_COLUMNS: [&str; 4] = ["STATE", "PROBLEMS", "NODES", "APPS"];

/// Returns one region's row in the summary table that ends the output of `flotilla status` for several regions.
pub(super) fn region_row(status: &FleetStatus) -> Vec<TableCell> {
    let health = &status.health;
    let faults = health.problems.iter().filter(|problem| problem.known_severity() != Severity::Info);
    vec![
        state(&health.state),
        number(faults.count().to_string()),
        text(count_by_state(health.nodes.iter().map(|node| &node.state))),
        text(count_by_state(health.apps.iter().map(|app| &app.state))),
    ]
}

pub(super) fn screen(status: &FleetStatus, output: &Output) -> String {
    let sections = [
        headline(status, output) + &health::render_problems(&status.health.problems, output),
        nodes(status, output) + &old_processes(status, output),
        apps(status, output),
        rollouts(&status.rollouts, output)
            + &status
                .certificates
                .as_ref()
                .map(|all| certificates(all, status.cluster.now_ms, output))
                .unwrap_or_default()
            + &status
                .domains
                .iter()
                .flat_map(crate::domain::render::summary)
                .map(|(title, text)| section(title, &text, &[], Vec::new(), output))
                .collect::<String>()
            + &status.balancers.as_ref().map(|all| balancers(all, output)).unwrap_or_default(),
    ];
    let upgrade = status.upgrade.as_ref().map(|format| finalize::describe(format) + "\n");
    Vec::from_iter(sections.into_iter().chain(upgrade)).join("\n")
}

fn headline(status: &FleetStatus, output: &Output) -> String {
    let (cluster, style) = (&status.cluster, output.stdout);
    let leader = match status.has_leader() {
        true => format!("leader {}   {}/{} voters", cluster.leader_name, cluster.voters_live, cluster.voters),
        false if cluster.leader_name == status.health.answered_by => {
            format!("{} has no quorum", cluster.leader_name)
        }
        false => format!("{} has no leader", status.health.answered_by),
    };
    let state = health::render_state(&status.health.state, style);
    let summary = if status.health.problems.is_empty() { &status.health.summary } else { "" };
    format!("{}   {state}   {leader}   {summary}", style.bold(&cluster.name)).trim_end().to_owned() + "\n"
}

fn nodes(status: &FleetStatus, output: &Output) -> String {
    let mut nodes: Vec<&NodeHealth> = status.health.nodes.iter().collect();
    let summary = count_by_state(nodes.iter().map(|node| &node.state));
    if nodes.len() > ROWS_MAX && output.format != Format::Wide {
        nodes.retain(|node| node.state() != NodeHealthState::Healthy);
    }
    let row = |health: &NodeHealth| {
        let node =
            status.cluster.nodes.iter().find(|node| node.name == health.name).cloned().unwrap_or_default();
        vec![
            text(&health.name),
            state(&health.state),
            text(or_dash(&node.role)),
            text(or_dash(&node.zone)),
            text(or_dash(&node.version)),
            number(node.apps.to_string()),
            number(health::if_current(&node, node.connections.to_string())),
            text(health::readiness(health)),
        ]
    };
    let columns = ["NODE", "STATE", "ROLE", "ZONE", "VERSION", "APPS", "CONNS", "READY"];
    section("Nodes", &summary, &columns, nodes.into_iter().map(row).collect(), output)
}

fn old_processes(status: &FleetStatus, output: &Output) -> String {
    let all =
        status.health.nodes.iter().flat_map(|node| node.old_processes.iter().map(move |old| (node, old)));
    let row = |(node, old): (&NodeHealth, &OldProcess)| {
        let replaced = match old.replaced_ms {
            0 => "-".to_owned(),
            at => format!("{} ago", age(status.cluster.now_ms.saturating_sub(at))),
        };
        vec![
            text(&node.name),
            number(old.pid.to_string()),
            text(&old.version),
            text(replaced),
            number(old.connections.to_string()),
        ]
    };
    let rows: Vec<_> = all.map(row).collect();
    if rows.is_empty() {
        return String::new();
    }
    let (summary, columns) =
        (format!("{} with open sessions", rows.len()), ["NODE", "PID", "VERSION", "REPLACED", "CONNS"]);
    format!("\n{}", section("Old processes", &summary, &columns, rows, output))
}

/// Counts the apps by state, and lists those that are not healthy, the worst first.
fn apps(status: &FleetStatus, output: &Output) -> String {
    let all = &status.health.apps;
    let is_listed = |app: &&AppHealth| {
        output.format == Format::Wide || status.has_leader() && app.state() != AppHealthState::Healthy
    };
    let mut listed: Vec<&AppHealth> = all.iter().filter(is_listed).collect();
    listed.sort_by_key(|app| {
        (
            app.state() != AppHealthState::Down,
            app.state() != AppHealthState::Degraded,
            app.state() == AppHealthState::Healthy,
        )
    });
    let row = |app: &AppHealth| {
        let nodes = format!("{}/{}", app.nodes_serving, app.nodes_desired);
        vec![text(&app.name), state(&app.state), text(nodes), text(or_dash(&app.reason))]
    };
    let (summary, rows) =
        (count_by_state(all.iter().map(|app| &app.state)), listed.into_iter().map(row).collect());
    section("Apps", &summary, &["APP", "STATE", "NODES", "REASON"], rows, output)
}

fn rollouts(rollouts: &[Rollout], output: &Output) -> String {
    let row = |rollout: &Rollout| {
        let rollout = follow::for_display(rollout);
        let done = rollout.steps.iter().filter(|step| step.step() == StepState::Done).count();
        vec![
            text(&rollout.app),
            text(follow::versions(&rollout)),
            state(follow::state_text(&rollout)),
            text(format!("{done}/{}", rollout.steps.len())),
            text(or_dash(rollout.waiting.first().unwrap_or(&rollout.reason))),
        ]
    };
    let summary = match rollouts.len() {
        0 => "none in progress".to_owned(),
        count => format!("{count} in progress"),
    };
    let columns = ["APP", "VERSIONS", "STATE", "NODES", "REASON"];
    section("Rollouts", &summary, &columns, rollouts.iter().map(row).collect(), output)
}

fn certificates(all: &[Certificate], now_ms: u64, output: &Output) -> String {
    let is_valid = |certificate: &&Certificate| certificate.not_after_ms > now_ms;
    let states = all.iter().map(|certificate| match certificate.not_after_ms {
        0 => "not issued",
        _ if is_valid(&certificate) => "valid",
        _ => "expired",
    });
    let mut summary = count_by_state(states);
    if let Some(next) = all.iter().filter(is_valid).min_by_key(|certificate| certificate.not_after_ms) {
        let left = match next.not_after_ms - now_ms {
            ms if ms < DAY_MS => age(ms),
            ms => format!("{}d", ms / DAY_MS),
        };
        summary += &format!("; {} expires first, in {left}", printable(&next.name));
    }
    section("Certificates", &summary, &[], Vec::new(), output)
}

fn balancers(all: &[BalancerStatus], output: &Output) -> String {
    let states = all
        .iter()
        .map(|status| if status.state() == BalancerState::Polling { "polling" } else { &status.state });
    section("Balancers", &count_by_state(states), &[], Vec::new(), output)
}

/// Renders one section of the CLI's status output: a heading with a summary, followed by a table of bounded length if
/// there are rows.
fn section(
    title: &str,
    summary: &str,
    columns: &[&str],
    mut rows: Vec<Vec<TableCell>>,
    output: &Output,
) -> String {
    let mut text = format!("{}: {summary}\n", output.stdout.bold(title));
    let more = if output.format == Format::Wide { 0 } else { rows.len().saturating_sub(ROWS_MAX) };
    rows.truncate(rows.len() - more);
    if !rows.is_empty() {
        text += &table::render(output.stdout, output.headers.then_some(columns), rows);
    }
    if more > 0 {
        text += &format!("and {}; `-o wide` shows all\n", plural(more, "more row"));
    }
    text
}

/// Formats how often each state occurs, with `healthy` first and the others by frequency, such as `312 healthy, 2
/// down`.
fn count_by_state<'a, T: AsRef<str> + ?Sized + 'a>(states: impl Iterator<Item = &'a T>) -> String {
    let mut counts = BTreeMap::<&str, usize>::new();
    states.for_each(|state| *counts.entry(state.as_ref()).or_default() += 1);
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(state, count)| (*state != AppHealthState::Healthy.name(), usize::MAX - count));
    let parts: Vec<String> = counts.iter().map(|(state, count)| format!("{count} {state}")).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

#[cfg(test)]
mod tests {
    use flotilla_api::{
        health::ProblemKind,
        v1::{ClusterStatusReply, HealthProblem, HealthReply},
    };

    use super::*;
    use crate::output::ColorChoice;

    #[test]
    fn a_thousand_failing_apps_fit_on_one_screen_unless_the_output_is_wide() {
        let names = || (0..1000).map(|number| format!("app{number:03}"));
        let problem = |name: String| HealthProblem {
            hint: "a hint".into(),
            ..HealthProblem::new(ProblemKind::AppDown, Severity::Critical, &name, "down\u{1b}[2J".into())
        };
        let health = HealthReply {
            source: "leader".into(),
            problems: names().map(problem).collect(),
            nodes: names()
                .map(|name| NodeHealth { name, state: "healthy".into(), ..Default::default() })
                .collect(),
            apps: names()
                .map(|name| AppHealth { name, state: "down".into(), ..Default::default() })
                .collect(),
            ..HealthReply::default()
        };
        let status = FleetStatus {
            upgrade: None,
            cluster: ClusterStatusReply { name: "fra".into(), ..Default::default() },
            health: health.summarized(),
            rollouts: names().map(|app| Rollout { app, ..Default::default() }).collect(),
            certificates: Some(names().map(|name| Certificate { name, ..Default::default() }).collect()),
            balancers: None,
            domains: None,
        };
        let render = |format| screen(&status, &Output::new(format, false, true, ColorChoice::Never));
        let text = render(Format::Table);
        assert!(text.lines().count() < 60 && !text.contains('\u{1b}'), "{text}");
        for expected in
            ["fra   critical", "990 more problems", "Apps: 1000 down", "Certificates: 1000 not issued"]
        {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        assert_eq!(render(Format::Wide).matches("app999").count(), 3);
    }
}
