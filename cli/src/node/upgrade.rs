//! `flotilla node upgrade`: hot-restarts the local node with a new binary, without affecting clients.

use std::path::PathBuf;

use flotilla_node::config::ConfigFile;
use serde_json::json;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Hot-restart the local node with a new binary, without closing any port
///
/// The new process inherits the listening sockets and prepares all apps that are being served. Only then does it take
/// over, and the old process keeps its open sessions until they end. If anything fails before that, the old process
/// keeps running and this command reports the error. The node config file is reloaded; a change of `workers` needs a
/// full restart.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla node upgrade                        # after replacing the binary or node.toml
  flotilla node upgrade --binary /opt/flotilla-0.6/flotilla
  systemctl reload flotilla                    # the same, through systemd")]
pub(crate) struct Args {
    /// Path of the new binary [default: the path that the serving process was started from]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Node config file (TOML), used to find the data directory
    #[arg(short, long, env = "FLOTILLA_NODE_FILE")]
    file: Option<PathBuf>,
    /// Data directory of the node [default: /var/lib/flotilla]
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
