//! Spawns the tasks of a worker thread. The caller chooses what happens if the task panics.
//!
//! The worker's runtime owns these tasks, and drops them when the worker stops or is restarted.

use std::{panic::AssertUnwindSafe, pin::Pin};

use futures_util::FutureExt as _;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

/// The tasks that a worker cannot serve without. They run for as long as the worker does.
#[derive(Default)]
pub struct EssentialTasks(CancellationToken);

impl EssentialTasks {
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let guard = self.0.clone().drop_guard();
        spawn_detached(async move {
            task.await;
            drop(guard);
        });
    }

    /// Runs the worker's event loop. Returns `None` if it panics, or if an essential task ends first.
    pub async fn supervise<T>(&self, event_loop: impl Future<Output = T>) -> Option<T> {
        self.0.run_until_cancelled(catch_panic(event_loop)).await?
    }
}

/// Spawns a task whose panic needs no handling: dropping its future must release whatever waits for it, as by closing a
/// socket or resetting a stream.
#[expect(clippy::disallowed_methods, reason = "this module wraps it")]
#[inline(always)]
pub fn spawn_detached(task: impl Future<Output = ()> + 'static) {
    tokio::task::spawn_local(task);
}

/// Spawns a task, and calls `on_panic` if it panics, to release whatever waits for it.
#[expect(clippy::disallowed_methods, reason = "this module wraps it")]
pub fn spawn_with_cleanup(
    task: impl Future<Output = ()> + 'static,
    on_panic: impl FnOnce() + 'static,
) -> AbortHandle {
    tokio::task::spawn_local(catch_panic(task).map(|result| result.unwrap_or_else(on_panic))).abort_handle()
}

/// Boxes a future that most requests do not need. It then neither enlarges their task, nor lies between the code that
/// they run.
#[cold]
#[inline(never)]
pub fn box_cold<F: Future>(future: F) -> Pin<Box<F>> {
    Box::pin(future)
}

/// Returns the output of `future`; `None` if it panics.
pub fn catch_panic<F: Future>(future: F) -> impl Future<Output = Option<F::Output>> {
    AssertUnwindSafe(future).catch_unwind().map(Result::ok)
}

#[cfg(feature = "test-hooks")]
thread_local! {
    /// The name of the [`failpoint`] at which this thread panics once.
    pub static FAILPOINT: std::cell::Cell<&'static str> = const { std::cell::Cell::new("") };
}

/// Panics if a test has armed the failpoint `name` on this thread.
#[cfg(feature = "test-hooks")]
pub fn failpoint(name: &str) {
    if FAILPOINT.get() == name {
        panic!("asked to fail in {}", FAILPOINT.take());
    }
}
