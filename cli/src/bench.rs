//! `flotilla bench …`: sends test traffic through a proxy and counts the responses.
//!
//! It checks load distribution, error rate and latency from one machine and one thread. It is not meant to measure the
//! maximum throughput of a fleet.

mod address;
mod exchange;
mod histogram;
pub mod load;
mod report;
mod stats;

use std::{
    num::{NonZeroU32, NonZeroU64},
    time::Duration,
};

use clap::Subcommand;
use tokio::signal;
use tokio_util::sync::CancellationToken;

use self::{
    address::{Address, Family},
    exchange::{Http, Protocol},
    load::{Load, Mode},
    stats::LoadStats,
};
use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    Ping(PingArgs),
    Balance(BalanceArgs),
    Simulate(SimulateArgs),
}

/// Connect and exchange a few bytes several times in sequence
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla bench ping 127.0.0.1:9000 -n 20
  flotilla bench ping http://localhost:8080/healthz")]
pub(crate) struct PingArgs {
    #[command(flatten)]
    at: ConnectArgs,
    /// Number of request-response exchanges
    #[arg(short, default_value = "10", value_name = "COUNT")]
    n: NonZeroU64,
    /// Size of the TCP payload in bytes
    #[arg(long, default_value = "64", value_name = "BYTES")]
    size: NonZeroU32,
}

/// Connect many times and count the responses of each target
///
/// The targets must identify themselves: a TCP target is sent the line `whoami` and must respond with a line that
/// contains its name; an HTTP target must return its name in the `x-target` header.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla bench balance 127.0.0.1:9000 -n 300
  flotilla bench balance http://localhost:8080")]
pub(crate) struct BalanceArgs {
    #[command(flatten)]
    at: ConnectArgs,
    /// Number of connections
    #[arg(short, default_value = "300", value_name = "COUNT")]
    n: NonZeroU64,
}

/// Run many concurrent clients and report throughput, latency, distribution over targets, and errors
///
/// Each client sends a payload and waits until all of it has been echoed. It reuses its connection unless --reconnect
/// is given, and continues after errors. Ctrl-C stops the run and shows the results so far.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla bench simulate 127.0.0.1:9000 -c 50 -n 10000
  flotilla bench simulate [::1]:9000 -n 200 --reconnect --size 65536 --identify
  flotilla bench simulate http://localhost:8080 --rate 500 --duration 5s")]
pub(crate) struct SimulateArgs {
    #[command(flatten)]
    at: ConnectArgs,
    /// Number of concurrent clients
    #[arg(short, long = "connections", default_value = "50", value_name = "COUNT")]
    c: NonZeroU32,
    /// Total number of exchanges across all clients [default: 10000, or no limit with --duration]
    #[arg(short, value_name = "COUNT")]
    n: Option<NonZeroU64>,
    /// Stop after this long
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    /// Total requests (or TCP round trips) per second across all clients [default: as many as possible]
    #[arg(long, value_name = "COUNT")]
    rate: Option<NonZeroU32>,
    /// Size of each payload in bytes; over HTTP it is sent as a POST with a body instead of a GET [default: 64 for TCP]
    #[arg(long, value_name = "BYTES")]
    size: Option<NonZeroU32>,
    /// Open a new connection for every exchange
    #[arg(long)]
    reconnect: bool,
    /// Identify the target of each TCP connection by sending the line `whoami`
    #[arg(long)]
    identify: bool,
}

/// The arguments of `flotilla bench` that select the address to connect to and the protocol to use.
#[derive(Debug, clap::Args)]
struct ConnectArgs {
    /// Address to connect to: host:port, `[v6]:port` or http://host:port/path
    #[arg(value_name = "ADDR", value_parser = Address::parse)]
    address: Address,
    /// Send HTTP requests instead of bytes that the target echoes
    #[arg(long)]
    http: bool,
    /// Connect over IPv4 only
    #[arg(short = '4', conflicts_with = "v6")]
    v4: bool,
    /// Connect over IPv6 only
    #[arg(short = '6')]
    v6: bool,
}

pub(crate) fn run(command: BenchCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        BenchCommand::Ping(args) => globals.block_on(args.run(globals)),
        BenchCommand::Balance(args) => globals.block_on(args.run(globals)),
        BenchCommand::Simulate(args) => globals.block_on(args.run(globals)),
    }
}

impl PingArgs {
    pub(crate) async fn run(self, globals: &GlobalArgs) -> Result<Exit, Failure> {
        let protocol = self.at.protocol(Some(self.size), false).without_body();
        let load = Load {
            exchanges: Some(self.n.get()),
            is_reconnecting: true,
            ..self.at.base_load(protocol, globals).await?
        };
        let (exit, _) = run_and_report("Ping", &self.at, load, globals).await?;
        Ok(exit)
    }
}

impl BalanceArgs {
    pub(crate) async fn run(self, globals: &GlobalArgs) -> Result<Exit, Failure> {
        /// Number of concurrent clients of `flotilla bench balance`. It is high enough to finish quickly, but low
        /// enough that connections open and close during the run, which least-connections balancing depends on.
        const CONNECTIONS: u32 = 10;
        let protocol = self.at.protocol(None, true).without_body();
        let load = Load {
            connections: CONNECTIONS,
            exchanges: Some(self.n.get()),
            is_reconnecting: true,
            ..self.at.base_load(protocol, globals).await?
        };
        let (exit, stats) = run_and_report("Balance", &self.at, load, globals).await?;
        if let Some(hint) = report::hint(&stats) {
            globals.output.note(hint);
        }
        Ok(exit)
    }
}

impl SimulateArgs {
    pub(crate) async fn run(self, globals: &GlobalArgs) -> Result<Exit, Failure> {
        const EXCHANGES: NonZeroU64 = NonZeroU64::new(10_000).expect("not zero");
        const SIZE: NonZeroU32 = NonZeroU32::new(64).expect("not zero");
        let size = if self.at.is_http() { self.size } else { self.size.or(Some(SIZE)) };
        let exchanges = if self.duration.is_some() { self.n } else { self.n.or(Some(EXCHANGES)) };
        let protocol = self.at.protocol(size, self.identify);
        let load = Load {
            connections: self.c.get(),
            exchanges: exchanges.map(NonZeroU64::get),
            duration: self.duration,
            rate: self.rate.map(NonZeroU32::get),
            is_reconnecting: self.reconnect,
            ..self.at.base_load(protocol, globals).await?
        };
        let (exit, stats) = run_and_report("Simulation", &self.at, load, globals).await?;
        if let Some(hint) = report::hint(&stats).filter(|_| self.identify) {
            globals.output.note(hint);
        }
        Ok(exit)
    }
}

impl ConnectArgs {
    fn is_http(&self) -> bool {
        self.http || self.address.path.is_some()
    }

    fn family(&self) -> Family {
        match (self.v4, self.v6) {
            (true, _) => Family::V4,
            (_, true) => Family::V6,
            (false, false) => Family::Any,
        }
    }

    fn protocol(&self, size: Option<NonZeroU32>, is_identifying: bool) -> Protocol {
        match self.is_http() {
            true => Protocol::Http(Http {
                checks_token: false,
                host: self.address.authority(),
                path: self.address.path.clone().unwrap_or_else(|| "/".to_owned()),
                body_bytes: size.map_or(0, NonZeroU32::get),
            }),
            false => Protocol::Echo { payload_bytes: size.map_or(0, NonZeroU32::get), is_identifying },
        }
    }

    /// Returns load test parameters with one client and no limits; the `bench` subcommands override these.
    async fn base_load(&self, protocol: Protocol, globals: &GlobalArgs) -> Result<Load, Failure> {
        Ok(Load {
            mode: Mode::Measure,
            addresses: self.address.resolve(self.family()).await?,
            protocol,
            connections: 1,
            exchanges: None,
            duration: None,
            rate: None,
            is_reconnecting: false,
            timeout: globals.request_timeout(),
        })
    }
}

impl Protocol {
    /// Returns a copy of the load test's protocol settings without a request body, so that an HTTP request is a GET.
    fn without_body(mut self) -> Self {
        if let Self::Http(http) = &mut self {
            http.body_bytes = 0;
        }
        self
    }
}

/// Runs a load test until it completes or Ctrl-C is pressed, then prints the results.
async fn run_and_report(
    kind: &str,
    connect: &ConnectArgs,
    load: Load,
    globals: &GlobalArgs,
) -> Result<(Exit, LoadStats), Failure> {
    globals.output.note_debug_build();
    let stop = CancellationToken::new();
    let running = LoadStats::measure(&load, &stop);
    tokio::pin!(running);
    // Both arms are pinned or cancel-safe: after the signal, the load keeps running until its clients see the cancellation.
    let (stats, is_interrupted): (LoadStats, bool) = tokio::select! {
        stats = &mut running => (stats, false),
        Ok(()) = signal::ctrl_c() => {
            stop.cancel();
            (running.await, true)
        }
    };
    let output = &globals.output;
    output.emit(
        kind,
        || report::document(&connect.address.to_string(), &stats),
        |style| report::render(&stats, output.headers, style),
    )?;
    let exit = match (is_interrupted, stats.failed()) {
        (true, _) => Exit::Interrupted,
        (false, 0) => Exit::Done,
        (false, _) => Exit::Failed,
    };
    Ok((exit, stats))
}
