//! Measures the cost of many apps: the time to compile, bind and serve them, the time to change one, and their idle
//! memory. The apps either have one port each, or share one port by host name.
//!
//! `cargo bench -p flotilla-proxy --bench scale`. A listening port needs two file descriptors per worker, so the number
//! of apps that get one depends on `ulimit -n`; all of them are compiled. Compare with `--features without-metrics` to
//! see what metrics cost per request.

#![allow(clippy::print_stdout, clippy::unwrap_used, reason = "a program that prints and may fail")]

use std::{
    env, fs,
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    process::Command,
    thread,
    time::Duration,
};

use flotilla_proxy::{
    App, Proxy, ProxyConfig,
    model::{PathMatch, PortSettings, Protocol, RouteSettings},
};
use flotilla_spec::{Check, CheckKind};
use tokio::time::Instant;

const APPS: usize = 10_000;
const ROUTES_PER_APP: usize = 10;
const CHANGES: u32 = 100;
/// Number of requests that the benchmark sends on one connection. It is below 10,000, the number of requests after
/// which the proxy closes a connection.
const REQUESTS: u32 = 8_000;

/// The benchmark uses the same allocator as the production binary, because the measured memory per app depends on it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Clone, Copy)]
enum Row {
    CompileOnly,
    PortEach(usize),
    OnePort(usize),
}

const ROWS: [Row; 7] = [
    Row::CompileOnly,
    Row::PortEach(1),
    Row::PortEach(100),
    Row::PortEach(APPS),
    Row::OnePort(1),
    Row::OnePort(100),
    Row::OnePort(APPS),
];

/// Runs each benchmark case in its own process. Otherwise a case would reuse memory that the previous one has freed,
/// and its memory use would appear too small.
fn main() {
    if let Some(row) = env::args().skip(1).find_map(|argument| argument.parse::<usize>().ok()) {
        return run(ROWS[row]);
    }
    for row in 0..ROWS.len() {
        let status = Command::new(env::current_exe().unwrap()).arg(row.to_string()).status().unwrap();
        assert!(status.success(), "row {row}: {status}");
    }
}

fn run(row: Row) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let origin = start_origin();
    runtime.block_on(async {
        match row {
            Row::CompileOnly => compile_only().await,
            Row::PortEach(apps) => {
                let apps = apps.min((open_files_limit() - 500) / 2);
                Box::pin(measure_serving(apps, "with a port each", port, origin)).await;
            }
            Row::OnePort(apps) => Box::pin(measure_serving(apps, "on one port", shared_port, origin)).await,
        }
    });
}

async fn compile_only() {
    let proxy = start();
    let before = resident_kib();
    let start = Instant::now();
    for number in 0..APPS {
        proxy.prepare(app(number, Vec::new())).await.unwrap();
    }
    report("compile", APPS, start.elapsed(), before);
    change_some(&proxy, APPS, |_| Vec::new()).await;
    proxy.shutdown(Duration::ZERO).await;
}

/// Benchmarks a proxy that serves the given number of apps. `ports` returns each app's ports, and `what` labels that
/// port layout in the report.
async fn measure_serving(apps: usize, what: &str, ports: fn(usize) -> Vec<PortSettings>, origin: SocketAddr) {
    let proxy = start();
    let before = resident_kib();
    let start = Instant::now();
    for number in 0..apps {
        proxy.prepare(app(number, ports(number))).await.unwrap();
    }
    report(&format!("prepare {what}"), apps, start.elapsed(), before);
    let start = Instant::now();
    for number in 0..apps {
        proxy.serve(&name(number), 1).unwrap();
    }
    report(&format!("serve {what}"), apps, start.elapsed(), before);
    if apps > CHANGES as usize {
        change_some(&proxy, apps, ports).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    println!("{apps} apps {what}, idle: {} KiB", resident_kib().saturating_sub(before));
    let mut last = app(apps - 1, ports(apps - 1));
    last.generation = 3;
    last.pools.get_mut("default").unwrap().targets[0].address = origin.to_string();
    last.pools.get_mut("default").unwrap().targets.truncate(1);
    let address = SocketAddr::new(last.ports[0].listen.address, last.ports[0].listen.port);
    proxy.shift(last).await.unwrap();
    let cost = thread::spawn(move || cpu_per_request(address, apps - 1)).join().unwrap();
    println!("a request among {apps} apps {what}: {cost:?} of CPU");
    proxy.shutdown(Duration::ZERO).await;
}

/// Returns the worker thread's CPU time per request, most of which is spent in the kernel.
fn cpu_per_request(address: SocketAddr, app: usize) -> Duration {
    let mut client = TcpStream::connect(address).unwrap();
    client.set_nodelay(true).unwrap();
    let request = format!("GET /v5/things/1 HTTP/1.1\r\nhost: h5.app-{app}.test\r\n\r\n");
    let mut round = |times: u32| {
        let before = worker_cpu_nanos();
        for _ in 0..times {
            client.write_all(request.as_bytes()).unwrap();
            let mut response = Vec::new();
            while !response.ends_with(b"hello world") {
                let mut chunk = [0; 1024];
                let n = client.read(&mut chunk).unwrap();
                assert!(n > 0, "{}", String::from_utf8_lossy(&response));
                response.extend_from_slice(&chunk[..n]);
            }
        }
        Duration::from_nanos(worker_cpu_nanos() - before) / times
    };
    round(REQUESTS / 10);
    round(REQUESTS)
}

fn worker_cpu_nanos() -> u64 {
    let tasks = fs::read_dir("/proc/self/task").unwrap().filter_map(Result::ok).map(|task| task.path());
    let of = |task: std::path::PathBuf| -> Option<u64> {
        let name = fs::read_to_string(task.join("comm")).ok()?;
        let stat = fs::read_to_string(task.join("schedstat")).ok()?;
        name.starts_with("proxy-").then(|| stat.split(' ').next()?.parse().ok()).flatten()
    };
    tasks.filter_map(of).sum()
}

/// Starts an origin with a thread per connection; the benchmark opens only one at a time.
fn start_origin() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            thread::spawn(move || {
                let mut head = [0; 4096];
                while matches!(stream.read(&mut head), Ok(1..)) {
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 11\r\n\r\nhello world").unwrap();
                }
            });
        }
    });
    address
}

fn open_files_limit() -> usize {
    let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let line = limits.lines().find(|line| line.starts_with("Max open files")).unwrap_or_default();
    line.split_whitespace().nth(3).and_then(|soft| soft.parse().ok()).unwrap_or(1024)
}

/// Benchmarks config changes: replaces the config generation of a few apps among many, one at a time, and prints the
/// average and worst time.
async fn change_some(proxy: &Proxy, apps: usize, ports: impl Fn(usize) -> Vec<PortSettings>) {
    let mut worst = Duration::ZERO;
    let begin = Instant::now();
    for number in (0..apps).step_by(apps / CHANGES as usize).take(CHANGES as usize) {
        let start = Instant::now();
        let config = App { generation: 2, ..app(number, ports(number)) };
        proxy.prepare(config).await.unwrap();
        proxy.serve(&name(number), 2).unwrap();
        proxy.remove(&name(number), 1, None).unwrap();
        worst = worst.max(start.elapsed());
    }
    println!("change one of {apps}: {:?} on average, {worst:?} at worst", begin.elapsed() / CHANGES);
}

fn start() -> Proxy {
    Proxy::start(ProxyConfig { workers: 1, ..ProxyConfig::default() }).unwrap()
}

fn name(number: usize) -> String {
    format!("app-{number}")
}

fn app(number: usize, ports: Vec<PortSettings>) -> App {
    let listen = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 1);
    let mut app = App::http(&name(number), listen, ["127.0.0.1:9", "127.0.0.1:10"]);
    app.ports = ports;
    app.pools.get_mut("default").unwrap().check = Check { kind: CheckKind::None, ..Check::default() };
    app.routes = (0..ROUTES_PER_APP)
        .map(|route| RouteSettings {
            paths: vec![PathMatch::Prefix(format!("/v{route}/things"))],
            ..RouteSettings::hosts(&format!("r{route}"), [format!("h{route}.app-{number}.test")], "default")
        })
        .collect();
    app
}

/// Returns the listening port of a benchmark app. Each loopback address gets 1,000 ports, below the ephemeral port
/// range.
fn port(number: usize) -> Vec<PortSettings> {
    let address = IpAddr::V4(Ipv4Addr::new(127, 77, 0, u8::try_from(number / 1000).unwrap()));
    let port = u16::try_from(20_000 + number % 1000).unwrap();
    vec![PortSettings::new(SocketAddr::new(address, port), Protocol::Http)]
}

/// Returns the port configuration of a benchmark app when all apps share one port, each with ten host names of its own.
fn shared_port(number: usize) -> Vec<PortSettings> {
    let listen = SocketAddr::new(Ipv4Addr::new(127, 77, 1, 0).into(), 20_000);
    let hosts = (0..ROUTES_PER_APP).map(|route| format!("h{route}.app-{number}.test")).collect();
    let mut port = PortSettings::new(listen, Protocol::Http);
    port.listen.hosts = hosts;
    vec![port]
}

fn report(what: &str, apps: usize, took: Duration, before_kib: u64) {
    let each = took / u32::try_from(apps).unwrap();
    println!(
        "{what}: {apps} apps in {took:?}, {each:?} each, {} KiB",
        resident_kib().saturating_sub(before_kib)
    );
}

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse().unwrap_or(0)
}
