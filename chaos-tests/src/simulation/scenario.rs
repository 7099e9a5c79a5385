//! A run: trouble, then calm with users at work, then rest.

use std::{
    collections::BTreeSet,
    sync::{Arc, PoisonError, atomic::Ordering},
    time::Duration,
};

use flotilla_node::simulated::{Member, Verdict, convergence_error, profile};
use flotilla_raft_store::{Availability, Change, NodeId, Reply, RequestId};
use flotilla_spec::AppName;
use tokio::{task::JoinSet, time::Instant};

use super::{
    history::{History, RunSummary},
    machine::{Environment, FIRST_NODE, Machine, StartMode},
    network::{Host, Network},
    random::Random,
    users::{self, RunningMembers, write},
};

const MACHINES: u64 = 5;
const FAULT_STEPS: u32 = 60;
/// All is well, and users go on changing apps.
const FAULT_FREE_DURATION: Duration = Duration::from_secs(40);
/// A node that the others cannot spare stays longer, and leaves when they are back.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);
/// More than all deadlines of an app together, several times.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(900);
/// After the last trouble everybody has found the leader again, and what was afflicted has been replaced.
const RECOVERY_TIME: Duration = Duration::from_secs(30);

/// After the last trouble the leader knows what each node can do.
const REPORT_TIME: Duration = Duration::from_secs(10);

struct Simulation {
    env: Environment,
    machines: Vec<Machine>,
    running: RunningMembers,
    last_fault: Instant,
    /// Apps that somebody served after the last step.
    served: BTreeSet<AppName>,
    /// The number of the last write that the world made itself.
    sequence: u64,
}

/// Panics with what went wrong. `told`: what happens goes to stderr.
pub async fn run(seed: u64, verbose: bool) -> RunSummary {
    let random = Random::new(seed);
    let env = Environment {
        random: random.clone(),
        history: History::new(verbose),
        network: Network::new(random.clone()),
        started_at: Instant::now(),
    };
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
    simulation.env.history.summary()
}

impl Simulation {
    /// The first machine makes the cluster, the others join it.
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

    /// A machine with an empty disk comes in under this name.
    async fn join(&mut self, name: String, zone: u64) {
        let member = profile(&name, &format!("z{zone}"));
        let result = self.write(Change::AddMember { member }).await;
        let Some(Ok(Reply::Member { node })) = result else {
            return self.env.history.log(&format!("{name} is not let in: {result:?}"));
        };
        let mut machine = Machine::new(&self.env, name, zone, node);
        machine.start(&self.env, StartMode::Unchecked).await;
        self.machines.push(machine);
        self.publish();
    }

    /// While it waits for an answer the others go on.
    async fn write(&mut self, change: Change) -> Option<flotilla_raft_store::ApplyResult> {
        self.sequence += 1;
        let request = RequestId { client: "operator".to_owned(), sequence: self.sequence };
        let (running, history) = (self.running.clone(), self.env.history.clone());
        let mut result = JoinSet::new();
        result.spawn(async move { write(&running, &history, request, change, 40).await });
        loop {
            if let Some(ended) = result.try_join_next() {
                return ended.unwrap();
            }
            self.step(Duration::from_millis(50)).await;
        }
    }

    async fn inject_fault(&mut self) {
        let Environment { random, history, network, .. } = self.env.clone();
        let index = usize::try_from(random.below(self.machines.len() as u64)).unwrap();
        let kind = random.below(40);
        if kind < 30 {
            self.last_fault = Instant::now();
        }
        match kind {
            0..4 => self.machines[index].crash(&self.env).await,
            4..10 => self.restart(index).await,
            10..12 => {
                let isolated: BTreeSet<Host> =
                    self.machines.iter().map(|machine| machine.host).filter(|_| random.chance(40)).collect();
                history.log(&format!("cut off: {isolated:?}"));
                network.partition(isolated);
            }
            12..15 => {
                history.log("all reach each other");
                network.partition(BTreeSet::new());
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
                    member.set_faults(healthy, rejects);
                }
            }
            24..26 => {
                let machine = &mut self.machines[index];
                machine.backup = Some(machine.disk.copy());
            }
            26..28 => self.restore(index).await,
            28 => self.replace(index).await,
            _ => {}
        }
        self.publish();
    }

    /// A stopped node starts, if there is still a place for it.
    async fn restart(&mut self, index: usize) {
        if self.machines[index].process.is_none() {
            self.machines[index].start(&self.env, StartMode::Unchecked).await;
        }
    }

    /// The disk is put back to an older copy while the node is down. It asks the others what they know of it, as
    /// every node does that starts, and if they know more it comes back as another.
    async fn restore(&mut self, index: usize) {
        let Some(backup) = self.machines[index].backup.take().filter(|backup| !backup.is_empty()) else {
            return;
        };
        let node = self.machines[index].node;
        let others = self.machines.iter().filter(|other| other.node != node);
        let others: Vec<Arc<Member>> = others.filter_map(Machine::member).cloned().collect();
        // A node that comes up alone has nobody to ask.
        if others.len() * 2 < self.machines.len() {
            return;
        }
        self.machines[index].crash(&self.env).await;
        let high_water_mark = others.iter().map(|other| other.progress_of(node)).max().unwrap_or(0);
        let (backup_index, name) = (backup.last_index(), self.machines[index].name.clone());
        self.env.history.log(&format!("{name} is put back to {backup_index}, it was at {high_water_mark}"));
        if high_water_mark <= backup_index {
            self.machines[index].disk.restore(backup);
            return self.restart(index).await;
        }
        self.remove_node(index, Duration::ZERO, true).await;
    }

    /// The node leaves for good, and another one takes its place.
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

    /// Ends the machines whose nodes have left the fleet, as any member would tell them to. Others take their places.
    async fn replace_removed(&mut self) {
        let is_stale = |machine: &Machine| {
            matches!(machine.member().and_then(|member| member.verdict()), Some(Verdict::Rejoin { .. }))
        };
        if let Some(index) = self.machines.iter().position(is_stale) {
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

    fn publish(&self) {
        *self.running.lock().unwrap_or_else(PoisonError::into_inner) = self.members();
    }

    /// Time passes; everybody acts, and reports to the leader that it knows.
    async fn step(&mut self, duration: Duration) {
        tokio::time::sleep(duration).await;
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
        let live_apps = fleet.apps.iter().filter(|(_, app)| !app.deleted && app.serving.is_some());
        let (served, unserved): (BTreeSet<_>, BTreeSet<_>) = live_apps
            .map(|(name, _)| name.clone())
            .partition(|name| members.iter().any(|member| member.serves(name)));
        let since_last_fault = self.last_fault.elapsed();
        if since_last_fault >= REPORT_TIME {
            let dropped = unserved.intersection(&self.served).next();
            assert_eq!(dropped, None, "the last node that served it was taken away");
        }
        if since_last_fault >= RECOVERY_TIME {
            assert_eq!(unserved.first(), None, "nobody serves it any more, though nothing has failed");
        }
        self.served = served;
    }

    async fn clear_faults(&mut self) {
        self.env.history.log("all is calm");
        self.env.network.partition(BTreeSet::new());
        self.env.network.set_loss(0);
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
                _ if !has_leader => Some("nobody leads".to_owned()),
                Some(reason) => Some(reason),
                None => (digests.len() > 1).then(|| format!("the fleets differ, at {:?}", indexes())),
            };
            match reason {
                None => return,
                Some(reason) => assert!(Instant::now() < until, "no rest: {reason}"),
            }
        }
    }
}
