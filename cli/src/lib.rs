//! The `flotilla` command, which manages a fleet and runs nodes.
//!
//! Each subcommand has its own file: `app apply` is in `app/apply.rs`. A subcommand calls a node over gRPC and renders
//! the response with pure functions of the protobuf messages. All decisions about the fleet are made by the nodes,
//! never by this program. Only the `node`, `proxy` and `dev` commands use the `flotilla-node` crate.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a CLI prints to stdout and stderr")]

#[cfg(test)]
#[macro_use(test)]
extern crate flotilla_panics as tokio;

// Input: argument parsing, spec files and the gRPC client.
mod args;
mod client;
mod complete;
mod globals;
mod regions;
mod spec_file;

// The commands.
#[doc(hidden)]
pub use bench::load;

mod app;
mod audit;
mod balancer;
mod ban;
mod bench;
mod bundle_upload;
mod cache;
mod cert;
mod check;
mod cluster;
mod completion;
mod context;
mod convert;
mod dashboard;
mod debug;
mod dev;
mod domain;
mod events;
mod explain;
mod list_file;
mod logs;
mod man;
mod node;
mod proxy;
mod rollout;
mod secret;
mod status;
mod sync;
mod tap;
mod target;
mod team;
mod top;
mod version;
mod whoami;

// The spellings and replies of earlier releases.
mod migration;

// Output: rendering, errors and exit codes.
mod codes;
mod exit;
mod follow;
mod health;
mod humanize;
mod json;
mod output;
#[cfg(test)]
mod reference;
mod style;
mod table;
mod token_env;
mod watch;

use std::{borrow::Cow, process::ExitCode};

use clap::FromArgMatches as _;
use flotilla_spec::mask;
#[cfg(feature = "test-build")]
use {h3_quinn as _, jsonwebtoken as _, metrics_exporter_prometheus as _};

use crate::{
    args::{Cli, CliCommand},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    output::OutputArg,
};

pub use node::{Extensions, proxy as data_plane};

/// Runs the `flotilla` program with custom extensions: middleware layers, request signers and load balancing strategies
/// that app specs can refer to on nodes that run this binary.
pub fn main_with(extensions: Extensions) -> ExitCode {
    node::extend(extensions);
    main()
}

/// Runs the program: parses the command line, runs the subcommand, and returns its exit code.
pub fn main() -> ExitCode {
    let cli = match args::command().try_get_matches().and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => {
            let error = migration::suggest_new_name(error, &Vec::from_iter(std::env::args_os()));
            // clap's message may quote only part of an argument, too little to detect a private key in it, so search
            // the arguments themselves.
            let has_key =
                std::env::args_os().any(|text| matches!(mask(&text.to_string_lossy()), Cow::Owned(_)));
            if has_key {
                let message = error.render().to_string();
                eprintln!(
                    "{}\nan argument contains a private key: pass the path of the key file instead",
                    mask(&message)
                );
            } else {
                // Prints help text as well as usage errors. A broken pipe is ignored.
                drop(error.print());
            }
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(Exit::Usage as u8));
        }
    };
    let globals = cli.globals.resolve();
    match run(cli.command, &globals) {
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
        return Err(Failure::usage("only `app get` and `node diff` support YAML and TOML output")
            .help("use `-o json`"));
    }
    if globals.output_arg == OutputArg::Short && !matches!(command, CliCommand::Check(_)) {
        return Err(Failure::usage("only `check` supports `-o short`").help("use `-o table`"));
    }
    if let Some(file) = &globals.output_file
        && !matches!(command, CliCommand::Debug(_))
    {
        let message = format!("`{}` is not an output format", file.display());
        return Err(
            Failure::usage(message).help("use table, wide or json, and redirect the output with `> FILE`")
        );
    }
    if globals.has_regions() && !supports_multiple_regions(&command) {
        return Err(Failure::usage("--context names several clusters, but this command supports only one")
            .help(
                "`app apply`, `app plan`, `app rollback`, `app list`, `node list`, `cluster status`, `status` and `top` support several clusters",
            ));
    }
    if let Some(name) = &globals.unknown_context
        && !matches!(command, CliCommand::Context(_))
        // With `--addr`, `cluster init` may be about to create it.
        && (uses_token(&command) || globals.addresses().is_empty())
    {
        return Err(context::not_found(name));
    }
    let globals = &match uses_token(&command) {
        true => context::token::apply(globals.clone())?,
        false => globals.clone(),
    };
    match command {
        CliCommand::Dev(args) => dev::run(args, globals),
        CliCommand::Node(command) => node::run(command, globals),
        CliCommand::Proxy(args) => proxy::run(args, globals),
        CliCommand::Cluster(command) => cluster::run(command, globals),
        CliCommand::App(command) => app::run(command, globals),
        CliCommand::Rollout(command) => rollout::run(command, globals),
        CliCommand::Target(command) => target::run(command, globals),
        CliCommand::Ban(command) => globals.block_on(ban::run(command, globals)),
        CliCommand::Cache(command) => globals.block_on(cache::run(command, globals)),
        CliCommand::Sync(args) => globals.block_on(sync::run(args, globals)),
        CliCommand::Balancer(command) => balancer::run(command, globals),
        CliCommand::Domain(command) => globals.block_on(domain::run(command, globals)),
        CliCommand::Cert(command) => globals.block_on(cert::run(command, globals)),
        CliCommand::Team(command) => globals.block_on(team::run(*command, globals)),
        CliCommand::Secret(command) => globals.block_on(secret::run(command, globals)),
        CliCommand::Audit(args) => globals.block_on(audit::run(args, globals)),
        CliCommand::Context(command) => context::run(command, globals),
        CliCommand::Whoami(_) => globals.block_on(whoami::run(globals)),
        CliCommand::Dashboard(args) => globals.block_on(dashboard::run(args, globals)),
        CliCommand::Status(args) => globals.block_on(status::run(args, globals)),
        CliCommand::Top(args) => globals.block_on(top::run(args, globals)),
        CliCommand::Tap(args) => globals.block_on(tap::run(args, globals)),
        CliCommand::Check(args) if args.pre => node::run_preflight(&args, globals),
        CliCommand::Check(args) => globals.block_on(check::run(args, globals)),
        CliCommand::Debug(command) => debug::run(command, globals),
        CliCommand::Complete(args) => globals.block_on(complete::run(args, &args::command(), globals)),
        CliCommand::Logs(args) => globals.block_on(logs::run(args, globals)),
        CliCommand::Events(args) => globals.block_on(events::run(args, globals)),
        CliCommand::Bench(command) => bench::run(command, globals),
        CliCommand::Ping(args) => bench::run(bench::BenchCommand::Ping(args), globals),
        CliCommand::Balance(args) => bench::run(bench::BenchCommand::Balance(args), globals),
        CliCommand::Simulate(args) => bench::run(bench::BenchCommand::Simulate(args), globals),
        CliCommand::Completion(args) => completion::run(&args, args::command(), globals),
        CliCommand::Man(args) => man::run(&args, args::command(), globals),
        CliCommand::Explain(args) => explain::run(&args, globals),
        CliCommand::Version => version::run(globals),
    }
}

/// Whether a subcommand can run against several clusters at once.
fn supports_multiple_regions(command: &CliCommand) -> bool {
    matches!(
        command,
        CliCommand::App(
            app::AppCommand::Apply(_)
                | app::AppCommand::Plan(_)
                | app::AppCommand::Rollback(_)
                | app::AppCommand::List(_)
        ) | CliCommand::Node(node::NodeCommand::List(_))
            | CliCommand::Cluster(cluster::ClusterCommand::Status(_))
            | CliCommand::Context(_)
            | CliCommand::Complete(_)
            | CliCommand::Status(_)
            | CliCommand::Top(_)
    )
}

/// Whether a subcommand authenticates with the token in the environment. False for subcommands that contact no cluster,
/// and for those that act on one specific node.
fn uses_token(command: &CliCommand) -> bool {
    use self::{app::AppCommand as App, cluster::ClusterCommand as Cluster, node::NodeCommand as Node};
    match command {
        CliCommand::Check(args) => !args.pre && !args.local,
        CliCommand::Cluster(
            Cluster::Init(_) | Cluster::Join(_) | Cluster::Rejoin(_) | Cluster::Recover(_),
        )
        | CliCommand::Node(Node::Run(_) | Node::Upgrade(_) | Node::Keep)
        | CliCommand::App(App::Validate(_) | App::Schema(_) | App::Convert(_))
        | CliCommand::Context(_)
        | CliCommand::Dev(_)
        | CliCommand::Proxy(_)
        | CliCommand::Bench(_)
        | CliCommand::Ping(_)
        | CliCommand::Balance(_)
        | CliCommand::Simulate(_)
        | CliCommand::Completion(_)
        | CliCommand::Man(_)
        | CliCommand::Explain(_)
        | CliCommand::Version => false,
        _ => true,
    }
}
