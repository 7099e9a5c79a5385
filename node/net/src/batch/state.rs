//! The state that a socket's owner shares with the task that submits io_uring batches: the bytes that were read ahead,
//! the bytes that are queued for sending, and the error of a batched operation.

use std::{
    cell::{Cell, RefCell},
    io::{self, ErrorKind, IoSlice},
    os::fd::{AsFd, BorrowedFd},
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use tokio::{io::Interest, net::TcpStream, task::AbortHandle};

use super::{BUFFER_BYTES, Batch, ReadinessWaker, ring::Direction};
use crate::{
    close::reset_on_close,
    raw_io::{self, clear_readiness},
    runtime::task::spawn_with_cleanup,
};

/// A socket read of at least this many bytes indicates a bulk transfer, so the next read is not batched. This is the
/// most that rustls reads at once.
const BULK_BYTES_MIN: usize = 4096;

pub(super) struct SocketState {
    pub(super) stream: TcpStream,
    /// The socket's membership in its thread's io_uring batches; `None` if the thread does not use io_uring.
    registration: Option<Registration>,
    /// Wakes the task that last waited for this socket to become readable.
    reader: RefCell<Waker>,
    read_state: Cell<ReadState>,
    is_bulk: Cell<bool>,
    pub(super) batches_writes: Cell<bool>,
    /// Bytes that were read from the socket in advance, and that its owner has not consumed yet. Never empty if `Some`.
    received: RefCell<Option<Vec<u8>>>,
    /// Bytes that the socket's owner has written, and that the kernel has not accepted yet. Never empty if `Some`.
    unsent: RefCell<Option<Vec<u8>>>,
    /// The task that sends the rest of a queued write that did not fit into the kernel's send buffer.
    retry_task: RefCell<Option<AbortHandle>>,
    /// The `errno` of a failed batched operation. It is saved for the socket's owner, because the kernel reports a
    /// connection reset only once.
    errno: Cell<Option<i32>>,
}

struct Registration {
    batch: Rc<Batch>,
    key: usize,
    waker: Waker,
}

/// The state of a socket's next read, which is submitted in an io_uring batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadState {
    Idle,
    /// The socket is not readable, and tokio calls its [`ReadinessWaker`] when that changes.
    Waiting,
    /// tokio has just reported the socket as readable, and its owner reads from it directly.
    Woken,
    /// The socket is readable, and the next io_uring batch reads from it.
    Queued,
    /// A batched read from the socket has returned EOF.
    Closed,
}

impl SocketState {
    pub(super) fn new(stream: TcpStream) -> Rc<SocketState> {
        Rc::new_cyclic(|this| SocketState {
            stream,
            registration: Batch::current().map(|batch| {
                let key = batch.sockets.borrow_mut().insert(this.clone());
                Registration { batch, key, waker: Arc::new(ReadinessWaker(key)).into() }
            }),
            reader: RefCell::new(Waker::noop().clone()),
            read_state: Cell::new(ReadState::Idle),
            is_bulk: Cell::new(false),
            batches_writes: Cell::new(true),
            received: RefCell::default(),
            unsent: RefCell::default(),
            retry_task: RefCell::default(),
            errno: Cell::default(),
        })
    }

    #[inline]
    pub(super) fn has_received(&self) -> bool {
        self.received.borrow().is_some()
    }

    #[inline]
    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent.borrow().as_ref().map_or(0, Vec::len)
    }

    /// Whether a queued write has found the kernel's send buffer full, and is being retried.
    #[inline]
    pub(super) fn is_blocked(&self) -> bool {
        self.retry_task.borrow().is_some()
    }

    #[inline]
    pub(super) fn check_error(&self) -> io::Result<()> {
        self.errno.get().map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(errno)))
    }

    /// Whether a batched I/O operation on this socket has failed with an error that later reads must also return.
    /// `EPIPE` does not count, because it affects only writes.
    #[inline]
    fn is_aborted(&self) -> bool {
        self.errno.get().is_some_and(|errno| errno != libc::EPIPE)
    }

    #[inline(always)]
    pub(super) fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(registration) = &self.registration else { return self.stream.poll_read_ready(cx) };
        self.reader.borrow_mut().clone_from(cx.waker());
        if self.has_received() || self.is_aborted() {
            return Poll::Ready(Ok(()));
        }
        let previous = self.read_state.replace(ReadState::Waiting);
        let readiness = match previous {
            ReadState::Waiting => return Poll::Pending,
            ReadState::Woken => {
                self.read_state.set(ReadState::Idle);
                return Poll::Ready(Ok(()));
            }
            ReadState::Idle | ReadState::Queued | ReadState::Closed => {
                self.stream.poll_read_ready(&mut Context::from_waker(&registration.waker))
            }
        };
        if readiness.is_ready() {
            self.read_state.set(previous);
        }
        readiness
    }

    #[inline]
    pub(super) fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(received) = self.received.take() {
            let n = received.len().min(buffer.len());
            buffer[..n].copy_from_slice(&received[..n]);
            self.received.replace(self.consume(received, n));
            return Ok(n);
        }
        let result = match self.read_state.replace(ReadState::Idle) {
            ReadState::Closed => Ok(0),
            ReadState::Idle | ReadState::Waiting | ReadState::Woken | ReadState::Queued => {
                raw_io::receive(&self.stream, buffer)
            }
        };
        self.record_read(&result, buffer.len());
        // Once the kernel has reported a reset, reads return the remaining data and then 0, which would look like EOF.
        if self.is_aborted() && !matches!(result, Ok(1..)) {
            self.check_error()?;
        }
        result
    }

    /// Copies `parts` into the socket's queue for the next io_uring batch, and returns their total length. Returns
    /// `None` if they must be written directly.
    #[inline(always)]
    pub(super) fn queue_write(self: &Rc<Self>, parts: &[IoSlice<'_>]) -> Option<usize> {
        let batch = &self.registration.as_ref()?.batch;
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let fits = length > 0 && self.unsent_bytes() + length <= BUFFER_BYTES;
        let may_queue = self.batches_writes.get() && !self.is_blocked() && self.errno.get().is_none();
        if !fits || !may_queue || !batch.backoff.should_batch() {
            return None;
        }
        let mut unsent = self.unsent.borrow_mut();
        if unsent.is_none() {
            batch.enqueue(self, Direction::Send);
        }
        let unsent = unsent.get_or_insert_with(|| batch.take_buffer());
        parts.iter().for_each(|part| unsent.extend_from_slice(part));
        Some(length)
    }

    /// Sends the socket's queued writes now. Fails with `WouldBlock` if the kernel does not accept all of them.
    #[inline]
    pub(super) fn send_queued(&self) -> io::Result<()> {
        if self.unsent_bytes() == 0 { self.check_error() } else { self.send_unsent() }
    }

    #[inline(never)]
    fn send_unsent(&self) -> io::Result<()> {
        while let Some(unsent) = self.unsent.take() {
            let result = raw_io::send(&self.stream, &unsent);
            self.record_send(unsent, &result);
            result?;
        }
        self.check_error()
    }

    /// Flushes queued writes before the socket is closed. If that fails, the peer gets a TCP reset instead of EOF.
    pub(super) fn prepare_close(&self) {
        if self.send_queued().is_err() {
            reset_on_close(&self.stream);
        }
        if let Some(task) = self.retry_task.take() {
            task.abort();
        }
    }

    pub(super) fn on_readable(self: &Rc<Self>) {
        if self.read_state.get() != ReadState::Waiting {
            return;
        }
        match &self.registration {
            Some(Registration { batch, .. }) if !self.is_bulk.get() && batch.backoff.should_batch() => {
                self.read_state.set(ReadState::Queued);
                batch.enqueue(self, Direction::Receive);
            }
            Some(_) | None => {
                self.read_state.set(ReadState::Woken);
                self.reader.borrow().wake_by_ref();
            }
        }
    }

    /// Returns the buffer for a queued socket operation; `None` if the socket's owner has already performed it directly.
    pub(super) fn start_operation(&self, direction: Direction) -> Option<Vec<u8>> {
        match direction {
            Direction::Receive if self.read_state.get() == ReadState::Queued => {
                self.read_state.set(ReadState::Idle);
                Some(self.registration.as_ref()?.batch.take_buffer())
            }
            Direction::Receive => None,
            Direction::Send => self.unsent.take(),
        }
    }

    pub(super) fn finish_operation(
        self: &Rc<Self>,
        direction: Direction,
        buffer: Vec<u8>,
        result: io::Result<usize>,
    ) {
        match direction {
            Direction::Receive => {
                self.record_read(&result, buffer.capacity());
                self.received.replace(self.consume(buffer, 0));
                match result {
                    Ok(0) => self.read_state.set(ReadState::Closed),
                    Err(error) if error.kind() != ErrorKind::WouldBlock => self.record_error(&error),
                    Ok(_) | Err(_) => {}
                }
                self.reader.borrow().wake_by_ref();
            }
            Direction::Send => {
                self.record_send(buffer, &result);
                if self.unsent_bytes() > 0 && !self.is_blocked() {
                    let this = Rc::clone(self);
                    let fail = move || this.record_error(&io::Error::from_raw_os_error(libc::ECONNABORTED));
                    self.retry_task
                        .replace(Some(spawn_with_cleanup(Rc::clone(self).send_when_writable(), fail)));
                }
            }
        }
    }

    async fn send_when_writable(self: Rc<Self>) {
        let _saved_for_the_owner = self.stream.async_io(Interest::WRITABLE, || self.send_queued()).await;
        self.retry_task.take();
    }

    fn record_read(&self, result: &io::Result<usize>, capacity: usize) {
        let is_drained = match result {
            Ok(n) => {
                self.is_bulk.set(*n >= BULK_BYTES_MIN);
                (1..capacity).contains(n)
            }
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        };
        if is_drained {
            clear_readiness(&self.stream, Interest::READABLE);
        }
    }

    #[inline(always)]
    fn record_send(&self, unsent: Vec<u8>, result: &io::Result<usize>) {
        let consumed = match result {
            Ok(n) => *n,
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            Err(error) => {
                self.record_error(error);
                unsent.len()
            }
        };
        self.unsent.replace(self.consume(unsent, consumed));
    }

    #[cold]
    fn record_error(&self, error: &io::Error) {
        self.errno.set(self.errno.get().or(error.raw_os_error()));
        self.reader.borrow().wake_by_ref();
    }

    /// Removes the first `n` bytes of `buffer`, and returns it. If no bytes remain, it goes back to the buffer pool.
    #[inline(always)]
    fn consume(&self, mut buffer: Vec<u8>, n: usize) -> Option<Vec<u8>> {
        if n == buffer.len() {
            self.registration.as_ref()?.batch.put_buffer(buffer);
            return None;
        }
        #[cold]
        fn remove_front(buffer: &mut Vec<u8>, n: usize) {
            buffer.drain(..n);
        }
        if n > 0 {
            remove_front(&mut buffer, n);
        }
        Some(buffer)
    }
}

impl AsFd for SocketState {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.batch.sockets.borrow_mut().remove(self.key);
    }
}
