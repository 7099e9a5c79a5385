//! `flotilla cluster …`: creates a cluster, adds nodes to it and shows its health.

mod alarm;
mod backup;
mod backup_file;
mod ca;
pub(crate) mod finalize;
mod init;
mod join;
mod rebalance;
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
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    Init(init::Args),
    Join(join::Args),
    /// Manage the CA that signs the certificates of a secured (mTLS) cluster
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster ca rotate"
    )]
    Ca(ca::CaCommand),
    Secure(secure::Args),
    Status(status::Args),
    Finalize(finalize::Args),
    Backup(backup::Args),
    Verify(verify::Args),
    Restore(restore::Args),
    /// Manage the key that lets a backup restore secrets, certificates and users into a new cluster
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster recovery-key show"
    )]
    RecoveryKey(recovery_key::RecoveryKeyCommand),
    Recover(recover::Args),
    Rejoin(rejoin::Args),
    /// List and clear alarms about diverged replicas
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster alarm list"
    )]
    Alarm(alarm::AlarmCommand),
    Rebalance(rebalance::Args),
    Promote(vote::Promote),
    Demote(vote::Demote),
    TransferLeader(vote::TransferLeader),
    /// Manage the tokens with which nodes join a secured (mTLS) cluster
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster token create > join.token"
    )]
    Token(token::TokenCommand),
    /// Manage the users and roles of a secured (mTLS) cluster
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster user add ann --role deployer"
    )]
    User(user::UserCommand),
}

pub(crate) fn run(command: ClusterCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        ClusterCommand::Init(args) => globals.block_on(init::run(args, globals)),
        ClusterCommand::Ca(command) => globals.block_on(ca::run(command, globals)),
        ClusterCommand::Join(args) => globals.block_on(join::run(args, globals)),
        ClusterCommand::Secure(args) => globals.block_on(secure::run(args, globals)),
        ClusterCommand::Status(args) => globals.block_on(status::run(args, globals)),
        ClusterCommand::Finalize(args) => globals.block_on(finalize::run(args, globals)),
        ClusterCommand::Backup(args) => globals.block_on(backup::run(args, globals)),
        ClusterCommand::Verify(args) => verify::run(&args, globals),
        ClusterCommand::Restore(args) => globals.block_on(restore::run(args, globals)),
        ClusterCommand::RecoveryKey(command) => globals.block_on(recovery_key::run(command, globals)),
        ClusterCommand::Recover(args) => globals.block_on(recover::run(args, globals)),
        ClusterCommand::Rejoin(args) => globals.block_on(rejoin::run(args, globals)),
        ClusterCommand::Alarm(command) => globals.block_on(alarm::run(command, globals)),
        ClusterCommand::Rebalance(args) => globals.block_on(rebalance::run(args, globals)),
        ClusterCommand::Promote(args) => globals.block_on(vote::promote(args, globals)),
        ClusterCommand::Demote(args) => globals.block_on(vote::demote(args, globals)),
        ClusterCommand::TransferLeader(args) => globals.block_on(vote::transfer_leader(args, globals)),
        ClusterCommand::Token(command) => globals.block_on(token::run(command, globals)),
        ClusterCommand::User(command) => globals.block_on(user::run(command, globals)),
    }
}
