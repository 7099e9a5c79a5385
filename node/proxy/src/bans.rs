//! Bans: client networks that are rejected for a limited time, by all apps or by one.
//!
//! Workers read an immutable [`Index`]. A lookup is one atomic load while there are no bans, and a binary search
//! otherwise. The index is rebuilt outside the workers whenever the list changes. Load balancers and trusted proxies
//! are never rejected, whatever the list contains.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use arc_swap::{ArcSwap, Cache};
use flotilla_net::{
    ip_rules::Networks,
    runtime::{
        client::{AppId, Client},
        clock::{Clock, Timer},
    },
};
use ipnet::IpNet;
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout_at},
};

use crate::limit::admission::Admission;

/// Capacity of each of the two queues of new automatic client bans. One holds the bans that are not in the lookup index
/// yet, and the other holds those that the proxy's subscriber to ban notifications has not read yet. A ban that finds a
/// queue full is dropped; the client is banned when it next exceeds its limit.
const QUEUE_MAX: usize = 1_024;
/// New automatic client bans are dropped once the ban list has this many entries.
const AUTOMATIC_MAX: usize = 100_000;
/// Longest automatic ban; a longer duration is shortened to this.
const AUTOMATIC_DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
/// Longest time for which a client network is exempt from automatic bans after its ban was removed.
const EXEMPTION_DURATION_MAX: Duration = Duration::from_secs(3_600);
/// Maximum number of client networks that are temporarily exempt from automatic bans because their ban was removed.
/// Further ones can be banned again at once.
const EXEMPTIONS_MAX: usize = 10_000;
/// Minimum time between two rebuilds of the lookup index of banned clients, when they are triggered by automatic bans
/// or by bans expiring.
const REBUILD_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between two scans in which a worker thread looks for open connections of banned clients, in
/// milliseconds.
const SEARCH_INTERVAL_MILLIS: u64 = 200;

/// Identifies a client ban by the banned network and the app that it applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BanKey {
    /// The app from which the client network is banned; `None` = all apps.
    pub app: Option<Arc<str>>,
    pub network: IpNet,
}

/// A client ban that the proxy has imposed automatically, such as for exceeding a rate limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutomaticBan {
    pub key: BanKey,
    pub expires: Instant,
}

/// The ban list of a proxy; see [`crate::Proxy::bans`].
pub struct Bans {
    index: Arc<ArcSwap<Index>>,
    /// The list of client bans. Its mutex is held while the lookup index is rebuilt, so worker threads never lock it.
    list: Mutex<List>,
    /// Client IP addresses that are exempt from automatic bans, in addition to those of load balancers.
    protected: ArcSwap<Vec<IpAddr>>,
    /// The clients whose ban was lifted early, each with the time until which the client is exempt from automatic bans.
    /// Without the exemption, the client's next request would trigger a new ban, because the client is still over its
    /// rate limit.
    exemptions: ArcSwap<BTreeMap<BanKey, Instant>>,
    admission: Arc<Admission>,
    /// Wakes the background task, [`Bans::run`], that records automatic client bans and removes expired bans.
    wakeup: Notify,
}

#[derive(Default)]
struct List {
    /// The client bans, each with the time at which it expires.
    entries: BTreeMap<BanKey, Instant>,
    subscriber: Option<mpsc::Sender<AutomaticBan>>,
}

/// The index in which worker threads look up whether a client is banned.
#[derive(Clone, Default)]
struct Index {
    /// Version of the index of banned clients, which increases whenever a ban is added.
    version: u64,
    all_apps: Arc<Networks>,
    by_app: Arc<BTreeMap<AppId, Networks>>,
    /// Automatic client bans added since the ban lookup index was last rebuilt, sorted by app and network.
    recent: Vec<(AppId, AutomaticBan)>,
    next_expiry: Option<Instant>,
}

impl Index {
    fn is_empty(&self) -> bool {
        self.next_expiry.is_none() && self.recent.is_empty()
    }

    #[inline(never)]
    fn contains(&self, Client { ip, app }: Client) -> bool {
        let is_banned_from = |app: AppId| {
            self.by_app.get(&app).is_some_and(|networks| networks.contains(ip))
                || !self.recent.is_empty()
                    && [client_network(ip), ip.to_canonical().into()]
                        .into_iter()
                        .any(|network| self.find_recent(app, network).is_ok())
        };
        let behind_nat64 =
            Some(crate::counted_address(ip)).filter(|it| it.is_ipv4() && ip.to_canonical().is_ipv6());
        self.all_apps.contains(ip)
            || app.is_some_and(is_banned_from)
            || behind_nat64.is_some_and(|ip| self.contains(Client { ip, app }))
    }

    fn find_recent(&self, app: AppId, network: IpNet) -> Result<usize, usize> {
        self.recent.binary_search_by_key(&(app, network), |(app, ban)| (*app, ban.key.network))
    }
}

impl Bans {
    pub(crate) fn new(admission: Arc<Admission>) -> Bans {
        Bans {
            index: Arc::default(),
            list: Mutex::default(),
            protected: ArcSwap::default(),
            exemptions: ArcSwap::default(),
            admission,
            wakeup: Notify::new(),
        }
    }

    /// Adds, changes and removes client bans. Each item of `changes` is a ban and its expiry time, or `None` to remove
    /// that ban. Once this returns, new connections and requests from banned clients are rejected. Their open ones are
    /// closed within half a second.
    ///
    /// The cost of a call grows with the size of the whole ban list, so pass many changes in one call.
    pub fn update(&self, changes: impl IntoIterator<Item = (BanKey, Option<Instant>)>) {
        let mut list = self.list();
        let (mut is_added, mut removed) = (false, Vec::new());
        for (key, expires) in changes {
            match expires {
                Some(expires) => is_added |= list.entries.insert(key, expires).is_none(),
                None => removed.extend(list.entries.remove_entry(&key).filter(|(key, _)| key.app.is_some())),
            }
        }
        if !removed.is_empty() {
            self.exempt(removed);
        }
        self.rebuild(&mut list, &[], u64::from(is_added));
        self.wakeup.notify_one();
    }

    /// Bans a client from one app, with immediate effect and without blocking. An IPv6 client is banned with its /64
    /// network. Returns false, and does nothing, if the client is banned already, if it is a load balancer or
    /// [protected](Bans::set_protected), if its ban was removed recently, or if too many bans are queued.
    pub fn ban_client(&self, ip: IpAddr, app: &Arc<str>, duration: Duration) -> bool {
        let (ip, id) = (ip.to_canonical(), AppId::of(app));
        let protected = self.protected.load();
        if duration.is_zero() || self.admission.is_balancer(ip) || protected.contains(&ip) {
            return false;
        }
        let network = Some(client_network(ip))
            .filter(|network| !protected.iter().any(|address| network.contains(address)))
            .unwrap_or(ip.into());
        let key = BanKey { app: Some(Arc::clone(app)), network };
        if self.exemptions.load().get(&key).is_some_and(|until| Instant::now() < *until) {
            return false;
        }
        let ban = AutomaticBan { key, expires: Instant::now() + duration.min(AUTOMATIC_DURATION_MAX) };
        loop {
            let current = self.index.load();
            if current.recent.len() >= QUEUE_MAX || current.contains(Client { ip, app: Some(id) }) {
                return false;
            }
            let mut next = Index { version: current.version + 1, ..Index::clone(&current) };
            let (Ok(at) | Err(at)) = next.find_recent(id, network);
            next.recent.insert(at, (id, ban.clone()));
            if Arc::ptr_eq(&self.index.compare_and_swap(&current, Arc::new(next)), &current) {
                self.wakeup.notify_one();
                return true;
            }
        }
    }

    /// Subscribes to the client bans that the proxy issues automatically, for example to pass them to other proxies.
    /// Replaces the previous subscription. While the receiver's queue is full, new automatic bans are discarded.
    pub fn subscribe(&self) -> mpsc::Receiver<AutomaticBan> {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        self.list().subscriber = Some(sender);
        receiver
    }

    /// Restores the temporary exemptions from automatic bans, for example after a restart. A client gets such an
    /// exemption when its ban is removed early. Each item of `removed` is the ban's key, the time since its removal,
    /// and the time at which it would have expired.
    pub fn restore_exemptions(&self, removed: impl IntoIterator<Item = (BanKey, Duration, Instant)>) {
        let (_list, now) = (self.list(), Instant::now());
        let until = |age, expires: Instant| expires.min(now + EXEMPTION_DURATION_MAX.saturating_sub(age));
        let removed = removed.into_iter().map(|(key, age, expires)| (key, until(age, expires)));
        self.exempt(removed.filter(|(_, until)| *until > now).collect());
    }

    /// Sets the client IP addresses that are exempt from automatic bans, replacing the previous ones.
    pub fn set_protected(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.protected.store(Arc::new(addresses.into_iter().map(|ip| ip.to_canonical()).collect()));
    }

    /// Merges recent automatic client bans into the main ban list, and removes expired bans. Runs until the future is
    /// dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            match self.index.load().next_expiry {
                Some(expiry) => drop(timeout_at(expiry, self.wakeup.notified()).await),
                None => self.wakeup.notified().await,
            }
            let index = self.index.load_full();
            if index.recent.is_empty() && index.next_expiry.is_none_or(|expiry| expiry > Instant::now()) {
                continue;
            }
            let bans = Arc::clone(&self);
            // Health checks run on this thread, and a long list takes milliseconds.
            if let Err(error) = tokio::task::spawn_blocking(move || bans.add_recent(&index.recent)).await {
                tracing::debug!(%error, "failed to rebuild the index of bans");
            }
            sleep(REBUILD_INTERVAL).await;
        }
    }

    /// Exempts clients whose bans were removed early from automatic banning, until those bans would have expired but
    /// for at most `EXEMPTION_DURATION_MAX`. The caller must hold the lock on the ban list.
    fn exempt(&self, removed: Vec<(BanKey, Instant)>) {
        let (now, mut exemptions) = (Instant::now(), BTreeMap::clone(&self.exemptions.load()));
        exemptions.retain(|_, until| *until > now);
        let removed = removed.into_iter().take(EXEMPTIONS_MAX.saturating_sub(exemptions.len()));
        exemptions.extend(removed.map(|(key, expires)| (key, expires.min(now + EXEMPTION_DURATION_MAX))));
        self.exemptions.store(Arc::new(exemptions));
    }

    fn add_recent(&self, recent: &[(AppId, AutomaticBan)]) {
        let mut list = self.list();
        for (_, ban) in recent {
            let is_full = list.entries.len() >= AUTOMATIC_MAX;
            let sent = list.subscriber.as_ref().map(|subscriber| subscriber.try_send(ban.clone()));
            let is_kept = match sent {
                // The subscriber removes what it does not accept.
                Some(Ok(())) => true,
                Some(Err(mpsc::error::TrySendError::Full(_))) => false,
                Some(Err(mpsc::error::TrySendError::Closed(_))) | None => !is_full,
            };
            if is_kept {
                let expires = list.entries.entry(ban.key.clone()).or_insert(ban.expires);
                *expires = ban.expires.max(*expires);
            }
        }
        self.rebuild(&mut list, recent, 0);
    }

    /// Rebuilds and publishes the lookup index of unexpired client bans. `processed` lists the queued automatic bans
    /// that have been handled and are removed from the queue.
    fn rebuild(&self, list: &mut List, processed: &[(AppId, AutomaticBan)], version_step: u64) {
        let now = Instant::now();
        list.entries.retain(|_, expires| *expires > now);
        let keys: Vec<&BanKey> = list.entries.keys().collect();
        let (mut all_apps, mut by_app) = (Networks::default(), BTreeMap::new());
        for keys in keys.chunk_by(|one, next| one.app == next.app) {
            let networks = Networks::new(&keys.iter().map(|key| key.network).collect::<Vec<_>>());
            match &keys[0].app {
                Some(app) => drop(by_app.insert(AppId::of(app), networks)),
                None => all_apps = networks,
            }
        }
        let (all_apps, by_app) = (Arc::new(all_apps), Arc::new(by_app));
        let next_expiry = list.entries.values().min().copied();
        let is_queued = |(app, ban): &&(AppId, AutomaticBan)| {
            processed
                .binary_search_by_key(&(*app, ban.key.network), |(app, ban)| (*app, ban.key.network))
                .is_err()
        };
        self.index.rcu(|current| Index {
            version: current.version + version_step,
            all_apps: Arc::clone(&all_apps),
            by_app: Arc::clone(&by_app),
            recent: current.recent.iter().filter(is_queued).cloned().collect(),
            next_expiry,
        });
    }

    fn list(&self) -> MutexGuard<'_, List> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the network of the addresses that are counted as one client.
fn client_network(ip: IpAddr) -> IpNet {
    match crate::counted_address(ip) {
        // Behind NAT64, the rest of the /64 is all other clients.
        IpAddr::V4(_) => ip.to_canonical().into(),
        network @ IpAddr::V6(_) => IpNet::new_assert(network, 64),
    }
}

/// One worker thread's cached copy of the list of banned clients.
pub(crate) struct LocalBans {
    index: RefCell<Cache<Arc<ArcSwap<Index>>, Arc<Index>>>,
    admission: Arc<Admission>,
    /// The version of the client ban list at which the worker last searched its open connections for banned clients,
    /// and the time of that search.
    last_search: Cell<(u64, u64)>,
}

impl LocalBans {
    pub(crate) fn new(bans: &Bans) -> LocalBans {
        LocalBans {
            index: RefCell::new(Cache::new(Arc::clone(&bans.index))),
            admission: Arc::clone(&bans.admission),
            last_search: Cell::default(),
        }
    }

    #[inline(always)]
    pub(crate) fn contains(&self, client: Client) -> bool {
        let mut cache = self.index.borrow_mut();
        let index = cache.load();
        !index.is_empty() && index.contains(client) && !self.admission.is_balancer(client.ip)
    }

    /// Associates a connection's timer with its client, so that a ban of that client aborts the timer, which closes the
    /// connection. If the client is already banned, the timer is aborted immediately. If `client` is `None`, no ban
    /// applies to the connection.
    pub(crate) fn track(&self, timer: &Timer, client: Option<Client>) {
        timer.set_client(client);
        if client.is_some_and(|client| self.contains(client)) {
            timer.abort_for_ban();
        }
    }

    /// Returns the version of the list of banned clients, which increases whenever a ban is added.
    pub(crate) fn version(&self) -> u64 {
        self.index.borrow_mut().load().version
    }

    /// Ends the connections of banned clients by aborting their timers, if bans were added since the last scan of the
    /// connections. Returns whether a scan was performed.
    pub(crate) fn abort_banned(&self, clock: &Clock) -> bool {
        let ((searched, at), version) = (self.last_search.get(), self.version());
        let is_due = version != searched && clock.now() >= at + SEARCH_INTERVAL_MILLIS;
        if is_due {
            self.last_search.set((version, clock.now()));
            clock.abort_clients(|client| self.contains(client));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn bans() -> (Arc<Bans>, LocalBans) {
        let bans = Arc::new(Bans::new(Arc::new(Admission::new(0, 0, 0))));
        let local = LocalBans::new(&bans);
        (bans, local)
    }

    fn key(app: Option<&str>, network: &str) -> BanKey {
        BanKey { app: app.map(Arc::from), network: network.parse().unwrap() }
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn client(address: &str, app: &str) -> Client {
        Client { ip: ip(address), app: Some(AppId::of(app)) }
    }

    #[test]
    fn a_ban_applies_to_its_network_and_app_but_never_to_a_balancer() {
        let (bans, local) = bans();
        bans.admission.set_balancers([ip("192.0.2.9")]);
        let keys =
            [key(None, "192.0.2.0/24"), key(Some("web"), "2001:db8::/32"), key(Some("db"), "10.0.0.1/32")];
        bans.update(keys.map(|key| (key, Some(Instant::now() + HOUR))));
        for (address, app, is_banned) in [
            ("192.0.2.1", "any", true),
            ("::ffff:192.0.2.1", "any", true),
            ("64:ff9b::192.0.2.1", "any", true),
            ("64:ff9b::192.0.3.1", "any", false),
            ("192.0.2.9", "any", false),
            ("192.0.3.0", "web", false),
            ("2001:db8:1::1", "web", true),
            ("2001:db8:1::1", "db", false),
            ("10.0.0.1", "db", true),
            ("10.0.0.1", "web", false),
        ] {
            assert_eq!(local.contains(client(address, app)), is_banned, "{address} {app}");
        }
        bans.update([(key(None, "192.0.2.0/24"), None)]);
        assert!(!local.contains(client("192.0.2.1", "any")));
    }

    #[test]
    fn an_automatic_ban_applies_at_once_and_spares_protected_addresses() {
        let ((bans, local), web) = (bans(), Arc::from("web"));
        bans.admission.set_balancers([ip("10.0.0.1")]);
        bans.set_protected([ip("10.0.0.2"), ip("2001:db8:0:2::1")]);
        for (address, is_added) in [
            ("10.0.0.1", false),
            ("::ffff:10.0.0.2", false),
            ("::ffff:10.0.0.3", true),
            ("10.0.0.3", false),
            ("2001:db8:0:1::1", true),
            ("2001:db8:0:1::2", false),
            ("2001:db8:0:2::2", true),
        ] {
            assert_eq!(bans.ban_client(ip(address), &web, HOUR), is_added, "{address}");
        }
        let check = || {
            for (address, is_banned) in [
                ("10.0.0.3", true),
                ("2001:db8:0:1::7", true),
                ("2001:db8:0:2::2", true),
                ("2001:db8:0:2::1", false),
            ] {
                assert_eq!(local.contains(client(address, "web")), is_banned, "{address}");
                assert!(!local.contains(client(address, "db")), "{address}");
            }
        };
        check();
        bans.add_recent(&bans.index.load_full().recent);
        assert!(bans.index.load().recent.is_empty());
        check();
    }

    #[test]
    fn automatic_bans_are_dropped_while_a_queue_is_full() {
        let ((bans, local), web) = (bans(), Arc::from("web"));
        let mut subscriber = bans.subscribe();
        let ban_many = |third: u32| {
            let addresses =
                (0..2_000).map(|host| IpAddr::from((10 << 24 | third << 16 | host).to_be_bytes()));
            let added = addresses.filter(|ip| bans.ban_client(*ip, &web, HOUR)).count();
            bans.add_recent(&bans.index.load_full().recent);
            added
        };
        assert_eq!([ban_many(1), ban_many(2)], [QUEUE_MAX, QUEUE_MAX]);
        assert!(local.contains(client("10.1.0.0", "web")) && !local.contains(client("10.2.0.0", "web")));
        assert_eq!(subscriber.try_recv().unwrap().key, key(Some("web"), "10.1.0.0/32"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_automatic_ban_ends_on_time() {
        let ((bans, local), web) = (bans(), Arc::from("web"));
        for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            tokio::time::advance(setting / 7).await;
            assert!(bans.ban_client(ip("192.0.2.1"), &web, setting));
            let moment = Duration::from_nanos(1);
            for (step, is_banned) in [(setting - moment, true), (moment, false)] {
                tokio::time::advance(step).await;
                bans.add_recent(&bans.index.load_full().recent);
                assert_eq!(local.contains(client("192.0.2.1", "web")), is_banned, "{setting:?}");
            }
        }
    }
}
