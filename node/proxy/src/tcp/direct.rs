//! Reads and writes that go straight to the kernel, for callers that keep track of readiness themselves.
//!
//! The runtime would look at the readiness once more, and the C library makes each call a point at which a thread can be
//! cancelled, for two atomic operations.

use std::io;

use tokio::net::TcpStream;

pub(super) fn receive(from: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::net::recv(from, buffer, rustix::net::RecvFlags::empty())?.0);
    #[cfg(not(target_os = "linux"))]
    from.try_read(buffer)
}

pub(super) fn send(to: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::net::send(to, bytes, rustix::net::SendFlags::NOSIGNAL)?);
    #[cfg(not(target_os = "linux"))]
    to.try_write(bytes)
}
