//! Keeps a copy of every bundle that a version of an app names on this node's disk, and deletes the others.
//!
//! The Raft log has only their names, in the specs. An upload ends on the leader, and the other nodes fetch it from any peer.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_bundle::Store;
use flotilla_raft_store::{Fleet, LastKnownGood, Timestamp};
use flotilla_spec::BundleId;
use tokio::{
    sync::{Notify, watch},
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep},
};
use tracing::{info, warn};

use self::plan::{Action, Ledger, View};
use crate::{config::Config, raft::replica::Replica};

pub(crate) mod lending;
mod neighbours;
mod plan;
mod transfer;
mod uploads;

/// Between two looks at the disk, while there is any bundle.
const INTERVAL: Duration = Duration::from_secs(1);
/// Lets one pass handle a burst of changes.
const PAUSE: Duration = Duration::from_millis(50);

pub struct Bundles {
    pub uploads: uploads::Uploads,
    store: Store,
    ledger: Mutex<Ledger>,
    requested: Notify,
}

pub(crate) fn directory(config: &Config) -> PathBuf {
    config.data_dir.join("bundles")
}

/// Returns the bundles of all versions that are in a history or on a node.
pub fn referenced(fleet: &Fleet) -> BTreeSet<BundleId> {
    let past = fleet.apps.values().flat_map(|app| &app.history).map(|entry| &entry.spec);
    past.chain(fleet.generations.values().map(|it| &it.spec)).flat_map(|spec| spec.bundles()).collect()
}

/// Returns those of the versions that serve or roll out.
pub fn live(fleet: &Fleet) -> BTreeSet<BundleId> {
    fleet.live_generations().flat_map(|(_, generation)| generation.spec.bundles()).collect()
}

/// Returns those of the versions that lend their assets.
fn lent(fleet: &Fleet, now: Timestamp) -> BTreeSet<BundleId> {
    let versions = fleet.apps.keys().flat_map(|app| neighbours::of(fleet, app, now));
    versions.flat_map(|version| version.spec.bundles()).collect()
}

/// Whether a node is a member, and has no store with lost changes that may still be applied again.
fn has_no_other_versions(fleet: &Fleet, node: flotilla_raft_store::NodeId) -> bool {
    fleet
        .members
        .get(&node)
        .is_some_and(|me| fleet.recovery.alarms.values().all(|alarm| alarm.node != me.name))
}

impl Bundles {
    pub fn new(config: &Config) -> Self {
        Self {
            uploads: uploads::Uploads::default(),
            store: Store::at(&directory(config)),
            ledger: Mutex::default(),
            requested: Notify::new(),
        }
    }

    /// `served` is ahead of the replica after a restart without a quorum.
    pub async fn run(
        self: Arc<Self>,
        replica: Arc<Replica>,
        mut served: watch::Receiver<LastKnownGood>,
    ) -> anyhow::Result<()> {
        let mut actions = JoinSet::new();
        self.ledger().forget_actions();
        loop {
            let (this, of, served_fleet) =
                (self.clone(), replica.clone(), served.borrow_and_update().fleet.clone());
            let started = Instant::now();
            let (planned, is_idle) = spawn_blocking(move || this.pass(&of, &served_fleet)).await?;
            for (id, action) in planned {
                actions.spawn(self.clone().execute(replica.clone(), id, action));
            }
            sleep(PAUSE.max(started.elapsed() * 10).min(INTERVAL)).await;
            // Cancel-safe: a permit, a watch channel and a set of tasks keep their state.
            tokio::select! {
                changed = served.changed() => changed?,
                () = self.requested.notified() => {}
                Some(ended) = actions.join_next() => ended?,
                () = sleep(INTERVAL), if !is_idle => {}
            }
        }
    }

    /// Returns the actions to start, and whether there is no bundle at all. Blocks.
    fn pass(&self, replica: &Replica, served: &Fleet) -> (Vec<(BundleId, Action)>, bool) {
        let applied = replica.fleet();
        let named = &referenced(&applied) | &referenced(served);
        let newest = if served.index > applied.index { served } else { &applied };
        let urgent =
            if named.is_empty() { BTreeSet::new() } else { &lent(newest, replica.now()) | &live(newest) };
        let view = View {
            urgent,
            named,
            // A failure shows in the fetches.
            on_disk: self.store.list().unwrap_or_default(),
            is_current: replica.leader().is_some() && has_no_other_versions(&applied, replica.me()),
        };
        let (actions, known) = {
            let mut ledger = self.ledger();
            (ledger.plan(&view, Instant::now()), ledger.known())
        };
        self.store.close_unused(&known);
        (actions, known.is_empty())
    }

    async fn execute(self: Arc<Self>, replica: Arc<Replica>, id: BundleId, action: Action) {
        let slot = self.store.slot(id);
        let on_disk = async |work: fn(&flotilla_bundle::Slot) -> std::io::Result<()>| {
            let slot = slot.clone();
            spawn_blocking(move || work(&slot)).await?
        };
        let result = match action {
            Action::Fetch => {
                self.fetch(&replica, id).await.inspect(|()| info!(bundle = %id, "fetched a bundle"))
            }
            Action::Scrub => on_disk(|slot| slot.scrub()).await,
            Action::Delete => {
                on_disk(|slot| slot.delete()).await.inspect(|()| info!(bundle = %id, "deleted a bundle"))
            }
        };
        if let Err(error) = &result
            && (action == Action::Scrub || slot.set_failure(error.to_string()))
        {
            warn!(bundle = %id, ?action, %error, "failed to keep a bundle");
        }
        self.ledger().finish(id, result.is_ok(), Instant::now());
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::Alarm;

    use super::*;
    use crate::balancer::testing::{NODES, Scenario};

    #[test]
    fn a_node_with_an_alarm_may_have_bundles_of_lost_versions() {
        let mut fleet = Scenario::default().log.fleet;
        let alarm = Alarm { node: fleet.node_name(NODES[0]), store: "lost-1".to_owned(), time: fleet.time };
        Arc::make_mut(&mut fleet.recovery).alarms.insert(1, alarm);
        assert_eq!([0, 1].map(|node| has_no_other_versions(&fleet, NODES[node])), [false, true]);
    }
}
