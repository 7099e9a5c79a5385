//! An HTTP client for versions 1.1, 2 and 3.
//!
//! It retries a request only when the protocol guarantees that the server has not processed it: the connection was
//! already closed, or the request came after a GOAWAY (RFC 9113 §8.7, RFC 9114 §5.2). Everything else is a failure.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, bail};
use bytes::{Buf as _, Bytes};
use flotilla_test_tls::http3;
use futures_util::{StreamExt as _, stream};
use h3::error::{Code, StreamError};
use http::{HeaderMap, Method, Request, Response, header::HOST};
use http_body_util::{BodyExt as _, Empty, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    body::{Frame, Incoming},
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::CertificateDer;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    net::TcpStream,
    task::JoinSet,
    time::sleep,
};
use tokio_util::either::Either;

use super::{PAUSE, Session};
use crate::hyper_sender;

/// Number of bytes that a slow test client reads or writes between two pauses.
pub(super) const CHUNK: usize = 32 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    Plain,
    H1,
    H2,
    H3,
}

pub(super) struct Http<'a> {
    pub(super) session: &'a mut Session,
    version: Version,
    host: &'static str,
    reads_slowly: bool,
    sender: Option<Sender>,
    drivers: JoinSet<()>,
}

type Body = UnsyncBoxBody<Bytes, !>;

enum Sender {
    H1(Option<http1::SendRequest<Body>>),
    H2(Option<http2::SendRequest<Body>>),
    H3(http3::SendRequest),
}

/// The result of one request attempt by a test HTTP client: the complete response, with its trailers merged into the
/// headers, or `None` if the server has not processed the request.
type Attempt = anyhow::Result<Option<Response<Bytes>>>;

impl<'a> Http<'a> {
    pub(super) fn new(session: &'a mut Session, version: Version, host: &'static str) -> Self {
        Self { session, version, host, reads_slowly: false, sender: None, drivers: JoinSet::new() }
    }

    /// Makes the HTTP test client read responses slowly, one [`CHUNK`] per [`PAUSE`]. Applies only to background test
    /// traffic, not to one-off checks of a node.
    pub(super) fn reading_slowly(mut self) -> Self {
        self.reads_slowly = !self.session.is_probe();
        self
    }

    pub(super) async fn get(
        &mut self,
        path: &str,
        headers: &[(&str, &str)],
    ) -> anyhow::Result<Response<Bytes>> {
        self.send(Method::GET, path, headers, Vec::new()).await
    }

    /// Sends a request, with a pause between the chunks of its body.
    pub(super) async fn send(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        chunks: Vec<Bytes>,
    ) -> anyhow::Result<Response<Bytes>> {
        let request = match self.version {
            Version::Plain | Version::H1 => Request::builder().uri(path).header(HOST, self.host),
            Version::H2 | Version::H3 => Request::builder().uri(format!("https://{}{path}", self.host)),
        };
        let request = headers.iter().fold(request, |request, &(name, value)| request.header(name, value));
        let request = request.method(method).body(chunks)?;
        self.session.sent += 1;
        for _ in 0..3 {
            let mut sender = match self.sender.take() {
                Some(sender) => sender,
                None => self.connect().await.context("failed to connect")?,
            };
            let attempt = sender.send(request.clone(), self.reads_slowly).await;
            if let Some(response) = attempt.with_context(|| format!("request for {path} failed"))? {
                self.sender = Some(sender);
                return Ok(response);
            }
        }
        bail!("three connections in a row closed before the request for {path} was processed")
    }

    async fn connect(&mut self) -> anyhow::Result<Sender> {
        if self.version == Version::H3 {
            return self.connect_quic().await;
        }
        let stream = match (self.session.connect_tcp().await?, self.reads_slowly) {
            (stream, true) => Either::Left(throttle(stream, &mut self.drivers)),
            (stream, false) => Either::Right(stream),
        };
        let stream = TokioIo::new(match self.version {
            Version::Plain => Either::Left(stream),
            Version::H1 => Either::Right(self.session.start_tls(stream, self.host, "http/1.1").await?),
            Version::H2 | Version::H3 => {
                Either::Right(self.session.start_tls(stream, self.host, "h2").await?)
            }
        });
        // An error of the connection also fails the request that is in flight.
        if self.version == Version::H2 {
            // The stream's window is small enough for WINDOW_UPDATE frames during a download, and larger than all buffers.
            let mut builder = http2::Builder::new(TokioExecutor::new());
            let (sender, connection) =
                builder.initial_stream_window_size(128 << 10).handshake(stream).await?;
            self.drivers.spawn(async { drop(connection.await) });
            return Ok(Sender::H2(Some(sender)));
        }
        let (sender, connection) = http1::handshake(stream).await?;
        self.drivers.spawn(async { drop(connection.await) });
        Ok(Sender::H1(Some(sender)))
    }

    async fn connect_quic(&mut self) -> anyhow::Result<Sender> {
        let (socket, server) = self.session.bind_udp().await?;
        let runtime = Arc::new(quinn::TokioRuntime);
        let endpoint =
            quinn::Endpoint::new(quinn::EndpointConfig::default(), None, socket.into_std()?, runtime)?;
        let mut transport = quinn::TransportConfig::default();
        transport
            .stream_receive_window(u32::try_from(2 * CHUNK)?.into())
            .keep_alive_interval(Some(Duration::from_secs(1)))
            .max_idle_timeout(Some(Duration::from_secs(10).try_into()?));
        let config = http3::config(self.session.tls_config("h3"), transport);
        let connection = endpoint.connect_with(config, server, self.host)?.await?;
        let chain = connection
            .peer_identity()
            .and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
        self.session.certificate = chain.map(|chain| chain[0].clone());
        Ok(Sender::H3(http3::handshake(connection, &mut self.drivers).await?))
    }
}

impl Sender {
    async fn send(&mut self, request: Request<Vec<Bytes>>, reads_slowly: bool) -> Attempt {
        let response = match self {
            Self::H1(sender) => hyper_sender::send_h1(sender, request.map(slow_body)).await?,
            Self::H2(sender) => hyper_sender::send_h2(sender, request.map(slow_body)).await?,
            Self::H3(sender) => {
                return match exchange_h3(sender, request, reads_slowly).await {
                    Ok(response) => Ok(Some(response)),
                    Err(StreamError::RemoteClosing { .. }) => Ok(None),
                    Err(StreamError::RemoteTerminate { code, .. }) if code == Code::H3_REQUEST_REJECTED => {
                        Ok(None)
                    }
                    Err(error) => Err(error.into()),
                };
            }
        };
        let Some(response) = response else { return Ok(None) };
        collect(response).await.map(Some)
    }
}

async fn collect(response: Response<Incoming>) -> anyhow::Result<Response<Bytes>> {
    let (mut head, body) = response.into_parts();
    let body = body.collect().await.context("failed to read the body")?;
    head.headers.extend(body.trailers().cloned().unwrap_or_else(HeaderMap::new));
    Ok(Response::from_parts(head, body.to_bytes()))
}

async fn exchange_h3(
    sender: &mut http3::SendRequest,
    request: Request<Vec<Bytes>>,
    reads_slowly: bool,
) -> Result<Response<Bytes>, StreamError> {
    let (head, chunks) = request.into_parts();
    let mut stream = sender.send_request(Request::from_parts(head, ())).await?;
    let mut chunks = std::pin::pin!(paced(chunks));
    while let Some(chunk) = chunks.next().await {
        stream.send_data(chunk).await?;
    }
    stream.finish().await?;
    let response = stream.recv_response().await?;
    let mut body = Vec::new();
    while let Some(mut data) = stream.recv_data().await? {
        let chunks_before = body.len() / CHUNK;
        body.extend_from_slice(&data.copy_to_bytes(data.remaining()));
        if reads_slowly && body.len() / CHUNK > chunks_before {
            sleep(PAUSE).await;
        }
    }
    Ok(response.map(|()| body.into()))
}

fn paced(chunks: Vec<Bytes>) -> impl futures_util::Stream<Item = Bytes> + Send {
    stream::iter(chunks).enumerate().then(async |(index, chunk)| {
        if index > 0 {
            sleep(PAUSE).await;
        }
        chunk
    })
}

fn slow_body(chunks: Vec<Bytes>) -> Body {
    match chunks.is_empty() {
        true => Empty::new().boxed_unsync(),
        false => StreamBody::new(paced(chunks).map(|chunk| Ok(Frame::data(chunk)))).boxed_unsync(),
    }
}

/// Limits the rate at which a test client reads from its TCP socket, to simulate a slow link. The limit applies below
/// TLS, so that data queues up in the external load balancer and the proxy node.
fn throttle(stream: TcpStream, tasks: &mut JoinSet<()>) -> DuplexStream {
    let (near, far) = tokio::io::duplex(CHUNK);
    let ((mut from_server, mut to_server), (mut from_client, mut to_client)) =
        (stream.into_split(), tokio::io::split(far));
    tasks.spawn(async move { drop(tokio::io::copy(&mut from_client, &mut to_server).await) });
    tasks.spawn(async move {
        let mut buffer = vec![0; CHUNK];
        while let Ok(count @ 1..) = from_server.read(&mut buffer).await
            && to_client.write_all(&buffer[..count]).await.is_ok()
        {
            sleep(PAUSE * u32::try_from(count).unwrap() / u32::try_from(CHUNK).unwrap()).await;
        }
        drop(to_client.shutdown().await);
    });
    near
}
