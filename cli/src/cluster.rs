//! `flotilla cluster …`: makes a cluster, adds nodes to it and shows its health.

mod alarm;
mod backup;
mod ca;
mod file;
mod init;
mod join;
mod recover;
mod recovery_key;
mod rejoin;
mod restore;
mod secure;
mod status;
mod token;
mod user;
mod verify;
mod vote;

use clap::Subcommand;

use crate::{
    args::Shell,
    exit::{Exit, Failure},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    Init(init::Args),
    Join(join::Args),
    /// Look after the authority that signs the certificates of a closed cluster
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster ca rotate"
    )]
    Ca(ca::Verb),
    Secure(secure::Args),
    Status(status::Args),
    Backup(backup::Args),
    Verify(verify::Args),
    Restore(restore::Args),
    /// Manage the key that lets a backup restore secrets, certificates and users into a new cluster
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster recovery-key create fra.key"
    )]
    RecoveryKey(recovery_key::Verb),
    Recover(recover::Args),
    Rejoin(rejoin::Args),
    /// List and clear alarms about replicas that disagree
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster alarm list"
    )]
    Alarm(alarm::Verb),
    Promote(vote::Promote),
    Demote(vote::Demote),
    TransferLeader(vote::TransferLeader),
    /// Let nodes into a closed cluster by a secret
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster token create > join.token"
    )]
    Token(token::Verb),
    /// Say who may do what in a closed cluster
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster user add ann --role deployer"
    )]
    User(user::Verb),
}

pub(crate) fn run(verb: Verb, shell: &Shell) -> Result<Exit, Failure> {
    match verb {
        Verb::Init(args) => shell.block_on(init::run(args, shell)),
        Verb::Ca(verb) => shell.block_on(ca::run(verb, shell)),
        Verb::Join(args) => shell.block_on(join::run(args, shell)),
        Verb::Secure(args) => shell.block_on(secure::run(args, shell)),
        Verb::Status(args) => shell.block_on(status::run(args, shell)),
        Verb::Backup(args) => shell.block_on(backup::run(args, shell)),
        Verb::Verify(args) => verify::run(&args, shell),
        Verb::Restore(args) => shell.block_on(restore::run(args, shell)),
        Verb::RecoveryKey(verb) => shell.block_on(recovery_key::run(verb, shell)),
        Verb::Recover(args) => shell.block_on(recover::run(args, shell)),
        Verb::Rejoin(args) => shell.block_on(rejoin::run(args, shell)),
        Verb::Alarm(verb) => shell.block_on(alarm::run(verb, shell)),
        Verb::Promote(args) => shell.block_on(vote::promote(args, shell)),
        Verb::Demote(args) => shell.block_on(vote::demote(args, shell)),
        Verb::TransferLeader(args) => shell.block_on(vote::transfer_leader(args, shell)),
        Verb::Token(verb) => shell.block_on(token::run(verb, shell)),
        Verb::User(verb) => shell.block_on(user::run(verb, shell)),
    }
}
