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
  flotilla balancer add nginx local --node n1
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
