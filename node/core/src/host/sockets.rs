//! The node's own listening sockets: the cluster and admin ports, and the ports that external load balancers connect to.
//!
//! These sockets belong to the process, and the new process inherits all of them in a hot restart. They are never
//! closed, so a client that connects during the handoff waits in the backlog. The sockets of apps belong to the data
//! plane.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    os::fd::{AsFd as _, OwnedFd},
    sync::{Mutex, MutexGuard, PoisonError},
};

use nix::sys::socket::{setsockopt, sockopt::ReusePort};
use tokio::net::{TcpListener, TcpSocket};
use tonic::transport::server::TcpIncoming;

const BACKLOG: u32 = 1024;

/// The node's own listening sockets, such as the cluster and admin ports, keyed by bind address.
#[derive(Default)]
struct Sockets {
    /// Duplicated file descriptors of the listening sockets in use, kept for a hot restart.
    open: BTreeMap<SocketAddr, OwnedFd>,
    /// Sockets inherited from the previous process that no listener has claimed yet.
    inherited: BTreeMap<SocketAddr, OwnedFd>,
}

static SOCKETS: Mutex<Sockets> = Mutex::new(Sockets { open: BTreeMap::new(), inherited: BTreeMap::new() });

fn sockets() -> MutexGuard<'static, Sockets> {
    SOCKETS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps a listening socket registered for a hot restart. The port closes when both this guard and the listener are
/// dropped.
pub struct SocketGuard(SocketAddr);

impl SocketGuard {
    /// Awaits the future `serving` while keeping this guard alive, and with it the listening socket that the guard
    /// represents.
    pub async fn hold_during<T>(self, serving: impl Future<Output = T>) -> T {
        serving.await
    }
}

impl Drop for SocketGuard {
    fn drop(&mut self) {
        sockets().open.remove(&self.0);
    }
}

/// Listens on `address`, reusing the socket inherited from the old process in a hot restart if there is one.
pub fn listen(address: SocketAddr) -> io::Result<(TcpListener, SocketGuard)> {
    let inherited = sockets().inherited.remove(&address);
    let listener = match inherited {
        Some(socket) => {
            let listener = std::net::TcpListener::from(socket);
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)?
        }
        None => bind_beside_inherited(address)?,
    };
    let duplicate = listener.as_fd().try_clone_to_owned()?;
    sockets().open.insert(address, duplicate);
    Ok((listener, SocketGuard(address)))
}

/// Binds a new socket. A wildcard overlaps every address of its port, so an inherited socket on that port allows the
/// overlap for a moment. Left on, that would let a second node bind the port unnoticed.
fn bind_beside_inherited(address: SocketAddr) -> io::Result<TcpListener> {
    let sockets = sockets();
    let previous =
        Vec::from_iter(sockets.inherited.iter().filter(|(other, _)| other.port() == address.port()));
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(!previous.is_empty())?;
    previous.iter().try_for_each(|(_, other)| setsockopt(other, ReusePort, &true))?;
    let listener = socket.bind(address).and_then(|()| socket.listen(BACKLOG));
    previous.iter().try_for_each(|(_, other)| setsockopt(other, ReusePort, &false))?;
    let listener = listener?;
    setsockopt(&listener, ReusePort, &false)?;
    Ok(listener)
}

/// Duplicates all open sockets for the new process of a hot restart.
pub fn duplicate_all() -> io::Result<Vec<(SocketAddr, OwnedFd)>> {
    let sockets = sockets();
    sockets.open.iter().map(|(address, socket)| Ok((*address, socket.try_clone()?))).collect()
}

/// Stores the listening sockets inherited from the previous process in a hot restart, until a listener is opened on
/// their addresses.
pub fn inherit(from: Vec<(SocketAddr, OwnedFd)>) {
    sockets().inherited = from.into_iter().collect();
}

/// Closes the sockets inherited from the previous process in a hot restart that no listener uses.
pub fn close_inherited() {
    let unclaimed = std::mem::take(&mut sockets().inherited);
    drop(unclaimed);
}

/// Accepts connections with TCP_NODELAY. tonic's own setting does not apply to a supplied listener, and without it a
/// response of several frames waits 40 ms for the peer's delayed ACK.
pub fn incoming(listener: TcpListener) -> TcpIncoming {
    TcpIncoming::from(listener).with_nodelay(Some(true))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_connection_made_during_the_handoff_is_accepted_on_the_inherited_socket() {
        // The port must be free on all addresses, for the wildcard.
        let free = TcpListener::bind("0.0.0.0:0").await.unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], free.local_addr().unwrap().port()));
        drop(free);
        let (listener, guard) = listen(address).unwrap();
        let passed: Vec<_> = duplicate_all().unwrap().into_iter().filter(|(at, _)| *at == address).collect();
        drop((listener, guard));
        let _client = TcpStream::connect(address).await.unwrap();
        inherit(passed);
        let (listener, guard) = listen(address).unwrap();
        listener.accept().await.unwrap();
        let wildcard = SocketAddr::from(([0; 4], address.port()));
        assert!(listen(wildcard).is_err());
        inherit(duplicate_all().unwrap().into_iter().filter(|(at, _)| *at == address).collect());
        drop(listen(wildcard).expect("a reload may change the address to a wildcard"));
        close_inherited();
        drop((listener, guard));
        TcpStream::connect(address).await.unwrap_err();
    }
}
