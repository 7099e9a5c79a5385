//! Connects to the first of several addresses that accepts, for connections that carry no client's traffic.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::sleep,
};

/// How long to wait for a connection to one address before also trying the next one (RFC 8305 §5, Connection Attempt
/// Delay).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Binds to `source` if that is compatible with the destination. The caller must apply a timeout.
pub async fn race(source: Option<IpAddr>, addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let attempt = async |(number, to): (u32, SocketAddr)| {
        if number > 0 {
            sleep(ATTEMPT_DELAY * number).await;
        }
        let ip = to.ip();
        match source
            .filter(|source| source.is_ipv4() == ip.is_ipv4() && source.is_loopback() == ip.is_loopback())
        {
            Some(source) => bind_socket(source)?.connect(to).await,
            None => TcpStream::connect(to).await,
        }
    };
    let mut attempts: FuturesUnordered<_> = (0..).zip(addresses).map(attempt).collect();
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    while let Some(connected) = attempts.next().await {
        match connected {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn bind_socket(source: IpAddr) -> io::Result<TcpSocket> {
    let socket = if source.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(source, 0))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_address_does_not_block_the_next_one() {
        let listeners =
            [0, 8].map(|backlog| bind_socket([127, 0, 0, 1].into()).unwrap().listen(backlog).unwrap());
        let [full, open] = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        let _queued = TcpStream::connect(full).await.unwrap();
        let stream = tokio::time::timeout(Duration::from_secs(20), race(None, vec![full, open])).await;
        assert_eq!(stream.unwrap().unwrap().peer_addr().unwrap(), open);
    }
}
