//! The global allocator of every binary that links this crate.

use mimalloc::MiMalloc;

/// The global allocator, mimalloc. It returns the memory of a connection burst to the kernel, whereas glibc's allocator
/// retains it.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Returns the memory that this thread has freed to the kernel. On its own, mimalloc does so only when the thread
/// allocates again, which a worker with only idle connections does not.
pub fn release_memory() {
    // SAFETY: `mi_collect` may be called at any time by any thread, and touches only the heap of that thread.
    #[expect(unsafe_code, reason = "a C function without a safe binding")]
    unsafe {
        libmimalloc_sys::mi_collect(false);
    }
}
