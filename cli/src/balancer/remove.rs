//! `flotilla balancer remove`

use flotilla_api::v1::RemoveBalancerRequest;
use serde_json::json;

use crate::{
    args::GlobalArgs,
    client::fleet,
    exit::{Exit, Failure},
};

/// Stop telling a load balancer where apps serve
///
/// The balancer keeps the servers that it has. Take them out of it first if it shall not send anything to the nodes.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer remove edge")]
pub(crate) struct Args {
    /// Name of the balancer in the fleet
    name: String,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let request = RemoveBalancerRequest { request: Some(client.request_id()), name: args.name.clone() };
    client
        .write(globals.request_timeout(), async |channel| {
            fleet(channel).remove_balancer(request.clone()).await
        })
        .await?;
    globals.output.emit(
        "BalancerRemoved",
        || json!({ "name": args.name }),
        |style| {
            format!(
                "{} balancer {} is told nothing any more; it keeps what it has",
                style.green("✓"),
                args.name
            )
        },
    )?;
    Ok(Exit::Done)
}
