//! The cluster state from which this node serves traffic. It is available for the whole lifetime of the process,
//! independently of the Raft store.
//!
//! At startup, before the store is opened, the node uses its last known good state, which it reads from a small file
//! next to the store. It switches to the state applied from the Raft log once that state is at least as recent.
//! Closing, reopening or replacing the store does not affect the state in use.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_proxy::Concern;
use flotilla_raft_store::{Fleet, Identity, LastKnownGood, LastKnownGoodFile};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::{
    balancer::local::LocalReadiness, cluster::observed::RunningState, host::blocking, raft::replica::Replica,
};

/// Minimum time between two writes of the node's last known good cluster state to disk.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// After saving the last known good cluster state to disk, the node waits at least this many times the duration of that
/// write before it saves again. This keeps thousands of frequently changing apps from saturating the disk.
const WRITE_INTERVAL_FACTOR: u32 = 20;

/// The cluster state that this node should serve, and what its proxy is actually running. Cheap to clone.
#[derive(Clone)]
pub struct ServingState {
    pub desired: watch::Sender<LastKnownGood>,
    pub running: watch::Receiver<RunningState>,
    pub readiness: Arc<LocalReadiness>,
}

impl ServingState {
    /// Publishes the cluster state that the local Raft replica has applied as this node's desired state.
    pub async fn publish_applied(self, replica: Arc<Replica>) -> anyhow::Result<()> {
        let mut fleet = replica.fleet.clone();
        loop {
            let applied = fleet.borrow_and_update().clone();
            self.desired.send_if_modified(|served| {
                if supersedes(served, &replica.identity, &applied) {
                    *served = LastKnownGood { identity: replica.identity.clone(), fleet: applied };
                    return true;
                }
                // Without a quorum the store may lag for a long time, but it may still have data that the file lacks.
                let Some(completed) = served.fleet.completed_from(&applied) else { return false };
                served.fleet = Arc::new(completed);
                true
            });
            fleet.changed().await?;
        }
    }
}

/// Whether `applied`, the cluster state rebuilt from the Raft log, is recent enough to replace `served`. `served` is
/// the last known good cluster state, which the node saved to disk and uses until the log is replayed. Performs no I/O.
fn supersedes(served: &LastKnownGood, identity: &Identity, applied: &Fleet) -> bool {
    // The log is replayed entry by entry. After a change of node id, its indexes may belong to a different history, so
    // it counts as current from the entry that admitted the node.
    match (&served.identity.cluster, served.identity.node) == (&identity.cluster, identity.node) {
        true => applied.index >= served.fleet.index,
        false => applied.members.contains_key(&identity.node),
    }
}

/// Keeps the on-disk copy of the cluster state that this node serves (its last known good state) up to date. A write
/// failure is logged once, and does not stop the node.
pub async fn persist(
    mut file: LastKnownGoodFile,
    mut desired: watch::Receiver<LastKnownGood>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut written: Option<LastKnownGood> = None;
    let (concern, mut last_write_ok) = (Concern::default(), true);
    loop {
        // After cancellation, the latest state is written one last time.
        let is_last = stop.is_cancelled();
        let LastKnownGood { identity, fleet } = desired.borrow_and_update().clone();
        let start = Instant::now();
        let current = blocking::in_place(|| {
            let current = LastKnownGood { fleet: Arc::new(fleet.node_view(identity.node)), identity };
            written.as_ref().is_none_or(|written| has_changed(written, &current)).then_some(current)
        });
        if let Some(current) = current {
            let task = tokio::task::spawn_blocking(move || {
                let result = file.write(&current);
                (file, current, result)
            });
            let (returned_file, current, result) =
                task.await.context("failed to write the last known good state")?;
            (file, last_write_ok) = (returned_file, result.is_ok());
            match result {
                Ok(()) => {
                    if concern.clear() {
                        info!("writing the last known good state succeeded again");
                    }
                    written = Some(current);
                }
                Err(error) => {
                    concern.raise(&format!("failed to write the last known good state, so a restart may serve an older one: {error}"));
                }
            }
        }
        if is_last {
            return Ok(());
        }
        let pause = MIN_WRITE_INTERVAL.max(start.elapsed() * WRITE_INTERVAL_FACTOR);
        // Cancel-safe: the next iteration reads the latest state.
        tokio::select! {
            () = stop.cancelled() => continue,
            () = tokio::time::sleep(pause) => {}
        }
        // Cancel-safe: a watch channel keeps its changed flag.
        tokio::select! {
            () = stop.cancelled() => {}
            changed = desired.changed(), if last_write_ok => if changed.is_err() { return Ok(()) },
            () = tokio::time::sleep(pause * 5), if !last_write_ok => {}
        }
    }
}

/// Whether the on-disk copy of the last known good cluster state must be rewritten. Differences in only the Raft log
/// index and the timestamp are ignored, because most log entries change nothing else that affects this node.
fn has_changed(written: &LastKnownGood, current: &LastKnownGood) -> bool {
    let Fleet { index, time, .. } = *written.fleet;
    let normalized = Fleet { index, time, ..Fleet::clone(&current.fleet) };
    // After a start, equal domains may be a second copy, which a write releases.
    !written.fleet.domains.is_shared_with(&current.fleet.domains)
        || written.identity != current.identity
        || normalized != *written.fleet
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{Blob, Certificate, ClusterId, NodeId, Origin, Timestamp};

    use super::*;

    fn served(node: u64, index: u64) -> LastKnownGood {
        let identity = Identity {
            cluster: ClusterId("c".to_owned()),
            cluster_name: "fra".to_owned(),
            node: NodeId(node),
            node_name: "n1".to_owned(),
        };
        LastKnownGood { identity, fleet: Arc::new(Fleet { index, ..Fleet::default() }) }
    }

    #[test]
    fn the_last_known_good_state_is_served_until_the_log_catches_up() {
        let persisted = served(1, 7);
        let check = |applied: &LastKnownGood, expected| {
            assert_eq!(supersedes(&persisted, &applied.identity, &applied.fleet), expected, "{applied:?}");
        };
        check(&served(1, 6), false);
        check(&served(1, 7), true);
        let admitted = |mut applied: LastKnownGood| {
            let member = Arc::new(flotilla_raft_store::testing::member("n1", "0.3.0"));
            Arc::make_mut(&mut applied.fleet).members.insert(applied.identity.node, member);
            applied
        };
        check(&served(9, 8), false);
        check(&admitted(served(9, 6)), true);
        let mut other = served(1, 1);
        other.identity.cluster = ClusterId("d".to_owned());
        check(&other, false);
        check(&admitted(other), true);
    }

    #[test]
    fn a_state_that_version_0_2_stored_gets_its_certificates_from_the_store() {
        let certificate = Certificate {
            chain: String::new(),
            key: Blob::default(),
            origin: Origin::Imported,
            directory: None,
            since: Timestamp(1),
        };
        let mut store = Fleet { index: 6, ..Fleet::default() };
        store.certificates.insert("shop".to_owned(), Arc::new(certificate));
        assert_eq!(store.node_view(NodeId(1)).certificates, store.certificates);
        let completed = served(1, 7).fleet.completed_from(&store).unwrap();
        assert_eq!((completed.index, &completed.certificates), (7, &store.certificates));
        assert_eq!(completed.completed_from(&store), None);
        store.cluster.id = ClusterId("another".to_owned());
        assert_eq!(served(1, 7).fleet.completed_from(&store), None);
    }

    #[tokio::test]
    async fn the_last_desired_state_is_persisted_on_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let (file, initial) = LastKnownGoodFile::open(dir.path());
        assert_eq!(initial, None);
        let desired = watch::Sender::new(served(1, 7));
        let stop = CancellationToken::new();
        let persisting = persist(file, desired.subscribe(), stop.clone());
        let change = async {
            let mut later = served(1, 8);
            Arc::make_mut(&mut later.fleet).cluster.name = "changed".to_owned();
            desired.send_replace(later);
            stop.cancel();
        };
        let (result, ()) = tokio::join!(persisting, change);
        result.unwrap();
        let (_, last) = LastKnownGoodFile::open(dir.path());
        assert_eq!(last.unwrap().fleet.cluster.name, "changed");
    }
}
