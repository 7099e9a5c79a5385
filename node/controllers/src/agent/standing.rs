//! Derives from a node's own reports how its apps stand in the load balancers. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_proxy::Dependency;
use flotilla_raft_store::{Desired, Fleet, GenerationId, NodeId};
use flotilla_spec::AppName;
use imbl::OrdSet;
use tokio::time::Instant;

use super::{app_range, probe::is_unready};
use crate::{
    cluster::observed::{GenerationReport, Generations, ImpairedApps, Readiness},
    withdrawal,
};

pub(crate) struct Standing {
    pub impaired: ImpairedApps,
    /// Until when each app is rising.
    rising: BTreeMap<AppName, Instant>,
    /// When each app that has lost its targets counts as down. By then the other nodes have checked them too.
    unconfirmed: BTreeMap<AppName, Instant>,
    delay: Duration,
}

impl Standing {
    pub(crate) fn new(delay: Duration) -> Self {
        Self {
            impaired: ImpairedApps::default(),
            rising: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            delay,
        }
    }

    /// Returns the apps whose standing changes because their time has passed.
    pub(super) fn due(&self, now: Instant) -> impl Iterator<Item = &AppName> {
        self.rising
            .iter()
            .chain(&self.unconfirmed)
            .filter(move |(_, until)| now >= **until)
            .map(|(app, _)| app)
    }

    /// Records the new `reports` of an app's generations, and marks them if the app is rising. `previous` is `None`
    /// while the node loads its first apps, and so is rising as a whole.
    pub(crate) fn update(
        &mut self,
        (fleet, me): (&Fleet, NodeId),
        app: &AppName,
        previous: Option<&Generations>,
        reports: &mut [(GenerationId, GenerationReport)],
        now: Instant,
    ) {
        let responds =
            |report: &GenerationReport| report.readiness == Readiness::Serving && report.can_respond;
        let is_assigned = fleet.newest_serving_generation(me, app).is_some();
        let is_down = is_assigned && !reports.iter().any(|(_, report)| responds(report));
        let stable = fleet.apps.get(app).and_then(|record| record.serving);
        let is_current = |id| {
            Some(id) == stable
                || fleet.assignment(me, app, id).is_some_and(|own| own.desired == Desired::Serve)
        };
        let serves_current =
            reports.iter().filter(|(_, one)| one.percent > 0).map(|(id, _)| is_current(*id)).max();
        let cannot_start =
            || reports.iter().any(|(id, one)| one.readiness == Readiness::Rejected && is_current(*id));
        let is_outdated = is_assigned && serves_current.map_or_else(cannot_start, |is_current| !is_current);
        let main =
            reports.iter().filter(|(_, one)| is_assigned && responds(one)).max_by_key(|(_, one)| one.percent);
        let targets = main.and_then(|(id, report)| withdrawal::targets(fleet, &(app.clone(), *id), report));
        let mut down = targets.map(|targets| targets.down()).unwrap_or_default();
        // Like a pool, a probe may stand for only a part of the app.
        let probes = main.into_iter().flat_map(|(_, report)| &report.probes);
        down.extend(probes.filter(|one| is_unready(one)).map(|one| Dependency::Probe(one.name.clone())));
        let files = targets.iter().flat_map(|targets| targets.missing_files()).map(str::to_owned);
        let down_pools: BTreeSet<_> = down.iter().map(Dependency::to_string).chain(files).collect();
        let responded = previous.map(|all| all.range(app_range(app)).any(|(_, report)| responds(report)));
        let rises = !is_down && responded == Some(false);
        let rising = self.rising.remove(app).max(rises.then(|| now + self.delay));
        let rising = rising.filter(|until| is_assigned && !is_down && now < *until);
        let confirmed_at = || {
            let spec = &fleet.generation(app, fleet.newest_serving_generation(me, app)?).ok()?.spec;
            // Each node checks at another moment, with jitter.
            Some(now + spec.pools().map(|pool| pool.check.interval).max()? * 3 / 2)
        };
        let fails = is_down && responded == Some(true);
        let unconfirmed = self.unconfirmed.remove(app).or_else(|| fails.then(confirmed_at).flatten());
        let unconfirmed = unconfirmed.filter(|until| is_down && now < *until);
        self.rising.extend(rising.map(|until| (app.clone(), until)));
        self.unconfirmed.extend(unconfirmed.map(|until| (app.clone(), until)));
        reports.iter_mut().for_each(|(_, report)| report.is_rising |= rising.is_some());
        set(&mut self.impaired.outdated, app, is_outdated);
        set(&mut self.impaired.down, app, is_down && unconfirmed.is_none());
        self.impaired.down_pools.remove(app);
        self.impaired.down_pools.extend((!down_pools.is_empty()).then(|| (app.clone(), down_pools)));
    }
}

fn set(apps: &mut OrdSet<AppName>, app: &AppName, is_member: bool) {
    match (is_member, apps.contains(app)) {
        (true, false) => drop(apps.insert(app.clone())),
        (false, true) => drop(apps.remove(app)),
        (true, true) | (false, false) => {}
    }
}
