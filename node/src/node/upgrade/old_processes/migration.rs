//! Talks to replaced processes of version 0.5, which report no version and ignore [`Query::exit`].

use std::path::Path;

use flotilla_raft_store::{Fleet, PREVIOUS_RELEASE};
use flotilla_spec::AppName;

use crate::restrictions::draining_activity::{Query, Reply, Socket};

pub(super) fn version(reply: &Reply) -> &str {
    reply.version.as_deref().unwrap_or(PREVIOUS_RELEASE)
}

/// Makes a process close its sessions and exit. Version 0.5 can only abort one app at a time, and exits when it has no
/// session left.
pub(super) async fn request_exit(socket: Socket, data_dir: &Path, fleet: &Fleet) {
    let reply = socket.query(data_dir, &Query { exit: true, ..Query::default() }).await;
    if reply.is_ok_and(|reply| reply.version.is_none()) {
        for app in fleet.apps.keys() {
            abort(socket, data_dir, app).await;
        }
    }
}

/// Makes a process close the sessions of `app`, unless it has exited.
pub(super) async fn abort(socket: Socket, data_dir: &Path, app: &AppName) {
    drop(socket.query(data_dir, &Query { app: app.to_string(), abort: true, ..Query::default() }).await);
}
