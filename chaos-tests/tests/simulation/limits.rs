//! Tests on 3 and 9 simulated nodes that fleet-wide rate and concurrency limits stay within the bounds that
//! `docs/rate-limiting.md` states.

use std::{
    hash::Hasher as _,
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_chaos_tests::simulation::{
    limits::{AGGREGATOR_TIMEOUT, APP, LimitFleet, LimitNode},
    random::Random,
};
use flotilla_node::proxy::shared_limits::driver;
use flotilla_spec::Rate;
use futures_util::{FutureExt as _, future::join_all};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

#[path = "limits/faults.rs"]
mod faults;
#[path = "limits/good_clients.rs"]
mod good_clients;

const SIZES: [u64; 2] = [3, 9];
const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const PENDING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the simulated nodes may take to detect that one of them is down, and to select another node to aggregate
/// the fleet-wide limits.
const SETTLE: Duration = Duration::from_secs(3);

/// Maps the number of a simulated request and the elapsed time to the id of the node that receives it.
type Route<'a> = &'a dyn Fn(u64, Duration) -> u64;

/// Runs one seed on a runtime of its own, because the order of simultaneous timers depends on the runtime's age.
fn simulate<T>(seed: u64, run: impl AsyncFnOnce(u64) -> T) -> T {
    println!("SEEDS={seed}..{}", seed + 1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(run(seed))
}

fn per_second(requests: u32, burst: u32) -> Rate {
    Rate { per_second: requests, burst, ..Rate::default() }
}

fn per_hour(requests: u32) -> Rate {
    Rate { per: SECOND * 3600, ..per_second(requests, requests) }
}

#[derive(Debug, Default)]
struct Traffic {
    sent: u64,
    allowed: u64,
    longest_wait: Duration,
}

/// Sends `rate` requests per second from one simulated client. The function `route` chooses the node for each request,
/// from the request's number and the elapsed time.
async fn send(fleet: &LimitFleet, rate: u64, seconds: u64, route: impl Fn(u64, Duration) -> u64) -> Traffic {
    let (start, mut requests) = (Instant::now(), JoinSet::new());
    for number in 0..rate * seconds {
        sleep_until(start + Duration::from_millis(number * 1000 / rate)).await;
        let node = fleet.node(route(number, start.elapsed()));
        requests.spawn(async move {
            let start = Instant::now();
            (node.rate.allows(CLIENT).await, start.elapsed())
        });
    }
    requests.join_all().await.into_iter().fold(Traffic::default(), |sum, (is_allowed, wait)| Traffic {
        sent: sum.sent + 1,
        allowed: sum.allowed + u64::from(is_allowed),
        longest_wait: sum.longest_wait.max(wait),
    })
}

/// Sends `requests` sequential requests from one client to the running simulated nodes, round robin, and returns how
/// many the rate limit allowed.
async fn send_in_turn(fleet: &LimitFleet, requests: usize) -> u64 {
    let mut allowed = 0;
    for node in fleet.running().into_iter().cycle().take(requests) {
        allowed += u64::from(fleet.node(node).rate.allows(CLIENT).await);
    }
    allowed
}

#[track_caller]
fn assert_within_5_percent(actual: u64, expected: u64, case: &str) {
    assert!(actual.abs_diff(expected) * 20 <= expected, "{case}: {actual} allowed, expected {expected}");
}

#[tokio::test(start_paused = true)]
async fn a_sustained_rate_is_within_5_percent_of_the_limit_wherever_the_load_is() {
    for size in SIZES {
        for (limit, burst, offered) in [(20, 20, 100), (60, 5, 200), (500, 500, 1000), (500, 1, 1000)] {
            let fleet = LimitFleet::start(size, size, per_second(limit, burst), 1).await;
            let shapes: [(&str, Route<'_>); 3] = [
                ("even", &|number, _| number % size + 1),
                ("one node", &|_, _| size),
                ("moving", &|_, elapsed| elapsed.as_secs() % size + 1),
            ];
            send(&fleet, offered, 2, shapes[0].1).await;
            for (shape, route) in shapes {
                let traffic = send(&fleet, offered, 10, route).await;
                let case = format!("{size} nodes, {limit}/s, burst {burst}, {shape}");
                assert_within_5_percent(traffic.allowed, u64::from(limit) * 10, &case);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_request_is_rejected_below_the_limit() {
    for size in SIZES {
        let fleet = LimitFleet::start(size, size, per_second(500, 500), 1).await;
        assert_eq!(send(&fleet, 490, 5, |number, _| number % size + 1).await.allowed, 2450);
        assert_eq!(send(&fleet, 490, 5, |_, _| size).await.allowed, 2450);
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_limit_is_exact_for_requests_in_turn_and_at_once() {
    for size in SIZES {
        for limit in [1, 2, 10, 25] {
            let fleet = LimitFleet::start(size, size, per_hour(limit), 1).await;
            assert_eq!(send_in_turn(&fleet, 200).await, u64::from(limit), "{size} nodes");
            let other = IpAddr::from([192, 0, 2, 2]);
            let nodes: Vec<_> = (0..200).map(|number| fleet.node(number % size + 1)).collect();
            let at_once = join_all(nodes.iter().map(|node| node.rate.allows(other))).await;
            assert_eq!(at_once.into_iter().filter(|is_allowed| *is_allowed).count(), limit as usize);
        }
    }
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

#[tokio::test(start_paused = true)]
async fn a_large_burst_is_exceeded_by_at_most_a_tenth_when_the_client_moves() {
    for size in SIZES {
        let fleet = LimitFleet::start(size, size, per_hour(1000), 1).await;
        let mut allowed = 0;
        for node in (1..=size).map(|id| fleet.node(id)) {
            let at_once = join_all((0..1200).map(|_| node.rate.allows(CLIENT))).await;
            allowed += at_once.into_iter().filter(|is_allowed| *is_allowed).count();
        }
        assert!((1000..=1100).contains(&allowed), "{size} nodes allowed {allowed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_majority_allows_the_whole_rate_and_a_minority_its_share() {
    for (size, isolated) in [(3, 1..=1), (3, 3..=3), (9, 1..=4), (9, 7..=9)] {
        let fleet = LimitFleet::start(size, size, per_second(180, 180), 1).await;
        let (minority, majority): (Vec<u64>, Vec<u64>) = (1..=size).partition(|id| isolated.contains(id));
        let load = async |nodes: &[u64], seconds| {
            send(&fleet, 400, seconds, |number, _| nodes[usize::try_from(number).unwrap() % nodes.len()])
                .await
                .allowed
        };
        fleet.network.state().isolated.extend(isolated.clone());
        tokio::join!(load(&minority, 4), load(&majority, 4));
        let (small, large) = tokio::join!(load(&minority, 10), load(&majority, 10));
        assert_within_5_percent(small, 1800 * minority.len() as u64 / size, "minority");
        assert_within_5_percent(large, 1800, "majority");
        fleet.network.state().isolated.clear();
        load(&minority, 4).await;
        assert_within_5_percent(load(&minority, 10).await, 1800, "healed");
    }
}

#[tokio::test(start_paused = true)]
async fn restarting_and_upgrading_every_node_refills_no_bucket() {
    for size in SIZES {
        let mut fleet = LimitFleet::start(size, size, per_hour(10), 1).await;
        let aggregator = fleet.node(fleet.aggregator());
        for _ in 0..6 {
            assert!(aggregator.rate.allows(CLIENT).await);
        }
        for id in (1..=size).chain((1..=size).rev()) {
            sleep(SECOND).await;
            fleet.kill(id);
            sleep(MILLISECOND * 100).await;
            fleet.start_node(id);
        }
        for id in 1..=size {
            sleep(SECOND).await;
            let _old_process = fleet.upgrade(id);
            sleep(SECOND).await;
        }
        sleep(SETTLE).await;
        assert_eq!(send_in_turn(&fleet, 50).await, 4, "{size} nodes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_or_silent_aggregator_fails_no_request_within_the_share_and_delays_none_for_long() {
    for size in SIZES {
        for delay in [20, 200, 60_000] {
            let fleet = LimitFleet::start(size, size, per_second(20, 20), 100).await;
            let slow = fleet.aggregator();
            let others: Vec<u64> = (1..=size).filter(|id| *id != slow).collect();
            let route = |number, _| others[usize::try_from(number).unwrap() % others.len()];
            fleet.network.state().delays.insert(slow, MILLISECOND * delay);
            let concurrent = Workload::start(&fleet, &others, 4);
            let traffic = send(&fleet, 10, 10, route).await;
            assert_eq!(traffic.allowed, traffic.sent, "{size} nodes, {delay} ms");
            assert!(traffic.longest_wait <= AGGREGATOR_TIMEOUT, "{traffic:?}");
            assert_eq!(concurrent.counts.longest_wait_millis.load(Relaxed), 0, "{size} nodes, {delay} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_within_its_limits_can_use_all_of_them_on_one_node_while_the_aggregator_is_slow() {
    let fleet = LimitFleet::start(9, 9, per_hour(10), 1).await;
    let (node, slow) = (fleet.node(9), fleet.aggregator());
    fleet.network.state().delays.insert(slow, MILLISECOND * 100);
    let requests = join_all((0..12).map(|_| node.rate.allows(CLIENT))).await;
    assert_eq!(requests.into_iter().filter(|is_allowed| *is_allowed).count(), 10);
    let connections = join_all((0..8).map(|_| driver::connect(&node.shared, APP, CLIENT, 6))).await;
    assert_eq!(connections.into_iter().flatten().count(), 6);
    fleet.network.state().delays.clear();
    sleep(SECOND).await;
    assert_eq!(send_in_turn(&fleet, 20).await, 0, "the requests were charged afterwards");
}

#[tokio::test(start_paused = true)]
async fn traffic_between_nodes_grows_with_the_keys_and_only_linearly_with_the_nodes() {
    for size in [3, 9, 27] {
        let fleet = LimitFleet::start(size, size, per_hour(1000), 1).await;
        let before = fleet.network.state().messages;
        sleep(SECOND * 10).await;
        assert!(fleet.network.state().messages - before <= 35 * size, "{size} idle nodes");
        for number in 0..20_000_u32 {
            assert!(
                fleet.node(u64::from(number) % size + 1).rate.allows(Ipv4Addr::from(number).into()).await
            );
        }
        sleep(SECOND).await;
        let keys = fleet.network.state().keys;
        assert!((20_000..=40_000).contains(&keys), "{size} nodes sent {keys} keys");
    }
}

/// Simulated clients that each send requests one after another through a concurrency limit, until the `Workload` is
/// dropped.
struct Workload {
    counts: Arc<Counts>,
    clients: JoinSet<()>,
}

#[derive(Default)]
struct Counts {
    in_flight: AtomicU64,
    peak: AtomicU64,
    served: AtomicU64,
    failed: AtomicU64,
    longest_wait_millis: AtomicU64,
}

/// A guard that counts a simulated request as in flight until the guard is dropped.
struct InFlight(Arc<Counts>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Relaxed);
    }
}

impl Workload {
    fn start(fleet: &LimitFleet, nodes: &[u64], clients_per_node: u64) -> Self {
        let mut workload = Self { counts: Arc::default(), clients: JoinSet::new() };
        nodes.iter().for_each(|id| workload.add(&fleet.node(*id), clients_per_node));
        workload
    }

    fn add(&mut self, node: &Arc<LimitNode>, clients: u64) {
        for _ in 0..clients {
            let (node, counts, random) =
                (node.clone(), self.counts.clone(), Random::new(self.clients.len() as u64));
            self.clients.spawn(async move {
                loop {
                    let start = Instant::now();
                    let Some(_permit) = node.in_flight.acquire(PENDING_TIMEOUT).await else {
                        counts.failed.fetch_add(1, Relaxed);
                        continue;
                    };
                    counts
                        .longest_wait_millis
                        .fetch_max(start.elapsed().as_millis().try_into().unwrap(), Relaxed);
                    counts.peak.fetch_max(counts.in_flight.fetch_add(1, Relaxed) + 1, Relaxed);
                    let _in_flight = InFlight(counts.clone());
                    sleep(random.duration_up_to(60)).await;
                    counts.served.fetch_add(1, Relaxed);
                }
            });
        }
    }

    /// Returns the largest number of requests in flight during the next `duration`.
    async fn peak_during(&self, duration: Duration) -> u64 {
        self.counts.peak.store(self.counts.in_flight.load(Relaxed), Relaxed);
        sleep(duration).await;
        self.counts.peak.load(Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn a_concurrency_limit_follows_the_load_and_is_never_exceeded() {
    for size in SIZES {
        let fleet = LimitFleet::start(size, size, Rate::default(), 100).await;
        let counts = Arc::<Counts>::default();
        for (nodes, clients) in [(size..=size, 150), (1..=size, 50), (1..=1, 150), (2..=2, 150)] {
            let mut workload = Workload { counts: counts.clone(), clients: JoinSet::new() };
            nodes.clone().for_each(|id| workload.add(&fleet.node(id), clients));
            assert!(workload.peak_during(MILLISECOND * 200).await <= 100);
            assert_eq!(workload.peak_during(SECOND).await, 100, "{size} nodes, load on {nodes:?}");
            workload.clients.shutdown().await;
        }
        assert_eq!(counts.failed.load(Relaxed), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_concurrency_limit_below_the_number_of_nodes_starves_no_node() {
    for (size, limit) in [(3, 1), (3, 2), (9, 1), (9, 2), (9, 8)] {
        let fleet = LimitFleet::start(size, size, Rate::default(), limit).await;
        let workload = Workload::start(&fleet, &fleet.running(), 2);
        assert_eq!(workload.peak_during(SECOND * 10).await, limit as u64);
        let Counts { served, failed, .. } = &*workload.counts;
        assert_eq!(failed.load(Relaxed), 0, "{size} nodes, limit {limit}");
        // A request takes 30 ms on average, so each permit can serve 330.
        assert!(served.load(Relaxed) >= 270 * limit as u64, "{size} nodes, limit {limit}: {served:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_permits_of_a_dead_node_return_in_3_seconds_and_those_of_a_silent_one_in_13() {
    for size in SIZES {
        for (is_aggregator, is_silent) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut fleet = LimitFleet::start(size, size, Rate::default(), 100).await;
            let dead = if is_aggregator { fleet.aggregator() } else { size };
            let mut lost = Workload::start(&fleet, &[dead], 150);
            assert_eq!(lost.peak_during(SECOND).await, 100);
            fleet.kill(dead);
            lost.clients.shutdown().await;
            fleet.network.state().isolated.extend(is_silent.then_some(dead));
            let workload = Workload::start(&fleet, &[2], 150);
            if is_silent {
                assert_eq!(workload.peak_during(SECOND * 10).await, 0, "the node may only have stalled");
            }
            assert_eq!(
                workload.peak_during(SECOND * 3).await,
                100,
                "{size} nodes, {is_aggregator}, {is_silent}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_concurrency_limit_holds_while_nodes_restart_and_old_processes_drain() {
    for size in SIZES {
        let mut fleet = LimitFleet::start(size, size, Rate::default(), 20).await;
        let mut workload = Workload::start(&fleet, &fleet.running(), 10);
        let mut old_processes = Vec::new();
        for _ in 0..3 {
            let id = fleet.aggregator();
            old_processes.push(fleet.upgrade(id));
            workload.add(&fleet.node(id), 10);
            assert_eq!(workload.peak_during(SETTLE).await, 20, "{size} nodes");
        }
        assert_eq!(workload.counts.failed.load(Relaxed), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_stalled_does_not_use_the_permits_that_it_has_lost() {
    for (is_aggregator, millis) in
        [false, true].into_iter().flat_map(|it| (500..4000).step_by(150).map(move |ms| (it, ms)))
    {
        let fleet = LimitFleet::start(millis, 3, Rate::default(), 12).await;
        let stalled = if is_aggregator { fleet.aggregator() } else { 3 };
        let resumed = Instant::now() + Duration::from_millis(millis);
        fleet.network.state().stalls.insert(stalled, resumed);
        let mut workload = Workload::start(&fleet, &[2], 20);
        sleep_until(resumed).await;
        workload.add(&fleet.node(stalled), 20);
        assert_eq!(workload.peak_during(SETTLE).await, 12, "node {stalled} has stalled for {millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_concurrency_limit_holds_if_the_old_process_of_the_aggregator_is_slow_to_report() {
    let mut fleet = LimitFleet::start(3, 3, Rate::default(), 12).await;
    let id = fleet.aggregator();
    let old_node = fleet.node(id);
    let held = join_all((0..12).map(|_| old_node.in_flight.acquire(PENDING_TIMEOUT))).await;
    assert_eq!(held.iter().flatten().count(), 12);
    let (_, mut old_tasks) = fleet.upgrade(id);
    old_tasks.shutdown().await;
    assert_eq!(Workload::start(&fleet, &fleet.running(), 5).peak_during(SECOND).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_process_that_is_slow_to_connect_takes_no_permits_of_its_own() {
    let mut fleet = LimitFleet::start(3, 3, Rate::default(), 12).await;
    let busy = fleet.node(2);
    let held = join_all((0..12).map(|_| busy.in_flight.acquire(PENDING_TIMEOUT))).await;
    assert_eq!(held.iter().flatten().count(), 12);
    fleet.network.state().isolated.insert(3);
    fleet.start_node(3);
    assert_eq!(Workload::start(&fleet, &[3], 5).peak_during(SECOND * 2).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_client_has_exactly_its_connections_on_all_nodes_and_can_move_one() {
    for size in SIZES {
        let fleet = LimitFleet::start(size, size, Rate::default(), 1).await;
        let connect = async |id| driver::connect(&fleet.node(id).shared, APP, CLIENT, 4).await;
        let mut open = Vec::new();
        for id in (1..=size).cycle().take(20) {
            open.extend(connect(id).await);
        }
        assert_eq!(open.len(), 4, "{size} nodes");
        for id in (1..=size).rev() {
            open.remove(0);
            open.push(connect(id).await.expect("the closed connection's permit moves to the other node"));
        }
        open.clear();
        sleep(SECOND).await;
        assert_eq!(
            join_all((1..=size).cycle().take(20).map(&connect)).await.into_iter().flatten().count(),
            4
        );
    }
}

#[test]
fn all_bounds_hold_again_after_random_faults() {
    for seed in super::seeds_or(0..6) {
        simulate(seed, check_random_faults);
    }
}

/// With this seed, an aggregator steps down between a node's probe and its first report.
#[test]
fn a_node_leaves_an_aggregator_that_has_stepped_down() {
    simulate(473_968_859, check_random_faults);
}

#[test]
fn a_small_limit_is_exact_again_after_random_faults() {
    for seed in super::seeds_or(0..6) {
        simulate(seed, async |seed| {
            let random = Random::new(seed);
            let (size, rate) = (random.pick(&SIZES), per_second(10, 10));
            let mut fleet = LimitFleet::start(seed, size, rate.clone(), 1).await;
            let mut allowed = 0;
            for _ in 0..8 {
                faults::inject(&mut fleet, &random);
                allowed += send(&fleet, 200, 2, |number, _| number % size + 1).await.allowed;
            }
            faults::assert_within_bound(size, allowed, &rate, 16);
            faults::heal(&fleet);
            sleep(SETTLE * 2).await;
            assert!((1..=size).all(|id| fleet.node(id).shared.is_exact()));
            let nodes: Vec<_> = (0..60).map(|number| fleet.node(number % size + 1)).collect();
            let client = fleet.clients.next();
            let at_once = join_all(nodes.iter().map(|node| node.rate.allows(client))).await;
            assert_eq!(at_once.into_iter().filter(|is_allowed| *is_allowed).count(), 10);
        });
    }
}

#[test]
fn the_same_seed_produces_the_same_run() {
    assert_eq!(simulate(1, check_random_faults), simulate(1, check_random_faults));
}

/// Checks a rate and a concurrency limit during and after random faults. Returns a hash of all messages.
async fn check_random_faults(seed: u64) -> u64 {
    let random = Random::new(seed);
    let (size, rate) = (random.pick(&SIZES), per_second(90, 90));
    let mut fleet = LimitFleet::start(seed, size, rate.clone(), 12).await;
    let mut during_faults = 0;
    for _ in 0..12 {
        faults::inject(&mut fleet, &random);
        let mut workload = Workload::start(&fleet, &fleet.running(), 3);
        during_faults += send(&fleet, 300, 2, |number, _| number % 3 + 1).await.allowed;
        workload.clients.shutdown().await;
    }
    faults::assert_within_bound(3, during_faults, &rate, 24);
    faults::heal(&fleet);
    let workload = Workload::start(&fleet, &fleet.running(), 5);
    send(&fleet, 200, 14, |number, _| number % size + 1).await;
    let aggregator = fleet.aggregator();
    let (traffic, peak) = tokio::join!(send(&fleet, 200, 10, |_, _| size), workload.peak_during(SECOND * 10));
    assert_within_5_percent(traffic.allowed, 900, "after the faults");
    assert_eq!((peak, fleet.aggregator()), (12, aggregator));
    fleet.network.state().trace.finish()
}
