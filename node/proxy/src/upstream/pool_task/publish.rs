//! Derives what the workers pick from, and the status of the targets, from the state of a pool's endpoints.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use flotilla_net::{address::Address, metrics};
use flotilla_rules::model::Dependency;
use tokio::time::Instant;
use tracing::warn;

use super::{
    EndpointState, PoolTask,
    target::{FamilyPreference, Target, TargetAddress},
};
use crate::upstream::{
    Endpoint, EndpointError, EndpointSet, EndpointStatus, NamedAddress, Rank, TargetStatus, Upstream,
    select::{self, Candidate, Selection},
};

impl PoolTask {
    /// Publishes the pool's current endpoint set and target status. Returns whether either has changed.
    pub(super) fn publish(&mut self) -> bool {
        self.published_at = Instant::now();
        let (endpoints, selection, displaced, failover) = match self.config.balance.is_failover() {
            true => self.select_active(),
            false => {
                let (endpoints, selection) = self.select_endpoints();
                (endpoints, selection, self.follow_choice(), None)
            }
        };
        let Upstream { set: old_set, status: old_status, .. } = &*self.upstream;
        let old = old_set.load();
        // An equal set is not published again, because workers keep their state by the identity of the set.
        let is_same_set = old.endpoints == endpoints && self.published.as_ref() == Some(&selection);
        if !is_same_set {
            if selection.is_panic && !self.published.as_ref().is_some_and(|before| before.is_panic) {
                let (app, pool) = (&self.app, &self.pool);
                warn!(%app, pool, "too few healthy endpoints: entering panic mode and using all endpoints");
            }
            let mut set = EndpointSet::from_selection(endpoints, selection.clone());
            if let Some(layout) = &self.layout {
                let is_same_layout = old.endpoints == set.endpoints
                    && self.published.as_ref().is_some_and(|before| before.chosen == selection.chosen);
                set = if is_same_layout { set.with_layout_of(&old) } else { set.with_layout(layout) };
            }
            self.upstream.publish(set);
            self.published = Some(selection);
        }
        // Only now, so that whoever is interrupted picks from the new set.
        displaced.into_iter().chain(self.down_tokens.drain(..)).for_each(|sessions| sessions.cancel());
        std::mem::take(&mut self.removed)
            .into_iter()
            .for_each(|(address, state)| self.remove(address, state));
        let status = self.status();
        let is_same_status = **old_status.load() == status;
        if !is_same_status {
            for TargetStatus { target, endpoints, .. } in status.iter().filter(|_| self.has_health_checks()) {
                let is_healthy = endpoints.iter().any(|endpoint| endpoint.available == Some(true));
                metrics::target_healthy(&self.app, target, is_healthy);
            }
            old_status.store(Arc::new(status));
        }
        let is_same_failover = self.upstream.failover().as_deref() == failover.as_ref();
        if !is_same_failover {
            self.upstream.failover.store(failover.map(Arc::new));
        }
        !(is_same_set && is_same_status && is_same_failover)
    }

    /// Returns when the published weight of an endpoint in slow start is outdated. That may be in the past.
    pub(super) fn next_slow_start_step(&self) -> Option<Instant> {
        let slow_start = Some(self.config.balance.slow_start).filter(|time| !time.is_zero())?;
        let starts = self.endpoints.values().filter_map(|endpoint_state| endpoint_state.slow_start_since);
        starts.filter_map(|since| step_after(slow_start, since, self.published_at)).min()
    }

    /// Returns all of the pool's endpoints without duplicates, and the subset that the load balancer may currently
    /// pick.
    pub(super) fn select_endpoints(&self) -> (Vec<Endpoint>, Selection) {
        let now = Instant::now();
        let (listings, mut fallbacks) = (self.listings(), Vec::new());
        let mut endpoints = Vec::with_capacity(self.endpoints.len());
        let mut candidates = Vec::with_capacity(self.endpoints.len());
        let same_port = self.pool.strip_prefix("port-").and_then(|port| port.parse().ok());
        let has_ready_primary = self.has_ready_endpoint(|target| !target.is_backup);
        let has_ready_backup = self.has_ready_endpoint(|target| target.is_backup);
        for target in &self.targets {
            let lowest = self.lowest_priority(target);
            let has_other_primary = target.replaced_priority.is_some()
                && self.has_ready_endpoint(|other| !other.is_backup && !std::ptr::eq(other, target));
            let on_preferred_family = self.hosts_on_preferred_family(target);
            for target_address in &target.addresses {
                let &TargetAddress { ref address, host, priority, family, .. } = target_address;
                let weight = self.weight(target_address);
                let endpoint_state = &self.endpoints[address];
                // Retries and the panic mode use endpoints that are down, so a denied one is not listed at all.
                if endpoint_state.is_denied || !std::ptr::eq(listings[address], target_address) {
                    continue;
                }
                let is_fallback = family == FamilyPreference::Fallback && on_preferred_family.contains(&host);
                // A terminating endpoint ranks below the ready ones of all targets, including the backups.
                let is_terminating = target.is_terminating(target_address);
                let is_outranked = priority > lowest || is_terminating && has_ready_primary;
                let stands_in = self.stands_in(target, target_address);
                let is_backup = target.is_backup || is_outranked || stands_in && has_other_primary;
                let is_unused = weight == 0 || is_terminating && !has_ready_primary && has_ready_backup;
                // While both families work, the second is only another way to connect, and has no share of its own.
                let is_spare = is_fallback && !is_unused && self.is_available(target_address);
                fallbacks.extend(u32::try_from(endpoints.len()).ok().filter(|_| is_spare));
                candidates.push(Candidate {
                    weight: if is_unused || is_spare { 0 } else { weight },
                    is_backup: is_backup || is_fallback,
                    is_local_zone: self.is_local_zone(target, address),
                    is_passing: endpoint_state.health.available().or(stands_in.then_some(true)),
                    is_ejected: endpoint_state.ejection.is_ejected(),
                    is_circuit_open: endpoint_state.circuit.state.is_open(),
                    slow_start_tenths: slow_start_tenths(
                        self.config.balance.slow_start,
                        endpoint_state.slow_start_since,
                        now,
                    ),
                });
                let mut names = self.endpoints.range(NamedAddress { name: None, ..address.clone() }..);
                endpoints.push(Endpoint {
                    name: address.name.clone(),
                    shares_address: names.nth(1).is_some_and(|(second, _)| second.address == address.address),
                    is_same_port: address.inet().is_some_and(|at| Some(at.port()) == same_port),
                    stats: endpoint_state.stats.clone(),
                    down_token: endpoint_state.session_token.clone(),
                    removal: endpoint_state.removal.clone(),
                    is_half_open: endpoint_state.circuit.state.is_half_open(),
                    keeps_sessions: self.config.sticky_cookie.is_some()
                        && !(weight == 0 && self.is_drained(target, target_address))
                        && !(has_ready_primary && (target.is_backup || is_outranked && !is_terminating))
                        && endpoint_state.is_usable()
                        && !endpoint_state.circuit.state.is_open()
                        && !endpoint_state.circuit.state.is_half_open(),
                    dual_stack: (family != FamilyPreference::SingleStack).then_some(host),
                    twin: target_address.twin.as_deref().cloned(),
                    rank: Rank { is_backup, is_fallback_family: is_fallback },
                    slow_start_since: endpoint_state
                        .slow_start_since
                        .filter(|since| now < *since + self.config.balance.slow_start),
                    ..Endpoint::new(address.address.clone(), target.label.clone(), weight)
                });
            }
        }
        let mut selection = select::select(&candidates, self.config.balance.effective_panic_threshold());
        selection.reserve.splice(0..0, fallbacks);
        (endpoints, selection)
    }

    fn is_drained(&self, target: &Target, one: &TargetAddress) -> bool {
        let mut addresses = [&one.address].into_iter().chain(&one.twin);
        addresses.any(|it| crate::upstream::is_named(&self.overrides.drained, &target.label, &it.address))
    }

    /// Chooses the entry that applies to each address, which several targets may list: a primary before a backup, and
    /// then the lowest weight, so that a drain takes effect. A configured weight of 0 claims nothing.
    pub(super) fn listings(&self) -> HashMap<&NamedAddress, &TargetAddress> {
        let all =
            self.targets.iter().flat_map(|target| target.addresses.iter().map(move |one| (target, one)));
        let mut all = Vec::from_iter(all);
        all.sort_by_key(|(target, one)| {
            let is_unused = one.weight == 0 && self.overrides.weight(&target.label).is_none();
            (is_unused, target.is_backup, one.priority, one.weight)
        });
        all.into_iter().rev().map(|(_, one)| (&one.address, one)).collect()
    }

    /// Whether any target for which `is_selected` returns true has an endpoint that gets traffic and is not shutting
    /// down.
    fn has_ready_endpoint(&self, is_selected: impl Fn(&Target) -> bool) -> bool {
        self.targets.iter().filter(|target| is_selected(target)).any(|target| {
            let mut ready = target.addresses.iter().filter(|address| !target.is_terminating(address));
            ready.any(|address| self.is_available(address) && self.weight(address) > 0)
        })
    }

    /// Whether an endpoint is in the zone of the proxy; always true if load balancing is not zone-aware.
    fn is_local_zone(&self, target: &Target, address: &Address) -> bool {
        let by_source = || Some(self.zone.as_ref()? == target.zones.get(&address.inet()?)?);
        by_source().unwrap_or(target.is_local_zone)
    }

    /// Returns the lowest SRV priority that has an available endpoint. Endpoints with higher priority values are backups.
    fn lowest_priority(&self, target: &Target) -> u32 {
        let serves = |one: &TargetAddress| self.is_available(one) || self.stands_in(target, one);
        target.addresses.iter().map(|one| (!serves(one), one.priority)).min().unwrap_or_default().1
    }

    /// Whether an address gets traffic before its first check.
    fn stands_in(&self, target: &Target, one: &TargetAddress) -> bool {
        target.replaced_priority.is_some() && self.endpoints[&one.address].health.available().is_none()
    }

    /// For an upstream target, returns the hosts that have both IPv4 and IPv6 addresses and for which the preferred
    /// address family should be used. The other family is used only if it has an available endpoint and the preferred
    /// one has none.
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

    pub(super) fn is_available(&self, target_address: &TargetAddress) -> bool {
        let endpoint_state = &self.endpoints[&target_address.address];
        // An endpoint that an operator has drained must not keep lower-ranked endpoints from being used.
        let is_drained = !self.overrides.is_empty() && self.weight(target_address) == 0;
        !is_drained && endpoint_state.is_usable() && !endpoint_state.circuit.state.is_open()
    }

    fn status(&self) -> Vec<TargetStatus> {
        let endpoint = |target: &Target, target_address: &TargetAddress, is_target_usable: bool| {
            let (address, is_terminating) = (&target_address.address, target.is_terminating(target_address));
            let state @ EndpointState { health, ejection, circuit, .. } = &self.endpoints[address];
            let is_starting = is_target_usable && state.is_starting();
            let is_circuit_open = state.is_usable() && circuit.state.is_open();
            EndpointStatus {
                address: address.address.clone(),
                available: health.available().filter(|_| !is_starting && !health.is_presumed()),
                last_error: match (is_circuit_open, health.last_error().filter(|_| !health.is_presumed())) {
                    (true, Some(_)) => Some(EndpointError::RequestsAndCheckFail),
                    (true, None) => Some(EndpointError::CircuitOpen),
                    (false, error) => error.cloned(),
                },
                ejected: ejection.is_ejected() && !is_starting,
                is_terminating,
            }
        };
        let dependency = match &self.config.auth_service {
            Some(service) => Dependency::Auth(service.clone()),
            None => Dependency::Pool(self.pool.clone()),
        };
        let targets = self.targets.iter().map(|target| {
            let is_usable = target.addresses.iter().any(|one| self.endpoints[&one.address].is_usable());
            TargetStatus {
                dependency: dependency.clone(),
                target: target.label.clone(),
                resolution: target.resolution.clone(),
                endpoints: target.addresses.iter().map(|one| endpoint(target, one, is_usable)).collect(),
            }
        });
        targets.collect()
    }
}

/// Returns how many tenths of its weight an endpoint gets during slow start.
fn slow_start_tenths(slow_start: Duration, since: Option<Instant>, now: Instant) -> u32 {
    let full = select::FULL_WEIGHT_TENTHS;
    let tenths = since.and_then(|since| ((now - since) * full).as_nanos().checked_div(slow_start.as_nanos()));
    tenths.and_then(|tenths| u32::try_from(tenths).ok()).unwrap_or(full).clamp(1, full)
}

/// Returns when [`slow_start_tenths`] next takes a step, or `None` if it had taken the last one by `time`.
fn step_after(slow_start: Duration, since: Instant, time: Instant) -> Option<Instant> {
    let full = select::FULL_WEIGHT_TENTHS;
    let tenths = slow_start_tenths(slow_start, Some(since), time);
    (tenths < full).then(|| since + slow_start * (tenths + 1) / full + Duration::from_nanos(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_due_until_the_full_weight_is_published() {
        let start = Instant::now();
        for slow_start in [Duration::from_nanos(1_000_003), Duration::from_secs(30)] {
            let steps =
                std::iter::successors(Some(start), |published| step_after(slow_start, start, *published));
            let tenths =
                steps.take(20).map(|published| slow_start_tenths(slow_start, Some(start), published));
            assert_eq!(Vec::from_iter(tenths), Vec::from_iter(1..=10));
        }
    }

    #[test]
    fn slow_start_ends_on_time() {
        let start = Instant::now();
        for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            let ages = [Duration::ZERO, setting / 2, setting - Duration::from_nanos(1), setting, setting * 2];
            let tenths = ages.map(|age| slow_start_tenths(setting, Some(start), start + age));
            assert_eq!(tenths, [1, 5, 9, 10, 10], "{setting:?}");
        }
    }
}
