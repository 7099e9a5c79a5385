//! `flotilla app maintenance`: turns an app's maintenance mode on or off.

use std::time::Duration;

use flotilla_api::v1::SetMaintenanceRequest;

use super::{suspension, with_suggestion};
use crate::{
    client::restrictions,
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

const RETRY_AFTER_DEFAULT: Duration = Duration::from_secs(60);

/// Make an app respond with 503 on all nodes, except to allowed addresses
///
/// The response is the app's `error_page` for 503, if it has one. New TCP and UDP sessions are rejected, and open ones
/// continue. Maintenance lasts until it is turned off, also across restarts and applies. Turning it on again replaces
/// its settings.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app maintenance web on --allow 203.0.113.0/24 --message 'Back at 14:00 UTC'
  flotilla app maintenance web off")]
pub(crate) struct Args {
    /// Name of the app
    app: String,
    /// Whether to turn maintenance on or off
    #[arg(value_enum)]
    state: State,
    /// A client address or network that is exempt from maintenance and served as usual; repeatable
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    allow: Vec<String>,
    /// The text of the response, unless the app has an error page for 503
    #[arg(long, value_name = "TEXT")]
    message: Option<String>,
    /// The value of the Retry-After header; 0s omits it [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    retry_after: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum State {
    On,
    Off,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let Args { app, state, allow, message, retry_after } = args;
    if state == State::Off && (!allow.is_empty() || message.is_some() || retry_after.is_some()) {
        return Err(Failure::usage("--allow, --message and --retry-after apply only to `on`"));
    }
    let request = SetMaintenanceRequest {
        app: app.clone(),
        enabled: state == State::On,
        allow,
        message: message.unwrap_or_default(),
        retry_after_seconds: u32::try_from(retry_after.unwrap_or(RETRY_AFTER_DEFAULT).as_secs())
            .unwrap_or(u32::MAX),
    };
    let client = globals.majority_client().await;
    let call = async |channel| restrictions(channel).set_maintenance(request.clone()).await;
    let changed = match client.write(globals.request_timeout(), call).await {
        Ok(changed) => changed,
        Err(failure) => return Err(with_suggestion(&client, &app, failure).await),
    };
    let text = match (state, changed.was_active) {
        (State::On, true) if !client.has_changed() => format!("✓ {app} is in maintenance"),
        (State::On, true) => {
            let allowed = suspension::allowed_clients(&request.allow);
            format!("✓ replaced the maintenance settings of {app}, which now serves {allowed}")
        }
        (State::On, false) => {
            format!(
                "✓ {app} is in maintenance. Undo with: {} app maintenance {app} off",
                globals.invocation()
            )
        }
        (State::Off, true) => format!("✓ {app} is no longer in maintenance"),
        (State::Off, false) => format!("✓ {app} was not in maintenance"),
    };
    suspension::print_change(&globals.output, &client, &changed, text)
}
