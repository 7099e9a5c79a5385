//! Performs several non-blocking socket operations with one system call (io_uring(7)).
//!
//! Every operation has `MSG_DONTWAIT`, so the kernel completes it during the call, with `EAGAIN` if it would block. The
//! kernel therefore never keeps a buffer or a socket, and nothing needs to be cancelled.

use std::{io, os::fd::AsFd};

use socket2::SockRef;

/// Whether a socket operation reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    /// Reads from the socket into the spare capacity of a buffer.
    Receive,
    /// Writes the contents of a buffer to the socket.
    Send,
}

/// One non-blocking socket read or write.
pub(super) struct Operation<T> {
    pub(super) socket: T,
    pub(super) direction: Direction,
    pub(super) buffer: Vec<u8>,
    /// The number of bytes that the socket operation transferred; `None` until it has been performed.
    pub(super) result: Option<io::Result<usize>>,
}

/// An io_uring instance. If a submission fails, it is closed, and each operation becomes an ordinary system call.
pub(super) struct Ring(Option<kernel::Ring>);

impl Ring {
    /// Creates an io_uring instance for batches of up to `capacity` operations. Only the calling thread may use it.
    pub(super) fn new(capacity: usize) -> io::Result<Ring> {
        Ok(Ring(Some(kernel::open(capacity)?)))
    }

    /// Performs all socket operations in order, and sets their results.
    pub(super) fn perform<T: AsFd>(&mut self, operations: &mut [Operation<T>]) {
        // For a single operation, an ordinary system call is cheaper.
        if let Some(ring) = self.0.as_mut().filter(|_| operations.len() > 1)
            && let Err(error) = kernel::perform(ring, operations)
        {
            // This discards the entries that the kernel has not read, which point into the buffers.
            self.0 = None;
            tracing::warn!(%error, "io_uring submission failed; this worker continues without io_uring");
        }
        for operation in operations.iter_mut().filter(|operation| operation.result.is_none()) {
            let socket = SockRef::from(&operation.socket);
            let result = match operation.direction {
                Direction::Receive => socket.recv(operation.buffer.spare_capacity_mut()),
                Direction::Send => socket.send_with_flags(&operation.buffer, libc::MSG_NOSIGNAL),
            };
            // SAFETY: this is the kernel's result for this operation.
            #[expect(unsafe_code, reason = "the kernel has filled the buffer")]
            unsafe {
                operation.complete(result);
            }
        }
    }
}

impl<T> Operation<T> {
    pub(super) fn new(socket: T, direction: Direction, buffer: Vec<u8>) -> Self {
        Operation { socket, direction, buffer, result: None }
    }

    /// Stores the result of a socket operation, and extends its buffer by the bytes received.
    ///
    /// # Safety
    /// If a read returned `Ok(n)`, the first `n` bytes of the buffer's spare capacity must be initialized.
    #[expect(unsafe_code, reason = "avoids zeroing a buffer before each read")]
    unsafe fn complete(&mut self, result: io::Result<usize>) {
        if let (Direction::Receive, Ok(n)) = (self.direction, &result) {
            // SAFETY: the caller guarantees that these bytes are initialized.
            unsafe { self.buffer.set_len(self.buffer.len() + n) };
        }
        self.result = Some(result);
    }
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "io_uring takes raw pointers")]
mod kernel {
    use std::{
        io,
        os::fd::{AsFd, AsRawFd as _},
    };

    use io_uring::{IoUring, opcode, squeue::Entry, types::Fd};

    use super::{Direction, Operation};

    pub(super) type Ring = IoUring;

    pub(super) fn open(capacity: usize) -> io::Result<Ring> {
        IoUring::builder()
            .dontfork()
            .setup_submit_all()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .build(u32::try_from(capacity).map_err(io::Error::other)?)
    }

    /// Submits socket operations to io_uring, and stores their results. After an error, the ring must not be used again.
    pub(super) fn perform<T: AsFd>(ring: &mut Ring, operations: &mut [Operation<T>]) -> io::Result<()> {
        let mut submissions = ring.submission();
        for (index, operation) in operations.iter_mut().enumerate() {
            // SAFETY: the socket and the buffer are borrowed until this function returns. By then the kernel has
            // either completed the entry, or will never read it.
            unsafe { submissions.push(&entry(operation).user_data(index as u64)) }
                .map_err(io::Error::other)?;
        }
        drop(submissions);
        let mut remaining = operations.len();
        while remaining > 0 {
            let submitted = ring.submit_and_wait(remaining);
            for completion in ring.completion() {
                let index = usize::try_from(completion.user_data()).expect("the user data is an index");
                let code = completion.result();
                let result = usize::try_from(code).map_err(|_| io::Error::from_raw_os_error(-code));
                // SAFETY: this is the kernel's result for this operation.
                unsafe { operations[index].complete(result) };
                remaining -= 1;
            }
            match submitted {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }

    fn entry<T: AsFd>(Operation { socket, direction, buffer, .. }: &mut Operation<T>) -> Entry {
        let (fd, length) = (Fd(socket.as_fd().as_raw_fd()), |bytes| u32::try_from(bytes).unwrap_or(u32::MAX));
        match direction {
            Direction::Receive => {
                let spare = buffer.spare_capacity_mut();
                opcode::Recv::new(fd, spare.as_mut_ptr().cast(), length(spare.len()))
                    .flags(libc::MSG_DONTWAIT)
                    .build()
            }
            Direction::Send => opcode::Send::new(fd, buffer.as_ptr(), length(buffer.len()))
                .flags(libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
                .build(),
        }
    }
}

/// Fallback for systems other than Linux, which have no io_uring.
#[cfg(not(target_os = "linux"))]
mod kernel {
    use std::io;

    pub(super) type Ring = !;

    pub(super) fn open(_: usize) -> io::Result<Ring> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn perform<T>(ring: &mut Ring, _: &mut [super::Operation<T>]) -> io::Result<()> {
        match *ring {}
    }
}
