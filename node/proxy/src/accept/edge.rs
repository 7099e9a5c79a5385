//! The steps between accept and the protocol: who may come in, who the client really is, and TLS.
//!
//! A listener that needs none of these steps pays one comparison per connection. Every wait here has a deadline, and a
//! connection that waits keeps its ticket like every other one.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
    pin::Pin,
    rc::Rc,
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use rustls::ProtocolVersion;
use tokio::net::TcpStream;
use tokio_rustls::StartHandshake;

use crate::{
    accept::{
        access::{Access, Networks},
        admission::{Full, Sources, Ticket},
        client_hello::{self, Peeked},
        proxy_protocol,
    },
    config::{AppConfig, PortConfig, Protocol, ProxyProtocol, TlsVersion},
    http::{self, headers::Seen},
    metrics::TlsCells,
    port::{At, LocalPort, LocalTenant},
    serving::{
        generation::LocalServing,
        session::{Admitted, End, reset_on_close},
        split::{Asker, Whose},
    },
    tcp::{self, Before, socket::Socket, stream::Stream},
    tls::Tls,
    worker::{
        Worker,
        clock::{Expired, Timer},
    },
};

mod hello;
mod identify;

use identify::identify;

/// Work that a port does before the protocol begins. A port that needs none of it has no `Edge`.
pub(crate) struct Edge {
    pub(crate) tls: Option<Arc<Tls>>,
    proxy: ProxyProtocol,
    /// Proxies that are trusted to name their clients, in a PROXY header or in the fields of a request.
    pub(crate) trusted: Networks,
    /// Whether routes choose by server name, so that the hello of a client is read although TLS ends elsewhere.
    routes_by_name: bool,
}

impl Edge {
    /// Compiles the settings of a port; `None` if nothing has to be done there. `before` is the same port in other
    /// generations of the app, whose TLS settings are used again if they are equal.
    pub(crate) fn compile(
        port: &PortConfig,
        routes_by_name: bool,
        before: Option<&Arc<Edge>>,
    ) -> Result<Option<Arc<Edge>>, String> {
        let before_tls = before.and_then(|edge| edge.tls.as_ref());
        let tls = match (&port.tls, before_tls) {
            (None, _) => None,
            (Some(config), Some(known)) if known.config == *config => Some(Arc::clone(known)),
            (Some(config), known) => {
                let tls = Tls::load(config, known.map(|known| &**known));
                Some(Arc::new(tls.map_err(|error| format!("port {}: {error}", port.port))?))
            }
        };
        let (proxy, trusted) = (port.proxy_protocol, Networks::new(&port.trusted_proxies));
        let has_work = tls.is_some() || !trusted.is_empty() || routes_by_name;
        Ok(has_work.then(|| Arc::new(Edge { tls, proxy, trusted, routes_by_name })))
    }
}

/// Rules of an app for its clients: allowed addresses, and connections per client.
pub(crate) struct EntryRules {
    access: Option<Access>,
    /// Open connections by client, over all generations of the app, and the largest number for each.
    sources: Option<(Arc<Sources>, usize)>,
}

impl EntryRules {
    /// Compiles the rules; `None` if the app has none. `sources` is created by the first generation that limits
    /// connections per client.
    pub(crate) fn compile(app: &AppConfig, sources: &mut Option<Arc<Sources>>) -> Option<Arc<EntryRules>> {
        let access = Access::new(&app.access.allow, &app.access.deny);
        let max = app.limits.max_connections_per_source;
        let sources = (max > 0).then(|| (Arc::clone(sources.get_or_insert_default()), max));
        (access.is_some() || sources.is_some()).then(|| Arc::new(EntryRules { access, sources }))
    }
}

/// Facts about a client before the protocol begins.
#[derive(Clone, Debug)]
pub(crate) struct Visitor {
    /// Address of the client, as a trusted proxy named it if there is one.
    pub(crate) peer: SocketAddr,
    /// Address that the client connected to, as a trusted proxy named it.
    pub(crate) local: Option<SocketAddr>,
    /// Further fields (TLVs) of the PROXY header.
    pub(crate) tlvs: Bytes,
    pub(crate) tls: Option<TlsSession>,
}

/// The result of a TLS handshake.
#[derive(Clone, Debug)]
pub(crate) struct TlsSession {
    pub(crate) alpn: Option<Vec<u8>>,
    pub(crate) version: Option<TlsVersion>,
    /// Server name that the client asked for.
    pub(crate) name: Option<String>,
}

impl Visitor {
    pub(crate) fn new(peer: SocketAddr) -> Visitor {
        Visitor { peer, local: None, tlvs: Bytes::new(), tls: None }
    }

    fn asker(&self, worker: &Worker, serving: &LocalServing) -> Asker {
        let asker = peer(worker, self.peer);
        let whose = match asker.whose {
            _ if serving.serving.trusts(self.peer.ip()) => Whose::Balancer,
            _ if self.local.is_some() => Whose::Named,
            whose => whose,
        };
        Asker { whose, ..asker }
    }

    pub(crate) fn seen(&self, worker: &Worker, serving: &LocalServing, port: u16) -> Seen {
        let local_port = self.local.map_or(port, |local| local.port());
        let is_secure = self.tls.is_some() || proxy_protocol::is_tls(&self.tlvs);
        let tls = self.tls.as_ref().and_then(|tls| tls.version);
        let mut seen = Seen::of(self.peer, self.asker(worker, serving).whose, local_port, is_secure);
        seen.tls = tls;
        seen
    }
}

/// Returns an asker about whom only the address of the connection is known.
pub(crate) fn peer(worker: &Worker, address: SocketAddr) -> Asker {
    let is_balancer = worker.shared.admission.is_balancer(address.ip());
    let whose = if is_balancer { Whose::Balancer } else { Whose::Peer };
    Asker { whose, ..Asker::peer(address) }
}

/// The reason why a connection is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    /// Memory is short.
    Overload,
    Node,
    /// The client's address has as many connections to the node as one client may have.
    Source,
    /// The client's address has as many connections to the app as one client may have.
    SourceOfApp,
    App,
    Access,
    ProxyHeader,
    /// The client closed before it had said who it speaks for. Clients that only check whether the port is open do
    /// that.
    Gone,
}

/// Admits a connection that needs no further steps before its protocol begins.
pub(crate) fn admit(
    worker: &Worker,
    tenant: &LocalTenant,
    serving: &LocalServing,
    stream: &impl AsFd,
    peer: SocketAddr,
) -> Option<Admitted> {
    let ticket = ticket(worker, serving, peer.ip());
    match ticket.and_then(|ticket| enter(tenant, serving, ticket, peer)) {
        Ok(admitted) => Some(admitted),
        Err(refused) => {
            turn_away(worker, serving, stream, peer, refused);
            None
        }
    }
}

/// Takes a ticket in the node for a connection without a PROXY header.
pub(crate) fn ticket(worker: &Worker, serving: &LocalServing, client: IpAddr) -> Result<Ticket, Refused> {
    if worker.shared.overload.is_on() {
        return Err(Refused::Overload);
    }
    let admission = &worker.shared.admission;
    // The connection is not counted for the address of a proxy, which has many clients.
    let ticket = if serving.serving.trusts(client) { admission.enter() } else { admission.admit(client) };
    Ok(ticket?)
}

/// Takes the tickets of a connection in an app.
pub(crate) fn enter(
    tenant: &LocalTenant,
    serving: &LocalServing,
    ticket: Ticket,
    client: SocketAddr,
) -> Result<Admitted, Refused> {
    let generation = &serving.serving.generation;
    let mut source = None;
    if let Some(entry_rules) = &serving.serving.entry_rules {
        let ip = client.ip();
        if !serving.serving.admits(ip) {
            return Err(Refused::Access);
        }
        if let Some((sources, max)) = &entry_rules.sources
            && !serving.serving.trusts(ip)
            && !ticket.is_of_balancer(ip)
        {
            source = Some(sources.take(ip, *max).ok_or(Refused::SourceOfApp)?);
        }
    }
    let app = generation.gate.pass(generation.config.limits.max_connections).ok_or(Refused::App)?;
    let on_port = tenant.tenant.gate.pass(serving.serving.max_connections).ok_or(Refused::App)?;
    Ok(Admitted::new(serving, (ticket, app, on_port, source)))
}

/// Counts a refused connection, and logs it if somebody may have to change a setting.
pub(crate) fn refuse(worker: &Worker, serving: &LocalServing, client: SocketAddr, refused: Refused) {
    let cells = &serving.local.cells;
    if let (true, Some(tally)) = (refused.is_by_app(), &serving.tally) {
        tally.rejected();
    }
    if let Some(setting) = refused.setting()
        && worker.shared.admission.may_warn(worker.clock.now())
    {
        let app = &serving.local.generation.config.app;
        tracing::warn!(
            address = %client.ip().to_canonical(), %app, setting,
            "refused: this address has as many connections as one client may have; a load balancer is not counted as one \
             once `trusted_proxies` of the listener names it"
        );
    }
    match refused {
        Refused::Overload => {
            worker.limits.memory.one();
            cells.rejected_overload.one();
        }
        Refused::Node | Refused::App => {
            worker.limits.connections.one();
            cells.rejected_limit.one();
        }
        Refused::Source | Refused::SourceOfApp => {
            worker.limits.per_source.one();
            cells.rejected_limit.one();
        }
        Refused::Access => cells.rejected_access.one(),
        Refused::ProxyHeader | Refused::Gone => cells.rejected_proxy_header.one(),
    }
}

fn turn_away(
    worker: &Worker,
    serving: &LocalServing,
    stream: &impl AsFd,
    client: SocketAddr,
    refused: Refused,
) {
    refuse(worker, serving, client, refused);
    let is_plain = serving.serving.edge.as_ref().is_none_or(|edge| edge.tls.is_none());
    match (serving.serving.protocol, refused) {
        (Protocol::Http | Protocol::Http3, Refused::App | Refused::Overload) if is_plain => {
            http::refuse(stream)
        }
        (
            Protocol::Http | Protocol::Http3,
            Refused::Overload | Refused::Node | Refused::Source | Refused::SourceOfApp | Refused::App,
        ) => {}
        // A client must not take this for a service that had nothing to say.
        (Protocol::Tcp | Protocol::Udp, _)
        | (Protocol::Http | Protocol::Http3, Refused::Access | Refused::ProxyHeader | Refused::Gone) => {
            reset_on_close(stream)
        }
    }
}

impl Refused {
    /// Whether trying again would not help.
    pub(crate) fn is_for_good(self) -> bool {
        match self {
            Refused::Overload | Refused::Node | Refused::Source | Refused::SourceOfApp | Refused::App => {
                false
            }
            Refused::Access | Refused::ProxyHeader | Refused::Gone => true,
        }
    }

    /// Whether another generation of the app might have accepted the connection.
    fn is_by_app(self) -> bool {
        match self {
            Refused::Overload | Refused::Node | Refused::Gone => false,
            Refused::Source
            | Refused::SourceOfApp
            | Refused::App
            | Refused::Access
            | Refused::ProxyHeader => true,
        }
    }

    /// Returns the setting that limits the connections of one address.
    fn setting(self) -> Option<&'static str> {
        match self {
            Refused::Source => Some("max_connections_per_source of the node"),
            Refused::SourceOfApp => Some("limits.max_connections_per_ip of the app"),
            Refused::Overload | Refused::Node | Refused::App => None,
            Refused::Access | Refused::ProxyHeader | Refused::Gone => None,
        }
    }
}

impl EntryRules {
    pub(crate) fn admits(&self, client: IpAddr) -> bool {
        self.access.as_ref().is_none_or(|access| access.admits(client))
    }
}

impl From<Full> for Refused {
    fn from(full: Full) -> Refused {
        match full {
            Full::Node => Refused::Node,
            Full::Source => Refused::Source,
        }
    }
}

/// The task that serves a connection, from its first byte on.
type Session = Pin<Box<dyn Future<Output = ()>>>;

/// Serves a connection of a port that has an [`Edge`], or that several apps share.
///
/// The steps before the session have a box of their own, which is freed before the session begins: a handshake needs
/// several times as much memory as an idle connection.
pub(crate) async fn serve(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    tenant: Rc<LocalTenant>,
    serving: Rc<LocalServing>,
    stream: TcpStream,
    peer: SocketAddr,
) {
    let begun = Box::pin(begin(worker, port, tenant, serving, stream, peer));
    if let Some(session) = begun.await {
        session.await;
    }
}

/// Runs the steps before the protocol. `None`: the connection was refused or failed, which is counted.
async fn begin(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    tenant: Rc<LocalTenant>,
    serving: Rc<LocalServing>,
    stream: TcpStream,
    peer: SocketAddr,
) -> Option<Session> {
    let timer = worker.clock.timer();
    let mut client = Visitor::new(peer);
    let identified = identify(&worker, &timer, &serving, &stream, &mut client).await;
    if port.alone().is_none() {
        return match identified {
            Ok(ticket) => begin_shared(worker, port, tenant, serving, timer, stream, client, ticket).await,
            Err(refused) => {
                turn_away(&worker, &serving, &stream, client.peer, refused);
                None
            }
        };
    }
    let serving =
        if client.peer.ip() == peer.ip() { serving } else { known(&worker, &tenant, serving, &client) };
    let admitted = match identified {
        Ok(ticket) => enter(&tenant, &serving, ticket, client.peer),
        Err(refused) => Err(refused),
    };
    let mut admitted = match admitted {
        Ok(admitted) => admitted,
        Err(refused) => {
            turn_away(&worker, &serving, &stream, client.peer, refused);
            return None;
        }
    };
    // There may be no edge any more: the port was shared when this connection was accepted.
    let edge = serving.serving.edge.as_ref();
    if edge.is_some_and(|edge| edge.tls.is_some()) {
        return begin_tls(worker, port, serving, timer, stream, client, Entry::Admitted(admitted)).await;
    }
    if edge.is_some_and(|edge| edge.routes_by_name) {
        return match look_for_name(&worker, &timer, &stream).await {
            Ok(Hello { name, read }) => {
                let before = Before { timer, client, name, read };
                Some(Box::pin(tcp::serve_known(worker, serving, stream.into(), before, admitted)))
            }
            Err(no_hello) => {
                reset_on_close(&stream);
                admitted.end(no_hello.end);
                None
            }
        };
    }
    Some(session(worker, At { port, home: tenant }, serving, timer, stream.into(), client, admitted))
}

/// Does the same as [`begin`] on a port that several apps share, where the name that a client asks for tells the app.
/// `serving` is that of any of the apps.
#[allow(clippy::too_many_arguments, reason = "what serve has, and the ticket")]
async fn begin_shared(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    tenant: Rc<LocalTenant>,
    serving: Rc<LocalServing>,
    timer: Timer,
    stream: TcpStream,
    client: Visitor,
    ticket: Ticket,
) -> Option<Session> {
    if serving.serving.edge.as_ref().is_some_and(|edge| edge.tls.is_some()) {
        return begin_tls(worker, port, serving, timer, stream, client, Entry::Ticket(ticket)).await;
    }
    match serving.serving.protocol {
        Protocol::Http | Protocol::Http3 => {
            let seen = client.seen(&worker, &serving, port.slot.port);
            let at = At { port, home: tenant };
            Some(Box::pin(http::serve_shared(worker, at, serving, stream, seen, client.peer, ticket)))
        }
        Protocol::Tcp | Protocol::Udp => {
            let (name, read) = match look_for_name(&worker, &timer, &stream).await {
                Ok(Hello { name, read }) => (name, read),
                // A client that speaks another protocol, or waits to be spoken to, may be meant for the app that takes
                // all other names.
                Err(NoHello { end: End::Reset | End::Idle, read, is_open: true }) => (None, read),
                Err(_) => {
                    reset_on_close(&stream);
                    return None;
                }
            };
            let Some(tenant) = port.tenant(name.as_deref()) else {
                worker.limits.unclaimed.one();
                if !read.is_empty() {
                    deny_name(&stream);
                }
                return None;
            };
            let serving = tenant.choose(&worker, client.asker(&worker, &serving));
            match enter(&tenant, &serving, ticket, client.peer) {
                Ok(admitted) => {
                    let routes = serving.serving.edge.as_ref().is_some_and(|edge| edge.routes_by_name);
                    let before = Before { timer, client, name: name.filter(|_| routes), read };
                    Some(Box::pin(tcp::serve_known(worker, serving, stream.into(), before, admitted)))
                }
                Err(refused) => {
                    turn_away(&worker, &serving, &stream, client.peer, refused);
                    None
                }
            }
        }
    }
}

async fn begin_tls(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    first: Rc<LocalServing>,
    timer: Timer,
    stream: TcpStream,
    mut client: Visitor,
    entry: Entry,
) -> Option<Session> {
    // The hello chooses the generation: it may be a later one than at accept.
    let agreed = shake_hands(&worker, &timer, &port, &first, &client, stream, entry).await;
    let Agreed { tenant, serving, stream, tls, admitted } = agreed?;
    client.tls = Some(tls);
    Some(session(worker, At { port, home: tenant }, serving, timer, stream, client, admitted))
}

/// Chooses the generation again, once a header has named the client. If two generations share the clients, the client
/// decides and not the balancer that sent the header. A generation without an edge is not taken: it would count the
/// bytes that were read already as a part of the session.
fn known(
    worker: &Worker,
    tenant: &LocalTenant,
    before: Rc<LocalServing>,
    client: &Visitor,
) -> Rc<LocalServing> {
    let known = tenant.choose(worker, client.asker(worker, &before));
    if known.serving.edge.is_some() { known } else { before }
}

fn session(
    worker: Rc<Worker>,
    at: At,
    serving: Rc<LocalServing>,
    timer: Timer,
    stream: Stream,
    client: Visitor,
    mut admitted: Admitted,
) -> Session {
    match serving.serving.protocol {
        Protocol::Tcp | Protocol::Udp => {
            let edge = serving.serving.edge.as_ref().filter(|edge| edge.routes_by_name);
            let name = edge.and(client.tls.as_ref()).and_then(|tls| tls.name.clone());
            let before = Before { timer, client, name, read: Bytes::new() };
            Box::pin(tcp::serve_known(worker, serving, stream, before, admitted))
        }
        Protocol::Http | Protocol::Http3 => {
            let seen = client.seen(&worker, &serving, at.port.slot.port);
            match stream {
                Stream::Plain(stream) => {
                    let stream = Socket::from(stream);
                    Box::pin(http::serve(worker, at, serving, stream, seen, admitted))
                }
                stream @ Stream::Tls(_)
                    if client.tls.is_some_and(|tls| tls.alpn.as_deref() == Some(b"h2")) =>
                {
                    Box::pin(async move {
                        admitted.end(http::h2::serve(worker, at, timer, seen, Bytes::new(), stream).await);
                    })
                }
                stream @ Stream::Tls(_) => Box::pin(http::serve(worker, at, serving, stream, seen, admitted)),
            }
        }
    }
}

/// The TLS hello of a client whose session is passed on.
struct Hello {
    name: Option<String>,
    /// All bytes that were read so far.
    read: Bytes,
}

/// The reason why there is no hello.
struct NoHello {
    end: End,
    read: Bytes,
    /// Whether the client is still connected, and has sent something else or nothing.
    is_open: bool,
}

async fn look_for_name(worker: &Worker, timer: &Timer, stream: &TcpStream) -> Result<Hello, NoHello> {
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
struct Agreed {
    tenant: Rc<LocalTenant>,
    serving: Rc<LocalServing>,
    stream: Stream,
    tls: TlsSession,
    admitted: Admitted,
}

/// A connection before its handshake.
pub(crate) enum Entry {
    Admitted(Admitted),
    /// A connection to a shared port: its server name will tell the app.
    Ticket(Ticket),
}

/// Does the TLS handshake. `first` is what the port serves, or any one of the apps that share it. `None`: the handshake
/// failed, which is counted.
async fn shake_hands(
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
    let mut entry = Some(entry);
    // The future is boxed, so that nothing of the handshake stays in the task of a session that lives for days.
    let agree = Box::pin(agree(worker, port, first, client, stream, &mut entry));
    let end = match worker.clock.within(timer, until, agree).await {
        Ok(Ok((tenant, serving, stream, tls, version))) => {
            let cells = serving.tls.as_deref().unwrap_or(cells);
            match version {
                Some(ProtocolVersion::TLSv1_3) => cells.ok_v13.one(),
                Some(_) | None => cells.ok_v12.one(),
            }
            let Some(Entry::Admitted(admitted)) = entry else { return None };
            return Some(Agreed { tenant, serving, stream, tls, admitted });
        }
        Ok(Err(error)) => {
            tracing::debug!(%error, "TLS handshake");
            cells.failed.one();
            // A client that only checks whether the port is open sends nothing that could be wrong.
            if let (io::ErrorKind::InvalidData, Some(tally)) = (error.kind(), &first.tally) {
                tally.rejected();
            }
            End::Reset
        }
        Err(expired) => {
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

type Shaken = (Rc<LocalTenant>, Rc<LocalServing>, Stream, TlsSession, Option<ProtocolVersion>);

async fn agree(
    worker: &Worker,
    port: &Rc<LocalPort>,
    first: &LocalServing,
    client: &Visitor,
    stream: TcpStream,
    entry: &mut Option<Entry>,
) -> io::Result<Shaken> {
    let accepted = hello::read(&stream, first.serving.protocol == Protocol::Http).await?;
    let hello = StartHandshake::from_parts(accepted, stream);
    if let Some(settings) = worker.shared.proofs.settings(&hello.client_hello()) {
        // The certificate is the answer, and nothing follows it (RFC 8737 §3).
        hello.into_stream(settings).await?;
        return Err(io::Error::other("an authority has its proof"));
    }
    let Some(tenant) = port.tenant(hello.client_hello().server_name()) else {
        worker.limits.unclaimed.one();
        deny_name(&hello.io);
        return Err(io::Error::other("no app has the name"));
    };
    let serving = tenant.choose(worker, client.asker(worker, first));
    let Some(tls) = serving.serving.edge.as_ref().and_then(|edge| edge.tls.as_ref()) else {
        return Err(io::Error::other("the port no longer ends TLS"));
    };
    *entry = match entry.take() {
        Some(Entry::Ticket(ticket)) => match enter(&tenant, &serving, ticket, client.peer) {
            Ok(admitted) => Some(Entry::Admitted(admitted)),
            Err(refused) => {
                turn_away(worker, &serving, &hello.io, client.peer, refused);
                return Err(io::Error::other("turned away"));
            }
        },
        admitted => admitted,
    };
    let stream = hello.into_stream(tls.current()).await?;
    let (_, session) = stream.get_ref();
    let version = session.protocol_version();
    let about = TlsSession {
        alpn: session.alpn_protocol().map(<[u8]>::to_vec),
        version: version.map(|version| match version {
            ProtocolVersion::TLSv1_3 => TlsVersion::V13,
            _ => TlsVersion::V12,
        }),
        name: session.server_name().map(str::to_owned),
    };
    Ok((tenant, serving, Stream::Tls(Box::new(stream.into())), about, version))
}

/// Tells the client that no app here has the name it asked for, with the fatal alert 112 (RFC 6066 §3). Best effort: a
/// few bytes in an empty send buffer.
fn deny_name(stream: &TcpStream) {
    const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];
    let _unheard = stream.try_write(&UNRECOGNIZED_NAME);
}
