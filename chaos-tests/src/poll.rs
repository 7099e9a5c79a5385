//! Polls for a condition with a deadline, instead of sleeping for a fixed time.

use std::time::Duration;

use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `check` repeatedly until it returns `Ok`. After `timeout`, panics with `description` and the last `Err`, which
/// should describe the actual state.
pub async fn eventually<T, E: std::fmt::Display>(
    description: &str,
    timeout: Duration,
    mut check: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        match check().await {
            Ok(value) => return value,
            Err(error) if Instant::now() >= deadline => {
                panic!("condition not met within {timeout:?}: {description}; last error: {error}")
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}
