//! The budget of file descriptors.
//!
//! A new descriptor gets the lowest free number (POSIX, "File Descriptor Allocation"), so its number tells how many are
//! open at least. Traffic may use the numbers below a ceiling. Those above are left to the control plane and to checks.

use std::{
    io,
    os::fd::{AsRawFd, RawFd},
};

use rustix::process::{Resource, getrlimit};

/// The lowest descriptor number that some purpose may not use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ceiling(RawFd);

impl Ceiling {
    pub const NONE: Self = Self(RawFd::MAX);

    /// Leaves an eighth of the process's limit, and at most 1,024.
    pub fn for_traffic() -> Self {
        let limit = getrlimit(Resource::Nofile).current.and_then(|limit| RawFd::try_from(limit).ok());
        limit.map_or(Self::NONE, |limit| Self(limit - (limit / 8).min(1024)))
    }

    pub fn lowered(self, by: u64) -> Self {
        Self(self.0.saturating_sub(RawFd::try_from(by).unwrap_or(RawFd::MAX)))
    }

    /// How many descriptors lie between this one and the ceiling.
    pub fn room_above(self, descriptor: &impl AsRawFd) -> u32 {
        u32::try_from(self.0 - descriptor.as_raw_fd()).unwrap_or(0)
    }

    /// The ceiling for descriptors that only make traffic cheaper.
    pub fn halved(self) -> Self {
        Self(self.0 / 2)
    }

    /// Fails as if the process had no descriptor left, if this one is not below the ceiling.
    pub fn check(self, descriptor: &impl AsRawFd) -> io::Result<()> {
        if descriptor.as_raw_fd() < self.0 { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EMFILE)) }
    }
}

impl Default for Ceiling {
    fn default() -> Self {
        Self::NONE
    }
}

/// Whether this machine lacks a resource. Such an error says nothing about the peer.
pub fn is_shortage(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS | libc::ENOMEM))
}
