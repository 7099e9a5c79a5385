//! Flow control in HTTP/2 and HTTP/3: windows grow on a high-latency link, and no stream blocks another.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_proxy::{App, Proxy, model::Protocol};
use flotilla_spec::UpstreamProtocol;
use futures_util::future::join_all;
use http::{Request, Response};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::Barrier,
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::{
    h2, h3,
    network::{Link, Network, Shape, WAN, on_each_network},
    support::*,
    tls_support::{TestCa, tls},
};

/// The test treats a flow-control window as having grown beyond its initial 64 KiB once this many bytes are in flight.
const GROWN_WINDOW_BYTES: usize = 128 << 10;
/// The flow-control window of the test's clients and targets, large enough never to limit a transfer.
const PEER_WINDOW: u32 = 32 << 20;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Version {
    Http1,
    Http2,
    Http3,
}

/// A test proxy that serves all HTTP versions over TLS.
struct Server {
    _proxy: Proxy,
    listen: SocketAddr,
    ca: TestCa,
}

impl Server {
    async fn new(proxy: Proxy, target: SocketAddr, change: impl FnOnce(&mut App)) -> Server {
        let ca = TestCa::new();
        ca.issue("web", &["web.test"]);
        let (mut app, listen) = app(Protocol::Http, &[target]);
        change(&mut app);
        serve(&proxy, &h3::with_http3(app, ca.tls(&["web"]))).await;
        Server { _proxy: proxy, listen, ca }
    }

    async fn connect(&self, version: Version, network: Network) -> (Client, Link) {
        if version == Version::Http3 {
            let link = network.udp(self.listen);
            let mut transport = quinn::TransportConfig::default();
            transport.stream_receive_window(PEER_WINDOW.into());
            let quic = h3::connect_quic_with(self.ca.client(), link.address, "web.test", transport).await;
            return (Client::Http3(h3::Client::over(quic.unwrap()).await), link);
        }
        let link = network.tcp(self.listen);
        let alpn = if version == Version::Http2 { "h2" } else { "http/1.1" };
        let connector = self.ca.client().alpn(&[alpn]).connector();
        let stream = tls(&connector, link.address, "web.test").await.unwrap();
        stream.get_ref().0.set_nodelay(true).unwrap();
        if version == Version::Http1 {
            return (Client::Http1(Box::new(stream.into())), link);
        }
        let mut builder = ::h2::client::Builder::new();
        builder.initial_window_size(PEER_WINDOW).initial_connection_window_size(PEER_WINDOW);
        (Client::Http2(h2::Client::with(&builder, stream).await), link)
    }
}

enum Client {
    Http1(Box<tokio::sync::Mutex<tokio_rustls::client::TlsStream<TcpStream>>>),
    Http2(h2::Client),
    Http3(h3::Client),
}

impl Client {
    /// Sends a request with a body of `up` bytes through the proxy, and downloads a response of `down` bytes.
    async fn transfer(&self, up: usize, down: usize) {
        let request = Request::post(format!("https://web.test/{down}")).header("content-length", up);
        let (request, body) = (request.body(()).unwrap(), Bytes::from(vec![0; up]));
        let transfer = async {
            match self {
                Client::Http1(stream) => {
                    let mut stream = stream.lock().await;
                    let head =
                        format!("POST /{down} HTTP/1.1\r\nhost: web.test\r\ncontent-length: {up}\r\n\r\n");
                    stream.write_all(&[head.as_bytes(), &body].concat()).await.unwrap();
                    stream.flush().await.unwrap();
                    let mut head = String::new();
                    while !head.ends_with("\r\n\r\n") {
                        head.push(stream.read_u8().await.unwrap().into());
                    }
                    assert_eq!(status(&head), 200);
                    (200, stream.read_exact(&mut vec![0; down]).await.unwrap())
                }
                Client::Http2(client) => {
                    let (response, mut send) = client.start_request(request, false).await;
                    send.send_data(body, true).unwrap();
                    let response = response.await.unwrap();
                    (response.status().as_u16(), h2::read_body(response.into_body()).await.unwrap().0.len())
                }
                Client::Http3(client) => {
                    let (response, body, _) = client.send_request(request, &body).await.unwrap();
                    (response.status().as_u16(), body.len())
                }
            }
        };
        assert_eq!(timeout(TRANSFER_TIMEOUT, transfer).await.expect("the transfer timed out"), (200, down));
    }
}

/// Acts as a test origin: reads a request body, and responds with as many bytes as the request path specifies.
async fn respond(stream: &mut TcpStream, head: &str) {
    let length = header_value(head, "content-length").map_or(0, |length| length.parse().unwrap());
    stream.read_exact(&mut vec![0; length]).await.unwrap();
    let down: usize = head.split([' ', '/']).nth(2).unwrap().parse().unwrap();
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {down}\r\n\r\n");
    send(stream, [head.into_bytes(), vec![0; down]].concat()).await;
}

async fn http1_target() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                respond(&mut stream, &head).await;
            }
        })
    })
    .await
}

/// Starts an HTTP/2 target that, like [`respond`], reads each request body and responds with the number of bytes given
/// in the path.
async fn http2_target() -> Origin {
    Origin::new(|stream| {
        Box::pin(async move {
            stream.set_nodelay(true).unwrap();
            let mut builder = ::h2::server::Builder::new();
            builder.initial_window_size(PEER_WINDOW).initial_connection_window_size(PEER_WINDOW);
            let mut connection = builder.handshake::<_, Bytes>(stream).await.unwrap();
            let mut requests = JoinSet::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                requests.spawn(async move {
                    let down: usize = request.uri().path()[1..].parse().unwrap();
                    h2::read_body(request.into_body()).await.unwrap();
                    let response = Response::builder().header("content-length", down).body(()).unwrap();
                    let mut send = respond.send_response(response, false).unwrap();
                    send.send_data(vec![0; down].into(), true).unwrap();
                });
            }
        })
    })
    .await
}

fn use_http2(app: &mut App) {
    app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
}

#[tokio::test]
async fn the_window_of_an_upload_grows_on_a_high_latency_link() {
    let target = http1_target().await;
    let server = Server::new(proxy(), target.address, |_| ()).await;
    for version in [Version::Http2, Version::Http3] {
        let (client, link) = server.connect(version, WAN).await;
        client.transfer(3 << 20, 0).await;
        assert!(link.to_server.peak() > GROWN_WINDOW_BYTES, "{version:?}: {}", link.to_server.peak());
    }
}

#[tokio::test]
async fn the_send_window_of_http3_grows_for_large_and_for_many_small_responses() {
    let target = http1_target().await;
    let server = Server::new(proxy(), target.address, |_| ()).await;
    let far = Network::Link(Shape { rtt: Duration::from_millis(400), bytes_per_second: 12_500_000 });
    let check = async |count: usize| {
        let (client, link) = server.connect(Version::Http3, far).await;
        join_all((0..count).map(|_| client.transfer(0, (2 << 20) / count))).await;
        assert!(link.to_client.peak() > 80 << 10, "{count}: {}", link.to_client.peak());
    };
    join_all([1, 64].map(|count| Box::pin(check(count)))).await;
}

#[tokio::test]
async fn endless_http3_downloads_share_their_connection() {
    let target = Origin::new(|mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(&mut stream, "HTTP/1.1 200 OK\r\n\r\n").await;
            tokio::io::copy(&mut tokio::io::repeat(0), &mut stream).await.unwrap_err();
        })
    })
    .await;
    let server = Server::new(proxy(), target.address, |_| ()).await;
    let slow = Network::Link(Shape { rtt: Duration::from_millis(20), bytes_per_second: 1_000_000 });
    let (Client::Http3(client), _link) = server.connect(Version::Http3, slow).await else { unreachable!() };
    let download = async |_| {
        let mut stream = client.begin(Request::get("https://web.test/").body(()).unwrap()).await.unwrap();
        stream.finish().await.unwrap();
        stream.recv_response().await.unwrap();
        let mut received = 0;
        while received < 200_000 {
            received += bytes::Buf::remaining(&stream.recv_data().await.unwrap().unwrap());
        }
        stream
    };
    timeout(TRANSFER_TIMEOUT, join_all((0..8).map(download))).await.expect("no download starves");
    let received = client.quic.stats().udp_rx.bytes;
    assert!(received < 12 << 20, "{received}");
}

#[tokio::test]
async fn http3_buffers_little_for_a_client_that_acknowledges_nothing() {
    if passed_in_own_process().await {
        return;
    }
    let exporter = metrics_exporter_prometheus::PrometheusBuilder::new().install_recorder().unwrap();
    let target = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let set_idle = |app: &mut App| app.timeouts.stream_idle = Duration::from_secs(1);
    let server = Server::new(proxy(), target.local_addr().unwrap(), set_idle).await;
    let (client, link) = server.connect(Version::Http3, WAN).await;
    let send_until_closed = async {
        let mut upstream = target.accept().await.unwrap().0;
        read_head(&mut upstream).await.unwrap();
        drop(link);
        send(&mut upstream, "HTTP/1.1 200 OK\r\n\r\n").await;
        tokio::io::copy(&mut tokio::io::repeat(0), &mut upstream).await.unwrap_err();
    };
    tokio::select! {
        () = client.transfer(0, 1) => unreachable!("the link is down"),
        () = send_until_closed => {}
    }
    let sent = || {
        let (text, name) = (exporter.render(), "flotilla_http_response_bytes_total{app=\"web\"} ");
        text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(0)
    };
    eventually("the response is counted", || sent() > 0).await;
    assert!(sent() < 512_u64 << 10, "{}", sent());
}

#[tokio::test]
async fn the_stream_window_of_http3_is_as_large_as_the_memory_budget_allows() {
    let target = http1_target().await;
    for (budget, expected) in [(1 << 40, 4 << 20), (3 << 30, 2 << 20)] {
        let proxy = proxy_with(|config| config.memory_budget = Some(budget));
        let server = Server::new(proxy, target.address, |_| ()).await;
        let (_endpoint, quic) =
            h3::connect_quic(server.ca.client(), server.listen, "web.test").await.unwrap();
        let (mut send, _response) = quic.open_bi().await.unwrap();
        assert_eq!(send.write(&vec![0; 5 << 20]).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn the_window_of_a_distant_target_grows_and_a_client_that_stops_reading_blocks_no_other() {
    let target = http2_target().await;
    let link = WAN.tcp(target.address);
    let server = Server::new(proxy_with(|config| config.workers = 1), link.address, use_http2).await;
    let connector = server.ca.client().alpn(&["h2"]).connector();
    let stalled = h2::Client::over(tls(&connector, server.listen, "web.test").await.unwrap()).await;
    let (client, _loopback) = server.connect(Version::Http1, Network::Loopback).await;
    client.transfer(0, 3 << 20).await;
    assert!(link.to_client.peak() > GROWN_WINDOW_BYTES, "{}", link.to_client.peak());
    let mut unread = Vec::new();
    for _ in 0..3 {
        let request = Request::get("https://web.test/12000000").body(()).unwrap();
        unread.push(stalled.start_request(request, true).await.0.await.unwrap());
    }
    client.transfer(1 << 20, 3 << 20).await;
    assert_eq!(target.accepted(), 2, "one for each client");
}

/// Tests flow control with concurrent uploads to a backend that waits until all have started, and then reads one
/// completely before it reads the others.
async fn check_unread_uploads(version: Version, network: Network, uploads: usize, bytes: usize) {
    let (started, last_done) = (Arc::new(Barrier::new(uploads)), Arc::new(Barrier::new(uploads)));
    let target = Origin::new(move |mut stream| {
        let (started, last_done) = (Arc::clone(&started), Arc::clone(&last_done));
        Box::pin(async move {
            let head = read_head(&mut stream).await.unwrap();
            if started.wait().await.is_leader() {
                respond(&mut stream, &head).await;
                last_done.wait().await;
            } else {
                last_done.wait().await;
                respond(&mut stream, &head).await;
            }
        })
    })
    .await;
    let server = Server::new(proxy(), target.address, |_| ()).await;
    let (client, _link) = server.connect(version, network).await;
    join_all((0..uploads).map(|_| client.transfer(bytes, 1))).await;
}

/// Tests concurrent uploads when the proxy forwards only one at a time, and does not read the queued ones meanwhile.
async fn check_queued_uploads(version: Version, network: Network, uploads: usize, bytes: usize) {
    let target = http1_target().await;
    let server = Server::new(proxy(), target.address, |app| {
        (app.limits.target_hard, app.limits.pending_timeout) = (1, TRANSFER_TIMEOUT);
    })
    .await;
    let (client, _link) = server.connect(version, network).await;
    join_all((0..uploads).map(|_| client.transfer(bytes, 1))).await;
}

#[tokio::test]
async fn queued_uploads_do_not_block_the_one_that_is_forwarded() {
    on_each_network(async |network| {
        check_queued_uploads(Version::Http2, network, 24, 150_000).await;
        // Together they are twice the initial window of the connection.
        check_queued_uploads(Version::Http3, network, 24, 600_000).await;
    })
    .await;
}

#[tokio::test]
async fn uploads_that_a_target_does_not_read_do_not_block_the_one_that_it_reads() {
    // Each upload is larger than the socket buffers on the path to the target.
    for version in [Version::Http2, Version::Http3] {
        check_unread_uploads(version, Network::Loopback, 6, 6 << 20).await;
    }
}

/// Tests an upload to a target that sends its complete response before it reads the request body.
async fn check_early_success(version: Version, target_version: Version, network: Network) {
    const BYTES: usize = 1 << 20;
    let (report, mut received) = tokio::sync::mpsc::channel(1);
    let target = Origin::new(move |mut stream| {
        let report = report.clone();
        Box::pin(async move {
            if target_version == Version::Http1 {
                read_head(&mut stream).await.unwrap();
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
                return report.send(receive(&mut stream, BYTES).await.len()).await.unwrap();
            }
            let mut connection = ::h2::server::handshake(stream).await.unwrap();
            let (request, mut respond) = connection.accept().await.unwrap().unwrap();
            respond.send_response(Response::new(()), true).unwrap();
            let read = async {
                report.send(h2::read_body(request.into_body()).await.unwrap().0.len()).await.unwrap()
            };
            tokio::join!(read, connection.accept());
        })
    })
    .await;
    let change = if target_version == Version::Http2 { use_http2 } else { |_: &mut App| () };
    let server = Server::new(proxy(), target.address, change).await;
    let (client, _link) = server.connect(version, network).await;
    client.transfer(BYTES, 0).await;
    let received = timeout(TRANSFER_TIMEOUT, received.recv()).await;
    assert_eq!(received, Ok(Some(BYTES)), "{version:?} to {target_version:?} over {network:?}");
}

#[tokio::test]
async fn an_upload_continues_after_an_early_success() {
    use Version::{Http1, Http2, Http3};
    on_each_network(async |network| {
        for (version, target_version) in [(Http1, Http2), (Http2, Http1), (Http2, Http2), (Http3, Http2)] {
            check_early_success(version, target_version, network).await;
        }
    })
    .await;
}

/// Benchmarks 8 MB transfers at a round-trip time of 100 ms, and prints the tables of docs/benchmarks.md. Each cell
/// shows the result of the first transfer on a connection, with that of the second in brackets. If the environment
/// variable `LINK_HOST` is set, measures over [`Network::External`].
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
#[allow(clippy::print_stdout, reason = "the figures are its result")]
async fn measure_8_mb_at_100_ms() {
    const BYTES: usize = 8_000_000;
    let gigabit = Network::Link(Shape { rtt: Duration::from_millis(100), bytes_per_second: 125_000_000 });
    let (http1, http2) = (http1_target().await, http2_target().await);
    let measure = async |version, target_version, client_network: Network, target_network: Network| {
        let mut medians = Vec::new();
        for (up, down) in [(BYTES, 0), (0, BYTES)] {
            let mut rounds = [Vec::new(), Vec::new()];
            for _ in 0..3 {
                let is_http2 = target_version == Version::Http2;
                let link = target_network.tcp(if is_http2 { http2.address } else { http1.address });
                let change = if is_http2 { use_http2 } else { |_: &mut App| () };
                let server = Server::new(proxy(), link.address, change).await;
                let (client, _link) = server.connect(version, client_network).await;
                client.transfer(0, 0).await;
                for times in &mut rounds {
                    let start = Instant::now();
                    client.transfer(up, down).await;
                    times.push(start.elapsed().as_secs_f64());
                }
            }
            rounds.iter_mut().for_each(|times| times.sort_by(f64::total_cmp));
            medians.push(format!("{:.2} ({:.2})", rounds[0][1], rounds[1][1]));
        }
        format!("upload {}, download {}", medians[0], medians[1])
    };
    let external = std::env::var("LINK_HOST").map(|host| Network::External(host.parse().unwrap()));
    for network in external.map_or(vec![WAN, gigabit], |external| vec![external]) {
        println!("{network:?}");
        for version in [Version::Http1, Version::Http2, Version::Http3] {
            println!(
                "  client {version:?}: {}",
                measure(version, Version::Http1, network, Network::Loopback).await
            );
        }
        for version in [Version::Http1, Version::Http2] {
            println!(
                "  target {version:?}: {}",
                measure(Version::Http1, version, Network::Loopback, network).await
            );
        }
    }
}
