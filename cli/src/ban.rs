//! `flotilla ban …`: rejects client addresses on all nodes for a limited time.

use std::{path::PathBuf, time::Duration};

use clap::Subcommand;
use flotilla_api::v1::{AddBansRequest, BansChanged, RemoveBansRequest};
use serde_json::json;

use crate::{
    client::restrictions,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{duration, plural, printable},
    output::Output,
};

mod list;
mod networks;

#[derive(Debug, Subcommand)]
pub(crate) enum BanCommand {
    Add(AddArgs),
    List(list::Args),
    Remove(RemoveArgs),
}

/// Ban addresses or networks on all nodes, and close their open connections
///
/// A ban needs no rollout and no leader, and survives restarts. Banning a network again replaces its duration. Behind a
/// trusted proxy, the ban applies to the client address that the proxy reports.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla ban add 192.0.2.0/24 --for 1h
  flotilla ban add 2001:db8::/48 --for 7d --app web --reason scraper
  flotilla ban add -f blocklist.txt --for 1d")]
pub(crate) struct AddArgs {
    #[command(flatten)]
    selection: Selection,
    /// How long the ban lasts, up to 365d
    #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Reason for the ban, shown by `ban list`
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Ban a network even if it contains a node, a load balancer or a trusted proxy; the latter two stay exempt
    #[arg(long)]
    force: bool,
}

/// Remove bans before they expire
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla ban remove 192.0.2.0/24
  flotilla ban remove --all --app web")]
pub(crate) struct RemoveArgs {
    #[command(flatten)]
    selection: Selection,
    /// Remove all bans of the app given with --app; without --app, every ban in the fleet
    #[arg(long, conflicts_with_all = ["networks", "file"])]
    all: bool,
}

#[derive(Debug, clap::Args)]
struct Selection {
    /// IP addresses, or networks such as 192.0.2.0/24
    #[arg(value_name = "NETWORK")]
    networks: Vec<String>,
    /// A file with one address or network per line, and comments after `#` or `;`; `-` reads stdin
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// The app that the ban applies to [default: all apps]
    #[arg(long, value_name = "APP", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    app: Option<String>,
}

pub(crate) async fn run(command: BanCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        BanCommand::Add(args) => add(args, globals).await,
        BanCommand::List(args) => list::run(args, globals).await,
        BanCommand::Remove(args) => remove(args, globals).await,
    }
}

async fn add(args: AddArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let Selection { networks, file, app } = args.selection;
    let request = AddBansRequest {
        networks: networks::collect(networks, file.as_deref())?,
        app: app.unwrap_or_default(),
        duration_ms: u64::try_from(args.duration.as_millis()).unwrap_or(u64::MAX),
        reason: args.reason.unwrap_or_default(),
        force: args.force,
    };
    if request.networks.is_empty() {
        return report_empty_file(&globals.output);
    }
    let call = async |channel| restrictions(channel).add_bans(request.clone()).await;
    let changed = globals.majority_client().await.write(globals.request_timeout(), call).await?;
    changed.warnings.iter().for_each(|warning| globals.output.eprint(&format!("warning: {warning}")));
    let banned = match &request.networks[..] {
        [network] => network
            .parse::<ipnet::IpNet>()
            .map_or_else(|_| network.clone(), |network| network.trunc().to_string()),
        _ => plural(changed.count as usize, "network"),
    };
    let text = format!("✓ banned {banned} from {} for {}", scope(&request.app), duration(args.duration));
    print_change(&globals.output, &changed, text)
}

async fn remove(args: RemoveArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let Selection { networks, file, app } = args.selection;
    let networks = if args.all { Vec::new() } else { networks::collect(networks, file.as_deref())? };
    let request = RemoveBansRequest { networks, app: app.unwrap_or_default(), all: args.all };
    if request.networks.is_empty() && !request.all {
        return report_empty_file(&globals.output);
    }
    let call = async |channel| restrictions(channel).remove_bans(request.clone()).await;
    let changed = globals.majority_client().await.write(globals.request_timeout(), call).await?;
    print_change(&globals.output, &changed, format!("✓ removed {}", plural(changed.count as usize, "ban")))
}

/// The download of a blocklist may have failed.
fn report_empty_file(output: &Output) -> Result<Exit, Failure> {
    output.eprint("warning: the file lists no address or network");
    print_change(output, &BansChanged::default(), "no ban was changed".to_owned())
}

fn print_change(output: &Output, changed: &BansChanged, text: String) -> Result<Exit, Failure> {
    output.emit_change(
        changed.count > 0,
        "BansChanged",
        || json!({ "count": changed.count, "unconfirmed": changed.unconfirmed }),
        |_| text,
    )?;
    warn_of_unconfirmed(output, &changed.unconfirmed);
    Ok(Exit::Done)
}

/// Warns the CLI user that some nodes have not confirmed a change to a client ban, an app pause or an app's maintenance
/// mode.
pub(crate) fn warn_of_unconfirmed(output: &Output, nodes: &[String]) {
    if !nodes.is_empty() {
        let nodes = printable(&nodes.join(", "));
        output.eprint(&format!(
            "warning: not confirmed by {nodes}; a node applies the change when it is reachable again"
        ));
    }
}

fn scope(app: &str) -> &str {
    if app.is_empty() { "all apps" } else { app }
}
