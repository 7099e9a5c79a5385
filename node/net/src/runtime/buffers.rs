//! The pooled read buffers of a worker.
//!
//! A [`Buffer`] exposes only the bytes that were read into it since it left the pool.

use std::{
    io,
    ops::{Deref, DerefMut},
    pin::Pin,
    task::{Context, Poll, ready},
};

use flotilla_http::pool::FreeList;
use tokio::io::{AsyncRead, ReadBuf};

/// Size of a pooled read buffer, in bytes. It is also the most data that the proxy buffers for one direction of a
/// session.
pub const BUFFER_BYTES: usize = 32 * 1024;

/// A read buffer of fixed capacity. It dereferences to the bytes that were read into it, and never to older ones.
pub struct Buffer {
    memory: Box<[u8]>,
    len: usize,
}

impl Buffer {
    /// Copies `bytes` into a new buffer. `capacity` must be at least their length.
    pub(crate) fn copy_of(bytes: &[u8], capacity: usize) -> Buffer {
        let mut memory = vec![0; capacity].into_boxed_slice();
        memory[..bytes.len()].copy_from_slice(bytes);
        Buffer { memory, len: bytes.len() }
    }

    /// Turns `bytes` into a read buffer without copying them. Its capacity is at least that of the buffers in the
    /// worker's pool.
    pub(crate) fn from_vec(mut bytes: Vec<u8>) -> Buffer {
        let len = bytes.len();
        bytes.resize(len.max(BUFFER_BYTES), 0);
        Buffer { memory: bytes.into_boxed_slice(), len }
    }

    /// Unlike the length of the slice, this needs no bounds check.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    pub fn is_full(&self) -> bool {
        self.len == self.memory.len()
    }

    #[inline]
    pub fn clear(&mut self) {
        self.len = 0;
    }

    /// Drops the first `n` bytes of the buffer, and moves the remaining bytes to the front.
    #[inline]
    pub fn discard(&mut self, n: usize) {
        if n < self.len {
            self.copy_within(n.., 0);
        }
        self.len -= n;
    }

    /// Calls the closure `read` with the unfilled part of the buffer, and returns the number of bytes that it appended.
    pub fn read_with(&mut self, read: impl FnOnce(&mut [u8]) -> io::Result<usize>) -> io::Result<usize> {
        let n = read(&mut self.memory[self.len..])?;
        self.len += n;
        Ok(n)
    }

    /// Reads once from `from`, appends at most `max` bytes to the buffer, and returns the number of bytes read.
    #[inline]
    pub fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        max: usize,
    ) -> Poll<io::Result<usize>> {
        let end = self.memory.len().min(self.len.saturating_add(max));
        let mut unfilled = ReadBuf::new(&mut self.memory[self.len..end]);
        ready!(Pin::new(from).poll_read(cx, &mut unfilled))?;
        let n = unfilled.filled().len();
        self.len += n;
        Poll::Ready(Ok(n))
    }
}

impl Deref for Buffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl DerefMut for Buffer {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
    }
}

/// A worker thread's pool of reusable read buffers.
#[derive(Default)]
pub struct ReadBufferPool(FreeList<Box<[u8]>>);

impl ReadBufferPool {
    /// Takes an empty read buffer from the pool, or allocates one if the pool has none.
    #[inline]
    pub fn take(&self) -> Buffer {
        #[cold]
        fn allocate() -> Box<[u8]> {
            vec![0; BUFFER_BYTES].into_boxed_slice()
        }
        Buffer { memory: self.0.take().unwrap_or_else(allocate), len: 0 }
    }

    /// Returns a buffer to the pool. A buffer larger than the pool's standard size is dropped instead.
    #[inline(always)]
    pub fn put(&self, buffer: Buffer) {
        if buffer.memory.len() == BUFFER_BYTES {
            self.0.put(buffer.memory);
        }
    }

    pub fn shrink(&self) {
        self.0.shrink();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_exposes_only_the_bytes_of_its_current_user() {
        let buffers = ReadBufferPool::default();
        let mut first = buffers.take();
        first.read_with(|memory| io::Read::read(&mut &b"secret"[..], memory)).unwrap();
        buffers.put(first);
        let mut second = buffers.take();
        assert_eq!(&*second, b"");
        second.read_with(|memory| io::Read::read(&mut &b"abc"[..], memory)).unwrap();
        second.discard(1);
        assert_eq!(&*second, b"bc");
    }
}
