//! `flotilla node diff`: shows the changes that are in a diverged node's archived Raft store but missing from the
//! cluster.

use anyhow::Context as _;
use flotilla_api::v1::ListLostChangesRequest;
use flotilla_spec::AppSpec;

use crate::{
    app::get::print_file,
    client::cluster,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{local_time, plural, printable},
};

/// Print the apps that exist only in a node's old store, as specs for `app apply`
///
/// A node that has diverged from the cluster keeps its old store. This command prints the apps that were applied in
/// that store and differ from the cluster's. Other changes in it, such as deletions, secrets and certificates, are
/// listed on stderr.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla node diff n3 > lost.toml")]
pub(crate) struct Args {
    /// Name of the node
    node: String,
    /// Directory of the store in the node's data directory, such as lost-1 [default: the newest]
    #[arg(long, value_name = "NAME")]
    store: Option<String>,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let request = ListLostChangesRequest { node: args.node.clone(), store: args.store.unwrap_or_default() };
    let call = async |channel| cluster(channel).list_lost_changes(request.clone()).await;
    let lost = globals.client().write(globals.request_timeout(), call).await?;
    let zone = jiff::tz::TimeZone::system();
    for event in &lost.events {
        let app = if event.app.is_empty() { String::new() } else { format!("{}: ", event.app) };
        globals.output.note(format!(
            "{}  {app}{}",
            local_time(event.time_ms, &zone),
            printable(&event.message)
        ));
    }
    for app in &lost.deleted_apps {
        globals.output.note(format!("app {app} was deleted in the old store: flotilla app delete {app}"));
    }
    let (store, apps) = (&lost.store, plural(lost.specs.len(), "app"));
    globals
        .output
        .note(format!("{store} of node {} has {apps} missing from or different in the cluster", args.node));
    if !lost.specs.is_empty() {
        let specs: Result<Vec<_>, _> = lost.specs.iter().map(|spec| AppSpec::from_json(spec)).collect();
        print_file(&specs.context("failed to read a spec that the node sent")?, &[], globals)?;
    }
    Ok(Exit::Done)
}
