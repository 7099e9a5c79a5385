//! Finds how apps do on their nodes, from what the nodes themselves report. PURE.
//!
//! What a node was asked to do is no answer: it may be down, have refused the generation, or have no target for it.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use flotilla_raft_store::{App, Desired, Fleet, GenerationId, Member, NodeId};
use flotilla_spec::{AppName, Replicas};

use crate::rollout::{
    observed::{GenerationReport, Observed, ObservedNode, Readiness, TargetReport},
    placement,
};

/// Most nodes of an app whose troubles are told; the others are counted.
const NODES_TOLD_MAX: usize = 3;
/// Most apps whose troubles a summary tells; the others are counted.
const APPS_TOLD_MAX: usize = 10;

/// How an app does on all of its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Standing {
    /// Number of nodes on which clients are answered.
    pub(super) serving: usize,
    /// Number of nodes that have any generation of the app, even one on its way out.
    pub(super) placed: usize,
    /// Whether fewer nodes serve than should.
    pub(super) is_short: bool,
    pub(super) troubles: Vec<String>,
}

/// How an app does on one node that is asked to serve it.
enum OnNode {
    Serves,
    /// The node serves the app, but something about it is not as it should be.
    Ails(String),
    Fails(String),
    /// This leader is new, and the node may not have found it yet.
    Unknown,
}

/// How an app does. `observed` is `None` on a node to which nobody reports; then what is asked counts as done.
pub(super) fn standing(fleet: &Fleet, observed: Option<&Observed>, name: &AppName, app: &App) -> Standing {
    let mut standing = Standing::default();
    let mut troubles = Vec::new();
    for &node in fleet.assignments.keys() {
        let mut asked = fleet.assignments_of(node, name).peekable();
        if asked.peek().is_none() {
            continue;
        }
        standing.placed += 1;
        let generations: Vec<GenerationId> = asked
            .filter(|(_, assignment)| assignment.desired == Desired::Serve)
            .map(|(generation, _)| generation)
            .collect();
        if generations.is_empty() {
            continue;
        }
        let trouble = match observed
            .map_or(OnNode::Unknown, |observed| on_node(observed, node, (name, app), &generations))
        {
            OnNode::Serves | OnNode::Unknown => {
                standing.serving += 1;
                continue;
            }
            OnNode::Ails(why) => {
                standing.serving += 1;
                why
            }
            OnNode::Fails(why) => why,
        };
        troubles.push(format!("{}: {trouble}", fleet.node_name(node)));
    }
    // Where the number of nodes is fixed, one that is down for good has been replaced.
    let is_enough = match fleet.replicas(fleet.current_spec(app)) {
        Replicas::Count(count) => standing.serving >= usize::try_from(count).unwrap_or(usize::MAX),
        Replicas::All => false,
    };
    standing.is_short = standing.serving == 0 || (!troubles.is_empty() && !is_enough);
    standing.troubles = told(troubles, NODES_TOLD_MAX, "node");
    standing
}

/// Number of nodes that may have the app.
pub(super) fn fit(fleet: &Fleet, name: &AppName, app: &App) -> usize {
    let fits = |(node, member): &(&NodeId, &Arc<Member>)| {
        let has = fleet.assignments_of(**node, name).next().is_some();
        placement::may_have(&fleet.current_spec(app).placement, member, has)
    };
    fleet.members.iter().filter(fits).count()
}

/// The troubles of all apps, for the summary of a fleet.
pub(super) fn troubles(fleet: &Fleet, observed: &Observed) -> Vec<String> {
    let living = fleet.apps.iter().filter(|(_, app)| !app.deleted && app.serving.is_some());
    let short = living.filter_map(|(name, app)| {
        let standing = standing(fleet, Some(observed), name, app);
        standing.is_short.then(|| {
            let Standing { serving, placed, troubles, .. } = standing;
            let why =
                if troubles.is_empty() { "no node may have it".to_owned() } else { troubles.join("; ") };
            format!("app {name}: {serving} of {placed} nodes serve it: {why}")
        })
    });
    let disks = fleet.members.iter().filter_map(|(node, member)| {
        let trouble = &observed.heard(*node)?.disk.trouble;
        (!trouble.is_empty()).then(|| format!("node {}: {trouble}", member.name))
    });
    disks.chain(told(short.collect(), APPS_TOLD_MAX, "app")).collect()
}

fn on_node(
    observed: &Observed,
    node: NodeId,
    (name, app): (&AppName, &App),
    asked: &[GenerationId],
) -> OnNode {
    let Some(report) = observed.heard(node) else {
        return match observed.reports.get(&node) {
            _ if !observed.may_blame() => OnNode::Unknown,
            Some(ObservedNode { stopping: true, .. }) => OnNode::Fails("it has stopped".to_owned()),
            Some(ObservedNode { age, .. }) => {
                OnNode::Fails(format!("it has not reported for {}", seconds(*age)))
            }
            None => OnNode::Fails("it does not report".to_owned()),
        };
    };
    let said = report.generations.range(of_app(name)).map(|(_, said)| said.as_ref());
    let has_no_target = |said: &GenerationReport| {
        let gets_nothing = |target: &TargetReport| target.available == 0 || app.is_drained(&target.target);
        !said.targets.is_empty() && said.targets.iter().all(gets_nothing)
    };
    let answers = |said: &GenerationReport| {
        said.readiness == Readiness::Serving && !has_no_target(said) && said.not_alive().is_none()
    };
    // Clients should get the newest generation that the node is asked for; an older one may go on where that cannot
    // run.
    let newest = asked.last().and_then(|newest| report.generations.get(&(name.clone(), *newest)));
    let Some(newest) = newest else {
        let serves = said.into_iter().any(answers);
        return match report.disk.is_stuck {
            true if serves => OnNode::Ails("an older version, because its disk takes no changes".to_owned()),
            true => OnNode::Fails("its disk takes no changes".to_owned()),
            false => OnNode::Unknown,
        };
    };
    let why = match newest.readiness {
        _ if !newest.detail.is_empty() => newest.detail.clone(),
        Readiness::Serving
            if newest.targets.iter().any(|target| target.available > 0) && has_no_target(newest) =>
        {
            "all targets that it reaches are drained".to_owned()
        }
        Readiness::Serving if has_no_target(newest) => "none of its targets is available".to_owned(),
        // The share of this generation has changed to nothing or everything, and the report about it is on its way.
        Readiness::Serving | Readiness::Ready => String::new(),
        Readiness::Preparing | Readiness::Draining | Readiness::Removed | Readiness::Rejected => {
            "it does not serve yet".to_owned()
        }
    };
    match said.into_iter().any(answers) {
        true if why.is_empty() => OnNode::Serves,
        true => OnNode::Ails(why),
        false if why.is_empty() => OnNode::Fails("it does not serve yet".to_owned()),
        false => OnNode::Fails(why),
    }
}

fn of_app(app: &AppName) -> RangeInclusive<(AppName, GenerationId)> {
    (app.clone(), GenerationId(0))..=(app.clone(), GenerationId(u64::MAX))
}

fn seconds(age: Duration) -> String {
    format!("{} s", age.as_secs())
}

fn told(mut all: Vec<String>, max: usize, noun: &str) -> Vec<String> {
    let more = all.len().saturating_sub(max);
    all.truncate(max);
    match more {
        0 => {}
        1 => all.push(format!("1 more {noun}")),
        more => all.push(format!("{more} more {noun}s")),
    }
    all
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ApplyApp, Change, Step, Transition};

    use super::*;
    use crate::rollout::{
        observed::Resolution,
        plan::testing::{Log, app, member, report, spec},
    };

    const SILENCE_MAX: Duration = Duration::from_secs(1);
    /// The id of a member is the index of the entry that added it.
    const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];

    /// Both nodes are asked to serve `web`.
    fn fleet() -> Fleet {
        let mut log = Log::new();
        log.apply(Change::AddMember { member: member("n2") }).unwrap();
        log.take_control(NODES[0]);
        let apps = vec![ApplyApp { spec: spec("web", "80", ""), if_version: None, placed: NODES.to_vec() }];
        log.apply(Change::ApplyApps { apps }).unwrap();
        let (app, generation) = (app("web"), log.fleet.apps[&app("web")].wanted);
        let steps = NODES.map(|node| (node, Step::Shifting { since: log.now, percent: 100 })).to_vec();
        let transition = Transition::Advance { app, generation, steps, why: String::new() };
        log.apply(Change::Coordinate { term: log.fleet.cluster.controller.term, transition }).unwrap();
        log.fleet
    }

    #[test]
    fn an_app_serves_where_its_node_says_so_and_has_a_target() {
        let (fleet, web) = (fleet(), app("web"));
        let key = (web.clone(), fleet.apps[&web].wanted);
        let said = |readiness, detail: &str, available: u32| {
            let target = TargetReport {
                target: "10.0.0.1:80".to_owned(),
                resolution: Resolution::Resolved,
                endpoints: 1,
                available,
                ejected: 0,
                detail: String::new(),
            };
            let detail = detail.to_owned();
            GenerationReport { detail, targets: vec![target], ..report(&fleet, &key, readiness) }
        };
        let well = || said(Readiness::Serving, "", 1);
        let now = Duration::ZERO;
        let check = |second: (GenerationReport, Duration), leader_for, serving, trouble: &str| {
            let seen = |(said, age): (GenerationReport, Duration)| ObservedNode {
                age,
                generations: [(key.clone(), Arc::new(said))].into_iter().collect(),
                ..ObservedNode::default()
            };
            let reports = NODES.into_iter().zip([seen((well(), now)), seen(second)]).collect();
            let observed = Observed { reports, leader_for, silence_max: SILENCE_MAX, ..Observed::default() };
            let stands = standing(&fleet, Some(&observed), &web, &fleet.apps[&web]);
            let troubles = if trouble.is_empty() { Vec::new() } else { vec![format!("n2: {trouble}")] };
            let is_short = !troubles.is_empty();
            assert_eq!(stands, Standing { serving, placed: 2, is_short, troubles });
        };
        let (settled, silent) = (SILENCE_MAX * 9, SILENCE_MAX * 5);
        check((well(), now), settled, 2, "");
        let taken = "port 80 is in use";
        check((said(Readiness::Rejected, taken, 0), now), settled, 1, taken);
        check((said(Readiness::Serving, "", 0), now), settled, 1, "none of its targets is available");
        check(
            (said(Readiness::Serving, "1 of 2 targets are healthy", 1), now),
            settled,
            2,
            "1 of 2 targets are healthy",
        );
        check((well(), silent), settled, 1, "it has not reported for 5 s");
        // A new leader has not heard from all nodes yet.
        check((well(), silent), now, 2, "");
        assert_eq!(standing(&fleet, None, &web, &fleet.apps[&web]).serving, 2);
        assert_eq!(fit(&fleet, &web, &fleet.apps[&web]), 2);
    }
}
