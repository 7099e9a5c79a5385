//! Derives cluster events by comparing two successive status reports of a node. Events are created when a readiness or
//! liveness probe of a serving config generation fails or recovers, when an upstream target goes down or recovers (by
//! health checks or by ejection after consecutive failures), and when configuration drift was repaired. Performs no
//! I/O; the only state is for rate limiting the events.
//!
//! A rollout records its own events; this module covers the time after it has finished.

use std::{cmp::Ordering, collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_raft_store::{GenerationId, NodeId, Transition};
use flotilla_spec::AppName;
use imbl::ordmap::DiffItem;
use tokio::time::Instant;

use crate::cluster::observed::{GenerationReport, Generations, ProbeState, Readiness};

type Key = (AppName, GenerationId);

/// Minimum interval between two event log entries for one app on one node. This keeps flapping health from flooding the
/// Raft log; the latest state is reported once the interval has passed.
const EVENT_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between cluster events for the same app and node, if the new event only reports that upstream
/// endpoints were ejected or returned to service. The interval is longer than for other events, because ejections
/// expire automatically.
const EJECTION_EVENT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of cluster events that the leader derives from node status reports within `EVENT_INTERVAL`, across
/// all nodes and apps. Further events are dropped, as the event log is bounded anyway.
const EVENTS_MAX: usize = 256;
/// Maximum number of identical events that are recorded for different apps on one node within `EVENT_INTERVAL`. Without
/// this limit, a change in one target that hundreds of apps share would push everything else out of the event log.
const EQUAL_EVENTS_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct EventDetector {
    pub(super) pending: Vec<Transition>,
    last_event_at: BTreeMap<(NodeId, AppName), Instant>,
    /// Tracks repeated cluster events in order to rate limit them. Maps a node and an event message to the time when
    /// the message first occurred recently, and the number of apps for which it has occurred.
    recent_messages: BTreeMap<(NodeId, String), (Instant, usize)>,
    /// For each node and config generation with a status change whose cluster event is delayed by rate limiting: the
    /// status from before the change. The node's next status report is compared with this old status, so that the event
    /// is still emitted.
    deferred: BTreeMap<(NodeId, Key), Arc<GenerationReport>>,
}

impl EventDetector {
    /// Compares two successive status reports of a node, and queues cluster events for the changes, such as a probe
    /// that fails or recovers. Events that were delayed by rate limiting and are now due are queued even if the two
    /// reports are equal.
    pub(super) fn compare(&mut self, node: NodeId, before: &Generations, after: &Generations, now: Instant) {
        self.last_event_at.retain(|_, last| now.duration_since(*last) < EJECTION_EVENT_INTERVAL);
        self.recent_messages.retain(|_, (first, _)| now.duration_since(*first) < EVENT_INTERVAL);
        let mut recent =
            self.last_event_at.values().filter(|last| now.duration_since(**last) < EVENT_INTERVAL).count();
        let mut previous_reports = BTreeMap::new();
        for difference in before.diff(after) {
            if let DiffItem::Update { old: (key, before), .. } = difference {
                previous_reports.insert(key.clone(), Arc::clone(before));
            }
        }
        self.deferred.retain(|(owner, key), before| {
            if *owner == node {
                previous_reports.insert(key.clone(), Arc::clone(before));
            }
            *owner != node
        });
        for (key, before) in previous_reports {
            let Some((mut message, interval)) =
                after.get(&key).and_then(|after| describe_changes(&before, after))
            else {
                continue;
            };
            let at = (node, key.0.clone());
            if self.last_event_at.get(&at).is_some_and(|last| now.duration_since(*last) < interval) {
                self.deferred.insert((node, key), before);
            } else if recent.max(self.pending.len()) < EVENTS_MAX {
                let (_, apps) = self.recent_messages.entry((node, message.clone())).or_insert((now, 0));
                *apps += 1;
                match (*apps).cmp(&EQUAL_EVENTS_MAX) {
                    Ordering::Less => {}
                    Ordering::Equal => message += " (further apps with the same change get no event)",
                    Ordering::Greater => continue,
                }
                recent += 1;
                self.last_event_at.insert(at, now);
                self.pending.push(Transition::Note { app: key.0, node, message });
            }
        }
    }
}

/// Compares two successive status reports of a node for a serving config generation; returns `None` if nothing relevant
/// has changed. Otherwise returns a message for the event log, and a minimum interval: the message is logged only if
/// the previous event is at least that old.
fn describe_changes(before: &GenerationReport, after: &GenerationReport) -> Option<(String, Duration)> {
    if after.readiness != Readiness::Serving || before.readiness != Readiness::Serving {
        return None;
    }
    let mut messages = Vec::new();
    if after.repairs > before.repairs {
        messages.push("configuration drift was detected and repaired".to_owned());
    }
    for probe in &after.probes {
        let previous =
            before.probes.iter().find(|previous| previous.name == probe.name).map(|previous| previous.state);
        match (previous, probe.state) {
            (Some(ProbeState::Passing | ProbeState::Pending), ProbeState::Failing) => {
                messages.push(probe.to_string());
            }
            (Some(ProbeState::Failing), ProbeState::Passing) => {
                messages.push(format!("probe `{}` passes again", probe.name));
            }
            (Some(_) | None, ProbeState::Pending | ProbeState::Passing | ProbeState::Failing) => {}
        }
    }
    for target in &after.targets {
        let previous = before.targets.iter().find(|previous| previous.target == target.target);
        if previous.is_some_and(|previous| previous.available != target.available) {
            let (name, available, all) = (&target.target, target.available, target.endpoints);

            let suffix =
                if target.has_failed_endpoint() { format!(": {}", target.detail()) } else { String::new() };
            messages.push(format!("target {name}: {available} of {all} endpoints available{suffix}"));
        }
    }
    let interval = if messages.is_empty() { EJECTION_EVENT_INTERVAL } else { EVENT_INTERVAL };
    for target in &after.targets {
        let previous = before.targets.iter().find(|previous| previous.target == target.target);
        let (name, ejected, all) = (&target.target, target.ejected, target.endpoints);
        match previous.map_or(ejected, |previous| previous.ejected) {
            before if before < ejected => {
                messages.push(format!(
                    "target {name}: {ejected} of {all} endpoints ejected after consecutive failures"
                ));
            }
            before if before > ejected && ejected == 0 => {
                messages.push(format!("target {name}: all endpoint ejections have ended"));
            }
            _ => {}
        }
    }
    (!messages.is_empty()).then(|| (messages.join("; "), interval))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::observed::{ProbeKind, ProbeReport, Resolution, TargetReport};

    fn report(state: ProbeState, repairs: u64) -> Generations {
        let probe = ProbeReport {
            name: "alive".to_owned(),
            kind: ProbeKind::Liveness,
            state,
            error: (state == ProbeState::Failing).then(|| "HTTP 500, expected 200".to_owned()),
        };
        let report = GenerationReport {
            readiness: Readiness::Serving,
            percent: 100,
            obstacle: None,
            warnings: Vec::new(),
            digest: [0; 32],
            in_use: 0,
            targets: Vec::new(),
            failover: Vec::new(),
            taken_ports: Vec::new(),
            can_respond: true,
            is_rising: false,
            probes: vec![probe],
            repairs,
        };
        Generations::unit((AppName::parse("web").unwrap(), GenerationId(7)), report.into())
    }

    fn targets(available: u32, detail: &str) -> Generations {
        let target = TargetReport {
            target: "shop:3000".to_owned(),
            dependency: flotilla_proxy::Dependency::Pool("default".into()),
            resolution: Resolution::Resolved,
            endpoints: 2,
            available,
            ejected: 0,
            failing: 0,
            terminating: 0,
            addresses: Vec::new(),
            failing_since_ms: 0,
            failure: crate::testing::failure(detail),
        };
        let passing = report(ProbeState::Passing, 0);
        let of = |(key, report): (&Key, &Arc<GenerationReport>)| {
            let report =
                GenerationReport { targets: vec![target.clone()], ..GenerationReport::clone(report) };
            (key.clone(), Arc::new(report))
        };
        passing.iter().map(of).collect()
    }

    /// Test helper that runs cluster event detection on a series of node status reports, each with its arrival time in
    /// seconds, and returns the event messages.
    fn collect_events(reports: &[(u64, Generations)]) -> Vec<(u64, String)> {
        let mut detector = EventDetector::default();
        let start = Instant::now();
        let mut events = Vec::new();
        for window in reports.windows(2) {
            let ((_, before), (second, after)) = (&window[0], &window[1]);
            detector.compare(NodeId(2), before, after, start + Duration::from_secs(*second));
            events.extend(std::mem::take(&mut detector.pending).into_iter().map(|note| match note {
                Transition::Note { message, .. } => (*second, message),
                other => panic!("{other:?}"),
            }));
        }
        events
    }

    #[tokio::test(start_paused = true)]
    async fn probe_failure_after_a_rollout_is_an_event_and_flapping_is_rate_limited() {
        use ProbeState::{Failing, Passing};
        let events = collect_events(&[
            (0, report(Passing, 0)),
            (1, report(Failing, 0)),
            (2, report(Passing, 0)),
            (3, report(Failing, 0)),
            (20, report(Passing, 1)),
        ]);
        assert_eq!(
            events,
            [
                (1, "liveness probe `alive`: HTTP 500, expected 200".to_owned()),
                (20, "configuration drift was detected and repaired; probe `alive` passes again".to_owned()),
            ]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn unavailable_target_is_an_event_and_its_recovery_is_reported_after_the_interval() {
        let refused = "connection refused";
        let events = collect_events(&[
            (0, targets(2, "")),
            (1, targets(1, refused)),
            (2, targets(0, refused)),
            (3, targets(2, "")),
            (9, targets(2, "")),
            (11, targets(2, "")),
            (12, targets(1, "")),
            (13, targets(2, "")),
            (30, targets(2, "")),
        ]);
        let of = |second, what: &str| (second, format!("target shop:3000: {what}"));
        assert_eq!(
            events,
            [of(1, "1 of 2 endpoints available: connection refused"), of(11, "2 of 2 endpoints available"),]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn ejection_is_an_event_and_repeated_ejections_are_rate_limited() {
        let ejected = |ejected| -> Generations {
            let of = |(key, report): (&Key, &Arc<GenerationReport>)| {
                let mut report = GenerationReport::clone(report);
                report.targets[0].ejected = ejected;
                (key.clone(), Arc::new(report))
            };
            targets(2, "").iter().map(of).collect()
        };
        // An endpoint is ejected for 30 s at a time, and ejected again 2 s after it returns.
        let flaps = (0..10).flat_map(|times| [(times * 32 + 2, ejected(1)), (times * 32 + 32, ejected(0))]);
        let mut reports = vec![(0, ejected(0))];
        reports.extend(flaps);
        let events = collect_events(&reports);
        let out = "target shop:3000: 1 of 2 endpoints ejected after consecutive failures".to_owned();
        assert_eq!(events.first(), Some(&(2, out)));
        let seconds: Vec<u64> = events.iter().map(|(second, _)| *second).collect();
        assert!(seconds.windows(2).all(|pair| pair[1] - pair[0] >= 60), "{events:?}");
        assert!(events.len() > 1, "{events:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn simultaneous_events_of_many_apps_are_capped_and_equal_ones_sooner() {
        for (causes, expected) in [(2 * EVENTS_MAX, EVENTS_MAX), (2, 2 * EQUAL_EVENTS_MAX)] {
            let apps = |available| -> Generations {
                let app = |number| {
                    let key = (AppName::parse(&format!("app-{number}")).unwrap(), GenerationId(7));
                    (
                        key,
                        targets(available, &format!("error {}", number % causes))
                            .get_min()
                            .unwrap()
                            .1
                            .clone(),
                    )
                };
                (0..2 * EVENTS_MAX).map(app).collect()
            };
            assert_eq!(
                collect_events(&[(0, apps(2)), (1, apps(1)), (2, apps(1))]).len(),
                expected,
                "{causes} causes"
            );
        }
    }
}
