//! The protocol between the old and the new process of a binary upgrade: JSON lines over a Unix stream socket that is
//! the new process's standard input. Sockets are passed as `SCM_RIGHTS` ancillary data on one-byte messages (unix(7)).
//!
//! The two processes may be of different versions: unknown fields are ignored, and missing ones get their default.
#![allow(unsafe_code, reason = "taking ownership of a received file descriptor needs `from_raw_fd`")]

use std::{
    collections::BTreeSet,
    io::{self, IoSlice, IoSliceMut, Read as _, Write as _},
    net::{IpAddr, SocketAddr},
    os::{
        fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd},
        unix::net::UnixStream,
    },
    time::Duration,
};

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::cluster::ticket_keys::KeySet;

/// Maximum number of file descriptors in one message; the kernel allows at most 253.
const FDS_PER_MESSAGE: usize = 128;
/// Maximum length of a JSON line between the two processes of a binary upgrade, in bytes. That is far more than needed,
/// because the cluster state is sent separately.
const LINE_BYTES_MAX: usize = 4 << 20;
/// Keeps a [`Hello`] well below that. Further endpoints start unchecked in the new process.
pub(super) const HEALTHY_ENDPOINTS_MAX: usize = 1 << 15;
/// Maximum size of an encoded cluster state, in bytes. A cluster of 10,000 apps takes tens of megabytes.
const FLEET_BYTES_MAX: usize = 1 << 30;

/// The first message that the old process sends to the new one in a binary upgrade.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Hello {
    pub(super) version: String,
    /// Id of the node whose binary is being upgraded; 0 if it belongs to no cluster.
    pub(super) node: u64,
    /// Size in bytes of the cluster state that the node serves. In a binary upgrade, that state is sent to the new
    /// process after this message, in the Raft snapshot encoding.
    pub(super) fleet_bytes: usize,
    /// Number of proxy worker threads, which is also the number of listening sockets per port.
    pub(super) workers: usize,
    /// The config generations that are healthy in the old process of a binary upgrade, as `APP/GENERATION`. They must
    /// also become ready in the new process.
    pub(super) well: Vec<String>,
    /// All that serve, healthy or not. The new process must be able to load them.
    pub(super) serving: BTreeSet<String>,
    /// See [`flotilla_proxy::Proxy::certificate_files`].
    pub(super) certificate_files: BTreeSet<String>,
    /// See [`flotilla_proxy::Proxy::healthy_endpoints`].
    pub(super) healthy_endpoints: Vec<u64>,
    /// See [`flotilla_proxy::Proxy::memory_footprint`].
    pub(super) memory_footprint: (u64, u64),
    /// Process id of the node's supervisor process, which stays running across binary upgrades and forwards signals to
    /// the node; 0 if there is none.
    pub(super) keeper: i32,
    /// Whether the data disk is full or failing. If so, the new process of a binary upgrade may take over without
    /// opening the Raft store.
    pub(super) disk_fails: bool,
    /// Whether [`ChildMessage::Understands`] is followed by a socket that carries the shared data of filters.
    pub(super) has_filter_data: bool,
    /// Always true. A new process of version 0.5 sends [`ChildMessage::Unready`] only if it is set.
    pub(super) rechecks: bool,
}

/// A message from the new process to the old one during a binary upgrade.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ChildMessage {
    /// Message from the new process of a binary upgrade to the old one: it supports the Raft store's format, and is
    /// starting to load the app configurations that the old process serves.
    Understands {
        version: String,
        /// When an old process of version 0.5 closes its sessions. Later ones keep them, and ignore this.
        reload_drain: Option<Duration>,
        /// The number in the new settings.
        workers: Option<usize>,
        /// Always true. An old process of version 0.5 sends its authentication state and filter data only if it is set.
        #[serde(default)]
        reads_auth_state: bool,
    },
    /// These of [`Hello::well`] fail their checks or probes. The old process responds with those that fail there too.
    Unready { generations: BTreeSet<String> },
    /// The new process of a binary upgrade has loaded all app configurations, and is ready to take over traffic from
    /// the old process.
    Ready,
    /// The new process of a binary upgrade has taken over the Raft store and the listening sockets, and is serving
    /// traffic.
    Serves,
    /// The new process of a binary upgrade has failed to take over, and has changed nothing.
    Fails { why: String },
}

/// The last message from the old process of a binary upgrade, sent with all its listening sockets after it has closed
/// its Raft store.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Handoff {
    /// The node's id at the time of the handoff in a binary upgrade. The old process also sends the id earlier, in the
    /// [`Hello`] message.
    pub(super) node: u64,
    /// Size in bytes of the encoded cluster state that the old process of a binary upgrade was last serving. The old
    /// process sends that state to the new one after this message, and before the listening sockets.
    pub(super) fleet_bytes: usize,
    /// Listening addresses of apps, each with its number of sockets. In a binary upgrade, their file descriptors are
    /// passed to the new process in this order.
    pub(super) apps: Vec<(IpAddr, u16, usize)>,
    /// The addresses of the node's own listeners, as opposed to those of apps. One socket for each is passed to the new
    /// process in a binary upgrade.
    pub(super) own: Vec<SocketAddr>,
    /// The TLS session ticket keys, passed on in a binary upgrade so that the new process can resume the TLS sessions
    /// of the old one.
    pub(super) ticket_keys: KeySet,
    /// Size in bytes of the proxy's authentication state, which follows the cluster state.
    pub(super) auth_bytes: usize,
}

/// One end of the Unix socket between the old and the new process of a binary upgrade.
#[derive(Debug)]
pub(super) struct IpcChannel(UnixStream);

impl IpcChannel {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self(stream)
    }

    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (local, remote) = UnixStream::pair()?;
        Ok((Self(local), remote.into()))
    }

    /// Sets the read and write timeout of the socket between the two processes of a binary upgrade.
    pub(super) fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.0.set_read_timeout(Some(timeout))?;
        self.0.set_write_timeout(Some(timeout))
    }

    pub(super) fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.0.write_all(&line)
    }

    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = Vec::new();
        // Read byte by byte, because the following bytes may carry file descriptors.
        let mut byte = [0];
        while line.len() < LINE_BYTES_MAX {
            self.0.read_exact(&mut byte)?;
            if byte == *b"\n" {
                return Ok(serde_json::from_slice(&line)?);
            }
            line.extend(byte);
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "message is too long"))
    }

    pub(super) fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    pub(super) fn receive_bytes(&mut self, count: usize) -> io::Result<Vec<u8>> {
        if count > FLEET_BYTES_MAX {
            return Err(io::Error::other(format!("the fleet state is too large: {count} bytes")));
        }
        let mut bytes = vec![0; count];
        self.0.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn send_sockets(&mut self, sockets: &[OwnedFd]) -> io::Result<()> {
        for chunk in sockets.chunks(FDS_PER_MESSAGE) {
            let fds: Vec<RawFd> = chunk.iter().map(|socket| socket.as_raw_fd()).collect();
            let control = [ControlMessage::ScmRights(&fds)];
            sendmsg::<()>(self.0.as_raw_fd(), &[IoSlice::new(b".")], &control, MsgFlags::empty(), None)?;
        }
        Ok(())
    }

    pub(super) fn receive_sockets(&mut self, count: usize) -> io::Result<Vec<OwnedFd>> {
        let mut sockets = Vec::new();
        while sockets.len() < count {
            let mut byte = [0];
            let mut space = nix::cmsg_space!([RawFd; FDS_PER_MESSAGE]);
            let (stream, flags) = (self.0.as_raw_fd(), MsgFlags::MSG_CMSG_CLOEXEC);
            let mut buffers = [IoSliceMut::new(&mut byte)];
            let message = recvmsg::<()>(stream, &mut buffers, Some(&mut space), flags)?;
            let before = sockets.len();
            for control in message.cmsgs()? {
                if let ControlMessageOwned::ScmRights(fds) = control {
                    // SAFETY: the kernel has just created these descriptors for this process, and nothing else owns them.
                    sockets.extend(fds.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
                }
            }
            if sockets.len() == before {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(sockets)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn sockets_arrive_in_order_between_messages() {
        let (mut local, remote) = IpcChannel::pair().unwrap();
        let mut remote = IpcChannel::new(remote.into());
        let listeners: Vec<_> =
            (0..FDS_PER_MESSAGE + 3).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let addresses: Vec<_> = listeners.iter().map(|listener| listener.local_addr().unwrap()).collect();
        let sender = std::thread::spawn(move || {
            let sockets: Vec<OwnedFd> = listeners.into_iter().map(Into::into).collect();
            local.send(&ChildMessage::Serves).unwrap();
            local.send_sockets(&sockets).unwrap();
            local.send(&ChildMessage::Fails { why: "no\nreason".to_owned() }).unwrap();
        });
        assert_eq!(remote.receive::<ChildMessage>().unwrap(), ChildMessage::Serves);
        let sockets = remote.receive_sockets(addresses.len()).unwrap();
        let arrived: Vec<_> =
            sockets.into_iter().map(|socket| TcpListener::from(socket).local_addr().unwrap()).collect();
        assert_eq!(arrived, addresses);
        assert_eq!(
            remote.receive::<ChildMessage>().unwrap(),
            ChildMessage::Fails { why: "no\nreason".to_owned() }
        );
        sender.join().unwrap();
        assert_eq!(remote.receive::<ChildMessage>().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
