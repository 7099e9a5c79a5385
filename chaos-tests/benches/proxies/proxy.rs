//! Configures the proxies under test equivalently, starts them, and measures their resource usage.
//!
//! Each has one worker on CPU 0, three targets per listener, power-of-two-choices load balancing, upstream keep-alive,
//! and splice where it is supported.

use std::{
    fs,
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    sync::LazyLock,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    time::ClockId,
    unistd::Pid,
};
use tempfile::TempDir;

use crate::{harness::Harness, mixed, site};

pub(crate) mod callgrind;

pub(crate) const FLOTILLA: &str = env!("CARGO_BIN_EXE_flotilla-under-test");
/// The executable name of another Flotilla build to benchmark against, found on the `PATH`.
pub(crate) const BEFORE: &str = "flotilla-before";
/// nginx directives that proxy a request over keep-alive connections, without buffering bodies in temporary files.
pub(crate) const NGINX_PASS: &str =
    "proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection \"\";
    proxy_buffer_size 8k; proxy_buffers 8 32k; proxy_busy_buffers_size 128k; proxy_max_temp_file_size 0;
    proxy_request_buffering off; client_body_buffer_size 128k; client_max_body_size 0;";

/// Addresses of the HTTP, echo and streaming backends that the proxy forwards to.
#[derive(Clone)]
pub(crate) struct Targets {
    pub(crate) http: Vec<SocketAddr>,
    /// The targets of the small requests under mixed load.
    pub(crate) small: Vec<SocketAddr>,
    pub(crate) echo: Vec<SocketAddr>,
    pub(crate) source: Vec<SocketAddr>,
}

/// The listening ports of a benchmarked proxy. The cleartext HTTP/2 and TLS ports are open only if the Flotilla build
/// and the installed tools support those protocols.
#[derive(Clone, Copy, Default)]
pub(crate) struct Ports {
    pub(crate) http: u16,
    pub(crate) echo: u16,
    pub(crate) source: u16,
    pub(crate) h2c: u16,
    pub(crate) tls: u16,
    many_apps: u16,
}

/// The inputs from which the configuration of a benchmarked proxy is generated.
pub(crate) struct ProxySettings<'a> {
    pub(crate) directory: &'a Path,
    pub(crate) targets: &'a Targets,
    pub(crate) ports: &'a Ports,
    pub(crate) workers: usize,
    pub(crate) capabilities: Capabilities,
    configuration: Configuration,
}

/// What a benchmarked proxy does with an HTTP request besides forwarding it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Configuration {
    Minimal,
    /// The benchmarked proxy is configured like a typical web site, with routes, headers, a rate limit and an access
    /// log.
    Site,
    /// The proxy compresses text, and has a route for the small requests of [`mixed`].
    Mixed,
    /// The same, with a thousand more apps.
    ManyApps,
}

/// Optional protocols (h2c and TLS) that both this Flotilla build and the installed benchmark tools support. Every
/// benchmarked proxy is configured with the same ones.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Capabilities {
    pub(crate) h2c: bool,
    pub(crate) tls: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct ProxyUnderTest {
    pub(crate) name: &'static str,
    /// A command that shows whether a proxy under comparison is installed; if it is not, the benchmark skips that
    /// proxy.
    pub(crate) version_command: &'static [&'static str],
    /// Whether the proxy is benchmarked by default, that is, when no proxies are selected with `--peers`.
    pub(crate) is_default: bool,
    configuration: Configuration,
    start: fn(&ProxySettings<'_>) -> Command,
}

/// The proxies that the benchmark compares. Flotilla must be first.
pub(crate) const PROXIES: [ProxyUnderTest; 6] = [
    ProxyUnderTest::new("flotilla", &[FLOTILLA, "--version"], flotilla),
    ProxyUnderTest::new("before", &[BEFORE, "--version"], before).on_request(),
    ProxyUnderTest::new("logging", &[FLOTILLA, "--version"], logging).on_request(),
    ProxyUnderTest::new("no-io-uring", &[FLOTILLA, "--version"], without_io_uring).on_request(),
    ProxyUnderTest::new("nginx", &["nginx", "-v"], nginx),
    ProxyUnderTest::new("haproxy", &["haproxy", "-v"], haproxy),
];

/// Returns the path of the Flotilla binary to measure: `$FLOTILLA_BENCH_PROGRAM`, or else the one that cargo has built.
pub(crate) fn program() -> &'static str {
    static PROGRAM: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("FLOTILLA_BENCH_PROGRAM").ok());
    PROGRAM.as_deref().unwrap_or(FLOTILLA)
}

impl ProxyUnderTest {
    const fn new(
        name: &'static str,
        version_command: &'static [&'static str],
        start: fn(&ProxySettings<'_>) -> Command,
    ) -> Self {
        Self { name, version_command, is_default: true, configuration: Configuration::Minimal, start }
    }

    const fn on_request(self) -> Self {
        Self { is_default: false, ..self }
    }

    pub(crate) fn with(self, configuration: Configuration) -> Self {
        Self { configuration, ..self }
    }

    /// Runs the benchmarked proxy's version command, and returns the first line of its output.
    pub(crate) fn version(&self) -> String {
        let (name, arguments) = self.version_command.split_first().unwrap();
        let output =
            Command::new(if *name == FLOTILLA { program() } else { name }).args(arguments).output().unwrap();
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).lines().next().unwrap().to_owned()
    }
}

impl Capabilities {
    pub(crate) fn detect() -> Capabilities {
        let help = Command::new(program()).args(["proxy", "--help"]).output().unwrap();
        let help = String::from_utf8_lossy(&help.stdout).into_owned();
        let mentions = |word: &str| help.split(|c: char| !c.is_alphanumeric()).any(|token| token == word);
        Capabilities {
            h2c: mentions("h2c") && is_installed(&["h2load", "--version"]),
            tls: mentions("https") && is_installed(&["openssl", "version"]) && is_installed(&["wrk", "-v"]),
        }
    }
}

pub(crate) fn is_installed(command: &[&str]) -> bool {
    // `wrk -v` exits with 1, so only check that the program starts.
    quiet(Command::new(command[0]).args(&command[1..])).status().is_ok()
}

fn quiet(command: &mut Command) -> Command {
    let mut quiet = Command::new(command.get_program());
    quiet.args(command.get_args()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    quiet
}

/// A running proxy process. Killed when dropped.
pub(crate) struct RunningProxy {
    process: Child,
    pub(crate) ports: Ports,
    directory: TempDir,
}

impl RunningProxy {
    /// Starts a proxy and waits until it listens. `cpus` is a CPU list for taskset; `None` allows all CPUs.
    pub(crate) fn start(
        proxy: &ProxyUnderTest,
        harness: &mut Harness,
        targets: &Targets,
        capabilities: Capabilities,
        workers: usize,
        cpus: Option<&str>,
    ) -> RunningProxy {
        let directory = tempfile::tempdir().unwrap();
        let [http, echo, source, h2c, tls, many_apps] = free_ports();
        let ports = Ports { http, echo, source, h2c, tls, many_apps };
        if capabilities.tls {
            generate_certificate(directory.path());
        }
        let settings = ProxySettings {
            directory: directory.path(),
            targets,
            ports: &ports,
            workers,
            capabilities,
            configuration: proxy.configuration,
        };
        let command = (proxy.start)(&settings);
        let mut running = RunningProxy::launch(&command, directory, cpus);
        running.ports = ports;
        let start = Instant::now();
        let mut pending = vec![running.ports.http, running.ports.echo, running.ports.source];
        pending.extend(capabilities.h2c.then_some(running.ports.h2c));
        pending.extend(capabilities.tls.then_some(running.ports.tls));
        harness.serve_until(|| {
            assert!(start.elapsed() < Duration::from_secs(60), "{} is not listening", proxy.name);
            pending.retain(|port| TcpStream::connect(("127.0.0.1", *port)).is_err());
            pending.is_empty()
        });
        // Let startup work finish: first health checks, forking of worker processes.
        harness.serve_for(Duration::from_millis(300));
        running
    }

    /// Starts a proxy for a benchmark, with its files in `directory`, and does not wait until it is ready.
    pub(crate) fn launch(command: &Command, directory: TempDir, cpus: Option<&str>) -> RunningProxy {
        // This process is pinned, and a child would inherit that.
        let mut pinned = Command::new("taskset");
        let all_cpus =
            format!("0-{}", std::thread::available_parallelism().map_or(0, |n| n.get() - 1).max(1));
        pinned.args(["-c", cpus.unwrap_or(&all_cpus)]).arg(command.get_program()).args(command.get_args());
        let stdout = fs::File::create(directory.path().join("stdout")).unwrap();
        let process = quiet(&mut pinned).stdout(stdout).env("FLOTILLA_UNDER_TEST", "1").spawn().unwrap();
        RunningProxy { process, ports: Ports::default(), directory }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Changes every app of [`Configuration::ManyApps`], and signals the proxy to reload its configuration.
    pub(crate) fn change_all_apps(&self) {
        let files = ["apps.toml", "nginx.conf", "haproxy.cfg"].map(|name| self.directory().join(name));
        let file = files.iter().find(|file| file.exists()).unwrap();
        let (text, [one, other]) = (fs::read_to_string(file).unwrap(), mixed::TIMEOUTS);
        let changed = if text.contains(one) { text.replace(one, other) } else { text.replace(other, one) };
        let draft = self.directory().join("draft");
        fs::write(&draft, changed).unwrap();
        fs::rename(draft, file).unwrap();
        kill(Pid::from_raw(self.pid().cast_signed()), Signal::SIGHUP).unwrap();
    }

    fn pids(&self) -> Vec<u32> {
        with_children(self.process.id())
    }

    /// Returns the user and system CPU time, in seconds, that the proxy's threads and child processes have used so far.
    pub(crate) fn cpu_seconds(&self) -> f64 {
        cpu_seconds(&self.pids())
    }

    /// Returns the name of each thread of the proxy, with the CPU time in seconds that it has used so far.
    pub(crate) fn cpu_seconds_by_thread(&self) -> Vec<(String, f64)> {
        let mut threads = Vec::new();
        for pid in self.pids() {
            let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { continue };
            for task in tasks.filter_map(Result::ok) {
                let name = fs::read_to_string(task.path().join("comm")).unwrap_or_default();
                let stat = fs::read_to_string(task.path().join("schedstat")).unwrap_or_default();
                let nanos = stat.split(' ').next().and_then(|n| n.parse().ok()).unwrap_or(0);
                threads.push((name.trim().to_owned(), Duration::from_nanos(nanos).as_secs_f64()));
            }
        }
        threads
    }

    pub(crate) fn memory_kib(&self) -> f64 {
        memory_kib(&self.pids())
    }
}

/// Returns the proportional anonymous memory (`Pss_Anon`) of these processes in KiB. File-backed pages are excluded,
/// because the kernel may evict them.
pub(crate) fn memory_kib(pids: &[u32]) -> f64 {
    let pss = |pid: &u32| -> Option<f64> {
        let smaps = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
        let line = smaps.lines().find_map(|line| line.strip_prefix("Pss_Anon:"))?;
        line.trim().trim_end_matches(" kB").parse().ok()
    };
    pids.iter().filter_map(pss).sum()
}

/// Returns the ids of a process and its direct children.
pub(crate) fn with_children(pid: u32) -> Vec<u32> {
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    // The parent comes first, so that it is killed first: nginx would replace a worker, which would keep the port.
    [pid].into_iter().chain(children.split_whitespace().filter_map(|pid| pid.parse().ok())).collect()
}

/// User and system CPU time of these processes so far, in seconds, including that of threads that have exited.
pub(crate) fn cpu_seconds(pids: &[u32]) -> f64 {
    let cpu_time = |pid: &u32| ClockId::pid_cpu_clock_id(Pid::from_raw(pid.cast_signed())).ok()?.now().ok();
    pids.iter().filter_map(cpu_time).map(Duration::from).sum::<Duration>().as_secs_f64()
}

impl Drop for RunningProxy {
    fn drop(&mut self) {
        let pids = self.pids();
        crate::noise::record_workers(cpu_seconds(&pids[1..]));
        for pid in pids {
            // The process may have exited already, which a measurement would have detected.
            let _ended = Command::new("kill").args(["-9", &pid.to_string()]).output();
        }
        let _status = self.process.wait();
    }
}

pub(crate) fn free_port() -> u16 {
    free_ports()[0]
}

fn free_ports() -> [u16; 6] {
    let listeners = [(); 6].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().port())
}

pub(crate) fn generate_certificate(directory: &Path) {
    let [cert, key, both] = ["cert.pem", "key.pem", "both.pem"].map(|name| directory.join(name));
    let subject = ["-subj", "/CN=bench.test", "-addext", "subjectAltName=DNS:bench.test"];
    let output = Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-days",
            "2",
        ])
        .args(subject)
        .arg("-out")
        .arg(&cert)
        .arg("-keyout")
        .arg(&key)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    fs::write(both, [fs::read(cert).unwrap(), fs::read(key).unwrap()].concat()).unwrap();
}

fn flotilla(settings: &ProxySettings<'_>) -> Command {
    flotilla_with(settings, "")
}

fn without_io_uring(settings: &ProxySettings<'_>) -> Command {
    let mut command = flotilla(settings);
    command.arg("--no-io-uring");
    command
}

fn before(settings: &ProxySettings<'_>) -> Command {
    let mut command = Command::new(BEFORE);
    command.args(flotilla(settings).get_args());
    command
}

/// Configures Flotilla for a benchmark with a JSON access log file, one line per request or session. The app that
/// models a typical web site keeps its own log settings.
fn logging(settings: &ProxySettings<'_>) -> Command {
    flotilla_with(settings, "log.output = 'file:access.log'")
}

/// Configures Flotilla with one app for each benchmark port. The TOML in `more` is added to each app's spec, except for
/// the HTTP apps of the web site benchmark, which have their own settings.
fn flotilla_with(settings: &ProxySettings<'_>, more: &str) -> Command {
    let ProxySettings { directory, targets, ports, workers, capabilities, configuration } = settings;
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| directory.join(name));
    let tls = format!(", tls = {{ certificate = {{ cert = {cert:?}, key = {key:?} }} }}");
    let app = |name: &str, protocol: &str, port: u16, to: &[SocketAddr], tls: &str| {
        let to: Vec<_> = to.iter().map(SocketAddr::to_string).collect();
        let more = match (protocol, configuration) {
            ("http", Configuration::Site) => &site::flotilla(),
            ("http", Configuration::Mixed | Configuration::ManyApps) => &mixed::flotilla(&targets.small),
            _ => more,
        };
        // As many idle connections as nginx keeps.
        let pool = if protocol == "http" { "upstream.max_idle = 512" } else { "" };
        format!(
            "[[app]]\nname = {name:?}\ntargets = {to:?}\n{pool}\n{more}\n\
             listen = [{{ port = {port}, address = \"127.0.0.1\", protocol = {protocol:?}{tls} }}]\n"
        )
    };
    let mut apps = app("http", "http", ports.http, &targets.http, "");
    apps += &app("echo", "tcp", ports.echo, &targets.echo, "");
    apps += &app("source", "tcp", ports.source, &targets.source, "");
    if capabilities.h2c {
        apps += &app("h2c", "http", ports.h2c, &targets.http, "");
    }
    if capabilities.tls {
        apps += &app("https", "http", ports.tls, &targets.http, &tls);
    }
    if *configuration == Configuration::ManyApps {
        apps += &mixed::flotilla_apps(ports.many_apps, targets.http[0]);
    }
    let file = directory.join("apps.toml");
    fs::write(&file, apps).unwrap();
    let mut command = Command::new(program());
    command.args(["-q", "proxy", "--max-connections-per-source", "0", "--workers", &workers.to_string()]);
    command.arg("--logs").arg(directory).arg("-f").arg(file);
    command
}

fn nginx(settings: &ProxySettings<'_>) -> Command {
    let ProxySettings { directory, targets, ports, workers, capabilities, configuration } = settings;
    let dir = directory.display();
    let [echo, source] = [&targets.echo, &targets.source].map(|to| nginx_servers(to));
    let mut extra_listeners = String::new();
    if capabilities.h2c {
        extra_listeners += &format!("listen 127.0.0.1:{} http2 reuseport backlog=4096;", ports.h2c);
    }
    if capabilities.tls {
        extra_listeners += &format!(
            "listen 127.0.0.1:{} ssl http2 reuseport backlog=4096; ssl_protocols TLSv1.3;
             ssl_certificate {dir}/cert.pem; ssl_certificate_key {dir}/key.pem; ssl_session_cache shared:s:4m;",
            ports.tls
        );
    }
    let [mut directives, locations] = match configuration {
        Configuration::Minimal => [String::new(), format!("location / {{ {NGINX_PASS} }}")],
        Configuration::Site => site::nginx(directory, NGINX_PASS),
        Configuration::Mixed | Configuration::ManyApps => mixed::nginx(&targets.small),
    };
    if *configuration == Configuration::ManyApps {
        directives += &mixed::nginx_apps(ports.many_apps, targets.http[0]);
    }
    let server = format!(
        "listen 127.0.0.1:{} reuseport backlog=4096; {extra_listeners}
        {locations}
        location /ws {{
          proxy_pass http://app; proxy_http_version 1.1;
          proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;
        }}",
        ports.http
    );
    let stream = format!(
        "stream {{
          access_log off;
          upstream echo {{ random two least_conn; {echo} }}
          upstream source {{ random two least_conn; {source} }}
          server {{
            listen 127.0.0.1:{} reuseport backlog=4096; proxy_pass echo; tcp_nodelay on; proxy_buffer_size 16k;
          }}
          server {{ listen 127.0.0.1:{} reuseport backlog=4096; proxy_pass source; proxy_buffer_size 64k; }}
        }}\n",
        ports.echo,
        ports.source,
    );
    nginx_with(directory, *workers, &targets.http, [&directives, &server], &stream)
}

pub(crate) fn nginx_servers(targets: &[SocketAddr]) -> String {
    targets.iter().map(|target| format!("server {target}; ")).collect()
}

/// Configures nginx with one HTTP `server` block, an upstream named `app` with the given backend addresses, and any
/// extra configuration sections.
pub(crate) fn nginx_with(
    directory: &Path,
    workers: usize,
    targets: &[SocketAddr],
    [directives, server]: [&str; 2],
    more: &str,
) -> Command {
    let (dir, http) = (directory.display(), nginx_servers(targets));
    let temporary =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {dir};"));
    let module =
        if more.is_empty() { String::new() } else { flotilla_chaos_tests::peers::nginx_stream_module() };
    let config = format!(
        "daemon off; user root; pid {dir}/pid; error_log {dir}/error.log error; {module}
        worker_processes {workers}; worker_rlimit_nofile 20000;
        events {{ worker_connections 19900; multi_accept on; }}
        http {{
          access_log off; tcp_nodelay on; server_tokens off; keepalive_requests 1000000000;
          keepalive_timeout 300s; {}
          upstream app {{
            random two least_conn; {http}
            keepalive 512; keepalive_requests 1000000000; keepalive_timeout 300s;
          }}
          {directives} server {{ {server} }}
        }}
        {more}",
        temporary.concat(),
    );
    let file = directory.join("nginx.conf");
    fs::write(&file, config).unwrap();
    let mut command = Command::new("nginx");
    command.arg("-e").arg(directory.join("early.log")).arg("-c").arg(file);
    command
}

fn haproxy(settings: &ProxySettings<'_>) -> Command {
    let ProxySettings { directory, targets, ports, workers, capabilities, configuration } = settings;
    let mut extra_listeners = String::new();
    if capabilities.h2c {
        extra_listeners += &format!(" bind 127.0.0.1:{} proto h2 backlog 4096\n", ports.h2c);
    }
    if capabilities.tls {
        let both = directory.join("both.pem");
        extra_listeners += &format!(
            " bind 127.0.0.1:{} ssl crt {} alpn h2,http/1.1 backlog 4096\n",
            ports.tls,
            both.display()
        );
    }
    let tcp = |name: &str, port: u16, to: &[SocketAddr]| {
        format!(
            "listen {name}\n mode tcp\n option splice-request\n option splice-response\n \
             bind 127.0.0.1:{port} backlog 4096\n{}",
            haproxy_servers(to)
        )
    };
    let rules = match configuration {
        Configuration::Minimal => String::new(),
        Configuration::Site => site::haproxy(),
        Configuration::Mixed | Configuration::ManyApps => mixed::haproxy(&targets.small),
    };
    let apps = format!(
        "frontend web\n bind 127.0.0.1:{} backlog 4096\n{extra_listeners} option http-no-delay\n \
         default_backend app\n{rules}backend app\n{}{}{}",
        ports.http,
        haproxy_servers(&targets.http),
        tcp("echo", ports.echo, &targets.echo),
        tcp("source", ports.source, &targets.source),
    );
    if *configuration != Configuration::ManyApps {
        return haproxy_with(directory, *workers, &apps);
    }
    let apps = apps + &mixed::haproxy_apps(ports.many_apps, targets.http[0]);
    let mut command = haproxy_with(directory, *workers, &apps);
    // Only the master-worker mode can reload.
    command.arg("-W");
    command
}

pub(crate) fn haproxy_servers(targets: &[SocketAddr]) -> String {
    targets.iter().enumerate().map(|(n, target)| format!(" server s{n} {target}\n")).collect()
}

/// Configures HAProxy for a benchmark with the given proxy sections (frontends and backends).
pub(crate) fn haproxy_with(directory: &Path, workers: usize, apps: &str) -> Command {
    let config = format!(
        "global\n nbthread {workers}\n maxconn 9700\n maxpipes 64\n ssl-default-bind-options ssl-min-ver TLSv1.3\n\
         defaults\n mode http\n http-reuse always\n balance random(2)\n timeout connect 5s\n timeout client 300s\n \
         timeout server 300s\n timeout http-keep-alive 300s\n timeout http-request 300s\n\
         {apps}"
    );
    let file = directory.join("haproxy.cfg");
    fs::write(&file, config).unwrap();
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(file);
    command
}
