//! Lets the serving process reach those that reloads have replaced: to list and end them, and to count and abort their
//! requests and sessions for `app pause` and drains.
//!
//! Each old process listens on the first free one of a few local sockets, and the current process queries all of these
//! sockets. A query and its reply are one JSON value each. The processes may be of different versions, so unknown
//! fields are ignored.

use std::{collections::BTreeSet, io, path::Path, time::Duration};

use flotilla_proxy::{Activity, GenerationStatus, Phase, PortState, Proxy};
use futures_util::future::join_all;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::host::{
    clock,
    local_socket::{address, check_peer_uid, listen},
};

/// Maximum number of old processes of a node. A reload that would leave one more ends the oldest.
pub const PROCESSES_MAX: usize = 32;
const MESSAGE_BYTES_MAX: u64 = 4_096;
/// Timeout for the old process of a binary upgrade to respond to one query about the sessions that it is still
/// draining.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failure to accept a connection.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Default, Serialize, Deserialize)]
pub struct Query {
    /// Empty to ask only for the connections of the whole process.
    pub app: String,
    /// Whether the old process of a binary upgrade should abort the app's in-flight requests and sessions before it
    /// reports how many remain.
    pub abort: bool,
    /// Counts only what is open at these targets; empty = at all.
    #[serde(default)]
    pub targets: BTreeSet<String>,
    /// Unless 0, the pools of held clients must have passed a check within this many milliseconds.
    #[serde(default)]
    pub checked_within_ms: u32,
    /// Whether the process should close all its sessions and exit.
    #[serde(default)]
    pub exit: bool,
}

/// The counts of an app's in-flight requests, open sessions and held requests ([`Activity`]), as reported by an old
/// process that is draining after a binary upgrade.
#[derive(Serialize, Deserialize)]
pub struct Reply {
    pub requests: u64,
    pub sessions: u64,
    pub held: u64,
    /// Of all apps.
    pub connections: u64,
    /// See [`Query::checked_within_ms`].
    #[serde(default)]
    pub unavailable_pools: Vec<String>,
    #[serde(default)]
    pub version: Option<String>,
    /// In milliseconds since 1970.
    #[serde(default)]
    pub replaced_ms: u64,
}

/// The socket of one old process.
#[derive(Clone, Copy, Debug)]
pub struct Socket {
    pub pid: u32,
    slot: usize,
}

impl Socket {
    /// Waits without a timeout. Fails if the process has exited.
    pub async fn query(self, data_dir: &Path, query: &Query) -> io::Result<Reply> {
        let (stream, pid) = connect(data_dir, self.slot).await?;
        if pid != self.pid {
            return Err(io::ErrorKind::NotFound.into());
        }
        exchange(stream, query).await
    }

    /// Whether the process still has its socket, which it keeps until it has closed its last session.
    pub async fn is_open(self, data_dir: &Path) -> bool {
        connect(data_dir, self.slot).await.is_ok_and(|(_, pid)| pid == self.pid)
    }
}

/// Returns the sockets of all old processes, whether or not they respond.
pub async fn sockets(data_dir: &Path) -> Vec<Socket> {
    let find = async |slot| Some(Socket { pid: connect(data_dir, slot).await.ok()?.1, slot });
    join_all((0..PROCESSES_MAX).map(find)).await.into_iter().flatten().collect()
}

/// Checks the pools that an app's held clients would reach, and returns those that have not passed within that time.
pub fn recheck(proxy: &Proxy, app: &str, within_ms: u32, held: u64) -> Vec<String> {
    let since = Instant::now().checked_sub(Duration::from_millis(within_ms.into()));
    let Some(since) = since.filter(|_| within_ms > 0) else { return Vec::new() };
    let generations = proxy.status_of([app]);
    let mut reached = Vec::from_iter(generations.iter().filter(|it| it.phase == Phase::Serving));
    if reached.is_empty() && held > 0 {
        // The port of an app that has left the node accepts clients until it closes.
        let is_open = |it: &&GenerationStatus| {
            it.ports.iter().any(|port| matches!(port.state, PortState::Closing { .. }))
        };
        reached.extend(generations.iter().filter(is_open).max_by_key(|it| it.generation));
    }
    reached.into_iter().flat_map(|it| proxy.recheck_pools(app, it.generation, since)).collect()
}

/// Queries each old process that is still draining after a binary upgrade for its in-flight requests and sessions, and
/// returns the replies. It waits without a timeout, because skipping an unresponsive process could miss requests that
/// are still in flight.
pub async fn query_all(data_dir: &Path, query: &Query) -> Vec<Reply> {
    let query_one = async |slot| exchange(connect(data_dir, slot).await?.0, query).await;
    let replies = join_all((0..PROCESSES_MAX).map(query_one)).await;
    // An error means that no process has the socket, or that it has just exited.
    replies.into_iter().flatten().collect()
}

/// Runs in the old process after a binary upgrade, and responds to the new process's queries about the sessions that
/// are still draining, until the future is dropped. Cancels `exit` at a [`Query::exit`].
pub async fn serve(data_dir: &Path, proxy: &Proxy, exit: &CancellationToken) -> ! {
    let replaced_ms = clock::now().0;
    let Some(listener) = (0..PROCESSES_MAX).find_map(|slot| listen(data_dir, &socket_name(slot)).ok()) else {
        warn!("failed to listen for the serving process: `app pause` will not wait for draining sessions");
        std::future::pending::<!>().await
    };
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let result = timeout(QUERY_TIMEOUT, respond(stream, proxy, replaced_ms, exit)).await;
        if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            debug!(%error, "failed to report the draining sessions");
        }
    }
}

async fn connect(data_dir: &Path, slot: usize) -> io::Result<(UnixStream, u32)> {
    let stream = UnixStream::connect_addr(&address(data_dir, &socket_name(slot))?.into()).await?;
    check_peer_uid(&stream, geteuid().as_raw())?;
    let pid = stream.peer_cred()?.pid().ok_or(io::ErrorKind::NotFound)?;
    Ok((stream, pid.cast_unsigned()))
}

async fn exchange(mut stream: UnixStream, query: &Query) -> io::Result<Reply> {
    stream.write_all(&serde_json::to_vec(query)?).await?;
    stream.shutdown().await?;
    receive(&mut stream).await
}

async fn respond(
    mut stream: UnixStream,
    proxy: &Proxy,
    replaced_ms: u64,
    exit: &CancellationToken,
) -> io::Result<()> {
    check_peer_uid(&stream, geteuid().as_raw())?;
    let Query { app, abort, targets, checked_within_ms, exit: must_exit } = receive(&mut stream).await?;
    if must_exit {
        exit.cancel();
    }
    if abort {
        proxy.abort_in_flight(&app);
    }
    let Activity { requests, sessions, held } = match targets.is_empty() {
        true if app.is_empty() => Activity { requests: 0, sessions: 0, held: 0 },
        true => proxy.activity(&app).await,
        false => {
            Activity { requests: proxy.target_usage(&app, &targets).await.in_flight, sessions: 0, held: 0 }
        }
    };
    let unavailable_pools = recheck(proxy, &app, if held > 0 { checked_within_ms } else { 0 }, held);
    let reply = Reply {
        requests,
        sessions,
        held,
        connections: proxy.connections(),
        unavailable_pools,
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        replaced_ms,
    };
    stream.write_all(&serde_json::to_vec(&reply)?).await
}

async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut message = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut message).await?;
    Ok(serde_json::from_slice(&message)?)
}

fn socket_name(slot: usize) -> String {
    format!("draining-{slot}")
}
