//! `flotilla target …`: lists, adds, removes, replaces, drains and reweights individual targets of an app.

mod drain_and_weight;
mod edit;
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
    Add(edit::AddArgs),
    Remove(edit::RemoveArgs),
    Set(edit::SetArgs),
    Drain(drain_and_weight::DrainArgs),
    Undrain(drain_and_weight::UndrainArgs),
    Weight(drain_and_weight::WeightArgs),
}

pub(crate) fn run(command: TargetCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        TargetCommand::List(args) => globals.block_on(list::run(args, globals)),
        TargetCommand::Add(args) => globals.block_on(edit::add(args, globals)),
        TargetCommand::Remove(args) => globals.block_on(edit::remove(args, globals)),
        TargetCommand::Set(args) => globals.block_on(edit::set(args, globals)),
        TargetCommand::Drain(args) => globals.block_on(drain_and_weight::drain(args, globals)),
        TargetCommand::Undrain(args) => globals.block_on(drain_and_weight::undrain(args, globals)),
        TargetCommand::Weight(args) => globals.block_on(drain_and_weight::weight(args, globals)),
    }
}
