//! `flotilla balancer add …`

use std::time::Duration;

use clap::Subcommand;
use flotilla_api::v1::{Balancer, BalancerStatus, PutBalancerRequest, balancer};
use tokio::time::{Instant, sleep};

use super::list::fetch_balancers;
use crate::{
    args::GlobalArgs,
    client::{Client, fleet},
    exit::{Exit, Failure},
    json,
};

/// How long to wait until the leader has reached a new balancer, which may be starting.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two checks of a new balancer.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub(crate) enum AddCommand {
    Haproxy(Haproxy),
    Envoy(Envoy),
    Nginx(Nginx),
    AgentCheck(AgentCheck),
    TcpCheck(TcpCheck),
}

#[derive(Debug, clap::Args)]
struct CommonArgs {
    /// Name of the balancer in the fleet: a-z, 0-9 and `-`
    name: String,
    /// App that the balancer is told about; may be repeated [default: all apps, later ones too]
    #[arg(long = "app", value_name = "APP")]
    apps: Vec<String>,
    /// Shortest time between two changes, such as 5s
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    min_interval: Option<Duration>,
    /// Change the settings of the existing balancer with this name
    #[arg(long)]
    replace: bool,
}

/// HAProxy, over its runtime API
///
/// The leader tells HAProxy within milliseconds where each app serves, and again after a reload. HAProxy needs a
/// backend for each port of an app. In it, the fleet manages the servers whose names begin with the prefix, and leaves
/// all others alone. It uses slots, which a `server-template` of the configuration makes, and adds servers at run time
/// when no slot is free.
///
/// HAProxy needs a `stats socket ipv4@ADDRESS:PORT level admin` in a network that only the nodes reach.
/// deploy/load-balancer has a whole file to start from.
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
    /// Node that talks to HAProxy [default: the leader, whichever node that is]
    #[arg(long)]
    node: Option<String>,
    /// Names of the backends; {app} is the app, and APP-PORT for its second and later ports
    #[arg(long, default_value = "{app}", value_name = "TEMPLATE")]
    backend: String,
    /// Beginning of the names of the fleet's servers
    #[arg(long, default_value = "flotilla")]
    prefix: String,
    /// Settings of servers that are added at run time; send-proxy-v2 is added where the app takes PROXY headers, unless
    /// they say no-send-proxy-v2
    #[arg(long, default_value = "check inter 1s fall 2 rise 2", allow_hyphen_values = true)]
    options: String,
}

/// Envoy proxies, which subscribe to endpoints over gRPC
///
/// Every node becomes an xDS server on the port, at the address of its cluster port, without TLS: ADS and EDS, state of
/// the world and incremental. The `service_name` of an EDS cluster is the app, and APP-PORT for its second and later
/// ports.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer add envoy mesh --port 7403
  flotilla balancer add envoy mesh --port 7403 --admin 10.0.0.9:9901")]
pub(crate) struct Envoy {
    #[command(flatten)]
    common: CommonArgs,
    /// Port that each node opens for the Envoys
    #[arg(long)]
    port: u16,
    /// HOST:PORT of an Envoy's admin interface, to see what it really has; may be repeated [default: believe what the
    /// Envoy acknowledges]
    #[arg(long, value_name = "ADDRESS")]
    admin: Vec<String>,
}

/// nginx with its stream module, on the machine of a node
///
/// The node writes a file with the upstreams, has nginx test it, reloads nginx and waits for the new workers. The
/// section `[nginx]` of its node.toml says where the file and the program are, and deploy/load-balancer which rights the
/// node needs. For an nginx elsewhere see `flotilla lb export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer add nginx local --node n1 --min-interval 5s")]
pub(crate) struct Nginx {
    #[command(flatten)]
    common: CommonArgs,
    /// Node on whose machine nginx runs
    #[arg(long)]
    node: String,
}

/// HAProxy's agent checks, answered on one port of each node
///
/// HAProxy asks each node for the state of an app, by `agent-check agent-port PORT agent-send "APP\n"` behind the
/// server, and is told to use the node, to drain it, or to take it out. With a single --app HAProxy need not send its
/// name.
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

/// A port of each node that is open while an app serves there, for balancers that check TCP ports
///
/// The balancer must be able to check another TCP port than the one that it forwards to.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer add tcp-check web-check --port 7410 --app web --closes-on-drain")]
pub(crate) struct TcpCheck {
    #[command(flatten)]
    common: CommonArgs,
    /// Port that each node opens for the checks
    #[arg(long)]
    port: u16,
    /// Close the port as soon as the node drains, not only when it stops serving; leave this out for balancers that
    /// reset the sessions of a target whose check fails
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
        AddCommand::Nginx(Nginx { common, node }) => (common, Kind::Nginx(balancer::Nginx { node })),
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
    let reason = status.filter(|status| status.state == "failing").map(|status| status.problems.join("; "));
    globals.output.emit(
        "BalancerAdded",
        || json::balancer(&balancer),
        |style| match &reason {
            None => format!("{} balancer {} is told where apps serve", style.green("✓"), balancer.name),
            Some(reason) => format!(
                "{} balancer {} is told where apps serve as soon as it can be reached: {reason}",
                style.yellow("!"),
                balancer.name
            ),
        },
    )?;
    globals.output.note(format!("See how it is with:  flotilla balancer describe {}", balancer.name));
    Ok(Exit::Done)
}

/// Status of the balancer once the leader has reached it, or has tried for a while; `None` if no node can say.
async fn wait_for_first_sync(client: &Client, name: &str) -> Option<BalancerStatus> {
    let deadline = Instant::now() + FIRST_SYNC_TIMEOUT;
    loop {
        let all = fetch_balancers(client).await.ok()?;
        let has_name =
            |status: &BalancerStatus| status.balancer.as_ref().is_some_and(|known| known.name == name);
        let status = all.into_iter().find(has_name)?;
        if !matches!(status.state.as_str(), "unknown" | "failing") || Instant::now() >= deadline {
            return Some(status);
        }
        sleep(POLL_INTERVAL).await;
    }
}
