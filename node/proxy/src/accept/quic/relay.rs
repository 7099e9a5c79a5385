//! The way of datagrams to the process before this one.
//!
//! Both processes have the same sockets during an upgrade, and a datagram reaches only one of them. From the moment when
//! the new process serves, it alone reads, and passes on what belongs to connections that it does not know.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use quinn::udp::{EcnCodepoint, RecvMeta};
use socket2::{Domain, Socket, Type};
use tokio::net::UnixDatagram;

use super::line::Post;

/// Length of what is said about a datagram before it.
const ABOUT_BYTES: usize = 37;
/// Largest message: more than any datagram has on a usual network.
const MESSAGE_BYTES_MAX: usize = 2048;

/// The end of the line in the new process.
pub(crate) struct Before(Socket);

/// What became of a datagram for the process before this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Passed {
    /// The datagram was passed on, or the line was full: then it is lost, as in a busy network.
    On,
    /// That process has ended.
    Gone,
}

/// Opens a line. The first end is for this process, the second for the next one.
pub(crate) fn open(post: &Post) -> io::Result<(Socket, OwnedFd)> {
    let (here, there) = Socket::pair(Domain::UNIX, Type::SEQPACKET, None)?;
    here.set_nonblocking(true)?;
    there.set_nonblocking(true)?;
    post.has_next.store(true, Relaxed);
    Ok((here, there.into()))
}

impl Before {
    /// Takes the second end of a line, and tells the other process that this one reads from now on.
    pub(crate) fn greet(line: Socket) -> Before {
        // If it has ended, the next datagram will show it.
        let _gone = line.send(&[0]);
        Before(line)
    }

    pub(super) fn pass(&self, about: &RecvMeta, datagram: &[u8]) -> Passed {
        let mut message = Vec::with_capacity(ABOUT_BYTES + datagram.len());
        write(about, &mut message);
        message.extend_from_slice(datagram);
        match self.0.send(&message) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Passed::Gone,
            Ok(_) | Err(_) => Passed::On,
        }
    }
}

/// Gives the workers what the next process passes on, until that process ends.
pub(crate) async fn listen(post: Arc<Post>, line: Socket) {
    let line = match UnixDatagram::from_std(OwnedFd::from(line).into()) {
        Ok(line) => line,
        Err(error) => return tracing::error!(%error, "listen to the next process"),
    };
    let mut message = vec![0; MESSAGE_BYTES_MAX];
    loop {
        match line.recv(&mut message).await {
            Ok(0) | Err(_) => {
                post.has_next.store(false, Relaxed);
                return post.read_sockets(true);
            }
            Ok(n) => match read(&message[..n]) {
                Some((about, datagram)) => post.deliver(&about, datagram),
                // The greeting.
                None => post.read_sockets(false),
            },
        }
    }
}

fn write(about: &RecvMeta, out: &mut Vec<u8>) {
    let bits = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => (4, ip.to_ipv6_mapped().octets()),
        IpAddr::V6(ip) => (6, ip.octets()),
    };
    let (version, sender) = bits(about.addr.ip());
    let (to_version, to) = about.dst_ip.map_or((0, [0; 16]), bits);
    out.push(about.ecn.map_or(0, |ecn| ecn as u8));
    out.push(version);
    out.extend_from_slice(&sender);
    out.extend_from_slice(&about.addr.port().to_be_bytes());
    out.push(to_version);
    out.extend_from_slice(&to);
}

fn read(message: &[u8]) -> Option<(RecvMeta, &[u8])> {
    let (about, datagram) = message.split_at_checked(ABOUT_BYTES)?;
    let ip = |version: u8, bits: &[u8]| {
        let ip = std::net::Ipv6Addr::from(<[u8; 16]>::try_from(bits).ok()?);
        match version {
            4 => ip.to_ipv4_mapped().map(IpAddr::V4),
            6 => Some(IpAddr::V6(ip)),
            _ => None,
        }
    };
    let port = u16::from_be_bytes([about[18], about[19]]);
    let about = RecvMeta {
        addr: SocketAddr::new(ip(about[1], &about[2..18])?, port),
        len: datagram.len(),
        stride: datagram.len(),
        ecn: EcnCodepoint::from_bits(about[0]),
        dst_ip: ip(about[20], &about[21..]),
    };
    Some((about, datagram))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datagram_arrives_as_it_was() {
        for (sender, to) in [
            ("192.0.2.1:443", None),
            ("[::ffff:192.0.2.1]:9", Some("192.0.2.2")),
            ("[2001:db8::1]:65535", Some("2001:db8::2")),
        ] {
            let about = RecvMeta {
                addr: sender.parse().unwrap(),
                len: 5,
                stride: 5,
                ecn: Some(EcnCodepoint::Ce),
                dst_ip: to.map(|to| to.parse().unwrap()),
            };
            let mut message = Vec::new();
            write(&about, &mut message);
            assert_eq!(message.len(), ABOUT_BYTES);
            message.extend_from_slice(b"hello");
            let (read, datagram) = read(&message).unwrap();
            assert_eq!(format!("{read:?}"), format!("{about:?}"));
            assert_eq!(datagram, b"hello");
        }
        assert!(read(&[0]).is_none(), "the greeting is no datagram");
    }
}
