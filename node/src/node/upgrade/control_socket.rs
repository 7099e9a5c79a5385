//! Receives upgrade requests, either as SIGHUP or from `flotilla node upgrade` on the same machine. The latter uses a
//! Unix socket that is named after the data directory and accepts only the node's user and root. It is an abstract
//! socket, because many tools cannot copy a directory that contains a socket file.
//!
//! Upgrades cannot be requested over the network: choosing the binary amounts to running arbitrary code.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, IsTerminal as _, Write as _},
    os::unix::{fs::MetadataExt as _, net::UnixStream},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};
use tracing::warn;

use super::{UpgradeEvent, executable_path};
use crate::host::{
    data_dir,
    local_socket::{address, check_peer_uid, listen},
};

const SOCKET: &str = "upgrade";
/// How long a client of the control socket may take to send its upgrade request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Request {
    /// The binary to upgrade to; `None` means the file that the node was started from, which may have been replaced
    /// since.
    binary: Option<PathBuf>,
    /// Set by the CLI of version 0.5 if the user has named no binary. `binary` is then ignored.
    is_guess: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Reply {
    Done(String),
    Failed(String),
}

/// A request to upgrade the node's binary, with the connection on which to respond.
#[derive(Debug, Default)]
pub(in super::super) struct UpgradeRequest {
    pub(super) binary: Option<PathBuf>,
    /// The connection on which to respond to the upgrade request; `None` for an upgrade triggered by SIGHUP, whose
    /// outcome is only logged.
    reply: Option<UnixStream>,
}

impl UpgradeRequest {
    pub(super) fn respond(self, outcome: Result<String, String>) {
        let Some(mut stream) = self.reply else { return };
        let reply = outcome.map_or_else(Reply::Failed, Reply::Done);
        let line = serde_json::to_string(&reply).expect("a string serializes to JSON");
        if let Err(err) = writeln!(stream, "{line}") {
            warn!(error = %err, "failed to send the upgrade result to the client");
        }
    }
}

/// Accepts requests for a binary upgrade of this node until the future is dropped.
pub(in super::super) async fn run(
    data_dir: PathBuf,
    events: mpsc::Sender<UpgradeEvent>,
) -> anyhow::Result<()> {
    let listener = match listen(&data_dir, SOCKET) {
        Ok(listener) => Some(listener),
        Err(err) => {
            warn!(error = %err, "failed to listen for `flotilla node upgrade`; use SIGHUP to upgrade this node");
            None
        }
    };
    // Closing a terminal also sends SIGHUP, and in that case the node should exit.
    let mut hangup = match io::stdin().is_terminal() {
        true => None,
        false => Some(signal(SignalKind::hangup()).context("failed to listen for SIGHUP")?),
    };
    loop {
        let accepted = async {
            match &listener {
                Some(listener) => listener.accept().await,
                None => std::future::pending().await,
            }
        };
        // Cancel-safe: neither a signal nor a connection is lost.
        let request = tokio::select! {
            () = wait_for_sighup(hangup.as_mut()) => UpgradeRequest::default(),
            accepted = accepted => {
                let stream = accepted.and_then(|(stream, _)| stream.into_std());
                let request = stream.map(|stream| tokio::task::spawn_blocking(|| read_request(stream)));
                match request {
                    Ok(request) => match request.await? {
                        Ok(request) => request,
                        Err(err) => {
                            warn!(error = %err, "failed to read an upgrade request");
                            continue;
                        }
                    },
                    Err(_) => continue,
                }
            }
        };
        drop(events.send(UpgradeEvent::Requested(request)).await);
    }
}

async fn wait_for_sighup(hangup: Option<&mut Signal>) {
    match hangup {
        Some(hangup) => drop(hangup.recv().await),
        None => std::future::pending().await,
    }
}

fn read_request(stream: UnixStream) -> io::Result<UpgradeRequest> {
    check_peer_uid(&stream, geteuid().as_raw())?;
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line)?;
    let Request { binary, is_guess } = serde_json::from_str(&line)?;
    Ok(UpgradeRequest { binary: binary.filter(|_| !is_guess), reply: Some(stream) })
}

/// Upgrades the local node that uses `data_dir` to `binary`, or to the binary at the path it was started from if that
/// is `None`. Returns a message that describes the result.
///
/// # Errors
///
/// Fails if no node is running there, or if the upgrade fails. In the latter case the old process keeps running.
pub fn upgrade(data_dir: &Path, binary: Option<&Path>) -> anyhow::Result<String> {
    let not_running = || format!("no upgradable node is running with {}", data_dir::describe(data_dir));
    let address = address(data_dir, SOCKET).with_context(not_running)?;
    let mut stream = UnixStream::connect_addr(&address).with_context(not_running)?;
    let owner = fs::metadata(data_dir)?.uid();
    check_peer_uid(&stream, owner).with_context(|| {
        format!("failed to verify the owner of the node with {}", data_dir::describe(data_dir))
    })?;
    let find = |path: &Path| {
        executable_path::absolute(path).with_context(|| format!("failed to find {}", path.display()))
    };
    let request = Request { binary: binary.map(find).transpose()?, is_guess: false };
    writeln!(stream, "{}", serde_json::to_string(&request)?)?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).context("failed to read the node's response")?;
    if line.is_empty() {
        bail!("the node exited before the upgrade finished; see its log");
    }
    match serde_json::from_str(&line)? {
        Reply::Done(message) => Ok(message),
        Reply::Failed(reason) => bail!("upgrade failed, the old process keeps running: {reason}"),
    }
}
