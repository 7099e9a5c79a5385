//! A client's connection in HTTP/1.1, HTTP/2 or HTTP/3, or its UDP socket, with streamed bodies.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use bytes::{Buf as _, Bytes};
use flotilla_test_tls::http3;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use h3::error::{Code, StreamError};
use http::{Request, Response, header::HOST};
use http_body_util::{BodyExt as _, Empty, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    body::Frame,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpSocket, TcpStream, UdpSocket},
    sync::Mutex,
    task::JoinSet,
};
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

use super::network::{Link, Shape};
use crate::hyper_sender;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    H1,
    H2,
    H3,
    /// See `target::serve_datagrams`.
    Udp,
}

#[derive(Clone)]
pub(super) struct Dialer {
    pub version: Version,
    pub source: Ipv4Addr,
    pub server: SocketAddr,
    pub host: &'static str,
    pub tls: Option<rustls::ClientConfig>,
    /// The client address for a PROXY header.
    pub proxied: Option<Ipv4Addr>,
    /// The delay and bandwidth of each connection; `None` = those of loopback.
    pub link: Option<Shape>,
}

/// A request body, which may pause in its middle.
#[derive(Clone, Default)]
pub(super) struct Upload {
    pub bytes: Bytes,
    pub pause: Duration,
}

/// A response body, which keeps its connection open.
pub(super) type Download = BoxStream<'static, anyhow::Result<Bytes>>;

pub(super) struct Connection {
    sender: Sender,
    drivers: Mutex<JoinSet<()>>,
}

enum Sender {
    H1(Mutex<Option<http1::SendRequest<Body>>>),
    H2(Mutex<Option<http2::SendRequest<Body>>>),
    H3(http3::SendRequest, quinn::Endpoint),
    Udp(UdpSocket),
}

type Body = UnsyncBoxBody<Bytes, io::Error>;

impl Dialer {
    /// `via` is the server, or a relay to it.
    pub(super) async fn tcp(&self, via: SocketAddr) -> io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.source, 0).into())?;
        let mut stream = socket.connect(via).await?;
        stream.set_nodelay(true)?;
        if let Some(client) = self.proxied {
            let header = format!("PROXY TCP4 {client} {} 40000 {}\r\n", self.server.ip(), self.server.port());
            stream.write_all(header.as_bytes()).await?;
        }
        Ok(stream)
    }

    pub(super) async fn open(&self) -> anyhow::Result<Arc<Connection>> {
        let mut drivers = JoinSet::new();
        let mut link = Link::at(self.server);
        if let Some(shape) = self.link {
            match self.version {
                Version::H1 | Version::H2 => drivers.spawn(shape.tcp(&mut link)),
                Version::H3 | Version::Udp => drivers.spawn(shape.udp(&mut link, self.source)),
            };
        }
        let sender = match self.version {
            Version::H1 | Version::H2 => Box::pin(self.open_tcp(link.address, &mut drivers)).await?,
            Version::H3 => Box::pin(self.open_quic(link.address, &mut drivers)).await?,
            Version::Udp => {
                let socket = UdpSocket::bind((self.source, 0)).await?;
                socket.connect(link.address).await?;
                Sender::Udp(socket)
            }
        };
        Ok(Arc::new(Connection { sender, drivers: drivers.into() }))
    }

    fn tls_config(&self, protocol: &str) -> Option<Arc<rustls::ClientConfig>> {
        let mut config = self.tls.clone()?;
        config.alpn_protocols = vec![protocol.into()];
        Some(Arc::new(config))
    }

    async fn open_tcp(&self, via: SocketAddr, drivers: &mut JoinSet<()>) -> anyhow::Result<Sender> {
        let stream = self.tcp(via).await?;
        let stream = TokioIo::new(
            match self.tls_config(if self.version == Version::H2 { "h2" } else { "http/1.1" }) {
                Some(config) => {
                    Either::Left(TlsConnector::from(config).connect(self.host.try_into()?, stream).await?)
                }
                None => Either::Right(stream),
            },
        );
        // An error of the connection also fails its requests.
        if self.version == Version::H2 {
            // As in browsers, a stream that is not read leaves most of the connection's window to the others.
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.initial_stream_window_size(256 << 10).initial_connection_window_size(64 << 20);
            let (sender, connection) = builder.handshake(stream).await?;
            drivers.spawn(async { drop(connection.await) });
            return Ok(Sender::H2(Some(sender).into()));
        }
        let (sender, connection) = http1::handshake(stream).await?;
        drivers.spawn(async { drop(connection.with_upgrades().await) });
        Ok(Sender::H1(Some(sender).into()))
    }

    async fn open_quic(&self, via: SocketAddr, drivers: &mut JoinSet<()>) -> anyhow::Result<Sender> {
        let endpoint = quinn::Endpoint::client((self.source, 0).into())?;
        let mut transport = quinn::TransportConfig::default();
        transport.keep_alive_interval(Some(Duration::from_millis(500)));
        let config = http3::config(self.tls.clone().context("HTTP/3 needs TLS")?, transport);
        let connection = endpoint.connect_with(config, via, self.host)?.await?;
        Ok(Sender::H3(http3::handshake(connection, drivers).await?, endpoint))
    }
}

impl Connection {
    /// Moves an HTTP/3 connection to another address of the client.
    pub(super) fn migrate(&self, source: Ipv4Addr) {
        if let Sender::H3(_, endpoint) = &self.sender {
            endpoint.rebind(std::net::UdpSocket::bind((source, 0)).unwrap()).unwrap();
        }
    }

    /// Sends a request with an absolute URI. Returns `None` if the protocol guarantees that it has not been processed.
    pub(super) async fn send(
        self: &Arc<Self>,
        mut request: Request<Upload>,
    ) -> anyhow::Result<Option<Response<Download>>> {
        let response = match &self.sender {
            Sender::H1(sender) => {
                let authority = request.uri().authority().context("no host")?.as_str().parse()?;
                request.headers_mut().insert(HOST, authority);
                if let Some(path) = request.uri().path_and_query().cloned() {
                    *request.uri_mut() = path.into();
                }
                hyper_sender::send_h1(&mut *sender.lock().await, request.map(Upload::into_body)).await?
            }
            Sender::H2(sender) => {
                let response =
                    hyper_sender::send_h2(&mut *sender.lock().await, request.map(Upload::into_body));
                response.await?
            }
            Sender::H3(sender, _) => {
                return match Box::pin(self.send_h3(sender.clone(), request)).await {
                    Ok(response) => Ok(Some(response)),
                    Err(StreamError::RemoteClosing { .. }) => Ok(None),
                    Err(StreamError::RemoteTerminate { code, .. }) if code == Code::H3_REQUEST_REJECTED => {
                        Ok(None)
                    }
                    Err(error) => Err(error.into()),
                };
            }
            Sender::Udp(socket) => return send_datagram(socket, &request).await.map(Some),
        };
        let Some(response) = response else { return Ok(None) };
        Ok(Some(response.map(|body| self.download(body.into_data_stream().err_into().boxed()))))
    }

    async fn send_h3(
        self: &Arc<Self>,
        mut sender: http3::SendRequest,
        request: Request<Upload>,
    ) -> Result<Response<Download>, StreamError> {
        let (head, upload) = request.into_parts();
        let (mut outgoing, mut incoming) = sender.send_request(Request::from_parts(head, ())).await?.split();
        self.drivers.lock().await.spawn(async move {
            let mut pieces = upload.pieces();
            while let Some(piece) = pieces.next().await {
                // The server may respond without the rest.
                drop(outgoing.send_data(piece).await);
            }
            drop(outgoing.finish().await);
        });
        let response = incoming.recv_response().await?;
        let body = stream::try_unfold(incoming, |mut incoming| async {
            let data = incoming.recv_data().await?.map(|mut data| data.copy_to_bytes(data.remaining()));
            Ok(data.map(|data| (data, incoming)))
        });
        Ok(response.map(|()| self.download(body.boxed())))
    }

    fn download(self: &Arc<Self>, body: Download) -> Download {
        let connection = self.clone();
        body.inspect(move |_| _ = &connection).boxed()
    }
}

impl Upload {
    fn pieces(self) -> BoxStream<'static, Bytes> {
        let Self { bytes: mut first, pause } = self;
        let second = first.split_off(first.len() / 2);
        let second = stream::once(async move {
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            second
        });
        stream::iter([first]).chain(second).filter(|piece| std::future::ready(!piece.is_empty())).boxed()
    }

    fn into_body(self) -> Body {
        match self.bytes.is_empty() {
            true => Empty::new().map_err(|never| match never {}).boxed_unsync(),
            false => StreamBody::new(self.pieces().map(|piece| Ok(Frame::data(piece)))).boxed_unsync(),
        }
    }
}

async fn send_datagram(socket: &UdpSocket, request: &Request<Upload>) -> anyhow::Result<Response<Download>> {
    let path = request.uri().path_and_query().context("no path")?;
    let mut text =
        format!("{} {path}\nhost: {}\n", request.method(), request.uri().host().unwrap_or_default());
    for (name, value) in request.headers() {
        text += &format!("{name}: {}\n", value.to_str()?);
    }
    socket.send(text.as_bytes()).await?;
    let mut reply = Vec::with_capacity(2048);
    socket.recv_buf(&mut reply).await?;
    let body = reply.split_off(3);
    Ok(Response::builder().status(&reply[..]).body(stream::iter([Ok(body.into())]).boxed())?)
}
