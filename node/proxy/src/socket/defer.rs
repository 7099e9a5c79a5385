//! Lets the kernel keep a new connection until its first bytes have come (`TCP_DEFER_ACCEPT`, tcp(7)).
//!
//! A client that asks once is then served without ever being watched. A silent one is accepted a second late, and until then
//! a close of the port would reset it. So only ports with many clients of the first kind defer, and they take longer to close.

use std::{io, sync::PoisonError, time::Duration};

use socket2::Socket;
use tokio::time::Instant;

use super::PortSockets;

/// How long the kernel keeps a silent client: until it repeats its SYN-ACK after a second, by a coarse timer.
const KEPT_MAX: Duration = Duration::from_millis(1100);

/// Whether the sockets of a port defer.
#[derive(Debug, Default)]
pub(super) struct Deferral {
    /// Whether every client of the port speaks first.
    is_allowed: bool,
    is_on: bool,
    /// When the last client that was deferred will have been let through; `None`: deferring never ended.
    settled_at: Option<Instant>,
}

impl Deferral {
    /// Returns the state of sockets that another process has had.
    pub(super) fn inherited(sockets: &[Socket]) -> Deferral {
        Deferral { is_on: sockets.iter().any(defers), ..Deferral::default() }
    }
}

impl PortSockets {
    /// Notes that every client of the port speaks first.
    pub(crate) fn allow_deferring(&self) {
        self.deferral.lock().unwrap_or_else(PoisonError::into_inner).is_allowed = true;
    }

    /// Begins to defer, if that is allowed.
    pub(crate) fn defer(&self) {
        let mut deferral = self.deferral.lock().unwrap_or_else(PoisonError::into_inner);
        if deferral.is_allowed && !deferral.is_on && !self.is_passed_on() {
            deferral.is_on = true;
            self.defer_for(1);
        }
    }

    /// Ends deferring until it is allowed again. Returns from when on the kernel keeps nobody; `None`: it never has.
    pub(crate) fn forbid_deferring(&self) -> Option<Instant> {
        let mut deferral = self.deferral.lock().unwrap_or_else(PoisonError::into_inner);
        deferral.is_allowed = false;
        if std::mem::take(&mut deferral.is_on) {
            self.defer_for(0);
            deferral.settled_at = Some(Instant::now() + KEPT_MAX);
        }
        deferral.settled_at
    }

    fn defer_for(&self, seconds: libc::c_int) {
        if let Err(error) = self.sockets.iter().try_for_each(|socket| set(socket, seconds)) {
            tracing::warn!(%error, seconds, "defer accepting");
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
    use crate::{config::Carrier, control::PortKey};

    #[test]
    fn sockets_defer_only_while_that_is_allowed_and_a_successor_can_end_it() {
        let key = PortKey { address: [127, 0, 0, 1].into(), port: 0, carrier: Carrier::Tcp };
        let port = PortSockets::bind(key, 1).unwrap();
        port.listen(1).unwrap();
        port.defer();
        assert_eq!((defers(&port.sockets[0]), port.forbid_deferring()), (false, None));
        port.allow_deferring();
        port.defer();
        assert!(defers(&port.sockets[0]));
        let successor = PortSockets::from(port.duplicate().unwrap());
        assert!(successor.forbid_deferring().is_some());
        successor.defer();
        assert!(!defers(&port.sockets[0]));
    }
}
