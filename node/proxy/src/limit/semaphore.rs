//! A counting semaphore with a FIFO wait queue, shared by all workers. Only requests that have to wait take a lock.

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll, Waker},
};

use super::{lock, shared::lease::Lease};

/// A counting semaphore that stores no limit: the caller supplies the limit with each attempt to acquire a permit.
#[derive(Default)]
pub(crate) struct Semaphore {
    in_use: AtomicUsize,
    pub(crate) queue: Arc<WaitQueue>,
    /// This proxy's share of the concurrency limit's permits, if the limit is shared with other proxies.
    pub(super) lease: OnceLock<Box<Lease>>,
}

/// A permit of a [`Semaphore`]. Dropping it releases the permit and wakes the first waiter in the queue.
pub(crate) struct Permit(Arc<Semaphore>);

/// A FIFO queue of requests waiting for capacity. Only the first waiter may acquire a released permit.
#[derive(Default)]
pub(crate) struct WaitQueue {
    /// The length of a concurrency limit's wait queue, kept in an atomic so that it can be read without locking the
    /// queue.
    length: AtomicUsize,
    state: Mutex<WaitQueueState>,
}

#[derive(Default)]
struct WaitQueueState {
    last_id: u64,
    /// The ids and wakers of the requests that are queued at a concurrency limit, in ascending order of id.
    waiters: VecDeque<(u64, Waker)>,
}

/// The position of one request or session in a concurrency limit's wait queue. Dropping it removes the entry from the
/// queue.
struct Waiter {
    queue: Arc<WaitQueue>,
    id: u64,
}

impl Semaphore {
    pub(crate) fn with_queue(queue: Arc<WaitQueue>) -> Semaphore {
        Semaphore { queue, ..Semaphore::default() }
    }

    /// Acquires a concurrency permit; `None` if `max` permits are in use. A `max` of 0 means no limit.
    ///
    /// A failed attempt never increments the count of permits in use, not even briefly. If it did, another request
    /// could read the inflated count and then wait for the release of a permit that was never acquired.
    pub(crate) fn try_acquire(self: &Arc<Self>, max: usize) -> Option<Permit> {
        let increment = |in_use: usize| (max == 0 || in_use < max).then_some(in_use + 1);
        self.in_use.fetch_update(SeqCst, SeqCst, increment).ok()?;
        Some(Permit(Arc::clone(self)))
    }

    pub(crate) fn in_use(&self) -> usize {
        self.in_use.load(SeqCst)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let in_use_before = self.0.in_use.fetch_sub(1, SeqCst);
        if let Some(lease) = self.0.lease.get() {
            lease.record_release(in_use_before);
        }
        self.0.queue.wake_first();
    }
}

impl WaitQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.length.load(SeqCst)
    }

    /// Wakes the first request in the wait queue, because a concurrency permit may be available. A request that is
    /// enqueued later needs no wakeup, because it checks for a free permit itself.
    pub(crate) fn wake_first(&self) {
        if !self.is_empty()
            && let Some((_, first)) = lock(&self.state).waiters.front()
        {
            first.wake_by_ref();
        }
    }

    fn enqueue(self: &Arc<Self>) -> Waiter {
        let mut state = lock(&self.state);
        state.last_id += 1;
        let id = state.last_id;
        state.waiters.push_back((id, Waker::noop().clone()));
        self.length.store(state.waiters.len(), SeqCst);
        Waiter { queue: Arc::clone(self), id }
    }
}

impl Waiter {
    /// Whether this request or session is first in the wait queue of a concurrency limit. Also registers its waker,
    /// which is woken when its position may have changed.
    fn is_first(&self, cx: &Context<'_>) -> bool {
        let mut state = lock(&self.queue.state);
        let position = state.waiters.binary_search_by_key(&self.id, |(id, _)| *id);
        let position = position.expect("a waiter stays in its queue until it is dropped");
        state.waiters[position].1.clone_from(cx.waker());
        position == 0
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut state = lock(&self.queue.state);
        let position = state.waiters.binary_search_by_key(&self.id, |(id, _)| *id);
        if let Ok(position) = position {
            state.waiters.remove(position);
            self.queue.length.store(state.waiters.len(), SeqCst);
            // There may be capacity for more than one waiter.
            if let (0, Some((_, first))) = (position, state.waiters.front()) {
                first.wake_by_ref();
            }
        }
    }
}

/// Waits in a concurrency limit's queue until the callback `attempt` acquires capacity and returns a value. `attempt`
/// is called when this waiter reaches the front of the queue, and again whenever a permit is released. If `poll_cancel`
/// becomes ready first, its result is returned as the error.
pub(crate) async fn wait<T, E>(
    queue: &Arc<WaitQueue>,
    mut attempt: impl FnMut() -> Option<T>,
    mut poll_cancel: impl FnMut(&mut Context<'_>) -> Poll<E>,
) -> Result<T, E> {
    let waiter = queue.enqueue();
    poll_fn(|cx| {
        if waiter.is_first(cx)
            && let Some(got) = attempt()
        {
            return Poll::Ready(Ok(got));
        }
        poll_cancel(cx).map(Err)
    })
    .await
}
