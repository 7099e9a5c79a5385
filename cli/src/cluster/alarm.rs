//! `flotilla cluster alarm …`: lists and clears alarms about diverged replicas.

use clap::Subcommand;
use flotilla_api::v1::{Alarm, ClearAlarmsRequest, ClusterStatusRequest};
use serde_json::json;

use crate::{
    client::{Client, cluster, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{plural, printable},
    json,
    style::Style,
};

#[derive(Debug, Subcommand)]
pub(crate) enum AlarmCommand {
    /// List the alarms, each with the command that resolves it
    #[command(after_help = "Examples:
  flotilla cluster alarm list")]
    List,
    Clear(ClearArgs),
}

/// Clear alarms about diverged Raft stores that nodes have archived
///
/// The stores stay on their nodes, and `flotilla node diff` can still read them. An alarm without an id cannot be
/// cleared: it ends when its cause is resolved.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster alarm clear --all")]
pub(crate) struct ClearArgs {
    /// Ids of the alarms, as `alarm list` shows them
    #[arg(required_unless_present = "all", value_name = "ID")]
    ids: Vec<u64>,
    /// Clear every alarm that has an id
    #[arg(long, conflicts_with = "ids")]
    all: bool,
}

pub(crate) async fn run(command: AlarmCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let status =
        client.read(async |channel| fleet(channel).cluster_status(ClusterStatusRequest::default()).await);
    let alarms = status.await?.alarms;
    match command {
        AlarmCommand::List => list(&alarms, globals),
        AlarmCommand::Clear(args) => clear(args, &alarms, &client, globals).await,
    }
}

/// Renders the cluster's consistency alarms, one line each.
pub(super) fn render(alarms: &[Alarm], style: Style) -> String {
    let line = |alarm: &Alarm| {
        let label = if alarm.id == 0 { "ALARM".to_owned() } else { format!("ALARM {}", alarm.id) };
        format!("{}: {}\n", style.red(&label), printable(&alarm.message))
    };
    alarms.iter().map(line).collect()
}

fn list(alarms: &[Alarm], globals: &GlobalArgs) -> Result<Exit, Failure> {
    let text = |style| if alarms.is_empty() { "no alarms".to_owned() } else { render(alarms, style) };
    globals.output.emit("AlarmList", || json!({ "items": json::list(alarms, json::alarm) }), text)?;
    Ok(Exit::Done)
}

async fn clear(
    args: ClearArgs,
    alarms: &[Alarm],
    client: &Client,
    globals: &GlobalArgs,
) -> Result<Exit, Failure> {
    let (raised, active): (Vec<_>, Vec<_>) = alarms.iter().cloned().partition(|alarm| alarm.id != 0);
    let raised: Vec<u64> = raised.iter().map(|alarm| alarm.id).collect();
    if let Some(unknown) = args.ids.iter().find(|id| !raised.contains(id)) {
        let failure = Failure::new(Exit::NotFound, format!("there is no alarm {unknown}"));
        return Err(failure.code("E0527").help("`flotilla cluster alarm list` shows the alarms"));
    }
    let ids = if args.all { raised } else { args.ids };
    if !ids.is_empty() {
        let request = ClearAlarmsRequest { request: Some(client.request_id()), ids: ids.clone() };
        let call = async |channel| cluster(channel).clear_alarms(request.clone()).await;
        client.write(globals.request_timeout(), call).await?;
    }
    let text = |style: Style| format!("{} {} cleared", style.green("✓"), plural(ids.len(), "alarm"));
    globals.output.emit_change(client.has_changed(), "AlarmsCleared", || json!({ "ids": ids }), text)?;
    if !active.is_empty() {
        globals.output.note(format!(
            "These remain until their cause is resolved:\n{}",
            render(&active, globals.output.stderr)
        ));
    }
    Ok(Exit::Done)
}
