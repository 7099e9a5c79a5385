//! `flotilla app scale`: sets the number of nodes that run an app.

use flotilla_api::v1::{App, AppChanged, ScaleAppRequest, app_changed::Outcome};
use serde_json::json;

use super::{describe, with_suggestion};
use crate::{
    client::fleet,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::plural,
    json,
};

/// Set the number of nodes that an app runs on, overriding its spec
///
/// The override also applies to later versions of the app, until --auto removes it. There is no rollout: nodes start or
/// stop serving the current generation.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app scale web 3
  flotilla app scale web all
  flotilla app scale web --auto         scale according to the spec or the load")]
pub(crate) struct Args {
    /// Name of the app
    app: String,
    /// Number of nodes, or `all` for every node that matches the app's placement
    #[arg(value_name = "N|all", value_parser = parse_replicas, required_unless_present = "auto", conflicts_with = "auto")]
    replicas: Option<u32>,
    /// Remove the override and scale according to the spec
    #[arg(long)]
    auto: bool,
    /// Fail unless the app is at this version
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let request = ScaleAppRequest {
        request: Some(client.request_id()),
        app: args.app.clone(),
        replicas: args.replicas,
        if_version: args.if_version,
    };
    let result = client
        .write(globals.request_timeout(), async |channel| {
            fleet(channel)
                .scale_app(request.clone())
                .await
                .inspect(|response| super::apply::warn(globals, &response.get_ref().warnings))
        })
        .await;
    let changed = match result {
        Ok(changed) => changed,
        Err(failure) => return Err(with_suggestion(&client, &args.app, failure).await),
    };
    // Only the cluster knows how many nodes are eligible. The app is already scaled, so ignore a failure of this request.
    let app = describe(&client, &args.app).await.ok().and_then(|description| description.app);
    let text = render(&changed, args.replicas, app.as_ref());
    let document = || {
        let mut document = json::changed(&changed);
        document["nodesFit"] = json!(app.as_ref().map(|app| app.nodes_fit));
        document
    };
    globals.output.emit_change(client.has_changed(), "AppChanged", document, |_| text)?;
    Ok(Exit::Done)
}

fn render(changed: &AppChanged, replicas: Option<u32>, app: Option<&App>) -> String {
    let name = &changed.app;
    let to = match replicas {
        None => "follows the replicas of its spec again".to_owned(),
        Some(0) => "is scaled to all nodes that match its placement".to_owned(),
        Some(count) => format!("is scaled to {}", plural(count as usize, "node")),
    };
    let already = if changed.outcome() == Outcome::Unchanged { " already" } else { "" };
    // 0 = not known yet.
    let eligible = app.map(|app| app.nodes_fit).filter(|eligible| *eligible > 0);
    let shortfall = match (replicas, eligible) {
        (Some(count), Some(eligible)) if count > eligible => {
            let only_eligible =
                if eligible == 1 { "only 1 is".to_owned() } else { format!("only {eligible} are") };
            format!(", but {only_eligible} eligible: more are added as they join")
        }
        (_, _) => String::new(),
    };
    format!("✓ {name} {to}{already}{shortfall}; see: flotilla app ports {name}")
}

/// Parses `all` or a number of nodes. The API encodes `all` as 0.
fn parse_replicas(text: &str) -> Result<u32, String> {
    match text {
        "all" => Ok(0),
        _ => match text.parse() {
            Ok(count @ 1..=10_000) => Ok(count),
            Ok(_) | Err(_) => Err("expected a number from 1 to 10000, or `all`".to_owned()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scaling_beyond_the_eligible_nodes_is_reported() {
        let changed = AppChanged { app: "web".to_owned(), ..AppChanged::default() };
        let app = |nodes_fit| App { nodes_fit, ..App::default() };
        for (replicas, app, expected) in [
            (Some(1), Some(app(3)), "✓ web is scaled to 1 node; see"),
            (Some(3), Some(app(3)), "✓ web is scaled to 3 nodes; see"),
            (Some(3), None, "✓ web is scaled to 3 nodes; see"),
            (
                Some(9),
                Some(app(1)),
                "✓ web is scaled to 9 nodes, but only 1 is eligible: more are added as they join; see",
            ),
            (Some(9), Some(app(3)), "✓ web is scaled to 9 nodes, but only 3 are eligible"),
            (Some(0), Some(app(3)), "✓ web is scaled to all nodes that match its placement; see"),
            (None, Some(app(3)), "✓ web follows the replicas of its spec again; see"),
        ] {
            let text = render(&changed, replicas, app.as_ref());
            assert!(text.starts_with(expected), "{text}");
        }
    }

    #[test]
    fn replicas_are_a_number_or_all() {
        assert_eq!(parse_replicas("all"), Ok(0));
        assert_eq!(parse_replicas("3"), Ok(3));
        assert!(parse_replicas("0").is_err() && parse_replicas("most").is_err());
    }
}
