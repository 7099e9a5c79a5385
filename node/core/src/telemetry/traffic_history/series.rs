//! A bounded time series of the traffic of each app, and the sum of the series of several nodes. Performs no I/O.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use flotilla_api::v1::{TrafficHistoryReply, TrafficPoint};
use flotilla_raft_store::GenerationId;
use flotilla_spec::AppName;

use super::{STEP_MS, Sample, StepStats, Steps, percentile_us};

/// Number of time steps that a traffic history series keeps. Older steps are discarded.
const STEPS_MAX: u64 = 60;
/// Maximum number of apps that one time step of the traffic history records separately. The busiest are kept, and the
/// others only count towards the total.
const APPS_MAX: usize = 1_000;

/// The length of each time step in a traffic history series.
#[derive(Clone, Copy, Debug)]
pub enum Resolution {
    FiveSeconds,
    Minute,
}

impl Resolution {
    fn step_ms(self) -> u32 {
        match self {
            Self::FiveSeconds => STEP_MS,
            Self::Minute => 60_000,
        }
    }
}

/// Selects the apps whose traffic is summed into one traffic history series.
pub enum Selection {
    All,
    /// Selects the apps that are visible to an API caller whose access is restricted to one team.
    Team,
    App(AppName),
}

/// One node's recent traffic history, as fixed-length time steps numbered from the Unix epoch. A step is absent if the
/// node was not running.
pub(super) struct Series {
    resolution: Resolution,
    steps: BTreeMap<u64, Step>,
}

#[derive(Default)]
struct Step {
    /// How long traffic was actually measured during this time step of the traffic history.
    duration: Duration,
    /// The traffic of each app in this sampling interval, with the oldest config generation that served the traffic.
    /// The generation tells an app apart from an earlier, deleted app of the same name, whose traffic may belong to
    /// another team.
    apps: BTreeMap<AppName, (GenerationId, StepStats)>,
    /// The combined traffic of the apps that exceed the limit of [`APPS_MAX`] separately recorded apps per time step.
    overflow: StepStats,
}

impl Series {
    pub(super) fn new(resolution: Resolution) -> Self {
        Self { resolution, steps: BTreeMap::new() }
    }

    /// Adds a traffic sample that covers `duration` to the history's time step that contains `time_ms`.
    pub(super) fn record(&mut self, time_ms: u64, duration: Duration, sample: &Sample) {
        let number = time_ms / u64::from(self.resolution.step_ms());
        // Later steps exist if the clock was set back.
        self.steps.retain(|known, _| *known <= number && number - known < STEPS_MAX);
        let step = self.steps.entry(number).or_default();
        step.duration += duration;
        for ((app, generation), stats) in sample {
            let (oldest, sum) =
                step.apps.entry(app.clone()).or_insert_with(|| (*generation, StepStats::default()));
            *oldest = (*oldest).min(*generation);
            sum.add_step(stats);
        }
        if step.apps.len() > APPS_MAX {
            let mut apps: Vec<_> = std::mem::take(&mut step.apps).into_iter().collect();
            apps.sort_by_key(|(_, (_, stats))| Reverse(stats.requests));
            for (_, (_, stats)) in apps.drain(APPS_MAX..) {
                step.overflow.add_step(&stats);
            }
            step.apps = apps.into_iter().collect();
        }
    }

    /// Returns the index of the newest sampling interval in the traffic history, and the traffic in the intervals after
    /// index `after`. Only apps for which `is_visible` returns true are included.
    pub(super) fn steps_after(
        &self,
        after: u64,
        is_visible: impl Fn(&AppName, GenerationId) -> bool,
    ) -> (u64, Steps) {
        let steps = self.steps.iter().filter(|(number, _)| **number > after).map(|(number, step)| {
            let visible = step.apps.iter().filter(|(app, (generation, _))| is_visible(app, *generation));
            (*number, visible.map(|(app, (_, stats))| (app.clone(), stats.clone())).collect())
        });
        (self.steps.keys().next_back().copied().unwrap_or(0), steps.collect())
    }

    /// Returns the traffic per time step, summed over the selected apps that the caller may see. Each step stores
    /// separate counts for only a limited number of apps. A step that exceeded this limit is left out of the result if
    /// the selected app's counts may be missing from it.
    pub(super) fn points(
        &self,
        selection: &Selection,
        is_visible: impl Fn(&AppName, GenerationId) -> bool,
    ) -> Vec<TrafficPoint> {
        let step_ms = self.resolution.step_ms();
        let point = |(number, step): (&u64, &Step)| {
            let (mut sum, apps) = match selection {
                Selection::All => (step.overflow.clone(), step.apps.range::<AppName, _>(..)),
                Selection::Team => (StepStats::default(), step.apps.range::<AppName, _>(..)),
                Selection::App(app) if step.overflow.requests > 0 && !step.apps.contains_key(app) => {
                    return None;
                }
                Selection::App(app) => (StepStats::default(), step.apps.range::<AppName, _>(app..=app)),
            };
            for (_, (_, stats)) in apps.filter(|(app, (generation, _))| is_visible(app, *generation)) {
                sum.add_step(stats);
            }
            Some(TrafficPoint {
                time_ms: number * u64::from(step_ms),
                duration_ms: u32::try_from(step.duration.as_millis()).unwrap_or(u32::MAX).min(step_ms),
                requests: sum.requests,
                errors: sum.errors,
                cache_lookups: sum.cache[0],
                cache_hits: sum.cache[1],
                latency: sum.latency.to_vec(),
                ..TrafficPoint::default()
            })
        };
        self.steps.iter().filter_map(point).collect()
    }
}

/// Sums the traffic time series of several nodes, keyed by node name, into one series. The last point of the result
/// covers the last sampling interval that was complete at the time `until_ms`.
pub fn sum_nodes(
    resolution: Resolution,
    until_ms: u64,
    by_node: &BTreeMap<String, Vec<TrafficPoint>>,
) -> TrafficHistoryReply {
    let step_ms = u64::from(resolution.step_ms());
    let end = until_ms.saturating_sub(STEP_MS.into()) / step_ms + 1;
    let start = end.saturating_sub(STEPS_MAX);
    let point = |time_ms: u64| {
        let (mut sum, mut duration_ms, mut missing_nodes) = (StepStats::default(), 0, Vec::new());
        for (node, points) in by_node {
            match points.iter().find(|point| point.time_ms == time_ms) {
                Some(point) => {
                    sum.add(point.requests, point.errors, &point.latency);
                    sum.add_cache([point.cache_lookups, point.cache_hits]);
                    duration_ms = duration_ms.max(point.duration_ms);
                }
                None => missing_nodes.push(node.clone()),
            }
        }
        (duration_ms > 0).then(|| TrafficPoint {
            time_ms,
            duration_ms,
            requests: sum.requests,
            errors: sum.errors,
            cache_lookups: sum.cache[0],
            cache_hits: sum.cache[1],
            p50_us: percentile_us(&sum.latency, 50),
            p99_us: percentile_us(&sum.latency, 99),
            missing_nodes,
            latency: Vec::new(),
        })
    };
    TrafficHistoryReply {
        step_ms: resolution.step_ms(),
        start_ms: start * step_ms,
        end_ms: end * step_ms,
        points: (start..end).filter_map(|number| point(number * step_ms)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;

    fn app(name: &str) -> AppName {
        AppName::parse(name).unwrap()
    }

    /// Records one 5 s traffic sample. Each entry is an app, its config generation and its number of requests.
    fn record(series: &mut Series, time_ms: u64, apps: &[(&str, u64, u64)]) {
        let entry = |&(name, generation, requests): &(&str, u64, u64)| {
            let mut stats = StepStats { requests, ..StepStats::default() };
            stats.latency[3] = requests;
            ((app(name), GenerationId(generation)), stats)
        };
        series.record(time_ms, Duration::from_secs(5), &apps.iter().map(entry).collect());
    }

    /// Returns the minute and the number of requests of each data point in a traffic history.
    fn requests(points: &[TrafficPoint]) -> Vec<(u64, u64)> {
        points.iter().map(|point| (point.time_ms / MINUTE_MS, point.requests)).collect()
    }

    fn all(series: &Series) -> Vec<TrafficPoint> {
        series.points(&Selection::All, |_, _| true)
    }

    #[test]
    fn one_hour_is_kept_in_steps_of_one_minute() {
        let mut series = Series::new(Resolution::Minute);
        for time_ms in (0..90 * MINUTE_MS + 10_000).step_by(5_000) {
            record(&mut series, time_ms, &[("web", 1, 2)]);
        }
        let points = all(&series);
        let expected: Vec<_> = (31..90).map(|minute| (minute, 24)).chain([(90, 4)]).collect();
        assert_eq!(requests(&points), expected);
        assert_eq!((points[0].duration_ms, points[59].duration_ms), (60_000, 10_000));
    }

    #[test]
    fn an_idle_step_is_zero_and_an_unrecorded_step_is_absent() {
        let mut series = Series::new(Resolution::Minute);
        record(&mut series, MINUTE_MS, &[("web", 1, 7)]);
        record(&mut series, 2 * MINUTE_MS, &[]);
        record(&mut series, 5 * MINUTE_MS, &[("web", 1, 1)]);
        assert_eq!(requests(&all(&series)), [(1, 7), (2, 0), (5, 1)]);
        // The clock is set back.
        record(&mut series, 3 * MINUTE_MS, &[("web", 1, 3)]);
        assert_eq!(requests(&all(&series)), [(1, 7), (2, 0), (3, 3)]);
    }

    #[test]
    fn apps_beyond_the_limit_count_only_towards_the_total() {
        let names: Vec<_> = (0..APPS_MAX).map(|number| format!("app-{number}")).collect();
        let apps: Vec<_> = names.iter().map(|name| (name.as_str(), 1, 2)).chain([("quiet", 1, 1)]).collect();
        let mut series = Series::new(Resolution::Minute);
        record(&mut series, 0, &apps);
        assert_eq!(series.steps[&0].apps.len(), APPS_MAX);
        assert_eq!(requests(&all(&series)), [(0, 2_001)]);
        assert_eq!(requests(&series.points(&Selection::App(app("app-7")), |_, _| true)), [(0, 2)]);
        assert_eq!(requests(&series.points(&Selection::App(app("quiet")), |_, _| true)), []);
        assert_eq!(requests(&series.points(&Selection::Team, |_, _| false)), [(0, 0)]);
    }

    #[test]
    fn a_team_sees_neither_other_apps_nor_an_earlier_app_of_the_same_name() {
        let mut series = Series::new(Resolution::Minute);
        record(&mut series, MINUTE_MS, &[("web", 3, 100), ("other", 20, 50)]);
        record(&mut series, 2 * MINUTE_MS, &[("web", 3, 100)]);
        record(&mut series, 2 * MINUTE_MS + 5_000, &[("web", 10, 1)]);
        record(&mut series, 3 * MINUTE_MS, &[("web", 10, 4), ("other", 20, 50)]);
        let is_visible =
            |app: &AppName, generation: GenerationId| app.as_str() == "web" && generation.0 >= 10;
        for selection in [Selection::Team, Selection::App(app("web"))] {
            assert_eq!(requests(&series.points(&selection, is_visible)), [(1, 0), (2, 0), (3, 4)]);
        }
        let (_, steps) = series.steps_after(0, is_visible);
        assert_eq!(steps.values().map(BTreeMap::len).collect::<Vec<_>>(), [0, 0, 1]);
    }

    #[test]
    fn the_sum_names_the_nodes_that_are_missing_from_each_step() {
        let node = |minutes: &[u64]| {
            let mut series = Series::new(Resolution::Minute);
            for minute in minutes {
                record(&mut series, minute * MINUTE_MS, &[("web", 1, 10)]);
            }
            all(&series)
        };
        // n2 has restarted and its clock is ahead, and n3 has not responded.
        let by_node = [("n1", node(&[97, 99, 100])), ("n2", node(&[100, 101])), ("n3", Vec::new())];
        let by_node = by_node.map(|(name, points)| (name.to_owned(), points)).into();
        let sum = sum_nodes(Resolution::Minute, 101 * MINUTE_MS + 4_999, &by_node);
        assert_eq!((sum.start_ms, sum.end_ms), (41 * MINUTE_MS, 101 * MINUTE_MS));
        assert_eq!(requests(&sum.points), [(97, 10), (99, 10), (100, 20)]);
        let missing: Vec<_> = sum.points.iter().map(|point| point.missing_nodes.join(" ")).collect();
        assert_eq!(missing, ["n2 n3", "n2 n3", "n3"]);
        assert_eq!(
            (sum.points[2].duration_ms, sum.points[2].p50_us, sum.points[2].p99_us),
            (5_000, 3_750, 5_000)
        );
    }
}
