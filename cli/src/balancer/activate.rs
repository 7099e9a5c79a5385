//! `flotilla balancer activate`: takes over a load balancer that was restored from another cluster's backup.

use flotilla_api::{state::BalancerState, v1::PutBalancerRequest};
use serde_json::json;

use super::list::fetch_balancer;
use crate::{
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Start managing a load balancer that was restored from the backup of another cluster
///
/// The balancer then sends its clients to the nodes of this cluster. Make sure that the other cluster is gone, or has
/// removed the balancer.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer activate edge")]
pub(crate) struct Args {
    /// Name of the balancer in the fleet
    name: String,
}

pub(crate) async fn run(Args { name }: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let status = fetch_balancer(&client, &name).await?;
    let changed = status.state() == BalancerState::Inactive;
    if changed {
        let request = PutBalancerRequest {
            request: Some(client.request_id()),
            balancer: status.balancer,
            replace: false,
        };
        let put = async |channel| fleet(channel).put_balancer(request.clone()).await;
        client.write(globals.request_timeout(), put).await?;
    }
    globals.output.emit(
        "BalancerActivated",
        || json!({ "name": name, "changed": changed }),
        |style| match changed {
            true => format!("{} balancer {name} is active and is kept in sync", style.green("✓")),
            false => format!("= balancer {name} is already active"),
        },
    )?;
    Ok(Exit::Done)
}
