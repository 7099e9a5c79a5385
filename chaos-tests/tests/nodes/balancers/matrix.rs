//! Runs every operation behind every load balancer, under traffic. No request may fail or reach the wrong app.

mod cloud;
mod front;
mod traffic;

use std::time::Duration;

use flotilla_chaos_tests::{
    client::get,
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};

use self::{
    cloud::{Cloud, Recipe},
    front::{Front, Kind},
    traffic::{Route, Traffic},
};
use super::support::status;
use crate::PROGRAM;

const SHOP: Route = Route { app: "shop", port: 8080, is_http: true };
const BLOG: Route = Route { app: "blog", ..SHOP };
/// Asks for one replica. Its name sorts last, so a node that starts loads it last.
const WIKI: Route = Route { app: "wiki", ..SHOP };
/// Runs on two nodes.
const PAIR: Route = Route { app: "pair", port: 8081, is_http: true };
/// Runs on one node, which a change of its placement replaces.
const SOLO: Route = Route { app: "solo", port: 8084, is_http: true };
/// The ports of one app differ in protocol, so that a client can tell which one it has reached.
const MIXED_HTTP: Route = Route { app: "mixed", port: 8082, is_http: true };
const MIXED_TCP: Route = Route { app: "mixed", port: 8083, is_http: false };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn no_operation_costs_a_request_behind_a_polling_haproxy() {
    Box::pin(run(Kind::Haproxy)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn no_operation_costs_a_request_behind_a_managed_haproxy() {
    Box::pin(run(Kind::ManagedHaproxy)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn no_operation_costs_a_request_behind_nginx() {
    Box::pin(run(Kind::Nginx)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn no_operation_costs_a_request_behind_envoy() {
    Box::pin(run(Kind::Envoy)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn no_operation_costs_a_request_with_the_recipe_for_aws() {
    Box::pin(run_in_cloud("AWS")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn no_operation_costs_a_request_with_the_recipe_for_google_cloud() {
    Box::pin(run_in_cloud("Google Cloud")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn no_operation_costs_a_request_with_the_recipe_for_azure() {
    Box::pin(run_in_cloud("Azure")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn no_operation_costs_a_request_with_the_recipe_for_hetzner() {
    Box::pin(run_in_cloud("Hetzner")).await;
}

async fn run_in_cloud(provider: &str) {
    let recipe = Recipe::of(provider);
    let start = async |fleet: &TestFleet| Balancer::Cloud(Cloud::start(recipe, fleet).await);
    let mut site = Site::start(Some(recipe.balancer_delay), start).await;
    site.add_and_delete_an_app().await;
    site.move_an_app().await;
    site.restart_the_nodes().await;
    site.join_drain_and_undrain().await;
}

async fn run(kind: Kind) {
    let Some(program) = kind.program() else { return };
    let start = async |fleet: &TestFleet| Balancer::Program(Front::start(kind, program, fleet).await);
    let mut site = Site::start(None, start).await;
    site.add_and_delete_an_app().await;
    site.change_ports().await;
    site.move_an_app().await;
    site.reload_and_restart_the_balancer().await;
    site.restart_the_nodes().await;
    site.lose_the_quorum().await;
    site.restore_elsewhere().await;
    site.join_drain_and_undrain().await;
}

struct Site {
    traffic: Traffic,
    balancer: Balancer,
    balancer_delay: Option<Duration>,
    fleet: TestFleet,
    origins: Vec<(&'static str, origin::Http)>,
}

enum Balancer {
    Program(Front),
    Cloud(Cloud),
}

impl Balancer {
    /// Gives it the current nodes and ports.
    async fn update(&mut self, fleet: &TestFleet) {
        match self {
            Self::Program(front) => {
                front.export(fleet).await;
                front.reload().await;
            }
            Self::Cloud(cloud) => cloud.register(fleet),
        }
    }

    fn program(&mut self) -> &mut Front {
        match self {
            Self::Program(front) => front,
            Self::Cloud(_) => panic!("a cloud's load balancer cannot be restarted"),
        }
    }
}

/// The default time to stop, because half of it limits the wait for the other nodes.
fn node_settings(number: usize, balancer_delay: Option<Duration>) -> NodeSettings {
    NodeSettings {
        region: format!("r{number}"),
        drain: "30s".to_owned(),
        balancer_delay,
        ..NodeSettings::default()
    }
}

fn app(origins: &[(&str, origin::Http)], routes: &[Route]) -> String {
    let name = routes[0].app;
    let (_, origin) = origins.iter().find(|(app, _)| *app == name).unwrap();
    let listen = |route: &Route| {
        let protocol = if route.is_http { "http" } else { "tcp" };
        format!(
            "{{ port = {}, protocol = '{protocol}', proxy_protocol = 'require', trusted_proxies = ['127.0.0.0/8'] }}",
            route.port
        )
    };
    let more = match routes[0] {
        PAIR => "placement = { replicas = 2 }".to_owned(),
        SOLO => "placement = { regions = ['r1'] }".to_owned(),
        WIKI => "hosts = ['wiki.test']\nplacement = { replicas = 1 }".to_owned(),
        Route { port: 8080, .. } => format!("hosts = ['{name}.test']"),
        _ => String::new(),
    };
    spec::app(name, &routes.iter().map(listen).collect::<Vec<_>>().join(", "), &[origin.address()], &more)
}

impl Site {
    async fn start(
        balancer_delay: Option<Duration>,
        start: impl AsyncFnOnce(&TestFleet) -> Balancer,
    ) -> Self {
        let mut fleet = TestFleet::empty(PROGRAM);
        for number in 1..=3 {
            fleet.add(node_settings(number, balancer_delay)).await;
        }
        fleet.init(0).await;
        fleet.join(1, 0).await;
        fleet.join(2, 0).await;
        fleet.wait_until_settled().await;
        let origins =
            ["shop", "blog", "wiki", "pair", "solo", "mixed"].map(|app| (app, origin::Http::start(app)));
        let routes = [SHOP, WIKI, PAIR, SOLO, MIXED_HTTP];
        fleet.apply(&routes.map(|route| app(&origins, &[route])).concat()).await.assert_exit(0);
        let balancer = start(&fleet).await;
        let mut traffic = Traffic::new(fleet.spare_address(9));
        for route in routes {
            traffic.add_once_it_works(route).await;
        }
        Self { traffic, balancer, balancer_delay, fleet, origins: origins.into() }
    }

    async fn apply(&self, routes: &[Route]) {
        self.fleet.apply(&app(&self.origins, routes)).await.assert_exit(0);
    }

    async fn cli(&self, command: &str) {
        self.fleet.cli(command.split(' ')).await.assert_exit(0);
    }

    /// The load balancer is not touched.
    async fn add_and_delete_an_app(&mut self) {
        self.apply(&[BLOG]).await;
        self.traffic.add(BLOG);
        self.traffic.check("an app was added").await;
        self.traffic.remove(BLOG).await;
        self.cli("app delete blog --yes").await;
        self.traffic.check("an app was deleted").await;
    }

    async fn change_ports(&mut self) {
        let (_, origin) = self.origins.iter().find(|(app, _)| *app == "mixed").unwrap();
        let dead = format!("{}:1", self.fleet.spare_address(8));
        let broken = |routes: &[Route]| {
            let spec = app(&self.origins, routes).replace(&origin.address().to_string(), &dead);
            spec.replace("healthy_deadline = \"10s\"", "healthy_deadline = \"2s\"")
        };
        self.fleet
            .apply(&broken(&[MIXED_TCP, MIXED_HTTP]))
            .await
            .assert_exit(1)
            .assert_contains("rolled back");
        self.traffic.check("a rollout that adds a port failed").await;

        self.apply(&[MIXED_TCP, MIXED_HTTP]).await;
        self.balancer.update(&self.fleet).await;
        self.traffic.add_once_it_works(MIXED_TCP).await;
        self.traffic.check("a port was added before another").await;

        self.fleet.apply(&broken(&[MIXED_HTTP])).await.assert_exit(1).assert_contains("rolled back");
        self.traffic.check("a rollout that removes a port failed").await;
        self.apply(&[MIXED_HTTP, MIXED_TCP]).await;
        self.traffic.check("the ports were reordered").await;

        self.traffic.remove(MIXED_HTTP).await;
        self.apply(&[MIXED_TCP]).await;
        self.traffic.check("the first port was removed").await;
    }

    async fn move_an_app(&mut self) {
        for region in ["r2", "r3"] {
            self.fleet.apply(&app(&self.origins, &[SOLO]).replace("r1", region)).await.assert_exit(0);
            self.traffic.check("an app has moved to another node").await;
        }
        // No restart could spare the clients of an app with one replica.
        self.traffic.remove(SOLO).await;
        self.cli("app delete solo --yes").await;
    }

    async fn reload_and_restart_the_balancer(&mut self) {
        self.balancer.program().reload().await;
        self.traffic.check("the balancer was reloaded").await;
        // Clients have nothing to connect to meanwhile, but the first ones that can must be served.
        let paused = self.traffic.pause().await;
        self.balancer.program().restart(self.traffic.ports()).await;
        drop(paused);
        self.traffic.check("the balancer was restarted").await;
    }

    /// As with `systemctl restart`, nothing waits for the load balancer.
    async fn restart_the_nodes(&mut self) {
        for node in 0..3 {
            self.fleet.node_mut(node).stop().await;
            self.fleet.node_mut(node).start().await;
        }
        self.traffic.check("the nodes were restarted one after another").await;
    }

    async fn lose_the_quorum(&mut self) {
        self.fleet.wait_until_settled().await;
        let ports = self.fleet.cli(["app", "ports", "pair", "-o", "json"]).await.assert_exit(0).json();
        let is_other = |node: &usize| ports["items"][0]["node"] != self.fleet.node(*node).name();
        let others: Vec<_> = (0..3).filter(is_other).collect();
        for &node in &others {
            self.fleet.node_mut(node).stop().await;
        }
        self.traffic.check("two nodes were stopped").await;
        self.reload_and_restart_the_balancer().await;
        for &node in &others {
            self.fleet.node_mut(node).start().await;
        }
        self.fleet.wait_until_settled().await;
        self.traffic.check("the quorum has returned").await;
    }

    async fn restore_elsewhere(&mut self) {
        let backup = self.fleet.directory().join("backup").display().to_string();
        self.cli(&format!("cluster backup {backup}")).await;
        let mut spare = TestFleet::start(PROGRAM, 1).await;
        let restored = spare.cli(["cluster", "restore", &backup, "--trial", "--yes"]).await.assert_exit(0);
        if self.balancer.program().kind == Kind::ManagedHaproxy {
            restored.assert_contains("flotilla balancer activate edge");
            assert_eq!(status(&spare, "edge").await["state"], "inactive");
        }
        self.traffic.check("a backup was restored in another cluster").await;
        let metrics = get(spare.node(0).admin_address(), "/metrics").await.unwrap().1;
        let mut counts = metrics.lines().filter(|line| line.starts_with("flotilla_connections_opened_total"));
        assert!(counts.all(|line| line.ends_with(" 0")), "the spare cluster has clients:\n{metrics}");
        spare.node_mut(0).kill();
        self.traffic.check("the other cluster was killed").await;
    }

    async fn join_drain_and_undrain(&mut self) {
        let new = self.fleet.add(node_settings(4, self.balancer_delay)).await;
        self.fleet.join(new, 0).await;
        self.balancer.update(&self.fleet).await;
        self.traffic.check("a node has joined").await;

        let ports = self.fleet.cli(["app", "ports", "pair", "-o", "json"]).await.assert_exit(0).json();
        let node = ports["items"][0]["node"].as_str().unwrap();
        // nginx has no checks, and keeps sending until the node closes its ports at half of the deadline.
        self.cli(&format!("node drain {node} --deadline 20s --quiet-for 3s")).await;
        self.traffic.check("a node was drained").await;
        self.cli(&format!("node undrain {node}")).await;
        let admin = self.fleet.nodes().iter().find(|one| one.name() == node).unwrap().admin_address();
        eventually("the node is ready again", SOON, async || match get(admin, "/readyz?port=8080").await? {
            (status, _) if status == 200 => Ok(()),
            (_, reason) => Err(reason),
        })
        .await;
        self.traffic.check("a node was undrained").await;
    }
}
