//! `flotilla balancer add …` registers an external load balancer, whose backend list the leader then maintains.

use std::time::Duration;

use clap::Subcommand;
use flotilla_api::{
    state::BalancerState,
    v1::{Balancer, BalancerStatus, PutBalancerRequest, balancer},
};
use tokio::time::{Instant, sleep};

use super::list::fetch_balancer;
use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    json,
};

/// How long the CLI waits for the leader to reach a newly added external load balancer, which may still be starting.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which the CLI polls the status of a newly added external load balancer.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub(crate) enum AddCommand {
    Haproxy(Haproxy),
    Envoy(Envoy),
    AgentCheck(AgentCheck),
    TcpCheck(TcpCheck),
}

#[derive(Debug, clap::Args)]
struct CommonArgs {
    /// Name of the balancer in the fleet: a-z, 0-9 and `-`
    name: String,
    /// App to sync to the balancer; may be repeated [default: all apps, including future ones]
    #[arg(long = "app", value_name = "APP")]
    apps: Vec<String>,
    #[command(flatten)]
    front: super::FrontArgs,
    /// Minimum interval between two updates, such as 5s
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    min_interval: Option<Duration>,
    /// Change the settings of the existing balancer with this name
    #[arg(long)]
    replace: bool,
}

/// HAProxy, through its runtime API
///
/// The leader pushes the nodes that serve each port to HAProxy within milliseconds, and again after a reload. HAProxy
/// needs one backend per port, named like `tcp_443`. In each backend, the fleet manages the servers whose names start
/// with the prefix and leaves all others alone. It fills the slots defined by a `server-template` in the configuration,
/// and adds servers at run time when no slot is free.
///
/// HAProxy needs a `stats socket ipv4@ADDRESS:PORT level admin` on a network that only the nodes can reach. See
/// deploy/load-balancer for a complete example configuration.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer add haproxy edge --address 10.0.0.9:9999 --app web
  flotilla balancer add haproxy edge --address /run/haproxy/admin.sock --node n1 --backend 'be_{app}'")]
pub(crate) struct Haproxy {
    #[command(flatten)]
    common: CommonArgs,
    /// The `stats socket` of HAProxy: HOST:PORT, or a path, which needs --node
    #[arg(long, value_name = "ADDRESS")]
    address: String,
    /// Node that connects to HAProxy [default: the current leader]
    #[arg(long)]
    node: Option<String>,
    /// Template for backend names; {app} expands to the name of the service, such as tcp_443
    #[arg(long, default_value = "{app}", value_name = "TEMPLATE")]
    backend: String,
    /// Name prefix of the HAProxy backend servers that the fleet manages
    #[arg(long, default_value = "flotilla")]
    prefix: String,
    /// Options for servers that are added at run time; send-proxy-v2 is appended if the app accepts the PROXY protocol,
    /// unless the options include no-send-proxy-v2
    #[arg(long, default_value = "check inter 1s fall 2 rise 2", allow_hyphen_values = true)]
    options: String,
}

/// Envoy proxies, which subscribe to endpoints over gRPC
///
/// Every node runs an xDS server without TLS on this port, at the same address as its cluster port. It supports ADS and
/// EDS, both state-of-the-world and incremental. The `service_name` of an EDS cluster names a port, such as `tcp_443`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer add envoy mesh --port 7403
  flotilla balancer add envoy mesh --port 7403 --admin 10.0.0.9:9901")]
pub(crate) struct Envoy {
    #[command(flatten)]
    common: CommonArgs,
    /// xDS port that each node opens for Envoy
    #[arg(long)]
    port: u16,
    /// HOST:PORT of an Envoy admin interface, used to verify its actual endpoints; may be repeated [default: trust
    /// Envoy's acknowledgements]
    #[arg(long, value_name = "ADDRESS")]
    admin: Vec<String>,
}

/// HAProxy agent checks, served on one port of each node
///
/// With `agent-check agent-port PORT agent-send "port=443\n"` on the server line, HAProxy polls each node for the state
/// of a port, or of an app if it sends its name. The response marks the node as up, draining or down. With a single
/// --app, HAProxy does not need to send anything.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer add agent-check edge-agents --port 7402")]
pub(crate) struct AgentCheck {
    #[command(flatten)]
    common: CommonArgs,
    /// Port that each node opens for the checks
    #[arg(long)]
    port: u16,
}

/// A port on each node that is open while the node serves an app, for balancers with TCP health checks
///
/// The balancer must support a health check port that differs from the port that it forwards to.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer add tcp-check web-check --port 7410 --app web --closes-on-drain")]
pub(crate) struct TcpCheck {
    #[command(flatten)]
    common: CommonArgs,
    /// Port that each node opens for the load balancer's health checks
    #[arg(long)]
    port: u16,
    /// Close the port as soon as the node starts draining, not only when it stops serving; omit this for balancers that
    /// reset existing sessions when a health check fails
    #[arg(long)]
    closes_on_drain: bool,
}

pub(crate) async fn run(command: AddCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    use balancer::Kind;
    let (common, kind) = match command {
        AddCommand::Haproxy(Haproxy { common, address, node, backend, prefix, options }) => {
            let node = node.unwrap_or_default();
            (common, Kind::Haproxy(balancer::Haproxy { address, node, backend, prefix, options }))
        }
        AddCommand::Envoy(Envoy { common, port, admin }) => {
            (common, Kind::Envoy(balancer::Envoy { port: port.into(), admin }))
        }
        AddCommand::AgentCheck(AgentCheck { common, port }) => {
            (common, Kind::AgentCheck(balancer::AgentCheck { port: port.into() }))
        }
        AddCommand::TcpCheck(TcpCheck { common, port, closes_on_drain }) => {
            (common, Kind::TcpCheck(balancer::TcpCheck { port: port.into(), closes_on_drain }))
        }
    };
    let interval = common.min_interval.unwrap_or_default();
    let balancer = Balancer {
        name: common.name,
        apps: common.apps,
        min_interval_ms: u64::try_from(interval.as_millis()).unwrap_or(u64::MAX),
        kind: Some(kind),
        labels: common.front.labels.into_iter().collect(),
        hide_clients: common.front.hide_clients,
    };
    let client = globals.client();
    let request = PutBalancerRequest {
        request: Some(client.request_id()),
        balancer: Some(balancer.clone()),
        replace: common.replace,
    };
    client
        .write(globals.request_timeout(), async |channel| fleet(channel).put_balancer(request.clone()).await)
        .await?;
    let status = wait_for_first_sync(&client, &balancer.name).await;
    let reason = status
        .filter(|status| status.state() == BalancerState::Failing)
        .map(|status| status.problems.join("; "));
    globals.output.emit_change(
        client.has_changed(),
        "BalancerAdded",
        || json::balancer(&balancer),
        |style| match &reason {
            None => format!("{} balancer {} was added and is kept in sync", style.green("✓"), balancer.name),
            Some(reason) => format!(
                "{} balancer {} was added and will be synced once it is reachable: {reason}",
                style.yellow("!"),
                balancer.name
            ),
        },
    )?;
    globals.output.note(format!("Check its status with:  flotilla balancer describe {}", balancer.name));
    Ok(Exit::Done)
}

/// Polls the status of a newly added external load balancer until the leader has contacted it successfully, or the
/// timeout `FIRST_SYNC_TIMEOUT` has passed. Returns `None` if the status cannot be fetched.
async fn wait_for_first_sync(client: &Client, name: &str) -> Option<BalancerStatus> {
    let deadline = Instant::now() + FIRST_SYNC_TIMEOUT;
    loop {
        let status = fetch_balancer(client, name).await.ok()?;
        if !matches!(status.state(), Some(BalancerState::Unknown | BalancerState::Failing))
            || Instant::now() >= deadline
        {
            return Some(status);
        }
        sleep(POLL_INTERVAL).await;
    }
}
