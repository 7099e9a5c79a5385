//! Makes a listening socket drop new SYNs, while handshakes that have begun may finish.

use std::io;

use socket2::{SockFilter, Socket};

use super::option::set;

/// The highest possible IP TTL (hop limit). As a listening socket's minimum TTL, it makes the kernel drop new SYNs:
/// clients send packets with a TTL of 64 or 128, even on loopback, which is below that minimum.
const HOPS_MAX: libc::c_int = 255;

/// Makes a listening socket drop new SYNs, by attaching a BPF filter. Newer kernels allow filters on TCP sockets only
/// with CAP_NET_ADMIN. If attaching fails, the socket instead requires a minimum TTL of 255, which is higher than the
/// TTL that clients use.
pub(super) fn drop_syns(socket: &Socket) -> io::Result<()> {
    drop_with_bpf(socket).or_else(|_| drop_with_min_ttl(socket))
}

/// Attaches a classic BPF filter on the TCP header: a SYN without ACK is dropped, everything else passes.
fn drop_with_bpf(socket: &Socket) -> io::Result<()> {
    const LOAD_BYTE: u16 = 0x30;
    const AND: u16 = 0x54;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 0x02;
    const SYN_OR_ACK: u32 = 0x12;
    socket.attach_filter(&[
        SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_OFFSET),
        SockFilter::new(AND, 0, 0, SYN_OR_ACK),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, SYN),
        SockFilter::new(RETURN, 0, 0, 0),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
    ])
}

/// Makes the listening socket drop new SYNs, by dropping every packet with a TTL below 255 (RFC 5082 §3). TCP
/// handshakes in progress still finish, because the kernel matches their packets to the pending connection before it
/// checks the listener's minimum TTL. The resulting connections inherit the minimum TTL, which [`lift_hop_limit`] must
/// clear.
fn drop_with_min_ttl(socket: &Socket) -> io::Result<()> {
    set_min_ttl(socket, HOPS_MAX)
}

/// Clears the minimum IP TTL on an accepted connection. [`drop_syns`] may set a minimum TTL on a listener to make it
/// drop new SYNs, and connections accepted afterwards inherit that setting. Unless it is cleared, such a connection
/// drops all incoming packets, including the FIN, and stays open until it times out. Packets dropped before this call
/// are retransmitted by the client.
pub(super) fn lift_hop_limit(connection: &Socket) -> io::Result<()> {
    set_min_ttl(connection, 0)
}

fn set_min_ttl(socket: &Socket, hops: libc::c_int) -> io::Result<()> {
    // An IPv6 socket also serves IPv4 clients, so both limits are set.
    set(socket, libc::IPPROTO_IP, libc::IP_MINTTL, hops)?;
    match socket.local_addr()?.is_ipv6() {
        true => set(socket, libc::IPPROTO_IPV6, libc::IPV6_MINHOPCOUNT, hops),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read as _, Write as _},
        net::{SocketAddr, TcpListener, TcpStream},
        time::Duration,
    };

    use super::*;

    const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

    /// Checks that after a listener starts dropping SYNs, a client whose TCP handshake was in progress is still served,
    /// and that a new client gets no SYN-ACK.
    #[track_caller]
    fn check(listen: &str, clients: &[&str], drop_syns: fn(&Socket) -> io::Result<()>) {
        let listener = TcpListener::bind(listen).unwrap();
        let port = listener.local_addr().unwrap().port();
        let socket = Socket::from(listener.try_clone().unwrap());
        // The kernel leaves the handshake open until the client sends something.
        set(&socket, libc::IPPROTO_TCP, libc::TCP_DEFER_ACCEPT, 5).unwrap();
        let address = |client: &&str| SocketAddr::new(client.parse().unwrap(), port);
        let pending: Vec<TcpStream> =
            clients.iter().map(|client| TcpStream::connect(address(client)).unwrap()).collect();
        drop_syns(&socket).unwrap();
        for client in clients {
            let error = TcpStream::connect_timeout(&address(client), CONNECT_TIMEOUT).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{client} at {listen}");
        }
        for mut client in pending {
            client.write_all(b"hello").unwrap();
            let (mut accepted, _) = listener.accept().unwrap();
            assert_eq!(accepted.peer_addr().unwrap().port(), client.local_addr().unwrap().port());
            client.write_all(b" again").unwrap();
            drop(client);
            lift_hop_limit(&socket2::SockRef::from(&accepted)).unwrap();
            accepted.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            let mut received = String::new();
            accepted.read_to_string(&mut received).unwrap();
            assert_eq!(received, "hello again");
        }
    }

    #[test]
    fn handshakes_in_progress_finish_and_new_ones_are_dropped() {
        check("127.0.0.1:0", &["127.0.0.1"], drop_with_min_ttl);
        check("127.0.0.1:0", &["127.0.0.1"], drop_syns);
        if TcpListener::bind("[::1]:0").is_ok() {
            check("[::]:0", &["127.0.0.1", "::1"], drop_with_min_ttl);
        }
    }
}
