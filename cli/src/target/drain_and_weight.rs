//! `flotilla target drain`, `undrain` and `weight` change how much traffic a backend server gets, without a rollout.

use std::io::{self, BufRead as _, IsTerminal as _};

use flotilla_api::v1::{SetTargetRequest, app_changed::Outcome, set_target_request::Action};

use crate::{
    app::with_suggestion,
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::printable,
    json,
};

/// Error code for a change that would take the last target of a pool out of service.
const LAST_TARGET: &str = "E0312";

/// Take a target out of service on every node, for example for maintenance
///
/// The target receives no new requests or sessions; those in progress may finish. This does not create a new version of
/// the app. The drain lasts until `target undrain`, also across restarts and applies.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target drain web 10.0.0.11:3000
  flotilla target undrain web 10.0.0.11:3000")]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    which: TargetSelector,
    #[command(flatten)]
    even: ConfirmArgs,
}

/// Put a drained target back into service
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target undrain web 10.0.0.11:3000")]
pub(crate) struct UndrainArgs {
    #[command(flatten)]
    which: TargetSelector,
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
    let DrainArgs { which: TargetSelector { app, target }, even: confirmation } = args;
    let undo_hint = format!("Undo with: {} target undrain {app} {target}", globals.invocation());
    let message = format!("receives no new traffic from {app}; requests in progress may finish. {undo_hint}");
    set(globals, SetTargetRequest { app, target, ..base_request(Action::Drain, confirmation.yes) }, &message)
        .await
}

pub(super) async fn undrain(args: UndrainArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let TargetSelector { app, target } = args.which;
    let message = format!("receives traffic from {app} again; see: flotilla target list {app}");
    set(globals, SetTargetRequest { app, target, ..base_request(Action::Undrain, false) }, &message).await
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
    set(
        globals,
        SetTargetRequest { app, target, weight, ..base_request(Action::Weigh, confirmation.yes) },
        &message,
    )
    .await
}

fn base_request(action: Action, even_the_last: bool) -> SetTargetRequest {
    SetTargetRequest { action: action.into(), even_the_last, ..SetTargetRequest::default() }
}

async fn set(globals: &GlobalArgs, request: SetTargetRequest, message: &str) -> Result<Exit, Failure> {
    let client = globals.client();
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
    let changed = match result {
        Ok(changed) => changed,
        Err(failure) => return Err(with_suggestion(&client, &request.app, failure).await),
    };
    let already = if changed.outcome() == Outcome::Unchanged { "(unchanged) " } else { "" };
    let text = format!("✓ {} {already}{message}", printable(&request.target));
    globals.output.emit("AppChanged", || json::changed(&changed), |_| text)?;
    Ok(Exit::Done)
}

/// Prompts the user to confirm draining or reweighting an upstream target when that will cause errors for clients.
/// Returns `failure` as the error if stdin is not a terminal.
fn confirm(globals: &GlobalArgs, failure: Failure) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(failure);
    }
    globals.output.eprint(&format!("{}: clients will get errors.", failure.message));
    globals.output.eprint("Continue? [y/N]");
    let mut input = String::new();
    io::stdin().lock().read_line(&mut input)?;
    match input.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(Failure::new(Exit::Failed, "nothing was changed")),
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
