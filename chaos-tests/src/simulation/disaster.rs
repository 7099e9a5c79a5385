//! Simulation scenarios that violate Raft's assumptions: several disks revert to an earlier state at once, disaster
//! recovery is forced on a node that is only partitioned from the cluster, or a replica is corrupt. In these scenarios
//! writes may be lost, but never silently, and replicas must raise an alarm if their states diverge.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use flotilla_api::v1::Rejoining;
use flotilla_node::simulated::{Member, Verdict, profile};
use flotilla_raft_store::{Change, ClusterId, Fleet, NodeId, Reply, RequestId};
use flotilla_spec::{AppName, AppSpec};
use tokio::time::Instant;

use super::{
    disk::{Disk, DurableState},
    history::{History, RarePath, RunSummary},
    machine::{Environment, FIRST_NODE, Machine, StartMode, poller},
    network::Host,
};

const STEP: Duration = Duration::from_millis(100);
/// In the simulation, how long the states of two running, connected Raft replicas may differ before one of the replicas
/// must raise a divergence alarm.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the cluster may take to converge once all machines are running and connected.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a simulated machine apart from its current Raft store: a snapshot of its disk, the earlier Raft stores
/// that it has archived, and any pending attempt to rejoin the cluster.
#[derive(Default)]
struct MachineRecords {
    /// A snapshot of the simulated machine's disk, with the cluster id and node id that the node had when it was taken.
    snapshot: Option<(DurableState, ClusterId, NodeId)>,
    /// The old Raft stores that the simulated node has archived each time it rejoined the cluster; the first is named
    /// `lost-1`.
    archived: Vec<DurableState>,
    /// The cluster that the simulated node is waiting to rejoin, and the state of that rejoin.
    rejoining: Option<(ClusterId, Rejoining)>,
}

struct Disaster {
    env: Environment,
    machines: Vec<Machine>,
    records: Vec<MachineRecords>,
    /// Apps created by acknowledged writes. At the end of the simulation, each must be in the cluster state, or the
    /// cluster must have reported its loss with an alarm about inconsistent Raft replicas.
    acknowledged: BTreeSet<AppName>,
    /// Apps whose writes were acknowledged and that must survive the simulated disaster. If one is missing from the
    /// cluster state afterwards, the test fails, even if the cluster has raised an alarm about the lost data.
    protected: BTreeSet<AppName>,
    is_partitioned: bool,
    /// When the histories of two simulated Raft replicas diverged, if they have and no node has raised an alarm about
    /// it yet.
    undetected_since: Option<Instant>,
    sequence: u64,
}

/// Runs the Raft disaster simulation that `seed` selects, and panics if an invariant is violated. With `verbose`,
/// events are printed to stderr.
pub async fn run(seed: u64, verbose: bool) -> RunSummary {
    let env = Environment::new(seed, History::forking(verbose));
    let random = env.random.clone();
    let mut run = Disaster {
        env,
        machines: Vec::new(),
        records: Vec::new(),
        acknowledged: BTreeSet::new(),
        protected: BTreeSet::new(),
        is_partitioned: false,
        undetected_since: None,
        sequence: 0,
    };
    run.form_cluster(random.pick(&[3, 3, 5])).await;
    match seed % 8 {
        0 => run.corrupt_a_replica().await,
        1..4 => run.recover_in_a_partition().await,
        4 => run.restore_the_first_voter().await,
        _ => run.restore_disks().await,
    }
    run.heal().await;
    run.check_writes();
    run.env.history.summary()
}

impl Disaster {
    async fn form_cluster(&mut self, size: usize) {
        for number in (1..).take(size) {
            let machine = Machine::new(&self.env, format!("n{number}"), number, FIRST_NODE);
            self.machines.push(Machine { host: Host(number), ..machine });
            self.records.push(MachineRecords::default());
        }
        self.machines[0].start(&self.env, StartMode::Unchecked).await;
        while self.members().iter().all(|member| member.fleet().cluster.controller.term == 0) {
            self.step(STEP).await;
        }
        let snapshot_before = 1 + self.below(2);
        for index in 1..size {
            if index == snapshot_before {
                let first = &self.machines[0];
                self.records[0].snapshot = Some((first.disk.copy(), first.cluster.clone(), first.node));
            }
            while !self.join(index, self.members()[0].clone(), None).await {}
        }
        self.run_for(Duration::from_secs(5)).await;
    }

    /// Simulates restoring a cluster from inconsistent backups: takes disk snapshots at different times, restores most
    /// machines from their own snapshot, and starts them in random order.
    async fn restore_disks(&mut self) {
        let random = self.env.random.clone();
        let (size, snapshot_percent) = (self.machines.len(), random.pick(&[15, 50]));
        for round in 0..6 {
            for index in (0..size).filter(|_| round == 0 || random.chance(snapshot_percent)) {
                let machine = &self.machines[index];
                self.records[index].snapshot =
                    Some((machine.disk.copy(), machine.cluster.clone(), machine.node));
            }
            if random.chance(25) {
                self.restart(self.random_machine(), random.duration_up_to(6_000)).await;
            }
            self.write().await;
            self.run_for(random.duration_up_to(1_500)).await;
        }
        let restored: Vec<usize> = (0..size).filter(|_| random.chance(75)).collect();
        for &index in &restored {
            self.machines[index].crash(&self.env).await;
            let machine = &mut self.machines[index];
            let (stored, cluster, node) = self.records[index].snapshot.take().unwrap();
            self.env.history.log(&format!("{} is restored to index {}", machine.name, stored.last_index()));
            machine.disk.restore(stored);
            (machine.cluster, machine.node) = (cluster, node);
        }
        for index in (0..size).filter(|_| random.chance(50)) {
            self.machines[index].crash(&self.env).await;
        }
        // A write that no disk still records as committed was destroyed by the restore itself.
        let fleets: Vec<_> =
            self.machines.iter().map(|machine| machine.disk.copy().committed_fleet()).collect();
        self.acknowledged.retain(|app| fleets.iter().any(|fleet| fleet.apps.contains_key(app)));
        if random.chance(30) {
            self.partition([self.machines[self.random_machine()].host].into());
        }
        for _ in 0..2 * size {
            self.start(self.random_machine()).await;
            self.run_for(random.duration_up_to(5_000)).await;
            self.write().await;
        }
    }

    /// Restores the first machine to a time when it was the only voter. It elects itself and accepts a write, and then
    /// the others start one by one. They are a majority, so none of their writes may be lost.
    async fn restore_the_first_voter(&mut self) {
        self.write().await;
        self.protected.clone_from(&self.acknowledged);
        self.run_for(Duration::from_secs(1)).await;
        for machine in &mut self.machines {
            machine.crash(&self.env).await;
        }
        self.machines[0].disk.restore(self.records[0].snapshot.take().unwrap().0);
        for index in 0..self.machines.len() {
            self.start(index).await;
            self.run_for(self.env.random.duration_up_to(12_000)).await;
            self.write().await;
        }
    }

    /// Isolates a minority of the machines and forces a cluster recovery on one. Both sides of the partition accept writes,
    /// and nodes restart before and after the partition heals.
    async fn recover_in_a_partition(&mut self) {
        let random = self.env.random.clone();
        self.write().await;
        let isolated = self.random_machine();
        let minority =
            self.machines.iter().cycle().skip(isolated).take(1 + self.below(self.machines.len() / 2));
        self.partition(minority.map(|machine| machine.host).collect());
        self.run_for(Duration::from_secs(6)).await;
        if random.chance(50) {
            self.write().await;
        }
        let original = self.machines[isolated].cluster.clone();
        self.recover(isolated).await;
        let heals_at = random.below(5);
        for round in 0..6 {
            if round == heals_at {
                self.partition(BTreeSet::new());
            }
            self.run_for(random.duration_up_to(4_000)).await;
            if random.chance(60)
                && let Some((app, cluster)) = self.write().await
                && cluster == original
            {
                self.protected.insert(app);
                // The followers learn that it is committed.
                self.run_for(Duration::from_secs(1)).await;
            }
            if random.chance(40) {
                self.restart(self.random_machine(), random.duration_up_to(12_000)).await;
            }
        }
    }

    /// Corrupts one Raft replica, so that its state differs from the result of applying its log. That replica may
    /// become the next leader.
    async fn corrupt_a_replica(&mut self) {
        self.write().await;
        self.run_for(Duration::from_secs(1)).await;
        let corrupt = self.random_machine();
        for machine in &mut self.machines {
            machine.crash(&self.env).await;
        }
        self.machines[corrupt].disk.update(DurableState::corrupt);
        for index in 0..self.machines.len() {
            self.start(index).await;
        }
        assert!(self.converges().await, "the replicas still differ");
        let fleet = self.members()[0].fleet();
        let alarmed_nodes: Vec<_> = fleet.recovery.alarms.values().map(|alarm| &alarm.node).collect();
        assert_eq!((alarmed_nodes, &*fleet.cluster.name), (vec![&self.machines[corrupt].name], "sim"));
    }

    /// Ends all faults in the simulated cluster: starts all machines and removes network partitions. If the nodes then
    /// fail to converge because their Raft stores are inconsistent, runs the recovery procedure that their alarm
    /// message recommends to operators.
    async fn heal(&mut self) {
        self.partition(BTreeSet::new());
        for index in 0..self.machines.len() {
            self.start(index).await;
        }
        if self.converges().await {
            return;
        }
        let alarms: Vec<_> = self.members().iter().flat_map(|member| member.alarms()).collect();
        let suggests = |command| alarms.iter().any(|alarm| alarm.message.contains(command));
        if suggests("cluster recover") {
            let running = (0..self.machines.len()).filter(|index| self.machines[*index].process.is_some());
            let newest = running.max_by_key(|index| self.machines[*index].disk.copy().last_index()).unwrap();
            self.recover(newest).await;
        } else {
            assert!(suggests("cluster rejoin"), "the cluster stays split, and no alarm helps: {alarms:?}");
            self.discard_one_side().await;
        }
        assert!(self.converges().await, "the cluster stays split after the operator has followed {alarms:?}");
    }

    /// Runs `cluster rejoin` on each node of the cluster to discard, one at a time. The original cluster is kept if it
    /// has a leader.
    async fn discard_one_side(&mut self) {
        self.env.history.reach(RarePath::ManualRejoin);
        let leaders = self.members().into_iter().filter(|member| member.leader_term().is_some());
        let clusters = leaders.map(|leader| leader.identity().cluster.clone());
        let kept = clusters.min_by_key(|cluster| cluster.0.len()).expect("one side has a leader");
        for index in 0..self.machines.len() {
            let machine = &self.machines[index];
            let Some(process) = machine.process.as_ref().filter(|_| machine.cluster != kept) else {
                continue;
            };
            let (member, poller) = (process.member.clone(), poller(&process.transport, self.seeds()));
            let verdict = self.step_until(member.rejoin(&poller)).await;
            drop(member);
            self.archive_store(index, verdict.expect("`cluster rejoin` finds the other cluster")).await;
            self.run_for(Duration::from_secs(5)).await;
        }
    }

    fn seeds(&self) -> Vec<String> {
        self.machines.iter().map(|machine| format!("{}:7400", machine.name)).collect()
    }

    async fn converges(&mut self) -> bool {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        while Instant::now() < deadline {
            self.run_for(Duration::from_secs(1)).await;
            let members = self.members();
            let digests: BTreeSet<_> = members.iter().map(|member| member.fleet().state_digest()).collect();
            let is_settled = |member: &Arc<Member>| member.alarms().iter().all(|alarm| alarm.id != 0);
            if members.len() == self.machines.len()
                && digests.len() == 1
                && members.iter().all(is_settled)
                && members.iter().any(|member| member.leader_term().is_some())
            {
                return true;
            }
        }
        false
    }

    /// Checks that no acknowledged write is silently lost. Each write must be in the cluster state, or else in a Raft
    /// store that a node archived because its log had diverged from the cluster's. In the second case an alarm must
    /// name that store, so that an operator can see the write with `node diff`.
    fn check_writes(&self) {
        let fleet = self.members()[0].fleet();
        let lost_in = |node: &str, store: &str| {
            let index = self.machines.iter().position(|machine| machine.name == node).unwrap();
            let number: usize = store.strip_prefix("lost-").unwrap().parse().unwrap();
            self.records[index].archived[number - 1].latest_fleet().lost_changes(&fleet).specs
        };
        let alarms = fleet.recovery.alarms.values();
        let reported: BTreeSet<AppName> = alarms
            .flat_map(|alarm| lost_in(&alarm.node, &alarm.store))
            .map(|spec| spec.name.clone())
            .collect();
        for app in self.acknowledged.iter().filter(|app| !fleet.apps.contains_key(*app)) {
            assert!(reported.contains(app), "{app} was acknowledged, and is lost without an alarm");
            assert!(
                !self.protected.contains(app),
                "{app} was acknowledged by the original quorum, but its state was discarded"
            );
        }
    }

    /// Simulates a client write: creates a new app through a random one of the nodes that currently act as Raft leader.
    /// Returns the app's name and the id of the cluster that acknowledged the write.
    async fn write(&mut self) -> Option<(AppName, ClusterId)> {
        let leaders: Vec<_> =
            self.members().into_iter().filter(|member| member.leader_term().is_some()).collect();
        let leader = leaders.get(self.below(leaders.len().max(1)))?.clone();
        let number = self.sequence + 1;
        let json =
            format!(r#"{{"name":"w{number}","listen":[{}],"targets":["10.0.0.1:80"]}}"#, 1_000 + number);
        let spec = AppSpec::from_json(json.as_bytes()).unwrap();
        let (app, cluster) = (spec.name.clone(), leader.identity().cluster.clone());
        let response = self.propose(&leader, leader.place(spec)).await;
        self.env.history.log(&format!(
            "apply {app} at node {} of {cluster}: {}",
            leader.me(),
            response.is_some()
        ));
        response?;
        self.env.history.acknowledge("operator", number, 0);
        self.acknowledged.insert(app.clone());
        Some((app, cluster))
    }

    async fn propose(&mut self, leader: &Member, change: Change) -> Option<Reply> {
        self.sequence += 1;
        let request = RequestId { client: "operator".to_owned(), sequence: self.sequence };
        self.step_until(leader.propose(request, change)).await?.ok()
    }

    async fn recover(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        self.env.history.log(&format!("{} is recovered", machine.name));
        machine.crash(&self.env).await;
        machine.cluster = ClusterId(format!("{}r", machine.cluster));
        let stored = machine.disk.copy();
        machine.disk.restore(stored.recovered(&machine.identity(), self.env.now()));
        self.records[index].archived.push(stored);
        machine.start(&self.env, StartMode::Unchecked).await;
    }

    async fn restart(&mut self, index: usize, after: Duration) {
        self.machines[index].crash(&self.env).await;
        self.run_for(after).await;
        self.start(index).await;
    }

    /// Starts a simulated node, unless it is already running or is waiting to rejoin the cluster.
    async fn start(&mut self, index: usize) {
        if self.machines[index].process.is_some() || self.records[index].rejoining.is_some() {
            return;
        }
        let seeds = self.seeds();
        let (env, mut machine) = (self.env.clone(), self.machines.remove(index));
        let verdict = self.step_until(machine.start(&env, StartMode::Checked(seeds))).await;
        self.machines.insert(index, machine);
        if let Some(verdict) = verdict {
            self.archive_store(index, verdict).await;
        }
    }

    async fn archive_store(&mut self, index: usize, verdict: Verdict) {
        let (machine, records) = (&mut self.machines[index], &mut self.records[index]);
        self.env.history.log(&format!("{}: {verdict:?}", machine.name));
        let Verdict::Rejoin { cluster, has_diverged } = verdict else {
            panic!("{}: {verdict:?}", machine.name)
        };
        machine.crash(&self.env).await;
        records.archived.push(machine.disk.copy());
        machine.disk = Disk::new(self.env.random.clone());
        let diverged_store = has_diverged.then(|| format!("lost-{}", records.archived.len()));
        records.rejoining = Some((cluster, Rejoining { former: machine.node.0, diverged_store }));
    }

    async fn rejoin(&mut self, index: usize) {
        let Some((wanted, rejoining)) = self.records[index].rejoining.clone() else { return };
        let (host, former) = (self.machines[index].host, self.machines[index].cluster.clone());
        let reachable = self.machines.iter().filter(|other| self.env.network.delivers(host, other.host));
        let leaders: Vec<_> =
            reachable.filter_map(Machine::member).filter(|member| member.leader_term().is_some()).collect();
        let is_wanted =
            |fleet: &Fleet| fleet.cluster.id == wanted || fleet.cluster.formerly.contains(&wanted);
        let of_wanted = leaders
            .iter()
            .filter(|leader| is_wanted(&leader.fleet()))
            .max_by_key(|leader| (leader.identity().cluster == wanted, leader.leader_term()));
        let leader = of_wanted.or_else(|| leaders.iter().find(|leader| leader.identity().cluster == former));
        if let Some(leader) = leader.map(|leader| Arc::clone(leader))
            && self.join(index, leader, Some(rejoining)).await
        {
            self.env.history.reach(RarePath::Rejoin);
        }
    }

    async fn join(&mut self, index: usize, leader: Arc<Member>, rejoining: Option<Rejoining>) -> bool {
        let member = profile(&self.machines[index].name, &self.machines[index].zone);
        let response = self.propose(&leader, leader.admit(member, rejoining.clone())).await;
        let Some(Reply::Member { node }) = response else { return false };
        if rejoining.is_some_and(|rejoining| leader.is_provisional(node, &rejoining)) {
            return false;
        }
        (self.machines[index].cluster, self.machines[index].node) = (leader.identity().cluster.clone(), node);
        self.records[index].rejoining = None;
        self.start(index).await;
        true
    }

    /// Advances simulated time by `duration`. During that time, a node that detects that its Raft store is inconsistent
    /// with those of its peers archives its store and rejoins the cluster.
    async fn run_for(&mut self, duration: Duration) {
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline {
            self.step(STEP).await;
            for index in 0..self.machines.len() {
                if let Some(verdict) = self.machines[index].member().and_then(|member| member.verdict()) {
                    self.archive_store(index, verdict).await;
                }
                self.rejoin(index).await;
            }
        }
    }

    /// Waits for `future` while the simulated cluster members keep sending status reports to the leader.
    async fn step_until<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            match tokio::time::timeout(STEP, &mut future).await {
                Ok(output) => return output,
                Err(_) => self.step(Duration::ZERO).await,
            }
        }
    }

    async fn step(&mut self, duration: Duration) {
        tokio::time::sleep(duration).await;
        self.env.exchange_reports(&self.machines);
        self.env.history.step();
        if let Some(violation) = self.env.history.violation() {
            panic!("{violation}");
        }
        let members = self.members();
        let quiet: Vec<_> =
            members.iter().filter(|member| member.alarms().iter().all(|alarm| alarm.id != 0)).collect();
        let differ = |one: &Member, other: &Member| {
            let (one, other) = (one.fleet(), other.fleet());
            let lacks_history =
                one.newest_event().is_some_and(|event| one.index <= other.index && other.lacks_event(event));
            lacks_history
                || (one.index == other.index && (&one.cluster, &one.apps) != (&other.cluster, &other.apps))
        };
        let is_undetected =
            !self.is_partitioned && quiet.iter().any(|one| quiet.iter().any(|other| differ(one, other)));
        self.undetected_since = is_undetected.then(|| self.undetected_since.unwrap_or_else(Instant::now));
        let lasted = self.undetected_since.map(|since| since.elapsed());
        assert!(lasted < Some(DETECTION_TIMEOUT), "replicas have differed for {lasted:?} without an alarm");
    }

    fn partition(&mut self, isolated: BTreeSet<Host>) {
        self.env.history.log(&format!("partitioned: {isolated:?}"));
        self.is_partitioned = !isolated.is_empty();
        self.env.network.partition(isolated);
    }

    fn members(&self) -> Vec<Arc<Member>> {
        self.machines.iter().filter_map(Machine::member).cloned().collect()
    }

    fn random_machine(&self) -> usize {
        self.below(self.machines.len())
    }

    fn below(&self, count: usize) -> usize {
        usize::try_from(self.env.random.below(count as u64)).unwrap()
    }
}
