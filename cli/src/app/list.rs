//! `flotilla app list` lists the apps and their status.

use std::collections::BTreeSet;

use flotilla_api::{
    health::list_names,
    state::InstanceState,
    v1::{App, ListAppsReply, ListAppsRequest},
};
use serde_json::json;

use super::{failed_apply, suspension};
use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    health, json,
    output::{Format, Output},
    regions::{self, RegionOutput},
    table::{self, TableCell, number, or_dash, text},
    watch::{CommandOutput, watch},
};

/// List the apps of the fleet
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app list
  flotilla app list -o wide
  flotilla app list -o json")]
pub(crate) struct Args {
    /// Keep running and show every change
    #[arg(short, long)]
    watch: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    if globals.has_regions() {
        return regions::show(globals, "AppList", args.watch, async |region| {
            let reply = fetch(&region.globals.client()).await?;
            let (columns, rows) = rows(&reply, globals.output.format);
            let json = json!({ "index": reply.index, "items": json::list(&reply.apps, json::app) });
            let (header, footer, exit) = (String::new(), String::new(), Exit::Done);
            Ok(RegionOutput { header, columns: columns.to_vec(), rows, footer, json, exit })
        })
        .await;
    }
    let client = globals.majority_client().await;
    let to_output = |reply: &ListAppsReply| CommandOutput {
        kind: "AppList",
        json: json!({ "index": reply.index, "items": json::list(&reply.apps, json::app) }),
        text: render(reply, &globals.output),
    };
    if args.watch {
        return watch(&globals.output, async || Ok(to_output(&fetch(&client).await?))).await;
    }
    let reply = fetch(&client).await?;
    let empty = reply.apps.is_empty();
    let unreported = reply.apps.first().is_some_and(|app| app.unreported);
    let exit = to_output(&reply).print(&globals.output)?;
    failed_apply::warn_of_failed_applies(&globals.output, &reply.apps);
    if unreported {
        globals.output.note("no leader is reachable: showing the desired state, not what the nodes report");
    } else if let Some(note) = unknown_nodes_note(&reply.apps) {
        globals.output.note(note);
    }
    if empty {
        globals.output.note("no apps yet: create one with `flotilla app apply -f FILE`");
    }
    Ok(exit)
}

async fn fetch(client: &Client) -> Result<ListAppsReply, Failure> {
    client.read(async |channel| fleet(channel).list_apps(ListAppsRequest {}).await).await
}

/// Returns a note for the app list that names the nodes with no recent status report, which explains why apps show
/// fewer serving nodes than expected.
fn unknown_nodes_note(apps: &[App]) -> Option<String> {
    let nodes = apps.iter().filter_map(|app| app.health.as_ref()).flat_map(|health| &health.nodes);
    let unknown: BTreeSet<_> =
        nodes.filter(|node| node.state() == InstanceState::Unknown).map(|node| node.node.clone()).collect();
    let names = Vec::from_iter(unknown);
    (!names.is_empty())
        .then(|| format!("no current report from {}: see `flotilla status`", list_names("node", &names)))
}

fn render(reply: &ListAppsReply, output: &Output) -> String {
    let (columns, rows) = rows(reply, output.format);
    table::render(output.stdout, output.headers.then_some(columns), rows)
}

fn rows(reply: &ListAppsReply, format: Format) -> (&'static [&'static str], Vec<Vec<TableCell>>) {
    const COLUMNS: &[&str; 10] = &[
        "APP",
        "VERSION",
        "STATE",
        "NODES",
        "LISTEN",
        "TARGETS",
        "POLICY",
        "GENERATION",
        "SERVING-GENERATION",
        "HOSTS",
    ];
    let column_count = if format == Format::Wide { COLUMNS.len() } else { COLUMNS.len() - 3 };
    let row = |app: &App| {
        let mut row = vec![
            text(&app.name),
            number(failed_apply::format_version(app)),
            suspension::state_cell(app),
            text(nodes_cell(app)),
            text(app.listen.join(", ")),
            text(targets_cell(&app.targets, format)),
            text(&app.policy),
            number(app.wanted.to_string()),
            number(if app.serving == 0 { "-".to_owned() } else { app.serving.to_string() }),
            text(or_dash(&app.hosts.join(", "))),
        ];
        row.truncate(column_count);
        row
    };
    (&COLUMNS[..column_count], reply.apps.iter().map(row).collect())
}

/// Formats an app's serving and assigned node counts as a table cell, such as `2/3`. If the app was scaled manually,
/// appends the requested node count.
fn nodes_cell(app: &App) -> String {
    let serving = health::nodes_serving(app).map_or("?".to_owned(), |count| count.to_string());
    let nodes = format!("{serving}/{}", app.nodes_placed);
    match app.scaled_to {
        None => nodes,
        Some(0) => format!("{nodes}, scaled to all"),
        Some(count) => format!("{nodes}, scaled to {count}"),
    }
}

/// Formats an app's upstream targets for `app list`: the first two and the number of remaining ones, or all of them in
/// the wide output format.
fn targets_cell(targets: &[String], format: Format) -> String {
    match (targets, format) {
        ([first, second, rest @ ..], Format::Table) if !rest.is_empty() => {
            format!("{first}, {second} +{}", rest.len())
        }
        _ => targets.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::style::Style;

    #[test]
    fn apps_are_rendered_as_a_table() {
        let app = |name: &str, serving: u64, state: &str, targets: &[&str]| App {
            name: name.to_owned(),
            version: 12,
            wanted: 41,
            serving,
            state: state.to_owned(),
            listen: vec!["http:8080".to_owned()],
            targets: targets.iter().map(|&target| target.to_owned()).collect(),
            policy: "p2c".to_owned(),
            nodes_serving: 2,
            nodes_placed: 3,
            ..App::default()
        };
        let reply = ListAppsReply {
            ports: Vec::new(),
            apps: vec![
                app("web", 41, "serving", &["10.0.0.11:3000", "10.0.0.12:3000", "10.0.0.13:3000"]),
                App {
                    scaled_to: Some(9),
                    hosts: vec!["mail.test".to_owned()],
                    ..app("mail", 0, "rolling out", &["m:25"])
                },
            ],
            index: 7,
        };
        let output = |format, headers| Output {
            format,
            quiet: false,
            headers,
            stdout: Style::PLAIN,
            stderr: Style::PLAIN,
        };
        assert_eq!(
            render(&reply, &output(Format::Table, true)),
            "\
APP   VERSION  STATE        NODES             LISTEN     TARGETS                            POLICY
web        12  serving      2/3               http:8080  10.0.0.11:3000, 10.0.0.12:3000 +1  p2c
mail       12  rolling out  2/3, scaled to 9  http:8080  m:25                               p2c
"
        );
        assert_eq!(
            render(&reply, &output(Format::Wide, false)),
            "\
web   12  serving      2/3               http:8080  10.0.0.11:3000, 10.0.0.12:3000, 10.0.0.13:3000  p2c  41  41  -
mail  12  rolling out  2/3, scaled to 9  http:8080  m:25                                            p2c  41   -  mail.test
"
        );
    }
}
