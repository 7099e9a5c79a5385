//! Sockets that the kernel watches, and of which the runtime knows only the set.

use std::io;

use mio::{Poll, Registry};
use tokio::io::{Interest, unix::AsyncFd};

/// Makes an empty set. It is readable while something has happened to one of the sockets that are registered.
pub(crate) fn create() -> io::Result<(Registry, AsyncFd<Poll>)> {
    let poll = Poll::new()?;
    let registry = poll.registry().try_clone()?;
    // SAFETY: a `Poll` owns its descriptor, and it stays the same one.
    #[expect(unsafe_code, reason = "mio says who owns the descriptor, but not by the trait that asks for it")]
    let poll = unsafe { AsyncFd::register_with_interest(poll, Interest::READABLE) }?;
    Ok((registry, poll))
}
