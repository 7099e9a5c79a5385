//! `flotilla top`: shows live traffic statistics for apps, nodes, targets and limits.

use std::time::Duration;

use flotilla_api::v1::{
    App, ListAppsRequest, ListLimitsRequest, ListNodesRequest, ListTargetsRequest, Node, NodeSurvey,
    SurveyRequest, Target, limits_client::LimitsClient,
};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::{GlobalArgs, Region},
    output::{CLEAR_SCREEN, Format, json_line},
    table::{self, TableCell, text},
};

mod limits;
mod rates;
mod rows;

/// Maximum time between the first two traffic samples when `flotilla top` refreshes continuously, so that the first
/// table appears quickly.
const FIRST_WINDOW: Duration = Duration::from_secs(1);
/// Number of terminal lines that `flotilla top` cannot use for table rows: the header, the count of hidden rows, and
/// the cursor line.
const RESERVED_LINES: usize = 3;

/// Show live traffic of apps, nodes, targets or limits: rates, errors, latency, connections
///
/// Refreshes until Ctrl-C. Rows are sorted by request rate, highest first.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla top
  flotilla top targets
  flotilla top limits                           rate and concurrency limits, and the most limited keys
  flotilla top --once --window 10s              measure for ten seconds and print one table
  flotilla top nodes --once -o json | jq '.items[].requestsPerSecond'")]
pub(crate) struct Args {
    /// What the rows of the table show
    #[arg(value_enum, default_value = "apps")]
    what: TopView,
    /// Print one table and exit
    #[arg(long)]
    once: bool,
    /// Measurement window of each table
    #[arg(short, long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    window: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum TopView {
    Apps,
    Nodes,
    Targets,
    Limits,
}

/// A sample of one region's traffic counters and state at one point in time, for `flotilla top`.
#[derive(Debug, Default)]
struct Sample {
    surveys: Vec<NodeSurvey>,
    apps: Vec<App>,
    nodes: Vec<Node>,
    targets: Vec<Target>,
    limits: Option<limits::LimitSample>,
    inexact_limits: Option<String>,
}

impl Sample {
    /// Whether any node has counted a request for a target, which it does only for apps with per-target metrics.
    fn has_target_requests(&self) -> bool {
        self.surveys.iter().flat_map(|survey| &survey.targets).any(|target| target.served + target.failed > 0)
    }
}

/// One row of the `flotilla top` table, as cells and as JSON, with the request rate to sort by.
struct Row {
    rate: f64,
    cells: Vec<TableCell>,
    json: Value,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    if args.window.is_zero() {
        return Err(Failure::usage("--window must not be zero: rates are measured over it"));
    }
    let regions: Vec<(Region, Client)> = globals
        .regions()
        .into_iter()
        .map(|region| {
            let client = region.globals.client();
            (region, client)
        })
        .collect();
    let sample_all = || join_all(regions.iter().map(|(_, client)| sample(client, args.what)));
    let mut before = sample_all().await;
    if let [Err(failure)] = &before[..] {
        return Err(failure.clone());
    }
    let mut next = Instant::now() + if args.once { args.window } else { args.window.min(FIRST_WINDOW) };
    loop {
        sleep_until(next).await;
        let now = sample_all().await;
        let exit = show(&args, globals, &regions, &before, &now)?;
        if args.once {
            return Ok(exit);
        }
        before = now;
        next = Instant::now() + args.window;
    }
}

async fn sample(client: &Client, view: TopView) -> Result<Sample, Failure> {
    if view == TopView::Limits {
        let list = async |channel| {
            let mut client = LimitsClient::new(channel).max_decoding_message_size(usize::MAX);
            client.list_limits(ListLimitsRequest::default()).await
        };
        let limits = (client.read(list).await?, Instant::now());
        let inexact_limits = limits::inexactness(client, &limits.0).await;
        return Ok(Sample { limits: Some(limits), inexact_limits, ..Sample::default() });
    }
    let request = SurveyRequest { traffic: true, ..SurveyRequest::default() };
    let mut stream = client.read(async |channel| fleet(channel).survey(request.clone()).await).await?;
    let mut sample = Sample::default();
    while let Some(survey) = stream.message().await? {
        sample.surveys.push(survey);
    }
    sample.surveys.sort_by(|one, other| one.node.cmp(&other.node));
    // The remaining requests only add detail and may fail without a leader, so their errors are ignored.
    if view == TopView::Apps {
        let result = client.read(async |channel| fleet(channel).list_apps(ListAppsRequest {}).await).await;
        sample.apps = result.map(|reply| reply.apps).unwrap_or_default();
    }
    if view == TopView::Nodes {
        let result = client.read(async |channel| fleet(channel).list_nodes(ListNodesRequest {}).await).await;
        sample.nodes = result.map(|reply| reply.nodes).unwrap_or_default();
    } else {
        let request = ListTargetsRequest::default();
        let result = client.read(async |channel| fleet(channel).list_targets(request.clone()).await).await;
        sample.targets = result.map(|reply| reply.targets).unwrap_or_default();
    }
    Ok(sample)
}

type RegionSamples = [Result<Sample, Failure>];

fn show(
    args: &Args,
    globals: &GlobalArgs,
    regions: &[(Region, Client)],
    before: &RegionSamples,
    now: &RegionSamples,
) -> Result<Exit, Failure> {
    let output = &globals.output;
    let has_regions = regions.len() > 1;
    let (mut rows, mut problems, mut exit) = (Vec::new(), Vec::new(), Exit::Done);
    for (((region, _), before), now) in regions.iter().zip(before).zip(now) {
        let prefix = if has_regions { format!("{}: ", region.name) } else { String::new() };
        let now = match now {
            Ok(now) => now,
            Err(failure) => {
                problems.push(format!("{prefix}{}", failure.message));
                exit = if exit == Exit::Done { failure.exit } else { exit };
                continue;
            }
        };
        let unavailable = now.surveys.iter().filter(|survey| !survey.silent.is_empty());
        problems.extend(
            unavailable.map(|survey| format!("{prefix}no data from {}: {}", survey.node, survey.silent)),
        );
        let unreachable = now.limits.iter().flat_map(|(limits, _)| &limits.unreachable);
        problems.extend(unreachable.map(|node| format!("{prefix}no data from {node}: it does not respond")));
        problems.extend(now.inexact_limits.iter().map(|message| format!("{prefix}{message}")));
        let empty = Sample::default();
        for mut row in rows::build(args.what, before.as_ref().unwrap_or(&empty), now) {
            if has_regions {
                row.cells.insert(0, text(&region.name));
                row.json["region"] = json!(region.name);
            }
            rows.push(row);
        }
    }
    rows.sort_by(|one, other| other.rate.total_cmp(&one.rate));
    if output.format == Format::Json {
        let items: Vec<Value> = rows.into_iter().map(|row| row.json).collect();
        let document = json!({ "items": items, "troubles": problems });
        let kind = rows::json_kind(args.what);
        match args.once {
            true => output.emit(kind, || document, |_| String::new())?,
            false => output.print(&json_line(kind, document))?,
        }
        return Ok(exit);
    }
    let max_rows = match output.stdout.animate && !args.once {
        true => console::Term::stdout().size_checked().map(|(lines, _)| usize::from(lines)),
        false => None,
    };
    let max_rows =
        max_rows.map_or(usize::MAX, |lines| lines.saturating_sub(RESERVED_LINES + problems.len()).max(1));
    let hidden = rows.len().saturating_sub(max_rows);
    rows.truncate(max_rows);
    let columns: Vec<&str> =
        has_regions.then_some("REGION").into_iter().chain(rows::columns(args.what).iter().copied()).collect();
    let cells = rows.into_iter().map(|row| row.cells).collect();
    let mut rendered = table::render(output.stdout, output.headers.then_some(&columns[..]), cells);
    if hidden > 0 {
        rendered += &format!("and {hidden} more: flotilla top --once shows all\n");
    }
    if args.what == TopView::Targets && !now.iter().flatten().any(Sample::has_target_requests) {
        problems
            .push("SUCCESS and RPS need `metrics = { detail = \"target\" }` in the app's spec".to_owned());
    }
    if args.once || !output.stdout.animate {
        output.print(&rendered)?;
        problems.iter().for_each(|problem| output.note(format!("! {problem}")));
    } else {
        let problems = problems.iter().map(|problem| format!("{} {problem}\n", output.stdout.yellow("!")));
        output.print(&format!("{CLEAR_SCREEN}{rendered}{}", problems.collect::<String>()))?;
    }
    Ok(exit)
}
