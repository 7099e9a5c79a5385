//! Clients that open a connection for each request, and check which app and listener have responded.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_chaos_tests::{poll::eventually, process::SOON};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::{OwnedRwLockWriteGuard, RwLock},
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};

const PAUSE: Duration = Duration::from_millis(20);
/// Enough requests of each route to span a health check, and to reach every node many times.
const REQUESTS_PER_CHECK: usize = 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub(super) app: &'static str,
    pub(super) port: u16,
    pub(super) is_http: bool,
}

pub(super) struct Traffic {
    front: Ipv4Addr,
    tasks: JoinSet<()>,
    clients: BTreeMap<Route, AbortHandle>,
    results: Arc<Mutex<Results>>,
    /// Each request holds a read lock.
    gate: Arc<RwLock<()>>,
}

#[derive(Clone, Default)]
struct Results {
    sent: BTreeMap<Route, usize>,
    failures: Vec<String>,
}

impl Traffic {
    pub(super) fn new(front: Ipv4Addr) -> Self {
        Self {
            front,
            tasks: JoinSet::new(),
            clients: BTreeMap::new(),
            results: Arc::default(),
            gate: Arc::default(),
        }
    }

    pub(super) fn add(&mut self, route: Route) {
        let (front, results, gate) = (self.front, self.results.clone(), self.gate.clone());
        let client = self.tasks.spawn(async move {
            loop {
                let in_flight = gate.read().await;
                let result = request(front, route).await;
                results.lock().unwrap().record(route, result);
                drop(in_flight);
                sleep(PAUSE).await;
            }
        });
        self.clients.insert(route, client);
    }

    /// For a port that the load balancer has only just been given.
    pub(super) async fn add_once_it_works(&mut self, route: Route) {
        eventually("the balancer forwards", SOON, async || request(self.front, route).await).await;
        self.add(route);
    }

    pub(super) async fn remove(&mut self, route: Route) {
        let _paused = self.pause().await;
        self.clients.remove(&route).unwrap().abort();
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = u16> {
        self.clients.keys().map(|route| route.port)
    }

    /// Waits for the requests in flight, and starts no others until the result is dropped.
    pub(super) async fn pause(&self) -> OwnedRwLockWriteGuard<()> {
        self.gate.clone().write_owned().await
    }

    /// Lets the traffic continue for a while, and asserts that no request has failed so far.
    pub(super) async fn check(&self, step: &str) {
        self.results.lock().unwrap().sent.clear();
        eventually("the clients continue", SOON, async || {
            // A panic with the lock held would also panic the clients, and so fail other tests.
            let Results { sent, failures } = self.results.lock().unwrap().clone();
            assert!(failures.is_empty(), "when {step}:\n{}", failures.join("\n"));
            let is_done = |route| sent.get(route).is_some_and(|sent| *sent >= REQUESTS_PER_CHECK);
            self.clients.keys().all(is_done).then_some(()).ok_or(format!("{sent:?}"))
        })
        .await;
        eprintln!("{} no request failed when {step}", jiff::Timestamp::now());
    }
}

impl Results {
    fn record(&mut self, route: Route, result: Result<(), String>) {
        *self.sent.entry(route).or_default() += 1;
        self.failures
            .extend(result.err().map(|error| format!("{} {route:?}: {error}", jiff::Timestamp::now())));
    }
}

async fn request(front: Ipv4Addr, Route { app, port, is_http }: Route) -> Result<(), String> {
    let exchange = async {
        let mut stream = TcpStream::connect((front, port)).await?;
        let request = format!("GET /fields HTTP/1.1\r\nhost: {app}.test\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    let response = timeout(Duration::from_secs(10), exchange).await.map_err(|_| "timed out")?;
    let response = response.map_err(|error| error.to_string())?;
    let is_right = response.starts_with("HTTP/1.1 200")
        && response.contains(&format!("x-target: {app}\r\n"))
        && response.contains("x-forwarded-for") == is_http;
    if is_right { Ok(()) } else { Err(format!("{response:?}")) }
}
