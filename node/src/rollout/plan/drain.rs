//! Moves the drains of nodes from phase to phase, and says what they wait for.
//!
//! The first half of the time is for the balancers and for the other nodes, the second half for the sessions. A
//! balancer that is told is believed only when it was seen to send nothing; where no balancer is told, a quiet node
//! is the sign. Until the drain is over the node serves whatever comes.

use std::{collections::BTreeSet, time::Duration};

use flotilla_raft_store::{Desired, Drain, DrainPhase, Fleet, NodeId, Timestamp, Transition};
use flotilla_spec::AppName;

use super::{Plan, waiting::seconds};
use crate::rollout::{
    observed::{Drained, Observed, Readiness},
    placement,
};

/// Most reasons that are named; the others are counted.
const NAMED_MAX: usize = 3;

enum Next {
    Phase(DrainPhase, String),
    Wait(Vec<String>),
}

struct Leaving<'a> {
    fleet: &'a Fleet,
    observed: &'a Observed,
    now: Timestamp,
    node: NodeId,
    drain: Drain,
}

pub(super) fn drains(fleet: &Fleet, observed: &Observed, now: Timestamp, plan: &mut Plan) {
    // A new leader does not know yet which nodes serve what.
    if !observed.may_blame() {
        return;
    }
    for (&node, member) in &fleet.members {
        let Some(drain) = member.drain.filter(|drain| !drain.phase.is_over()) else { continue };
        match (Leaving { fleet, observed, now, node, drain }).next() {
            Next::Phase(phase, why) => {
                plan.commands.push(Transition::AdvanceDrain { node, phase, why });
            }
            Next::Wait(why) => drop(plan.drains.insert(node, why)),
        }
    }
}

impl Leaving<'_> {
    fn next(&self) -> Next {
        if self.now >= self.drain.deadline {
            let left = match self.observed.live(self.node) {
                Some(seen) => connections(seen.connections),
                None => "it does not report".to_owned(),
            };
            return Next::Phase(DrainPhase::Cut, left);
        }
        match self.drain.phase {
            DrainPhase::LameDuck => self.be_quiet(),
            DrainPhase::Quiet => self.begin_to_drain(),
            DrainPhase::Draining | DrainPhase::Empty | DrainPhase::Cut => self.be_empty(),
        }
    }

    fn be_quiet(&self) -> Next {
        let mut missing = Vec::new();
        let mut confirmed = false;
        let others = Others { fleet: self.fleet, observed: self.observed, node: self.node };
        for app in serves(self.fleet, self.node) {
            match self.observed.drained(self.node, app) {
                Drained::NoneConfigured => {}
                Drained::Yes => confirmed = true,
                Drained::No => missing.push(format!("a balancer still sends it sessions of `{app}`")),
                Drained::Unknown => missing.push(format!("a balancer does not say where it sends `{app}`")),
            }
            if !others.serve(app) && others.may_take(app) {
                missing.push(format!("no other node serves `{app}` yet"));
            }
        }
        if missing.is_empty() {
            let mut why =
                if confirmed { "the balancers have confirmed" } else { "no balancer is told" }.to_owned();
            let last = last_of(self.fleet, self.observed, self.node);
            if !last.is_empty() {
                let last = last.iter().map(|app| format!("no other node may take `{app}`"));
                why = format!("{why}, and {}", named(last.collect()).join(", and "));
            }
            return Next::Phase(DrainPhase::Quiet, why);
        }
        self.unless_half(DrainPhase::Quiet, missing)
    }

    fn begin_to_drain(&self) -> Next {
        let Some(seen) = self.observed.live(self.node) else {
            return Next::Wait(vec!["it does not report".to_owned()]);
        };
        let quiet = (seen.load.quiet_for + seen.age).min(self.now.since(self.drain.since));
        let wanted = self.drain.quiet;
        if quiet >= wanted {
            let why = format!("no session has begun for {}", humantime::format_duration(wanted));
            return Next::Phase(DrainPhase::Draining, why);
        }
        let (quiet, wanted) = (quiet.as_secs(), seconds(wanted));
        self.unless_half(
            DrainPhase::Draining,
            vec![format!("no session has begun for {quiet} s, {wanted} s are waited for")],
        )
    }

    fn be_empty(&self) -> Next {
        let Some(seen) = self.observed.live(self.node) else {
            return Next::Wait(vec!["it does not report".to_owned()]);
        };
        let since = self.now.since(self.drain.since);
        if seen.connections == 0 && seen.age < since {
            return Next::Phase(DrainPhase::Empty, String::new());
        }
        let left = seconds(Duration::from_millis(self.drain.deadline.0.saturating_sub(self.now.0)));
        Next::Wait(vec![format!("{}, which are cut in {left} s", connections(seen.connections))])
    }

    fn unless_half(&self, next: DrainPhase, missing: Vec<String>) -> Next {
        let all = self.drain.deadline.since(self.drain.started);
        let missing = named(missing);
        if self.now.since(self.drain.started) < all / 2 {
            return Next::Wait(missing);
        }
        Next::Phase(next, format!("half of the time has passed, and {}", missing.join(", and ")))
    }
}

/// Apps that only this node serves and that no other node may take: they end with it.
pub(crate) fn last_of(fleet: &Fleet, observed: &Observed, node: NodeId) -> Vec<AppName> {
    let others = Others { fleet, observed, node };
    let living = |app: &&AppName| fleet.apps.get(*app).is_some_and(|record| !record.deleted);
    let apps = serves(fleet, node).into_iter().filter(living);
    apps.filter(|app| !others.serve(app) && !others.may_take(app)).cloned().collect()
}

fn serves(fleet: &Fleet, node: NodeId) -> BTreeSet<&AppName> {
    let of_node = fleet.assignments.get(&node).into_iter().flatten();
    let serves = of_node.filter(|(_, asked)| asked.desired == Desired::Serve);
    serves.map(|((app, _), _)| app).collect()
}

/// The other nodes of a fleet that one node leaves.
struct Others<'a> {
    fleet: &'a Fleet,
    observed: &'a Observed,
    node: NodeId,
}

impl Others<'_> {
    fn serve(&self, app: &AppName) -> bool {
        let others = self.fleet.members.iter().filter(|(node, member)| {
            **node != self.node && member.wants_traffic() && self.observed.live(**node).is_some()
        });
        others.into_iter().any(|(node, _)| {
            self.fleet.assignments_of(*node, app).any(|(generation, _)| {
                let report = self.observed.live(*node);
                let report = report.and_then(|seen| seen.generations.get(&(app.clone(), generation)));
                report.is_some_and(|report| report.readiness == Readiness::Serving && report.is_healthy())
            })
        })
    }

    fn may_take(&self, app: &AppName) -> bool {
        let Some(record) = self.fleet.apps.get(app).filter(|record| !record.deleted) else { return false };
        self.fleet.members.iter().any(|(node, member)| {
            *node != self.node
                && self.observed.live(*node).is_some()
                && placement::may_have(&self.fleet.current_spec(record).placement, member, false)
        })
    }
}

fn connections(count: u64) -> String {
    match count {
        1 => "1 connection is left".to_owned(),
        count => format!("{count} connections are left"),
    }
}

fn named(mut reasons: Vec<String>) -> Vec<String> {
    let more = reasons.len().saturating_sub(NAMED_MAX);
    reasons.truncate(NAMED_MAX);
    if more > 0 {
        reasons.push(format!("{more} more reasons like these"));
    }
    reasons
}
