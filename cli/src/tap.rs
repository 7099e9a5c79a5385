//! `flotilla tap`: streams the requests of an app live.

use flotilla_api::v1::WatchLogsRequest;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
    logs::{self, parse_status_range},
};

/// Show live requests and sessions of an app, on all nodes
///
/// The app does not need an access log. Output is limited by --max-rps, and the number of skipped records is reported.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla tap web
  flotilla tap web --status 5xx
  flotilla tap web --method POST --path /cart -o json | jq .duration_ms")]
pub(crate) struct Args {
    /// Name of the app
    app: String,
    /// Show only requests with this method
    #[arg(long, value_name = "METHOD")]
    method: Option<String>,
    /// Show only requests whose path starts with this prefix
    #[arg(long, value_name = "PATH")]
    path: Option<String>,
    /// Show only requests with this status, such as 404, 5xx or 400-499
    #[arg(long, value_name = "STATUS", value_parser = parse_status_range)]
    status: Option<(u32, u32)>,
    /// Show only requests and sessions on this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Maximum number of requests and sessions to show per second
    #[arg(long, value_name = "N", default_value = "100", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    max_rps: u32,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (status_min, status_max) = args.status.unwrap_or((0, 0));
    let request = WatchLogsRequest {
        app: args.app,
        node: args.node.unwrap_or_default(),
        since_ms: Some(0),
        follow: true,
        status_min,
        status_max,
        path: args.path.unwrap_or_default(),
        slow_ms: 0,
        method: args.method.unwrap_or_default().to_ascii_uppercase(),
        per_second_max: args.max_rps,
        without_events: true,
        after_us: 0,
    };
    logs::show(request, globals).await
}
