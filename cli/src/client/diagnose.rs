//! Finds out what answers at an address where no node does. Users are told that instead of the protocol error that a
//! call there ends with.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// How long the answer may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Most bytes of the answer that are read, more than `/livez` of a node sends.
const RESPONSE_BYTES_MAX: u64 = 4 << 10;

/// What answers at an address instead of the API of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WrongService {
    /// The admin port of a node, for health and metrics.
    AdminPort,
    /// An HTTP server that is not a node.
    OtherHttp,
}

impl WrongService {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::AdminPort => "this is the admin port of a node, for health and metrics over HTTP",
            Self::OtherHttp => "an HTTP server answers there, which is no node",
        }
    }
}

/// Asks what answers at `address`. `None` if nothing does, or nothing that speaks HTTP/1.1.
pub(super) async fn identify(address: &str) -> Option<WrongService> {
    timeout(PROBE_TIMEOUT, probe(address)).await.ok()?.ok()?
}

async fn probe(address: &str) -> io::Result<Option<WrongService>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /livez HTTP/1.1\r\nhost: flotilla\r\nconnection: close\r\n\r\n").await?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await?;
    Ok(classify(&String::from_utf8_lossy(&response)))
}

fn classify(response: &str) -> Option<WrongService> {
    if !response.starts_with("HTTP/1.") {
        return None;
    }
    let is_livez = response.starts_with("HTTP/1.1 200 ") && response.ends_with("\r\n\r\nok\n");
    Some(if is_livez { WrongService::AdminPort } else { WrongService::OtherHttp })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_admin_port_is_recognized_by_its_livez_response() {
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nok\n", Some(WrongService::AdminPort)),
            ("HTTP/1.1 404 Not Found\r\n\r\nok\n", Some(WrongService::OtherHttp)),
            ("HTTP/1.0 200 OK\r\n\r\n<html>", Some(WrongService::OtherHttp)),
            ("SSH-2.0-OpenSSH_9.2\r\n", None),
            ("", None),
        ] {
            assert_eq!(classify(response), expected, "{response}");
        }
    }
}
