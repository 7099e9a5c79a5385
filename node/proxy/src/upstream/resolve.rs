//! Resolves names to addresses, and decides how long an answer is used.
//!
//! One task looks after each distinct name, however many apps use it. It asks again before the answer expires, keeps
//! the last good answer while the name cannot be resolved, and ends when nothing uses the name any more. [`CacheEntry`],
//! which is pure, decides what to publish and when to ask again. The only ports and weights known here are those of SRV
//! records (RFC 2782); health is not known at all.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    net::{IpAddr, SocketAddr},
    sync::{Arc, LazyLock, Mutex, PoisonError, Weak},
    time::Duration,
};

use tokio::{runtime, sync::watch, task::JoinSet, time::Instant};
use tracing::{info, warn};

use self::{
    client::LookupError,
    lookup::{DnsAnswer, FamilyCache, look_up},
    resolv_conf::{ResolvConf, SystemConfig},
};
use super::{
    Resolution,
    discovery::{self, Sources},
    scale,
};
use crate::{
    config::{Family, ResolveConfig, ResolveMode},
    metrics,
};

mod client;
mod dial;
mod files;
mod lookup;
mod resolv_conf;

pub(crate) use dial::connect_within;
pub use dial::{connect, connect_from};

/// Shortest time for which an answer is used. A record may say 0, and so may `min_ttl`; this prevents a busy loop.
const TTL_FLOOR: Duration = Duration::from_millis(100);
/// Pause after the first failed lookup; doubled for each further failure in a row.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Longest pause while no name server answers at all: the network may come up any moment, and asking costs nothing.
const NO_RESPONSE_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Longest time for a whole lookup. Servers and searches have timeouts and attempts of their own; this limits their
/// sum.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The name to resolve, with the settings for it. Apps that ask the same question share one task and its lookups.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Query {
    pub(super) host: Arc<str>,
    pub(super) kind: QueryKind,
    pub(super) family: Family,
    pub(super) min_ttl: Duration,
    pub(super) max_ttl: Duration,
    pub(super) stale: Duration,
}

/// The kind of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum QueryKind {
    /// A host that has addresses.
    Host,
    /// A service, whose SRV records name hosts that have addresses.
    Srv,
    /// A target of a source that the embedding program has, as it is written.
    Source,
}

impl Query {
    pub(super) fn new(host: &str, kind: QueryKind, config: &ResolveConfig) -> Self {
        let ResolveConfig { mode: _, family, min_ttl, max_ttl, stale } = *config;
        Self { host: host.into(), kind, family, min_ttl, max_ttl, stale }
    }
}

/// One address that a name stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ResolvedAddress {
    pub(super) ip: IpAddr,
    /// Number of the host that the address belongs to. Each record of a service is a host of its own; all addresses of
    /// a plain name have the same host.
    pub(super) host: u16,
    pub(super) service: Option<SrvData>,
}

/// The data of an SRV record (RFC 2782).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SrvData {
    /// Priority of the host. Of the hosts that can be reached, the lowest priority is used.
    pub(super) priority: u16,
    pub(super) weight: u16,
    pub(super) port: u16,
}

impl From<IpAddr> for ResolvedAddress {
    fn from(ip: IpAddr) -> Self {
        Self { ip, host: 0, service: None }
    }
}

/// The current state of a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NameState {
    pub(super) resolution: Resolution,
    /// The addresses in the order of the answer. After a failure, they are the last good ones while those are younger
    /// than `stale`.
    pub(super) addresses: Arc<[ResolvedAddress]>,
}

impl NameState {
    /// Tells those who asked, if it is new.
    pub(super) fn publish(self, sender: &watch::Sender<NameState>) {
        sender.send_if_modified(|current| {
            let is_new = *current != self;
            *current = self;
            is_new
        });
    }

    fn pending() -> Self {
        Self { resolution: Resolution::Pending, addresses: Arc::new([]) }
    }
}

/// Chooses the addresses of an answer that are used. `First` uses a single host, with one address of each family if it
/// has both, so that one can stand in for the other. Name servers rotate their answers, so the current addresses are
/// kept for as long as they are part of the answer.
pub(super) fn select_addresses(
    mode: ResolveMode,
    answer: &[ResolvedAddress],
    current: &[IpAddr],
) -> Vec<ResolvedAddress> {
    match mode {
        ResolveMode::All => answer.to_vec(),
        ResolveMode::First => {
            let is_current = |resolved: &&ResolvedAddress| current.contains(&resolved.ip);
            let Some(first) = answer.iter().find(is_current).or(answer.first()) else { return Vec::new() };
            let of_family = |is_v6: bool| {
                let is_candidate = move |resolved: &&ResolvedAddress| {
                    resolved.host == first.host && resolved.ip.is_ipv6() == is_v6
                };
                let candidates = || answer.iter().filter(is_candidate);
                candidates().find(is_current).or(candidates().next()).copied()
            };
            [false, true].into_iter().filter_map(of_family).collect()
        }
    }
}

/// Resolves names. Equal questions share one task.
pub(crate) struct Resolver {
    shared: Arc<ResolverState>,
    /// One task per question; dropping the resolver ends them.
    tasks: Mutex<JoinSet<()>>,
}

pub(super) struct ResolverState {
    system: watch::Sender<Arc<SystemConfig>>,
    names: Mutex<HashMap<Query, watch::Sender<NameState>>>,
    pub(super) sources: Sources,
}

impl ResolverState {
    /// Forgets a question that nobody asks any more. Returns whether that is so.
    pub(super) fn remove_if_unused(&self, query: &Query, sender: &watch::Sender<NameState>) -> bool {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        // Under the lock nothing can begin to use the answer, but something may have done so just before.
        let is_unused = sender.receiver_count() == 0;
        if is_unused {
            names.remove(query);
        }
        is_unused
    }
}

impl Resolver {
    /// Returns the resolver of the runtime that this is called in, configured like the system. It lives as long as
    /// somebody holds it. There is one per runtime and not per process, because its sockets and tasks end with their
    /// runtime.
    pub(super) fn shared() -> Arc<Self> {
        static RESOLVERS: LazyLock<Mutex<HashMap<runtime::Id, Weak<Resolver>>>> =
            LazyLock::new(Mutex::default);
        let mut resolvers = RESOLVERS.lock().unwrap_or_else(PoisonError::into_inner);
        let runtime = runtime::Handle::current().id();
        if let Some(resolver) = resolvers.get(&runtime).and_then(Weak::upgrade) {
            return resolver;
        }
        resolvers.retain(|_, resolver| resolver.strong_count() > 0);
        let resolver = Self::system();
        resolvers.insert(runtime, Arc::downgrade(&resolver));
        resolver
    }

    /// Makes a resolver that follows `/etc/hosts` and asks the name servers in `/etc/resolv.conf`, also when these
    /// files change.
    pub(super) fn system() -> Arc<Self> {
        Self::with_config(None, Sources::default())
    }

    /// Makes a resolver that follows `/etc/hosts` and asks this name server for everything else, over UDP and, for long
    /// answers, TCP.
    #[cfg(test)]
    pub(crate) fn with_server(server: SocketAddr) -> Arc<Self> {
        Self::with_config(Some(server), Sources::default())
    }

    /// Makes a resolver that asks this name server, or those of the system, and has sources for targets that are no names.
    pub(crate) fn with_config(server: Option<SocketAddr>, sources: Sources) -> Arc<Self> {
        let (system, watch_files) = files::watch_config(server.map(ResolvConf::with_server));
        let mut tasks = JoinSet::new();
        tasks.spawn(watch_files);
        let shared = Arc::new(ResolverState { system, names: Mutex::default(), sources });
        Arc::new(Self { shared, tasks: Mutex::new(tasks) })
    }

    /// Returns the current state of a name, with all later changes. Must be called inside a tokio runtime.
    pub(super) fn watch(&self, query: Query) -> watch::Receiver<NameState> {
        let mut names = self.shared.names.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(sender) = names.get(&query) {
            return sender.subscribe();
        }
        let (sender, receiver) = watch::channel(NameState::pending());
        names.insert(query.clone(), sender.clone());
        drop(names);
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        while tasks.try_join_next().is_some() {}
        match query.kind {
            QueryKind::Source => tasks.spawn(discovery::run_source(self.shared.clone(), query, sender)),
            QueryKind::Host | QueryKind::Srv => tasks.spawn(refresh_loop(self.shared.clone(), query, sender)),
        };
        receiver
    }
}

/// Looks after one name: asks, publishes, and waits, until nothing uses the name any more.
async fn refresh_loop(shared: Arc<ResolverState>, query: Query, sender: watch::Sender<NameState>) {
    let (mut cache, mut family_cache) = (CacheEntry::default(), FamilyCache::default());
    let random = RandomState::new();
    let mut system = shared.system.subscribe();
    loop {
        let config = Arc::clone(&system.borrow_and_update());
        let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, look_up(&config, &query, &mut family_cache));
        // A lookup that asks servers which are no longer the configured ones need not be finished.
        let answer = tokio::select! {
            answer = lookup => answer,
            Ok(()) = system.changed() => continue,
        };
        let answer = answer
            .unwrap_or_else(|_| Err(LookupError::NoResponse(format!("timed out after {LOOKUP_TIMEOUT:?}"))));
        metrics::dns_lookup_finished(answer.is_ok());
        let (state, wait) = cache.update(answer, Instant::now(), &query);
        let wait = with_jitter(wait, random.hash_one(Instant::now()));
        log_change(&query.host, &sender.borrow().resolution, &state);
        state.publish(&sender);
        // All arms are cancel-safe: a timer, and waits for conditions.
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            Ok(()) = system.changed() => {}
            () = sender.closed() => if shared.remove_if_unused(&query, &sender) { return },
        }
    }
}

/// Shortens a wait by up to a tenth, so that names that were asked for together do not stay together for ever.
fn with_jitter(wait: Duration, random: u64) -> Duration {
    const PARTS: u32 = 1 << 10;
    wait - wait / 10 * u32::try_from(scale(random, PARTS.into())).unwrap_or(0) / PARTS
}

fn log_change(host: &str, before: &Resolution, state: &NameState) {
    match (before, &state.resolution) {
        (Resolution::Failed(_), Resolution::Failed(_)) => {}
        (_, Resolution::Failed(error)) => warn!(host, error, kept = state.addresses.len(), "cannot resolve"),
        (Resolution::Failed(_), Resolution::Resolved) => info!(host, "resolved again"),
        (_, Resolution::Pending | Resolution::Resolved) => {}
    }
}

/// The memory that one name has between lookups.
#[derive(Debug, Default)]
struct CacheEntry {
    /// The last good answer, and when its time to live ends.
    last_good: Option<(Arc<[ResolvedAddress]>, Instant)>,
    failures: u32,
}

impl CacheEntry {
    /// Processes an answer. Returns what to publish, and how long to wait before asking again.
    ///
    /// "No such name" is treated like any other failure, against RFC 8767 §4: a registry that loses its records must
    /// not take down endpoints that still answer. Health checks find those that do not.
    fn update(
        &mut self,
        answer: Result<DnsAnswer, LookupError>,
        now: Instant,
        query: &Query,
    ) -> (NameState, Duration) {
        match answer {
            Ok(DnsAnswer { addresses, ttl, is_partial }) => {
                let ttl = ttl.min(query.max_ttl).max(query.min_ttl).max(TTL_FLOOR);
                let addresses: Arc<[ResolvedAddress]> = addresses.into();
                self.last_good = Some((addresses.clone(), now + ttl));
                // The last tenth of the time to live is left for asking again.
                let mut wait = ttl * 9 / 10;
                if is_partial {
                    wait = wait.min(self.back_off(BACKOFF_MAX));
                } else {
                    self.failures = 0;
                }
                (NameState { resolution: Resolution::Resolved, addresses }, wait)
            }
            Err(error) => {
                let is_no_response = matches!(error, LookupError::NoResponse(_));
                let mut wait =
                    self.back_off(if is_no_response { NO_RESPONSE_BACKOFF_MAX } else { BACKOFF_MAX });
                let addresses: Arc<[ResolvedAddress]> = match &self.last_good {
                    Some((addresses, expires)) if now < *expires + query.stale => {
                        // The task must wake up when the last good addresses get too old.
                        wait = wait.min(*expires + query.stale - now);
                        addresses.clone()
                    }
                    _ => Arc::new([]),
                };
                (NameState { resolution: Resolution::Failed(error.to_string()), addresses }, wait)
            }
        }
    }

    fn back_off(&mut self, max: Duration) -> Duration {
        let wait = BACKOFF_MIN * (1 << self.failures.min(5));
        self.failures += 1;
        wait.min(max)
    }
}

#[cfg(test)]
pub(super) mod tests;
