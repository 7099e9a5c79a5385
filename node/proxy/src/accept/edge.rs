//! The steps between accept and the protocol: who may come in, who the client really is, and TLS.
//!
//! A listener that needs none of these steps pays one comparison per connection. Every wait here has a deadline, and a
//! connection that waits keeps its ticket like every other one.

use std::{net::SocketAddr, pin::Pin, rc::Rc, sync::Arc};

use bytes::Bytes;
use tokio::net::TcpStream;

use crate::{
    accept::{access::Networks, admission::Ticket, proxy_protocol},
    config::{PortConfig, Protocol, ProxyProtocol, TlsVersion},
    http::{self, headers::Seen},
    port::{At, LocalPort, LocalTenant},
    serving::{
        generation::LocalServing,
        session::{Admitted, End, reset_on_close},
        split::{Asker, Whose},
    },
    tcp::{self, Before, socket::Socket, stream::Stream},
    tls::Tls,
    worker::{Worker, clock::Timer},
};

mod entry;
mod handshake;
mod hello;
mod identify;

pub(crate) use entry::{EntryRules, admit, enter, refuse, ticket};
use entry::{Refused, turn_away};
pub(crate) use handshake::Entry;
use handshake::{Agreed, Hello, NoHello, deny_name, look_for_name, shake_hands};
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
    /// The verified client certificate, in DER.
    pub(crate) peer_certificate: Option<Arc<[u8]>>,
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
    Some(session(
        worker,
        At { port, home: tenant, info: None, tls: None },
        serving,
        timer,
        stream.into(),
        client,
        admitted,
    ))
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
            // Any app of a shared port may have filters.
            let info = Some(client.info(&port.slot, || stream.local_addr().ok()));
            let at = At { port, home: tenant, info, tls: None };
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
    let Agreed { tenant, serving, stream, tls, tls_client, admitted } = agreed?;
    client.tls = Some(tls);
    tls_client.closes_with(&timer);
    Some(session(
        worker,
        At { port, home: tenant, info: None, tls: Some(tls_client) },
        serving,
        timer,
        stream,
        client,
        admitted,
    ))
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
    mut at: At,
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
            Box::pin(async move {
                // The client stays registered for as long as the session lasts.
                let _tls_client = at.tls;
                tcp::serve_known(worker, serving, stream, before, admitted).await;
            })
        }
        Protocol::Http | Protocol::Http3 => {
            let seen = client.seen(&worker, &serving, at.port.slot.port);
            if client.tls.is_some() || serving.serving.has_filters() {
                at.info = Some(client.info(&at.port.slot, || stream.tcp().local_addr().ok()));
            }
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
