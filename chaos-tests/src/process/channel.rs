//! Connects to a node's gRPC API as the CLI does on the node's machine.

use std::{io, net::SocketAddr, time::Duration};

use flotilla_api::local::SocketId;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_util::either::Either;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

/// Connects through the local socket, or in plaintext to a node that has none on this machine.
pub async fn admin_channel(address: SocketAddr) -> Result<Channel, Status> {
    let connect = move |_| async move {
        let local = match SocketId::query(TcpStream::connect(address).await?).await {
            Some(socket) => socket.connect().await.ok().flatten(),
            None => None,
        };
        io::Result::Ok(TokioIo::new(match local {
            Some(local) => Either::Left(local.stream),
            None => {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Either::Right(stream)
            }
        }))
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let endpoint = endpoint.connect_timeout(Duration::from_secs(5)).timeout(Duration::from_secs(5));
    let channel = endpoint.connect_with_connector(tower::service_fn(connect)).await;
    channel.map_err(|err| Status::unavailable(err.to_string()))
}
