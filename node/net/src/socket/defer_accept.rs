//! Defers accepting a connection until its first bytes arrive (`TCP_DEFER_ACCEPT`, tcp(7)). A client that sends a
//! single request can then be served without registering its socket with epoll.
//!
//! The drawback is that the kernel holds the connection of a silent client for about a second, and resets it if the
//! port closes meanwhile. Before closing such a port, the proxy must therefore disable the option and wait for that
//! second. For this reason, the option is enabled only on ports with many single-request clients.

use std::{io, sync::PoisonError, time::Duration};

use socket2::Socket;
use tokio::time::Instant;

use super::PortSockets;

/// How long `TCP_DEFER_ACCEPT` delays the connection of a client that sends nothing: until the kernel retransmits the
/// SYN-ACK, after about a second.
const DEFER_DELAY_MAX: Duration = Duration::from_millis(1100);

/// The `TCP_DEFER_ACCEPT` state of a port's sockets.
#[derive(Debug, Default)]
pub(super) struct DeferAccept {
    /// Whether `TCP_DEFER_ACCEPT` may be enabled, which requires a protocol in which the client sends first.
    is_allowed: bool,
    is_enabled: bool,
    /// After `TCP_DEFER_ACCEPT` is turned off on a port, the time by which all connections that it was still deferring
    /// will have reached the accept queue; `None` if the option was never turned off.
    drained_at: Option<Instant>,
}

impl DeferAccept {
    /// Returns the `TCP_DEFER_ACCEPT` state of sockets inherited from another process.
    pub(super) fn inherited(sockets: &[Socket]) -> DeferAccept {
        DeferAccept { is_enabled: sockets.iter().any(defers), ..DeferAccept::default() }
    }
}

impl PortSockets {
    /// Allows `TCP_DEFER_ACCEPT` to be enabled on a port whose clients always send data before the server does.
    pub fn allow_defer_accept(&self) {
        self.deferral.lock().unwrap_or_else(PoisonError::into_inner).is_allowed = true;
    }

    /// Enables `TCP_DEFER_ACCEPT` on the port's listening sockets if it is allowed there, which requires a protocol in
    /// which the client sends first.
    pub fn enable_defer_accept(&self) {
        let mut deferral = self.deferral.lock().unwrap_or_else(PoisonError::into_inner);
        if deferral.is_allowed && !deferral.is_enabled && !self.is_handed_off() {
            deferral.is_enabled = true;
            self.set_defer_accept(1);
        }
    }

    /// Disables `TCP_DEFER_ACCEPT` on the listening sockets until it is explicitly allowed again. Returns the time by
    /// which the kernel will have released all connections that it deferred; `None` if the option was never enabled.
    pub fn disable_defer_accept(&self) -> Option<Instant> {
        let mut deferral = self.deferral.lock().unwrap_or_else(PoisonError::into_inner);
        deferral.is_allowed = false;
        if std::mem::take(&mut deferral.is_enabled) {
            self.set_defer_accept(0);
            deferral.drained_at = Some(Instant::now() + DEFER_DELAY_MAX);
        }
        deferral.drained_at
    }

    fn set_defer_accept(&self, seconds: libc::c_int) {
        if let Err(error) = self.sockets.iter().try_for_each(|socket| set(socket, seconds)) {
            tracing::warn!(%error, seconds, "failed to set TCP_DEFER_ACCEPT");
        }
    }
}

#[cfg(target_os = "linux")]
fn set(socket: &Socket, seconds: libc::c_int) -> io::Result<()> {
    super::option::set(socket, libc::IPPROTO_TCP, libc::TCP_DEFER_ACCEPT, seconds)
}

#[cfg(target_os = "linux")]
fn defers(socket: &Socket) -> bool {
    super::option::get(socket, libc::IPPROTO_TCP, libc::TCP_DEFER_ACCEPT).is_ok_and(|seconds| seconds > 0)
}

#[cfg(not(target_os = "linux"))]
fn set(_: &Socket, _: libc::c_int) -> io::Result<()> {
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn defers(_: &Socket) -> bool {
    false
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::{port_key::PortKey, protocol::TransportProtocol};

    #[test]
    fn defer_accept_is_enabled_only_while_allowed_and_a_new_process_can_disable_it() {
        let key = PortKey { address: [127, 0, 0, 1].into(), port: 0, transport: TransportProtocol::Tcp };
        let port = PortSockets::bind(key, 1).unwrap();
        port.listen(1).unwrap();
        port.enable_defer_accept();
        assert_eq!((defers(&port.sockets[0]), port.disable_defer_accept()), (false, None));
        port.allow_defer_accept();
        port.enable_defer_accept();
        assert!(defers(&port.sockets[0]));
        let new_process = PortSockets::from(port.duplicate().unwrap());
        assert!(new_process.disable_defer_accept().is_some());
        new_process.enable_defer_accept();
        assert!(!defers(&port.sockets[0]));
    }
}
