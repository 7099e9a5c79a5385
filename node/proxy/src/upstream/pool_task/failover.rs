//! `balance = "failover"`: chooses the one server of a pool that gets its traffic.
//!
//! Only health checks, drains and the order of the targets decide. A failed connect never leads to another server, and
//! neither does a server that has not been checked yet: either could give a database two writers.

use std::{collections::HashMap, sync::Arc};

use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    PoolTask,
    target::{FamilyPreference, TargetAddress},
};
use crate::upstream::{
    Endpoint, NamedAddress, Resolution,
    known_healthy::{self, HealthyGuard},
    select::Selection,
};

pub(super) struct Active {
    /// See [`Server::id`].
    server: NamedAddress,
    /// Tells the pool or process that replaces this one.
    _guard: HealthyGuard,
}

/// The addresses of one server, the preferred one first. There are none while its target's first lookup is pending.
#[derive(Default)]
struct Server {
    addresses: Vec<(NamedAddress, State)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Up,
    Unchecked,
    Down,
}

/// Returns the index of the server that gets the traffic. `current` had it last.
fn choose(states: &[State], current: Option<usize>, failback: bool) -> Option<usize> {
    let kept = current.filter(|index| !failback && states[*index] != State::Down);
    let wanted = kept.or_else(|| states.iter().position(|state| *state != State::Down));
    wanted.into_iter().chain(current).find(|index| states[*index] == State::Up)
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
    /// Like `select_endpoints`. Also returns the tokens of the sessions that must close once that is published.
    pub(super) fn select_active(&mut self) -> (Vec<Endpoint>, Selection, Vec<Arc<CancellationToken>>) {
        let servers = self.servers();
        let current = servers.iter().position(|server| server.id().is_some_and(|id| self.was_active(id)));
        let states = Vec::from_iter(servers.iter().map(Server::state));
        let failback = self.config.balance.failback;
        // A predecessor may have stayed on a server whose name is not resolved here yet.
        let must_wait = !failback && current.is_none() && servers.iter().any(|server| server.id().is_none());
        let chosen = choose(&states, current, failback).filter(|_| !must_wait).map(|index| &servers[index]);
        let displaced = chosen.map(|server| self.activate(server)).unwrap_or_default();

        let (endpoints, _) = self.select_endpoints();
        let up = chosen.iter().flat_map(|server| &server.addresses).filter(|(_, state)| *state == State::Up);
        let mut indexes =
            up.filter_map(|(address, _)| (0..).zip(&endpoints).find(|(_, one)| one.key() == *address));
        let selection = Selection {
            chosen: Vec::from_iter(indexes.next().map(|(index, endpoint)| (index, endpoint.weight))),
            reserve: indexes.map(|(index, _)| index).collect(),
            ..Selection::default()
        };
        (endpoints, selection, displaced)
    }

    fn was_active(&self, server: &NamedAddress) -> bool {
        match &self.active {
            Some(active) => active.server == *server,
            None => self.upstream.services.healthy.contains(self.active_id(server)),
        }
    }

    fn active_id(&self, server: &NamedAddress) -> u64 {
        known_healthy::active_id(&self.app, &self.pool, &server.address)
    }

    /// Records the choice. If it is a new one, takes the session tokens of all other endpoints.
    fn activate(&mut self, server: &Server) -> Vec<Arc<CancellationToken>> {
        let is_new = |id: &&NamedAddress| self.active.as_ref().is_none_or(|active| active.server != **id);
        let Some(id) = server.id().filter(is_new) else { return Vec::new() };
        let _guard = self.upstream.services.healthy.insert(self.active_id(id));
        if let Some(Active { server: from, .. }) = self.active.replace(Active { server: id.clone(), _guard })
        {
            warn!(app = %self.app, pool = self.pool, %from, to = %id, "failover");
            self.log_messages.push(format!("failover from target {from} to {id}"));
        }
        let others =
            self.endpoints.iter_mut().filter(|(one, _)| server.addresses.iter().all(|(own, _)| own != *one));
        others.filter_map(|(_, state)| state.session_token.as_mut().map(std::mem::take)).collect()
    }

    /// Returns the servers in an order that is the same on every node: as listed, backups last, and the servers of one
    /// target by SRV priority and address.
    fn servers(&self) -> Vec<Server> {
        let listings = self.listings();
        let mut ranked = Vec::new();
        for (index, target) in self.targets.iter().enumerate() {
            if target.resolution == Resolution::Pending && target.addresses.is_empty() && target.weight > 0 {
                ranked.push(((false, target.is_backup, index, 0), Server::default()));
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
                    ranked.push((rank, Server::default()));
                    ranked.len() - 1
                });
                ranked[position].1.addresses.push((one.address.clone(), self.state(one)));
            }
        }
        ranked.sort_by(|(rank, one), (other_rank, other)| (rank, one.id()).cmp(&(other_rank, other.id())));
        ranked.into_iter().map(|(_, server)| server).collect()
    }

    fn state(&self, one: &TargetAddress) -> State {
        match self.endpoints[&one.address].health.available() {
            _ if self.weight(one) == 0 => State::Down,
            Some(true) => State::Up,
            Some(false) => State::Down,
            None => State::Unchecked,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_server_that_is_up_is_chosen_once_all_before_it_are_known_to_be_down() {
        // `+` is up, `-` down and `?` unchecked. The last two columns are with and without failback.
        for (text, current, expected) in [
            ("", None, [None, None]),
            ("++", None, [Some(0), Some(0)]),
            ("-++", Some(0), [Some(1), Some(1)]),
            ("--", Some(0), [None, None]),
            ("?+", None, [None, None]),
            ("-?+", Some(0), [None, None]),
            ("?+", Some(1), [Some(1), Some(1)]),
            ("++", Some(1), [Some(0), Some(1)]),
            ("+?", Some(1), [Some(0), None]),
            ("+-+", Some(1), [Some(0), Some(0)]),
        ] {
            let states = Vec::from_iter(text.chars().map(|state| match state {
                '+' => State::Up,
                '-' => State::Down,
                _ => State::Unchecked,
            }));
            let chosen = [true, false].map(|failback| choose(&states, current, failback));
            assert_eq!(chosen, expected, "{text} after {current:?}");
        }
    }
}
