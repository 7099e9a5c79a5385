//! `flotilla target drain`, `undrain` and `weight`

use std::io::{self, BufRead as _, IsTerminal as _};

use flotilla_api::v1::{SetTargetRequest, app_changed::Outcome, set_target_request::Action};

use crate::{
    app::with_suggestion,
    args::GlobalArgs,
    client::fleet,
    exit::{Exit, Failure},
    humanize::printable,
    json,
};

/// Error code for "it is the last target of its pool".
const LAST_TARGET: &str = "E0312";

/// Take a target out of service on every node, for repairs for example
///
/// It gets no new requests and sessions; those that have begun may finish. This is no new version of the app, and holds
/// until `target undrain`, whatever is restarted or applied meanwhile.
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

/// Give a drained target its share of the traffic again
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target undrain web 10.0.0.11:3000")]
pub(crate) struct UndrainArgs {
    #[command(flatten)]
    which: TargetSelector,
}

/// Set how much traffic a target gets, whatever the spec says
///
/// The weight holds for later versions of the app, too, until it is taken back with `spec`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target weight web 10.0.0.11:3000 10      a tenth of the others, which have 100
  flotilla target weight web 10.0.0.11:3000 spec    as its spec says")]
pub(crate) struct WeightArgs {
    #[command(flatten)]
    which: TargetSelector,
    /// Weight relative to the other targets, 0 to 65535, or `spec`
    #[arg(value_name = "N|spec", value_parser = parse_weight)]
    weight: Weight,
    #[command(flatten)]
    even: ConfirmArgs,
}

#[derive(Clone, Debug, clap::Args)]
struct TargetSelector {
    /// Name of the app
    app: String,
    /// The target as `target list` shows it, or the address of one server behind its name
    #[arg(value_name = "ADDR")]
    target: String,
}

#[derive(Clone, Copy, Debug, clap::Args)]
struct ConfirmArgs {
    /// Do not ask, even if no other target of the pool is left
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
        (_, Err(_)) => Err("a number from 0 to 65535, or `spec`".to_owned()),
    }
}

pub(super) async fn drain(args: DrainArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let DrainArgs { which: TargetSelector { app, target }, even: confirmation } = args;
    let undo_hint = format!("back with: flotilla target undrain {app} {target}");
    let message = format!("gets nothing new from {app}; what has begun may finish. {undo_hint}");
    set(globals, SetTargetRequest { app, target, ..base_request(Action::Drain, confirmation.yes) }, &message)
        .await
}

pub(super) async fn undrain(args: UndrainArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let TargetSelector { app, target } = args.which;
    let message = format!("gets its share of {app} again; see: flotilla target list {app}");
    set(globals, SetTargetRequest { app, target, ..base_request(Action::Undrain, false) }, &message).await
}

pub(super) async fn weight(args: WeightArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let WeightArgs { which: TargetSelector { app, target }, weight, even: confirmation } = args;
    let (weight, message) = match weight {
        Weight::Number(weight) => (
            Some(weight.into()),
            format!("has weight {weight}; back with: flotilla target weight {app} {target} spec"),
        ),
        Weight::FromSpec => (None, format!("has the weight that the spec of {app} says")),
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
    let already = if changed.outcome() == Outcome::Unchanged { "(as before) " } else { "" };
    let text = format!("✓ {} {already}{message}", printable(&request.target));
    globals.output.emit("AppChanged", || json::changed(&changed), |_| text)?;
    Ok(Exit::Done)
}

/// Asks whether to go on although clients will get errors. Nobody to ask: that is the failure.
fn confirm(globals: &GlobalArgs, failure: Failure) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(failure);
    }
    globals.output.eprint(&format!("{}: clients will get errors.", failure.message));
    globals.output.eprint("Go on? [y/N]");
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
