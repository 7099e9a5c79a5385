//! Immutable bytes in dedicated memory pages, which the kernel can send without copying them (vmsplice(2)).
//!
//! A socket refers to such pages until the peer has received the data, which may be long after the proxy has freed
//! them. Heap memory is unsafe for this: the allocator could reuse it, and the peer would receive unrelated data. The
//! pages of a [`Mapping`] are written once and later only unmapped, and the kernel does not reuse a page while a socket
//! refers to it.

use std::{
    ptr::{self, NonNull},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

/// Maximum number of [`Mapping`]s in the process: a quarter of the kernel's default limit on memory mappings
/// (`vm.max_map_count`), which the allocator needs too. When it is reached, [`Mapping::new`] fails.
const MAPPINGS_MAX: usize = 16_384;

/// Number of [`Mapping`]s that exist in the process.
static MAPPINGS: AtomicUsize = AtomicUsize::new(0);

/// A private anonymous memory mapping whose contents never change.
pub struct Mapping {
    start: NonNull<u8>,
    length: usize,
    _slot: Slot,
}

/// Bytes within an immutable memory [`Mapping`]. They are safe to pass to `vmsplice(2)`, because their pages are never
/// overwritten while a socket still refers to them.
#[derive(Clone, Copy)]
pub struct MappedBytes<'a>(&'a [u8]);

/// A permit under the limit on the number of memory mappings, released on drop.
struct Slot(&'static AtomicUsize);

// SAFETY: a mapping owns its memory, and never writes to it after its construction.
#[expect(unsafe_code, reason = "the type holds a raw pointer")]
unsafe impl Send for Mapping {}
// SAFETY: as for `Send`.
#[expect(unsafe_code, reason = "the type holds a raw pointer")]
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Copies the concatenation of `parts` into a new anonymous memory mapping. Returns `None` if the total length is
    /// zero, if the process has too many mappings, or if `mmap` fails.
    pub fn new<'a>(parts: impl Iterator<Item = &'a [u8]> + Clone) -> Option<Mapping> {
        let slot = Slot::acquire(&MAPPINGS, MAPPINGS_MAX)?;
        let length = parts.clone().map(<[u8]>::len).sum();
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // One call for all pages is cheaper than a page fault for each.
        #[cfg(target_os = "linux")]
        let flags = flags | libc::MAP_POPULATE;
        // SAFETY: the kernel chooses an unused address, so no existing memory is affected.
        #[expect(unsafe_code, reason = "no dependency has a safe wrapper for mmap")]
        let start =
            unsafe { libc::mmap(ptr::null_mut(), length, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) };
        let start = NonNull::new(start.cast::<u8>()).filter(|_| start != libc::MAP_FAILED)?;
        let mapping = Mapping { start, length, _slot: slot };
        // SAFETY: the `length` bytes are mapped, writable and zeroed, and nothing else refers to them yet.
        #[expect(unsafe_code, reason = "initializes the mapped memory")]
        let mut unfilled = unsafe { std::slice::from_raw_parts_mut(start.as_ptr(), length) };
        for part in parts {
            let (filled, rest) = unfilled.split_at_mut(part.len());
            filled.copy_from_slice(part);
            unfilled = rest;
        }
        Some(mapping)
    }

    /// Returns the memory that a mapping of `length` bytes takes, in bytes: a whole number of pages.
    pub fn memory_for(length: u64) -> u64 {
        // SAFETY: `sysconf` has no preconditions.
        #[expect(unsafe_code, reason = "no dependency has a safe wrapper for sysconf")]
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        length.next_multiple_of(u64::try_from(page_bytes).unwrap_or(1))
    }

    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the `length` bytes stay mapped and unchanged until `self` is dropped.
        #[expect(unsafe_code, reason = "reads the mapped memory")]
        unsafe {
            std::slice::from_raw_parts(self.start.as_ptr(), self.length)
        }
    }

    /// Returns `bytes` as [`MappedBytes`]; `None` unless they lie within this mapping.
    pub fn subslice<'a>(&self, bytes: &'a [u8]) -> Option<MappedBytes<'a>> {
        let (all, part) = (self.bytes().as_ptr_range(), bytes.as_ptr_range());
        (all.start <= part.start && part.end <= all.end).then_some(MappedBytes(bytes))
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the range that `mmap` returned, and no borrow of it outlives `self`.
        #[expect(unsafe_code, reason = "no dependency has a safe wrapper for munmap")]
        let result = unsafe { libc::munmap(self.start.as_ptr().cast(), self.length) };
        if result != 0 {
            tracing::warn!(error = %std::io::Error::last_os_error(), "failed to unmap memory");
        }
    }
}

impl<'a> MappedBytes<'a> {
    #[inline]
    pub fn as_slice(self) -> &'a [u8] {
        self.0
    }
}

impl Slot {
    /// Increments `count`, and returns a guard that decrements it when dropped. Returns `None` if `count` has already
    /// reached `max`.
    fn acquire(count: &'static AtomicUsize, max: usize) -> Option<Slot> {
        count.try_update(Relaxed, Relaxed, |used| (used < max).then_some(used + 1)).ok()?;
        Some(Slot(count))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapping_holds_its_parts_and_accepts_only_its_own_bytes_as_mapped() {
        let mapping = Mapping::new([&b"ab"[..], b"", b"cde"].into_iter()).unwrap();
        assert_eq!(mapping.bytes(), b"abcde");
        assert_eq!(mapping.subslice(&mapping.bytes()[1..]).unwrap().as_slice(), b"bcde");
        assert!(mapping.subslice(b"abcde").is_none());
        assert!(Mapping::new(std::iter::empty()).is_none());
    }

    #[test]
    fn slots_are_limited_and_dropping_one_frees_capacity() {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let first = Slot::acquire(&COUNT, 1).unwrap();
        assert!(Slot::acquire(&COUNT, 1).is_none());
        drop(first);
        assert!(Slot::acquire(&COUNT, 1).is_some());
    }
}
