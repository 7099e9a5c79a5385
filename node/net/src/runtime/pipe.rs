//! A pool of pipes with which splice(2) moves bulk data from a socket or a memory mapping to a socket, without copying
//! it to user space.
//!
//! Each direction of a session holds a pipe only during a bulk transfer, so a worker needs about one pipe per active
//! transfer. If no pipe is available, the session copies through a buffer instead. The `tcp` module decides when to use
//! a pipe.

use std::{
    cell::{Cell, RefCell},
    io,
    os::fd::BorrowedFd,
    rc::Rc,
};

use super::{descriptors::Ceiling, mapping::MappedBytes};

/// Requested size of a `splice(2)` pipe in bytes: the maximum for an unprivileged user (`fs.pipe-max-size`). With 16
/// streams, forwarding a GiB costs 0.29 CPU-seconds with 1 MiB pipes and 0.55 with 256 KiB pipes.
const PIPE_BYTES: usize = 1024 * 1024;
/// Smallest useful size of a `splice(2)` pipe in bytes, which is the kernel's default. A Unix user with too much data
/// in pipes (`fs.pipe-user-pages-soft`, 64 MiB) gets pipes of only one or two pages; copying through a buffer is then
/// better.
const PIPE_BYTES_MIN: usize = 64 * 1024;
/// Maximum number of `splice(2)` pipes per worker thread, in use or free. They take 128 file descriptors, and buffer at
/// most 64 MiB if the receivers do not read. While all pipes are in use, further TCP sessions copy their data through a
/// user-space buffer.
const PIPES_MAX: usize = 64;

/// The pool of splice pipes of one worker.
#[derive(Default)]
pub struct PipePool {
    free: RefCell<Vec<Pipe>>,
    /// Number of splice pipes that this worker has open, in use or free.
    total: Rc<Cell<usize>>,
    /// Whether opening a pipe for `splice(2)` has failed. No new one is opened until the next
    /// [`PipePool::reset_open_failure`].
    open_failed: Cell<bool>,
    ceiling: Ceiling,
}

/// A kernel pipe used for `splice(2)`, and the number of bytes in it.
pub struct Pipe {
    ends: kernel::Ends,
    buffered: usize,
    total: Rc<Cell<usize>>,
}

impl PipePool {
    pub fn new(ceiling: Ceiling) -> Self {
        Self { ceiling, ..Self::default() }
    }

    /// Takes an empty splice pipe from the pool or opens one; `None` if the pipe limit is reached or opening has
    /// failed.
    pub fn take(&self) -> Option<Pipe> {
        if let Some(pipe) = self.free.borrow_mut().pop() {
            return Some(pipe);
        }
        if self.open_failed.get() || self.total.get() >= PIPES_MAX {
            return None;
        }
        match kernel::open(PIPE_BYTES, PIPE_BYTES_MIN, self.ceiling) {
            Ok(ends) => {
                self.total.set(self.total.get() + 1);
                Some(Pipe { ends, buffered: 0, total: Rc::clone(&self.total) })
            }
            Err(error) => {
                tracing::debug!(%error, "failed to open a pipe");
                self.open_failed.set(true);
                None
            }
        }
    }

    /// Takes a pipe from the pool, and uses `vmsplice(2)` to fill it with as much of the memory-mapped `bytes` as fits,
    /// without copying. Returns `None` if no pipe is available or the kernel rejects the call, as it does under some
    /// seccomp profiles.
    pub fn take_filled(&self, bytes: MappedBytes<'_>) -> Option<Pipe> {
        let mut pipe = self.take()?;
        if pipe.fill_from_mapping(bytes).is_ok_and(|n| n > 0) {
            return Some(pipe);
        }
        self.release(pipe);
        None
    }

    /// Returns a pipe to the pool. A non-empty pipe is closed instead, so that its bytes cannot leak to another session.
    pub fn release(&self, pipe: Pipe) {
        if pipe.buffered == 0 {
            self.free.borrow_mut().push(pipe);
        }
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn total_and_free(&self) -> (usize, usize) {
        (self.total.get(), self.free.borrow().len())
    }

    /// Lets this worker try to open `splice(2)` pipes again after a failed attempt. The file descriptors or pipe memory
    /// that were lacking may be available by now.
    pub fn reset_open_failure(&self) {
        self.open_failed.set(false);
    }
}

impl Pipe {
    #[inline]
    pub fn buffered(&self) -> usize {
        self.buffered
    }

    /// Splices data from a socket into the pipe, which must be empty. A result of 0 does not imply EOF, and
    /// `WouldBlock` does not imply an empty socket, because `splice`, unlike `read`, also stops before TCP urgent data.
    #[inline]
    pub fn fill(&mut self, from: BorrowedFd<'_>) -> io::Result<usize> {
        self.fill_at_most(from, PIPE_BYTES)
    }

    /// Moves at most `max` bytes from the socket into the pipe, which must be empty.
    pub fn fill_at_most(&mut self, from: BorrowedFd<'_>, max: usize) -> io::Result<usize> {
        debug_assert_eq!(self.buffered, 0, "a full pipe is indistinguishable from an empty socket");
        let n = kernel::fill(&self.ends, from, max.min(PIPE_BYTES))?;
        self.buffered = n;
        Ok(n)
    }

    /// Puts references to the pages of `bytes` into the pipe, which must be empty, with `vmsplice(2)`. The pipe may
    /// not take all of them.
    fn fill_from_mapping(&mut self, bytes: MappedBytes<'_>) -> io::Result<usize> {
        debug_assert_eq!(self.buffered, 0, "the bytes would follow those of an earlier transfer");
        self.buffered = kernel::fill_from_mapping(&self.ends, bytes)?;
        Ok(self.buffered)
    }

    /// Moves data from the pipe into the socket with `splice(2)`. The socket may not take all of it.
    #[inline]
    pub fn drain(&mut self, to: BorrowedFd<'_>) -> io::Result<usize> {
        let n = kernel::drain(&self.ends, to, self.buffered)?;
        self.buffered -= n;
        Ok(n)
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.total.set(self.total.get() - 1);
    }
}

#[cfg(target_os = "linux")]
mod kernel {
    use std::{
        io,
        os::fd::{BorrowedFd, OwnedFd},
    };

    use rustix::pipe::{
        IoSliceRaw, PipeFlags, SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, pipe_with, splice,
        vmsplice,
    };

    use super::MappedBytes;

    pub(crate) struct Ends {
        read: OwnedFd,
        write: OwnedFd,
    }

    pub(crate) fn open(size: usize, size_min: usize, ceiling: super::Ceiling) -> io::Result<Ends> {
        let (read, write) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        ceiling.check(&write)?;
        // The kernel refuses sizes above `fs.pipe-max-size` and the user's limits; the pipe then keeps its size.
        if fcntl_setpipe_size(&write, size).is_err() && fcntl_getpipe_size(&write)? < size_min {
            return Err(io::Error::other("the per-user limit on pipe pages is exceeded"));
        }
        Ok(Ends { read, write })
    }

    pub(crate) fn fill(ends: &Ends, from: BorrowedFd<'_>, len: usize) -> io::Result<usize> {
        Ok(splice(from, None, &ends.write, None, len, SpliceFlags::MOVE | SpliceFlags::NONBLOCK)?)
    }

    pub(crate) fn fill_from_mapping(ends: &Ends, bytes: MappedBytes<'_>) -> io::Result<usize> {
        let slices = [IoSliceRaw::from_slice(bytes.as_slice())];
        // SAFETY: through the write end of a pipe, the kernel only reads the memory. It may do so after this call has
        // returned, but the pages of a mapping never change.
        #[expect(unsafe_code, reason = "vmsplice has no safe wrapper")]
        let n = unsafe { vmsplice(&ends.write, &slices, SpliceFlags::NONBLOCK) }?;
        Ok(n)
    }

    pub(crate) fn drain(ends: &Ends, to: BorrowedFd<'_>, len: usize) -> io::Result<usize> {
        Ok(splice(&ends.read, None, to, None, len, SpliceFlags::MOVE | SpliceFlags::NONBLOCK)?)
    }
}

/// Fallback for platforms without `splice`, where all data is copied through a buffer.
#[cfg(not(target_os = "linux"))]
mod kernel {
    use std::{io, os::fd::BorrowedFd};

    pub(crate) type Ends = !;

    pub(crate) fn open(_: usize, _: usize, _: super::Ceiling) -> io::Result<Ends> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn fill(ends: &Ends, _: BorrowedFd<'_>, _: usize) -> io::Result<usize> {
        match *ends {}
    }

    pub(crate) fn fill_from_mapping(ends: &Ends, _: super::MappedBytes<'_>) -> io::Result<usize> {
        match *ends {}
    }

    pub(crate) fn drain(ends: &Ends, _: BorrowedFd<'_>, _: usize) -> io::Result<usize> {
        match *ends {}
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write, net::TcpStream, os::fd::AsFd};

    use super::*;

    fn pair() -> (TcpStream, TcpStream) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let one = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (one, listener.accept().unwrap().0)
    }

    #[test]
    fn an_empty_pipe_is_reused_and_a_non_empty_one_is_closed() {
        let pipes = PipePool::default();
        let pipe = pipes.take().unwrap();
        pipes.release(pipe);
        assert_eq!(pipes.total_and_free(), (1, 1));
        let mut pipe = pipes.take().unwrap();
        assert_eq!(pipes.total_and_free(), (1, 0));
        let (mut one, other) = pair();
        one.write_all(b"secret").unwrap();
        // This blocks until the bytes are there, because only the pipe is non-blocking.
        while pipe.fill(other.as_fd()).is_err() {}
        assert_eq!(pipe.buffered(), 6);
        pipes.release(pipe);
        assert_eq!(pipes.total_and_free(), (0, 0));
    }

    #[test]
    fn the_number_of_pipes_is_limited_and_dropping_one_frees_capacity() {
        let pipes = PipePool::default();
        let mut in_use: Vec<_> = (0..PIPES_MAX).map(|_| pipes.take().unwrap()).collect();
        assert!(pipes.take().is_none());
        drop(in_use.pop());
        assert!(pipes.take().is_some());
    }

    #[test]
    fn no_pipe_is_opened_after_a_failure_until_it_is_reset() {
        let pipes = PipePool::default();
        pipes.open_failed.set(true);
        assert!(pipes.take().is_none());
        pipes.reset_open_failure();
        assert!(pipes.take().is_some());
    }
}
