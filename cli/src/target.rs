//! `flotilla target …`: lists, drains and reweights individual targets of an app, for example for maintenance.

mod list;
mod set;

use clap::Subcommand;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, Subcommand)]
pub(crate) enum TargetCommand {
    List(list::Args),
    Drain(set::DrainArgs),
    Undrain(set::UndrainArgs),
    Weight(set::WeightArgs),
}

pub(crate) fn run(command: TargetCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        TargetCommand::List(args) => globals.block_on(list::run(args, globals)),
        TargetCommand::Drain(args) => globals.block_on(set::drain(args, globals)),
        TargetCommand::Undrain(args) => globals.block_on(set::undrain(args, globals)),
        TargetCommand::Weight(args) => globals.block_on(set::weight(args, globals)),
    }
}
