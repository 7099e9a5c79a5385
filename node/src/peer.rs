//! How members reach each other: an address book, and a few connections to each peer.
//!
//! An identity is not an address. The book says where a member lives now: what the member itself
//! announced last, else what the fleet has agreed on, else what openraft's membership carries.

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
    consistency::log_check::AckedIndexes,
    security::{self, ClientTls, TlsMode},
};

pub(crate) mod channel;
pub(crate) mod network;

use channel::PeerChannel;

/// Largest message between nodes. That is the first report to a leader, which names every target of every app. Log
/// entries stay below the 4 MiB that version 0.1 takes.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A peer that vanished without a FIN is noticed after this and one more timeout of the same length.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// The other members, as this one reaches them.
pub(crate) struct Peers {
    pub(crate) cluster: ClusterId,
    pub(crate) me: NodeId,
    fleet: watch::Receiver<Arc<Fleet>>,
    state: Mutex<AddressBook>,
    /// The term whose leader has asked this node to take its place; 0 = none.
    pub(crate) transfer_term: AtomicU64,
    pub(crate) acknowledged: AckedIndexes,
}

#[derive(Default)]
struct AddressBook {
    /// Addresses that members announced and the fleet does not know yet.
    announced: BTreeMap<NodeId, String>,
    /// The channels to each node, with the address and the way that they were made for. They are made anew when these
    /// change, as when the cluster is closed.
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

    /// `node` says that it lives at `address` now. Used at once, before the fleet has agreed:
    /// otherwise a cluster in which every address changed could never elect a leader again.
    pub(crate) fn set_announced_address(&self, node: NodeId, address: String) {
        let mut book = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        book.announced.insert(node, address);
    }

    /// A channel to `node`, which connects when it is first used and again whenever it has to.
    pub(crate) fn channel(&self, node: NodeId, kind: PeerChannel) -> Result<Channel, NoAddress> {
        self.channel_or(node, kind, None)
    }

    /// `otherwise` is the address of a node that the book does not have.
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
#[error("no address is known of node {node}")]
pub(crate) struct NoAddress {
    node: NodeId,
}

/// The address that this node is known by, if it listens on one alone.
static SOURCE_IP: OnceLock<IpAddr> = OnceLock::new();

/// Makes connections to members come from the address that this node listens on: a closed cluster knows those whom it
/// has invited by their addresses.
pub(crate) fn set_source_ip(listen: IpAddr) {
    if !listen.is_unspecified() {
        SOURCE_IP.get_or_init(|| listen);
    }
}

/// Fails only when `address` is not `host:port`.
pub(crate) fn channel(address: &str) -> Result<Channel, tonic::transport::Error> {
    channel_with_tls(address, None)
}

/// `tls`: whom to believe that it is a member; `None`: as this node knows its own cluster.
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

/// Connects to a node, whose name is looked up like those of targets. In a closed cluster the connection uses TLS, and
/// only members are accepted.
async fn connect(to: Uri, tls: Option<Arc<ClientConfig>>) -> io::Result<TokioIo<MaybeTlsStream>> {
    let stream = connect_tcp(&to).await?;
    // Looked up each time: a node that is let into a closed cluster goes on over TLS.
    let ClientTls { tls, plaintext_fallback } = match tls {
        Some(tls) => ClientTls { tls: Some(tls), plaintext_fallback: false },
        None => security::client_tls(),
    };
    let Some(tls) = tls else { return Ok(TokioIo::new(MaybeTlsStream::Left(stream))) };
    let name = ServerName::try_from(NODE_NAME).expect("it is a name");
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
