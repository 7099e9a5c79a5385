//! An imitation of a cloud's load balancer, with the settings of its recipe. It checks each node and port, acts on the
//! result a little later, and tries no other node when one refuses a connection.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_chaos_tests::process::TestFleet;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{interval, sleep, timeout},
};

const RECIPES: &str = include_str!("../../../../../deploy/load-balancer/README.md");
const PORTS: Range<u16> = 8080..8085;
/// How much faster the imitation runs than the recipe says.
const SPEED: u32 = 5;
/// How long the result of a check takes to reach the forwarding plane.
const PROPAGATION: Duration = Duration::from_secs(2);
/// A PROXY v2 header with the command LOCAL.
const LOCAL_HEADER: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

#[derive(Clone, Copy)]
pub(super) struct Recipe {
    pub(super) balancer_delay: Duration,
    interval: Duration,
    fall: u32,
    rise: u32,
    check_prefix: &'static [u8],
}

pub(super) struct Cloud {
    recipe: Recipe,
    /// The addresses and ports that are up.
    healthy: Arc<Mutex<BTreeSet<SocketAddr>>>,
    registered: usize,
    tasks: JoinSet<()>,
}

impl Recipe {
    pub(super) fn of(provider: &str) -> Self {
        let row = RECIPES.lines().find(|line| line.starts_with(&format!("| {provider}"))).unwrap();
        let number = |cell: &str| cell.trim_matches([' ', '`', '"', 's']).parse::<u32>().ok();
        let numbers: Vec<_> = row.split('|').filter_map(number).collect();
        let [interval, _timeout, fall, rise, delay] = numbers[..] else { panic!("{row}") };
        let scaled = |seconds: u32| Duration::from_secs(seconds.into()) / SPEED;
        let check_prefix = if ["AWS", "Hetzner"].contains(&provider) { LOCAL_HEADER } else { b"" };
        Self { balancer_delay: scaled(delay), interval: scaled(interval), fall, rise, check_prefix }
    }
}

impl Cloud {
    pub(super) async fn start(recipe: Recipe, fleet: &TestFleet) -> Self {
        let mut cloud = Self { recipe, healthy: Arc::default(), registered: 0, tasks: JoinSet::new() };
        for port in PORTS {
            let listener = TcpListener::bind((fleet.spare_address(9), port)).await.unwrap();
            cloud.tasks.spawn(forward(listener, cloud.healthy.clone()));
        }
        cloud.register(fleet);
        cloud
    }

    pub(super) fn register(&mut self, fleet: &TestFleet) {
        for node in &fleet.nodes()[self.registered..] {
            for port in PORTS {
                self.tasks.spawn(check(
                    self.recipe,
                    node.admin_address(),
                    node.port(port),
                    self.healthy.clone(),
                ));
            }
        }
        self.registered = fleet.nodes().len();
    }
}

async fn check(
    recipe: Recipe,
    admin: SocketAddr,
    target: SocketAddr,
    healthy: Arc<Mutex<BTreeSet<SocketAddr>>>,
) {
    let (mut ticks, mut is_up, mut streak) = (interval(recipe.interval), false, 0);
    let request =
        format!("GET /readyz/{} HTTP/1.1\r\nhost: {admin}\r\nconnection: close\r\n\r\n", target.port());
    loop {
        ticks.tick().await;
        let status = async {
            let (mut stream, mut line) = (TcpStream::connect(admin).await?, [0; 12]);
            stream.write_all(&[recipe.check_prefix, request.as_bytes()].concat()).await?;
            stream.read_exact(&mut line).await.map(|_| line)
        };
        // A busy test machine is not faster than a real one, so the timeout is not scaled.
        let status = timeout(recipe.interval * SPEED, status).await;
        let passes = matches!(status, Ok(Ok(line)) if line == *b"HTTP/1.1 200");
        streak = if passes == is_up { 0 } else { streak + 1 };
        if streak >= if is_up { recipe.fall } else { recipe.rise } {
            (is_up, streak) = (passes, 0);
            sleep(PROPAGATION / SPEED).await;
            let mut healthy = healthy.lock().unwrap();
            if is_up {
                healthy.insert(target)
            } else {
                healthy.remove(&target)
            };
        }
    }
}

async fn forward(listener: TcpListener, healthy: Arc<Mutex<BTreeSet<SocketAddr>>>) {
    let (local, mut sessions) = (listener.local_addr().unwrap(), JoinSet::new());
    for turn in 0..usize::MAX {
        let (mut client, source) = listener.accept().await.unwrap();
        let mut targets = Vec::from_iter(healthy.lock().unwrap().iter().copied());
        targets.retain(|target| target.port() == local.port());
        let Some(target) = turn.checked_rem(targets.len()).map(|position| targets[position]) else {
            continue;
        };
        while sessions.try_join_next().is_some() {}
        sessions.spawn(async move {
            let header =
                format!("PROXY TCP4 {} {} {} {}\r\n", source.ip(), local.ip(), source.port(), local.port());
            let mut node = TcpStream::connect(target).await?;
            node.write_all(header.as_bytes()).await?;
            copy_bidirectional(&mut client, &mut node).await
        });
    }
}
