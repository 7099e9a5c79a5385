//! Node configuration: [`ConfigFile`] is `node.toml` as written, and [`Config`] is the validated result with defaults
//! applied.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use flotilla_api::with_default_port;
use flotilla_proxy::{ProxyConfig, model::Http2Limits};
use flotilla_raft_store::{Availability, Member, types::Timings};
use flotilla_spec::{Diagnostic, decode_text};
use serde::Deserialize;

pub mod check;
mod discovery;
mod files;
pub mod log_filter;
mod metrics;
pub(crate) mod oidc;
mod otlp;
mod paths;
mod regions;

pub use crate::host::http_client::{Remote, Roots};
pub use discovery::{ConsulSection, KubernetesSection};
pub use files::FilesSection;
use log_filter::log_filter;
pub use metrics::MetricsSection;
pub use oidc::{ClientSecretSource, OidcConfig, OidcSection, RoleMapping};
pub use otlp::{OtlpConfig, OtlpProtocol, OtlpSection};
pub use regions::{OtherRegion, RegionSection};

/// The default time that a request may wait for a decision from the node that coordinates fleet-wide limits: several
/// round trips within a region.
const AGGREGATOR_TIMEOUT: Duration = Duration::from_millis(5);

/// The content of `node.toml`. Every field is optional, so that flags and environment can fill in what the file
/// leaves out.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConfigFile {
    pub name: Option<String>,
    pub region: Option<String>,
    pub zone: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// The node's weight, which sets its share of apps and ports, in percent of a default node's share. Default: 100.
    pub weight: Option<u32>,
    /// Directory for the node's Raft log and state. Default: `/var/lib/flotilla`.
    pub data_dir: Option<PathBuf>,
    pub cluster: ClusterSection,
    pub admin: AdminSection,
    pub join: JoinSection,
    pub traffic: TrafficSection,
    pub certificates: CertificatesSection,
    pub ports: PortsSection,
    pub limits: LimitsSection,
    pub probes: ProbesSection,
    pub files: FilesSection,
    pub kubernetes: KubernetesSection,
    pub consul: ConsulSection,
    pub raft: RaftSection,
    pub log: LogSection,
    pub metrics: MetricsSection,
    pub otlp: OtlpSection,
    pub regions: BTreeMap<String, RegionSection>,
}

/// `[cluster]`: the port for the CLI and other nodes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSection {
    /// `host:port` on which the cluster port listens, or `:port` for every address of the node. Default: `:7400`.
    pub listen: Option<String>,
    /// `host:port` at which other nodes connect to this node. Default: the `listen` address; required when that is a
    /// wildcard address.
    pub advertise: Option<String>,
    /// How long a node may be unreachable before it is considered lost. Its apps and its vote then move to other nodes
    /// until it returns. The leader's setting applies. Default: 1 minute.
    #[serde(with = "duration")]
    pub lost_after: Option<Duration>,
    /// Whether apps with a number of replicas are moved to even out the load of nodes and zones. The leader's setting
    /// applies. Default: true.
    pub rebalance: Option<bool>,
}

/// The `[admin]` section of the node config: the HTTP port for health checks, metrics, the dashboard and the HTTP API.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdminSection {
    /// `host:port` on which the admin HTTP server listens, or `:port` for every address of the node. Default:
    /// `127.0.0.1:7401`.
    pub listen: Option<String>,
    /// Whether unauthenticated clients get the viewer role, including access to the dashboard. By default, only clients
    /// with a token and the node's own OS user on the local machine have access.
    pub public: bool,
    /// Name of a certificate stored in the cluster, as shown by `flotilla cert list`. If set, the admin port uses it to
    /// serve HTTPS in addition to HTTP.
    pub certificate: Option<String>,
    /// Single sign-on for the dashboard, with OpenID Connect.
    pub oidc: Option<OidcSection>,
}

/// The `[join]` section of the node config: how the node finds its cluster.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JoinSection {
    /// `host:port` of the cluster members to which this node sends its join request. They are also contacted at every
    /// start of the node.
    pub addresses: Vec<String>,
    /// File with the join token from `flotilla cluster token create`, for a cluster secured with mTLS.
    pub token_file: Option<PathBuf>,
}

/// The `[traffic]` section of the node config: the addresses on which the node serves apps, and its drain timeout.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TrafficSection {
    /// Address to bind for apps that listen on the wildcard address. Default: every address of the node.
    pub address: Option<IpAddr>,
    /// Address at which load balancers reach this node's apps. Defaults to the `address` setting, and otherwise to the
    /// address in the `[cluster]` section.
    pub advertise: Option<IpAddr>,
    /// How long a stopping node waits for open connections to drain. Default: 30 seconds.
    #[serde(with = "duration")]
    pub drain: Option<Duration>,
    /// How long the slowest load balancer needs to notice that the node is ready, or no longer is. Default: 5 seconds.
    #[serde(with = "duration")]
    pub balancer_delay: Option<Duration>,
}

/// The `[certificates]` section of the node config: the TLS certificates that apps refer to by name.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CertificatesSection {
    /// Directory with `NAME.pem` and `NAME.key` for each certificate. The files are reloaded when they change. Default:
    /// `certificates` in the data directory.
    pub directory: Option<PathBuf>,
    /// Program that adds and removes the DNS records for ACME `dns-01` challenges. The leader runs it as `PROGRAM
    /// set|unset NAME VALUE`.
    pub dns_command: Option<PathBuf>,
}

/// The `[ports]` section of the node config: which ports may be allocated to apps, and which ports apps must not use.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PortsSection {
    /// Range `from-to` of ports to allocate to apps that request port 0. Default: `20000-29999`.
    pub pool: Option<String>,
    /// Ports that apps must not use. Default: 22.
    pub reserved: Option<Vec<u16>>,
}

/// `[limits]`: the node's resource limits. Omitted fields use the defaults of [`ProxyConfig`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsSection {
    /// Maximum number of open connections on the node. Further connections are closed immediately.
    pub max_connections: Option<usize>,
    /// Maximum number of open connections from one client address. The limit does not apply to load balancers.
    pub max_connections_per_source: Option<usize>,
    /// Memory that the node may use, in bytes. Near it, caches shrink, compression stops, and new requests and
    /// connections are refused. Default: the limit of the machine and the process's cgroups; 0 = no limit.
    #[serde(with = "bytes")]
    pub memory_budget_bytes: Option<u64>,
    /// Memory of the HTTP caches of all apps, in bytes. Default: 256 MiB, or an eighth of the memory budget if that is less.
    #[serde(with = "bytes")]
    pub cache_bytes: Option<u64>,
    /// How long a client may take to send its PROXY header, counted from accept.
    #[serde(with = "duration")]
    pub proxy_header_timeout: Option<Duration>,
    /// How long a client may take to send a TLS ClientHello that is read only for SNI, counted from accept or from the
    /// end of the PROXY header.
    #[serde(with = "duration")]
    pub hello_timeout: Option<Duration>,
    /// How long a request may wait for a decision from the node that aggregates the usage of a fleet-wide limit. After
    /// that, this node decides from its own counts.
    #[serde(with = "duration")]
    pub aggregator_timeout: Option<Duration>,
    /// Maximum number of concurrent streams on one HTTP/2 connection.
    pub h2_streams: Option<u32>,
    /// Initial HTTP/2 stream flow-control window, in bytes: how much of a request body the client may send before it is
    /// read.
    #[serde(with = "bytes")]
    pub h2_stream_window_bytes: Option<u32>,
    /// Initial HTTP/2 connection flow-control window, in bytes. All request bodies on the connection share it.
    #[serde(with = "bytes")]
    pub h2_connection_window_bytes: Option<u32>,
    /// Maximum size of an HTTP/2 request's header list, in bytes.
    #[serde(with = "bytes")]
    pub h2_header_list_bytes: Option<u32>,
    /// Size of the HTTP/2 header compression table (HPACK), in bytes.
    #[serde(with = "bytes")]
    pub h2_header_table_bytes: Option<u32>,
    /// Maximum number of streams that an HTTP/2 client may reset within ten seconds. Exceeding it closes the connection.
    pub h2_resets: Option<u32>,
    /// Maximum number of HTTP/2 PING frames within ten seconds. Exceeding it closes the connection.
    pub h2_pings: Option<u32>,
    /// Maximum number of HTTP/2 SETTINGS frames within ten seconds. Exceeding it closes the connection.
    pub h2_settings: Option<u32>,
    /// Number of data plane worker threads; 0 = one per core, which is the default.
    pub workers: Option<usize>,
    /// Whether worker threads batch their socket I/O with io_uring, where the kernel allows it. Default: true.
    pub io_uring: Option<bool>,
    /// Free space on the data disk below which writes are refused, in bytes. Default: 64 MiB.
    #[serde(with = "bytes")]
    pub free_space_min_bytes: Option<u64>,
}

/// The `[probes]` section of the node config: which commands apps may run as health probes on this node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProbesSection {
    /// Directory of the programs that `command` probes may run, as the node's OS user. Default: none, because a spec
    /// must not be able to run arbitrary programs.
    pub commands: Option<PathBuf>,
}

/// `[raft]`: heartbeat interval and election timeouts. All nodes of a cluster should use the same values.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftSection {
    /// Time between two heartbeats of the leader. Default: 500 ms.
    #[serde(with = "duration")]
    pub heartbeat: Option<Duration>,
    /// Minimum time without a heartbeat before a member starts an election. Default: 1.5 seconds.
    #[serde(with = "duration")]
    pub election_min: Option<Duration>,
    /// Maximum time without a heartbeat before a member starts an election. Default: 3 seconds.
    #[serde(with = "duration")]
    pub election_max: Option<Duration>,
}

/// The `[log]` section of the node config: log level and format, and the directory for access logs.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogSection {
    /// Filter for log lines: a level such as `info`, or levels by source such as `flotilla_node=debug,info`.
    pub level: Option<String>,
    pub format: Option<LogFormat>,
    /// Directory for the access log files that apps configure. Default: `logs` in the data directory.
    pub directory: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

/// Reads `node.toml` without its comments and layout, for comparisons; `None` unless it is a valid, regular file.
pub fn read_table(path: &Path) -> Option<toml::Table> {
    let bytes = path.is_file().then(|| std::fs::read(path))?.ok()?;
    decode_text(&bytes).ok()?.parse().ok()
}

/// A node's settings with every default filled in and every rule checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The file that the settings were read from. The node warns while it differs from what it was at the start.
    pub file: Option<PathBuf>,
    pub name: String,
    pub region: String,
    pub zone: String,
    pub labels: BTreeMap<String, String>,
    pub weight: u32,
    pub data_dir: PathBuf,
    pub cluster_listen: SocketAddr,
    /// `host:port` at which other cluster members connect to this node.
    pub cluster_advertise: String,
    pub lost_after: Duration,
    pub rebalances: bool,
    pub admin_listen: SocketAddr,
    /// Whether unauthenticated clients of the admin port get the viewer role.
    pub admin_public: bool,
    /// Name of the stored certificate with which the admin port serves TLS.
    pub admin_certificate: Option<String>,
    /// The settings of the dashboard's single sign-on; `None` = users sign in with tokens only.
    pub admin_oidc: Option<OidcConfig>,
    pub join: Vec<String>,
    pub join_token_file: Option<PathBuf>,
    pub traffic_address: Option<IpAddr>,
    pub certificates: PathBuf,
    pub dns_command: Option<PathBuf>,
    /// Address at which load balancers reach the node's apps: an IP address, or the configured host name if resolving it
    /// failed at startup.
    pub traffic_advertise: String,
    /// Whether the address that the node advertises to load balancers ([`Config::traffic_advertise`]) was derived from
    /// the address that it advertises to other nodes ([`Config::cluster_advertise`]). If the latter is a host name, the
    /// derived address can change when the name is resolved again.
    pub is_traffic_advertise_derived: bool,
    pub drain: Duration,
    pub balancer_delay: Duration,
    pub port_pool: (u16, u16),
    pub reserved_ports: Vec<u16>,
    pub max_connections: usize,
    pub max_connections_per_source: usize,
    /// Number of open connections on the node at which the connection limit per client address
    /// (`max_connections_per_source`) starts to apply.
    pub source_bound_from: usize,
    pub memory_budget: Option<u64>,
    /// Memory limit for the HTTP caches of all apps together, in bytes; `None` = the proxy's default.
    pub cache_bytes: Option<u64>,
    pub proxy_header_timeout: Duration,
    pub hello_timeout: Duration,
    pub aggregator_timeout: Duration,
    pub http2: Http2Limits,
    pub workers: usize,
    pub io_uring: bool,
    pub free_space_min_bytes: u64,
    pub probe_commands: Option<PathBuf>,
    pub file_roots: Vec<PathBuf>,
    pub kubernetes: KubernetesSection,
    pub consul: ConsulSection,
    pub raft: Timings,
    pub log_level: String,
    pub log_format: LogFormat,
    pub log_directory: PathBuf,
    /// Limit on the number of metric series. Once it is reached, further per-route and per-target series are
    /// aggregated.
    pub series_max: usize,
    /// The OTLP collector for traces and metrics; `None` disables the export.
    pub otlp: Option<OtlpConfig>,
    /// The remote clusters (regions) that the dashboard shows in addition to the local one.
    pub regions: Vec<OtherRegion>,
}

impl ConfigFile {
    /// Reads `node.toml`. Its relative paths are resolved against its directory. Errors name the file, the line and the column.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let bytes = std::fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
        let text = decode_text(&bytes).map_err(|diagnostic| {
            let Diagnostic { line, column, message, help, .. } = diagnostic;
            let help = help.map(|help| format!("\n  help: {help}")).unwrap_or_default();
            anyhow::anyhow!("{}:{line}:{column}: {message}{help}", path.display())
        })?;
        let file: Self =
            toml::from_str(&text).with_context(|| format!("failed to parse {}", path.display()))?;
        file.with_paths_relative_to(path).map_err(|problem| anyhow::anyhow!("{}: {problem}", path.display()))
    }

    /// Returns the directory for the node's Raft log and state.
    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(|| PathBuf::from("/var/lib/flotilla"))
    }

    /// Applies the defaults to a node's config file and validates it. The error lists all problems, one per line.
    pub fn resolve(self) -> anyhow::Result<Config> {
        let mut problems = Problems::default();
        let config = self.resolve_with_fallbacks(&mut problems);
        match problems.0.is_empty() {
            true => Ok(config),
            false => Err(anyhow::Error::msg(problems.0.join("\n"))),
        }
    }

    /// Applies the defaults to the node's config file and validates every setting. An invalid setting is recorded in
    /// `problems` and replaced by a valid fallback, so that validation can continue.
    pub(crate) fn resolve_with_fallbacks(self, problems: &mut Problems) -> Config {
        let data_dir = self.data_dir();
        let (cluster_listen, cluster_advertise) = cluster_addresses(&self.cluster, problems);
        let admin_listen = listen_address(self.admin.listen.as_deref().unwrap_or("127.0.0.1:7401"))
            .context("invalid [admin] listen");
        let admin_listen = problems.value_or(admin_listen, (Ipv4Addr::LOCALHOST, 7401).into());
        let raft = timings(&self.raft, problems);
        let name = node_name(self.name, problems);
        let weight = self.weight.unwrap_or(100);
        problems.require((1..=10_000).contains(&weight), || {
            format!("weight = {weight}: must be between 1 and 10000 (percent of a normal node's share)")
        });
        let workers = match self.limits.workers.unwrap_or(0) {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            workers => workers,
        };

        let defaults = ProxyConfig::default();
        let max_connections = self.limits.max_connections.unwrap_or(defaults.max_connections);
        let (max_connections_per_source, source_bound_from) =
            ProxyConfig::source_bound(max_connections, self.limits.max_connections_per_source);
        let configured = self.traffic.advertise.or(self.traffic.address).filter(|ip| !ip.is_unspecified());
        let traffic_advertise =
            configured.map_or_else(|| resolve_host(&cluster_advertise), |ip| ip.to_string());

        let port_pool = port_pool(self.ports.pool.as_deref().unwrap_or("20000-29999"));
        let proxy_header_timeout = short_timeout(
            "proxy_header_timeout",
            self.limits.proxy_header_timeout,
            defaults.proxy_header_timeout,
        );
        let hello_timeout = short_timeout("hello_timeout", self.limits.hello_timeout, defaults.hello_timeout);
        let aggregator_timeout =
            short_timeout("aggregator_timeout", self.limits.aggregator_timeout, AGGREGATOR_TIMEOUT);
        let log_level = log_filter(self.log.level.as_deref().unwrap_or_default())
            .map_err(anyhow::Error::msg)
            .context("invalid [log] level");

        let certificates = self.certificates.directory.unwrap_or_else(|| data_dir.join("certificates"));
        let file_roots = self
            .files
            .resolve([("data_dir", &data_dir), ("[certificates] directory", &certificates)], problems);

        Config {
            file: None,
            name,
            region: self.region.unwrap_or_else(|| "default".to_owned()),
            zone: self.zone.unwrap_or_else(|| "default".to_owned()),
            labels: self.labels,
            weight,
            dns_command: self.certificates.dns_command,
            certificates,
            log_directory: self.log.directory.unwrap_or_else(|| data_dir.join("logs")),
            data_dir,
            cluster_listen,
            cluster_advertise,
            lost_after: self.cluster.lost_after.unwrap_or(Duration::from_secs(60)),
            rebalances: self.cluster.rebalance.unwrap_or(true),
            admin_listen,
            admin_public: self.admin.public,
            admin_certificate: self.admin.certificate,
            admin_oidc: self.admin.oidc.map(|oidc| oidc.resolve(problems)),
            join: self.join.addresses.iter().map(|address| with_default_port(address)).collect(),
            join_token_file: self.join.token_file,
            traffic_address: self.traffic.address,
            traffic_advertise,
            is_traffic_advertise_derived: configured.is_none(),
            drain: self.traffic.drain.unwrap_or(Duration::from_secs(30)),
            balancer_delay: self.traffic.balancer_delay.unwrap_or(Duration::from_secs(5)),
            port_pool: problems.value_or(port_pool, (20_000, 29_999)),
            reserved_ports: self.ports.reserved.unwrap_or_else(|| vec![22]),
            max_connections,
            max_connections_per_source,
            source_bound_from,
            memory_budget: self.limits.memory_budget_bytes,
            cache_bytes: self.limits.cache_bytes,
            proxy_header_timeout: problems.value_or(proxy_header_timeout, defaults.proxy_header_timeout),
            hello_timeout: problems.value_or(hello_timeout, defaults.hello_timeout),
            aggregator_timeout: problems.value_or(aggregator_timeout, AGGREGATOR_TIMEOUT),
            http2: http2(&self.limits, problems),
            workers,
            io_uring: self.limits.io_uring.unwrap_or(defaults.io_uring),
            free_space_min_bytes: self.limits.free_space_min_bytes.unwrap_or(64 << 20),
            probe_commands: self.probes.commands,
            file_roots,
            kubernetes: self.kubernetes,
            consul: problems.value_or(self.consul.validate(), ConsulSection::default()),
            raft,
            log_level: problems.value_or(log_level, "info".to_owned()),
            log_format: self.log.format.unwrap_or_default(),
            series_max: self.metrics.series_max(),
            otlp: problems.value_or(self.otlp.resolve(), None),
            regions: problems.value_or(
                self.regions.into_iter().map(|(name, region)| region.resolve(name)).collect(),
                Vec::new(),
            ),
        }
    }
}

/// Validation errors collected from a node's configuration.
#[derive(Debug, Default)]
pub(crate) struct Problems(pub(crate) Vec<String>);

impl Problems {
    fn value_or<T>(&mut self, result: anyhow::Result<T>, fallback: T) -> T {
        result.unwrap_or_else(|problem| {
            self.0.push(format!("{problem:#}"));
            fallback
        })
    }

    fn require(&mut self, condition: bool, problem: impl FnOnce() -> String) {
        if !condition {
            self.0.push(problem());
        }
    }
}

/// Returns the cluster listen address and the `host:port` advertised to other nodes.
fn cluster_addresses(section: &ClusterSection, problems: &mut Problems) -> (SocketAddr, String) {
    let listen =
        listen_address(section.listen.as_deref().unwrap_or(":7400")).context("invalid [cluster] listen");
    let listen = problems.value_or(listen, (Ipv4Addr::LOCALHOST, 7400).into());
    let advertise = section.advertise.clone().unwrap_or_else(|| {
        problems.require(!listen.ip().is_unspecified(), || {
            format!(
                "[cluster] listen is a wildcard address ({listen}), so an advertised address is required: set \
                 [cluster] advertise = \"<address of this node>:{}\"",
                listen.port()
            )
        });
        listen.to_string()
    });
    let is_host_port = advertise
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    problems.require(is_host_port, || format!("[cluster] advertise = \"{advertise}\" is not host:port"));
    (listen, advertise)
}

fn timings(section: &RaftSection, problems: &mut Problems) -> Timings {
    let raft = Timings {
        heartbeat: section.heartbeat.unwrap_or(Timings::PRODUCTION.heartbeat),
        election_min: section.election_min.unwrap_or(Timings::PRODUCTION.election_min),
        election_max: section.election_max.unwrap_or(Timings::PRODUCTION.election_max),
        ..Timings::PRODUCTION
    };
    problems.require(raft.heartbeat * 2 <= raft.election_min && raft.election_min < raft.election_max, || {
        format!(
            "[raft] requires 2 x heartbeat <= election_min < election_max, so that one late heartbeat does not \
             trigger an election (heartbeat {:?}, election_min {:?}, election_max {:?})",
            raft.heartbeat, raft.election_min, raft.election_max
        )
    });
    raft
}

/// Returns the configured node name, or else the first label of the machine's hostname.
fn node_name(given: Option<String>, problems: &mut Problems) -> String {
    let from_hostname = || {
        nix::unistd::gethostname().map_or_else(
            |_| "node".to_owned(),
            |name| name.to_string_lossy().split('.').next().unwrap_or("node").to_owned(),
        )
    };
    let name = given.unwrap_or_else(from_hostname);
    let is_valid = !name.is_empty()
        && name.len() <= 63
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    problems.require(is_valid, || {
        format!("name = \"{name}\": must consist of 1 to 63 letters, digits, `-`, `_` or `.`")
    });
    name
}

/// Validates a timeout in the `[limits]` section of the node config. Such a timeout cannot be disabled, because stalled
/// clients could then hold connections open until the node reaches its connection limit.
fn short_timeout(name: &str, configured: Option<Duration>, default: Duration) -> anyhow::Result<Duration> {
    let timeout = configured.unwrap_or(default);
    ensure!(
        (Duration::from_millis(1)..=Duration::from_secs(60)).contains(&timeout),
        "[limits] {name} = \"{}\": must be between 1ms and 60s",
        humantime::format_duration(timeout)
    );
    Ok(timeout)
}

fn http2(limits: &LimitsSection, problems: &mut Problems) -> Http2Limits {
    let default = Http2Limits::default();
    let mut within = |name: &str, configured: Option<u32>, default: u32, (min, max): (u32, u32)| {
        let number = configured.unwrap_or(default);
        problems.require((min..=max).contains(&number), || {
            format!("[limits] {name} = {number}: must be between {min} and {max}")
        });
        number
    };
    // A window has 31 bits (RFC 9113 §6.5.2, §6.9.1). A window below the protocol default would break clients that send
    // data before receiving our SETTINGS.
    let window = (65_535, (1 << 31) - 1);
    let rate_range = (10, 1_000_000);
    let kib = |from: u32, to: u32| (from << 10, to << 10);
    Http2Limits {
        streams: within("h2_streams", limits.h2_streams, default.streams, (1, 10_000)),
        stream_window_bytes: within(
            "h2_stream_window_bytes",
            limits.h2_stream_window_bytes,
            default.stream_window_bytes,
            window,
        ),
        connection_window_bytes: within(
            "h2_connection_window_bytes",
            limits.h2_connection_window_bytes,
            default.connection_window_bytes,
            window,
        ),
        header_list_bytes: within(
            "h2_header_list_bytes",
            limits.h2_header_list_bytes,
            default.header_list_bytes,
            kib(8, 1024),
        ),
        header_table_bytes: within(
            "h2_header_table_bytes",
            limits.h2_header_table_bytes,
            default.header_table_bytes,
            (0, 64 << 10),
        ),
        resets: within("h2_resets", limits.h2_resets, default.resets, rate_range),
        pings: within("h2_pings", limits.h2_pings, default.pings, rate_range),
        settings: within("h2_settings", limits.h2_settings, default.settings, rate_range),
    }
}

impl Config {
    /// Returns the ports that apps cannot use on this node: the reserved ports, plus the cluster and admin ports if
    /// their addresses overlap the traffic address.
    fn unavailable_ports(&self) -> Vec<u16> {
        let overlaps_traffic = |own: &&SocketAddr| {
            own.ip().is_unspecified() || self.traffic_address.is_none_or(|traffic| traffic == own.ip())
        };
        let own = [self.cluster_listen, self.admin_listen];
        let mut taken = self.reserved_ports.clone();
        taken.extend(own.iter().filter(overlaps_traffic).map(SocketAddr::port));
        taken.sort_unstable();
        taken.dedup();
        taken
    }

    /// Builds this node's member record for the replicated state.
    pub fn member(&self) -> Member {
        Member {
            name: self.name.clone(),
            region: self.region.clone(),
            zone: self.zone.clone(),
            cluster_address: self.cluster_advertise.clone(),
            admin_address: self.admin_listen.to_string(),
            traffic_address: self.traffic_advertise.clone(),
            labels: self.labels.clone(),
            port_pool: self.port_pool,
            reserved_ports: self.unavailable_ports(),
            availability: Availability::Active,
            drain: None,
            weight: self.weight,
            binary_version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}

/// Resolves the host of a `host:port` string to an IP address, or returns the host unchanged if resolution fails.
fn resolve_host(host_port: &str) -> String {
    let address = host_port.to_socket_addrs().ok().and_then(|mut addresses| addresses.next());
    match address {
        Some(address) => address.ip().to_string(),
        None => host_port.rsplit_once(':').map_or(host_port, |(host, _)| host).to_owned(),
    }
}

/// Parses a listen address: `host:port`, or `:port` for every address of the node.
fn listen_address(text: &str) -> anyhow::Result<SocketAddr> {
    let text = if text.starts_with(':') { format!("[::]{text}") } else { text.to_owned() };
    text.to_socket_addrs()
        .with_context(|| format!("\"{text}\" is not host:port"))?
        .next()
        .with_context(|| format!("\"{text}\" does not resolve to any address"))
}

fn port_pool(text: &str) -> anyhow::Result<(u16, u16)> {
    let range = text
        .split_once('-')
        .and_then(|(from, to)| Some((from.trim().parse::<u16>().ok()?, to.trim().parse::<u16>().ok()?)));
    let (from, to) =
        range.with_context(|| format!("[ports] pool = \"{text}\" is not FROM-TO, as in \"20000-29999\""))?;
    ensure!(0 < from && from <= to, "[ports] pool = \"{text}\": the range is empty or begins at 0");
    Ok((from, to))
}

/// Deserializes durations in the node config with the same syntax as in app specs: `"500ms"`, `"1m30s"`.
mod duration {
    use std::{fmt, time::Duration};

    use serde::{
        Deserializer,
        de::{Error, Visitor},
    };

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        struct DurationVisitor;
        impl Visitor<'_> for DurationVisitor {
            type Value = Option<Duration>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a duration such as \"500ms\" or \"1m30s\"")
            }
            fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
                flotilla_spec::parse_duration(text).map(Some).map_err(E::custom)
            }
            fn visit_i64<E: Error>(self, number: i64) -> Result<Self::Value, E> {
                self.visit_str(&number.to_string())
            }
            fn visit_u64<E: Error>(self, number: u64) -> Result<Self::Value, E> {
                self.visit_str(&number.to_string())
            }
        }
        from.deserialize_any(DurationVisitor)
    }
}

/// Deserializes a size in the node config: a number of bytes, or a string with a unit as in app specs, such as
/// `"64MiB"`.
mod bytes {
    use std::{fmt, marker::PhantomData};

    use serde::{
        Deserializer,
        de::{Error, Visitor},
    };

    pub(super) fn deserialize<'de, D: Deserializer<'de>, N: TryFrom<u64>>(
        from: D,
    ) -> Result<Option<N>, D::Error> {
        struct SizeVisitor<N>(PhantomData<N>);
        impl<N: TryFrom<u64>> Visitor<'_> for SizeVisitor<N> {
            type Value = Option<N>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a number of bytes, or a size such as \"64MiB\"")
            }
            fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
                self.visit_u64(flotilla_spec::parse_size(text).map_err(E::custom)?)
            }
            fn visit_i64<E: Error>(self, number: i64) -> Result<Self::Value, E> {
                let bytes = u64::try_from(number);
                self.visit_u64(bytes.map_err(|_| E::custom(format!("size {number} must not be negative")))?)
            }
            fn visit_u64<E: Error>(self, bytes: u64) -> Result<Self::Value, E> {
                N::try_from(bytes)
                    .map(Some)
                    .map_err(|_| E::custom(format!("{bytes} bytes is too large for this setting")))
            }
        }
        from.deserialize_any(SizeVisitor(PhantomData))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(text: &str) -> anyhow::Result<Config> {
        toml::from_str::<ConfigFile>(text)?.resolve()
    }

    #[test]
    fn join_addresses_without_a_port_get_the_default_port() {
        let text = "[cluster]\nlisten = \"127.0.0.1:7400\"\n[join]\n\
            addresses = [\"10.0.0.2\", \"n3\", \"::1\", \"[::1]\", \"n4:7500\", \"[::1]:7500\"]";
        let expected = ["10.0.0.2:7400", "n3:7400", "[::1]:7400", "[::1]:7400", "n4:7500", "[::1]:7500"];
        assert_eq!(resolve(text).unwrap().join, expected);
    }

    #[test]
    fn each_connection_limit_can_be_configured() {
        let text = "[cluster]\nlisten = \"127.0.0.1:7400\"\n[limits]\nproxy_header_timeout = \"1s\"\n\
            hello_timeout = \"2s\"\nh2_streams = 3\nh2_stream_window_bytes = 70000\n\
            h2_connection_window_bytes = 80000\nh2_header_list_bytes = 9000\nh2_header_table_bytes = 0\n\
            h2_resets = 10\nh2_pings = 11\nh2_settings = 12";
        let config = resolve(text).unwrap();
        assert_eq!(config.proxy_header_timeout, Duration::from_secs(1));
        assert_eq!(config.hello_timeout, Duration::from_secs(2));
        let expected = Http2Limits {
            streams: 3,
            stream_window_bytes: 70_000,
            connection_window_bytes: 80_000,
            header_list_bytes: 9_000,
            header_table_bytes: 0,
            resets: 10,
            pings: 11,
            settings: 12,
        };
        assert_eq!(config.http2, expected);
        let defaults = resolve("[cluster]\nlisten = \"127.0.0.1:7400\"").unwrap();
        assert_eq!(defaults.http2, Http2Limits::default());
    }

    #[test]
    fn a_minimal_file_gets_the_documented_defaults() {
        let config = resolve("name = \"n1\"\n[cluster]\nlisten = \"127.0.0.1:7400\"").unwrap();
        assert_eq!(config.cluster_advertise, "127.0.0.1:7400");
        assert_eq!(config.admin_listen, "127.0.0.1:7401".parse().unwrap());
        assert_eq!(config.port_pool, (20_000, 29_999));
        assert_eq!(config.certificates, Path::new("/var/lib/flotilla/certificates"));
        assert_eq!(config.reserved_ports, [22]);
        assert_eq!(config.max_connections, 50_000);
        assert_eq!(config.raft, Timings::PRODUCTION);
    }

    #[test]
    fn sizes_accept_numbers_or_units_and_warning_is_an_alias_for_warn() {
        let text = "[cluster]\nlisten = \"127.0.0.1:7400\"\n[log]\nlevel = \"warning\"\n[limits]\n";
        let config =
            resolve(&format!("{text}memory_budget_bytes = \"1GiB\"\nfree_space_min_bytes = 1048576"))
                .unwrap();
        assert_eq!((config.memory_budget, config.free_space_min_bytes), (Some(1 << 30), 1 << 20));
        assert_eq!(config.log_level, "warn");
    }

    #[test]
    fn a_file_may_have_a_bom_crlf_or_utf16_encoding() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        let text = "\u{feff}name = \"n1\"\r\n[cluster]\r\nlisten = \"127.0.0.1:7400\"\r\n";
        let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &wide] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(ConfigFile::read(&file).unwrap().name.as_deref(), Some("n1"));
        }
        std::fs::write(&file, b"name = \"n1\"\nzone = \"m\xfcnchen\"").unwrap();
        let error = ConfigFile::read(&file).unwrap_err().to_string();
        assert!(error.contains("node.toml:2:10: the byte 0xFC is not UTF-8"), "{error}");
    }

    #[test]
    fn apps_cannot_use_the_ports_on_which_the_node_itself_listens() {
        let file = |traffic: &str| {
            format!(
                "name = \"n1\"\n[cluster]\nlisten = \"127.0.0.9:7400\"\n[admin]\nlisten = \"127.0.0.1:7401\"\n{traffic}"
            )
        };
        for (traffic, taken) in [
            ("", [22, 7400, 7401].as_slice()),
            ("[traffic]\naddress = \"127.0.0.9\"", &[22, 7400]),
            ("[traffic]\naddress = \"10.0.0.1\"", &[22]),
        ] {
            assert_eq!(resolve(&file(traffic)).unwrap().member().reserved_ports, taken, "{traffic}");
        }
    }

    #[test]
    fn an_invalid_file_is_rejected_with_the_reason() {
        for (text, reason) in [
            ("name = \"n1\"", "an advertised address is required"),
            ("nme = \"n1\"", "unknown field `nme`"),
            ("[raft]\nheartbeat = \"1x\"", "is not a duration"),
            ("[raft]\nheartbeat = 500", "a duration needs a unit: write \"500s\" or \"500ms\""),
            ("[raft]\nheartbeat = \"500\"", "a duration needs a unit"),
            ("[limits]\nmemory_budget_bytes = \"1 parsec\"", "is not a size"),
            (
                "[cluster]\nlisten = \"127.0.0.1:7400\"\n[log]\nlevel = \"verbose\"",
                "`verbose` is not a log level",
            ),
            (
                "[cluster]\nlisten = \"127.0.0.1:7400\"\n[raft]\nheartbeat = \"1s\"",
                "2 x heartbeat <= election_min",
            ),
            ("[cluster]\nlisten = \"127.0.0.1:7400\"\n[ports]\npool = \"9-3\"", "the range is empty"),
            ("[cluster]\nlisten = \"127.0.0.1:7400\"\n[ports]\npool = \"nine\"", "is not FROM-TO"),
            ("[cluster]\nlisten = \":7400\"\nadvertise = \"nowhere\"", "is not host:port"),
            ("name = \"n 1\"\n[cluster]\nlisten = \"127.0.0.1:7400\"", "1 to 63 letters"),
            (
                "[cluster]\nlisten = \"127.0.0.1:7400\"\n[limits]\nhello_timeout = \"0s\"",
                "[limits] hello_timeout = \"0s\": must be between 1ms and 60s",
            ),
            (
                "[cluster]\nlisten = \"127.0.0.1:7400\"\n[limits]\nh2_stream_window_bytes = 1000",
                "[limits] h2_stream_window_bytes = 1000: must be between 65535 and 2147483647",
            ),
        ] {
            let error = format!("{:#}", resolve(text).expect_err(text));
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
