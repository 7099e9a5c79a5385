//! `flotilla rollout …`: lists, watches and controls the rollouts of apps.

mod control;
mod list;
mod status;

use clap::Subcommand;
use flotilla_api::v1::steer_rollout_request::Word;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, Subcommand)]
pub(crate) enum RolloutCommand {
    List(list::Args),
    Status(status::Args),
    Pause(control::PauseArgs),
    Resume(control::ResumeArgs),
    Promote(control::PromoteArgs),
    Abort(control::AbortArgs),
}

pub(crate) fn run(command: RolloutCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        RolloutCommand::List(args) => globals.block_on(list::run(args, globals)),
        RolloutCommand::Status(args) => globals.block_on(status::run(args, globals)),
        RolloutCommand::Pause(args) => {
            globals.block_on(control::run(args.target, Word::Pause, false, globals))
        }
        RolloutCommand::Resume(args) => {
            globals.block_on(control::run(args.target, Word::Resume, false, globals))
        }
        RolloutCommand::Promote(args) => {
            let action = if args.full { Word::PromoteInFull } else { Word::Promote };
            globals.block_on(control::run(args.target, action, false, globals))
        }
        RolloutCommand::Abort(args) => {
            globals.block_on(control::run(args.target, Word::Abort, args.force, globals))
        }
    }
}
