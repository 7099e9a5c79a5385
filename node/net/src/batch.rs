//! Submits the small socket reads and writes of a worker thread in batches, with one io_uring system call each.
//!
//! tokio still reports readiness. When sockets become readable, the batch task reads from all of them before it wakes
//! their tasks. Those tasks then queue their writes, and the batch task sends all of them after the last has run. No
//! operation waits for a batch to fill, and none stays in the kernel after the system call has returned.
//!
//! Under light load, and on a thread without a batch task, a [`BatchedSocket`] makes one system call per operation.

use std::{
    cell::{Cell, OnceCell, RefCell},
    future::poll_fn,
    io,
    rc::{Rc, Weak},
    sync::Arc,
    task::{Poll, Wake, Waker},
};

use flotilla_http::pool::FreeList;
use slab::Slab;

use self::{
    backoff::Backoff,
    ring::{Direction, Operation, Ring},
    state::SocketState,
};

mod backoff;
mod ring;
mod socket;
mod state;

pub use socket::BatchedSocket;

/// Maximum number of socket operations in one io_uring system call. Further ones go into the next call.
const OPERATIONS_MAX: usize = 128;
/// Size of the buffer for one batched socket read or write, in bytes. Larger transfers are not batched, because the
/// extra copy would cost as much as the system call. The size is not a power of two, which would map all buffers to a
/// few CPU cache sets.
const BUFFER_BYTES: usize = 7 * 1024;

thread_local! {
    static CURRENT: OnceCell<Rc<Batch>> = const { OnceCell::new() };
}

/// The sockets of one thread, and their operations that wait for the next io_uring submission.
#[derive(Default)]
struct Batch {
    sockets: RefCell<Slab<Weak<SocketState>>>,
    queue: RefCell<Vec<(Weak<SocketState>, Direction)>>,
    buffers: FreeList<Vec<u8>>,
    backoff: Backoff,
    /// Waker of the task that submits queued socket operations to io_uring; `None` if that task is already scheduled.
    submitter: Cell<Option<Waker>>,
}

/// The waker that tokio calls when a socket becomes readable. It holds the socket's key in [`Batch::sockets`], because
/// a waker must be `Send`. If the key has been reused, another socket gets a harmless spurious wake-up.
struct ReadinessWaker(usize);

/// Enables io_uring batching for the sockets that this thread creates from now on. Returns the task that submits the
/// batches, which the caller must spawn. Fails if the kernel is older than Linux 6.1, or denies io_uring.
pub fn enable() -> io::Result<impl Future<Output = ()>> {
    let mut ring = Ring::new(OPERATIONS_MAX)?;
    let batch = CURRENT.with(|current| Rc::clone(current.get_or_init(Rc::default)));
    let mut operations = Vec::new();
    Ok(poll_fn(move |cx| {
        batch.submit(&mut ring, &mut operations);
        if batch.queue.borrow().is_empty() {
            batch.submitter.set(Some(cx.waker().clone()));
        } else {
            // The tasks that were just woken run first, and return their buffers.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }))
}

/// Frees this thread's buffers for batched socket I/O that have not been used recently.
pub fn shrink() {
    if let Some(batch) = Batch::current() {
        batch.buffers.shrink();
    }
}

impl Batch {
    #[inline]
    fn current() -> Option<Rc<Batch>> {
        CURRENT.try_with(|current| current.get().cloned()).ok().flatten()
    }

    #[inline]
    fn enqueue(&self, socket: &Rc<SocketState>, direction: Direction) {
        self.queue.borrow_mut().push((Rc::downgrade(socket), direction));
        if let Some(submitter) = self.submitter.take() {
            submitter.wake();
        }
    }

    /// Performs the oldest queued socket operations, and passes each result to its socket. `operations` is empty, and
    /// only lends its capacity.
    fn submit(&self, ring: &mut Ring, operations: &mut Vec<Operation<Rc<SocketState>>>) {
        let mut queue = self.queue.borrow_mut();
        let count = queue.len().min(OPERATIONS_MAX);
        for (socket, direction) in queue.drain(..count) {
            if let Some(socket) = socket.upgrade()
                && let Some(buffer) = socket.start_operation(direction)
            {
                operations.push(Operation::new(socket, direction, buffer));
            }
        }
        drop(queue);
        self.backoff.record_batch(operations.len());
        #[cfg(feature = "test-hooks")]
        crate::runtime::task::failpoint("io_uring");
        ring.perform(operations);
        for Operation { direction, buffer, result, socket } in operations.drain(..) {
            socket.finish_operation(direction, buffer, result.expect("every operation was performed"));
        }
    }

    #[inline(always)]
    fn take_buffer(&self) -> Vec<u8> {
        self.buffers.take().unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES))
    }

    #[inline(always)]
    fn put_buffer(&self, mut buffer: Vec<u8>) {
        buffer.clear();
        self.buffers.put(buffer);
    }
}

impl Wake for ReadinessWaker {
    fn wake(self: Arc<Self>) {
        let find = |current: &OnceCell<Rc<Batch>>| current.get()?.sockets.borrow().get(self.0)?.upgrade();
        if let Ok(Some(socket)) = CURRENT.try_with(find) {
            socket.on_readable();
        }
    }
}

#[cfg(test)]
mod tests;
