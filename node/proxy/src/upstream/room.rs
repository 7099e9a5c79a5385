//! Limits on the requests and sessions in progress, for an app and for each address, and the queues of those that wait.
//!
//! Everything is counted per node, over all workers and generations of the app. If a limit of a few were divided among
//! the workers, it would depend on which worker a client happens to reach. So there is one atomic count per limit,
//! changed once when a request begins and once when it ends; only requests that have to wait take a lock. An app
//! without such limits has none of this.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    future::poll_fn,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll, Waker},
};

use crate::{accept::address::Address, config::Limits};

/// The requests and sessions that one app has in progress, over all its generations.
#[derive(Default)]
pub(crate) struct Room {
    /// HTTP requests in progress.
    pub(crate) requests: Arc<Count>,
    /// All requests and sessions that wait, for whatever reason.
    waiting: Arc<Count>,
    pools: Mutex<BTreeMap<String, Weak<PoolRoom>>>,
}

/// The requests and sessions in progress at each address of a pool. The addresses share one queue, because each waiting
/// request takes the first address that has room.
#[derive(Default)]
pub(crate) struct PoolRoom {
    pub(crate) line: Arc<Line>,
    addresses: Mutex<HashMap<Address, Weak<Count>>>,
}

/// A count that has a limit.
#[derive(Default)]
pub(crate) struct Count {
    now: AtomicUsize,
    pub(crate) line: Arc<Line>,
}

/// One berth of a [`Count`]. Dropping it frees the berth and wakes the first one in the queue.
pub(crate) struct Berth(Arc<Count>);

/// A queue for room, the longest wait first. Only the first one may take what becomes free.
#[derive(Default)]
pub(crate) struct Line {
    /// Length of the queue, to be read without the lock.
    length: AtomicUsize,
    seats: Mutex<Seats>,
}

#[derive(Default)]
struct Seats {
    last: u64,
    /// Waiting requests by number, in ascending order.
    waiting: VecDeque<(u64, Waker)>,
}

/// The position of one request or session in a queue. Dropping it leaves the queue.
struct Seat {
    line: Arc<Line>,
    number: u64,
}

impl Room {
    /// Whether `limits` contain any limit of this kind.
    pub(crate) fn is_bounded(limits: &Limits) -> bool {
        limits.max_in_flight > 0 || limits.target_soft > 0 || limits.target_hard > 0
    }

    pub(crate) fn pool(&self, name: &str) -> Arc<PoolRoom> {
        let mut pools = lock(&self.pools);
        if let Some(known) = pools.get(name).and_then(Weak::upgrade) {
            return known;
        }
        pools.retain(|_, pool| pool.strong_count() > 0);
        let fresh = Arc::default();
        pools.insert(name.to_owned(), Arc::downgrade(&fresh));
        fresh
    }

    /// Takes a berth among those that may wait; `None` if `max` wait already.
    pub(crate) fn wait(&self, max: usize) -> Option<Berth> {
        self.waiting.take(max)
    }
}

impl PoolRoom {
    pub(crate) fn count(&self, address: &Address) -> Arc<Count> {
        let mut addresses = lock(&self.addresses);
        if let Some(known) = addresses.get(address).and_then(Weak::upgrade) {
            return known;
        }
        addresses.retain(|_, count| count.strong_count() > 0);
        let fresh = Arc::new(Count { now: AtomicUsize::new(0), line: Arc::clone(&self.line) });
        addresses.insert(address.clone(), Arc::downgrade(&fresh));
        fresh
    }
}

impl Count {
    /// Takes a berth; `None` if `max` are taken. 0 = no limit.
    ///
    /// The count never exceeds `max`, not even for a moment: a request that found it too high because of another one's
    /// failed attempt would wait for somebody to leave who was never there.
    pub(crate) fn take(self: &Arc<Self>, max: usize) -> Option<Berth> {
        let more = |now: usize| (max == 0 || now < max).then_some(now + 1);
        self.now.fetch_update(SeqCst, SeqCst, more).ok()?;
        Some(Berth(Arc::clone(self)))
    }

    pub(crate) fn now(&self) -> usize {
        self.now.load(SeqCst)
    }
}

impl Drop for Berth {
    fn drop(&mut self) {
        self.0.now.fetch_sub(1, SeqCst);
        self.0.line.call();
    }
}

impl Line {
    pub(crate) fn is_empty(&self) -> bool {
        self.length.load(SeqCst) == 0
    }

    /// Wakes the first one in the queue, because there may be room. A request that joins after this check sees the room
    /// itself.
    fn call(&self) {
        if !self.is_empty()
            && let Some((_, first)) = lock(&self.seats).waiting.front()
        {
            first.wake_by_ref();
        }
    }

    fn join(self: &Arc<Self>) -> Seat {
        let mut seats = lock(&self.seats);
        seats.last += 1;
        let number = seats.last;
        seats.waiting.push_back((number, Waker::noop().clone()));
        self.length.store(seats.waiting.len(), SeqCst);
        Seat { line: Arc::clone(self), number }
    }
}

impl Seat {
    /// Whether this is the first one in the queue. If not, its task is woken when that may have changed.
    fn is_first(&self, cx: &Context<'_>) -> bool {
        let mut seats = lock(&self.line.seats);
        let at = seats.waiting.binary_search_by_key(&self.number, |(number, _)| *number);
        let at = at.expect("a seat is in its line until it is dropped");
        seats.waiting[at].1.clone_from(cx.waker());
        at == 0
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut seats = lock(&self.line.seats);
        let at = seats.waiting.binary_search_by_key(&self.number, |(number, _)| *number);
        if let Ok(at) = at {
            seats.waiting.remove(at);
            self.line.length.store(seats.waiting.len(), SeqCst);
            // There may be room for more than one.
            if let (0, Some((_, first))) = (at, seats.waiting.front()) {
                first.wake_by_ref();
            }
        }
    }
}

/// Waits at the end of `line` until `attempt` returns something. It is called only once everybody ahead is gone, and
/// again whenever somebody leaves. Ends early with the result of `give_up`, if that comes first.
pub(crate) async fn wait<T, E>(
    line: &Arc<Line>,
    mut attempt: impl FnMut() -> Option<T>,
    mut give_up: impl FnMut(&mut Context<'_>) -> Poll<E>,
) -> Result<T, E> {
    let seat = line.join();
    poll_fn(|cx| {
        if seat.is_first(cx)
            && let Some(got) = attempt()
        {
            return Poll::Ready(Ok(got));
        }
        give_up(cx).map(Err)
    })
    .await
}

/// Finds an endpoint for a request that the chosen one has no room for: the one with the fewest requests in progress,
/// if below `max`. On a tie, the first one from `start` on is taken, so that equal keys still get the same endpoint.
/// Pure.
pub(crate) fn spill(
    available: &[u32],
    now: impl Fn(u32) -> usize,
    max: usize,
    tried: &[u32],
    start: u64,
) -> Option<u32> {
    let (before, from) = available.split_at(crate::upstream::scale_to(start, available.len()));
    let mut best = None;
    for &endpoint in from.iter().chain(before) {
        let now = now(endpoint);
        let is_free = (max == 0 || now < max) && !tried.contains(&endpoint);
        if is_free && best.is_none_or(|(least, _)| now < least) {
            best = Some((now, endpoint));
        }
    }
    best.map(|(_, endpoint)| endpoint)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
