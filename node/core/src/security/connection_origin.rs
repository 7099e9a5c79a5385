//! Determines whether a connection to this node's API comes from a local program, which may act with the rights of its
//! OS user.
//!
//! The uid of the client socket is not enough: an app can name the API port as its upstream target, so that a node
//! relays untrusted traffic to the API from a socket of the node's own user. A socket is therefore attributed to its
//! user only if no Flotilla node process holds it (`processes`). This excludes all connections of this process, of
//! the process that it replaced in a hot restart, of other nodes of any version, and of the probe commands that nodes
//! run.
//!
//! Nodes also label their outgoing sockets with a [`Mark`]. The mark identifies traffic relayed by a node whose process
//! cannot be inspected, because it runs as another user or in another container. The mark also distinguishes a node's
//! own API calls to another node, which do get the rights of the calling node's OS user.

use std::net::SocketAddr;

use flotilla_proxy::Mark;
use tokio::sync::Semaphore;

use super::{
    peer_cred::{ClientSocket, client_socket},
    processes,
};

/// Limits how many threads search the process table for the owner of a client socket at once. Further connections wait.
static SEARCHES: Semaphore = Semaphore::const_new(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The local process behind the connection cannot be identified: the connection comes from another machine, or its
    /// client socket has been closed.
    Unknown,
    /// The connection comes from a process on this machine that runs under the given uid and is not a Flotilla node.
    Program(u32),
    /// The connection comes from a node process on this machine that runs under the given uid, and carries that node's
    /// own calls rather than a proxied client's traffic.
    Peer(u32),
    /// The connection comes from a proxy on this machine that is forwarding a client's traffic.
    Proxied,
    /// The connection comes from a Flotilla node process on this machine, but its socket is marked as neither proxied
    /// client traffic nor node-to-node traffic. Nodes of version 0.2, for example, do not mark their sockets.
    Unmarked,
}

impl Origin {
    pub async fn of(local: SocketAddr, remote: SocketAddr) -> Self {
        let Some(socket) = client_socket(local, remote).await else { return Self::Unknown };
        let ClientSocket { uid, inode, mark } = socket;
        match mark {
            Some(Mark::Proxied) => return Self::Proxied,
            Some(Mark::Peer) => return Self::Peer(uid),
            None => {}
        }
        let permit = SEARCHES.acquire().await;
        let search = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            processes::is_held_by_node(uid, inode)
        });
        match search.await {
            // A node may have sent a request and closed the socket before the search reached it.
            Ok(Ok(false)) if client_socket(local, remote).await == Some(socket) => Self::Program(uid),
            Ok(Ok(false)) => Self::Unknown,
            Ok(Ok(true) | Err(_)) | Err(_) => Self::Unmarked,
        }
    }

    /// Returns the uid of the OS user whose process on this machine opened the incoming connection; `None` if it is
    /// unknown or the connection may carry proxied traffic.
    pub fn user(self) -> Option<u32> {
        match self {
            Self::Program(uid) | Self::Peer(uid) => Some(uid),
            Self::Unknown | Self::Proxied | Self::Unmarked => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn the_server_reads_the_mark_of_the_client_socket() {
        let uid = rustix::process::geteuid().as_raw();
        for address in ["127.0.0.1:0", "[::1]:0"] {
            // The machine may have no IPv6.
            let Ok(listener) = TcpListener::bind(address).await else { continue };
            let local = listener.local_addr().unwrap();
            for (mark, expected) in [
                (None, Origin::Program(uid)),
                (Some(Mark::Proxied), Origin::Proxied),
                (Some(Mark::Peer), Origin::Peer(uid)),
            ] {
                let client = TcpStream::connect(local).await.unwrap();
                mark.inspect(|mark| mark.set(&client));
                let (_server, remote) = listener.accept().await.unwrap();
                assert_eq!(Origin::of(local, remote).await, expected, "{address}");
            }
        }
    }
}
