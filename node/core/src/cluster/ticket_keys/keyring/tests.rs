use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
/// The longest time that a simulated message is in transit.
const DELAY_MAX: Duration = Duration::from_millis(400);
const TICK: Duration = Duration::from_millis(250);

fn key(number: u128) -> TicketKey {
    TicketKey { id: number.to_be_bytes(), secret: [0xab; 32] }
}

fn number(key: &TicketKey) -> u128 {
    u128::from_be_bytes(key.id)
}

fn expiring(number: u128, remaining: Duration) -> ExpiringKey {
    ExpiringKey { id: key(number).id, secret: key(number).secret, remaining }
}

fn set(keys: impl IntoIterator<Item = ExpiringKey>) -> KeySet {
    KeySet { epoch: Epoch::default(), keys: keys.into_iter().collect() }
}

/// Returns the numeric id of the TLS session ticket key that encrypts new tickets, and the ids of the keys that only
/// decrypt.
fn selected(keyring: &Keyring, now: Instant) -> (Option<u128>, Vec<u128>) {
    let keys = keyring.select(now);
    (keys.current.as_ref().map(number), keys.accepted.iter().map(number).collect())
}

#[test]
fn a_key_is_distributed_then_encrypts_then_only_decrypts_and_then_expires() {
    let (mut keyring, start, mut generated) = (Keyring::default(), Instant::now(), 0);
    let successor_due = SECOND + RETIREMENT_AGE - SUCCESSOR_LEAD;
    for (elapsed, current, accepted) in [
        (Duration::ZERO, None, vec![]),
        (SECOND, None, vec![1]),
        (SECOND * 3, Some(1), vec![]),
        (successor_due, Some(1), vec![]),
        (successor_due + SECOND, Some(1), vec![2]),
        (HOUR * 6, Some(1), vec![2]),
        (HOUR * 6 + SECOND, Some(2), vec![1]),
        (HOUR * 12, None, vec![1, 2]),
        (HOUR * 12 + SECOND, None, vec![2, 3]),
    ] {
        keyring.rotate(Sharing::WithPeers { rank: 0 }, start + elapsed, || {
            generated += 1;
            key(generated)
        });
        assert_eq!(selected(&keyring, start + elapsed), (current, accepted), "after {elapsed:?}");
    }
}

#[test]
fn a_node_without_peers_uses_its_first_key_at_once() {
    let (mut keyring, now) = (Keyring::default(), Instant::now());
    keyring.rotate(Sharing::Alone, now, || key(1));
    assert_eq!(selected(&keyring, now), (Some(1), vec![]));
}

#[test]
fn a_peer_cannot_extend_the_life_of_a_key_or_exceed_the_limit() {
    let (mut keyring, now) = (Keyring::default(), Instant::now());
    keyring.merge(set([expiring(1, HOUR), expiring(2, Duration::MAX)]), now);
    keyring.merge(set([expiring(1, HOUR * 9)]), now);
    assert_eq!(selected(&keyring, now + HOUR), (Some(2), vec![]));
    assert_eq!(selected(&keyring, now + LIFETIME), (None, vec![]));
    for first in [100, 200] {
        keyring.merge(set((first..first + 100).map(|number| expiring(number, HOUR * 9))), now);
        assert_eq!(keyring.keys.len(), KEYS_MAX);
    }
}

#[test]
fn debug_output_omits_the_secrets() {
    let text = format!("{:?}", set([expiring(1, HOUR)]));
    assert!(text.contains("3600s") && !text.contains("171") && !text.contains("ab"), "{text}");
}

struct Node {
    keyring: Keyring,
    /// The generation number (epoch) of TLS session ticket keys that the simulated node has last read from the cluster
    /// state. When the number changes, the node deletes its ticket keys.
    epoch: u8,
    /// The value of the simulated node's monotonic clock at the start of the simulation.
    clock: Instant,
    /// The side of a simulated network partition that the node is on. Nodes can exchange messages only if they are on
    /// the same side.
    side: u8,
    /// The peers with which the simulated node is currently exchanging TLS session ticket keys.
    exchanging: Vec<usize>,
    restarts: u32,
}

/// A simulated exchange of TLS session ticket keys between two nodes. Its result is `None` while the request is in
/// transit.
struct Exchange {
    from: usize,
    to: usize,
    restarts: u32,
    version: u64,
    request: KeySet,
    result: Option<ExchangeResult>,
    arrives_at: Duration,
}

struct Simulation {
    random: StdRng,
    now: Duration,
    nodes: Vec<Node>,
    exchanges: Vec<Exchange>,
    loss: f64,
    /// For each simulated TLS session ticket key, indexed by key number: when it was generated, and in which epoch. The
    /// epoch is a counter in the cluster state, and changing it invalidates all earlier keys.
    generated: Vec<(Duration, u8)>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let (mut random, start) = (StdRng::seed_from_u64(seed), Instant::now());
        let count = random.random_range(2..=7);
        let node = |_| Node {
            keyring: Keyring::default(),
            epoch: 0,
            clock: start + HOUR * random.random_range(0..1000),
            side: 0,
            exchanging: Vec::new(),
            restarts: 0,
        };
        let nodes = (0..count).map(node).collect();
        Self { random, now: Duration::ZERO, nodes, exchanges: Vec::new(), loss: 0.0, generated: Vec::new() }
    }

    fn delay(&mut self) -> Duration {
        self.random.random_range(Duration::ZERO..DELAY_MAX - TICK)
    }

    /// Runs one step of the TLS session ticket key simulation: advances the time, delivers messages, runs every node
    /// once, and checks the safety invariants.
    fn step(&mut self, elapsed: Duration) {
        self.now += elapsed;
        for exchange in std::mem::take(&mut self.exchanges) {
            self.deliver(exchange);
        }
        for from in 0..self.nodes.len() {
            let (count, arrives_at) = (self.nodes.len(), self.now + self.delay());
            let node = &mut self.nodes[from];
            let now = node.clock + self.now;
            node.keyring.set_epoch([node.epoch; 32]);
            node.keyring.rotate(Sharing::WithPeers { rank: u32::try_from(from).unwrap() }, now, || {
                self.generated.push((self.now, node.epoch));
                key(self.generated.len() as u128 - 1)
            });
            for to in (0..count).filter(|to| *to != from) {
                if !node.exchanging.contains(&to) && node.keyring.is_exchange_due(NodeId(to as u64), now) {
                    node.exchanging.push(to);
                    let (version, request) = (node.keyring.version(), node.keyring.export(now));
                    let restarts = node.restarts;
                    self.exchanges.push(Exchange {
                        from,
                        to,
                        restarts,
                        version,
                        request,
                        result: None,
                        arrives_at,
                    });
                }
            }
            let keys = node.keyring.select(now);
            // Each hop can make a key appear younger by the time in transit.
            let slack = DELAY_MAX * 20;
            let origin = |key: &TicketKey| self.generated[usize::try_from(number(key)).unwrap()];
            for (generated_at, epoch) in keys.current.iter().chain(&keys.accepted).map(origin) {
                assert_eq!(epoch, node.epoch, "node {from} accepts a key of another epoch");
                assert!(self.now - generated_at < LIFETIME + slack, "node {from} accepts an expired key");
            }
            if let Some((generated_at, _)) = keys.current.as_ref().map(origin) {
                let age = self.now - generated_at;
                assert!((ACTIVATION_AGE..RETIREMENT_AGE + slack).contains(&age), "node {from}: {age:?}");
            }
        }
    }

    fn deliver(&mut self, mut exchange: Exchange) {
        let Exchange { from, to, .. } = exchange;
        // A message that is still in transit after a long step has timed out.
        let is_lost = self.nodes[from].side != self.nodes[to].side
            || self.now > exchange.arrives_at + TICK
            || self.random.random_bool(self.loss);
        match exchange.result.take() {
            None => {
                let receiver = &mut self.nodes[to];
                let now = receiver.clock + self.now;
                let is_merged = !is_lost && receiver.keyring.merge(exchange.request.clone(), now);
                exchange.result = Some(match is_merged {
                    true => ExchangeResult::Received(receiver.keyring.export(now)),
                    false => ExchangeResult::Failed,
                });
                exchange.arrives_at = self.now + self.delay();
                self.exchanges.push(exchange);
            }
            Some(_) if self.nodes[from].restarts != exchange.restarts => {}
            Some(result) => {
                let (node, result) =
                    (&mut self.nodes[from], if is_lost { ExchangeResult::Failed } else { result });
                node.exchanging.retain(|peer| *peer != to);
                node.keyring.finish_exchange(
                    NodeId(to as u64),
                    exchange.version,
                    result,
                    node.clock + self.now,
                );
            }
        }
    }

    fn inject_fault(&mut self) {
        let latest = self.nodes.iter().map(|node| node.epoch).max().unwrap();
        let index = self.random.random_range(0..self.nodes.len());
        let node = &mut self.nodes[index];
        match self.random.random_range(0..20) {
            0..5 => {
                (node.keyring, node.exchanging) = Default::default();
                node.restarts += 1;
            }
            5..12 => node.side = self.random.random_range(0..3),
            12..16 => self.loss = self.random.random_range(0.0..0.9),
            16..19 => node.epoch = latest,
            _ => node.epoch = latest + 1,
        }
    }

    /// Ends the simulated network partitions and message loss, and runs the simulation so that the nodes' TLS session
    /// ticket keys converge.
    fn heal(&mut self) {
        let latest = self.nodes.iter().map(|node| node.epoch).max().unwrap();
        self.nodes.iter_mut().for_each(|node| (node.side, node.epoch) = (0, latest));
        self.loss = 0.0;
        (0..40).for_each(|_| self.step(TICK));
    }

    #[track_caller]
    fn assert_sessions_resume_everywhere(&self) {
        let keys: Vec<_> = self.nodes.iter().map(|node| node.keyring.select(node.clock + self.now)).collect();
        for (issuer, issuer_keys) in keys.iter().enumerate() {
            let current = issuer_keys.current.as_ref().unwrap_or_else(|| panic!("node {issuer} has no key"));
            for (receiver, keys) in keys.iter().enumerate() {
                let is_accepted = keys.current.iter().chain(&keys.accepted).any(|key| key == current);
                assert!(is_accepted, "node {receiver} lacks the key of node {issuer} after {:?}", self.now);
            }
        }
    }
}

/// Returns the random seeds for a test: the one in the environment variable `SEED` if it is set, and otherwise
/// `0..count`.
#[expect(clippy::print_stdout, reason = "a failed test shows its seed")]
fn seeds(count: u64) -> impl Iterator<Item = u64> {
    let seeds = std::env::var("SEED").map_or(0..count, |seed| {
        let seed: u64 = seed.parse().unwrap();
        seed..seed + 1
    });
    seeds.inspect(|seed| println!("SEED={seed}"))
}

#[test]
fn nodes_converge_within_ten_seconds_after_loss_partitions_restarts_and_removals() {
    for seed in seeds(100) {
        let mut simulation = Simulation::new(seed);
        for _ in 0..8 {
            for _ in 0..10 {
                simulation.inject_fault();
                let pause = simulation.random.random_range(Duration::ZERO..HOUR);
                simulation.step(pause);
                (0..simulation.random.random_range(0..20)).for_each(|_| simulation.step(TICK));
            }
            simulation.heal();
            simulation.assert_sessions_resume_everywhere();
        }
    }
}

#[test]
fn rotation_in_a_healthy_cluster_never_interrupts_resumption() {
    for seed in seeds(3) {
        let mut simulation = Simulation::new(seed);
        simulation.heal();
        while simulation.now < HOUR * 25 {
            simulation.step(SUCCESSOR_LEAD / 2);
            for _ in 0..12 {
                simulation.assert_sessions_resume_everywhere();
                simulation.step(TICK);
            }
        }
        assert!((5..=15).contains(&simulation.generated.len()), "{:?}", simulation.generated);
    }
}
