//! The CLI's global flags, both as given on the command line and in the resolved form that every subcommand receives.

use std::{collections::BTreeSet, path::PathBuf, pin::Pin, time::Duration};

use clap::Args;

use crate::{
    client::{
        self, Client, DEFAULT_ADDRESS,
        store::{self, Contexts},
    },
    exit::{Exit, Failure},
    output::{ColorChoice, Output, OutputArg, OutputTarget, OutputTargetParser},
};

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct RawGlobalArgs {
    /// Node addresses, comma-separated, tried in order [default: those of the context, else 127.0.0.1:7400]
    #[arg(long, global = true, env = "FLOTILLA_ADDR", value_name = "HOST:PORT", value_delimiter = ',')]
    addr: Option<Vec<String>>,
    /// Context to use, as shown by `flotilla context list` [default: the one set by `context use`];
    /// `app apply`, `plan`, `rollback` and `list`, `node list`, `status`, `cluster status` and `top` also accept a
    /// comma-separated list or `all`
    #[arg(long, global = true, env = "FLOTILLA_CONTEXT", value_name = "NAME")]
    context: Option<String>,
    /// Output format; `wide` is a table with more columns, `yaml` and `toml` are for `app get` only, `short` is for `check`
    #[arg(short, long, global = true, value_parser = OutputTargetParser, value_name = "FORMAT", default_value = "table")]
    output: OutputTarget,
    /// Print only results and errors, without progress or hints
    #[arg(short, long, global = true)]
    quiet: bool,
    /// Write debug logs to stderr; -vv includes the logs of libraries
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    verbose: u8,
    /// When to use colour
    #[arg(long, global = true, value_enum, value_name = "WHEN", default_value_t)]
    color: ColorChoice,
    /// How long to wait for a response (default 30s) or for a rollout (default 10m)
    #[arg(long, global = true, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    /// Print tables without column headers
    #[arg(long, global = true)]
    no_headers: bool,
}

/// The resolved global flags, which are passed to every subcommand.
#[derive(Clone, Debug)]
pub(crate) struct GlobalArgs {
    pub(crate) output: Output,
    addresses: Vec<String>,
    /// The CLI context name and node addresses of each cluster that the command runs against, if `--context` names
    /// several clusters.
    regions: Vec<(String, Vec<String>)>,
    /// The CLI context that `--context` names, whose client certificate is used; `None` = the default context.
    context: Option<String>,
    /// The default context, if it has supplied the addresses.
    default_context: Option<String>,
    /// The CLI's credentials if it obtained them with a token from the environment. They are then used instead of the
    /// user's saved CLI contexts.
    token_context: Option<store::Context>,
    /// The file to write the command's output to, if the CLI flag `-o` was given a path instead of an output format.
    pub(crate) output_file: Option<PathBuf>,
    /// The name of a CLI context (saved cluster connection) that the user requested but that does not exist.
    pub(crate) unknown_context: Option<String>,
    timeout: Option<Duration>,
    pub(crate) verbose: u8,
    /// The value of the output flag `-o` as the user gave it. [`GlobalArgs::output`] holds the resolved format, table
    /// or JSON.
    pub(crate) output_arg: OutputArg,
}

impl RawGlobalArgs {
    pub(crate) fn resolve(&self) -> GlobalArgs {
        let requested = self.context.clone();
        let multiple = requested.as_deref().filter(|name| *name == "all" || name.contains(','));
        let is_multiple = multiple.is_some();
        let (regions, missing) =
            multiple.map(|names| resolve_regions(names, &Contexts::load())).unwrap_or_default();
        let default_context = store::current().filter(|_| self.addr.is_none() && requested.is_none());
        let context = requested.clone().filter(|_| !is_multiple);
        let chosen = context.as_ref().or(default_context.as_ref()).map(|name| (name, store::read(name)));
        let (addresses, unknown_context) = match (&self.addr, chosen) {
            // Each region has its own addresses.
            _ if is_multiple => (Vec::new(), missing),
            (addresses, Some((name, None))) => (addresses.clone().unwrap_or_default(), Some(name.clone())),
            (Some(addresses), _) => (addresses.clone(), None),
            (None, Some((_, Some(context)))) => (context.addresses, None),
            (None, None) => (vec![DEFAULT_ADDRESS.to_owned()], None),
        };
        let (output_arg, output_file) = match &self.output {
            OutputTarget::Format(output_arg) => (*output_arg, None),
            OutputTarget::File(output_file) => (OutputArg::default(), Some(output_file.clone())),
        };
        GlobalArgs {
            context,
            token_context: None,
            unknown_context,
            default_context,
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

/// Resolves a comma-separated list of context names, or `all`, to clusters. Also returns the first unknown name. Performs no I/O.
fn resolve_regions(names: &str, contexts: &Contexts) -> (Vec<(String, Vec<String>)>, Option<String>) {
    let region =
        |(name, context): &(String, store::Context)| (name.clone(), normalize_addresses(&context.addresses));
    let known: Vec<_> = contexts.all.iter().map(region).collect();
    if names == "all" {
        // Several contexts may be for one cluster, which must not be changed twice.
        let mut clusters = BTreeSet::new();
        let distinct = contexts.all.iter().filter(|(_, context)| clusters.insert(&context.cluster));
        return (distinct.map(region).collect(), known.is_empty().then(|| names.to_owned()));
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
        .map(normalize_address)
        .collect()
}

impl GlobalArgs {
    /// Returns a client for a read that may feed a later write, and warns if its data may be stale.
    pub(crate) async fn current_client(&self) -> Result<Client, Failure> {
        let client = self.client();
        let is_current = match client.find_leader().await {
            Ok(is_current) => is_current,
            // It may be only the leader that is unreachable, from a node that still counts on it.
            Err(_) => client.cluster_status().await.map(|_| false)?,
        };
        if !is_current {
            self.output.eprint("! no leader is reachable: the latest changes may be missing");
        }
        Ok(client)
    }

    /// Returns a client for a call that needs no leader. It prefers a node that has one, which reaches the majority.
    pub(crate) async fn majority_client(&self) -> Client {
        let client = self.client();
        if self.addresses.len() > 1 {
            drop(client.find_leader().await);
        }
        client
    }

    pub(crate) fn client(&self) -> Client {
        let client = match (&self.token_context, self.context().or(self.default_context.as_deref())) {
            (Some(context), _) => Client::with_only(&self.addresses, context.clone()),
            (None, name) => Client::with_context(&self.addresses, name),
        };
        client.with_timeout(self.request_timeout()).with_output(self.output)
    }

    pub(crate) fn with_token_context(self, context: store::Context) -> Self {
        Self { token_context: Some(context), ..self }
    }

    /// Asks for every step of a rollout, as `-v` does, but without debug logs.
    pub(crate) fn with_all_progress(&self) -> Self {
        let mut globals = self.clone();
        globals.verbose = globals.verbose.max(1);
        globals
    }

    pub(crate) fn with_context(self, name: String) -> Self {
        Self { context: Some(name), ..self }
    }

    /// Returns the name of the CLI context that the user has chosen for this command; `None` = the default context.
    pub(crate) fn context(&self) -> Option<&str> {
        self.context.as_deref()
    }

    /// Returns the start of a command line to suggest to the user: `flotilla`, followed by the current command's
    /// `--context` option if it has one. Without that option, the suggested command could act on a different cluster.
    pub(crate) fn invocation(&self) -> String {
        self.context().map_or_else(|| "flotilla".to_owned(), |name| format!("flotilla --context {name}"))
    }

    /// Inserts the current `--context` option into the `flotilla` command that a hint suggests. The command is
    /// recognized only at the start of the hint or after a colon.
    pub(crate) fn hint_with_context(&self, hint: &str) -> String {
        match hint.split_once("flotilla ") {
            Some((before, command)) if before.is_empty() || before.ends_with(": ") => {
                format!("{before}{} {command}", self.invocation())
            }
            Some(_) | None => hint.to_owned(),
        }
    }

    /// Whether the CLI command runs against several clusters.
    pub(crate) fn has_regions(&self) -> bool {
        !self.regions.is_empty()
    }

    /// The clusters that the CLI command applies to, each with a copy of the global flags that addresses only that
    /// cluster.
    pub(crate) fn regions(&self) -> Vec<Region> {
        let without_regions = || Self { regions: Vec::new(), ..self.clone() };
        if self.regions.is_empty() {
            return vec![Region { name: String::new(), globals: without_regions() }];
        }
        let region = |(name, addresses): &(String, Vec<String>)| Region {
            name: name.clone(),
            globals: Self { addresses: addresses.clone(), context: Some(name.clone()), ..without_regions() },
        };
        self.regions.iter().map(region).collect()
    }

    #[cfg(test)]
    pub(crate) fn for_tests(output: Output) -> Self {
        Self {
            output,
            addresses: Vec::new(),
            default_context: None,
            regions: Vec::new(),
            output_file: None,
            context: None,
            token_context: None,
            unknown_context: None,
            timeout: None,
            verbose: 0,
            output_arg: OutputArg::Table,
        }
    }

    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Checks that at most one node address is given, for a request that must go to one specific node. `which`
    /// describes that node and `command` is the command line; both appear in the error's hint.
    pub(crate) fn require_single_address(&self, which: &str, command: &str) -> Result<(), Failure> {
        match self.addresses.len() {
            0 | 1 => Ok(()),
            count => Err(Failure::usage(format!(
                "--addr or FLOTILLA_ADDR lists {count} nodes, but this command requires exactly one"
            ))
            .help(format!("specify {which}: flotilla --addr HOST {command}"))),
        }
    }

    /// How long the CLI waits for one response from a node: `--timeout`, or 30 s by default.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(30))
    }

    /// How long to wait for a rollout: `--timeout`, or 10 min by default.
    pub(crate) fn rollout_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(600))
    }

    /// Runs an async subcommand to completion on a single-threaded runtime.
    pub(crate) fn block_on(
        &self,
        command: impl Future<Output = Result<Exit, Failure>>,
    ) -> Result<Exit, Failure> {
        self.log_to_stderr();
        run_boxed(Box::pin(command))
    }

    /// Enables logging to stderr according to `-v`: `-v` shows the CLI's debug logs, `-vv` also those of its libraries.
    fn log_to_stderr(&self) {
        match self.verbose {
            0 => {}
            1 => self.init_logging("flotilla_cli=debug"),
            _ => self.init_logging("debug"),
        }
    }

    /// Enables logging to stderr even without `-v`, for long-running subcommands whose only output is their log.
    pub(crate) fn log_to_stderr_always(&self) {
        match (self.output.quiet, self.verbose) {
            (true, _) => self.init_logging("warn"),
            (false, 0) => self.init_logging("info"),
            (false, _) => self.init_logging("debug"),
        }
    }

    pub(crate) fn init_logging(&self, level: &str) {
        // Ignore the error if a subscriber is already installed, as in tests.
        drop(
            tracing_subscriber::fmt()
                .with_env_filter(level)
                .with_writer(std::io::stderr)
                .with_ansi(self.output.stderr.color)
                .try_init(),
        );
    }
}

/// Normalizes a node address: adds the default gRPC port 7400 if it has no port, and strips `http://` and trailing slashes.
pub(crate) fn normalize_address(address: &str) -> String {
    flotilla_api::with_default_port(address.strip_prefix("http://").unwrap_or(address).trim_end_matches('/'))
}

/// Runs a subcommand, then renews the user's certificate if that is due. The future is boxed so that the runtime is
/// compiled once instead of once per subcommand.
fn run_boxed(command: Pin<Box<dyn Future<Output = Result<Exit, Failure>> + '_>>) -> Result<Exit, Failure> {
    let command = async {
        let outcome = command.await;
        client::key::renew().await;
        outcome
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(command)
}

/// One of the clusters that a command runs against.
#[derive(Debug)]
pub(crate) struct Region {
    /// Name of the CLI context (saved cluster connection) for this region; empty if the command runs against a single
    /// cluster.
    pub(crate) name: String,
    pub(crate) globals: GlobalArgs,
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let (regions, missing) = resolve_regions(names, &contexts);
            (regions.into_iter().map(|(name, _)| name).collect::<Vec<_>>().join(" "), missing)
        };
        assert_eq!(named("all"), ("ams fra sin".to_owned(), None));
        assert_eq!(named("sin, ams,sin"), ("sin ams".to_owned(), None));
        assert_eq!(named("fra,syd"), (String::new(), Some("syd".to_owned())));
        assert_eq!(resolve_regions("all", &Contexts::default()).1.as_deref(), Some("all"));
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
            assert_eq!(normalize_address(input), expected);
        }
    }

    #[test]
    fn a_suggested_command_has_the_context_of_the_current_one() {
        let output = Output::new(OutputArg::Table.format(), false, true, ColorChoice::Never);
        let globals = GlobalArgs::for_tests(output);
        assert_eq!(globals.hint_with_context("flotilla node list"), "flotilla node list");
        let globals = globals.with_context("fra".to_owned());
        for (hint, expected) in [
            ("flotilla node list", "flotilla --context fra node list"),
            (
                "finish the upgrade: flotilla node list",
                "finish the upgrade: flotilla --context fra node list",
            ),
            ("restart the flotilla service", "restart the flotilla service"),
            ("", ""),
        ] {
            assert_eq!(globals.hint_with_context(hint), expected);
        }
    }
}
