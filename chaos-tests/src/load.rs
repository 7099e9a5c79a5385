//! Sends traffic to a fleet and counts every failure.
//!
//! Every operation is attempted once, is never retried, and has exactly one [`Outcome`], so one lost connection among
//! millions is detected. The test decides what is acceptable, usually with [`Report::assert_clean`].

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use crate::background::BackgroundThread;

mod exchange;
mod report;

pub use report::{Outcome, Report};

use exchange::Client;
use report::LoadStats;

/// The targets, type and rate of a load. Nothing is sent before [`Load::start`].
#[derive(Clone, Debug)]
pub struct Load {
    /// Addresses to connect to, round robin. A keep-alive client always uses the same one.
    targets: Arc<[SocketAddr]>,
    exchange: Exchange,
    per_second: Option<u64>,
    clients: u64,
    timeout: Duration,
    operations: Option<u64>,
    duration: Option<Duration>,
}

/// What one operation does.
#[derive(Clone, Debug)]
pub(crate) enum Exchange {
    /// Connect, send 64 bytes, read them back, close.
    TcpEcho,
    /// `GET path` on a new connection, which is closed after the response.
    Http { path: String },
    /// `GET path` on the previous request's connection, or on a new one if that was closed.
    HttpKeepAlive { path: String },
}

impl Load {
    /// A load with a new TCP connection per operation, for echo servers.
    pub fn tcp(targets: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self::new(targets, Exchange::TcpEcho)
    }

    /// A load with a new connection per HTTP request, for servers that return the header `x-token`, such as
    /// [`crate::origin::Http`].
    pub fn http(targets: impl IntoIterator<Item = SocketAddr>, path: &str) -> Self {
        Self::new(targets, Exchange::Http { path: path.to_owned() })
    }

    /// Like [`Load::http`], with keep-alive connections. A server may close one between two requests (RFC 9112 §9.5),
    /// which does not count as a failure.
    pub fn http_keep_alive(targets: impl IntoIterator<Item = SocketAddr>, path: &str) -> Self {
        Self::new(targets, Exchange::HttpKeepAlive { path: path.to_owned() })
    }

    fn new(targets: impl IntoIterator<Item = SocketAddr>, exchange: Exchange) -> Self {
        let targets: Arc<[_]> = targets.into_iter().collect();
        assert!(!targets.is_empty(), "a load needs a target");
        Self {
            targets,
            exchange,
            per_second: None,
            clients: 32,
            timeout: Duration::from_secs(10),
            operations: None,
            duration: None,
        }
    }

    /// Sets the total number of operations started per second. By default the clients run as fast as they can.
    pub fn per_second(mut self, rate: u64) -> Self {
        self.per_second = Some(rate);
        self
    }

    /// Sets the number of clients. Each runs one operation at a time.
    pub fn clients(mut self, clients: u64) -> Self {
        self.clients = clients;
        self
    }

    /// Sets the timeout of a whole operation.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Ends the load after this many operations.
    pub fn operations(mut self, operations: u64) -> Self {
        self.operations = Some(operations);
        self
    }

    /// Stops starting operations after this time.
    pub fn duration(mut self, duration: Duration) -> Self {
        self.duration = Some(duration);
        self
    }

    pub fn start(self) -> RunningLoad {
        let finished = Arc::new(AtomicU64::new(0));
        let counter = finished.clone();
        let thread = BackgroundThread::start("load", move |stop| drive(self, stop, counter));
        RunningLoad { thread, finished }
    }

    /// Runs the load until it reaches its `operations` or `duration` limit.
    pub async fn run(self) -> Report {
        assert!(self.operations.is_some() || self.duration.is_some(), "this load would never end");
        self.start().thread.finish().await
    }
}

/// A load in progress. Dropping it stops the load.
#[derive(Debug)]
pub struct RunningLoad {
    thread: BackgroundThread<Report>,
    finished: Arc<AtomicU64>,
}

impl RunningLoad {
    /// Number of operations that have finished so far, including failed ones.
    pub fn finished(&self) -> u64 {
        self.finished.load(Ordering::Relaxed)
    }

    /// Stops starting operations, waits for those in flight, and returns the report.
    pub async fn stop(self) -> Report {
        self.thread.stop().await
    }
}

/// The state that the clients of one load share.
struct SharedState {
    load: Load,
    started: AtomicU64,
    finished: Arc<AtomicU64>,
    start: Instant,
    stop: CancellationToken,
}

async fn drive(load: Load, stop: CancellationToken, finished: Arc<AtomicU64>) -> Report {
    let clients = load.clients;
    let shared =
        Arc::new(SharedState { load, started: AtomicU64::new(0), finished, start: Instant::now(), stop });
    let mut tasks: JoinSet<LoadStats> = (0..clients).map(|id| client(id, shared.clone())).collect();
    let mut total = LoadStats::default();
    while let Some(stats) = tasks.join_next().await {
        total.merge(stats.expect("a client does not panic"));
    }
    total.into_report(shared.start.elapsed())
}

async fn client(id: u64, shared: Arc<SharedState>) -> LoadStats {
    let load = &shared.load;
    let mut client = Client::new(id, &load.exchange, &load.targets);
    let mut stats = LoadStats::default();
    while let Some(number) = next_operation(&shared).await {
        let started = Instant::now();
        let result = match tokio::time::timeout(load.timeout, client.run_operation(number)).await {
            Ok(result) => result,
            Err(_) => Err(client.abort_on_timeout(load.timeout)),
        };
        stats.record(shared.start.elapsed(), started.elapsed(), result);
        shared.finished.fetch_add(1, Ordering::Relaxed);
    }
    stats.reconnects = client.reconnects;
    stats
}

/// Waits until the next operation is due and returns its number, or `None` once the load is over.
async fn next_operation(shared: &SharedState) -> Option<u64> {
    let load = &shared.load;
    if shared.stop.is_cancelled() {
        return None;
    }
    let number = shared.started.fetch_add(1, Ordering::Relaxed);
    if load.operations.is_some_and(|limit| number >= limit) {
        return None;
    }
    let due = match load.per_second {
        // A load that has fallen behind catches up as fast as its clients can.
        Some(rate) => shared.start + Duration::from_nanos(number * 1_000_000_000 / rate),
        None => Instant::now(),
    };
    if load.duration.is_some_and(|duration| due >= shared.start + duration) {
        return None;
    }
    if due > Instant::now() {
        // Both are cancel-safe: a timer and a token.
        tokio::select! {
            () = sleep_until(due) => {}
            () = shared.stop.cancelled() => return None,
        }
    }
    Some(number)
}

#[cfg(test)]
mod tests;
