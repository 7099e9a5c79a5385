//! `flotilla balancer list` lists the external load balancers and whether they are in sync.

use flotilla_api::{
    state::{BalancerState, DesiredServerState, ObservedServerState},
    v1::{BalancerServer, BalancerStatus, ListBalancersRequest, balancer::Kind},
};
use serde_json::json;

use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::age,
    json,
    output::{Format, Output},
    table::{self, number, or_dash, state, text},
    watch::{CommandOutput, watch},
};

/// List the external load balancers and whether they are in sync
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer list
  flotilla balancer list -o wide           show all problems in full
  flotilla balancer list --watch")]
pub(crate) struct Args {
    /// Keep running and show every change
    #[arg(short, long)]
    watch: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let fetch = async || {
        let balancers = fetch_balancers(&client).await?;
        Ok(CommandOutput {
            kind: "BalancerList",
            json: json!({ "items": json::list(&balancers, json::balancer_status) }),
            text: render(&balancers, &globals.output),
        })
    };
    if args.watch { watch(&globals.output, fetch).await } else { fetch().await?.print(&globals.output) }
}

async fn fetch_balancers(client: &Client) -> Result<Vec<BalancerStatus>, Failure> {
    let call = async |channel| fleet(channel).list_balancers(ListBalancersRequest {}).await;
    Ok(client.read(call).await?.balancers)
}

pub(super) async fn fetch_balancer(client: &Client, name: &str) -> Result<BalancerStatus, Failure> {
    let has_name =
        |status: &BalancerStatus| status.balancer.as_ref().is_some_and(|balancer| balancer.name == name);
    fetch_balancers(client).await?.into_iter().find(has_name).ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("there is no balancer `{name}`"))
            .code("E0320")
            .help("`flotilla balancer list` lists the balancers")
    })
}

/// Formats the kind and location of an external load balancer, such as `haproxy 10.0.0.9:9999`.
pub(super) fn format_kind(kind: Option<&Kind>) -> String {
    match kind {
        Some(Kind::Haproxy(haproxy)) => format!("haproxy {}", haproxy.address),
        Some(Kind::Envoy(envoy)) => format!("envoy :{}", envoy.port),
        Some(Kind::Nginx(nginx)) => format!("nginx at {}", nginx.node),
        Some(Kind::AgentCheck(check)) => format!("agent-check :{}", check.port),
        Some(Kind::TcpCheck(check)) => format!("tcp-check :{}", check.port),
        Some(Kind::Exported(_)) => "exported".to_owned(),
        None => "unknown".to_owned(),
    }
}

fn render(balancers: &[BalancerStatus], output: &Output) -> String {
    const COLUMNS: [&str; 8] =
        ["BALANCER", "KIND", "APPS", "STATE", "SERVERS", "PUSHED", "OBSERVED", "PROBLEM"];
    let row = |status: &BalancerStatus| {
        let balancer = status.balancer.clone().unwrap_or_default();
        let apps = if balancer.apps.is_empty() { "all".to_owned() } else { balancer.apps.join(",") };
        let ready_count =
            status.servers.iter().filter(|server| server.seen() == ObservedServerState::Ready).count();
        let servers = match status.clients.len() {
            0 => format!("{ready_count}/{}", status.servers.len()),
            clients => format!("{ready_count}/{} ({clients} connected)", status.servers.len()),
        };
        let ago = |ms: Option<u64>| ms.map_or("-".to_owned(), |ms| format!("{} ago", age(ms)));
        let problem = match (problems(status).as_slice(), output.format) {
            (problems, Format::Wide) => problems.join("; "),
            ([first, rest @ ..], _) if !rest.is_empty() => format!("{first} (+{} more)", rest.len()),
            (problems, _) => problems.concat(),
        };
        vec![
            text(&balancer.name),
            text(format_kind(balancer.kind.as_ref())),
            text(apps),
            state(&status.state),
            number(servers),
            text(ago(status.pushed_age_ms)),
            text(ago(status.observed_age_ms)),
            text(or_dash(&problem)),
        ]
    };
    table::render(output.stdout, output.headers.then_some(&COLUMNS[..]), balancers.iter().map(row).collect())
}

/// Returns the problems of an external load balancer, one line each, which explain why its observed state does not
/// match the state that the cluster wants it to have.
pub(super) fn problems(status: &BalancerStatus) -> Vec<String> {
    let reported =
        status.problems.iter().map(|problem| problem.split_whitespace().collect::<Vec<_>>().join(" "));
    let reported: Vec<String> = reported.collect();
    match status.state() {
        _ if !reported.is_empty() => reported,
        Some(BalancerState::Waiting) => vec!["no client has connected yet".to_owned()],
        Some(BalancerState::Drifting) => {
            let drifting = status.servers.iter().filter(|server| !is_in_desired_state(server));
            drifting
                .map(|entry| {
                    format!("{} of {} is {}, not {}", entry.node, entry.service, entry.seen, entry.wanted)
                })
                .collect()
        }
        _ => reported,
    }
}

fn is_in_desired_state(server: &BalancerServer) -> bool {
    use ObservedServerState::{Absent, Drain, Failing, Maint, Ready};
    match server.wanted() {
        Some(DesiredServerState::Ready) => matches!(server.seen(), Some(Ready | Failing)),
        Some(DesiredServerState::Drain | DesiredServerState::Down) => {
            matches!(server.seen(), Some(Drain | Maint | Absent))
        }
        Some(DesiredServerState::Unknown) | None => true,
    }
}

#[cfg(test)]
mod tests {
    use flotilla_api::v1::{Balancer, balancer};

    use super::*;
    use crate::style::Style;

    #[test]
    fn a_balancer_that_is_not_in_sync_shows_the_reason() {
        let server =
            |observed: &str| BalancerServer { seen: observed.to_owned(), ..BalancerServer::default() };
        let haproxy = balancer::Haproxy { address: "10.0.0.9:9999".to_owned(), ..Default::default() };
        let statuses = [
            BalancerStatus {
                balancer: Some(Balancer {
                    name: "edge".to_owned(),
                    apps: vec!["web".to_owned()],
                    kind: Some(Kind::Haproxy(haproxy)),
                    ..Balancer::default()
                }),
                state: "drifting".to_owned(),
                problems: vec!["No such backend.".to_owned(), "another".to_owned()],
                servers: vec![server("ready"), server("absent")],
                pushed_age_ms: Some(61_000),
                observed_age_ms: Some(300),
                ..BalancerStatus::default()
            },
            BalancerStatus {
                balancer: Some(Balancer {
                    name: "agents".to_owned(),
                    kind: Some(Kind::AgentCheck(balancer::AgentCheck { port: 7402 })),
                    ..Balancer::default()
                }),
                state: "asks".to_owned(),
                ..BalancerStatus::default()
            },
        ];
        let output = Output {
            format: Format::Table,
            quiet: false,
            headers: true,
            stdout: Style::PLAIN,
            stderr: Style::PLAIN,
        };
        assert_eq!(
            render(&statuses, &output),
            "\
BALANCER  KIND                   APPS  STATE     SERVERS  PUSHED    OBSERVED  PROBLEM
edge      haproxy 10.0.0.9:9999  web   drifting      1/2  1m1s ago  0s ago    No such backend. (+1 more)
agents    agent-check :7402      all   asks          0/0  -         -         -
"
        );
    }

    #[test]
    fn drifting_servers_are_listed_and_each_problem_is_one_line() {
        let server = |node: &str, desired: &str, observed: &str| BalancerServer {
            service: "web".to_owned(),
            node: node.to_owned(),
            wanted: desired.to_owned(),
            seen: observed.to_owned(),
            ..BalancerServer::default()
        };
        let servers = vec![
            server("n1", "ready", "failing"),
            server("n2", "drain", "ready"),
            server("n3", "down", "maint"),
        ];
        let status = |state: &str, problems: &[&str]| BalancerStatus {
            state: state.to_owned(),
            problems: problems.iter().map(|&problem| problem.to_owned()).collect(),
            servers: servers.clone(),
            ..BalancerStatus::default()
        };
        for (status, expected) in [
            (status("in sync", &[]), &[][..]),
            (status("drifting", &[]), &["n2 of web is ready, not drain"]),
            (status("failing", &["nginx -t:\n  [emerg] no"]), &["nginx -t: [emerg] no"]),
            (status("waiting", &[]), &["no client has connected yet"]),
        ] {
            assert_eq!(problems(&status), expected, "{status:?}");
        }
    }
}
