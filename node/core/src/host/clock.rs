//! A node's two clocks: the cluster's monotonic clock and the wall clock. They are read only in this module; all other
//! code takes the time as an argument.
//!
//! [`FleetClock`] measures durations: rollout observation periods, deadlines, drains and cooldowns. Wall-clock changes
//! do not affect it, on the current leader or on a previous one. Wall-clock time is used only for display and for
//! certificates.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use flotilla_raft_store::{Timestamp, WallClockOffset};
use tokio::time::Instant;

/// Tolerance for the stored offset between the cluster's monotonic clock and wall-clock time. A leader corrects the
/// offset only if its own wall clock differs by more than this, for example from that of the previous leader.
const WALL_CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// Returns this machine's wall-clock time, which may jump or be wrong. Use `Replica::now` to measure durations.
#[allow(clippy::disallowed_methods, reason = "the one place that reads the wall clock")]
pub fn now() -> Timestamp {
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// Whether the stored offset from the cluster's monotonic clock to wall-clock time (`current`) differs from the
/// measured offset (`actual`) by more than the tolerated clock skew.
pub fn needs_correction(current: WallClockOffset, actual: WallClockOffset) -> bool {
    u128::from(current.0.abs_diff(actual.0)) > WALL_CLOCK_TOLERANCE.as_millis()
}

/// This node's view of the cluster-wide monotonic clock. Its value is the newest timestamp of an applied Raft log
/// entry, plus the time elapsed since then on the local monotonic clock. A new leader therefore continues from the
/// previous leader's time, to within the replication delay of one entry.
///
/// The clock starts at the first leader's wall-clock time, so that it also continues a stored log whose entries have
/// wall-clock timestamps.
///
/// The clock stops while the whole cluster is down, and drain and rollout timers stop with it. Only then does it fall
/// behind wall-clock time. [`WallClockOffset`] converts it to wall-clock time for display.
pub struct FleetClock {
    anchor: Mutex<Option<Anchor>>,
    wall: Box<dyn Fn() -> Timestamp + Send + Sync>,
}

#[derive(Clone, Copy, Debug)]
struct Anchor {
    time: Timestamp,
    at: Instant,
}

impl Anchor {
    fn now(self) -> Timestamp {
        let elapsed_ms = u64::try_from(self.at.elapsed().as_millis()).unwrap_or(u64::MAX);
        Timestamp(self.time.0.saturating_add(elapsed_ms))
    }
}

impl FleetClock {
    /// Creates this node's view of the monotonic cluster clock. `wall` is the function that reads the wall-clock time.
    pub fn new(wall: impl Fn() -> Timestamp + Send + Sync + 'static) -> Self {
        Self { anchor: Mutex::default(), wall: Box::new(wall) }
    }

    /// Advances the monotonic cluster clock to `time`, the timestamp of the last applied Raft log entry (zero if there
    /// is none yet). Never moves it backwards.
    pub fn advance_to(&self, time: Timestamp) {
        let mut anchor = self.anchor.lock().unwrap_or_else(PoisonError::into_inner);
        if time > anchor.map_or(Timestamp(0), Anchor::now) {
            *anchor = Some(Anchor { time, at: Instant::now() });
        }
    }

    /// Returns the time on the cluster's shared monotonic clock, or the wall-clock time if this node has not applied
    /// any cluster state yet.
    pub fn now(&self) -> Timestamp {
        let anchor = *self.anchor.lock().unwrap_or_else(PoisonError::into_inner);
        anchor.map_or_else(&self.wall, Anchor::now)
    }

    /// Returns the offset to add to a timestamp of the cluster's shared monotonic clock to get wall-clock time.
    pub fn day_offset(&self) -> WallClockOffset {
        WallClockOffset::between(self.now(), (self.wall)())
    }
}

/// Returns the wall-clock time in seconds since the Unix epoch, the unit of certificate validity dates.
pub fn unix_seconds() -> i64 {
    i64::try_from(now().0 / 1000).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_continues_from_the_time_of_the_previous_one() {
        let (first, second) = (FleetClock::new(now), FleetClock::new(now));
        let initial = first.now();
        assert!(initial > Timestamp(1_700_000_000_000), "{initial:?} is not a wall-clock time");
        for clock in [&first, &second] {
            clock.advance_to(Timestamp(1_000));
        }
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!((first.now(), second.now()), (Timestamp(61_000), Timestamp(61_000)));

        // A delayed entry does not move the clock backwards.
        second.advance_to(Timestamp(59_000));
        assert_eq!(second.now(), Timestamp(61_000));
        // An entry from a leader whose clock was ahead advances the clock.
        second.advance_to(Timestamp(70_000));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(second.now(), Timestamp(71_000));
    }

    #[test]
    fn offsets_within_the_tolerance_are_not_corrected() {
        assert!(!needs_correction(WallClockOffset(500), WallClockOffset(-500)));
        assert!(needs_correction(WallClockOffset(0), WallClockOffset(3_600_000)));
        assert!(needs_correction(WallClockOffset(i64::MIN), WallClockOffset(i64::MAX)));
    }
}
