//! Follows the cluster state in a process that a reload has replaced, and whose agent has therefore stopped.
//!
//! Such a process may run for days. It applies new versions to the apps that still have clients, closes sessions where the
//! agent would, and unloads the rest. Its ports keep their table of hosts, so once that is outdated it takes no further request.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::{GenerationStatus, Phase, Proxy};
use flotilla_raft_store::{App, Desired, Fleet, LastKnownGood, NodeId};
use flotilla_spec::AppName;

use super::{
    GenerationKey,
    claims::{self, Claims},
    drain::{self, DrainMode},
    paused_apps::PausedAppUpdater,
    plan,
};
use crate::{balancer::leaving::has_only_moved, security::teams};

/// Returns what a replaced process needs of the cluster state.
pub fn view(LastKnownGood { identity, fleet }: &LastKnownGood) -> Fleet {
    let mut view = fleet.node_view(identity.node);
    // Their certificates are large, and the view is sent after every change.
    view.domains = Default::default();
    // The apps of other nodes show whether an app has moved or was deleted.
    for (name, app) in &fleet.apps {
        if let Some(serving) = app.serving.filter(|_| !view.apps.contains_key(name)) {
            let key = (name.clone(), serving);
            view.generations.extend(fleet.generations.get(&key).map(|record| (key, record.clone())));
            view.apps.insert(name.clone(), Arc::new(App { history: Default::default(), ..App::clone(app) }));
        }
    }
    view
}

pub struct ReplacedApps {
    proxy: Proxy,
    pub updater: PausedAppUpdater,
    /// The [`view`] that was applied last.
    applied: LastKnownGood,
    /// A later state no longer has the `rollout.drain` of an app that is deleted.
    drain_timeouts: BTreeMap<AppName, Duration>,
    claims_at_reload: Claims,
    has_outdated_hosts: bool,
    drain: DrainMode,
}

/// What becomes of a loaded generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Keep,
    /// It was superseded, or its app has moved to another node: its sessions run to their end.
    Drain,
    /// Its app was deleted or may not run here: its sessions end after `rollout.drain`.
    Close,
}

impl ReplacedApps {
    pub fn new(proxy: Proxy, updater: PausedAppUpdater, at_reload: &LastKnownGood) -> Self {
        let (me, fleet) = (at_reload.identity.node, Arc::new(view(at_reload)));
        let mut this = Self {
            proxy,
            claims_at_reload: all_claims(&fleet, me, &updater),
            updater,
            drain: drain_mode(&fleet, me),
            applied: LastKnownGood { identity: at_reload.identity.clone(), fleet },
            drain_timeouts: BTreeMap::new(),
            has_outdated_hosts: false,
        };
        this.note_drain_timeouts();
        this
    }

    pub fn applied(&self) -> &LastKnownGood {
        &self.applied
    }

    /// Applies a newer [`view`].
    pub async fn follow(&mut self, view: Fleet) {
        let mut identity = self.applied.identity.clone();
        // The node may have rejoined, or followed a recovery. The view has only its own assignments.
        identity.node =
            view.assignments.keys().next().copied().unwrap_or(view.recovery.current_id(identity.node));
        identity.cluster = view.cluster.id.clone();
        let (me, newer) = (identity.node, LastKnownGood { identity, fleet: Arc::new(view) });
        // The other modes would end the graceful close that the reload has begun.
        if let wanted @ DrainMode::ForceClose { .. } = drain_mode(&newer.fleet, me) {
            drain::apply(&self.proxy, wanted, &mut self.drain);
        }
        if newer.fleet.teams != self.applied.fleet.teams {
            self.proxy.set_groups(teams::groups(&newer.fleet));
        }
        self.updater.follow(&self.applied, &newer).await;
        self.has_outdated_hosts = all_claims(&newer.fleet, me, &self.updater) != self.claims_at_reload;
        self.applied = newer;
        self.note_drain_timeouts();
        self.release_generations();
    }

    /// Unloads the apps without clients, and refuses further requests for those that are not current. Call it only once the
    /// connections that were idle at the reload are closed.
    pub fn retire_apps(&self) {
        let LastKnownGood { identity, fleet } = &self.applied;
        let loaded = self.proxy.status();
        let is_current = |status: &&GenerationStatus| {
            let Some((app, generation)) = plan::key(status) else { return false };
            status.phase == Phase::Serving
                && fleet.traffic(identity.node, &app).is_some_and(|traffic| traffic.share_of(generation) > 0)
        };
        let current = BTreeSet::from_iter(loaded.iter().filter(is_current).map(|status| &*status.app));
        self.proxy.retire_apps(|app| self.has_outdated_hosts || !current.contains(app));
    }

    fn note_drain_timeouts(&mut self) {
        let loaded = self.proxy.apps();
        let apps = loaded.iter().filter_map(|app| self.applied.fleet.apps.get(&AppName::parse(app).ok()?));
        self.drain_timeouts.extend(apps.map(|app| (app.spec.name.clone(), app.spec.rollout.drain)));
    }

    fn release_generations(&self) {
        let (view, me) = (&self.applied.fleet, self.applied.identity.node);
        let mut closed = BTreeSet::new();
        for status in self.proxy.status() {
            let Some(key) = plan::key(&status) else { continue };
            let (app, generation) = (&*status.app, status.generation);
            let _already_removed = match fate(view, me, &key, status.phase) {
                Fate::Keep => Ok(()),
                // While it is loaded, `app pause` counts its sessions.
                Fate::Drain if status.pins > 0 || status.phase == Phase::Serving => {
                    self.proxy.drain(app, generation)
                }
                Fate::Drain => self.proxy.remove(app, generation, None),
                Fate::Close => {
                    closed.insert(status.app.clone());
                    self.proxy.remove(app, generation, self.drain_timeouts.get(&key.0).copied())
                }
            };
        }
        let assignments = view.assignments.values().flatten();
        let kept = assignments.filter(|(_, assignment)| assignment.desired != Desired::Remove);
        let ports = kept.flat_map(|((app, _), it)| it.ports.iter().map(move |port| (app.as_str(), *port)));
        let ports = BTreeSet::from_iter(ports);
        let kept = BTreeSet::from_iter(ports.iter().map(|(app, _)| *app));
        self.proxy.drain_removed_ports(|app, port| {
            closed.contains(app) || kept.contains(app) && !ports.contains(&(app, port))
        });
    }
}

fn fate(view: &Fleet, me: NodeId, (app, generation): &GenerationKey, phase: Phase) -> Fate {
    let desired = view.assignment(me, app, *generation).map(|assignment| assignment.desired);
    if view.assignments_of(me, app).all(|(_, assignment)| assignment.desired == Desired::Remove) {
        return if has_only_moved(view, me, app, *generation) { Fate::Drain } else { Fate::Close };
    }
    // One that serves although it should not has no successor here, and its sessions still need its health checks.
    if phase == Phase::Serving || desired.is_some_and(|desired| desired <= Desired::Serve) {
        Fate::Keep
    } else {
        Fate::Drain
    }
}

fn all_claims(view: &Fleet, me: NodeId, updater: &PausedAppUpdater) -> Claims {
    let mut all = claims::changed(view, &Fleet::default(), me, &updater.settings, |_| false);
    all.retain(|_, claims| !claims.is_empty());
    all
}

fn drain_mode(fleet: &Fleet, node: NodeId) -> DrainMode {
    drain::desired_mode(fleet.members.get(&node).map(AsRef::as_ref))
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{
        Change, GenerationId, Identity,
        codec::{decode_fleet, encode_fleet},
    };

    use super::*;
    use crate::{balancer::testing::Scenario, testing::app};

    #[test]
    fn sessions_end_early_only_with_their_app() {
        let (mut scenario, [here, elsewhere]) = (Scenario::default(), [NodeId(1), NodeId(2)]);
        let check = |scenario: &Scenario, node, generation: GenerationId, phase, expected| {
            let fleet = Arc::new(scenario.log.fleet.clone());
            let (cluster, cluster_name) = (fleet.cluster.id.clone(), String::new());
            let identity = Identity { cluster, cluster_name, node, node_name: String::new() };
            let view = decode_fleet(&encode_fleet(&view(&LastKnownGood { identity, fleet }))).unwrap();
            assert_eq!(fate(&view, node, &(app("web"), generation), phase), expected);
        };
        let first = scenario.apply("web", "80", r#","placement":{"replicas":1}"#, &[here]);
        scenario.roll_out("web");
        check(&scenario, here, first, Phase::Serving, Fate::Keep);
        check(&scenario, elsewhere, first, Phase::Serving, Fate::Drain);
        scenario.apply("web", "80", r#","placement":{"replicas":1},"description":"new""#, &[here]);
        scenario.roll_out("web");
        check(&scenario, here, first, Phase::Prepared, Fate::Drain);
        check(&scenario, here, first, Phase::Serving, Fate::Keep);
        scenario.log.apply(Change::DeleteApp { app: app("web"), if_version: None }).unwrap();
        check(&scenario, elsewhere, first, Phase::Draining, Fate::Close);
    }
}
