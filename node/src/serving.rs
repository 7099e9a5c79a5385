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

use crate::{agent::Running, replica::Replica};

/// Shortest pause between two writes of the file that remembers what the node serves.
const PAUSE: Duration = Duration::from_millis(250);
/// The pause after a write is at least this many times as long as the write took, so that thousands of apps that change
/// all the time do not keep the disk busy.
const PAUSE_FACTOR: u32 = 20;

/// What the node is asked to serve, and what runs on it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Serving {
    pub(crate) asked: watch::Sender<LastKnownGood>,
    pub(crate) running: watch::Receiver<Running>,
}

impl Serving {
    /// Whether the agent has acted on all that the node remembered at its start.
    pub(crate) fn has_begun(&self) -> bool {
        self.running.borrow().applied > 0
    }

    /// Hands on what the replica has applied.
    pub(crate) async fn follow(self, replica: Arc<Replica>) -> anyhow::Result<()> {
        let mut fleet = replica.fleet.clone();
        loop {
            let now = fleet.borrow_and_update().clone();
            self.asked.send_if_modified(|served| {
                if takes_over(served, &replica.identity, &now) {
                    *served = LastKnownGood { identity: replica.identity.clone(), fleet: now };
                    return true;
                }
                // Without a quorum the store may stay behind for a long time, and still have what the file lacks.
                let Some(completed) = served.fleet.completed_from(&now) else { return false };
                served.fleet = Arc::new(completed);
                true
            });
            fleet.changed().await?;
        }
    }
}

/// Whether `now` is what the node of `identity` shall serve from now on. PURE.
fn takes_over(served: &LastKnownGood, identity: &Identity, now: &Fleet) -> bool {
    // The log comes back entry by entry. Under a new id its indexes may be those of another history, and it is current from
    // the entry on that admitted the node.
    match (&served.identity.cluster, served.identity.node) == (&identity.cluster, identity.node) {
        true => now.index >= served.fleet.index,
        false => now.members.contains_key(&identity.node),
    }
}

/// Keeps the file up to date. One that cannot be written is said once; the node goes on.
pub(crate) async fn remember(
    mut file: LastKnownGoodFile,
    mut asked: watch::Receiver<LastKnownGood>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut written: Option<LastKnownGood> = None;
    let mut is_well = true;
    loop {
        // What is asked up to here is written once more.
        let is_last = stop.is_cancelled();
        let LastKnownGood { identity, fleet } = asked.borrow_and_update().clone();
        let now = LastKnownGood { fleet: Arc::new(fleet.node_view(identity.node)), identity };
        let begun = Instant::now();
        if written.as_ref().is_none_or(|written| is_news(written, &now)) {
            let writing = tokio::task::spawn_blocking(move || {
                let result = file.write(&now);
                (file, now, result)
            });
            let (back, now, result) = writing.await.context("write what is served")?;
            file = back;
            match result {
                Ok(()) => {
                    if !is_well {
                        info!("what this node serves is on disk again");
                    }
                    (written, is_well) = (Some(now), true);
                }
                Err(error) => {
                    if is_well {
                        warn!(%error, "what this node serves is not on disk: after a restart it may begin with something older");
                    }
                    is_well = false;
                }
            }
        }
        if is_last {
            return Ok(());
        }
        let pause = PAUSE.max(begun.elapsed() * PAUSE_FACTOR);
        // Cancel-safe: the next round looks at what there is then.
        tokio::select! {
            () = stop.cancelled() => continue,
            () = tokio::time::sleep(pause) => {}
        }
        // Cancel-safe: watch channels remember that they changed.
        tokio::select! {
            () = stop.cancelled() => {}
            changed = asked.changed(), if is_well => if changed.is_err() { return Ok(()) },
            () = tokio::time::sleep(pause * 5), if !is_well => {}
        }
    }
}

/// Most log entries are not about this node.
fn is_news(written: &LastKnownGood, now: &LastKnownGood) -> bool {
    let Fleet { index, time, .. } = *written.fleet;
    let of_now = Fleet { index, time, ..Fleet::clone(&now.fleet) };
    written.identity != now.identity || of_now != *written.fleet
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
    fn what_was_served_last_stays_until_the_log_is_as_far() {
        let remembered = served(1, 7);
        let check = |now: &LastKnownGood, expected| {
            assert_eq!(takes_over(&remembered, &now.identity, &now.fleet), expected, "{now:?}");
        };
        check(&served(1, 6), false);
        check(&served(1, 7), true);
        let admitted = |mut now: LastKnownGood| {
            let member = Arc::new(flotilla_raft_store::testing::member("n1", "0.3.0"));
            Arc::make_mut(&mut now.fleet).members.insert(now.identity.node, member);
            now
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
    async fn what_is_asked_last_is_in_the_file_when_the_node_has_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let (file, nothing) = LastKnownGoodFile::open(dir.path());
        assert_eq!(nothing, None);
        let asked = watch::Sender::new(served(1, 7));
        let stop = CancellationToken::new();
        let keeping = remember(file, asked.subscribe(), stop.clone());
        let change = async {
            let mut later = served(1, 8);
            Arc::make_mut(&mut later.fleet).cluster.name = "changed".to_owned();
            asked.send_replace(later);
            stop.cancel();
        };
        let (kept, ()) = tokio::join!(keeping, change);
        kept.unwrap();
        let (_, last) = LastKnownGoodFile::open(dir.path());
        assert_eq!(last.unwrap().fleet.cluster.name, "changed");
    }
}
