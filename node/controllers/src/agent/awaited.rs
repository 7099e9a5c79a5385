//! Tracks the apps that this node should serve and does not, and what that means for their ports. Performs no I/O.
//!
//! A node gets its apps one by one: after a start it loads them in the order of their names, and after a join or an
//! undrain the leader assigns them one at a time. If a shared port accepted connections as soon as its first app was
//! loaded, clients of the other apps would get a 404 or a TLS alert, and before the first health checks a 503. While the port stays closed, clients connect to
//! another node or, during a hot restart, to the old process.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_proxy::{Dependency, Phase, Resolution, TargetStatus};
use flotilla_raft_store::{Fleet, GenerationId, NodeId, PortId};
use flotilla_spec::{AppName, BundleId, Replicas};
use tokio::time::Instant;

use super::{app_range, plan::target_reports};
use crate::{
    balancer::{
        local::Lag,
        readiness::{fixed_ports, ports_of},
    },
    cluster::{
        eligibility::{has_port, may_run, shares_a_port},
        observed::{Readiness, RunningState},
    },
    withdrawal::Targets,
};

/// How long a shared port stays closed for an app that the leader has not assigned. There may be no leader, or no free
/// port for the app.
const ASSIGNMENT_WAIT: Duration = Duration::from_secs(30);
/// How long a node waits for the first lookups and health checks of an app's targets. The limit keeps one unresponsive
/// source from blocking traffic to all apps.
const FIRST_CHECK_WAIT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct AwaitedApps {
    apps: BTreeMap<AppName, AwaitedApp>,
    /// How many bytes of bundles the node has received, and when that last changed.
    received: Option<(u64, Instant)>,
}

struct AwaitedApp {
    ports: Vec<PortId>,
    stage: Stage,
    since: Instant,
    /// Whether balancers send the node the app's clients together with those of the other apps on its ports.
    is_expected: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Unassigned,
    Loading,
    /// The app serves, but has no endpoint yet.
    Warming,
}

/// What a loaded app still needs before it gets clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pending {
    /// A first lookup, health check or fetch of keys.
    Check,
    /// A change that the node has missed. If its targets are down, the possibility of one is enough.
    CatchUp,
    /// Its targets are down.
    Target,
    /// A bundle, however large. The wait ends when no more of it arrives.
    Bundle,
}

impl Pending {
    pub(crate) fn of(
        fleet: &Fleet,
        name: &AppName,
        generation: GenerationId,
        status: &[TargetStatus],
        lag: Lag,
    ) -> Option<Self> {
        let app = fleet.apps.get(name)?;
        if lag == Lag::Known || app.serving > Some(generation) {
            return Some(Self::CatchUp);
        }
        // A backup must not get the clients of a primary whose lookup or check is slower.
        if is_unchecked(status) {
            return Some(Self::Check);
        }
        let spec = &fleet.generation(name, generation).ok()?.spec;
        let targets = Targets { app, spec, reports: &target_reports(spec, status) };
        let is_lacking = targets.unavailable().next().is_some() || targets.missing_files().next().is_some();
        is_lacking.then_some(if lag == Lag::Possible { Self::CatchUp } else { Self::Target })
    }
}

impl AwaitedApps {
    /// Follows a change of the fleet for an app that does not serve on this node. While the node is starting, every app
    /// that it is assigned is expected. Later that holds only for apps that already serve on all other nodes, so that
    /// adding an app takes no port out of the load balancers.
    pub(crate) fn track(
        &mut self,
        fleet: &Fleet,
        me: NodeId,
        app: &AppName,
        is_starting: bool,
        now: Instant,
    ) {
        let generation = fleet.newest_serving_generation(me, app);
        let (required, known) = (required_ports(fleet, me, app), self.apps.get(app));
        let is_expected = is_starting || required.is_some() || known.is_some_and(|known| known.is_expected);
        // A rollout has checked the targets of its generation before it assigns it to serve.
        let is_placed = || fleet.apps.get(app).is_some_and(|record| record.serving == generation);
        let (stage, ports) = match (generation, required) {
            // Without an assignment it may still serve as a stand-in.
            (Some(_), _) | (None, None) if known.is_some_and(|known| known.stage == Stage::Warming) => return,
            (Some(generation), _) if is_expected || is_placed() => {
                (Stage::Loading, assigned_ports(fleet, me, app, generation))
            }
            (None, Some(ports)) => (Stage::Unassigned, ports),
            (Some(_) | None, _) => return drop(self.apps.remove(app)),
        };
        let since = known.filter(|known| known.stage == stage).map_or(now, |known| known.since);
        self.apps.insert(app.clone(), AwaitedApp { ports, stage, since, is_expected });
    }

    pub(crate) fn contains(&self, app: &AppName) -> bool {
        self.apps.contains_key(app)
    }

    pub(crate) fn is_warming(&self, app: &AppName) -> bool {
        self.apps.get(app).is_some_and(|awaited| awaited.stage == Stage::Warming)
    }

    /// Records how many bytes of bundles the node has received so far.
    pub(super) fn observe_received(&mut self, bytes: u64, now: Instant) {
        if self.received.is_none_or(|(known, _)| known != bytes) {
            self.received = Some((bytes, now));
        }
    }

    /// Records that the node has processed the assignments of an app, whether it accepted or rejected them. An app that
    /// has failed is no longer awaited, so that it does not keep the others from their port.
    pub(crate) fn observe(
        &mut self,
        app: &AppName,
        is_serving: bool,
        pending: Option<Pending>,
        now: Instant,
    ) {
        let Some(awaited) = self.apps.get_mut(app) else { return };
        match awaited.stage {
            Stage::Unassigned if !is_serving => return,
            Stage::Unassigned | Stage::Loading => (awaited.stage, awaited.since) = (Stage::Warming, now),
            Stage::Warming => {}
        }
        let limit = match pending {
            Some(Pending::Check | Pending::CatchUp) => FIRST_CHECK_WAIT,
            Some(Pending::Bundle) => {
                self.received.map_or(Duration::ZERO, |(_, at)| at.saturating_duration_since(awaited.since))
                    + FIRST_CHECK_WAIT
            }
            // An app that is moving here may work where it comes from, and the leader then tries another node.
            Some(Pending::Target) if !awaited.is_expected => FIRST_CHECK_WAIT,
            Some(Pending::Target) | None => Duration::ZERO,
        };
        if now - awaited.since >= limit {
            self.apps.remove(app);
        }
    }

    /// Returns the apps whose wait may end by time.
    pub(super) fn timed(&self, now: Instant) -> impl Iterator<Item = &AppName> {
        self.coming(now).map(|(app, _)| app)
    }

    /// Returns the ports that must not start to accept connections, because a client would arrive before its app.
    pub(crate) fn deferred_ports(&self, fleet: &Fleet, me: NodeId, now: Instant) -> BTreeSet<u16> {
        let is_shared = |app: &AppName, port: PortId| {
            fleet.ports.get(&(me, port)).is_some_and(|owners| owners.apps.iter().any(|owner| owner != app))
        };
        let ports = self.coming(now).flat_map(|(app, awaited)| {
            awaited
                .ports
                .iter()
                .filter(move |port| awaited.stage != Stage::Unassigned || is_shared(app, **port))
        });
        ports.map(|port| port.number).collect()
    }

    pub(crate) fn incomplete_ports(&self, now: Instant) -> BTreeSet<PortId> {
        let expected = self.coming(now).filter(|(_, awaited)| awaited.is_expected);
        expected.flat_map(|(_, awaited)| &awaited.ports).copied().collect()
    }

    /// Says what the node as a whole is still waiting for, if anything.
    pub(crate) fn reason(&self, now: Instant) -> Option<&'static str> {
        let expected = self.coming(now).filter(|(_, awaited)| awaited.is_expected);
        expected.map(|(_, awaited)| awaited.stage == Stage::Warming).min().map(
            |is_warming| match is_warming {
                true => "has not resolved and checked all of its targets yet",
                false => "has not loaded all of its apps yet",
            },
        )
    }

    /// Returns the apps that should serve here and that the leader has not assigned.
    pub(super) fn unassigned(&self) -> impl Iterator<Item = &AppName> {
        self.apps.iter().filter(|(_, awaited)| awaited.stage == Stage::Unassigned).map(|(app, _)| app)
    }

    fn coming(&self, now: Instant) -> impl Iterator<Item = (&AppName, &AwaitedApp)> {
        self.apps
            .iter()
            .filter(move |(_, one)| one.stage != Stage::Unassigned || now - one.since < ASSIGNMENT_WAIT)
    }
}

pub(super) fn is_unchecked(status: &[TargetStatus]) -> bool {
    status.iter().any(|one| one.resolution == Resolution::Pending || one.has_unchecked_endpoint())
}

pub(super) fn lacks_bundle(status: &[TargetStatus]) -> bool {
    status.iter().any(|one| one.dependency == Dependency::Files && one.target.parse::<BundleId>().is_ok())
}

/// Whether a generation would get the clients of a port that opens now. While none serves, one that is leaving does.
pub(crate) fn gets_clients(phase: Phase, does_any_serve: bool) -> bool {
    match phase {
        Phase::Prepared => false,
        Phase::Serving => true,
        Phase::Draining | Phase::Removing => !does_any_serve,
    }
}

/// Whether a change of an app may make this node start it: it does not serve, or it cannot respond and is assigned a
/// generation that no rollout has checked here. An app that has failed to start is retried without being awaited.
pub(crate) fn needs_start(fleet: &Fleet, me: NodeId, running: &RunningState, app: &AppName) -> bool {
    let reports = running.generations.range(app_range(app)).map(|(_, report)| report);
    let is_unchecked = |generation| !running.generations.contains_key(&(app.clone(), generation));
    match reports
        .filter(|report| report.readiness == Readiness::Serving)
        .map(|report| report.can_respond)
        .max()
    {
        None => !running.unserved.contains_key(app),
        Some(false) => fleet.newest_serving_generation(me, app).is_some_and(is_unchecked),
        Some(true) => false,
    }
}

fn assigned_ports(fleet: &Fleet, me: NodeId, app: &AppName, generation: GenerationId) -> Vec<PortId> {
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

/// Returns the fixed ports of an app whose clients this node gets, because the app runs on all nodes like this one, or
/// the node has one of its ports; `None` for any other app.
pub(super) fn required_ports(fleet: &Fleet, me: NodeId, app: &AppName) -> Option<Vec<PortId>> {
    let spec = fleet.serving_spec(fleet.apps.get(app).filter(|app| !app.deleted)?)?;
    let is_required = may_run(fleet, spec, me, false)
        && (fleet.replicas(spec) == Replicas::All || shares_a_port(fleet, spec, me));
    is_required.then(|| fixed_ports(spec).collect())
}

/// Whether the change of an app between two fleets gives this node a port that other apps share, or takes one away.
pub(super) fn opens_or_closes_shared_port(fleets: [&Fleet; 2], me: NodeId, app: &AppName) -> bool {
    let [before, after] = fleets;
    let Some(record) = after.apps.get(app) else { return false };
    after.specs_in_use(record).flat_map(|spec| fixed_ports(spec)).any(|port| {
        let mut owners = after.members.keys().filter_map(|node| after.ports.get(&(*node, port)));
        has_port(before, me, port, None) != has_port(after, me, port, None)
            && owners.any(|owners| owners.apps.iter().any(|owner| owner != app))
    })
}

#[cfg(test)]
mod tests;
