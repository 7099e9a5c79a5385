//! The Unix socket through which root and a node's own user reach its gRPC API without a certificate.
//!
//! 1. The client sends [`QUERY`] to the cluster port. The node responds with the name of its socket, and with the client's
//!    address, from which the client sees that no proxy is in between.
//! 2. The client connects to the socket. If its uid is allowed, the node passes it one end of a socket pair
//!    (`SCM_RIGHTS`, unix(7)), and serves the API on the other end.
//!
//! The node never reads from its socket, and a program that copies bytes does not pass descriptors on. So no proxy, health
//! check or tunnel can lend its uid to its clients. The name is abstract, and so belongs to the network namespace like the
//! port. It is random and published only once it is bound, so nobody else can take it first.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    net::SocketAddr,
    os::{fd::AsFd as _, unix::net},
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, Interest},
    net::{TcpStream, UnixListener, UnixStream},
};

/// Its first byte starts neither TLS nor HTTP/2. It is longer than the HTTP/2 preface, so other servers reject it at once.
pub const QUERY: &[u8] = b"LOCAL-SOCKET / FLOTILLA/1\r\n\r\n";
const RESPONSE_BYTES_MAX: u64 = 128;

/// The random part of the socket's name.
#[derive(Clone, Copy, Debug)]
pub struct SocketId(pub u128);

/// A connection to the API through the local socket.
#[derive(Debug)]
pub struct Connection {
    pub stream: UnixStream,
    /// The user that the other side runs as.
    pub uid: u32,
}

impl SocketId {
    pub fn listen(self) -> io::Result<UnixListener> {
        UnixListener::bind(self.path())
    }

    /// Responds to a connection to the cluster port that begins like [`QUERY`].
    pub async fn publish(self, mut stream: TcpStream) -> io::Result<()> {
        let mut query = [0; QUERY.len()];
        stream.read_exact(&mut query).await?;
        if query != QUERY {
            return Err(io::ErrorKind::InvalidData.into());
        }
        stream.write_all(format!("{:032x} {}", self.0, canonical(stream.peer_addr()?)).as_bytes()).await
    }

    /// Returns the socket of the node at the other end of `stream`; `None` if that is no node, or is behind a proxy.
    pub async fn query(mut stream: TcpStream) -> Option<Self> {
        let (own, mut response) = (canonical(stream.local_addr().ok()?), String::new());
        stream.write_all(QUERY).await.ok()?;
        stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut response).await.ok()?;
        let (id, seen) = response.split_once(' ')?;
        u128::from_str_radix(id, 16).ok().filter(|_| seen == own.to_string()).map(Self)
    }

    /// Connects to the API. Returns `None` if the node does not allow this user, and fails if the node has stopped.
    pub async fn connect(self) -> io::Result<Option<Connection>> {
        let socket = UnixStream::connect(self.path()).await?;
        let receive = || {
            let (mut byte, mut space) = ([0], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let message =
                recvmsg(&socket, &mut [IoSliceMut::new(&mut byte)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
            match control.drain().next() {
                Some(RecvAncillaryMessage::ScmRights(mut descriptors)) => Ok(descriptors.next()),
                _ if message.bytes == 0 => Err(io::ErrorKind::UnexpectedEof.into()),
                _ => Ok(None),
            }
        };
        let Some(descriptor) = socket.async_io(Interest::READABLE, receive).await? else { return Ok(None) };
        Ok(Some(Connection { stream: register(descriptor.into())?, uid: socket.peer_cred()?.uid() }))
    }

    fn path(self) -> String {
        format!("\0flotilla api {:032x}", self.0)
    }
}

/// Gives a client of the socket a connection to the API if `is_allowed` accepts its uid. Never waits for the client.
pub fn admit(client: &UnixStream, is_allowed: impl FnOnce(u32) -> bool) -> io::Result<Option<Connection>> {
    let uid = client.peer_cred()?.uid();
    let (ours, theirs) = net::UnixStream::pair()?;
    let (descriptors, mut space) =
        ([theirs.as_fd()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
    let mut control = SendAncillaryBuffer::new(&mut space);
    let is_admitted = is_allowed(uid) && control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(client, &[IoSlice::new(b"\n")], &mut control, SendFlags::NOSIGNAL)?;
    is_admitted.then(|| Ok(Connection { stream: register(ours)?, uid })).transpose()
}

/// Whether the other end of `stream` is on this machine.
pub fn is_local(stream: &TcpStream) -> bool {
    match (stream.local_addr(), stream.peer_addr()) {
        (Ok(local), Ok(peer)) => local.ip() == peer.ip() || peer.ip().is_loopback(),
        (_, _) => false,
    }
}

fn register(stream: net::UnixStream) -> io::Result<UnixStream> {
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

/// Removes what the two ends see differently: the IPv4-mapped form of a dual-stack socket, and the scope.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use tokio::{io::copy_bidirectional, net::TcpListener};

    use super::*;

    fn listen(test: u128) -> (SocketId, UnixListener) {
        let id = SocketId(u128::from(std::process::id()) << 8 | test);
        (id, id.listen().unwrap())
    }

    #[tokio::test]
    async fn only_an_allowed_user_gets_a_connection() {
        let (id, listener) = listen(1);
        for is_allowed in [true, false] {
            let accept = async { admit(&listener.accept().await.unwrap().0, |_| is_allowed).unwrap() };
            let (client, server) = tokio::join!(id.connect(), accept);
            assert_eq!((client.as_ref().unwrap().is_some(), server.is_some()), (is_allowed, is_allowed));
            if let (Ok(Some(mut client)), Some(mut server)) = (client, server) {
                client.stream.write_u8(7).await.unwrap();
                assert_eq!(server.stream.read_u8().await.unwrap(), 7);
            }
        }
    }

    #[tokio::test]
    async fn bytes_that_are_sent_to_the_socket_never_reach_the_api() {
        let (id, listener) = listen(2);
        let mut forwarder = UnixStream::connect(id.path()).await.unwrap();
        forwarder.write_all(b"a request").await.unwrap();
        let mut api = admit(&listener.accept().await.unwrap().0, |_| true).unwrap().unwrap().stream;
        forwarder.read_u8().await.unwrap();
        assert_eq!(api.read(&mut [0; 16]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_node_behind_a_proxy_has_no_socket() {
        let (node, proxy) = (TcpListener::bind("127.0.0.1:0").await, TcpListener::bind("127.0.0.1:0").await);
        let (node, proxy) = (node.unwrap(), proxy.unwrap());
        let connect = async |to: &TcpListener| TcpStream::connect(to.local_addr().unwrap()).await.unwrap();
        let publish = async || SocketId(7).publish(node.accept().await.unwrap().0).await.unwrap();
        let (direct, ()) = tokio::join!(SocketId::query(connect(&node).await), publish());
        assert_eq!(direct.unwrap().0, 7);
        let forward =
            async { copy_bidirectional(&mut proxy.accept().await?.0, &mut connect(&node).await).await };
        let (proxied, forwarded, ()) =
            tokio::join!(SocketId::query(connect(&proxy).await), forward, publish());
        assert!(proxied.is_none() && forwarded.unwrap().1 > 0);
    }
}
