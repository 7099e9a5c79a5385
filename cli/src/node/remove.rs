//! `flotilla node remove` removes a node from the cluster.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use flotilla_api::v1::{SetNodeRequest, set_node_request::Action};
use tokio::time::{Instant, sleep};

use super::{
    change_state,
    drain::{DrainOptions, DrainOutcome, follow, warn_if_last_node},
};
use crate::{
    client::Client,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::clock_time,
    json,
};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Permanently remove a node from the cluster
///
/// The node is drained, stops being a voter and leaves the cluster; then its process exits. Its id is never reused, so
/// it needs an empty data directory to join again. A dead node can only be removed with --force.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla node remove n3
  flotilla node remove n3 --force --yes     remove a node that is permanently down")]
pub(crate) struct Args {
    /// Name or id of the node; a prefix is enough if it matches no other node, current or removed, and does
    /// not end in a digit
    node: String,
    #[command(flatten)]
    terms: DrainOptions,
    /// Remove the node without draining it; its open sessions are force-closed
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Return as soon as the removal has started
    #[arg(long)]
    no_wait: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    if !args.yes {
        confirm(globals, &args.node, args.force)?;
    }
    let started = Instant::now();
    let request = args.terms.request(args.node, Action::Remove);
    let node = change_state::send(&client, globals, SetNodeRequest { force: args.force, ..request }).await?;
    let (id, name) = (node.id, node.name.clone());
    warn_if_last_node(globals, &node);
    if args.no_wait {
        let text = format!("✓ {name} is being removed; check progress with: flotilla node list");
        globals.output.emit_change(client.has_changed(), "Node", || json::node(&node), |_| text)?;
        return Ok(Exit::Done);
    }
    match follow(&client, globals, node.clone()).await? {
        DrainOutcome::Finished(_) => wait_until_removed(&client, globals, id, &name).await?,
        DrainOutcome::Removed(_) => {}
        DrainOutcome::Detached => return Ok(Exit::Interrupted),
    }
    let text = format!("✓ {name} has left the cluster ({})", clock_time(started.elapsed()));
    globals.output.emit_change(client.has_changed(), "Node", || json::node(&node), |_| text)?;
    Ok(Exit::Done)
}

fn confirm(globals: &GlobalArgs, node: &str, force: bool) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(format!("removing `{node}` needs --yes when stdin is not a terminal"))
            .help(format!("flotilla node remove {node} --yes")));
    }
    let force_note = if force { " immediately, and force-closes its sessions" } else { "" };
    globals.output.eprint(&format!("This permanently removes `{node}` from the cluster{force_note}."));
    match globals.output.confirm("Remove it?")? {
        true => Ok(()),
        false => Err(Failure::new(Exit::Failed, "nothing was removed")),
    }
}

/// Waits until the node is no longer a cluster member. Errors are ignored: when the leader is removed, requests fail
/// until a new one is elected.
async fn wait_until_removed(
    client: &Client,
    globals: &GlobalArgs,
    id: u64,
    name: &str,
) -> Result<(), Failure> {
    let deadline = Instant::now() + globals.rollout_timeout();
    while !matches!(change_state::fetch_node(client, id).await, Ok(None)) {
        if Instant::now() + POLL_INTERVAL > deadline {
            return Err(Failure::new(Exit::InProgress, format!("{name} has not left within --timeout"))
                .help(
                    "removal needs a live majority among the remaining voters; see `flotilla cluster status`",
                ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
