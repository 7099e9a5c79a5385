//! The protocol of HAProxy's runtime API: a line of commands in, their answers out, on one connection each.
//!
//! Answers are text for people. Each ends with an empty line, and an answer without content is that line alone
//! (management.txt, section 9.3); only `del server` of HAProxy 2.6 leaves the line out.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
};

/// Longest line of commands, in bytes. HAProxy takes as much as its buffer holds (`tune.bufsize`, 16 KiB by default).
const LINE_BYTES_MAX: usize = 8 << 10;
/// Largest answer, in bytes: the table of 100,000 servers has about half of it.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an answer may go on without a further byte. HAProxy answers between two events of its loop; one that has
/// much to do, or is far away, answers in parts.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the whole answer may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

/// Sends a line and returns the answer. `address` is `host:port`, or the path of a unix socket.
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
            return Err(io::Error::other(format!("the answer is longer than {RESPONSE_BYTES_MAX} bytes")));
        }
    }
}

fn timeout_error(after: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {after:?}"))
}

/// Splits commands into groups, each with as many as fit into a line.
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

    /// Reads an answer whose parts come with this pause between them.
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
        assert_eq!(error.to_string(), "no answer within 5s");
    }
}
