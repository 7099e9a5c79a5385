//! Runs generated apps on real nodes. Each app has a port and targets of its own, so that runs share nothing but the node.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use flotilla_chaos_tests::process::{AddressBlock, NodeSettings, TestFleet};
use flotilla_spec::{Format, Source};
use tempfile::TempDir;

use super::{
    case::{User, Values},
    catalog::{Draft, Features, Setup},
    files::{self, Keys},
    target::{Server, Targets},
};
use crate::{
    PROGRAM,
    oidc::provider::{Client, Provider},
};

pub(super) const HOST: &str = "shop.test";
pub(super) const OTHER_HOST: &str = "blog.test";
const PORTS: std::ops::Range<u16> = 8000..18_000;
/// Replaces the apps of a fleet that a case does not use. Their health checks would otherwise cost more than the case.
const IDLE_APP: &str = r#"
[[app]]
name = "idle"
listen = ["http:7999"]
route = [{ respond.status = 200 }]
rollout = { strategy = "all_at_once", min_healthy = "0s", drain = "1ms" }
"#;

pub(super) struct Lab {
    budget: Budget,
    /// Each fleet is started when an app first needs it.
    fleets: BTreeMap<FleetKind, Site>,
    provider: Option<Provider>,
    deployed: u64,
    shared: Arc<Shared>,
}

/// What each node may use.
#[derive(Clone, Copy)]
pub(super) struct Budget {
    pub memory_bytes: u64,
    pub open_files: Option<u64>,
}

pub(super) struct Shared {
    pub keys: Keys,
    directory: TempDir,
    addresses: AddressBlock,
}

/// What the apps of one fleet must agree on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FleetKind {
    nodes: usize,
    /// Lines for `[limits]`.
    limits: String,
    /// No app without a team may have the host of a team.
    has_teams: bool,
}

struct Site {
    fleet: Arc<TestFleet>,
    /// The targets of the node's apps. Their ports stay bound for as long as the node health-checks them.
    targets: Vec<Arc<Targets>>,
}

#[derive(Clone)]
pub(super) struct Plan {
    pub features: Features,
    pub values: Values,
    pub draft: Draft,
    /// An app for another host, with the same targets. It gets the same port if the two can share one.
    pub other: Option<(Features, Draft)>,
}

pub(super) struct App {
    pub name: String,
    pub host: &'static str,
    pub address: SocketAddr,
    pub features: Features,
    pub targets: Arc<Targets>,
    pub fleet: Arc<TestFleet>,
    pub shared: Arc<Shared>,
    pub other: Option<Box<App>>,
    placeholders: Placeholders,
    exchanges: AtomicU64,
}

#[derive(Clone)]
struct Placeholders(BTreeMap<&'static str, String>);

impl Default for Budget {
    fn default() -> Self {
        Self { memory_bytes: 2 << 30, open_files: None }
    }
}

impl FleetKind {
    fn of(features: &Features) -> Self {
        let lines = features.iter().map(|feature| feature.node.as_str()).filter(|lines| !lines.is_empty());
        Self {
            nodes: if features.has(Setup::SeveralNodes) { 3 } else { 1 },
            limits: Vec::from_iter(lines).join("\n"),
            has_teams: features.has(Setup::Team),
        }
    }
}

impl Plan {
    pub(super) fn new(features: Features, values: Values) -> Self {
        Self { draft: features.draft().expect("the features fit together"), features, values, other: None }
    }
}

impl Shared {
    /// Returns the address of a user, or with `None` that of the load balancer.
    pub(super) fn address(&self, user: Option<User>) -> Ipv4Addr {
        self.addresses.address(user.map_or(9, |user| user as usize))
    }
}

impl Lab {
    pub(super) fn new(budget: Budget) -> Self {
        let directory = tempfile::Builder::new().prefix("flotilla-generated-").tempdir().unwrap();
        let shared =
            Shared { keys: files::create(directory.path()), directory, addresses: AddressBlock::reserve() };
        Self { budget, fleets: BTreeMap::new(), provider: None, deployed: 0, shared: Arc::new(shared) }
    }

    /// Replaces the apps of each node that a plan needs. The error is the output of the command that failed.
    pub(super) async fn deploy(&mut self, plans: &[Plan]) -> Result<Vec<App>, String> {
        let (apps, result) = self.try_deploy(plans).await;
        result.map(|()| apps)
    }

    /// Returns the apps even if some of them have failed.
    pub(super) async fn try_deploy(&mut self, plans: &[Plan]) -> (Vec<App>, Result<(), String>) {
        if self.provider.is_none() && plans.iter().any(|plan| plan.features.has(Setup::Login)) {
            self.provider = self.start_provider().await;
        }
        let (mut apps, mut specs) = (Vec::new(), BTreeMap::<FleetKind, String>::new());
        for plan in plans {
            let kind = FleetKind::of(&plan.features);
            let targets = Arc::new(Targets::start(&self.shared.keys.acceptor).await);
            let site = self.site(&kind).await;
            site.targets.push(targets.clone());
            let fleet = site.fleet.clone();
            let mut app = self.app(plan.features.clone(), plan.values, HOST, fleet.clone(), targets.clone());
            let spec = specs.entry(kind).or_default();
            *spec += &app.fill(&plan.draft.text());
            if let Some((features, draft)) = &plan.other {
                let mut other = self.app(features.clone(), plan.values, OTHER_HOST, fleet, targets);
                if can_share_port(&plan.draft, draft) {
                    other.address = app.address;
                    other.placeholders.0.insert("PORT", app.address.port().to_string());
                }
                *spec += &other.fill(&draft.text());
                app.other = Some(Box::new(other));
            }
            apps.push(app);
        }
        for (kind, _) in self.fleets.iter().filter(|(_, site)| !site.targets.is_empty()) {
            specs.entry(kind.clone()).or_insert_with(|| IDLE_APP.to_owned());
        }
        for (kind, spec) in specs {
            let site = self.fleets.get_mut(&kind).unwrap();
            if let Err(output) = apply(&site.fleet, &spec, &["--prune", "--yes"]).await {
                return (apps, Err(output));
            }
            site.targets.retain(|targets| apps.iter().any(|app| Arc::ptr_eq(&app.targets, targets)));
        }
        let all: Vec<&App> =
            apps.iter().flat_map(|app| [Some(app), app.other.as_deref()]).flatten().collect();
        // The apps of one host must change their owner together.
        for host in [HOST, OTHER_HOST] {
            let owned: Vec<_> =
                all.iter().filter(|app| app.host == host && app.features.has(Setup::Team)).collect();
            let (Some(first), team) = (owned.first(), team(host)) else { continue };
            let names = owned.iter().flat_map(|app| ["--app", &app.name]);
            first.fleet.cli(["team", "assign", &team].into_iter().chain(names)).await.assert_exit(0);
        }
        (apps, Ok(()))
    }

    /// Returns the end of the log of each node that runs an app.
    pub(super) fn logs(&self) -> String {
        let sites = self.fleets.values().filter(|site| !site.targets.is_empty());
        sites.flat_map(|site| site.fleet.nodes()).map(|node| node.log_tail() + "\n").collect()
    }

    fn app(
        &mut self,
        features: Features,
        values: Values,
        host: &'static str,
        fleet: Arc<TestFleet>,
        targets: Arc<Targets>,
    ) -> App {
        self.deployed += 1;
        let port = PORTS.start + u16::try_from(self.deployed % PORTS.len() as u64).unwrap();
        let name = format!("{}-{}", if host == HOST { "app" } else { values.other_name }, self.deployed);
        let shared = self.shared.clone();
        let mut placeholders = Placeholders::new(values, |server| targets.port(server));
        placeholders.0.extend([
            ("APP", name.clone()),
            ("PORT", port.to_string()),
            ("HOST", host.to_owned()),
            ("DIR", shared.directory.path().display().to_string()),
            ("TOKEN", shared.keys.token.clone()),
            ("ANN", shared.address(Some(User::Ann)).to_string()),
            ("BOB", shared.address(Some(User::Bob)).to_string()),
            ("BALANCER", shared.address(None).to_string()),
        ]);
        placeholders.0.extend(self.provider.as_ref().map(|provider| ("ISSUER", provider.issuer.clone())));
        let address = fleet.node(0).port(port);
        App {
            name,
            host,
            address,
            features,
            targets,
            fleet,
            shared,
            other: None,
            placeholders,
            exchanges: 0.into(),
        }
    }

    async fn site(&mut self, kind: &FleetKind) -> &mut Site {
        let FleetKind { nodes, limits, has_teams } = kind;
        let entry = match self.fleets.entry(kind.clone()) {
            Entry::Occupied(entry) => return entry.into_mut(),
            Entry::Vacant(entry) => entry,
        };
        let Budget { memory_bytes, open_files } = self.budget;
        let workers = if limits.contains("workers") { "" } else { "workers = 1" };
        let limits = limits.replace("$BUDGET", &memory_bytes.to_string());
        let root = self.shared.directory.path().join("www");
        let extra_config = format!(
            "[files]\nroots = [{root:?}]\n[labels]\ndisk = \"ssd\"\n[limits]\nmemory_budget_bytes = {memory_bytes}\n{workers}\n{limits}"
        );
        let mut fleet = TestFleet::empty(PROGRAM);
        for node in 0..*nodes {
            let mut settings = NodeSettings { open_files, drain: "2m".to_owned(), ..NodeSettings::default() };
            settings.extra_config.clone_from(&extra_config);
            // No node fails here, and at the production rate the idle ones cost less.
            settings.heartbeat_ms = 500;
            fleet.add(settings).await;
            match node {
                0 => fleet.init(0).await,
                _ => fleet.join(node, 0).await,
            }
        }
        fleet.wait_until_settled().await;
        fs::create_dir_all(fleet.directory().join("apps/www")).unwrap();
        for (name, content) in files::BESIDE_SPEC.iter() {
            fs::write(fleet.directory().join("apps").join(name), content).unwrap();
        }
        for host in [HOST, OTHER_HOST].into_iter().filter(|_| *has_teams) {
            let grants = format!(
                "--host {host} --port {}-{} --target-net 127.0.0.0/8 --file /* --log file:*",
                PORTS.start, PORTS.end
            );
            fleet.cli(format!("team add {} {grants}", team(host)).split(' ')).await.assert_exit(0);
        }
        entry.insert(Site { fleet: Arc::new(fleet), targets: Vec::new() })
    }

    async fn start_provider(&self) -> Option<Provider> {
        let redirect_uris =
            ["http", "https"].map(|scheme| format!("{scheme}://{HOST}/oauth2/callback")).into();
        let client = Client { redirect_uris, ..Client::new("shop", "") };
        Provider::start((self.shared.addresses.address(20), 9000).into(), &[client]).await
    }
}

impl App {
    /// Replaces the placeholders in a text.
    pub(super) fn fill(&self, text: &str) -> String {
        self.placeholders.fill(text)
    }

    pub(super) fn next_exchange(&self) -> String {
        format!("{}-{}", self.name, self.exchanges.fetch_add(1, Relaxed))
    }

    pub(super) async fn update(&self, draft: &Draft) -> Result<(), String> {
        apply(&self.fleet, &self.fill(&draft.text()), &[]).await
    }
}

impl Placeholders {
    /// The values with which specs are validated. `Lab::app` replaces those that depend on the run.
    fn new(values: Values, port_of: impl Fn(Server) -> u16) -> Self {
        let named = |server| format!("localhost:{}", port_of(server));
        let numeric = |server| format!("127.0.0.1:{}", port_of(server));
        let examples = [
            ("APP", "app"),
            ("PORT", "8080"),
            ("HOST", HOST),
            ("DIR", "/files"),
            ("ISSUER", "http://127.0.0.1:9000"),
        ];
        let addresses = [("ANN", "127.0.1.1"), ("BOB", "127.0.1.2"), ("BALANCER", "127.0.1.9")];
        let chosen = [("IDENTITY", values.identity_header), ("NETWORK", values.network)];
        let texts =
            examples.into_iter().chain(addresses).chain(chosen).map(|(name, value)| (name, value.to_owned()));
        let targets = [
            ("MAIN", named(Server::Main)),
            ("MAIN_ALIAS", numeric(Server::Main)),
            ("REPLICA", numeric(Server::Replica)),
            ("OTHER", named(Server::Other)),
            ("OTHER_PORT", port_of(Server::Other).to_string()),
            ("SHADOW", numeric(Server::Shadow)),
            ("AUTH", numeric(Server::Auth)),
        ];
        Self(texts.chain(targets).collect())
    }

    fn fill(&self, text: &str) -> String {
        // In this order, a name comes before its prefixes.
        self.0.iter().rev().fold(text.to_owned(), |text, (name, value)| match name.ends_with("PORT") {
            true => text.replace(&format!("\"${name}\""), value),
            false => text.replace(&format!("${name}"), value),
        })
    }
}

/// Returns the warnings of `flotilla app validate`, or its errors.
pub(super) fn validate(draft: &Draft, values: Values) -> Result<Vec<String>, String> {
    validate_text(&Placeholders::new(values, |server| 9000 + server as u16).fill(&draft.text()))
}

fn can_share_port(app: &Draft, other: &Draft) -> bool {
    let mut placeholders = Placeholders::new(Values::default(), |server| 9000 + server as u16);
    let first = placeholders.fill(&app.text());
    placeholders.0.extend([("APP", "other".to_owned()), ("HOST", OTHER_HOST.to_owned())]);
    validate_text(&(first + &placeholders.fill(&other.text()))).is_ok()
}

fn validate_text(text: &str) -> Result<Vec<String>, String> {
    // `$1` is a capture group.
    if let Some(rest) = text.split('$').skip(1).find(|rest| rest.starts_with(char::is_uppercase)) {
        return Err(format!("unknown placeholder at `${rest:.20}`"));
    }
    let read =
        |_, name: &str, _| files::BESIDE_SPEC.get(name).cloned().ok_or_else(|| "no such file".to_owned());
    let pack = |_, _: &str| Ok(flotilla_spec::BundleId { digest: [0; 32], size: 1 });
    let specs =
        flotilla_spec::parse_with_uploads(&[Source { name: "", text, format: Format::Toml }], &read, &pack);
    let specs = specs.map_err(|errors| format!("{errors:?}"))?;
    specs.apps.iter().try_for_each(flotilla_node::check_compiles)?;
    Ok(specs.apps.iter().flat_map(flotilla_spec::warnings).collect())
}

async fn apply(fleet: &TestFleet, spec: &str, flags: &[&str]) -> Result<(), String> {
    fleet.file("apps/apps.toml", spec);
    let output = fleet.cli([&["app", "apply", "-f", "apps"], flags].concat()).await;
    if output.code == Some(0) { Ok(()) } else { Err(output.to_string()) }
}

fn team(host: &str) -> String {
    host.replace('.', "-")
}
