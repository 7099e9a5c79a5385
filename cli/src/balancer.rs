//! `flotilla balancer …`: manages the external load balancers that the fleet keeps in sync.

mod activate;
mod add;
mod describe;
mod export;
mod list;
mod remove;

use clap::Subcommand;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, Subcommand)]
pub(crate) enum BalancerCommand {
    List(list::Args),
    Describe(describe::Args),
    /// Add an external load balancer to keep in sync
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla balancer add haproxy edge --address 10.0.0.9:9999 --app web
  flotilla balancer add envoy mesh --port 7403
  flotilla balancer add agent-check edge-agents --port 7402
  flotilla balancer add tcp-check web-check --port 7410 --app web"
    )]
    Add(add::AddCommand),
    Activate(activate::Args),
    Remove(remove::Args),
    Export(export::Args),
}

pub(crate) fn run(command: BalancerCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        BalancerCommand::List(args) => globals.block_on(list::run(args, globals)),
        BalancerCommand::Describe(args) => globals.block_on(describe::run(args, globals)),
        BalancerCommand::Add(command) => globals.block_on(add::run(command, globals)),
        BalancerCommand::Activate(args) => globals.block_on(activate::run(args, globals)),
        BalancerCommand::Export(args) => globals.block_on(export::run(args, globals)),
        BalancerCommand::Remove(args) => globals.block_on(remove::run(args, globals)),
    }
}

/// The options that an export and a registered load balancer share.
#[derive(Debug, clap::Args)]
struct FrontArgs {
    /// Only the nodes with this label, or with `KEY=` those without it; may be repeated. Needed where
    /// `placement.require` gives the nodes of a port different apps
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = crate::node::parse_label)]
    labels: Vec<(String, String)>,
    /// Accept that rules about addresses, such as allow lists, see the load balancer's address instead of the client's
    #[arg(long)]
    hide_clients: bool,
}
