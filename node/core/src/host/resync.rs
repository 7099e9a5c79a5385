//! Timing of resyncs, in which a controller periodically reconciles all apps in case it has missed a change event.

use std::time::Duration;

const PERIOD_PER_APP: Duration = Duration::from_millis(60);
const PERIOD_MAX: Duration = Duration::from_secs(60);

/// Returns how often a controller rechecks all of its apps, changed or not. The period is at least `min`, and grows
/// with the number of apps up to a minute, so that an idle node with many apps uses little CPU.
pub fn period(min: Duration, apps: usize) -> Duration {
    PERIOD_PER_APP.saturating_mul(u32::try_from(apps).unwrap_or(u32::MAX)).min(PERIOD_MAX).max(min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_period_grows_with_the_apps_up_to_a_minute() {
        for (apps, seconds) in [(0, 5), (80, 5), (500, 30), (1_000, 60), (10_000, 60)] {
            assert_eq!(period(Duration::from_secs(5), apps), Duration::from_secs(seconds), "{apps} apps");
        }
    }
}
