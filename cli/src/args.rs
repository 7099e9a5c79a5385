//! The command line as typed: global flags and the tree of verbs. Each verb keeps its own flags.

use std::{path::PathBuf, pin::Pin, time::Duration};

use clap::{Args, Parser, Subcommand};

use crate::{
    app, audit, balancer, bench, cert, check,
    client::Client,
    cluster, complete, completion,
    context::{
        self,
        store::{self, Contexts},
    },
    debug, dev, events,
    exit::{Exit, Failure},
    explain, lb, logs, man, node,
    output::{ColorChoice, Output, OutputArg, OutputTarget, OutputTargetParser},
    proxy,
    regions::Region,
    rollout, secret, sync, tap, target, team, top,
};

#[derive(Debug, Parser)]
#[command(
    name = "flotilla",
    version,
    about = "A fleet of proxies that agree with each other",
    long_about = "A fleet of proxies that agree with each other: every node carries traffic, and together they \
                  decide which app listens where.",
    after_help = "Examples:
  flotilla dev                              three nodes and a demo app on this machine
  flotilla app apply -f web.toml            create or change apps, and wait until they serve
  flotilla cluster status                   who leads, who lags

Exit codes:
  0 done      1 failed       2 usage or invalid spec    3 unreachable       4 no leader
  5 version conflict         6 not found               10 changes pending (app plan --exit-code)
  130 interrupted",
    subcommand_required = true,
    arg_required_else_help = true,
    max_term_width = 110
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) globals: RawGlobalArgs,
    #[command(subcommand)]
    pub(crate) verb: CliCommand,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct RawGlobalArgs {
    /// Nodes to ask, comma-separated, tried in order [default: those of the context, else 127.0.0.1:7400]
    #[arg(long, global = true, env = "FLOTILLA_ADDR", value_name = "HOST:PORT", value_delimiter = ',')]
    addr: Option<Vec<String>>,
    /// The cluster to ask, as `flotilla context list` names it [default: that of `context use`]; several with commas, or
    /// `all`, for `app apply`, `app list`, `node list`, `cluster status` and `top`
    #[arg(long, global = true, env = "FLOTILLA_CONTEXT", value_name = "NAME")]
    context: Option<String>,
    /// Output format; `wide` is a table with more columns, `yaml` and `toml` are for `app get` only, `short` is for `check`
    #[arg(short, long, global = true, value_parser = OutputTargetParser, value_name = "FORMAT", default_value = "table")]
    output: OutputTarget,
    /// Print only answers and errors, no progress and no hints
    #[arg(short, long, global = true)]
    quiet: bool,
    /// Log what the command does to stderr; -vv logs what its libraries do, too
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    verbose: u8,
    /// When to use colour
    #[arg(long, global = true, value_enum, value_name = "WHEN", default_value_t)]
    color: ColorChoice,
    /// How long to wait for an answer (default 30s), or for a rollout (default 10m)
    #[arg(long, global = true, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    /// Print tables without the names of their columns
    #[arg(long, global = true)]
    no_headers: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    Dev(dev::Args),
    /// Run a node, and list, drain or remove the nodes of a cluster
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla node run -f /etc/flotilla/node.toml
  flotilla node list --watch"
    )]
    Node(node::NodeCommand),
    Proxy(proxy::Args),
    /// Make a cluster, add nodes to it and show its health
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cluster init --name fra
  flotilla --addr 10.0.0.2 cluster join 10.0.0.1
  flotilla cluster status"
    )]
    Cluster(cluster::ClusterCommand),
    /// Manage the apps that the fleet serves
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla app plan -f web.toml
  flotilla app apply -f web.toml
  flotilla app rollback web"
    )]
    App(app::AppCommand),
    /// Follow and steer the rollouts of apps
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla rollout list
  flotilla rollout status web --watch
  flotilla rollout events web"
    )]
    Rollout(rollout::RolloutCommand),
    /// Take single targets of apps out for repairs, and weigh them
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla target list web
  flotilla target drain web 10.0.0.11:3000"
    )]
    Target(target::TargetCommand),
    Sync(sync::Args),
    /// Keep load balancers outside the fleet informed of where apps serve
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla balancer list
  flotilla balancer add haproxy edge --address 10.0.0.9:9999 --app web"
    )]
    Balancer(balancer::BalancerCommand),
    /// Export configuration for a load balancer that the fleet cannot reach itself
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla lb export haproxy > haproxy.cfg
  flotilla lb export nginx --servers-only --file /etc/nginx/flotilla.conf --watch --exec 'nginx -s reload'"
    )]
    Lb(lb::LbCommand),
    Top(top::Args),
    Tap(tap::Args),
    Check(check::Args),
    Logs(logs::Args),
    Events(events::Args),
    Audit(audit::Args),
    /// Keep keys and passwords in the fleet, sealed, for specs that name them as secret:NAME
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla secret put shop -f shop.pem       then, in a spec: certificate = \"secret:shop\"
  flotilla secret list"
    )]
    Secret(secret::SecretCommand),
    /// Manage teams that share the fleet: their grants, quotas and apps
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla team add shop --host '*.shop.example' --port 443 --target-net 10.1.0.0/16 --max-apps 50
  flotilla cluster user add ann --role deployer --team shop"
    )]
    Team(Box<team::TeamCommand>),
    /// Manage the certificates that all nodes serve with
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla cert import shop.example --cert shop.pem --key shop.key
  flotilla cert list"
    )]
    Cert(cert::CertCommand),
    /// Manage your certificates for closed clusters
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla context list
  flotilla context export fra | ssh laptop flotilla context add fra"
    )]
    Context(context::ContextCommand),
    /// Send test traffic through a proxy and count the answers; `flotilla ping` is short for `flotilla bench ping`
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla bench ping http://localhost:8080
  flotilla bench balance http://localhost:8080 -n 300"
    )]
    Bench(bench::BenchCommand),
    #[command(hide = true)]
    Ping(bench::PingArgs),
    #[command(hide = true)]
    Balance(bench::BalanceArgs),
    #[command(hide = true)]
    Simulate(bench::SimulateArgs),
    /// Collect what others need to find out what is wrong
    #[command(
        subcommand,
        after_help = "Examples:
  flotilla debug dump -o report.tar.gz"
    )]
    Debug(debug::DebugCommand),
    Completion(completion::Args),
    #[command(name = "__complete", hide = true)]
    Complete(complete::Args),
    Man(man::Args),
    Explain(explain::Args),
    /// Print the version
    #[command(after_help = "Examples:
  flotilla version -o json")]
    Version,
}

/// Address of the node on this machine.
const DEFAULT_ADDRESS: &str = "127.0.0.1:7400";

/// The global flags, resolved, which every verb receives.
#[derive(Clone, Debug)]
pub(crate) struct GlobalArgs {
    pub(crate) output: Output,
    addresses: Vec<String>,
    /// The clusters of `--context`, with the addresses of their nodes, if it names several.
    regions: Vec<(String, Vec<String>)>,
    /// File that `-o` names instead of a format.
    pub(crate) output_file: Option<PathBuf>,
    /// One was named that is not there.
    pub(crate) unknown_context: Option<String>,
    timeout: Option<Duration>,
    pub(crate) verbose: u8,
    /// The value of `-o` as typed. [`GlobalArgs::output`] has it resolved to a table or JSON.
    pub(crate) output_arg: OutputArg,
}

impl RawGlobalArgs {
    pub(crate) fn resolve(&self) -> GlobalArgs {
        let requested = self.context.clone().filter(|name| !name.is_empty());
        let multiple = requested.as_deref().filter(|name| *name == "all" || name.contains(','));
        let is_multiple = multiple.is_some();
        let (regions, missing) =
            multiple.map(|names| resolve_regions(names, Contexts::load())).unwrap_or_default();
        let (addresses, unknown_context) = match (&self.addr, requested.or_else(store::current)) {
            // Each of them has addresses of its own.
            _ if is_multiple => (Vec::new(), missing),
            (Some(output_arg), _) => (output_arg.clone(), None),
            (None, None) => (vec![DEFAULT_ADDRESS.to_owned()], None),
            (None, Some(name)) => match Contexts::load().all.into_iter().find(|(known, _)| *known == name) {
                Some((_, context)) => (context.addresses, None),
                None => (Vec::new(), Some(name)),
            },
        };
        let (output_arg, output_file) = match &self.output {
            OutputTarget::Format(output_arg) => (*output_arg, None),
            OutputTarget::File(output_file) => (OutputArg::default(), Some(output_file.clone())),
        };
        GlobalArgs {
            unknown_context,
            output: Output::new(output_arg.format(), self.quiet, !self.no_headers, self.color),
            addresses: normalize_addresses(&addresses),
            regions,
            output_file,
            timeout: self.timeout,
            verbose: self.verbose,
            output_arg,
        }
    }
}

/// The clusters that a list of names stands for, and the first name that is not known. PURE.
fn resolve_regions(names: &str, contexts: Contexts) -> (Vec<(String, Vec<String>)>, Option<String>) {
    let known =
        contexts.all.into_iter().map(|(name, context)| (name, normalize_addresses(&context.addresses)));
    let known: Vec<_> = known.collect();
    if names == "all" {
        let missing = known.is_empty().then(|| names.to_owned());
        return (known, missing);
    }
    let mut regions: Vec<(String, Vec<String>)> = Vec::new();
    for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
        match known.iter().find(|(known, _)| known == name) {
            Some(_) if regions.iter().any(|(named, _)| named == name) => {}
            Some(region) => regions.push(region.clone()),
            None => return (Vec::new(), Some(name.to_owned())),
        }
    }
    (regions, None)
}

fn normalize_addresses(addresses: &[String]) -> Vec<String> {
    addresses
        .iter()
        .map(|address| address.trim())
        .filter(|address| !address.is_empty())
        .map(with_default_port)
        .collect()
}

impl GlobalArgs {
    pub(crate) fn client(&self) -> Client {
        Client::new(&self.addresses).with_timeout(self.request_timeout())
    }

    /// Whether the command is about several clusters.
    pub(crate) fn has_regions(&self) -> bool {
        !self.regions.is_empty()
    }

    /// The clusters that the command is about, each with a shell for it alone.
    pub(crate) fn regions(&self) -> Vec<Region> {
        let without_regions = || Self { regions: Vec::new(), ..self.clone() };
        if self.regions.is_empty() {
            return vec![Region { name: String::new(), globals: without_regions() }];
        }
        let region = |(name, addresses): &(String, Vec<String>)| Region {
            name: name.clone(),
            globals: Self { addresses: addresses.clone(), ..without_regions() },
        };
        self.regions.iter().map(region).collect()
    }

    #[cfg(test)]
    pub(crate) fn for_tests(output: Output) -> Self {
        Self {
            output,
            addresses: Vec::new(),
            regions: Vec::new(),
            output_file: None,
            unknown_context: None,
            timeout: None,
            verbose: 0,
            output_arg: OutputArg::Table,
        }
    }

    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Checks that at most one node is named, for a request to one node and no other. `which` says in the failure which
    /// node to name.
    pub(crate) fn require_single_address(&self, which: &str) -> Result<(), Failure> {
        match self.addresses.len() {
            0 | 1 => Ok(()),
            count => Err(Failure::usage(format!(
                "--addr or FLOTILLA_ADDR names {count} nodes, and this is for one"
            ))
            .help(format!("name {which}: flotilla --addr HOST cluster recover"))),
        }
    }

    /// How long to wait for one answer: `--timeout`, or 30 s without it.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(30))
    }

    /// How long to wait for a rollout: `--timeout`, or 10 min without it.
    pub(crate) fn rollout_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(600))
    }

    /// Runs a verb that talks to nodes to its end, on a runtime with a single thread.
    pub(crate) fn block_on(
        &self,
        command: impl Future<Output = Result<Exit, Failure>>,
    ) -> Result<Exit, Failure> {
        self.log_to_stderr();
        run_boxed(Box::pin(command))
    }

    /// Logs to stderr as `-v` asks for: `-v` shows what the client tries, `-vv` what its libraries do.
    fn log_to_stderr(&self) {
        match self.verbose {
            0 => {}
            1 => self.init_logging("flotilla_cli=debug"),
            _ => self.init_logging("debug"),
        }
    }

    /// Logs to stderr even without `-v`, for a verb that keeps running and has no other way to say what it does.
    pub(crate) fn log_to_stderr_always(&self) {
        match (self.output.quiet, self.verbose) {
            (true, _) => self.init_logging("warn"),
            (false, 0) => self.init_logging("info"),
            (false, _) => self.init_logging("debug"),
        }
    }

    pub(crate) fn init_logging(&self, level: &str) {
        // A logger that is installed already, as in a test, serves as well.
        drop(
            tracing_subscriber::fmt()
                .with_env_filter(level)
                .with_writer(std::io::stderr)
                .with_ansi(self.output.stderr.color)
                .try_init(),
        );
    }
}

/// Completes the address of a node: adds the gRPC port 7400 if there is none, and strips `http://` and trailing
/// slashes.
pub(crate) fn with_default_port(address: &str) -> String {
    let address = address.strip_prefix("http://").unwrap_or(address).trim_end_matches('/');
    let has_port = address.rsplit_once(':').is_some_and(|(host, port)| {
        port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']'))
    });
    match (has_port, address.contains(':') && !address.ends_with(']')) {
        (true, _) => address.to_owned(),
        (false, true) => format!("[{address}]:7400"),
        (false, false) => format!("{address}:7400"),
    }
}

/// On the heap, so that a runtime is compiled once and not for each verb.
fn run_boxed(command: Pin<Box<dyn Future<Output = Result<Exit, Failure>> + '_>>) -> Result<Exit, Failure> {
    let command = async {
        let outcome = command.await;
        context::key::renew().await;
        outcome
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(command)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_tree_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_list_of_contexts_is_a_list_of_regions() {
        let context = |name: &str| {
            let context = store::Context {
                cluster: name.to_owned(),
                user: String::new(),
                is_open: true,
                addresses: vec![format!("{name}.example")],
                authority: String::new(),
                certificate: String::new(),
                key: String::new(),
            };
            (name.to_owned(), context)
        };
        let named = |names: &str| {
            let contexts = Contexts { all: ["ams", "fra", "sin"].map(context).into() };
            let (regions, missing) = resolve_regions(names, contexts);
            (regions.into_iter().map(|(name, _)| name).collect::<Vec<_>>().join(" "), missing)
        };
        assert_eq!(named("all"), ("ams fra sin".to_owned(), None));
        assert_eq!(named("sin, ams,sin"), ("sin ams".to_owned(), None));
        assert_eq!(named("fra,syd"), (String::new(), Some("syd".to_owned())));
        assert_eq!(resolve_regions("all", Contexts::default()).1.as_deref(), Some("all"));
    }

    #[test]
    fn an_address_without_a_port_means_the_grpc_port() {
        for (input, expected) in [
            ("10.0.0.7", "10.0.0.7:7400"),
            ("n1.example:9", "n1.example:9"),
            ("::1", "[::1]:7400"),
            ("[::1]", "[::1]:7400"),
            ("[::1]:9", "[::1]:9"),
            ("http://n1.example:7400/", "n1.example:7400"),
        ] {
            assert_eq!(with_default_port(input), expected);
        }
    }
}
