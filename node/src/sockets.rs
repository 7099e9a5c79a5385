//! Listening sockets of the node itself: its ports for peers and people, and those that balancers ask at.
//!
//! These sockets belong to the process, and a process that replaces it gets all of them: a client that connects in
//! between waits in the backlog of a socket that is never closed. The sockets of apps belong to the data plane.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    os::fd::{AsFd as _, OwnedFd},
    sync::{Mutex, MutexGuard, PoisonError},
};

use tokio::net::TcpListener;

/// Listening sockets, by the addresses that were asked for.
#[derive(Default)]
struct Sockets {
    /// Duplicates of the sockets in use.
    open: BTreeMap<SocketAddr, OwnedFd>,
    /// Sockets of the process before this one, on which nobody accepts yet.
    inherited: BTreeMap<SocketAddr, OwnedFd>,
}

static SOCKETS: Mutex<Sockets> = Mutex::new(Sockets { open: BTreeMap::new(), inherited: BTreeMap::new() });

fn sockets() -> MutexGuard<'static, Sockets> {
    SOCKETS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An open port that would be passed on. It closes when both this value and its listener are dropped.
pub(crate) struct SocketGuard(SocketAddr);

impl SocketGuard {
    /// Holds the port open while `serving` runs.
    pub(crate) async fn hold_during<T>(self, serving: impl Future<Output = T>) -> T {
        serving.await
    }
}

impl Drop for SocketGuard {
    fn drop(&mut self) {
        sockets().open.remove(&self.0);
    }
}

/// Listens on an address, with the inherited socket if there is one.
pub(crate) async fn listen(address: SocketAddr) -> io::Result<(TcpListener, SocketGuard)> {
    let inherited = sockets().inherited.remove(&address);
    let listener = match inherited {
        Some(socket) => {
            let listener = std::net::TcpListener::from(socket);
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)?
        }
        None => TcpListener::bind(address).await?,
    };
    let duplicate = listener.as_fd().try_clone_to_owned()?;
    sockets().open.insert(address, duplicate);
    Ok((listener, SocketGuard(address)))
}

/// Duplicates of all open sockets, for the process that takes over.
pub(crate) fn duplicate_all() -> io::Result<Vec<(SocketAddr, OwnedFd)>> {
    let sockets = sockets();
    sockets.open.iter().map(|(address, socket)| Ok((*address, socket.try_clone()?))).collect()
}

/// Keeps sockets for the parts of the node that will listen at these addresses.
pub(crate) fn inherit(from: Vec<(SocketAddr, OwnedFd)>) {
    sockets().inherited = from.into_iter().collect();
}

/// Closes the inherited sockets that nobody has asked for.
pub(crate) fn close_inherited() {
    let unclaimed = std::mem::take(&mut sockets().inherited);
    drop(unclaimed);
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_connection_made_during_the_handoff_is_accepted_on_the_inherited_socket() {
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = free.local_addr().unwrap();
        drop(free);
        let (listener, guard) = listen(address).await.unwrap();
        let passed: Vec<_> = duplicate_all().unwrap().into_iter().filter(|(at, _)| *at == address).collect();
        drop((listener, guard));
        let _client = TcpStream::connect(address).await.unwrap();
        inherit(passed);
        let (listener, guard) = listen(address).await.unwrap();
        listener.accept().await.unwrap();
        drop((listener, guard));
        TcpStream::connect(address).await.unwrap_err();
    }
}
