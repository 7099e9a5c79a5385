//! Determines the client address of a connection: the socket's peer, or the address in a trusted proxy's PROXY header.

use std::{cell::Cell, io, mem::MaybeUninit, pin::pin, time::Duration};

use bytes::BytesMut;
use flotilla_net::{
    proxy_protocol::{self, Header, ParseError, ParseOutcome},
    runtime::clock::{Expiry, Timer},
};
use flotilla_spec::ProxyMode;
use socket2::SockRef;
use tokio::{io::Interest, net::TcpStream};

use super::RejectReason;
use crate::{
    limit::admission::ConnectionPermit,
    worker::{Worker, connection_info::DownstreamInfo, generation::WorkerConfig},
};

/// Number of bytes needed to detect a PROXY header: the length of the longer signature, that of version 2.
const SIGNATURE_BYTES: usize = 12;
/// Delay before peeking again at a connection that has sent only part of the PROXY protocol signature. Only interactive
/// clients send so few bytes at once.
const PEEK_INTERVAL: Duration = Duration::from_millis(5);

/// Admits an accepted connection under the node's connection limits, and reads its PROXY protocol header if the port
/// accepts one from this peer.
pub(super) async fn identify_client(
    worker: &Worker,
    timer: &Timer,
    worker_config: &WorkerConfig,
    stream: &TcpStream,
    client: &mut DownstreamInfo,
) -> Result<ConnectionPermit, RejectReason> {
    if worker.shared.overload.is_shedding() {
        return Err(RejectReason::Overload);
    }
    let admission = &worker.shared.admission;
    let proxy = worker_config
        .shared
        .listener_filters
        .as_ref()
        .map_or(ProxyMode::Off, |filters| filters.proxy_protocol);
    let is_trusted = worker_config.shared.trusts_proxy_header(client.peer.ip());
    // A header from an unlisted sender closes the connection. Waiting for one would delay the other clients where the
    // server may speak first, so there the session looks at the first bytes instead.
    let client_speaks_first = worker_config.shared.protocol.is_http() || worker_config.shared.tls().is_some();
    let is_unlisted = !is_trusted
        && proxy == ProxyMode::Accept
        && (client_speaks_first || admission.is_balancer(client.peer.ip()));
    let mut permit = match (is_trusted, proxy) {
        // A trusted proxy carries many clients, so it is exempt from the per-source limit.
        (true, _) => admission.admit_without_source()?,
        (false, ProxyMode::Off | ProxyMode::Accept) => admission.admit(client.peer.ip())?,
        (false, ProxyMode::Require) => return Err(RejectReason::ProxyHeader),
    };
    permit.descriptors_left = worker.descriptors.room_above(stream);
    if !is_trusted && !is_unlisted {
        client.may_send_header = proxy == ProxyMode::Accept;
        return Ok(permit);
    }
    let is_optional = match proxy {
        ProxyMode::Off => return Ok(permit),
        ProxyMode::Accept => true,
        ProxyMode::Require => false,
    };
    let deadline = worker.clock.after(worker.shared.handshake_limits.proxy_header_timeout);
    let has_sent_data = Cell::new(false);
    let mut reading = pin!(read_header(stream, is_optional, &has_sent_data));
    let mut result = worker.clock.timeout_at(timer, deadline, &mut reading).await;
    // After this process has stalled, the timer may fire before the readiness event of a header that arrived in time.
    if matches!(result, Err(Expiry::Deadline)) && !has_sent_data.get() && has_bytes(stream) {
        let deadline = worker.clock.after(worker.shared.handshake_limits.proxy_header_timeout);
        result = worker.clock.timeout_at(timer, deadline, &mut reading).await;
    }
    // If the client speaks first, silence does not prove that there is no header. A late one would be read as its data.
    if matches!(result, Err(Expiry::Deadline))
        && !has_sent_data.get()
        && is_optional
        && is_trusted
        && client_speaks_first
    {
        let deadline = worker.clock.after(worker_config.local.generation.config.timeouts.request_header);
        let late = worker.clock.timeout_at(timer, deadline, reading).await;
        result = Ok(late.map_err(|_| RejectReason::ClientClosed)?);
    }
    let header = match result {
        Ok(Ok(Some(header))) => header,
        Ok(Ok(None)) => return Ok(permit),
        Ok(Err(error)) => {
            tracing::debug!(peer = %client.peer, %error, "failed to read the PROXY header");
            let is_malformed = error.kind() == io::ErrorKind::InvalidData;
            return Err(if is_malformed { RejectReason::ProxyHeader } else { RejectReason::ClientClosed });
        }
        // The client waits for the server to speak first, so there is no header.
        Err(Expiry::Deadline) if is_optional && !has_sent_data.get() => {
            client.may_send_header = !client_speaks_first;
            return Ok(permit);
        }
        Err(Expiry::Deadline) => {
            worker.limit_metrics.proxy_header_timeout.inc();
            return Err(RejectReason::ProxyHeader);
        }
        Err(Expiry::Aborted) => return Err(RejectReason::ProxyHeader),
    };
    if is_unlisted {
        if admission.may_warn(worker.clock.now()) {
            let (address, app) =
                (client.peer.ip().to_canonical(), &worker_config.local.generation.config.app);
            tracing::warn!(%address, %app, "rejected the PROXY header of a peer that is not in `trusted_proxies`");
        }
        return Err(RejectReason::ProxyHeader);
    }
    if let Some(filters) = &worker_config.shared.listener_filters {
        filters.record_header();
    }
    if let Some((from, to)) = header.addresses {
        client.peer = from;
        client.local = Some(to);
    }
    client.tlvs = header.tlvs;
    if !worker_config.shared.trusts(client.peer.ip()) {
        permit.assign_source(client.peer.ip())?;
    }
    Ok(permit)
}

/// Whether the socket has bytes to read, according to the kernel rather than the runtime's readiness state.
fn has_bytes(stream: &TcpStream) -> bool {
    SockRef::from(stream).peek(&mut [MaybeUninit::uninit()]).is_ok_and(|count| count > 0)
}

/// Consumes exactly the PROXY header from the stream, because the data after it is read elsewhere or spliced by the
/// kernel. `None` if there is no header; nothing is consumed then.
async fn read_header(
    stream: &TcpStream,
    is_optional: bool,
    has_sent_data: &Cell<bool>,
) -> io::Result<Option<Header>> {
    let mut header = BytesMut::zeroed(proxy_protocol::HEADER_BYTES_MAX);
    let mut taken = 0;
    loop {
        let available = taken + stream.peek(&mut header[taken..]).await?;
        if available == taken {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        has_sent_data.set(true);
        let parsed = match proxy_protocol::parse(&header[..available]) {
            Err(ParseError::NoSignature) if is_optional && taken == 0 => return Ok(None),
            parsed => parsed.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?,
        };
        let (complete, take) = match parsed {
            ParseOutcome::Complete(header, length) => (Some(header), length),
            ParseOutcome::Incomplete if is_optional && available < SIGNATURE_BYTES => {
                tokio::time::sleep(PEEK_INTERVAL).await;
                continue;
            }
            // All bytes belong to the header. Consume them, so that the next `peek` waits for more.
            ParseOutcome::Incomplete => (None, available),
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
        if let Some(header) = complete {
            return Ok(Some(header));
        }
    }
}
