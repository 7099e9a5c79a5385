//! A TCP health check that exchanges messages with the server: the steps of a spec, or those in `protocols`.

use flotilla_net::config_files::SecretValue;
use flotilla_spec::{CheckKind, CheckStep, Override};
use futures_util::FutureExt as _;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{CheckError, Probe, Stage, TlsParams, io_error, protocols, tls_handshake, tls_params};
use crate::upstream::lineage::Lineage;

/// A check fails when the server has sent more.
const RECEIVED_BYTES_MAX: usize = 64 * 1024;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(super) struct Connection {
    stream: Box<dyn Stream>,
    /// Received and not yet taken.
    buffer: Vec<u8>,
    received_bytes: usize,
}

pub(super) async fn run(
    probe: &Probe,
    stream: TcpStream,
    stage: &mut Stage,
) -> Result<Option<Lineage>, CheckError> {
    let check = &probe.check;
    // Steps that only send must not wait for each other's ACK. A Unix socket has no such option.
    let _unsupported = stream.set_nodelay(true);
    let mut connection = Connection { stream: Box::new(stream), buffer: Vec::new(), received_bytes: 0 };
    let mut tls = tls_params(probe)?;
    // Their clients negotiate TLS within the protocol. The traffic's TLS is a tunnel around it.
    let is_negotiated =
        matches!(check.tls, Override::Set(_)) && matches!(check.kind, CheckKind::Postgres | CheckKind::Mysql);
    if let Some(tls) = tls.take_if(|_| !is_negotiated) {
        connection.start_tls(tls).await?;
    }
    let mut lineage = None;
    let result = match check.kind {
        CheckKind::Postgres => protocols::postgres(&mut connection, check, tls).await,
        CheckKind::Mysql => protocols::mysql(&mut connection, check, tls, stage).await,
        CheckKind::Redis => protocols::redis(&mut connection, check).await.map(|found| lineage = found),
        CheckKind::Smtp => protocols::smtp(&mut connection).await,
        CheckKind::Auto
        | CheckKind::Tcp
        | CheckKind::Udp
        | CheckKind::Http
        | CheckKind::Grpc
        | CheckKind::None => run_steps(&mut connection, &check.steps, stage).await,
    };
    connection.close();
    result.map(|()| lineage)
}

/// The reasons quote nothing of the response, which may repeat a secret.
async fn run_steps(
    connection: &mut Connection,
    steps: &[CheckStep],
    stage: &mut Stage,
) -> Result<(), CheckError> {
    for (number, CheckStep { send, send_hex, expect, expect_regex, expect_hex, .. }) in (1..).zip(steps) {
        *stage = Stage::Step(number);
        if let Some(bytes) = send.as_deref().map(text_or_secret).or_else(|| send_hex.as_deref().map(from_hex))
        {
            connection.send(&bytes?).await?;
        }
        if let Some(text) = expect {
            connection.take_through(text.as_bytes()).await?;
        } else if let Some(digits) = expect_hex {
            connection.take_through(&from_hex(digits)?).await?;
        } else if let Some(pattern) = expect_regex {
            let pattern = regex::bytes::RegexBuilder::new(pattern).unicode(false).build();
            let pattern = pattern.map_err(|error| error.to_string())?;
            connection.take_until(|received| Some(pattern.find(received)?.end())).await?;
        }
    }
    Ok(())
}

pub(super) fn text_or_secret(value: &str) -> Result<Vec<u8>, CheckError> {
    match SecretValue::is_reference(value) {
        true => Ok(SecretValue::resolve(value)?.with(<[u8]>::to_vec)),
        false => Ok(value.into()),
    }
}

fn from_hex(text: &str) -> Result<Vec<u8>, CheckError> {
    hex::decode(String::from_iter(text.split_ascii_whitespace())).map_err(|error| error.to_string().into())
}

impl Connection {
    pub(super) async fn start_tls(&mut self, tls: TlsParams) -> Result<(), CheckError> {
        let plain = std::mem::replace(&mut self.stream, Box::new(tokio::io::empty()));
        self.stream = Box::new(tls_handshake(tls, plain).await?);
        // What came before the handshake must not count as authenticated (CVE-2021-23222).
        self.buffer.clear();
        Ok(())
    }

    pub(super) fn has_received(&self) -> bool {
        self.received_bytes > 0
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<(), CheckError> {
        self.stream.write_all(bytes).await.map_err(|error| io_error(&error))?;
        self.stream.flush().await.map_err(|error| io_error(&error))
    }

    pub(super) async fn take(&mut self, count: usize) -> Result<Vec<u8>, CheckError> {
        if count > RECEIVED_BYTES_MAX {
            return Err(protocols::INVALID.into());
        }
        self.take_until(|received| (received.len() >= count).then_some(count)).await
    }

    pub(super) async fn take_through(&mut self, end: &[u8]) -> Result<Vec<u8>, CheckError> {
        self.take_until(|received| Some(memchr::memmem::find(received, end)? + end.len())).await
    }

    /// Receives until `find_end` returns how many bytes to take.
    async fn take_until(&mut self, find_end: impl Fn(&[u8]) -> Option<usize>) -> Result<Vec<u8>, CheckError> {
        loop {
            match find_end(&self.buffer) {
                Some(end) => return Ok(self.buffer.drain(..end).collect()),
                None => self.receive().await?,
            }
        }
    }

    async fn receive(&mut self) -> Result<(), CheckError> {
        if self.received_bytes >= RECEIVED_BYTES_MAX {
            return Err("the expected response is not in the first 64 KiB".into());
        }
        self.buffer.reserve(4096);
        match self.stream.read_buf(&mut self.buffer).await.map_err(|error| io_error(&error))? {
            0 => return Err("connection closed without the expected response".into()),
            count => self.received_bytes += count,
        }
        Ok(())
    }

    /// Closing with unread data would send a reset.
    fn close(mut self) {
        while let Some(Ok(())) = self.receive().now_or_never() {}
        let _closed = self.stream.shutdown().now_or_never();
    }
}
