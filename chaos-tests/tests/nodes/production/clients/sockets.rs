//! Test clients for WebSocket, PostgreSQL and DNS.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};

use super::Session;
use crate::production::balancer;

/// How long to wait for a DNS response. A query is sent once: a lost datagram is a failure.
const DNS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn websocket(session: &mut Session) -> Result<()> {
    session.sent += 1;
    let stream = session.connect_tcp().await?;
    let mut stream = session.start_tls(stream, "chat.example.com", "http/1.1").await?;
    let request = "GET / HTTP/1.1\r\nHost: chat.example.com\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.context("failed to read the handshake response")?);
    }
    ensure!(head.starts_with(b"HTTP/1.1 101"), "no upgrade: {}", String::from_utf8_lossy(&head));
    for round in 0..session.rounds() {
        session.sent += 1;
        // A text frame with a mask of zeros (RFC 6455 §5.2). The target echoes it byte by byte.
        let text = format!("{} {round}", session.id);
        let frame = [&[0x81, 0x80 | u8::try_from(text.len())?, 0, 0, 0, 0], text.as_bytes()].concat();
        stream.write_all(&frame).await?;
        stream.flush().await?;
        let mut echo = vec![0; frame.len()];
        stream.read_exact(&mut echo).await.context("failed to read a message")?;
        ensure!(echo == frame, "wrong message {echo:?}");
        session.pause().await;
    }
    Ok(())
}

/// Runs one PostgreSQL transaction, which succeeds only if its connection stays open throughout.
pub(super) async fn postgres(session: &mut Session) -> Result<()> {
    session.sent += 1;
    let mut stream = BufReader::new(session.connect_tcp().await?);
    postgres_exchange(&mut stream, b"", b"\0\x03\0\0user\0shop\0database\0postgres\0\0").await?;
    let begin = format!("begin; set local shop.session = '{}'\0", session.id);
    postgres_exchange(&mut stream, b"Q", begin.as_bytes()).await?;
    for round in 0..session.rounds() {
        session.sent += 1;
        let query = format!("select current_setting('shop.session') || '/{round}'\0");
        let row = postgres_exchange(&mut stream, b"Q", query.as_bytes()).await?;
        ensure!(row.ends_with(format!("{}/{round}", session.id).as_bytes()), "wrong row {row:?}");
        session.pause().await;
    }
    postgres_exchange(&mut stream, b"Q", b"commit\0").await.map(drop)
}

/// Sends a message of PostgreSQL's protocol, reads up to `ReadyForQuery`, and returns the last `DataRow`.
async fn postgres_exchange(stream: &mut BufReader<TcpStream>, tag: &[u8], body: &[u8]) -> Result<Vec<u8>> {
    stream.write_all(&[tag, &u32::try_from(body.len() + 4)?.to_be_bytes(), body].concat()).await?;
    let mut row = Vec::new();
    loop {
        let tag = stream.read_u8().await.context("failed to read a message")?;
        let mut body = vec![0; usize::try_from(stream.read_u32().await?)?.saturating_sub(4)];
        stream.read_exact(&mut body).await?;
        ensure!(tag != b'E', "PostgreSQL reports {}", String::from_utf8_lossy(&body));
        match tag {
            b'D' => row = body,
            b'Z' => return Ok(row),
            _ => {}
        }
    }
}

pub(super) async fn dns_over_udp(session: &mut Session) -> Result<()> {
    let query = dns_query(session);
    let (socket, server) = session.bind_udp().await?;
    socket.connect(server).await?;
    socket.send(&query).await?;
    let mut response = [0; 512];
    let length = timeout(DNS_TIMEOUT, socket.recv(&mut response)).await.context("no response")??;
    expect_dns_answer(&query, &response[..length])
}

pub(super) async fn dns_over_tcp(session: &mut Session) -> Result<()> {
    let mut stream = None;
    for _ in 0..session.rounds() {
        let query = dns_query(session);
        let stream = match &mut stream {
            Some(stream) => stream,
            None => stream.insert(session.connect_tcp().await?),
        };
        stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes()[..], &query].concat()).await?;
        let mut response = vec![0; stream.read_u16().await.context("no response")?.into()];
        stream.read_exact(&mut response).await?;
        expect_dns_answer(&query, &response)?;
        session.pause().await;
    }
    Ok(())
}

/// Builds a DNS query for the A record of `www.example.com`.
fn dns_query(session: &mut Session) -> Vec<u8> {
    session.sent += 1;
    let id = (u64::from(session.id) + session.sent).to_be_bytes();
    [&id[6..], b"\x01\0\0\x01\0\0\0\0\0\0\x03www\x07example\x03com\0\0\x01\0\x01"].concat()
}

fn expect_dns_answer(query: &[u8], response: &[u8]) -> Result<()> {
    let is_right = response.starts_with(&query[..2]) && response.ends_with(&balancer::PUBLIC.octets());
    ensure!(is_right, "wrong response {response:?}");
    Ok(())
}
