//! `flotilla dev`: runs a complete fleet on this machine, for trying Flotilla out.
//!
//! The nodes are child processes of this program, started with `node run` and controlled over gRPC like any other node.
//! The only difference from a real fleet is that the nodes share one machine's disks and network, and fail with it.

mod banner;
mod bootstrap;
mod child;
mod demo;
mod layout;
mod parent_death;
mod port_owner;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tempfile::TempDir;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::Instant,
};

use self::{banner::Banner, bootstrap::form_cluster, child::Children, demo::Targets, layout::Layout};
use crate::{
    app::apply::apply,
    client::Client,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    spec_file::{self, SpecSet},
};

/// Timeout for each startup step of `flotilla dev`: forming the cluster, and getting the demo app to serve.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which `flotilla dev` polls its startup conditions, which are usually met within milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Error code for a `flotilla dev` cluster that failed to start. The node logs are kept in that case, because they
/// contain the cause.
const STARTUP_FAILED: &str = "E0508";
/// Maximum number of nodes that `flotilla dev` starts.
const NODES_MAX: u8 = 9;

/// Run a complete fleet on this machine, with a demo app
///
/// Each node is a separate process with its own address: 127.0.0.1, 127.0.0.2 and so on. Ctrl-C stops all nodes and
/// deletes their data, unless --data-dir is given.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla dev
  flotilla dev --open                         also open the dashboard in your browser
  flotilla dev --nodes 5 --no-demo
  flotilla dev --data-dir ./fleet             keep the fleet's data for the next run
  flotilla dev --app web.toml                 run your app instead of the demo")]
pub(crate) struct Args {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
    nodes: u8,
    /// Apply this file instead of the demo app
    #[arg(long, value_name = "FILE", conflicts_with = "no_demo")]
    app: Option<String>,
    /// Keep the fleet's data in this directory, and resume the fleet that is already stored there
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Allow routes to serve the files in and below this directory
    #[arg(long, value_name = "DIR")]
    files_root: Vec<PathBuf>,
    /// Start without the demo app
    #[arg(long)]
    no_demo: bool,
    /// Open the dashboard in $BROWSER, or in the system's default browser
    #[arg(long)]
    open: bool,
    /// Port of the demo app
    #[arg(long, value_name = "PORT", default_value_t = 8080)]
    port: u16,
    /// gRPC port of the nodes; the dashboard, health checks and metrics use the next port
    #[arg(long, value_name = "PORT", default_value_t = 7400, value_parser = clap::value_parser!(u16).range(1..65000))]
    api_port: u16,
    /// Run all nodes on 127.0.0.1, as on systems that have no other loopback address
    #[arg(long, hide = true)]
    one_address: bool,
    /// Log filter of the nodes, such as info or flotilla_node=debug,info
    #[arg(long, env = "FLOTILLA_LOG", value_name = "FILTER", value_parser = flotilla_node::log_filter)]
    log_level: Option<String>,
}

pub(crate) fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    globals.block_on(start(args, globals))
}

async fn start(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let user_specs = args
        .app
        .as_ref()
        .map(|file| spec_file::read_all(std::slice::from_ref(file), &globals.output))
        .transpose()?;
    let data_dir = DataDir::open(args.data_dir.as_deref())?;
    let layout = Layout::new(
        args.nodes,
        args.api_port,
        !args.one_address && layout::can_bind_distinct_addresses(args.nodes),
    );
    let demo_port = (!args.no_demo && args.app.is_none()).then_some(args.port);
    layout.check_free(demo_port)?;
    let mut children = Children::start(&layout, data_dir.path(), &optional_sections(&args)?)?;

    // Cancel-safe: only requests are dropped here; the child processes are stopped below.
    let outcome = tokio::select! {
        result = serve(&args, user_specs, globals, &layout, &data_dir, &mut children) => result,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
    };
    globals.output.note("stopping");
    children.stop().await;
    if outcome.as_ref().is_err_and(|failure| failure.code.as_deref() == Some(STARTUP_FAILED)) {
        data_dir.persist();
    }
    outcome.map(|()| Exit::Done)
}

/// Returns the sections of each node's settings that the flags ask for.
fn optional_sections(args: &Args) -> Result<String, Failure> {
    let mut sections = String::new();
    if let Some(level) = &args.log_level {
        sections += &format!("\n[log]\nlevel = {level:?}\n");
    }
    let absolute = |root| Ok(std::path::absolute(root)?.display().to_string());
    let roots = args.files_root.iter().map(absolute).collect::<std::io::Result<Vec<_>>>()?;
    Ok(sections + &format!("\n[files]\nroots = {}\n", toml::Value::from(roots)))
}

/// Forms the local development cluster, prints the startup banner, and restarts nodes that exit. Returns only on
/// failure.
async fn serve(
    args: &Args,
    user_specs: Option<SpecSet>,
    globals: &GlobalArgs,
    layout: &Layout,
    data_dir: &DataDir,
    children: &mut Children,
) -> Result<(), Failure> {
    let started = Instant::now();
    // Fail immediately if a node exits during startup: retrying requests to it would not help.
    let status = tokio::select! {
        formed = form_cluster(layout) => formed?,
        failure = children.wait_for_first_exit() => return Err(failure),
    };
    let bootstrap_time = started.elapsed();

    let mut client = Client::new(&layout.addresses());
    let targets = Targets::start().await?;
    let demo = match (&user_specs, args.no_demo) {
        (None, false) => Some(demo::start(&client, layout, &targets, args.port, data_dir.path()).await?),
        (Some(_), _) | (None, true) => None,
    };
    let banner = Banner {
        layout,
        status: &status,
        token: bootstrap::issue_token(&client).await?,
        pids: children.pids(),
        bootstrap_time,
        demo,
        persistent_dir: data_dir.persistent_path(),
    };
    globals.output.emit("Dev", || banner.json(), |style| banner.render(style))?;
    globals.output.note_debug_build();

    if args.open
        && let Err(error) = crate::dashboard::open(&Client::new(&layout.addresses())).await
    {
        globals.output.note(format!("failed to open the dashboard: {error}"));
    }

    // The fleet keeps running even if the user's app fails to roll out.
    let apply_user_specs = async {
        if let Some(specs) = user_specs
            && let Err(failure) = apply(globals, &mut client, &specs).await
        {
            globals.output.error(&failure);
        }
        std::future::pending().await
    };
    tokio::select! {
        failed = children.supervise(globals) => failed,
        never = apply_user_specs => never,
    }
}

fn startup_failure(message: &str) -> Failure {
    Failure::new(Exit::Failed, message).code(STARTUP_FAILED)
}

/// The data directory of the local development cluster. It is either deleted on exit or kept for the next run.
enum DataDir {
    Temporary(TempDir),
    Persistent(PathBuf),
}

impl DataDir {
    fn open(path: Option<&Path>) -> Result<Self, Failure> {
        match path {
            None => Ok(Self::Temporary(tempfile::Builder::new().prefix("flotilla-dev-").tempdir()?)),
            Some(dir) => {
                std::fs::create_dir_all(dir)?;
                Ok(Self::Persistent(dir.canonicalize()?))
            }
        }
    }

    fn path(&self) -> &Path {
        match self {
            Self::Temporary(dir) => dir.path(),
            Self::Persistent(dir) => dir,
        }
    }

    /// Prevents a temporary directory from being deleted on exit, to preserve the logs in it.
    fn persist(self) {
        if let Self::Temporary(dir) = self {
            drop(dir.keep());
        }
    }

    /// Returns the data directory of the development cluster if it is kept for the next run, or `None` if it is
    /// temporary.
    fn persistent_path(&self) -> Option<&Path> {
        match self {
            Self::Temporary(_) => None,
            Self::Persistent(dir) => Some(dir),
        }
    }
}
