//! `flotilla app history`: lists the versions of an app.

use flotilla_api::v1::HistoryEntry;
use jiff::tz::TimeZone;
use serde_json::json;

use super::describe;
use crate::{
    exit::{Exit, Failure},
    follow::KEPT_AFTER_FAILURE,
    globals::GlobalArgs,
    humanize::local_time,
    json,
    output::Format,
    style::Style,
    table::{self, number, state, text},
};

/// List the versions of an app that it can be rolled back to
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app history web
  flotilla app get web --version 11      print the spec of one version")]
pub(crate) struct Args {
    /// Name of the app
    app: String,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let description = describe(&globals.current_client().await?, &args.app).await?;
    globals.output.emit(
        "AppHistory",
        || json!({ "app": args.app, "items": json::list(&description.history, json::history_entry) }),
        |style| {
            render(
                &description.history,
                style,
                globals.output.format,
                globals.output.headers,
                &TimeZone::system(),
            )
        },
    )?;
    Ok(Exit::Done)
}

/// Renders an app's version history as a table, with the newest version first.
pub(super) fn render(
    history: &[HistoryEntry],
    style: Style,
    format: Format,
    headers: bool,
    zone: &TimeZone,
) -> String {
    const COLUMNS: [&str; 5] = ["VERSION", "TIME", "CAUSE", "OUTCOME", "GENERATION"];
    let column_count = if format == Format::Wide { COLUMNS.len() } else { COLUMNS.len() - 1 };
    let mut newest_first: Vec<&HistoryEntry> = history.iter().collect();
    newest_first.sort_by_key(|entry| std::cmp::Reverse(entry.version));
    let row = |entry: &HistoryEntry| {
        let mut row = vec![
            number(entry.version.to_string()),
            text(local_time(entry.time_ms, zone)),
            text(&entry.cause),
            state(if entry.kept_after_failure { KEPT_AFTER_FAILURE } else { &entry.outcome }),
            number(entry.generation.to_string()),
        ];
        row.truncate(column_count);
        row
    };
    table::render(
        style,
        headers.then_some(&COLUMNS[..column_count]),
        newest_first.into_iter().map(row).collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_version_is_listed_first() {
        let entry = |version, cause: &str, outcome: &str| HistoryEntry {
            version,
            generation: version * 10,
            time_ms: version * 1000,
            cause: cause.to_owned(),
            outcome: outcome.to_owned(),
            ..HistoryEntry::default()
        };
        let history = [
            entry(1, "applied", "completed"),
            HistoryEntry { kept_after_failure: true, ..entry(2, "applied", "completed") },
            entry(3, "rolled back to 1", "in progress"),
        ];
        assert_eq!(
            render(&history, Style::PLAIN, Format::Table, true, &TimeZone::UTC),
            "\
VERSION  TIME                 CAUSE             OUTCOME
      3  1970-01-01 00:00:03  rolled back to 1  in progress
      2  1970-01-01 00:00:02  applied           failed but kept
      1  1970-01-01 00:00:01  applied           completed
"
        );
    }
}
