//! Tests gRPC through the proxy, with tonic as both client and server.

use std::{
    future::Future,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll},
    time::Duration,
};

use flotilla_proxy::{App, Proxy, model::Protocol};
use flotilla_spec::UpstreamProtocol;
use futures_util::{Stream, stream};
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use tokio::{net::TcpListener, task::JoinSet, time::timeout};
use tonic::{
    Code, Request, Response, Status, Streaming,
    body::Body,
    client::Grpc,
    server::NamedService,
    transport::{Channel, Endpoint, Server},
};
use tonic_prost::ProstCodec;
use tower::{Service, service_fn};

use crate::{
    network::{Network, WAN},
    support::*,
    tls_support::*,
};

#[derive(Clone, PartialEq, prost::Message)]
struct TestMessage {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(string, tag = "2")]
    text: String,
}

fn test_message(number: u64, text: impl Into<String>) -> TestMessage {
    TestMessage { number, text: text.into() }
}

type MessageStream = Pin<Box<dyn Stream<Item = Result<TestMessage, Status>> + Send>>;

/// The gRPC service of the tests: `Say` responds once, `List` streams a given number of messages, `Chat` responds to
/// each message, `Wait` blocks until the test sets a flag, and `Fail` returns an error status without a message.
#[derive(Clone, Default)]
struct TestService {
    /// Number of gRPC calls to the test service that were cancelled before they completed.
    cancelled: Arc<AtomicUsize>,
    waiting: Arc<AtomicUsize>,
    released: Arc<AtomicBool>,
}

impl NamedService for TestService {
    const NAME: &'static str = "test.Talk";
}

/// A guard that counts a gRPC call as cancelled if it is dropped before the call completes.
struct CancelGuard(Arc<AtomicUsize>, bool);

impl CancelGuard {
    fn disarm(mut self) {
        self.1 = true;
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        if !self.1 {
            self.0.fetch_add(1, SeqCst);
        }
    }
}

impl TestService {
    fn say(request: &Request<TestMessage>) -> Response<TestMessage> {
        let metadata = |name: &str| {
            let value = request.metadata().get(name).and_then(|value| value.to_str().ok());
            value.unwrap_or_default().to_owned()
        };
        let text = format!("{} {} {}", request.get_ref().text, metadata("x-who"), metadata("grpc-timeout"));
        let mut response = Response::new(test_message(request.get_ref().number + 1, text));
        response.metadata_mut().insert("x-served", "yes".parse().unwrap());
        response
    }

    fn list(&self, request: &Request<TestMessage>) -> MessageStream {
        let until = request.get_ref().number;
        let guard = CancelGuard(Arc::clone(&self.cancelled), false);
        Box::pin(stream::unfold((0, guard), move |(number, guard)| async move {
            if number == until {
                guard.disarm();
                return None;
            }
            // Without this yield, the stream could run forever after the client has disconnected.
            tokio::task::yield_now().await;
            Some((Ok(test_message(number, "x".repeat(1000))), (number + 1, guard)))
        }))
    }

    fn chat(request: Request<Streaming<TestMessage>>) -> MessageStream {
        let messages = request.into_inner();
        Box::pin(stream::unfold(Some(messages), |messages| async {
            let mut messages = messages?;
            match messages.message().await {
                Ok(Some(TestMessage { number: 13, .. })) => Some((Err(Status::out_of_range("not 13")), None)),
                Ok(Some(TestMessage { number, text })) => {
                    Some((Ok(test_message(number * 2, text)), Some(messages)))
                }
                Ok(None) | Err(_) => None,
            }
        }))
    }

    async fn wait(self, request: Request<TestMessage>) -> Result<Response<TestMessage>, Status> {
        let guard = CancelGuard(Arc::clone(&self.cancelled), false);
        self.waiting.fetch_add(1, SeqCst);
        while !self.released.load(SeqCst) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        guard.disarm();
        Ok(Response::new(request.into_inner()))
    }
}

impl Service<http::Request<Body>> for TestService {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, !>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            let mut grpc = tonic::server::Grpc::new(ProstCodec::<TestMessage, TestMessage>::default());
            Ok(match request.uri().path() {
                "/test.Talk/Say" => {
                    let say = |request: Request<TestMessage>| async move {
                        Ok::<_, Status>(TestService::say(&request))
                    };
                    grpc.unary(service_fn(say), request).await
                }
                "/test.Talk/Wait" => {
                    grpc.unary(service_fn(move |request| service.clone().wait(request)), request).await
                }
                "/test.Talk/Fail" => {
                    let fail = |_: Request<TestMessage>| async {
                        Err::<Response<TestMessage>, _>(Status::with_details(
                            Code::DataLoss,
                            "lost: ä %",
                            b"\0\x01".as_slice().into(),
                        ))
                    };
                    grpc.unary(service_fn(fail), request).await
                }
                "/test.Talk/List" => {
                    let list = move |request: Request<TestMessage>| {
                        let messages = service.list(&request);
                        async move { Ok::<_, Status>(Response::new(messages)) }
                    };
                    grpc.server_streaming(service_fn(list), request).await
                }
                "/test.Talk/Chat" => {
                    let chat = |request| async { Ok::<_, Status>(Response::new(TestService::chat(request))) };
                    grpc.streaming(service_fn(chat), request).await
                }
                _ => Status::unimplemented("no such call").into_http(),
            })
        })
    }
}

/// A test fixture with a gRPC server and the proxy in front of it.
struct Fixture {
    service: TestService,
    proxy: Proxy,
    app: App,
    listen: SocketAddr,
    ca: TestCa,
    is_secure: bool,
    _server: JoinSet<()>,
}

async fn server(service: &TestService) -> (SocketAddr, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let incoming = stream::unfold(listener, |listener| async {
        let accepted = listener.accept().await.map(|(stream, _)| stream);
        Some((accepted, listener))
    });
    let serve = Server::builder().add_service(service.clone()).serve_with_incoming(incoming);
    let mut tasks = JoinSet::new();
    tasks.spawn(async { serve.await.unwrap() });
    (address, tasks)
}

impl Fixture {
    async fn new(is_secure: bool) -> Fixture {
        let service = TestService::default();
        let (address, server) = server(&service).await;
        let ca = TestCa::new();
        ca.issue("web", &["web.test"]);
        let proxy = proxy();
        let (mut app, listen) = app(Protocol::Http, &[address]);
        app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
        if is_secure {
            app.ports[0].tls = Some(modified(ca.tls(&["web"]), |it| it.spec.alpn = vec!["h2".to_owned()]));
        }
        serve(&proxy, &app).await;
        Fixture { service, proxy, app, listen, ca, is_secure, _server: server }
    }

    /// Returns a gRPC test client with its own connection.
    async fn client(&self) -> Grpc<Channel> {
        let listen = self.listen;
        let endpoint = Endpoint::from_static("http://web.test");
        let channel = if self.is_secure {
            let connector = self.ca.client().alpn(&["h2"]).connector();
            endpoint
                .connect_with_connector(service_fn(move |_| {
                    let connector = connector.clone();
                    async move { tls(&connector, listen, "web.test").await.map(TokioIo::new) }
                }))
                .await
        } else {
            endpoint
                .connect_with_connector(service_fn(move |_| async move {
                    tokio::net::TcpStream::connect(listen).await.map(TokioIo::new)
                }))
                .await
        };
        Grpc::new(channel.unwrap())
    }
}

fn path(call: &'static str) -> PathAndQuery {
    PathAndQuery::from_static(call)
}

type Codec = ProstCodec<TestMessage, TestMessage>;

async fn unary(
    client: &mut Grpc<Channel>,
    call: &'static str,
    request: Request<TestMessage>,
) -> Result<Response<TestMessage>, Status> {
    client.ready().await.map_err(|error| Status::unavailable(format!("no connection: {error}")))?;
    timeout(TIMEOUT, client.unary(request, path(call), Codec::default()))
        .await
        .expect("timed out waiting for a response")
}

#[tokio::test]
async fn calls_of_every_kind_are_proxied_with_their_status() {
    for (is_secure, network) in [(false, Network::Loopback), (true, Network::Loopback), (true, WAN)] {
        let mut fixture = Fixture::new(is_secure).await;
        let link = network.tcp(fixture.listen);
        fixture.listen = link.address;
        let mut client = fixture.client().await;
        // A unary call, with metadata in both directions.
        let mut request = Request::new(test_message(1, "hello"));
        request.metadata_mut().insert("x-who", "me".parse().unwrap());
        let response = unary(&mut client, "/test.Talk/Say", request).await.unwrap();
        assert_eq!(response.metadata().get("x-served").unwrap(), "yes");
        assert_eq!(response.into_inner(), test_message(2, "hello me "));
        // An error status without a response message keeps its code, text and details.
        let status =
            unary(&mut client, "/test.Talk/Fail", Request::new(test_message(0, ""))).await.unwrap_err();
        assert_eq!(
            (status.code(), status.message(), status.details()),
            (Code::DataLoss, "lost: ä %", &b"\0\x01"[..])
        );
        let status =
            unary(&mut client, "/test.Talk/Nothing", Request::new(test_message(0, ""))).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::Unimplemented, "no such call"));
        // A server stream that is far larger than any window.
        client.ready().await.unwrap();
        let list = client.server_streaming(
            Request::new(test_message(500, "")),
            path("/test.Talk/List"),
            Codec::default(),
        );
        let mut list =
            timeout(TIMEOUT, list).await.expect("timed out waiting for a response").unwrap().into_inner();
        for number in 0..500 {
            let next = timeout(TIMEOUT, list.message())
                .await
                .expect("timed out waiting for a message")
                .unwrap()
                .unwrap();
            assert_eq!((next.number, next.text.len()), (number, 1000));
        }
        assert_eq!(list.message().await.unwrap(), None);
        assert!(list.trailers().await.unwrap().is_some());
        // A bidirectional stream: each message gets its response before the next one is sent.
        let (send, messages) = message_channel(4);
        client.ready().await.unwrap();
        let chat = client.streaming(Request::new(messages), path("/test.Talk/Chat"), Codec::default());
        let mut chat =
            timeout(TIMEOUT, chat).await.expect("timed out waiting for a response").unwrap().into_inner();
        for number in [1, 2, 3] {
            send.send(test_message(number, "n")).await.unwrap();
            let next = timeout(TIMEOUT, chat.message())
                .await
                .expect("timed out waiting for a message")
                .unwrap()
                .unwrap();
            assert_eq!(next, test_message(number * 2, "n"));
        }
        // The status of a stream follows its messages.
        send.send(test_message(13, "")).await.unwrap();
        let status =
            timeout(TIMEOUT, chat.message()).await.expect("timed out waiting for the status").unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::OutOfRange, "not 13"));
    }
}

/// Returns a bounded channel for gRPC test messages, with the receiver wrapped as an async stream.
fn message_channel(
    capacity: usize,
) -> (tokio::sync::mpsc::Sender<TestMessage>, impl Stream<Item = TestMessage> + Send + 'static) {
    let (send, receive) = tokio::sync::mpsc::channel(capacity);
    let messages = stream::unfold(receive, |mut receive| async {
        receive.recv().await.map(|message| (message, receive))
    });
    (send, messages)
}

#[tokio::test]
async fn a_deadline_is_propagated_and_enforced() {
    let fixture = Fixture::new(false).await;
    let mut client = fixture.client().await;
    let mut request = Request::new(test_message(1, "by"));
    request.set_timeout(Duration::from_secs(30));
    let text = unary(&mut client, "/test.Talk/Say", request).await.unwrap().into_inner().text;
    assert!(text.starts_with("by  ") && text.len() > 4, "the server must receive the deadline: {text:?}");
    let calls = || fixture.service.waiting.load(SeqCst);
    let timer = Duration::from_secs(1);
    let mut request = Request::new(test_message(1, ""));
    request.set_timeout(timer);
    let status = unary(&mut client, "/test.Talk/Wait", request).await.unwrap_err();
    assert!(matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled), "{status}");
    assert!(calls() > 0, "the call did not reach the server before its deadline");
    eventually("the call is also cancelled at the server", || {
        fixture.service.cancelled.load(SeqCst) == calls()
    })
    .await;
    // The connection is still usable.
    unary(&mut client, "/test.Talk/Say", Request::new(test_message(1, ""))).await.unwrap();
}

#[tokio::test]
async fn a_cancelled_call_is_cancelled_at_the_server() {
    for is_secure in [false, true] {
        let fixture = Fixture::new(is_secure).await;
        let mut client = fixture.client().await;
        // Cancelled before the response.
        let mut cancelled_client = client.clone();
        let mut call = JoinSet::new();
        call.spawn(async move {
            unary(&mut cancelled_client, "/test.Talk/Wait", Request::new(test_message(1, ""))).await
        });
        eventually("the call reaches the server", || fixture.service.waiting.load(SeqCst) == 1).await;
        call.abort_all();
        eventually("the call is cancelled at the server", || fixture.service.cancelled.load(SeqCst) == 1)
            .await;
        // Cancelled in the middle of the response.
        client.ready().await.unwrap();
        let list = client.server_streaming(
            Request::new(test_message(u64::MAX, "")),
            path("/test.Talk/List"),
            Codec::default(),
        );
        let mut list =
            timeout(TIMEOUT, list).await.expect("timed out waiting for a response").unwrap().into_inner();
        assert_eq!(list.message().await.unwrap().unwrap().number, 0);
        drop(list);
        eventually("the stream is cancelled at the server", || fixture.service.cancelled.load(SeqCst) == 2)
            .await;
        unary(&mut client, "/test.Talk/Say", Request::new(test_message(1, ""))).await.unwrap();
    }
}

#[tokio::test]
async fn no_call_is_lost_while_generations_shift_and_the_port_drains() {
    let fixture = Fixture::new(false).await;
    let others = TestService::default();
    let (other, _server) = server(&others).await;
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicUsize::new(0));
    let mut callers = JoinSet::new();
    for caller in 0..8 {
        let mut client = fixture.client().await;
        let (stop, done) = (Arc::clone(&stop), Arc::clone(&done));
        callers.spawn(async move {
            let mut number = caller * 1_000_000;
            while !stop.load(SeqCst) {
                let response =
                    unary(&mut client, "/test.Talk/Say", Request::new(test_message(number, "n"))).await;
                assert_eq!(response.unwrap().into_inner(), test_message(number + 1, "n  "));
                number += 1;
                done.fetch_add(1, SeqCst);
            }
        });
    }
    let own = fixture.app.pools["default"].clone();
    let mut app = fixture.app.clone();
    for generation in 2..12 {
        app.generation = generation;
        let targets = if generation % 2 == 0 { pool(&[other]) } else { own.clone() };
        app.pools.insert("default".to_owned(), targets);
        app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
        serve(&fixture.proxy, &app).await;
        let before = done.load(SeqCst);
        eventually("more calls complete", || done.load(SeqCst) > before + 16).await;
    }
    stop.store(true, SeqCst);
    while let Some(caller) = callers.join_next().await {
        caller.unwrap();
    }
    // Calls that are still in flight when the proxy shuts down.
    let mut waiting = JoinSet::new();
    for number in 0..8 {
        let mut client = fixture.client().await;
        waiting.spawn(async move {
            unary(&mut client, "/test.Talk/Wait", Request::new(test_message(number, ""))).await
        });
    }
    let count = || fixture.service.waiting.load(SeqCst) + others.waiting.load(SeqCst);
    eventually("all calls reach a server", || count() == 8).await;
    let ((), responses) = tokio::join!(fixture.proxy.shutdown(TIMEOUT), async {
        for service in [&fixture.service, &others] {
            service.released.store(true, SeqCst);
        }
        waiting.join_all().await
    });
    let mut numbers: Vec<u64> =
        responses.into_iter().map(|response| response.unwrap().into_inner().number).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..8).collect::<Vec<u64>>());
    assert_eq!(fixture.service.cancelled.load(SeqCst) + others.cancelled.load(SeqCst), 0);
}
