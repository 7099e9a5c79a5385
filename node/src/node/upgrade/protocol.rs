//! The protocol between the two processes of an upgrade: lines of JSON over a stream that the successor has as its
//! standard input. Sockets travel beside single bytes (unix(7), `SCM_RIGHTS`).
//!
//! The two may be of different versions: an unknown field is ignored, and a missing one has its default.
#![allow(unsafe_code, reason = "a descriptor that arrives is a number until somebody says that he owns it")]

use std::{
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

/// Most descriptors in one message; the kernel takes at most 253.
const FDS_PER_MESSAGE: usize = 128;
/// Longest line in bytes. That is far more than needed, because the first line gives only the size of the fleet.
const LINE_BYTES_MAX: usize = 4 << 20;
/// Largest size of an encoded fleet in bytes. A fleet of 10,000 apps has some tens of megabytes.
const FLEET_BYTES_MAX: usize = 1 << 30;

/// First message of the process that serves.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Hello {
    pub(super) version: String,
    /// Id of the node; 0 if it belongs to no cluster.
    pub(super) node: u64,
    /// Size of the fleet that is served in bytes, which follows in the form of snapshots.
    pub(super) fleet_bytes: usize,
    /// Number of traffic threads, which is also the number of sockets of each port.
    pub(super) workers: usize,
    /// Generations that serve as they should, as `APP/GENERATION`. They have to do as well in the successor.
    pub(super) well: Vec<String>,
    /// Id of the process that outlives the others and passes signals on, see `keep`; 0 if there is none.
    pub(super) keeper: i32,
    /// Whether the disk is full or failing. Then the successor may take over without opening the store.
    pub(super) disk_fails: bool,
}

/// Messages of the successor.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ChildMessage {
    /// The successor knows the format of the store, and begins to prepare what serves.
    Understands { version: String },
    /// Everything is prepared.
    Ready,
    /// The successor has the store, the sockets and the traffic.
    Serves,
    /// The successor gives up, and has changed nothing.
    Fails { why: String },
}

/// Last message of the process that serves, sent with all of its sockets after it has closed its store.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Handoff {
    /// Id of the node by now, as in [`Hello`].
    pub(super) node: u64,
    /// Size of the fleet in bytes that the node served last. It follows, before the sockets.
    pub(super) fleet_bytes: usize,
    /// Ports of apps with their number of sockets, in the order of the descriptors.
    pub(super) apps: Vec<(IpAddr, u16, usize)>,
    /// Ports of the node itself, with one socket each.
    pub(super) own: Vec<SocketAddr>,
}

/// One end of the stream between the two processes.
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

    /// Sets how long to wait for the other end before a call fails.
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
        // The line is read byte by byte, because what follows may come with descriptors.
        let mut byte = [0];
        while line.len() < LINE_BYTES_MAX {
            self.0.read_exact(&mut byte)?;
            if byte == *b"\n" {
                return Ok(serde_json::from_slice(&line)?);
            }
            line.extend(byte);
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "a line without end"))
    }

    pub(super) fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    pub(super) fn receive_bytes(&mut self, count: usize) -> io::Result<Vec<u8>> {
        if count > FLEET_BYTES_MAX {
            return Err(io::Error::other(format!("{count} bytes are no fleet")));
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
                    // SAFETY: the kernel has just made these descriptors for this process, and nobody else knows them.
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
