//! Records for which ports load balancers check this node. Performs no I/O.
//!
//! This shows that a balancer has the node. What it concludes from the responses, and when, is not inferred: the user
//! declares that with `[traffic] balancer_delay`.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_raft_store::PortId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::cluster::observed::Checks;

/// How long checks must have continued before they count, so that a single request is no balancer.
const SPAN_MIN: Duration = Duration::from_secs(2);
/// Checks that have stopped are remembered for as long as they had lasted, up to this time. So a balancer that restarts
/// is not taken to be gone, and a script that has waited for the node is soon forgotten.
const MEMORY_MAX: Duration = Duration::from_secs(600);
/// How long a client is remembered, in multiples of the delay: a minute by default, and not at all without a balancer.
const CLIENT_MEMORY_DELAYS: u32 = 12;
/// Maximum number of ports. Further ones are not recorded.
const PORTS_MAX: usize = 16_384;

/// The history of a process. It outlives the tasks, which a failed upgrade restarts.
pub struct SharedChecks(Mutex<CheckHistory>);

pub(super) struct CheckHistory {
    pub(super) delay: Duration,
    /// The key `None` counts all checks.
    spans: BTreeMap<Option<PortId>, Span>,
    complete_at: Instant,
    used_until: Instant,
}

/// A series of checks without a gap that is longer than the delay.
struct Span {
    since: Instant,
    last_at: Instant,
    remembered_until: Instant,
}

/// The history as it is passed to the new process in an upgrade.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedChecks {
    spans: Vec<SavedSpan>,
    complete_in: Duration,
    used_for: Duration,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedSpan {
    /// The number, and whether it is UDP.
    port: Option<(u16, bool)>,
    age: Duration,
    memory: Duration,
}

impl SharedChecks {
    pub fn new(delay: Duration) -> Self {
        Self(Mutex::new(CheckHistory::new(delay, Instant::now())))
    }

    /// Whether a balancer checks this node.
    pub fn is_checked(&self) -> bool {
        self.lock().checked_since(Instant::now()).is_some()
    }

    pub fn save(&self) -> SavedChecks {
        self.lock().save(Instant::now())
    }

    pub fn restore(&self, saved: SavedChecks) {
        self.lock().restore(saved, Instant::now());
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, CheckHistory> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CheckHistory {
    fn new(delay: Duration, now: Instant) -> Self {
        // The time for a first check, and for those that make it a series.
        Self {
            delay,
            spans: BTreeMap::new(),
            used_until: now,
            complete_at: now + delay * 2 + delay.min(SPAN_MIN),
        }
    }

    pub(super) fn record(&mut self, ports: impl IntoIterator<Item = PortId>, now: Instant) {
        let gap_max = self.gap_max();
        for key in std::iter::once(None).chain(ports.into_iter().map(Some)) {
            if self.spans.len() >= PORTS_MAX && !self.spans.contains_key(&key) {
                continue;
            }
            let span =
                self.spans.entry(key).or_insert(Span { since: now, last_at: now, remembered_until: now });
            if now - std::mem::replace(&mut span.last_at, now) > gap_max {
                span.since = now;
            }
            if now - span.since >= SPAN_MIN {
                let memory = (now - span.since).min(MEMORY_MAX).max(gap_max);
                span.remembered_until = span.remembered_until.max(now + memory);
            }
        }
    }

    /// Records that the last client arrived `quiet_for` ago. It may have come through a balancer that has no checks, or
    /// whose checks are reset before they are accepted, as HAProxy's TCP checks are.
    pub(super) fn record_client(&mut self, quiet_for: Duration, now: Instant) {
        let memory = (self.delay * CLIENT_MEMORY_DELAYS).min(MEMORY_MAX).saturating_sub(quiet_for);
        self.used_until = self.used_until.max(now + memory);
    }

    /// Returns since when a balancer has been checking this node; `None` if none does.
    pub(super) fn checked_since(&self, now: Instant) -> Option<Instant> {
        self.spans.get(&None).filter(|span| self.is_current(span, now)).map(|span| span.since)
    }

    pub(super) fn checks(&mut self, now: Instant) -> Checks {
        let gap_max = self.gap_max();
        self.spans.retain(|_, span| now <= span.remembered_until.max(span.last_at + gap_max));
        let ports = |test: &dyn Fn(&Span) -> bool| {
            self.spans.iter().filter(|(_, span)| test(span)).filter_map(|(port, _)| *port).collect()
        };
        Checks {
            current_ports: ports(&|span| self.is_current(span, now) && now - span.since >= self.delay),
            recent_ports: ports(&|span| now < span.remembered_until),
            has_recent: now < self.used_until
                || self.spans.get(&None).is_some_and(|span| now < span.remembered_until),
            is_incomplete: now < self.complete_at,
        }
    }

    fn save(&self, now: Instant) -> SavedChecks {
        let save = |(port, span): (&Option<PortId>, &Span)| SavedSpan {
            port: port.map(|port| (port.number, port.is_udp)),
            age: if self.is_current(span, now) { now - span.since } else { Duration::ZERO },
            memory: span.remembered_until - now,
        };
        SavedChecks {
            spans: self.spans.iter().map(save).collect(),
            complete_in: self.complete_at - now,
            used_for: self.used_until - now,
        }
    }

    /// No check is answered while the ports are handed over, so that time is no gap.
    fn restore(&mut self, saved: SavedChecks, now: Instant) {
        let restore = |SavedSpan { port, age, memory }| {
            let span = Span { since: now.checked_sub(age)?, last_at: now, remembered_until: now + memory };
            Some((port.map(|(number, is_udp)| PortId { number, is_udp }), span))
        };
        self.spans = saved.spans.into_iter().filter_map(restore).collect();
        (self.complete_at, self.used_until) = (now + saved.complete_in, now + saved.used_for);
    }

    fn is_current(&self, span: &Span, now: Instant) -> bool {
        now - span.last_at <= self.gap_max() && span.last_at - span.since >= SPAN_MIN
    }

    fn gap_max(&self) -> Duration {
        self.delay.max(SPAN_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regular_checks_prove_a_balancer_and_are_remembered_for_as_long_as_they_lasted() {
        const DELAY: Duration = Duration::from_secs(3);
        // Each character is a second, with a check at `+`, a client at `c` and an upgrade at `u`. The result is whether the node is
        // checked, whether its port is current and recent, and whether the history is incomplete.
        for (seconds, expected) in [
            ("+", [false, false, false, true]),
            ("+++", [true, false, true, true]),
            ("+.+.+.+.+", [true, true, true, false]),
            ("+.+.+.+.+u", [true, true, true, false]),
            ("++++++++++....", [false, false, true, false]),
            ("++++++++++....u+", [false, false, true, false]),
            ("++++++++++.........", [false, false, false, false]),
            ("+....+....+", [false, false, false, false]),
            ("c.........u", [false, false, true, false]),
        ] {
            let (port, mut now) = (PortId::tcp(80), Instant::now());
            let mut history = CheckHistory::new(DELAY, now);
            for second in seconds.chars() {
                now += Duration::from_secs(1);
                match second {
                    '+' => history.record([port], now),
                    'c' => history.record_client(Duration::ZERO, now),
                    'u' => {
                        let old = std::mem::replace(&mut history, CheckHistory::new(DELAY, now));
                        history.restore(old.save(now), now);
                    }
                    _ => {}
                }
            }
            let Checks { current_ports, recent_ports, has_recent, is_incomplete } = history.checks(now);
            let is_checked = history.checked_since(now).is_some();
            assert_eq!(
                [is_checked, current_ports.contains(&port), has_recent, is_incomplete],
                expected,
                "{seconds}"
            );
            assert_eq!(recent_ports.contains(&port), has_recent && seconds.contains('+'), "{seconds}");
        }
    }
}
