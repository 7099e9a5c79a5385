//! Measures the traffic of a rollout's old and new config generation on a node during the current step. A step is the
//! period in which the new generation gets a given percentage of the traffic.
//!
//! Nodes report cumulative counters, and the rollout's canary analysis compares how much they increase during the step.
//! The measurements exist only in the leader's memory, so a new leader starts measuring from zero. Only measured time
//! counts towards a step's observation period, so a generation is never promoted on the basis of time that no leader
//! observed.
//!
//! Failures are counted until the rollout ends, also across restarts of a bake. Their window slides, so that the hours
//! for which a canary has worked do not hide that it fails now.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_proxy::GenerationStats;
use flotilla_raft_store::{Fleet, GenerationId, NodeId, RolloutState, Step, Timestamp};
use flotilla_spec::AppName;

use super::plan::gate::{BASELINE_REQUESTS_MIN, add};
use crate::{
    balancer::ranking::reaches_as_much,
    cluster::observed::{BakeWindow, Baseline, ImpairedApps, ObservedNode, delta, is_silence},
    restrictions::SuspendedApps,
};

/// A window that slides keeps at least this time, a whole bake, and `SAMPLES_MIN` times `min_requests`. It is evaluated
/// many times, so a small sample would eventually fail by chance.
const SPAN_MIN: Duration = Duration::from_secs(60);
const SAMPLES_MIN: u64 = 10;
/// A window that opens this long after its bake should have ended, as under a new leader, has no baseline: the traffic may
/// have changed on all nodes since the shift.
const BASELINE_AGE_MAX: Duration = Duration::from_secs(20);

type NodeReports = BTreeMap<NodeId, ObservedNode>;

#[derive(Default)]
pub(crate) struct BakeWindows {
    open: BTreeMap<(AppName, NodeId), OpenWindow>,
    pub suspended: Arc<SuspendedApps>,
}

struct OpenWindow {
    generation: GenerationId,
    percent: u8,
    /// When the bake began, according to the rollout's step.
    since: Option<Timestamp>,
    /// Whether the amount of traffic can be compared with that before the shift: the node is not done, has had no
    /// other reason to leave the load balancers, and the app has not been paused or in maintenance.
    has_baseline: bool,
    /// The amount of traffic is measured from here.
    bake: Reading,
    /// Failures and latency are measured from here.
    start: Reading,
    next_start: Reading,
}

/// The counters of both generations at one time.
#[derive(Clone)]
struct Reading {
    new: GenerationStats,
    unanswered: u64,
    cohort: Arc<Cohort>,
}

/// The state of all nodes when some windows of an app were opened. The windows of one round share it, because each
/// would otherwise hold and sum up the counters of every node.
struct Cohort {
    opened_at: Timestamp,
    /// Each node's traffic counters for the app's old config generation, recorded when the rollout began to monitor the
    /// current traffic split between the old and the new generation.
    ///
    /// The rollout evaluates the new generation by comparing its traffic with the old one's. For a node that already
    /// sends all traffic to the new generation, it uses the old generation's counters from the other nodes.
    old: BTreeMap<NodeId, GenerationStats>,
    /// The app's lowest recent request rate on each node that a rollout has not updated yet, as the rollout's baseline
    /// for traffic. It is recorded each time the rollout starts to monitor the new configuration at another percentage
    /// of the traffic.
    untouched: BTreeMap<NodeId, u64>,
}

/// The traffic of the old generation on all nodes.
#[derive(Clone)]
struct CohortTraffic {
    /// Since the cohort's windows were opened.
    during: GenerationStats,
    before: GenerationStats,
    others_silent: bool,
}

/// The reports about one rollout.
struct RolloutReports<'a> {
    reports: &'a NodeReports,
    app: &'a AppName,
    generation: GenerationId,
    from: GenerationId,
    steps: &'a BTreeMap<NodeId, Step>,
}

impl BakeWindows {
    /// Updates and returns the traffic measurements for each node on which a rollout of one of `apps` is observing the
    /// new config generation before it proceeds. Measurements for other apps are dropped.
    pub(crate) fn update<'a>(
        &mut self,
        fleet: &Fleet,
        apps: impl IntoIterator<Item = &'a AppName>,
        reports: &NodeReports,
        now: Timestamp,
    ) -> BTreeMap<(AppName, NodeId), BakeWindow> {
        let mut previous = std::mem::take(&mut self.open);
        let mut windows = BTreeMap::new();
        let mut faults = BTreeMap::new();
        for app in apps {
            let Some((generation, rollout)) = fleet.newest_rollout(app) else { continue };
            let (RolloutState::Progressing, Some(from)) = (rollout.state, rollout.from) else { continue };
            let reports = RolloutReports { reports, app, generation, from, steps: &rollout.steps };
            let (mut new_cohort, mut traffic_by_cohort) = (None, BTreeMap::new());
            let Ok(record) = fleet.generation(app, generation) else { continue };
            let policy = &record.spec.rollout;
            // What still ends on the old generation is then no sample, only its slowest requests.
            let is_replaced = rollout.steps.values().all(|step| step.share() == Some(100));
            let Ok(stable) = fleet.generation(app, from) else { continue };
            let changes_ports = stable.spec.listen != record.spec.listen;
            // A request that its client has closed is a reset with this setting, and hangs without it. A version that
            // changes the setting only moves such requests from one count to the other.
            let cancels = (stable.spec.cancel_on_half_close, record.spec.cancel_on_half_close);
            let old_unanswered = reports.reports.keys().map(|node| reports.unanswered(*node, from)).sum();
            for (&node, step) in &rollout.steps {
                let percent = match step {
                    Step::Monitoring { percent, .. } => *percent,
                    // After a pause or an election, the first report includes failures that are long past.
                    Step::Done if reports.reported(node, generation).is_some() => 100,
                    Step::Done
                    | Step::Preparing { .. }
                    | Step::Ready
                    | Step::Shifting { .. }
                    | Step::Failed { .. } => continue,
                };
                let (key, since) = ((app.clone(), node), step.since());
                let (total, unanswered) =
                    (reports.stats(node, generation), reports.unanswered(node, generation));
                let mut read = || {
                    let cohort = Arc::clone(new_cohort.get_or_insert_with(|| Arc::new(reports.cohort(now))));
                    Reading { new: total.clone(), unanswered, cohort }
                };
                // A node that has restarted counts from 0.
                let is_current = |open: &OpenWindow| {
                    (open.generation, open.percent) == (generation, percent)
                        && open.next_start.new.requests <= total.requests
                };
                let mut open = previous.remove(&key).filter(is_current).unwrap_or_else(|| {
                    let (bake, start, next_start) = (read(), read(), read());
                    let has_baseline = since.is_some_and(|since| {
                        now.since(since).saturating_sub(policy.min_healthy) < BASELINE_AGE_MAX
                    });
                    OpenWindow { generation, percent, since, has_baseline, bake, start, next_start }
                });
                if since > open.since {
                    (open.since, open.bake, open.has_baseline) = (since, read(), true);
                }
                open.has_baseline &= since.is_some()
                    && !self.suspended.contains_key(app.as_str())
                    && fleet.members.get(&node).is_some_and(|member| !member.is_out_of_rotation())
                    && faults
                        .entry(node)
                        .or_insert_with(|| own_faults(reports.reports, node))
                        .iter()
                        .all(|other| other == app);
                let sampled = total.requests - open.next_start.new.requests;
                if now.since(open.next_start.cohort.opened_at) >= policy.min_healthy.max(SPAN_MIN)
                    && sampled >= SAMPLES_MIN * u64::from(policy.abort_on.min_requests)
                {
                    open.start = std::mem::replace(&mut open.next_start, read());
                }
                let [traffic, bake_traffic] = [&open.start.cohort, &open.bake.cohort].map(|cohort| {
                    let entry = traffic_by_cohort.entry(Arc::as_ptr(cohort));
                    CohortTraffic::clone(entry.or_insert_with(|| reports.traffic(cohort, now)))
                });
                let (new, baked) = (delta(&total, &open.start.new), delta(&total, &open.bake.new));
                let mut old = traffic.during;
                // On the only or the last node, the old generation gets no traffic any more. What it did just before
                // is then the baseline.
                if (is_replaced || old.requests < BASELINE_REQUESTS_MIN) && new.requests + unanswered > 0 {
                    add(&mut old, &traffic.before);
                }
                if let Some(own) = open.start.cohort.old.get(&node) {
                    old.errors = (old.errors + local_errors(own, &traffic.before, old.requests))
                        .min(old.requests.max(old.errors));
                }
                let resets = if cancels == (false, true) { 0 } else { new.resets };
                let unanswered = if cancels == (true, false) { 0 } else { unanswered };
                let window = BakeWindow {
                    age: now.since(open.bake.cohort.opened_at),
                    node_requests: baked.requests + reports.old_since(&open.bake.cohort, node).requests,
                    new: GenerationStats { rejected: new.rejected.min(baked.rejected), resets, ..new },
                    old,
                    new_unanswered: unanswered.saturating_sub(open.start.unanswered),
                    old_unanswered,
                    new_accepted: reports.accepted(node).filter(|_| changes_ports),
                    baseline: if open.has_baseline { reports.baseline(node) } else { Baseline::default() },
                    others_silent: bake_traffic.others_silent,
                };
                windows.insert(key.clone(), window);
                self.open.insert(key, open);
            }
        }
        windows
    }
}

impl RolloutReports<'_> {
    fn stats(&self, node: NodeId, generation: GenerationId) -> GenerationStats {
        self.reported(node, generation).cloned().unwrap_or_default()
    }

    fn reported(&self, node: NodeId, generation: GenerationId) -> Option<&GenerationStats> {
        self.reports.get(&node)?.stats.get(&(self.app.clone(), generation))
    }

    fn accepted(&self, node: NodeId) -> Option<u64> {
        self.reports.get(&node)?.load.accepted.get(&(self.app.clone(), self.generation)).copied()
    }

    fn unanswered(&self, node: NodeId, generation: GenerationId) -> u64 {
        let key = (self.app.clone(), generation);
        self.reports.get(&node).and_then(|report| report.load.unanswered.get(&key)).copied().unwrap_or(0)
    }

    fn baseline(&self, node: NodeId) -> Baseline {
        let key = (self.app.clone(), self.generation);
        self.reports.get(&node).and_then(|report| report.baselines.get(&key)).copied().unwrap_or_default()
    }

    fn is_untouched(&self, node: NodeId) -> bool {
        self.steps.get(&node).is_none_or(|step| step.share().is_none())
    }

    fn cohort(&self, opened_at: Timestamp) -> Cohort {
        let nodes = || self.reports.keys().copied();
        let untouched = nodes().filter(|node| self.is_untouched(*node));
        Cohort {
            opened_at,
            old: nodes().map(|node| (node, self.stats(node, self.from))).collect(),
            untouched: untouched.map(|node| (node, self.baseline(node).min_rate)).collect(),
        }
    }

    fn old_since(&self, cohort: &Cohort, node: NodeId) -> GenerationStats {
        delta(&self.stats(node, self.from), &cohort.old.get(&node).cloned().unwrap_or_default())
    }

    fn traffic(&self, cohort: &Cohort, now: Timestamp) -> CohortTraffic {
        let (mut during, mut before) = (GenerationStats::default(), GenerationStats::default());
        let (mut expected, mut received) = (0, 0);
        for &node in self.reports.keys() {
            let old = self.old_since(cohort, node);
            if let Some(steady) = cohort.untouched.get(&node).filter(|_| self.is_untouched(node)) {
                expected += Baseline::expected_count(*steady, now.since(cohort.opened_at));
                received += old.requests;
            }
            add(&mut during, &old);
        }
        cohort.old.values().for_each(|stats| add(&mut before, stats));
        CohortTraffic {
            during,
            before: GenerationStats { rejected: 0, ..before },
            others_silent: is_silence(received, expected),
        }
    }
}

/// Returns by how many of `requests` the old generation failed more often on one node than on the others, as it does if a
/// client with bad requests stays there. `all` includes `own`.
fn local_errors(own: &GenerationStats, all: &GenerationStats, requests: u64) -> u64 {
    let scaled = |stats: &GenerationStats| {
        (stats.requests >= BASELINE_REQUESTS_MIN)
            .then(|| stats.errors.saturating_mul(requests) / stats.requests)
    };
    scaled(own).zip(scaled(&delta(all, own))).map_or(0, |(own, others)| own.saturating_sub(others))
}

/// Returns the apps that another node serves better, for which `node` may be out of the load balancers.
fn own_faults(reports: &NodeReports, node: NodeId) -> Vec<AppName> {
    let Some(own) = reports.get(&node).map(|report| &report.rotation.impaired) else { return Vec::new() };
    let ImpairedApps { down, outdated, down_pools } = own;
    let is_worse = |app: &&AppName| {
        outdated.contains(*app)
            || reports.values().any(|other| !reaches_as_much(own, &other.rotation.impaired, app))
    };
    down.iter().chain(outdated).chain(down_pools.keys()).filter(is_worse).cloned().collect()
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::Transition;

    use super::*;
    use crate::{
        balancer::testing::{NODES, Scenario},
        testing::app,
    };

    #[test]
    fn a_node_is_compared_with_its_own_errors_and_only_with_recent_traffic() {
        for (errors, leader_after, expected) in
            [([25, 0, 0], 0, (25, 600)), ([25; 3], 0, (0, 600)), ([0; 3], 600, (0, 0))]
        {
            let (mut scenario, web, node) = (Scenario::default(), app("web"), NODES[0]);
            scenario.deploy("web", "80", "");
            let old = (web.clone(), scenario.log.fleet.apps[&web].wanted);
            let generation = scenario.apply("web", "80", r#","description":"new""#, &NODES);
            let steps = vec![(node, Step::Monitoring { since: scenario.log.now, percent: 100 })];
            scenario.coordinate(Transition::Advance {
                app: web.clone(),
                generation,
                steps,
                why: String::new(),
            });
            let baseline = Baseline { min_rate: 600, ..Baseline::default() };
            scenario.report(node).baselines.insert((web.clone(), generation), baseline);
            scenario.log.advance_time(Duration::from_secs(leader_after));
            let mut windows = BakeWindows::default();
            let [_, window] = [[100; 3], [100, 150, 150]].map(|requests| {
                for ((node, requests), errors) in NODES.into_iter().zip(requests).zip(errors) {
                    let stats = GenerationStats { requests, errors, ..GenerationStats::default() };
                    scenario.report(node).stats.insert(old.clone(), stats);
                }
                let Scenario { log, observed } = &scenario;
                windows.update(&log.fleet, [&web], &observed.reports, log.now).pop_first().unwrap().1
            });
            assert_eq!((window.old.errors, window.baseline.min_rate), expected, "{errors:?}");
        }
    }

    #[test]
    fn abandoned_requests_do_not_count_against_a_change_of_cancel_on_half_close() {
        for (old, new, expected) in [(false, true, (0, 9)), (true, false, (9, 0)), (true, true, (9, 9))] {
            let (mut scenario, web, node) = (Scenario::default(), app("web"), NODES[0]);
            let tables = |cancels| format!(r#","cancel_on_half_close":{cancels}"#);
            scenario.deploy("web", r#""http:80""#, &tables(old));
            let generation = scenario.apply("web", r#""http:81""#, &tables(new), &NODES);
            scenario.shift("web", generation, &[node]);
            let mut windows = BakeWindows::default();
            let [_, window] = [0, 9].map(|count| {
                let (report, key) = (scenario.report(node), (web.clone(), generation));
                Arc::make_mut(&mut report.load).unanswered.insert(key.clone(), count);
                report.stats.insert(
                    key,
                    GenerationStats { requests: count, resets: count, ..GenerationStats::default() },
                );
                let Scenario { log, observed } = &scenario;
                windows.update(&log.fleet, [&web], &observed.reports, log.now).pop_first().unwrap().1
            });
            assert_eq!((window.new.resets, window.new_unanswered), expected, "{old} to {new}");
        }
    }

    #[test]
    fn no_traffic_is_expected_on_a_node_that_another_app_takes_out_of_the_balancers() {
        for (failed, nodes, min_rate) in [("blog", 1, 0), ("blog", 3, 600), ("web", 1, 600)] {
            let (mut scenario, web, node) = (Scenario::default(), app("web"), NODES[0]);
            scenario.deploy("web", "80", "");
            scenario.deploy("blog", "81", "");
            let generation = scenario.apply("web", "80", r#","description":"new""#, &NODES);
            let steps = vec![(node, Step::Monitoring { since: scenario.log.now, percent: 100 })];
            scenario.coordinate(Transition::Advance {
                app: web.clone(),
                generation,
                steps,
                why: String::new(),
            });
            let baseline = Baseline { min_rate: 600, ..Baseline::default() };
            scenario.report(node).baselines.insert((web.clone(), generation), baseline);
            NODES.into_iter().take(nodes).for_each(|node| scenario.fail_targets(node, failed));
            let Scenario { log, observed } = scenario;
            let windows = BakeWindows::default().update(&log.fleet, [&web], &observed.reports, log.now);
            assert_eq!(windows[&(web, node)].baseline.min_rate, min_rate, "{failed} on {nodes}");
        }
    }

    #[test]
    fn the_last_requests_of_a_replaced_generation_do_not_displace_its_history() {
        let (mut scenario, web, node) = (Scenario::default(), app("web"), NODES[0]);
        let old = (web.clone(), scenario.apply("web", "80", "", &[node]));
        scenario.roll_out("web");
        let generation = scenario.apply("web", "80", r#","description":"new""#, &[node]);
        let steps = vec![(node, Step::Monitoring { since: scenario.log.now, percent: 100 })];
        scenario.coordinate(Transition::Advance { app: web.clone(), generation, steps, why: String::new() });
        let mut windows = BakeWindows::default();
        let [_, window] = [0, 25].map(|ended| {
            for (key, requests, errors) in
                [(old.clone(), 400 + ended, 100), ((web.clone(), generation), ended, 0)]
            {
                scenario
                    .report(node)
                    .stats
                    .insert(key, GenerationStats { requests, errors, ..GenerationStats::default() });
            }
            let Scenario { log, observed } = &scenario;
            windows.update(&log.fleet, [&web], &observed.reports, log.now).pop_first().unwrap().1
        });
        assert_eq!((window.old.requests, window.old.errors), (425, 100));
    }
}
