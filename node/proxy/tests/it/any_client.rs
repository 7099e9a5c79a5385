//! One client interface for HTTP/1.1, HTTP/2 and HTTP/3, for tests that must hold in all of them.

use std::{net::SocketAddr, sync::Arc};

use bytes::{Buf as _, Bytes};
use flotilla_proxy::{App, NodeSettings, Proxy, model::Protocol};
use flotilla_spec::Policy;
use futures_util::{StreamExt as _, stream};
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
    network::{Link, Network},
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
    pub(crate) app: App,
    pub(crate) listen: SocketAddr,
    pub(crate) ca: TestCa,
}

impl Site {
    /// Starts a test proxy for `targets` with round-robin balancing and one worker, so that all clients share its
    /// connection pools.
    pub(crate) async fn new(targets: &[SocketAddr], change: impl FnOnce(&mut App)) -> Site {
        let ca = TestCa::new();
        ca.issue("web", &["web.test"]);
        let (mut app, listen) = app(Protocol::Http, targets);
        app.pools.get_mut("default").unwrap().balance.policy = Policy::RoundRobin;
        change(&mut app);
        let (proxy, app) = (proxy_with(|config| config.workers = 1), h3::with_http3(app, ca.tls(&["web"])));
        serve(&proxy, &app).await;
        Site { proxy, app, listen, ca }
    }

    /// Serves a spec with the lines `settings`, whose listener has the lines `listener`. Logs are in the CA's directory.
    pub(crate) async fn with_spec(target: &Origin, listener: &str, settings: &str) -> Site {
        let ca = TestCa::new();
        ca.issue("web", &["web.test"]);
        let ((app, listen), directory) = (app(Protocol::Http, &[]), ca.directory.path());
        let spec = format!(
            "[[app]]\nname = 'web'\ntargets = ['{}']\ncheck = 'none'\n{settings}
            [[app.listen]]\naddress = '{}'\nport = {}\nprotocol = 'http'
            tls.certificate = 'web'\ntls.http3 = true\n{listener}",
            target.address,
            listen.ip(),
            listen.port()
        );
        let mut node = NodeSettings::default();
        (node.certificates, node.logs) = (directory.into(), directory.into());
        node.file_roots = None;
        let proxy = proxy_with(|config| config.workers = 1);
        serve_resolved(&proxy, &spec, 1, &node).await;
        Site { proxy, app, listen, ca }
    }

    pub(crate) async fn roll_out(&mut self, change: impl FnOnce(&mut App)) {
        self.app.generation += 1;
        change(&mut self.app);
        serve(&self.proxy, &self.app).await;
    }

    /// Starts a proxy that takes over the sockets as in a hot restart, and returns the old one.
    pub(crate) async fn upgrade(&mut self) -> Proxy {
        let next = proxy_with(|config| config.workers = 1);
        next.await_sockets();
        next.prepare(self.app.clone()).await.unwrap();
        next.inherit(self.proxy.hand_off_sockets().unwrap()).unwrap();
        next.serve(&self.app.app, self.app.generation).unwrap();
        next.close_unused_inherited_sockets();
        std::mem::replace(&mut self.proxy, next)
    }

    pub(crate) async fn client(&self, version: Version) -> Client {
        self.client_over(version, Network::Loopback).await
    }

    pub(crate) async fn client_over(&self, version: Version, network: Network) -> Client {
        let link =
            if version == Version::Http3 { network.udp(self.listen) } else { network.tcp(self.listen) };
        let connect = async |alpn| {
            tls(&self.ca.client().alpn(&[alpn]).connector(), link.address, "web.test").await.unwrap()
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
            Version::Http3 => Sender::Http3(Arc::new(h3::Client::new(&self.ca, link.address).await)),
        };
        Client { sender, tasks: Mutex::new(driver), _link: link }
    }
}

/// A test client with one connection to the proxy. Dropping the client closes the connection.
pub(crate) struct Client {
    sender: Sender,
    tasks: Mutex<JoinSet<()>>,
    _link: Link,
}

type Chunks = stream::BoxStream<'static, Result<Frame<Bytes>, !>>;

/// A response body that is still arriving. It ends early if the response is cut off.
pub(crate) type Body = stream::BoxStream<'static, Bytes>;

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

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    /// The request target that [`Origin::mirror`] has received.
    pub(crate) fn target(&self) -> &str {
        self.body.split(' ').nth(1).unwrap_or_else(|| panic!("{self:?}"))
    }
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

    pub(crate) async fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<mpsc::Receiver<Bytes>>,
    ) -> Response {
        let whole = async {
            let (head, body) = self.exchange(self.head(method, path, headers), body).await;
            (head, body.collect::<Vec<_>>().await.concat())
        };
        let (head, body) = timeout(TIMEOUT, whole).await.expect("a response in time");
        Response {
            status: head.status.as_u16(),
            headers: head.headers,
            body: String::from_utf8(body).unwrap(),
        }
    }

    /// Sends a GET, and returns once the head of a 200 has arrived.
    pub(crate) async fn open(&self, path: &str) -> Body {
        let response = timeout(TIMEOUT, self.exchange(self.head("GET", path, &[]), None));
        let (head, body) = response.await.expect("a response in time");
        assert_eq!(head.status, 200);
        body
    }

    /// Waits until the proxy has told an HTTP/2 or HTTP/3 client to send no more requests on this connection.
    pub(crate) async fn goaway(&self) {
        let is_refused = async || match &self.sender {
            Sender::Http1(_) => true,
            Sender::Http2(sender) => sender.clone().send_request(self.head("GET", "/", &[]), true).is_err(),
            Sender::Http3(client) => client.begin(self.head("GET", "/", &[])).await.is_err(),
        };
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while !is_refused().await {
            assert!(tokio::time::Instant::now() < deadline, "no GOAWAY");
            tokio::time::sleep(TIMEOUT / 50).await;
        }
    }

    fn head(&self, method: &str, path: &str, headers: &[(&str, &str)]) -> Request<()> {
        let request = match self.sender {
            Sender::Http1(_) => Request::builder().uri(path).header("host", "web.test"),
            Sender::Http2(_) | Sender::Http3(_) => Request::builder().uri(format!("https://web.test{path}")),
        };
        let with_headers = headers
            .iter()
            .fold(request.method(method), |request, (name, value)| request.header(*name, *value));
        with_headers.body(()).unwrap()
    }

    async fn exchange(
        &self,
        request: Request<()>,
        body: Option<mpsc::Receiver<Bytes>>,
    ) -> (http::response::Parts, Body) {
        let has_body = body.is_some();
        let mut body = body.unwrap_or_else(|| mpsc::channel(1).1);
        match &self.sender {
            Sender::Http1(sender) => {
                let chunks =
                    stream::poll_fn(move |cx| body.poll_recv(cx).map(|chunk| chunk.map(Frame::data).map(Ok)));
                let mut sender = sender.lock().await;
                sender.ready().await.unwrap();
                let request = request.map(|()| StreamBody::new(Box::pin(chunks) as Chunks));
                let (head, body) = sender.send_request(request).await.unwrap().into_parts();
                (head, body.into_data_stream().map(Result::unwrap).boxed())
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
                let (head, body) = response.await.unwrap().into_parts();
                let chunks = stream::unfold(body, |mut body| async move {
                    // After a complete response, the proxy may reset the stream to stop the upload.
                    let chunk = body.data().await?.ok()?;
                    let _reset = body.flow_control().release_capacity(chunk.len());
                    Some((chunk, body))
                });
                (head, chunks.boxed())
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
                let chunks = stream::unfold(receive, |mut receive| async move {
                    let chunk = receive
                        .recv_data()
                        .await
                        .unwrap()
                        .map(|mut chunk| chunk.copy_to_bytes(chunk.remaining()));
                    Some((chunk?, receive))
                });
                (head, chunks.boxed())
            }
        }
    }
}
