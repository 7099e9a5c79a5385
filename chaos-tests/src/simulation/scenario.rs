//! The main simulation scenario: random faults, then a fault-free period in which users keep writing, then a wait until
//! the cluster converges. Last, one member at a time is half dead.

use std::{
    collections::BTreeSet,
    sync::{Arc, PoisonError, atomic::Ordering},
    time::Duration,
};

use flotilla_node::simulated::{Member, Verdict, convergence_error, profile};
use flotilla_raft_store::{ApplyResult, Availability, Change, NodeId, Reply, RequestId};
use flotilla_spec::{AppName, AppSpec};
use tokio::{task::JoinSet, time::Instant};

use super::{
    history::{History, RarePath, RunSummary},
    machine::{Environment, FIRST_NODE, Machine, StartMode},
    network::Host,
    users::{self, RunningMembers, write},
};

const MACHINES: u64 = 5;
const FAULT_STEPS: u32 = 60;
/// How long the simulated users keep changing apps after all injected faults have been cleared.
const FAULT_FREE_DURATION: Duration = Duration::from_secs(40);
/// How long the simulation waits for a node to leave the cluster. The wait can time out if other nodes are down and the
/// cluster therefore still needs the leaving node.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the simulated fleet may take to converge: several times the sum of all of an app's deadlines.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(900);
/// Time after the simulation's last injected fault by which all nodes have found the leader and unhealthy app replicas
/// have been replaced.
const RECOVERY_TIME: Duration = Duration::from_secs(30);

/// Time after the last injected fault in a simulation by which the leader must know the state of each node.
const REPORT_TIME: Duration = Duration::from_secs(10);

/// How long a half-dead member may pass for healthy: a leader notices it and steps down, and the next notices it again.
const NOTICE_BOUND: Duration = Duration::from_secs(25);
/// How long a rollout may take beside a half-dead member.
const ROLLOUT_BOUND: Duration = Duration::from_secs(45);

#[derive(Clone, Copy, Debug, PartialEq)]
enum HalfDead {
    HungDisk,
    SlowDisk,
    BlockedPort,
    NarrowLink,
}

struct Simulation {
    env: Environment,
    machines: Vec<Machine>,
    running: RunningMembers,
    last_fault: Instant,
    /// Apps that at least one node served after the last simulation step.
    served: BTreeSet<AppName>,
    /// Sequence number of the last write request that the simulated operator sent to the cluster.
    sequence: u64,
}

/// Runs the cluster simulation with random faults generated from `seed`, and panics if an invariant is violated. With
/// `verbose`, events are printed to stderr.
pub async fn run(seed: u64, verbose: bool) -> RunSummary {
    let env = Environment::new(seed, History::new(verbose));
    let random = env.random.clone();
    let mut simulation = Simulation {
        machines: Vec::new(),
        running: RunningMembers::default(),
        last_fault: env.started_at,
        served: BTreeSet::new(),
        sequence: 0,
        env,
    };
    simulation.form_cluster().await;
    let mut users = JoinSet::new();
    for number in 1..=2 {
        let (running, history) = (simulation.running.clone(), simulation.env.history.clone());
        users.spawn(users::run_user(running, history, random.clone(), format!("user-{number}")));
    }
    for _ in 0..FAULT_STEPS {
        simulation.inject_fault().await;
        let duration = random.duration_up_to(1_200);
        simulation.step(duration).await;
        simulation.replace_removed().await;
    }
    simulation.clear_faults().await;
    let busy_until = Instant::now() + FAULT_FREE_DURATION;
    while Instant::now() < busy_until {
        simulation.step(Duration::from_millis(200)).await;
        simulation.replace_removed().await;
    }
    users.shutdown().await;
    simulation.wait_for_convergence().await;
    for fault in [HalfDead::HungDisk, HalfDead::SlowDisk, HalfDead::BlockedPort, HalfDead::NarrowLink] {
        simulation.survive(fault).await;
        simulation.clear_faults().await;
        simulation.wait_for_convergence().await;
    }
    simulation.env.history.summary()
}

impl Simulation {
    /// Bootstraps the simulated cluster on its first machine, and joins the other machines to it.
    async fn form_cluster(&mut self) {
        let mut first = Machine::new(&self.env, "n1".to_owned(), 1, FIRST_NODE);
        first.start(&self.env, StartMode::Unchecked).await;
        self.machines.push(first);
        self.publish();
        while !self.members().iter().any(|member| member.fleet().cluster.controller.term > 0) {
            self.step(Duration::from_millis(100)).await;
        }
        for number in 2..=MACHINES {
            self.join(format!("n{number}"), number % 3 + 1).await;
        }
    }

    /// Adds a simulated machine with an empty disk, and joins its node to the cluster under the given name.
    async fn join(&mut self, name: String, zone: u64) {
        let member = profile(&name, &format!("z{zone}"));
        let result = self.write(Change::AddMember { member }).await;
        let Some(Ok(Reply::Member { node })) = result else {
            return self.env.history.log(&format!("{name} was not admitted: {result:?}"));
        };
        let mut machine = Machine::new(&self.env, name, zone, node);
        machine.start(&self.env, StartMode::Unchecked).await;
        self.machines.push(machine);
        self.publish();
    }

    /// Proposes a change to the fleet state as the simulated operator, and keeps the simulation running while waiting
    /// for the result.
    async fn write(&mut self, change: Change) -> Option<ApplyResult> {
        let mut result = self.start_write(change, 40);
        loop {
            if let Some(ended) = result.try_join_next() {
                return ended.unwrap();
            }
            self.step(Duration::from_millis(50)).await;
        }
    }

    fn start_write(&mut self, change: Change, attempts: u32) -> JoinSet<Option<ApplyResult>> {
        self.sequence += 1;
        let request = RequestId { client: "operator".to_owned(), sequence: self.sequence };
        let (running, history) = (self.running.clone(), self.env.history.clone());
        let mut result = JoinSet::new();
        result.spawn(async move { write(&running, &history, request, change, attempts).await });
        result
    }

    async fn inject_fault(&mut self) {
        let Environment { random, history, network, .. } = self.env.clone();
        let index = usize::try_from(random.below(self.machines.len() as u64)).unwrap();
        let kind = random.below(44);
        if kind < 34 {
            self.last_fault = Instant::now();
        }
        match kind {
            0..4 => self.machines[index].crash(&self.env).await,
            4..10 => self.restart(index).await,
            10..12 => {
                let isolated: BTreeSet<Host> =
                    self.machines.iter().map(|machine| machine.host).filter(|_| random.chance(40)).collect();
                history.log(&format!("partitioned: {isolated:?}"));
                network.partition(isolated);
            }
            12..15 => {
                history.log("partition healed");
                network.partition(BTreeSet::new());
                network.set_deaf(BTreeSet::new());
            }
            15..17 => network.set_loss(random.pick(&[0, 1, 10, 30])),
            17..21 => {
                let minutes = random.pick(&[-60, -1, 0, 1, 60, 100_000]);
                history.log(&format!("{}: the clock is {minutes} minutes ahead", self.machines[index].name));
                self.machines[index].clock_offset_ms.store(minutes * 60_000, Ordering::Relaxed);
            }
            21..24 => {
                let (healthy, rejects) = (random.chance(60), random.chance(20));
                if let Some(member) = self.machines[index].member() {
                    history.log(&format!(
                        "node {}: targets are healthy: {healthy}, ports are taken: {rejects}",
                        member.me()
                    ));
                    member.set_faults(healthy, rejects);
                }
            }
            24..26 => {
                let machine = &mut self.machines[index];
                machine.backup = Some(machine.disk.copy());
            }
            26..28 => self.restore(index).await,
            28 => self.replace(index).await,
            29..31 => {
                history.log(&format!("{} accepts no connections", self.machines[index].name));
                network.set_deaf([self.machines[index].host].into());
            }
            31..33 => {
                history.log(&format!("the disk of {} hangs", self.machines[index].name));
                self.machines[index].disk.hang(random.duration_up_to(20_000));
            }
            33 => network.set_duplicates(random.pick(&[0, 5])),
            34..37 => {
                let (from, to) = (self.machines[index].host, random.pick(&self.hosts()));
                network.set_distance(from, to, random.duration_up_to(60));
            }
            _ => {}
        }
        self.publish();
    }

    /// Checks that the healthy majority completes a rollout in time, and that the status shows the fault.
    async fn survive(&mut self, fault: HalfDead) {
        let (random, settled_by) = (self.env.random.clone(), Instant::now() + CONVERGENCE_TIMEOUT);
        while !self.reports_health() {
            assert!(Instant::now() < settled_by, "the status is not healthy without any fault");
            self.step(Duration::from_millis(500)).await;
        }
        let is_leader = |machine: &&Machine| machine.member().is_some_and(|member| member.reports_health());
        let leader = self.machines.iter().find(is_leader).unwrap();
        let any = &self.machines[usize::try_from(random.below(self.machines.len() as u64)).unwrap()];
        let victim = if random.chance(70) { leader } else { any };
        self.env.history.log(&format!("node {} is half dead: {fault:?}", victim.node));
        match fault {
            HalfDead::HungDisk => victim.disk.hang(CONVERGENCE_TIMEOUT),
            HalfDead::SlowDisk => victim.disk.set_latency(random.duration_up_to(6_000)),
            HalfDead::BlockedPort => self.env.network.set_deaf([victim.host].into()),
            HalfDead::NarrowLink => self.env.network.set_narrow(Some(victim.host)),
        }
        let (started, app) = (Instant::now(), AppName::parse("probe").unwrap());
        self.last_fault = started + ROLLOUT_BOUND;
        let spec = format!(
            r#"{{"name":"{app}","listen":[99],"targets":["10.0.0.1:{}"],"rollout":{{"strategy":"all_at_once","min_healthy":"1s"}}}}"#,
            self.sequence + 1
        );
        let change = leader.member().unwrap().place(AppSpec::from_json(spec.as_bytes()).unwrap());
        let (mut writing, mut is_complete) = (self.start_write(change, u32::MAX), false);
        while !is_complete || started.elapsed() < NOTICE_BOUND + REPORT_TIME {
            self.step(Duration::from_millis(250)).await;
            if let Some(result) = writing.try_join_next() {
                result.unwrap().unwrap().unwrap();
            }
            let fleet =
                self.members().iter().map(|member| member.fleet()).max_by_key(|fleet| fleet.index).unwrap();
            is_complete = writing.is_empty()
                && fleet.newest_rollout(&app).is_some_and(|(_, rollout)| rollout.state.is_finished());
            assert!(
                started.elapsed() < ROLLOUT_BOUND,
                "a rollout is late with {fault:?}; written: {}; {:?}",
                writing.is_empty(),
                fleet.newest_rollout(&app)
            );
            // A slow disk is no fault as long as the rollout is in time.
            let may_be_healthy = fault == HalfDead::SlowDisk || started.elapsed() < NOTICE_BOUND;
            assert!(may_be_healthy || !self.reports_health(), "the status is healthy with {fault:?}");
        }
    }

    fn reports_health(&self) -> bool {
        self.members().iter().any(|member| member.reports_health())
    }

    /// Starts the simulated node if it is stopped.
    async fn restart(&mut self, index: usize) {
        if self.machines[index].process.is_none() {
            self.machines[index].start(&self.env, StartMode::Unchecked).await;
        }
    }

    /// Restores a simulated node's disk from a backup while the node is down. Then runs the check that a real node runs
    /// at every start: its Raft log must reach the highest index that its peers have recorded for it. If the log is
    /// shorter, the node is removed and rejoins as a new node.
    async fn restore(&mut self, index: usize) {
        let Some(backup) = self.machines[index].backup.take().filter(|backup| !backup.is_empty()) else {
            return;
        };
        let node = self.machines[index].node;
        let others = self.machines.iter().filter(|other| other.node != node);
        let others: Vec<Arc<Member>> = others.filter_map(Machine::member).cloned().collect();
        // The stale-store check needs enough running peers.
        if others.len() * 2 < self.machines.len() {
            return;
        }
        self.machines[index].crash(&self.env).await;
        let high_water_mark = others.iter().map(|other| other.progress_of(node)).max().unwrap_or(0);
        let (backup_index, name) = (backup.last_index(), self.machines[index].name.clone());
        self.env
            .history
            .log(&format!("{name} is restored to index {backup_index}, down from {high_water_mark}"));
        if high_water_mark <= backup_index {
            self.machines[index].disk.restore(backup);
            return self.restart(index).await;
        }
        self.remove_node(index, Duration::ZERO, true).await;
    }

    /// Removes a simulated node from the cluster permanently, so that a new node replaces it.
    async fn replace(&mut self, index: usize) {
        if self.machines.iter().all(|machine| machine.process.is_some()) {
            self.remove_node(index, Duration::from_secs(20), false).await;
        }
    }

    async fn remove_node(&mut self, index: usize, deadline: Duration, cut: bool) {
        let (node, name) = (self.machines[index].node, self.machines[index].name.clone());
        self.publish();
        let leaves = Change::DrainNode { node, deadline, quiet: Duration::from_secs(1), leaves: true, cut };
        let result = self.write(leaves).await;
        self.env.history.log(&format!("{name} leaves: {result:?}"));
        if !matches!(result, Some(Ok(_))) {
            return;
        }
        let until = Instant::now() + LEAVE_TIMEOUT;
        while !self.has_left(node) && Instant::now() < until {
            self.step(Duration::from_millis(200)).await;
        }
    }

    /// Stops the simulated machines whose nodes can no longer be members, because their Raft store is stale or they
    /// were removed from the cluster, and joins replacement nodes.
    async fn replace_removed(&mut self) {
        let is_stale = |machine: &Machine| {
            matches!(machine.member().and_then(|member| member.verdict()), Some(Verdict::Rejoin { .. }))
        };
        if let Some(index) = self.machines.iter().position(is_stale) {
            self.env.history.reach(RarePath::Rejoin);
            self.remove_node(index, Duration::ZERO, true).await;
        }
        while let Some(index) = self.machines.iter().position(|machine| self.has_left(machine.node)) {
            let mut removed = self.machines.remove(index);
            removed.crash(&self.env).await;
            self.publish();
            let zone = self.env.random.below(3) + 1;
            self.join(format!("m{}", self.sequence), zone).await;
        }
    }

    fn has_left(&self, node: NodeId) -> bool {
        let left = |member: &Arc<Member>| {
            let fleet = member.fleet();
            fleet.members.get(&node).is_some_and(|member| member.availability == Availability::Left)
        };
        self.members().iter().any(left)
    }

    fn members(&self) -> Vec<Arc<Member>> {
        self.machines.iter().filter_map(Machine::member).cloned().collect()
    }

    fn hosts(&self) -> Vec<Host> {
        self.machines.iter().map(|machine| machine.host).collect()
    }

    fn publish(&self) {
        *self.running.lock().unwrap_or_else(PoisonError::into_inner) = self.members();
    }

    /// Runs one simulation step: advances time, lets every member reconcile and send its status report to its leader,
    /// and checks the invariants.
    async fn step(&mut self, duration: Duration) {
        tokio::time::sleep(duration).await;
        // These faults last.
        if self.machines.iter().any(|machine| self.env.network.is_deaf(machine.host) || machine.disk.hangs())
        {
            self.last_fault = self.last_fault.max(Instant::now());
        }
        self.env.exchange_reports(&self.machines);
        self.check();
    }

    fn check(&mut self) {
        let members = self.members();
        for (member, term) in members.iter().filter_map(|member| Some((member, member.leader_term()?))) {
            self.env.history.record_leader(term, member.me());
        }
        for member in &members {
            let has_diverged = matches!(member.verdict(), Some(Verdict::Rejoin { has_diverged: true, .. }));
            let differs = member.alarms().into_iter().find(|alarm| alarm.message.contains("different"));
            assert!(!has_diverged && differs.is_none(), "a false alarm on node {}: {differs:?}", member.me());
        }
        self.env.history.step();
        if let Some(violation) = self.env.history.violation() {
            panic!("{violation}");
        }
        let Some(fleet) = members.iter().map(|member| member.fleet()).max_by_key(|fleet| fleet.index) else {
            return;
        };
        let is_held =
            |app| fleet.newest_rollout(app).is_some_and(|(_, rollout)| rollout.is_kept_after_failure());
        if fleet.apps.keys().any(is_held) {
            self.env.history.reach(RarePath::HeldRollback);
        }
        let live_apps = fleet.apps.iter().filter(|(_, app)| !app.deleted && app.serving.is_some());
        let (served, unserved): (BTreeSet<_>, BTreeSet<_>) = live_apps
            .map(|(name, _)| name.clone())
            .partition(|name| members.iter().any(|member| member.serves(name)));
        for app in served.symmetric_difference(&self.served) {
            let assigned = fleet.members.keys().flat_map(|node| {
                fleet.assignments_of(*node, app).map(move |(generation, assignment)| {
                    format!("{node}: {generation} {:?}", assignment.desired)
                })
            });
            self.env.history.log(&format!(
                "{app} is served: {}; {}",
                served.contains(app),
                assigned.collect::<Vec<_>>().join(", ")
            ));
        }
        let since_last_fault = self.last_fault.elapsed();
        if since_last_fault >= REPORT_TIME {
            let dropped = unserved.intersection(&self.served).next();
            assert_eq!(dropped, None, "the app was removed from the last node that served it");
        }
        if since_last_fault >= RECOVERY_TIME {
            assert_eq!(unserved.first(), None, "no node serves the app, although nothing has failed");
        }
        self.served = served;
    }

    async fn clear_faults(&mut self) {
        self.env.history.log("all faults cleared");
        self.env.network.partition(BTreeSet::new());
        self.env.network.set_deaf(BTreeSet::new());
        self.env.network.set_narrow(None);
        self.env.network.set_loss(0);
        for machine in &self.machines {
            machine.disk.hang(Duration::ZERO);
            machine.disk.set_latency(Duration::ZERO);
        }
        self.last_fault = Instant::now();
        for index in 0..self.machines.len() {
            self.restart(index).await;
            self.machines[index].member().unwrap().set_faults(true, false);
        }
        self.publish();
    }

    async fn wait_for_convergence(&mut self) {
        let until = Instant::now() + CONVERGENCE_TIMEOUT;
        loop {
            self.step(Duration::from_secs(1)).await;
            self.replace_removed().await;
            let mut members = self.members();
            members.sort_by_key(|member| member.leader_term().is_none());
            let has_leader = members.first().is_some_and(|member| member.leader_term().is_some());
            let fleets: Vec<_> = members.iter().map(|member| (member.me(), member.fleet())).collect();
            let digests: BTreeSet<_> = fleets.iter().map(|(_, fleet)| fleet.digest()).collect();
            let indexes = || fleets.iter().map(|(node, fleet)| (node.0, fleet.index)).collect::<Vec<_>>();
            let reason = match convergence_error(&members) {
                _ if !has_leader => Some("no leader".to_owned()),
                Some(reason) => Some(reason),
                None => (digests.len() > 1).then(|| format!("the fleets differ, at {:?}", indexes())),
            };
            match reason {
                None => return,
                Some(reason) => assert!(Instant::now() < until, "the cluster did not converge: {reason}"),
            }
        }
    }
}
