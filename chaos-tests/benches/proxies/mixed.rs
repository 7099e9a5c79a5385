//! Measures the latency of small requests while the same worker does heavy work.
//!
//! The heavy load and its targets run in a thread of their own, which shares the load generator's CPU but has the
//! lowest priority. It therefore delays the small requests only inside the proxy.

use std::{
    net::SocketAddr,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::Duration,
};

use crate::{
    client::{Exchange, Load, LoadResult},
    external_load,
    harness::{Harness, TargetKind},
    proxy::{NGINX_PASS, Ports, haproxy_servers, nginx_servers},
};

/// The path of the small requests, which has targets of its own.
pub(crate) const SMALL_PATH: &str = "/small";
const MANY_APPS: usize = 1_000;
/// The timeouts between which each of the many apps alternates, so that a reload changes all of them.
pub(crate) const TIMEOUTS: [&str; 2] = ["101s", "102s"];

/// What keeps the proxy busy beside the small requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeavyLoad {
    Downloads,
    Compression,
    Handshakes,
    Http2,
    /// The proxy reloads a configuration in which all apps have changed.
    Reload,
}

type Job = Box<dyn FnOnce(&mut Harness) + Send>;

/// The thread that generates the heavy load and runs its targets. It ends when this is dropped.
pub(crate) struct Background {
    pub(crate) targets: Vec<SocketAddr>,
    jobs: mpsc::Sender<Job>,
}

impl Background {
    pub(crate) fn start() -> Background {
        let (jobs, received) = mpsc::channel::<Job>();
        let (started, starting) = mpsc::channel();
        thread::spawn(move || {
            // The programs that this thread starts inherit its policy.
            let thread = std::fs::read_link("/proc/thread-self").unwrap();
            let chrt =
                Command::new("chrt").args(["--idle", "-p", "0"]).arg(thread.file_name().unwrap()).status();
            assert!(chrt.unwrap().success(), "failed to lower the priority of the heavy load");
            let mut harness = Harness::new();
            started.send(harness.start_targets(TargetKind::Http, 3)).unwrap();
            loop {
                match received.try_recv() {
                    Ok(job) => job(&mut harness),
                    Err(mpsc::TryRecvError::Empty) => harness.serve_for(Duration::from_millis(5)),
                    Err(mpsc::TryRecvError::Disconnected) => return,
                }
            }
        });
        Background { targets: starting.recv().unwrap(), jobs }
    }

    /// Generates `heavy` for at least `duration`, and until `measure` has returned. Returns the results of both.
    pub(crate) fn beside(
        &self,
        heavy: HeavyLoad,
        ports: Ports,
        duration: Duration,
        measure: impl FnOnce() -> LoadResult,
    ) -> [LoadResult; 2] {
        let (finished, result) = mpsc::channel();
        let is_over = Arc::new(AtomicBool::new(false));
        let should_stop = Arc::clone(&is_over);
        let job = move |harness: &mut Harness| {
            finished.send(heavy.generate(harness, ports, duration, &should_stop)).unwrap();
        };
        self.jobs.send(Box::new(job)).unwrap();
        let measured = measure();
        is_over.store(true, Relaxed);
        [measured, result.recv().unwrap()]
    }
}

impl HeavyLoad {
    fn generate(
        self,
        harness: &mut Harness,
        ports: Ports,
        duration: Duration,
        should_stop: &AtomicBool,
    ) -> LoadResult {
        let mut h2load =
            |options: &[&str], url: String| external_load::h2load(harness, &url, options, duration);
        match self {
            HeavyLoad::Downloads => {
                let address = SocketAddr::from(([127, 0, 0, 1], ports.http));
                let load = Load {
                    address,
                    exchange: Exchange::Get("/1m"),
                    clients: 16,
                    per_second: None,
                    yields_cpu: false,
                };
                harness.drive_until(&load, || should_stop.load(Relaxed))
            }
            HeavyLoad::Compression => h2load(
                &["--h1", "-c4", "-Haccept-encoding: gzip"],
                format!("http://127.0.0.1:{}/text", ports.http),
            ),
            HeavyLoad::Http2 => h2load(&["-c1", "-m100"], format!("http://127.0.0.1:{}/", ports.h2c)),
            HeavyLoad::Handshakes => {
                let (url, mut total) = (format!("https://127.0.0.1:{}/", ports.tls), LoadResult::default());
                while !should_stop.load(Relaxed) {
                    let burst = external_load::h2load_with(harness, vec!["--h1", "-c200", "-n200", &url]);
                    total.operations += burst.operations;
                    total.failed += burst.failed;
                    total.seconds += burst.seconds;
                }
                total
            }
            HeavyLoad::Reload => LoadResult::default(),
        }
    }
}

/// Returns the settings of a Flotilla app that compresses text, and sends the small requests to `small`.
pub(crate) fn flotilla(small: &[SocketAddr]) -> String {
    let small: Vec<_> = small.iter().map(SocketAddr::to_string).collect();
    format!(
        "compression = {{}}
        pool.small.targets = {small:?}
        route = [{{ match.path_prefix = '{SMALL_PATH}', pool = 'small' }}, {{}}]\n"
    )
}

/// Returns the same for nginx: the directives of the `http` block, and those of the `server` block.
pub(crate) fn nginx(small: &[SocketAddr]) -> [String; 2] {
    let upstream = format!(
        "upstream small {{ {} keepalive 512; keepalive_requests 1000000000; }}",
        nginx_servers(small)
    );
    let pass = NGINX_PASS.replace("http://app", "http://small");
    [upstream, format!("gzip on; location {SMALL_PATH} {{ {pass} }} location / {{ {NGINX_PASS} }}")]
}

/// Returns the same for HAProxy: the end of the frontend, and a backend.
pub(crate) fn haproxy(small: &[SocketAddr]) -> String {
    format!(
        " compression algo gzip\n compression type text/html\n use_backend small if {{ path_beg {SMALL_PATH} }}\n\
         backend small\n{}",
        haproxy_servers(small)
    )
}

fn for_each_app(text: impl Fn(String) -> String) -> String {
    (0..MANY_APPS).map(|number| text(format!("app-{number}"))).collect()
}

/// Returns the specs of the many apps, each of which serves its own host on `port`.
pub(crate) fn flotilla_apps(port: u16, target: SocketAddr) -> String {
    for_each_app(|app| {
        format!(
            "[[app]]\nname = '{app}'\nhosts = ['{app}.test']\ntargets = ['{target}']\ntimeouts.request = '{}'\n\
             listen = [{{ port = {port}, address = '127.0.0.1', protocol = 'http' }}]\n",
            TIMEOUTS[0]
        )
    })
}

pub(crate) fn nginx_apps(port: u16, target: SocketAddr) -> String {
    let apps = for_each_app(|app| {
        format!(
            "upstream {app} {{ server {target}; keepalive 8; }}
            server {{
              listen 127.0.0.1:{port}; server_name {app}.test;
              location / {{ proxy_pass http://{app}; proxy_read_timeout {}; }}
            }}\n",
            TIMEOUTS[0]
        )
    });
    format!("server_names_hash_max_size 8192; {apps}")
}

pub(crate) fn haproxy_apps(port: u16, target: SocketAddr) -> String {
    let backends = for_each_app(|app| {
        format!("backend {app}.test\n timeout server {}\n server s {target}\n", TIMEOUTS[0])
    });
    format!("frontend apps\n bind 127.0.0.1:{port}\n use_backend %[req.hdr(host),lower]\n{backends}")
}
