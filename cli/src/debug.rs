//! `flotilla debug …`: collects diagnostics for bug reports.

mod dump;

use clap::Subcommand;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    Dump(dump::Args),
}

pub(crate) fn run(command: DebugCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        DebugCommand::Dump(args) => globals.block_on(dump::run(args, globals)),
    }
}
