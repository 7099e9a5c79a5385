//! Pools of buffers and other objects that a worker reuses from one request or session to the next.
//!
//! No pooled data is visible to its next user. A [`Buffer`] exposes only the bytes that were read into it since it left
//! the pool, and all other objects are reset by [`Recycle`] when they are returned.

use std::{
    cell::{Cell, RefCell},
    io,
    ops::{Deref, DerefMut},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, ReadBuf};

/// Size of a buffer in bytes, which is the most that one direction of a session has in transit.
pub(crate) const BUFFER_BYTES: usize = 32 * 1024;
/// Largest buffer that a [`WriteBufferPool`] keeps for reuse, in bytes.
const WRITE_BUFFER_BYTES_MAX: usize = 512 * 1024;
/// Largest number of free objects that are kept for later (8 MiB of buffers per worker). Further ones go back to the
/// allocator.
const FREE_MAX: usize = 256;
/// Largest allocation that a vector of a pooled object keeps, in bytes.
const RECYCLED_BYTES_MAX: usize = 16 * 1024;

/// An object that can be pooled.
pub(crate) trait Recycle: Default {
    /// Makes the object equal to its default, except for the capacity of empty vectors.
    ///
    /// Never reset fields one by one. Assign `Self { vector: take_cleared(&mut self.vector), ..Self::default() }`, or
    /// destructure without `..` and recycle each part. A new field is then either reset or a compile error.
    fn recycle(&mut self);
}

/// Takes the allocation of a vector without its contents. An unusually large allocation is freed instead.
#[inline]
pub(crate) fn take_cleared<T>(vector: &mut Vec<T>) -> Vec<T> {
    let mut vector = std::mem::take(vector);
    vector.clear();
    if vector.capacity() > RECYCLED_BYTES_MAX / size_of::<T>() { Vec::new() } else { vector }
}

/// A read buffer of fixed capacity. It dereferences to the bytes that were read into it, and never to older ones.
pub(crate) struct Buffer {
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

    pub(crate) fn is_full(&self) -> bool {
        self.len == self.memory.len()
    }

    pub(crate) fn clear(&mut self) {
        self.len = 0;
    }

    /// Drops the first `n` bytes, and moves the others to the front.
    pub(crate) fn discard(&mut self, n: usize) {
        if n < self.len {
            self.copy_within(n.., 0);
        }
        self.len -= n;
    }

    /// Appends the bytes that `read` writes to the front of its argument, and returns their number.
    pub(crate) fn read_with(
        &mut self,
        read: impl FnOnce(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let n = read(&mut self.memory[self.len..])?;
        self.len += n;
        Ok(n)
    }

    /// Appends at most `max` bytes with one read, and returns their number.
    pub(crate) fn poll_read(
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

    fn deref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
    }
}

/// The pool of read buffers.
#[derive(Default)]
pub(crate) struct ReadBufferPool(FreeList<Box<[u8]>>);

impl ReadBufferPool {
    /// Returns an empty buffer.
    pub(crate) fn take(&self) -> Buffer {
        Buffer { memory: self.0.take().unwrap_or_else(|| vec![0; BUFFER_BYTES].into_boxed_slice()), len: 0 }
    }

    /// Returns a buffer to the pool. One that was made larger than the others is not kept.
    pub(crate) fn put(&self, buffer: Buffer) {
        if buffer.memory.len() == BUFFER_BYTES {
            self.0.put(buffer.memory);
        }
    }

    pub(crate) fn shrink(&self) {
        self.0.shrink();
    }
}

/// The pool of growable write buffers, for multiplexed connections.
#[derive(Default)]
pub(crate) struct WriteBufferPool(FreeList<Vec<u8>>);

impl WriteBufferPool {
    pub(crate) fn take(&self) -> Vec<u8> {
        self.0.take().unwrap_or_default()
    }

    /// Returns a buffer to the pool. One that grew unusually large is not kept.
    pub(crate) fn put(&self, mut buffer: Vec<u8>) {
        if buffer.capacity() <= WRITE_BUFFER_BYTES_MAX {
            buffer.clear();
            self.0.put(buffer);
        }
    }

    pub(crate) fn shrink(&self) {
        self.0.shrink();
    }
}

/// A pool of objects whose allocations are worth keeping. Each one that it hands out behaves like `T::default()`.
pub(crate) struct ObjectPool<T>(FreeList<Box<T>>);

impl<T> Default for ObjectPool<T> {
    fn default() -> Self {
        ObjectPool(FreeList::default())
    }
}

impl<T: Recycle> ObjectPool<T> {
    pub(crate) fn take(&self) -> Box<T> {
        self.0.take().unwrap_or_default()
    }

    pub(crate) fn put(&self, mut object: Box<T>) {
        object.recycle();
        self.0.put(object);
    }

    pub(crate) fn shrink(&self) {
        self.0.shrink();
    }
}

struct FreeList<T> {
    free: RefCell<Vec<T>>,
    /// Number of free objects that were not needed since the last [`FreeList::shrink`].
    unused: Cell<usize>,
}

impl<T> Default for FreeList<T> {
    fn default() -> Self {
        FreeList { free: RefCell::default(), unused: Cell::new(0) }
    }
}

impl<T> FreeList<T> {
    fn take(&self) -> Option<T> {
        let mut free = self.free.borrow_mut();
        let object = free.pop();
        self.unused.set(self.unused.get().min(free.len()));
        object
    }

    fn put(&self, object: T) {
        let mut free = self.free.borrow_mut();
        if free.len() < FREE_MAX {
            free.push(object);
        }
    }

    /// Drops three quarters of the objects that were not needed since the last call. The objects of a burst are freed
    /// within three seconds, but another burst that follows immediately can still reuse some.
    fn shrink(&self) {
        let mut free = self.free.borrow_mut();
        let left = free.len() - (self.unused.get() * 3).div_ceil(4);
        free.truncate(left);
        self.unused.set(left);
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

    #[test]
    fn used_objects_are_kept_and_the_rest_are_freed_gradually() {
        let free = FreeList::default();
        let pooled = || free.free.borrow().len();
        (0..300).for_each(|object| free.put(object));
        assert_eq!(pooled(), FREE_MAX);
        // The first call only records the count.
        free.shrink();
        assert_eq!(pooled(), 256);
        let mut left = Vec::new();
        for _ in 0..5 {
            // Two objects are used again and again.
            for object in [free.take().unwrap(), free.take().unwrap()] {
                free.put(object);
            }
            free.shrink();
            left.push(pooled());
        }
        assert_eq!(left, [65, 17, 5, 2, 2]);
        (0..4).for_each(|_| free.shrink());
        assert_eq!(pooled(), 0);
    }
}
