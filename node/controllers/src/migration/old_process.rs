//! Replaced processes of version 0.5, which report no version and ignore [`Query::exit`].

use std::path::Path;

use flotilla_raft_store::{Fleet, PREVIOUS_RELEASE};

use crate::restrictions::draining_activity::{Query, Reply, Socket};

pub fn version(reply: &Reply) -> &str {
    reply.version.as_deref().unwrap_or(PREVIOUS_RELEASE)
}

/// Makes a process close its sessions and exit. Version 0.5 can only abort one app at a time, and exits when it has no
/// session left.
pub async fn request_exit(socket: Socket, data_dir: &Path, fleet: &Fleet) {
    let reply = socket.query(data_dir, &Query { exit: true, ..Query::default() }).await;
    if reply.is_ok_and(|reply| reply.version.is_none()) {
        for app in fleet.apps.keys() {
            let abort = Query { app: app.to_string(), abort: true, ..Query::default() };
            drop(socket.query(data_dir, &abort).await);
        }
    }
}
