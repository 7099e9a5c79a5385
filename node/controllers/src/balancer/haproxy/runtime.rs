//! Client for HAProxy's runtime API. Each connection sends one line of commands and reads their responses.
//!
//! Responses are human-readable text. Each ends with an empty line, and an empty response is just that line
//! (management.txt, section 9.3); only `del server` in HAProxy 2.6 omits it.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
};

/// Maximum length of a line of commands sent to HAProxy's runtime API, in bytes. HAProxy's limit is its buffer size
/// (`tune.bufsize`, 16 KiB by default).
const LINE_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a response from HAProxy's runtime API, in bytes. The state of 100,000 servers takes about half of
/// this.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// Timeout for connecting to HAProxy's runtime API.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time between two reads of a response from HAProxy's runtime API. A busy or distant HAProxy sends its
/// response in parts.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a whole request to HAProxy's runtime API, from connecting to the end of the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

/// Sends a line of commands to HAProxy's runtime API and returns the response. `address` is `host:port`, or the path of
/// a Unix socket.
pub(super) async fn exchange(address: &str, line: &str) -> Result<String, String> {
    let response = async {
        match address.starts_with('/') {
            true => send_and_receive(connect(UnixStream::connect(address)).await?, line).await,
            false => send_and_receive(connect(TcpStream::connect(address)).await?, line).await,
        }
    };
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, response).await;
    response
        .unwrap_or_else(|_| Err(timeout_error(RESPONSE_TIMEOUT)))
        .map_err(|err| format!("{address}: {err}"))
}

async fn connect<S>(connecting: impl Future<Output = io::Result<S>>) -> io::Result<S> {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
    connected.unwrap_or_else(|_| Err(timeout_error(CONNECT_TIMEOUT)))
}

async fn send_and_receive(mut stream: impl AsyncRead + AsyncWrite + Unpin, line: &str) -> io::Result<String> {
    stream.write_all(format!("{line}\n").as_bytes()).await?;
    let mut response = Vec::new();
    loop {
        let read = tokio::time::timeout(READ_TIMEOUT, stream.read_buf(&mut response)).await;
        if read.unwrap_or_else(|_| Err(timeout_error(READ_TIMEOUT)))? == 0 {
            return Ok(String::from_utf8_lossy(&response).into_owned());
        }
        if response.len() > RESPONSE_BYTES_MAX {
            return Err(io::Error::other(format!("the response is larger than {RESPONSE_BYTES_MAX} bytes")));
        }
    }
}

fn timeout_error(after: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no response within {after:?}"))
}

/// Splits HAProxy runtime API commands into groups that each fit into one command line.
pub(super) fn lines(commands: &[String]) -> impl Iterator<Item = &[String]> {
    let mut rest = commands;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |command: &&String| {
            bytes += command.len() + 1;
            bytes <= LINE_BYTES_MAX
        };
        let count = rest.iter().take_while(fits).count().max(1).min(rest.len());
        let (line, after) = rest.split_at(count);
        rest = after;
        (!line.is_empty()).then_some(line)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_of_commands_take_several_lines_and_lose_none() {
        let commands: Vec<String> = (0..1000).map(|n| format!("set server web/s{n} state ready")).collect();
        let lines: Vec<&[String]> = lines(&commands).collect();
        assert!(lines.len() > 3);
        assert!(lines.iter().all(|line| line.join(";").len() <= LINE_BYTES_MAX));
        assert_eq!(lines.concat(), commands);
    }

    /// Reads a simulated HAProxy response whose parts arrive at intervals of `pause`.
    async fn read_slow_response(pause: Duration) -> io::Result<String> {
        let (client, mut server) = tokio::io::duplex(64);
        let responding = async move {
            let mut line = [0; 10];
            server.read_exact(&mut line).await?;
            assert_eq!(&line, b"show info\n");
            for part in ["Name: HAP", "roxy\n", "\n"] {
                tokio::time::sleep(pause).await;
                server.write_all(part.as_bytes()).await?;
            }
            io::Result::Ok(())
        };
        let (result, _server_result) = tokio::join!(send_and_receive(client, "show info"), responding);
        result
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_may_arrive_in_slow_parts_until_the_read_timeout() {
        assert_eq!(
            read_slow_response(READ_TIMEOUT - Duration::from_secs(1)).await.unwrap(),
            "Name: HAProxy\n\n"
        );
        let error = read_slow_response(READ_TIMEOUT + Duration::from_secs(1)).await.unwrap_err();
        assert_eq!(error.to_string(), "no response within 5s");
    }
}
