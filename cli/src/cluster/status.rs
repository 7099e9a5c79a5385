//! `flotilla cluster status`: shows the leader, the replication lag and the remaining failure tolerance.

use flotilla_api::{
    health::ProblemKind,
    state::{ClusterHealth, HealthSource, NodeState, TrustState},
    v1::{self, ClusterStatusReply, HealthReply, Node},
};

use super::finalize;
use crate::{
    client::Client,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    health,
    humanize::{age, bytes},
    json, migration,
    output::Output,
    regions::{self, RegionOutput},
    style::Style,
    table::{self, number, or_dash, state, text},
    watch::{CommandOutput, watch},
};

/// Show the leader, the replication lag, and how many more nodes may fail
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster status
  flotilla cluster status --watch
  flotilla cluster status -o json | jq -r .leader

Exits with 4 if no leader responds.")]
pub(crate) struct Args {
    /// Keep running and show every change
    #[arg(short, long)]
    watch: bool,
}

const COLUMNS: [&str; 9] =
    ["NODE", "ZONE", "ROLE", "STATE", "VERSION", "APPLIED", "BEHIND", "STORE", "CONNS"];

/// The text that the summary of `flotilla cluster status` shows instead of the number of tolerated node failures when
/// less than a majority of the Raft voters is available.
const BLOCKED: &str = "changes are blocked";
const INSECURE_WARNING: &str = "this cluster is insecure: anyone who can reach port 7400 of its nodes can change everything; \
                    enable mTLS with `flotilla cluster secure`";
const SECURING_WARNING: &str = "this cluster is still insecure: run `flotilla cluster secure` to finish enabling mTLS, or add --undo to cancel";

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    if globals.has_regions() {
        return regions::show(globals, "ClusterStatus", args.watch, async |region| {
            let (reply, health, format) = fetch(&region.globals, &region.globals.client()).await?;
            let exit = exit_of(&reply);
            Ok(RegionOutput {
                header: format!("{}\n", render_summary(&reply, health.as_ref(), globals.output.stdout)),
                columns: COLUMNS.to_vec(),
                rows: reply.nodes.iter().map(|node| row(node, reply.commit)).collect(),
                footer: render_warnings(&reply, health.as_ref(), &globals.output)
                    + &format.as_ref().map(|format| finalize::describe(format) + "\n").unwrap_or_default(),
                json: document(&reply, health.as_ref(), format.as_ref()),
                exit,
            })
        })
        .await;
    }
    let client = globals.client();
    let to_output = |(reply, health, format): &Fetched| CommandOutput {
        kind: "ClusterStatus",
        json: document(reply, health.as_ref(), format.as_ref()),
        text: render(reply, health.as_ref(), &globals.output)
            + &format.as_ref().map(|format| finalize::describe(format) + "\n").unwrap_or_default(),
    };
    if args.watch {
        return watch(&globals.output, async || Ok(to_output(&fetch(globals, &client).await?))).await;
    }
    let fetched = fetch(globals, &client).await?;
    to_output(&fetched).print(&globals.output)?;
    Ok(exit_of(&fetched.0))
}

/// The status of the cluster with its nodes sorted by name, the health of the fleet if a leader provides it, and the
/// format of its data.
type Fetched = (ClusterStatusReply, Option<HealthReply>, Option<v1::Format>);

async fn fetch(globals: &GlobalArgs, client: &Client) -> Result<Fetched, Failure> {
    let mut reply = client.cluster_status().await?;
    reply.nodes.sort_by(|one, other| one.name.cmp(&other.name));
    let mut health = if is_from_leader(&reply) { health::fetch(client).await.ok() } else { None };
    if let Some(health) = &mut health {
        health::add_context_to_hints(&mut health.problems, globals);
    }
    Ok((reply, health, migration::fetch_format(client).await.ok()))
}

fn document(
    reply: &ClusterStatusReply,
    health: Option<&HealthReply>,
    format: Option<&v1::Format>,
) -> serde_json::Value {
    let mut document = json::cluster(reply);
    document["fleetHealth"] = health.map(health::fleet_json).into();
    document["format"] = format.map(finalize::to_json).into();
    document
}

fn exit_of(reply: &ClusterStatusReply) -> Exit {
    if is_from_leader(reply) && reply.health() != ClusterHealth::NoQuorum {
        Exit::Done
    } else {
        Exit::NoLeader
    }
}

fn render(reply: &ClusterStatusReply, health: Option<&HealthReply>, output: &Output) -> String {
    let rows = reply.nodes.iter().map(|node| row(node, reply.commit)).collect();
    let nodes = table::render(output.stdout, output.headers.then_some(&COLUMNS[..]), rows);
    format!(
        "{}\n{nodes}{}",
        render_summary(reply, health, output.stdout),
        render_warnings(reply, health, output)
    )
}

/// Renders the alarms, problems and warnings below the node table.
fn render_warnings(reply: &ClusterStatusReply, health: Option<&HealthReply>, output: &Output) -> String {
    let style = output.stdout;
    let problems = match health {
        Some(health) => health::render_problems(
            health.problems.iter().filter(|one| one.kind() != ProblemKind::Alarm),
            output,
        ),
        None => reply.troubles.iter().map(|problem| format!("{} {problem}\n", style.yellow("!"))).collect(),
    };
    let security_warning = match reply.trust() {
        Some(TrustState::Open) => format!("{} {INSECURE_WARNING}\n", style.yellow("!")),
        Some(TrustState::Securing) => format!("{} {SECURING_WARNING}\n", style.yellow("!")),
        Some(TrustState::Closed) | None => String::new(),
    };
    super::alarm::render(&reply.alarms, style) + &problems + &security_warning
}

fn render_summary(reply: &ClusterStatusReply, health: Option<&HealthReply>, style: Style) -> String {
    let name = style.bold(&reply.name);
    let (term, commit) = (reply.term, reply.commit);
    let answered_by = &reply.answered_by;
    if !is_from_leader(reply) {
        // Nodes report only to the leader, so the responding node does not know which nodes are up.
        let leader = match reply.leader {
            0 => style.red(&format!("{answered_by} has no leader")),
            _ => style.red(&format!("leader {} is unreachable from {answered_by}", reply.leader_name)),
        };
        return format!("{name}   {leader} (term {term})   {} voters   commit {commit}", reply.voters);
    }
    if reply.health() == ClusterHealth::NoQuorum {
        let state = style.red(&format!("{answered_by} has no quorum"));
        return format!(
            "{name}   {state} (term {term})   {}/{} voters   commit {commit}   {}",
            reply.voters_live,
            reply.voters,
            style.red(BLOCKED)
        );
    }
    let fleet_state =
        health.filter(|health| health.source() == HealthSource::Leader).map(|health| &health.state);
    let health = health::render_state(fleet_state.unwrap_or(&reply.health), style);
    let tolerates = match reply.tolerates {
        0 if reply.voters_live <= reply.voters / 2 => style.red(BLOCKED),
        0 => style.yellow("tolerates no failure"),
        1 => "tolerates 1 more failure".to_owned(),
        more => format!("tolerates {more} more failures"),
    };
    format!(
        "{name}   {health}   {}/{} voters   leader {answered_by} (term {term})   commit {commit}   {tolerates}",
        reply.voters_live, reply.voters,
    )
}

/// Whether the reply to `cluster status` came from the leader. A follower answers the request itself only if it could
/// not reach the leader.
fn is_from_leader(reply: &ClusterStatusReply) -> bool {
    reply.leader != 0 && reply.answered_by == reply.leader_name
}

fn row(node: &Node, commit: u64) -> Vec<table::TableCell> {
    let has_reported = node.report_age_ms.is_some();
    let if_reported = |value: String| if has_reported { value } else { "-".to_owned() };
    let shown_state = match (health::node_state(node), node.report_age_ms) {
        (state, Some(ms)) if health::is_unreachable(node) => {
            format!("{} for {})", state.trim_end_matches(')'), age(ms))
        }
        _ if node.state() == NodeState::Draining => node.state.clone(),
        (state, _) => state.to_owned(),
    };
    vec![
        text(&node.name),
        text(or_dash(&node.zone)),
        text(or_dash(&node.role)),
        state(&shown_state),
        text(or_dash(&node.version)),
        number(if_reported(node.applied.to_string())),
        number(if_reported(commit.saturating_sub(node.applied).to_string())),
        number(health::if_current(node, bytes(node.store_bytes))),
        number(health::if_current(node, node.connections.to_string())),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn output() -> Output {
        Output {
            format: Format::Table,
            quiet: false,
            headers: true,
            stdout: Style::PLAIN,
            stderr: Style::PLAIN,
        }
    }

    fn node(name: &str, role: &str, state: &str, applied: u64, report_age_ms: Option<u64>) -> Node {
        Node {
            name: name.to_owned(),
            zone: "fra-1".to_owned(),
            role: role.to_owned(),
            state: state.to_owned(),
            version: "0.1.0".to_owned(),
            applied,
            connections: 61,
            store_bytes: 11_744_051,
            report_age_ms,
            ..Node::default()
        }
    }

    #[test]
    fn the_status_shows_the_leader_the_lag_and_unreachable_nodes() {
        let reply = ClusterStatusReply {
            name: "fra".to_owned(),
            leader: 2,
            leader_name: "n2".to_owned(),
            answered_by: "n2".to_owned(),
            term: 7,
            commit: 18442,
            voters: 3,
            voters_live: 2,
            health: "degraded".to_owned(),
            nodes: vec![
                node("n1", "follower", "ready", 18440, Some(100)),
                node("n2", "leader", "ready", 18442, Some(0)),
                node("n3", "follower", "unreachable", 18000, Some(192_000)),
                node("n4", "learner", "unreachable", 0, None),
            ],
            troubles: vec!["app web: 2 of 3 nodes serve it: n3: it has not reported for 192 s".to_owned()],
            ..ClusterStatusReply::default()
        };
        assert_eq!(
            render(&reply, None, &output()),
            "\
fra   degraded   2/3 voters   leader n2 (term 7)   commit 18442   tolerates no failure
NODE  ZONE   ROLE      STATE                         VERSION  APPLIED  BEHIND    STORE  CONNS
n1    fra-1  follower  ready                         0.1.0      18440       2  11.2MiB     61
n2    fra-1  leader    ready                         0.1.0      18442       0  11.2MiB     61
n3    fra-1  follower  down (unreachable for 3m12s)  0.1.0      18000     442        -      -
n4    fra-1  learner   down (unreachable)            0.1.0          -       -        -      -
! app web: 2 of 3 nodes serve it: n3: it has not reported for 192 s
"
        );
    }

    #[test]
    fn a_leader_without_a_majority_does_not_report_a_failure_tolerance() {
        for (health, expected) in [
            ("no quorum", "fra   n1 has no quorum (term 0)   1/3 voters   commit 0   changes are blocked"),
            ("degraded", "fra   degraded   1/3 voters   leader n1 (term 0)   commit 0   changes are blocked"),
        ] {
            let reply = ClusterStatusReply {
                name: "fra".to_owned(),
                leader: 1,
                leader_name: "n1".to_owned(),
                answered_by: "n1".to_owned(),
                voters: 3,
                voters_live: 1,
                health: health.to_owned(),
                ..ClusterStatusReply::default()
            };
            assert_eq!(render_summary(&reply, None, Style::PLAIN), expected);
        }
    }
}
