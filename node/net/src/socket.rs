//! Owns every listening socket of the process: those of TCP ports, and those of UDP ports.
//!
//! A port is a fixed set of `SO_REUSEPORT` sockets, one per worker, created once and never resized when the generation
//! changes. Workers accept through duplicates of these descriptors, so a worker task that dies cannot close a socket:
//! it closes only when [`PortSockets`] is dropped. The kernel assigns a datagram to one of the port's sockets by a hash
//! of its source and destination addresses, so all datagrams of a client reach the same worker.
//!
//! `control` decides which generation serves a port, and when a port may close.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::OwnedFd,
    sync::{
        Mutex,
        atomic::{
            AtomicBool,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use flotilla_spec::{SocketOptions, TcpKeepalive};
use socket2::{Domain, Protocol, SockRef, Socket, Type};

use crate::{port_key::PortKey, protocol::TransportProtocol};

mod defer_accept;
#[cfg(target_os = "linux")]
pub mod fd_table;
#[cfg(target_os = "linux")]
mod option;
pub mod owner;
pub mod self_connect;
#[cfg(target_os = "linux")]
mod syn_filter;

use defer_accept::DeferAccept;
#[cfg(target_os = "linux")]
use syn_filter::{drop_syns, lift_hop_limit};

/// Default size of the buffers of a UDP socket, in bytes. The kernel caps it at `net.core.rmem_max` and `wmem_max`.
const UDP_BUFFER_BYTES: usize = 4 << 20;

/// The listening sockets of one port, in worker order.
#[derive(Debug)]
pub struct PortSockets {
    sockets: Vec<Socket>,
    /// The Unix sockets over which QUIC datagrams are forwarded to older processes after a hot restart, oldest first.
    old_processes: Vec<Socket>,
    /// Whether a port's listening sockets have been handed to another process, which will serve the port after this
    /// process closes it.
    is_handed_off: AtomicBool,
    /// Whether the listening sockets drop new SYNs, because [`PortSockets::reject_new_handshakes`] was called.
    drops_syns: AtomicBool,
    deferral: Mutex<DeferAccept>,
}

impl PortSockets {
    /// Binds a port's sockets without listening on them. Until [`PortSockets::listen`] is called, TCP connections are
    /// refused rather than queued, and datagrams are dropped.
    pub fn bind(key: PortKey, workers: usize) -> io::Result<PortSockets> {
        // With SO_REUSEPORT, the kernel would let us share the port with any process of the same user, and each would
        // get a part of the connections. Binding once without it reveals such a process.
        drop(open(key, false)?);
        Self::bind_overlapping(key, workers)
    }

    /// Binds a port that this process has already bound on another IP address. The two addresses may overlap, such as a
    /// wildcard and a specific address; the kernel then gives each connection to the socket with the more specific one
    /// (ip(7)).
    pub fn bind_overlapping(key: PortKey, workers: usize) -> io::Result<PortSockets> {
        let sockets = (0..workers.max(1)).map(|_| open(key, true)).collect::<io::Result<_>>()?;
        Ok(PortSockets::new(sockets))
    }

    pub fn transport(&self) -> TransportProtocol {
        match self.sockets.first().map(Socket::r#type) {
            Some(Ok(Type::DGRAM)) => TransportProtocol::Udp,
            _ => TransportProtocol::Tcp,
        }
    }

    fn new(sockets: Vec<Socket>) -> PortSockets {
        PortSockets {
            sockets,
            old_processes: Vec::new(),
            is_handed_off: AtomicBool::new(false),
            drops_syns: AtomicBool::new(false),
            deferral: Mutex::default(),
        }
    }

    pub fn set_handed_off(&self, is_handed_off: bool) {
        self.is_handed_off.store(is_handed_off, Relaxed);
    }

    pub fn is_handed_off(&self) -> bool {
        self.is_handed_off.load(Relaxed)
    }

    /// Returns an empty set of listening sockets, as a placeholder for a port that receives its sockets later.
    pub fn placeholder() -> PortSockets {
        PortSockets::new(Vec::new())
    }

    pub fn is_empty(&self) -> bool {
        self.sockets.is_empty()
    }

    pub fn duplicate(&self) -> io::Result<Vec<OwnedFd>> {
        self.sockets.iter().map(|socket| Ok(socket.try_clone()?.into())).collect()
    }

    /// Returns the local address of a port's first listening socket, with the port number that the kernel assigned if
    /// port 0 was requested.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        let address = self.sockets[0].local_addr()?.as_socket();
        address.ok_or_else(|| io::Error::other("a listening socket has no address"))
    }

    /// Starts listening on the port's sockets. On sockets that already listen, changes the backlog and keeps the queued
    /// connections.
    pub fn listen(&self, backlog: u32) -> io::Result<()> {
        let backlog = i32::try_from(backlog).unwrap_or(i32::MAX);
        match self.transport() {
            TransportProtocol::Tcp => self.sockets.iter().try_for_each(|socket| socket.listen(backlog)),
            TransportProtocol::Udp => {
                self.sockets.iter().for_each(take_datagrams);
                Ok(())
            }
        }
    }

    /// Sets the options of the listening sockets. Accepted connections inherit them all, which saves system calls per
    /// connection. Only the buffer sizes apply to a UDP port.
    pub fn set_options(&self, options: &SocketOptions) -> io::Result<()> {
        let transport = self.transport();
        let SocketOptions { backlog: _, nodelay, keepalive, user_timeout, receive_buffer, send_buffer } =
            options;
        let [receive_buffer, send_buffer] =
            [*receive_buffer, *send_buffer].map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        for socket in &self.sockets {
            if transport == TransportProtocol::Udp {
                // One socket receives the datagrams of all clients, and the kernel does not autotune UDP buffers.
                let size = |bytes: usize| if bytes == 0 { UDP_BUFFER_BYTES } else { bytes };
                socket.set_recv_buffer_size(size(receive_buffer))?;
                socket.set_send_buffer_size(size(send_buffer))?;
                continue;
            }
            set_buffers(socket, receive_buffer, send_buffer)?;
            socket.set_tcp_nodelay(*nodelay)?;
            match keepalive.as_ref().and_then(socket_keepalive) {
                Some(keepalive) => socket.set_tcp_keepalive(&keepalive)?,
                None => socket.set_keepalive(false)?,
            }
            #[cfg(target_os = "linux")]
            socket.set_tcp_user_timeout(Some(*user_timeout))?;
            #[cfg(not(target_os = "linux"))]
            let _not_there = user_timeout;
        }
        Ok(())
    }

    /// Stops accepting new TCP handshakes; those in progress may finish. New SYNs are dropped, not refused: each is
    /// retransmitted after a second (RFC 6298 §2.1) and reaches whichever process owns the port by then.
    ///
    /// Without this, a connection whose last handshake packet arrives between the last accept and the close would be
    /// reset after its client already considers it established.
    pub fn reject_new_handshakes(&self) {
        if self.transport() == TransportProtocol::Udp {
            // UDP has no handshakes, and existing sessions may continue.
            return;
        }
        self.drops_syns.store(true, SeqCst);
        for socket in &self.sockets {
            if let Err(error) = drop_syns(socket) {
                tracing::warn!(%error, "failed to drop SYNs on a closing port; connections may be reset");
            }
        }
    }

    /// Sends new clients to another socket of the port. The old process of a hot restart takes these to be in use here,
    /// so it stops reading from them without notice. A connected socket receives only from its peer (udp(7)).
    pub fn stop_receiving(&self) {
        self.disable_defer_accept();
        self.reject_new_handshakes();
        for socket in self.sockets.iter().filter(|_| self.transport() == TransportProtocol::Udp) {
            if let Err(error) = socket.local_addr().and_then(|itself| socket.connect(&itself)) {
                tracing::warn!(%error, "failed to retire a UDP socket; datagrams may be lost until the old process exits");
            }
        }
    }

    /// Clears the minimum IP TTL that an accepted connection may have inherited from its listening socket.
    /// [`PortSockets::reject_new_handshakes`] sets that minimum on a closing listener, so that the kernel drops new
    /// SYNs. After a handoff, the new process may have set it.
    #[inline]
    pub fn prepare_accepted(&self, connection: &TcpStream) {
        if (self.drops_syns.load(SeqCst) || self.is_handed_off())
            && let Err(error) = lift_hop_limit(&SockRef::from(connection))
        {
            tracing::warn!(%error, "failed to lift the hop limit of a connection to a closing port");
        }
    }

    /// Returns a duplicate of the listening TCP socket for the worker thread `worker`. If the sockets were inherited in
    /// a hot restart from a process with fewer workers, several workers share one.
    pub fn tcp_listener(&self, worker: usize) -> io::Result<TcpListener> {
        Ok(self.socket_of(worker)?.try_clone()?.into())
    }

    /// Returns a duplicate of the UDP socket of `worker`, for receiving and replying.
    pub fn udp_socket(&self, worker: usize) -> io::Result<UdpSocket> {
        Ok(self.socket_of(worker)?.try_clone()?.into())
    }

    pub fn old_processes(&self) -> Vec<Socket> {
        self.old_processes.iter().filter_map(|channel| channel.try_clone().ok()).collect()
    }

    fn socket_of(&self, worker: usize) -> io::Result<&Socket> {
        let socket = self.sockets.get(worker % self.sockets.len().max(1));
        socket.ok_or_else(|| io::Error::other("the port has no sockets yet"))
    }
}

impl From<Vec<OwnedFd>> for PortSockets {
    fn from(sockets: Vec<OwnedFd>) -> PortSockets {
        let is_channel = |socket: &Socket| socket.local_addr().is_ok_and(|address| address.is_unix());
        let (old_processes, sockets): (Vec<Socket>, Vec<Socket>) =
            sockets.into_iter().map(Socket::from).partition(is_channel);
        let deferral = DeferAccept::inherited(&sockets).into();
        PortSockets { old_processes, deferral, ..PortSockets::new(sockets) }
    }
}

/// Sets a socket's receive and send buffer sizes, in bytes. The kernel doubles the value it is given (socket(7)).
///
/// Setting a size locks it, and 0 restores autotuning. Before Linux 5.14 a lock cannot be lifted, so the size stays.
fn set_buffers(socket: &Socket, receive: usize, send: usize) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if let Ok(locks) = option::get(socket, libc::SOL_SOCKET, libc::SO_BUF_LOCK)
        && let wanted = i32::from(send > 0) | (i32::from(receive > 0) << 1)
        && locks & !wanted != 0
    {
        let fresh = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_recv_buffer_size(fresh.recv_buffer_size()? / 2)?;
        socket.set_send_buffer_size(fresh.send_buffer_size()? / 2)?;
        option::set(socket, libc::SOL_SOCKET, libc::SO_BUF_LOCK, wanted)?;
    }
    if receive > 0 {
        socket.set_recv_buffer_size(receive)?;
    }
    if send > 0 { socket.set_send_buffer_size(send) } else { Ok(()) }
}

/// Makes a UDP socket drop all datagrams until [`take_datagrams`] is called. A socket that is only bound would queue
/// them until the first read, and by then their senders have timed out.
#[cfg(target_os = "linux")]
fn drop_datagrams(socket: &Socket) -> io::Result<()> {
    const RETURN: u16 = 0x06;
    socket.attach_filter(&[socket2::SockFilter::new(RETURN, 0, 0, 0)])
}

#[cfg(target_os = "linux")]
fn take_datagrams(socket: &Socket) {
    // An error means that no filter is attached, as on a port that already listens.
    let _none = socket.detach_filter();
}

#[cfg(not(target_os = "linux"))]
fn drop_datagrams(_: &Socket) -> io::Result<()> {
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn take_datagrams(_: &Socket) {}

#[cfg(not(target_os = "linux"))]
fn drop_syns(_: &Socket) -> io::Result<()> {
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn lift_hop_limit(_: &Socket) -> io::Result<()> {
    Ok(())
}

/// Returns how long a closing port keeps accepting connections whose TCP handshake was already in progress, unless the
/// configuration overrides it.
///
/// Such a handshake can complete until the kernel's last SYN-ACK retry times out. The first timeout is one second and
/// each further one doubles, which adds up to 63 s for the default of five `tcp_synack_retries`. One second is added to
/// allow for the precision of the clock.
pub fn default_close_horizon() -> Duration {
    const DEFAULT_RETRIES: u32 = 5;
    let retries = fs::read_to_string("/proc/sys/net/ipv4/tcp_synack_retries")
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(DEFAULT_RETRIES);
    close_horizon_for(retries)
}

fn close_horizon_for(retries: u32) -> Duration {
    // More than 10 retries would be over half an hour; the sysctl allows 255.
    let doublings = (retries + 1).min(11);
    Duration::from_secs((1 << doublings) - 1 + 1)
}

/// Replaces the dual-stack wildcard address `::` with `0.0.0.0` if the kernel has no IPv6.
fn supported_address(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(v6) if v6.is_unspecified() && !has_ipv6() => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V4(_) | IpAddr::V6(_) => address,
    }
}

fn has_ipv6() -> bool {
    Socket::new(Domain::IPV6, Type::STREAM, Some(Protocol::TCP)).is_ok()
}

fn open(key: PortKey, reuse_port: bool) -> io::Result<Socket> {
    let address = SocketAddr::new(supported_address(key.address), key.port);
    let domain = Domain::for_address(address);
    let socket = match key.transport {
        TransportProtocol::Tcp => {
            let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
            // Connections of an earlier run that are in TIME_WAIT must not block the port.
            socket.set_reuse_address(true)?;
            socket
        }
        // With SO_REUSEADDR, a UDP socket would take the port away from another process.
        TransportProtocol::Udp => {
            let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
            drop_datagrams(&socket)?;
            socket
        }
    };
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    if address.is_ipv6() {
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Converts the TCP keep-alive settings to the `socket2` type; `None` if keep-alive is off. An interval or count of
/// zero is left unset, so that the kernel's default applies; the kernel would reject the value zero.
pub fn socket_keepalive(keepalive: &TcpKeepalive) -> Option<socket2::TcpKeepalive> {
    let TcpKeepalive { idle, interval, count } = *keepalive;
    if idle.is_zero() {
        return None;
    }
    // The kernel takes whole seconds, and `socket2` rounds down.
    let [idle, interval] = [idle, interval]
        .map(|time| time.saturating_add(Duration::from_millis(999)).as_secs())
        .map(Duration::from_secs);
    let mut keepalive = socket2::TcpKeepalive::new().with_time(idle);
    if !interval.is_zero() {
        keepalive = keepalive.with_interval(interval);
    }
    Some(if count == 0 { keepalive } else { keepalive.with_retries(count) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_horizon_is_the_sum_of_all_waits_plus_one_second() {
        for (retries, seconds) in [(0, 2), (1, 4), (5, 64), (255, 2048)] {
            assert_eq!(close_horizon_for(retries), Duration::from_secs(seconds), "{retries}");
        }
    }

    fn local(port: u16, transport: TransportProtocol) -> PortKey {
        PortKey { address: Ipv4Addr::LOCALHOST.into(), port, transport }
    }

    #[test]
    fn binding_a_port_in_use_fails_and_its_owner_is_found() {
        for transport in [TransportProtocol::Tcp, TransportProtocol::Udp] {
            // The other socket also has SO_REUSEPORT, so only the first bind of `PortSockets::bind` can detect it.
            let other = open(local(0, transport), true).unwrap();
            if transport == TransportProtocol::Tcp {
                other.listen(1).unwrap();
            }
            let port = other.local_addr().unwrap().as_socket().unwrap().port();
            let refused = PortSockets::bind(local(port, transport), 2).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::AddrInUse);
            let owner = owner::of_address(([127, 0, 0, 1], port).into(), transport)
                .expect("our own process is visible to us");
            assert!(owner.contains(&format!("pid {}", std::process::id())), "{owner}");
        }
    }

    #[test]
    fn a_udp_port_receives_only_once_it_listens_and_each_client_reaches_one_worker() {
        // A TCP port with the same number does not conflict.
        let (_other, sockets) = loop {
            let other = TcpListener::bind("127.0.0.1:0").unwrap();
            let port = other.local_addr().unwrap().port();
            if let Ok(sockets) = PortSockets::bind(local(port, TransportProtocol::Udp), 4) {
                break (other, sockets);
            }
        };
        assert_eq!(sockets.transport(), TransportProtocol::Udp);
        let address = sockets.local_address().unwrap();
        sockets.set_options(&SocketOptions { receive_buffer: 65_536, ..SocketOptions::default() }).unwrap();
        let workers: Vec<UdpSocket> = (0..4).map(|worker| sockets.udp_socket(worker).unwrap()).collect();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        let received = || -> Vec<usize> {
            let count = |worker: &UdpSocket| {
                std::iter::from_fn(|| worker.recv(&mut [0; 9]).ok())
                    .map(|length| assert_eq!(length, 5))
                    .count()
            };
            workers.iter().map(count).filter(|count| *count > 0).collect()
        };
        client.send_to(b"early", address).unwrap();
        sockets.listen(0).unwrap();
        assert_eq!(received(), Vec::<usize>::new());
        for _ in 0..9 {
            client.send_to(b"hello", address).unwrap();
        }
        assert_eq!(received(), [9]);
        sockets.listen(0).unwrap();
        workers[0].send_to(b"reply", client.local_addr().unwrap()).unwrap();
        let (_, from) = client.recv_from(&mut [0; 9]).unwrap();
        assert_eq!(from, address);
        // A process that inherits the sockets can detect their transport protocol.
        assert_eq!(PortSockets::from(sockets.duplicate().unwrap()).transport(), TransportProtocol::Udp);
    }

    #[test]
    fn accepted_connections_inherit_the_listener_options_at_accept_time() {
        let sockets = PortSockets::bind(local(0, TransportProtocol::Tcp), 1).unwrap();
        let accepted = || {
            let _client = std::net::TcpStream::connect(sockets.local_address().unwrap()).unwrap();
            Socket::from(loop {
                match sockets.tcp_listener(0).unwrap().accept() {
                    Ok((stream, _)) => break stream,
                    Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
                }
            })
        };
        sockets.set_options(&SocketOptions::default()).unwrap();
        sockets.listen(16).unwrap();
        let with_defaults = accepted();
        assert_eq!((with_defaults.tcp_nodelay().unwrap(), with_defaults.keepalive().unwrap()), (true, false));
        let second = Duration::from_secs(1);
        let options = SocketOptions {
            backlog: 7,
            nodelay: false,
            keepalive: Some(TcpKeepalive { idle: 70 * second, interval: 5 * second, count: 3 }),
            user_timeout: 9 * second,
            receive_buffer: 65_536,
            send_buffer: 32_768,
        };
        sockets.set_options(&options).unwrap();
        sockets.listen(options.backlog).unwrap();
        let other = accepted();
        assert_eq!((other.tcp_nodelay().unwrap(), other.keepalive().unwrap()), (false, true));
        assert_eq!(other.tcp_keepalive_time().unwrap(), 70 * second);
        assert_eq!(other.tcp_keepalive_retries().unwrap(), 3);
        #[cfg(target_os = "linux")]
        assert_eq!(other.tcp_user_timeout().unwrap(), Some(9 * second));
        // The kernel doubles the value it is given (socket(7)).
        assert_eq!((other.recv_buffer_size().unwrap(), other.send_buffer_size().unwrap()), (131_072, 65_536));
        assert!(with_defaults.tcp_nodelay().unwrap(), "existing connections keep their options");
        sockets.set_options(&SocketOptions::default()).unwrap();
        let restored = accepted();
        assert_eq!((restored.tcp_nodelay().unwrap(), restored.keepalive().unwrap()), (true, false));
        #[cfg(target_os = "linux")]
        if let Ok(locks) = option::get(&restored, libc::SOL_SOCKET, libc::SO_BUF_LOCK) {
            assert_eq!(locks, 0, "the buffers are autotuned again");
        }
    }

    #[test]
    fn a_bound_port_refuses_until_it_listens() {
        let free = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = free.local_addr().unwrap().port();
        drop(free);
        let sockets = PortSockets::bind(local(port, TransportProtocol::Tcp), 2).unwrap();
        let refused = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        sockets.listen(16).unwrap();
        std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    }

    #[test]
    fn durations_for_the_kernel_are_rounded_up() {
        let sockets = PortSockets::bind(local(0, TransportProtocol::Tcp), 1).unwrap();
        sockets.listen(1).unwrap();
        let listener = sockets.tcp_listener(0).unwrap();
        let socket = socket2::SockRef::from(&listener);
        for (millis, seconds) in [(1, 1), (999, 1), (1_000, 1), (1_001, 2), (2_500, 3), (600_000, 600)] {
            let setting = std::time::Duration::from_millis(millis);
            // Upstream connections share `socket_keepalive` with listeners.
            let keepalive = Some(TcpKeepalive { idle: setting, interval: setting, count: 3 });
            sockets
                .set_options(&SocketOptions { keepalive, user_timeout: setting, ..SocketOptions::default() })
                .unwrap();
            assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(seconds));
            assert_eq!(socket.tcp_keepalive_interval().unwrap(), Duration::from_secs(seconds));
            #[cfg(target_os = "linux")]
            assert_eq!(socket.tcp_user_timeout().unwrap(), Some(setting));
        }
    }
}
