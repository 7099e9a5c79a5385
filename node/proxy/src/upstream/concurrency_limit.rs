//! Concurrency limits for the requests and sessions of an app and of each upstream address, with their wait queues.
//!
//! Everything is counted per node, across all workers and generations of the app. If a small limit were divided among
//! the workers, admission would depend on which worker a client happens to reach. So there is one atomic counter per
//! limit, updated once when a request starts and once when it ends; only requests that have to wait take a lock. An app
//! without such limits has none of this state.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    future::poll_fn,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll, Waker},
};

use crate::{config::AppConfig, net::address::Address};

/// The concurrency limit state of one app: its in-flight and pending requests and sessions, across all config
/// generations.
#[derive(Default)]
pub(crate) struct ConcurrencyLimits {
    /// Limits the number of HTTP requests in flight; each holds one permit.
    pub(crate) requests: Arc<Semaphore>,
    /// Counts all of an app's queued requests and sessions, whichever concurrency limit they are waiting on.
    pending: Arc<Semaphore>,
    pools: Mutex<BTreeMap<String, Weak<PoolLimits>>>,
}

/// The in-flight requests and sessions at each address of a pool. The addresses share one wait queue, because a waiting
/// request takes the first address that has capacity.
#[derive(Default)]
pub(crate) struct PoolLimits {
    pub(crate) queue: Arc<WaitQueue>,
    addresses: Mutex<HashMap<Address, Weak<Semaphore>>>,
}

/// A counting semaphore whose limit is passed on each acquire.
#[derive(Default)]
pub(crate) struct Semaphore {
    in_use: AtomicUsize,
    pub(crate) queue: Arc<WaitQueue>,
}

/// A permit of a [`Semaphore`]. Dropping it releases the permit and wakes the first waiter in the queue.
pub(crate) struct Permit(Arc<Semaphore>);

/// A FIFO queue of requests waiting for capacity. Only the first waiter may acquire a released permit.
#[derive(Default)]
pub(crate) struct WaitQueue {
    /// The number of waiters in the queue, kept in an atomic so that it can be read without locking the queue.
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

impl ConcurrencyLimits {
    /// Whether an app or one of its pools has a concurrency limit.
    pub(crate) fn is_configured(config: &AppConfig) -> bool {
        config.limits.max_in_flight > 0
            || config.pools.values().any(|pool| pool.target_limits(&config.limits) != (0, 0))
    }

    pub(crate) fn pool(&self, name: &str) -> Arc<PoolLimits> {
        let mut pools = lock(&self.pools);
        if let Some(existing) = pools.get(name).and_then(Weak::upgrade) {
            return existing;
        }
        pools.retain(|_, pool| pool.strong_count() > 0);
        let created = Arc::default();
        pools.insert(name.to_owned(), Arc::downgrade(&created));
        created
    }

    /// Acquires a permit to wait in a queue; `None` if `max` requests are already pending.
    pub(crate) fn try_acquire_pending(&self, max: usize) -> Option<Permit> {
        self.pending.try_acquire(max)
    }
}

impl PoolLimits {
    pub(crate) fn semaphore(&self, address: &Address) -> Arc<Semaphore> {
        let mut addresses = lock(&self.addresses);
        if let Some(existing) = addresses.get(address).and_then(Weak::upgrade) {
            return existing;
        }
        addresses.retain(|_, semaphore| semaphore.strong_count() > 0);
        let created = Arc::new(Semaphore { in_use: AtomicUsize::new(0), queue: Arc::clone(&self.queue) });
        addresses.insert(address.clone(), Arc::downgrade(&created));
        created
    }
}

impl Semaphore {
    /// Acquires a concurrency permit; `None` if `max` permits are in use. A `max` of 0 means no limit.
    ///
    /// The count of permits in use never exceeds `max`, not even briefly. Otherwise a request could read a count
    /// inflated by another request's failed attempt, and wait for the release of a permit that does not exist.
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
        self.0.in_use.fetch_sub(1, SeqCst);
        self.0.queue.wake_first();
    }
}

impl WaitQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.length.load(SeqCst) == 0
    }

    /// Wakes the first request in the wait queue, because a concurrency permit may be available. A request that is
    /// enqueued later needs no wakeup, because it checks for a free permit itself.
    fn wake_first(&self) {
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

/// Waits in a concurrency limit's queue until `attempt`, which tries to acquire capacity, returns a value. It is called
/// once this waiter is first in the queue, and again whenever a permit is released. Returns early with the result of
/// `poll_cancel` if that is ready first.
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

/// Picks another endpoint when the chosen one is at its concurrency limit: the one with the fewest in-flight requests,
/// if below `max`. On a tie, the first one from `start` on wins, so that equal hash keys still get the same endpoint.
pub(crate) fn pick_spillover(
    available: &[u32],
    in_use: impl Fn(u32) -> usize,
    max: usize,
    tried: &[u32],
    start: u64,
) -> Option<u32> {
    let (before, from) = available.split_at(crate::upstream::scale_to(start, available.len()));
    let mut best = None;
    for &endpoint in from.iter().chain(before) {
        let in_use = in_use(endpoint);
        let is_free = (max == 0 || in_use < max) && !tried.contains(&endpoint);
        if is_free && best.is_none_or(|(least, _)| in_use < least) {
            best = Some((in_use, endpoint));
        }
    }
    best.map(|(_, endpoint)| endpoint)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
