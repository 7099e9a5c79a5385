//! A nested epoll set: sockets are added to this set, and only the set's own file descriptor is registered with the
//! tokio runtime.

use std::io;

use mio::{Poll, Registry};
use tokio::io::{Interest, unix::AsyncFd};

/// Creates an empty epoll set. It is readable while any registered socket has a pending event.
pub fn create() -> io::Result<(Registry, AsyncFd<Poll>)> {
    let poll = Poll::new()?;
    let registry = poll.registry().try_clone()?;
    // SAFETY: a `Poll` owns its descriptor, and the descriptor never changes.
    #[expect(
        unsafe_code,
        reason = "mio's `Poll` owns its descriptor but does not implement the trait that says so"
    )]
    let poll = unsafe { AsyncFd::register_with_interest(poll, Interest::READABLE) }?;
    Ok((registry, poll))
}
