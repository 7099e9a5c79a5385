//! `flotilla logs`: shows the requests and sessions of all nodes in chronological order, together with the events of
//! their apps.

use std::time::Duration;

use flotilla_api::v1::{LogRecord, LogsReply, WatchLogsRequest, log_record::Kind};
use jiff::tz::TimeZone;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    app::with_suggestion,
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{local_time, plural, rfc3339},
    output::{Format, Output, json_line},
    table::{self, number, or_dash, text},
};

/// Delay before a broken log stream is reopened.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Show requests and sessions from all nodes, together with the events of their apps
///
/// Every node keeps recent records for apps that have an access log, even with `output = "none"`. Other apps are
/// recorded only while -f is running.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla logs web -f                        new requests and rollout steps
  flotilla logs web --since 10m --status 5xx
  flotilla logs web -f --path /cart --slow 500ms
  flotilla logs -f --node n2 -o json | jq .request_id")]
pub(crate) struct Args {
    /// Name of the app [default: all apps]
    app: Option<String>,
    /// Keep running and show new records as they arrive
    #[arg(short, long)]
    follow: bool,
    /// Show only records newer than this, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    since: Option<Duration>,
    /// Show only records of this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Show only requests with this status, such as 404, 5xx or 400-499
    #[arg(long, value_name = "STATUS", value_parser = parse_status_range)]
    status: Option<(u32, u32)>,
    /// Show only requests whose path starts with this prefix
    #[arg(long, value_name = "PATH")]
    path: Option<String>,
    /// Show only requests and sessions that took at least this long, such as 500ms
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    slow: Option<Duration>,
}

pub(crate) fn parse_status_range(input: &str) -> Result<(u32, u32), String> {
    let status = |text: &str| text.parse().ok().filter(|status| (100..=599).contains(status));
    let class = input.strip_suffix("xx").and_then(|class| class.parse::<u32>().ok());
    let range = match (class, input.split_once('-')) {
        (Some(class @ 1..=5), _) => Some((class * 100, class * 100 + 99)),
        (_, Some((min, max))) => status(min).zip(status(max)),
        (_, None) => status(input).map(|status| (status, status)),
    };
    range.ok_or_else(|| "expected a status such as 404, 5xx or 400-499".to_owned())
}

impl Args {
    fn request(&self) -> WatchLogsRequest {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let (status_min, status_max) = self.status.unwrap_or((0, 0));
        WatchLogsRequest {
            after_us: 0,
            app: self.app.clone().unwrap_or_default(),
            node: self.node.clone().unwrap_or_default(),
            since_ms: self.since.map(millis),
            follow: self.follow,
            status_min,
            status_max,
            path: self.path.clone().unwrap_or_default(),
            slow_ms: self.slow.map_or(0, millis),
            ..WatchLogsRequest::default()
        }
    }
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    show(args.request(), globals).await
}

/// Prints the log records that match a `flotilla logs` query. In follow mode, reconnects if the log stream breaks.
pub(crate) async fn show(mut request: WatchLogsRequest, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let mut client = globals.client();
    if request.follow {
        client.discover_nodes().await;
    }
    let (mut log_table, mut has_received, mut has_requests) = (LogTable::new(globals.output), false, false);
    let (mut last_us, mut has_gap) = (0, false);
    loop {
        match client.read(async |channel| fleet(channel).watch_logs(request.clone()).await).await {
            Ok(mut stream) => {
                let end = loop {
                    let reply = match stream.message().await {
                        Ok(Some(reply)) => reply,
                        end => break end,
                    };
                    has_requests |= reply.records.iter().any(|record| record.kind() != Kind::Event);
                    has_gap |= !reply.silent.is_empty();
                    last_us = reply.records.iter().map(|record| record.time_us).fold(last_us, u64::max);
                    print_batch(&reply, &mut log_table, globals)?;
                    has_received = true;
                };
                match end {
                    Ok(_) if !request.follow => break,
                    Err(status) if !request.follow || crate::exit::is_final(&status) => {
                        return Err(status.into());
                    }
                    // The stored records have been printed, so request only new ones after reconnecting.
                    Ok(_) | Err(_) => {
                        (request.after_us, request.since_ms) = (last_us, (last_us == 0).then_some(0))
                    }
                }
            }
            Err(failure) if has_received && matches!(failure.exit, Exit::Unreachable | Exit::NoLeader) => {}
            Err(failure) => return Err(with_suggestion(&client, &request.app, failure).await),
        }
        sleep(RECONNECT_DELAY).await;
    }
    if !has_requests && has_gap {
        globals.output.note("no matching requests found in the remaining records");
    } else if !has_requests {
        globals.output.note(
            "no matching requests found: apps without `[app.log]` are recorded only while -f is running",
        );
    }
    Ok(Exit::Done)
}

fn print_batch(reply: &LogsReply, log_table: &mut LogTable, globals: &GlobalArgs) -> Result<(), Failure> {
    for reason in &reply.silent {
        globals.output.note(format!("records may be missing: {reason}"));
    }
    if reply.lost > 0 {
        let lost = usize::try_from(reply.lost).unwrap_or(usize::MAX);
        globals.output.note(format!("{} dropped: this connection could not keep up", plural(lost, "record")));
    }
    if reply.passed_over > 0 {
        let skipped = usize::try_from(reply.passed_over).unwrap_or(usize::MAX);
        globals.output.note(format!("{} not shown; raise --max-rps to see more", plural(skipped, "request")));
    }
    let rendered = match globals.output.format {
        Format::Json => {
            reply.records.iter().map(|record| json_line("LogRecord", json(record)) + "\n").collect()
        }
        Format::Table | Format::Wide => log_table.render(&reply.records, &TimeZone::system()),
    };
    globals.output.print(&rendered)
}

/// Converts a log record received from a node to JSON, with the same field names as the access log.
pub(crate) fn json(record: &LogRecord) -> Value {
    let time = rfc3339(record.time_us / 1000);
    if record.kind() == Kind::Event {
        return json!({ "time": time, "app": record.app, "node": record.node, "event": record.message });
    }
    let millis = |micros: u64| json!(std::time::Duration::from_micros(micros).as_secs_f64() * 1000.0);
    let mut object = json!({
        "time": time,
        "app": record.app,
        "generation": record.generation,
        "node": record.node,
        "port": record.port,
        "client": record.client,
        "protocol": record.protocol,
        "received": record.received,
        "sent": record.sent,
        "duration_ms": millis(record.took_us),
        "tries": record.tries,
        "end": record.end,
    });
    let texts = [
        ("method", &record.method),
        ("host", &record.host),
        ("path", &record.path),
        ("target", &record.target),
        ("tls", &record.tls),
        ("cache", &record.cache),
        ("route", &record.route),
        ("request_id", &record.request_id),
        ("trace_id", &record.trace_id),
    ];
    for (name, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        object[name] = json!(text);
    }
    if record.version > 0 {
        object["version"] = json!(record.version);
    }
    if record.status > 0 {
        object["status"] = json!(record.status);
    }
    if let Some(first_byte) = record.first_byte_us {
        object["first_byte_ms"] = millis(first_byte);
    }
    if !record.headers.is_empty() {
        object["headers"] = json!(record.headers);
    }
    object
}

/// Renders batches of log records as one continuous table.
struct LogTable {
    output: Output,
    /// Whether the table's header row has yet to be printed, which happens with the first batch of log records.
    needs_headers: bool,
    /// Lengths of the longest node name, app name and client address printed so far, in bytes, used as column widths of
    /// the log table.
    widths: [usize; 3],
}

impl LogTable {
    fn new(output: Output) -> Self {
        Self { output, needs_headers: output.headers, widths: [0; 3] }
    }

    fn render(&mut self, records: &[LogRecord], zone: &TimeZone) -> String {
        const COLUMNS: [&str; 7] = ["TIME", "NODE", "APP", "CLIENT", "STATUS", "DURATION", "SUMMARY"];
        if records.is_empty() {
            return String::new();
        }
        let headers = std::mem::take(&mut self.needs_headers);
        for LogRecord { node, app, client, .. } in records {
            for (width, name) in self.widths.iter_mut().zip([node, app, client]) {
                *width = (*width).max(name.len());
            }
        }
        let [node, app, client] = self.widths;
        let row = |record: &LogRecord| {
            let time =
                format!("{}.{:03}", local_time(record.time_us / 1000, zone), record.time_us / 1000 % 1000);
            let is_event = record.kind() == Kind::Event;

            let status = if record.status == 0 { "-".to_owned() } else { record.status.to_string() };
            let duration = if is_event { "-".to_owned() } else { format_duration(record.took_us) };
            vec![
                text(time),
                text(format!("{:node$}", or_dash(&record.node))),
                text(format!("{:app$}", or_dash(&record.app))),
                text(format!("{:client$}", or_dash(&record.client))),
                number(format!("{status:>6}")),
                number(format!("{duration:>8}")),
                text(describe_record(record)),
            ]
        };
        let rows = records.iter().map(row).collect();
        table::render(self.output.stdout, headers.then_some(&COLUMNS[..]), rows)
    }
}

/// Summarizes a log record for the `SUMMARY` column of the `flotilla logs` table.
fn describe_record(record: &LogRecord) -> String {
    let LogRecord { method, host, path, target, end, message, port, .. } = record;
    let subject = match record.kind() {
        Kind::Event => message.clone(),
        Kind::Session => format!("{} :{port}", record.protocol),
        Kind::Request if method.is_empty() => "no request".to_owned(),
        Kind::Request => format!("{method} {host}{path}"),
    };
    let to = if target.is_empty() { String::new() } else { format!(" -> {target}") };
    let end_reason = if end.is_empty() || end == "done" { String::new() } else { format!(" ({end})") };
    format!("{subject}{to}{end_reason}")
}

fn format_duration(micros: u64) -> String {
    match micros {
        0..1_000 => format!("{micros}µs"),
        1_000..10_000 => format!("{}.{}ms", micros / 1000, micros / 100 % 10),
        10_000..10_000_000 => format!("{}ms", micros / 1000),
        _ => format!("{}s", micros / 1_000_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::ColorChoice;

    #[test]
    fn a_status_is_a_number_a_class_or_a_range() {
        for (input, range) in [
            ("404", Some((404, 404))),
            ("5xx", Some((500, 599))),
            ("400-499", Some((400, 499))),
            ("6xx", None),
            ("40", None),
            ("400-", None),
            ("ok", None),
        ] {
            assert_eq!(parse_status_range(input).ok(), range, "{input}");
        }
    }

    #[test]
    fn requests_sessions_and_events_share_a_table() {
        let request = LogRecord {
            time_us: 1_234_567,
            node: "n1".into(),
            app: "web".into(),
            client: "203.0.113.7".into(),
            status: 504,
            took_us: 1_500_000,
            method: "GET".into(),
            host: "example.com".into(),
            path: "/cart".into(),
            target: "10.0.0.11:3000".into(),
            end: "target_timeout".into(),
            ..LogRecord::default()
        };
        let event = LogRecord {
            kind: Kind::Event.into(),
            time_us: 2_000_000,
            app: "web".into(),
            message: "version 2 accepted\u{1b}[31m".into(),
            ..LogRecord::default()
        };
        let mut log_table = LogTable::new(Output::new(Format::Table, false, true, ColorChoice::Never));
        let rendered = log_table.render(&[request, event], &TimeZone::UTC);
        let expected = "\
TIME                     NODE  APP  CLIENT       STATUS  DURATION  SUMMARY
1970-01-01 00:00:01.234  n1    web  203.0.113.7     504    1500ms  GET example.com/cart -> 10.0.0.11:3000 (target_timeout)
1970-01-01 00:00:02.000  -     web  -                 -         -  version 2 accepted\u{fffd}[31m
";
        assert_eq!(rendered, expected);
    }
}
