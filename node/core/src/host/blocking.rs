//! Long computations on a control thread.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work`, which may take long and borrows its inputs. Another thread takes over the other tasks meanwhile, which
/// include Raft's heartbeats: a second runtime thread is not enough, because it may sleep without polling the sockets.
/// A simulation has only one thread, and runs `work` directly.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}
