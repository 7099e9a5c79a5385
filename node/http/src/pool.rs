//! Pools of objects that one thread reuses from one request to the next.
//!
//! No pooled data is visible to its next user: objects are reset by [`Recycle`] when they are returned.

use std::cell::{Cell, RefCell};

/// Largest buffer that a [`WriteBufferPool`] keeps for reuse, in bytes.
const WRITE_BUFFER_BYTES_MAX: usize = 512 * 1024;
/// Maximum number of free objects that an object pool keeps for reuse (8 MiB of buffers per worker). Further ones are
/// deallocated.
const FREE_MAX: usize = 256;
/// Maximum capacity, in bytes, that a vector inside a pooled object keeps when the object is reset for reuse.
const RECYCLED_BYTES_MAX: usize = 16 * 1024;

/// An object that can be reset and reused through an object pool.
pub trait Recycle: Default {
    /// Resets a pooled object to its default value for reuse, but keeps the capacity of its emptied vectors.
    ///
    /// Implementations must not reset fields one by one, because a field that is added later could be missed. Instead,
    /// assign `Self { vector: take_cleared(&mut self.vector), ..Self::default() }`, which resets new fields, or
    /// destructure without `..` and recycle each part, which makes a new field a compile error.
    fn recycle(&mut self);
}

/// Takes a vector and clears it, so that its allocation can be reused. An unusually large allocation is freed instead.
#[inline]
pub fn take_cleared<T>(vector: &mut Vec<T>) -> Vec<T> {
    clear(vector);
    std::mem::take(vector)
}

/// Like [`take_cleared`], in place.
#[inline]
pub fn clear<T>(vector: &mut Vec<T>) {
    #[cold]
    fn free<T>(vector: &mut Vec<T>) {
        *vector = Vec::new();
    }
    vector.clear();
    if vector.capacity() > RECYCLED_BYTES_MAX / size_of::<T>() {
        free(vector);
    }
}

/// A pool of growable write buffers for multiplexed connections, such as HTTP/2.
#[derive(Default)]
pub struct WriteBufferPool(FreeList<Vec<u8>>);

impl WriteBufferPool {
    #[inline]
    pub fn take(&self) -> Vec<u8> {
        self.0.take().unwrap_or_default()
    }

    /// Returns a buffer to the pool. One that grew unusually large is not kept.
    #[inline]
    pub fn put(&self, mut buffer: Vec<u8>) {
        if buffer.capacity() <= WRITE_BUFFER_BYTES_MAX {
            buffer.clear();
            self.0.put(buffer);
        }
    }

    #[inline]
    pub fn shrink(&self) {
        self.0.shrink();
    }
}

/// A pool that reuses objects to avoid reallocating their memory. An object taken from the pool behaves like
/// `T::default()`.
pub struct ObjectPool<T>(FreeList<Box<T>>);

impl<T> Default for ObjectPool<T> {
    fn default() -> Self {
        ObjectPool(FreeList::default())
    }
}

impl<T: Recycle> ObjectPool<T> {
    #[inline]
    pub fn take(&self) -> Box<T> {
        self.0.take().unwrap_or_default()
    }

    #[inline]
    pub fn put(&self, mut object: Box<T>) {
        object.recycle();
        self.0.put(object);
    }

    #[inline]
    pub fn shrink(&self) {
        self.0.shrink();
    }
}

/// A free list of reusable objects. Objects that stay unused are released over time.
pub struct FreeList<T> {
    free: RefCell<Vec<T>>,
    /// Number of free objects in the pool that have stayed unused since the last [`FreeList::shrink`].
    unused: Cell<usize>,
}

impl<T> Default for FreeList<T> {
    fn default() -> Self {
        FreeList { free: RefCell::default(), unused: Cell::new(0) }
    }
}

impl<T> FreeList<T> {
    #[inline]
    pub fn take(&self) -> Option<T> {
        let mut free = self.free.borrow_mut();
        let object = free.pop();
        self.unused.set(self.unused.get().min(free.len()));
        object
    }

    #[inline]
    pub fn put(&self, object: T) {
        let mut free = self.free.borrow_mut();
        if free.len() < FREE_MAX {
            free.push(object);
        }
    }

    /// Drops three quarters of the pooled objects that stayed unused since the last call. With periodic calls, the
    /// objects allocated for a traffic burst are freed within three seconds. Shrinking gradually lets a burst that
    /// follows soon reuse some of them.
    #[inline]
    pub fn shrink(&self) {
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
