//! Marks outgoing TCP connections, so that a server on the same machine can determine whether a connection carries
//! proxied traffic or node-to-node traffic.
//!
//! The mark is the value of a socket option. The option was chosen because it has no effect on a TCP connection, needs
//! no privilege, and has the same default in IPv4 and IPv6. From Linux 5.10 on, every process in the network namespace
//! can read it with sock_diag(7), regardless of its user or PID namespace.

use std::os::fd::AsFd;

use socket2::SockRef;

/// The purpose of an outgoing connection, marked on its socket: proxied traffic or node-to-node traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// Marks an outgoing TCP connection as proxied traffic, so that a server on the same machine can distinguish it
    /// from connections that the node makes for itself. The difference matters because an app's configuration selects
    /// the destination of a proxied connection, and a client may control its payload. The mark is the socket option
    /// `IP_MULTICAST_LOOP` set to off.
    Proxied,
    /// Marks a node-to-node connection, so that a server on the same machine can distinguish it from proxied traffic.
    /// The mark is the socket option `IP_FREEBIND`, which has no effect once the socket is bound.
    Peer,
}

impl Mark {
    /// Labels an outgoing socket, by a socket option, as carrying either proxied or node-to-node traffic. A node's API
    /// on the same machine reads the label to decide whether to trust the connection. Call this before the first byte
    /// is sent.
    pub fn set(self, socket: &impl AsFd) {
        let socket = SockRef::from(socket);
        // A kernel that rejects the option does not report it either, and servers treat the socket as unmarked.
        let _unsupported = match self {
            Mark::Proxied => socket.set_multicast_loop_v4(false),
            #[cfg(target_os = "linux")]
            Mark::Peer => socket.set_freebind_v4(true),
            #[cfg(not(target_os = "linux"))]
            Mark::Peer => Ok(()),
        };
    }

    /// Determines which mark a socket has, if any: one for proxied traffic, or one for node-to-node traffic. The mark
    /// is encoded in two socket options. `options` is the first byte of the C bit field `struct inet_diag_sockopt`, in
    /// which the kernel reports them.
    pub fn from_diag_options(options: u8) -> Option<Mark> {
        const FREEBIND: u8 = 1 << 2;
        const MULTICAST_LOOP: u8 = 1 << 4;
        let options = if cfg!(target_endian = "big") { options.reverse_bits() } else { options };
        match (options & MULTICAST_LOOP, options & FREEBIND) {
            (0, _) => Some(Mark::Proxied),
            (_, 0) => None,
            (_, _) => Some(Mark::Peer),
        }
    }
}
