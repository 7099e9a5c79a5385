//! Checks that a TLS session of one node resumes on all the others, with and without a client certificate.

use std::{net::SocketAddrV4, sync::Arc};

use anyhow::{Result, ensure};
use rustls::{HandshakeKind, client::Resumption};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;

use super::views::should_serve;
use crate::production::{
    clients::{Route, Session},
    deployment::{Deployment, wait_until},
};

/// Checks that a TLS session resumes on every node. Retries until it does, because the nodes replace their ticket keys
/// after a node's removal or a CA rotation.
pub(super) async fn check(deployment: &Deployment) {
    for (host, port) in [("www.example.com", 443), ("admin.internal", 8443)] {
        let what = format!("a TLS session of {host} resumes on every node");
        wait_until(&what, async || resume_everywhere(deployment, host, port).await).await;
    }
}

async fn resume_everywhere(deployment: &Deployment, host: &'static str, port: u16) -> Result<()> {
    let mut config = Session::new(Route::Balancer, port, &deployment.credentials).tls_config("http/1.1");
    config.resumption = Resumption::default();
    let connector = TlsConnector::from(Arc::new(config));
    let nodes = deployment.nodes.iter().filter(|node| should_serve(node) && node.release != "0.2");
    for (index, node) in nodes.enumerate() {
        let route = Route::Node(SocketAddrV4::new(node.address, port));
        let stream = Session::new(route, port, &deployment.credentials).connect_tcp().await?;
        let mut stream = connector.connect(host.try_into()?, stream).await?;
        // The tickets arrive before the response.
        stream.write_all(format!("GET /robots.txt HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes()).await?;
        stream.read_u8().await?;
        let is_resumed = stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed);
        ensure!(is_resumed || index == 0, "{} made a full handshake", node.name);
    }
    Ok(())
}
