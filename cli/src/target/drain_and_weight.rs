//! `flotilla target drain`, `undrain` and `weight` change how much traffic a backend server gets, without a rollout.

use std::io::{self, IsTerminal as _};

use flotilla_api::v1::{AppChanged, SetTargetRequest, app_changed::Outcome, set_target_request::Action};

use super::wait::{Goal, Wait};
use crate::{
    app::with_suggestion,
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::printable,
    json,
    output::with_changed,
};

/// Error code for a change that would take the last target of a pool out of service.
const LAST_TARGET: &str = "E0312";

/// Take a target out of service on every node, for example for maintenance
///
/// The target receives no new requests or sessions, also from clients with its sticky cookie; those in progress may
/// finish. This does not create a new version of the app. The drain lasts until `target undrain`, also across restarts and applies.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target drain web 10.0.0.11:3000 --wait
  flotilla target undrain web 10.0.0.11:3000 --wait")]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    which: TargetSelector,
    #[command(flatten)]
    even: ConfirmArgs,
    /// Return only when no node sends to it any more, and its last request and session have ended
    #[arg(long)]
    wait: bool,
}

/// Put a drained target back into service
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target undrain web 10.0.0.11:3000")]
pub(crate) struct UndrainArgs {
    #[command(flatten)]
    which: TargetSelector,
    /// First wait until it passes a new health check on every node, and return only when it is in use
    #[arg(long)]
    wait: bool,
    /// Wait for the health check of this pool instead of any; the app's own targets are `default`
    #[arg(long, value_name = "POOL", requires = "wait")]
    check_pool: Option<String>,
}

/// Override the load balancing weight of a target
///
/// The override also applies to later versions of the app, until it is reset with the value `spec`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target weight web 10.0.0.11:3000 10      a tenth of the default weight of 100
  flotilla target weight web 10.0.0.11:3000 spec    reset to the weight in the spec")]
pub(crate) struct WeightArgs {
    #[command(flatten)]
    which: TargetSelector,
    /// Weight relative to the other targets, 0 to 65535, or `spec` to use the weight in the app's spec
    #[arg(value_name = "N|spec", value_parser = parse_weight)]
    weight: Weight,
    #[command(flatten)]
    even: ConfirmArgs,
}

#[derive(Clone, Debug, clap::Args)]
struct TargetSelector {
    /// Name of the app
    app: String,
    /// The target as `target list` shows it, one of the addresses that its name resolves to, or HOST:* as in the spec
    #[arg(value_name = "ADDR")]
    target: String,
}

#[derive(Clone, Copy, Debug, clap::Args)]
struct ConfirmArgs {
    /// Do not ask for confirmation, even if this is the last target of its pool
    #[arg(short, long)]
    yes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Weight {
    Number(u16),
    FromSpec,
}

fn parse_weight(input: &str) -> Result<Weight, String> {
    match (input, input.parse()) {
        ("spec", _) => Ok(Weight::FromSpec),
        (_, Ok(number)) => Ok(Weight::Number(number)),
        (_, Err(_)) => Err("expected a number from 0 to 65535, or `spec`".to_owned()),
    }
}

pub(super) async fn drain(args: DrainArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (client, TargetSelector { app, target }) = (globals.client(), args.which);
    let undo_hint = format!("Undo with: {} target undrain {app} {target}", globals.invocation());
    let wait = if args.wait {
        Some(Wait::prepare(&client, globals, &app, &target).await?.require_known()?)
    } else {
        None
    };
    let mut request = SetTargetRequest { app, target, ..base_request(Action::Drain, args.even.yes) };
    if let Some(wait) = &wait
        && !args.even.yes
        && wait.is_last_alive(&client).await?
    {
        let message = format!("{} is the last target of its pool that passes a health check", request.target);
        let help =
            "start or undrain another target first, or pass --yes to accept that clients will get errors";
        confirm(globals, Failure::new(Exit::Failed, message).code(LAST_TARGET).help(help))?;
        request.even_the_last = true;
    }
    let changed = set(&client, globals, &request).await?;
    let mut open = "requests in progress may finish";
    if let Some(wait) = wait {
        wait.until(&client, Goal::Idle, "it stays drained").await?;
        open = "all its requests have ended";
    }
    report(
        globals,
        &request,
        &changed,
        &format!("receives no new traffic from {}; {open}. {undo_hint}", request.app),
    )
}

pub(super) async fn undrain(args: UndrainArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (client, TargetSelector { app, target }) = (globals.client(), args.which);
    let wait = if args.wait { Some(Wait::prepare(&client, globals, &app, &target).await?) } else { None };
    let wait = wait.map(|wait| wait.in_pool(args.check_pool.as_deref()));
    if let Some(wait) = &wait {
        wait.until(&client, Goal::Healthy, "nothing was changed").await?;
    }
    let request = SetTargetRequest { app, target, ..base_request(Action::Undrain, false) };
    let changed = set(&client, globals, &request).await?;
    if let Some(wait) = wait {
        wait.until(&client, Goal::InUse, "it is no longer drained").await?;
    }
    let app = &request.app;
    let state = match changed.outcome() == Outcome::Unchanged {
        true => "was not drained under this name".to_owned(),
        false => format!("receives traffic from {app} again"),
    };
    report(globals, &request, &changed, &format!("{state}; see: flotilla target list {app}"))
}

pub(super) async fn weight(args: WeightArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let WeightArgs { which: TargetSelector { app, target }, weight, even: confirmation } = args;
    let (weight, message) = match weight {
        Weight::Number(weight) => (
            Some(weight.into()),
            format!(
                "has weight {weight}. Undo with: {} target weight {app} {target} spec",
                globals.invocation()
            ),
        ),
        Weight::FromSpec => (None, format!("has the weight from the spec of {app}")),
    };
    let request = SetTargetRequest { app, target, weight, ..base_request(Action::Weigh, confirmation.yes) };
    report(globals, &request, &set(&globals.client(), globals, &request).await?, &message)
}

fn base_request(action: Action, even_the_last: bool) -> SetTargetRequest {
    SetTargetRequest { action: action.into(), even_the_last, ..SetTargetRequest::default() }
}

async fn set(
    client: &Client,
    globals: &GlobalArgs,
    request: &SetTargetRequest,
) -> Result<AppChanged, Failure> {
    let send = async |request: SetTargetRequest| {
        let request = SetTargetRequest { request: Some(client.request_id()), ..request };
        let call = async |channel| fleet(channel).set_target(request.clone()).await;
        client.write(globals.request_timeout(), call).await
    };
    let result = match send(request.clone()).await {
        Err(failure) if failure.code.as_deref() == Some(LAST_TARGET) => {
            confirm(globals, failure)?;
            send(SetTargetRequest { even_the_last: true, ..request.clone() }).await
        }
        result => result,
    };
    match result {
        Ok(changed) => Ok(changed),
        Err(failure) => Err(with_suggestion(client, &request.app, failure).await),
    }
}

fn report(
    globals: &GlobalArgs,
    request: &SetTargetRequest,
    changed: &AppChanged,
    message: &str,
) -> Result<Exit, Failure> {
    let is_changed = changed.outcome() != Outcome::Unchanged;
    let text =
        format!("✓ {} {}{message}", printable(&request.target), if is_changed { "" } else { "(unchanged) " });
    globals.output.emit("AppChanged", || with_changed(json::changed(changed), is_changed), |_| text)?;
    Ok(Exit::Done)
}

/// Prompts the user to confirm draining or reweighting an upstream target when that will cause errors for clients.
/// Returns `failure` as the error if stdin is not a terminal.
fn confirm(globals: &GlobalArgs, failure: Failure) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(failure);
    }
    globals.output.eprint(&format!("{}: clients will get errors.", failure.message));
    match globals.output.confirm("Continue?")? {
        true => Ok(()),
        false => Err(Failure::new(Exit::Failed, "nothing was changed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_weight_is_a_number_or_the_keyword_spec() {
        assert_eq!(parse_weight("0"), Ok(Weight::Number(0)));
        assert_eq!(parse_weight("spec"), Ok(Weight::FromSpec));
        assert!(
            parse_weight("65536").is_err() && parse_weight("-1").is_err() && parse_weight("half").is_err()
        );
    }
}
