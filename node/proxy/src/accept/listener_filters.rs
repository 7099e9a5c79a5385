//! Listener filters: the steps between accept and the application protocol. They are PROXY header parsing, admission
//! control, and TLS termination or SNI inspection.
//!
//! On a listener that needs none of these steps, their cost is one comparison per connection. Every step has a
//! deadline, and a connection counts towards the connection limits while it waits in a step.

use std::{net::SocketAddr, pin::Pin, rc::Rc};

use bytes::Bytes;
use tokio::net::TcpStream;

mod challenge;
mod client_addr;
mod handshake;
mod hello;

use flotilla_net::{
    close::{CloseReason, reset_on_close},
    runtime::clock::Timer,
    stream::Stream,
};
use flotilla_rules::model::Protocol;

use crate::{
    http::{self, worker::HttpWorker},
    limit::admission::ConnectionPermit,
    tcp::{self, Preamble, hold::Selection, socket::LazySocket},
    worker::{
        Worker,
        admit::{RejectReason, admit_to_app_or_wait, record_early_rejection, reject, signal_rejection},
        connection_info::DownstreamInfo,
        generation::WorkerConfig,
        port::{ListenerRef, LocalBinding, LocalPort},
        shared_connection::ConnectionGuard,
    },
};
use client_addr::identify_client;
use handshake::{Negotiated, PeekError, PeekedHello, accept_tls, peek_server_name, send_unrecognized_name};

/// The future that serves a connection once the listener filters have run.
type SessionFuture = Pin<Box<dyn Future<Output = ()>>>;

/// Serves a connection on a port that has listener filters (PROXY header, TLS), or that several apps share.
///
/// The setup future is boxed separately and freed before the session starts, because a handshake needs several times as
/// much memory as an idle connection.
pub(crate) async fn serve(
    worker: Rc<HttpWorker>,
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

/// Whether the app denies this client, which may be a CA.
#[inline]
pub(super) fn may_be_challenge(worker: &Worker, worker_config: &WorkerConfig, client: SocketAddr) -> bool {
    let config = &worker_config.shared;
    worker.shared.acme_challenges.has_any()
        && (config.protocol.is_http() || config.tls().is_some())
        && !config.admits(client.ip())
}

/// Runs the listener filters (PROXY protocol, admission and TLS) on an accepted connection, and returns the future that
/// serves it. Returns `None` if the connection was rejected or failed, which is counted in the metrics.
async fn establish(
    worker: Rc<HttpWorker>,
    port: Rc<LocalPort>,
    binding: Rc<LocalBinding>,
    worker_config: Rc<WorkerConfig>,
    stream: TcpStream,
    peer: SocketAddr,
) -> Option<SessionFuture> {
    let timer = worker.clock.timer();
    let mut client = DownstreamInfo::new(peer);
    let identified = identify_client(&worker, &timer, &worker_config, &stream, &mut client).await;
    let identified = match identified {
        Ok(_) if worker_config.is_banned_from_all_apps(client.peer.ip()) => Err(RejectReason::Banned),
        identified => identified,
    };
    if port.exclusive().is_none() {
        let unassigned = &port.listener.unassigned;
        return match identified.and_then(|permit| Ok(permit.assign(unassigned).map(|()| permit)?)) {
            Ok(permit) => {
                establish_shared(worker, port, binding, worker_config, timer, stream, client, permit).await
            }
            Err(reason) => {
                record_early_rejection(&worker, &port, &worker_config, client.peer, reason);
                signal_rejection(&worker_config, &stream, reason);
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
        Ok(_permit) if may_be_challenge(&worker, &worker_config, client.peer) => {
            Box::pin(challenge::answer_or_reject(&worker, &timer, &worker_config, stream, &client)).await;
            return None;
        }
        Ok(permit) => admit_to_app_or_wait(&worker, &binding, &worker_config, &permit, client.peer, true)
            .await
            .map(|guard| guard.holding(permit)),
        Err(reason) => Err(reason),
    };
    let mut guard = match guard {
        Ok(guard) => guard,
        Err(reason) => {
            reject(&worker, &worker_config, &stream, client.peer, reason);
            return None;
        }
    };
    // There may be no listener filters: the port was shared at accept, or the connection had to wait for admission.
    let filters = worker_config.shared.listener_filters.as_ref();
    if filters.is_some_and(|filters| filters.tls.is_some()) {
        return establish_tls(
            worker,
            port,
            worker_config,
            timer,
            stream,
            client,
            ConnectionGuard::App(guard),
        )
        .await;
    }
    if filters.is_some_and(|filters| filters.routes_by_sni) {
        return match peek_server_name(&worker, &timer, &stream).await {
            Ok(PeekedHello { name: server_name, read: buffered }) => {
                let selection = Selection { binding, split_key: client.split_key(&worker, &worker_config) };
                let preamble = Preamble { timer, client, server_name, buffered };
                Some(Box::pin(tcp::serve_with_preamble(
                    Rc::clone(&worker),
                    worker_config,
                    selection,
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
    let listener = ListenerRef { port, binding, info: None, tls: None, shared: None };
    session_future(worker, listener, worker_config, timer, stream.into(), client, ConnectionGuard::App(guard))
}

/// Runs the listener filters (PROXY header, admission control and TLS) for a connection on a port that several apps
/// share, where the host name or SNI selects the app. `worker_config` is the configuration of any one of those apps.
/// See [`establish`] for a port with one app.
#[allow(clippy::too_many_arguments, reason = "the arguments of serve, plus the permit")]
async fn establish_shared(
    worker: Rc<HttpWorker>,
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
            ConnectionGuard::new_shared(permit),
        )
        .await;
    }
    match worker_config.shared.protocol {
        Protocol::Http | Protocol::Http3 => {
            let client_info = client.client_info(&worker, &worker_config, port.listener.port);
            // Any app of a shared port may have filters.
            let info = Some(client.connection_info(&port.listener, || stream.local_addr().ok()));
            let guard = ConnectionGuard::new_shared(permit);
            let listener = ListenerRef { port, binding, info, tls: None, shared: guard.shared().cloned() };
            Some(Box::pin(http::serve(
                worker,
                listener,
                worker_config,
                LazySocket::from(stream),
                client_info,
                guard,
            )))
        }
        Protocol::Tcp | Protocol::Udp => {
            let (name, buffered) = match peek_server_name(&worker, &timer, &stream).await {
                Ok(PeekedHello { name, read: buffered }) => (name, buffered),
                // A client that speaks another protocol, or waits for the server to speak first, may be meant for the
                // catch-all app.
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
            let worker_config = binding.choose_for_host(
                &worker,
                client.split_key(&worker, &worker_config),
                Some(name.as_deref().unwrap_or_default()),
            );
            match admit_to_app_or_wait(&worker, &binding, &worker_config, &permit, client.peer, true).await {
                Ok(guard) => {
                    let guard = guard.holding(permit);
                    let routes = worker_config
                        .shared
                        .listener_filters
                        .as_ref()
                        .is_some_and(|filters| filters.routes_by_sni);
                    let selection =
                        Selection { binding, split_key: client.split_key(&worker, &worker_config) };
                    let preamble = Preamble { timer, client, server_name: name.filter(|_| routes), buffered };
                    Some(Box::pin(tcp::serve_with_preamble(
                        Rc::clone(&worker),
                        worker_config,
                        selection,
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
    worker: Rc<HttpWorker>,
    port: Rc<LocalPort>,
    initial: Rc<WorkerConfig>,
    timer: Timer,
    stream: TcpStream,
    mut client: DownstreamInfo,
    mut guard: ConnectionGuard,
) -> Option<SessionFuture> {
    // The generation is chosen again after the ClientHello, so it may be newer than the one chosen at accept.
    let negotiated = accept_tls(&worker, &timer, &port, &initial, &client, stream, &mut guard).await;
    let Negotiated { binding, worker_config, stream, tls, tls_client } = negotiated?;
    client.tls = Some(tls);
    tls_client.set_abort_timer(&timer);
    let listener = ListenerRef { port, binding, info: None, tls: Some(tls_client), shared: None };
    session_future(worker, listener, worker_config, timer, stream, client, guard)
}

/// Selects a connection's config generation again after the PROXY protocol header has supplied the client address. A
/// rollout splits traffic between generations by address hash, and must hash the client's address rather than the load
/// balancer's.
///
/// Never selects a generation that uses neither the PROXY protocol nor TLS on this port. Such a generation must forward
/// every byte that the client sent, but the PROXY header has already been consumed.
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
    worker: Rc<HttpWorker>,
    mut listener: ListenerRef,
    worker_config: Rc<WorkerConfig>,
    timer: Timer,
    stream: Stream,
    client: DownstreamInfo,
    mut guard: ConnectionGuard,
) -> Option<SessionFuture> {
    Some(match worker_config.shared.protocol {
        Protocol::Tcp | Protocol::Udp => {
            let guard = guard.into_session()?;
            let filters =
                worker_config.shared.listener_filters.as_ref().filter(|filters| filters.routes_by_sni);
            let server_name = filters.and(client.tls.as_ref()).and_then(|tls| tls.name.clone());
            let selection =
                Selection { binding: listener.binding, split_key: client.split_key(&worker, &worker_config) };
            let preamble = Preamble { timer, client, server_name, buffered: Bytes::new() };
            Box::pin(async move {
                // The client stays registered for as long as the session lasts.
                let _tls_client = listener.tls;
                tcp::serve_with_preamble(
                    Rc::clone(&worker),
                    worker_config,
                    selection,
                    stream,
                    preamble,
                    guard,
                )
                .await;
            })
        }
        Protocol::Http | Protocol::Http3 => {
            let client_info = client.client_info(&worker, &worker_config, listener.port.listener.port);
            listener.shared = guard.shared().cloned();
            if client.tls.is_some() || worker_config.shared.needs_connection_info() {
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
    })
}
