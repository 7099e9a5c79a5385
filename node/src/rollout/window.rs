//! Measures what the generations of a rollout did since a node took its current share.
//!
//! This is soft state of the leader: the nodes report totals, and the difference since the step began is what a gate
//! compares. A new leader opens its windows anew, and a bake counts only as far as its window goes, so what nobody
//! has seen promotes nothing.

use std::collections::BTreeMap;

use flotilla_proxy::GenerationStats;
use flotilla_raft_store::{Fleet, GenerationId, NodeId, RolloutState, Step, Timestamp};
use flotilla_spec::AppName;

use super::observed::{Before, ObservedNode, Window, is_silence};

type Tallies = BTreeMap<NodeId, ObservedNode>;

#[derive(Default)]
pub(crate) struct Windows {
    open: BTreeMap<(AppName, NodeId), Open>,
}

struct Open {
    generation: GenerationId,
    /// When the step began; another step opens another window.
    since: Timestamp,
    opened: Timestamp,
    new: GenerationStats,
    /// Totals of the old generation on every node: where the new generation has a whole node, the old one is compared
    /// elsewhere.
    old: BTreeMap<NodeId, GenerationStats>,
    /// Steady rate of the app on every node that the rollout had not reached yet.
    untouched: BTreeMap<NodeId, u64>,
}

impl Windows {
    /// Current windows of all nodes on which one of these apps bakes. Windows of other apps are dropped.
    pub(crate) fn look<'a>(
        &mut self,
        fleet: &Fleet,
        apps: impl IntoIterator<Item = &'a AppName>,
        reports: &Tallies,
        now: Timestamp,
    ) -> BTreeMap<(AppName, NodeId), Window> {
        let mut known = std::mem::take(&mut self.open);
        let mut windows = BTreeMap::new();
        for app in apps {
            let Some((generation, rollout)) = fleet.newest_rollout(app) else { continue };
            let (RolloutState::Progressing, Some(from)) = (rollout.state, rollout.from) else { continue };
            for (&node, step) in &rollout.steps {
                let Step::Monitoring { since, .. } = *step else { continue };
                let key = (app.clone(), node);
                let old = || -> BTreeMap<NodeId, GenerationStats> {
                    reports.keys().map(|node| (*node, tally(reports, *node, app, from))).collect()
                };
                let new = || tally(reports, node, app, generation);
                let before = |node: &NodeId| -> Before {
                    let report = reports.get(node);
                    let before = report.and_then(|report| report.before.get(&(app.clone(), generation)));
                    before.copied().unwrap_or_default()
                };
                let untouched =
                    |node: &&NodeId| rollout.steps.get(node).is_none_or(|step| step.share().is_none());
                let fits = |open: &Open| open.generation == generation && open.since == since;
                let open = known.remove(&key).filter(fits).unwrap_or_else(|| Open {
                    generation,
                    since,
                    opened: now,
                    new: new(),
                    old: old(),
                    untouched: reports
                        .keys()
                        .filter(untouched)
                        .map(|node| (*node, before(node).steady))
                        .collect(),
                });
                let mut window = Window {
                    age: now.since(open.opened),
                    new: since_then(&new(), &open.new),
                    before: before(&node),
                    ..Window::default()
                };
                window.here = window.new.requests;
                let (mut usual, mut came) = (0, 0);
                for (other, now) in old() {
                    let of_old = since_then(&now, &open.old.get(&other).cloned().unwrap_or_default());
                    if other == node {
                        window.here += of_old.requests;
                    }
                    if let Some(steady) = open.untouched.get(&other).filter(|_| untouched(&&other)) {
                        usual += Before::within(*steady, window.age);
                        came += of_old.requests;
                    }
                    add(&mut window.old, &of_old);
                }
                window.all_silent = is_silence(came, usual);
                windows.insert(key.clone(), window);
                self.open.insert(key, open);
            }
        }
        windows
    }
}

fn tally(reports: &Tallies, node: NodeId, app: &AppName, generation: GenerationId) -> GenerationStats {
    let report = reports.get(&node).and_then(|report| report.tallies.get(&(app.clone(), generation)));
    report.cloned().unwrap_or_default()
}

/// The difference of two totals. If they went down, the node has started again and counts from 0.
fn since_then(now: &GenerationStats, then: &GenerationStats) -> GenerationStats {
    if now.requests < then.requests {
        return now.clone();
    }
    let mut latency = now.latency;
    latency.iter_mut().zip(then.latency).for_each(|(now, then)| *now = now.saturating_sub(then));
    GenerationStats {
        requests: now.requests - then.requests,
        errors: now.errors.saturating_sub(then.errors),
        unreached: now.unreached.saturating_sub(then.unreached),
        resets: now.resets.saturating_sub(then.resets),
        rejected: now.rejected.saturating_sub(then.rejected),
        latency,
    }
}

fn add(sum: &mut GenerationStats, more: &GenerationStats) {
    sum.requests += more.requests;
    sum.errors += more.errors;
    sum.unreached += more.unreached;
    sum.resets += more.resets;
    sum.rejected += more.rejected;
    sum.latency.iter_mut().zip(more.latency).for_each(|(sum, more)| *sum += more);
}
