//! The steps between accept and the protocol: who may come in, who the client really is, and TLS.
//!
//! A listener that needs none of these steps pays one comparison per connection. Every wait here has a deadline, and a
//! connection that waits keeps its ticket like every other one.

use std::{net::SocketAddr, pin::Pin, rc::Rc, sync::Arc};

use bytes::Bytes;
use tokio::net::TcpStream;

use crate::{
    accept::{access::Networks, admission::ConnectionPermit, proxy_protocol},
    config::{PortConfig, Protocol, ProxyProtocol, TlsVersion},
    generation::{
        session::{AdmittedConnection, CloseReason, reset_on_close},
        split::{AddressKind, SplitKey},
        state::WorkerConfig,
    },
    http::{self, headers::ClientInfo},
    port::{ListenerRef, LocalBinding, LocalPort},
    tcp::{self, Preamble, socket::LazySocket, stream::Stream},
    tls::Tls,
    worker::{Worker, clock::Timer},
};

mod admit;
mod client_addr;
mod handshake;
mod hello;

pub(crate) use admit::{AccessRules, acquire_node_permit, admit, admit_to_app, record_rejection};
use admit::{RejectReason, reject};
use client_addr::identify_client;
pub(crate) use handshake::AdmissionState;
use handshake::{Negotiated, PeekError, PeekedHello, accept_tls, peek_server_name, send_unrecognized_name};

/// Work that a port does before the protocol begins. A port that needs none of it has no `ListenerFilters`.
pub(crate) struct ListenerFilters {
    pub(crate) tls: Option<Arc<Tls>>,
    proxy_protocol: ProxyProtocol,
    /// Proxies that are trusted to name their clients, in a PROXY header or in the fields of a request.
    pub(crate) trusted_proxies: Networks,
    /// Whether routes choose by server name, so that the hello of a client is read although TLS ends elsewhere.
    routes_by_sni: bool,
}

impl ListenerFilters {
    /// Compiles the settings of a port; `None` if nothing has to be done there. `before` is the same port in other
    /// generations of the app, whose TLS settings are used again if they are equal.
    pub(crate) fn compile(
        port: &PortConfig,
        routes_by_sni: bool,
        previous: Option<&Arc<ListenerFilters>>,
    ) -> Result<Option<Arc<ListenerFilters>>, String> {
        let previous_tls = previous.and_then(|filters| filters.tls.as_ref());
        let tls = match (&port.tls, previous_tls) {
            (None, _) => None,
            (Some(config), Some(existing)) if existing.config == *config => Some(Arc::clone(existing)),
            (Some(config), existing) => {
                let tls = Tls::load(config, existing.map(|existing| &**existing));
                Some(Arc::new(tls.map_err(|error| format!("port {}: {error}", port.port))?))
            }
        };
        let (proxy_protocol, trusted_proxies) = (port.proxy_protocol, Networks::new(&port.trusted_proxies));
        let has_work = tls.is_some() || !trusted_proxies.is_empty() || routes_by_sni;
        Ok(has_work
            .then(|| Arc::new(ListenerFilters { tls, proxy_protocol, trusted_proxies, routes_by_sni })))
    }
}

/// Facts about a client before the protocol begins.
#[derive(Clone, Debug)]
pub(crate) struct DownstreamInfo {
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

impl DownstreamInfo {
    pub(crate) fn new(peer: SocketAddr) -> DownstreamInfo {
        DownstreamInfo { peer, local: None, tlvs: Bytes::new(), tls: None }
    }

    fn split_key(&self, worker: &Worker, worker_config: &WorkerConfig) -> SplitKey {
        let split_key = peer_split_key(worker, self.peer);
        let kind = match split_key.kind {
            _ if worker_config.shared.trusts(self.peer.ip()) => AddressKind::Balancer,
            _ if self.local.is_some() => AddressKind::Forwarded,
            kind => kind,
        };
        SplitKey { kind, ..split_key }
    }

    pub(crate) fn client_info(&self, worker: &Worker, worker_config: &WorkerConfig, port: u16) -> ClientInfo {
        let local_port = self.local.map_or(port, |local| local.port());
        let is_secure = self.tls.is_some() || proxy_protocol::is_tls(&self.tlvs);
        let tls = self.tls.as_ref().and_then(|tls| tls.version);
        let mut client_info = ClientInfo::with_address_kind(
            self.peer,
            self.split_key(worker, worker_config).kind,
            local_port,
            is_secure,
        );
        client_info.tls = tls;
        client_info
    }
}

/// Returns an asker about whom only the address of the connection is known.
pub(crate) fn peer_split_key(worker: &Worker, address: SocketAddr) -> SplitKey {
    let is_balancer = worker.shared.admission.is_balancer(address.ip());
    let kind = if is_balancer { AddressKind::Balancer } else { AddressKind::Peer };
    SplitKey { kind, ..SplitKey::peer(address) }
}

/// The task that serves a connection, from its first byte on.
type SessionFuture = Pin<Box<dyn Future<Output = ()>>>;

/// Serves a connection of a port that has an [`ListenerFilters`], or that several apps share.
///
/// The steps before the session have a box of their own, which is freed before the session begins: a handshake needs
/// several times as much memory as an idle connection.
pub(crate) async fn serve(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    binding: Rc<LocalBinding>,
    worker_config: Rc<WorkerConfig>,
    stream: TcpStream,
    peer: SocketAddr,
) {
    let setup = Box::pin(establish(worker, port, binding, worker_config, stream, peer));
    if let Some(session) = setup.await {
        session.await;
    }
}

/// Runs the steps before the protocol. `None`: the connection was refused or failed, which is counted.
async fn establish(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    binding: Rc<LocalBinding>,
    worker_config: Rc<WorkerConfig>,
    stream: TcpStream,
    peer: SocketAddr,
) -> Option<SessionFuture> {
    let timer = worker.clock.timer();
    let mut client = DownstreamInfo::new(peer);
    let identified = identify_client(&worker, &timer, &worker_config, &stream, &mut client).await;
    if port.exclusive().is_none() {
        return match identified {
            Ok(permit) => {
                establish_shared(worker, port, binding, worker_config, timer, stream, client, permit).await
            }
            Err(reason) => {
                reject(&worker, &worker_config, &stream, client.peer, reason);
                None
            }
        };
    }
    let worker_config = if client.peer.ip() == peer.ip() {
        worker_config
    } else {
        rechoose_generation(&worker, &binding, worker_config, &client)
    };
    let guard = match identified {
        Ok(permit) => admit_to_app(&binding, &worker_config, permit, client.peer),
        Err(reason) => Err(reason),
    };
    let mut guard = match guard {
        Ok(guard) => guard,
        Err(reason) => {
            reject(&worker, &worker_config, &stream, client.peer, reason);
            return None;
        }
    };
    // There may be no edge any more: the port was shared when this connection was accepted.
    let filters = worker_config.shared.listener_filters.as_ref();
    if filters.is_some_and(|filters| filters.tls.is_some()) {
        return establish_tls(
            worker,
            port,
            worker_config,
            timer,
            stream,
            client,
            AdmissionState::Admitted(guard),
        )
        .await;
    }
    if filters.is_some_and(|filters| filters.routes_by_sni) {
        return match peek_server_name(&worker, &timer, &stream).await {
            Ok(PeekedHello { name: server_name, read: buffered }) => {
                let preamble = Preamble { timer, client, server_name, buffered };
                Some(Box::pin(tcp::serve_with_preamble(
                    worker,
                    worker_config,
                    stream.into(),
                    preamble,
                    guard,
                )))
            }
            Err(error) => {
                reset_on_close(&stream);
                guard.set_close_reason(error.close_reason);
                None
            }
        };
    }
    Some(session_future(
        worker,
        ListenerRef { port, binding: binding, info: None, tls: None },
        worker_config,
        timer,
        stream.into(),
        client,
        guard,
    ))
}

/// Does the same as [`establish`] on a port that several apps share, where the name that a client asks for tells the app.
/// `serving` is that of any of the apps.
#[allow(clippy::too_many_arguments, reason = "what serve has, and the ticket")]
async fn establish_shared(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    binding: Rc<LocalBinding>,
    worker_config: Rc<WorkerConfig>,
    timer: Timer,
    stream: TcpStream,
    client: DownstreamInfo,
    permit: ConnectionPermit,
) -> Option<SessionFuture> {
    if worker_config.shared.listener_filters.as_ref().is_some_and(|filters| filters.tls.is_some()) {
        return establish_tls(
            worker,
            port,
            worker_config,
            timer,
            stream,
            client,
            AdmissionState::NodePermit(permit),
        )
        .await;
    }
    match worker_config.shared.protocol {
        Protocol::Http | Protocol::Http3 => {
            let client_info = client.client_info(&worker, &worker_config, port.listener.port);
            // Any app of a shared port may have filters.
            let info = Some(client.connection_info(&port.listener, || stream.local_addr().ok()));
            let listener = ListenerRef { port, binding: binding, info, tls: None };
            Some(Box::pin(http::serve_shared(
                worker,
                listener,
                worker_config,
                stream,
                client_info,
                client.peer,
                permit,
            )))
        }
        Protocol::Tcp | Protocol::Udp => {
            let (name, buffered) = match peek_server_name(&worker, &timer, &stream).await {
                Ok(PeekedHello { name, read: buffered }) => (name, buffered),
                // A client that speaks another protocol, or waits to be spoken to, may be meant for the app that takes
                // all other names.
                Err(PeekError {
                    close_reason: CloseReason::ClientReset | CloseReason::Idle,
                    read: buffered,
                    is_open: true,
                }) => (None, buffered),
                Err(_) => {
                    reset_on_close(&stream);
                    return None;
                }
            };
            let Some(binding) = port.for_host(name.as_deref()) else {
                worker.limit_metrics.unclaimed_host.inc();
                if !buffered.is_empty() {
                    send_unrecognized_name(&stream);
                }
                return None;
            };
            let worker_config = binding.choose(&worker, client.split_key(&worker, &worker_config));
            match admit_to_app(&binding, &worker_config, permit, client.peer) {
                Ok(guard) => {
                    let routes = worker_config
                        .shared
                        .listener_filters
                        .as_ref()
                        .is_some_and(|filters| filters.routes_by_sni);
                    let preamble = Preamble { timer, client, server_name: name.filter(|_| routes), buffered };
                    Some(Box::pin(tcp::serve_with_preamble(
                        worker,
                        worker_config,
                        stream.into(),
                        preamble,
                        guard,
                    )))
                }
                Err(reason) => {
                    reject(&worker, &worker_config, &stream, client.peer, reason);
                    None
                }
            }
        }
    }
}

async fn establish_tls(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    initial: Rc<WorkerConfig>,
    timer: Timer,
    stream: TcpStream,
    mut client: DownstreamInfo,
    admission: AdmissionState,
) -> Option<SessionFuture> {
    // The hello chooses the generation: it may be a later one than at accept.
    let negotiated = accept_tls(&worker, &timer, &port, &initial, &client, stream, admission).await;
    let Negotiated { binding, worker_config, stream, tls, tls_client, guard } = negotiated?;
    client.tls = Some(tls);
    tls_client.set_abort_timer(&timer);
    Some(session_future(
        worker,
        ListenerRef { port, binding: binding, info: None, tls: Some(tls_client) },
        worker_config,
        timer,
        stream,
        client,
        guard,
    ))
}

/// Chooses the generation again, once a header has named the client. If two generations share the clients, the client
/// decides and not the balancer that sent the header. A generation without an edge is not taken: it would count the
/// bytes that were read already as a part of the session.
fn rechoose_generation(
    worker: &Worker,
    binding: &LocalBinding,
    previous: Rc<WorkerConfig>,
    client: &DownstreamInfo,
) -> Rc<WorkerConfig> {
    let chosen = binding.choose(worker, client.split_key(worker, &previous));
    if chosen.shared.listener_filters.is_some() { chosen } else { previous }
}

fn session_future(
    worker: Rc<Worker>,
    mut listener: ListenerRef,
    worker_config: Rc<WorkerConfig>,
    timer: Timer,
    stream: Stream,
    client: DownstreamInfo,
    mut guard: AdmittedConnection,
) -> SessionFuture {
    match worker_config.shared.protocol {
        Protocol::Tcp | Protocol::Udp => {
            let filters =
                worker_config.shared.listener_filters.as_ref().filter(|filters| filters.routes_by_sni);
            let server_name = filters.and(client.tls.as_ref()).and_then(|tls| tls.name.clone());
            let preamble = Preamble { timer, client, server_name, buffered: Bytes::new() };
            Box::pin(async move {
                // The client stays registered for as long as the session lasts.
                let _tls_client = listener.tls;
                tcp::serve_with_preamble(worker, worker_config, stream, preamble, guard).await;
            })
        }
        Protocol::Http | Protocol::Http3 => {
            let client_info = client.client_info(&worker, &worker_config, listener.port.listener.port);
            if client.tls.is_some() || worker_config.shared.has_filters() {
                listener.info =
                    Some(client.connection_info(&listener.port.listener, || stream.tcp().local_addr().ok()));
            }
            match stream {
                Stream::Plain(stream) => {
                    let stream = LazySocket::from(stream);
                    Box::pin(http::serve(worker, listener, worker_config, stream, client_info, guard))
                }
                stream @ Stream::Tls(_)
                    if client.tls.is_some_and(|tls| tls.alpn.as_deref() == Some(b"h2")) =>
                {
                    Box::pin(async move {
                        guard.set_close_reason(
                            http::h2::serve(worker, listener, timer, client_info, Bytes::new(), stream).await,
                        );
                    })
                }
                stream @ Stream::Tls(_) => {
                    Box::pin(http::serve(worker, listener, worker_config, stream, client_info, guard))
                }
            }
        }
    }
}
