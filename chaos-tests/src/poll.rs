//! Waiting for a condition, with a deadline, instead of sleeping and hoping.

use std::time::Duration;

use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `ask` again and again until it returns `Ok`. After the deadline this panics with `what` was waited for and the
/// last `Err`, which says what was the case instead.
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
                panic!("not within {timeout:?}: {description}; instead: {error}")
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}
