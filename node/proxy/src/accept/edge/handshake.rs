//! The TLS handshake with a client, and the look at a hello that is passed on.

use std::{fmt, io, rc::Rc};

use bytes::{Bytes, BytesMut};
use rustls::{HandshakeKind, ProtocolVersion};
use tokio::net::TcpStream;
use tokio_rustls::StartHandshake;

use super::{
    TlsSession, Visitor,
    entry::{enter, turn_away},
    hello,
};
use crate::{
    accept::{
        admission::Ticket,
        client_hello::{self, Peeked},
    },
    config::{Protocol, TlsVersion},
    metrics::TlsCells,
    port::{LocalPort, LocalTenant, ServerName},
    serving::{
        generation::LocalServing,
        session::{Admitted, End},
    },
    tcp::stream::Stream,
    tls::{
        client::TlsClient,
        failure::{Failure, Reason},
    },
    worker::{
        Worker,
        clock::{Expired, Timer},
    },
};

/// The TLS hello of a client whose session is passed on.
pub(super) struct Hello {
    pub(super) name: Option<String>,
    /// All bytes that were read so far.
    pub(super) read: Bytes,
}

/// The reason why there is no hello.
pub(super) struct NoHello {
    pub(super) end: End,
    pub(super) read: Bytes,
    /// Whether the client is still connected, and has sent something else or nothing.
    pub(super) is_open: bool,
}

pub(super) async fn look_for_name(
    worker: &Worker,
    timer: &Timer,
    stream: &TcpStream,
) -> Result<Hello, NoHello> {
    let mut read = BytesMut::zeroed(client_hello::HELLO_BYTES_MAX);
    let mut length = 0;
    let look = async {
        loop {
            stream.readable().await?;
            match stream.try_read(&mut read[length..]) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(n) => length += n,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(error) => return Err(error),
            }
            match client_hello::peek(&read[..length]) {
                Ok(Peeked::Incomplete) => {}
                Ok(Peeked::Name(name)) => return Ok(name),
                Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            }
        }
    };
    let until = worker.clock.after(worker.shared.early.hello_timeout);
    let found = worker.clock.within(timer, until, Box::pin(look)).await;
    let read = Bytes::copy_from_slice(&read[..length]);
    match found {
        Ok(Ok(name)) => Ok(Hello { name, read }),
        Ok(Err(error)) => {
            tracing::debug!(%error, "client hello");
            Err(NoHello { end: End::Reset, read, is_open: error.kind() == io::ErrorKind::InvalidData })
        }
        Err(expired) => {
            if expired == Expired::Deadline {
                worker.limits.tls_handshake_timeout.one();
            }
            Err(NoHello { end: expired.into(), read, is_open: expired == Expired::Deadline })
        }
    }
}

/// The result of a successful handshake.
pub(super) struct Agreed {
    pub(super) tenant: Rc<LocalTenant>,
    pub(super) serving: Rc<LocalServing>,
    pub(super) stream: Stream,
    pub(super) tls: TlsSession,
    pub(super) tls_client: Rc<TlsClient>,
    pub(super) admitted: Admitted,
}

/// A connection before its handshake.
pub(crate) enum Entry {
    Admitted(Admitted),
    /// A connection to a shared port: its server name will tell the app.
    Ticket(Ticket),
}

/// Does the TLS handshake. `first` is what the port serves, or any one of the apps that share it. `None`: the handshake
/// failed, which is counted.
pub(super) async fn shake_hands(
    worker: &Worker,
    timer: &Timer,
    port: &Rc<LocalPort>,
    first: &LocalServing,
    client: &Visitor,
    stream: TcpStream,
    entry: Entry,
) -> Option<Agreed> {
    let until = worker.clock.after(first.local.generation.config.timeouts.tls_handshake);
    let cells: &TlsCells = first.tls.as_ref().expect("made with the edge");
    let mut progress = Progress { entry: Some(entry), server_name: None, serving: None };
    // The future is boxed, so that nothing of the handshake stays in the task of a session that lives for days.
    let agree = Box::pin(agree(worker, port, first, client, stream, &mut progress));
    let result = worker.clock.within(timer, until, agree).await;
    let Progress { entry, server_name, serving } = progress;
    // Until the hello has named an app, failures count for any one of the port.
    let app = serving.as_deref().unwrap_or(first);
    let cells = app.tls.as_deref().unwrap_or(cells);
    let record = |reason, error: &dyn fmt::Display| {
        let (app, server_name) = (&app.local.generation.config.app, server_name.as_deref());
        let failure = Failure { app, client: client.peer, server_name, reason, error };
        worker.handshake_failures.record(worker.clock.now(), &failure);
    };
    let end = match result {
        Ok(Ok((tenant, stream, tls, tls_client))) => {
            match tls.version {
                Some(TlsVersion::V13) => cells.ok_v13.one(),
                Some(TlsVersion::V12) | None => cells.ok_v12.one(),
            }
            let (Some(Entry::Admitted(admitted)), Some(serving)) = (entry, serving) else { return None };
            let tls = TlsSession { name: server_name, ..tls };
            return Some(Agreed { tenant, serving, stream, tls, tls_client, admitted });
        }
        Ok(Err(Stopped::Failed(error))) => {
            record(Reason::of(&error), &error);
            cells.failed.one();
            // A client that only checks whether the port is open sends nothing that could be wrong.
            if let (io::ErrorKind::InvalidData, Some(tally)) = (error.kind(), &app.tally) {
                tally.rejected();
            }
            End::Reset
        }
        Ok(Err(Stopped::UnknownName)) => {
            record(Reason::UnknownServerName, &"no app on this port has the name");
            cells.failed.one();
            End::Reset
        }
        Ok(Err(Stopped::Elsewhere)) => End::Reset,
        Err(expired) => {
            record(Reason::Timeout, &"the client did not finish in time");
            cells.timeout.one();
            worker.limits.tls_handshake_timeout.one();
            expired.into()
        }
    };
    if let Some(Entry::Admitted(mut admitted)) = entry {
        admitted.end(end);
    }
    None
}

/// What a handshake has found out so far.
struct Progress {
    entry: Option<Entry>,
    server_name: Option<String>,
    serving: Option<Rc<LocalServing>>,
}

/// Why a handshake led to no session.
enum Stopped {
    Failed(io::Error),
    UnknownName,
    /// The connection was an ACME challenge, or was refused by a rule that counts it.
    Elsewhere,
}

impl From<io::Error> for Stopped {
    fn from(error: io::Error) -> Stopped {
        Stopped::Failed(error)
    }
}

async fn agree(
    worker: &Worker,
    port: &Rc<LocalPort>,
    first: &LocalServing,
    client: &Visitor,
    stream: TcpStream,
    progress: &mut Progress,
) -> Result<(Rc<LocalTenant>, Stream, TlsSession, Rc<TlsClient>), Stopped> {
    let accepted = hello::read(&stream, first.serving.protocol == Protocol::Http).await?;
    let hello = StartHandshake::from_parts(accepted, stream);
    progress.server_name = hello.client_hello().server_name().map(str::to_owned);
    if let Some(settings) = worker.shared.proofs.settings(&hello.client_hello()) {
        // The certificate is the answer, and nothing follows it (RFC 8737 §3).
        hello.into_stream(settings).await?;
        return Err(Stopped::Elsewhere);
    }
    let local = || Some(client.local.or_else(|| hello.io.local_addr().ok())?.ip());
    let name = ServerName::new(progress.server_name.as_deref(), local);
    let Some(tenant) = port.for_handshake(name) else {
        worker.limits.unclaimed.one();
        deny_name(&hello.io);
        return Err(Stopped::UnknownName);
    };
    let serving = progress.serving.insert(tenant.choose(worker, client.asker(worker, first)));
    let settings = serving.serving.tls().ok_or(Stopped::UnknownName)?.current();
    progress.entry = match progress.entry.take() {
        Some(Entry::Ticket(ticket)) => match enter(&tenant, serving, ticket, client.peer) {
            Ok(admitted) => Some(Entry::Admitted(admitted)),
            Err(refused) => {
                turn_away(worker, serving, &hello.io, client.peer, refused);
                return Err(Stopped::Elsewhere);
            }
        },
        admitted => admitted,
    };
    let stream = hello.into_stream(settings.server(name.address())).await?;
    let (_, session) = stream.get_ref();
    let version = match session.protocol_version() {
        Some(ProtocolVersion::TLSv1_3) => TlsVersion::V13,
        Some(_) | None => TlsVersion::V12,
    };
    let chain = session.peer_certificates().unwrap_or_default().to_vec();
    // A ticket may outlive the certificate that it vouches for.
    if !chain.is_empty() && session.handshake_kind() == Some(HandshakeKind::Resumed) {
        settings.policy.verify(&chain).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    }
    let peer_certificate = chain.first().map(|leaf| leaf.as_ref().into());
    let tls_client = TlsClient::register(worker, &tenant.tenant, &settings.policy, version, chain);
    let about = TlsSession {
        alpn: session.alpn_protocol().map(<[u8]>::to_vec),
        version: Some(version),
        name: None,
        peer_certificate,
    };
    Ok((tenant, Stream::Tls(Box::new(stream.into())), about, tls_client))
}

/// Tells the client that no app here has the name it asked for, with the fatal alert 112 (RFC 6066 §3). Best effort: a
/// few bytes in an empty send buffer.
pub(super) fn deny_name(stream: &TcpStream) {
    const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];
    let _unheard = stream.try_write(&UNRECOGNIZED_NAME);
}
