//! A thread with a runtime of its own.
//!
//! Traffic and its origins run on such threads, so that a test that computes, or waits for a
//! command to end, never slows what it measures.

use std::{future::Future, thread};

use tokio::{runtime, sync::oneshot};
use tokio_util::sync::CancellationToken;

/// A thread that ends with its owner: dropping this asks the thread to stop and waits until it has.
#[derive(Debug)]
pub(crate) struct BackgroundThread<T> {
    stop: CancellationToken,
    outcome: oneshot::Receiver<T>,
    thread: Option<thread::JoinHandle<()>>,
}

impl<T: Send + 'static> BackgroundThread<T> {
    /// Runs `body` on a new thread. `body` has to end soon after its token is cancelled; what it has spawned ends with
    /// it.
    pub(crate) fn start<F>(name: &str, body: impl FnOnce(CancellationToken) -> F + Send + 'static) -> Self
    where
        F: Future<Output = T>,
    {
        let stop = CancellationToken::new();
        let (done, outcome) = oneshot::channel();
        let token = stop.clone();
        let run = move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
            // Nobody receives the result when the owner was dropped.
            drop(done.send(runtime.block_on(body(token))));
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run).unwrap();
        Self { stop, outcome, thread: Some(thread) }
    }

    /// Waits until the body ends by itself, and returns its result.
    pub(crate) async fn finish(mut self) -> T {
        (&mut self.outcome).await.expect("the thread has not panicked")
    }

    pub(crate) async fn stop(self) -> T {
        self.stop.cancel();
        self.finish().await
    }
}

impl<T> Drop for BackgroundThread<T> {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            eprintln!("a background thread of this test panicked, see above");
        }
    }
}
