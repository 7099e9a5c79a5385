//! Tests the node agent, which applies the cluster state to the local proxy. Each test builds its own cluster state,
//! and uses a real proxy and real sockets.

use std::{net::SocketAddr, sync::Mutex};

use axum::{Router, extract::State, http::StatusCode, routing::get};
use flotilla_proxy::ProxyConfig;
use flotilla_raft_store::{
    ApplyApp, Change, ClusterId, Command, Desired, Identity, Timestamp, Transition, WallClockOffset,
};
use flotilla_spec::AppSpec;
use tokio::{net::TcpListener, task::JoinSet};

use super::*;
use crate::{
    cluster::observed::{GenerationReport, ProbeState, Readiness},
    config::ConfigFile,
    testing::member,
};

const ME: NodeId = NodeId(1);
const TIMEOUT: Duration = Duration::from_secs(20);

/// An origin server whose response status the test sets.
struct Origin {
    address: SocketAddr,
    status: Arc<Mutex<u16>>,
    _tasks: JoinSet<()>,
}

impl Origin {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let status = Arc::new(Mutex::new(200));
        let handler = async |State(status): State<Arc<Mutex<u16>>>| {
            StatusCode::from_u16(*status.lock().unwrap()).unwrap()
        };
        let router = Router::new().route("/smoke", get(handler)).with_state(status.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { address, status, _tasks: tasks }
    }

    fn set_status(&self, status: u16) {
        *self.status.lock().unwrap() = status;
    }
}

struct Node {
    fleet: Fleet,
    published: watch::Sender<LastKnownGood>,
    reports: watch::Receiver<RunningState>,
    proxy: Proxy,
    listen: SocketAddr,
    agent: JoinSet<anyhow::Result<()>>,
}

impl Node {
    fn start() -> Self {
        let proxy = Proxy::start(ProxyConfig { workers: 2, ..ProxyConfig::default() }).unwrap();
        let listen = flotilla_panics::free_addr();
        let published = watch::Sender::new(desired_state(Fleet::default()));
        let (tasks, reports) = start_agent(&proxy, listen, &published);
        let mut node = Self { fleet: Fleet::default(), published, reports, proxy, listen, agent: tasks };
        let (id, name) = (ClusterId("c".to_owned()), "c".to_owned());
        node.apply(Change::InitCluster { id, name, member: member("n1") });
        node.apply(Change::TakeControl { term: 1, node: ME, day_offset: WallClockOffset::default() });
        node
    }

    fn apply(&mut self, change: Change) {
        let index = self.fleet.index + 1;
        let command = Command { request: None, time: Timestamp(index * 1_000), change };
        self.fleet.apply(index, &command).unwrap();
        self.published.send_replace(desired_state(self.fleet.clone()));
    }

    /// Applies a test app's spec with the extra JSON fields in `tables`, and returns the key of the resulting config
    /// generation.
    fn app(&mut self, origin: &Origin, tables: &str) -> GenerationKey {
        let spec = format!(
            r#"{{"name":"web","listen":["http:{}"],"targets":["{}"],"check":"tcp"{tables}}}"#,
            self.listen.port(),
            origin.address
        );
        let spec = AppSpec::from_json(spec.as_bytes()).unwrap();
        let app = spec.name.clone();
        self.apply(Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed: vec![ME] }] });
        (app, GenerationId(self.fleet.index))
    }

    fn assign_serve(&mut self, (app, generation): &GenerationKey) {
        use flotilla_raft_store::Step;
        let (app, generation) = (app.clone(), *generation);
        for step in [Step::Ready, serving_step(&self.fleet)] {
            let steps = vec![(ME, step)];
            let transition = Transition::Advance { app: app.clone(), generation, steps, why: String::new() };
            self.apply(Change::Coordinate { term: 1, transition });
        }
        assert_eq!(self.fleet.assignment(ME, &app, generation).unwrap().desired, Desired::Serve);
    }

    async fn wait_until(
        &mut self,
        what: &str,
        key: &GenerationKey,
        condition: impl Fn(&GenerationReport) -> bool,
    ) {
        let reported = self
            .reports
            .wait_for(|running| running.generations.get(key).is_some_and(|report| condition(report)));
        if tokio::time::timeout(TIMEOUT, reported).await.is_err() {
            panic!("timed out waiting for `{what}`: {:?}", self.reports.borrow().generations.get(key));
        }
    }
}

fn start_agent(
    proxy: &Proxy,
    listen: SocketAddr,
    published: &watch::Sender<LastKnownGood>,
) -> (JoinSet<anyhow::Result<()>>, watch::Receiver<RunningState>) {
    let file = format!(
        "name = 'n1'\ndata_dir = '/nowhere'\n[cluster]\nlisten = '127.0.0.1:7400'\n[traffic]\naddress = '{}'",
        listen.ip()
    );
    let config = toml::from_str::<ConfigFile>(&file).unwrap().resolve().unwrap();
    let secrets = DecryptedSecrets::new(Arc::default(), format!("secret:{}", rand::random::<u64>()).into());
    let (agent, reports) =
        Agent::new(published.subscribe(), proxy.clone(), &config, Arc::new(secrets), CrashJournal::default());
    let mut tasks = JoinSet::new();
    tasks.spawn(agent.run(CancellationToken::new()));
    (tasks, reports)
}

fn desired_state(fleet: Fleet) -> LastKnownGood {
    let identity = Identity {
        cluster: ClusterId("c".to_owned()),
        cluster_name: "c".to_owned(),
        node: ME,
        node_name: "n1".to_owned(),
    };
    LastKnownGood { identity, fleet: Arc::new(fleet) }
}

fn serving_step(fleet: &Fleet) -> flotilla_raft_store::Step {
    flotilla_raft_store::Step::Shifting { since: Timestamp(fleet.index * 1_000), percent: 100 }
}

const PROBES: &str = r#","probe":[
    {"name":"smoke","path":"/smoke","expect":[200],"interval":"20ms","fall":1},
    {"name":"alive","kind":"liveness","path":"/smoke","expect":[200,418],"interval":"20ms","fall":1}]"#;

#[tokio::test]
async fn readiness_and_liveness_follow_the_probes_that_run_through_a_generation() {
    let (mut node, origin) = (Node::start(), Origin::start().await);
    origin.set_status(503);
    let key = node.app(&origin, PROBES);
    let has_detail = |detail: &'static str| move |report: &GenerationReport| report.detail() == detail;
    node.wait_until("the probe blocks readiness", &key, has_detail("probe `smoke`: HTTP 503, expected 200"))
        .await;
    node.wait_until("preparing", &key, |report| report.readiness == Readiness::Preparing).await;
    origin.set_status(200);
    node.wait_until("ready", &key, |report| {
        report.readiness == Readiness::Ready && report.probes.len() == 1 && report.is_healthy()
    })
    .await;

    node.assign_serve(&key);
    node.wait_until("both probes pass", &key, |report| {
        report.readiness == Readiness::Serving
            && report.probes.iter().filter(|probe| probe.state == ProbeState::Passing).count() == 2
    })
    .await;
    origin.set_status(418);
    node.wait_until("only readiness fails", &key, |report| {
        report.readiness == Readiness::Serving && !report.is_healthy() && report.liveness_failure().is_none()
    })
    .await;
    origin.set_status(500);
    let dead = "liveness probe `alive`: HTTP 500, expected 200, 418";
    node.wait_until("dead", &key, |report| report.liveness_failure().as_deref() == Some(dead)).await;
    origin.set_status(200);
    node.wait_until("healthy again", &key, |report| {
        report.is_healthy() && report.liveness_failure().is_none()
    })
    .await;
}

#[tokio::test]
async fn the_serving_digest_is_reported_and_drift_is_repaired_and_counted() {
    let (mut node, one, two) = (Node::start(), Origin::start().await, Origin::start().await);
    let first = node.app(&one, "");
    node.wait_until("ready", &first, |report| report.readiness == Readiness::Ready).await;
    node.assign_serve(&first);
    node.wait_until("serving", &first, |report| report.readiness == Readiness::Serving).await;
    let second = node.app(&two, "");
    node.wait_until("ready", &second, |report| report.readiness == Readiness::Ready).await;
    node.assign_serve(&second);
    let digest = node.fleet.generations[&second].digest;
    node.wait_until("serving the assigned digest", &second, |report| {
        report.readiness == Readiness::Serving && report.digest == digest && report.repairs == 0
    })
    .await;

    assert!(node.proxy.inject_wrong_generation(node.listen.ip(), node.listen.port(), "web", first.1.0));
    node.wait_until("repaired", &second, |report| report.repairs == 1 && report.digest == digest).await;
    let serving = node.proxy.status().into_iter().find(|status| status.generation == second.1.0).unwrap();
    assert_eq!(serving.phase, flotilla_proxy::Phase::Serving);
    assert_eq!(node.proxy.audit().await, []);
}

#[tokio::test]
async fn edited_targets_reach_a_serving_generation_and_its_probes() {
    let (mut node, old, new) = (Node::start(), Origin::start().await, Origin::start().await);
    let key = node.app(&old, PROBES);
    node.wait_until("ready", &key, |report| report.readiness == Readiness::Ready).await;
    node.assign_serve(&key);
    node.wait_until("serving", &key, |report| report.readiness == Readiness::Serving).await;

    new.set_status(418);
    let targets = vec![flotilla_spec::Target::new(new.address.to_string(), 100)];
    let specs = vec![(key.1, AppSpec { targets, ..AppSpec::clone(&node.fleet.generations[&key].spec) })];
    node.apply(Change::AmendApp { app: key.0.clone(), if_version: 1, specs });
    let digest = node.fleet.generations[&key].digest;
    node.wait_until("the new target is probed", &key, |report| {
        let has_failed =
            report.probes.iter().any(|probe| probe.error.as_deref() == Some("HTTP 418, expected 200"));
        report.readiness == Readiness::Serving && report.digest == digest && has_failed
    })
    .await;
}

#[tokio::test]
async fn an_agent_that_takes_over_serves_with_the_current_credentials() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let (mut node, origin, keys) =
        (Node::start(), Origin::start().await, tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&keys, "revoked-0123456789abcdef").unwrap();
    let access =
        format!(r#","access":{{"api_key":{{"keys":"{}","header":"x-key"}}}}"#, keys.path().display());
    let key = node.app(&origin, &access);
    node.wait_until("ready", &key, |report| report.readiness == Readiness::Ready).await;
    node.agent.shutdown().await;
    node.assign_serve(&key);
    std::fs::write(&keys, "other-0123456789abcdef").unwrap();
    (node.agent, node.reports) = start_agent(&node.proxy, node.listen, &node.published);
    node.wait_until("serving", &key, |report| report.readiness == Readiness::Serving).await;
    let (mut client, mut status) = (tokio::net::TcpStream::connect(node.listen).await.unwrap(), [0; 12]);
    client
        .write_all(b"GET /smoke HTTP/1.1\r\nhost: a\r\nx-key: revoked-0123456789abcdef\r\n\r\n")
        .await
        .unwrap();
    client.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 401");
}
