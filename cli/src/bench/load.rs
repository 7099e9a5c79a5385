//! Runs concurrent clients until a limit is reached, and collects their statistics.

use std::{cell::Cell, collections::BTreeMap, net::SocketAddr, rc::Rc, time::Duration};

use tokio::{
    task::LocalSet,
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    exchange::{Connection, ErrorClass, ExchangeError, Protocol},
    histogram::Histogram,
};

/// Parameters of a load test: what the clients send, how many there are, and when they stop.
#[derive(Clone, Debug)]
pub(super) struct Load {
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) protocol: Protocol,
    /// Number of clients. Each has one connection at a time.
    pub(super) connections: u32,
    /// Total number of exchanges across all clients; `None` = no limit.
    pub(super) exchanges: Option<u64>,
    /// How long the load runs; `None` = no limit.
    pub(super) duration: Option<Duration>,
    /// Total exchanges per second across all clients; `None` = as many as possible.
    pub(super) rate: Option<u32>,
    /// Whether every exchange uses a new connection.
    pub(super) is_reconnecting: bool,
    /// Timeout for connecting, and for each exchange.
    pub(super) timeout: Duration,
}

/// Statistics of one client, or of all clients combined.
#[derive(Debug, Default)]
pub(super) struct LoadStats {
    pub(super) elapsed: Duration,
    pub(super) succeeded: u64,
    /// Time to establish a connection.
    pub(super) connect_latency: Histogram,
    /// Exchange latency, from the first byte sent to the last byte received. With a fixed rate, it is measured from the
    /// scheduled start.
    pub(super) exchange_latency: Histogram,
    /// Number of exchanges per target name. Exchanges with an unidentified target are not counted.
    pub(super) targets: BTreeMap<String, u64>,
    pub(super) errors: BTreeMap<ErrorClass, ErrorStats>,
}

/// Count and first message of the errors in one class.
#[derive(Debug, Default)]
pub(super) struct ErrorStats {
    pub(super) count: u64,
    /// Message of the first failure.
    pub(super) example: String,
}

/// Maximum number of distinct target names to count. Only a target that makes up names reaches this limit.
const TARGETS_MAX: usize = 10_000;

/// Runs a load until the exchange count or the duration is reached, or until shortly after `stop` is cancelled.
pub(super) async fn run(load: Load, stop: CancellationToken) -> LoadStats {
    let start = Instant::now();
    let load = Rc::new(load);
    let next_exchange = Rc::new(Cell::new(0));
    let clients = LocalSet::new();
    let tasks: Vec<_> = (0..load.connections)
        .map(|_| {
            clients.spawn_local(run_client(Rc::clone(&load), Rc::clone(&next_exchange), start, stop.clone()))
        })
        .collect();
    // Exchanges that are still in flight at the deadline are dropped.
    let end = load.duration.map(|duration| start + duration);
    let timer = async {
        match end {
            Some(end) => sleep_until(end).await,
            None => std::future::pending().await,
        }
    };
    let mut total = LoadStats::default();
    let collect_stats = async {
        for stats in tasks {
            total.merge(stats.await.expect("a client neither panics nor is aborted"));
        }
    };
    let stop_at_deadline = async {
        timer.await;
        stop.cancel();
        std::future::pending::<()>().await;
    };
    clients
        .run_until(async {
            // Both arms live until the select ends: the second never completes, it only signals the clients to stop.
            tokio::select! {
                () = collect_stats => {}
                () = stop_at_deadline => {}
            }
        })
        .await;
    total.elapsed = start.elapsed();
    total
}

async fn run_client(
    load: Rc<Load>,
    next_exchange: Rc<Cell<u64>>,
    start: Instant,
    stop: CancellationToken,
) -> LoadStats {
    let mut stats = LoadStats::default();
    let mut connection = None;
    while let Some(number) = claim_exchange(&load, &next_exchange) {
        let due = load.rate.map(|rate| start + Duration::from_secs_f64(number as f64 / f64::from(rate)));
        // Cancel-safe: a dropped exchange is not counted, and its connection is dropped too.
        let outcome = tokio::select! {
            biased;
            () = stop.cancelled() => return stats,
            outcome = run_exchange(&load, &mut connection, number, due, &mut stats.connect_latency) => outcome,
        };
        match outcome {
            Ok((time, target)) => stats.record_success(time, target),
            Err(error) => {
                connection = None;
                stats.record_error(error);
            }
        }
        // Yield, because a client that never blocks would starve the timer.
        tokio::task::consume_budget().await;
    }
    stats
}

/// Claims the sequence number of the next exchange; `None` when the limit is reached.
fn claim_exchange(load: &Load, next_exchange: &Cell<u64>) -> Option<u64> {
    let number = next_exchange.get();
    if load.exchanges.is_some_and(|exchanges| number >= exchanges) {
        return None;
    }
    next_exchange.set(number + 1);
    Some(number)
}

async fn run_exchange(
    load: &Load,
    current: &mut Option<Connection>,
    number: u64,
    due: Option<Instant>,
    connect_latency: &mut Histogram,
) -> Result<(Duration, Option<String>), ExchangeError> {
    if let Some(due) = due {
        sleep_until(due).await;
    }
    if load.is_reconnecting || timeout(load.timeout, is_connection_closed(current)).await.unwrap_or(true) {
        *current = None;
    }
    let connection = match current {
        Some(connection) => connection,
        None => {
            let started = Instant::now();
            let opening = timeout(load.timeout, Connection::open(&load.addresses, &load.protocol));
            let opened = opening.await.map_err(|_| ExchangeError::timeout(load.timeout))??;
            connect_latency.record(started.elapsed());
            let connection = current.insert(opened);
            let identifying = timeout(load.timeout, connection.identify_target());
            identifying.await.map_err(|_| ExchangeError::timeout(load.timeout))??;
            connection
        }
    };
    // Measure from the scheduled start: the actual start would hide delays caused by earlier exchanges (coordinated
    // omission).
    let started = due.unwrap_or_else(Instant::now);
    let target = timeout(load.timeout, connection.exchange(number))
        .await
        .map_err(|_| ExchangeError::timeout(load.timeout))??;
    Ok((started.elapsed(), target))
}

async fn is_connection_closed(current: &mut Option<Connection>) -> bool {
    match current {
        Some(connection) => connection.is_closed().await,
        None => false,
    }
}

impl LoadStats {
    pub(super) fn failed(&self) -> u64 {
        self.errors.values().map(|errors| errors.count).sum()
    }

    fn record_success(&mut self, time: Duration, target: Option<String>) {
        self.succeeded += 1;
        self.exchange_latency.record(time);
        if let Some(target) = target {
            self.count_target(target, 1);
        }
    }

    fn record_error(&mut self, error: ExchangeError) {
        let errors = self.errors.entry(error.class).or_default();
        if errors.count == 0 {
            errors.example = error.detail;
        }
        errors.count += 1;
    }

    fn count_target(&mut self, target: String, count: u64) {
        if self.targets.len() < TARGETS_MAX || self.targets.contains_key(&target) {
            *self.targets.entry(target).or_default() += count;
        }
    }

    fn merge(&mut self, other: Self) {
        self.succeeded += other.succeeded;
        self.connect_latency.merge(&other.connect_latency);
        self.exchange_latency.merge(&other.exchange_latency);
        for (target, count) in other.targets {
            self.count_target(target, count);
        }
        for (class, theirs) in other.errors {
            let mine = self.errors.entry(class).or_default();
            if mine.count == 0 {
                mine.example = theirs.example;
            }
            mine.count += theirs.count;
        }
    }
}

#[cfg(test)]
mod tests;
