//! Finds the client of a connection: its sender, or the client that a trusted proxy names in a PROXY header.

use std::{cell::Cell, io, mem::MaybeUninit, pin::pin, time::Duration};

use bytes::BytesMut;
use socket2::SockRef;
use tokio::{io::Interest, net::TcpStream};

use super::{Refused, Visitor};
use crate::{
    accept::{
        admission::Ticket,
        proxy_protocol::{self, Header, Malformed, Parsed},
    },
    config::ProxyProtocol,
    serving::generation::LocalServing,
    worker::{
        Worker,
        clock::{Expired, Timer},
    },
};

/// Number of bytes that decide whether a PROXY header begins: the length of the longer signature, that of version 2.
const MARK_BYTES: usize = 12;
/// Pause before looking again at fewer bytes than that. Only somebody who types sends so few at once.
const PAUSE: Duration = Duration::from_millis(5);

/// Takes a ticket for the connection, and reads the PROXY header if there may be one.
pub(super) async fn identify(
    worker: &Worker,
    timer: &Timer,
    serving: &LocalServing,
    stream: &TcpStream,
    client: &mut Visitor,
) -> Result<Ticket, Refused> {
    if worker.shared.overload.is_on() {
        return Err(Refused::Overload);
    }
    let admission = &worker.shared.admission;
    let proxy = serving.serving.edge.as_ref().map_or(ProxyProtocol::Off, |edge| edge.proxy);
    if !serving.serving.trusts(client.peer.ip()) {
        return match proxy {
            ProxyProtocol::Off | ProxyProtocol::Accept => Ok(admission.admit(client.peer.ip())?),
            ProxyProtocol::Require => Err(Refused::ProxyHeader),
        };
    }
    // The connection is not counted for the address of the proxy, which has many clients.
    let mut ticket = admission.enter()?;
    let is_optional = match proxy {
        ProxyProtocol::Off => return Ok(ticket),
        ProxyProtocol::Accept => true,
        ProxyProtocol::Require => false,
    };
    let until = worker.clock.after(worker.shared.early.proxy_header_timeout);
    let has_spoken = Cell::new(false);
    let mut reading = pin!(read(stream, is_optional, &has_spoken));
    let mut result = worker.clock.within(timer, until, &mut reading).await;
    // After a stall of this process, the deadline may come before the news that the header has long arrived.
    if matches!(result, Err(Expired::Deadline)) && !has_spoken.get() && has_bytes(stream) {
        let until = worker.clock.after(worker.shared.early.proxy_header_timeout);
        result = worker.clock.within(timer, until, reading).await;
    }
    let header = match result {
        Ok(Ok(Some(header))) => header,
        Ok(Ok(None)) => return Ok(ticket),
        Ok(Err(error)) => {
            tracing::debug!(peer = %client.peer, %error, "PROXY header");
            let is_wrong = error.kind() == io::ErrorKind::InvalidData;
            return Err(if is_wrong { Refused::ProxyHeader } else { Refused::Gone });
        }
        // The client waits for the server to speak first, so there is no header.
        Err(Expired::Deadline) if is_optional && !has_spoken.get() => return Ok(ticket),
        Err(Expired::Deadline) => {
            worker.limits.proxy_header_timeout.one();
            return Err(Refused::ProxyHeader);
        }
        Err(Expired::Cut) => return Err(Refused::ProxyHeader),
    };
    if let Some((from, to)) = header.addresses {
        client.peer = from;
        client.local = Some(to);
    }
    client.tlvs = header.tlvs;
    if !serving.serving.trusts(client.peer.ip()) {
        ticket.attribute(client.peer.ip())?;
    }
    Ok(ticket)
}

/// Asks the kernel whether there are bytes to read.
fn has_bytes(stream: &TcpStream) -> bool {
    SockRef::from(stream).peek(&mut [MaybeUninit::uninit()]).is_ok_and(|count| count > 0)
}

/// Takes the header off the stream, and not a byte more: the rest is read elsewhere or by the kernel. `None`: there is
/// no header, and nothing was taken.
async fn read(stream: &TcpStream, is_optional: bool, has_spoken: &Cell<bool>) -> io::Result<Option<Header>> {
    let mut header = BytesMut::zeroed(proxy_protocol::HEADER_BYTES_MAX);
    let mut taken = 0;
    loop {
        let seen = taken + stream.peek(&mut header[taken..]).await?;
        if seen == taken {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        has_spoken.set(true);
        let parsed = match proxy_protocol::parse(&header[..seen]) {
            Err(Malformed::NotOne) if is_optional && taken == 0 => return Ok(None),
            parsed => parsed.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?,
        };
        let (header_is, take) = match parsed {
            Parsed::Complete(header, length) => (Some(header), length),
            Parsed::Incomplete if is_optional && seen < MARK_BYTES => {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            // All bytes belong to the header. They are taken off, so that the next `peek` waits for more.
            Parsed::Incomplete => (None, seen),
        };
        while taken < take {
            match stream.try_read(&mut header[taken..take]) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(n) => taken += n,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    stream.ready(Interest::READABLE).await?;
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(header) = header_is {
            return Ok(Some(header));
        }
    }
}
