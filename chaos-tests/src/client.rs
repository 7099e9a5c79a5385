//! Test helpers that send a single request, for tests that check one response rather than generate load.

use std::{io, net::SocketAddr, time::Duration};

use bytes::Bytes;
use flotilla_api::v1::{RemoveBalancerRequest, fleet_client::FleetClient};
use flotilla_node::proxy::upstream::one_shot;
use http::{Request, StatusCode, header::HOST};
use http_body_util::Empty;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};
use tonic::transport::Channel;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Sends `GET path` and returns the status and body. The error describes how the connection failed.
pub async fn get(address: SocketAddr, path: &str) -> Result<(StatusCode, String), String> {
    get_with_host(address, &address.to_string(), path).await
}

/// Like [`get`], with `host` as the `Host` header.
pub async fn get_with_host(
    address: SocketAddr,
    host: &str,
    path: &str,
) -> Result<(StatusCode, String), String> {
    let exchange = async {
        let stream = TcpStream::connect(address).await.map_err(|err| err.to_string())?;
        let request = Request::get(path).header(HOST, host).body(Empty::<Bytes>::new()).unwrap();
        let (head, body) = one_shot::send(stream, request).await.map_err(|err| err.to_string())?.into_parts();
        let body = body.read_to_end(usize::MAX).await.map_err(|err| err.to_string())?;
        Ok((head.status, String::from_utf8_lossy(&body).into_owned()))
    };
    timeout(TIMEOUT, exchange).await.unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}")))
}

/// Sends `whoami` to a test echo server ([`crate::origin::Echo`]), directly or through a proxy, and returns the name
/// with which the server identifies itself.
pub async fn whoami(address: SocketAddr) -> io::Result<String> {
    let exchange = async {
        let mut stream = BufReader::new(TcpStream::connect(address).await?);
        stream.write_all(b"whoami\n").await?;
        let mut name = String::new();
        if stream.read_line(&mut name).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(name.trim_end().to_owned())
    };
    timeout(TIMEOUT, exchange).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Proposes a change that the cluster rejects, and returns the error's code. It changes nothing, but takes a log entry.
pub async fn propose_rejected_change(client: &mut FleetClient<Channel>) -> tonic::Code {
    let request = RemoveBalancerRequest { name: "none".to_owned(), ..RemoveBalancerRequest::default() };
    client.remove_balancer(request).await.unwrap_err().code()
}
