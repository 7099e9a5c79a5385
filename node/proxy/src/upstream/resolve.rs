//! Resolves names to addresses, and decides how long a DNS answer is cached.
//!
//! One task follows each distinct name or discovered target, however many apps use it, and exits when none does. It
//! queries DNS again before an answer expires; [`Schedule`], which is pure, decides when. `life_cycle` decides which
//! addresses are in use. This module handles ports and weights only for SRV records (RFC 2782), and does not handle health.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_net::{
    dns::{
        client::LookupError,
        files,
        resolv_conf::{ResolvConf, SystemConfig},
    },
    metrics,
};
use flotilla_spec::{Family, Resolve, ResolveMode};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{Instant, sleep},
};
use tracing::{info, warn};

use self::lookup::{DnsAnswer, FamilyCache, look_up};
use super::{
    Resolution,
    discovery::Sources,
    life_cycle::{Answer, NameState, OVERDUE_AFTER, Publisher, Report},
    scale,
};
use crate::limit::lock;

mod dial;
mod lookup;
mod probe;

pub(crate) use dial::connect_within;
pub use dial::{connect, connect_allowed, connect_from, resolve_host};
pub use probe::DnsProbe;

/// Minimum time for which a DNS answer is cached. It prevents a busy loop of lookups when both the record's TTL and the
/// configured `min_ttl` are 0.
const TTL_FLOOR: Duration = Duration::from_millis(100);
/// Backoff after the first failed DNS lookup; doubled for each further consecutive failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Maximum backoff between DNS lookups while no DNS server responds at all. It is short because the network may come up
/// at any moment, and queries are cheap.
const NO_RESPONSE_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Timeout of a whole DNS lookup. It bounds the sum of the timeouts of all servers, attempts and search domains.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum delay before a lookup that a failed connect or health check causes.
const URGENT_RETRY: Duration = Duration::from_millis(500);
const SOCKETS_MAX: usize = 1_024;
/// Docker's embedded DNS server, and the TTL that it gives the name of every container.
const DOCKER_DNS: (Ipv4Addr, Duration) = (Ipv4Addr::new(127, 0, 0, 11), Duration::from_secs(600));

/// A DNS name to resolve, with its resolver settings. Apps with the same name and settings share one resolver task and
/// its lookups.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Query {
    pub(super) host: Arc<str>,
    pub(super) kind: QueryKind,
    pub(super) family: Family,
    pub(super) min_ttl: Duration,
    pub(super) max_ttl: Duration,
    pub(super) stale: Duration,
    /// Whether service discovery looks up UDP ports for this upstream target. Always false for a target that is
    /// resolved by DNS.
    pub(super) is_udp: bool,
}

/// The kind of DNS records that are queried to resolve a target's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum QueryKind {
    /// The DNS query is for a host name's A or AAAA records.
    Host,
    /// The DNS query is for a service name's SRV records, which point to host names.
    Srv,
    /// The upstream target is resolved by a service discovery source that the embedding program has registered, instead
    /// of by DNS. In place of a host name, the query then holds the target's whole configured address.
    Source,
}

impl Query {
    pub(super) fn new(host: &str, kind: QueryKind, config: &Resolve) -> Self {
        let Resolve { mode: _, family, min_ttl, max_ttl, stale } = *config;
        Self { host: host.into(), kind, family, min_ttl, max_ttl, stale, is_udp: false }
    }

    /// Returns the `max_ttl` for a name that `servers` have resolved with this `ttl`. Docker's TTL promises nothing:
    /// the next container that starts gets the address of one that has stopped.
    fn max_ttl_from(&self, servers: &[SocketAddr], ttl: Duration) -> Duration {
        let is_container = servers.iter().any(|server| server.ip() == DOCKER_DNS.0 && ttl == DOCKER_DNS.1);
        if is_container { self.min_ttl } else { self.max_ttl }
    }
}

/// One address that a DNS name resolves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ResolvedAddress {
    pub(super) ip: IpAddr,
    /// Index of the host that the address belongs to. Each SRV record is a separate host; all addresses of a plain host
    /// name have the same index.
    pub(super) host: u16,
    pub(super) service: Option<SrvData>,
    /// Whether the source has failed to confirm the address.
    pub(super) is_stale: bool,
}

/// The data of an SRV record (RFC 2782).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SrvData {
    /// Priority of the SRV record's host. Of the hosts that can be reached, those with the lowest priority value are
    /// used.
    pub(super) priority: u16,
    pub(super) weight: u16,
    pub(super) port: u16,
}

impl From<IpAddr> for ResolvedAddress {
    fn from(ip: IpAddr) -> Self {
        Self { ip, host: 0, service: None, is_stale: false }
    }
}

impl ResolvedAddress {
    pub(super) fn is_at(&self, endpoint: SocketAddr) -> bool {
        self.ip == endpoint.ip() && self.service.is_none_or(|service| service.port == endpoint.port())
    }
}

/// Selects which addresses of a DNS answer to use for an upstream target.
///
/// The mode `First` selects a single host. If that host has both IPv4 and IPv6 addresses, one of each is used, so that
/// each is a fallback for the other. The addresses in use (`current`) are kept for as long as the answer includes them,
/// because DNS servers rotate their answers and the selection would otherwise keep changing.
pub(super) fn select_addresses(
    mode: ResolveMode,
    answer: &[ResolvedAddress],
    current: &[SocketAddr],
) -> Vec<ResolvedAddress> {
    match mode {
        ResolveMode::All => answer.to_vec(),
        ResolveMode::First => {
            let is_current = |resolved: &&ResolvedAddress| current.iter().any(|at| resolved.is_at(*at));
            let rank =
                |one: &&ResolvedAddress| (one.service.map(|service| service.priority), !is_current(one));
            let Some(first) = answer.iter().min_by_key(rank) else { return Vec::new() };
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

/// A caching DNS resolver. Identical queries share one background task.
pub(crate) struct Resolver {
    shared: Arc<ResolverState>,
    /// One background task per DNS query; dropping the resolver aborts them.
    tasks: Mutex<JoinSet<()>>,
}

struct ResolverState {
    system: watch::Sender<Arc<SystemConfig>>,
    names: Mutex<HashMap<Query, Arc<Publisher>>>,
    /// A permit for each query that may be under way. The wait for one does not count towards the query's timeout.
    sockets: Semaphore,
    sources: Sources,
}

impl ResolverState {
    async fn look_up(
        &self,
        config: &SystemConfig,
        query: &Query,
        cache: &mut FamilyCache,
    ) -> Result<DnsAnswer, LookupError> {
        let answer = tokio::time::timeout(LOOKUP_TIMEOUT, look_up(config, &self.sockets, query, cache)).await;
        metrics::dns_lookup_finished(matches!(answer, Ok(Ok(_))));
        answer.unwrap_or_else(|_| Err(LookupError::NoResponse(format!("timed out after {LOOKUP_TIMEOUT:?}"))))
    }

    /// Removes a query from the resolver if nothing subscribes to its results. Returns whether it was removed.
    fn remove_if_unused(&self, query: &Query, publisher: &Publisher) -> bool {
        let mut names = lock(&self.names);
        // No subscriber can be added while the lock is held, but one may have been added just before.
        let is_unused = publisher.sender.receiver_count() == 0;
        if is_unused {
            names.remove(query);
        }
        is_unused
    }
}

impl Resolver {
    /// Creates a resolver that uses `/etc/hosts` and the DNS servers in `/etc/resolv.conf`, and reloads these files
    /// when they change.
    pub(crate) fn system() -> Arc<Self> {
        Self::with_config(None, Sources::default())
    }

    /// Creates a resolver that uses `/etc/hosts` and queries this DNS server for all other names, over UDP and, for
    /// truncated responses, TCP.
    #[cfg(test)]
    pub(crate) fn with_server(server: SocketAddr) -> Arc<Self> {
        Self::with_config(Some(server), Sources::default())
    }

    /// Creates a DNS resolver that queries `server`, or else the system's DNS servers. Targets that do not use DNS are
    /// resolved by the service discovery sources in `sources`.
    pub(crate) fn with_config(server: Option<SocketAddr>, sources: Sources) -> Arc<Self> {
        let (system, watch_files) =
            files::watch_config(server.map(|server| ResolvConf::with_servers(vec![server])));
        let mut tasks = JoinSet::new();
        tasks.spawn(watch_files);
        let shared = Arc::new(ResolverState {
            system,
            names: Mutex::default(),
            sockets: Semaphore::new(SOCKETS_MAX),
            sources,
        });
        Arc::new(Self { shared, tasks: Mutex::new(tasks) })
    }

    #[cfg(test)]
    pub(super) fn watch(&self, query: Query) -> watch::Receiver<NameState> {
        self.subscribe(query).1
    }

    /// Subscribes to the addresses of a target, with a handle for reporting on them. Must be called inside a tokio runtime.
    pub(super) fn subscribe(&self, query: Query) -> (Arc<Publisher>, watch::Receiver<NameState>) {
        let mut names = lock(&self.shared.names);
        let publisher = names.entry(query).or_insert_with_key(|query| {
            let (publisher, mut tasks) = (Arc::new(Publisher::new(query.family)), lock(&self.tasks));
            while tasks.try_join_next().is_some() {}
            tasks.spawn(follow(self.shared.clone(), query.clone(), publisher.clone()));
            publisher
        });
        (publisher.clone(), publisher.sender.subscribe())
    }
}

/// Runs the source of one target, and stores its answers, until the target has no subscribers.
async fn follow(shared: Arc<ResolverState>, query: Query, publisher: Arc<Publisher>) {
    let is_dns = query.kind != QueryKind::Source;
    let mut run = pin!(async {
        let source = async {
            match is_dns {
                true => refresh(&shared, &query, &publisher).await,
                false => shared.sources.run(&query, publisher.clone()).await,
            }
        };
        let Some(store) = &shared.sources.store else { return source.await };
        let entry = store.open(&query, shared.sources.outlives_reboot(&query)).await;
        *lock(&publisher.full_name) = entry.full_name();
        publisher.report(Report::Stored { answer: entry.answer(), keep_for: is_dns.then_some(query.stale) });
        // Storing runs concurrently, so that a slow disk does not delay updates.
        tokio::join!(source, entry.follow(&publisher)).0
    });
    loop {
        // Both arms are cancel-safe: the future is kept across iterations, and `closed` only waits for a condition.
        tokio::select! {
            never = &mut run => match never {},
            () = publisher.sender.closed() => if shared.remove_if_unused(&query, &publisher) { return },
        }
    }
}

async fn refresh(shared: &ResolverState, query: &Query, publisher: &Publisher) -> ! {
    let (mut schedule, mut family_cache) = (Schedule::default(), FamilyCache::default());
    family_cache.candidate.clone_from(&lock(&publisher.full_name));
    let random = RandomState::new();
    let (mut system, mut effective) = (shared.system.subscribe(), query.clone());
    loop {
        let config = Arc::clone(&system.borrow_and_update());
        let before = publisher.sender.borrow().resolution.clone();
        let overdue = async {
            publisher.vacancy().await;
            sleep(OVERDUE_AFTER).await;
            publisher.report(Report::Overdue);
            std::future::pending::<!>().await
        };
        // Abandon the lookup if the resolver configuration changes.
        let answer = tokio::select! {
            answer = shared.look_up(&config, query, &mut family_cache) => answer,
            Ok(()) = system.changed() => continue,
            never = overdue => match never {},
        };
        lock(&publisher.full_name).clone_from(&family_cache.candidate);
        if let Ok(answer) = &answer {
            effective.max_ttl = query.max_ttl_from(&config.servers.addresses, answer.ttl);
        }
        let (report, wait) = schedule.update(answer, &effective);
        publisher.report(report);
        log_change(&query.host, &before, &publisher.sender.borrow());
        let wait = with_jitter(wait, random.hash_one(Instant::now()));
        let wanted = async {
            sleep(if schedule.failures > 0 { URGENT_RETRY } else { query.min_ttl.max(URGENT_RETRY) }).await;
            publisher.wanted.notified().await;
        };
        // All arms are cancel-safe: timers, and waits for conditions.
        tokio::select! {
            () = sleep(wait.min(publisher.time_left().unwrap_or(wait))) => {}
            Ok(()) = system.changed() => {}
            () = wanted => {}
        }
    }
}

/// Shortens a delay by up to 10 %, so that names that were first queried together are not always refreshed together.
fn with_jitter(wait: Duration, random: u64) -> Duration {
    const PARTS: u32 = 1 << 10;
    wait - wait / 10 * u32::try_from(scale(random, PARTS.into())).unwrap_or(0) / PARTS
}

fn log_change(host: &str, before: &Resolution, state: &NameState) {
    match (before, &state.resolution) {
        (Resolution::Failed(_), Resolution::Failed(_)) => {}
        (_, Resolution::Failed(error)) => {
            warn!(host, error, kept = state.answer.addresses.len(), "failed to resolve name")
        }
        (Resolution::Failed(_), Resolution::Resolved) => info!(host, "name resolved again"),
        (_, Resolution::Pending | Resolution::Resolved) => {}
    }
}

/// Decides when a name is looked up again.
#[derive(Debug, Default)]
struct Schedule {
    failures: u32,
}

impl Schedule {
    /// Returns the report on a DNS lookup, and the delay until the next one.
    fn update(&mut self, answer: Result<DnsAnswer, LookupError>, query: &Query) -> (Report, Duration) {
        match answer {
            Ok(DnsAnswer { addresses, ttl, is_partial, problem }) => {
                let ttl = ttl.min(query.max_ttl).max(query.min_ttl).max(TTL_FLOOR);
                // A tenth of the TTL is reserved for the refresh.
                let mut wait = (ttl * 9 / 10).max(query.min_ttl);
                let keep_for = Some(wait + ttl / 10 + query.stale);
                if is_partial {
                    wait = wait.min(self.back_off(BACKOFF_MAX));
                } else {
                    self.failures = 0;
                }
                let answer = Answer { addresses: addresses.into(), ..Answer::default() };
                (Report::Found { answer, problem, keep_for }, wait)
            }
            Err(error) => {
                let is_no_response = matches!(error, LookupError::NoResponse(_));
                let max = if is_no_response { NO_RESPONSE_BACKOFF_MAX } else { BACKOFF_MAX };
                let report = if error.is_answer() { Report::Absent } else { Report::Failed };
                (report(error.to_string()), self.back_off(query.max_ttl.clamp(BACKOFF_MIN, max)))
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
