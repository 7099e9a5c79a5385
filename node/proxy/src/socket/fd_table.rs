//! Grows the kernel's table of this process's descriptors before traffic needs the room.
//!
//! Linux doubles the table when it is full. In a process with threads it then waits until every processor has passed
//! through its scheduler (`expand_fdtable`, RCU), and each worker that opens a socket stands still for 10 to 20 ms.

use std::{io, os::unix::net::UnixDatagram};

use rustix::{
    io::fcntl_dupfd_cloexec,
    process::{Resource, getrlimit},
};

/// Most descriptors that get room ahead, which is 2 MiB of the kernel. Beyond them the table grows when it has to.
const RESERVED_MAX: i32 = 1 << 18;

/// Makes room for as many descriptors as the process may have. The table never shrinks.
pub(crate) fn reserve() -> io::Result<()> {
    fcntl_dupfd_cloexec(UnixDatagram::unbound()?, target_size() - 1)?;
    Ok(())
}

fn target_size() -> i32 {
    let allowed = getrlimit(Resource::Nofile).current.and_then(|allowed| i32::try_from(allowed).ok());
    allowed.map_or(RESERVED_MAX, |allowed| allowed.min(RESERVED_MAX))
}

#[cfg(test)]
mod tests {
    use crate::{Proxy, ProxyConfig};

    #[test]
    fn starting_a_proxy_grows_the_fd_table() {
        let _proxy = Proxy::start(ProxyConfig::default()).unwrap();
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let fd_size = status.lines().find_map(|line| line.strip_prefix("FDSize:")).unwrap();
        assert!(fd_size.trim().parse::<i32>().unwrap() >= super::target_size(), "{fd_size}");
    }
}
