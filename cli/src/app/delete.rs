//! `flotilla app delete`: deletes apps from the fleet.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _},
    time::Duration,
};

use flotilla_api::{
    state::{AppState, Desired, NodeState},
    v1::{App, AppChanged, DeleteAppRequest, ListAppsRequest, ListNodesRequest, Node, NodeGeneration},
};
use tokio::time::{Instant, sleep};

use super::{describe, with_suggestion};
use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{clock_time, plural},
    json,
};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Delete an app and free its ports
///
/// Returns once the app has no sessions left. Existing sessions may run until the app's drain deadline. Its ports stop
/// accepting connections one second after the drain starts, and are free for another app once the drain ends.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app delete web
  flotilla app delete web --yes                   without confirmation, for scripts
  flotilla app delete web --yes --wait=closed     wait until its ports are free for another app")]
pub(crate) struct Args {
    /// Name of the app
    app: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Fail unless the app is at this version
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// What to wait for: `drained`, no live node has sessions of the app; `closed`, its ports are also free;
    /// `committed`, the deletion is in the Raft log
    #[arg(long, value_enum, value_name = "UNTIL", require_equals = true, num_args = 0..=1,
          default_value = "drained", default_missing_value = "drained")]
    wait: Wait,
    /// Same as --wait=committed
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Wait {
    Drained,
    Closed,
    Committed,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    if !args.yes {
        confirm(&client, globals, &args.app).await?;
    }
    let request = DeleteAppRequest {
        request: Some(client.request_id()),
        app: args.app.clone(),
        if_version: args.if_version,
    };
    let result = client
        .write(globals.request_timeout(), async |channel| {
            fleet(channel)
                .delete_app(request.clone())
                .await
                .inspect(|response| super::apply::warn(globals, &response.get_ref().warnings))
        })
        .await;
    let changed = match result {
        Ok(changed) => changed,
        Err(failure) => return Err(with_suggestion(&client, &args.app, failure).await),
    };
    let text = if args.no_wait || args.wait == Wait::Committed {
        format!("✓ {} is being deleted; its sessions are draining", args.app)
    } else {
        let started = Instant::now();
        let remaining = tokio::select! {
            remaining = wait_for(args.wait, &client, globals, &changed) => remaining?,
            _ = tokio::signal::ctrl_c() => {
                globals.output.note("detached; the deletion continues. Check it with: flotilla app list");
                return Ok(Exit::Interrupted);
            }
        };
        remaining.summary(&args.app, &clock_time(started.elapsed()))
    };
    globals.output.emit_change(client.has_changed(), "AppChanged", || json::changed(&changed), |_| text)?;
    Ok(Exit::Done)
}

async fn confirm(client: &Client, globals: &GlobalArgs, app: &str) -> Result<(), Failure> {
    let description = describe(client, app).await?;
    let described = description.app.unwrap_or_default();
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(format!("deleting `{app}` needs --yes when stdin is not a terminal"))
            .help(format!("flotilla app delete {app} --yes")));
    }
    globals.output.eprint(&format!(
        "This deletes `{app}` (version {}, {}) from {} and discards its history.",
        described.version,
        described.listen.join(", "),
        plural(described.nodes_placed as usize, "node")
    ));
    match globals.output.confirm("Delete it?")? {
        true => Ok(()),
        false => Err(Failure::new(Exit::Failed, "nothing was deleted")),
    }
}

/// Waits until an app's deletion reaches the requested stage, and prints its progress. The deletion continues even
/// while no node responds, so failed polls are simply retried.
async fn wait_for(
    wait: Wait,
    client: &Client,
    globals: &GlobalArgs,
    deleted: &AppChanged,
) -> Result<RemainingNodes, Failure> {
    let app = &deleted.app;
    let deadline = Instant::now() + globals.rollout_timeout();
    let mut last_progress = String::new();
    loop {
        let remaining = poll_remaining_nodes(client, deleted).await;
        if let Some(remaining) = remaining {
            if remaining.satisfies(wait) {
                return Ok(remaining);
            }
            let progress = remaining.progress();
            if progress != last_progress {
                globals.output.note(format!("app={app} phase=deleting {progress}"));
                last_progress = progress;
            }
        }
        if Instant::now() + POLL_INTERVAL > deadline {
            let last_progress =
                if last_progress.is_empty() { String::new() } else { format!(": {last_progress}") };
            let failure = format!("`{app}` was not deleted within --timeout{last_progress}");
            return Err(Failure::new(Exit::InProgress, failure)
                .help("the deletion continues: see `flotilla app list`"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Fetches the nodes on which a deleted app still has open sessions or ports. Returns `None` if no node responds, or if
/// the responding node has not applied the deletion yet.
async fn poll_remaining_nodes(client: &Client, deleted: &AppChanged) -> Option<RemainingNodes> {
    let apps = client.read(async |channel| fleet(channel).list_apps(ListAppsRequest {}).await).await.ok()?;
    let listed = apps.apps.iter().find(|listed| listed.name == deleted.app);
    match listed.map(|listed| delete_state(listed, deleted)) {
        // A new app may have taken the name, which is free as soon as the deleted app is gone.
        None | Some(DeleteState::Recreated) => return Some(RemainingNodes::default()),
        Some(DeleteState::NotApplied) => return None,
        Some(DeleteState::Deleting) => {}
    }
    let nodes =
        client.read(async |channel| fleet(channel).list_nodes(ListNodesRequest {}).await).await.ok()?;
    let described = describe(client, &deleted.app).await.ok()?;
    Some(RemainingNodes::new(&described.nodes, &nodes.nodes))
}

/// Why an app is still listed after its deletion: it is being drained, it has been recreated, or the responding node
/// has not applied the deletion yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeleteState {
    /// The app was deleted, and nodes are still draining its sessions.
    Deleting,
    /// The app was deleted, and a new app with the same name has been created since.
    Recreated,
    /// The app is still listed because the responding node has not applied its deletion yet.
    NotApplied,
}

fn delete_state(listed: &App, deleted: &AppChanged) -> DeleteState {
    if listed.state() == AppState::Deleting {
        DeleteState::Deleting
    } else if listed.wanted > deleted.generation {
        DeleteState::Recreated
    } else {
        DeleteState::NotApplied
    }
}

/// The nodes that still hold sessions or ports of a deleted app.
#[derive(Debug, Default, PartialEq, Eq)]
struct RemainingNodes {
    /// The nodes that are still draining sessions of the deleted app.
    draining: BTreeSet<String>,
    /// The nodes on which the deleted app has no sessions left but still has open ports, which close automatically.
    closing: BTreeSet<String>,
    /// The unreachable nodes that still have the deleted app. They remove it when they are reachable again.
    down: BTreeSet<String>,
}

impl RemainingNodes {
    fn new(generations: &[NodeGeneration], nodes: &[Node]) -> Self {
        let gets_no_changes = |node: &Node| {
            matches!(node.state(), Some(NodeState::Unreachable | NodeState::DiskFails))
                || node.health.as_ref().is_some_and(|health| health.is_unreachable)
        };
        let is_down = |name: &str| nodes.iter().any(|node| node.name == name && gets_no_changes(node));
        let mut remaining = Self::default();
        for generation in generations {
            let node = generation.node.clone();
            match generation.desired() {
                _ if is_down(&node) => remaining.down.insert(node),
                Some(Desired::Remove) => remaining.closing.insert(node),
                Some(Desired::Prepare | Desired::Serve | Desired::Drain) | None => {
                    remaining.draining.insert(node)
                }
            };
        }
        remaining.closing.retain(|node| !remaining.draining.contains(node));
        remaining
    }

    fn satisfies(&self, wait: Wait) -> bool {
        self.draining.is_empty() && (self.closing.is_empty() || wait != Wait::Closed)
    }

    fn progress(&self) -> String {
        if self.draining.is_empty() {
            return "closing its ports".to_owned();
        }
        format!("draining on {}", join_names(&self.draining))
    }

    fn summary(&self, app: &str, elapsed: &str) -> String {
        let mut text = format!("✓ {app} is deleted ({elapsed})");
        if !self.closing.is_empty() {
            text += "; its ports are closing";
        }
        if !self.down.is_empty() {
            text +=
                &format!("\n! unreachable nodes will remove it when they return: {}", join_names(&self.down));
        }
        text
    }
}

fn join_names(nodes: &BTreeSet<String>) -> String {
    nodes.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_nodes_determine_which_wait_conditions_are_met() {
        // Each entry of `given`: node name, desired phase, and whether the node is down.
        let check = |given: &[(&str, &str, bool)], expected_met: &[Wait], progress: &str, summary: &str| {
            let generation = |(node, desired, _): &(&str, &str, bool)| NodeGeneration {
                node: (*node).to_owned(),
                desired: (*desired).to_owned(),
                ..NodeGeneration::default()
            };
            let node = |(name, _, is_down): &(&str, &str, bool)| Node {
                name: (*name).to_owned(),
                state: if *is_down { "unreachable" } else { "ready" }.to_owned(),
                ..Node::default()
            };
            let generations: Vec<_> = given.iter().map(generation).collect();
            let remaining = RemainingNodes::new(&generations, &given.iter().map(node).collect::<Vec<_>>());
            let met: Vec<_> =
                [Wait::Drained, Wait::Closed].into_iter().filter(|wait| remaining.satisfies(*wait)).collect();
            assert_eq!(
                (met.as_slice(), remaining.progress().as_str()),
                (expected_met, progress),
                "{given:?}"
            );
            assert_eq!(remaining.summary("web", "0:02"), summary, "{given:?}");
        };
        let closing = "closing its ports";
        let closes = "✓ web is deleted (0:02); its ports are closing";
        check(&[], &[Wait::Drained, Wait::Closed], closing, "✓ web is deleted (0:02)");
        check(
            &[("n1", "drain", false), ("n1", "remove", false), ("n2", "drain", false)],
            &[],
            "draining on n1, n2",
            "✓ web is deleted (0:02)",
        );
        check(&[("n1", "remove", false)], &[Wait::Drained], closing, closes);
        check(
            &[("n1", "remove", false), ("n2", "drain", true)],
            &[Wait::Drained],
            closing,
            &format!("{closes}\n! unreachable nodes will remove it when they return: n2"),
        );
        check(
            &[("n2", "drain", true)],
            &[Wait::Drained, Wait::Closed],
            closing,
            "✓ web is deleted (0:02)\n! unreachable nodes will remove it when they return: n2",
        );
    }

    #[test]
    fn a_deleting_app_is_distinguished_from_a_stale_response_and_from_a_recreated_app() {
        let deleted = AppChanged { generation: 7, ..AppChanged::default() };
        for (state, wanted, expected) in [
            ("deleting", 7, DeleteState::Deleting),
            ("serving", 7, DeleteState::NotApplied),
            ("rolling out", 9, DeleteState::Recreated),
        ] {
            let listed = App { state: state.to_owned(), wanted, ..App::default() };
            assert_eq!(delete_state(&listed, &deleted), expected, "{state} {wanted}");
        }
    }
}
