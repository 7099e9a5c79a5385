//! The allocator of every program that a node is part of.

use mimalloc::MiMalloc;

/// glibc's allocator keeps what a burst of connections needed; mimalloc gives it back.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Returns to the kernel the memory that this thread has freed. By itself mimalloc does so only when the thread
/// allocates again, which the worker of ten thousand idle connections does not.
pub(crate) fn release_memory() {
    // SAFETY: `mi_collect` may be called at any time by any thread, and touches only the heap of that thread.
    #[expect(unsafe_code, reason = "a function of C without a safe binding")]
    unsafe {
        libmimalloc_sys::mi_collect(false);
    }
}
