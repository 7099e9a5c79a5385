//! Stores the last known addresses of each target on disk, so that a proxy that restarts while DNS or a discovery source
//! is unavailable can serve.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, File},
    hash::{BuildHasher as _, RandomState},
    io::{self, Write as _},
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, LazyLock, Mutex},
    time::Duration,
};

use flotilla_net::concern::Concern;
use flotilla_spec::Family;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::Semaphore,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};
use tracing::warn;

use super::{
    Resolution,
    life_cycle::{Answer, NameState, Publisher, Report},
    resolve::{Query, QueryKind, ResolvedAddress, SrvData},
};
use crate::limit::lock;

/// How long after the start the files of unused targets are kept for apps that have yet to start. Later, their
/// addresses may belong to other servers.
const STARTUP_PERIOD: Duration = Duration::from_secs(600);
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a source may take to report anything before it counts as failed. The built-in ones time out earlier.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(45);
/// Minimum interval between two writes of one file.
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(10);
const THREADS_MAX: usize = 4;

static BOOT_ID: LazyLock<Option<String>> =
    LazyLock::new(|| Some(fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned()));

/// A directory with one file for each target.
pub(super) struct Store {
    directory: PathBuf,
    created: Instant,
    swept_at: Mutex<Instant>,
    /// The number of users of each file. Apps with different `resolve` settings watch the same target separately.
    users: Mutex<HashMap<String, usize>>,
    threads: Semaphore,
}

/// The file of one target, which is not deleted while this exists.
pub(super) struct Entry {
    store: Arc<Store>,
    file_name: String,
    boot: Option<String>,
    stored: Vec<Row>,
}

/// A stored file may lack the last three fields.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Row {
    /// The port is 0 for an A or AAAA record.
    address: SocketAddr,
    weight: u16,
    zone: Option<String>,
    is_terminating: bool,
    host: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    priority: Option<u16>,
    /// Set if the address is valid only until the machine reboots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    boot: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    full_name: Option<String>,
}

impl Store {
    pub(super) fn new(directory: PathBuf) -> Self {
        let (created, threads) = (Instant::now(), Semaphore::new(THREADS_MAX));
        Self { directory, created, swept_at: Mutex::new(created), users: Mutex::default(), threads }
    }

    /// Opens the file of a target, and reads it unless it is invalid or outdated.
    pub(super) async fn open(self: &Arc<Self>, query: &Query, outlives_reboot: bool) -> Entry {
        let kind = match query.kind {
            QueryKind::Host => "A",
            QueryKind::Srv => "SRV",
            QueryKind::Source if query.is_udp => "UDP",
            QueryKind::Source => "TCP",
        };
        let family = match query.family {
            Family::Any => "",
            Family::V4 => " v4",
            Family::V6 => " v6",
        };
        let file_name =
            format!("{}.json", hex::encode(Sha256::digest(format!("{kind} {}{family}", query.host))));
        let users = *lock(&self.users).entry(file_name.clone()).and_modify(|users| *users += 1).or_insert(1);
        let (path, boot) = (self.directory.join(&file_name), BOOT_ID.clone().filter(|_| !outlives_reboot));
        let mut entry = Entry { store: self.clone(), file_name, boot, stored: Vec::new() };
        let is_current = users > 1 || self.created.elapsed() < STARTUP_PERIOD;
        let read = self.run(move |store| {
            store.remove_unused();
            if !is_current {
                return fs::remove_file(path).map(|()| Vec::new());
            }
            let rows = serde_json::from_slice::<Vec<Row>>(&fs::read(&path)?);
            Ok(rows.inspect_err(
                |error| warn!(file = %path.display(), %error, "ignoring invalid stored endpoints"),
            )?)
        });
        entry.stored = timeout(READ_TIMEOUT, read).await.ok().and_then(Result::ok).unwrap_or_default();
        entry.stored.retain(|row| row.boot.is_none() || row.boot == entry.boot);
        entry
    }

    fn remove_unused(&self) {
        let mut swept_at = lock(&self.swept_at);
        if swept_at.elapsed() < STARTUP_PERIOD {
            return;
        }
        *swept_at = Instant::now();
        for file in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let name = file.path().with_extension("json");
            let is_used =
                lock(&self.users).contains_key(&*name.file_name().unwrap_or_default().to_string_lossy());
            if !is_used {
                // A file that cannot be deleted is tried again in the next sweep.
                drop(fs::remove_file(file.path()));
            }
        }
    }

    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (_thread, store) = (self.threads.acquire().await, self.clone());
        spawn_blocking(move || work(&store)).await?
    }
}

impl Entry {
    pub(super) fn full_name(&self) -> Option<String> {
        self.stored.first()?.full_name.clone()
    }

    pub(super) fn answer(&self) -> Answer {
        let mut hosts = BTreeMap::new();
        let addresses = (0..=u16::MAX).zip(&self.stored).map(|(index, row)| {
            let priority = row.priority.unwrap_or(row.is_terminating.into());
            let service = SrvData { priority, weight: row.weight, port: row.address.port() };
            let host = row.host.as_ref().map_or(index, |host| *hosts.entry(host).or_insert(index));
            ResolvedAddress {
                host,
                service: (service.port != 0).then_some(service),
                ..row.address.ip().into()
            }
        });
        let zones = self.stored.iter().filter_map(|row| Some((row.address, row.zone.clone()?)));
        Answer { addresses: addresses.collect(), zones: Arc::new(zones.collect()) }
    }

    /// Stores every change. The stored addresses may belong to other servers by now, so a source that is only slow is awaited.
    pub(super) async fn follow(mut self, publisher: &Publisher) -> ! {
        let is_late = timeout(SOURCE_TIMEOUT, publisher.changed.notified()).await.is_err();
        if is_late && publisher.first_address().is_some() {
            publisher.report(Report::Failed("the source has not responded yet".to_owned()));
        }
        let concern = Concern::default();
        loop {
            let state = publisher.sender.borrow().clone();
            let rows = self.rows(&state, lock(&publisher.full_name).as_deref());
            if state.resolution == Resolution::Pending || rows == self.stored {
                concern.clear();
                publisher.changed.notified().await;
                continue;
            }
            match self.write(&rows).await {
                Ok(()) => {
                    self.stored = rows;
                    sleep(WRITE_INTERVAL).await;
                }
                Err(error) => {
                    let directory = self.store.directory.display();
                    concern.raise(&format!("failed to store discovered endpoints in {directory}: {error}"));
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    fn rows(&self, NameState { answer, withdrawn, .. }: &NameState, full_name: Option<&str>) -> Vec<Row> {
        let row = |one: &ResolvedAddress| {
            let SrvData { priority, weight, port } = one.service.unwrap_or_default();
            let address = SocketAddr::new(one.ip, port);
            Row {
                address,
                weight,
                zone: answer.zones.get(&address).cloned(),
                is_terminating: priority > 0,
                host: Some(one.host.to_string()),
                priority: (priority > 1).then_some(priority),
                boot: self.boot.clone(),
                full_name: full_name.map(str::to_owned),
            }
        };
        let in_use = answer.addresses.iter().filter(|one| !withdrawn.iter().any(|at| one.is_at(*at)));
        let mut rows: Vec<Row> = in_use.map(row).collect();
        // DNS servers rotate their answers, which must not look like a change.
        rows.sort();
        rows
    }

    async fn write(&self, rows: &[Row]) -> io::Result<()> {
        let (json, path) = (serde_json::to_vec(rows)?, self.store.directory.join(&self.file_name));
        let write = move |store: &Store| {
            fs::create_dir_all(&store.directory)?;
            // Other tasks, and the other process of an upgrade, may write the same file.
            let temporary = path.with_extension(RandomState::new().hash_one(std::process::id()).to_string());
            let mut file = File::create(&temporary)?;
            let written = file.write_all(&json).and_then(|()| file.sync_data());
            written
                .and_then(|()| fs::rename(&temporary, path))
                .inspect_err(|_| drop(fs::remove_file(&temporary)))
        };
        self.store.run(write).await
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut users = lock(&self.store.users);
        match users.get_mut(&self.file_name) {
            Some(count @ 2..) => *count -= 1,
            Some(_) | None => drop(users.remove(&self.file_name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_spec::Resolve;

    use super::*;

    fn query(target: &str) -> Query {
        Query::new(target, QueryKind::Source, &Resolve::default())
    }

    /// A file without the optional fields.
    const FILE: &str =
        r#"[{"address":"10.0.0.1:80","weight":7,"zone":"a","is_terminating":true,"host":null}]"#;

    #[tokio::test(start_paused = true)]
    async fn addresses_survive_a_restart_and_are_deleted_once_their_target_is_unused() {
        let directory = tempfile::tempdir().unwrap();
        for (target, text) in [("used", FILE), ("unused", FILE), ("reused", FILE), ("damaged", "[{")] {
            let name = format!("{}.json", hex::encode(Sha256::digest(format!("TCP consul:{target}"))));
            fs::write(directory.path().join(name), text).unwrap();
        }
        let store = Arc::new(Store::new(directory.path().to_owned()));
        let load = async |query: Query| store.open(&query, true).await.answer();
        assert_eq!(load(query("consul:damaged")).await, Answer::default());
        assert_eq!(load(Query { is_udp: true, ..query("consul:used") }).await, Answer::default());
        let used = store.open(&query("consul:used"), true).await;
        let service = Some(SrvData { priority: 1, weight: 7, port: 80 });
        assert_eq!((used.answer().addresses[0].service, used.answer().zones.len()), (service, 1));

        sleep(STARTUP_PERIOD).await;
        assert_eq!(load(query("consul:reused")).await, Answer::default());
        assert_eq!(load(query("consul:used")).await, used.answer());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_addresses_of_containers_do_not_outlive_a_reboot() {
        let directory = tempfile::tempdir().unwrap();
        let (store, query) = (Arc::new(Store::new(directory.path().to_owned())), query("docker:app=web"));
        let mut entry = store.open(&query, false).await;
        let answer =
            Answer { addresses: [std::net::IpAddr::from([10, 0, 0, 1]).into()].into(), ..Answer::default() };
        let state = NameState { resolution: Resolution::Resolved, answer, withdrawn: [].into() };
        entry.write(&entry.rows(&state, None)).await.unwrap();
        assert_eq!(store.open(&query, false).await.answer(), state.answer);
        entry.boot = Some("an earlier boot".to_owned());
        entry.write(&entry.rows(&state, None)).await.unwrap();
        assert_eq!(store.open(&query, false).await.answer(), Answer::default());
    }
}
