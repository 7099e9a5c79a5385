//! The `flotilla` command: lets people manage a fleet, and starts nodes.
//!
//! Each verb has a file of its own: `app apply` is `app/apply.rs`. A verb asks a node over gRPC and renders the answer
//! with pure functions over protobuf messages. The nodes decide what a fleet does, never this command. Only `node.rs`,
//! `proxy.rs` and `dev.rs` know the crate that nodes are made of.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "printing is what a command line does")]

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

// From what was typed to a node.
mod args;
mod client;
mod complete;
mod regions;
mod spec_file;

// The commands.
mod app;
mod audit;
mod balancer;
mod bench;
mod cert;
mod check;
mod cluster;
mod completion;
mod context;
mod convert;
mod debug;
mod dev;
mod events;
mod explain;
mod lb;
mod logs;
mod man;
mod node;
mod proxy;
mod rollout;
mod secret;
mod sync;
mod tap;
mod target;
mod team;
mod top;
mod version;

// From an answer to the screen.
mod codes;
mod exit;
mod follow;
mod humanize;
mod json;
mod output;
#[cfg(test)]
mod reference;
mod table;
mod watch;

use std::{borrow::Cow, process::ExitCode};

use clap::Parser;
use flotilla_spec::mask;

use crate::{
    args::{Cli, CliCommand, GlobalArgs},
    exit::{Exit, Failure},
    output::OutputArg,
};

pub use node::{Extensions, proxy as data_plane};

/// The whole program with code of its owner: layers, signers and balance strategies that specs can name on nodes that run it.
pub fn main_with(extensions: Extensions) -> ExitCode {
    node::extend(extensions);
    main()
}

/// The whole program: reads the command line, runs the verb, reports how it ended.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // clap's message may quote only a part of an argument, too little to recognise a private key in it. So the
            // arguments themselves are searched for one.
            let has_key =
                std::env::args_os().any(|text| matches!(mask(&text.to_string_lossy()), Cow::Owned(_)));
            if has_key {
                let message = error.render().to_string();
                eprintln!("{}\na private key is in there: name the file that it is in", mask(&message));
            } else {
                // Prints help and usage errors alike. A reader that went away is no failure.
                drop(error.print());
            }
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(Exit::Usage as u8));
        }
    };
    let globals = cli.globals.resolve();
    match run(cli.verb, &globals) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            if !failure.is_silent() {
                globals.output.error(&failure);
            }
            failure.exit.into()
        }
    }
}

fn run(command: CliCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    if globals.output_arg.is_for_specs()
        && !matches!(
            command,
            CliCommand::App(app::AppCommand::Get(_)) | CliCommand::Node(node::NodeCommand::Diff(_))
        )
    {
        return Err(
            Failure::usage("only `app get` and `node diff` answer in YAML and TOML").help("write `-o json`")
        );
    }
    if globals.output_arg == OutputArg::Short && !matches!(command, CliCommand::Check(_)) {
        return Err(Failure::usage("only `check` answers in short").help("write `-o table`"));
    }
    if let Some(file) = &globals.output_file
        && !matches!(command, CliCommand::Debug(_))
    {
        let message = format!("`{}` is no format of output", file.display());
        return Err(
            Failure::usage(message).help("write one of table, wide and json, and `> FILE` after the command")
        );
    }
    if globals.has_regions() && !supports_multiple_regions(&command) {
        return Err(Failure::usage("--context names several clusters, and this is for one")
            .help("`app apply`, `app list`, `node list`, `cluster status` and `top` take several"));
    }
    if let Some(name) = &globals.unknown_context
        && !matches!(command, CliCommand::Context(_))
    {
        return Err(context::not_found(name));
    }
    match command {
        CliCommand::Dev(args) => dev::run(args, globals),
        CliCommand::Node(command) => node::run(command, globals),
        CliCommand::Proxy(args) => proxy::run(args, globals),
        CliCommand::Cluster(command) => cluster::run(command, globals),
        CliCommand::App(command) => app::run(command, globals),
        CliCommand::Rollout(command) => rollout::run(command, globals),
        CliCommand::Target(command) => target::run(command, globals),
        CliCommand::Sync(args) => globals.block_on(sync::run(args, globals)),
        CliCommand::Balancer(command) => balancer::run(command, globals),
        CliCommand::Lb(command) => lb::run(command, globals),
        CliCommand::Cert(command) => globals.block_on(cert::run(command, globals)),
        CliCommand::Team(command) => globals.block_on(team::run(*command, globals)),
        CliCommand::Secret(command) => globals.block_on(secret::run(command, globals)),
        CliCommand::Audit(args) => globals.block_on(audit::run(args, globals)),
        CliCommand::Context(command) => context::run(command, globals),
        CliCommand::Top(args) => globals.block_on(top::run(args, globals)),
        CliCommand::Tap(args) => globals.block_on(tap::run(args, globals)),
        CliCommand::Check(args) if args.pre => node::run_preflight(&args, globals),
        CliCommand::Check(args) => globals.block_on(check::run(args, globals)),
        CliCommand::Debug(command) => debug::run(command, globals),
        CliCommand::Complete(args) => globals.block_on(complete::run(args, globals)),
        CliCommand::Logs(args) => globals.block_on(logs::run(args, globals)),
        CliCommand::Events(args) => globals.block_on(events::run(args, globals)),
        CliCommand::Bench(command) => bench::run(command, globals),
        CliCommand::Ping(args) => bench::run(bench::BenchCommand::Ping(args), globals),
        CliCommand::Balance(args) => bench::run(bench::BenchCommand::Balance(args), globals),
        CliCommand::Simulate(args) => bench::run(bench::BenchCommand::Simulate(args), globals),
        CliCommand::Completion(args) => completion::run(&args, globals),
        CliCommand::Man(args) => man::run(&args, globals),
        CliCommand::Explain(args) => explain::run(&args, globals),
        CliCommand::Version => version::run(globals),
    }
}

/// Whether a verb can be about several clusters at once.
fn supports_multiple_regions(command: &CliCommand) -> bool {
    matches!(
        command,
        CliCommand::App(app::AppCommand::Apply(_) | app::AppCommand::List(_))
            | CliCommand::Node(node::NodeCommand::List(_))
            | CliCommand::Cluster(cluster::ClusterCommand::Status(_))
            | CliCommand::Context(_)
            | CliCommand::Complete(_)
            | CliCommand::Top(_)
    )
}
