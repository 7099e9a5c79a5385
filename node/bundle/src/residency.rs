//! Tells whether the kernel has cached a part of a file, because `sendfile(2)` cannot be told not to wait for the disk.
#![expect(unsafe_code, reason = "`mincore` and the mapping that it needs have no safe wrapper")]

use std::{fs::File, ops::Range, os::fd::AsRawFd as _, ptr};

/// A multiple of every page size.
const ALIGNMENT: usize = 64 << 10;
const PAGE_BYTES_MIN: usize = 4 << 10;
/// The longest part that can be asked about.
pub const WINDOW_BYTES: usize = 1 << 20;

/// A mapping that is never read, and so takes no memory.
pub(crate) struct Residency {
    address: usize,
    length: usize,
}

impl Residency {
    pub(crate) fn of(file: &File, length: u64) -> Option<Residency> {
        let length = usize::try_from(length).ok()?;
        // SAFETY: the kernel chooses the address, so nothing is replaced.
        let address = unsafe {
            libc::mmap(ptr::null_mut(), length, libc::PROT_NONE, libc::MAP_SHARED, file.as_raw_fd(), 0)
        };
        (address != libc::MAP_FAILED).then_some(Residency { address: address as usize, length })
    }

    pub(crate) fn is_cached(&self, range: Range<usize>) -> bool {
        let start = range.start - range.start % ALIGNMENT;
        // The kernel writes an entry for each page, and leaves the others.
        let mut pages = [1_u8; (WINDOW_BYTES + ALIGNMENT) / PAGE_BYTES_MIN];
        if range.is_empty() || range.len() > WINDOW_BYTES || range.end > self.length {
            return false;
        }
        // SAFETY: the range is inside the mapping, and `pages` has room for the smallest pages.
        let result = unsafe {
            libc::mincore((self.address + start) as _, range.end - start, pages.as_mut_ptr().cast())
        };
        result == 0 && pages.iter().all(|page| page & 1 == 1)
    }
}

impl Drop for Residency {
    fn drop(&mut self) {
        // SAFETY: nothing refers to the mapping.
        unsafe { libc::munmap(self.address as _, self.length) };
    }
}
