//! `flotilla node …`: runs, lists, drains and removes nodes.

pub(crate) mod change_state;
mod cordon;
mod describe;
mod diff;
mod drain;
mod list;
mod remove;
mod uncordon;
mod undrain;
mod upgrade;

use std::{
    io,
    net::{IpAddr, TcpStream, ToSocketAddrs as _},
    path::PathBuf,
    time::Duration,
};

use clap::Subcommand;
pub(crate) use flotilla_node::extend;
use flotilla_node::{
    CheckReport, Finding,
    config::{ConfigFile, LogFormat},
};
pub use flotilla_node::{Extensions, proxy};

use crate::{
    check::{Check, Section, print_report},
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Minimum free disk space for a node, in bytes, unless its config file sets another value.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Timeout for the test connection to a cluster member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    Run(Box<RunArgs>),
    List(list::Args),
    Describe(describe::Args),
    Cordon(cordon::Args),
    Uncordon(uncordon::Args),
    Drain(drain::Args),
    Undrain(undrain::Args),
    Remove(remove::Args),
    Upgrade(upgrade::Args),
    Diff(diff::Args),
    /// Forward signals to the process that replaced this one in a hot restart
    #[command(hide = true)]
    Keep,
}

/// Run a node until SIGTERM or SIGINT
///
/// Settings are read from the config file; a flag or its environment variable overrides the file.
#[derive(Debug, Default, clap::Args)]
#[command(after_help = "Examples:
  flotilla node run -f /etc/flotilla/node.toml
  flotilla node run --name n1 --data-dir ./n1 --cluster-listen 127.0.0.1:7400
  flotilla node run -f node.toml --join 10.0.0.1,10.0.0.2")]
pub(crate) struct RunArgs {
    /// Node config file (TOML)
    #[arg(short, long, env = "FLOTILLA_NODE_FILE")]
    file: Option<PathBuf>,
    /// Name of the node in the cluster [default: the host name]
    #[arg(long, env = "FLOTILLA_NODE_NAME")]
    name: Option<String>,
    /// Region that the node runs in, such as a data center or a cloud region
    #[arg(long, env = "FLOTILLA_REGION")]
    region: Option<String>,
    /// Availability zone of the node: its failure domain inside the region
    #[arg(long, env = "FLOTILLA_ZONE")]
    zone: Option<String>,
    /// Node label, which `placement.require` can match; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// Directory for the node's Raft log and state [default: /var/lib/flotilla]
    #[arg(long, env = "FLOTILLA_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Listen address for peers and the CLI [default: :7400]
    #[arg(long, env = "FLOTILLA_CLUSTER_LISTEN", value_name = "HOST:PORT")]
    cluster_listen: Option<String>,
    /// Address advertised to peers when the node listens on all addresses
    #[arg(long, env = "FLOTILLA_CLUSTER_ADVERTISE", value_name = "HOST:PORT")]
    cluster_advertise: Option<String>,
    /// Listen address for health checks and metrics over HTTP [default: 127.0.0.1:7401]
    #[arg(long, env = "FLOTILLA_ADMIN_LISTEN", value_name = "HOST:PORT")]
    admin_listen: Option<String>,
    /// Address to bind on this node for apps that listen on all addresses
    #[arg(long, env = "FLOTILLA_TRAFFIC_ADDRESS", value_name = "IP")]
    traffic_address: Option<IpAddr>,
    /// Members of the cluster to join, comma-separated
    #[arg(long, env = "FLOTILLA_JOIN", value_name = "ADDR", value_delimiter = ',')]
    join: Vec<String>,
    /// Port range for apps that listen on port 0 [default: 20000-29999]
    #[arg(long, env = "FLOTILLA_PORT_POOL", value_name = "FROM-TO")]
    port_pool: Option<String>,
    /// Number of worker threads; 0 = one per core
    #[arg(long, env = "FLOTILLA_WORKERS", value_name = "N")]
    workers: Option<usize>,
    /// Log filter, such as info or flotilla_node=debug,info
    #[arg(long, env = "FLOTILLA_LOG", value_name = "FILTER")]
    log_level: Option<String>,
    /// Format of the node's own log
    #[arg(long, env = "FLOTILLA_LOG_FORMAT", value_enum, value_name = "FORMAT")]
    log_format: Option<LogFormatArg>,
    /// Take over from the running node that started this process (hot restart)
    #[arg(long, hide = true)]
    take_over: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum LogFormatArg {
    Text,
    Json,
}

pub(crate) fn run(command: NodeCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        NodeCommand::Run(args) => run_node(*args).inspect_err(exit_soon),
        NodeCommand::List(args) => globals.block_on(list::run(args, globals)),
        NodeCommand::Describe(args) => globals.block_on(describe::run(args, globals)),
        NodeCommand::Cordon(args) => globals.block_on(cordon::run(args, globals)),
        NodeCommand::Uncordon(args) => globals.block_on(uncordon::run(args, globals)),
        NodeCommand::Drain(args) => globals.block_on(drain::run(args, globals)),
        NodeCommand::Diff(args) => globals.block_on(diff::run(args, globals)),
        NodeCommand::Undrain(args) => globals.block_on(undrain::run(args, globals)),
        NodeCommand::Remove(args) => globals.block_on(remove::run(args, globals)),
        NodeCommand::Upgrade(args) => upgrade::run(&args, globals),
        NodeCommand::Keep => {
            flotilla_node::supervise().map(|()| Exit::Done).map_err(Failure::from).inspect_err(exit_soon)
        }
    }
}

/// Ends the process also if its error cannot be printed, because the service manager restarts a node only then.
#[allow(clippy::exit, reason = "the main thread may be blocked")]
fn exit_soon(failure: &Failure) {
    let code = failure.exit as i32;
    drop(std::thread::Builder::new().spawn(move || {
        std::thread::park_timeout(Duration::from_secs(2));
        std::process::exit(code)
    }));
}

/// Runs the preflight checks of `flotilla check --pre` on the local host.
pub(crate) fn run_preflight(args: &crate::check::Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let mut sections = Vec::new();
    let mut file = ConfigFile::default();
    if let Some(path) = &args.file {
        let CheckReport { summary, problems, notes } = flotilla_node::check(path);
        let mut checks: Vec<Check> = problems
            .iter()
            .map(|problem| Check::problem("W0730", problem, "correct the file, and check it again"))
            .collect();
        if checks.is_empty() {
            checks.push(Check::pass(summary));
        }
        checks.extend(notes.into_iter().map(Check::pass));
        sections.push(Section::new(path.display().to_string(), checks));
        file = ConfigFile::read(path).unwrap_or_default();
        if !file.join.addresses.is_empty() {
            let checks = file
                .join
                .addresses
                .iter()
                .map(|member| check_reachable(&crate::globals::normalize_address(member)))
                .collect();
            sections.push(Section::new("members to join", checks));
        }
    }
    let free_min = file.limits.free_space_min_bytes.unwrap_or(FREE_BYTES_MIN);
    let findings = flotilla_node::check_host(&flotilla_node::HostInfo::read(&file.data_dir(), free_min));
    let mut checks: Vec<Check> = findings
        .iter()
        .map(|Finding { is_problem, code, message, help }| match is_problem {
            true => Check::problem(code, message, help),
            false => Check::warning(code, message, help),
        })
        .collect();
    if checks.is_empty() {
        checks.push(Check::pass("open file limit, disk space and kernel settings are sufficient"));
    }
    sections.push(Section::new("this machine", checks));
    print_report(&sections, globals)
}

/// Checks that a TCP connection to a cluster member succeeds from this machine.
fn check_reachable(member: &str) -> Check {
    let connected = member.to_socket_addrs().and_then(|addresses| {
        let mut last = Err(io::Error::other("the host name resolved to no address"));
        for address in addresses {
            last = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
            if last.is_ok() {
                break;
            }
        }
        last
    });
    match connected {
        Ok(_) => Check::pass(format!("{member} is reachable")),
        // The other nodes of a new cluster may not have been started yet.
        Err(error) => Check::warning(
            "W0731",
            format!("{member} is unreachable: {error}"),
            "if a node is running there, open port 7400 between nodes",
        ),
    }
}

/// Runs a cluster node, and blocks until it shuts down. The node creates its own tokio runtimes.
fn run_node(args: RunArgs) -> Result<Exit, Failure> {
    let invalid = |err: anyhow::Error| {
        Failure::usage(format!("{err:#}")).help("`flotilla node run --help` lists the settings")
    };
    let file = match &args.file {
        Some(path) => ConfigFile::read(path).map_err(invalid)?,
        None => ConfigFile::default(),
    };
    let start = if args.take_over { flotilla_node::take_over } else { flotilla_node::run };
    let path = args.file.clone();
    let config = merge(file, args).resolve().map_err(invalid)?;
    start(flotilla_node::config::Config { file: path, ..config })?;
    Ok(Exit::Done)
}

/// Overrides the settings of the config file with flags and environment variables.
fn merge(mut file: ConfigFile, args: RunArgs) -> ConfigFile {
    fn set<T>(field: &mut Option<T>, flag: Option<T>) {
        if flag.is_some() {
            *field = flag;
        }
    }
    set(&mut file.name, args.name);
    set(&mut file.region, args.region);
    set(&mut file.zone, args.zone);
    file.labels.extend(args.labels);
    set(&mut file.data_dir, args.data_dir);
    set(&mut file.cluster.listen, args.cluster_listen);
    set(&mut file.cluster.advertise, args.cluster_advertise);
    set(&mut file.admin.listen, args.admin_listen);
    set(&mut file.traffic.address, args.traffic_address);
    if !args.join.is_empty() {
        file.join.addresses = args.join;
    }
    set(&mut file.ports.pool, args.port_pool);
    set(&mut file.limits.workers, args.workers);
    set(&mut file.log.level, args.log_level);
    set(
        &mut file.log.format,
        args.log_format.map(|format| match format {
            LogFormatArg::Text => LogFormat::Text,
            LogFormatArg::Json => LogFormat::Json,
        }),
    );
    file
}

pub(crate) fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_overrides_only_its_own_setting_in_the_file() {
        let mut file = ConfigFile {
            name: Some("file".to_owned()),
            zone: Some("a".to_owned()),
            labels: [("disk".to_owned(), "ssd".to_owned()), ("rack".to_owned(), "1".to_owned())].into(),
            ..ConfigFile::default()
        };
        file.join.addresses = vec!["10.0.0.1:7400".to_owned()];
        let args = RunArgs {
            name: Some("flag".to_owned()),
            labels: vec![parse_label("rack=2").unwrap()],
            admin_listen: Some("127.0.0.1:9".to_owned()),
            ..RunArgs::default()
        };
        let merged = merge(file, args);
        assert_eq!(merged.name.as_deref(), Some("flag"));
        assert_eq!(merged.zone.as_deref(), Some("a"));
        assert_eq!(
            merged.labels,
            [("disk".to_owned(), "ssd".to_owned()), ("rack".to_owned(), "2".to_owned())].into()
        );
        assert_eq!(merged.admin.listen.as_deref(), Some("127.0.0.1:9"));
        assert_eq!(merged.join.addresses, ["10.0.0.1:7400"]);
        assert_eq!(parse_label("novalue"), Err("expected KEY=VALUE".to_owned()));
    }
}
