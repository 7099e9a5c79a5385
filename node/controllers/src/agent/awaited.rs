//! Tracks the apps that this node should serve and does not, and what that means for their ports. Performs no I/O.
//!
//! A node gets its apps one by one: after a start it loads them in the order of their names, and after a join or an
//! undrain the leader assigns them one at a time. If a shared port accepted connections as soon as its first app was
//! loaded, clients of the other apps would get a 404 or a TLS alert. While the port stays closed, clients connect to
//! another node or, during a hot restart, to the old process.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_raft_store::{Fleet, GenerationId, NodeId, PortId};
use flotilla_spec::{AppName, Replicas};
use tokio::time::Instant;

use crate::{balancer::readiness::ports_of, cluster::eligibility::may_run};

/// How long a shared port stays closed for an app that the leader has not assigned. There may be no leader, or no free
/// port for the app.
const ASSIGNMENT_WAIT: Duration = Duration::from_secs(30);
/// How long a node waits for the first lookups of an app's targets. The limit keeps one unresponsive source from
/// blocking traffic to all apps.
const FIRST_LOOKUP_WAIT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct AwaitedApps(BTreeMap<AppName, AwaitedApp>);

struct AwaitedApp {
    ports: Vec<PortId>,
    stage: Stage,
    since: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Unassigned,
    Loading,
    /// The app serves, but may have no endpoint yet.
    Resolving,
    Failed,
}

impl AwaitedApps {
    /// Follows a change of the fleet for an app that does not serve on this node. While the node is starting, every app
    /// that it is assigned is awaited. Later that holds only for apps that already serve on the other nodes, so that
    /// adding an app takes no port out of the load balancers.
    pub(super) fn track(
        &mut self,
        fleet: &Fleet,
        me: NodeId,
        app: &AppName,
        is_starting: bool,
        now: Instant,
    ) {
        let assigned = fleet
            .newest_serving_generation(me, app)
            .map(|generation| assigned_ports(fleet, me, app, generation));
        let required = required_ports(fleet, me, app);
        match (assigned, required, self.0.get(app).map(|awaited| awaited.stage)) {
            (Some(_), _, Some(Stage::Resolving | Stage::Failed)) => {}
            (Some(ports), required, stage) if is_starting || required.is_some() || stage.is_some() => {
                self.set(app, ports, Stage::Loading, now);
            }
            (None, Some(ports), _) => self.set(app, ports, Stage::Unassigned, now),
            (Some(_) | None, _, _) => drop(self.0.remove(app)),
        }
    }

    pub(super) fn contains(&self, app: &AppName) -> bool {
        self.0.contains_key(app)
    }

    /// Records that the node has processed the assignments of these apps, whether it accepted or rejected them.
    pub(super) fn mark_loaded(&mut self, apps: &BTreeSet<AppName>, now: Instant) {
        for app in apps {
            if let Some(awaited) = self.0.get_mut(app).filter(|awaited| awaited.stage == Stage::Loading) {
                (awaited.stage, awaited.since) = (Stage::Resolving, now);
            }
        }
    }

    /// Records the state of an app in the proxy. `failed_ports` are those that it should serve and does not.
    pub(super) fn observe(
        &mut self,
        app: &AppName,
        failed_ports: Vec<PortId>,
        is_resolving: bool,
        now: Instant,
    ) {
        match self.0.get(app).map(|awaited| (awaited.stage, awaited.since)) {
            Some((Stage::Unassigned | Stage::Loading, _)) => {}
            Some(_) | None if !failed_ports.is_empty() => self.set(app, failed_ports, Stage::Failed, now),
            Some((Stage::Resolving, since)) if is_resolving && now - since < FIRST_LOOKUP_WAIT => {}
            Some((Stage::Resolving | Stage::Failed, _)) => drop(self.0.remove(app)),
            None => {}
        }
    }

    /// Returns the apps whose wait for their first lookups ends by time.
    pub(super) fn resolving(&self) -> impl Iterator<Item = &AppName> {
        self.0.iter().filter(|(_, awaited)| awaited.stage == Stage::Resolving).map(|(app, _)| app)
    }

    /// Returns the ports that must not start to accept connections, because another app would open them too early.
    pub(super) fn deferred_ports(&self, fleet: &Fleet, me: NodeId, now: Instant) -> BTreeSet<u16> {
        let is_shared = |app: &AppName, port: PortId| {
            fleet.ports.get(&(me, port)).is_some_and(|owners| owners.apps.iter().any(|owner| owner != app))
        };
        let unloaded = self.0.iter().filter(|(_, awaited)| awaited.is_coming(now));
        let ports = unloaded
            .flat_map(|(app, awaited)| awaited.ports.iter().filter(move |port| is_shared(app, **port)));
        ports.map(|port| port.number).collect()
    }

    pub(super) fn incomplete_ports(&self) -> BTreeSet<PortId> {
        self.0.values().flat_map(|awaited| &awaited.ports).copied().collect()
    }

    /// Says what the node as a whole is still waiting for, if anything.
    pub(super) fn reason(&self, now: Instant) -> Option<&'static str> {
        if self.0.values().any(|awaited| awaited.is_coming(now)) {
            return Some("has not loaded all of its apps yet");
        }
        self.resolving().next().map(|_| "has not resolved all of its targets yet")
    }

    fn set(&mut self, app: &AppName, ports: Vec<PortId>, stage: Stage, now: Instant) {
        let same = self.0.get(app).filter(|awaited| awaited.stage == stage);
        let since = same.map_or(now, |awaited| awaited.since);
        self.0.insert(app.clone(), AwaitedApp { ports, stage, since });
    }
}

impl AwaitedApp {
    fn is_coming(&self, now: Instant) -> bool {
        match self.stage {
            Stage::Loading => true,
            Stage::Unassigned => now - self.since < ASSIGNMENT_WAIT,
            Stage::Resolving | Stage::Failed => false,
        }
    }
}

pub(super) fn assigned_ports(
    fleet: &Fleet,
    me: NodeId,
    app: &AppName,
    generation: GenerationId,
) -> Vec<PortId> {
    let (Ok(record), Some(assignment)) =
        (fleet.generation(app, generation), fleet.assignment(me, app, generation))
    else {
        return Vec::new();
    };
    record
        .spec
        .listen
        .iter()
        .zip(&assignment.ports)
        .flat_map(|(listen, port)| ports_of(listen, *port))
        .collect()
}

/// Returns the fixed ports of an app that serves on all nodes like this one; `None` for any other app.
fn required_ports(fleet: &Fleet, me: NodeId, app: &AppName) -> Option<Vec<PortId>> {
    let spec = fleet.serving_spec(fleet.apps.get(app).filter(|app| !app.deleted)?)?;
    let is_required = fleet.replicas(spec) == Replicas::All && may_run(fleet, spec, me, false);
    let fixed = spec.listen.iter().filter(|listen| listen.port != 0);
    is_required.then(|| fixed.flat_map(|listen| ports_of(listen, listen.port)).collect())
}

#[cfg(test)]
mod tests;
