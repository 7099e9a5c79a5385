//! Connections between members: an address book, and a few gRPC channels to each peer.
//!
//! A member's address can change. The address book prefers the one that the member last announced, then the one in the
//! replicated state, then the one in openraft's membership.

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    sync::{Arc, Mutex, OnceLock, PoisonError, atomic::AtomicU64},
    time::Duration,
};

use flotilla_api::{
    NODE_NAME,
    v1::{self, peer_client::PeerClient},
};
use flotilla_raft_store::{ClusterId, Fleet, NodeId};
use hyper::Uri;
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{net::TcpStream, sync::watch};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint};

use crate::{
    raft::consistency::log_check::AckedIndexes,
    security::{self, ClientTls, TlsMode},
};

pub(crate) mod channel;
pub(crate) mod network;

use channel::PeerChannel;

/// Maximum size of a message between nodes. The largest is the first report to a leader, which lists every target of
/// every app. Log entries stay below the 4 MiB that version 0.1 accepts.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The HTTP/2 keep-alive interval and timeout. A peer that disappears without a FIN is detected after twice this time.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// This member's connections to the other members.
pub(crate) struct Peers {
    pub(crate) cluster: ClusterId,
    pub(crate) me: NodeId,
    fleet: watch::Receiver<Arc<Fleet>>,
    state: Mutex<AddressBook>,
    /// The term whose leader has transferred leadership to this node; 0 if none has.
    pub(crate) transfer_term: AtomicU64,
    pub(crate) acknowledged: AckedIndexes,
}

#[derive(Default)]
struct AddressBook {
    /// Addresses that members have announced, but that are not in the replicated state yet.
    announced: BTreeMap<NodeId, String>,
    /// The channels to each node, with the address and TLS mode that they were created for. A channel is recreated when
    /// either changes, for example when mTLS is enabled.
    channels: BTreeMap<(NodeId, PeerChannel), (String, TlsMode, Channel)>,
}

impl Peers {
    pub(crate) fn new(cluster: ClusterId, me: NodeId, fleet: watch::Receiver<Arc<Fleet>>) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            me,
            fleet,
            state: Mutex::default(),
            transfer_term: AtomicU64::default(),
            acknowledged: AckedIndexes::default(),
        })
    }

    /// Records the address that `node` has announced. It is used immediately, before it is committed: otherwise a
    /// cluster in which every address has changed could never elect a leader again.
    pub(crate) fn set_announced_address(&self, node: NodeId, address: String) {
        let mut book = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        book.announced.insert(node, address);
    }

    /// Returns a channel to `node`, which connects on first use and reconnects as needed.
    pub(crate) fn channel(&self, node: NodeId, kind: PeerChannel) -> Result<Channel, NoAddress> {
        self.channel_or(node, kind, None)
    }

    /// Returns a channel to `node`, using the address `fallback` if the address book has none.
    fn channel_or(
        &self,
        node: NodeId,
        kind: PeerChannel,
        fallback: Option<&str>,
    ) -> Result<Channel, NoAddress> {
        let committed = self.fleet.borrow().members.get(&node).map(|member| member.cluster_address.clone());
        let mut book = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if committed.is_some() && book.announced.get(&node) == committed.as_ref() {
            book.announced.remove(&node);
        }
        let address =
            book.announced.get(&node).cloned().or(committed).or_else(|| fallback.map(str::to_owned));
        let address = address.ok_or(NoAddress { node })?;
        let mode = security::client_tls().mode();
        match book.channels.get(&(node, kind)) {
            Some((cached_address, cached_mode, channel))
                if *cached_address == address && *cached_mode == mode =>
            {
                Ok(channel.clone())
            }
            Some(_) | None => {
                let channel = channel(&address).map_err(|_| NoAddress { node })?;
                book.channels.insert((node, kind), (address, mode, channel.clone()));
                Ok(channel)
            }
        }
    }

    pub(crate) fn client(&self, node: NodeId) -> Result<PeerClient<Channel>, NoAddress> {
        self.client_on(node, PeerChannel::Control)
    }

    pub(crate) fn client_on(
        &self,
        node: NodeId,
        kind: PeerChannel,
    ) -> Result<PeerClient<Channel>, NoAddress> {
        Ok(peer_client(self.channel(node, kind)?))
    }

    pub(crate) fn envelope(&self, to: NodeId) -> Option<v1::Envelope> {
        Some(v1::Envelope { cluster_id: self.cluster.0.clone(), from: self.me.0, to: to.0 })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("no known address for node {node}")]
pub(crate) struct NoAddress {
    node: NodeId,
}

/// The source address of connections to peers. Set only if the cluster port listens on one specific address.
static SOURCE_IP: OnceLock<IpAddr> = OnceLock::new();

/// Binds connections to peers to the address that this node listens on, because a cluster with mTLS recognizes invited
/// nodes by their source address.
pub(crate) fn set_source_ip(listen: IpAddr) {
    if !listen.is_unspecified() {
        SOURCE_IP.get_or_init(|| listen);
    }
}

/// Creates a lazily connecting channel to `address`. Fails only if that is not `host:port`.
pub(crate) fn channel(address: &str) -> Result<Channel, tonic::transport::Error> {
    channel_with_tls(address, None)
}

/// Creates a lazily connecting channel that verifies the server with `tls`, or with this node's cluster TLS settings if
/// that is `None`.
pub(crate) fn channel_with_tls(
    address: &str,
    tls: Option<Arc<ClientConfig>>,
) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .keep_alive_while_idle(true);
    Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |to| connect(to, tls.clone()))))
}

/// Connects to a node, resolving its host name like that of a target. In a cluster with mTLS the connection uses TLS,
/// and only member certificates are accepted.
async fn connect(to: Uri, tls: Option<Arc<ClientConfig>>) -> io::Result<TokioIo<MaybeTlsStream>> {
    let stream = connect_tcp(&to).await?;
    // Read the settings for each connection: a node switches to TLS once it is admitted to a cluster with mTLS.
    let ClientTls { tls, plaintext_fallback } = match tls {
        Some(tls) => ClientTls { tls: Some(tls), plaintext_fallback: false },
        None => security::client_tls(),
    };
    let Some(tls) = tls else { return Ok(TokioIo::new(MaybeTlsStream::Left(stream))) };
    let name = ServerName::try_from(NODE_NAME).expect("the constant is a valid DNS name");
    match TlsConnector::from(tls).connect(name, stream).await {
        Ok(stream) => Ok(TokioIo::new(MaybeTlsStream::Right(Box::new(stream)))),
        Err(_) if plaintext_fallback => Ok(TokioIo::new(MaybeTlsStream::Left(connect_tcp(&to).await?))),
        Err(err) => Err(err),
    }
}

async fn connect_tcp(to: &Uri) -> io::Result<TcpStream> {
    let host = to.host().unwrap_or_default().trim_matches(['[', ']']);
    let source = SOURCE_IP.get().copied();
    let stream = flotilla_proxy::upstream::connect_from(source, host, to.port_u16().unwrap_or(80)).await?;
    stream.set_nodelay(true)?;
    flotilla_proxy::Mark::Peer.set(&stream);
    Ok(stream)
}

type MaybeTlsStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

fn peer_client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}
