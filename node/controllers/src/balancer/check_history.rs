//! Records for which ports load balancers check this node, and how the leader ranks it. Performs no I/O.
//!
//! This shows that a balancer has the node. What it concludes from the responses, and when, is not inferred: the user
//! declares that with `[traffic] balancer_delay`.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_raft_store::PortId;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::cluster::{
    convert,
    observed::{Checks, Outranked},
};

/// How long checks or clients must have continued before they count, so that a single request is no balancer.
const SPAN_MIN: Duration = Duration::from_secs(2);
/// Checks that have stopped are remembered for as long as they had lasted, up to this time. So a balancer that restarts
/// is not taken to be gone, and a script that has waited for the node is soon forgotten.
const MEMORY_MAX: Duration = Duration::from_secs(600);
/// How long a client is remembered, in multiples of the delay: a minute by default, and not at all without a balancer.
const CLIENT_MEMORY_DELAYS: u32 = 12;
/// Maximum number of series of checks. Further ones are not recorded.
const SPANS_MAX: usize = 65_536;

/// The history of a process. It outlives the tasks, which a failed upgrade restarts.
pub struct SharedChecks(Mutex<CheckHistory>);

pub(super) struct CheckHistory {
    pub(super) delay: Duration,
    /// The key `None` counts all checks.
    spans: BTreeMap<Option<PortId>, Span>,
    /// The same for each address. Here `None` counts only the checks that name no port.
    by_source: BTreeMap<(Option<PortId>, IpAddr), Span>,
    complete_at: Instant,
    first_client_at: Option<Instant>,
    /// `None` until clients have kept arriving.
    used_until: Option<Instant>,
    /// From the leader's last reply.
    pub(super) outranked: Arc<Outranked>,
    pub(super) outranked_until: Option<Instant>,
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
    used_for: Option<Duration>,
    /// Encoded as in the leader's reply.
    #[serde(default)]
    outranked: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedSpan {
    /// The number, and whether it is UDP.
    port: Option<(u16, bool)>,
    source: Option<IpAddr>,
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
            by_source: BTreeMap::new(),
            first_client_at: None,
            used_until: None,
            outranked: Arc::default(),
            outranked_until: None,
            complete_at: now + delay * 2 + delay.min(SPAN_MIN),
        }
    }

    pub(super) fn record(&mut self, source: IpAddr, ports: &[PortId], now: Instant) {
        let (gap_max, ports) = (self.gap_max(), ports.iter().copied().map(Some));
        for key in std::iter::once(None).chain(ports.clone()) {
            extend(&mut self.spans, key, gap_max, now);
        }
        for port in ports.clone().chain((ports.len() == 0).then_some(None)) {
            extend(&mut self.by_source, (port, source), gap_max, now);
        }
    }

    /// Records that the last client arrived `quiet_for` ago. It may have come through a balancer that has no checks, or
    /// whose checks are reset before they are accepted, as HAProxy's TCP checks are.
    pub(super) fn record_client(&mut self, quiet_for: Duration, now: Instant) {
        let memory = (self.delay * CLIENT_MEMORY_DELAYS).min(MEMORY_MAX).saturating_sub(quiet_for);
        let arrived_at = now.checked_sub(quiet_for).unwrap_or(now);
        if arrived_at - *self.first_client_at.get_or_insert(arrived_at) >= SPAN_MIN {
            self.used_until = self.used_until.max(Some(now + memory));
        }
    }

    /// What other nodes can do expires. A drain lasts until a leader ends it, as on a node that has applied it.
    pub(super) fn outranked(&mut self, now: Instant) -> Arc<Outranked> {
        if self.outranked_until.take_if(|until| *until <= now).is_some() {
            let Outranked { is_draining, is_drained, .. } = *self.outranked;
            self.outranked = Arc::new(Outranked { is_draining, is_drained, ..Outranked::default() });
        }
        self.outranked.clone()
    }

    pub(super) fn has_clients(&self) -> bool {
        self.used_until.is_some()
    }

    /// Returns since when a balancer has been checking this node; `None` if none does.
    pub(super) fn checked_since(&self, now: Instant) -> Option<Instant> {
        self.spans.get(&None).filter(|span| self.is_current(span, now)).map(|span| span.since)
    }

    pub(super) fn checks(&mut self, now: Instant) -> Checks {
        let gap_max = self.gap_max();
        self.spans.retain(|_, span| now <= span.remembered_until.max(span.last_at + gap_max));
        self.by_source.retain(|_, span| now <= span.last_at + gap_max);
        let is_proven = |span: &Span| self.is_current(span, now) && now - span.since >= self.delay;
        let mut sources = BTreeMap::new();
        for ((port, _), _) in self.by_source.iter().filter(|(_, span)| is_proven(span)) {
            *sources.entry(*port).or_default() += 1;
        }
        sources.retain(|_, count| *count > 1);
        let ports = |test: &dyn Fn(&Span) -> bool| {
            self.spans.iter().filter(|(_, span)| test(span)).filter_map(|(port, _)| *port).collect()
        };
        Checks {
            current_ports: ports(&is_proven),
            recent_ports: ports(&|span| now < span.remembered_until),
            has_recent: Some(now) < self.used_until
                || self.spans.get(&None).is_some_and(|span| now < span.remembered_until),
            is_incomplete: now < self.complete_at,
            sources,
            ..Checks::default()
        }
    }

    fn save(&self, now: Instant) -> SavedChecks {
        let save = |port: Option<PortId>, source, span: &Span| SavedSpan {
            source,
            port: port.map(|port| (port.number, port.is_udp)),
            age: if self.is_current(span, now) { now - span.since } else { Duration::ZERO },
            memory: span.remembered_until - now,
        };
        let by_source = self.by_source.iter().map(|(&(port, source), span)| save(port, Some(source), span));
        SavedChecks {
            spans: self.spans.iter().map(|(port, span)| save(*port, None, span)).chain(by_source).collect(),
            complete_in: self.complete_at - now,
            used_for: self.used_until.map(|until| until - now),
            outranked: convert::outranked_to_pb(&self.outranked).encode_to_vec(),
        }
    }

    /// No check is answered while the ports are handed over, so that time is no gap.
    fn restore(&mut self, saved: SavedChecks, now: Instant) {
        let outranked = Message::decode(saved.outranked.as_slice()).unwrap_or_default();
        self.outranked = Arc::new(convert::outranked(outranked).unwrap_or_default());
        for SavedSpan { port, source, age, memory } in saved.spans {
            let Some(since) = now.checked_sub(age) else { continue };
            let span = Span { since, last_at: now, remembered_until: now + memory };
            let port = port.map(|(number, is_udp)| PortId { number, is_udp });
            match source {
                Some(source) => self.by_source.insert((port, source), span),
                None => self.spans.insert(port, span),
            };
        }
        (self.complete_at, self.used_until) =
            (now + saved.complete_in, saved.used_for.map(|left| now + left));
    }

    fn is_current(&self, span: &Span, now: Instant) -> bool {
        now - span.last_at <= self.gap_max() && span.last_at - span.since >= SPAN_MIN
    }

    fn gap_max(&self) -> Duration {
        self.delay.max(SPAN_MIN)
    }
}

/// Adds a check to the series of `key`.
fn extend<K: Ord>(spans: &mut BTreeMap<K, Span>, key: K, gap_max: Duration, now: Instant) {
    if spans.len() >= SPANS_MAX && !spans.contains_key(&key) {
        return;
    }
    let span = spans.entry(key).or_insert(Span { since: now, last_at: now, remembered_until: now });
    if now - std::mem::replace(&mut span.last_at, now) > gap_max {
        span.since = now;
    }
    if now - span.since >= SPAN_MIN {
        let memory = (now - span.since).min(MEMORY_MAX).max(gap_max);
        span.remembered_until = span.remembered_until.max(now + memory);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_drain_outlasts_the_replies_of_the_leader() {
        let (second, now) = (Duration::from_secs(1), Instant::now());
        let drain = Outranked { is_draining: true, ..Outranked::default() };
        let mut history = CheckHistory::new(second, now);
        history.outranked = Arc::new(Outranked { node: true, ..drain.clone() });
        history.outranked_until = Some(now + second);
        assert!(history.outranked(now).node);
        assert_eq!(*history.outranked(now + second), drain);
    }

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
            ("c.c.......u", [false, false, true, false]),
            ("cc........", [false, false, false, false]),
        ] {
            let (port, mut now) = (PortId::tcp(80), Instant::now());
            let mut history = CheckHistory::new(DELAY, now);
            for second in seconds.chars() {
                now += Duration::from_secs(1);
                match second {
                    '+' => history.record([10, 0, 0, 9].into(), &[port], now),
                    'c' => history.record_client(Duration::ZERO, now),
                    'u' => {
                        let old = std::mem::replace(&mut history, CheckHistory::new(DELAY, now));
                        history.restore(old.save(now), now);
                    }
                    _ => {}
                }
            }
            let Checks { current_ports, recent_ports, has_recent, is_incomplete, .. } = history.checks(now);
            let is_checked = history.checked_since(now).is_some();
            assert_eq!(
                [is_checked, current_ports.contains(&port), has_recent, is_incomplete],
                expected,
                "{seconds}"
            );
            assert_eq!(recent_ports.contains(&port), has_recent && seconds.contains('+'), "{seconds}");
            assert_eq!(history.has_clients(), seconds.starts_with("c.c"), "{seconds}");
        }
    }

    #[test]
    fn each_address_counts_once_its_checks_have_lasted_and_across_an_upgrade() {
        let (delay, port, mut now) = (Duration::from_secs(3), PortId::tcp(80), Instant::now());
        let mut history = CheckHistory::new(delay, now);
        for second in 0..10 {
            now += Duration::from_secs(1);
            history.record([10, 0, 0, 1].into(), &[port], now);
            history.record([10, 0, 0, 2].into(), &[], now);
            history.record([10, 0, 1, second].into(), &[port], now);
            if second >= 4 {
                history.record([10, 0, 0, 3].into(), &[port], now);
            }
            assert_eq!(history.checks(now).sources_on(Some(port)), if second < 7 { 1 } else { 2 });
        }
        let mut upgraded = CheckHistory::new(delay, now);
        upgraded.restore(history.save(now), now);
        assert_eq!(upgraded.checks(now).sources, [(Some(port), 2)].into());
    }
}
