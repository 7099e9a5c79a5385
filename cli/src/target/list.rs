//! `flotilla target list` lists the backend servers of apps, and their health.

use std::{collections::BTreeSet, fmt::Write as _};

use flotilla_api::{
    state::TargetState,
    v1::{ListTargetsReply, ListTargetsRequest, Target, TargetSetting},
};
use serde_json::json;

use super::endpoints;
use crate::{
    app::with_suggestion,
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{age, printable},
    json,
    output::Output,
    table::{self, number, state, text},
    watch::{CommandOutput, watch},
};

/// List the targets of apps, with their health as reported by the nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla target list
  flotilla target list web --watch
  flotilla target list web --endpoints
  flotilla target list -o json | jq '.items[] | select(.state == \"down\")'")]
pub(crate) struct Args {
    /// Name of the app [default: all apps]
    app: Option<String>,
    /// List the addresses that DNS or service discovery returns for each target
    #[arg(long)]
    endpoints: bool,
    /// Keep running and show every change
    #[arg(short, long)]
    watch: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let app = args.app.unwrap_or_default();
    let fetch = async || {
        let request = ListTargetsRequest { app: app.clone(), troubled: false };
        let result = client.read(async |channel| fleet(channel).list_targets(request.clone()).await).await;
        let reply = match result {
            Ok(reply) => reply,
            Err(failure) => return Err(with_suggestion(&client, &app, failure).await),
        };
        if args.endpoints {
            return endpoints::fetch(&client, &app, &globals.output).await;
        }
        Ok(CommandOutput {
            kind: "TargetList",
            json: json!({ "reported": !reply.unreported, "items": json::list(&reply.targets, json::target) }),
            text: render(&reply, &globals.output),
        })
    };
    if args.watch {
        return watch(&globals.output, fetch).await;
    }
    let listing = fetch().await?;
    let unreported = listing.json["reported"] == json!(false);
    let exit = listing.print(&globals.output)?;
    if unreported {
        globals.output.note("the health of the targets is unknown because no leader is reachable");
    }
    Ok(exit)
}

fn render(reply: &ListTargetsReply, output: &Output) -> String {
    const COLUMNS: [&str; 6] = ["APP", "TARGET", "POOL", "WEIGHT", "STATE", "NODES"];
    let row = |target: &Target| {
        vec![
            text(&target.app),
            text(printable(&target.target)),
            text(pools_text(target)),
            number(target.weight.to_string()),
            state(&state_text(target, reply.now_ms)),
            text(reachability_text(target)),
        ]
    };
    let columns = output.headers.then_some(&COLUMNS[..]);
    let mut rendered = table::render(output.stdout, columns, reply.targets.iter().map(row).collect());
    let mut shown = BTreeSet::new();
    for target in reply.targets.iter().filter(|target| target.state() != TargetState::Drained) {
        for node in target.nodes.iter().filter(|node| !node.detail.is_empty()) {
            // Several apps may share the target.
            if !shown.insert((&target.target, &node.node, &node.detail)) {
                continue;
            }
            let mark = output.stdout.yellow("!");
            let (name, detail) = (printable(&target.target), printable(&node.detail));
            let _infallible = writeln!(rendered, "{mark} {}: {name}: {detail}", node.node);
        }
    }
    rendered
}

fn pools_text(target: &Target) -> String {
    let names = target.pools.iter().map(|pool| if pool.is_empty() { "default" } else { pool });
    let names: Vec<&str> = names.collect();
    let backup = if target.backup { " (backup)" } else { "" };
    if names.is_empty() { "not in the spec".to_owned() } else { names.join(", ") + backup }
}

fn state_text(target: &Target, now_ms: u64) -> String {
    match &target.setting {
        Some(TargetSetting { drained_ms: Some(since), .. }) => {
            format!("drained for {}", age(now_ms.saturating_sub(*since)))
        }
        Some(TargetSetting { weight: Some(_), .. }) => format!("{}, weight overridden", target.state),
        Some(_) | None => target.state.clone(),
    }
}

/// Formats how many of the nodes that serve the app can reach the target: `2/3 reach it`.
fn reachability_text(target: &Target) -> String {
    let up = target
        .nodes
        .iter()
        .filter(|node| node.available > 0 && node.ejected + node.failing < node.endpoints)
        .count();
    match (target.nodes.len(), target.unknown_nodes.len()) {
        (0, _) => "-".to_owned(),
        (all, 0) => format!("{up}/{all} reach it"),
        (all, unknown) => format!("{up}/{} reach it, {unknown} unknown", all + unknown),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_api::v1::TargetOnNode;

    use super::*;
    use crate::output::{ColorChoice, Format};

    #[test]
    fn manual_overrides_are_shown_with_the_health_reported_by_nodes() {
        let node = |name: &str, available, detail: &str| TargetOnNode {
            node: name.to_owned(),
            endpoints: 1,
            available,
            ejected: 0,
            failing: 0,
            detail: detail.to_owned(),
        };
        let target = |address: &str, state: &str, nodes| Target {
            app: "web".to_owned(),
            target: address.to_owned(),
            pools: vec![String::new()],
            weight: 100,
            state: state.to_owned(),
            nodes,
            ..Target::default()
        };
        let setting = TargetSetting { drained_ms: Some(10_000), ..TargetSetting::default() };
        let drained = Target { weight: 0, setting: Some(setting), ..target("c:1", "drained", vec![]) };
        let targets = vec![
            target("a:1", "up", vec![node("n1", 1, ""), node("n2", 1, "")]),
            target("b:1", "partly up", vec![node("n1", 1, ""), node("n2", 0, "refused\u{1b}[31m")]),
            Target { pools: vec![], ..drained },
        ];
        let reply = ListTargetsReply { targets, now_ms: 70_000, ..ListTargetsReply::default() };
        let output = Output::new(Format::Table, false, true, ColorChoice::Never);
        assert_eq!(
            render(&reply, &output),
            "\
APP  TARGET  POOL             WEIGHT  STATE           NODES
web  a:1     default             100  up              2/2 reach it
web  b:1     default             100  partly up       1/2 reach it
web  c:1     not in the spec       0  drained for 1m  -
! n2: b:1: refused\u{fffd}[31m
"
        );
    }
}
