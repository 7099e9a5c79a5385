//! Measures the traffic of a candidate and of the stable version for the gate, from the cumulative counters in the nodes'
//! reports.
//!
//! The measurements exist only in the leader's memory, so a new leader starts from zero, and only measured time counts
//! towards a bake. A window begins anew with each step, and slides, so that the hours for which a canary has worked do not
//! hide that it fails now.

use std::{collections::BTreeMap, time::Duration};

use flotilla_proxy::GenerationStats;
use flotilla_raft_store::{Fleet, GenerationId, NodeId, Step, Timestamp};
use flotilla_spec::AppName;

use crate::{
    cluster::observed::{BakeWindow, ObservedNode, add, delta},
    pace::gated_generations,
};

/// A window that slides keeps at least this time, and this many requests of the candidate.
const SPAN_MIN: Duration = Duration::from_secs(60);
const REQUESTS_MIN: u64 = 200;

#[derive(Default)]
pub(crate) struct BakeWindows(BTreeMap<AppName, OpenWindow>);

struct OpenWindow {
    /// The candidate, and the largest share that it has on a node.
    step: (GenerationId, u8),
    opened_at: Timestamp,
    start: Reading,
    next_start: Reading,
}

/// The counters of the stable version and of the candidate on each node, at one time.
#[derive(Clone)]
struct Reading {
    at: Timestamp,
    counters: BTreeMap<(NodeId, GenerationId), GenerationStats>,
}

impl BakeWindows {
    /// Returns the measurements for each of `apps` whose gate runs, and drops those of all others.
    pub(crate) fn update<'a>(
        &mut self,
        fleet: &Fleet,
        apps: impl IntoIterator<Item = &'a AppName>,
        reports: &BTreeMap<NodeId, ObservedNode>,
        now: Timestamp,
    ) -> BTreeMap<AppName, BakeWindow> {
        let mut previous = std::mem::take(&mut self.0);
        let mut measure = |app: &AppName| {
            let (generations, (candidate, rollout)) =
                gated_generations(fleet, app).zip(fleet.candidate(app))?;
            let step = (candidate, rollout.steps.values().filter_map(Step::share).max()?);
            let counters = reports.iter().flat_map(|(node, report)| {
                generations.map(|id| Some(((*node, id), report.stats.get(&(app.clone(), id))?.clone())))
            });
            let reading = Reading { at: now, counters: counters.flatten().collect() };
            let mut open = previous.remove(app).filter(|open| open.step == step).unwrap_or_else(|| {
                OpenWindow { step, opened_at: now, start: reading.clone(), next_start: reading.clone() }
            });
            open.slide(&reading);
            let window = open
                .measure(&reading, |node, id| fleet.traffic(node, app).is_some_and(|it| it.share_of(id) > 0));
            self.0.insert(app.clone(), open);
            Some((app.clone(), window))
        };
        apps.into_iter().filter_map(&mut measure).collect()
    }
}

impl OpenWindow {
    fn slide(&mut self, now: &Reading) {
        for (key, stats) in &now.counters {
            for start in [&mut self.start, &mut self.next_start] {
                // A first report may have failures that are long past, and a node that has restarted counts from 0.
                let earlier = start.counters.entry(*key).or_insert_with(|| stats.clone());
                if stats.requests < earlier.requests {
                    *earlier = GenerationStats::default();
                }
            }
        }
        let of_candidate = now.counters.iter().filter(|((_, id), _)| *id == self.step.0);
        let sampled: u64 =
            of_candidate.map(|(key, stats)| stats.requests - self.next_start.counters[key].requests).sum();
        if now.at.since(self.next_start.at) >= SPAN_MIN && sampled >= REQUESTS_MIN {
            self.start = std::mem::replace(&mut self.next_start, now.clone());
        }
    }

    fn measure(&self, now: &Reading, has_traffic: impl Fn(NodeId, GenerationId) -> bool) -> BakeWindow {
        let (candidate, age) = (self.step.0, now.at.since(self.opened_at));
        let mut window = BakeWindow { age, ..BakeWindow::default() };
        for (key @ &(node, generation), stats) in &now.counters {
            let before = &self.start.counters[key];
            if generation == candidate {
                add(&mut window.candidate, &delta(stats, before));
                continue;
            }
            // What still ends on a version without traffic is no sample, only its slowest requests.
            if has_traffic(node, generation) {
                add(&mut window.concurrent, &delta(stats, before));
            }
            if has_traffic(node, candidate) {
                add(&mut window.recent, before);
            }
        }
        window
    }
}
