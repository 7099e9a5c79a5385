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
    /// Until when the loss of a pool is not reported, because other nodes may not have checked it since.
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

    /// Returns the apps that are marked as rising, although their time has passed.
    pub(super) fn risen(&self, now: Instant) -> impl Iterator<Item = &AppName> {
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
        let is_current = |id| fleet.assignment(me, app, id).is_some_and(|own| own.desired == Desired::Serve);
        let is_down = is_assigned && !reports.iter().any(|(_, report)| responds(report));
        let is_outdated = is_assigned
            && !is_down
            && !reports.iter().any(|(id, report)| report.percent > 0 && is_current(*id));
        let main =
            reports.iter().filter(|(_, one)| is_assigned && responds(one)).max_by_key(|(_, one)| one.percent);
        let targets = main.and_then(|(id, report)| withdrawal::targets(fleet, &(app.clone(), *id), report));
        let mut down = targets.map(|targets| targets.down()).unwrap_or_default();
        // Like a pool, a probe may stand for only a part of the app.
        let probes = main.into_iter().flat_map(|(_, report)| &report.probes);
        down.extend(probes.filter(|one| is_unready(one)).map(|one| Dependency::Probe(one.name.clone())));
        let files = targets.iter().flat_map(|targets| targets.missing_files()).map(str::to_owned);
        let down_pools: BTreeSet<_> = down.iter().map(Dependency::to_string).chain(files).collect();
        let was_up = self.impaired.down_pools.get(app).is_none_or(|before| before.is_subset(&down_pools))
            && !self.impaired.outdated.contains(app)
            && previous.is_none_or(|all| all.range(app_range(app)).any(|(_, report)| responds(report)));
        let is_up = is_assigned && !is_down && !is_outdated;
        let mut rising = self.rising.remove(app).max((is_up && !was_up).then(|| now + self.delay));
        let mut unconfirmed = self.unconfirmed.remove(app);
        for (id, report) in reports.iter().filter(|(_, report)| report.percent > 0) {
            let key = (app.clone(), *id);
            let Some((before, record)) = previous
                .and_then(|all| all.get(&key))
                .filter(|before| before.targets != report.targets)
                .zip(fleet.generations.get(&key))
            else {
                continue;
            };
            for pool in record.spec.pools() {
                // Each node checks at another moment, with jitter. One with clients checks sooner while a pool is down.
                let after_checks = |count| Some(now + pool.check.interval * count + pool.check.interval / 2);
                match [&**before, report].map(|report| passes_checks(report, pool.name)) {
                    [Some(false), None | Some(true)] => rising = rising.max(after_checks(pool.check.rise)),
                    // With a higher `fall`, the others have failed a check by now, and report that as rising.
                    [Some(true), Some(false)] if pool.check.fall <= 1 => {
                        unconfirmed = unconfirmed.or(after_checks(1))
                    }
                    _ => {}
                }
            }
        }
        let rising = rising.filter(|until| is_assigned && now < *until);
        let unconfirmed = unconfirmed.filter(|until| is_assigned && now < *until);
        self.rising.extend(rising.map(|until| (app.clone(), until)));
        self.unconfirmed.extend(unconfirmed.map(|until| (app.clone(), until)));
        reports
            .iter_mut()
            .for_each(|(_, report)| report.is_rising |= is_up && rising.is_some() || unconfirmed.is_some());
        set(&mut self.impaired.outdated, app, is_outdated);
        if unconfirmed.is_none() {
            set(&mut self.impaired.down, app, is_down);
            self.impaired.down_pools.remove(app);
            self.impaired.down_pools.extend((!down_pools.is_empty()).then(|| (app.clone(), down_pools)));
        }
    }
}

/// Whether any endpoint of a pool is up; `None` if none has been checked, or one has passed fewer than `rise` checks.
fn passes_checks(report: &GenerationReport, pool: &str) -> Option<bool> {
    let checked = report
        .targets
        .iter()
        .filter(|one| one.dependency.pool() == Some(pool) && one.endpoints > 0 && !one.is_pending());
    checked.map(|target| target.available > 0).max()
}

fn set(apps: &mut OrdSet<AppName>, app: &AppName, is_member: bool) {
    match (is_member, apps.contains(app)) {
        (true, false) => drop(apps.insert(app.clone())),
        (false, true) => drop(apps.remove(app)),
        (true, true) | (false, false) => {}
    }
}
