//! Stores the last known endpoints of each discovered target in the data directory, so that a node that restarts while
//! a discovery source is unavailable can serve.

use std::{
    collections::HashMap,
    fs, io,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use flotilla_proxy::DiscoveredEndpoint;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tracing::warn;

use super::Transport;
use crate::host::data_dir::replace_file;

/// How long after startup the disk cache of service discovery keeps the endpoints of upstream targets that no app uses.
/// The delay gives the apps time to start. Unused entries are deleted afterwards, because their addresses may belong to
/// other servers by the time they are needed again.
const STARTUP_PERIOD: Duration = Duration::from_secs(600);
/// Minimum interval between two writes of a target's discovered endpoints to the disk cache.
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before retrying a failed write of a target's discovered endpoints to the disk cache.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The disk cache of service discovery: a directory with one file of last known endpoints for each target.
pub(super) struct Cache {
    directory: PathBuf,
    created: Instant,
    /// The entries of the on-disk cache of discovered endpoints, by file name. A weak reference that can no longer be
    /// upgraded means that the entry's upstream target is no longer used.
    entries: Mutex<HashMap<String, Weak<Entry>>>,
}

/// The cache file with the last discovered endpoints of one upstream target.
pub(super) struct Entry {
    cache: Arc<Cache>,
    file_name: String,
    /// Serializes writes to a target's endpoint cache file, because apps with different `resolve` settings watch the
    /// same target separately.
    writing: Mutex<()>,
}

/// A [`DiscoveredEndpoint`] as serialized in the on-disk service discovery cache.
#[derive(Serialize, Deserialize)]
struct StoredEndpoint {
    address: SocketAddr,
    weight: u16,
    zone: Option<String>,
    is_terminating: bool,
    host: Option<String>,
}

impl Cache {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, created: Instant::now(), entries: Mutex::default() }
    }

    /// Returns the handle to an upstream target's file in the disk cache of discovered endpoints. The file is not
    /// deleted while a handle to it exists.
    pub(super) fn entry(self: Arc<Self>, target: &str, transport: Transport) -> Arc<Entry> {
        let file_name =
            format!("{}.json", hex::encode(Sha256::digest(format!("{} {target}", transport.name()))));
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|_, entry| entry.strong_count() > 0);
        entries.get(&file_name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let entry = Arc::new(Entry {
                cache: self.clone(),
                file_name: file_name.clone(),
                writing: Mutex::default(),
            });
            entries.insert(file_name, Arc::downgrade(&entry));
            entry
        })
    }

    /// Deletes the endpoint cache files of the discovery targets that are not in use.
    fn remove_unused(&self) {
        for file in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let name = file.path().with_extension("json");
            let name = name.file_name().unwrap_or_default().to_string_lossy();
            let is_used = self.entries.lock().unwrap_or_else(PoisonError::into_inner).contains_key(&*name);
            if !is_used {
                // A file that cannot be deleted is tried again when the next target is added.
                drop(fs::remove_file(file.path()));
            }
        }
    }
}

impl Entry {
    /// Returns the target's discovered endpoints from the disk cache; none if the file is missing, invalid or outdated.
    pub(super) async fn load(self: &Arc<Self>) -> Vec<DiscoveredEndpoint> {
        let is_starting = self.cache.created.elapsed() < STARTUP_PERIOD;
        let is_watched_already = Arc::strong_count(self) > 1;
        let entry = self.clone();
        let read = move || {
            let path = entry.cache.directory.join(&entry.file_name);
            if !is_starting {
                entry.cache.remove_unused();
                if !is_watched_already {
                    drop(fs::remove_file(path));
                    return None;
                }
            }
            serde_json::from_slice::<Vec<StoredEndpoint>>(&fs::read(&path).ok()?)
                .inspect_err(
                    |error| warn!(file = %path.display(), %error, "ignoring invalid stored endpoints"),
                )
                .ok()
        };
        spawn_blocking(read).await.ok().flatten().into_iter().flatten().map(Into::into).collect()
    }

    /// Writes each endpoint list received on `latest` to the target's cache file, until the sender is dropped. `stored`
    /// is the file's initial content.
    pub(super) async fn store_changes(
        self: &Arc<Self>,
        mut stored: Vec<DiscoveredEndpoint>,
        mut latest: watch::Receiver<Vec<DiscoveredEndpoint>>,
    ) {
        let mut is_failing = false;
        while latest.changed().await.is_ok() {
            let endpoints = latest.borrow_and_update().clone();
            if endpoints == stored {
                continue;
            }
            let (entry, copy) = (self.clone(), endpoints.clone());
            match spawn_blocking(move || entry.write(copy)).await.unwrap_or_else(|error| Err(error.into())) {
                Ok(()) => {
                    (stored, is_failing) = (endpoints, false);
                    sleep(WRITE_INTERVAL).await;
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        warn!(directory = %self.cache.directory.display(), %error, "failed to store discovered endpoints");
                    }
                    latest.mark_changed();
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    fn write(&self, endpoints: Vec<DiscoveredEndpoint>) -> io::Result<()> {
        let json = serde_json::to_vec(&endpoints.into_iter().map(StoredEndpoint::from).collect::<Vec<_>>())?;
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        fs::create_dir_all(&self.cache.directory)?;
        replace_file(&self.cache.directory, &self.file_name, &json)
    }
}

impl From<DiscoveredEndpoint> for StoredEndpoint {
    fn from(
        DiscoveredEndpoint { address, weight, zone, is_terminating, host, .. }: DiscoveredEndpoint,
    ) -> Self {
        Self { address, weight, zone, is_terminating, host }
    }
}

impl From<StoredEndpoint> for DiscoveredEndpoint {
    fn from(stored: StoredEndpoint) -> Self {
        let mut endpoint = Self::new(stored.address);
        (endpoint.weight, endpoint.is_terminating) = (stored.weight, stored.is_terminating);
        (endpoint.zone, endpoint.host) = (stored.zone, stored.host);
        endpoint
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn endpoints_survive_a_restart_and_are_deleted_once_their_target_is_unused() {
        let directory = tempfile::tempdir().unwrap();
        let start = || Arc::new(Cache::new(directory.path().to_owned()));
        let mut endpoint = DiscoveredEndpoint::new(([10, 0, 0, 1], 80).into());
        (endpoint.weight, endpoint.zone, endpoint.is_terminating) = (7, Some("a".to_owned()), true);
        let endpoints = vec![endpoint];
        for target in ["consul:used", "consul:unused", "consul:reused"] {
            start().entry(target, Transport::Tcp).write(endpoints.clone()).unwrap();
        }
        let cache = start();
        let entry = |target| cache.clone().entry(target, Transport::Tcp);
        fs::write(directory.path().join(&entry("consul:damaged").file_name), "[{").unwrap();
        assert_eq!(entry("consul:damaged").load().await, []);
        assert_eq!(cache.clone().entry("consul:used", Transport::Udp).load().await, []);
        let used = entry("consul:used");
        assert_eq!(used.load().await, endpoints);

        sleep(STARTUP_PERIOD).await;
        assert_eq!(entry("consul:reused").load().await, []);
        assert_eq!(entry("consul:used").load().await, endpoints);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
