//! Opens connections to other nodes, with this node's credentials.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use flotilla_api::NODE_NAME;
use hyper::Uri;
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint};

use crate::{
    config::Config,
    security::{ClientTls, Credentials},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The HTTP/2 keep-alive interval and timeout. A peer that disappears without a FIN is detected after twice this time.
const KEEPALIVE: Duration = Duration::from_secs(5);

type MaybeTlsStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

#[derive(Clone, Default)]
pub struct Connector {
    pub credentials: Arc<Credentials>,
    /// The source address of connections to other nodes; `None` unless the cluster port listens on one specific
    /// address. A cluster with mTLS recognizes invited nodes by their source address.
    source: Option<IpAddr>,
}

impl Connector {
    pub fn new(config: &Config, credentials: Arc<Credentials>) -> Self {
        Self { credentials, source: Some(config.cluster_listen.ip()).filter(|ip| !ip.is_unspecified()) }
    }

    /// Creates a lazily connecting channel to `address`. Fails only if that is not `host:port`.
    pub fn channel(&self, address: &str) -> Result<Channel, tonic::transport::Error> {
        self.channel_with_tls(address, None)
    }

    /// Creates a lazily connecting channel that verifies the server with `tls`, or with this node's cluster TLS settings if
    /// that is `None`.
    pub(crate) fn channel_with_tls(
        &self,
        address: &str,
        tls: Option<Arc<ClientConfig>>,
    ) -> Result<Channel, tonic::transport::Error> {
        let connector = self.clone();
        let connect = move |to| connector.clone().connect(to, tls.clone());
        Ok(endpoint(address)?.connect_with_connector_lazy(tower::service_fn(connect)))
    }

    /// Creates a lazily connecting gRPC channel to a plaintext port of another node. The channel never uses TLS, even
    /// in a cluster with mTLS.
    pub fn plaintext_channel(&self, address: &str) -> Result<Channel, tonic::transport::Error> {
        let connector = self.clone();
        let connect = move |to| {
            let connector = connector.clone();
            async move { connector.connect_tcp(&to).await.map(TokioIo::new) }
        };
        Ok(endpoint(address)?.connect_with_connector_lazy(tower::service_fn(connect)))
    }

    /// Connects to a node, resolving its host name like that of a target. In a cluster with mTLS the connection uses TLS,
    /// and only member certificates are accepted.
    async fn connect(self, to: Uri, tls: Option<Arc<ClientConfig>>) -> io::Result<TokioIo<MaybeTlsStream>> {
        let stream = self.connect_tcp(&to).await?;
        // Read the settings for each connection: a node switches to TLS once it is admitted to a cluster with mTLS.
        let ClientTls { tls, plaintext_fallback } = match tls {
            Some(tls) => ClientTls { tls: Some(tls), plaintext_fallback: false },
            None => self.credentials.client_tls(),
        };
        let Some(tls) = tls else { return Ok(TokioIo::new(MaybeTlsStream::Left(stream))) };
        let name = ServerName::try_from(NODE_NAME).expect("the constant is a valid DNS name");
        match TlsConnector::from(tls).connect(name, stream).await {
            Ok(stream) => Ok(TokioIo::new(MaybeTlsStream::Right(Box::new(stream)))),
            Err(_) if plaintext_fallback => {
                Ok(TokioIo::new(MaybeTlsStream::Left(self.connect_tcp(&to).await?)))
            }
            Err(err) => Err(err),
        }
    }

    async fn connect_tcp(&self, to: &Uri) -> io::Result<TcpStream> {
        let host = to.host().unwrap_or_default().trim_matches(['[', ']']);
        let stream =
            flotilla_proxy::upstream::connect_from(self.source, host, to.port_u16().unwrap_or(80)).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .keep_alive_while_idle(true))
}
