//! `flotilla node upgrade`: another binary takes over, and no client notices.

use std::path::PathBuf;

use flotilla_node::config::ConfigFile;
use serde_json::json;

use crate::{
    args::GlobalArgs,
    exit::{Exit, Failure},
};

/// Let another binary take over the node of this machine, without closing a port or a session
///
/// The new process gets the listening sockets of the old one and prepares everything that serves. Only then it takes over, and
/// the old one finishes its sessions. If anything goes wrong before, the old one goes on, and the command says why. Settings in
/// the node file are read anew; `workers` stays as it is until a restart.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla node upgrade                        # after the binary, or node.toml, was replaced
  flotilla node upgrade --binary /opt/flotilla-0.3/flotilla
  systemctl reload flotilla                    # the same")]
pub(crate) struct Args {
    /// The program that takes over [default: the one that the node was started from]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Settings of the node (TOML), for its data directory
    #[arg(short, long, env = "FLOTILLA_NODE_FILE")]
    file: Option<PathBuf>,
    /// Where the node keeps what the cluster agreed on [default: /var/lib/flotilla]
    #[arg(long, env = "FLOTILLA_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

pub(super) fn run(args: &Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let invalid = |err: anyhow::Error| Failure::usage(format!("{err:#}"));
    let file = match &args.file {
        Some(path) => ConfigFile::read(path).map_err(invalid)?,
        None => ConfigFile::default(),
    };
    let data_dir = args.data_dir.clone().unwrap_or_else(|| file.data_dir());
    let summary = flotilla_node::upgrade(&data_dir, args.binary.as_deref())?;
    globals.output.emit("NodeUpgrade", || json!({ "done": summary }), |_| format!("✓ {summary}"))?;
    Ok(Exit::Done)
}
