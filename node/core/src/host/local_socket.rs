//! Unix sockets through which the processes of one node, and the CLI on its machine, reach each other.

use std::{
    fs, io,
    os::{
        fd::AsFd,
        linux::net::SocketAddrExt as _,
        unix::{fs::MetadataExt as _, net::SocketAddr},
    },
    path::Path,
};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use tokio::net::UnixListener;

/// Returns the address of a node's Unix socket in the abstract namespace, where sockets have no files and no
/// permissions (unix(7)). The address is derived from the device and inode of the node's data directory, so a node that
/// runs on a copy of the directory gets a different address.
pub fn address(data_dir: &Path, name: &str) -> io::Result<SocketAddr> {
    let directory = fs::metadata(data_dir)?;
    SocketAddr::from_abstract_name(format!("flotilla {name} {} {}", directory.dev(), directory.ino()))
}

pub fn listen(data_dir: &Path, name: &str) -> io::Result<UnixListener> {
    let listener = std::os::unix::net::UnixListener::bind_addr(&address(data_dir, name)?)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Fails unless the peer of the socket runs as root or as `user`.
pub fn check_peer_uid(stream: &impl AsFd, user: u32) -> io::Result<()> {
    let peer_uid = getsockopt(stream, PeerCredentials)?.uid();
    match peer_uid == 0 || peer_uid == user {
        true => Ok(()),
        false => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!("the peer runs as unauthorized user {peer_uid}"),
        )),
    }
}
