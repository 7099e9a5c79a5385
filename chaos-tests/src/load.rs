//! Sends traffic to a fleet and counts every failure, with the load generator of `flotilla bench`.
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

use flotilla_cli::load::{self, Http, Mode, Protocol};
use tokio::time::Instant;

use crate::background::BackgroundThread;

mod report;

pub use report::{Outcome, Report};

use report::LoadStats;

/// The destination addresses, type and rate of generated test traffic. Nothing is sent before [`Load::start`].
#[derive(Clone, Debug)]
pub struct Load(load::Load);

impl Load {
    /// Creates a load test for TCP echo servers, in which each operation connects, sends 64 bytes, reads them back and
    /// closes.
    pub fn tcp(targets: impl IntoIterator<Item = SocketAddr>) -> Self {
        let addresses: Vec<_> = targets.into_iter().collect();
        assert!(!addresses.is_empty(), "a load needs a target");
        Self(load::Load {
            addresses,
            protocol: Protocol::Echo { payload_bytes: 64, is_identifying: false },
            connections: 32,
            exchanges: None,
            duration: None,
            rate: None,
            is_reconnecting: true,
            timeout: Duration::from_secs(10),
            mode: Mode::Verify,
        })
    }

    /// Creates a load test that opens a new connection for each HTTP request. The server must echo the request header
    /// `x-token`, as [`crate::origin::Http`] does.
    pub fn http(targets: impl IntoIterator<Item = SocketAddr>, path: &str) -> Self {
        let Self(load) = Self::tcp(targets);
        let http = Http {
            host: load.addresses[0].to_string(),
            path: path.to_owned(),
            body_bytes: 0,
            checks_token: true,
        };
        Self(load::Load { protocol: Protocol::Http(http), ..load })
    }

    /// Creates an HTTP load generator like [`Load::http`], but with keep-alive connections. Each client always uses the
    /// same target.
    pub fn http_keep_alive(targets: impl IntoIterator<Item = SocketAddr>, path: &str) -> Self {
        Self(load::Load { is_reconnecting: false, ..Self::http(targets, path).0 })
    }

    /// Sets the total number of operations started per second. By default the clients run as fast as they can.
    pub fn per_second(mut self, rate: u64) -> Self {
        self.0.rate = Some(rate.try_into().expect("the rate fits in u32"));
        self
    }

    /// Sets the number of load generator clients. Each client runs one operation at a time.
    pub fn clients(mut self, clients: u64) -> Self {
        self.0.connections = clients.try_into().expect("the number fits in u32");
        self
    }

    /// Sets the load generator's timeout for connecting, and for each request-response exchange.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.0.timeout = timeout;
        self
    }

    /// Makes the load generator stop after this many operations.
    pub fn operations(mut self, operations: u64) -> Self {
        self.0.exchanges = Some(operations);
        self
    }

    /// Makes the load generator stop starting new operations after this duration.
    pub fn duration(mut self, duration: Duration) -> Self {
        self.0.duration = Some(duration);
        self
    }

    pub fn start(self) -> RunningLoad {
        let finished = Arc::new(AtomicU64::new(0));
        let counter = finished.clone();
        let thread = BackgroundThread::start("load", async move |stop| {
            let (start, mut stats) = (Instant::now(), LoadStats::default());
            let record = |exchange| {
                stats.record(start.elapsed(), exchange);
                counter.fetch_add(1, Ordering::Relaxed);
            };
            self.0.run(&stop, record).await;
            stats.into_report(start.elapsed())
        });
        RunningLoad { thread, finished }
    }

    /// Runs the load generator until it reaches its configured number of operations (`operations`) or its time limit
    /// (`duration`).
    pub async fn run(self) -> Report {
        assert!(self.0.exchanges.is_some() || self.0.duration.is_some(), "this load would never end");
        self.start().thread.finish().await
    }
}

/// A running load generator. Dropping it stops the traffic.
#[derive(Debug)]
pub struct RunningLoad {
    thread: BackgroundThread<Report>,
    finished: Arc<AtomicU64>,
}

impl RunningLoad {
    /// Number of operations that the load generator has finished so far, including failed ones.
    pub fn finished(&self) -> u64 {
        self.finished.load(Ordering::Relaxed)
    }

    /// Stops the load generator, waits for the operations in flight, and returns the report of their outcomes and
    /// latencies.
    pub async fn stop(self) -> Report {
        self.thread.stop().await
    }
}

#[cfg(test)]
mod tests;
