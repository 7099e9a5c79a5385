//! `flotilla balancer describe`: shows the details of one external load balancer.

use std::fmt::Write as _;

use flotilla_api::v1::BalancerStatus;

use super::list::{fetch_balancer, format_kind, problems};
use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::age,
    json,
    output::Output,
    table::{self, or_dash, state, text},
};

/// Show the desired and the observed servers of a load balancer
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla balancer describe edge")]
pub(crate) struct Args {
    /// Name of the balancer in the fleet
    name: String,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let status = fetch_balancer(&globals.client(), &args.name).await?;
    globals.output.emit(
        "Balancer",
        || json::balancer_status(&status),
        |_| render(&status, &globals.output),
    )?;
    Ok(Exit::Done)
}

fn render(status: &BalancerStatus, output: &Output) -> String {
    let balancer = status.balancer.clone().unwrap_or_default();
    let apps = if balancer.apps.is_empty() { "all apps".to_owned() } else { balancer.apps.join(", ") };
    let mut out =
        format!("{}   {}   {apps}   {}\n", balancer.name, format_kind(balancer.kind.as_ref()), status.state);
    if let Some(ms) = status.observed_age_ms {
        let _infallible = writeln!(out, "observed {} ago, {} updates by this leader", age(ms), status.pushes);
    }
    for problem in problems(status) {
        let _infallible = writeln!(out, "! {problem}");
    }
    if !status.servers.is_empty() {
        let mut servers: Vec<_> = status.servers.iter().collect();
        servers.sort_by_key(|server| (&server.service, &server.node));
        let rows = servers.into_iter().map(|server| {
            vec![
                text(&server.service),
                text(&server.node),
                text(&server.address),
                text(&server.wanted),
                state(&server.seen),
            ]
        });
        let columns = ["SERVICE", "NODE", "ADDRESS", "DESIRED", "OBSERVED"];
        out += "\n";
        out += &table::render(output.stdout, output.headers.then_some(&columns[..]), rows.collect());
    }
    if !status.clients.is_empty() {
        let rows = status.clients.iter().map(|client| {
            vec![
                text(or_dash(&client.id)),
                text(or_dash(&client.by)),
                text(&client.r#type),
                text(or_dash(&client.sent)),
                text(or_dash(&client.acknowledged)),
                text(or_dash(&client.error)),
            ]
        });
        let columns = ["CLIENT", "NODE", "STREAM", "SENT", "ACKNOWLEDGED", "ERROR"];
        out += "\n";
        out += &table::render(output.stdout, output.headers.then_some(&columns[..]), rows.collect());
    }
    out
}
