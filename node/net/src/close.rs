//! The reasons why a connection can end, and helpers that abort a connection with a TCP reset.

use std::{os::fd::AsFd, time::Duration};

use socket2::SockRef;

use crate::runtime::clock::Expiry;

/// The reason why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    Done,
    /// The client reset the connection, or closed it in the middle of a message. This is typical of clients that only
    /// check whether the port is open.
    ClientReset,
    /// The connection ended because the upstream target or this proxy aborted it.
    Aborted,
    Idle,
    Cut,
    NoTarget,
    /// All targets are at their concurrency limit, or no file descriptor or memory is left.
    Busy,
}

impl From<Expiry> for CloseReason {
    fn from(expired: Expiry) -> CloseReason {
        match expired {
            Expiry::Deadline => CloseReason::Idle,
            Expiry::Aborted => CloseReason::Cut,
        }
    }
}

/// Makes the next close send a TCP RST, so that the peer cannot mistake it for a clean shutdown.
pub fn reset_on_close(stream: &impl AsFd) {
    // This fails only if the peer has closed already.
    let _closed = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
