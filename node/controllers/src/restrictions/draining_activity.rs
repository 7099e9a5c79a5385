//! Lets `app pause` count and abort the requests and sessions of old proxy processes, which keep draining their
//! connections after a binary upgrade has replaced them. A node drain waits for those connections too.
//!
//! Each old process listens on the first free one of a few local sockets, and the current process queries all of these
//! sockets. A query and its reply are one JSON value each. The processes may be of different versions, so unknown
//! fields are ignored.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_proxy::{Activity, GenerationStatus, Phase, PortState, Proxy};
use futures_util::future::join_all;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, warn};

use crate::host::local_socket::{address, check_peer_uid, listen};

/// Maximum number of old proxy processes whose in-flight requests `app pause` waits for. Each binary upgrade leaves one
/// such process running until it has drained. A process beyond this limit logs a warning, and `app pause` does not wait
/// for it.
const PROCESSES_MAX: usize = 16;
const MESSAGE_BYTES_MAX: u64 = 4_096;
/// Timeout for the old process of a binary upgrade to respond to one query about the sessions that it is still
/// draining.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failure to accept a connection.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Default, Serialize, Deserialize)]
pub struct Query {
    /// Empty to ask only for the connections of the whole process.
    pub app: String,
    /// Whether the old process of a binary upgrade should abort the app's in-flight requests and sessions before it
    /// reports how many remain.
    pub abort: bool,
    /// Counts only what is open at these targets; empty = at all. A process of version 0.3 always counts all.
    #[serde(default)]
    pub targets: BTreeSet<String>,
    /// Unless 0, the pools of held clients must have passed a check within this many milliseconds.
    #[serde(default)]
    pub checked_within_ms: u32,
}

/// The counts of an app's in-flight requests, open sessions and held requests ([`Activity`]), as reported by an old
/// process that is draining after a binary upgrade.
#[derive(Serialize, Deserialize)]
pub struct Reply {
    pub requests: u64,
    pub sessions: u64,
    pub held: u64,
    /// Of all apps. Versions before 0.5 do not send it.
    #[serde(default)]
    pub connections: u64,
    /// See [`Query::checked_within_ms`].
    #[serde(default)]
    pub unavailable_pools: Vec<String>,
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

/// Keeps `count` at the number of connections in the old processes.
pub async fn count_connections(data_dir: PathBuf, count: Arc<AtomicU64>) -> anyhow::Result<()> {
    loop {
        // At first, this lets the process that has just been replaced start to listen.
        sleep(COUNT_INTERVAL).await;
        let replies = query_all(&data_dir, &Query::default()).await;
        count.store(replies.iter().map(|reply| reply.connections).sum(), Relaxed);
    }
}

/// Queries each old process that is still draining after a binary upgrade for its in-flight requests and sessions, and
/// returns the replies. It waits without a timeout, because skipping an unresponsive process could miss requests that
/// are still in flight.
pub async fn query_all(data_dir: &Path, query: &Query) -> Vec<Reply> {
    let replies = join_all((0..PROCESSES_MAX).map(|slot| query_one(data_dir, slot, query))).await;
    // An error means that no process has the socket, or that it has just exited.
    replies.into_iter().flatten().collect()
}

/// Runs in the old process after a binary upgrade, and responds to the new process's queries about the sessions that
/// are still draining, until the future is dropped.
pub async fn serve(data_dir: &Path, proxy: &Proxy) -> Infallible {
    let Some(listener) = (0..PROCESSES_MAX).find_map(|slot| listen(data_dir, &socket_name(slot)).ok()) else {
        warn!("failed to listen for the serving process: `app pause` will not wait for draining sessions");
        return std::future::pending().await;
    };
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let result = timeout(QUERY_TIMEOUT, respond(stream, proxy)).await;
        if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            debug!(%error, "failed to report the draining sessions");
        }
    }
}

async fn query_one(data_dir: &Path, slot: usize, query: &Query) -> io::Result<Reply> {
    let mut stream = UnixStream::connect_addr(&address(data_dir, &socket_name(slot))?.into()).await?;
    check_peer_uid(&stream, geteuid().as_raw())?;
    stream.write_all(&serde_json::to_vec(query)?).await?;
    stream.shutdown().await?;
    receive(&mut stream).await
}

async fn respond(mut stream: UnixStream, proxy: &Proxy) -> io::Result<()> {
    check_peer_uid(&stream, geteuid().as_raw())?;
    let Query { app, abort, targets, checked_within_ms } = receive(&mut stream).await?;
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
    let reply = Reply { requests, sessions, held, connections: proxy.connections(), unavailable_pools };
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
