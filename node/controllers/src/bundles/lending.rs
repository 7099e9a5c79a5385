//! Gives the proxy the versions that lend their hashed assets.
//!
//! Whoever applies a state to the proxy publishes these first. A node that reports a version as ready therefore serves its
//! assets already, and those of the previous one after the shift.

use std::{sync::Arc, time::Duration};

use flotilla_bundle::Store;
use flotilla_proxy::{Lender, Lenders, LendingVersion, NodeSettings, Proxy};
use flotilla_raft_store::{Fleet, NodeId};
use flotilla_spec::AppName;
use tokio::time::Instant;

use super::neighbours::{self, Version};
use crate::host::{
    blocking::in_place,
    clock::{self, FleetClock},
};

/// By this much a version may outlast its `keep_hashed`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Lending {
    /// The state that `lenders` is derived from.
    fleet: Fleet,
    lenders: Lenders,
    clock: FleetClock,
    refresh_at: Instant,
}

impl Lending {
    pub(crate) fn new() -> Self {
        Self {
            fleet: Fleet::default(),
            lenders: Lenders::new(),
            clock: FleetClock::new(clock::now),
            refresh_at: Instant::now(),
        }
    }

    /// Follows the changes since the last call, and the time.
    pub(crate) fn publish(&mut self, fleet: &Fleet, me: NodeId, settings: &NodeSettings, proxy: &Proxy) {
        self.clock.advance_to(fleet.time);
        let mut apps = fleet.apps_changed_on(me, &std::mem::replace(&mut self.fleet, fleet.clone()));
        apps.retain(|app| {
            self.lenders.contains_key(app.as_str())
                || !neighbours::of(fleet, app, self.clock.now()).is_empty()
        });
        if Instant::now() >= self.refresh_at {
            self.refresh_at = Instant::now() + REFRESH_INTERVAL;
            apps.extend(self.lenders.keys().filter_map(|app| AppName::parse(app).ok()));
        }
        if !apps.is_empty() {
            in_place(|| apps.iter().for_each(|app| self.update(app, settings)));
            proxy.set_lenders(self.lenders.clone());
        }
    }

    /// Whether `store` lacks the bundle of a version that lends assets to `app`.
    pub(crate) fn lacks_bundle(&self, app: &AppName, store: &Store) -> bool {
        let versions = neighbours::of(&self.fleet, app, self.clock.now());
        let mut bundles = versions.iter().flat_map(|version| version.spec.bundles());
        bundles.any(|id| in_place(|| store.slot(id).check().is_err()))
    }

    fn update(&mut self, app: &AppName, settings: &NodeSettings) {
        let before = self.lenders.remove(app.as_str()).unwrap_or_default();
        let lender = |&Version { generation, spec, ended_ago }: &Version<'_>| {
            let known = before.iter().map(|it| &it.version).find(|it| it.generation() == generation.0);
            let compile = || LendingVersion::new(spec.clone(), generation.0, settings).map(Arc::new);
            Some(Lender { version: known.cloned().or_else(compile)?, ended_ago })
        };
        let versions = neighbours::of(&self.fleet, app, self.clock.now());
        if !versions.is_empty() {
            self.lenders.insert(app.to_string(), versions.iter().filter_map(lender).collect());
        }
    }
}
