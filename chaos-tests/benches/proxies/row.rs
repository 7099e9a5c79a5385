//! The cases of the proxy benchmark. Each is one row of the result table, with a workload and a metric.

use std::{
    fmt,
    net::SocketAddr,
    time::{Duration, Instant},
};

use crate::{
    client::{Exchange, Load, LoadResult},
    external_load,
    harness::Harness,
    mixed::{Background, HeavyLoad, SMALL_PATH},
    proxy::{Capabilities, Configuration, RunningProxy},
};

const WARM_UP: Duration = Duration::from_millis(300);
/// The load at which tail latencies are compared, as a fraction of the slowest proxy's capacity.
const TAIL_LOAD: f64 = 0.6;
/// Requests per second that leave every proxy idle most of the time.
const LIGHT_RATE: f64 = 5_000.0;
/// Number of clients in the slow-client benchmark, each of which sends one request per second.
const SLOW_CLIENTS: usize = 2_000;
/// Number of idle client connections in the benchmark. At L4, each costs two file descriptors in the proxy and two in
/// the benchmark process.
const IDLE_CLIENTS: usize = 4_000;
/// Number of active clients that the proxy serves during the idle connection memory benchmark, while it holds the idle
/// connections and releases unused memory.
const BACKGROUND_CLIENTS: usize = 50;
const SETTLE_ROUNDS: usize = 4;
const GIB: f64 = (1u64 << 30) as f64;

pub(crate) struct Row {
    pub(crate) name: &'static str,
    /// The description of the benchmark case, printed in the results table.
    pub(crate) description: &'static str,
    workload: Workload,
    pub(crate) configuration: Configuration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    /// Measures the proxy's CPU seconds per 100,000 operations, at maximum throughput.
    Operations(Exchange, usize),
    /// A benchmark that measures the proxy's CPU seconds per 100,000 operations, with clients that each send one
    /// request per second.
    Slow(Exchange),
    /// Measures the proxy's CPU seconds per 100,000 requests at [`LIGHT_RATE`].
    Light,
    /// Measures the proxy's CPU seconds per GiB transferred.
    Bytes(Exchange, usize),
    /// Measures the proxy's CPU time per request like [`Workload::Operations`], but over TLS with `wrk` as the client.
    Tls(&'static str, usize),
    Handshakes,
    /// Measures CPU seconds per 100,000 cleartext HTTP/2 requests, sent by `h2load` with the given options.
    H2c([&'static str; 2]),
    /// Measures CPU seconds per 100,000 requests for a path over HTTP/2 and TLS, with a browser's headers and four
    /// streams on each of the given number of connections.
    Browser(&'static str, usize),
    /// A benchmark that measures tail latency in microseconds, from each request's scheduled start, at 60 % of the
    /// throughput of the slowest proxy being compared.
    TailLatency(Exchange, usize),
    /// Measures the tail latency of small requests at [`LIGHT_RATE`], beside other work.
    Mixed(HeavyLoad),
    /// Measures the proxy's memory in KiB per idle connection.
    IdleMemory(Exchange),
}

pub(crate) const ROWS: [Row; 32] = [
    row(
        "h1-64",
        "HTTP/1.1 keep-alive, 11 B, 64 connections, per 100,000",
        Workload::Operations(Exchange::Get("/"), 64),
    ),
    row("h1-250", "the same, 250 connections", Workload::Operations(Exchange::Get("/"), 250)),
    row(
        "h1-close",
        "HTTP/1.1, a connection per request, per 100,000",
        Workload::Operations(Exchange::GetOnce, 64),
    ),
    row("h1-light", "HTTP/1.1 at 5,000 requests per second, per 100,000", Workload::Light),
    row(
        "h1-slow",
        "HTTP/1.1, 2,000 connections with one request per second each, per 100,000",
        Workload::Slow(Exchange::Get("/")),
    ),
    row("h1-64k", "HTTP/1.1, 64 KiB bodies, per GiB", Workload::Bytes(Exchange::Get("/64k"), 32)),
    row("h1-1m", "HTTP/1.1, 1 MiB bodies, per GiB", Workload::Bytes(Exchange::Get("/1m"), 16)),
    row("h1-put", "HTTP/1.1, 1 MiB uploads, per GiB", Workload::Bytes(Exchange::Put, 8)),
    row("tls-new", "TLS 1.3, a full handshake per request, per 100,000", Workload::Handshakes),
    row("tls-64", "TLS 1.3, HTTP/1.1 keep-alive, 64 connections, per 100,000", Workload::Tls("/", 64)),
    row("tls-1m", "TLS 1.3, HTTP/1.1, 1 MiB bodies, per 100,000", Workload::Tls("/1m", 16)),
    row("browser", "a browser's HTTP/2 over TLS, 100 connections, per 100,000", Workload::Browser("/", 100)),
    row("browser-64k", "the same, 64 KiB bodies, 32 connections", Workload::Browser("/64k", 32)),
    site(
        "site-h1",
        "the site, HTTP/1.1 keep-alive, per 100,000",
        Workload::Operations(Exchange::Get("/"), 64),
    ),
    site("site-browser", "the site, a browser's HTTP/2 over TLS, per 100,000", Workload::Browser("/", 100)),
    site("site-64k", "the same, 64 KiB bodies", Workload::Browser("/64k", 32)),
    row("h2c", "HTTP/2 cleartext, 8 connections of 32 streams, per 100,000", Workload::H2c(["-c8", "-m32"])),
    row("h2c-100", "the same, 100 connections of one stream", Workload::H2c(["-c100", "-m1"])),
    row(
        "l4-ping",
        "TCP, 64 B ping-pong, 64 connections, per 100,000",
        Workload::Operations(Exchange::Ping, 64),
    ),
    row("l4-connect", "TCP, connect, echo, close, per 100,000", Workload::Operations(Exchange::Connect, 64)),
    row("l4-bulk16", "TCP, bulk over 16 connections, per GiB", Workload::Bytes(Exchange::Bulk, 16)),
    row("l4-bulk1", "TCP, bulk over one connection, per GiB", Workload::Bytes(Exchange::Bulk, 1)),
    row("h1-tail", "HTTP/1.1 at 60 % of capacity", Workload::TailLatency(Exchange::Get("/"), 64)),
    row("l4-tail", "TCP 64 B at 60 % of capacity", Workload::TailLatency(Exchange::Ping, 64)),
    mixed("mixed-bulk", "small requests beside 16 downloads of 1 MiB", HeavyLoad::Downloads),
    mixed("mixed-gzip", "beside 4 downloads of 1 MiB with gzip", HeavyLoad::Compression),
    mixed("mixed-tls", "beside bursts of 200 TLS handshakes", HeavyLoad::Handshakes),
    mixed("mixed-h2", "beside an HTTP/2 connection with 100 busy streams", HeavyLoad::Http2),
    mixed("mixed-apply", "beside a change of 1,000 apps", HeavyLoad::Reload),
    row("h1-idle", "memory of an idle HTTP connection, KiB", Workload::IdleMemory(Exchange::Get("/"))),
    row("ws-idle", "memory of an idle WebSocket, KiB", Workload::IdleMemory(Exchange::WebSocket)),
    row("l4-idle", "memory of an idle TCP session, KiB", Workload::IdleMemory(Exchange::Ping)),
];

const fn row(name: &'static str, description: &'static str, workload: Workload) -> Row {
    Row { name, description, workload, configuration: Configuration::Minimal }
}

const fn site(name: &'static str, description: &'static str, workload: Workload) -> Row {
    Row { name, description, workload, configuration: Configuration::Site }
}

const fn mixed(name: &'static str, description: &'static str, heavy: HeavyLoad) -> Row {
    let configuration =
        if matches!(heavy, HeavyLoad::Reload) { Configuration::ManyApps } else { Configuration::Mixed };
    Row { name, description, workload: Workload::Mixed(heavy), configuration }
}

/// A proxy's maximum throughput for HTTP and for TCP echo traffic, in requests per second.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity {
    pub(crate) http: f64,
    pub(crate) echo: f64,
}

/// The result of one run of a benchmark case against one proxy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measurement {
    /// The values measured in one benchmark run, each with a label suffix. In the results, a value is labelled with the
    /// benchmark case's name followed by its suffix.
    pub(crate) values: Vec<(&'static str, f64)>,
    rate: f64,
    /// Average number of CPUs that the proxy used.
    cpus: f64,
    pub(crate) failed: u64,
    first_error: Option<String>,
}

impl Row {
    pub(crate) fn is_supported(&self, capabilities: Capabilities) -> bool {
        match self.workload {
            Workload::Tls(..) | Workload::Handshakes => capabilities.tls,
            Workload::Browser(..) | Workload::Mixed(_) => capabilities.tls && capabilities.h2c,
            Workload::H2c(_) => capabilities.h2c,
            Workload::Operations(..)
            | Workload::Light
            | Workload::Slow(_)
            | Workload::Bytes(..)
            | Workload::TailLatency(..)
            | Workload::IdleMemory(_) => true,
        }
    }

    pub(crate) fn needs_capacity(&self) -> bool {
        matches!(self.workload, Workload::TailLatency(..))
    }

    pub(crate) fn is_mixed(&self) -> bool {
        matches!(self.workload, Workload::Mixed(_))
    }

    /// Whether this benchmark case needs a fresh proxy process. Memory is measured in a process that has run no other
    /// workload.
    pub(crate) fn needs_fresh_proxy(&self) -> bool {
        matches!(self.workload, Workload::IdleMemory(_))
    }

    /// Number of short runs (bursts) into which a benchmark round is split. The compared proxies take turns, one burst
    /// each. They alternate as often as the workload allows, because the speed of a virtual machine changes within
    /// seconds and should affect them equally.
    pub(crate) fn bursts(&self) -> u8 {
        match self.workload {
            Workload::Operations(..) | Workload::Light | Workload::Bytes(..) | Workload::H2c(_) => 4,
            Workload::Slow(_)
            | Workload::Tls(..)
            | Workload::Browser(..)
            | Workload::Handshakes
            | Workload::Mixed(_)
            | Workload::TailLatency(..)
            | Workload::IdleMemory(_) => 1,
        }
    }

    /// Returns how many times each proxy runs this workload, given the number of benchmark rounds. Memory workloads get
    /// the fewest runs, as their results hardly vary; tail latency varies most and gets extra runs.
    pub(crate) fn runs(&self, rounds: usize) -> usize {
        match self.workload {
            Workload::IdleMemory(_) => rounds.min(crate::FRESH_ROUNDS),
            Workload::Slow(_) | Workload::Handshakes | Workload::Mixed(_) => rounds,
            Workload::Tls(..) | Workload::Browser(..) => 2 * rounds,
            Workload::TailLatency(..) => 3 * rounds,
            Workload::Operations(..) | Workload::Light | Workload::Bytes(..) | Workload::H2c(_) => {
                usize::from(self.bursts()) * rounds
            }
        }
    }

    /// Returns the number of decimal places with which the results of this benchmark case are printed.
    pub(crate) fn digits(&self) -> usize {
        if self.needs_capacity() || self.is_mixed() { 0 } else { 2 }
    }

    pub(crate) fn measure(
        &self,
        harness: &mut Harness,
        running: &RunningProxy,
        duration: Duration,
        capacity: Option<&Capacity>,
        background: Option<&Background>,
    ) -> Measurement {
        match self.workload {
            Workload::Operations(exchange, clients) => {
                measure_cpu(harness, running, &load(running, exchange, clients, None), duration)
            }
            Workload::Light => measure_cpu(
                harness,
                running,
                &load(running, Exchange::Get("/"), 64, Some(LIGHT_RATE)),
                duration,
            ),
            Workload::Mixed(heavy) => {
                let background = background.expect("a mixed row has a background thread");
                measure_mixed(harness, running, background, heavy, duration * 2)
            }
            Workload::Slow(exchange) => measure_slow_clients(harness, running, exchange, duration * 3),
            Workload::Bytes(exchange, clients) => {
                let (result, cpu) =
                    drive(harness, running, &load(running, exchange, clients, None), duration);
                #[allow(clippy::cast_precision_loss)]
                let value = cpu / (result.bytes as f64 / GIB);
                Measurement::new(vec![("", value)], cpu, result)
            }
            Workload::Tls(path, clients) => measure_external(harness, running, |harness| {
                external_load::wrk(
                    harness,
                    &format!("https://127.0.0.1:{}{path}", running.ports.tls),
                    clients,
                    duration,
                )
            }),
            Workload::Handshakes => measure_external(harness, running, |harness| {
                external_load::handshakes(harness, running.ports.tls, duration)
            }),
            Workload::H2c(_) | Workload::Browser(..) => measure_external(harness, running, |harness| {
                self.h2load(harness, running, format!("-D{}ms", duration.as_millis()))
            }),
            Workload::TailLatency(exchange, clients) => {
                let capacity = capacity.expect("capacity is measured before the first round");
                let rate = if exchange == Exchange::Ping { capacity.echo } else { capacity.http } * TAIL_LOAD;
                let load = load(running, exchange, clients, Some(rate));
                let (result, cpu) = drive(harness, running, &load, duration);
                Measurement::new(tail_latencies(&result), cpu, result)
            }
            Workload::IdleMemory(exchange) => measure_idle_memory(harness, running, exchange),
        }
    }

    /// Sends a fixed number of this benchmark case's requests. Panics for a case that runs only for a given time.
    pub(crate) fn send_requests(
        &self,
        harness: &mut Harness,
        running: &RunningProxy,
        count: u64,
    ) -> LoadResult {
        match self.workload {
            Workload::Operations(exchange, clients) => {
                harness.drive_operations(&load(running, exchange, clients, None), count)
            }
            // Under valgrind, only a single client leaves the proxy idle between two events.
            Workload::Light => harness.drive_operations(&load(running, Exchange::Get("/"), 1, None), count),
            _ => self.h2load(harness, running, format!("-n{count}")),
        }
    }

    /// Runs `h2load` for an HTTP/2 benchmark case. `limit` is the option that sets its duration or number of requests.
    fn h2load(&self, harness: &mut Harness, running: &RunningProxy, limit: String) -> LoadResult {
        let mut arguments = vec![limit];
        match self.workload {
            Workload::H2c(options) => {
                arguments.extend(options.map(str::to_owned));
                arguments.push(format!("http://127.0.0.1:{}/", running.ports.h2c));
            }
            Workload::Browser(path, clients) => {
                arguments.extend(external_load::browser_headers());
                arguments.extend([format!("-c{clients}"), "-m4".to_owned()]);
                arguments.push(format!("https://127.0.0.1:{}{path}", running.ports.tls));
            }
            _ => panic!("{} does not use HTTP/2", self.name),
        }
        external_load::h2load_with(harness, arguments)
    }
}

impl Capacity {
    pub(crate) fn measure(harness: &mut Harness, running: &RunningProxy, duration: Duration) -> Capacity {
        let mut rate = |exchange| {
            let (result, _) = drive(harness, running, &load(running, exchange, 64, None), duration);
            operations(&result) / result.seconds
        };
        Capacity { http: rate(Exchange::Get("/")), echo: rate(Exchange::Ping) }
    }
}

pub(crate) fn load(
    running: &RunningProxy,
    exchange: Exchange,
    clients: usize,
    per_second: Option<f64>,
) -> Load {
    let port = match exchange {
        Exchange::Get(_) | Exchange::GetOnce | Exchange::Put | Exchange::WebSocket => running.ports.http,
        Exchange::Ping | Exchange::Connect => running.ports.echo,
        Exchange::Bulk => running.ports.source,
    };
    Load {
        address: SocketAddr::from(([127, 0, 0, 1], port)),
        exchange,
        clients,
        per_second,
        yields_cpu: false,
    }
}

/// Runs a benchmark's load against the proxy, after a warm-up. Returns the result and the CPU seconds that the proxy
/// used.
pub(crate) fn drive(
    harness: &mut Harness,
    running: &RunningProxy,
    load: &Load,
    duration: Duration,
) -> (LoadResult, f64) {
    harness.drive(load, WARM_UP.min(duration / 4));
    let before = running.cpu_seconds();
    let result = harness.drive(load, duration);
    (result, running.cpu_seconds() - before)
}

#[allow(clippy::cast_precision_loss)]
pub(crate) fn operations(result: &LoadResult) -> f64 {
    result.operations as f64
}

fn measure_cpu(
    harness: &mut Harness,
    running: &RunningProxy,
    load: &Load,
    duration: Duration,
) -> Measurement {
    let (result, cpu) = drive(harness, running, load, duration);
    Measurement::new(vec![("", cpu / operations(&result) * 100_000.0)], cpu, result)
}

fn tail_latencies(result: &LoadResult) -> Vec<(&'static str, f64)> {
    vec![(" p99", result.quantile(0.99)), (" p99.9", result.quantile(0.999))]
}

/// The rate in the result is that of the heavy load, because a proxy that neglects it has better latencies.
fn measure_mixed(
    harness: &mut Harness,
    running: &RunningProxy,
    background: &Background,
    heavy: HeavyLoad,
    duration: Duration,
) -> Measurement {
    let mut clients =
        harness.open(&Load { yields_cpu: true, ..load(running, Exchange::Get(SMALL_PATH), 64, None) });
    let before = running.cpu_seconds();
    let [small, heavy_result] = background.beside(heavy, running.ports, duration, || {
        if heavy == HeavyLoad::Reload {
            running.change_all_apps();
        }
        clients.resume_at_rate(LIGHT_RATE);
        let start = Instant::now();
        harness.drive_clients(clients, |_| start.elapsed() >= duration)
    });
    let (cpu, values) = (running.cpu_seconds() - before, tail_latencies(&small));
    if heavy == HeavyLoad::Reload {
        // The rest of the reload must not fall into the next proxy's turn.
        let mut used = f64::NEG_INFINITY;
        while running.cpu_seconds() - std::mem::replace(&mut used, running.cpu_seconds()) > 0.02 {
            harness.serve_for(Duration::from_millis(200));
        }
    }
    let result = LoadResult {
        operations: heavy_result.operations,
        failed: small.failed + heavy_result.failed,
        first_error: small.first_error.or(heavy_result.first_error),
        ..small
    };
    Measurement::new(values, cpu, result)
}

fn measure_external(
    harness: &mut Harness,
    running: &RunningProxy,
    generate_load: impl Fn(&mut Harness) -> LoadResult,
) -> Measurement {
    let before = running.cpu_seconds();
    let result = generate_load(harness);
    let cpu = running.cpu_seconds() - before;
    let value = cpu / operations(&result) * 100_000.0;
    Measurement::new(vec![("", value)], cpu, result)
}

fn measure_slow_clients(
    harness: &mut Harness,
    running: &RunningProxy,
    exchange: Exchange,
    duration: Duration,
) -> Measurement {
    let mut clients = harness.open(&load(running, exchange, SLOW_CLIENTS, None));
    harness.serve_for(Duration::from_secs(1));
    #[allow(clippy::cast_precision_loss)]
    clients.resume_at_rate(SLOW_CLIENTS as f64);
    let (start, before) = (Instant::now(), running.cpu_seconds());
    let result = harness.drive_clients(clients, |_| start.elapsed() >= duration);
    let cpu = running.cpu_seconds() - before;
    let value = cpu / operations(&result) * 100_000.0;
    Measurement::new(vec![("", value)], cpu, result)
}

fn measure_idle_memory(harness: &mut Harness, running: &RunningProxy, exchange: Exchange) -> Measurement {
    let background = if exchange == Exchange::WebSocket { Exchange::Get("/") } else { exchange };
    let settled_kib = |harness: &mut Harness| {
        for _ in 0..SETTLE_ROUNDS {
            harness.drive(&load(running, background, BACKGROUND_CLIENTS, None), WARM_UP);
            harness.serve_for(Duration::from_secs(1));
        }
        running.memory_kib()
    };
    // Exclude one-time allocations caused by the first connections, and startup memory that is released later.
    drop(harness.open(&load(running, exchange, BACKGROUND_CLIENTS, None)));
    let before = settled_kib(harness);
    let clients = harness.open(&load(running, exchange, IDLE_CLIENTS, None));
    #[allow(clippy::cast_precision_loss)]
    let value = (settled_kib(harness) - before) / IDLE_CLIENTS as f64;
    Measurement::new(vec![("", value)], 0.0, clients.finish(Duration::from_secs(1)))
}

impl Measurement {
    fn new(values: Vec<(&'static str, f64)>, cpu: f64, result: LoadResult) -> Measurement {
        Measurement {
            values,
            rate: operations(&result) / result.seconds,
            cpus: cpu / result.seconds,
            failed: result.failed,
            first_error: result.first_error,
        }
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, value) in &self.values {
            write!(f, "{name}{}{value:.3}, ", if name.is_empty() { "" } else { " " })?;
        }
        write!(f, "{:.0}/s, {:.2} CPUs", self.rate, self.cpus)?;
        match &self.first_error {
            Some(failure) => write!(f, ", {} FAILED: {failure}", self.failed),
            None => Ok(()),
        }
    }
}
