//! Receives requests for an upgrade: from `flotilla node upgrade` on the same machine, through a socket that is named
//! after the data directory and hears only the node's user and root, or by SIGHUP. The socket is no file: many programs
//! cannot copy a directory that has one in it.
//!
//! There is no way over the network: whoever can name a program to run could run anything.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, IsTerminal as _, Write as _},
    os::{
        fd::AsFd,
        linux::net::SocketAddrExt as _,
        unix::{
            fs::MetadataExt as _,
            net::{SocketAddr, UnixStream},
        },
    },
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};
use tokio::{
    net::UnixListener,
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};
use tracing::warn;

use super::{UpgradeEvent, program};
use crate::data_dir;

const SOCKET: &str = "upgrade";
/// How long a caller may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Request {
    /// The program to start; `None` means the one that the node was started from, which may have been replaced.
    binary: Option<PathBuf>,
    /// Whether `binary` is only the client's guess of the path by which the node was started. It is meant for version
    /// 0.2, which has resolved the symbolic links in that path and would start its own release again.
    is_guess: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Reply {
    Done(String),
    Failed(String),
}

/// A request for an upgrade, and the way to answer it.
#[derive(Debug, Default)]
pub(in super::super) struct UpgradeRequest {
    pub(super) binary: Option<PathBuf>,
    /// Connection for the answer; `None` if a signal asked, whose answer is in the log.
    reply: Option<UnixStream>,
}

impl UpgradeRequest {
    pub(super) fn respond(self, outcome: Result<String, String>) {
        let Some(mut stream) = self.reply else { return };
        let reply = outcome.map_or_else(Reply::Failed, Reply::Done);
        let line = serde_json::to_string(&reply).expect("text is JSON");
        if let Err(err) = writeln!(stream, "{line}") {
            warn!(error = %err, "who asked for the upgrade has gone");
        }
    }
}

/// Takes requests until the future is dropped.
pub(in super::super) async fn run(
    data_dir: PathBuf,
    events: mpsc::Sender<UpgradeEvent>,
) -> anyhow::Result<()> {
    let listener = match listen(&data_dir, SOCKET) {
        Ok(listener) => Some(listener),
        Err(err) => {
            warn!(error = %err, "`flotilla node upgrade` will not find this node; SIGHUP upgrades it");
            None
        }
    };
    // A terminal that is closed sends SIGHUP as well, and then the node should end.
    let mut hangup = match io::stdin().is_terminal() {
        true => None,
        false => Some(signal(SignalKind::hangup()).context("listen for SIGHUP")?),
    };
    loop {
        let accepted = async {
            match &listener {
                Some(listener) => listener.accept().await,
                None => std::future::pending().await,
            }
        };
        // Cancel-safe: both take one or nothing.
        let request = tokio::select! {
            () = wait_for_sighup(hangup.as_mut()) => UpgradeRequest::default(),
            accepted = accepted => {
                let stream = accepted.and_then(|(stream, _)| stream.into_std());
                let request = stream.map(|stream| tokio::task::spawn_blocking(|| read_request(stream)));
                match request {
                    Ok(request) => match request.await? {
                        Ok(request) => request,
                        Err(err) => {
                            warn!(error = %err, "a request for an upgrade cannot be read");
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

/// The name of the socket in the kernel's own table, which has no files and no permissions (unix(7)). A copy of the
/// directory has another one.
pub(super) fn address(data_dir: &Path, name: &str) -> io::Result<SocketAddr> {
    let directory = fs::metadata(data_dir)?;
    SocketAddr::from_abstract_name(format!("flotilla {name} {} {}", directory.dev(), directory.ino()))
}

pub(super) fn listen(data_dir: &Path, name: &str) -> io::Result<UnixListener> {
    let listener = std::os::unix::net::UnixListener::bind_addr(&address(data_dir, name)?)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Fails unless root or `user` has the other end.
pub(super) fn check_peer_uid(stream: &impl AsFd, user: u32) -> io::Result<()> {
    let peer_uid = getsockopt(stream, PeerCredentials)?.uid();
    match peer_uid == 0 || peer_uid == user {
        true => Ok(()),
        false => {
            Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("user {peer_uid} has the other end")))
        }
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

/// Asks the node of a data directory on this machine to let `binary` take over; `None` means the program that it
/// runs. Returns the outcome as a sentence.
///
/// # Errors
///
/// Says why the node goes on as it was, or that none runs there.
pub fn upgrade(data_dir: &Path, binary: Option<&Path>) -> anyhow::Result<String> {
    let not_running = || format!("no node that can be upgraded runs with {}", data_dir::describe(data_dir));
    let address = address(data_dir, SOCKET).with_context(not_running)?;
    let mut stream = UnixStream::connect_addr(&address).with_context(not_running)?;
    let owner = fs::metadata(data_dir)?.uid();
    check_peer_uid(&stream, owner)
        .with_context(|| format!("ask the node of {}", data_dir::describe(data_dir)))?;
    let request = match binary {
        Some(binary) => {
            let path = program::absolute(binary).with_context(|| format!("find {}", binary.display()))?;
            Request { binary: Some(path), is_guess: false }
        }
        None => {
            Request { binary: program::guess(getsockopt(&stream, PeerCredentials)?.pid()), is_guess: true }
        }
    };
    writeln!(stream, "{}", serde_json::to_string(&request)?)?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).context("wait for the node")?;
    if line.is_empty() {
        bail!("the node ended before it was upgraded: its log says why");
    }
    match serde_json::from_str(&line)? {
        Reply::Done(message) => Ok(message),
        Reply::Failed(reason) => bail!("the node goes on as it was: {reason}"),
    }
}
