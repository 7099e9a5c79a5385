//! Measures how long one change takes to reach a thousand nodes, most of them learners.
//!
//! Each learner is simulated by only its state machine, in this process. It receives the encoded snapshot and log
//! entries as the leader would send them, decodes and applies them, and computes which apps changed. Disks, the network
//! and the proxies are not simulated.
//!
//! The data is encoded once, regardless of the number of learners. In a real fleet each learner runs on its own
//! machine, so only the time of one learner adds to the latency; here a few CPUs do the work of all thousand.
#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "a measurement uses real time, prints its results, and fails by panicking"
)]

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use flotilla_raft_store::{
    ApplyApp, Batch, Change, ClusterId, Command, Desired, Fleet, GenerationId, Member, NodeId, Step,
    Timestamp, Transition, WallClockOffset,
    codec::{decode_batch, decode_fleet, encode_batch, encode_fleet},
};
use flotilla_spec::{AppName, AppSpec};

const NODES: usize = 1_000;
const REPLICAS: usize = 3;

struct Leader {
    fleet: Fleet,
    /// The encoded Raft log entries, with their indexes, that the test has written since this list was last cleared.
    entries: Vec<(u64, Vec<u8>)>,
}

impl Leader {
    fn write(&mut self, changes: Vec<Change>) {
        let index = self.fleet.index + 1;
        let time = Timestamp(index);
        let batch =
            Batch(changes.into_iter().map(|change| Command { request: None, time, change }).collect());
        batch.0.iter().for_each(|command| drop(self.fleet.apply(index, command).unwrap()));
        self.entries.push((index, encode_batch(&batch)));
    }

    /// Runs a rollout without a monitoring period: applies the spec, shifts the traffic, and completes the rollout.
    fn roll_out(&mut self, app: usize, port: u16) -> (AppName, GenerationId) {
        let json = format!(r#"{{"name":"app-{app}","listen":[0],"targets":["10.0.0.1:{port}"]}}"#);
        let spec = AppSpec::from_json(json.as_bytes()).unwrap();
        let name = spec.name.clone();
        let nodes = self.fleet.members.keys().copied();
        let placed: Vec<NodeId> = nodes.skip(app * REPLICAS % (NODES - REPLICAS)).take(REPLICAS).collect();
        let apps = vec![ApplyApp { spec, if_version: None, placed: placed.clone() }];
        self.write(vec![Change::ApplyApps { apps }]);
        let generation = GenerationId(self.fleet.index);
        for step in [Step::Shifting { since: Timestamp(1), percent: 100 }, Step::Done] {
            let steps = placed.iter().map(|node| (*node, step.clone())).collect();
            let (app, why) = (name.clone(), String::new());
            self.coordinate(Transition::Advance { app, generation, steps, why });
        }
        self.coordinate(Transition::Complete { app: name.clone(), generation });
        (name, generation)
    }

    fn coordinate(&mut self, transition: Transition) {
        self.write(vec![Change::Coordinate { term: 1, transition }]);
    }
}

/// One node's copy of the cluster state, decoded from the replicated bytes.
struct Learner {
    fleet: Arc<Fleet>,
    install_time: Duration,
    apply_time: Duration,
}

impl Learner {
    fn install(snapshot: &[u8]) -> Self {
        let started = Instant::now();
        let fleet = Arc::new(decode_fleet(snapshot).unwrap());
        Self { fleet, install_time: started.elapsed(), apply_time: Duration::ZERO }
    }

    /// Applies Raft log entries to this learner's cluster state, and returns the number of apps that changed.
    fn apply_entries(&mut self, entries: &[(u64, Vec<u8>)]) -> usize {
        let started = Instant::now();
        let before = self.fleet.clone();
        for (index, bytes) in entries {
            let Batch(commands) = decode_batch(bytes).unwrap();
            let fleet = Arc::make_mut(&mut self.fleet);
            commands.iter().for_each(|command| drop(fleet.apply(*index, command)));
        }
        let changed = self.fleet.apps_changed_since(&before).len();
        self.apply_time = started.elapsed();
        changed
    }
}

/// The median and the maximum, across all Raft learners in the test, of a duration measured on each.
fn median_and_max(learners: &[Learner], duration: impl Fn(&Learner) -> Duration) -> (Duration, Duration) {
    let mut times: Vec<Duration> = learners.iter().map(duration).collect();
    times.sort_unstable();
    (times[times.len() / 2], times[times.len() - 1])
}

fn leader(apps: usize) -> Leader {
    let mut leader = Leader { fleet: Fleet::default(), entries: Vec::new() };
    let (id, name) = (ClusterId("c1".to_owned()), "fra".to_owned());
    leader.write(vec![Change::InitCluster { id, name, member: member(1) }]);
    (2..=NODES).for_each(|node| leader.write(vec![Change::AddMember { member: member(node) }]));
    leader.write(vec![Change::TakeControl {
        term: 1,
        node: NodeId(1),
        day_offset: WallClockOffset::default(),
    }]);
    (0..apps).for_each(|app| drop(leader.roll_out(app, 80)));
    leader.entries.clear();
    leader
}

fn member(number: usize) -> Member {
    let name = format!("n{number}");
    Member { zone: format!("zone-{}", number % 3), ..flotilla_raft_store::testing::member(&name, "0.1.0") }
}

/// Runs a closure for every Raft learner in the test, in parallel on all CPUs, and returns the total elapsed time.
fn run_in_parallel<T: Send>(learners: &mut [T], work: impl Fn(&mut T) + Sync) -> Duration {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let started = Instant::now();
    thread::scope(|scope| {
        for part in learners.chunks_mut(learners.len().div_ceil(threads)) {
            scope.spawn(|| part.iter_mut().for_each(&work));
        }
    });
    started.elapsed()
}

/// Measures how long one change takes to reach a thousand Raft learners. Run it with `APPS=100 cargo test --release -p
/// flotilla-raft-store --test store -- learners:: --ignored --nocapture`.
#[test]
#[ignore = "a measurement"]
fn one_change_reaches_a_thousand_learners_within_a_second() {
    let apps = std::env::var("APPS").map_or(100, |text| text.parse().unwrap());
    let mut leader = leader(apps);
    let snapshot = encode_fleet(&leader.fleet);
    let (app, generation) = leader.roll_out(apps / 2, 81);
    let digest = leader.fleet.digest();

    let mut learners: Vec<Option<Learner>> = (0..NODES).map(|_| None).collect();
    let install_time = run_in_parallel(&mut learners, |learner| *learner = Some(Learner::install(&snapshot)));
    let apply_time = run_in_parallel(&mut learners, |learner| {
        assert_eq!(learner.as_mut().unwrap().apply_entries(&leader.entries), 1);
    });
    let learners: Vec<Learner> = learners.into_iter().flatten().collect();
    let bytes: usize = leader.entries.iter().map(|(_, entry)| entry.len()).sum();
    eprintln!(
        "{NODES} learners in one process, {apps} apps: snapshot of {} bytes in {install_time:.1?}, {} entries of {bytes} bytes in {apply_time:.1?}",
        snapshot.len(),
        leader.entries.len(),
    );
    let (snapshot_times, entry_times) = (
        median_and_max(&learners, |learner| learner.install_time),
        median_and_max(&learners, |learner| learner.apply_time),
    );
    eprintln!(
        "per learner, median and maximum: snapshot {:.1?}, {:.1?}; entries {:.1?}, {:.1?}",
        snapshot_times.0, snapshot_times.1, entry_times.0, entry_times.1
    );
    let mut serve = 0;
    for learner in learners {
        assert_eq!(learner.fleet.digest(), digest);
        let assigned = |node: &&NodeId| {
            let assigned = learner.fleet.assignment(**node, &app, generation);
            assigned.is_some_and(|assigned| assigned.desired == Desired::Serve)
        };
        serve += learner.fleet.members.keys().filter(assigned).count();
    }
    assert_eq!(serve, NODES * REPLICAS);
    assert!(apply_time < Duration::from_secs(1), "{apply_time:?}");
}
