//! The task of one pool: watches its DNS names, health-checks its endpoints, and publishes the set that workers pick from.
//!
//! There is one task per pool, whatever its size. It waits for the next DNS update, check result or timer, processes
//! it, and publishes. `life_cycle` interprets the answers of sources, and `health` interprets check results. Pools
//! with an identical check of an endpoint share it through `shared_check`.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    net::SocketAddr,
    sync::Arc,
};

use flotilla_spec::{Check, CheckKind};
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use self::{
    extra_checks::Rounds,
    target::{Target, TargetAddress},
};
pub(super) use self::{
    extra_checks::{CheckRequests, ClientFailures},
    failover::SharedChoice,
};
use flotilla_net::metrics;
use flotilla_rules::model::{PoolSettings, TransportProtocol};
use flotilla_spec::{ResolveMode, UpstreamProtocol};

use super::{
    NamedAddress, OnChange, PoolContext, TargetOverrides, Upstream,
    balance::Layout,
    breaker::{self, Circuit, Transition},
    discovery,
    endpoint_stats::EndpointStats,
    health::{self, CheckResult, FailureKind, Health},
    health_check::Probe,
    known_healthy::{self, HealthyGuard},
    life_cycle::NameState,
    outlier::{self, Ejection},
    resolve::{Query, QueryKind},
    select::Selection,
    shared_check::{CheckOutcome, SharedCheck, Subscription},
};
use crate::tls::upstream::UpstreamTransport;

mod extra_checks;
mod failover;
mod publish;
mod target;
#[cfg(test)]
mod tests;

/// Maximum number of concurrent health checks per pool. Further checks start when a running one finishes.
const CHECKS_PER_UPSTREAM_MAX: usize = 64;
/// The status message that explains why an endpoint gets no traffic when its address is one of the app's own listeners.
const LOOP_REASON: &str = "the address is a port of the app itself, which would cause a forwarding loop";
/// The status message that explains why an endpoint gets no traffic and no health checks when it is outside the
/// networks that the app's group may connect to.
const DENIED_REASON: &str = "the address is outside the target networks that are granted to the app";

pub(super) struct PoolTask {
    upstream: Arc<Upstream>,
    app: Arc<str>,
    pool: String,
    /// The zone of the proxy; `None` if load balancing is not zone-aware.
    zone: Option<String>,
    check: Check,
    config: PoolSettings,
    layout: Option<Layout>,
    workers: usize,
    /// Wakes the upstream pool's background task when an endpoint reaches its limit of consecutive failures, or a trial
    /// request of its half-open circuit breaker finishes.
    outcome_notify: Arc<Notify>,
    /// Whether any endpoint was ejected at the last evaluation.
    has_ejected: bool,
    /// When the slow start of each usable endpoint began in the pool that this one replaces.
    inherited: BTreeMap<NamedAddress, Option<Instant>>,
    /// The endpoints that have left since the last publication.
    removed: Vec<(NamedAddress, EndpointState)>,
    /// The session tokens of the endpoints that were marked down since the last publication.
    down_tokens: Vec<Arc<CancellationToken>>,
    /// The health checks of removed endpoints that still have sessions.
    session_checks: FuturesUnordered<BoxFuture<'static, ()>>,
    targets: Vec<Target>,
    /// The pool's upstream endpoints, each of which several targets may list.
    endpoints: BTreeMap<NamedAddress, EndpointState>,
    /// When each endpoint's next health check is due. Every health-checked endpoint is listed here, except while its
    /// check is running or suspended.
    due: BTreeSet<(Instant, NamedAddress)>,
    /// Endpoints whose health check is running. An endpoint that is removed and re-added in the meantime does not get a
    /// second, concurrent check.
    checking: HashSet<NamedAddress>,
    /// One future for each endpoint whose health checks are left to another pool. It yields the check with which this
    /// pool must resume.
    suspended: FuturesUnordered<BoxFuture<'static, (Instant, NamedAddress)>>,
    rounds: Rounds,
    choice: failover::OwnChoice,
    /// The subset of endpoints that was last published to the workers for load balancing.
    published: Option<Selection>,
    /// The published weights are at least those of this time.
    published_at: Instant,
    /// Runtime overrides of the load balancing weights, which replace the configured weights of targets.
    overrides: Arc<TargetOverrides>,
    /// Messages about endpoint state changes since the last notification, for the app's log.
    log_messages: Vec<String>,
}

/// The state of one upstream endpoint: its health, and the reasons why it may get no traffic.
struct EndpointState {
    health: Health,
    /// Held while the endpoint passes its checks, and in a failover pool also while it is down.
    healthy_guard: Option<HealthyGuard>,
    /// Keeps the endpoint's health check and its schedule alive; `None` before the first check. Pools with identical
    /// settings share one check.
    shared_check: Option<Arc<SharedCheck>>,
    /// Lets this pool and others run the endpoint's health check for each other. `None` in a pool with more than
    /// [`CHECKS_PER_UPSTREAM_MAX`] endpoints, where hanging checks of other endpoints could delay it for all pools.
    subscription: Option<Subscription>,
    /// Whether the endpoint's health checks are left to another pool until one of them fails.
    is_suspended: bool,
    /// Whether the endpoint is one of the app's own listeners, which would cause a forwarding loop.
    is_loop: bool,
    /// Whether the endpoint is outside the networks that the app is allowed to connect to.
    is_denied: bool,
    /// When the endpoint's slow start began; `None` once it has reached its full weight.
    slow_start_since: Option<Instant>,
    /// Host name of the first configured target that resolves to this endpoint's address.
    host: Arc<str>,
    target: Arc<str>,
    stats: Option<Arc<EndpointStats>>,
    /// A token that is cancelled to close the endpoint's sessions when it is marked down; `None` if sessions stay open
    /// on an endpoint that is down.
    session_token: Option<Arc<CancellationToken>>,
    /// See [`super::Endpoint::removal`].
    removal: Option<Arc<CancellationToken>>,
    /// When service discovery added the endpoint. While this is set, its server may still be starting, so it is
    /// health-checked more often. `None` once it has passed a health check.
    starting_since: Option<Instant>,
    ejection: Ejection,
    circuit: Circuit,
}

impl PoolTask {
    /// Creates the state of a pool's background task, and publishes the endpoints that need no DNS lookup or health
    /// check.
    pub(super) fn new(
        upstream: Arc<Upstream>,
        PoolContext { app, pool, zone, workers }: PoolContext<'_>,
        config: &PoolSettings,
        layout: Option<Layout>,
        predecessor: Option<&Upstream>,
    ) -> Self {
        let zone = zone.filter(|_| config.balance.zone_aware);
        let is_udp = upstream.protocol == TransportProtocol::Udp;
        let mut watch = |host: &str, kind: QueryKind| {
            let query = Query {
                is_udp: is_udp && kind == QueryKind::Source,
                ..Query::new(host, kind, &config.resolve)
            };
            upstream.services.resolver.subscribe(query)
        };
        let old = predecessor.filter(|_| !config.balance.slow_start.is_zero()).map(|old| old.set.load_full());
        let usable = old.iter().flat_map(|set| set.usable().map(|index| &set.endpoints[index as usize]));
        let mut task = Self {
            upstream: Arc::clone(&upstream),
            app: app.into(),
            pool: pool.to_owned(),
            zone: zone.map(str::to_owned),
            check: config.check.clone(),
            config: config.clone(),
            layout,
            workers,
            outcome_notify: Arc::default(),
            has_ejected: false,
            inherited: usable.map(|one| (one.key(), one.slow_start_since)).collect(),
            removed: Vec::new(),
            down_tokens: Vec::new(),
            session_checks: FuturesUnordered::new(),
            targets: config
                .targets
                .iter()
                .map(|target| Target::new(target, config, zone, &mut watch))
                .collect(),
            endpoints: BTreeMap::new(),
            due: BTreeSet::new(),
            checking: HashSet::new(),
            suspended: FuturesUnordered::new(),
            rounds: Rounds::default(),
            choice: failover::OwnChoice::default(),
            published: None,
            published_at: Instant::now(),
            overrides: Arc::default(),
            log_messages: Vec::new(),
        };
        if config.balance.is_failover() || config.closes_sessions() {
            upstream.share_choice(predecessor);
        }
        task.apply_weights();
        task.publish();
        task
    }

    /// Whether the upstream pool's set of endpoints can never change, so that the pool needs no background task.
    pub(super) fn is_static(&self) -> bool {
        let outlier = &self.config.outlier;
        let may_eject =
            outlier.consecutive_failures > 0 && outlier::may_eject(0, self.endpoints.len(), outlier);
        self.due.is_empty()
            && !may_eject
            && self.config.balance.slow_start.is_zero()
            // Checks begin when a denied endpoint is allowed.
            && !self.endpoints.values().any(|endpoint_state| endpoint_state.is_denied)
            && self.config.breaker.is_none()
            && self.targets.iter().all(|target| target.source.is_none())
    }

    pub(super) async fn run(mut self, stop: CancellationToken, changed: Arc<OnChange>) {
        let mut name_updates: FuturesUnordered<_> =
            self.targets.iter().filter_map(|of| Some(next_name_update(of.source.clone()?.1))).collect();
        let mut checks = FuturesUnordered::new();
        let (mut rechecks, mut extra_checks) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut requested_checks = FuturesUnordered::new();
        let outcome_notify = Arc::clone(&self.outcome_notify);
        let upstream = Arc::clone(&self.upstream);
        loop {
            while checks.len() < CHECKS_PER_UPSTREAM_MAX
                && let Some(check) = self.next_check()
            {
                checks.push(check);
            }
            extra_checks.extend(self.start_round());
            let due = self.due.first().filter(|_| checks.len() < CHECKS_PER_UPSTREAM_MAX).map(|(at, _)| *at);
            let slow_start_step = self.next_slow_start_step();
            let due = due
                .into_iter()
                .chain(slow_start_step)
                .chain(self.next_evaluation_at())
                .chain(self.rounds.next_at(self.check.interval))
                .min();
            let timer = async { tokio::time::sleep_until(due.unwrap_or_else(Instant::now)).await };
            let mut rechecked_at = None;
            // All arms are cancel-safe: a token, sets that keep their pending futures, notifications and a timer.
            let has_changed = tokio::select! {
                () = stop.cancelled() => return,
                Some(name) = name_updates.next() => {
                    self.update_targets();
                    name_updates.push(next_name_update(name));
                    true
                }
                Some((address, outcome)) = checks.next() => {
                    let mut has_changed = self.record_check(address, outcome);
                    // Results that arrive together are published in one batch.
                    while let Some(Some((address, outcome))) = checks.next().now_or_never() {
                        has_changed |= self.record_check(address, outcome);
                    }
                    self.settle_targets();
                    has_changed
                }
                Some((address, result)) = extra_checks.next() => self.record_extra_check(&address, result),
                requests = upstream.check_requests.next() => {
                    let known = requests.into_iter().filter(|request| self.endpoints.contains_key(&request.address));
                    requested_checks.extend(known.map(|request| self.recheck(&request.address).map(|result| (request, result))));
                    false
                }
                Some((request, result)) = requested_checks.next() => self.answer(request, result),
                refusing = upstream.failures.next(self.rounds.failures_due_at) => {
                    self.record_client_failures(&refusing);
                    false
                }
                Some((due_at, address)) = self.suspended.next() => {
                    self.resume_checks(due_at, address);
                    false
                }
                () = upstream.recheck_requested.notified(), if rechecks.is_empty() => {
                    rechecks.push(self.recheck_usable());
                    false
                }
                Some((started_at, results)) = rechecks.next() => {
                    rechecked_at = self.record_rechecks(results).then_some(started_at);
                    true
                }
                Some(()) = self.session_checks.next() => false,
                () = outcome_notify.notified() => self.evaluate_outcomes(),
                () = upstream.weights_changed.notified() => {
                    self.apply_weights();
                    true
                }
                // The timer fires for a due check (which changes nothing yet), a slow start step, or the end of an
                // ejection.
                () = timer, if due.is_some() => {
                    self.evaluate_outcomes() | slow_start_step.is_some_and(|at| at <= Instant::now())
                }
            };
            if has_changed && self.config.resolve.mode == ResolveMode::First {
                self.update_targets();
            }
            if has_changed {
                // An endpoint that has become usable may allow the ejection of another one.
                self.evaluate_outcomes();
            }
            let is_published = has_changed && self.publish();
            let log_messages = std::mem::take(&mut self.log_messages);
            if is_published || !log_messages.is_empty() {
                changed(&log_messages);
            }
            // Only now, because held clients are released on it. They must also wait for the leader's choice.
            if rechecked_at.is_some() && upstream.failover().is_none_or(|status| status.active.is_some()) {
                *crate::limit::lock(&upstream.recheck_passed_at) = rechecked_at;
            }
        }
    }

    /// Takes the latest addresses of the sources.
    fn update_targets(&mut self) {
        for index in 0..self.targets.len() {
            if self.targets[index].source.is_some() {
                let serving = self.targets[index].best_priority(|one| self.is_available(one));
                let target = &mut self.targets[index];
                target.replaced_priority = target.replaced_priority.or(serving);
                target.update(&self.config, &self.endpoints);
            }
        }
        self.reconcile();
        self.settle_targets();
    }

    /// Reports the stale endpoints that are vacant. Ends a replacement once its priority has an available endpoint, or no
    /// unchecked one ranks above the available ones.
    fn settle_targets(&mut self) {
        if self.targets.iter().any(|target| target.is_stale) {
            self.report_vacant(self.check.port, |one| self.endpoints[one].health.is_vacant());
        }
        for index in 0..self.targets.len() {
            let target = &self.targets[index];
            let Some(replaced) = target.replaced_priority else { continue };
            let serving = target.best_priority(|one| self.is_available(one)).unwrap_or(u32::MAX);
            let unchecked =
                target.best_priority(|one| self.endpoints[&one.address].health.available().is_none());
            if unchecked.is_none_or(|unchecked| serving <= unchecked.max(replaced)) {
                self.targets[index].replaced_priority = None;
            }
        }
    }

    /// Applies the load balancing weights that operators have set for upstream targets, in place of the configured
    /// weights.
    fn apply_weights(&mut self) {
        self.overrides = self.upstream.overrides.load_full();
        // This may end a drain, during which the server was probably restarted.
        for drained in self.upstream.set.load().endpoints.iter().filter(|endpoint| endpoint.weight == 0) {
            if let Some(state) = self.endpoints.get_mut(&drained.key()) {
                state.slow_start_since = Some(Instant::now());
            }
        }
        for (target, config) in self.targets.iter_mut().zip(&self.config.targets) {
            target.weight = self.overrides.weight(&config.address).unwrap_or(config.weight);
            target.addresses.iter_mut().for_each(|one| one.weight = target.weight);
        }
        self.update_targets();
    }

    /// Returns the load balancing weight of an endpoint address: the override of its server, otherwise its share of its
    /// target's weight.
    fn weight(&self, target_address: &TargetAddress) -> u32 {
        if !self.upstream.listen_addresses().is_empty() && self.endpoints[&target_address.address].is_loop {
            // Otherwise panic mode would send traffic to it.
            return 0;
        }
        let addresses = [&target_address.address].into_iter().chain(&target_address.twin);
        let overrides = addresses
            .filter(|_| !self.overrides.is_empty())
            .filter_map(|one| self.overrides.weight(&one.address.to_string()));
        overrides.min().unwrap_or(target_address.weight)
    }

    /// Updates a pool's upstream endpoints to match the addresses that its targets currently resolve to. Endpoints that
    /// remain keep their health state.
    fn reconcile(&mut self) {
        let mut before = std::mem::take(&mut self.endpoints);
        let (is_checked, now) = (self.has_health_checks(), Instant::now());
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
                    let known = &self.upstream.services.healthy;
                    let id =
                        is_checked.then(|| known_healthy::id(&self.app, &self.config, &target.host, address));
                    let was_rising = id.is_some_and(|id| known.contains(known_healthy::rising_id(id)));
                    let was_healthy = was_rising || id.is_some_and(|id| known.contains(id));
                    let was_down = self.config.balance.is_failover()
                        && id.is_some_and(|id| known.contains(known_healthy::down_id(id)));
                    let unnamed = NamedAddress { name: None, ..address.clone() };
                    let slow_start =
                        self.inherited.remove(address).or_else(|| self.inherited.remove(&unnamed));
                    let health = match (exclusion, is_checked) {
                        (Some(reason), _) => Health::excluded(reason),
                        (None, true) if was_down => Health::presumed_down(),
                        (None, true) if was_rising => Health::presumed_rising(),
                        (None, true) if was_healthy => Health::presumed(),
                        (None, true) => Health::default(),
                        (None, false) => Health::unchecked(),
                    };
                    EndpointState {
                        health,
                        healthy_guard: None,
                        shared_check: None,
                        subscription: None,
                        is_suspended: false,
                        is_loop,
                        is_denied,
                        slow_start_since: slow_start.unwrap_or(Some(now)),
                        host: target.host.clone(),
                        target: target.label.clone(),
                        stats: EndpointStats::for_pool(&self.config, self.workers, &self.outcome_notify),
                        session_token: self.config.closes_sessions().then(Arc::default),
                        removal: target.source.is_some().then(Arc::default),
                        starting_since: (target.is_discovered && !was_healthy && !was_down).then_some(now),
                        ejection: Ejection::default(),
                        circuit: Circuit::default(),
                    }
                });
            }
        }
        self.removed.extend(before);
        let is_stale = is_checked && self.targets.iter().any(|target| target.is_stale);
        self.rounds.set_stale(is_stale, Instant::now());
        if self.may_delay_checks() {
            self.endpoints.values_mut().for_each(|endpoint_state| endpoint_state.subscription = None);
        }
        self.due.retain(|(_, address)| {
            self.endpoints.get(address).is_some_and(|endpoint_state| !endpoint_state.is_denied)
        });
    }

    /// Cancels the connects to a removed endpoint. If service discovery has removed it, also ends its UDP sessions, and
    /// with `close_sessions` its TCP sessions. Many DNS servers return a different subset of the addresses each time, so
    /// an address that leaves a DNS answer keeps its sessions, and is checked for as long as it has any.
    fn remove(&self, address: NamedAddress, mut state: EndpointState) {
        state.removal.iter().for_each(|token| token.cancel());
        let Some(sessions) = state.session_token.take() else { return };
        if discovery::parse_target(&state.target).is_some() || self.config.balance.is_failover() {
            sessions.cancel();
        } else if self.has_health_checks() && !state.is_loop {
            let (probe, upstream) = (self.probe(&address, &state), Arc::clone(&self.upstream));
            let check = self.shared_check(&probe);
            let Check { rise, fall, .. } = self.check;
            let (mut health, mut due_at) = (state.health, Instant::now());
            self.session_checks.push(Box::pin(async move {
                while Arc::strong_count(&sessions) > 1 && !upstream.is_denied(&address) {
                    let CheckOutcome { result, next_at, .. } = check.outcome(&probe, due_at).await;
                    health.record(result, rise, fall);
                    if health.available() == Some(false) {
                        return sessions.cancel();
                    }
                    due_at = next_at;
                    tokio::time::sleep_until(due_at).await;
                }
            }));
        }
    }

    /// Returns the next health check that is due now, if any.
    fn next_check(&mut self) -> Option<impl Future<Output = (NamedAddress, CheckOutcome)> + use<>> {
        self.due.first().filter(|(at, _)| *at <= Instant::now())?;
        let (due_at, address) = self.due.pop_first()?;
        self.checking.insert(address.clone());
        let probe = self.probe(&address, &self.endpoints[&address]);
        // Looked up for every check, because reloaded TLS files make it a different check.
        let shared_check = self.shared_check(&probe);
        let may_subscribe = !self.may_delay_checks();
        let endpoint_state =
            self.endpoints.get_mut(&address).expect("every address with a due check is an endpoint");
        let is_first = endpoint_state.shared_check.replace(Arc::clone(&shared_check)).is_none();
        endpoint_state.subscription.take_if(|current| !Arc::ptr_eq(&current.check, &shared_check));
        if may_subscribe {
            endpoint_state.subscription.get_or_insert_with(|| shared_check.subscribe());
        }
        Some(async move {
            let outcome = match is_first {
                true => shared_check.first_outcome(&probe, due_at).await,
                false => shared_check.outcome(&probe, due_at).await,
            };
            (address, outcome)
        })
    }

    /// Whether a due health check of this pool may have to wait for others to finish.
    fn may_delay_checks(&self) -> bool {
        self.endpoints.len() > CHECKS_PER_UPSTREAM_MAX
    }

    fn resume_checks(&mut self, due_at: Instant, address: NamedAddress) {
        // An endpoint that was removed and added again in the meantime has its own schedule.
        if self.endpoints.get_mut(&address).is_some_and(|state| std::mem::take(&mut state.is_suspended)) {
            self.due.insert((due_at, address));
        }
    }

    /// Returns a future that health-checks an endpoint outside its schedule.
    fn recheck(&self, address: &NamedAddress) -> impl Future<Output = CheckResult> + use<> {
        let (probe, now) = (self.probe(address, &self.endpoints[address]), Instant::now());
        let shared_check = self.shared_check(&probe);
        async move { shared_check.outcome(&probe, now).await.result }
    }

    fn shared_check(&self, probe: &Probe) -> Arc<SharedCheck> {
        let membership = &self.upstream.exclusions.membership;
        self.upstream.services.checks.get_or_create(probe, self.check.interval, membership)
    }

    fn probe(&self, address: &NamedAddress, state: &EndpointState) -> Probe {
        let Check { port, timeout, .. } = &self.check;
        Probe {
            check: super::health_check::without_timing(&self.check),
            headers: self.config.check_headers.clone(),
            address: address.inet().map_or_else(|| address.address.clone(), |at| with_port(at, *port).into()),
            host: state.host.clone(),
            timeout: *timeout,
            send_proxy: self.config.check_send_proxy(),
            transport: self.upstream.transport.clone(),
        }
    }

    /// Returns when the pool's background task must next evaluate outlier ejections and circuit breakers, unless a
    /// worker wakes it earlier.
    fn next_evaluation_at(&self) -> Option<Instant> {
        if !self.has_ejected && self.config.breaker.is_none() {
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

    /// Ejects failing endpoints, restores those whose ejection has expired, and updates the circuit breakers. Returns
    /// whether anything changed.
    fn evaluate_outcomes(&mut self) -> bool {
        let (app, pool, now) = (&self.app, &self.pool, Instant::now());
        let mut failing = Vec::new();
        let log_messages = &mut self.log_messages;
        let mut has_changed = false;
        for (address, endpoint_state) in &mut self.endpoints {
            let Some(stats) = &endpoint_state.stats else { continue };
            if endpoint_state.ejection.restore_if_expired(now) {
                stats.reset_failures();
                endpoint_state.slow_start_since = Some(now);
                has_changed = true;
                info!(%app, pool, %address, "endpoint no longer ejected");
                log_messages.push(format!("target {address} no longer ejected"));
            }
            if stats.has_reached_failure_limit() && !endpoint_state.ejection.is_ejected() {
                failing.push(address.clone());
            }
            let Some(breaker) = &self.config.breaker else { continue };
            match endpoint_state.circuit.update(stats.totals(), breaker, now) {
                Transition::None => continue,
                Transition::Opened => {
                    warn!(%app, pool, %address, "circuit open: too many errors");
                    log_messages.push(format!("circuit open for target {address}: too many errors"));
                }
                Transition::HalfOpened => stats.allow_trials(breaker::TRIAL_REQUESTS),
                Transition::Closed => {
                    endpoint_state.slow_start_since = Some(now);
                    info!(%app, pool, %address, "circuit closed again");
                    log_messages.push(format!("circuit closed again for target {address}"));
                }
            }
            has_changed = true;
            metrics::set_circuit_state(
                app,
                &endpoint_state.target,
                endpoint_state.circuit.state.metric_value(),
            );
        }
        has_changed |= !failing.is_empty() && self.eject(&failing, now);
        self.has_ejected = self.endpoints.values().any(|state| state.ejection.is_ejected());
        has_changed
    }

    /// Ejects as many of the endpoints as the pool can spare, and returns whether there were any. The limit counts
    /// servers, and one with two addresses is lost only with both.
    fn eject(&mut self, failing: &[NamedAddress], now: Instant) -> bool {
        let (app, pool, outlier, endpoints) =
            (&self.app, &self.pool, &self.config.outlier, &mut self.endpoints);
        let listed = self.targets.iter().flat_map(|target| &target.addresses);
        let twins: BTreeMap<_, _> =
            listed.filter_map(|one| Some((&one.address, one.twin.as_ref()?))).collect();
        let twin = |address: &NamedAddress| twins.get(address).copied();
        let is_replaceable = |address: &NamedAddress, all: &BTreeMap<NamedAddress, EndpointState>| {
            twin(address).and_then(|twin| all.get(twin)).is_some_and(EndpointState::is_usable)
        };
        let server = |address: &NamedAddress| twin(address).unwrap_or(address).min(address).clone();
        let is_lost =
            |one: &&NamedAddress| endpoints[*one].ejection.is_ejected() && !is_replaceable(one, endpoints);
        let mut lost: HashSet<_> = endpoints.keys().filter(is_lost).map(server).collect();
        let mut usable = endpoints.values().filter(|state| state.is_usable()).count();
        let (servers, mut has_changed) = (endpoints.len() - twins.len() / 2, false);
        for address in failing {
            let is_free = outlier.max_ejected > 0 && is_replaceable(address, endpoints);
            let Some(state) = endpoints.get_mut(address) else { continue };
            let others = usable - usize::from(state.is_usable());
            if is_free || others > 0 && outlier::may_eject(lost.len(), servers, outlier) {
                state.ejection.eject(outlier, now);
                lost.extend((!is_free).then(|| server(address)));
                (usable, has_changed) = (others, true);
                metrics::target_ejected(app, &state.target);
                let failures = outlier.consecutive_failures;
                warn!(%app, pool, %address, failures, "endpoint ejected");
                self.log_messages
                    .push(format!("target {address} ejected after {failures} consecutive failures"));
            }
        }
        has_changed
    }

    /// Records the result of an endpoint's health check. Returns whether its user-visible status changed.
    fn record_check(&mut self, address: NamedAddress, outcome: CheckOutcome) -> bool {
        let CheckOutcome { result, mut next_at, .. } = outcome;
        self.checking.remove(&address);
        if let Some(state) = self.endpoints.get(&address).filter(|_| result.is_err()) {
            self.targets
                .iter()
                .filter(|target| target.label == state.target)
                .for_each(Target::request_lookup);
        }
        let counter = metrics::target_checks(&self.app, result.is_ok());
        counter.increment(1);
        // The endpoint may have been removed or denied while its check was running.
        let Some(EndpointState { starting_since, is_denied: false, .. }) = self.endpoints.get_mut(&address)
        else {
            return false;
        };
        let now = Instant::now();
        let was_starting = starting_since.is_some();
        let delay = starting_since
            .filter(|_| result.is_err())
            .and_then(|since| health::startup_check_delay(self.check.interval, now - since));
        match delay {
            Some(delay) => next_at = next_at.min(now + delay),
            None => *starting_since = None,
        }
        let rise = if was_starting { 1 } else { self.check.rise };
        let needed = if result.is_ok() { rise } else { self.check.fall };
        let has_changed = self.record_health(&address, result, needed);
        if self.endpoints[&address].health.is_vacant() {
            self.report_vacant(self.check.port, |one| *one == address);
        }
        let Some(EndpointState { health, subscription, is_suspended, .. }) = self.endpoints.get_mut(&address)
        else {
            return false;
        };
        if health.is_presumed() {
            next_at = next_at.min(now + health::PRESUMED_CHECK_DELAY_MAX);
        }
        // A failover pool counts passes, and a lineage may change from one to the next.
        let needs_passes = self.config.balance.is_failover()
            && (health.is_rising(self.check.rise) || health.lineage().is_some());
        let is_steady = health.available() == Some(true) && health.last_error().is_none() && !needs_passes;
        match subscription.as_ref().filter(|_| is_steady).and_then(|check| check.suspend(next_at, counter)) {
            Some(resumed) => {
                *is_suspended = true;
                self.suspended.push(resumed.map(move |due_at| (due_at.unwrap_or(next_at), address)).boxed());
            }
            None => drop(self.due.insert((next_at, address))),
        }
        // The status of a starting endpoint also depends on its age.
        has_changed || was_starting
    }

    /// `needed` is the number of such results in a row that changes the endpoint's state.
    fn record_health(&mut self, address: &NamedAddress, result: CheckResult, needed: u32) -> bool {
        let Some(EndpointState {
            health,
            healthy_guard,
            host,
            slow_start_since,
            session_token,
            stats,
            ejection,
            ..
        }) = self.endpoints.get_mut(address)
        else {
            return false;
        };
        if result.is_ok() && health.has_failed_with(FailureKind::Refused) {
            // The server has been restarted.
            ejection.expire(Instant::now());
        }
        let is_rising =
            |health: &Health| self.config.balance.is_failover() && health.is_rising(self.check.rise);
        let (before, was_rising) = (health.available(), is_rising(health));
        let has_changed = health.record(result, needed, needed) || was_rising != is_rising(health);
        if has_changed || healthy_guard.is_none() {
            let id = || known_healthy::id(&self.app, &self.config, host, address);
            let id = match health.available() {
                Some(true) if is_rising(health) => Some(known_healthy::rising_id(id())),
                Some(true) => Some(id()),
                Some(false) if self.config.balance.is_failover() => Some(known_healthy::down_id(id())),
                Some(false) | None => None,
            };
            *healthy_guard = id.map(|id| self.upstream.services.healthy.insert(id));
        }
        if let (Some(false), Some(true), Some(stats)) = (before, health.available(), stats) {
            // The requests failed before the endpoint recovered.
            stats.reset_failures();
        }
        if before != health.available() {
            *slow_start_since = before.map(|_| Instant::now()).or(*slow_start_since);
            if let Some(session_token) = session_token.as_mut().filter(|_| health.available() == Some(false))
            {
                // Sessions that still start there, in panic mode, get a new token and live until it is next marked down.
                self.down_tokens.push(std::mem::take(session_token));
            }
        }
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
                warn!(%app, pool, %address, error = error.to_string(), "endpoint unavailable");
                self.log_messages.push(format!("target {address} unavailable: {error}"));
            }
        }
        has_changed
    }

    fn has_health_checks(&self) -> bool {
        self.check.kind != CheckKind::None
    }
}

impl EndpointState {
    /// Whether the endpoint passes its health checks and is not ejected by outlier detection.
    fn is_usable(&self) -> bool {
        self.health.available() == Some(true) && !self.ejection.is_ejected()
    }

    /// Whether the endpoint has failed its checks, and may pass them again.
    fn is_down(&self) -> bool {
        !self.is_loop && !self.is_denied && self.health.available() == Some(false)
    }

    /// Whether service discovery has just added the endpoint, and its server may not be listening yet.
    fn is_starting(&self) -> bool {
        let is_new = self.starting_since.is_some_and(|since| since.elapsed() < health::STARTUP_GRACE);
        is_new && self.is_down()
    }
}

fn with_port(address: SocketAddr, port: Option<u16>) -> SocketAddr {
    SocketAddr::new(address.ip(), port.unwrap_or(address.port()))
}

/// Waits until the DNS resolver publishes a new result for one target's name.
async fn next_name_update(mut name: watch::Receiver<NameState>) -> watch::Receiver<NameState> {
    name.changed()
        .await
        .expect("the pool task holds the resolver, which keeps the sender while there are receivers");
    name
}

/// Builds the connection settings (HTTP version and TLS) for a pool's health checks. Checks use HTTP/1.1, or HTTP/2 for
/// gRPC. A TCP check offers no ALPN protocol, because the server might not support it.
pub(crate) fn health_check_transport(
    config: &PoolSettings,
) -> Result<Option<Arc<UpstreamTransport>>, String> {
    let (protocol, is_http) = match config.check.kind {
        CheckKind::Grpc => (UpstreamProtocol::Http2, true),
        CheckKind::Http => (UpstreamProtocol::Http1, true),
        CheckKind::None
        | CheckKind::Auto
        | CheckKind::Tcp
        | CheckKind::Udp
        | CheckKind::Postgres
        | CheckKind::Mysql
        | CheckKind::Redis
        | CheckKind::Smtp => (UpstreamProtocol::Http1, false),
    };
    let mut config = PoolSettings { tls: config.check_tls().cloned(), ..config.clone() };
    config.upstream.protocol = protocol;
    UpstreamTransport::compile(&config, is_http)
}
