//! Simulates the replication of client bans between nodes, over a simulated network and on tokio's paused clock.
//!
//! Bans are not in the Raft log, so these nodes have no Raft store.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::{pending, ready},
    io,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use flotilla_api::v1::{PushRestrictionsReply, RestrictionRun, SavedRestrictions};
use flotilla_node::{ProxyConfig, proxy::Proxy, simulated::bans::BanList};
use flotilla_raft_store::{NodeId, Timestamp};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::random::Random;

/// The longest time that a message takes on the simulated network, in milliseconds.
const DELAY_MAX_MILLIS: u64 = 20;
/// The largest difference between the wall clocks of two simulated nodes, in milliseconds: one day.
const CLOCK_SKEW_MAX_MILLIS: u64 = 24 * 3_600_000;

/// Simulated nodes that share their client bans. Node ids start at 1.
pub struct BanFleet {
    /// The proxy to which all simulated nodes apply their bans. It serves no traffic.
    proxy: Proxy,
    random: Random,
    started: Instant,
    /// The wall-clock time of each simulated node at the start of the simulation, in milliseconds.
    clocks: BTreeMap<u64, u64>,
    tasks: BTreeMap<u64, JoinSet<()>>,
    environment: Environment,
}

/// The network and the disks of the nodes in the simulation of client bans. Clones share their state.
#[derive(Clone, Default)]
struct Environment(Arc<Mutex<EnvironmentState>>);

/// The running processes, the saved data and the injected faults in the simulation of client bans.
#[derive(Default)]
pub struct EnvironmentState {
    running: BTreeMap<u64, BanList>,
    disks: BTreeMap<u64, SavedRestrictions>,
    /// The pairs of simulated nodes between which messages are dropped silently, with the lower node id first.
    pub cut_links: BTreeSet<[u64; 2]>,
    /// The simulated nodes whose disks are full, so that they fail to save their bans.
    pub full_disks: BTreeSet<u64>,
    /// Percentage of the messages that the simulated network drops, and also the percentage that it delivers twice.
    pub unreliable_percent: u64,
    /// Number of requests that nodes have sent over the simulated network.
    pub messages: u64,
    /// Number of bans in the requests that nodes have sent over the simulated network.
    pub entries: usize,
    /// A checksum of the time, the link and the content of every request, by which two runs are compared.
    pub trace: crc32fast::Hasher,
}

impl BanFleet {
    /// Starts `size` simulated nodes without any bans. Their wall clocks differ by up to a day.
    pub fn start(seed: u64, size: u64) -> Self {
        let random = Random::new(seed);
        let mut fleet = Self {
            proxy: Proxy::start(ProxyConfig { workers: 1, ..ProxyConfig::default() }).unwrap(),
            clocks: (1..=size).map(|id| (id, random.below(CLOCK_SKEW_MAX_MILLIS))).collect(),
            random,
            started: Instant::now(),
            tasks: BTreeMap::new(),
            environment: Environment::default(),
        };
        (1..=size).for_each(|id| fleet.restart(id));
        fleet
    }

    /// Kills a simulated node's process and starts a new one, which loads the client bans saved on the node's disk.
    pub fn restart(&mut self, id: u64) {
        let (started, offset) = (self.started, self.clocks[&id]);
        let wall_clock = move || Timestamp(offset + u64::try_from(started.elapsed().as_millis()).unwrap());
        let saved = self.state().disks.get(&id).cloned().unwrap_or_default();
        let bans = BanList::new(self.proxy.clone(), self.random.next(), wall_clock, saved);
        let (mut tasks, environment) = (JoinSet::new(), self.environment.clone());
        tasks.spawn(bans.clone().persist(move |saved| ready(environment.save(id, saved))));
        for &to in self.clocks.keys().filter(|to| **to != id) {
            let (environment, random) = (self.environment.clone(), Random::new(self.random.next()));
            let send = move |runs| environment.clone().deliver(started, [id, to], random.clone(), runs);
            tasks.spawn(bans.clone().replicate_to(NodeId(to), self.clocks.len(), send));
        }
        self.state().running.insert(id, bans);
        self.tasks.insert(id, tasks);
    }

    /// Kills a simulated node's process. Connections to it are refused from then on.
    pub fn kill(&mut self, id: u64) {
        self.tasks.remove(&id);
        self.state().running.remove(&id);
    }

    pub fn node(&self, id: u64) -> BanList {
        self.state().running[&id].clone()
    }

    /// Returns the banned clients of each running simulated node, by node id.
    pub async fn banned(&self) -> BTreeMap<u64, Vec<IpAddr>> {
        let mut banned = BTreeMap::new();
        for &id in self.tasks.keys() {
            banned.insert(id, self.node(id).banned().await);
        }
        banned
    }

    pub fn state(&self) -> MutexGuard<'_, EnvironmentState> {
        self.environment.state()
    }
}

impl Environment {
    fn state(&self) -> MutexGuard<'_, EnvironmentState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn save(&self, id: u64, saved: SavedRestrictions) -> io::Result<()> {
        let mut state = self.state();
        if state.full_disks.contains(&id) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.disks.insert(id, saved);
        Ok(())
    }

    async fn deliver(
        self,
        started: Instant,
        [from, to]: [u64; 2],
        random: Random,
        runs: Vec<RestrictionRun>,
    ) -> Option<PushRestrictionsReply> {
        let link = [from.min(to), from.max(to)];
        self.state().trace.update(format!("{:?} {from} {to} {runs:?}", started.elapsed()).as_bytes());
        self.state().messages += 1;
        self.state().entries += runs.iter().map(|run| run.entries.len()).sum::<usize>();
        self.transmit(link, &random).await;
        let receiver = self.state().running.get(&to).cloned()?;
        let is_duplicated = random.chance(self.state().unreliable_percent);
        if is_duplicated {
            receiver.receive(runs.clone()).await;
        }
        let reply = receiver.receive(runs).await;
        self.transmit(link, &random).await;
        Some(reply)
    }

    /// Waits for as long as a message takes between two simulated nodes, which is forever if it is lost.
    async fn transmit(&self, link: [u64; 2], random: &Random) {
        let is_lost = {
            let state = self.state();
            state.cut_links.contains(&link) || random.chance(state.unreliable_percent)
        };
        if is_lost {
            pending::<()>().await;
        }
        sleep(random.duration_up_to(DELAY_MAX_MILLIS)).await;
    }
}
