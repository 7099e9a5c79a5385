//! `flotilla target …`: lists, adds, removes, drains and reweights individual targets of an app.

mod add_and_remove;
mod drain_and_weight;
mod endpoints;
mod list;
mod wait;

use clap::Subcommand;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, Subcommand)]
pub(crate) enum TargetCommand {
    List(list::Args),
    Add(add_and_remove::AddArgs),
    Remove(add_and_remove::RemoveArgs),
    Drain(drain_and_weight::DrainArgs),
    Undrain(drain_and_weight::UndrainArgs),
    Weight(drain_and_weight::WeightArgs),
}

pub(crate) fn run(command: TargetCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        TargetCommand::List(args) => globals.block_on(list::run(args, globals)),
        TargetCommand::Add(args) => globals.block_on(add_and_remove::add(args, globals)),
        TargetCommand::Remove(args) => globals.block_on(add_and_remove::remove(args, globals)),
        TargetCommand::Drain(args) => globals.block_on(drain_and_weight::drain(args, globals)),
        TargetCommand::Undrain(args) => globals.block_on(drain_and_weight::undrain(args, globals)),
        TargetCommand::Weight(args) => globals.block_on(drain_and_weight::weight(args, globals)),
    }
}
