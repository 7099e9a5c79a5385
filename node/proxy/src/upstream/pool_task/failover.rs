//! `balance = "failover"`: applies the [rules](failover) to a pool, and closes the sessions of the servers that it leaves.
//!
//! Only health checks, drains and the order of the targets decide. A failed connect never leads to another server, and
//! neither does a server that has not been checked yet: either could give a database two writers.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
};

use flotilla_spec::ReplicationRole;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    EndpointState, PoolTask,
    target::{FamilyPreference, TargetAddress},
};
use crate::{
    limit::lock,
    upstream::{
        Endpoint, NamedAddress, Resolution, Upstream,
        failover::{self, State, Status},
        known_healthy::{self, HealthyGuard},
        lineage::Lineage,
        select::Selection,
    },
};

/// The choice that the versions of a pool share. Only the one that serves changes it. Those that are prepared start from
/// it, and those that are replaced close their sessions by it.
#[derive(Default)]
pub(in crate::upstream) struct SharedChoice {
    active: Option<Active>,
    /// The last choice of the fleet that the serving version has listed.
    followed: Option<failover::Server>,
    /// Counts the changes of `active`.
    epoch: u64,
    serving: Weak<Upstream>,
    versions: Vec<Weak<Upstream>>,
}

struct Active {
    /// See [`Server::id`].
    server: NamedAddress,
    /// Empty while it gets no traffic.
    addresses: Vec<NamedAddress>,
    /// The targets that rank no lower than the server, and have not got the traffic after a check. Only these need `rise`
    /// passes to take it, so that a change of the targets applies as soon as it is served.
    passed_over: Vec<Arc<str>>,
    /// Tells the process that replaces this one. `None` once the app has left this proxy.
    guard: Option<HealthyGuard>,
}

/// What one version of a pool remembers.
#[derive(Default)]
pub(super) struct OwnChoice {
    server: Option<NamedAddress>,
    /// The last epoch for which it has closed its sessions.
    epoch: u64,
}

impl SharedChoice {
    /// A pool that has not chosen yet may continue another process, which may have passed over any target.
    fn has_passed_over(&self, target: &Arc<str>) -> bool {
        self.active.as_ref().is_none_or(|active| active.passed_over.contains(target))
    }

    fn announce(&mut self) {
        self.epoch += 1;
        self.versions
            .iter()
            .filter_map(Weak::upgrade)
            .for_each(|version| version.weights_changed.notify_one());
    }
}

impl Upstream {
    pub(in crate::upstream) fn share_choice(self: &Arc<Self>, predecessor: Option<&Upstream>) {
        self.choice.get_or_init(|| {
            let shared: Arc<Mutex<SharedChoice>> =
                predecessor.and_then(|old| old.choice.get().cloned()).unwrap_or_default();
            let mut choice = lock(&shared);
            choice.versions.retain(|version| version.strong_count() > 0);
            choice.versions.push(Arc::downgrade(self));
            drop(choice);
            shared
        });
    }

    /// Makes this the version of a failover pool that decides.
    pub(crate) fn begin_serving(self: &Arc<Self>) {
        let Some(shared) = self.choice.get() else { return };
        lock(shared).serving = Arc::downgrade(self);
        self.weights_changed.notify_one();
    }

    /// For an app that has left this proxy. No later failover would reach its sessions, so traffic leaves the server now.
    pub(crate) fn end_serving(&self) {
        let Some(mut shared) = self.choice.get().map(|shared| lock(shared)) else { return };
        let Some(active) = &mut shared.active else { return };
        (active.addresses, active.guard) = (Vec::new(), None);
        shared.serving = Weak::new();
        shared.announce();
    }
}

/// The addresses of one server, the preferred one first. There are none while its target's first lookup is pending.
struct Server {
    /// The index of its target.
    target: usize,
    addresses: Vec<(NamedAddress, State)>,
}

impl Server {
    fn id(&self) -> Option<&NamedAddress> {
        self.addresses.iter().map(|(address, _)| address).min()
    }

    fn state(&self) -> State {
        self.addresses.iter().map(|(_, state)| *state).min().unwrap_or(State::Unchecked)
    }
}

impl PoolTask {
    /// Like `select_endpoints`. Also returns the tokens of the sessions that must close once that is published, and the
    /// status for the leader.
    pub(super) fn select_active(
        &mut self,
    ) -> (Vec<Endpoint>, Selection, Vec<Arc<CancellationToken>>, Option<Status>) {
        let servers = self.servers();
        let shared = Arc::clone(self.upstream.choice.get().expect("`PoolTask::new` has set it"));
        let mut shared = lock(&shared);
        let current = self.current(&servers, &shared);
        let states = self.states(&servers, &shared);
        // A former primary that restarts claims that role until it is demoted, and what it accepts until then is lost.
        let has_one_primary = self.config.check.role == Some(ReplicationRole::Primary);
        let failback = self.config.balance.failback && !has_one_primary;
        // A predecessor may have stayed on a server whose name is not resolved here yet.
        let may_have_stayed = current.is_none() && servers.iter().any(|server| server.id().is_none());
        let own = failover::choose(&states, current, failback)
            .filter(|index| !may_have_stayed || failback && states[*index] == State::Up);
        let named =
            Vec::from_iter(servers.iter().map(|server| self.name(server)).zip(states.iter().copied()));
        let held = self.overrides.chosen.get(&self.pool);
        let index = held.map_or(own, |held| self.follow_fleet(&named, held, own, &mut shared));
        let has_moved = held.is_some_and(|held| current != failover::find(&named, held));
        let active = index.map(|index| named[index].0.clone());
        let status = Status { pool: self.pool.clone(), servers: named, failback, active };
        let chosen = index.map(|index| &servers[index]);
        if let Some(server) = chosen {
            self.activate(server, &servers, &mut shared);
        } else if self.decides(&shared)
            && (has_moved
                || current.map_or(!states.contains(&State::Unchecked), |index| states[index].is_out()))
        {
            // Traffic has left the server, although no other can take it.
            if shared.active.as_mut().is_some_and(|active| !std::mem::take(&mut active.addresses).is_empty())
            {
                shared.announce();
            }
        }
        let displaced = self.take_displaced(&shared);
        drop(shared);

        let (endpoints, _) = self.select_endpoints();
        let up = chosen.iter().flat_map(|server| &server.addresses).filter(|(_, state)| state.is_up());
        let mut indexes =
            up.filter_map(|(address, _)| (0..).zip(&endpoints).find(|(_, one)| one.key() == *address));
        let selection = Selection {
            chosen: Vec::from_iter(indexes.next().map(|(index, endpoint)| (index, endpoint.weight))),
            reserve: indexes.map(|(index, _)| index).collect(),
            ..Selection::default()
        };
        (endpoints, selection, displaced, Some(status))
    }

    fn name(&self, server: &Server) -> failover::Server {
        let address = server.id().map(ToString::to_string).unwrap_or_default();
        failover::Server { target: self.targets[server.target].label.to_string(), address }
    }

    /// A node that loses the chosen target to a change moves on at once, because the leader is about to do the same. One
    /// that has never had it is behind, and must not become a second writer.
    fn follow_fleet(
        &self,
        servers: &[(failover::Server, State)],
        chosen: &failover::Server,
        own: Option<usize>,
        shared: &mut SharedChoice,
    ) -> Option<usize> {
        let is_listed = self.targets.iter().any(|target| *target.label == *chosen.target);
        if is_listed && self.decides(shared) {
            shared.followed = Some(chosen.clone());
        }
        let is_removed = !is_listed && shared.followed.as_ref() == Some(chosen);
        failover::follow(servers, chosen, own, own.filter(|_| self.overrides.is_leaderless || is_removed))
    }

    /// Returns the state of each server. A primary that another one supersedes counts as down.
    fn states(&self, servers: &[Server], shared: &SharedChoice) -> Vec<State> {
        let lineage = |server: &Server| {
            let mut up = server.addresses.iter().filter(|(_, state)| state.is_up());
            up.find_map(|(address, _)| self.endpoints[address].health.lineage())
        };
        let primaries = Vec::from_iter(servers.iter().filter_map(lineage));
        let is_superseded = |one: &Lineage| primaries.iter().any(|other| other.supersedes(one));
        let state = |server: &Server| match server.state() {
            _ if lineage(server).is_some_and(is_superseded) => State::Down,
            State::Rising if !shared.has_passed_over(&self.targets[server.target].label) => State::Up,
            state => state,
        };
        servers.iter().map(state).collect()
    }

    /// Returns the index of the server that had the traffic last.
    fn current(&self, servers: &[Server], shared: &SharedChoice) -> Option<usize> {
        let find = |id: &NamedAddress| servers.iter().position(|server| server.id() == Some(id));
        let known = [shared.active.as_ref().map(|active| &active.server), self.choice.server.as_ref()];
        let was_active = |id: &NamedAddress| self.upstream.services.healthy.contains(self.active_id(id));
        let before_reload = || servers.iter().position(|server| server.id().is_some_and(was_active));
        known.into_iter().flatten().find_map(find).or_else(before_reload)
    }

    fn active_id(&self, server: &NamedAddress) -> u64 {
        known_healthy::active_id(&self.app, &self.pool, &server.address)
    }

    fn decides(&self, shared: &SharedChoice) -> bool {
        shared.serving.as_ptr() == Arc::as_ptr(&self.upstream)
    }

    fn activate(&mut self, server: &Server, all: &[Server], shared: &mut SharedChoice) {
        self.choice.server = server.id().cloned();
        let Some(id) = server.id().filter(|_| self.decides(shared)) else { return };
        let rank = |index: usize| (self.targets[index].is_backup, index);
        let is_checked =
            |index: usize| all.iter().all(|one| one.target != index || one.state() != State::Unchecked);
        let passed_over = self.targets.iter().enumerate().filter(|(index, target)| {
            rank(*index) <= rank(server.target)
                && (is_checked(*index) || shared.has_passed_over(&target.label))
        });
        let active = Active {
            server: id.clone(),
            addresses: server.addresses.iter().map(|(address, _)| address.clone()).collect(),
            passed_over: passed_over.map(|(_, target)| Arc::clone(&target.label)).collect(),
            guard: Some(self.upstream.services.healthy.insert(self.active_id(id))),
        };
        match shared.active.replace(active).map(|before| before.server) {
            Some(from) if from == *id => return,
            Some(from) => {
                warn!(app = %self.app, pool = self.pool, %from, to = %id, "failover");
                self.log_messages.push(format!("failover from target {from} to {id}"));
            }
            None => {}
        }
        shared.announce();
    }

    /// For a pool with another policy. Returns the tokens of the sessions that a later version with `failover` displaces.
    pub(super) fn follow_choice(&mut self) -> Vec<Arc<CancellationToken>> {
        let Some(shared) = self.upstream.choice.get().cloned() else { return Vec::new() };
        let mut shared = lock(&shared);
        if self.decides(&shared) {
            shared.active = None;
        }
        self.take_displaced(&shared)
    }

    /// After a failover, takes the session tokens of all endpoints but those of the active server.
    fn take_displaced(&mut self, shared: &SharedChoice) -> Vec<Arc<CancellationToken>> {
        let has_changed = std::mem::replace(&mut self.choice.epoch, shared.epoch) != shared.epoch;
        let Some(active) = shared.active.as_ref().filter(|_| has_changed) else { return Vec::new() };
        let others = self.endpoints.iter_mut().filter(|(one, _)| !active.addresses.contains(one));
        others.filter_map(|(_, state)| state.session_token.as_mut().map(std::mem::take)).collect()
    }

    /// Returns the servers in an order that is the same on every node: as listed, backups last, and the servers of one
    /// target by SRV priority and address.
    fn servers(&self) -> Vec<Server> {
        let listings = self.listings();
        let mut ranked = Vec::new();
        for (index, target) in self.targets.iter().enumerate() {
            if target.resolution == Resolution::Pending && target.addresses.is_empty() && target.weight > 0 {
                ranked.push((
                    (false, target.is_backup, index, 0),
                    Server { target: index, addresses: Vec::new() },
                ));
            }
            let mut listed = Vec::from_iter(
                target.addresses.iter().filter(|one| std::ptr::eq(listings[&one.address], *one)),
            );
            listed.sort_by_key(|one| one.family == FamilyPreference::Fallback);
            let mut positions = HashMap::new();
            for one in listed {
                let id = one.twin.as_ref().map_or(&one.address, |twin| twin.min(&one.address));
                let position = *positions.entry(id).or_insert_with(|| {
                    let rank = (target.is_terminating(one), target.is_backup, index, one.priority);
                    ranked.push((rank, Server { target: index, addresses: Vec::new() }));
                    ranked.len() - 1
                });
                ranked[position].1.addresses.push((one.address.clone(), self.state(one)));
            }
        }
        ranked.sort_by(|(rank, one), (other_rank, other)| (rank, one.id()).cmp(&(other_rank, other.id())));
        ranked.into_iter().map(|(_, server)| server).collect()
    }

    fn state(&self, one: &TargetAddress) -> State {
        let EndpointState { health, is_loop, .. } = &self.endpoints[&one.address];
        match health.available() {
            _ if self.weight(one) == 0 && !is_loop => State::Drained,
            Some(true) if health.is_rising(self.check.rise) => State::Rising,
            Some(true) => State::Up,
            Some(false) => State::Down,
            None => State::Unchecked,
        }
    }
}
