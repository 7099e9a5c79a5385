//! What the CLI does only for nodes of version 0.1 or 0.2.

use flotilla_api::{
    health::from_older_leader,
    is_unknown_method,
    v1::{
        App, AppDescription, ClusterStatusRequest, HealthReply, HistoryEntry, ListAppsRequest,
        ListBalancersRequest, ListTargetsRequest,
    },
};
use tonic::{Status, transport::Channel};

use crate::{
    client::{Client, fleet},
    health,
};

pub(crate) async fn query_older_node(channel: Channel) -> Result<HealthReply, Status> {
    let mut node = fleet(channel);
    let status = node.cluster_status(ClusterStatusRequest {}).await?.into_inner();
    let apps = node.list_apps(ListAppsRequest {}).await?.into_inner().apps;
    let balancers = node.list_balancers(ListBalancersRequest {}).await?.into_inner().balancers;
    let targets = match node.list_targets(ListTargetsRequest::default()).await {
        // Version 0.1 does not list targets.
        Err(status) if is_unknown_method(&status) => Vec::new(),
        result => result?.into_inner().targets,
    };
    Ok(from_older_leader(&status, &apps, &targets, &balancers))
}

/// A leader older than version 0.3 omits the health from each app's status; this fetches it separately and fills it in.
/// If that fails, the apps are left unchanged. Returns the names of the nodes that are down, or an empty list if no
/// health was missing.
pub(crate) async fn add_missing_health(client: &Client, apps: &mut [App]) -> Vec<String> {
    if apps.iter().all(|app| app.health.is_some() || app.unreported) {
        return Vec::new();
    }
    let health = health::fetch(client).await.unwrap_or_default();
    for app in apps {
        let found = health.apps.binary_search_by(|other| other.name.cmp(&app.name));
        app.health = found.ok().map(|index| health.apps[index].clone());
    }
    health.nodes.into_iter().filter(|node| node.state == "down").map(|node| node.name).collect()
}

/// If the rollout of an app's newest version failed or was rolled back, returns the older version that is serving, with
/// an explanatory note for the user. Returns `None` if the newest version is serving or still rolling out.
///
/// The CLI needs this for nodes older than 0.3, which report an app's newest spec even if its rollout failed.
pub(crate) fn serving_fallback(description: &AppDescription) -> Option<(&HistoryEntry, String)> {
    let app = description.app.as_ref()?;
    // Versions restored from a backup have no generation.
    let entry_of = |generation| {
        description.history.iter().find(|entry| generation != 0 && entry.generation == generation)
    };
    let (newest, serving) = (entry_of(app.wanted)?, entry_of(app.serving)?);
    let is_reverted = matches!(newest.outcome.as_str(), "rolled back" | "failed");
    (is_reverted && newest.version != serving.version).then(|| {
        let (new, old, name) = (newest.version, serving.version, &app.name);
        let how = if newest.outcome == "failed" { "failed" } else { "was rolled back" };
        let note = format!(
            "version {new} of {name} {how}: showing version {old}, which is serving. For the newer one: \
             flotilla app get {name} --version {new}"
        );
        (serving, note)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_serving_version_is_shown_if_the_newest_was_rolled_back() {
        for (outcomes, serving, expected) in [
            (&["completed"][..], 1, None),
            (&["completed", "in progress"], 1, None),
            (&["completed", "rolled back"], 1, Some(1)),
            (&["completed", "rolled back", "failed"], 1, Some(1)),
            (&["completed", "rolled back", "completed"], 3, None),
            // The first version failed, so nothing is serving.
            (&["failed"], 0, None),
        ] {
            let entry = |(version, outcome): (u64, &&str)| HistoryEntry {
                version,
                generation: version,
                outcome: (*outcome).to_owned(),
                ..HistoryEntry::default()
            };
            let wanted = outcomes.len() as u64;
            let description = AppDescription {
                app: Some(App { name: "web".to_owned(), wanted, serving, ..App::default() }),
                history: (1..).zip(outcomes).map(entry).collect(),
                ..AppDescription::default()
            };
            let found = serving_fallback(&description);
            assert_eq!(found.as_ref().map(|(entry, _)| entry.version), expected, "{outcomes:?}");
            if let Some((_, note)) = found {
                assert!(note.contains(&format!("version {wanted} of web")), "{note}");
            }
        }
    }
}
