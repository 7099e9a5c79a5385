//! `flotilla balancer remove`: removes an external load balancer from those that the fleet manages.

use flotilla_api::v1::RemoveBalancerRequest;
use serde_json::json;

use crate::{
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Stop syncing an external load balancer with the cluster
///
/// The balancer keeps its current servers. If it should stop sending traffic to the nodes, remove those servers first.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer remove edge")]
pub(crate) struct Args {
    /// Name of the balancer in the fleet
    name: String,
    /// Has no effect; accepted for consistency with the other `remove` commands, which ask for confirmation
    #[arg(short, long, hide = true)]
    yes: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let request = RemoveBalancerRequest { request: Some(client.request_id()), name: args.name.clone() };
    client
        .write(globals.request_timeout(), async |channel| {
            fleet(channel).remove_balancer(request.clone()).await
        })
        .await?;
    globals.output.emit_change(
        client.has_changed(),
        "BalancerRemoved",
        || json!({ "name": args.name }),
        |style| {
            format!(
                "{} balancer {} is no longer synced; it keeps its current servers",
                style.green("✓"),
                args.name
            )
        },
    )?;
    Ok(Exit::Done)
}
