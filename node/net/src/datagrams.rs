//! Moves many datagrams with one system call: up to [`BATCH`] from different senders (recvmmsg(2), sendmmsg(2)), and up
//! to 64 KiB from one sender coalesced into one buffer (udp(7), `UDP_GRO` and `UDP_SEGMENT`).
//!
//! There is one [`Batch`] for all UDP ports of a worker. It holds datagrams only while a task handles them.

#![expect(unsafe_code, reason = "no safe binding supports a source address per datagram of a batch")]
#![allow(
    clippy::cast_possible_truncation,
    clippy::unnecessary_cast,
    reason = "sizes of small types, and flags whose type depends on the C library"
)]

use std::{
    io, mem,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6},
    os::fd::{AsRawFd, BorrowedFd, RawFd},
    ptr,
};

use socket2::SockAddr;

/// Largest number of datagrams that one system call moves.
pub const BATCH: usize = 32;
/// Size of the buffer for one entry of a datagram batch: enough for the largest datagram, or for several coalesced by
/// GRO.
const SLOT_BYTES: usize = 1 << 16;
/// Buffer size for the control messages of a datagram: an address of either family, and the segment size.
const CONTROL_BYTES: usize = 128;

/// The local address that a datagram was sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LocalAddr {
    ip: IpAddr,
    /// The network interface index of a link-local address; 0 = any interface.
    interface: u32,
}

/// The metadata of a received datagram, or of several of equal length from one sender that GRO has coalesced.
#[derive(Clone, Copy, Debug)]
pub struct RecvMeta {
    pub from: SocketAddr,
    /// The destination address of a received datagram; `None` if the socket is bound to a specific address.
    pub to: Option<LocalAddr>,
    pub length: usize,
    /// Length in bytes of each of the datagrams that GRO has coalesced; the last one may be shorter.
    pub segment: usize,
}

impl RecvMeta {
    /// Returns the number of coalesced UDP datagrams in one received buffer. An empty datagram counts as one.
    #[inline]
    pub fn datagrams(&self) -> u64 {
        self.length.div_ceil(self.segment.max(1)).max(1) as u64
    }
}

/// A UDP datagram to relay to a client: the index of the receive buffer that holds it, and the source and destination
/// addresses to send it with.
#[derive(Clone, Copy, Debug)]
pub struct Reply {
    pub slot: usize,
    pub length: usize,
    pub segment: usize,
    pub to: SocketAddr,
    /// Source address of the outgoing datagram; `None` = the address that the socket is bound to.
    pub from: Option<LocalAddr>,
}

#[derive(Clone, Copy)]
#[repr(C, align(8))]
struct ControlBuffer([u8; CONTROL_BYTES]);

pub struct Batch {
    /// One buffer of [`SLOT_BYTES`] for each datagram in the batch. The kernel only allocates pages for the buffers
    /// that are used.
    bytes: Box<[u8]>,
    names: Box<[libc::sockaddr_storage]>,
    controls: Box<[ControlBuffer]>,
    vectors: Box<[libc::iovec]>,
    /// The `mmsghdr` structures for sending or receiving a batch of datagrams. They point into the batch's other
    /// buffers, and are rewritten for each system call.
    headers: Box<[libc::mmsghdr]>,
    received: [Option<RecvMeta>; BATCH],
}

impl Default for Batch {
    fn default() -> Batch {
        let vector = libc::iovec { iov_base: ptr::null_mut(), iov_len: 0 };
        // SAFETY: both consist of integers and raw pointers, for which all zeroes is a valid value.
        let (name, header): (libc::sockaddr_storage, libc::mmsghdr) =
            unsafe { (mem::zeroed(), mem::zeroed()) };
        Batch {
            bytes: vec![0; BATCH * SLOT_BYTES].into(),
            names: vec![name; BATCH].into(),
            controls: vec![ControlBuffer([0; CONTROL_BYTES]); BATCH].into(),
            vectors: vec![vector; BATCH].into(),
            headers: vec![header; BATCH].into(),
            received: [None; BATCH],
        }
    }
}

impl Batch {
    /// Returns the metadata of the datagram that the last receive call stored in buffer `slot` of the batch.
    #[inline]
    pub fn received(&self, slot: usize) -> Option<RecvMeta> {
        self.received[slot]
    }

    /// Returns the first `length` bytes of the UDP datagram in one slot of the receive batch. Panics if the datagram is
    /// shorter, rather than expose stale bytes of older datagrams.
    #[inline]
    pub fn bytes(&self, slot: usize, length: usize) -> &[u8] {
        let received = self.received[slot].map_or(0, |received| received.length);
        &self.bytes[slot * SLOT_BYTES..][..received][..length]
    }

    /// Discards all datagrams in the receive batch, before another UDP port reuses its buffers.
    #[inline]
    pub fn clear(&mut self) {
        self.received.fill(None);
    }

    /// Receives up to `count` datagrams into the batch's buffers, starting at index `first`, and returns how many were
    /// received.
    pub fn receive(&mut self, socket: BorrowedFd<'_>, first: usize, count: usize) -> io::Result<usize> {
        let slots = first..(first + count).min(BATCH);
        for slot in slots.clone() {
            self.set_buffer(slot, SLOT_BYTES);
            let header = &mut self.headers[slot].msg_hdr;
            header.msg_name = (&raw mut self.names[slot]).cast();
            header.msg_namelen = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
            header.msg_control = (&raw mut self.controls[slot]).cast();
            header.msg_controllen = CONTROL_BYTES as _;
        }
        let count = count_of(slots.len());
        let headers = self.headers[slots].as_mut_ptr();
        // SAFETY: the headers point to memory of this batch, which nothing else uses until the call returns.
        let result = unsafe {
            libc::recvmmsg(socket.as_raw_fd(), headers, count, libc::MSG_DONTWAIT as _, ptr::null_mut())
        };
        let received = usize::try_from(result).map_err(|_| io::Error::last_os_error())?;
        for slot in first..first + received {
            self.received[slot] = Some(self.parse_meta(slot));
        }
        Ok(received)
    }

    fn parse_meta(&self, slot: usize) -> RecvMeta {
        let libc::mmsghdr { msg_hdr: header, msg_len } = &self.headers[slot];
        let length = (*msg_len as usize).min(SLOT_BYTES);
        let (to, segment) = read_control(header);
        // A connected socket reports no source address.
        let from = address(&self.names[slot]).filter(|_| header.msg_namelen > 0);
        let unspecified = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0);
        RecvMeta { from: from.unwrap_or(unspecified), to, length, segment: segment.unwrap_or(length) }
    }

    /// Sends UDP datagrams from this batch of buffers through an unconnected socket. Returns how many of them failed to
    /// be sent.
    pub fn send(&mut self, socket: BorrowedFd<'_>, replies: &[Reply]) -> u64 {
        let addresses: Vec<SockAddr> = replies.iter().map(|reply| reply.to.into()).collect();
        for (index, reply) in replies.iter().enumerate() {
            // The headers are filled in order, whatever slots the datagrams are in.
            let bytes = self.bytes(reply.slot, reply.length);
            self.vectors[index] =
                libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
            let header = &mut self.headers[index].msg_hdr;
            header.msg_iov = &raw mut self.vectors[index];
            header.msg_iovlen = 1;
            header.msg_name = addresses[index].as_ptr().cast_mut().cast();
            header.msg_namelen = addresses[index].len();
            write_control(header, &mut self.controls[index], reply.from, reply.segment, reply.length);
        }
        let (mut sent, mut lost) = (0, 0);
        while sent < replies.len() {
            let headers = self.headers[sent..].as_mut_ptr();
            let left = count_of(replies.len() - sent);
            // SAFETY: `headers` has `left` entries, and they point to memory that lives until the end of this function.
            let result = unsafe { libc::sendmmsg(socket.as_raw_fd(), headers, left, FLAGS as _) };
            if let Ok(count @ 1..) = usize::try_from(result) {
                sent += count;
                continue;
            }
            // The error applies to the first unsent datagram.
            let error = io::Error::last_os_error();
            let reply = &replies[sent];
            match error.kind() {
                io::ErrorKind::Interrupted => continue,
                _ if reply.segment < reply.length && error.kind() != io::ErrorKind::WouldBlock => {
                    let destination = Some((&addresses[sent], reply.from));
                    let bytes = self.bytes(reply.slot, reply.length);
                    lost += one_by_one(socket.as_raw_fd(), bytes, reply.segment, destination);
                }
                _ => lost += 1,
            }
            sent += 1;
        }
        lost
    }

    fn set_buffer(&mut self, slot: usize, length: usize) {
        let bytes = self.bytes[slot * SLOT_BYTES..].as_mut_ptr().cast();
        self.vectors[slot] = libc::iovec { iov_base: bytes, iov_len: length };
        let header = &mut self.headers[slot].msg_hdr;
        header.msg_iov = &raw mut self.vectors[slot];
        header.msg_iovlen = 1;
        header.msg_flags = 0;
    }
}

const FLAGS: libc::c_int = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;

fn count_of(count: usize) -> libc::c_uint {
    libc::c_uint::try_from(count.min(BATCH)).expect("a batch is small")
}

/// Sends `bytes` through a connected UDP socket, as one datagram or as several of `segment` bytes each.
pub fn send(socket: BorrowedFd<'_>, bytes: &[u8], segment: usize) -> io::Result<()> {
    if segment >= bytes.len() {
        return send_one(socket.as_raw_fd(), bytes, None);
    }
    let mut control = ControlBuffer([0; CONTROL_BYTES]);
    let mut vector = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
    // SAFETY: all zeroes is a valid value for each field.
    let mut header: libc::msghdr = unsafe { mem::zeroed() };
    (header.msg_iov, header.msg_iovlen) = (&raw mut vector, 1);
    write_control(&mut header, &mut control, None, segment, bytes.len());
    // SAFETY: the header points to `vector`, `control` and `bytes`, which live until the call returns.
    let result = unsafe { libc::sendmsg(socket.as_raw_fd(), &raw const header, FLAGS) };
    match result {
        0.. => Ok(()),
        _ => match io::Error::last_os_error() {
            error if fails_without_gso(&error) => Err(error),
            // GSO failed: the segments exceed the path MTU, or the device does not support segmentation.
            _ => {
                one_by_one(socket.as_raw_fd(), bytes, segment, None);
                Ok(())
            }
        },
    }
}

/// Whether this error from a send with UDP segmentation offload (GSO) would also occur if the datagrams were sent one
/// by one.
fn fails_without_gso(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::ConnectionRefused)
}

type Destination<'a> = Option<(&'a SockAddr, Option<LocalAddr>)>;

/// Sends UDP datagrams with one system call each, and returns how many failed to be sent.
fn one_by_one(socket: RawFd, bytes: &[u8], segment: usize, destination: Destination<'_>) -> u64 {
    bytes.chunks(segment.max(1)).filter(|bytes| send_one(socket, bytes, destination).is_err()).count() as u64
}

fn send_one(socket: RawFd, bytes: &[u8], destination: Destination<'_>) -> io::Result<()> {
    let mut control = ControlBuffer([0; CONTROL_BYTES]);
    let mut vector = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
    // SAFETY: all zeroes is a valid value for each field.
    let mut header: libc::msghdr = unsafe { mem::zeroed() };
    (header.msg_iov, header.msg_iovlen) = (&raw mut vector, 1);
    if let Some((address, from)) = destination {
        header.msg_name = address.as_ptr().cast_mut().cast();
        header.msg_namelen = address.len();
        write_control(&mut header, &mut control, from, bytes.len(), bytes.len());
    }
    // SAFETY: the header points to `vector`, `control`, `bytes` and the address, which live until the call returns.
    let result = unsafe { libc::sendmsg(socket, &raw const header, FLAGS) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Enables GRO on a socket and, if `needs_pktinfo` is set, reporting of each datagram's destination address.
pub fn prepare(socket: BorrowedFd<'_>, is_ipv6: bool, needs_pktinfo: bool) -> io::Result<()> {
    if needs_pktinfo {
        match is_ipv6 {
            true => enable_option(socket, libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO)?,
            false => enable_option(socket, libc::IPPROTO_IP, libc::IP_PKTINFO)?,
        }
    }
    enable_gro(socket);
    Ok(())
}

/// Lets the kernel coalesce datagrams from one sender (`UDP_GRO`). Does nothing on old kernels.
pub fn enable_gro(socket: BorrowedFd<'_>) {
    let _unsupported = enable_option(socket, libc::SOL_UDP, libc::UDP_GRO);
}

/// Makes "host unreachable" an error of the socket, like "port unreachable" (`IP_RECVERR`). The errors also fill its
/// receive buffer until [`discard_errors`] is called.
pub fn report_all_errors(socket: BorrowedFd<'_>, peer: SocketAddr) -> io::Result<()> {
    match peer {
        SocketAddr::V4(_) => enable_option(socket, libc::IPPROTO_IP, libc::IP_RECVERR),
        SocketAddr::V6(_) => enable_option(socket, libc::IPPROTO_IPV6, libc::IPV6_RECVERR),
    }
}

/// Empties the socket's error queue.
pub fn discard_errors(socket: BorrowedFd<'_>) {
    while socket2::SockRef::from(&socket).recv_with_flags(&mut [], libc::MSG_ERRQUEUE).is_ok() {}
}

fn enable_option(socket: BorrowedFd<'_>, level: libc::c_int, option: libc::c_int) -> io::Result<()> {
    let on: libc::c_int = 1;
    let size = size_of_val(&on) as libc::socklen_t;
    // SAFETY: the kernel reads `size` bytes, which is the size of `on`.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const on).cast(), size) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Parses the socket control messages (`cmsg`) of a received UDP datagram: the local address that it was sent to, and
/// the segment length if the kernel coalesced several datagrams.
fn read_control(header: &libc::msghdr) -> (Option<LocalAddr>, Option<usize>) {
    let (mut to, mut segment) = (None, None);
    // SAFETY: the kernel has written `msg_controllen` bytes of control messages, each with a valid `cmsg_len`.
    unsafe {
        let mut next = libc::CMSG_FIRSTHDR(header);
        while let Some(message) = next.as_ref() {
            let data = libc::CMSG_DATA(message);
            match (message.cmsg_level, message.cmsg_type) {
                (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
                    let info: libc::in_pktinfo = data.cast::<libc::in_pktinfo>().read_unaligned();
                    let ip = Ipv4Addr::from(u32::from_be(info.ipi_spec_dst.s_addr)).into();
                    to = Some(LocalAddr { ip, interface: 0 });
                }
                (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                    let info: libc::in6_pktinfo = data.cast::<libc::in6_pktinfo>().read_unaligned();
                    let ip = Ipv6Addr::from(info.ipi6_addr.s6_addr);
                    let interface = if ip.is_unicast_link_local() { info.ipi6_ifindex } else { 0 };
                    to = Some(LocalAddr { ip: ip.into(), interface });
                }
                (libc::SOL_UDP, libc::UDP_GRO) => {
                    segment = usize::try_from(data.cast::<libc::c_int>().read_unaligned()).ok();
                }
                _ => {}
            }
            next = libc::CMSG_NXTHDR(header, message);
        }
    }
    (to, segment.filter(|segment| *segment > 0))
}

/// Writes the `sendmsg` control messages for an outgoing UDP datagram: its source address, and the segment size if the
/// kernel is to split it into several datagrams.
fn write_control(
    header: &mut libc::msghdr,
    control: &mut ControlBuffer,
    from: Option<LocalAddr>,
    segment: usize,
    length: usize,
) {
    header.msg_control = (&raw mut *control).cast();
    let mut used = 0;
    match from {
        Some(LocalAddr { ip: IpAddr::V4(ip), .. }) => {
            let source = libc::in_addr { s_addr: u32::from(ip).to_be() };
            let any = libc::in_addr { s_addr: 0 };
            let info = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: source, ipi_addr: any };
            append_control(control, &mut used, libc::IPPROTO_IP, libc::IP_PKTINFO, info);
        }
        Some(LocalAddr { ip: IpAddr::V6(ip), interface }) => {
            let source = libc::in6_addr { s6_addr: ip.octets() };
            let info = libc::in6_pktinfo { ipi6_addr: source, ipi6_ifindex: interface };
            append_control(control, &mut used, libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, info);
        }
        None => {}
    }
    if segment < length {
        let segment = u16::try_from(segment).unwrap_or(u16::MAX);
        append_control(control, &mut used, libc::SOL_UDP, libc::UDP_SEGMENT, segment);
    }
    header.msg_controllen = used as _;
    if used == 0 {
        header.msg_control = ptr::null_mut();
    }
}

/// Appends a socket control message (cmsg) to a control buffer whose first `used` bytes are already filled.
fn append_control<T>(
    control: &mut ControlBuffer,
    used: &mut usize,
    level: libc::c_int,
    kind: libc::c_int,
    value: T,
) {
    let size = size_of::<T>() as libc::c_uint;
    // SAFETY: these two functions only do arithmetic.
    let (space, length) = unsafe { (libc::CMSG_SPACE(size) as usize, libc::CMSG_LEN(size)) };
    assert!(*used + space <= CONTROL_BYTES, "the buffer must fit both control messages");
    // SAFETY: the message lies within `control`, which is aligned for its header, as is the space of each message.
    unsafe {
        let message = control.0.as_mut_ptr().add(*used).cast::<libc::cmsghdr>();
        (*message).cmsg_len = length as _;
        (*message).cmsg_level = level;
        (*message).cmsg_type = kind;
        libc::CMSG_DATA(message).cast::<T>().write_unaligned(value);
    }
    *used += space;
}

fn address(storage: &libc::sockaddr_storage) -> Option<SocketAddr> {
    let storage = ptr::from_ref(storage);
    // SAFETY: the storage is large enough and aligned for every address type; the family identifies the type.
    unsafe {
        match libc::c_int::from((*storage).ss_family) {
            libc::AF_INET => {
                let found = &*storage.cast::<libc::sockaddr_in>();
                let ip = Ipv4Addr::from(u32::from_be(found.sin_addr.s_addr));
                Some(SocketAddrV4::new(ip, u16::from_be(found.sin_port)).into())
            }
            libc::AF_INET6 => {
                let found = &*storage.cast::<libc::sockaddr_in6>();
                let ip = Ipv6Addr::from(found.sin6_addr.s6_addr);
                let port = u16::from_be(found.sin6_port);
                Some(SocketAddrV6::new(ip, port, found.sin6_flowinfo, found.sin6_scope_id).into())
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{net::UdpSocket, os::fd::AsFd as _};

    use super::*;

    fn socket(address: &str) -> UdpSocket {
        let socket = UdpSocket::bind(address).unwrap();
        socket.set_nonblocking(true).unwrap();
        let local = socket.local_addr().unwrap();
        prepare(socket.as_fd(), local.is_ipv6(), local.ip().is_unspecified()).unwrap();
        socket
    }

    /// Busy-polls a UDP socket until datagrams have arrived, and returns them.
    fn receive(batch: &mut Batch, socket: &UdpSocket) -> Vec<RecvMeta> {
        loop {
            match batch.receive(socket.as_fd(), 0, BATCH) {
                Ok(count) => return (0..count).map(|slot| batch.received(slot).unwrap()).collect(),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
            }
        }
    }

    #[test]
    fn a_reply_is_sent_from_the_destination_address_of_the_request() {
        for (bound, destination, client) in [
            ("0.0.0.0:0", "127.0.0.2", "127.0.0.1:0"),
            ("[::]:0", "127.0.0.3", "127.0.0.1:0"),
            ("[::]:0", "::1", "[::1]:0"),
            ("127.0.0.4:0", "127.0.0.4", "127.0.0.1:0"),
        ] {
            let server = socket(bound);
            let server_address =
                SocketAddr::new(destination.parse().unwrap(), server.local_addr().unwrap().port());
            let client = UdpSocket::bind(client).unwrap();
            client.send_to(b"question", server_address).unwrap();
            let mut batch = Batch::default();
            let [request] = receive(&mut batch, &server)[..] else { panic!("one datagram") };
            assert_eq!(batch.bytes(0, request.length), b"question");
            assert_eq!(request.from.ip().to_canonical(), client.local_addr().unwrap().ip());
            let reply = Reply { slot: 0, length: 5, segment: 5, to: request.from, from: request.to };
            assert_eq!(batch.send(server.as_fd(), &[reply]), 0);
            let mut response = [0; 9];
            assert_eq!(client.recv_from(&mut response).unwrap(), (5, server_address), "{bound}");
            assert_eq!(&response[..5], b"quest");
        }
    }

    #[test]
    fn equal_length_datagrams_are_sent_coalesced_and_arrive_separately() {
        let (server, plain) = (socket("127.0.0.1:0"), UdpSocket::bind("127.0.0.1:0").unwrap());
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        sender.connect(server.local_addr().unwrap()).unwrap();
        let bytes: Vec<u8> = (0..250).collect();
        send(sender.as_fd(), &bytes, 100).unwrap();
        let mut batch = Batch::default();
        let received = receive(&mut batch, &server);
        assert_eq!(received.iter().map(RecvMeta::datagrams).sum::<u64>(), 3, "{received:?}");
        let to = plain.local_addr().unwrap();
        let reply = |(slot, meta): (usize, &RecvMeta)| Reply {
            slot,
            length: meta.length,
            segment: meta.segment,
            to,
            from: None,
        };
        let replies: Vec<Reply> = received.iter().enumerate().map(reply).collect();
        assert_eq!(batch.send(server.as_fd(), &replies), 0);
        let lengths = [0; 3].map(|_| plain.recv(&mut [0; 300]).unwrap());
        assert_eq!(lengths, [100, 100, 50]);
    }

    #[test]
    fn one_call_replies_to_many_clients_and_skips_an_unreachable_one() {
        let server = socket("127.0.0.1:0");
        let clients: Vec<UdpSocket> = (0..5).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        let mut batch = Batch::default();
        clients[0].send_to(b"all", server.local_addr().unwrap()).unwrap();
        assert_eq!(receive(&mut batch, &server).len(), 1);
        let reply = |to| Reply { slot: 0, length: 3, segment: 3, to, from: None };
        let mut replies: Vec<Reply> =
            clients.iter().map(|client| reply(client.local_addr().unwrap())).collect();
        // An IPv4 socket cannot send to an IPv6 address.
        replies.insert(2, reply("[::1]:9".parse().unwrap()));
        assert_eq!(batch.send(server.as_fd(), &replies), 1);
        for client in clients {
            assert_eq!(client.recv(&mut [0; 9]).unwrap(), 3);
        }
    }
}
