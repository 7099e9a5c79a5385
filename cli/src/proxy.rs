//! `flotilla proxy`: runs a standalone data plane in the foreground, without a cluster.

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf, time::Duration};

use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, error::ErrorKind};
use flotilla_node::{ProxyConfig, Standalone};
use flotilla_spec::{AppSpec, Specs, Violation};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{error, info, warn};

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
    spec_file::{SpecFiles, SpecSet},
};

/// How often the spec files are checked for changes, additions and removals.
const FILE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long open sessions may continue after SIGTERM or SIGINT.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Run a standalone proxy, without a cluster, until SIGTERM or SIGINT
///
/// The proxy serves either the apps in spec files or the listeners given as flags. It reloads the files when one
/// changes, and on SIGHUP. If a file is invalid, the running configuration is kept.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla proxy --listen http:127.0.0.1:8080 --to 127.0.0.1:3000 --to 127.0.0.1:3001
  flotilla proxy --listen tcp:[::]:9000 --to 10.0.0.1:9000 --and --listen http:0.0.0.0:80 --to 10.0.0.2:80
  flotilla proxy --listen https:[::]:443 --cert web.pem --key web.key --to 127.0.0.1:3000
  flotilla proxy -f web.toml --workers 2
  flotilla proxy -f apps/ -f mail.yaml")]
pub(crate) struct Args {
    /// Specs of the apps to serve, instead of --listen: a file, a directory, or - for stdin; may be repeated
    #[arg(
        short,
        long,
        value_name = "FILE|DIR|-",
        conflicts_with = "listen",
        required_unless_present = "listen"
    )]
    file: Vec<String>,
    #[command(flatten)]
    listeners: Listeners,
    /// Directory of the certificates that specs refer to by name, as NAME.pem and NAME.key
    #[arg(long, value_name = "DIR", default_value = "certificates")]
    certificates: PathBuf,
    /// Directory for the access log files of apps, as in `output = "file:web.log"`
    #[arg(long, value_name = "DIR", default_value = "logs")]
    logs: PathBuf,
    /// Number of worker threads; 0 = one per core
    #[arg(long, value_name = "N", default_value_t = 0)]
    workers: usize,
    /// Use one system call for each socket read and write, instead of batching them with io_uring
    #[arg(long)]
    no_io_uring: bool,
    /// Maximum number of concurrent connections across all listeners; 0 = no limit
    #[arg(long, value_name = "N", default_value_t = ProxyConfig::default().max_connections)]
    max_connections: usize,
    /// Maximum number of concurrent connections per client address; 0 = no limit [default: 1024, once half of
    /// --max-connections are open]
    #[arg(long, value_name = "N")]
    max_connections_per_source: Option<usize>,
    /// Memory budget in bytes; near it, new requests and connections are refused; 0 = no limit [default: the memory
    /// limit of the machine or cgroup]
    #[arg(long, value_name = "BYTES")]
    memory_budget: Option<u64>,
    /// Log filter, such as info or flotilla_proxy=debug,info [default: set by -v and --quiet]
    #[arg(long, env = "FLOTILLA_LOG", value_name = "FILTER", value_parser = flotilla_node::log_filter)]
    log_level: Option<String>,
    /// Zone of this proxy, for apps with `balance.zone_aware`
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
}

/// The listeners given as command-line flags to `flotilla proxy`. Each `--listen` begins a listener, and every `--to`
/// (upstream target), `--cert` and `--key` up to the next `--listen` belongs to it.
#[derive(Debug, Default)]
struct Listeners(Vec<Listener>);

#[derive(Debug)]
struct Listener {
    scheme: Scheme,
    address: SocketAddr,
    targets: Vec<String>,
    certificates: Vec<String>,
    keys: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scheme {
    Tcp,
    Http,
    /// Cleartext HTTP/2 with prior knowledge. Equivalent to `Http`, which accepts such clients too.
    H2c,
    Https,
    /// The listener accepts TCP connections and terminates TLS.
    Tls,
}

impl Scheme {
    const ALL: [(&'static str, Scheme); 5] = [
        ("tcp", Scheme::Tcp),
        ("http", Scheme::Http),
        ("h2c", Scheme::H2c),
        ("https", Scheme::Https),
        ("tls", Scheme::Tls),
    ];

    fn name(self) -> &'static str {
        Self::ALL.iter().find(|(_, scheme)| *scheme == self).expect("ALL lists every scheme").0
    }

    fn protocol(self) -> &'static str {
        match self {
            Scheme::Tcp | Scheme::Tls => "tcp",
            Scheme::Http | Scheme::H2c | Scheme::Https => "http",
        }
    }

    fn uses_tls(self) -> bool {
        matches!(self, Scheme::Https | Scheme::Tls)
    }
}

pub(crate) fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let control = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    match &args.log_level {
        Some(filter) if !globals.output.quiet => {
            globals.init_logging(&flotilla_node::filter_for_all_crates(filter))
        }
        Some(_) | None => globals.log_to_stderr_always(),
    }
    control.block_on(serve(args, globals))
}

/// Gives the listeners the settings of their ports, and serves the directories that a cluster would get as bundles from
/// where they are.
fn with_roots(SpecSet { mut specs, packs }: SpecSet) -> Specs {
    specs.apps = specs.resolved_apps();
    for files in specs.apps.iter_mut().flat_map(|app| &mut app.route).flat_map(|route| &mut route.files) {
        if let Some(pack) = packs.iter().find(|pack| Some(pack.id) == files.bundle()) {
            (files.root, files.upload) = (Some(pack.directory.display().to_string()), None);
        }
    }
    specs
}

async fn serve(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let _ignored = (signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?);
    let mut poll = tokio::time::interval(FILE_POLL_INTERVAL);
    let mut files = SpecFiles::new(args.file.clone());
    // Take the stamps before reading the files, so that the next poll detects a change made in between.
    let mut last_stamps = files.stamps();
    let Specs { apps, modules, .. } = match args.file.is_empty() {
        false => with_roots(files.read_all(&globals.output)?),
        true => Specs {
            apps: args.listeners.0.iter().map(Listener::to_app_spec).collect::<Result<_, _>>()?,
            ..Specs::default()
        },
    };
    let mut proxy = Standalone::start(args.config(), args.certificates.clone(), args.logs.clone())?;
    // A set, because apps may share a port.
    let ports: BTreeSet<u16> = apps.iter().flat_map(|app| &app.listen).map(|listen| listen.port).collect();
    proxy.set_modules(modules);
    proxy.apply(apps.clone()).await.map_err(|err| Failure::new(Exit::Failed, err.to_string()))?;
    log_warnings(&apps);
    info!(?ports, "serving");
    let mut applied = apps;
    loop {
        // Cancel-safe: signals and intervals lose nothing.
        let forced = tokio::select! {
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            _ = hangup.recv() => true,
            _ = poll.tick() => false,
        };
        let stamps = files.stamps();
        if args.file.is_empty() || (stamps == last_stamps && !forced) {
            continue;
        }
        last_stamps = stamps;
        let Specs { apps, modules, .. } = match files.read_all(&globals.output) {
            Ok(set) => with_roots(set),
            // `read_all` has already printed the errors in the specs.
            Err(failure) => {
                let error = if failure.is_silent() { "the specs are invalid" } else { &failure.message };
                error!(error, "failed to reload the spec files; keeping the current configuration");
                continue;
            }
        };
        if apps == applied {
            continue;
        }
        proxy.set_modules(modules);
        match proxy.apply(apps.clone()).await {
            Ok(changes) => {
                info!(changed = ?changes.changed, removed = ?changes.removed, "files applied");
                log_warnings(apps.iter().filter(|app| changes.changed.binary_search(&app.name).is_ok()));
                applied = apps;
            }
            Err(err) => {
                error!(error = %err, "failed to reload the spec files; keeping the current configuration")
            }
        }
    }
    info!("stopping");
    proxy.stop(DRAIN_TIMEOUT).await;
    Ok(Exit::Done)
}

fn log_warnings<'a>(apps: impl IntoIterator<Item = &'a AppSpec>) {
    for app in apps {
        for warning in flotilla_spec::warnings(app) {
            warn!(app = %app.name, warning, "the spec has a warning");
        }
    }
}

impl Args {
    fn config(&self) -> ProxyConfig {
        let defaults = ProxyConfig::default();
        let (max_connections_per_source, source_bound_from) =
            ProxyConfig::source_bound(self.max_connections, self.max_connections_per_source);
        ProxyConfig {
            workers: if self.workers == 0 { defaults.workers } else { self.workers },
            io_uring: !self.no_io_uring,
            max_connections: self.max_connections,
            max_connections_per_source,
            source_bound_from,
            memory_budget: self.memory_budget,
            zone: self.zone.clone(),
            ..defaults
        }
    }
}

impl Listener {
    fn to_app_spec(&self) -> Result<AppSpec, Failure> {
        let Self { scheme, address, targets, certificates, keys } = self;
        let mut listen = json!({
            "port": address.port(),
            "address": address.ip().to_string(),
            "protocol": scheme.protocol(),
        });
        if scheme.uses_tls() {
            let files = certificates.iter().zip(keys).map(|(cert, key)| json!({ "cert": cert, "key": key }));
            listen["tls"] = json!({ "certificate": files.collect::<Vec<_>>() });
        }
        let app = json!({
            "name": format!("{}-{}", scheme.name(), address.port()),
            "listen": [listen],
            "targets": targets,
        });
        let app =
            AppSpec::from_json(app.to_string().as_bytes()).map_err(|err| Failure::usage(err.to_string()))?;
        match flotilla_spec::validate(&app).into_iter().next() {
            None => Ok(app),
            Some(Violation { path, message, help, .. }) => {
                let failure = Failure::usage(format!("{path}: {message}"));
                Err(help.into_iter().fold(failure, Failure::help))
            }
        }
    }

    fn parse(input: &str) -> Result<Self, String> {
        let (protocol, address) = input
            .split_once(':')
            .ok_or_else(|| format!("`{input}` is not PROTO:ADDR:PORT, as in http:0.0.0.0:80"))?;
        let scheme = Scheme::ALL.iter().find(|(name, _)| *name == protocol).map(|(_, scheme)| *scheme);
        let scheme = scheme
            .ok_or_else(|| format!("`{protocol}` is not a protocol: use http, https, h2c, tcp or tls"))?;
        let address = address
            .parse()
            .map_err(|_| format!("`{address}` is not ADDR:PORT, as in 127.0.0.1:80 or [::]:80"))?;
        Ok(Self { scheme, address, targets: Vec::new(), certificates: Vec::new(), keys: Vec::new() })
    }
}

impl clap::Args for Listeners {
    fn augment_args(command: Command) -> Command {
        command
            .arg(
                Arg::new("listen")
                    .long("listen")
                    .value_name("PROTO:ADDR:PORT")
                    .action(ArgAction::Append)
                    .requires("to")
                    .help(
                        "Listen address; PROTO is http, https, h2c, tcp, or tls for TCP with TLS termination",
                    ),
            )
            .arg(
                Arg::new("to")
                    .long("to")
                    .value_name("ADDR:PORT")
                    .action(ArgAction::Append)
                    .requires("listen")
                    .help("Target of the preceding listener; may be repeated"),
            )
            .arg(
                Arg::new("cert")
                    .long("cert")
                    .value_name("FILE")
                    .action(ArgAction::Append)
                    .requires_all(["listen", "key"])
                    .help("Certificate chain (PEM) for the preceding https or tls listener; may be repeated"),
            )
            .arg(
                Arg::new("key")
                    .long("key")
                    .value_name("FILE")
                    .action(ArgAction::Append)
                    .requires_all(["listen", "cert"])
                    .help("Private key of the preceding certificate"),
            )
            .arg(Arg::new("and").long("and").action(ArgAction::Count).help("Separator between two listeners"))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Listeners {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let invalid = |reason: String| clap::Error::raw(ErrorKind::ValueValidation, format!("{reason}\n"));
        let indexed_values = |id: &str| -> Vec<(usize, String)> {
            let indices = matches.indices_of(id).into_iter().flatten();
            indices.zip(matches.get_many::<String>(id).into_iter().flatten().cloned()).collect()
        };
        let mut listeners = Vec::new();
        for (index, listen) in indexed_values("listen") {
            listeners.push((index, Listener::parse(&listen).map_err(invalid)?));
        }
        for flag in ["to", "cert", "key"] {
            for (index, value) in indexed_values(flag) {
                let Some((_, listener)) = listeners.iter_mut().rev().find(|(start, _)| *start < index) else {
                    return Err(invalid(format!("--{flag} {value} comes before the first --listen")));
                };
                match flag {
                    "to" => listener.targets.push(value),
                    "cert" => listener.certificates.push(value),
                    _ => listener.keys.push(value),
                }
            }
        }
        for (_, Listener { scheme, address, targets, certificates, keys }) in &listeners {
            let listen_flag = format!("--listen {}:{address}", scheme.name());
            if targets.is_empty() {
                return Err(invalid(format!("{listen_flag} has no --to")));
            }
            if certificates.len() != keys.len() {
                return Err(invalid(format!("{listen_flag}: each --cert needs a matching --key")));
            }
            if scheme.uses_tls() == certificates.is_empty() {
                let reason =
                    if scheme.uses_tls() { "needs --cert and --key" } else { "does not accept --cert" };
                return Err(invalid(format!("{listen_flag} {reason}")));
            }
        }
        Ok(Self(listeners.into_iter().map(|(_, listener)| listener).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        args: Args,
    }

    fn check(input: &str) -> Result<String, String> {
        let input = TestCli::try_parse_from(std::iter::once("proxy").chain(input.split_whitespace()));
        let input = input.map_err(|err| err.to_string())?;
        let listeners = input.args.listeners.0.iter().map(|listener| {
            let keys = listener.certificates.iter().zip(&listener.keys);
            let keys: String = keys.map(|(cert, key)| format!(" {cert}+{key}")).collect();
            format!("{} {}{keys} -> {}", listener.scheme.name(), listener.address, listener.targets.join(" "))
        });
        Ok(listeners.collect::<Vec<_>>().join(", "))
    }

    #[test]
    fn every_target_belongs_to_the_listener_before_it() {
        assert_eq!(
            check("--listen http:127.0.0.1:80 --to a:1 --to b:2 --and --listen tcp:[::]:90 --to c:3")
                .unwrap(),
            "http 127.0.0.1:80 -> a:1 b:2, tcp [::]:90 -> c:3"
        );
        assert_eq!(
            check("--listen https:127.0.0.1:443 --cert a --key b --cert c --key d --to x:1 --and --listen h2c:[::]:1 --to y:2")
                .unwrap(),
            "https 127.0.0.1:443 a+b c+d -> x:1, h2c [::]:1 -> y:2"
        );
        for (input, expected) in [
            ("", "required"),
            ("--listen http:127.0.0.1:80", "--to"),
            ("--to a:1 --listen http:127.0.0.1:80", "comes before"),
            ("--listen http:127.0.0.1:80 --to a:1 --and --listen tcp:127.0.0.1:81", "has no --to"),
            ("--listen https:127.0.0.1:80 --to a:1", "needs --cert and --key"),
            ("--listen https:127.0.0.1:80 --to a:1 --cert a", "--key"),
            (
                "--listen https:127.0.0.1:80 --to a:1 --cert a --cert b --key c",
                "each --cert needs a matching --key",
            ),
            ("--listen http:127.0.0.1:80 --to a:1 --cert a --key b", "does not accept --cert"),
            ("--listen gopher:127.0.0.1:80 --to a:1", "not a protocol"),
            ("--listen http:80 --to a:1", "is not ADDR:PORT"),
            ("-f web.toml --listen http:127.0.0.1:80 --to a:1", "cannot be used with"),
        ] {
            let error = check(input).expect_err(input);
            assert!(error.contains(expected), "{input}: {error}");
        }
    }
}
