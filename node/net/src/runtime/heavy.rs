//! Runs a worker's heavy work at a low priority, so that it does not delay small requests.
//!
//! A task that has used up its slice of compression or bulk copying, or is about to start a TLS handshake, waits in a
//! queue. Between two such tasks, the worker polls its sockets and runs all other ready tasks. A small request thus
//! waits for one slice, however many tasks have heavy work. On a saturated worker, the queue gets about half of the time.

use std::{
    cell::RefCell,
    collections::{HashSet, VecDeque},
    future::poll_fn,
    mem,
    task::{Context, Poll, Waker},
    time::Duration,
};

use tokio::{task::yield_now, time::Instant};

/// About how long a task may run between two calls of [`requeue`].
const SLICE: Duration = Duration::from_micros(200);
/// How many bytes a task forwards in one slice. With TLS that takes several slices' time, but a quarter of it costs a
/// fifth more CPU: the data of the waiting transfers then leaves the CPU's cache.
pub const COPY_BYTES: u64 = 1024 * 1024;

thread_local! {
    static QUEUE: RefCell<Option<Queue>> = const { RefCell::new(None) };
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waker>,
    /// The identities of the wakers in `waiting`. A task that I/O wakes early must not take a second place.
    members: HashSet<*const ()>,
    /// Wakes the task that [`enable`] has returned, while the queue is empty.
    scheduler: Option<Waker>,
}

/// Wakes the current task when its next slice is due, or at once on a thread without a queue. The caller then returns
/// `Pending`.
#[cold]
pub fn requeue(cx: &Context<'_>) {
    QUEUE.with_borrow_mut(|queue| {
        let Some(queue) = queue else { return cx.waker().wake_by_ref() };
        if queue.members.insert(cx.waker().data()) {
            queue.waiting.push_back(cx.waker().clone());
        }
        queue.scheduler.take().into_iter().for_each(Waker::wake);
    });
}

/// Waits until a slice is due.
pub async fn next_slice() {
    pending_once(requeue).await;
}

/// Gives this thread a queue, and returns the task that wakes its members. The caller must spawn it.
pub fn enable() -> impl Future<Output = ()> {
    QUEUE.set(Some(Queue::default()));
    async {
        loop {
            poll_fn(|cx| with_queue(|queue| queue.poll_members(cx))).await;
            let since = Instant::now();
            // This resumes after the runtime has polled the sockets.
            yield_now().await;
            let slices = 1 + since.elapsed().as_micros() / SLICE.as_micros();
            (0..slices).map_while(|_| with_queue(Queue::pop)).for_each(Waker::wake);
            // The woken tasks run first, so that their time does not count as that of other tasks.
            pending_once(|cx| cx.waker().wake_by_ref()).await;
        }
    }
}

impl Queue {
    fn poll_members(&mut self, cx: &Context<'_>) -> Poll<()> {
        if !self.waiting.is_empty() {
            return Poll::Ready(());
        }
        self.scheduler = Some(cx.waker().clone());
        Poll::Pending
    }

    fn pop(&mut self) -> Option<Waker> {
        let waker = self.waiting.pop_front()?;
        self.members.remove(&waker.data());
        Some(waker)
    }
}

fn with_queue<T>(change: impl FnOnce(&mut Queue) -> T) -> T {
    QUEUE.with_borrow_mut(|queue| change(queue.get_or_insert_default()))
}

async fn pending_once(schedule: impl Fn(&Context<'_>)) {
    let mut is_scheduled = false;
    poll_fn(|cx| {
        if mem::replace(&mut is_scheduled, true) {
            return Poll::Ready(());
        }
        schedule(cx);
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, io::Write as _, os::unix::net::UnixStream, rc::Rc};

    use tokio::runtime::{Builder, LocalOptions};

    use super::*;
    use crate::runtime::task::spawn_detached;

    /// Runs `test` beside `tasks` heavy tasks. It gets the number of slices that each of them has had.
    fn beside_heavy_tasks(tasks: usize, test: impl AsyncFnOnce(Rc<[Cell<u64>]>)) {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build_local(LocalOptions::default());
        runtime.unwrap().block_on(async {
            spawn_detached(enable());
            let slices: Rc<[Cell<u64>]> = (0..tasks).map(|_| Cell::new(0)).collect();
            for task in 0..tasks {
                let slices = Rc::clone(&slices);
                spawn_detached(poll_fn(move |cx| {
                    slices[task].update(|count| count + 1);
                    // As a session does whose two directions are both busy.
                    requeue(cx);
                    requeue(cx);
                    Poll::Pending
                }));
            }
            while slices.iter().any(|count| count.get() == 0) {
                yield_now().await;
            }
            test(slices).await;
        });
    }

    fn total(slices: &[Cell<u64>]) -> u64 {
        slices.iter().map(Cell::get).sum()
    }

    #[test]
    fn a_readable_socket_does_not_wait_for_all_heavy_tasks() {
        beside_heavy_tasks(200, async |slices| {
            let (mut peer, socket) = UnixStream::pair().unwrap();
            socket.set_nonblocking(true).unwrap();
            let socket = tokio::net::UnixStream::from_std(socket).unwrap();
            let before = total(&slices);
            peer.write_all(b"x").unwrap();
            socket.readable().await.unwrap();
            assert!(total(&slices) - before <= 2, "{} slices", total(&slices) - before);
        });
    }

    #[test]
    fn heavy_tasks_take_equal_turns_and_one_place_each() {
        beside_heavy_tasks(5, async |slices| {
            while total(&slices) < 500 {
                yield_now().await;
            }
            assert!(slices.iter().all(|count| count.get().abs_diff(100) <= 1), "{slices:?}");
            assert!(with_queue(|queue| queue.waiting.len()) <= 5);
        });
    }

    #[test]
    fn heavy_tasks_get_as_much_time_as_the_others_have_used() {
        beside_heavy_tasks(200, async |slices| {
            let before = total(&slices);
            for _ in 0..10 {
                tokio::time::advance(SLICE * 50).await;
            }
            assert!(total(&slices) - before >= 400, "{} slices", total(&slices) - before);
        });
    }
}
