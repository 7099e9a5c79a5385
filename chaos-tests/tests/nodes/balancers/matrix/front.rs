//! A load balancer that runs with the output of `flotilla balancer export`.

use std::{collections::BTreeSet, fs, net::Ipv4Addr, path::PathBuf, process::Command};

use flotilla_chaos_tests::{
    peers,
    poll::eventually,
    process::{SOON, TestFleet},
};
use nix::sys::signal::Signal;
use tokio::net::TcpStream;

use crate::balancers::support::Process;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Haproxy,
    ManagedHaproxy,
    Nginx,
    Envoy,
}

pub(super) struct Front {
    pub(super) kind: Kind,
    address: Ipv4Addr,
    program: PathBuf,
    directory: PathBuf,
    process: Option<Process>,
    /// Number of Envoy's hot restarts since its start.
    epoch: u32,
}

impl Kind {
    pub(super) fn program(self) -> Option<PathBuf> {
        peers::program(self.name())
    }

    fn name(self) -> &'static str {
        match self {
            Self::Haproxy | Self::ManagedHaproxy => "haproxy",
            Self::Nginx => "nginx",
            Self::Envoy => "envoy",
        }
    }
}

impl Front {
    pub(super) async fn start(kind: Kind, program: PathBuf, fleet: &TestFleet) -> Self {
        let (address, directory) = (fleet.spare_address(9), fleet.directory().to_owned());
        let mut front = Self { kind, address, program, directory, process: None, epoch: 0 };
        front.export(fleet).await;
        front.restart([8080, 8081, 8082]).await;
        if kind == Kind::ManagedHaproxy {
            let socket = format!("{address}:9999");
            fleet.cli(["balancer", "add", "haproxy", "edge", "--address", &socket]).await.assert_exit(0);
        }
        front
    }

    /// Writes the configuration. Other tests run on the same machine, so it binds this test's address only.
    pub(super) async fn export(&self, fleet: &TestFleet) {
        let register = if self.kind == Kind::ManagedHaproxy { &[][..] } else { &["--register", "edge"] };
        let export = [&["balancer", "export", self.kind.name()], register].concat();
        let text = fleet.cli(export).await.assert_exit(0).stdout;
        let address = self.address;
        let text = match self.kind {
            Kind::Haproxy | Kind::ManagedHaproxy => text
                .replace("bind :", &format!("bind {address}:"))
                .replace("    option tcplog\n", "    option tcplog\n    option dontlog-normal\n")
                .replace(
                    "\nglobal\n",
                    &format!("\nglobal\n    maxconn 200\n    stats socket ipv4@{address}:9999 level admin\n"),
                ),
            Kind::Nginx => {
                peers::nginx_stream_module() + &text.replace("listen ", &format!("listen {address}:"))
            }
            Kind::Envoy => text.replace("\"0.0.0.0\"", &format!("\"{address}\"")),
        };
        fs::write(self.file(), text).unwrap();
    }

    /// Returns when the old workers have ended.
    pub(super) async fn reload(&mut self) {
        if self.kind == Kind::Envoy {
            self.epoch += 1;
            let mut old = self.process.replace(self.spawn()).unwrap();
            let has_ended = async || old.has_exited().then_some(()).ok_or("it runs");
            return eventually("the old Envoy ends", SOON, has_ended).await;
        }
        let process = self.process.as_ref().unwrap();
        let workers = || -> BTreeSet<String> {
            let list = fs::read_to_string(format!("/proc/{0}/task/{0}/children", process.pid())).unwrap();
            list.split_whitespace().map(str::to_owned).collect()
        };
        let old = workers();
        process.signal(if self.kind == Kind::Nginx { Signal::SIGHUP } else { Signal::SIGUSR2 });
        eventually("the workers are replaced", SOON, async || {
            let current = workers();
            (!current.is_empty() && current.is_disjoint(&old)).then_some(()).ok_or(format!("{current:?}"))
        })
        .await;
    }

    /// Returns as soon as the new process accepts connections on all of `ports`, which it opens one by one.
    pub(super) async fn restart(&mut self, ports: impl IntoIterator<Item = u16>) {
        drop(self.process.take());
        self.epoch = 0;
        self.process = Some(self.spawn());
        for port in ports {
            eventually("the balancer listens", SOON, async || TcpStream::connect((self.address, port)).await)
                .await;
        }
    }

    fn file(&self) -> PathBuf {
        self.directory.join(if self.kind == Kind::Envoy { "front.json" } else { "front.conf" })
    }

    fn spawn(&self) -> Process {
        let mut command = Command::new(&self.program);
        match self.kind {
            Kind::Haproxy | Kind::ManagedHaproxy => command.args(["-W", "-db", "-f"]),
            Kind::Nginx => {
                let pid = self.directory.join("nginx.pid");
                command.args(["-g", &format!("pid {}; error_log stderr; daemon off;", pid.display()), "-c"])
            }
            Kind::Envoy => command
                .args([
                    "--concurrency",
                    "1",
                    "-l",
                    "warning",
                    "--drain-time-s",
                    "1",
                    "--parent-shutdown-time-s",
                    "2",
                ])
                .args(["--base-id", &(self.address.to_bits() & 0xff_ffff).to_string()])
                .args(["--restart-epoch", &self.epoch.to_string(), "-c"]),
        };
        Process::start(command.arg(self.file()), &self.directory)
    }
}
