//! Measures what changes and idleness cost the control plane of a large cluster.
//!
//! Raft, the state machine and the coordinator are the production code, and messages and disks are as slow as in the
//! other simulations. So that hundreds of replicas fit into memory, each entry is applied once and the replicas share the
//! result. They therefore take no snapshots and compare no digests.

use std::{fmt, ops::Range, sync::Arc, time::Duration};

use flotilla_node::simulated::{IdealAgent, Member, profile};
use flotilla_raft_store::{Change, Fleet, Reply, RequestId, RolloutState, types::Timings};
use flotilla_spec::AppSpec;
use nix::time::ClockId;
use serde_json::json;
use tokio::{task::JoinSet, time::Instant};

use super::{
    history::History,
    machine::{Environment, FIRST_NODE, Machine, StartMode},
    network::{Traffic, Transport},
};

/// How long the cluster is measured while idle: two periods of its slowest regular exchange.
const IDLE: Duration = Duration::from_secs(20);
const CHANGES: u32 = 5;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The cost of some work, beyond what the cluster uses while idle.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// Simulated time until the old generations have been removed.
    pub seconds: f64,
    pub entries: f64,
    /// Requests between nodes. Each has a small response.
    pub requests: f64,
    /// Protobuf bytes of those requests.
    pub bytes: f64,
    /// CPU time of all simulated nodes together, and so an upper bound for that of the leader.
    pub cpu_ms: f64,
}

#[derive(Clone, Copy, Debug)]
pub struct Costs {
    /// One apply that creates all apps.
    pub create: Cost,
    pub idle_second: Cost,
    /// A change of one app, without observation periods.
    pub change: Cost,
    /// A change of one app with the default rollout.
    pub observed_change: Cost,
}

struct Cluster {
    env: Environment,
    machines: Vec<Machine>,
    agents: JoinSet<()>,
    sequence: u64,
}

/// Runs a cluster in which every app is on every node. Panics if it elects a second leader.
pub async fn run(nodes: u64, apps: usize) -> Costs {
    let env = Environment::without_snapshots(0, History::sharing_state());
    let mut cluster = Cluster { env, machines: Vec::new(), agents: JoinSet::new(), sequence: 0 };
    cluster.form(nodes).await;
    let term = cluster.leader().leader_term();
    let create = cluster.measure(async |cluster| cluster.apply(0..apps, 0, "0s").await).await;
    let idle = cluster.measure(async |_| tokio::time::sleep(IDLE).await).await;
    let idle_second = idle.map(|total, _| total / idle.seconds, idle);
    let mut change = async |first_version, min_healthy| {
        let changes = async |cluster: &mut Cluster| {
            for version in first_version..first_version + CHANGES {
                cluster.apply(0..1, version, min_healthy).await;
            }
        };
        let total = cluster.measure(changes).await.beyond(idle_second);
        total.map(|total, _| total / f64::from(CHANGES), total)
    };
    let (change, observed_change) = (change(1, "0s").await, change(1 + CHANGES, "10s").await);
    assert_eq!(cluster.leader().leader_term(), term, "the leader has changed");
    Costs { create: create.beyond(idle_second), idle_second, change, observed_change }
}

impl Cluster {
    async fn form(&mut self, nodes: u64) {
        self.start(Machine::new(&self.env, "n1".to_owned(), 1, FIRST_NODE)).await;
        self.wait_until(|fleet| fleet.cluster.controller.term > 0).await;
        for number in 2..=nodes {
            let (name, zone) = (format!("n{number}"), number % 3 + 1);
            let member = profile(&name, &format!("z{zone}"));
            let Reply::Member { node } = self.write(Change::AddMember { member }).await else {
                panic!("no member")
            };
            self.start(Machine::new(&self.env, name, zone, node)).await;
        }
        let index = self.leader().fleet().index;
        while self.machines.iter().filter_map(Machine::member).any(|member| member.fleet().index < index) {
            tokio::time::sleep(Timings::PRODUCTION.heartbeat).await;
        }
        // The voters are chosen meanwhile.
        tokio::time::sleep(IDLE).await;
    }

    async fn start(&mut self, mut machine: Machine) {
        machine.start(&self.env, StartMode::Unchecked).await;
        let process = machine.process.as_ref().expect("an unchecked start succeeds");
        process.member.skip_digests();
        self.agents.spawn(run_agent(process.member.clone(), process.transport.clone()));
        self.machines.push(machine);
    }

    fn leader(&self) -> Arc<Member> {
        let mut members = self.machines.iter().filter_map(Machine::member);
        let first = members.clone().next().expect("a node runs");
        members.find(|member| member.leader_term().is_some()).unwrap_or(first).clone()
    }

    async fn write(&mut self, change: Change) -> Reply {
        self.sequence += 1;
        let request = RequestId { client: "operator".to_owned(), sequence: self.sequence };
        self.leader().propose(request, change).await.expect("the write has no response").unwrap()
    }

    /// Applies a version of some apps in one command, and waits until their old generations are gone.
    async fn apply(&mut self, apps: Range<usize>, version: u32, min_healthy: &str) {
        let leader = self.leader();
        let specs = apps.map(|app| spec(app, version, min_healthy));
        let placed = specs.flat_map(|spec| match leader.place(spec) {
            Change::ApplyApps { apps } => apps,
            other => panic!("{other:?}"),
        });
        let apps = placed.collect();
        let Reply::Apps { apps } = self.write(Change::ApplyApps { apps }).await else { panic!("no apps") };
        for changed in apps {
            self.wait_until(|fleet| {
                let (_, rollout) = fleet.newest_rollout(&changed.app).expect("the app exists");
                let is_gone = |from| fleet.nodes_of(&changed.app, from).next().is_none();
                rollout.state == RolloutState::Completed && rollout.from.is_none_or(is_gone)
            })
            .await;
        }
    }

    async fn wait_until(&self, condition: impl Fn(&Fleet) -> bool) {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while !condition(&self.leader().fleet()) {
            assert!(Instant::now() < deadline, "the cluster has not settled");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn measure(&mut self, work: impl AsyncFnOnce(&mut Self)) -> Cost {
        let before = self.totals();
        work(self).await;
        self.totals().map(|after, before| after - before, before)
    }

    #[allow(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]
    fn totals(&self) -> Cost {
        let Traffic { requests, bytes } = self.env.network.traffic();
        Cost {
            seconds: self.env.started_at.elapsed().as_secs_f64(),
            entries: self.leader().fleet().index as f64,
            requests: requests as f64,
            bytes: bytes as f64,
            cpu_ms: Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap()).as_secs_f64() * 1e3,
        }
    }
}

/// Reports to the leader after every change and at every heartbeat, as a node does.
async fn run_agent(member: Arc<Member>, transport: Transport) {
    let mut agent = IdealAgent::default();
    let mut heartbeat = tokio::time::interval(Timings::PRODUCTION.heartbeat);
    heartbeat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        if let Some((leader, report, bytes)) = agent.report(&member)
            && let Some(progress) = transport.report(leader, report, bytes).await
        {
            member.handle_report_ack(progress);
        }
        tokio::select! {
            biased;
            () = agent.changed(&member) => {}
            _ = heartbeat.tick() => {}
        }
    }
}

fn spec(app: usize, version: u32, min_healthy: &str) -> AppSpec {
    let spec = json!({
        "name": format!("app-{app}"),
        "listen": [format!("http:{}", 10_000 + app)],
        "targets": ["10.0.0.1:80"],
        "timeouts": { "idle": format!("{}s", 100 + version) },
        "rollout": { "min_healthy": min_healthy },
    });
    AppSpec::from_json(spec.to_string().as_bytes()).unwrap()
}

impl Cost {
    fn map(self, combine: impl Fn(f64, f64) -> f64, other: Self) -> Self {
        Self {
            seconds: combine(self.seconds, other.seconds),
            entries: combine(self.entries, other.entries),
            requests: combine(self.requests, other.requests),
            bytes: combine(self.bytes, other.bytes),
            cpu_ms: combine(self.cpu_ms, other.cpu_ms),
        }
    }

    fn beyond(self, idle_second: Self) -> Self {
        Self { seconds: self.seconds, ..self.map(|total, idle| total - idle * self.seconds, idle_second) }
    }
}

/// A row of a Markdown table.
impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seconds, entries, requests, bytes, cpu_ms } = self;
        write!(f, "{seconds:.1} | {entries:.1} | {requests:.0} | {:.0} | {cpu_ms:.0}", bytes / 1024.0)
    }
}
