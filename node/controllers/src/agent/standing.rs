//! Derives from a node's own reports how its apps stand in the load balancers. Performs no I/O.

use std::{collections::BTreeMap, time::Duration};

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
    /// When each app that is rising became able to respond.
    rising: BTreeMap<AppName, Instant>,
    delay: Duration,
}

impl Standing {
    pub(crate) fn new(delay: Duration) -> Self {
        Self { impaired: ImpairedApps::default(), rising: BTreeMap::new(), delay }
    }

    /// Returns the apps that are marked as rising, although `balancer_delay` has passed.
    pub(super) fn risen(&self, now: Instant) -> impl Iterator<Item = &AppName> {
        self.rising.iter().filter(move |(_, since)| now - **since >= self.delay).map(|(app, _)| app)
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
        let mut down_pools = targets.map(|targets| targets.down_pools()).unwrap_or_default();
        // Like a pool, a probe may stand for only a part of the app.
        let probes = main.into_iter().flat_map(|(_, report)| &report.probes);
        down_pools.extend(probes.filter(|one| is_unready(one)).map(|one| format!("probe:{}", one.name)));
        let was_up = self.impaired.down_pools.remove(app).is_none_or(|before| before.is_subset(&down_pools))
            && !self.impaired.outdated.contains(app)
            && previous.is_none_or(|all| all.range(app_range(app)).any(|(_, report)| responds(report)));
        if !down_pools.is_empty() {
            self.impaired.down_pools.insert(app.clone(), down_pools);
        }
        set(&mut self.impaired.down, app, is_down);
        set(&mut self.impaired.outdated, app, is_outdated);
        let is_up = is_assigned && !is_down && !is_outdated;
        let since = if was_up { self.rising.remove(app) } else { self.rising.remove(app).or(Some(now)) };
        if let Some(since) = since.filter(|since| is_up && now - *since < self.delay) {
            self.rising.insert(app.clone(), since);
            reports.iter_mut().for_each(|(_, report)| report.is_rising = true);
        }
    }
}

fn set(apps: &mut OrdSet<AppName>, app: &AppName, is_member: bool) {
    match (is_member, apps.contains(app)) {
        (true, false) => drop(apps.insert(app.clone())),
        (false, true) => drop(apps.remove(app)),
        (true, true) | (false, false) => {}
    }
}
