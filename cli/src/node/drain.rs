//! `flotilla node drain`: drains a node, and prints each phase until the node is empty.

use std::time::Duration;

use flotilla_api::{
    state::DrainPhase,
    v1::{Drain, Node, SetNodeRequest, set_node_request::Action},
};
use tokio::time::{Instant, sleep};

use super::change_state;
use crate::{
    client::Client,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::clock_time,
    json,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Move all traffic off a node without dropping any
///
/// A drain has four phases. Lame duck: the node serves until another node of each of its apps is up in the load
/// balancers; the drain fails if that takes until the deadline. Quiet: it leaves them, and waits until no new sessions start. Draining: clients are gradually asked to
/// reconnect elsewhere. Empty: no sessions are left, and the node releases its apps. Sessions that are still open at
/// the deadline are force-closed. `flotilla node undrain` cancels the drain in any phase.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla node drain n3
  flotilla node drain n3 --deadline 30s     force-close sessions that last longer
  flotilla node drain n3 --no-wait

Exits with 1 if an app had no successor, or connections were force-closed, at the deadline.")]
pub(crate) struct Args {
    /// Name or id of the node; a prefix is enough if it matches no other node, current or removed
    node: String,
    #[command(flatten)]
    terms: DrainOptions,
    /// Show each phase and return when the node is empty (the default)
    #[arg(long, overrides_with = "no_wait")]
    wait: bool,
    /// Return as soon as the drain has started
    #[arg(long)]
    no_wait: bool,
    /// Release the apps now, even if no other node can take them; open sessions are force-closed
    #[arg(long)]
    force: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct DrainOptions {
    /// Time until the remaining sessions are force-closed; half of it is for load balancers to stop sending traffic,
    /// half for the sessions to finish
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = humantime::parse_duration)]
    pub(super) deadline: Duration,
    /// How long the node must receive no new sessions before it starts draining; set it longer than the load balancers'
    /// health checks take to react
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = humantime::parse_duration)]
    pub(super) quiet_for: Duration,
}

impl DrainOptions {
    pub(super) fn request(&self, node: String, action: Action) -> SetNodeRequest {
        let millis = |time: Duration| u64::try_from(time.as_millis()).ok();
        SetNodeRequest {
            node,
            action: action.into(),
            deadline_ms: millis(self.deadline),
            quiet_ms: millis(self.quiet_for),
            ..SetNodeRequest::default()
        }
    }
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let started = Instant::now();
    let request = SetNodeRequest { force: args.force, ..args.terms.request(args.node, Action::Drain) };
    let node = change_state::send(&client, globals, request).await?;
    let last_of = node.drain.as_ref().map(|drain| drain.last_of.clone()).unwrap_or_default();
    warn_if_last_node(globals, &node);
    if args.no_wait && !args.wait {
        let text = format!("✓ {} is draining; check progress with: flotilla node list", node.name);
        globals.output.emit_change(client.has_changed(), "Node", || json::node(&node), |_| text)?;
        return Ok(Exit::Done);
    }
    let mut node = match follow(&client, globals, node).await? {
        DrainOutcome::Finished(node) => node,
        DrainOutcome::Removed(name) => {
            return Err(Failure::new(Exit::Failed, format!("{name} left the cluster during the drain")));
        }
        DrainOutcome::Detached => return Ok(Exit::Interrupted),
    };
    // An empty node reports no apps in `last_of`, so restore the list from the start of the drain.
    if let Some(drain) = &mut node.drain {
        drain.last_of.clone_from(&last_of);
    }
    let took = clock_time(started.elapsed());
    if node.drain.as_ref().and_then(Drain::phase) == Some(DrainPhase::Empty) || args.force {
        let unserved = match last_of.is_empty() {
            true => String::new(),
            false => format!(", and no node serves {}", format_app_names(&last_of)),
        };
        let text = format!(
            "✓ {} is empty ({took}){unserved}. Undo with: {} node undrain {}",
            node.name,
            globals.invocation(),
            node.name
        );
        globals.output.emit_change(client.has_changed(), "Node", || json::node(&node), |_| text)?;
        return Ok(Exit::Done);
    }
    globals.output.json("Node", || json::node(&node))?;
    globals.output.eprint(&format!("✗ sessions on {} were force-closed at the deadline ({took})", node.name));
    Ok(Exit::Failed)
}

/// Warns, even with `--quiet`, about apps that only this node serves and that cannot be placed on another node.
pub(super) fn warn_if_last_node(globals: &GlobalArgs, node: &Node) {
    let Some(drain) = node.drain.as_ref().filter(|drain| !drain.last_of.is_empty()) else { return };
    let (name, apps, mark) =
        (&node.name, format_app_names(&drain.last_of), globals.output.stderr.yellow("!"));
    globals.output.eprint(&format!(
        "{mark} {name} is the last node that serves {apps}, and no other node is eligible: client requests will fail. \
         Cancel with: flotilla node undrain {name}"
    ));
}

/// Formats a list of apps as the first five names, followed by the number of remaining apps.
fn format_app_names(apps: &[String]) -> String {
    const LISTED_MAX: usize = 5;
    let listed: Vec<String> = apps.iter().take(LISTED_MAX).map(|app| format!("`{app}`")).collect();
    match apps.len().saturating_sub(LISTED_MAX) {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}

/// How watching the progress of a node drain ended.
pub(super) enum DrainOutcome {
    Finished(Box<Node>),
    /// The node was removed from the cluster while its drain was being watched. Holds the node's name.
    Removed(String),
    /// The user pressed Ctrl-C to stop watching the node drain, which continues in the cluster.
    Detached,
}

/// Watches a node drain until it finishes or fails, and prints one line for each phase and each reason for
/// waiting.
pub(super) async fn follow(
    client: &Client,
    globals: &GlobalArgs,
    mut node: Node,
) -> Result<DrainOutcome, Failure> {
    let deadline = Instant::now() + globals.rollout_timeout();
    let (mut last_line, mut waited) = (String::new(), String::new());
    loop {
        let Some(drain) = &node.drain else {
            let message = format!("the drain of {} was cancelled{waited}", node.name);
            return Err(Failure::new(Exit::Failed, message)
                .help("the node serves as before; `flotilla events` shows whether its deadline or a user ended the drain"));
        };
        if drain.over {
            globals.output.note(progress_line(&node.name, drain));
            return Ok(DrainOutcome::Finished(Box::new(node)));
        }
        if let Some(reason) = drain.waiting.first() {
            waited = format!(" while it waited: {reason}");
        }
        let current_line = progress_line(&node.name, drain);
        // Skip lines that differ only in their numbers; otherwise a countdown would print a line every second.
        if without_numbers(&current_line) != without_numbers(&last_line) {
            globals.output.note(&current_line);
            last_line = current_line;
        }
        if Instant::now() + POLL_INTERVAL > deadline {
            let message = format!("{} did not finish draining within --timeout", node.name);
            return Err(Failure::new(Exit::InProgress, message)
                .help("the drain continues; see `flotilla node list`, or end it with --force"));
        }
        // Both are cancel-safe.
        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => {
                globals.output.note(format!(
                    "detached; the drain continues. Cancel it with: flotilla node undrain {}",
                    node.name
                ));
                return Ok(DrainOutcome::Detached);
            }
        }
        // The drain continues even while no node is reachable, so ignore errors and poll again.
        match change_state::fetch_node(client, node.id).await {
            Ok(Some(latest)) => node = latest,
            Ok(None) => return Ok(DrainOutcome::Removed(node.name)),
            Err(_) => {}
        }
    }
}

fn progress_line(node: &str, drain: &Drain) -> String {
    let phase = drain.phase.replace(' ', "-");
    match drain.waiting.first() {
        Some(reason) if !drain.over => format!("node={node} phase={phase} waiting=\"{reason}\""),
        Some(_) | None => format!("node={node} phase={phase}"),
    }
}

/// Strips the numbers from a progress line of a node drain, so that successive lines that differ only in a countdown
/// compare equal.
fn without_numbers(line: &str) -> String {
    let digits = |c: char| c.is_ascii_digit();
    line.split(' ').map(|word| word.trim_matches('"').trim_matches(digits)).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_apps_are_listed_and_the_rest_are_counted() {
        let apps = |count| (1..=count).map(|number| format!("a{number}")).collect::<Vec<_>>();
        assert_eq!(format_app_names(&apps(2)), "`a1`, `a2`");
        assert_eq!(format_app_names(&apps(7)), "`a1`, `a2`, `a3`, `a4`, `a5` and 2 more");
    }

    #[test]
    fn a_line_changes_with_the_phase_and_the_reason_and_not_with_the_time() {
        let drain = |phase: &str, over, reason: &str| Drain {
            phase: phase.to_owned(),
            over,
            waiting: vec![reason.to_owned()],
            ..Drain::default()
        };
        let waiting = drain("lame duck", false, "a balancer still sends it sessions of `web`");
        assert_eq!(
            progress_line("n3", &waiting),
            "node=n3 phase=lame-duck waiting=\"a balancer still sends it sessions of `web`\""
        );
        let left = |seconds| {
            progress_line(
                "n3",
                &drain("draining", false, &format!("7 connections are left, which are cut in {seconds} s")),
            )
        };
        assert_eq!(
            left(9),
            "node=n3 phase=draining waiting=\"7 connections are left, which are cut in 9 s\""
        );
        assert_eq!(without_numbers(&left(10)), without_numbers(&left(8)));
        assert_ne!(without_numbers(&left(9)), without_numbers(&progress_line("n3", &waiting)));
        assert_eq!(progress_line("n3", &drain("empty", true, "")), "node=n3 phase=empty");
    }
}
