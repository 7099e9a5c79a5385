//! The tree of subcommands. Each subcommand defines its own flags.

use clap::{Command, CommandFactory as _, Parser, Subcommand};

use crate::{
    app, audit, balancer, ban, bench, cert, check, cluster, complete, completion, context, debug, dev,
    events, explain, globals::RawGlobalArgs, logs, man, node, proxy, rollout, secret, status, sync, tap,
    target, team, top, whoami,
};

mod help;

#[derive(Debug, Parser)]
#[command(
    name = "flotilla",
    version,
    about = "A clustered L4/L7 reverse proxy",
    long_about = "A clustered L4/L7 reverse proxy: every node proxies traffic, and the nodes use Raft to decide which \
                  app listens where.",
    after_help = "Examples:
  flotilla dev                              run three nodes and a demo app on this machine
  flotilla app apply -f web.toml            create or update apps and wait until they are serving
  flotilla status                           show the health of the whole fleet

Exit codes:
  0 done         1 failed       2 usage or invalid spec    3 unreachable    4 no leader
  5 version conflict            6 not found                7 still in progress at --timeout
  10 changes pending (app plan --exit-code)                130 interrupted",
    subcommand_required = true,
    arg_required_else_help = true,
    max_term_width = 110
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) globals: RawGlobalArgs,
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    Dev(dev::Args),
    /// Run a node, and list, drain or remove the nodes of a cluster
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla node run -f /etc/flotilla/node.toml
  flotilla node list --watch"
    )]
    Node(node::NodeCommand),
    Proxy(proxy::Args),
    /// Create a cluster, add nodes to it and show its health
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster init --name fra
  flotilla --addr 10.0.0.2 cluster join 10.0.0.1
  flotilla cluster status"
    )]
    Cluster(cluster::ClusterCommand),
    /// Manage the apps that the fleet serves
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla app plan -f web.toml
  flotilla app apply -f web.toml
  flotilla app rollback web"
    )]
    App(app::AppCommand),
    /// Watch and control app rollouts
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla rollout list
  flotilla rollout status web --watch"
    )]
    Rollout(rollout::RolloutCommand),
    /// Add, remove and replace targets, drain them for maintenance, and set their weights
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla target list web
  flotilla target drain web 10.0.0.11:3000"
    )]
    Target(target::TargetCommand),
    /// Ban client addresses on all nodes for a limited time
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla ban add 192.0.2.0/24 --for 1h
  flotilla ban list
  flotilla ban remove 192.0.2.0/24"
    )]
    Ban(ban::BanCommand),
    /// Purge the HTTP cache
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cache purge shop --url https://shop.example/products/7
  flotilla cache purge shop --tag product-7"
    )]
    Cache(crate::cache::CacheCommand),
    Sync(sync::Args),
    /// Keep external load balancers in sync with the nodes that serve each app
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla balancer list
  flotilla balancer add haproxy edge --address 10.0.0.9:9999 --app web
  flotilla balancer export nginx --servers-only --file /etc/nginx/flotilla.conf --watch --exec 'nginx -s reload'"
    )]
    Balancer(balancer::BalancerCommand),
    Status(status::Args),
    Dashboard(crate::dashboard::Args),
    Top(top::Args),
    Tap(tap::Args),
    Check(check::Args),
    Logs(logs::Args),
    Events(events::Args),
    Audit(audit::Args),
    /// Store encrypted keys and passwords in the fleet, for specs to reference as secret:NAME
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla secret put shop -f shop.pem       then, in a spec: certificate = \"secret:shop\"
  flotilla secret list"
    )]
    Secret(secret::SecretCommand),
    /// Manage teams that share the fleet: their grants, quotas and apps
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla team add shop --host '*.shop.example' --port 443 --target-net 10.1.0.0/16 --max-apps 50
  flotilla cluster user add ann --role deployer --team shop"
    )]
    Team(Box<team::TeamCommand>),
    /// Manage your customers' own domains
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla domain add shop.customer.example --app sites --wait
  flotilla domain list --app sites"
    )]
    Domain(crate::domain::DomainCommand),
    /// Manage the TLS certificates that all nodes serve
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cert import shop.example --cert shop.pem --key shop.key
  flotilla cert list"
    )]
    Cert(cert::CertCommand),
    /// Manage your client certificates for secured (mTLS) clusters
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla context list
  flotilla context export fra | ssh laptop flotilla context add fra"
    )]
    Context(context::ContextCommand),
    Whoami(whoami::Args),
    /// Send test traffic through a proxy and count the responses
    ///
    /// `flotilla ping` is short for `flotilla bench ping`.
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla bench ping http://localhost:8080
  flotilla bench balance http://localhost:8080 -n 300"
    )]
    Bench(bench::BenchCommand),
    #[command(hide = true)]
    Ping(bench::PingArgs),
    #[command(hide = true)]
    Balance(bench::BalanceArgs),
    #[command(hide = true)]
    Simulate(bench::SimulateArgs),
    /// Collect diagnostics for troubleshooting
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla debug dump -o report.tar.gz"
    )]
    Debug(debug::DebugCommand),
    Completion(completion::Args),
    #[command(name = "__complete", hide = true)]
    Complete(complete::Args),
    Man(man::Args),
    Explain(explain::Args),
    /// Print the version
    #[command(after_help = "Examples:
  flotilla version -o json")]
    Version,
}

/// Returns the CLI's clap command tree, with subcommand aliases and with the subcommands grouped in `--help`.
pub(crate) fn command() -> Command {
    help::group_commands(with_aliases(Cli::command()))
}

/// Gives every `list` subcommand the alias `ls`, and every `remove` or `delete` the alias `rm`.
fn with_aliases(command: Command) -> Command {
    let command = match command.get_name() {
        "list" => command.visible_alias("ls"),
        "remove" | "delete" => command.visible_alias("rm"),
        _ => command,
    };
    command.mut_subcommands(with_aliases)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_tree_is_consistent() {
        command().debug_assert();
    }
}
