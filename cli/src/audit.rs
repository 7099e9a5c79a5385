//! `flotilla audit`: prints the audit log.

use flotilla_api::v1::{AuditEntry, WatchAuditRequest};
use jiff::tz::TimeZone;
use serde_json::{Value, json};
use tokio::time::{Duration, sleep};
use tonic::{Response, Status};

use crate::{
    client::cluster,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{local_time, rfc3339},
    json,
    output::{Format, json_line},
};

/// Delay before the CLI reopens an interrupted stream of audit log records.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Show the audit log: who changed what, from where, and with what result
///
/// A secured (mTLS) cluster keeps the last 10,000 changes that users requested. They are listed oldest first.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla audit
  flotilla audit -f -o json | jq 'select(.refusal != null)'")]
pub(crate) struct Args {
    /// Keep running and print new entries
    #[arg(short, long)]
    follow: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let mut request = WatchAuditRequest { after: 0, follow: args.follow };
    let mut client = globals.majority_client().await;
    if !args.follow {
        let reply = client.read(async |channel| {
            let mut stream = cluster(channel).watch_audit(request).await?.into_inner();
            let reply = stream.message().await?;
            reply.map(Response::new).ok_or_else(|| Status::unavailable("the stream ended without a response"))
        });
        let entries = reply.await?.entries;
        globals.output.emit(
            "AuditList",
            || json!({ "items": json::list(&entries, entry_json) }),
            |_| render(&entries),
        )?;
        return Ok(Exit::Done);
    }
    client.discover_nodes().await;
    loop {
        // A node without a leader gets no entries. The read reports any error.
        drop(client.find_leader().await);
        let mut stream = client.read(async |channel| cluster(channel).watch_audit(request).await).await?;
        // An interrupted stream is reopened after the last index received.
        while let Some(reply) = crate::exit::next_message(&mut stream).await? {
            match globals.output.format {
                Format::Json => {
                    for entry in &reply.entries {
                        globals.output.print(&json_line("Audit", entry_json(entry)))?;
                    }
                }
                Format::Table | Format::Wide if reply.entries.is_empty() => {}
                Format::Table | Format::Wide => globals.output.print(&render(&reply.entries))?,
            }
            request.after = reply.index;
        }
        sleep(RECONNECT_DELAY).await;
    }
}

fn entry_json(entry: &AuditEntry) -> Value {
    json!({
        "revision": entry.index,
        "time": rfc3339(entry.time_ms),
        "who": entry.who,
        "what": entry.what,
        "refusal": (!entry.refusal.is_empty()).then_some(&entry.refusal),
    })
}

fn render(entries: &[AuditEntry]) -> String {
    let zone = TimeZone::system();
    let line = |entry: &AuditEntry| {
        let outcome = if entry.refusal.is_empty() { "done" } else { &entry.refusal };
        format!(
            "{}  {}  {}: {}: {outcome}",
            local_time(entry.time_ms, &zone),
            entry.index,
            entry.who,
            entry.what
        )
    };
    entries.iter().map(|entry| crate::humanize::printable(&line(entry))).collect::<Vec<_>>().join("\n")
}
