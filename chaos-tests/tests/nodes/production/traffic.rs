//! Background traffic for the production deployment test: runs all test clients continuously through the load balancer,
//! and accounts for every failure.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_chaos_tests::poll::eventually;
use tokio::{task::JoinSet, time::Instant};

use super::{
    balancer::Balancers,
    clients::{CLIENTS, Client, Credentials, PAUSE, Route, Session, Transport},
};

pub(super) struct Traffic {
    results: Arc<Mutex<Results>>,
    outages: Vec<Outage>,
    _workers: JoinSet<()>,
}

#[derive(Default)]
struct Results {
    sent: u64,
    failures: Vec<Failure>,
    /// The time at which each background traffic task last finished a client session.
    finished: Vec<Instant>,
}

struct Failure {
    app: &'static str,
    source: (Transport, u16),
    started: Instant,
    ended: Instant,
    error: String,
}

/// The scope of an outage that the test has caused by killing nodes. Client requests may fail only during such an
/// outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Killed {
    Node(IpAddr),
    /// An outage, caused by the test, of every node that serves the named app.
    App(&'static str),
    /// HAProxy on the machine that has the shared addresses.
    Balancer,
}

struct Outage {
    killed: Killed,
    from: Instant,
    until: Option<Instant>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) sent: u64,
    pub(super) failed: u64,
    pub(super) on_killed_nodes: u64,
}

impl Traffic {
    pub(super) fn start(credentials: &Arc<Credentials>) -> Self {
        let results = Arc::new(Mutex::new(Results::default()));
        let mut workers = JoinSet::new();
        let clients = CLIENTS.iter().flat_map(|client| std::iter::repeat_n(client, client.concurrency));
        for (worker, client) in clients.enumerate() {
            results.lock().unwrap().finished.push(Instant::now());
            workers.spawn(run_worker(worker, client, Arc::clone(credentials), Arc::clone(&results)));
        }
        Self { results, outages: Vec::new(), _workers: workers }
    }

    pub(super) fn begin_outage(&mut self, killed: Killed) {
        self.outages.push(Outage { killed, from: Instant::now(), until: None });
    }

    pub(super) fn end_outages(&mut self, has_ended: impl Fn(Killed) -> bool) {
        for outage in self.outages.iter_mut().filter(|outage| has_ended(outage.killed)) {
            outage.until.get_or_insert_with(Instant::now);
        }
    }

    /// Waits until the test clients' sessions that were in flight at the time `moment` have ended.
    pub(super) async fn wait_for_sessions(&self, moment: Instant) {
        eventually("every client finishes a session", Duration::from_secs(60), async || {
            let waiting = self.results.lock().unwrap().finished.iter().filter(|at| **at <= moment).count();
            (waiting == 0).then_some(()).ok_or(format!("{waiting} clients are still in a session"))
        })
        .await;
    }

    /// Returns the totals of the background test traffic since the last call, and a description of each failed request
    /// that no deliberate outage explains.
    pub(super) async fn take_results(&mut self, balancers: &Balancers) -> (Totals, Vec<String>) {
        let (sent, failures) = {
            let mut results = self.results.lock().unwrap();
            (std::mem::take(&mut results.sent), std::mem::take(&mut results.failures))
        };
        let (mut totals, mut problems) = (Totals { sent, ..Totals::default() }, Vec::new());
        for failure in failures {
            if self.overlaps(Killed::App(failure.app), &failure) || self.overlaps(Killed::Balancer, &failure)
            {
                totals.on_killed_nodes += 1;
                continue;
            }
            let (node, record) = balancers.node_of(failure.source.0, failure.source.1).await;
            if node.is_some_and(|node| self.overlaps(Killed::Node(node), &failure)) {
                totals.on_killed_nodes += 1;
                continue;
            }
            totals.failed += 1;
            problems.push(format!(
                "{} [after {:.1?}; {record}]",
                failure.error,
                failure.ended - failure.started
            ));
        }
        (totals, problems)
    }

    fn overlaps(&self, killed: Killed, failure: &Failure) -> bool {
        self.outages.iter().any(|outage| {
            outage.killed == killed
                && outage.from <= failure.ended
                && outage.until.is_none_or(|until| failure.started <= until)
        })
    }
}

async fn run_worker(
    worker: usize,
    client: &'static Client,
    credentials: Arc<Credentials>,
    results: Arc<Mutex<Results>>,
) {
    loop {
        let mut session = Session::new(Route::Balancer, client.port, &credentials);
        let started = Instant::now();
        let result = client.run(&mut session).await;
        let ended = Instant::now();
        {
            let mut results = results.lock().unwrap();
            results.sent += session.sent;
            results.finished[worker] = ended;
            if let Err(error) = result {
                let error = format!("{}: {error:#}", jiff::Timestamp::now());
                results.failures.push(Failure {
                    app: client.app,
                    source: session.source,
                    started,
                    ended,
                    error,
                });
            }
        }
        tokio::time::sleep_until(started + PAUSE).await;
    }
}
