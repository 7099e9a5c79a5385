//! A counting semaphore with a FIFO wait queue, shared by all workers. Only requests that have to wait take a lock.

use std::{
    collections::{BTreeMap, VecDeque},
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

/// The waiters that need the same capacity: the sticky sessions of one endpoint, or with `None` all other requests.
pub(crate) type Lane = Option<u64>;

/// Set in the id of a waiter that is new to the limit, which sorts it behind those that return to it.
const NEW_WAITER: u64 = 1 << 63;

/// A queue of requests waiting for capacity. Only the first waiter of each lane may acquire a released permit.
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
    /// No lane is empty.
    lanes: BTreeMap<Lane, VecDeque<(u64, Waker)>>,
}

/// The position of one request or session in a concurrency limit's wait queue. Dropping it removes the entry from the
/// queue.
struct Waiter {
    queue: Arc<WaitQueue>,
    lane: Lane,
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
        self.in_use.try_update(SeqCst, SeqCst, increment).ok()?;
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

    pub(crate) fn has_waiters(&self, lane: Lane) -> bool {
        !self.is_empty() && lock(&self.state).lanes.contains_key(&lane)
    }

    /// Wakes the first request of each lane, oldest first, because a permit may be available. A request that is enqueued
    /// later needs no wakeup, because it checks for a free permit itself.
    pub(crate) fn wake_first(&self) {
        if !self.is_empty() {
            let state = lock(&self.state);
            let mut firsts: Vec<_> = state.lanes.values().filter_map(VecDeque::front).collect();
            firsts.sort_unstable_by_key(|(id, _)| *id);
            firsts.iter().for_each(|(_, waker)| waker.wake_by_ref());
        }
    }

    fn enqueue(self: &Arc<Self>, lane: Lane, rank: u64) -> Waiter {
        let mut state = lock(&self.state);
        state.last_id += 1;
        let id = rank | state.last_id;
        let waiters = state.lanes.entry(lane).or_default();
        waiters.insert(waiters.partition_point(|(other, _)| *other < id), (id, Waker::noop().clone()));
        self.length.fetch_add(1, SeqCst);
        Waiter { queue: Arc::clone(self), lane, id }
    }
}

impl Waiter {
    /// Returns the waiters of its lane, and its position among them.
    fn find<'a>(&self, state: &'a mut WaitQueueState) -> (&'a mut VecDeque<(u64, Waker)>, usize) {
        let waiters = state.lanes.entry(self.lane).or_default();
        let position = waiters.binary_search_by_key(&self.id, |(id, _)| *id);
        (waiters, position.expect("a waiter stays in its queue until it is dropped"))
    }

    /// Whether this request or session is first in its lane. Also registers its waker, which is woken when its position
    /// may have changed.
    fn is_first(&self, cx: &Context<'_>) -> bool {
        let mut state = lock(&self.queue.state);
        let (waiters, position) = self.find(&mut state);
        waiters[position].1.clone_from(cx.waker());
        position == 0
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut state = lock(&self.queue.state);
        let (waiters, position) = self.find(&mut state);
        waiters.remove(position);
        self.queue.length.fetch_sub(1, SeqCst);
        match waiters.front() {
            // There may be capacity for more than one waiter.
            Some((_, first)) if position == 0 => first.wake_by_ref(),
            Some(_) => {}
            None => drop(state.lanes.remove(&self.lane)),
        }
    }
}

/// Waits in a concurrency limit's queue until the callback `attempt` acquires capacity and returns a value. `attempt`
/// is called when this waiter reaches the front of its lane, and again whenever a permit is released. If `poll_cancel`
/// becomes ready first, its result is returned as the error.
pub(crate) async fn wait<T, E>(
    queue: &Arc<WaitQueue>,
    lane: Lane,
    attempt: impl FnMut() -> Option<T>,
    poll_cancel: impl FnMut(&mut Context<'_>) -> Poll<E>,
) -> Result<T, E> {
    wait_as(queue.enqueue(lane, NEW_WAITER), attempt, poll_cancel).await
}

/// Like [`wait`], ahead of all new waiters, for a request that has had its turn and has given its permit back.
pub(crate) async fn wait_ahead<T, E>(
    queue: &Arc<WaitQueue>,
    attempt: impl FnMut() -> Option<T>,
    poll_cancel: impl FnMut(&mut Context<'_>) -> Poll<E>,
) -> Result<T, E> {
    wait_as(queue.enqueue(None, 0), attempt, poll_cancel).await
}

async fn wait_as<T, E>(
    waiter: Waiter,
    mut attempt: impl FnMut() -> Option<T>,
    mut poll_cancel: impl FnMut(&mut Context<'_>) -> Poll<E>,
) -> Result<T, E> {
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
