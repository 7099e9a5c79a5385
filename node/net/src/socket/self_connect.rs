//! Detects a socket that is connected to itself.
//!
//! While a target on this machine is down, the kernel may pick the target's port as the ephemeral port of a socket that
//! connects to it. That socket would receive its own bytes as the response, and keep the target from binding its port
//! again.

use std::{io, net::SocketAddr, os::fd::AsFd, time::Duration};

use socket2::SockRef;

/// Detects a TCP self-connect: fails with `ConnectionRefused` if the socket's local address equals `target`, the
/// address that it is connected to.
pub fn reject_self_connect(socket: &impl AsFd, target: SocketAddr) -> io::Result<()> {
    let socket = SockRef::from(socket);
    if socket.local_addr()?.as_socket() != Some(target) {
        return Ok(());
    }
    // A graceful close would hold the port in TIME_WAIT for another minute.
    socket.set_linger(Some(Duration::ZERO))?;
    Err(io::ErrorKind::ConnectionRefused.into())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use socket2::{Domain, Socket, Type};

    use super::*;

    #[test]
    fn a_self_connected_socket_is_rejected() {
        for kind in [Type::STREAM, Type::DGRAM] {
            let socket = Socket::new(Domain::IPV4, kind, None).unwrap();
            socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
            let own = socket.local_addr().unwrap().as_socket().unwrap();
            socket.connect(&own.into()).unwrap();
            assert_eq!(
                reject_self_connect(&socket, own).unwrap_err().kind(),
                io::ErrorKind::ConnectionRefused
            );
            reject_self_connect(&socket, ([127, 0, 0, 2], own.port()).into()).unwrap();
        }
    }
}
