//! The global allocator of every binary that links this crate.

use mimalloc::MiMalloc;

/// The global allocator, mimalloc. It returns the memory of a connection burst to the kernel, whereas glibc's allocator
/// retains it.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Keeps this process off transparent huge pages, one of which is as large as four thousand idle connections. The `no_thp`
/// feature only stops mimalloc from requesting them, and a host that is set to `always` needs no request.
pub fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    if let Err(error) = nix::sys::prctl::set_thp_disable(true) {
        tracing::debug!(%error, "failed to disable transparent huge pages");
    }
}

/// Returns the memory that this thread has freed to the kernel. On its own, mimalloc does so only when the thread
/// allocates again, which a worker with only idle connections does not.
pub fn release_memory() {
    mimalloc::collect(false);
}
