//! What exists only for nodes of version 0.2 and their files.

use std::{fs, path::Path};

use flotilla_api::v1::{self, fleet_client::FleetClient, set_node_request::Action};

use crate::{cluster::rejoin::CALL_TIMEOUT, raft::peer::Connector};

/// Requests the removal of a rejoining node's old member entry. This separate step is needed in a cluster with version
/// 0.2 members, which cannot replace a node id in one step. Returns a status message: that the rejoin is waiting for
/// the removal, or why the request failed.
pub(crate) async fn remove_old_member(connector: &Connector, address: &str, old: v1::Node) -> String {
    let waiting = format!("waiting for the removal of the old id {}", old.id);
    if old.drain.is_some_and(|drain| drain.leaves) {
        return waiting;
    }
    let Ok(channel) = connector.channel(address) else { return format!("{address}: expected host:port") };
    // Identify the member by its unique name: a numeric id could be the name of another member.
    let request = v1::SetNodeRequest {
        node: old.name,
        action: Action::Remove.into(),
        deadline_ms: Some(0),
        quiet_ms: Some(0),
        force: true,
        ..v1::SetNodeRequest::default()
    };
    match tokio::time::timeout(CALL_TIMEOUT, FleetClient::new(channel).set_node(request)).await {
        Ok(Ok(_)) => waiting,
        Ok(Err(status)) => format!("{address}: {}", status.message()),
        Err(_) => format!("{address}: timed out"),
    }
}

/// Removes the links to secret files that Flotilla 0.2 processes left under `secrets/PID` in the node's data directory.
pub fn remove_stale_links(data_dir: &Path) {
    let root = data_dir.join("secrets");
    for entry in fs::read_dir(&root).into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
        // During a hot restart the old process still uses its links.
        if pid.is_some_and(|pid| pid == std::process::id() || !Path::new(&format!("/proc/{pid}")).exists()) {
            drop(fs::remove_dir_all(entry.path()));
        }
    }
    drop(fs::remove_dir(root));
}
