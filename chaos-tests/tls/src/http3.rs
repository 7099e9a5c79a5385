//! An HTTP/3 client. The QUIC handshake is left to the caller, because tests time it, expect it to fail, or inspect it.

use std::sync::Arc;

use bytes::Bytes;
use h3::error::ConnectionError;
use quinn::{ClientConfig, Connection, Endpoint, TransportConfig, crypto::rustls::QuicClientConfig};
use tokio::task::JoinSet;

pub type SendRequest = h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>;

/// Configures a QUIC client that offers only `h3` in ALPN.
pub fn config(mut tls: rustls::ClientConfig, transport: TransportConfig) -> ClientConfig {
    tls.alpn_protocols = vec![b"h3".to_vec()];
    let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    config.transport_config(Arc::new(transport));
    config
}

/// Binds a client on 127.0.0.1 that connects with [`config`].
pub fn endpoint(tls: rustls::ClientConfig, transport: TransportConfig) -> Endpoint {
    let mut endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.set_default_client_config(config(tls, transport));
    endpoint
}

/// Starts HTTP/3 on a QUIC connection, and spawns the task that drives it on `tasks`.
pub async fn handshake(quic: Connection, tasks: &mut JoinSet<()>) -> Result<SendRequest, ConnectionError> {
    let (mut driver, sender) = h3::client::new(h3_quinn::Connection::new(quic)).await?;
    tasks.spawn(async move { drop(driver.wait_idle().await) });
    Ok(sender)
}
