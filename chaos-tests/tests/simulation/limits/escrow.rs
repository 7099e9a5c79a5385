//! Tests that small fleet-wide rate limits are not exceeded when nodes lease tokens in advance. A node that sees many
//! new keys takes such a lease (an escrow). It may then take one token from each bucket without contacting the node
//! that coordinates the limit.

use std::{
    hash::Hasher as _,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use flotilla_chaos_tests::simulation::{
    limits::{AGGREGATOR_TIMEOUT, LimitFleet},
    random::Random,
};
use flotilla_node::proxy::config::RateConfig;
use futures_util::{FutureExt as _, future::join_all};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    CLIENT, MILLISECOND, Route, SECOND, SETTLE, SIZES, assert_within_5_percent, faults::Faults, per_hour,
    per_second, send, send_in_turn, simulate,
};
use crate::seeds_or;

/// A load generator that sends 100 requests per second to each selected node until it is dropped. Every request comes
/// from a new client.
#[derive(Default)]
struct NewClients {
    rejected: Arc<AtomicU64>,
    tasks: JoinSet<()>,
}

impl NewClients {
    /// Starts sending requests from new clients to all simulated nodes. Then waits one second, so that each node can
    /// reserve tokens of the fleet-wide rate limit, which it may then use without contacting another node.
    async fn start(fleet: &LimitFleet) -> Self {
        let mut clients = Self::default();
        fleet.running().into_iter().for_each(|id| clients.add(fleet, id));
        sleep(SECOND).await;
        clients
    }

    fn add(&mut self, fleet: &LimitFleet, id: u64) {
        let (node, clients, rejected) = (fleet.node(id), fleet.clients.clone(), self.rejected.clone());
        self.tasks.spawn(async move {
            loop {
                rejected.fetch_add(u64::from(!node.rate.allows(clients.next()).await), Relaxed);
                sleep(MILLISECOND * 10).await;
            }
        });
    }
}

fn per_minute(requests: u32) -> RateConfig {
    RateConfig { per: SECOND * 60, ..per_second(requests, requests) }
}

/// Returns the number of simulated nodes that hold reserved tokens of the fleet-wide rate limit (an escrow). Such a
/// node allows a new client's request without a round trip to the node that tracks the limit.
fn holders(fleet: &LimitFleet) -> u64 {
    let is_holder = |id: &u64| fleet.node(*id).rate.allows(fleet.clients.next()).now_or_never() == Some(true);
    fleet.running().into_iter().filter(is_holder).count() as u64
}

/// Checks one request from `client` against the rate limit on a simulated node. Returns 1 if it is allowed and 0
/// otherwise. Panics if the decision takes longer than `AGGREGATOR_TIMEOUT`.
async fn request(fleet: &LimitFleet, node: u64, client: IpAddr) -> u64 {
    let start = Instant::now();
    let is_allowed = fleet.node(node).rate.allows(client).await;
    assert!(start.elapsed() <= AGGREGATOR_TIMEOUT, "waited for {:?}", start.elapsed());
    is_allowed.into()
}

#[tokio::test(start_paused = true)]
async fn new_keys_need_no_round_trip_and_messages_grow_only_linearly_with_the_nodes() {
    for size in [3, 9, 27] {
        let fleet = LimitFleet::start(size, size, per_minute(u32::try_from(size).unwrap() + 1), 1).await;
        let clients = NewClients::start(&fleet).await;
        let (messages, keys) = {
            let network = fleet.network.state();
            (network.messages, network.keys)
        };
        for _ in 0..10 {
            assert_eq!(holders(&fleet), size);
            sleep(SECOND / 2).await;
        }
        let network = fleet.network.state();
        // Each node sends 9 reports a second for its 100 requests, and each report is copied to the standby.
        assert!(
            network.messages - messages <= 5 * 18 * size,
            "{size} nodes: {}",
            network.messages - messages
        );
        assert!(network.keys - keys <= 2 * 520 * size, "{size} nodes: {}", network.keys - keys);
        assert_eq!(clients.rejected.load(Relaxed), 0);
    }
}

#[test]
fn a_small_limit_is_exact_wherever_the_requests_go() {
    for seed in seeds_or(0..4) {
        simulate(seed, check_exactness);
    }
}

async fn check_exactness(seed: u64) {
    let random = Random::new(seed);
    for (size, limit) in SIZES.into_iter().flat_map(|size| [1, 2, 5, 10, 25].map(|limit| (size, limit))) {
        let fleet = LimitFleet::start(seed, size, per_minute(limit), 1).await;
        let (clients, limit) = (NewClients::start(&fleet).await, u64::from(limit));
        assert_eq!(holders(&fleet), size.min(limit - 1), "{size} nodes, limit {limit}");
        let shapes: [(&str, &dyn Fn(u64) -> u64); 4] = [
            ("in turn", &|number| number % size + 1),
            ("one node first", &|number| if number < 30 { size } else { number % size + 1 }),
            ("moving", &|number| number / 4 % size + 1),
            ("random", &|_| random.below(size) + 1),
        ];
        for (shape, route) in shapes {
            let case = format!("{size} nodes, limit {limit}, {shape}");
            for pause in [0, 25] {
                let (client, mut allowed) = (fleet.clients.next(), 0);
                for number in 0..60 {
                    allowed += request(&fleet, route(number), client).await;
                    if pause > 0 {
                        sleep(MILLISECOND * pause).await;
                    }
                }
                assert_eq!(allowed, limit, "{case}, every {pause} ms");
            }
            let client = fleet.clients.next();
            let at_once = join_all((0..60).map(|number| request(&fleet, route(number), client))).await;
            assert_eq!(at_once.into_iter().sum::<u64>(), limit, "{case}, at once");
            sleep(MILLISECOND * 10).await;
        }
        assert_eq!(clients.rejected.load(Relaxed), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_sustained_rate_is_within_5_percent_of_the_limit_wherever_the_load_is() {
    for size in SIZES {
        let fleet = LimitFleet::start(size, size, per_second(10, 10), 1).await;
        let _clients = NewClients::start(&fleet).await;
        let shapes: [(&str, Route<'_>); 3] = [
            ("even", &|number, _| number % size + 1),
            ("one node", &|_, _| size),
            ("moving", &|_, elapsed| elapsed.as_secs() % size + 1),
        ];
        let below = send(&fleet, 9, 5, shapes[0].1).await;
        assert_eq!(below.allowed, below.sent, "{size} nodes, below the limit");
        send(&fleet, 100, 2, shapes[0].1).await;
        // Each shape outlasts a recall.
        for (shape, route) in shapes {
            let traffic = send(&fleet, 100, 15, route).await;
            assert_within_5_percent(traffic.allowed, 150, &format!("{size} nodes, {shape}"));
            assert!(traffic.longest_wait <= AGGREGATOR_TIMEOUT, "{traffic:?}");
        }
        assert_eq!(holders(&fleet), size);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_stays_at_its_limit_on_one_node_never_gets_the_tokens_of_the_others() {
    for seconds in [5, 11, 12, 13, 14, 25] {
        let fleet = LimitFleet::start(seconds, 9, per_second(10, 10), 1).await;
        let _clients = NewClients::start(&fleet).await;
        send(&fleet, 100, seconds, |_, _| 9).await;
        assert!(send_in_turn(&fleet, 9).await <= 1, "after {seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_holder_does_not_use_its_escrow_for_a_key_that_has_no_token_left() {
    for size in SIZES {
        let mut fleet = LimitFleet::start(size, size, per_hour(10), 1).await;
        for _ in 0..10 {
            assert_eq!(request(&fleet, 2, CLIENT).await, 1);
        }
        let mut clients = NewClients::start(&fleet).await;
        for id in [size, fleet.aggregator()] {
            fleet.start_node(id);
            clients.add(&fleet, id);
            sleep(SETTLE * 2).await;
            assert_eq!(holders(&fleet), size);
        }
        assert_eq!(send_in_turn(&fleet, 50).await, 0, "{size} nodes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_or_silent_holder_fails_no_request_and_adds_at_most_one() {
    for (size, delay) in SIZES.into_iter().flat_map(|size| [20, 60_000].map(|delay| (size, delay))) {
        let fleet = LimitFleet::start(size, size, per_hour(10), 1).await;
        let _clients = NewClients::start(&fleet).await;
        fleet.network.state().delays.insert(size, MILLISECOND * delay);
        let mut allowed = request(&fleet, size, CLIENT).await;
        for number in 0..40 {
            allowed += request(&fleet, number % (size - 1) + 1, CLIENT).await;
        }
        assert!((10..=11).contains(&allowed), "{size} nodes, {delay} ms: {allowed}");
    }
}

#[tokio::test(start_paused = true)]
async fn escrows_end_during_a_partition_and_without_demand() {
    let fleet = LimitFleet::start(3, 3, per_second(10, 10), 1).await;
    let clients = NewClients::start(&fleet).await;
    fleet.network.state().isolated.insert(3);
    sleep(SETTLE).await;
    assert_eq!(holders(&fleet), 0);
    fleet.network.state().isolated.clear();
    sleep(SETTLE).await;
    assert_eq!(holders(&fleet), 3);
    drop(clients);
    sleep(SECOND * 10).await;
    assert_eq!(holders(&fleet), 0);
}

#[tokio::test(start_paused = true)]
async fn no_escrow_is_granted_while_too_many_keys_are_near_their_limit() {
    let fleet = LimitFleet::start(3, 3, per_hour(2), 1).await;
    let (node, exhausted) = (fleet.node(1), Vec::from_iter((0..9000).map(|_| fleet.clients.next())));
    join_all(exhausted.iter().chain(&exhausted).map(|client| node.rate.allows(*client))).await;
    let _clients = NewClients::start(&fleet).await;
    assert_eq!(holders(&fleet), 0);
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_those_that_wait_for_the_last_tokens_are_rejected_without_a_message() {
    let fleet = LimitFleet::start(3, 3, per_hour(2), 1).await;
    let (node, before) = (fleet.node(3), fleet.network.state().keys);
    // A cancelled request does not keep its place.
    assert_eq!(node.rate.allows(CLIENT).now_or_never(), None);
    let decisions = join_all((0..64).map(|_| node.rate.allows(CLIENT))).await;
    assert_eq!(decisions.into_iter().filter(|is_allowed| *is_allowed).count(), 2);
    sleep(SECOND).await;
    assert_eq!(fleet.network.state().keys - before, 3, "two requests, and one copy for the standby");
}

#[test]
fn a_small_limit_is_exact_again_after_random_faults() {
    for seed in seeds_or(0..4) {
        simulate(seed, check_random_faults);
    }
}

#[test]
fn the_same_seed_produces_the_same_run() {
    let [first, other, again] = [3, 1, 3].map(|seed| simulate(seed, check_random_faults));
    assert_eq!(first, again);
    assert_ne!(first, other);
}

/// Checks a small limit during and after random faults. Returns the number of requests that were allowed during the
/// faults, and a hash of all messages.
async fn check_random_faults(seed: u64) -> (u64, u64) {
    let random = Random::new(seed);
    let (size, rate) = (random.pick(&SIZES), per_second(10, 10));
    let mut fleet = LimitFleet::start(seed, size, rate.clone(), 1).await;
    let (mut faults, mut during_faults) = (Faults::default(), 0);
    for _ in 0..8 {
        faults.inject(&mut fleet, &random);
        let (_clients, traffic) =
            tokio::join!(NewClients::start(&fleet), send(&fleet, 50, 2, |number, _| number % size + 1));
        during_faults += traffic.allowed;
    }
    faults.assert_within_bound(&fleet, during_faults, &rate, 16);
    Faults::heal(&fleet);
    let _clients = NewClients::start(&fleet).await;
    sleep(SECOND * 12).await;
    assert_eq!(holders(&fleet), size);
    let client = fleet.clients.next();
    let at_once = join_all((0..60).map(|number| request(&fleet, number % size + 1, client))).await;
    assert_eq!(at_once.into_iter().sum::<u64>(), 10);
    (during_faults, fleet.network.state().trace.finish())
}

#[tokio::test(start_paused = true)]
async fn messages_grow_only_linearly_with_the_nodes_if_every_key_needs_a_recall() {
    for size in [9, 27] {
        let limit = u32::try_from(size).unwrap() + 1;
        let fleet = LimitFleet::start(size, size, per_minute(limit), 1).await;
        drop(NewClients::start(&fleet).await);
        assert_eq!(holders(&fleet), size);
        let (before, fleet) = (fleet.network.state().messages, &fleet);
        let clients = async |node| {
            sleep(MILLISECOND * u32::try_from(node).unwrap()).await;
            for _ in 0..200 {
                let client = fleet.clients.next();
                for _ in 0..4 {
                    assert_eq!(request(fleet, node, client).await, 1);
                }
                sleep(MILLISECOND * 20).await;
            }
        };
        join_all((1..=size).map(clients)).await;
        // Without escrows, each of a node's 800 requests is one report. The rest are copies for the standby.
        let messages = fleet.network.state().messages - before;
        assert!(messages <= 1000 * size, "{size} nodes: {messages}");
        assert_eq!(holders(fleet), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_does_not_use_its_escrow_for_a_key_that_it_has_evicted() {
    let fleet = LimitFleet::start(3, 3, RateConfig { max_keys: 128, ..per_hour(2) }, 1).await;
    let (mut clients, exhausted) =
        (NewClients::default(), Vec::from_iter((0..200).map(|_| fleet.clients.next())));
    for client in &exhausted {
        request(&fleet, 3, *client).await;
        request(&fleet, 3, *client).await;
    }
    clients.add(&fleet, 3);
    sleep(SECOND * 5).await;
    for client in exhausted {
        assert_ne!(fleet.node(3).rate.allows(client).now_or_never(), Some(true));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_holds_no_escrow_if_two_round_trips_exceed_the_timeout() {
    let mut fleet = LimitFleet::start(3, 3, per_hour(10), 1).await;
    fleet.network.state().delays.insert(3, MILLISECOND * 2);
    fleet.start_node(3);
    sleep(SETTLE).await;
    let _clients = NewClients::start(&fleet).await;
    assert_eq!(holders(&fleet), 2);
}
