//! The network and files of the production deployment test. They exist only in Linux namespaces that the test creates.
//!
//! Each load balancer and each node has its own network namespace. One bridge connects them to the test's namespace,
//! which has the addresses of the operator, the clients and the upstream targets.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use flotilla_chaos_tests::{filters, network, peers, process::Cli};
use tempfile::TempDir;

use super::shell::sh;
use crate::PROGRAM;

/// The directory that holds the simulated operator's copy of `deploy/production` in the test. It is also that
/// operator's home directory.
pub(super) const WORK: &str = "/run/site/production";
pub(super) const NODE_ADDRESSES: &str = "10.0.0.11,10.0.0.12,10.0.0.13";

const PROGRAMS: [&str; 15] = [
    "consul",
    "kube-apiserver",
    "etcd",
    "ip",
    "setpriv",
    "haproxy",
    "keepalived",
    "sysctl",
    "logrotate",
    "nft",
    "socat",
    "jq",
    "curl",
    "dnsmasq",
    "pebble",
];

/// A shell script that sets up the test's network and mounts. It mounts overlays on `/etc` and `/srv`, and a tmpfs on
/// `/run` and `/var/lib`, so that the project's deployment files can use their real paths without modifying the host.
const NETWORK: &str = "
    mount -t tmpfs -o mode=755 none /run
    mount -t tmpfs -o mode=755 none /var/lib
    umask 022
    mkdir -p /run/site /run/etc/upper /run/etc/work /var/lib/flotilla
    mount -t overlay -o lowerdir=/etc,upperdir=/run/etc/upper,workdir=/run/etc/work none /etc
    mkdir -p /etc/flotilla /run/srv/upper /run/srv/work
    mount -t overlay -o lowerdir=/srv,upperdir=/run/srv/upper,workdir=/run/srv/work none /srv
    mkdir -p /srv/www/assets
    printf 'body {}' > /srv/www/assets/site.css
    rm -f /etc/resolv.conf /etc/hosts
    echo 'nameserver 10.0.1.53' > /etc/resolv.conf
    echo '127.0.0.1 localhost' > /etc/hosts

    ip link set lo up
    # Without an address of its own a bridge takes that of a port, and ARP entries go stale when a machine is added.
    ip link add site address 02:00:00:00:00:01 type bridge
    ip link set site up
    for address in 10.0.0.100/16 10.0.0.6/16 10.0.2.100/16 203.0.113.100/24; do ip address add $address dev site; done
    ip route add local 10.0.1.0/24 dev lo
    ip address add 10.0.1.53/32 dev lo
    # Clients bind the ports below this range themselves.
    echo 61000 65000 > /proc/sys/net/ipv4/ip_local_port_range";

pub(super) struct Site {
    /// The binary of the previous release, if the fleet starts on that.
    pub(super) previous: Option<PathBuf>,
    /// The directory with `initdb` and `postgres`.
    pub(super) postgres: PathBuf,
    logs: TempDir,
}

/// Returns the path of the example deployment in the repository, `deploy/production`.
pub(super) fn shipped() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/production")
}

impl Site {
    /// Sets up the isolated environment of the production test. Returns `None` if the test is skipped, or has already
    /// passed when re-executed in its own namespaces.
    pub(super) async fn create() -> Option<Self> {
        for program in PROGRAMS {
            peers::program(program)?;
        }
        peers::node_with("oidc-provider")?;
        let postgres = peers::initdb()?.parent()?.to_owned();
        let build = format!("build --locked --release --target {}", filters::TARGET);
        let filter = filters::build(&shipped().join("filter"), &build)?.join("block_debug.wasm");
        if !network::enter_namespace(NETWORK) {
            return None;
        }
        let logs = tempfile::Builder::new().prefix("flotilla-production-").tempdir().unwrap();
        eprintln!("logs are in {}", logs.path().display());
        let site = Self { previous: env::var_os("FLOTILLA_RELEASED").map(PathBuf::from), postgres, logs };

        sh(&format!("cp -r {:?} {WORK}; cp {filter:?} {WORK}/apps; mkdir -p {WORK}/secrets", shipped()))
            .await;
        if site.previous.is_some() {
            sh(&format!("sed -i '/{NEEDS_THIS_RELEASE}/d' {WORK}/apps/*.toml")).await;
            // That release has no `[[port]]` table.
            let trust = r#"proxy_protocol = "accept", trusted_proxies = ["10.0.0.4/30"]"#;
            sh(&format!("cd {WORK}/apps; rm ports.toml; sed -Ei 's#port = (80|443), #&{trust}, #' *.toml"))
                .await;
        }
        // The binary under test is installed twice, so that an upgrade can switch to a different path.
        let current = [("a", Path::new(PROGRAM)), ("b", Path::new(PROGRAM))];
        let old = site.previous.as_deref().map(|program| (PREVIOUS, program));
        for (release, program) in current.into_iter().chain(old) {
            let path = binary(release);
            sh(&format!("install -D /dev/null {path}; mount --bind {program:?} {path}")).await;
        }
        Some(site)
    }

    /// Adds a test machine: a network namespace with these addresses, attached to the test network's bridge.
    pub(super) async fn add_machine(&self, name: &str, addresses: &str) {
        sh(&format!(
            "ip netns add {name}
             ip link add {name} master site up type veth peer name eth0 netns {name}
             for address in {addresses}; do ip -n {name} address add $address dev eth0; done
             ip -n {name} link set lo up
             ip -n {name} link set eth0 up"
        ))
        .await;
    }

    pub(super) fn log(&self, name: &str) -> PathBuf {
        self.logs.path().join(format!("{name}.log"))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.logs.disable_cleanup(true);
            eprintln!("logs are kept in {}", self.logs.path().display());
        }
    }
}

/// Returns the path of the binary of an installed Flotilla release.
pub(super) fn binary(release: &str) -> String {
    format!("/run/site/releases/{release}/flotilla")
}

/// Returns the CLI that the test uses as the operator. It runs on a machine that is not a node, so it needs the
/// operator's client certificate.
pub(super) fn operator(addresses: &str) -> Cli {
    Cli::new(PROGRAM, WORK, addresses)
}

/// Replaces text in a file of the test's working copy of the example deployment, `deploy/production`.
pub(super) fn edit(file: &str, from: &str, to: &str) {
    let path = Path::new(WORK).join(file);
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains(from), "{file} does not contain `{from}`");
    fs::write(path, text.replace(from, to)).unwrap();
}

/// The name under which the previous release is installed.
pub(super) const PREVIOUS: &str = "previous";

/// Marks the lines of the specs that the previous release does not support.
const NEEDS_THIS_RELEASE: &str = "# new in 0.6";

pub(super) fn has_all_settings() -> bool {
    fs::read_to_string(Path::new(WORK).join("apps/shop.toml")).unwrap().contains(NEEDS_THIS_RELEASE)
}
