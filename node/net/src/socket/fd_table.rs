//! Grows the kernel's file descriptor table for this process before traffic needs it.
//!
//! Linux doubles the table when it is full. In a multi-threaded process it then waits for an RCU grace period
//! (`expand_fdtable`), which stalls each worker that opens a socket for 10 to 20 ms.

use std::{io, os::unix::net::UnixDatagram};

use rustix::{
    io::fcntl_dupfd_cloexec,
    process::{Resource, getrlimit},
};

/// Maximum number of entries to preallocate in the process's file descriptor table, which takes 2 MiB of kernel memory.
/// Beyond that the table grows on demand.
const RESERVED_MAX: i32 = 1 << 18;

/// Grows the process's file descriptor table to `RLIMIT_NOFILE` entries, but at most `RESERVED_MAX`. The table never
/// shrinks.
pub fn reserve() -> io::Result<()> {
    fcntl_dupfd_cloexec(UnixDatagram::unbound()?, target_size() - 1)?;
    Ok(())
}

pub fn target_size() -> i32 {
    let allowed = getrlimit(Resource::Nofile).current.and_then(|allowed| i32::try_from(allowed).ok());
    allowed.map_or(RESERVED_MAX, |allowed| allowed.min(RESERVED_MAX))
}
