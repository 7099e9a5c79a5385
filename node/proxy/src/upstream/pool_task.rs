//! The task behind one pool: follows its names, checks its endpoints, and publishes those that may be chosen.
//!
//! There is one task for the whole pool, whatever its size. It waits for the next answer, result or due check,
//! processes it, and publishes. `resolve` decides what an answer means, `health` what a result means.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    hash::{BuildHasher, RandomState},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::{
    Endpoint, EndpointSet, EndpointStatus, OnChange, PoolContext, Resolution, TargetStatus, Upstream,
    Weights,
    balance::Layout,
    breaker::{self, Circuit, Transition},
    discovery,
    endpoint_stats::EndpointStats,
    health::{self, Health},
    health_check::{self, Probe},
    outlier::{self, Ejection},
    resolve::{self, NameState, Query, QueryKind, ResolvedAddress, Resolver, SrvData},
    select::{self, Candidate, Selection},
};
use crate::{
    accept::address::{self, Address},
    config::{CheckConfig, CheckKind, PoolConfig, ProxyVersion, ResolveMode, TargetConfig, UpstreamProtocol},
    metrics,
    tls::upstream::UpstreamTransport,
};

/// Largest number of checks of one pool at the same time. Further ones start when one of these has ended.
const CHECKS_PER_UPSTREAM_MAX: usize = 64;
/// Why an endpoint that is a port of its own app gets nothing.
const LOOP_REASON: &str = "it is a port of the app itself, so sessions would go in circles";
/// Why an endpoint outside the networks of the app's group gets no traffic and no checks.
const DENIED_REASON: &str = "the address is outside the target networks that are granted to the app";
/// Permits for the checks of the process at the same time: the start of a node with 10,000 apps must not use up the
/// file descriptors. Further checks wait here, before their timeout starts to count.
static CHECK_PERMITS: Semaphore = Semaphore::const_new(512);

pub(super) struct PoolTask {
    upstream: Arc<Upstream>,
    app: Arc<str>,
    pool: String,
    mode: ResolveMode,
    check: CheckConfig,
    /// PROXY header for health checks, which begin like every other connection.
    send_proxy: Option<ProxyVersion>,
    config: PoolConfig,
    layout: Option<Layout>,
    transport: Option<Arc<UpstreamTransport>>,
    workers: usize,
    /// Raised by workers when an endpoint has failed too often.
    outcome_notify: Arc<Notify>,
    /// Number of endpoints that are ejected.
    ejected: usize,
    targets: Vec<Target>,
    /// The endpoints by address. Targets may share an endpoint, which is still checked and chosen only once.
    endpoints: BTreeMap<Address, EndpointState>,
    /// When each endpoint is to be checked next. Every endpoint with checks is either here or in `checking`.
    due: BTreeSet<(Instant, Address)>,
    /// Endpoints whose check is running. An endpoint may leave and come back in the meantime; it is still checked only
    /// once.
    checking: HashSet<Address>,
    random: RandomState,
    /// The selection that workers choose from now.
    published: Option<Selection>,
    /// Weights that replace those of the configuration.
    weights: Arc<Weights>,
    /// What happened to endpoints since the last change was announced, for the log of the app.
    log_messages: Vec<String>,
    /// The resolver whose tasks deliver the names.
    _resolver: Option<Arc<Resolver>>,
}

/// A target of the configuration, with its current addresses.
struct Target {
    label: Arc<str>,
    host: Arc<str>,
    port: u16,
    weight: u32,
    is_backup: bool,
    is_local_zone: bool,
    /// Answers for the name of the target; `None` for an address.
    name_state: Option<watch::Receiver<NameState>>,
    resolution: Resolution,
    addresses: Vec<TargetAddress>,
}

/// One address of a target, and its role there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TargetAddress {
    address: Address,
    /// Number of the host within the target.
    host: u16,
    /// Priority of the SRV record. Only the lowest one with an endpoint that can serve is used.
    priority: u16,
    family: FamilyPreference,
    weight: u32,
}

/// The role of an address's family for its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FamilyPreference {
    /// The host has addresses of this family only.
    SingleStack,
    /// The host has addresses of both families, which share its traffic.
    Equal,
    /// The host has both families, and this one is preferred.
    Preferred,
    /// The host has both families, and this one waits until no endpoint of the other can serve.
    Fallback,
}

/// One endpoint, with its health and the reasons why it may get no traffic.
struct EndpointState {
    health: Health,
    /// Whether the endpoint is a port of the app itself.
    is_loop: bool,
    /// Whether the app may not connect to the endpoint.
    is_denied: bool,
    /// Since when the endpoint may take traffic; `None` = since the beginning, so that it does not start slowly.
    slow_start_since: Option<Instant>,
    /// Host of the first target that has this address.
    host: Arc<str>,
    target: Arc<str>,
    stats: Option<Arc<EndpointStats>>,
    /// The end of the sessions that begin now; `None`: they outlast the health of the endpoint.
    session_token: Option<Arc<CancellationToken>>,
    ejection: Ejection,
    circuit: Circuit,
}

impl PoolTask {
    /// Makes a keeper and publishes everything that is known without waiting.
    pub(super) fn new(
        upstream: Arc<Upstream>,
        PoolContext { app, pool, zone, workers }: PoolContext<'_>,
        config: &PoolConfig,
        layout: Option<Layout>,
        mut resolver: Option<Arc<Resolver>>,
    ) -> Self {
        let zone = zone.filter(|_| config.balance.zone_aware);
        let mut watch = |host: &str, kind: QueryKind| {
            resolver.get_or_insert_with(Resolver::shared).watch(Query::new(host, kind, &config.resolve))
        };
        let mut task = Self {
            transport: upstream.transport().cloned(),
            upstream,
            app: app.into(),
            pool: pool.to_owned(),
            mode: config.resolve.mode,
            check: config.check.clone(),
            send_proxy: config.send_proxy,
            config: config.clone(),
            layout,
            workers,
            outcome_notify: Arc::default(),
            ejected: 0,
            targets: config.targets.iter().map(|target| Target::new(target, zone, &mut watch)).collect(),
            endpoints: BTreeMap::new(),
            due: BTreeSet::new(),
            checking: HashSet::new(),
            random: RandomState::new(),
            published: None,
            weights: Arc::default(),
            log_messages: Vec::new(),
            _resolver: resolver,
        };
        for target in &mut task.targets {
            target.update_addresses(task.mode);
        }
        task.apply_weights();
        // Endpoints that are there from the beginning need no slow start, as all of them are equally new.
        task.endpoints.values_mut().for_each(|endpoint_state| endpoint_state.slow_start_since = None);
        task.publish();
        task
    }

    /// Whether nothing can ever change, so that no task is needed.
    pub(super) fn is_static(&self) -> bool {
        let outlier = &self.config.outlier;
        let may_eject =
            outlier.consecutive_failures > 0 && outlier::may_eject(0, self.endpoints.len(), outlier);
        self.due.is_empty()
            && !may_eject
            // Checks begin when a denied endpoint is allowed.
            && !self.endpoints.values().any(|endpoint_state| endpoint_state.is_denied)
            && self.config.breaker.is_none()
            && self.targets.iter().all(|target| target.name_state.is_none())
    }

    pub(super) async fn run(mut self, stop: CancellationToken, changed: Arc<OnChange>) {
        let names = self.targets.iter().enumerate();
        let mut name_updates: FuturesUnordered<_> =
            names.filter_map(|(target, of)| Some(next_name_update(of.name_state.clone()?, target))).collect();
        let mut checks = FuturesUnordered::new();
        let outcome_notify = Arc::clone(&self.outcome_notify);
        let upstream = Arc::clone(&self.upstream);
        loop {
            while checks.len() < CHECKS_PER_UPSTREAM_MAX
                && let Some((address, probe)) = self.next_check()
            {
                checks.push(run_check(address, probe));
            }
            let due = self.due.first().filter(|_| checks.len() < CHECKS_PER_UPSTREAM_MAX).map(|(at, _)| *at);
            let due =
                due.into_iter().chain(self.next_slow_start_step()).chain(self.next_evaluation_at()).min();
            let timer = async { tokio::time::sleep_until(due.unwrap_or_else(Instant::now)).await };
            // All arms are cancel-safe: a token, two sets that keep what is unfinished, notifications and a timer.
            let has_changed = tokio::select! {
                () = stop.cancelled() => return,
                Some((name, target)) = name_updates.next() => {
                    self.targets[target].update_addresses(self.mode);
                    name_updates.push(next_name_update(name, target));
                    self.reconcile();
                    true
                }
                Some((address, result)) = checks.next() => {
                    let mut has_changed = self.record_check(address, result);
                    // Results that arrive together are published once and not one by one.
                    while let Some(Some((address, result))) = checks.next().now_or_never() {
                        has_changed |= self.record_check(address, result);
                    }
                    has_changed
                }
                () = outcome_notify.notified() => self.evaluate_outcomes(),
                () = upstream.weights_changed.notified() => {
                    self.apply_weights();
                    true
                }
                // The timer is for a check, which changes nothing yet, a step of a slow start, or the end of an
                // ejection.
                () = timer, if due.is_some() => self.evaluate_outcomes() | self.is_in_slow_start(),
            };
            let log_messages = std::mem::take(&mut self.log_messages);
            if has_changed && self.publish() || !log_messages.is_empty() {
                changed(&log_messages);
            }
        }
    }

    /// Takes over the weights that people have set.
    fn apply_weights(&mut self) {
        self.weights = self.upstream.weights.load_full();
        for (target, config) in self.targets.iter_mut().zip(&self.config.targets) {
            target.weight = self.weights.get(&config.address).copied().unwrap_or(config.weight);
            match &target.name_state {
                // The shares of a service's records follow from the weight of the target.
                Some(_) => target.update_addresses(self.mode),
                None => target
                    .addresses
                    .iter_mut()
                    .for_each(|target_address| target_address.weight = target.weight),
            }
        }
        self.reconcile();
    }

    /// Returns the weight of an address: its own if one was set, else its share of the weight of the target.
    fn weight(&self, target_address: &TargetAddress) -> u32 {
        if !self.upstream.listen_addresses().is_empty() && self.endpoints[&target_address.address].is_loop {
            // Otherwise it would be used once no endpoint is any better.
            return 0;
        }
        let address_override = || self.weights.get(&target_address.address.to_string()).copied();
        if self.weights.is_empty() {
            target_address.weight
        } else {
            address_override().unwrap_or(target_address.weight)
        }
    }

    /// Updates the endpoints to the current addresses of the targets. Endpoints that stay keep their health.
    fn reconcile(&mut self) {
        let mut before = std::mem::take(&mut self.endpoints);
        let is_checked = self.has_health_checks();
        for target in &self.targets {
            for TargetAddress { address, .. } in &target.addresses {
                self.endpoints.entry(address.clone()).or_insert_with(|| {
                    let is_denied = self.upstream.is_denied(address);
                    if let Some(endpoint_state) =
                        before.remove(address).filter(|endpoint_state| endpoint_state.is_denied == is_denied)
                    {
                        return endpoint_state;
                    }
                    let is_loop = self.upstream.is_own_listener(address);
                    let exclusion = is_denied.then_some(DENIED_REASON).or(is_loop.then_some(LOOP_REASON));
                    if let Some(reason) = exclusion {
                        warn!(app = %self.app, pool = self.pool, %address, "target not used: {reason}");
                        self.log_messages.push(format!("target {address} not used: {reason}"));
                    } else if is_checked && !self.checking.contains(address) {
                        self.due.insert((Instant::now(), address.clone()));
                    }
                    let health = match (exclusion, is_checked) {
                        (Some(reason), _) => Health::excluded(reason),
                        (None, true) => Health::default(),
                        (None, false) => Health::unchecked(),
                    };
                    EndpointState {
                        health,
                        is_loop,
                        is_denied,
                        slow_start_since: (!is_checked).then(Instant::now),
                        host: target.host.clone(),
                        target: target.label.clone(),
                        stats: EndpointStats::for_pool(&self.config, self.workers, &self.outcome_notify),
                        session_token: self.config.closes_sessions.then(Arc::default),
                        ejection: Ejection::default(),
                        circuit: Circuit::default(),
                    }
                });
            }
        }
        self.ejected =
            self.endpoints.values().filter(|endpoint_state| endpoint_state.ejection.is_ejected()).count();
        self.due.retain(|(_, address)| {
            self.endpoints.get(address).is_some_and(|endpoint_state| !endpoint_state.is_denied)
        });
    }

    /// Returns the check that is due now, if any.
    fn next_check(&mut self) -> Option<(Address, Probe)> {
        self.due.first().filter(|(at, _)| *at <= Instant::now())?;
        let (_, address) = self.due.pop_first()?;
        self.checking.insert(address.clone());
        let endpoint_state = self.endpoints.get(&address).expect("whoever is due is a member");
        let CheckConfig { kind, port, timeout, .. } = &self.check;
        let probed = match &address {
            Address::Inet(of) => SocketAddr::new(of.ip(), port.unwrap_or(of.port())).into(),
            Address::Unix(_) => address.clone(),
        };
        let host = endpoint_state.host.clone();
        Some((
            address,
            Probe {
                kind: kind.clone(),
                address: probed,
                host,
                timeout: *timeout,
                send_proxy: self.send_proxy,
                transport: self.transport.clone(),
            },
        ))
    }

    /// Returns when to look at the counts of the workers, if none raises the alarm before.
    fn next_evaluation_at(&self) -> Option<Instant> {
        if self.ejected == 0 && self.config.breaker.is_none() {
            return None;
        }
        let now = Instant::now();
        let circuit = |endpoint_state: &EndpointState| {
            let has_breaker = self.config.breaker.is_some() && endpoint_state.stats.is_some();
            has_breaker.then(|| endpoint_state.circuit.next_update_at().unwrap_or(now))
        };
        self.endpoints
            .values()
            .flat_map(|endpoint_state| [endpoint_state.ejection.until(), circuit(endpoint_state)])
            .flatten()
            .min()
    }

    /// Ejects endpoints that fail, takes back those whose time is over, and updates the circuits. Returns whether
    /// anything changed.
    fn evaluate_outcomes(&mut self) -> bool {
        let (app, pool, now, all) = (&self.app, &self.pool, Instant::now(), self.endpoints.len());
        let mut usable = self.endpoints.values().filter(|endpoint_state| endpoint_state.is_usable()).count();
        let log_messages = &mut self.log_messages;
        let mut has_changed = false;
        for (address, endpoint_state) in &mut self.endpoints {
            let Some(stats) = &endpoint_state.stats else { continue };
            if endpoint_state.ejection.restore_if_expired(now) {
                stats.reset_failures();
                endpoint_state.slow_start_since = Some(now);
                self.ejected -= 1;
                usable += usize::from(endpoint_state.is_usable());
                has_changed = true;
                info!(%app, pool, %address, "endpoint may serve again");
                log_messages.push(format!("target {address} may serve again"));
            }
            let outlier = &self.config.outlier;
            if stats.has_reached_failure_limit()
                && !endpoint_state.ejection.is_ejected()
                && usable > usize::from(endpoint_state.is_usable())
                && outlier::may_eject(self.ejected, all, outlier)
            {
                usable -= usize::from(endpoint_state.is_usable());
                endpoint_state.ejection.eject(outlier, now);
                self.ejected += 1;
                has_changed = true;
                metrics::target_ejected(app, &endpoint_state.target);
                warn!(%app, pool, %address, failures = outlier.consecutive_failures, "endpoint taken out");
                log_messages.push(format!(
                    "target {address} taken out: {} failures in a row",
                    outlier.consecutive_failures
                ));
            }
            let Some(breaker) = &self.config.breaker else { continue };
            match endpoint_state.circuit.update(stats.totals(), breaker, now) {
                Transition::None => continue,
                Transition::Opened => {
                    warn!(%app, pool, %address, "circuit open: too many errors");
                    log_messages.push(format!("target {address} gets nothing for a while: too many errors"));
                }
                Transition::HalfOpened => stats.allow_trials(breaker::TRIAL_REQUESTS),
                Transition::Closed => {
                    endpoint_state.slow_start_since = Some(now);
                    info!(%app, pool, %address, "circuit closed again");
                    log_messages.push(format!("target {address} has few errors again"));
                }
            }
            has_changed = true;
            metrics::set_circuit_state(
                app,
                &endpoint_state.target,
                endpoint_state.circuit.state.metric_value(),
            );
        }
        has_changed
    }

    /// Records the result of a check. Returns whether anything changed that users see.
    fn record_check(&mut self, address: Address, result: Result<(), String>) -> bool {
        self.checking.remove(&address);
        metrics::target_checked(&self.app, result.is_ok());
        // The endpoint may have left, or been denied, while its check was running.
        let Some(EndpointState { health, slow_start_since, session_token, is_denied: false, .. }) =
            self.endpoints.get_mut(&address)
        else {
            return false;
        };
        let before = health.available();
        let has_changed = health.record(result, self.check.rise, self.check.fall);
        let now = Instant::now();
        if before != health.available() {
            *slow_start_since = Some(now);
            if let Some(session_token) = session_token.as_mut().filter(|_| health.available() == Some(false))
            {
                // Sessions that begin there all the same, because no endpoint is any better, live until the next time.
                std::mem::take(session_token).cancel();
            }
        }
        let random = self.random.hash_one((&address, now));
        self.due.insert((
            now + health::next_check_delay(self.check.interval, before.is_none(), random),
            address.clone(),
        ));
        let (app, pool) = (&self.app, &self.pool);
        match (before, health.available(), health.last_error()) {
            (before, after, _) if before == after => {}
            // This happens for every endpoint when its app starts.
            (None, Some(true), _) => debug!(%app, pool, %address, "endpoint available"),
            (_, _, None) => {
                info!(%app, pool, %address, "endpoint available again");
                self.log_messages.push(format!("target {address} available again"));
            }
            (_, _, Some(error)) => {
                warn!(%app, pool, %address, error, "endpoint unavailable");
                self.log_messages.push(format!("target {address} unavailable: {error}"));
            }
        }
        has_changed
    }

    /// Whether an endpoint gets less than its share because it is new.
    fn is_in_slow_start(&self) -> bool {
        !self.config.balance.slow_start.is_zero()
            && self.endpoints.values().any(|endpoint_state| endpoint_state.slow_start_since.is_some())
    }

    /// Returns when the next slowly starting endpoint gets another tenth of its share. Forgets the start of those that
    /// have all of it.
    fn next_slow_start_step(&mut self) -> Option<Instant> {
        let slow_start = self.config.balance.slow_start;
        if slow_start.is_zero() {
            return None;
        }
        let now = Instant::now();
        let mut next: Option<Instant> = None;
        for endpoint_state in self.endpoints.values_mut() {
            let Some(since) = endpoint_state.slow_start_since else { continue };
            let mut steps = (1..=select::FULL_WEIGHT_TENTHS)
                .map(|tenth| since + slow_start * tenth / select::FULL_WEIGHT_TENTHS);
            match steps.find(|at| *at > now) {
                Some(step) => next = Some(next.map_or(step, |next| next.min(step))),
                None => endpoint_state.slow_start_since = None,
            }
        }
        next
    }

    /// Publishes the current set and status. Returns whether either has changed.
    fn publish(&mut self) -> bool {
        let (endpoints, selection) = self.select_endpoints();
        let Upstream { set: old_set, status: old_status, .. } = &*self.upstream;
        let old = old_set.load();
        // An equal set is not published again, because workers keep their state by the identity of the set.
        let is_same_set = old.endpoints == endpoints && self.published.as_ref() == Some(&selection);
        if !is_same_set {
            if selection.is_panic && !self.published.as_ref().is_some_and(|before| before.is_panic) {
                let (app, pool) = (&self.app, &self.pool);
                warn!(%app, pool, "too few endpoints are fit: all of them are used");
            }
            let mut set = EndpointSet::from_selection(endpoints, selection.clone());
            if let Some(layout) = &self.layout {
                let is_same_layout = old.endpoints == set.endpoints && old.available == set.available;
                set = if is_same_layout { set.with_layout_of(&old) } else { set.with_layout(layout) };
            }
            old_set.store(Arc::new(set));
            self.published = Some(selection);
        }
        let status = self.status();
        let is_same_status = **old_status.load() == status;
        if !is_same_status {
            for TargetStatus { target, endpoints, .. } in status.iter().filter(|_| self.has_health_checks()) {
                let is_healthy = endpoints.iter().any(|endpoint| endpoint.available == Some(true));
                metrics::target_healthy(&self.app, target, is_healthy);
            }
            old_status.store(Arc::new(status));
        }
        !(is_same_set && is_same_status)
    }

    fn has_health_checks(&self) -> bool {
        self.check.kind != CheckKind::None
    }

    /// Returns every endpoint once, and the selection of those that may be chosen now.
    fn select_endpoints(&self) -> (Vec<Endpoint>, Selection) {
        let now = Instant::now();
        let mut seen = HashSet::new();
        let mut endpoints = Vec::with_capacity(self.endpoints.len());
        let mut candidates = Vec::with_capacity(self.endpoints.len());
        for target in &self.targets {
            let lowest = self.lowest_priority(target);
            let on_preferred_family = self.hosts_on_preferred_family(target);
            for target_address in &target.addresses {
                let &TargetAddress { ref address, host, priority, family, weight: _ } = target_address;
                let weight = self.weight(target_address);
                let endpoint_state = &self.endpoints[address];
                // Retries and the panic mode use endpoints that are down, so a denied one is not listed at all.
                if endpoint_state.is_denied || !seen.insert(address) {
                    continue;
                }
                let is_fallback = family == FamilyPreference::Fallback && on_preferred_family.contains(&host);
                candidates.push(Candidate {
                    weight,
                    is_backup: target.is_backup || priority > lowest || is_fallback,
                    is_local_zone: target.is_local_zone,
                    is_passing: endpoint_state.health.available(),
                    is_ejected: endpoint_state.ejection.is_ejected(),
                    is_circuit_open: endpoint_state.circuit.state.is_open(),
                    slow_start_tenths: self.slow_start_tenths(endpoint_state, now),
                });
                endpoints.push(Endpoint {
                    stats: endpoint_state.stats.clone(),
                    down_token: endpoint_state.session_token.clone(),
                    is_half_open: endpoint_state.circuit.state.is_half_open(),
                    dual_stack: (family != FamilyPreference::SingleStack).then_some(host),
                    ..Endpoint::new(address.clone(), target.label.clone(), weight)
                });
            }
        }
        (endpoints, select::select(&candidates, self.config.balance.panic_threshold))
    }

    /// Returns the lowest priority with an endpoint that can serve; the endpoints of higher ones wait until all of
    /// those are gone.
    fn lowest_priority(&self, target: &Target) -> u16 {
        let lowest_available = target
            .addresses
            .iter()
            .filter(|target_address| self.is_available(target_address))
            .map(|target_address| target_address.priority)
            .min();
        lowest_available
            .or_else(|| target.addresses.iter().map(|target_address| target_address.priority).min())
            .unwrap_or(0)
    }

    /// Returns the hosts that are used by their preferred family, because one of its endpoints can serve or none of
    /// either family can.
    fn hosts_on_preferred_family(&self, target: &Target) -> HashSet<u16> {
        if target.addresses.iter().all(|target_address| target_address.family != FamilyPreference::Fallback) {
            return HashSet::new();
        }
        let available_in = |family: FamilyPreference| -> HashSet<u16> {
            let addresses = target.addresses.iter().filter(|target_address| {
                target_address.family == family && self.is_available(target_address)
            });
            addresses.map(|target_address| target_address.host).collect()
        };
        let (preferred, fallback) =
            (available_in(FamilyPreference::Preferred), available_in(FamilyPreference::Fallback));
        let all = target.addresses.iter().map(|target_address| target_address.host);
        all.filter(|host| preferred.contains(host) || !fallback.contains(host)).collect()
    }

    fn is_available(&self, target_address: &TargetAddress) -> bool {
        let endpoint_state = &self.endpoints[&target_address.address];
        // One that people have taken out does not hold back those that come after it.
        let is_drained = !self.weights.is_empty() && self.weight(target_address) == 0;
        !is_drained
            && endpoint_state.health.available() == Some(true)
            && !endpoint_state.ejection.is_ejected()
            && !endpoint_state.circuit.state.is_open()
    }

    /// Returns how many tenths of its share an endpoint gets.
    fn slow_start_tenths(&self, endpoint_state: &EndpointState, now: Instant) -> u32 {
        let slow_start = self.config.balance.slow_start;
        match endpoint_state.slow_start_since {
            Some(since) if now < since + slow_start => {
                let tenths = (now - since).as_millis() * u128::from(select::FULL_WEIGHT_TENTHS)
                    / slow_start.as_millis();
                u32::try_from(tenths)
                    .unwrap_or(select::FULL_WEIGHT_TENTHS)
                    .clamp(1, select::FULL_WEIGHT_TENTHS)
            }
            Some(_) | None => select::FULL_WEIGHT_TENTHS,
        }
    }

    fn status(&self) -> Vec<TargetStatus> {
        let endpoint = |address: &Address| {
            let EndpointState { health, ejection, .. } = &self.endpoints[address];
            EndpointStatus {
                address: address.clone(),
                available: health.available(),
                last_error: health.last_error().map(str::to_owned),
                ejected: ejection.is_ejected(),
            }
        };
        let targets = self.targets.iter().map(|target| TargetStatus {
            pool: self.pool.clone(),
            target: target.label.clone(),
            resolution: target.resolution.clone(),
            endpoints: target
                .addresses
                .iter()
                .map(|target_address| endpoint(&target_address.address))
                .collect(),
        });
        targets.collect()
    }
}

impl EndpointState {
    /// Whether the endpoint passes its checks and is not ejected.
    fn is_usable(&self) -> bool {
        self.health.available() == Some(true) && !self.ejection.is_ejected()
    }
}

impl Target {
    fn new(
        config: &TargetConfig,
        zone: Option<&str>,
        watch: &mut impl FnMut(&str, QueryKind) -> watch::Receiver<NameState>,
    ) -> Self {
        let mut target = Self {
            label: config.address.as_str().into(),
            host: "".into(),
            port: 0,
            weight: config.weight,
            is_backup: config.backup,
            is_local_zone: zone.is_none_or(|zone| config.zone.as_deref() == Some(zone)),
            name_state: None,
            resolution: Resolution::Failed(
                "neither `host:port`, `unix:/path` nor `srv:_service._proto.name`".to_owned(),
            ),
            addresses: Vec::new(),
        };
        if discovery::parse_target(&config.address).is_some() {
            // What answers there is not called by a name, unless the check names one.
            target.host = "localhost".into();
            target.name_state = Some(watch(&config.address, QueryKind::Source));
            return target;
        }
        if let Some(service) = config.address.strip_prefix("srv:") {
            // Checks use the domain behind the labels of service and protocol as their host.
            let mut labels = service.splitn(3, '.');
            if let (Some(_), Some(_), Some(domain)) = (labels.next(), labels.next(), labels.next()) {
                target.host = domain.into();
                target.name_state = Some(watch(service, QueryKind::Srv));
            }
            return target;
        }
        if address::is_unix_socket(&config.address) {
            // A server that is reached by a socket file is called `localhost`, unless the check names another host.
            target.host = "localhost".into();
            if let Some(address) = Address::parse_unix(&config.address) {
                target.resolution = Resolution::Resolved;
                target.addresses = vec![TargetAddress::single(address, config.weight)];
            }
            return target;
        }
        let host_and_port = config.address.rsplit_once(':').and_then(|(h, p)| Some((h, p.parse().ok()?)));
        let Some((host, port)) = host_and_port else { return target };
        (target.host, target.port) = (host.into(), port);
        if let Ok(address) = config.address.parse::<SocketAddr>() {
            target.resolution = Resolution::Resolved;
            target.addresses = vec![TargetAddress::single(address.into(), config.weight)];
        } else if !host.is_empty() && !host.contains([':', '[', ']']) {
            target.name_state = Some(watch(host, QueryKind::Host));
        }
        target
    }

    /// Takes over the current answer for the target's name.
    fn update_addresses(&mut self, mode: ResolveMode) {
        let Some(name) = &mut self.name_state else { return };
        let state = name.borrow_and_update();
        let current = self.addresses.iter().filter_map(|target_address| target_address.address.inet());
        let current: Vec<IpAddr> = current.map(|address| address.ip()).collect();
        let chosen = resolve::select_addresses(mode, &state.addresses, &current);
        self.resolution = state.resolution.clone();
        self.addresses = target_addresses(&chosen, self.port, self.weight);
    }
}

impl TargetAddress {
    /// Makes the only address of a target.
    fn single(address: Address, weight: u32) -> TargetAddress {
        TargetAddress { address, host: 0, priority: 0, family: FamilyPreference::SingleStack, weight }
    }
}

/// Returns the addresses of a target with their roles, ordered by address.
///
/// A host with addresses of both families is taken for one that can be reached in two ways: IPv6 is preferred, as RFC
/// 6724 §2.1 orders them, and IPv4 waits like a backup. If there are fewer IPv6 than IPv4 addresses, some of the
/// machines seem to have only IPv4, and all addresses share the traffic: otherwise the first IPv6 record of a host
/// would draw all of it. [`crate::upstream::connect()`] describes how connecting goes from one family to the other.
///
/// For a service, the heaviest record of each priority gets the weight of the target, and the others as much less as
/// their records say. A record of weight 0 gets next to nothing, as RFC 2782 says, unless all of them have that weight.
fn target_addresses(resolved: &[ResolvedAddress], port: u16, weight: u32) -> Vec<TargetAddress> {
    let services = || resolved.iter().filter_map(|resolved| resolved.service);
    let max_weight = |priority: u16| {
        let same_priority = services().filter(|service| service.priority == priority);
        same_priority.map(|service| service.weight).max().unwrap_or(0)
    };
    let share = |service: SrvData| match max_weight(service.priority) {
        0 => weight,
        max_weight => {
            let share = u64::from(weight) * u64::from(service.weight) / u64::from(max_weight);
            u32::try_from(share).unwrap_or(weight).max(weight.min(1))
        }
    };
    let mut families: HashMap<u16, [usize; 2]> = HashMap::new();
    for resolved in resolved {
        families.entry(resolved.host).or_default()[usize::from(resolved.ip.is_ipv6())] += 1;
    }
    let family = |resolved: &ResolvedAddress| match families[&resolved.host] {
        [0, _] | [_, 0] => FamilyPreference::SingleStack,
        [v4, v6] if v6 < v4 => FamilyPreference::Equal,
        [..] if resolved.ip.is_ipv6() => FamilyPreference::Preferred,
        [..] => FamilyPreference::Fallback,
    };
    let target_address = |resolved: &ResolvedAddress| {
        let (port, priority, weight) = match resolved.service {
            None => (port, 0, weight),
            Some(service) => (service.port, service.priority, share(service)),
        };
        let address = SocketAddr::new(resolved.ip, port).into();
        TargetAddress { address, host: resolved.host, priority, family: family(resolved), weight }
    };
    let mut addresses: Vec<TargetAddress> = resolved.iter().map(target_address).collect();
    addresses.sort_unstable();
    addresses
}

/// Waits for the next answer for one name.
async fn next_name_update(
    mut name: watch::Receiver<NameState>,
    target: usize,
) -> (watch::Receiver<NameState>, usize) {
    name.changed()
        .await
        .expect("the resolver, which the keeper holds, feeds the name while it is listened to");
    (name, target)
}

/// Prepares the connections of health checks. They use HTTP/1.1, or HTTP/2 for gRPC servers, inside TLS if the pool
/// uses it. A check that only connects names no protocol, as the server might not know it. Errors in the files were
/// already reported when the generation was prepared.
pub(super) fn health_check_transport(config: &PoolConfig) -> Option<Arc<UpstreamTransport>> {
    let (protocol, is_http) = match config.check.kind {
        CheckKind::Grpc { .. } => (UpstreamProtocol::Http2, true),
        CheckKind::Http { .. } => (UpstreamProtocol::Http1, true),
        CheckKind::None | CheckKind::Tcp | CheckKind::Udp { .. } => (UpstreamProtocol::Http1, false),
    };
    let config = PoolConfig { protocol, ..config.clone() };
    UpstreamTransport::compile(&config, is_http).ok().flatten()
}

async fn run_check(address: Address, probe: Probe) -> (Address, Result<(), String>) {
    let _permit = CHECK_PERMITS.acquire().await.expect("nobody closes it");
    (address, health_check::run(&probe).await)
}
