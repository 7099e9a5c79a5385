//! Plans how the apps and balancers of a backup come back. PURE: two fleets in, changes out.
//!
//! The plan finds out what would happen by doing it on a copy. Members, their ids and what the fleet has made since
//! are left alone, so a backup of another cluster can be used, and so can a cluster that has only one node yet: what
//! cannot come back now is named, and comes back when the same is asked again later.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_raft_store::{
    App, AppChanged, ApplyApp, Balancer, BalancerKind, Blob, Change, Command, Fleet, GenerationId,
    HistoryEntry, Level, NodeId, Outcome, Reply, RestoreApp, RolloutState, Scale, ScaledBy, TargetOrder,
    Timestamp,
};
use flotilla_spec::{AppName, AppSpec};

use crate::rollout::pace;

mod keys;

/// Approximate size of a change in bytes, so that it fits into one log entry.
const CHANGE_BYTES: usize = 512 << 10;

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The changes to make, in this order.
    pub(super) changes: Vec<Change>,
    pub(super) apps: Vec<AppChanged>,
    pub(super) balancers: Vec<String>,
    /// The secrets, certificates and settings of authorities that come back, in words.
    pub(super) keys: Vec<String>,
    pub(super) missing: Vec<Missing>,
    /// Apps that only the fleet has, which are left alone.
    pub(super) kept: Vec<AppName>,
}

/// Something that does not come back, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Missing {
    pub(super) what: String,
    pub(super) why: String,
}

/// The version of an app that a backup brings back.
pub(super) struct Version<'a> {
    pub(super) spec: &'a Arc<AppSpec>,
    pub(super) number: u64,
    pub(super) past: Vec<HistoryEntry>,
}

/// Finds the version that served, because it is known to work: a newer one that failed, or had not got there yet,
/// counts as a past version.
pub(super) fn version_of<'a>(backup: &'a Fleet, app: &'a App) -> Version<'a> {
    let served = app.serving.and_then(|serving| backup.generation(&app.spec.name, serving).ok());
    let newest_served = served.is_none_or(|served| served.spec == app.spec);
    let ended = app.history.iter().filter(|entry| !newest_served || entry.version < app.version);
    let past = ended.map(|entry| HistoryEntry {
        generation: GenerationId(0),
        outcome: Some(entry.outcome.unwrap_or(RolloutState::Superseded)),
        ..entry.clone()
    });
    Version {
        spec: served.map_or(&app.spec, |served| &served.spec),
        number: if newest_served { app.version } else { app.version + 1 },
        past: past.collect(),
    }
}

/// Plans the restoration at `time`. `place` chooses the nodes for an app, or says why there are none. `opens` says
/// whether this cluster can open what is sealed.
pub(super) fn plan(
    fleet: &Fleet,
    backup: &Fleet,
    time: Timestamp,
    place: impl FnMut(&AppSpec) -> Result<Vec<NodeId>, String>,
    opens: impl Fn(&Blob) -> bool,
) -> Plan {
    let with_past = can_read_the_past(fleet);
    let mut trial = Trial { fleet: fleet.clone(), time, with_past, plan: Plan::default() };
    trial.plan.kept = living(fleet).filter(|app| is_gone(backup, &app.spec.name)).map(name).collect();
    trial.restore_keys(backup, opens);
    let wanted = trial.wanted(backup, place);
    trial.restore(wanted);
    trial.expedite();
    trial.scale(backup);
    trial.set_targets(backup);
    trial.balance(backup);
    trial.plan
}

/// Whether apps can get their past versions back. Members of an older version would stop at the command for that.
pub(super) fn can_read_the_past(fleet: &Fleet) -> bool {
    fleet.level() >= Level::V0_2
}

struct Trial {
    /// The fleet as it is after the changes so far.
    fleet: Fleet,
    time: Timestamp,
    with_past: bool,
    plan: Plan,
}

impl Trial {
    fn wanted(
        &mut self,
        backup: &Fleet,
        mut place: impl FnMut(&AppSpec) -> Result<Vec<NodeId>, String>,
    ) -> Vec<RestoreApp> {
        let mut wanted = Vec::new();
        for app in living(backup) {
            let Version { spec, number, mut past } = version_of(backup, app);
            if let Some(serves) = serves_already(&self.fleet, spec) {
                self.plan.apps.push(serves);
                continue;
            }
            // A fleet that knows the app knows its past better.
            if self.fleet.apps.contains_key(&spec.name) {
                past.clear();
            }
            match place(spec) {
                Ok(placed) => {
                    let apply = ApplyApp { spec: AppSpec::clone(spec), if_version: None, placed };
                    wanted.push(RestoreApp { apply, version: number, past });
                }
                Err(why) => self.miss(&format!("app {}", spec.name), why),
            }
        }
        wanted
    }

    /// Restores many apps at once, and one by one where that is refused. An app that is refused because another one
    /// has its port or host name gets it once that one is as it was.
    fn restore(&mut self, mut waiting: Vec<RestoreApp>) {
        loop {
            let (count, mut refused) = (waiting.len(), Vec::new());
            for apps in in_changes(waiting) {
                if self.apply(apps.clone()).is_ok() {
                    continue;
                }
                for app in apps {
                    if let Err(why) = self.apply(vec![app.clone()]) {
                        refused.push((app, why));
                    }
                }
            }
            if refused.len() == count {
                for (app, why) in refused {
                    self.miss(&format!("app {}", app.apply.spec.name), why);
                }
                return;
            }
            waiting = refused.into_iter().map(|(app, _)| app).collect();
        }
    }

    fn apply(&mut self, apps: Vec<RestoreApp>) -> Result<(), String> {
        let change = match self.with_past {
            true => Change::RestoreApps { apps },
            false => Change::ApplyApps { apps: apps.into_iter().map(|app| app.apply).collect() },
        };
        if let Reply::Apps { apps } = self.attempt(change)? {
            self.plan.apps.extend(apps);
        }
        Ok(())
    }

    /// Makes restored apps roll out like a rollback: gated on readiness, without canary steps or a promotion.
    fn expedite(&mut self) {
        for changed in self.plan.apps.clone() {
            if let Some(promotion) = pace::expedite(&self.fleet, &changed)
                && let Err(why) = self.attempt(promotion)
            {
                self.miss(&format!("the promotion of app {}", changed.app), why);
            }
        }
    }

    /// Restores the numbers of replicas that users had set.
    fn scale(&mut self, backup: &Fleet) {
        let by_user = |app: &App| app.scale.filter(|scale| scale.by == ScaledBy::User).map(replicas);
        for app in living(backup) {
            let now = self.fleet.apps.get(&app.spec.name).filter(|now| !now.deleted);
            if now.is_some_and(|now| by_user(now) != by_user(app)) {
                let change = Change::ScaleApp { app: name(app), replicas: by_user(app), if_version: None };
                if let Err(why) = self.attempt(change) {
                    self.miss(&format!("the scale of app {}", app.spec.name), why);
                }
            }
        }
    }

    /// Restores what people had decided about targets. What has been decided since stays: a server that is under repair
    /// now gets nothing because of an old file.
    fn set_targets(&mut self, backup: &Fleet) {
        for app in living(backup) {
            let Some(now) = self.fleet.apps.get(&app.spec.name).filter(|now| !now.deleted).cloned() else {
                continue;
            };
            for (target, was) in app.targets.iter().filter(|(target, _)| !now.targets.contains_key(*target)) {
                let drain = was.drained.map(|_| TargetOrder::Drain);
                let weigh = was.weight.map(|weight| TargetOrder::Weigh(Some(weight)));
                for order in drain.into_iter().chain(weigh) {
                    let change = Change::SetTarget { app: name(app), target: target.clone(), order };
                    if let Err(why) = self.attempt(change) {
                        self.miss(
                            &format!("what was set about target {target} of app {}", app.spec.name),
                            why,
                        );
                    }
                }
            }
        }
    }

    fn balance(&mut self, backup: &Fleet) {
        for (name, balancer) in &backup.balancers {
            let balancer = match with_nodes_of(&self.fleet, backup, balancer) {
                Ok(balancer) => balancer,
                Err(why) => {
                    self.miss(&format!("balancer {name}"), why);
                    continue;
                }
            };
            if self.fleet.balancers.get(name).is_some_and(|known| **known == balancer) {
                continue;
            }
            match self.attempt(Change::PutBalancer { name: name.clone(), balancer, replace: true }) {
                Ok(_) => self.plan.balancers.push(name.clone()),
                Err(why) => self.miss(&format!("balancer {name}"), why),
            }
        }
    }

    /// Applies a change to the copy, and adds it to the plan if it is accepted.
    fn attempt(&mut self, change: Change) -> Result<Reply, String> {
        let command = Command { request: None, time: self.time, change };
        self.fleet.check_known(&command.change).map_err(|why| why.to_string())?;
        let mut after = self.fleet.clone();
        let reply = after.apply(self.fleet.index + 1, &command).map_err(|why| why.to_string())?;
        self.fleet = after;
        self.plan.changes.push(command.change);
        Ok(reply)
    }

    fn miss(&mut self, what: &str, why: String) {
        self.plan.missing.push(Missing { what: what.to_owned(), why });
    }
}

fn in_changes(apps: Vec<RestoreApp>) -> Vec<Vec<RestoreApp>> {
    let (mut changes, mut room): (Vec<Vec<RestoreApp>>, usize) = (Vec::new(), 0);
    for app in apps {
        let past: usize = app.past.iter().map(|entry| entry.spec.to_json().len()).sum();
        let bytes = past + app.apply.spec.to_json().len();
        match changes.last_mut().filter(|_| bytes <= room) {
            Some(change) => change.push(app),
            None => {
                changes.push(vec![app]);
                room = CHANGE_BYTES;
            }
        }
        room = room.saturating_sub(bytes);
    }
    changes
}

/// What the fleet says about an app that serves this spec already, with nothing newer on its way; `None` for any
/// other.
fn serves_already(fleet: &Fleet, spec: &AppSpec) -> Option<AppChanged> {
    let app = fleet.apps.get(&spec.name).filter(|app| !app.deleted)?;
    let serving = app.serving.filter(|serving| {
        fleet.generation(&spec.name, *serving).is_ok_and(|generation| *generation.spec == *spec)
    })?;
    let is_settled = fleet.newest_rollout(&spec.name).is_some_and(|(_, rollout)| rollout.state.is_finished());
    let entry = app.history.iter().find(|entry| entry.generation == serving);
    is_settled.then(|| AppChanged {
        app: spec.name.clone(),
        outcome: Outcome::Unchanged,
        version: entry.map_or(app.version, |entry| entry.version),
        generation: serving,
    })
}

/// Replaces the nodes in a balancer's settings by those with the same names: in another cluster they have other ids.
fn with_nodes_of(fleet: &Fleet, backup: &Fleet, balancer: &Balancer) -> Result<Balancer, String> {
    let same = |node: NodeId| {
        let name = backup.node_name(node);
        let mut members = fleet.members.iter();
        let found = members.find(|(id, member)| member.name == name && fleet.member(**id).is_ok());
        found.map(|(id, _)| *id).ok_or_else(|| format!("it needs node {name}, which is no member"))
    };
    let mut balancer = balancer.clone();
    match &mut balancer.kind {
        BalancerKind::Haproxy(haproxy) => haproxy.node = haproxy.node.map(same).transpose()?,
        BalancerKind::Nginx { node } => *node = same(*node)?,
        BalancerKind::AgentCheck { .. } | BalancerKind::TcpCheck { .. } | BalancerKind::Envoy { .. } => {}
    }
    let unknown: BTreeSet<&AppName> = balancer.apps.iter().filter(|app| is_gone(fleet, app)).collect();
    match unknown.first() {
        Some(app) => Err(format!("it is for app {app}, which has not come back")),
        None => Ok(balancer),
    }
}

pub(super) fn living(fleet: &Fleet) -> impl Iterator<Item = &App> {
    fleet.apps.values().map(AsRef::as_ref).filter(|app| !app.deleted)
}

fn is_gone(fleet: &Fleet, app: &AppName) -> bool {
    fleet.apps.get(app).is_none_or(|app| app.deleted)
}

fn name(app: &App) -> AppName {
    app.spec.name.clone()
}

fn replicas(scale: Scale) -> flotilla_spec::Replicas {
    scale.replicas
}

#[cfg(test)]
mod tests;
