//! The two clocks of a node, read only here; everything else gets the time as an argument.
//!
//! Durations are measured by [`FleetClock`]: bakes, deadlines, drains, cooldowns. No wall clock moves it, neither the
//! leader's own nor that of the leader before. The time of day is for people, and for certificates.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use flotilla_raft_store::{Timestamp, WallClockOffset};
use tokio::time::Instant;

/// Largest difference between the clocks of two leaders that they do not correct.
const WALL_CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// The time of day on this machine, which may jump and be wrong. Durations are measured by `Replica::now`.
#[allow(clippy::disallowed_methods, reason = "the one place that reads the wall clock")]
pub(crate) fn now() -> Timestamp {
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// Whether people would be told a wrong time of day with the offset `told`.
pub(crate) fn needs_correction(current: WallClockOffset, actual: WallClockOffset) -> bool {
    u128::from(current.0.abs_diff(actual.0)) > WALL_CLOCK_TOLERANCE.as_millis()
}

/// This node's view of the clock that the fleet shares: the newest time stamp of an applied log entry, plus what has
/// passed since on this node's monotonic clock.
///
/// So a new leader goes on where the last one was, to within the delay of an entry. The clock starts as the time of
/// day of the first leader, because that is what versions without it stamp: beside one of them nothing jumps as long
/// as the clocks of the machines agree. It falls behind the time of day only while no node runs: a fleet that stood
/// still for a week finds its drains and bakes as they were. [`WallClockOffset`] tells people the difference.
pub(crate) struct FleetClock {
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
    /// `wall`: the time of day.
    pub(crate) fn new(wall: impl Fn() -> Timestamp + Send + Sync + 'static) -> Self {
        Self { anchor: Mutex::default(), wall: Box::new(wall) }
    }

    /// Moves the clock on to `time`, the time of a fleet that has just been applied; zero before there is one.
    pub(crate) fn advance_to(&self, time: Timestamp) {
        let mut anchor = self.anchor.lock().unwrap_or_else(PoisonError::into_inner);
        if time > anchor.map_or(Timestamp(0), Anchor::now) {
            *anchor = Some(Anchor { time, at: Instant::now() });
        }
    }

    /// Time on the fleet's clock; the time of day until there is a fleet.
    pub(crate) fn now(&self) -> Timestamp {
        let anchor = *self.anchor.lock().unwrap_or_else(PoisonError::into_inner);
        anchor.map_or_else(&self.wall, Anchor::now)
    }

    /// What makes the time of day of the fleet's clock.
    pub(crate) fn day_offset(&self) -> WallClockOffset {
        WallClockOffset::between(self.now(), (self.wall)())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_continues_from_the_time_of_the_previous_one() {
        let (first, second) = (FleetClock::new(now), FleetClock::new(now));
        let initial = first.now();
        assert!(initial > Timestamp(1_700_000_000_000), "{initial:?} is no time of day");
        for clock in [&first, &second] {
            clock.advance_to(Timestamp(1_000));
        }
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!((first.now(), second.now()), (Timestamp(61_000), Timestamp(61_000)));

        // An entry that comes late moves nothing back.
        second.advance_to(Timestamp(59_000));
        assert_eq!(second.now(), Timestamp(61_000));
        // An entry of a leader whose clock was ahead moves it on.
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
