//! The running test deployment, the state that the tests expect it to have, and the basic operator actions that test
//! steps perform on it.

use std::{collections::BTreeMap, fmt::Display, fs, sync::Arc, time::Duration};

use flotilla_chaos_tests::{poll::eventually, process::Output, simulation::random::Random};
use rustls::pki_types::CertificateDer;
use tokio::time::Instant;

use super::{
    balancer::Balancers,
    clients::{self, Credentials},
    dashboard::Dashboard,
    machine::{Machine, State},
    oracle::{self, Placement},
    pki::{self, Pki},
    shell::sh,
    site::{self, NODE_ADDRESSES, Site, WORK},
    targets::{Targets, VERSIONS},
    traffic::{Killed, Traffic},
};

/// How long the fleet may take to converge. Elections, health checks and rollout observation periods use the intervals
/// of the shipped configuration.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) struct Deployment {
    pub(super) traffic: Traffic,
    /// The test machines that run the nodes `n1` to `n4`.
    pub(super) nodes: Vec<Machine>,
    pub(super) balancers: Balancers,
    pub(super) targets: Targets,
    pub(super) pki: Pki,
    pub(super) credentials: Arc<Credentials>,
    pub(super) dashboard: Dashboard,
    pub(super) expected: ExpectedState,
    /// The nodes and ports on which each app was served when the test last checked the fleet's state.
    pub(super) placement: Placement,
    pub(super) logs: oracle::Logs,
    /// The number of token refreshes that the OpenID provider had counted after the previous test step.
    pub(super) wiki_refreshes: u64,
    /// The random number generator that chooses which node a step of the soak test acts on. Setting the environment
    /// variable `MINUTES` enables that test.
    random: Option<Random>,
    pub(super) site: Site,
}

/// The cluster state that the test steps expect. The test tracks it independently, and reads from the cluster only the
/// certificates that the cluster issues.
pub(super) struct ExpectedState {
    /// For each app that the test updates, the backend version number that is expected in its responses.
    pub(super) versions: BTreeMap<&'static str, u16>,
    /// The name of the node that is expected to serve a canary of the app `shop`, and the backend version that the
    /// canary uses.
    pub(super) canary: Option<(String, u16)>,
    /// Whether the last change applied to the app `shop` is expected to have been rolled back automatically.
    pub(super) is_rolled_back: bool,
    /// The app that is expected to serve its maintenance page.
    pub(super) in_maintenance: Option<&'static str>,
    /// The certificate that each app with TLS is expected to present.
    pub(super) certificates: BTreeMap<&'static str, CertificateDer<'static>>,
    /// The version of the Basic auth password file (the secret `users`) that the nodes are expected to use.
    pub(super) users: u32,
    pub(super) has_quorum: bool,
}

/// The Raft role (leader or follower) by which a test step selects its node, when the steps run in a fixed rather than
/// random order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Leader,
    Follower,
}

/// The test apps whose TLS certificates the cluster obtains or issues itself, as pairs of app name and certificate
/// name.
pub(super) const ISSUED_CERTIFICATES: [(&str, &str); 3] =
    [("www", "www.example.com"), ("admin", "admin.internal"), ("orders", "orders.internal")];

impl Deployment {
    /// Sets up the test deployment by following the README of `deploy/production`, and starts the background client
    /// traffic.
    pub(super) async fn start(site: Site, random: Option<Random>) -> Self {
        let pki = Pki::create();
        let (shop, chat, dashboard) = (pki.renew_shop(), pki.renew_chat(), pki.renew_dashboard());
        pki::write_users(1);
        pki::write_api_key();
        pki::write_client_secrets();
        let (targets, balancers) = tokio::join!(Targets::start(&site, &pki), Balancers::start(&site));
        let release = if site.previous.is_some() { site::PREVIOUS } else { "a" };
        let mut nodes = Vec::new();
        for number in 1..=3 {
            let mut node = Machine::create(&site, number, release).await;
            node.start().await;
            node.state = State::Up;
            nodes.push(node);
        }
        nodes.push(Machine::create(&site, 4, "a").await);

        let log = site.log("setup");
        sh(&format!(
            "cd {WORK}; PATH=$(dirname {}):$PATH HOME={WORK} timeout 240 ./setup.sh > {log:?} 2>&1 || {{ tail -n 60 {log:?}; exit 1; }}",
            site::binary(release)
        ))
        .await;

        create_teams(release).await;

        let internal_ca = fs::read_to_string(format!("{WORK}/internal-ca.pem")).unwrap();
        let roots = flotilla_test_tls::roots(
            &[pki.public.pem(), pki.backend.pem(), targets.acme_root().await, internal_ca].join("\n"),
        );
        let mut dashboard = Dashboard::new(dashboard, &roots);
        let credentials = Arc::new(Credentials {
            roots,
            staff: pki.staff.issue(&["ann"]),
            token: pki.token(),
            wiki_user: None.into(),
        });
        let mut certificates =
            BTreeMap::from(["shop", "api", "files", "wiki"].map(|app| (app, shop.clone())));
        certificates.insert("chat", chat);
        for (app, name) in ISSUED_CERTIFICATES {
            certificates.insert(app, issued_certificate(name).await);
        }
        let expected = ExpectedState {
            versions: BTreeMap::from([("shop", VERSIONS[0]), ("api", VERSIONS[0])]),
            canary: None,
            is_rolled_back: false,
            in_maintenance: None,
            certificates,
            users: 1,
            has_quorum: true,
        };
        let placement = oracle::converge(&nodes, &balancers, &expected).await;
        clients::sign_in(&credentials).await;
        dashboard.sign_in(&nodes[0]).await;
        let traffic = Traffic::start(&credentials);
        let logs = oracle::Logs::default();
        Self {
            traffic,
            nodes,
            balancers,
            targets,
            pki,
            credentials,
            dashboard,
            expected,
            placement,
            logs,
            wiki_refreshes: 0,
            random,
            site,
        }
    }

    /// Returns the index of one of the test deployment's three permanent nodes: one with the given Raft role, or a
    /// random one if the test runs in randomized mode.
    pub(super) async fn choose(&self, role: Role) -> usize {
        if let Some(random) = &self.random {
            return random.pick(&[0, 1, 2]);
        }
        let status = flotilla("cluster status -o json").await.json();
        let has_role = |node: &Machine| (status["leader"] == node.name) == (role == Role::Leader);
        self.nodes[..3].iter().position(has_role).expect("one of the three nodes is the leader")
    }

    /// Restarts a node that has served traffic before, and checks that it serves all its apps as soon as `/readyz`
    /// returns 200.
    pub(super) async fn start_node(&mut self, index: usize, state: State) {
        let node = &mut self.nodes[index];
        node.start().await;
        node.state = state;
        eventually(&format!("{} is ready", node.name), CONVERGE_TIMEOUT, async || {
            match node.get("/readyz").await? {
                (status, _) if status == 200 => Ok(()),
                // It has started, and is behind the log.
                (_, reason) if state == State::BadDisk && reason.contains("cannot follow the log") => Ok(()),
                (_, reason) => Err(reason),
            }
        })
        .await;
        let address = node.address.into();
        self.traffic.end_outages(|killed| killed == Killed::Node(address));
        let result = oracle::probe_node(self, &self.nodes[index]).await;
        result.unwrap_or_else(|error| panic!("/readyz is 200, but {error:#}"));
    }

    /// Starts a test node that has no apps to serve until it has joined the cluster.
    pub(super) async fn start_empty_node(&mut self, index: usize) {
        self.nodes[index].start().await;
        self.nodes[index].state = State::Up;
    }

    /// Kills nodes with SIGKILL. Requests to them may fail until they are back.
    pub(super) async fn kill(&mut self, indexes: &[usize]) {
        let _no_refresh = self.credentials.wiki_user.lock().await;
        let names: Vec<_> = indexes.iter().map(|&index| self.nodes[index].name.clone()).collect();
        for (app, nodes) in &self.placement {
            if nodes.keys().all(|node| names.contains(node)) {
                self.traffic.begin_outage(Killed::App(app));
            }
        }
        for &index in indexes {
            self.traffic.begin_outage(Killed::Node(self.nodes[index].address.into()));
            self.nodes[index].kill().await;
        }
    }
}

/// Creates the test deployment's teams by running the second script in the README of `deploy/production`.
async fn create_teams(release: &str) {
    sh(&format!(
        "cd {WORK}; PATH=$(dirname {}):$PATH HOME={WORK} timeout 120 ./teams.sh",
        site::binary(release)
    ))
    .await;
}

/// Runs a `flotilla` command as the operator. It must succeed.
pub(super) async fn flotilla(arguments: &str) -> Output {
    try_flotilla(arguments).await.assert_exit(0)
}

pub(super) async fn try_flotilla(arguments: &str) -> Output {
    let cli = site::operator(NODE_ADDRESSES);
    // Exit code 3: no node was reached. On a busy machine the command's connect timeout can be too short.
    wait_until(&format!("`{arguments}` returns"), async || {
        let output = cli.run(arguments.split(' ')).await;
        if output.code == Some(3) { Err(output) } else { Ok(output) }
    })
    .await
}

/// Polls a test condition until it holds. The poll interval is long on purpose: most attempts spawn processes, so
/// frequent polling would slow down the cluster under test.
pub(super) async fn wait_until<T, E: Display>(
    what: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let (started, mut last_error) = (Instant::now(), String::new());
    let value = eventually(what, CONVERGE_TIMEOUT, async || {
        let result = attempt().await.map_err(|error| format!("{error:#}"));
        if let Err(error) = &result {
            last_error.clone_from(error);
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        result
    })
    .await;
    if started.elapsed() > Duration::from_secs(5) && !last_error.is_empty() {
        eprintln!("   waited {:.0?} until {what}; before that: {last_error:.200}", started.elapsed());
    }
    value
}

pub(super) async fn issued_certificate(name: &str) -> CertificateDer<'static> {
    pki::leaf(&flotilla(&format!("cert inspect {name} --pem")).await.stdout)
}
