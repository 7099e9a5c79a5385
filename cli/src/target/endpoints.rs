//! `flotilla target list --endpoints`: the addresses that targets resolve to, as each node sees them.

use std::{collections::BTreeMap, fmt::Write as _};

use flotilla_api::{
    state::{EndpointState, TargetState},
    v1::{EndpointHealth, NodeSurvey, SurveyRequest},
};
use serde_json::{Value, json};

use crate::{
    client::{Client, fleet},
    exit::Failure,
    humanize::printable,
    output::Output,
    table::{self, or_dash, state, text},
    watch::CommandOutput,
};

/// The health of each upstream endpoint as reported by each node, keyed by app, target and address.
type Endpoints<'a> = BTreeMap<[&'a str; 3], Vec<(&'a str, &'a EndpointHealth)>>;

pub(super) async fn fetch(client: &Client, app: &str, output: &Output) -> Result<CommandOutput, Failure> {
    let surveys = survey(client, app).await?;
    Ok(CommandOutput { kind: "EndpointList", json: to_json(&surveys), text: render(&surveys, output) })
}

/// Queries all nodes for the health of one app's upstream endpoints, or those of all apps if `app` is empty.
pub(super) async fn survey(client: &Client, app: &str) -> Result<Vec<NodeSurvey>, Failure> {
    let request = SurveyRequest { endpoints: true, app: app.to_owned(), ..SurveyRequest::default() };
    let mut stream = client.read(async |channel| fleet(channel).survey(request.clone()).await).await?;
    let mut surveys = Vec::new();
    while let Some(survey) = stream.message().await? {
        surveys.push(survey);
    }
    surveys.sort_by(|one, other| one.node.cmp(&other.node));
    Ok(surveys)
}

fn group(surveys: &[NodeSurvey]) -> Endpoints<'_> {
    let mut endpoints = Endpoints::new();
    for survey in surveys {
        for health in &survey.endpoints {
            let key = [&*health.app, &health.target, &health.address];
            endpoints.entry(key).or_default().push((&survey.node, health));
        }
    }
    endpoints
}

/// Combines the health states that the nodes report for an upstream endpoint: `up` on all of them, `partly up` on some,
/// or else the first node's state.
fn overall_state<'a>(nodes: &[(&str, &'a EndpointHealth)]) -> &'a str {
    let is_up = |(_, health): &(&str, &EndpointHealth)| health.state() == EndpointState::Up;
    match nodes.iter().find(|node| !is_up(node)) {
        None => TargetState::Up.name(),
        Some(_) if nodes.iter().any(is_up) => TargetState::PartlyUp.name(),
        Some((_, health)) => &health.state,
    }
}

fn to_json(surveys: &[NodeSurvey]) -> Value {
    let item = |([app, target, address], nodes): ([&str; 3], Vec<(&str, &EndpointHealth)>)| {
        let on_node = |(node, health): &(&str, &EndpointHealth)| json!({ "node": node, "state": health.state, "detail": health.detail });
        let (state, nodes) = (overall_state(&nodes), nodes.iter().map(on_node).collect::<Value>());
        json!({ "app": app, "target": target, "address": address, "state": state, "nodes": nodes })
    };
    let unknown = surveys.iter().filter(|survey| !survey.silent.is_empty()).map(|survey| &survey.node);
    json!({
        "items": group(surveys).into_iter().map(item).collect::<Value>(),
        "unknownNodes": unknown.collect::<Vec<_>>(),
    })
}

fn render(surveys: &[NodeSurvey], output: &Output) -> String {
    const COLUMNS: [&str; 6] = ["APP", "TARGET", "ENDPOINT", "STATE", "NODES", "REASON"];
    let row = |([app, target, address], nodes): ([&str; 3], Vec<(&str, &EndpointHealth)>)| {
        let up = nodes
            .iter()
            .filter(|(_, health)| {
                matches!(health.state(), Some(EndpointState::Up | EndpointState::Terminating))
            })
            .count();
        let reason = nodes.iter().map(|(_, health)| &*health.detail).find(|detail| !detail.is_empty());
        vec![
            text(app),
            text(printable(target)),
            text(printable(address)),
            state(overall_state(&nodes)),
            text(format!("{up}/{} reach it", nodes.len())),
            text(or_dash(&printable(reason.unwrap_or_default()))),
        ]
    };
    let rows = group(surveys).into_iter().map(row).collect();
    let mut rendered = table::render(output.stdout, output.headers.then_some(&COLUMNS[..]), rows);
    for NodeSurvey { node, silent, .. } in surveys.iter().filter(|survey| !survey.silent.is_empty()) {
        let _infallible = writeln!(rendered, "{} no data from {node}: {silent}", output.stdout.yellow("!"));
    }
    rendered
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{ColorChoice, Format};

    #[test]
    fn an_endpoint_is_one_row_with_its_state_on_all_nodes() {
        let endpoint = |(address, state, detail): (&str, &str, &str)| EndpointHealth {
            app: "web".to_owned(),
            target: "consul:web".to_owned(),
            address: address.to_owned(),
            state: state.to_owned(),
            detail: detail.to_owned(),
        };
        let survey = |node: &str, silent: &str, endpoints: &[(&str, &str, &str)]| NodeSurvey {
            node: node.to_owned(),
            silent: silent.to_owned(),
            endpoints: endpoints.iter().copied().map(endpoint).collect(),
            ..NodeSurvey::default()
        };
        let surveys = [
            survey("n1", "", &[("10.0.0.1:80", "up", ""), ("10.0.0.2:80", "up", "")]),
            survey("n2", "", &[("10.0.0.2:80", "down", "refused"), ("10.0.0.3:80", "pending", "")]),
            survey("n3", "it does not respond", &[]),
        ];
        assert_eq!(
            render(&surveys, &Output::new(Format::Table, false, true, ColorChoice::Never)),
            "\
APP  TARGET      ENDPOINT     STATE      NODES         REASON
web  consul:web  10.0.0.1:80  up         1/1 reach it  -
web  consul:web  10.0.0.2:80  partly up  1/2 reach it  refused
web  consul:web  10.0.0.3:80  pending    0/1 reach it  -
! no data from n3: it does not respond
"
        );
    }
}
