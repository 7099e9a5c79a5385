//! A fleet that exchanges the state of its fleet-wide limits over a simulated network, on tokio's paused clock.
//!
//! The limiters of the data plane, the aggregator and the tasks that connect them are the production code. The exchange
//! does not depend on Raft, so these nodes have no store. On a new runtime, one seed always gives the same run.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::{pending, poll_fn},
    hash::{DefaultHasher, Hash as _},
    net::{IpAddr, Ipv4Addr},
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_node::{
    proxy::shared_limits::{
        SharedLimits,
        driver::{InFlightLimit, RateLimit},
    },
    simulated::limits::{Body, Membership, Participant, Process, Request, Response},
};
use flotilla_raft_store::NodeId;
use flotilla_spec::{LimitScope, Rate};
use tokio::{
    sync::oneshot,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use super::random::Random;

/// The name of the only app in the simulation of fleet-wide limits.
pub const APP: &str = "web";
/// Default of the node setting `aggregator_timeout`, as used in the simulation: how long a request may wait for a reply
/// from the node that aggregates the usage of fleet-wide limits.
pub const AGGREGATOR_TIMEOUT: Duration = Duration::from_millis(5);

/// Simulated nodes that share one rate limit and one concurrency limit. Node ids start at 1.
pub struct LimitFleet {
    pub network: Arc<Network>,
    pub clients: Clients,
    incarnations: Random,
    size: u64,
    rate: Rate,
    max_in_flight: usize,
    nodes: BTreeMap<u64, (Arc<LimitNode>, JoinSet<()>)>,
}

/// A source of client addresses that a simulation has not used yet. Clones share their state.
#[derive(Clone, Default)]
pub struct Clients(Arc<AtomicU32>);

impl Clients {
    pub fn next(&self) -> IpAddr {
        Ipv4Addr::from(self.0.fetch_add(1, Relaxed) + 1).into()
    }
}

/// One simulated node's state for enforcing cluster-wide rate and concurrency limits.
pub struct LimitNode {
    pub shared: Arc<SharedLimits>,
    pub participant: Arc<Participant>,
    pub rate: RateLimit,
    pub in_flight: InFlightLimit,
}

/// The network between the nodes in the simulation of fleet-wide limits.
pub struct Network {
    seed: u64,
    started: Instant,
    state: Mutex<NetworkState>,
}

/// The injected faults and the recorded traffic of the simulated network over which nodes share fleet-wide limits.
#[derive(Default)]
pub struct NetworkState {
    listening: BTreeMap<NodeId, Arc<Participant>>,
    /// The random numbers of the requests from one node to another and of their responses. Each link has its own, so
    /// that one more message changes the delays and losses of no other link.
    links: BTreeMap<[u64; 2], Random>,
    /// The nodes on one side of a simulated network partition; empty = no partition. Messages between the sides are
    /// dropped silently.
    pub isolated: BTreeSet<u64>,
    /// The pairs of nodes of which the first cannot connect to the second.
    pub blocked: BTreeSet<[u64; 2]>,
    /// Until when each stalled node runs nothing. Messages wait for it.
    pub stalls: BTreeMap<u64, Instant>,
    /// The requests on their way, which arrive even if their sender has stopped waiting.
    deliveries: JoinSet<()>,
    /// Additional delay that the simulated network adds to each message to or from a node, by node id.
    pub delays: BTreeMap<u64, Duration>,
    /// Percentage of the messages that the simulated network drops, and also the percentage that it delivers twice.
    pub unreliable_percent: u64,
    /// Number of requests that nodes have sent over the simulated network.
    pub messages: u64,
    /// Number of rate limit keys in the requests that nodes have sent over the simulated network.
    pub keys: u64,
    /// A hash of the time, the link and the reported keys of every request, by which two runs are compared.
    pub trace: DefaultHasher,
}

impl LimitFleet {
    /// Starts `size` simulated nodes, and waits until they have selected the node that aggregates their usage of
    /// fleet-wide limits.
    pub async fn start(seed: u64, size: u64, rate: Rate, max_in_flight: usize) -> Self {
        let network = Arc::new(Network { seed, started: Instant::now(), state: Mutex::default() });
        let rate = Rate { scope: LimitScope::Fleet, ..rate };
        let (clients, incarnations) = (Clients::default(), Random::new(seed));
        let mut fleet =
            Self { network, clients, incarnations, size, rate, max_in_flight, nodes: BTreeMap::new() };
        (1..=size).for_each(|id| fleet.start_node(id));
        sleep(Duration::from_secs(2)).await;
        fleet
    }

    /// Starts a new process of a simulated node, without any state.
    pub fn start_node(&mut self, id: u64) {
        let shared = Arc::new(SharedLimits::default());
        shared.enable(AGGREGATOR_TIMEOUT);
        let me = Process { node: NodeId(id), incarnation: self.incarnations.next() };
        let participant = Arc::new(Participant::new(me, shared.clone()));
        participant.set_membership("cluster", self.membership());
        self.network.state().listening.insert(me.node, participant.clone());
        let (network, running, mut tasks) = (self.network.clone(), participant.clone(), JoinSet::new());
        tasks.spawn(
            async move { network.run_on(id, running.run(|to, request| network.send(to, request))).await },
        );
        let rate = RateLimit::new(&shared, APP, &self.rate);
        let in_flight = InFlightLimit::new(&shared, APP, self.max_in_flight);
        self.nodes.insert(id, (Arc::new(LimitNode { shared, participant, rate, in_flight }), tasks));
    }

    /// Adds a member, which the others know of before it has started.
    pub fn add_member(&mut self) -> u64 {
        self.size += 1;
        self.nodes
            .values()
            .for_each(|(node, _)| node.participant.set_membership("cluster", self.membership()));
        self.size
    }

    fn membership(&self) -> Membership {
        let members: BTreeSet<NodeId> = (1..=self.size).map(NodeId).collect();
        Membership { apps: [(APP.to_owned(), members.clone())].into(), members, stopped: BTreeSet::new() }
    }

    /// Kills a simulated node's process. Connections to it are refused from then on.
    pub fn kill(&mut self, id: u64) {
        self.nodes.remove(&id);
        self.network.state().listening.remove(&NodeId(id));
    }

    /// Simulates a binary upgrade of a node by starting a new process for it. Returns the old process, which keeps
    /// reporting its usage of cluster-wide limits but receives no more requests from other nodes.
    pub fn upgrade(&mut self, id: u64) -> (Arc<LimitNode>, JoinSet<()>) {
        let old = self.nodes.remove(&id).unwrap();
        old.0.participant.set_leaving(true);
        self.start_node(id);
        old
    }

    pub fn node(&self, id: u64) -> Arc<LimitNode> {
        self.nodes[&id].0.clone()
    }

    pub fn running(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the id of the simulated node that coordinates fleet-wide limits, and panics unless all running nodes
    /// have selected the same one.
    pub fn aggregator(&self) -> u64 {
        let selected: BTreeSet<_> =
            self.nodes.values().map(|(node, _)| node.participant.aggregator()).collect();
        let [Some(aggregator)] = Vec::from_iter(&selected)[..] else {
            panic!("no single aggregator: {selected:?}")
        };
        aggregator.0
    }
}

impl Network {
    pub fn state(&self) -> MutexGuard<'_, NetworkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work` as a task of a node, which makes no progress while that is stalled.
    pub async fn run_on<T>(&self, node: u64, work: impl Future<Output = T>) -> T {
        let (mut work, mut resumed) = (pin!(work), pin!(sleep(Duration::ZERO)));
        poll_fn(|cx| {
            if let Some(until) =
                self.state().stalls.get(&node).copied().filter(|until| *until > Instant::now())
            {
                resumed.set(sleep_until(until));
                std::task::ready!(resumed.as_mut().poll(cx));
            }
            work.as_mut().poll(cx)
        })
        .await
    }

    async fn send(self: &Arc<Self>, to: NodeId, request: Request) -> Option<Response> {
        let ((sender, response), network) = (oneshot::channel(), self.clone());
        {
            let state = &mut *self.state();
            state.record(self.started.elapsed(), [request.from.node.0, to.0], &request.body);
            while state.deliveries.try_join_next().is_some() {}
            state
                .deliveries
                .spawn(async move { drop(network.deliver(to, request).await.map(|it| sender.send(it))) });
        }
        match response.await {
            Ok(response) => response,
            Err(_lost) => pending().await,
        }
    }

    /// Returns `None` if a message is lost, and no response if the connection is refused.
    async fn deliver(&self, to: NodeId, request: Request) -> Option<Option<Response>> {
        let ends = [request.from.node.0, to.0];
        self.transmit(ends).await?;
        let receive = async {
            let receiver = self.state().listening.get(&to).cloned()?;
            let (response, percent) = (receiver.handle(request.clone()), self.state().unreliable_percent);
            if self.link(ends).chance(percent) {
                receiver.handle(request);
            }
            Some(response)
        };
        let response = self.run_on(to.0, receive).await;
        self.transmit(ends).await.map(|()| response)
    }

    fn link(&self, ends: [u64; 2]) -> Random {
        let random = || Random::new(Random::new(self.seed).next() ^ (ends[0] << 32) ^ ends[1]);
        self.state().links.entry(ends).or_insert_with(random).clone()
    }

    /// Simulates the network delay of a message between two nodes: waits 0 or 1 ms without faults. Returns `None` if the
    /// message is lost.
    async fn transmit(&self, ends: [u64; 2]) -> Option<()> {
        let random = self.link(ends);
        let (is_lost, delay) = {
            let state = self.state();
            let is_cut = state.isolated.contains(&ends[0]) != state.isolated.contains(&ends[1])
                || state.blocked.contains(&ends);
            let delay: Duration = ends.iter().filter_map(|end| state.delays.get(end)).sum();
            (
                is_cut || random.chance(state.unreliable_percent),
                delay + Duration::from_millis(random.below(2)),
            )
        };
        if is_lost {
            return None;
        }
        if delay.is_zero() {
            tokio::task::yield_now().await
        } else {
            sleep(delay).await
        }
        Some(())
    }
}

impl NetworkState {
    fn record(&mut self, time: Duration, ends: [u64; 2], body: &Body) {
        (time, ends, std::mem::discriminant(body)).hash(&mut self.trace);
        if let Body::Report(report) = body {
            let keys = report.usage.rates.iter().flat_map(|rate| &rate.keys);
            keys.for_each(|key| (key.key, key.allowed).hash(&mut self.trace));
        }
        self.messages += 1;
        self.keys += match body {
            Body::Report(report) => report.usage.rates.iter().map(|rate| rate.keys.len() as u64).sum(),
            Body::Copy(copy) => copy.debts.len() as u64,
            Body::Probe | Body::LeasesChanged | Body::PermitsInUse(_) => 0,
        };
    }
}
