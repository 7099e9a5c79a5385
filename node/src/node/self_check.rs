//! Looks for faults of this process that no other task would notice.

use std::time::Duration;

use flotilla_node_core::config::read_table;
use flotilla_proxy::Concern;
use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    api::{admin, context::NodeContext},
    telemetry::log_queue,
};

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs for the life of the process, so that a failed reload does not make changed settings count as read.
pub(super) async fn run(shared: NodeContext) {
    // Apart, because the disk may hang.
    tokio::join!(watch_settings(&shared), watch_process(&shared));
}

async fn watch_settings(shared: &NodeContext) {
    let Some(file) = &shared.config.file else { return };
    let read = async || {
        let file = file.clone();
        spawn_blocking(move || read_table(&file)).await.ok().flatten()
    };
    // A pipe can be read only once.
    let Some(in_effect) = read().await else { return };
    let concern = Concern::default();
    loop {
        sleep(INTERVAL).await;
        // A process that has been replaced is no member any more.
        let differs = read().await.as_ref() != Some(&in_effect) && shared.control_plane().is_ok();
        let fault = || format!("{} has changed, and is not in effect; reload the node", file.display());
        concern.set(differs.then(fault));
    }
}

async fn watch_process(shared: &NodeContext) {
    let [log, certificate] = [(); 2].map(|()| Concern::default());
    loop {
        sleep(INTERVAL).await;
        log.set(log_queue::fault());
        let lacks_key = shared.config.admin_certificate.is_some()
            && shared.secrets.is_loaded()
            && admin::certified_key(shared).is_none();
        certificate.set(lacks_key.then_some(
            "failed to serve TLS on the admin port: `[admin] certificate` is not in the fleet or is owned by a team; see `flotilla cert import`",
        ));
    }
}
