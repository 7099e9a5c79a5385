//! `flotilla cluster rebalance`: moves apps until the load of the nodes is even.

use std::time::Duration;

use flotilla_api::v1::{AppMove, RebalanceReply, RebalanceRequest};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    json,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Move apps that have a number of replicas, until the load of the nodes is even
///
/// Run it after you have added a node to your load balancers. Each app stays on its old node until the new one has been
/// ready for `balancer_delay`. Behind a managed load balancer, the fleet rebalances by itself.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster rebalance")]
pub(crate) struct Args {}

pub(crate) async fn run(Args {}: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (client, deadline) = (globals.client(), Instant::now() + globals.rollout_timeout());
    let mut done = Vec::<AppMove>::new();
    loop {
        let call = async |channel| fleet(channel).rebalance(RebalanceRequest {}).await;
        let RebalanceReply { moves, moving } = client.write(globals.request_timeout(), call).await?;
        if moves.is_empty() && moving.is_empty() {
            break;
        }
        for one in moves {
            let AppMove { app, node } = &one;
            if done.contains(&one) {
                return Err(Failure::new(
                    Exit::Failed,
                    format!("failed to move {app}: node {node} cannot answer for it"),
                )
                .help(format!(
                    "make its targets reachable from there, or run: flotilla node cordon {node}"
                )));
            }
            globals.output.note(format!("moving {app} to {node}"));
            done.push(one);
        }
        if !moving.is_empty() && Instant::now() >= deadline {
            return Err(Failure::new(
                Exit::InProgress,
                format!("{moving} did not finish moving within --timeout"),
            )
            .help(format!("flotilla rollout status {moving}")));
        }
        sleep(POLL_INTERVAL).await;
    }
    globals.output.emit_change(
        !done.is_empty(),
        "Rebalanced",
        || json!({ "moves": json::list(&done, |one| json!({ "app": one.app, "node": one.node })) }),
        |style| format!("{} the load is even", style.green("✓")),
    )?;
    Ok(Exit::Done)
}
