//! A run in which Raft's assumptions break: several disks go back in time at once, a node is recovered while it is only
//! cut off, or a replica is corrupt. Writes may be lost then, but never silently, and replicas must not differ without an alarm.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use flotilla_api::v1::Rejoining;
use flotilla_node::simulated::{Member, Verdict, profile};
use flotilla_raft_store::{Change, ClusterId, Fleet, NodeId, Reply, RequestId};
use flotilla_spec::{AppName, AppSpec};
use tokio::time::Instant;

use super::{
    disk::{Disk, Kept},
    history::{History, Outcome},
    machine::{FIRST, Ground, Machine, Start},
    network::{Host, Network},
    random::Random,
};

const STEP: Duration = Duration::from_millis(100);
/// Replicas that run and reach each other may differ for so long before one of them raises an alarm.
const NOTICED_WITHIN: Duration = Duration::from_secs(10);
/// How long the cluster gets to become one again, once all machines run and reach each other.
const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// What belongs to a machine beside its current store.
#[derive(Default)]
struct Records {
    /// An older state of the disk, with the ids that the node had then.
    snapshot: Option<(Kept, ClusterId, NodeId)>,
    /// Stores that were set aside; `lost-1` is the first.
    set_aside: Vec<Kept>,
    /// The cluster that the node waits to be admitted to.
    rejoining: Option<(ClusterId, Rejoining)>,
}

struct Disaster {
    ground: Ground,
    machines: Vec<Machine>,
    records: Vec<Records>,
    /// Acknowledged writes, each of which has made an app, that must be in the fleet in the end or under an alarm.
    accountable: BTreeSet<AppName>,
    /// Those of them that must be in the fleet.
    protected: BTreeSet<AppName>,
    is_partitioned: bool,
    /// Since when two replicas have differed without an alarm.
    unnoticed_since: Option<Instant>,
    sequence: u64,
}

/// Panics with what went wrong. `told`: what happens goes to stderr.
pub async fn run(seed: u64, told: bool) -> Outcome {
    let random = Random::new(seed);
    let ground = Ground {
        random: random.clone(),
        history: History::forking(told),
        network: Network::new(random.clone()),
        began: Instant::now(),
    };
    let mut run = Disaster {
        ground,
        machines: Vec::new(),
        records: Vec::new(),
        accountable: BTreeSet::new(),
        protected: BTreeSet::new(),
        is_partitioned: false,
        unnoticed_since: None,
        sequence: 0,
    };
    run.form(random.pick(&[3, 3, 5])).await;
    match seed % 8 {
        0 => run.corrupt_a_replica().await,
        1..4 => run.recover_in_a_partition().await,
        _ => run.restore_disks().await,
    }
    run.heal().await;
    run.check_writes();
    run.ground.history.outcome()
}

impl Disaster {
    async fn form(&mut self, size: usize) {
        for number in (1..).take(size) {
            let machine = Machine::new(&self.ground, format!("n{number}"), number, FIRST);
            self.machines.push(Machine { host: Host(number), ..machine });
            self.records.push(Records::default());
        }
        self.machines[0].start(&self.ground, Start::Unchecked).await;
        while self.members().iter().all(|member| member.fleet().cluster.controller.term == 0) {
            self.pass(STEP).await;
        }
        for which in 1..size {
            while !self.join(which, self.members()[0].clone(), None).await {}
        }
        self.live(Duration::from_secs(5)).await;
    }

    /// Snapshots of different ages are taken. Most machines are put back to theirs, and start in any order.
    async fn restore_disks(&mut self) {
        let random = self.ground.random.clone();
        let (size, takes) = (self.machines.len(), random.pick(&[15, 50]));
        for round in 0..6 {
            for which in (0..size).filter(|_| round == 0 || random.chance(takes)) {
                let machine = &self.machines[which];
                self.records[which].snapshot =
                    Some((machine.disk.copy(), machine.cluster.clone(), machine.node));
            }
            if random.chance(25) {
                self.restart(self.any(), random.within(6_000)).await;
            }
            self.write().await;
            self.live(random.within(1_500)).await;
        }
        let restored: Vec<usize> = (0..size).filter(|_| random.chance(75)).collect();
        for &which in &restored {
            self.machines[which].crash(&self.ground).await;
            let machine = &mut self.machines[which];
            let (kept, cluster, node) = self.records[which].snapshot.take().unwrap();
            self.ground.history.tell(&format!("{} is put back to {}", machine.name, kept.reached()));
            machine.disk.put_back(kept);
            (machine.cluster, machine.node) = (cluster, node);
        }
        for which in (0..size).filter(|_| random.chance(50)) {
            self.machines[which].crash(&self.ground).await;
        }
        // What no disk knows to be committed any more, the restore itself has destroyed.
        let fleets: Vec<_> =
            self.machines.iter().map(|machine| machine.disk.copy().committed_fleet()).collect();
        self.accountable.retain(|app| fleets.iter().any(|fleet| fleet.apps.contains_key(app)));
        if random.chance(30) {
            self.partition([self.machines[self.any()].host].into());
        }
        for _ in 0..2 * size {
            self.start(self.any()).await;
            self.live(random.within(5_000)).await;
            self.write().await;
        }
    }

    /// One machine is cut off and recovered. Both sides take writes, and nodes restart before and after they meet again.
    async fn recover_in_a_partition(&mut self) {
        let random = self.ground.random.clone();
        self.write().await;
        let alone = self.any();
        self.partition([self.machines[alone].host].into());
        self.live(Duration::from_secs(6)).await;
        if random.chance(50) {
            self.write().await;
        }
        let original = self.machines[alone].cluster.clone();
        self.recover(alone).await;
        let heals_at = random.below(5);
        for round in 0..6 {
            if round == heals_at {
                self.partition(BTreeSet::new());
            }
            self.live(random.within(4_000)).await;
            if random.chance(60)
                && let Some((app, cluster)) = self.write().await
                && cluster == original
            {
                self.protected.insert(app);
                // The followers learn that it is committed.
                self.live(Duration::from_secs(1)).await;
            }
            if random.chance(40) {
                self.restart(self.any(), random.within(12_000)).await;
            }
        }
    }

    /// One replica has another state than its log leads to. It may be the one that is elected next.
    async fn corrupt_a_replica(&mut self) {
        self.write().await;
        self.live(Duration::from_secs(1)).await;
        let corrupt = self.any();
        for machine in &mut self.machines {
            machine.crash(&self.ground).await;
        }
        self.machines[corrupt].disk.change(Kept::corrupt);
        for which in 0..self.machines.len() {
            self.start(which).await;
        }
        assert!(self.becomes_one().await, "the replicas still differ");
        let fleet = self.members()[0].fleet();
        let blamed: Vec<_> = fleet.recovery.alarms.values().map(|alarm| &alarm.node).collect();
        assert_eq!((blamed, &*fleet.cluster.name), (vec![&self.machines[corrupt].name], "sim"));
    }

    /// All machines run and reach each other. If that does not end the alarm, an operator does what it says.
    async fn heal(&mut self) {
        self.partition(BTreeSet::new());
        for which in 0..self.machines.len() {
            self.start(which).await;
        }
        if self.becomes_one().await {
            return;
        }
        let alarms: Vec<_> = self.members().iter().flat_map(|member| member.alarms()).collect();
        let names_recover = alarms.iter().any(|alarm| alarm.message.contains("cluster recover"));
        assert!(names_recover, "the cluster stays split, and no alarm says to recover it: {alarms:?}");
        let running = (0..self.machines.len()).filter(|which| self.machines[*which].process.is_some());
        let newest = running.max_by_key(|which| self.machines[*which].disk.copy().reached()).unwrap();
        self.recover(newest).await;
        assert!(self.becomes_one().await, "the cluster stays split after a recovery");
    }

    async fn becomes_one(&mut self) -> bool {
        let deadline = Instant::now() + HEALED_WITHIN;
        while Instant::now() < deadline {
            self.live(Duration::from_secs(1)).await;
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

    /// Every write is in the fleet, or an alarm names a store from which `node diff` prints it.
    fn check_writes(&self) {
        let fleet = self.members()[0].fleet();
        let lost_in = |node: &str, store: &str| {
            let which = self.machines.iter().position(|machine| machine.name == node).unwrap();
            let number: usize = store.strip_prefix("lost-").unwrap().parse().unwrap();
            self.records[which].set_aside[number - 1].whole_fleet().lost_changes(&fleet).specs
        };
        let alarms = fleet.recovery.alarms.values();
        let reported: BTreeSet<AppName> = alarms
            .flat_map(|alarm| lost_in(&alarm.node, &alarm.store))
            .map(|spec| spec.name.clone())
            .collect();
        for app in self.accountable.iter().filter(|app| !fleet.apps.contains_key(*app)) {
            assert!(reported.contains(app), "{app} was acknowledged, and is lost without an alarm");
            assert!(
                !self.protected.contains(app),
                "{app} was acknowledged by the quorum, which then gave way"
            );
        }
    }

    /// Applies a new app at any leader. Returns it with the id of the cluster that has acknowledged it.
    async fn write(&mut self) -> Option<(AppName, ClusterId)> {
        let leaders: Vec<_> =
            self.members().into_iter().filter(|member| member.leader_term().is_some()).collect();
        let leader = leaders.get(self.below(leaders.len().max(1)))?.clone();
        let number = self.sequence + 1;
        let json =
            format!(r#"{{"name":"w{number}","listen":[{}],"targets":["10.0.0.1:80"]}}"#, 1_000 + number);
        let spec = AppSpec::from_json(json.as_bytes()).unwrap();
        let (app, cluster) = (spec.name.clone(), leader.identity().cluster.clone());
        let answer = self.propose(&leader, leader.place(spec)).await;
        self.ground.history.tell(&format!(
            "apply {app} at node {} of {cluster}: {}",
            leader.me(),
            answer.is_some()
        ));
        answer?;
        self.ground.history.acknowledge("operator", number, 0);
        self.accountable.insert(app.clone());
        Some((app, cluster))
    }

    async fn propose(&mut self, leader: &Member, change: Change) -> Option<Reply> {
        self.sequence += 1;
        let request = RequestId { client: "operator".to_owned(), sequence: self.sequence };
        self.during(leader.propose(request, change)).await?.ok()
    }

    async fn recover(&mut self, which: usize) {
        let machine = &mut self.machines[which];
        self.ground.history.tell(&format!("{} is recovered", machine.name));
        machine.crash(&self.ground).await;
        machine.cluster = ClusterId(format!("{}r", machine.cluster));
        let kept = machine.disk.copy();
        machine.disk.put_back(kept.recovered(&machine.identity(), self.ground.now()));
        self.records[which].set_aside.push(kept);
        machine.start(&self.ground, Start::Unchecked).await;
    }

    async fn restart(&mut self, which: usize, after: Duration) {
        self.machines[which].crash(&self.ground).await;
        self.live(after).await;
        self.start(which).await;
    }

    /// Starts the node, unless it runs or waits to be admitted.
    async fn start(&mut self, which: usize) {
        if self.machines[which].process.is_some() || self.records[which].rejoining.is_some() {
            return;
        }
        let seeds = self.machines.iter().map(|machine| format!("{}:7400", machine.name)).collect();
        let (ground, mut machine) = (self.ground.clone(), self.machines.remove(which));
        let verdict = self.during(machine.start(&ground, Start::Checked(seeds))).await;
        self.machines.insert(which, machine);
        if let Some(verdict) = verdict {
            self.set_aside(which, verdict).await;
        }
    }

    async fn set_aside(&mut self, which: usize, verdict: Verdict) {
        let (machine, records) = (&mut self.machines[which], &mut self.records[which]);
        self.ground.history.tell(&format!("{}: {verdict:?}", machine.name));
        let Verdict::Rejoin { cluster, has_diverged } = verdict else {
            panic!("{}: {verdict:?}", machine.name)
        };
        machine.crash(&self.ground).await;
        records.set_aside.push(machine.disk.copy());
        machine.disk = Disk::new(self.ground.random.clone());
        let diverged_store = has_diverged.then(|| format!("lost-{}", records.set_aside.len()));
        records.rejoining = Some((cluster, Rejoining { former: machine.node.0, diverged_store }));
    }

    async fn rejoin(&mut self, which: usize) {
        let Some((wanted, rejoining)) = self.records[which].rejoining.clone() else { return };
        let (host, former) = (self.machines[which].host, self.machines[which].cluster.clone());
        let reached = self.machines.iter().filter(|other| self.ground.network.passes(host, other.host));
        let leaders: Vec<_> =
            reached.filter_map(Machine::member).filter(|member| member.leader_term().is_some()).collect();
        let is_wanted =
            |fleet: &Fleet| fleet.cluster.id == wanted || fleet.cluster.formerly.contains(&wanted);
        let of_wanted = leaders
            .iter()
            .filter(|leader| is_wanted(&leader.fleet()))
            .max_by_key(|leader| leader.leader_term());
        let leader = of_wanted.or_else(|| leaders.iter().find(|leader| leader.identity().cluster == former));
        if let Some(leader) = leader.map(|leader| Arc::clone(leader)) {
            self.join(which, leader, Some(rejoining)).await;
        }
    }

    async fn join(&mut self, which: usize, leader: Arc<Member>, rejoining: Option<Rejoining>) -> bool {
        let member = profile(&self.machines[which].name, &self.machines[which].zone);
        let answer = self.propose(&leader, leader.admit(member, rejoining)).await;
        let Some(Reply::Member { node }) = answer else { return false };
        (self.machines[which].cluster, self.machines[which].node) = (leader.identity().cluster.clone(), node);
        self.records[which].rejoining = None;
        self.start(which).await;
        true
    }

    /// Time passes, and nodes do what their checks decide.
    async fn live(&mut self, time: Duration) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            self.pass(STEP).await;
            for which in 0..self.machines.len() {
                if let Some(verdict) = self.machines[which].member().and_then(|member| member.verdict()) {
                    self.set_aside(which, verdict).await;
                }
                self.rejoin(which).await;
            }
        }
    }

    /// Waits for `future` while the members keep reporting.
    async fn during<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            match tokio::time::timeout(STEP, &mut future).await {
                Ok(output) => return output,
                Err(_) => self.pass(Duration::ZERO).await,
            }
        }
    }

    async fn pass(&mut self, time: Duration) {
        tokio::time::sleep(time).await;
        self.ground.exchange_reports(&self.machines);
        self.ground.history.step();
        if let Some(fault) = self.ground.history.fault() {
            panic!("{fault}");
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
        let is_unnoticed =
            !self.is_partitioned && quiet.iter().any(|one| quiet.iter().any(|other| differ(one, other)));
        self.unnoticed_since = is_unnoticed.then(|| self.unnoticed_since.unwrap_or_else(Instant::now));
        let lasted = self.unnoticed_since.map(|since| since.elapsed());
        assert!(lasted < Some(NOTICED_WITHIN), "replicas have differed for {lasted:?} without an alarm");
    }

    fn partition(&mut self, island: BTreeSet<Host>) {
        self.ground.history.tell(&format!("cut off: {island:?}"));
        self.is_partitioned = !island.is_empty();
        self.ground.network.cut_off(island);
    }

    fn members(&self) -> Vec<Arc<Member>> {
        self.machines.iter().filter_map(Machine::member).cloned().collect()
    }

    fn any(&self) -> usize {
        self.below(self.machines.len())
    }

    fn below(&self, count: usize) -> usize {
        usize::try_from(self.ground.random.below(count as u64)).unwrap()
    }
}
