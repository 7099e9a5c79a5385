//! `flotilla ban list`: lists the banned client addresses and networks.

use flotilla_api::v1::{Ban, ListBansRequest};
use serde_json::{Value, json};

use super::scope;
use crate::{
    client::restrictions,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{age, printable, rfc3339},
    json,
    table::{self, TableCell, or_dash, text},
};

/// List the bans, newest first
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla ban list
  flotilla ban list 192.0.2.7               show the bans that affect this address
  flotilla ban list --limit 0 -o json")]
pub(crate) struct Args {
    /// Show only the bans that overlap this address or network
    #[arg(value_name = "NETWORK")]
    network: Option<String>,
    /// Show only the bans that apply to this app, including bans that apply to all apps
    #[arg(long, value_name = "APP")]
    app: Option<String>,
    /// Show at most this many bans; 0 shows all
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    limit: u32,
}

pub(super) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let Args { network, app, limit } = args;
    let request =
        ListBansRequest { app: app.unwrap_or_default(), network: network.unwrap_or_default(), limit };
    let client = globals.current_client().await?;
    let reply = client.read(async |channel| restrictions(channel).list_bans(request.clone()).await).await?;
    let output = &globals.output;
    let columns = output.headers.then_some(&["NETWORK", "APP", "EXPIRES IN", "BY", "REASON"][..]);
    output.emit(
        "BanList",
        || json!({ "total": reply.total, "items": json::list(&reply.bans, to_json) }),
        |style| table::render(style, columns, reply.bans.iter().map(row).collect()),
    )?;
    if reply.total as usize > reply.bans.len() {
        output.note(format!("showing {} of {} bans; --limit 0 shows all", reply.bans.len(), reply.total));
    }
    Ok(Exit::Done)
}

fn row(ban: &Ban) -> Vec<TableCell> {
    let note = |note: &str| text(or_dash(&printable(note)));
    vec![
        text(&ban.network),
        text(scope(&ban.app)),
        text(age(ban.remaining_ms)),
        note(&ban.by),
        note(&ban.reason),
    ]
}

fn to_json(ban: &Ban) -> Value {
    json!({
        "network": ban.network,
        "app": Some(&ban.app).filter(|app| !app.is_empty()),
        "since": rfc3339(ban.since_ms),
        "remainingMs": ban.remaining_ms,
        "by": ban.by,
        "reason": ban.reason,
        "automatic": ban.automatic,
    })
}
