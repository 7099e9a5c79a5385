//! `flotilla events`: prints the fleet's event log.

use std::time::Duration;

use flotilla_api::v1::{Event, EventsReply, WatchEventsRequest};
use jiff::tz::TimeZone;
use serde_json::json;
use tokio::time::sleep;
use tonic::{Response, Status};

use crate::{
    app::with_suggestion,
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::local_time,
    json,
    output::{Format, Output, json_line},
    table::{self, number, or_dash, text},
};

/// Delay before a broken event stream is reopened.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Show fleet events: elections, placements, rollouts, drains, scaling and repairs
///
/// Events are listed oldest first. The fleet keeps the last 1,000 events, also across leader changes.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla events --since 1h
  flotilla events -f                    stored events, then new ones
  flotilla events web -f --since 10m
  flotilla events -f -o json | jq 'select(.app == \"web\")'
  flotilla events web                   events of one app")]
pub(crate) struct Args {
    /// Show only the events of this app
    app: Option<String>,
    /// Keep running and show new events as they happen
    #[arg(short, long)]
    follow: bool,
    /// Show only events newer than this, such as 1h
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    since: Option<Duration>,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let since_ms = args.since.map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
    let request =
        WatchEventsRequest { app: args.app.unwrap_or_default(), after: 0, since_ms, follow: args.follow };
    if args.follow {
        return follow(request, globals).await;
    }
    let client = globals.client();
    let response = client.read(async |channel| {
        let mut stream = fleet(channel).watch_events(request.clone()).await?.into_inner();
        let reply = stream.message().await?;
        reply.map(Response::new).ok_or_else(|| Status::unavailable("the event stream ended unexpectedly"))
    });
    let reply = match response.await {
        Ok(reply) => reply,
        Err(failure) => return Err(with_suggestion(&client, &request.app, failure).await),
    };
    let EventsReply { events, forgotten, .. } = &reply;
    if *forgotten {
        globals.output.note("older events were discarded: the fleet keeps the last 1,000");
    }
    globals.output.emit(
        "EventList",
        || json!({ "items": json::list(events, json::event), "forgotten": forgotten }),
        |_| EventTable::new(globals.output).render(events, &TimeZone::system()),
    )?;
    Ok(Exit::Done)
}

/// Prints events as they happen, until the command is interrupted. If the node that streams them fails, continues with
/// another node.
async fn follow(mut request: WatchEventsRequest, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let mut client = globals.client();
    client.discover_nodes().await;
    let mut event_table = EventTable::new(globals.output);
    let mut has_received = false;
    loop {
        // A node without a leader gets no events. The read reports any error.
        drop(client.find_leader().await);
        let opened = client.read(async |channel| fleet(channel).watch_events(request.clone()).await).await;
        match opened {
            Ok(mut stream) => {
                // A broken stream is reopened, and resumes after the last event that was printed.
                while let Some(reply) = crate::exit::next_message(&mut stream).await? {
                    if reply.forgotten {
                        globals.output.note(if has_received {
                            "some events were discarded before they could be shown"
                        } else {
                            "older events were discarded: the fleet keeps the last 1,000"
                        });
                    }
                    let rendered = match globals.output.format {
                        Format::Json => reply
                            .events
                            .iter()
                            .map(|event| json_line("Event", json::event(event)) + "\n")
                            .collect::<String>(),
                        Format::Table | Format::Wide => {
                            event_table.render(&reply.events, &TimeZone::system())
                        }
                    };
                    globals.output.print(&rendered)?;
                    (request.after, request.since_ms) = (reply.index.max(request.after), None);
                    has_received = true;
                }
            }
            Err(failure) if has_received && matches!(failure.exit, Exit::Unreachable | Exit::NoLeader) => {}
            Err(failure) => return Err(with_suggestion(&client, &request.app, failure).await),
        }
        sleep(RECONNECT_DELAY).await;
    }
}

/// Renders batches of events as one continuous table.
struct EventTable {
    output: Output,
    /// Whether the table's header row has yet to be printed, which happens with the first batch of events.
    needs_headers: bool,
    /// Lengths of the longest app name and the longest node name printed so far, in bytes, used as column widths of the
    /// event table.
    widths: (usize, usize),
}

impl EventTable {
    fn new(output: Output) -> Self {
        Self { output, needs_headers: output.headers, widths: (0, 0) }
    }

    fn render(&mut self, events: &[Event], zone: &TimeZone) -> String {
        const COLUMNS: [&str; 3] = ["TIME", "APP", "EVENT"];
        const WIDE: [&str; 5] = ["INDEX", "TIME", "APP", "NODE", "EVENT"];
        let headers = std::mem::take(&mut self.needs_headers);
        if events.is_empty() && !headers {
            return String::new();
        }
        for event in events {
            let (app, node) = &mut self.widths;
            (*app, *node) = ((*app).max(event.app.len()), (*node).max(event.node.len()));
        }
        let is_wide = self.output.format == Format::Wide;
        let (app, node) = self.widths;
        let row = |event: &Event| {
            let time = text(local_time(event.time_ms, zone));
            let app = text(format!("{:app$}", or_dash(&event.app)));
            let message = text(&event.message);
            if !is_wide {
                return vec![time, app, message];
            }
            let node = text(format!("{:node$}", or_dash(&event.node)));
            vec![number(event.index.to_string()), time, app, node, message]
        };
        let columns = if is_wide { &WIDE[..] } else { &COLUMNS[..] };
        table::render(self.output.stdout, headers.then_some(columns), events.iter().map(row).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::ColorChoice;

    fn event(index: u64, app: &str, node: &str, message: &str) -> Event {
        let (app, node, message) = (app.to_owned(), node.to_owned(), message.to_owned());
        Event { index, time_ms: index * 1000, app, node, message, ..Event::default() }
    }

    #[test]
    fn batches_of_a_followed_table_have_the_same_columns() {
        let first = [
            event(1, "", "n1", "node n1 became the leader (term 1)"),
            event(2, "mail-relay", "", "version 1 accepted"),
        ];
        let second = [event(3, "web", "n2", "node n2 is releasing version 7")];
        let mut event_table = EventTable::new(Output::new(Format::Table, false, true, ColorChoice::Never));
        assert_eq!(
            event_table.render(&first, &TimeZone::UTC),
            "TIME                 APP         EVENT\n\
             1970-01-01 00:00:01  -           node n1 became the leader (term 1)\n\
             1970-01-01 00:00:02  mail-relay  version 1 accepted\n"
        );
        assert_eq!(event_table.render(&[], &TimeZone::UTC), "");
        assert_eq!(
            event_table.render(&second, &TimeZone::UTC),
            "1970-01-01 00:00:03  web         node n2 is releasing version 7\n"
        );
        let mut wide = EventTable::new(Output::new(Format::Wide, false, false, ColorChoice::Never));
        assert_eq!(
            wide.render(&second, &TimeZone::UTC),
            "3  1970-01-01 00:00:03  web  n2  node n2 is releasing version 7\n"
        );
    }
}
