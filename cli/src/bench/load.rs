//! The load generator of `flotilla bench` and of the end-to-end tests: concurrent clients that repeat an exchange.
//!
//! Every exchange is attempted once and has exactly one result, so one lost connection among millions is detected.

use std::{
    cell::{Cell, RefCell},
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::exchange::Connection;
pub use super::exchange::{ErrorClass, ExchangeError, Http, Protocol};

/// Number of loopback source addresses. One is not enough: a closed connection holds its port in TIME_WAIT for 60 s, and
/// an address has 28,000 ephemeral ports per destination.
const SOURCE_ADDRESSES: u32 = 16;

/// Parameters of a load test: what the clients send, how many there are, and when they stop.
#[derive(Clone, Debug)]
pub struct Load {
    pub addresses: Vec<SocketAddr>,
    pub protocol: Protocol,
    /// Number of concurrent load test clients. Each client has one connection at a time.
    pub connections: u32,
    /// Total number of request-response exchanges across all load test clients; `None` = no limit.
    pub exchanges: Option<u64>,
    /// How long the load test runs; `None` = no limit.
    pub duration: Option<Duration>,
    /// Total request-response exchanges per second across all load test clients; `None` = as many as possible.
    pub rate: Option<u32>,
    /// Whether the load test opens a new connection for every request-response exchange.
    pub is_reconnecting: bool,
    /// The load test's timeout for connecting, and for each request-response exchange.
    pub timeout: Duration,
    pub mode: Mode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Load test mode for measuring performance: all destination addresses belong to one server, and the first that
    /// accepts the connection is used. Requests that are in flight when the test ends are dropped.
    Measure,
    /// Runs the load test so that its results can be verified. Requests in flight at the end are completed, so every
    /// request that a server received has a result. The destination addresses are used in turn, and loopback
    /// destinations are contacted from several source addresses.
    Verify,
}

/// The result of one request-response exchange of a benchmark.
pub struct Exchange {
    pub address: SocketAddr,
    /// The time that a benchmark client took to connect; `None` if its request used a connection that was already open.
    pub connect_time: Option<Duration>,
    /// Whether the load test client had to reconnect because the server closed the connection between two requests,
    /// which is not a failure (RFC 9112 §9.5).
    pub has_reconnected: bool,
    /// The latency of one load test request and, if known, the name by which the responding backend identified itself;
    /// or the error if the request failed.
    pub result: Result<(Duration, Option<String>), ExchangeError>,
}

impl Load {
    /// Runs the load test until its request count or duration is reached, or `stop` is cancelled. Calls `record` with
    /// the result of each request-response exchange.
    pub async fn run(&self, stop: &CancellationToken, record: impl FnMut(Exchange)) {
        let schedule = Schedule { load: self, start: Instant::now(), next: Cell::new(0), stop };
        let record = RefCell::new(record);
        let run_client = async |id| {
            let mut client = Client { load: self, id, connection: None };
            while let Some((number, due)) = schedule.next().await {
                let exchange = client.exchange(number, due).await;
                record.borrow_mut()(exchange);
                // Yield, because a client that never blocks would starve the timer.
                tokio::task::consume_budget().await;
            }
        };
        let clients = (0..self.connections).map(run_client).collect::<FuturesUnordered<_>>().count();
        // Cancel-safe: a dropped exchange is not counted, and its connection is dropped too.
        tokio::select! {
            _ = clients => {}
            () = schedule.ended(), if self.mode == Mode::Measure => {}
        }
    }
}

struct Schedule<'a> {
    load: &'a Load,
    start: Instant,
    /// The sequence number of the next request-response exchange in the load test.
    next: Cell<u64>,
    stop: &'a CancellationToken,
}

impl Schedule<'_> {
    /// Waits until the load test's next request is due. Returns its sequence number and, at a fixed rate, its scheduled
    /// start; `None` once the test is over.
    async fn next(&self) -> Option<(u64, Option<Instant>)> {
        let number = self.next.replace(self.next.get() + 1);
        if self.stop.is_cancelled() || self.load.exchanges.is_some_and(|limit| number >= limit) {
            return None;
        }
        // A load that has fallen behind catches up as fast as its clients can.
        let due = self.load.rate.map(|rate| self.start + Duration::from_secs(number) / rate);
        let is_late = |duration| due.unwrap_or_else(Instant::now) >= self.start + duration;
        if self.load.mode == Mode::Verify && self.load.duration.is_some_and(is_late) {
            return None;
        }
        if let Some(due) = due.filter(|due| *due > Instant::now()) {
            self.stop.run_until_cancelled(sleep_until(due)).await?;
        }
        Some((number, due))
    }

    async fn ended(&self) {
        match self.load.duration {
            Some(duration) => {
                self.stop.run_until_cancelled(sleep_until(self.start + duration)).await.unwrap_or(())
            }
            None => self.stop.cancelled().await,
        }
    }
}

/// A load test client, which runs request-response exchanges one after the other.
struct Client<'a> {
    load: &'a Load,
    id: u32,
    connection: Option<Connection>,
}

impl Client<'_> {
    async fn exchange(&mut self, number: u64, due: Option<Instant>) -> Exchange {
        let load = self.load;
        let turn = if load.is_reconnecting { number } else { self.id.into() };
        let index = usize::try_from(turn % load.addresses.len() as u64).expect("it is below the length");
        let addresses = match load.mode {
            Mode::Measure => &load.addresses[..],
            Mode::Verify => &load.addresses[index..=index],
        };
        let mut exchange = Exchange {
            address: addresses[0],
            connect_time: None,
            has_reconnected: false,
            result: Ok(Default::default()),
        };
        exchange.result = self.try_exchange(addresses, number, due, &mut exchange).await;
        if exchange.result.is_err() || load.is_reconnecting {
            self.connection = None;
        }
        exchange
    }

    async fn try_exchange(
        &mut self,
        addresses: &[SocketAddr],
        number: u64,
        due: Option<Instant>,
        exchange: &mut Exchange,
    ) -> Result<(Duration, Option<String>), ExchangeError> {
        let Load { timeout: limit, protocol, mode, .. } = self.load;
        let timed_out = |_| ExchangeError::timeout(*limit);
        // Measure from the scheduled start: the actual start would hide delays caused by earlier exchanges (coordinated
        // omission).
        let started = || due.unwrap_or_else(Instant::now);
        if let Some(connection) = &mut self.connection {
            if !timeout(*limit, connection.is_closed()).await.map_err(timed_out)? {
                let started = started();
                match timeout(*limit, connection.exchange(number)).await.map_err(timed_out)? {
                    Err(error) if error.is_unsent => {}
                    result => return result.map(|target| (started.elapsed(), target)),
                }
            }
            exchange.has_reconnected = true;
        }
        let host = u8::try_from(self.id % SOURCE_ADDRESSES + 1).expect("there are fewer than 255 addresses");
        let source = (*mode == Mode::Verify).then(|| Ipv4Addr::new(127, 255, 0, host).into());
        let connecting = Instant::now();
        let opened =
            timeout(*limit, Connection::open(addresses, source, protocol)).await.map_err(timed_out)??;
        exchange.connect_time = Some(connecting.elapsed());
        let connection = self.connection.insert(opened);
        timeout(*limit, connection.identify_target()).await.map_err(timed_out)??;
        // A test's latency includes connecting, which is where a proxy makes a client wait.
        let started = if *mode == Mode::Verify { connecting } else { started() };
        let target = timeout(*limit, connection.exchange(number)).await.map_err(timed_out)??;
        Ok((started.elapsed(), target))
    }
}

#[cfg(test)]
mod tests;
