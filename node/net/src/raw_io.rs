//! Socket reads and writes as raw system calls, bypassing tokio and libc.
//!
//! tokio would check readiness before each write, and libc makes each call a thread cancellation point, which costs two
//! atomic operations.

use std::{
    io,
    task::{Context, Poll, ready},
};

use tokio::{io::Interest, net::TcpStream};

/// Returns how many written bytes a TCP peer has not acknowledged, or have not left this machine for a UDP peer
/// (`SIOCOUTQ`); 0 where the system does not report that.
pub fn undelivered(socket: &impl std::os::fd::AsRawFd) -> u32 {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the descriptor is open as long as the socket is borrowed, and the kernel writes one `int`.
    #[expect(unsafe_code, reason = "no dependency has a safe wrapper for this ioctl")]
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if result == 0 { u32::try_from(bytes).unwrap_or(0) } else { 0 }
}

/// Calls `write`, a non-blocking write to the socket `to`, and waits for the socket to become writable if that would
/// block.
#[inline]
pub fn poll_write_with<T>(
    to: &TcpStream,
    cx: &mut Context<'_>,
    mut write: impl FnMut() -> io::Result<T>,
) -> Poll<io::Result<T>> {
    loop {
        match write() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                clear_readiness(to, Interest::WRITABLE)
            }
            sent => return Poll::Ready(sent),
        }
        ready!(to.poll_write_ready(cx))?;
    }
}

/// Performs one non-blocking read from a TCP socket. The caller keeps track of readiness.
#[inline]
pub(crate) fn receive(from: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::net::recv(from, buffer, rustix::net::RecvFlags::empty())?.0);
    #[cfg(not(target_os = "linux"))]
    from.try_read(buffer)
}

/// Performs one non-blocking write to a TCP socket. The caller keeps track of readiness.
#[inline]
pub fn send(to: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::net::send(to, bytes, rustix::net::SendFlags::NOSIGNAL)?);
    #[cfg(not(target_os = "linux"))]
    to.try_write(bytes)
}

/// Performs one non-blocking write to a TCP socket, whose bytes may share a packet with those of the next write
/// (`MSG_MORE`). The caller keeps track of readiness.
#[inline]
pub fn send_more(to: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::net::send(
        to,
        bytes,
        rustix::net::SendFlags::NOSIGNAL | rustix::net::SendFlags::MORE,
    )?);
    #[cfg(not(target_os = "linux"))]
    to.try_write(bytes)
}

/// Sends up to `length` bytes of `file` from `offset` on, without copying them.
#[cfg(target_os = "linux")]
pub fn send_file(
    stream: &TcpStream,
    file: &std::fs::File,
    mut offset: u64,
    length: usize,
) -> io::Result<usize> {
    Ok(rustix::fs::sendfile(stream, file, Some(&mut offset), length)?)
}

#[cfg(not(target_os = "linux"))]
pub fn send_file(stream: &TcpStream, file: &std::fs::File, offset: u64, length: usize) -> io::Result<usize> {
    let mut part = vec![0; length.min(64 << 10)];
    std::os::unix::fs::FileExt::read_exact_at(file, &mut part, offset)?;
    socket2::SockRef::from(stream).send(&part)
}

/// Clears tokio's readiness flag for a TCP stream after a short read or write. With edge-triggered epoll, a short
/// transfer means that another attempt would fail with `WouldBlock` until the next readiness event (epoll(7): "the
/// read/write I/O space is exhausted").
#[inline]
pub fn clear_readiness(stream: &TcpStream, interest: Interest) {
    let _would_block: io::Result<()> = stream.try_io(interest, || Err(io::ErrorKind::WouldBlock.into()));
}
