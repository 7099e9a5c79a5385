//! Identifies what is listening at an address that is not a node's gRPC API, so that the user sees that instead of a
//! protocol error.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// Timeout for connecting and reading the response when probing which service listens at an address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of response bytes that the CLI reads when it probes which service listens at an address; more than a
/// node's `/livez` response.
const RESPONSE_BYTES_MAX: u64 = 4 << 10;

/// The kind of service that the CLI found at an address where it expected a node's gRPC API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WrongService {
    /// The address belongs to a node's admin port, which serves health checks and metrics, rather than to its cluster
    /// port.
    AdminPort,
    /// The address belongs to an HTTP server that is not a Flotilla node.
    OtherHttp,
}

impl WrongService {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::AdminPort => "this is the admin port of a node, for health and metrics over HTTP",
            Self::OtherHttp => "this is an HTTP server, not a Flotilla node",
        }
    }
}

/// Probes `address` with `GET /livez`. Returns `None` if nothing responds, or if the response is not HTTP/1.x.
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
