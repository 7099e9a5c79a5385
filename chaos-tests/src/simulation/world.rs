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
    history::{History, Outcome},
    machine::{FIRST, Ground, Machine, Start},
    network::{Host, Network},
    random::Random,
    users::{self, Running, write},
};

const MACHINES: u64 = 5;
const TROUBLED_STEPS: u32 = 60;
/// All is well, and users go on changing apps.
const BUSY: Duration = Duration::from_secs(40);
/// A node that the others cannot spare stays longer, and leaves when they are back.
const LEAVING: Duration = Duration::from_secs(30);
/// More than all deadlines of an app together, several times.
const REST: Duration = Duration::from_secs(900);
/// After the last trouble everybody has found the leader again, and what was afflicted has been replaced.
const RECOVERED: Duration = Duration::from_secs(30);

/// After the last trouble the leader knows what each node can do.
const KNOWN: Duration = Duration::from_secs(10);

struct World {
    ground: Ground,
    machines: Vec<Machine>,
    running: Running,
    troubled: Instant,
    /// Apps that somebody served after the last step.
    served: BTreeSet<AppName>,
    /// The number of the last write that the world made itself.
    sequence: u64,
}

/// Panics with what went wrong. `told`: what happens goes to stderr.
pub async fn run(seed: u64, told: bool) -> Outcome {
    let random = Random::new(seed);
    let ground = Ground {
        random: random.clone(),
        history: History::new(told),
        network: Network::new(random.clone()),
        began: Instant::now(),
    };
    let mut world = World {
        machines: Vec::new(),
        running: Running::default(),
        troubled: ground.began,
        served: BTreeSet::new(),
        sequence: 0,
        ground,
    };
    world.form().await;
    let mut users = JoinSet::new();
    for number in 1..=2 {
        let (running, history) = (world.running.clone(), world.ground.history.clone());
        users.spawn(users::work(running, history, random.clone(), format!("user-{number}")));
    }
    for _ in 0..TROUBLED_STEPS {
        world.trouble().await;
        let time = random.within(1_200);
        world.pass(time).await;
        world.replace_gone().await;
    }
    world.calm().await;
    let busy_until = Instant::now() + BUSY;
    while Instant::now() < busy_until {
        world.pass(Duration::from_millis(200)).await;
        world.replace_gone().await;
    }
    users.shutdown().await;
    world.rest().await;
    world.ground.history.outcome()
}

impl World {
    /// The first machine makes the cluster, the others join it.
    async fn form(&mut self) {
        let mut first = Machine::new(&self.ground, "n1".to_owned(), 1, FIRST);
        first.start(&self.ground, Start::Unchecked).await;
        self.machines.push(first);
        self.publish();
        while !self.members().iter().any(|member| member.fleet().cluster.controller.term > 0) {
            self.pass(Duration::from_millis(100)).await;
        }
        for number in 2..=MACHINES {
            self.join(format!("n{number}"), number % 3 + 1).await;
        }
    }

    /// A machine with an empty disk comes in under this name.
    async fn join(&mut self, name: String, zone: u64) {
        let member = profile(&name, &format!("z{zone}"));
        let answer = self.write(Change::AddMember { member }).await;
        let Some(Ok(Reply::Member { node })) = answer else {
            return self.ground.history.tell(&format!("{name} is not let in: {answer:?}"));
        };
        let mut machine = Machine::new(&self.ground, name, zone, node);
        machine.start(&self.ground, Start::Unchecked).await;
        self.machines.push(machine);
        self.publish();
    }

    /// While it waits for an answer the others go on.
    async fn write(&mut self, change: Change) -> Option<flotilla_raft_store::ApplyResult> {
        self.sequence += 1;
        let request = RequestId { client: "operator".to_owned(), sequence: self.sequence };
        let (running, history) = (self.running.clone(), self.ground.history.clone());
        let mut answer = JoinSet::new();
        answer.spawn(async move { write(&running, &history, request, change, 40).await });
        loop {
            if let Some(ended) = answer.try_join_next() {
                return ended.unwrap();
            }
            self.pass(Duration::from_millis(50)).await;
        }
    }

    async fn trouble(&mut self) {
        let Ground { random, history, network, .. } = self.ground.clone();
        let which = usize::try_from(random.below(self.machines.len() as u64)).unwrap();
        let kind = random.below(40);
        if kind < 30 {
            self.troubled = Instant::now();
        }
        match kind {
            0..4 => self.machines[which].crash(&self.ground).await,
            4..10 => self.bring_back(which).await,
            10..12 => {
                let island: BTreeSet<Host> =
                    self.machines.iter().map(|machine| machine.host).filter(|_| random.chance(40)).collect();
                history.tell(&format!("cut off: {island:?}"));
                network.cut_off(island);
            }
            12..15 => {
                history.tell("all reach each other");
                network.cut_off(BTreeSet::new());
            }
            15..17 => network.lose(random.pick(&[0, 1, 10, 30])),
            17..21 => {
                let minutes = random.pick(&[-60, -1, 0, 1, 60, 100_000]);
                history.tell(&format!("{}: the clock is {minutes} minutes ahead", self.machines[which].name));
                self.machines[which].ahead.store(minutes * 60_000, Ordering::Relaxed);
            }
            21..24 => {
                let (well, rejects) = (random.chance(60), random.chance(20));
                if let Some(member) = self.machines[which].member() {
                    member.set_faults(well, rejects);
                }
            }
            24..26 => {
                let machine = &mut self.machines[which];
                machine.backup = Some(machine.disk.copy());
            }
            26..28 => self.restore(which).await,
            28 => self.replace(which).await,
            _ => {}
        }
        self.publish();
    }

    /// A stopped node starts, if there is still a place for it.
    async fn bring_back(&mut self, which: usize) {
        if self.machines[which].process.is_none() {
            self.machines[which].start(&self.ground, Start::Unchecked).await;
        }
    }

    /// The disk is put back to an older copy while the node is down. It asks the others what they know of it, as
    /// every node does that starts, and if they know more it comes back as another.
    async fn restore(&mut self, which: usize) {
        let Some(backup) = self.machines[which].backup.take().filter(|backup| !backup.is_empty()) else {
            return;
        };
        let node = self.machines[which].node;
        let others = self.machines.iter().filter(|other| other.node != node);
        let others: Vec<Arc<Member>> = others.filter_map(Machine::member).cloned().collect();
        // A node that comes up alone has nobody to ask.
        if others.len() * 2 < self.machines.len() {
            return;
        }
        self.machines[which].crash(&self.ground).await;
        let known = others.iter().map(|other| other.progress_of(node)).max().unwrap_or(0);
        let (reached, name) = (backup.reached(), self.machines[which].name.clone());
        self.ground.history.tell(&format!("{name} is put back to {reached}, it was at {known}"));
        if known <= reached {
            self.machines[which].disk.put_back(backup);
            return self.bring_back(which).await;
        }
        self.expel(which, Duration::ZERO, true).await;
    }

    /// The node leaves for good, and another one takes its place.
    async fn replace(&mut self, which: usize) {
        if self.machines.iter().all(|machine| machine.process.is_some()) {
            self.expel(which, Duration::from_secs(20), false).await;
        }
    }

    async fn expel(&mut self, which: usize, deadline: Duration, cut: bool) {
        let (node, name) = (self.machines[which].node, self.machines[which].name.clone());
        self.publish();
        let leaves = Change::DrainNode { node, deadline, quiet: Duration::from_secs(1), leaves: true, cut };
        let answer = self.write(leaves).await;
        self.ground.history.tell(&format!("{name} leaves: {answer:?}"));
        if !matches!(answer, Some(Ok(_))) {
            return;
        }
        let until = Instant::now() + LEAVING;
        while !self.has_left(node) && Instant::now() < until {
            self.pass(Duration::from_millis(200)).await;
        }
    }

    /// Ends the machines whose nodes have left the fleet, as any member would tell them to. Others take their places.
    async fn replace_gone(&mut self) {
        let is_stale = |machine: &Machine| {
            matches!(machine.member().and_then(|member| member.verdict()), Some(Verdict::Rejoin { .. }))
        };
        if let Some(which) = self.machines.iter().position(is_stale) {
            self.expel(which, Duration::ZERO, true).await;
        }
        while let Some(which) = self.machines.iter().position(|machine| self.has_left(machine.node)) {
            let mut gone = self.machines.remove(which);
            gone.crash(&self.ground).await;
            self.publish();
            let zone = self.ground.random.below(3) + 1;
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
    async fn pass(&mut self, time: Duration) {
        tokio::time::sleep(time).await;
        self.ground.exchange_reports(&self.machines);
        self.check();
    }

    fn check(&mut self) {
        let members = self.members();
        for (member, term) in members.iter().filter_map(|member| Some((member, member.leader_term()?))) {
            self.ground.history.leads(term, member.me());
        }
        for member in &members {
            let has_diverged = matches!(member.verdict(), Some(Verdict::Rejoin { has_diverged: true, .. }));
            let differs = member.alarms().into_iter().find(|alarm| alarm.message.contains("different"));
            assert!(!has_diverged && differs.is_none(), "a false alarm on node {}: {differs:?}", member.me());
        }
        self.ground.history.step();
        if let Some(fault) = self.ground.history.fault() {
            panic!("{fault}");
        }
        let Some(fleet) = members.iter().map(|member| member.fleet()).max_by_key(|fleet| fleet.index) else {
            return;
        };
        let lives = fleet.apps.iter().filter(|(_, app)| !app.deleted && app.serving.is_some());
        let (served, unserved): (BTreeSet<_>, BTreeSet<_>) = lives
            .map(|(name, _)| name.clone())
            .partition(|name| members.iter().any(|member| member.serves(name)));
        let calm_for = self.troubled.elapsed();
        if calm_for >= KNOWN {
            let taken = unserved.intersection(&self.served).next();
            assert_eq!(taken, None, "the last node that served it was taken away");
        }
        if calm_for >= RECOVERED {
            assert_eq!(unserved.first(), None, "nobody serves it any more, though nothing has failed");
        }
        self.served = served;
    }

    async fn calm(&mut self) {
        self.ground.history.tell("all is calm");
        self.ground.network.cut_off(BTreeSet::new());
        self.ground.network.lose(0);
        self.troubled = Instant::now();
        for which in 0..self.machines.len() {
            self.bring_back(which).await;
            self.machines[which].member().unwrap().set_faults(true, false);
        }
        self.publish();
    }

    async fn rest(&mut self) {
        let until = Instant::now() + REST;
        loop {
            self.pass(Duration::from_secs(1)).await;
            self.replace_gone().await;
            let mut members = self.members();
            members.sort_by_key(|member| member.leader_term().is_none());
            let leads = members.first().is_some_and(|member| member.leader_term().is_some());
            let fleets: Vec<_> = members.iter().map(|member| (member.me(), member.fleet())).collect();
            let digests: BTreeSet<_> = fleets.iter().map(|(_, fleet)| fleet.digest()).collect();
            let indexes = || fleets.iter().map(|(node, fleet)| (node.0, fleet.index)).collect::<Vec<_>>();
            let why = match convergence_error(&members) {
                _ if !leads => Some("nobody leads".to_owned()),
                Some(why) => Some(why),
                None => (digests.len() > 1).then(|| format!("the fleets differ, at {:?}", indexes())),
            };
            match why {
                None => return,
                Some(why) => assert!(Instant::now() < until, "no rest: {why}"),
            }
        }
    }
}
