//! The open file limit (`RLIMIT_NOFILE`). The usual soft limit of 1,024 is enough for only about 500 clients.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Raises the soft limit on open file descriptors to the hard limit and returns the limit in effect, or `None` if it
/// cannot be read.
pub fn raise_nofile() -> Option<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    Some(setrlimit(Resource::RLIMIT_NOFILE, hard, hard).map_or(soft, |()| hard))
}
