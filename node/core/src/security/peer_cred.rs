//! Looks up the owner of the client socket of a local TCP connection in the kernel, as ident does (RFC 1413).

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::AsRawFd as _,
    path::Path,
};

use flotilla_proxy::Mark;
use nix::{
    libc,
    sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket},
};

/// Length in bytes of a netlink message header. `REQUEST_LEN` is the length of a whole request that looks up one
/// socket, including this header (sock_diag(7)).
const HEADER_LEN: usize = 16;
const REQUEST_LEN: usize = HEADER_LEN + 56;
/// The netlink message type of sock_diag requests and responses, which look up a socket in the kernel.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const ESTABLISHED: u8 = 1;
/// Length in bytes of a netlink sock_diag response, excluding its attributes.
const RESPONSE_LEN: usize = HEADER_LEN + 72;
/// The type of the netlink sock_diag attribute that holds a socket's options.
const INET_DIAG_SOCKOPT: u16 = 22;

/// The kernel's information about the client socket of a TCP connection from this machine, such as its owner's user id
/// and its inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClientSocket {
    pub(super) uid: u32,
    pub(super) inode: u32,
    pub(super) mark: Option<Mark>,
}

/// Looks up the client socket of a connection, if it is on this machine and still open.
pub(super) async fn client_socket(local: SocketAddr, remote: SocketAddr) -> Option<ClientSocket> {
    let (local, remote) = (canonical(local), canonical(remote));
    // A cheap check that skips the lookup for remote clients. Comparing the two addresses would not do: a machine with
    // several addresses may connect from one to another.
    if UdpSocket::bind((remote.ip(), 0)).is_err() {
        return None;
    }
    if let Ok(owner) = query_sock_diag(remote, local) {
        return owner;
    }
    tokio::task::spawn_blocking(move || scan_proc_net(remote, local)).await.ok().flatten()
}

/// Converts an IPv4-mapped address, as reported by a dual-stack socket, to an IPv4 address.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Queries the kernel for the socket at `source` that is connected to `destination`. Fails if sock_diag is not available.
fn query_sock_diag(source: SocketAddr, destination: SocketAddr) -> io::Result<Option<ClientSocket>> {
    let netlink = socket(
        AddressFamily::Netlink,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
        SockProtocol::NetlinkSockDiag,
    )?;
    send(netlink.as_raw_fd(), &encode_request(source, destination), MsgFlags::empty())?;
    let mut response = [0; 512];
    // The kernel queues the response before `send` returns.
    let length = recv(netlink.as_raw_fd(), &mut response, MsgFlags::empty())?;
    parse_response(&response[..length])
}

/// Builds the netlink request for the socket at `source` that is connected to `destination`. Performs no I/O.
fn encode_request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let family = if source.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut request = Vec::with_capacity(REQUEST_LEN);
    // The netlink header: length, type, `NLM_F_REQUEST`, and the sequence number and port id, which are unused.
    request.extend(u32::try_from(REQUEST_LEN).unwrap_or_default().to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(1_u16.to_ne_bytes());
    request.extend([0; 8]);
    request.extend([
        u8::try_from(family).unwrap_or_default(),
        u8::try_from(libc::IPPROTO_TCP).unwrap_or_default(),
        0,
        0,
    ]);
    request.extend((1_u32 << ESTABLISHED).to_ne_bytes());
    request.extend(source.port().to_be_bytes());
    request.extend(destination.port().to_be_bytes());
    for address in [source.ip(), destination.ip()] {
        match address {
            IpAddr::V4(address) => request.extend([&address.octets()[..], &[0; 12]].concat()),
            IpAddr::V6(address) => request.extend(address.octets()),
        }
    }
    // Any interface, and no cookie.
    request.extend([0; 4]);
    request.extend([0xff; 8]);
    request
}

/// Parses a sock_diag response. Returns `None` if the connection does not exist, or is closed and has no owner. Performs no I/O.
fn parse_response(response: &[u8]) -> io::Result<Option<ClientSocket>> {
    let number = |offset: usize| {
        response.get(offset..offset + 4).and_then(|bytes| bytes.try_into().ok()).map(u32::from_ne_bytes)
    };
    let kind = response.get(4..6).map(|kind| u16::from_ne_bytes([kind[0], kind[1]]));
    if kind != Some(SOCK_DIAG_BY_FAMILY) {
        // An error message, which holds a negated errno.
        let error = number(HEADER_LEN).map_or(0, |error| error.cast_signed().wrapping_neg());
        return if error == libc::ENOENT { Ok(None) } else { Err(io::Error::from_raw_os_error(error)) };
    }
    let (owner, inode) = (number(HEADER_LEN + 64), number(HEADER_LEN + 68));
    let is_open = response.get(HEADER_LEN + 1) == Some(&ESTABLISHED) && inode.is_some_and(|inode| inode != 0);
    let options = attribute(response.get(RESPONSE_LEN..).unwrap_or_default(), INET_DIAG_SOCKOPT)
        .and_then(<[u8]>::first);
    let mark = options.and_then(|options| Mark::from_diag_options(*options));
    Ok(owner.zip(inode).filter(|_| is_open).map(|(uid, inode)| ClientSocket { uid, inode, mark }))
}

/// Returns the payload of the netlink attribute of type `wanted`. Each attribute has a length, a type, and padding to
/// four bytes (rtnetlink(3)). Performs no I/O.
fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let &[a, b, c, d] = attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let payload = attributes.get(4..length)?;
        if u16::from_ne_bytes([c, d]) == wanted {
            return Some(payload);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

/// Searches the connection tables in `/proc/net`, as a fallback for sock_diag. On a busy machine this takes seconds.
fn scan_proc_net(source: SocketAddr, destination: SocketAddr) -> Option<ClientSocket> {
    ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().find_map(|table| {
        let table = std::fs::read_to_string(Path::new(table)).ok()?;
        table.lines().find_map(|line| parse_proc_line(line, source, destination))
    })
}

/// Parses a line of `/proc/net/tcp` (proc(5)) if it describes an established connection from `source` to `destination`.
/// Other states are ignored: a closed socket has no owner, but the table shows uid 0 for it.
fn parse_proc_line(line: &str, source: SocketAddr, destination: SocketAddr) -> Option<ClientSocket> {
    const ESTABLISHED: &str = "01";
    let mut fields = line.split_ascii_whitespace().skip(1);
    let is_address = |field: &str, address| parse_address(field) == Some(address);
    if !is_address(fields.next()?, source)
        || !is_address(fields.next()?, destination)
        || fields.next()? != ESTABLISHED
    {
        return None;
    }
    let uid = fields.nth(3)?.parse().ok()?;
    let inode = fields.nth(1)?.parse().ok()?;
    (inode != 0).then_some(ClientSocket { uid, inode, mark: None })
}

/// Parses a socket address in the format of `/proc/net/tcp`, such as `0100007F:1CE8`: the IP address as 32-bit words in
/// host byte order, and the port, both in hexadecimal.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let words = (0..address.len()).step_by(8).map(|start| {
        let word = address.get(start..start + 8)?;
        u32::from_str_radix(word, 16).ok().map(u32::to_ne_bytes)
    });
    let bytes = words.collect::<Option<Vec<_>>>()?.concat();
    let ip = match bytes.len() {
        4 => IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?),
        _ => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some(canonical(SocketAddr::new(ip, port)))
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn the_owner_of_a_client_socket_is_found_until_it_is_closed() {
        for address in ["127.0.0.1:0", "127.0.0.7:0", "[::1]:0", "[::]:0"] {
            // The machine may have no IPv6.
            let Ok(listener) = TcpListener::bind(address).await else { continue };
            let port = listener.local_addr().unwrap().port();
            let to = if address.starts_with("[::]") {
                "127.0.0.1".parse().unwrap()
            } else {
                listener.local_addr().unwrap().ip()
            };
            let client = TcpStream::connect((to, port)).await.unwrap();
            let (server, remote) = listener.accept().await.unwrap();
            let local = server.local_addr().unwrap();
            let found = client_socket(local, remote).await;
            assert_eq!(
                found.map(|socket| socket.uid),
                Some(rustix::process::geteuid().as_raw()),
                "{address}"
            );
            let (source, destination) = (canonical(remote), canonical(local));
            assert_eq!(
                (query_sock_diag(source, destination).unwrap(), scan_proc_net(source, destination)),
                (found, found),
                "{address}"
            );
            drop(client);
            assert_eq!(client_socket(local, remote).await, None, "{address}: a closed socket has no owner");
        }
        let elsewhere = "10.1.2.3:4567".parse().unwrap();
        assert_eq!(client_socket("127.0.0.1:7400".parse().unwrap(), elsewhere).await, None);
    }
}
