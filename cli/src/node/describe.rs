//! `flotilla node describe`: shows one node and the ports that apps have on it.

use flotilla_api::{
    health::ProblemKind,
    v1::{HealthProblem, ListPortsRequest, Node, PortAssignment},
};
use serde_json::json;

use super::list;
use crate::{
    app::ports,
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    health,
    humanize::{age, bytes, printable},
    json,
    output::Output,
    table::{self, or_dash, state, text},
};

/// Show one node, its load, and its apps and ports
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla node describe n1")]
pub(crate) struct Args {
    /// Name or id of the node
    node: String,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let nodes = list::fetch(&client).await?;
    let node = find(&nodes, &args.node)?;
    let call = async |channel| fleet(channel).list_ports(ListPortsRequest::default()).await;
    let mut ports = client.read(call).await?.ports;
    ports.retain(|port| port.node == node.name);
    let mut problems = health::fetch(&client).await?.problems;
    problems.retain(|problem| problem.nodes.contains(&node.name) || problem.kind() == ProblemKind::NoLeader);
    // The hint of a node's own problem is this command.
    problems
        .iter_mut()
        .filter(|problem| problem.hint.starts_with("flotilla node describe"))
        .for_each(|problem| problem.hint.clear());
    health::add_context_to_hints(&mut problems, globals);
    globals.output.emit(
        "NodeDescription",
        || json!({ "node": json::node(node), "ports": json::list(&ports, json::port), "problems": json::list(&problems, health::problem_json) }),
        |_| render(node, &problems, &ports, &globals.output),
    )?;
    Ok(Exit::Done)
}

/// Finds a node by its name, or else by its id.
fn find<'a>(nodes: &'a [Node], input: &str) -> Result<&'a Node, Failure> {
    let by_id = || nodes.iter().find(|node| node.id.to_string() == input);
    nodes.iter().find(|node| node.name == input).or_else(by_id).ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("there is no node `{input}`"))
            .help("`flotilla node list` lists the nodes")
    })
}

fn render(node: &Node, problems: &[HealthProblem], ports: &[PortAssignment], output: &Output) -> String {
    let style = output.stdout;
    let mut labels: Vec<String> = node.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    labels.sort();
    let report = node.report_age_ms.map_or("never".to_owned(), |ms| format!("{} ago", age(ms)));
    let mut rows = vec![vec![text("state"), state(health::node_state(node))]];
    let fields = [
        ("ready", node.health.as_ref().map(health::readiness).unwrap_or_default()),
        ("role", node.role.clone()),
        ("id", node.id.to_string()),
        ("version", node.version.clone()),
        ("region", node.region.clone()),
        ("zone", node.zone.clone()),
        ("labels", labels.join(", ")),
        ("weight", node.weight.to_string()),
        ("cluster address", node.cluster_address.clone()),
        ("admin address", node.admin_address.clone()),
        ("last report", report),
        ("connections", health::if_current(node, node.connections.to_string())),
        ("cpu", health::if_current(node, format!("{} %", node.cpu_percent))),
        ("store", health::if_current(node, bytes(node.store_bytes))),
    ];
    rows.extend(fields.map(|(field, value)| vec![text(field), text(or_dash(&value))]));
    let mut rendered = format!("{}\n{}", style.bold(&node.name), table::render(style, None, rows));
    rendered += &health::render_problems(problems, output);
    for problem in node.drain.iter().flat_map(|drain| &drain.waiting) {
        rendered += &format!("{} {}\n", style.yellow("!"), printable(problem));
    }
    if !ports.is_empty() {
        rendered += &format!("\n{}", ports::render(ports, output));
    }
    rendered
}
