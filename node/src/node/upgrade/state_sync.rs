//! A local socket over which the old, draining process of a binary upgrade fetches the current cluster state from the
//! new process. The old process needs it to route the queued requests of a paused app to the app's newest version, and
//! to close the sessions of a removed app or a drained node.
//!
//! The old process sends the Raft log index of the state that it already has, as eight bytes. The new process replies
//! with its encoded cluster state, or with an empty message if the index is unchanged. Customer domains have a socket of
//! their own, on which a checksum takes the place of the index, and the reply has only the app of each.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use flotilla_raft_store::{
    Fleet, LastKnownGood,
    codec::{decode_fleet, encode_fleet},
};
use flotilla_spec::AppName;
use rustix::process::geteuid;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{debug, warn};

use crate::{
    agent::replaced,
    host::{
        blocking::in_place,
        local_socket::{address, check_peer_uid, listen},
    },
};

const SOCKET: &str = "served-state";
const DOMAINS_SOCKET: &str = "served-domains";
/// Timeout for one transfer of the cluster state between the new and the old process of a binary upgrade.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before retrying a failed `accept` on the Unix socket over which old processes, still draining after a binary
/// upgrade, fetch the current cluster state.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns the reply to a process that has the given index or checksum.
type Encode = fn(&LastKnownGood, u64) -> Vec<u8>;

/// Sends this node's current cluster state on request to the node's old processes, which are still draining after a
/// binary upgrade and no longer take part in Raft. Runs until the future is dropped.
pub(in super::super) async fn publish(
    data_dir: PathBuf,
    served: watch::Receiver<LastKnownGood>,
) -> anyhow::Result<()> {
    let state = serve(&data_dir, SOCKET, &served, encode_state);
    tokio::try_join!(state, serve(&data_dir, DOMAINS_SOCKET, &served, encode_domains)).map(drop)
}

async fn serve(
    data_dir: &Path,
    socket: &str,
    served: &watch::Receiver<LastKnownGood>,
    encode: Encode,
) -> anyhow::Result<()> {
    let listener = match listen(data_dir, socket) {
        Ok(listener) => listener,
        Err(error) => {
            warn!(%error, "failed to listen for draining processes: they will not see changes of apps");
            return std::future::pending().await;
        }
    };
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let result = timeout(TIMEOUT, respond(stream, served, encode)).await;
        if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            debug!(%error, "failed to send the cluster state to a draining process");
        }
    }
}

/// Fetches the cluster state from the process that has replaced this one in a binary upgrade. Returns `None` if that
/// state has not changed, that is, if it is still at the Raft log index `known_index`.
pub(super) async fn fetch(data_dir: &Path, known_index: u64) -> anyhow::Result<Option<Fleet>> {
    let encoded = request(data_dir, SOCKET, known_index).await?;
    Ok(if encoded.is_empty() { None } else { Some(decode_fleet(&encoded)?) })
}

/// Fetches the checksum of the customer domains, and the app of each. Returns `None` if that is still `known_checksum`.
pub(super) async fn fetch_domains(
    data_dir: &Path,
    known_checksum: u64,
) -> anyhow::Result<Option<(u64, HashMap<String, AppName>)>> {
    let encoded = request(data_dir, DOMAINS_SOCKET, known_checksum).await?;
    Ok(if encoded.is_empty() { None } else { Some(serde_json::from_slice(&encoded)?) })
}

async fn request(data_dir: &Path, socket: &str, known: u64) -> anyhow::Result<Vec<u8>> {
    let exchange = async {
        let mut stream = UnixStream::connect_addr(&address(data_dir, socket)?.into()).await?;
        check_peer_uid(&stream, geteuid().as_raw())?;
        stream.write_u64(known).await?;
        let mut encoded = Vec::new();
        stream.read_to_end(&mut encoded).await.map(|_| encoded)
    };
    Ok(timeout(TIMEOUT, exchange).await.context("the serving process does not respond")??)
}

async fn respond(
    mut stream: UnixStream,
    served: &watch::Receiver<LastKnownGood>,
    encode: Encode,
) -> std::io::Result<()> {
    check_peer_uid(&stream, geteuid().as_raw())?;
    let known = stream.read_u64().await?;
    let served = served.borrow().clone();
    stream.write_all(&encode(&served, known)).await
}

fn encode_state(served: &LastKnownGood, known_index: u64) -> Vec<u8> {
    if served.fleet.index == known_index {
        return Vec::new();
    }
    in_place(|| encode_fleet(&replaced::view(served)))
}

fn encode_domains(served: &LastKnownGood, known_checksum: u64) -> Vec<u8> {
    let domains = &served.fleet.domains;
    if domains.checksum() == known_checksum {
        return Vec::new();
    }
    in_place(|| {
        let apps: HashMap<&str, _> = domains.iter().map(|(host, domain)| (&**host, &domain.app)).collect();
        serde_json::to_vec(&(domains.checksum(), apps)).expect("the keys are strings")
    })
}
