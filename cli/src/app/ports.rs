//! `flotilla app ports`: lists the ports that apps use on each node.

use flotilla_api::v1::{ListPortsRequest, PortAssignment};
use serde_json::json;

use super::with_suggestion;
use crate::{
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    json,
    output::{Format, Output},
    table::{self, number, or_dash, text},
};

/// List the ports of all nodes and the apps that own them
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app ports
  flotilla app ports web -o json")]
pub(crate) struct Args {
    /// Show only the ports of this app
    app: Option<String>,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.majority_client().await;
    let app = args.app.unwrap_or_default();
    let request = ListPortsRequest { app: app.clone() };
    let listed = client.read(async |channel| fleet(channel).list_ports(request.clone()).await).await;
    let ports = match listed {
        Ok(reply) => reply.ports,
        Err(failure) => return Err(with_suggestion(&client, &app, failure).await),
    };
    globals.output.emit(
        "PortList",
        || json!({ "items": json::list(&ports, json::port) }),
        |_| render(&ports, &globals.output),
    )?;
    Ok(Exit::Done)
}

/// Renders the ports that apps use on each node as a table, sorted by node.
pub(crate) fn render(ports: &[PortAssignment], output: &Output) -> String {
    const COLUMNS: [&str; 8] =
        ["NODE", "ADDRESS", "PORT", "PROTOCOL", "APP", "VERSION", "DESIRED", "GENERATION"];
    let column_count = if output.format == Format::Wide { COLUMNS.len() } else { COLUMNS.len() - 1 };
    let mut ports: Vec<_> = ports.iter().collect();
    ports.sort_by_key(|port| &port.node);
    let row = |port: &PortAssignment| {
        let mut row = vec![
            text(&port.node),
            text(address(port)),
            number(port.port.to_string()),
            text(protocol(port)),
            text(&port.app),
            number(if port.version == 0 { "-".to_owned() } else { port.version.to_string() }),
            text(or_dash(&port.desired)),
            number(port.generation.to_string()),
        ];
        row.truncate(column_count);
        row
    };
    table::render(
        output.stdout,
        output.headers.then_some(&COLUMNS[..column_count]),
        ports.into_iter().map(row).collect(),
    )
}

/// Formats a listener's address for display. A listener without an address of its own is shown as `*`; it uses the
/// node's `[traffic] address`, or else all of the node's addresses.
fn address(port: &PortAssignment) -> String {
    match port.address.parse::<std::net::IpAddr>() {
        Ok(ip) if ip.is_unspecified() => "*".to_owned(),
        Ok(_) | Err(_) => or_dash(&port.address),
    }
}

/// Returns the protocol as written in a spec's `listen`: with TLS, `http` becomes `https` and `tcp` becomes `tls`.
fn protocol(port: &PortAssignment) -> String {
    match (port.protocol.as_str(), port.tls) {
        ("http", true) => "https".to_owned(),
        ("tcp", true) => "tls".to_owned(),
        (protocol, _) => or_dash(protocol),
    }
}
