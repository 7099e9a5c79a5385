//! `flotilla cluster finalize`: ends an upgrade.

use std::io::{self, IsTerminal as _};

use flotilla_api::v1::{FinalizeRequest, Format, upgrades_client::UpgradesClient};
use serde_json::{Value, json};

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
    migration,
};

/// End an upgrade, after which no node can return to the previous release
///
/// All nodes must run the new version. The first apply that changes something does the same.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster finalize")]
pub(crate) struct Args {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let before = migration::fetch_format(&client).await?;
    if before.downgrade_possible && !args.yes {
        confirm(globals, &before.previous_release)?;
    }
    let request = FinalizeRequest { request: Some(client.request_id()) };
    let call = async |channel| UpgradesClient::new(channel).finalize(request.clone()).await;
    let format = client.write(globals.request_timeout(), call).await?;
    let text = match client.has_changed() {
        true => format!("the upgrade is finalized: the cluster is at format level {}", format.level),
        false => format!("the cluster is already at format level {}; nothing changed", format.level),
    };
    globals.output.emit_change(
        client.has_changed(),
        "Format",
        || to_json(&format),
        |style| format!("{} {text}", style.green("✓")),
    )?;
    Ok(Exit::Done)
}

fn confirm(globals: &GlobalArgs, previous_release: &str) -> Result<(), Failure> {
    let loss = format!("afterwards, no node can return to {previous_release}");
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(format!("finalizing needs --yes when stdin is not a terminal: {loss}"))
            .help("flotilla cluster finalize --yes"));
    }
    match globals.output.confirm(&format!("This ends the upgrade: {loss}. Finalize it?"))? {
        true => Ok(()),
        false => Err(Failure::new(Exit::Failed, "nothing was changed")),
    }
}

pub(crate) fn to_json(format: &Format) -> Value {
    json!({
        "level": format.level,
        "previousRelease": format.previous_release,
        "downgradePossible": format.downgrade_possible,
        "outdatedNodes": format.outdated_nodes,
    })
}

/// Says whether the cluster can go back, and what ends that.
pub(crate) fn describe(format: &Format) -> String {
    let Format { level, previous_release, downgrade_possible, outdated_nodes } = format;
    let state = match (downgrade_possible, &outdated_nodes[..]) {
        (false, _) => "no longer possible".to_owned(),
        (true, []) => {
            "possible until the next apply that changes something, or `flotilla cluster finalize`".to_owned()
        }
        (true, nodes) => format!("possible; applies wait for the upgrade of {}", nodes.join(", ")),
    };
    format!("format level {level}: a downgrade to {previous_release} is {state}")
}
