//! One client interface for HTTP/1.1, HTTP/2 and HTTP/3, for tests that must hold in all of them.

use std::{net::SocketAddr, sync::Arc};

use bytes::{Buf as _, Bytes};
use flotilla_proxy::{AppConfig, Proxy, config::Protocol};
use futures_util::stream;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::TokioIo;
use tokio::{
    sync::{Mutex, mpsc},
    task::JoinSet,
    time::timeout,
};

use crate::{
    h3,
    support::*,
    tls_support::{TestCa, tls},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Http1,
    Http2,
    Http3,
}

pub(crate) const VERSIONS: [Version; 3] = [Version::Http1, Version::Http2, Version::Http3];

/// A test proxy with one app that accepts HTTP/1.1, HTTP/2 and HTTP/3.
pub(crate) struct Site {
    pub(crate) proxy: Proxy,
    pub(crate) app: AppConfig,
    listen: SocketAddr,
    ca: TestCa,
}

impl Site {
    /// Starts a test proxy for `targets` with round-robin balancing and one worker, so that all clients share its
    /// connection pools.
    pub(crate) async fn new(targets: &[SocketAddr], change: impl FnOnce(&mut AppConfig)) -> Site {
        let ca = TestCa::new();
        ca.issue("web", &["web.test"]);
        let (mut app, listen) = app(Protocol::Http, targets);
        app.pools.get_mut("default").unwrap().balance.strategy = "round_robin".to_owned();
        change(&mut app);
        let (proxy, app) = (proxy_with(|config| config.workers = 1), h3::with_http3(app, ca.tls(&["web"])));
        serve(&proxy, &app).await;
        Site { proxy, app, listen, ca }
    }

    pub(crate) async fn roll_out(&mut self, change: impl FnOnce(&mut AppConfig)) {
        self.app.generation += 1;
        change(&mut self.app);
        serve(&self.proxy, &self.app).await;
    }

    pub(crate) async fn client(&self, version: Version) -> Client {
        let connect = async |alpn| {
            tls(&self.ca.client().alpn(&[alpn]).connector(), self.listen, "web.test").await.unwrap()
        };
        let mut driver = JoinSet::new();
        let sender = match version {
            Version::Http1 => {
                let mut builder = hyper::client::conn::http1::Builder::new();
                let io = TokioIo::new(connect("http/1.1").await);
                let (sender, connection) = builder.max_headers(2000).handshake(io).await.unwrap();
                driver.spawn(async move { drop(connection.await) });
                Sender::Http1(Mutex::new(sender))
            }
            Version::Http2 => {
                let (sender, connection) = h2::client::handshake(connect("h2").await).await.unwrap();
                driver.spawn(async move { drop(connection.await) });
                Sender::Http2(sender)
            }
            Version::Http3 => Sender::Http3(Arc::new(h3::Client::new(&self.ca, self.listen).await)),
        };
        Client { sender, tasks: Mutex::new(driver) }
    }
}

/// A test client with one connection to the proxy. Dropping the client closes the connection.
pub(crate) struct Client {
    sender: Sender,
    tasks: Mutex<JoinSet<()>>,
}

type Chunks = stream::BoxStream<'static, Result<Frame<Bytes>, std::convert::Infallible>>;

enum Sender {
    Http1(Mutex<hyper::client::conn::http1::SendRequest<StreamBody<Chunks>>>),
    Http2(h2::client::SendRequest<Bytes>),
    Http3(Arc<h3::Client>),
}

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: String,
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Sender::Http3(client) = &self.sender {
            client.quic.close(0x100_u32.into(), b"");
        }
    }
}

impl Client {
    pub(crate) async fn get(&self, path: &str, headers: &[(&str, &str)]) -> Response {
        self.request("GET", path, headers, None).await
    }

    /// Sends a POST of `length` bytes and returns its response. Chunks sent through `body` are uploaded, even after the
    /// response has arrived.
    pub(crate) async fn post(
        &self,
        headers: &[(&str, &str)],
        length: usize,
        body: mpsc::Receiver<Bytes>,
    ) -> Response {
        let length = length.to_string();
        self.request("POST", "/", &[headers, &[("content-length", &length)]].concat(), Some(body)).await
    }

    async fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<mpsc::Receiver<Bytes>>,
    ) -> Response {
        let request = match self.sender {
            Sender::Http1(_) => Request::builder().uri(path).header("host", "web.test"),
            Sender::Http2(_) | Sender::Http3(_) => Request::builder().uri(format!("https://web.test{path}")),
        };
        let request = headers
            .iter()
            .fold(request.method(method), |request, (name, value)| request.header(*name, *value));
        let (head, body) = timeout(TIMEOUT, self.exchange(request.body(()).unwrap(), body))
            .await
            .expect("a response in time");
        Response {
            status: head.status.as_u16(),
            headers: head.headers,
            body: String::from_utf8(body).unwrap(),
        }
    }

    async fn exchange(
        &self,
        request: Request<()>,
        body: Option<mpsc::Receiver<Bytes>>,
    ) -> (http::response::Parts, Vec<u8>) {
        let has_body = body.is_some();
        let mut body = body.unwrap_or_else(|| mpsc::channel(1).1);
        let mut received = Vec::new();
        match &self.sender {
            Sender::Http1(sender) => {
                let chunks =
                    stream::poll_fn(move |cx| body.poll_recv(cx).map(|chunk| chunk.map(Frame::data).map(Ok)));
                let mut sender = sender.lock().await;
                sender.ready().await.unwrap();
                let request = request.map(|()| StreamBody::new(Box::pin(chunks) as Chunks));
                let (head, body) = sender.send_request(request).await.unwrap().into_parts();
                (head, body.collect().await.unwrap().to_bytes().to_vec())
            }
            Sender::Http2(sender) => {
                let mut sender = sender.clone().ready().await.unwrap();
                let (response, mut send) = sender.send_request(request, !has_body).unwrap();
                if has_body {
                    self.tasks.lock().await.spawn(async move {
                        while let Some(chunk) = body.recv().await {
                            let _reset = send.send_data(chunk, false);
                        }
                        let _reset = send.send_data(Bytes::new(), true);
                        // Dropping the stream would cancel what is still queued.
                        std::future::pending::<()>().await;
                    });
                }
                let (head, mut body) = response.await.unwrap().into_parts();
                // After a complete response, the proxy may reset the stream to stop the upload.
                while let Some(Ok(chunk)) = body.data().await {
                    let _reset = body.flow_control().release_capacity(chunk.len());
                    received.extend_from_slice(&chunk);
                }
                (head, received)
            }
            Sender::Http3(client) => {
                let (mut send, mut receive) = client.begin(request).await.unwrap().split();
                self.tasks.lock().await.spawn(async move {
                    while let Some(chunk) = body.recv().await {
                        let _reset = send.send_data(chunk).await;
                    }
                    let _reset = send.finish().await;
                });
                let head = loop {
                    let (head, ()) = receive.recv_response().await.unwrap().into_parts();
                    if !head.status.is_informational() {
                        break head;
                    }
                };
                while let Some(mut chunk) = receive.recv_data().await.unwrap() {
                    received.extend_from_slice(&chunk.copy_to_bytes(chunk.remaining()));
                }
                (head, received)
            }
        }
    }
}
