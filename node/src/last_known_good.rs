//! What this node serves, from the first moment of the process to the last, whatever becomes of its store.
//!
//! It begins with what a small file beside the store remembers, before that is opened. Then the applied fleet takes over,
//! as soon as it is as new as that. A store that is closed, opened again or replaced changes nothing here.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_raft_store::{Fleet, Identity, LastKnownGood, LastKnownGoodFile};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{agent::RunningState, replica::Replica};

/// Shortest pause between two writes of the file that remembers what the node serves.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a write is at least this many times as long as the write took, so that thousands of apps that change
/// all the time do not keep the disk busy.
const WRITE_INTERVAL_FACTOR: u32 = 20;

/// What the node is asked to serve, and what runs on it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ServingState {
    pub(crate) desired: watch::Sender<LastKnownGood>,
    pub(crate) running: watch::Receiver<RunningState>,
}

impl ServingState {
    /// Whether the agent has acted on all that the node remembered at its start.
    pub(crate) fn has_started(&self) -> bool {
        self.running.borrow().applied > 0
    }

    /// Hands on what the replica has applied.
    pub(crate) async fn publish_applied(self, replica: Arc<Replica>) -> anyhow::Result<()> {
        let mut fleet = replica.fleet.clone();
        loop {
            let applied = fleet.borrow_and_update().clone();
            self.desired.send_if_modified(|served| {
                if supersedes(served, &replica.identity, &applied) {
                    *served = LastKnownGood { identity: replica.identity.clone(), fleet: applied };
                    return true;
                }
                // Without a quorum the store may stay behind for a long time, and still have what the file lacks.
                let Some(completed) = served.fleet.completed_from(&applied) else { return false };
                served.fleet = Arc::new(completed);
                true
            });
            fleet.changed().await?;
        }
    }
}

/// Whether `now` is what the node of `identity` shall serve from now on. PURE.
fn supersedes(served: &LastKnownGood, identity: &Identity, applied: &Fleet) -> bool {
    // The log comes back entry by entry. Under a new id its indexes may be those of another history, and it is current from
    // the entry on that admitted the node.
    match (&served.identity.cluster, served.identity.node) == (&identity.cluster, identity.node) {
        true => applied.index >= served.fleet.index,
        false => applied.members.contains_key(&identity.node),
    }
}

/// Keeps the file up to date. One that cannot be written is said once; the node goes on.
pub(crate) async fn persist(
    mut file: LastKnownGoodFile,
    mut desired: watch::Receiver<LastKnownGood>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut written: Option<LastKnownGood> = None;
    let mut last_write_ok = true;
    loop {
        // What is asked up to here is written once more.
        let is_last = stop.is_cancelled();
        let LastKnownGood { identity, fleet } = desired.borrow_and_update().clone();
        let current = LastKnownGood { fleet: Arc::new(fleet.node_view(identity.node)), identity };
        let start = Instant::now();
        if written.as_ref().is_none_or(|written| has_changed(written, &current)) {
            let task = tokio::task::spawn_blocking(move || {
                let result = file.write(&current);
                (file, current, result)
            });
            let (returned_file, current, result) = task.await.context("write what is served")?;
            file = returned_file;
            match result {
                Ok(()) => {
                    if !last_write_ok {
                        info!("what this node serves is on disk again");
                    }
                    (written, last_write_ok) = (Some(current), true);
                }
                Err(error) => {
                    if last_write_ok {
                        warn!(%error, "what this node serves is not on disk: after a restart it may begin with something older");
                    }
                    last_write_ok = false;
                }
            }
        }
        if is_last {
            return Ok(());
        }
        let pause = MIN_WRITE_INTERVAL.max(start.elapsed() * WRITE_INTERVAL_FACTOR);
        // Cancel-safe: the next round looks at what there is then.
        tokio::select! {
            () = stop.cancelled() => continue,
            () = tokio::time::sleep(pause) => {}
        }
        // Cancel-safe: watch channels remember that they changed.
        tokio::select! {
            () = stop.cancelled() => {}
            changed = desired.changed(), if last_write_ok => if changed.is_err() { return Ok(()) },
            () = tokio::time::sleep(pause * 5), if !last_write_ok => {}
        }
    }
}

/// Most log entries are not about this node.
fn has_changed(written: &LastKnownGood, current: &LastKnownGood) -> bool {
    let Fleet { index, time, .. } = *written.fleet;
    let normalized = Fleet { index, time, ..Fleet::clone(&current.fleet) };
    written.identity != current.identity || normalized != *written.fleet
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
