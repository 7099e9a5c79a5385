//! The proxy's control state: which versions (generations) of app configurations and which ports exist, and when each
//! may close.
//!
//! This is the state behind [`crate::proxy::Proxy`]. It changes only under the proxy's lock, which is never held across
//! an `await`. After each change, [`ControlState::reconcile`] compares the actual state with the desired state and
//! opens or closes ports accordingly. So no order of calls can leave an unneeded port open or close a needed one.
//! Reconciliation visits only the apps that have changed, so updating one app costs the same with 10,000 apps as with
//! ten.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use flotilla_net::{certificate::store, metrics, port_key::PortKey, socket::PortSockets};
use flotilla_rules::{
    model::{AppSettings, NamesPolicy, PortSettings, Protocol, TransportProtocol},
    virtual_hosts::{HostClaim, HostClaims, SharedSettings},
};
use tokio::time::Instant;

use crate::{
    app_group::{GroupConfig, Groups, Membership},
    auth::{
        AuthContext,
        state::{AuthState, Reload},
    },
    generation::{
        listener_filters::ListenerFilters,
        state::{ActiveConfig, Generation, TrafficSplit},
        stats::{GenerationStats, SharedStats},
    },
    limit::{
        admission::{ConnectionLimit, SourceCounts},
        shared::SharedLimits,
    },
    policy::{Policies, PolicyState, access::AccessRules},
    port::{
        ListenerState, PortBinding,
        ownership::{Claim, Claimant, Claims},
    },
    quic::socket::DatagramRouter,
    tls::{Tls, upstream::UpstreamTransport},
    upstream::{TargetOverrides, concurrency_limit::ConcurrencyLimits, pool::RunningPool},
};

mod amendment;
mod compile;
mod drift;
pub(crate) mod handoff;
mod limit_usage;
mod port_owners;
mod preflight;
mod probe_listener;
mod removed_ports;
mod shutdown;
mod status;
#[cfg(test)]
mod tests;

pub use amendment::Amendment;
pub(crate) use amendment::is_checked;
pub use compile::Compiled;
pub(crate) use compile::{AppResources, Compiler, check};
pub use drift::{Drift, DriftKind};
use handoff::{ClientPolicies, HandedOffPorts, SocketSource};
pub use limit_usage::{LimitKind, LimitUsage, PermitUsage, RateUsage};
use port_owners::{ClaimRank, Departure, OwnerStage, Port, PortStage, ServingClaims};
pub use probe_listener::ProbeListenerError;
pub(crate) use probe_listener::{PROBE_WORKER, ProbeSocket};
pub use status::{GenerationStatus, Phase, PortState, PortStatus, PrepareError, UnknownGeneration};

/// A side effect of a change to the proxy's ports or config generations, such as starting a listener, which the caller
/// must execute.
pub(crate) enum Effect {
    /// Instructs the worker threads to start accepting connections on a listener.
    Listen { listener: Arc<ListenerState>, sockets: Arc<PortSockets> },
    /// The port is closing: the worker threads must release its listener, and then [`ControlState::remove_closed_port`]
    /// must be called.
    Close { key: PortKey, listener_id: u64 },
    /// Workers must abort the remaining sessions of a UDP port, so that the port can close.
    AbortUdpSessions { listener_id: u64 },
    /// The remaining sessions of this config generation must be force-closed.
    ForceClose { generation: u64 },
    /// The remaining sessions of an app on a port that it has left must be force-closed.
    AbortBinding { binding: u64 },
}

#[derive(Default)]
pub(crate) struct ControlState {
    apps: BTreeMap<Arc<str>, AppState>,
    /// The state of each bound port. The entries are boxed to save memory: a `BTreeMap` filled in ascending order
    /// leaves half of the slots in its tree nodes unused.
    ports: BTreeMap<PortKey, Box<Port>>,
    force_closes: Vec<ScheduledClose>,
    removed_ports: removed_ports::RemovedPorts,
    /// The apps whose ports and config generations the proxy must re-examine in its next reconciliation pass.
    dirty: BTreeSet<Arc<str>>,
    /// Ports that were bound while preparing an app's config generation, even if the preparation failed. The proxy's
    /// next reconciliation pass must re-examine them.
    bound: BTreeSet<PortKey>,
    /// Ports on which at least one app is about to stop listening.
    closing: BTreeSet<PortKey>,
    /// Ports that must not start listening yet, so that all apps that share a port can be ready before its first client
    /// is accepted.
    deferred: BTreeSet<u16>,
    pub(crate) claims: Claims,
    /// Apps whose status may have changed since the last [`ControlState::take_changed`].
    changed: BTreeSet<Arc<str>>,
    /// Weak references to the TLS settings that are reloaded from files. Settings that several config generations share
    /// may be listed several times.
    tls: Vec<Weak<Tls>>,
    transports: Vec<Weak<UpstreamTransport>>,
    pub(crate) auth: Arc<AuthState>,
    /// By app name.
    overrides: BTreeMap<Arc<str>, Arc<TargetOverrides>>,
    groups: Groups,
    /// For each app, the ports whose listeners were closed during shutdown, each with the app's routing state for that
    /// port (`PortBinding`). Connections that are still open need that state to find their config generation.
    closed_ports: BTreeMap<Arc<str>, Vec<(PortKey, Arc<PortBinding>)>>,
    last_id: u64,
    /// Whether apps that share a port may have different port settings; see
    /// [`crate::proxy::Proxy::allow_mixed_port_settings`].
    pub(crate) allows_mixed_port_settings: bool,
    pub(crate) shared_limits: Arc<SharedLimits>,
    pub(crate) source: SocketSource,
    pub(crate) handed_over: HandedOffPorts,
}

/// The TLS and authentication settings that were loaded from files, and must be reloaded when those change.
pub(crate) struct Reloadables {
    pub(crate) tls: Vec<Arc<Tls>>,
    transports: Vec<Arc<UpstreamTransport>>,
    auth: Vec<Arc<dyn Reload>>,
}

impl Reloadables {
    pub(crate) fn is_empty(&self) -> bool {
        let Reloadables { tls, transports, auth } = self;
        tls.is_empty() && transports.is_empty() && auth.is_empty()
    }

    /// Returns the certificates that are currently served, one per name.
    pub(crate) fn certificates(&self) -> Vec<Arc<store::Entry>> {
        let mut scanned = Vec::new();
        let mut served: Vec<_> = self.tls.iter().flat_map(|tls| tls.served(&mut scanned)).collect();
        served.sort_by(|one, other| {
            (&one.name, one.facts.not_after).cmp(&(&other.name, other.facts.not_after))
        });
        served.dedup_by(|one, other| one.name == other.name);
        served
    }

    /// Reloads the TLS and authentication files that have changed. Blocks on disk I/O.
    pub(crate) fn refresh(&self) {
        self.tls.iter().for_each(|tls| tls.refresh());
        self.transports.iter().for_each(|transport| transport.refresh());
        self.auth.iter().for_each(|file| file.reload_if_changed());
    }
}

/// Maximum grace period for which the ports of an evicted app (one that must be taken off this proxy urgently) keep
/// accepting connections before they close.
const EVICTED_HORIZON: Duration = Duration::from_secs(1);

#[derive(Default)]
struct AppState {
    connection_limit: Arc<ConnectionLimit>,
    membership: Arc<Membership>,
    sources: Option<Arc<SourceCounts>>,
    concurrency_limits: Option<Arc<ConcurrencyLimits>>,
    policy_state: PolicyState,
    /// The app's config generations by number. They are boxed, because even a `BTreeMap` with one entry allocates space
    /// for eleven.
    generations: BTreeMap<u64, Box<GenerationEntry>>,
    /// The traffic split between two serving config generations; `None` if at most one serves.
    shares: Option<TrafficShares>,
    /// Whether the app must be taken off this proxy urgently, so that its ports close after a short grace period rather
    /// than the usual delay. Preparing a new config generation of the app clears this flag.
    is_evicted: bool,
}

/// How the clients of an app are split between two config generations.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TrafficShares {
    pub(crate) newer: u64,
    /// Percentage of an app's clients that a traffic split sends to the newer of its two config generations, 1 to 99.
    pub(crate) percent: u8,
    pub(crate) older: u64,
}

struct GenerationEntry {
    generation: Arc<Generation>,
    /// The running upstream pools of a config generation, which resolve and health-check its targets; dropped when no
    /// traffic can reach that generation.
    pools: Vec<Arc<RunningPool>>,
    phase: Phase,
    /// Whether the config generation was serving and has been replaced by another. A replaced generation keeps no port
    /// open.
    is_superseded: bool,
    force_close_at: Option<Instant>,
}

/// A removed config generation, with the deadline at which its remaining sessions are force-closed.
struct ScheduledClose {
    generation: Arc<Generation>,
    at: Instant,
}

impl AppState {
    /// The running pools of all generations, oldest first.
    fn pools(&self) -> Vec<Arc<RunningPool>> {
        self.generations.values().flat_map(|entry| entry.pools.clone()).collect()
    }

    fn share_logins(&self) {
        let loaded = || self.generations.values().map(|entry| &entry.generation);
        loaded().for_each(|generation| generation.share_logins_of(loaded()));
    }

    /// Makes these generations the only ones that serve.
    fn set_serving(&mut self, numbers: &[u64], shares: Option<TrafficShares>) {
        self.shares = shares;
        let mut filters = Vec::new();
        for (number, entry) in &mut self.generations {
            if numbers.contains(number) {
                (entry.phase, entry.is_superseded, entry.force_close_at) = (Phase::Serving, false, None);
                filters.extend(entry.generation.filters.first().map(|filter| &filter.setup.shared));
            } else if entry.phase == Phase::Serving {
                (entry.phase, entry.is_superseded) = (Phase::Prepared, true);
            }
        }
        flotilla_filter::Shared::set_serving(&filters);
        // In a split, the older generation still decides.
        let deciding = numbers.last().and_then(|number| self.generations.get(number));
        deciding.iter().flat_map(|entry| &entry.pools).for_each(|pool| pool.upstream.begin_serving());
    }

    /// Builds the connection setup steps, such as PROXY protocol parsing and TLS, for each port of a new config
    /// generation. TLS state is shared with the latest generation if the settings are equal.
    fn compile_listener_filters(
        &self,
        compiled: &Compiled,
        compiler: &Compiler<'_>,
    ) -> Result<Vec<Option<Arc<ListenerFilters>>>, String> {
        let Compiled { config, router, .. } = compiled;
        let previous = |key: PortKey| {
            self.generations.values().rev().find_map(|entry| {
                let at = port_keys(&entry.generation.config).position(|known| known == key)?;
                entry.generation.listener_filters[at].as_ref()
            })
        };
        // If the app has HTTP ports as well, its routes are for requests and not for TCP sessions.
        let is_tcp = config.ports.iter().all(|port| port.protocol == Protocol::Tcp);
        let routes_by_sni = is_tcp && !router.is_empty();
        let ports = config.ports.iter().zip(port_keys(config));
        let tickets = compiler.ticket_scope(&config.app);
        ports
            .map(|(port, key)| ListenerFilters::compile(port, routes_by_sni, &tickets, previous(key)))
            .collect()
    }

    /// Returns the host names that the app's prepared or serving config generations use on a port. The port stays open
    /// as long as at least one such name remains.
    fn held_hosts(&self, key: PortKey) -> HashSet<HostClaim> {
        let holding = self.generations.values().filter(|entry| entry.holds_ports());
        let claims = holding.filter_map(|entry| claims_on_port(&entry.generation, key));
        claims.flat_map(|claims| claims.names.iter().cloned()).collect()
    }

    /// Whether the app's next config generation, which is prepared but not serving yet, no longer uses this host name
    /// on the port.
    fn is_releasing(&self, key: PortKey, claim: &HostClaim) -> bool {
        let newest = self.generations.values().rev().find(|entry| entry.holds_ports());
        newest.is_some_and(|newest| {
            let keeps =
                claims_on_port(&newest.generation, key).is_some_and(|claims| claims.names.contains(claim));
            newest.phase == Phase::Prepared && !keeps
        })
    }

    /// Returns the host names that an app's currently serving config generations are configured to handle on a port.
    fn serving_claims(&self, key: PortKey) -> ServingClaims {
        let serving = self.generations.iter().filter(|(_, entry)| entry.phase == Phase::Serving);
        let serving =
            serving.filter_map(|(number, entry)| Some((*number, claims_on_port(&entry.generation, key)?)));
        let all = || serving.clone().map(|(_, claims)| claims);
        let mut serving_claims = ServingClaims { names: HashMap::new(), takes_all_alone: true };
        for (generation, claims) in serving.clone() {
            serving_claims.takes_all_alone &= claims.is_catch_all_if_exclusive;
            for name in &claims.names {
                let is_claimed_by_all = all().all(|claims| claims.names.contains(name));
                serving_claims.names.insert(name.clone(), ClaimRank { is_claimed_by_all, generation });
            }
        }
        serving_claims
    }

    /// Returns the app configuration that should handle a port's traffic: that of the one serving config generation, or
    /// a traffic split between two generations.
    fn desired_config(&self, key: PortKey) -> Option<ActiveConfig> {
        let active_config = |entry: &GenerationEntry| {
            let at = port_keys(&entry.generation.config).position(|held| held == key)?;
            (entry.phase == Phase::Serving).then(|| ActiveConfig::new(&entry.generation, at))
        };
        let Some(TrafficShares { newer, percent, older }) = self.shares else {
            return self.generations.values().map(Box::as_ref).find_map(active_config);
        };
        let [newer, older] = [newer, older].map(|number| active_config(self.generations.get(&number)?));
        match (newer, older) {
            (Some(newer), Some(older)) => {
                Some(ActiveConfig { split: Some(TrafficSplit::new(&newer, percent, older, key)), ..newer })
            }
            (one, other) => one.or(other),
        }
    }

    /// Returns the config generation whose request policies apply to a port that the app has removed from its
    /// configuration, until that port closes. This is the oldest generation that the app still serves. Returns `None`
    /// if the port has not been removed, because a serving generation still listens on it.
    fn successor(&self, key: PortKey) -> Option<&Arc<Generation>> {
        let serving = self.generations.values().filter(|entry| entry.phase == Phase::Serving);
        let mut serving = serving.map(|entry| &entry.generation);
        let has_port = serving.clone().any(|generation| claims_on_port(generation, key).is_some());
        serving.next().filter(|_| !has_port)
    }

    fn percent(&self, number: u64, phase: Phase) -> u8 {
        match (phase, self.shares) {
            (Phase::Serving, Some(shares)) if shares.newer == number => shares.percent,
            (Phase::Serving, Some(shares)) => 100 - shares.percent,
            (Phase::Serving, None) => 100,
            (Phase::Prepared | Phase::Draining | Phase::Removing, _) => 0,
        }
    }
}

impl GenerationEntry {
    fn is_leaving(&self) -> bool {
        match self.phase {
            Phase::Prepared | Phase::Serving => false,
            Phase::Draining | Phase::Removing => true,
        }
    }

    fn tls_ports(&self) -> impl Iterator<Item = (SocketAddr, &Arc<Tls>)> {
        let ports = self.generation.config.ports.iter().zip(&self.generation.listener_filters);
        ports.filter_map(|(port, filters)| {
            Some(((port.listen.address, port.listen.port).into(), filters.as_ref()?.tls.as_ref()?))
        })
    }

    /// Whether this config generation (a version of an app's configuration) still needs its listening ports: it is
    /// serving, or it is prepared to serve and has not already been replaced by another generation.
    fn holds_ports(&self) -> bool {
        match self.phase {
            Phase::Prepared => !self.is_superseded,
            Phase::Serving => true,
            Phase::Draining | Phase::Removing => false,
        }
    }
}

impl ControlState {
    /// Whether the workers are still closing a port that the given app configuration needs. The caller must wait for
    /// them to finish before preparing that configuration.
    pub(crate) fn is_any_port_releasing(&self, config: &AppSettings) -> bool {
        port_keys(config)
            .any(|key| self.ports.get(&key).is_some_and(|port| port.stage == PortStage::Releasing))
    }

    /// Adds a config generation and binds the ports that it needs. Idempotent.
    pub(crate) fn prepare(
        &mut self,
        compiled: &Compiled,
        compiler: &Compiler<'_>,
    ) -> Result<(), PrepareError> {
        let config = &compiled.config;
        let existing = self.entry(&config.app, config.generation);
        if existing.is_some_and(|entry| entry.generation.config.digest != config.digest) {
            let (app, generation) = (&config.app, config.generation);
            return Err(PrepareError::Invalid(format!(
                "generation {generation} of `{app}` already exists with a different configuration"
            )));
        }
        let is_alive = existing.is_some_and(|entry| !entry.pools.is_empty() && entry.holds_ports());
        let is_leaving = existing.is_some_and(|entry| !entry.pools.is_empty() && entry.is_leaving());
        self.check_port_conflicts(compiled, compiler.names)?;
        self.dirty.insert(Arc::clone(&config.app));
        self.bind(compiled, compiler.workers)?;
        if is_alive {
            return Ok(());
        }
        let app = self.apps.entry(Arc::clone(&config.app)).or_default();
        app.is_evicted = false;
        self.groups.update(&config.app, &app.membership);
        // A draining generation serves until its ports close, so it is still intact. Reuse it, so that it keeps
        // counting its sessions.
        if is_leaving && let Some(entry) = app.generations.get_mut(&config.generation) {
            (entry.phase, entry.is_superseded, entry.force_close_at) = (Phase::Prepared, false, None);
            return Ok(());
        }
        self.load_generation(compiled, compiler)
    }

    /// Adds a config generation in the prepared phase, and starts its upstream pools. Its ports are not opened.
    fn load_generation(&mut self, compiled: &Compiled, compiler: &Compiler<'_>) -> Result<(), PrepareError> {
        let config = &compiled.config;
        let (generation, pools) = self.build_generation(compiled, &[], None, compiler)?;
        let app = self.apps.entry(Arc::clone(&config.app)).or_default();
        let entry = GenerationEntry {
            generation,
            pools,
            phase: Phase::Prepared,
            is_superseded: false,
            force_close_at: None,
        };
        app.generations.insert(config.generation, Box::new(entry));
        app.share_logins();
        Ok(())
    }

    /// Builds a generation on the app's running pools and on `started`.
    fn build_generation(
        &mut self,
        compiled: &Compiled,
        started: &[Arc<RunningPool>],
        amended: Option<Arc<Generation>>,
        compiler: &Compiler<'_>,
    ) -> Result<(Arc<Generation>, Vec<Arc<RunningPool>>), PrepareError> {
        let config = &compiled.config;
        let overrides = self.overrides_of(&config.app);
        let has_running_filters = self
            .running_filters(&config.app)
            .iter()
            .any(|other| Arc::ptr_eq(&other.filters, &compiled.filters));
        let app = self.apps.entry(Arc::clone(&config.app)).or_default();
        let listener_filters =
            app.compile_listener_filters(compiled, compiler).map_err(PrepareError::Invalid)?;
        for tls in listener_filters.iter().flatten().filter_map(|filters| filters.tls.as_ref()) {
            self.tls.push(Arc::downgrade(tls));
        }
        let access_rules = AccessRules::compile(config, &mut app.sources, &self.shared_limits);
        let auth_context = AuthContext {
            app: &config.app,
            membership: &app.membership,
            state: &self.auth,
            signers: compiler.signers,
            sessions: compiler.sessions,
            tasks: compiler.tasks,
            runtime: compiler.runtime,
            on_change: &compiler.on_change,
        };
        let (policies, policy_state) = Policies::compile(
            config,
            &app.policy_state,
            Some(&auth_context),
            &self.shared_limits,
            crate::policy::has_cache(config).then(|| compiler.caches.of_app(&config.app)),
        )
        .map_err(PrepareError::Invalid)?;
        app.policy_state = policy_state;
        let resources = AppResources {
            connection_limit: Arc::clone(&app.connection_limit),
            membership: Arc::clone(&app.membership),
            concurrency_limits: ConcurrencyLimits::compile(
                config,
                &mut app.concurrency_limits,
                &self.shared_limits,
            ),
            policies,
            access_rules,
            listener_filters,
            overrides,
            amended,
        };
        let pools = [&app.pools()[..], started].concat();
        self.last_id += 1;
        // Filters that are shared only with a draining generation get new instances, like new ones.
        if !has_running_filters {
            compiled.filters.iter().for_each(|filter| filter.expect_first_calls());
        }
        let (generation, pools) = compile::compile(self.last_id, compiled, &pools, resources, compiler)
            .map_err(PrepareError::Invalid)?;
        for pool in &generation.pools {
            let check_transport = pool.upstream.transport();
            self.transports.extend(pool.transport.iter().chain(check_transport).map(Arc::downgrade));
        }
        Ok((generation, pools))
    }

    /// Returns the config generations of an app that may have requests or sessions, including removed ones.
    pub(crate) fn generations_in_use<'a>(
        &'a self,
        app: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Generation>> {
        let loaded = self.apps.get(app).into_iter().flat_map(|app| app.generations.values());
        let removed = self.force_closes.iter().map(|scheduled| &scheduled.generation);
        loaded
            .map(|entry| &entry.generation)
            .chain(removed.filter(move |removed| *removed.config.app == *app))
    }

    /// Returns the generations of an app whose filters run without requests: those that a port routes to, the stable one
    /// first, and then those that may serve later, the newest first. That includes a superseded one, because a rollback
    /// returns traffic to it without waiting for its filters to load their data.
    pub(crate) fn running_filters(&self, name: &str) -> Vec<Arc<Generation>> {
        let Some(app) = self.apps.get(name) else { return Vec::new() };
        let mut running = Vec::new();
        for (number, entry) in
            app.generations.iter().rev().filter(|(_, entry)| !entry.generation.filters.is_empty())
        {
            let owner_of = |key: PortKey| self.ports.get(&key)?.owner(name);
            let is_routed = port_keys(&entry.generation.config)
                .filter_map(owner_of)
                .any(|owner| owner.serves(&entry.generation));
            // The ports of a superseded generation are closed if its successor has others.
            let mut app_ports = app.generations.values().flat_map(|any| port_keys(&any.generation.config));
            if is_routed || !entry.is_leaving() && app_ports.any(|key| owner_of(key).is_some()) {
                let is_canary = app.shares.is_some_and(|shares| shares.newer == *number);
                running.push(((entry.phase != Phase::Serving, is_canary, !is_routed), &entry.generation));
            }
        }
        running.sort_by_key(|(rank, _)| *rank);
        running.into_iter().map(|(_, generation)| Arc::clone(generation)).collect()
    }

    /// Overrides the load balancing weights of targets in all config generations of an app, including those that are
    /// prepared later.
    pub(crate) fn set_overrides(&mut self, app: &str, overrides: &TargetOverrides, compiler: &Compiler<'_>) {
        let current = self.overrides.get(app);
        if current.map_or(overrides.is_empty(), |current| **current == *overrides) {
            return;
        }
        let overrides = Arc::new(overrides.clone());
        match overrides.is_empty() {
            true => drop(self.overrides.remove(app)),
            false => drop(self.overrides.insert(app.into(), overrides)),
        }
        self.update_pools(app, compiler);
    }

    /// Replaces the definitions of all app groups (sets of apps that share a connection limit and allowed upstream
    /// networks), for running apps and for those that are prepared later.
    pub(crate) fn set_groups(&mut self, groups: BTreeMap<String, GroupConfig>, compiler: &Compiler<'_>) {
        compiler.caches.set_groups(&groups);
        let mut by_app = BTreeMap::new();
        for (name, group) in &groups {
            let name: Arc<str> = name.as_str().into();
            by_app.extend(group.apps.iter().map(|app| (Arc::clone(app), Arc::clone(&name))));
        }
        let before = self.claims.published.load_full();
        self.claims.set_groups(by_app);
        let now = self.claims.published.load_full();
        for port in self.ports.values_mut() {
            if port.owners.keys().any(|app| before.has_group(app) != now.has_group(app)) {
                port.update_ownership(&self.claims);
            }
        }
        self.groups.replace(groups);
        for (name, app) in &self.apps {
            if self.groups.update(name, &app.membership) {
                self.update_pools(name, compiler);
            }
        }
    }

    fn overrides_of(&self, app: &str) -> Arc<TargetOverrides> {
        self.overrides.get(app).cloned().unwrap_or_default()
    }

    /// Recomputes the endpoints of an app's upstream pools, using the current target weights and allowed networks.
    fn update_pools(&self, app: &str, compiler: &Compiler<'_>) {
        let overrides = self.overrides_of(app);
        let entries = self.apps.get(app).into_iter().flat_map(|app| app.generations.values());
        let mut pools: Vec<&Arc<RunningPool>> = entries.flat_map(|entry| &entry.pools).collect();
        pools.sort_by_key(|pool| Arc::as_ptr(pool));
        pools.dedup_by(|one, other| Arc::ptr_eq(one, other));
        pools.into_iter().for_each(|pool| pool.set_overrides(&overrides, compiler));
    }

    /// Switches all of an app's ports to a config generation that has been prepared. Other generations of the app stop
    /// serving.
    pub(crate) fn serve(
        &mut self,
        app: &str,
        number: u64,
        compiler: &Compiler<'_>,
    ) -> Result<Vec<Effect>, UnknownGeneration> {
        self.activate(app, &[number], None, compiler)
    }

    /// Splits the clients between two prepared config generations, on the ports that both have.
    pub(crate) fn split_traffic(
        &mut self,
        app: &str,
        shares: TrafficShares,
        compiler: &Compiler<'_>,
    ) -> Result<Vec<Effect>, UnknownGeneration> {
        self.activate(app, &[shares.newer, shares.older], Some(shares), compiler)
    }

    fn activate(
        &mut self,
        app: &str,
        numbers: &[u64],
        shares: Option<TrafficShares>,
        compiler: &Compiler<'_>,
    ) -> Result<Vec<Effect>, UnknownGeneration> {
        let mut ports = BTreeSet::new();
        for &number in numbers {
            let entry = self.entry(app, number).ok_or(UnknownGeneration(number))?;
            let (compiled, phase) = (entry.generation.compiled(), entry.phase);
            self.dirty.insert(Arc::clone(&compiled.config.app));
            // Prepare again: the generation's ports may have been closed, or its health checks stopped.
            if phase != Phase::Serving
                && let Err(error) = self.prepare(&compiled, compiler)
            {
                tracing::error!(app, generation = number, %error, "failed to serve the generation");
                return Err(UnknownGeneration(number));
            }
            ports.extend(port_keys(&compiled.config));
        }
        let app_state = self.apps.get_mut(app).ok_or(UnknownGeneration(numbers[0]))?;
        app_state.set_serving(numbers, shares);
        if let Some(entry) = app_state.generations.get(&numbers[0]) {
            metrics::set_serving_generation(&entry.generation.config.app, numbers[0]);
        }
        Ok(ports.into_iter().filter_map(|key| self.switch_port(app, key)).collect())
    }

    /// Switches a port to the app's desired configuration, with one atomic store.
    fn switch_port(&mut self, app: &str, key: PortKey) -> Option<Effect> {
        let app_state = self.apps.get(app)?;
        let (active, claims) = (app_state.desired_config(key)?, app_state.serving_claims(key));
        let app = Arc::clone(&active.generation.config.app);
        let port = self.ports.get_mut(&key)?;
        // Defer accept only for HTTP: over TCP the server may speak first, and the other generation of a split may be TCP.
        if active.protocol == Protocol::Http && active.split.is_none() && port.stage != PortStage::Releasing {
            port.sockets.allow_defer_accept();
        } else {
            port.sockets.disable_defer_accept();
        }
        let apps = &self.apps;
        let is_releasing = |other: &str, claim: &HostClaim| {
            apps.get(other).is_some_and(|other| other.is_releasing(key, claim))
        };
        self.dirty.extend(port.route_to(active, claims, is_releasing));
        update_closing_set(&mut self.closing, key, port);
        metrics::set_listener_state(&app, key.port, true, false);
        if self.deferred.contains(&key.port) { None } else { port.listen() }
    }

    pub(crate) fn drain_connections_of(&self, apps: &BTreeSet<&str>) {
        self.ports.values().for_each(|port| port.listener.drain_connections_of(apps));
    }

    /// Replaces the set of ports on which listening is deferred. Deferring lets all apps that share a port become ready
    /// before its first client is accepted. Ports that are no longer in the set start listening now, if an app serves
    /// them.
    pub(crate) fn defer_listening(&mut self, ports: BTreeSet<u16>) -> Vec<Effect> {
        let before = std::mem::replace(&mut self.deferred, ports);
        let released: BTreeSet<u16> = before.difference(&self.deferred).copied().collect();
        let mut effects = Vec::new();
        if !released.is_empty() {
            for (_, port) in self.ports.iter_mut().filter(|(key, _)| released.contains(&key.port)) {
                effects.extend(port.listen());
                self.changed.extend(port.owners.keys().cloned());
            }
        }
        effects
    }

    pub(crate) fn set_claims(&mut self, claims: BTreeMap<Claimant, BTreeSet<Claim>>) {
        for address in self.claims.replace(claims) {
            for transport in [TransportProtocol::Tcp, TransportProtocol::Udp] {
                let port =
                    self.ports.get_mut(&PortKey { address: address.ip(), port: address.port(), transport });
                port.into_iter().for_each(|port| port.update_ownership(&self.claims));
            }
        }
    }

    pub(crate) fn forget_policy_state(&mut self, app: &str) {
        self.auth.forget(app);
        self.apps.get_mut(app).into_iter().for_each(|app| app.policy_state = PolicyState::default());
    }

    pub(crate) fn has_several_apps(&self) -> bool {
        self.apps.len() > 1
    }

    pub(crate) fn drain(&mut self, app: &str, number: u64) -> Result<(), UnknownGeneration> {
        let entry = self.entry_mut(app, number).ok_or(UnknownGeneration(number))?;
        if entry.phase != Phase::Removing {
            entry.phase = Phase::Draining;
        }
        self.end_split(app, number);
        Ok(())
    }

    pub(crate) fn remove(
        &mut self,
        app: &str,
        number: u64,
        force_close_at: Option<Instant>,
    ) -> Result<(), UnknownGeneration> {
        let entry = self.entry_mut(app, number).ok_or(UnknownGeneration(number))?;
        entry.phase = Phase::Removing;
        // A repeated call may shorten the time, but not lengthen it.
        entry.force_close_at = [entry.force_close_at, force_close_at].into_iter().flatten().min();
        self.end_split(app, number);
        Ok(())
    }

    pub(crate) fn evict(&mut self, app: &str) {
        if let Some(app) = self.apps.get_mut(app) {
            app.is_evicted = true;
        }
    }

    /// Ends the traffic split when one of its two config generations is drained or removed. The other one gets all
    /// clients.
    fn end_split(&mut self, app: &str, number: u64) {
        let Some(app_state) = self.apps.get_mut(app) else { return };
        let Some(TrafficShares { newer, older, .. }) = app_state.shares else { return };
        if number != newer && number != older {
            return;
        }
        let other = if number == newer { older } else { newer };
        app_state.set_serving(Some(other).filter(|other| *other != number).as_slice(), None);
        let ports: Vec<PortKey> = app_state
            .generations
            .get(&other)
            .map(|entry| port_keys(&entry.generation.config).collect())
            .unwrap_or_default();
        for port in ports {
            // The port is already listening, so there is no effect to execute.
            let _already_listening = self.switch_port(app, port);
        }
    }

    /// Performs all state changes of ports and config generations that are due at `now`, and returns the side effects
    /// to execute. Idempotent.
    pub(crate) fn reconcile(&mut self, now: Instant, horizon: Duration) -> Vec<Effect> {
        let mut effects = Vec::new();
        for (key, app) in self.due_ports() {
            effects.extend(self.reconcile_port(key, &app, now, horizon));
            self.changed.insert(app);
        }
        effects.extend(
            self.abort_overdue_udp_ports(now)
                .into_iter()
                .map(|listener_id| Effect::AbortUdpSessions { listener_id }),
        );
        self.removed_ports.abort_due(now, &mut effects);
        self.release_unreachable(now);
        self.changed.append(&mut self.dirty);
        self.bound.clear();
        self.force_closes.retain(|scheduled| scheduled.generation.users.count() > 0);
        for ScheduledClose { generation, .. } in
            self.force_closes.extract_if(.., |scheduled| scheduled.at <= now)
        {
            metrics::drain_forced(&generation.config.app);
            effects.extend(generation.uids().map(|generation| Effect::ForceClose { generation }));
        }
        effects
    }

    /// Returns the UDP ports that are closing, each with the deadline at which its sessions are force-closed; `None` =
    /// no deadline. Unlike a TCP session, which can outlive its listening port, a UDP session needs the port for as
    /// long as it lives.
    fn udp_session_deadlines(&self) -> impl Iterator<Item = (PortKey, Option<Instant>)> {
        let last = self.closing.iter().filter_map(|key| Some((*key, self.ports.get(key)?)));
        let last = last.filter(|(key, port)| {
            key.transport == TransportProtocol::Udp
                && port.stage == PortStage::Releasing
                && !port.sessions_aborted
        });
        last.map(|(key, port)| {
            let apps = port.owners.keys().filter_map(|app| self.apps.get(app));
            let entries = apps.flat_map(|app| app.generations.values());
            let own = entries.filter(|entry| port_keys(&entry.generation.config).any(|held| held == key));
            let deadlines: Option<Vec<Instant>> = own.map(|entry| entry.force_close_at).collect();
            (key, deadlines.and_then(|deadlines| deadlines.into_iter().max()))
        })
    }

    /// Marks the closing UDP ports whose deadline for ending their sessions has passed, and returns their listener ids.
    /// Each is returned only once.
    fn abort_overdue_udp_ports(&mut self, now: Instant) -> Vec<u64> {
        let due = self.udp_session_deadlines().filter(|(_, at)| at.is_some_and(|at| at <= now));
        let due: Vec<PortKey> = due.map(|(key, _)| key).collect();
        due.into_iter().filter_map(|key| self.mark_sessions_aborted(key)).collect()
    }

    fn mark_sessions_aborted(&mut self, key: PortKey) -> Option<u64> {
        let port = self.ports.get_mut(&key)?;
        port.sessions_aborted = true;
        Some(port.listener.id)
    }

    /// Returns the commands that abort the remaining sessions on closing UDP ports that `config` needs. The new
    /// configuration can then use those ports without waiting for the sessions to time out.
    pub(crate) fn abort_blocking_udp_sessions(&mut self, config: &AppSettings) -> Vec<Effect> {
        let last: BTreeSet<PortKey> = self.udp_session_deadlines().map(|(key, _)| key).collect();
        let wanted = port_keys(config).filter(|key| last.contains(key));
        wanted
            .filter_map(|key| self.mark_sessions_aborted(key))
            .map(|listener_id| Effect::AbortUdpSessions { listener_id })
            .collect()
    }

    /// Returns the ports whose state may need to change: those of apps that are marked for the proxy's next
    /// reconciliation pass, and those on which an app is about to stop listening.
    fn due_ports(&self) -> BTreeSet<(PortKey, Arc<str>)> {
        let mut due = BTreeSet::new();
        for app in &self.dirty {
            let entries = self.apps.get(app).into_iter().flat_map(|app| app.generations.values());
            let own = entries.flat_map(|entry| port_keys(&entry.generation.config));
            let has = |key: &PortKey| self.ports.get(key).is_some_and(|port| port.owner(app).is_some());
            let held = own.chain(self.bound.iter().copied()).filter(has);
            due.extend(held.map(|key| (key, Arc::clone(app))));
        }
        for key in &self.closing {
            let closing = self.ports.get(key).into_iter().flat_map(|port| port.closing());
            due.extend(closing.map(|(app, ..)| (*key, Arc::clone(app))));
        }
        #[cfg(test)]
        assert_eq!(due, self.due_ports_by_full_scan(), "incremental tracking missed a port");
        due
    }

    /// Test-only cross-check for [`ControlState::due_ports`]: finds the listening ports whose state may need to change
    /// by scanning every port. Both must return the same result.
    #[cfg(test)]
    fn due_ports_by_full_scan(&self) -> BTreeSet<(PortKey, Arc<str>)> {
        let of_port = |(key, port): (&PortKey, &Port)| {
            let touched = self.dirty.iter().filter(|app| port.owner(app).is_some());
            let closing = port.closing().map(|(app, ..)| app);
            touched.chain(closing).map(|app| (*key, Arc::clone(app))).collect::<Vec<_>>()
        };
        self.ports.iter().map(|(key, port)| (key, &**port)).flat_map(of_port).collect()
    }

    fn reconcile_port(
        &mut self,
        key: PortKey,
        app: &Arc<str>,
        now: Instant,
        horizon: Duration,
    ) -> Option<Effect> {
        let port = self.ports.get_mut(&key)?;
        if self.dirty.contains(app) {
            port.set_held_hosts(app, self.apps.get(app).map(|app| app.held_hosts(key)).unwrap_or_default());
            if let (Some(owner), Some(successor)) =
                (port.owner(app), self.apps.get(app).and_then(|app| app.successor(key)))
            {
                owner.follow(successor, key);
            }
        }
        let is_evicted = self.apps.get(app).is_some_and(|app| app.is_evicted);
        let departure = if is_evicted {
            Departure::Urgent(horizon.min(EVICTED_HORIZON))
        } else {
            Departure::Graceful(horizon)
        };
        let binding = port.owner(app).map(|owner| Arc::clone(&owner.binding));
        let closes = port.reconcile(app, now, departure);
        // Without a successor or an eviction, the app may only have moved to another node.
        let has_left = |binding: &&Arc<PortBinding>| {
            let state = self.apps.get(&binding.app);
            state.is_some_and(|state| state.is_evicted || state.successor(key).is_some())
        };
        if closes {
            let bindings = port.owners.values().map(|owner| &owner.binding).filter(has_left);
            let udp = (key.transport == TransportProtocol::Udp && port.owners.len() == 1)
                .then_some(port.listener.id);
            bindings.for_each(|binding| self.removed_ports.add(binding, udp, now));
        } else if port.owner(app).is_none()
            && let Some(binding) = binding.as_ref().filter(has_left)
        {
            self.removed_ports.add(binding, None, now);
        }
        update_closing_set(&mut self.closing, key, port);
        let listener_id = port.listener.id;
        if port.owners.is_empty() && port.stage == PortStage::Bound {
            self.ports.remove(&key);
        } else if port.owner(app).is_none() {
            self.dirty.insert(Arc::clone(app));
        }
        closes.then_some(Effect::Close { key, listener_id })
    }

    /// Releases the config generations and pools that no traffic can reach any more.
    fn release_unreachable(&mut self, now: Instant) {
        let ControlState { apps, ports, force_closes, dirty, .. } = self;
        let is_served = |generation: &Generation| {
            let app = &generation.config.app;
            let owner_of = |key| ports.get(&key)?.owner(app);
            port_keys(&generation.config)
                .any(|key| owner_of(key).is_some_and(|owner| owner.serves(generation)))
        };
        for name in &*dirty {
            let Some(app) = apps.get_mut(name) else { continue };
            let is_reachable = |entry: &GenerationEntry| entry.holds_ports() || is_served(&entry.generation);
            if !app.generations.values().any(|entry| is_reachable(entry)) {
                let pools = app.generations.values().flat_map(|entry| &entry.pools);
                pools.for_each(|pool| pool.upstream.end_serving());
            }
            app.generations.retain(|_, entry| {
                if is_reachable(entry) {
                    return true;
                }
                match entry.phase {
                    Phase::Prepared | Phase::Serving => true,
                    Phase::Draining => {
                        entry.pools.clear();
                        true
                    }
                    Phase::Removing => {
                        let generation = Arc::clone(&entry.generation);
                        force_closes.extend(
                            entry.force_close_at.map(|at| ScheduledClose { generation, at: at.max(now) }),
                        );
                        false
                    }
                }
            });
            app.share_logins();
            if app.generations.is_empty() {
                apps.remove(name);
            }
        }
    }

    /// Returns the listening sockets of a port that is being closed, so that the caller can make them reject new
    /// clients. Returns `None` if the sockets were handed to a new process in a hot restart, because that process
    /// shares them and must keep accepting clients.
    pub(crate) fn own_sockets(&self, key: PortKey) -> Option<Arc<PortSockets>> {
        let port = self.ports.get(&key).filter(|_| !self.handed_over.contains(&key))?;
        Some(Arc::clone(&port.sockets))
    }

    /// Removes a closed port from the proxy's state, once the worker threads have stopped using its sockets.
    pub(crate) fn remove_closed_port(&mut self, key: PortKey, now: Instant) {
        let Some(port) = self.ports.remove(&key) else { return };
        self.closing.remove(&key);
        for (app, since, _) in port.closing() {
            metrics::set_listener_state(app, key.port, false, false);
            metrics::record_drain_duration(app, now.saturating_duration_since(since));
        }
        self.dirty.extend(port.owners.into_keys());
    }

    /// Returns the next time at which [`ControlState::reconcile`] has a port or sessions to close, unless the proxy's
    /// state changes first.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let ports = self.closing.iter().filter_map(|key| self.ports.get(key));
        let open = ports.filter(|port| port.stage != PortStage::Releasing);
        let closes = open.flat_map(|port| port.closing().map(|(_, _, until)| until));
        let last = self.udp_session_deadlines().filter_map(|(_, at)| at);
        closes
            .chain(last)
            .chain(self.removed_ports.next_due())
            .chain(self.force_closes.iter().map(|scheduled| scheduled.at))
            .min()
    }

    pub(crate) fn take_changed(&mut self) -> BTreeSet<Arc<str>> {
        std::mem::take(&mut self.changed)
    }

    pub(crate) fn status(&self, now: Instant) -> Vec<GenerationStatus> {
        self.apps.values().flat_map(|app| self.generations_of(app, now)).collect()
    }

    pub(crate) fn status_of<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
        now: Instant,
    ) -> Vec<GenerationStatus> {
        let apps = names.into_iter().filter_map(|name| self.apps.get(name));
        apps.flat_map(|app| self.generations_of(app, now)).collect()
    }

    fn generations_of<'a>(
        &'a self,
        app: &'a AppState,
        now: Instant,
    ) -> impl Iterator<Item = GenerationStatus> + 'a {
        app.generations.values().map(move |entry| self.generation_status(app, entry, now))
    }

    fn generation_status(&self, app: &AppState, entry: &GenerationEntry, now: Instant) -> GenerationStatus {
        let config = &entry.generation.config;
        let ports = port_keys(config).filter_map(|key| {
            let port = self.ports.get(&key)?;
            let state = match (port.stage, port.owner(&config.app)?.stage) {
                (PortStage::Releasing, _) => PortState::Closing { left: Duration::ZERO },
                (PortStage::Bound, _) => PortState::Bound,
                (PortStage::Listening, OwnerStage::Waiting | OwnerStage::Serving) => PortState::Listening,
                (PortStage::Listening, OwnerStage::Closing { until, .. }) => {
                    PortState::Closing { left: until.saturating_duration_since(now) }
                }
            };
            Some(PortStatus { address: key.address, port: key.port, carrier: key.transport, state })
        });
        let targets = entry.generation.pools.iter().flat_map(|pool| pool.upstream.status());
        let targets = targets.chain(entry.generation.filters.iter().filter_map(|it| it.pending_target()));
        let targets = targets.chain(entry.generation.roots.iter().filter_map(|root| root.to_target()));
        let failover = entry.generation.pools.iter().filter_map(|pool| pool.upstream.failover());
        GenerationStatus {
            app: Arc::clone(&config.app),
            generation: config.generation,
            phase: entry.phase,
            percent: app.percent(config.generation, entry.phase),
            digest: self.served_digest(entry),
            ports: ports.collect(),
            targets: targets.chain(entry.generation.policies.missing_keys()).collect(),
            failover: failover.map(Arc::unwrap_or_clone).collect(),
            pins: entry.generation.users.count(),
            tally: entry.generation.stats.sum(),
        }
    }

    /// Returns the TLS, upstream transport and auth settings that were loaded from files and may need a reload.
    pub(crate) fn reloadables(&mut self) -> Reloadables {
        Reloadables {
            tls: upgrade_and_prune(&mut self.tls),
            transports: upgrade_and_prune(&mut self.transports),
            auth: self.auth.prune(),
        }
    }

    pub(crate) fn apps(&self) -> impl Iterator<Item = &Arc<str>> {
        self.apps.keys()
    }

    /// Returns the number of open connections of an app; `None` if there is no such app.
    pub(crate) fn connections(&self, app: &str) -> Option<usize> {
        Some(self.apps.get(app)?.connection_limit.count())
    }

    /// Returns the TLS settings of the ports on which an app is the catch-all, or is prepared to be.
    pub(crate) fn catch_all_tls(&self, app: &str) -> Vec<Arc<Tls>> {
        let entries = self.apps.get(app).into_iter().flat_map(|app| app.generations.values());
        let ports = entries
            .filter(|it| matches!(it.phase, Phase::Prepared | Phase::Serving))
            .flat_map(|it| it.generation.listener_filters.iter().zip(it.generation.host_claims.iter()));
        let ports = ports.filter(|(_, claims)| claims.names.contains(&HostClaim::Any));
        ports.filter_map(|(filters, _)| filters.as_ref()?.tls.clone()).collect()
    }

    pub(crate) fn stats(&self, app: &str, number: u64) -> Option<&SharedStats> {
        Some(&self.entry(app, number)?.generation.stats)
    }

    pub(crate) fn all_stats(&self) -> Vec<(Arc<str>, u64, GenerationStats)> {
        let mut stats = Vec::new();
        for (name, app) in &self.apps {
            for (number, entry) in &app.generations {
                stats.push((Arc::clone(name), *number, entry.generation.stats.sum()));
            }
        }
        stats
    }

    pub(crate) fn has_ports(&self) -> bool {
        !self.ports.is_empty()
    }

    pub(crate) fn is_listening(&self, port: u16) -> bool {
        let at = |address: IpAddr| PortKey { port, transport: TransportProtocol::Tcp, address };
        let mut same = self.ports.range(at([0; 4].into())..=at([u8::MAX; 16].into()));
        same.any(|(_, port)| port.stage == PortStage::Listening)
    }

    #[cfg(feature = "test-hooks")]
    pub(crate) fn listener_id(&self, key: PortKey) -> Option<u64> {
        self.ports.get(&key).map(|port| port.listener.id)
    }

    fn check_port_conflicts(&self, compiled: &Compiled, names: NamesPolicy) -> Result<(), PrepareError> {
        let Compiled { config, claims, .. } = compiled;
        for ((key, wanted), claims) in port_keys(config).zip(&config.ports).zip(&**claims) {
            let Some(port) = self.ports.get(&key) else { continue };
            let active = port.owner(&config.app).and_then(|own| own.binding.active.load_full());
            if key.transport == TransportProtocol::Udp
                && active.is_some_and(|own| own.protocol != wanted.protocol)
            {
                // A UDP socket serves either QUIC or plain datagrams, not both.
                return Err(PrepareError::Invalid(format!(
                    "UDP port {} cannot switch between HTTP/3 and plain UDP while it is open: remove it first, and add it \
                     again once it is closed",
                    key.port
                )));
            }
            let others = |other: &str| {
                let entries = self.apps.get(other).into_iter().flat_map(|app| app.generations.values());
                let holding = entries.filter(|entry| entry.holds_ports());
                holding.filter_map(|entry| port_owners::port_config(&entry.generation, key)).collect()
            };
            let is_releasing = |other: &str, claim: &HostClaim| match names {
                NamesPolicy::FirstHolder => {
                    self.apps.get(other).is_some_and(|other| other.is_releasing(key, claim))
                }
                NamesPolicy::NewestGeneration => true,
            };
            let may_mix = self.allows_mixed_port_settings || names == NamesPolicy::NewestGeneration;
            let differ = |own: &SharedSettings<'_>, other: &SharedSettings<'_>| {
                if may_mix { own.conflict(other) } else { own.mismatch(other) }
            };
            if let Some(reason) =
                port.find_conflict(&config.app, wanted, claims, differ, others, is_releasing)
            {
                return Err(PrepareError::Taken(reason));
            }
        }
        Ok(())
    }

    /// Binds those ports of an app's configuration that are not bound yet. If one fails, none of them is bound.
    fn bind(&mut self, compiled: &Compiled, workers: usize) -> Result<(), PrepareError> {
        let Compiled { config, claims, .. } = compiled;
        self.bound.extend(port_keys(config));
        let mut fresh = Vec::new();
        for key in port_keys(config).filter(|key| !self.ports.contains_key(key)).collect::<Vec<_>>() {
            fresh.push((key, self.open_sockets(key, workers)?));
        }
        for (key, sockets) in fresh {
            self.last_id += 1;
            let PortKey { address, port, transport } = key;
            let (bindings, datagram_router) = (Arc::default(), OnceLock::new());
            let listener = ListenerState {
                apps: Default::default(),
                id: self.last_id,
                address,
                port,
                transport,
                bindings,
                datagram_router,
                tcp_bindings: Default::default(),
                turns: 0.into(),
                unassigned: Arc::default(),
                unassigned_by_name: Default::default(),
            };
            self.ports.insert(key, Box::new(Port::new(listener, sockets, &self.claims)));
        }
        for http3 in
            config.ports.iter().filter(|port| port.protocol == Protocol::Http3).map(PortSettings::key)
        {
            let tcp = self.ports.get(&PortKey { transport: TransportProtocol::Tcp, ..http3 });
            self.ports[&http3].listener.tcp_bindings.store(tcp.map(|tcp| Arc::clone(&tcp.listener.bindings)));
        }
        for (key, claims) in port_keys(config).zip(&**claims) {
            let mut holds = self.apps.get(&config.app).map(|app| app.held_hosts(key)).unwrap_or_default();
            holds.extend(claims.names.iter().cloned());
            if let Some(port) = self.ports.get_mut(&key) {
                port.set_held_hosts(&config.app, holds);
            }
        }
        Ok(())
    }

    /// Returns the sockets for a new port: inherited ones if there are any, otherwise newly bound ones.
    pub(crate) fn open_sockets(&mut self, key: PortKey, workers: usize) -> Result<PortSockets, PrepareError> {
        if let Some(sockets) = self.source.take(key) {
            return Ok(sockets);
        }
        let PortKey { address, port, transport } = key;
        let at = |address: IpAddr| PortKey { address, ..key };
        let mut same = self.ports.range(at([0; 4].into())..=at([u8::MAX; 16].into()));
        let is_ours = same.any(|(_, of)| !of.sockets.is_empty()) || self.source.has_port_of(key);
        let bind = if is_ours { PortSockets::bind_overlapping } else { PortSockets::bind };
        bind(key, workers).map_err(|source| PrepareError::Bind {
            address,
            port,
            carrier: transport,
            source,
            owner: None,
        })
    }

    pub(crate) fn ports_without_sockets(&self) -> Vec<PortKey> {
        self.ports.iter().filter(|(_, port)| port.sockets.is_empty()).map(|(key, _)| *key).collect()
    }

    pub(crate) fn set_sockets(&mut self, key: PortKey, sockets: Arc<PortSockets>) {
        if let Some(port) = self.ports.get_mut(&key) {
            port.sockets = sockets;
        }
    }

    /// Returns the sockets of all ports that are reserved by at least one app and are not about to close.
    pub(crate) fn held_ports(&self) -> BTreeMap<PortKey, Arc<PortSockets>> {
        let is_held =
            |port: &Port| port.stage != PortStage::Releasing && port.owners.values().any(|of| of.is_held());
        let held = self.ports.iter().filter(|(_, port)| is_held(port));
        held.map(|(key, port)| (*key, Arc::clone(&port.sockets))).collect()
    }

    /// Returns the client certificate policies of all serving ports. If an app's traffic is split between two config
    /// generations, the older one's policy is returned.
    pub(crate) fn client_policies(&self) -> ClientPolicies {
        let mut policies = BTreeMap::new();
        for (name, app) in &self.apps {
            let serving = app.generations.values().filter(|entry| entry.phase == Phase::Serving);
            for (address, tls) in serving.flat_map(|entry| entry.tls_ports()) {
                policies
                    .entry((Arc::clone(name), address))
                    .or_insert_with(|| tls.current().policy.source.clone());
            }
        }
        policies.into_iter().filter_map(|(port, policy)| Some((port, policy?))).collect()
    }

    /// Returns the TLS settings of an app on a port, in all its config generations.
    pub(crate) fn tls_at(&self, app: &str, address: SocketAddr) -> Vec<Arc<Tls>> {
        let entries = self.apps.get(app).into_iter().flat_map(|app| app.generations.values());
        let ports = entries.flat_map(|entry| entry.tls_ports());
        ports.filter(|(at, _)| *at == address).map(|(_, tls)| Arc::clone(tls)).collect()
    }

    /// Returns the QUIC datagram router of a port; `None` if the port does not serve HTTP/3.
    pub(crate) fn datagram_router(&self, key: PortKey) -> Option<Arc<DatagramRouter>> {
        self.ports.get(&key)?.listener.datagram_router.get().cloned()
    }

    fn entry(&self, app: &str, number: u64) -> Option<&GenerationEntry> {
        self.apps.get(app)?.generations.get(&number).map(Box::as_ref)
    }

    /// Returns a config generation's entry for modification, and marks its app so that the proxy's next reconciliation
    /// pass re-examines the app's ports and generations.
    fn entry_mut(&mut self, app: &str, number: u64) -> Option<&mut GenerationEntry> {
        let (name, _) = self.apps.get_key_value(app)?;
        self.dirty.insert(Arc::clone(name));
        self.apps.get_mut(app)?.generations.get_mut(&number).map(Box::as_mut)
    }

    #[cfg(test)]
    pub(crate) fn generation(&self, app: &str, number: u64) -> Option<Arc<Generation>> {
        self.entry(app, number).map(|entry| Arc::clone(&entry.generation))
    }
}

fn port_keys(config: &AppSettings) -> impl Iterator<Item = PortKey> + '_ {
    config.ports.iter().map(PortSettings::key)
}

fn update_closing_set(closing: &mut BTreeSet<PortKey>, key: PortKey, port: &Port) {
    match port.closing().next() {
        Some(_) => drop(closing.insert(key)),
        None => drop(closing.remove(&key)),
    }
}

/// Upgrades a list of weak references and returns each live item once. Dead and duplicate references are removed from
/// the list.
fn upgrade_and_prune<T>(list: &mut Vec<Weak<T>>) -> Vec<Arc<T>> {
    let mut all: Vec<Arc<T>> = list.iter().filter_map(Weak::upgrade).collect();
    all.sort_by_key(Arc::as_ptr);
    all.dedup_by(|one, other| Arc::ptr_eq(one, other));
    *list = all.iter().map(Arc::downgrade).collect();
    all
}

fn claims_on_port(generation: &Generation, key: PortKey) -> Option<&HostClaims> {
    generation.host_claims.get(port_keys(&generation.config).position(|known| known == key)?)
}
