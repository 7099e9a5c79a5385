//! Marks outgoing TCP connections, so that a server on the same machine can identify their origin.
//!
//! A mark is a socket option that has no effect on a TCP connection, needs no privilege, and has the same default in IPv4
//! and IPv6. From Linux 5.10 on, sock_diag(7) shows it to every process in the network namespace, whatever its user or PID
//! namespace.

use std::os::fd::AsFd;

use socket2::SockRef;

/// The purpose of an outgoing connection, marked on its socket: proxied traffic or node-to-node traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// Marks an outgoing TCP connection as proxied traffic, so that a server on the same machine can distinguish it
    /// from the node's own: its destination comes from an app's configuration, and a client may control its payload.
    /// The mark is the socket option `IP_MULTICAST_LOOP` set to off.
    Proxied,
    /// Marks a node-to-node connection, so that a server on the same machine can distinguish it from proxied traffic.
    /// The mark is the socket option `IP_FREEBIND`, which has no effect once the socket is bound.
    Peer,
}

impl Mark {
    /// Sets the socket option that identifies an outgoing connection as proxied or node-to-node traffic. This must be
    /// done before the first byte is sent.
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

    /// Determines whether a socket is marked as proxied or node-to-node traffic, from the first byte of `struct
    /// inet_diag_sockopt`, a C bit field.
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
