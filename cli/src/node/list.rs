//! `flotilla node list`: lists the cluster's nodes.

use flotilla_api::v1::{ListNodesRequest, Node};
use serde_json::json;

use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    health,
    humanize::age,
    json,
    output::{Format, Output},
    regions::{self, RegionOutput},
    table::{self, TableCell, number, or_dash, state, text},
    watch::{CommandOutput, watch},
};

/// List the nodes of the cluster
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla node list
  flotilla node list -o wide            with zones, labels and addresses
  flotilla node list --watch")]
pub(crate) struct Args {
    /// Keep running and show every change
    #[arg(short, long)]
    watch: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    if globals.has_regions() {
        return regions::show(globals, "NodeList", args.watch, async |region| {
            let nodes = fetch(&region.globals.client()).await?;
            let (columns, rows) = rows(&nodes, globals.output.format);
            let json = json!({ "items": json::list(&nodes, json::node) });
            let (header, footer, exit) = (String::new(), String::new(), Exit::Done);
            Ok(RegionOutput { header, columns: columns.to_vec(), rows, footer, json, exit })
        })
        .await;
    }
    let client = globals.client();
    let poll = async || {
        let nodes = fetch(&client).await?;
        Ok(CommandOutput {
            kind: "NodeList",
            json: json!({ "items": json::list(&nodes, json::node) }),
            text: render(&nodes, &globals.output),
        })
    };
    if args.watch { watch(&globals.output, poll).await } else { poll().await?.print(&globals.output) }
}

/// Returns the nodes of the cluster, sorted by name.
pub(super) async fn fetch(client: &Client) -> Result<Vec<Node>, Failure> {
    let mut nodes =
        client.read(async |channel| fleet(channel).list_nodes(ListNodesRequest {}).await).await?.nodes;
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(nodes)
}

fn render(nodes: &[Node], output: &Output) -> String {
    let (columns, rows) = rows(nodes, output.format);
    table::render(output.stdout, output.headers.then_some(columns), rows)
}

fn rows(nodes: &[Node], format: Format) -> (&'static [&'static str], Vec<Vec<TableCell>>) {
    const COLUMNS: &[&str; 13] = &[
        "NODE", "ID", "REGION", "ZONE", "ROLE", "STATE", "VERSION", "APPS", "CONNS", "ADDRESS", "READY",
        "REPORT", "LABELS",
    ];
    let column_count = if format == Format::Wide { COLUMNS.len() } else { COLUMNS.len() - 2 };
    let row = |node: &Node| {
        let mut labels: Vec<String> =
            node.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        labels.sort();
        let mut row = vec![
            text(&node.name),
            number(node.id.to_string()),
            text(or_dash(&node.region)),
            text(or_dash(&node.zone)),
            text(or_dash(&node.role)),
            state(health::node_state(node)),
            text(or_dash(&node.version)),
            number(node.apps.to_string()),
            number(health::if_current(node, node.connections.to_string())),
            text(&node.cluster_address),
            text(or_dash(&node.health.as_ref().map(health::readiness).unwrap_or_default())),
            text(node.report_age_ms.map_or("never".to_owned(), |ms| format!("{} ago", age(ms)))),
            text(or_dash(&labels.join(","))),
        ];
        row.truncate(column_count);
        row
    };
    (&COLUMNS[..column_count], nodes.iter().map(row).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::style::Style;

    #[test]
    fn the_wide_table_has_reports_and_labels() {
        let node = Node {
            id: 1,
            name: "n1".to_owned(),
            region: "dev".to_owned(),
            zone: "a".to_owned(),
            cluster_address: "127.0.0.1:7400".to_owned(),
            role: "leader".to_owned(),
            state: "ready".to_owned(),
            version: "0.1.0".to_owned(),
            apps: 2,
            connections: 7,
            labels: [("ssd".to_owned(), "yes".to_owned()), ("gpu".to_owned(), "no".to_owned())].into(),
            report_age_ms: Some(1500),
            ..Node::default()
        };
        let output = Output {
            format: Format::Wide,
            quiet: false,
            headers: true,
            stdout: Style::PLAIN,
            stderr: Style::PLAIN,
        };
        assert_eq!(
            render(&[node], &output),
            "\
NODE  ID  REGION  ZONE  ROLE    STATE  VERSION  APPS  CONNS  ADDRESS         READY  REPORT  LABELS
n1     1  dev     a     leader  ready  0.1.0       2      7  127.0.0.1:7400  -      1s ago  gpu=no,ssd=yes
"
        );
    }
}
