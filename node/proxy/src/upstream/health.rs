//! Decides when an endpoint counts as available, and when it is checked next.
//!
//! Pure: takes results, durations and random bits, and returns decisions. The checks themselves are in `health_check`.

use std::{sync::Arc, time::Duration};

use super::{EndpointError, lineage::Lineage, weighted_index::scale};

/// Limits the interval while an endpoint is only presumed to be up, because a rollout or reload waits for it.
pub(super) const PRESUMED_CHECK_DELAY_MAX: Duration = Duration::from_secs(5);
/// Minimum delay between the health checks of a newly discovered endpoint that has not passed one yet.
const STARTUP_CHECK_DELAY_MIN: Duration = Duration::from_millis(100);
/// How long a newly discovered endpoint may fail its health checks before it is reported as down, provided that its
/// target has another working endpoint. This keeps a rolling update of the backends from marking the app as degraded.
pub(super) const STARTUP_GRACE: Duration = Duration::from_secs(10);

/// Only a check for the role of a primary yields a lineage.
pub(super) type CheckResult = Result<Option<Arc<Lineage>>, CheckError>;

/// Why a health check has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CheckError {
    pub(super) kind: FailureKind,
    pub(super) reason: EndpointError,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// Nothing listens at the address.
    Refused,
    /// The connect has timed out or found no route.
    Unreachable,
    /// The server has no connection left for the check, but works for the clients that it has.
    Full,
    /// The check has left a MySQL handshake unfinished, which counts towards the server's `max_connect_errors`.
    Abandoned,
    /// This node lacks memory or file descriptors, which says nothing about the endpoint.
    Shortage,
    Other,
}

impl CheckError {
    pub(super) fn new(kind: FailureKind, reason: impl Into<String>) -> Self {
        Self { kind, reason: EndpointError::Check(reason.into()) }
    }

    pub(super) fn refused() -> Self {
        Self { kind: FailureKind::Refused, reason: EndpointError::Refused }
    }
}

impl From<String> for CheckError {
    fn from(reason: String) -> Self {
        Self::new(FailureKind::Other, reason)
    }
}

impl From<&str> for CheckError {
    fn from(reason: &str) -> Self {
        Self::new(FailureKind::Other, reason)
    }
}

/// The health state of one endpoint, derived from its health check results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Health {
    /// Whether the endpoint is available; `None` until its first health check result.
    available: Option<bool>,
    /// Number of consecutive health check results that contradict the endpoint's current state: failures while it is
    /// up, or passes while it is down.
    opposite_streak: u32,
    /// Number of consecutive passes, up to the last check.
    passes: u32,
    last_error: Option<CheckError>,
    is_presumed: bool,
    /// From the last passed check.
    lineage: Option<Arc<Lineage>>,
}

impl Health {
    /// Returns the health state of an endpoint that has no health checks and is therefore always available.
    pub(super) fn unchecked() -> Self {
        Self { available: Some(true), passes: u32::MAX, ..Self::default() }
    }

    /// Returns the state of an endpoint that is excluded from both traffic and health checks.
    pub(super) fn excluded(reason: &str) -> Self {
        Self { available: Some(false), last_error: Some(reason.into()), ..Self::default() }
    }

    /// Returns the state of an endpoint that is up in the pool or process that this one replaces.
    pub(super) fn presumed() -> Self {
        Self { is_presumed: true, ..Self::unchecked() }
    }

    /// Like [`Self::presumed`], for an endpoint that [is rising](Self::is_rising) there.
    pub(super) fn presumed_rising() -> Self {
        Self { passes: 0, ..Self::presumed() }
    }

    /// Returns the state of an endpoint that is down in the pool or process that this one replaces.
    pub(super) fn presumed_down() -> Self {
        Self::excluded("it was down before the last change or reload")
    }

    /// Whether the endpoint is up without a passed check of its own. It is reported as unchecked, so that a process that
    /// cannot reach its targets does not take over. A pass, `fall` failures or a refused connection end that.
    pub(super) fn is_presumed(&self) -> bool {
        self.is_presumed
    }

    pub(super) fn available(&self) -> Option<bool> {
        self.available
    }

    /// Whether the endpoint is up with fewer than `rise` passes in a row, as a new one is after its first check.
    pub(super) fn is_rising(&self, rise: u32) -> bool {
        self.available == Some(true) && self.passes < rise
    }

    /// Returns the reason why the endpoint's last health check failed; `None` if it passed.
    pub(super) fn last_error(&self) -> Option<&EndpointError> {
        self.last_error.as_ref().map(|error| &error.reason)
    }

    pub(super) fn lineage(&self) -> Option<&Lineage> {
        self.lineage.as_deref()
    }

    pub(super) fn has_failed_with(&self, kind: FailureKind) -> bool {
        self.last_error.as_ref().is_some_and(|error| error.kind == kind)
    }

    /// Whether no server is at the endpoint's address. A single timeout may only be a slow server, and a route may be
    /// missing only for a moment.
    pub(super) fn is_vacant(&self) -> bool {
        let is_down = self.available == Some(false);
        self.has_failed_with(FailureKind::Refused)
            || is_down && self.has_failed_with(FailureKind::Unreachable)
    }

    /// Records the result of a health check. `rise` consecutive passes mark an endpoint up, and `fall` consecutive
    /// failures mark it down (a threshold of 0 counts as 1). The first result applies immediately, so that a new
    /// endpoint serves traffic, or is reported as down, without delay. Returns whether the status or the lineage changed.
    pub(super) fn record(&mut self, result: CheckResult, rise: u32, fall: u32) -> bool {
        let before = (self.available, self.last_error.take(), self.is_presumed, self.lineage.clone());
        let is_harmless =
            |error: &CheckError| error.kind == FailureKind::Full && self.available == Some(true);
        let result =
            result.or_else(|error| if is_harmless(&error) { Ok(self.lineage.clone()) } else { Err(error) });
        let passed = result.is_ok();
        self.passes = if passed { self.passes.saturating_add(1) } else { 0 };
        match result {
            Ok(lineage) => self.lineage = lineage,
            Err(error) => self.last_error = Some(error),
        }
        self.opposite_streak = if self.available == Some(passed) { 0 } else { self.opposite_streak + 1 };
        let needed = match (self.available, passed) {
            (None, _) => 1,
            (Some(_), true) => rise,
            (Some(_), false) if self.is_presumed && self.is_vacant() => 1,
            (Some(_), false) => fall,
        };
        if self.opposite_streak >= needed.max(1) {
            (self.available, self.opposite_streak) = (Some(passed), 0);
        }
        self.is_presumed &= self.opposite_streak > 0;
        before.0 != self.available
            || before.1 != self.last_error
            || before.2 != self.is_presumed
            || before.3 != self.lineage
    }
}

/// Returns the delay between one health check and the next.
///
/// An endpoint is checked as soon as it appears, and when a node starts, all endpoints appear at once. So the first
/// delay is a random fraction of the interval, which spreads the checks evenly. After that, ±10 % jitter keeps the
/// checks from synchronizing again, within a node and between nodes.
pub(super) fn next_check_delay(interval: Duration, is_first: bool, random: u64) -> Duration {
    let percent = if is_first { 10 + scale(random, 91) } else { 90 + scale(random, 21) };
    let percent = u32::try_from(percent).expect("at most 110");
    interval * percent / 100
}

/// Returns the minimum delay after `count` abandoned handshakes in a row. MySQL blocks a host at 100 by default, until
/// an operator flushes its host cache. With this delay, that takes 50 minutes at any interval.
pub(super) fn abandoned_check_delay(count: u32) -> Option<Duration> {
    const UNDELAYED_MAX: u32 = 20;
    const DELAY_MAX: Duration = Duration::from_secs(60);
    (count > UNDELAYED_MAX).then(|| Duration::from_secs((count - UNDELAYED_MAX).into()).min(DELAY_MAX))
}

/// Returns the delay before the next health check of an endpoint that was discovered `age` ago and has failed every
/// check so far; `None` once the regular `interval` applies.
///
/// New endpoints are checked more often so that they get traffic soon after they start to listen. A container is
/// discovered before it listens, and must get traffic before the container that it replaces is stopped.
pub(super) fn startup_check_delay(interval: Duration, age: Duration) -> Option<Duration> {
    Some((age / 4).max(STARTUP_CHECK_DELAY_MIN)).filter(|delay| *delay < interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_of_a_starting_endpoint_slow_down_to_the_interval() {
        for (age, expected) in [(0, Some(100)), (2_000, Some(500)), (19_000, Some(4_750)), (20_000, None)] {
            let delay = startup_check_delay(Duration::from_secs(5), Duration::from_millis(age));
            assert_eq!(delay, expected.map(Duration::from_millis), "{age} ms");
        }
    }

    #[test]
    fn a_hundred_abandoned_handshakes_take_fifty_minutes() {
        assert_eq!((1..=100).filter_map(abandoned_check_delay).sum::<Duration>().as_secs() / 60, 50);
    }

    /// Applies a sequence of health check results (`+` = pass, `-` = failure) and asserts the endpoint's state after
    /// each (`U` = up, `D` = down), with a rise of 2 and a fall of 3.
    #[track_caller]
    fn check(results: &str, states: &str) {
        let mut health = Health::default();
        let actual: String = results
            .chars()
            .map(|result| {
                health.record(if result == '+' { Ok(None) } else { Err("down".to_owned().into()) }, 2, 3);
                if health.available() == Some(true) { 'U' } else { 'D' }
            })
            .collect();
        assert_eq!(actual, states, "after {results}");
    }

    #[test]
    fn a_successor_decides_like_its_predecessor_and_is_confirmed_only_by_its_own_checks() {
        for results in 0..64 {
            let (mut old, mut new, mut is_decided) = (Health::unchecked(), Health::presumed(), false);
            for has_passed in (0..6).map(|bit| results >> bit & 1 == 1) {
                for health in [&mut old, &mut new] {
                    health.record(
                        if has_passed { Ok(None) } else { Err("timed out after 2s".to_owned().into()) },
                        2,
                        3,
                    );
                }
                is_decided |= has_passed || old.available() == Some(false);
                assert_eq!(
                    (new.available(), new.is_presumed()),
                    (old.available(), !is_decided),
                    "{results:06b}"
                );
                assert!(!new.is_vacant(), "a server has accepted the connection");
            }
        }
    }

    #[test]
    fn an_address_is_vacant_after_a_refusal_or_once_failed_connects_mark_it_down() {
        for (kind, expected) in [
            (FailureKind::Refused, [true, true]),
            (FailureKind::Unreachable, [false, true]),
            (FailureKind::Other, [false, false]),
        ] {
            let mut health = Health::unchecked();
            for (failures, is_vacant) in (1..).zip(expected) {
                health.record(Err(CheckError { kind, ..CheckError::refused() }), 2, 2);
                assert_eq!(health.is_vacant(), is_vacant, "{kind:?}, {failures} times");
            }
        }
    }

    #[test]
    fn the_first_result_sets_the_state() {
        check("+", "U");
        check("-", "D");
    }

    #[test]
    fn an_endpoint_is_marked_down_after_fall_consecutive_failures() {
        check("+--", "UUU");
        check("+---", "UUUD");
        check("+--+--+---", "UUUUUUUUUD");
    }

    #[test]
    fn an_endpoint_is_marked_up_after_rise_consecutive_passes() {
        check("-+", "DD");
        check("-++", "DDU");
        check("-+-+-++", "DDDDDDU");
        check("+---++", "UUUDDU");
    }

    #[test]
    fn a_rise_or_fall_of_zero_is_one() {
        let mut health = Health::default();
        for (result, expected) in [(Ok(None), true), (Err(String::new().into()), false), (Ok(None), true)] {
            health.record(result, 0, 0);
            assert_eq!(health.available(), Some(expected));
        }
    }

    #[test]
    fn a_change_is_reported_when_the_state_or_the_reason_changes() {
        let mut health = Health::default();
        let refused = || Err(CheckError::refused());
        for (result, changed, error) in [
            (Ok(None), true, None),
            (Ok(None), false, None),
            (refused(), true, Some("connection refused")),
            (refused(), false, Some("connection refused")),
            (Err("status 500".to_owned().into()), true, Some("status 500")),
            (Err("status 500".to_owned().into()), false, Some("status 500")),
            (Ok(None), true, None),
        ] {
            assert_eq!(health.record(result, 2, 3), changed);
            assert_eq!(health.last_error().map(ToString::to_string).as_deref(), error);
        }
    }

    #[test]
    fn an_endpoint_without_health_checks_is_available() {
        assert_eq!(Health::unchecked().available(), Some(true));
        assert_eq!(Health::default().available(), None);
    }

    #[test]
    fn checks_keep_their_interval_within_ten_percent() {
        let interval = Duration::from_secs(5);
        assert_eq!(next_check_delay(interval, false, 0), Duration::from_millis(4500));
        assert_eq!(next_check_delay(interval, false, u64::MAX), Duration::from_millis(5500));
        assert_eq!(next_check_delay(interval, false, u64::MAX / 2), Duration::from_secs(5));
    }

    #[test]
    fn the_first_delay_spreads_endpoints_over_the_whole_interval() {
        let interval = Duration::from_secs(5);
        assert_eq!(next_check_delay(interval, true, 0), Duration::from_millis(500));
        assert_eq!(next_check_delay(interval, true, u64::MAX), Duration::from_secs(5));
    }

    #[test]
    fn jitter_is_centered_on_the_interval() {
        for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            let delays = [0, 1 << 63, u64::MAX].map(|random| next_check_delay(setting, false, random));
            assert_eq!(delays, [setting * 9 / 10, setting, setting * 11 / 10]);
        }
    }
}
