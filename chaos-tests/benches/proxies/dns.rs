//! CPU cost of a DNS query, compared with nginx's stream module: `dnsperf` queries two dnsmasq servers through each proxy.
//!
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- dns
//!
//! The proxies run one after the other on CPU 0; `dnsperf` and dnsmasq run on CPU 1.

use std::{
    fs,
    net::UdpSocket,
    path::Path,
    process::{Child, Command, ExitCode, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use crate::proxy::{cpu_seconds, is_installed, program, with_children};

/// Number of `dnsperf` clients, each with its own source port.
const CLIENTS: &str = "50";
const NAMES: [&str; 2] = ["flotilla", "nginx"];

/// A process started by a benchmark. Dropping this handle kills the process and its children.
struct Process(Child);

impl Process {
    fn start(cpu: &str, program: &str, arguments: &[String]) -> Process {
        let mut command = Command::new("taskset");
        command.args(["-c", cpu, program]).args(arguments).env("FLOTILLA_UNDER_TEST", "1");
        Process(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        for pid in with_children(self.0.id()) {
            let _ended = Command::new("kill").args(["-9", &pid.to_string()]).output();
        }
        let _status = self.0.wait();
    }
}

/// Query counts of one `dnsperf` run.
struct DnsperfResult {
    completed: f64,
    lost: f64,
}

pub(crate) fn run(rounds: usize, seconds: f64) -> ExitCode {
    let needed = [&["dnsperf", "-h"][..], &["dnsmasq", "--version"], &["nginx", "-v"]];
    if let Some([missing, ..]) = needed.into_iter().find(|command| !is_installed(command)) {
        println!("SKIPPED dns: {missing} is not installed");
        return ExitCode::SUCCESS;
    }
    let directory = tempfile::tempdir().unwrap();
    let names = directory.path().join("names");
    fs::write(&names, (0..100).map(|n| format!("n{n}.test A\n")).collect::<String>()).unwrap();
    let ports = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    let [one, other, listen] = ports.map(|socket| socket.local_addr().unwrap().port());
    let _servers = [one, other].map(|port| {
        let arguments = [
            "--keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --pid-file --user=root",
            &format!("--bind-interfaces --listen-address=127.0.0.1 --port={port} --address=/test/192.0.2.1"),
        ];
        let arguments: Vec<String> =
            arguments.iter().flat_map(|line| line.split(' ')).map(str::to_owned).collect();
        Process::start("1", "dnsmasq", &arguments)
    });
    let proxies =
        [flotilla(directory.path(), listen, one, other), nginx(directory.path(), listen, one, other)];
    let mut per_cpu_second = [Vec::new(), Vec::new()];
    let mut lost = [0.0, 0.0];
    for round in 0..rounds {
        for offset in 0..2 {
            let index = (round + offset) % 2;
            let (program, arguments) = &proxies[index];
            let proxy = Process::start("0", program, arguments);
            let start = Instant::now();
            while run_dnsperf(&names, listen, 0.2).completed == 0.0 {
                assert!(start.elapsed() < Duration::from_secs(20), "{} does not respond", NAMES[index]);
                sleep(Duration::from_millis(50));
            }
            let before = cpu_seconds(&with_children(proxy.0.id()));
            let result = run_dnsperf(&names, listen, seconds);
            let used = cpu_seconds(&with_children(proxy.0.id())) - before;
            per_cpu_second[index].push(result.completed / used);
            lost[index] += result.lost;
        }
    }
    let medians = per_cpu_second.map(|mut rates| {
        rates.sort_by(f64::total_cmp);
        rates[rates.len() / 2]
    });
    for ((name, median), lost) in NAMES.iter().zip(medians).zip(lost) {
        println!("{name}: {median:.0} queries per CPU second, {lost} lost");
    }
    println!("CPU per query, relative to nginx: {:.2}", medians[1] / medians[0]);
    ExitCode::SUCCESS
}

fn run_dnsperf(names: &Path, port: u16, seconds: f64) -> DnsperfResult {
    let (port, limit) = (port.to_string(), seconds.ceil().to_string());
    let mut command = Command::new("taskset");
    command.args([
        "-c",
        "1",
        "dnsperf",
        "-s",
        "127.0.0.1",
        "-p",
        &port,
        "-c",
        CLIENTS,
        "-t",
        "1",
        "-l",
        &limit,
    ]);
    let output = command.arg("-d").arg(names).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let number = |label: &str| {
        let line = stdout.lines().find_map(|line| line.trim().strip_prefix(label));
        line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0.0)
    };
    DnsperfResult { completed: number("Queries completed:"), lost: number("Queries lost:") }
}

fn flotilla(directory: &Path, listen: u16, one: u16, other: u16) -> (String, Vec<String>) {
    let file = directory.join("dns.toml");
    let spec = format!(
        "[[app]]\nname = \"dns\"\ntargets = [\"127.0.0.1:{one}\", \"127.0.0.1:{other}\"]\n\
         listen = [{{ port = {listen}, address = \"127.0.0.1\", protocol = \"udp\", responses = 1 }}]\n"
    );
    fs::write(&file, spec).unwrap();
    let arguments = ["-q", "proxy", "--max-connections-per-source", "0", "--workers", "1", "-f"];
    let arguments = arguments.into_iter().chain([file.to_str().unwrap()]);
    (program().to_owned(), arguments.map(str::to_owned).collect())
}

fn nginx(directory: &Path, listen: u16, one: u16, other: u16) -> (String, Vec<String>) {
    let dir = directory.display();
    let module = flotilla_chaos_tests::peers::nginx_stream_module();
    let config = format!(
        "daemon off; user root; pid {dir}/pid; error_log {dir}/error.log error; {module}
        worker_processes 1; worker_rlimit_nofile 20000;
        events {{ worker_connections 19900; multi_accept on; }}
        stream {{
          access_log off;
          upstream dns {{ random two least_conn; server 127.0.0.1:{one}; server 127.0.0.1:{other}; }}
          server {{
            listen 127.0.0.1:{listen} udp reuseport; proxy_pass dns; proxy_responses 1; proxy_timeout 5s;
          }}
        }}\n"
    );
    let file = directory.join("dns.conf");
    fs::write(&file, config).unwrap();
    let arguments = ["-e", &format!("{dir}/early.log"), "-c", file.to_str().unwrap()];
    ("nginx".to_owned(), arguments.map(str::to_owned).to_vec())
}
