//! Polls for a condition with a deadline, instead of sleeping for a fixed time.

use std::time::Duration;

use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Calls `check` repeatedly until it returns `Ok`. After `timeout`, panics with `description` and the last `Err`, which
/// should describe the actual state.
pub async fn eventually<T, E: std::fmt::Display>(
    description: &str,
    timeout: Duration,
    mut check: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        let started = Instant::now();
        match check().await {
            Ok(value) => return value,
            Err(error) if Instant::now() >= deadline => {
                panic!("condition not met within {timeout:?}: {description}; last error: {error}")
            }
            // A check that starts a process would otherwise take a whole processor from what it waits for.
            Err(_) => sleep(started.elapsed().clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)).await,
        }
    }
}
