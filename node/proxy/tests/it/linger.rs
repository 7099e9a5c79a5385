//! Tests that a download arrives intact when its connection closes gracefully, even if the client reads slowly or
//! pauses.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use flotilla_proxy::{App, model::Protocol};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    frames::*,
    h3::{Client, collect_response, request, with_http3},
    network::{Network, on_each_network},
    support::*,
    tls_support::{TestCa, tls_over},
};

/// Size of the test download, in bytes. It fits into the proxy's send buffer, so it is fully written long before the
/// client reads it.
const SIZE: usize = 1 << 20;
const BYTES_PER_SECOND: u64 = 400_000;
/// How long a test client pauses reading: longer than the proxy ever waits before closing the connection of a client
/// that has received everything.
const PAUSE: Duration = Duration::from_secs(3);
const DRAIN: Duration = Duration::from_secs(60);

fn response_of(bytes: usize) -> Vec<u8> {
    [format!("HTTP/1.1 200 OK\r\ncontent-length: {bytes}\r\n\r\n").into_bytes(), vec![b'x'; bytes]].concat()
}

async fn download_origin() -> Origin {
    Origin::respond_once(response_of(SIZE), AfterResponse::Close).await
}

fn with_send_buffer((mut app, listen): (App, SocketAddr), bytes: usize) -> (App, SocketAddr) {
    app.ports[0].listen.socket.send_buffer = bytes as u64;
    (app, listen)
}

/// Connects with a small receive buffer, so that unread data stays with the sender as on a slow link.
async fn connect_slowly(address: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(16 << 10).unwrap();
    socket.connect(address).await.unwrap()
}

async fn pace(bytes: usize) {
    sleep(Duration::from_micros(bytes as u64 * 1_000_000 / BYTES_PER_SECOND)).await;
}

/// Reads a test response slowly until EOF, panicking on a connection reset, and returns the size of its body in bytes.
async fn read_slowly(stream: &mut (impl AsyncRead + Unpin)) -> usize {
    let (mut buffer, mut received) = (vec![0; 16 << 10], Vec::new());
    loop {
        let n =
            timeout(TIMEOUT, stream.read(&mut buffer)).await.expect("timed out waiting for data").unwrap();
        if n == 0 {
            return received.iter().rev().take_while(|byte| **byte == b'x').count();
        }
        received.extend_from_slice(&buffer[..n]);
        pace(n).await;
    }
}

/// A test load balancer in front of the proxy that behaves like nginx: it buffers the whole response, and closes both
/// sockets once the proxy has closed.
async fn buffering_balancer(proxy: SocketAddr) -> Origin {
    Origin::new(move |client| {
        Box::pin(async move {
            socket2::SockRef::from(&client).set_send_buffer_size(4 * SIZE).unwrap();
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_proxy, mut to_proxy) = connect(proxy).await.into_split();
            let (sender, mut buffered) = tokio::sync::mpsc::channel::<Arc<[u8]>>(2 * SIZE);
            let receive = async move {
                let mut buffer = vec![0; 64 << 10];
                while let Ok(n @ 1..) = from_proxy.read(&mut buffer).await {
                    let _closed = sender.send(buffer[..n].into()).await;
                }
            };
            let forward = async {
                while let Some(bytes) = buffered.recv().await {
                    let _closed = to_client.write_all(&bytes).await;
                }
            };
            // The session ends with whichever side ends first.
            tokio::select! {
                _ = async { tokio::join!(receive, forward) } => {}
                _ = tokio::io::copy(&mut from_client, &mut to_proxy) => {}
            }
        })
    })
    .await
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cause {
    Shutdown,
    ShutdownBehindBalancer,
    ClientGoaway,
    IdleTimeout,
}

async fn check_http2(cause: Cause, network: Network) {
    let origin = download_origin().await;
    let proxy = proxy();
    let (mut app, listen) = with_send_buffer(app(Protocol::Http, &[origin.address]), 4 * SIZE);
    if cause == Cause::IdleTimeout {
        app.timeouts.idle = Duration::from_millis(500);
    }
    serve(&proxy, &app).await;
    let balancer = buffering_balancer(listen).await;
    let address = if cause == Cause::ShutdownBehindBalancer { balancer.address } else { listen };
    let link = network.tcp(address);
    let mut client = RawH2Conn(connect_slowly(link.address).await);
    let window_update =
        |stream, bytes: usize| frame(WINDOW_UPDATE, 0, stream, &u32::try_from(bytes).unwrap().to_be_bytes());
    let get = frame(HEADERS, END_HEADERS | END_STREAM, 1, &get_header_block("/", &[]));
    client
        .send(
            &[PREFACE, &frame(SETTINGS, 0, 0, &[]), &get, &window_update(0, SIZE), &window_update(1, SIZE)]
                .concat(),
        )
        .await;
    let (mut received, mut shutdown) = (0, JoinSet::new());
    while let Some((kind, flags, _, payload)) = client.read_frame().await {
        match kind {
            SETTINGS if flags & ACK == 0 => client.send(&frame(SETTINGS, ACK, 0, &[])).await,
            PING => client.send(&frame(PING, ACK, 0, &payload)).await,
            DATA if !payload.is_empty() => {
                if received == 0 {
                    match cause {
                        Cause::Shutdown | Cause::ShutdownBehindBalancer => {
                            drop(shutdown.spawn(proxy.clone().shutdown(DRAIN)))
                        }
                        Cause::ClientGoaway => client.send(&frame(GOAWAY, 0, 0, &[0; 8])).await,
                        Cause::IdleTimeout => {}
                    }
                    sleep(PAUSE).await;
                }
                received += payload.len();
                client
                    .send(&[window_update(0, payload.len()), window_update(1, payload.len())].concat())
                    .await;
                pace(payload.len()).await;
            }
            _ => {}
        }
    }
    assert_eq!(received, SIZE, "{cause:?} {network:?}");
    drop(client);
    timeout(TIMEOUT, shutdown.join_all()).await.expect("the shutdown ends with the connection");
}

#[tokio::test]
async fn an_http2_download_survives_every_graceful_close() {
    let causes = [Cause::Shutdown, Cause::ShutdownBehindBalancer, Cause::ClientGoaway, Cause::IdleTimeout];
    on_each_network(async |network| {
        causes.map(|cause| check_http2(cause, network)).into_iter().collect::<JoinSet<_>>().join_all().await;
    })
    .await;
}

#[tokio::test]
async fn an_http3_download_that_was_acknowledged_is_read_before_the_connection_closes() {
    on_each_network(async |network| {
        tokio::join!(check_http3(Cause::Shutdown, network), check_http3(Cause::IdleTimeout, network));
    })
    .await;
}

async fn check_http3(cause: Cause, network: Network) {
    let timer = Duration::from_millis(1500);
    let origin = download_origin().await;
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    if cause == Cause::IdleTimeout {
        app.timeouts.idle = timer;
    }
    serve(&proxy, &with_http3(app, ca.tls(&["web"]))).await;
    let link = network.udp(listen);
    let client = Client::new(&ca, link.address).await;
    let mut stream = client.begin(request("GET", "/")).await.unwrap();
    stream.finish().await.unwrap();
    // The connection is idle until the request arrives.
    let deadline = tokio::time::Instant::now() + 2 * timer;
    while origin.accepted() == 0 {
        assert!(tokio::time::Instant::now() < deadline, "the request was not forwarded");
        sleep(Duration::from_millis(5)).await;
    }
    eventually("the response has arrived", || client.quic.stats().udp_rx.bytes >= SIZE as u64).await;
    let mut shutdown = JoinSet::new();
    if cause == Cause::Shutdown {
        shutdown.spawn(proxy.clone().shutdown(DRAIN));
    }
    sleep(PAUSE + timer).await;
    assert_eq!(client.quic.close_reason(), None);
    assert_eq!(collect_response(&mut stream).await.unwrap().1.len(), SIZE);
    client.quic.close(0x100_u32.into(), b"");
    timeout(TIMEOUT, shutdown.join_all()).await.expect("the shutdown ends with the connection");
}

/// Checks that a proxy shutdown waits until a slow HTTP/1.1 client has read a response that starts during the shutdown.
/// Before it reads the response, the client waits and then sends `late`, such as a pipelined request.
async fn check_shutdown_waits(protocol: Protocol, headers: &'static str, late: &'static str) {
    let (release, released) = tokio::sync::watch::channel(false);
    let origin = Origin::new(move |mut stream| {
        let mut released = released.clone();
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            released.wait_for(|is_released| *is_released).await.unwrap();
            send(&mut stream, response_of(SIZE)).await;
        })
    })
    .await;
    let proxy = proxy();
    let (app, listen) = with_send_buffer(app(protocol, &[origin.address]), 4 * SIZE);
    serve(&proxy, &app).await;
    let mut client = connect_slowly(listen).await;
    send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\n{headers}\r\n")).await;
    if protocol == Protocol::Tcp {
        client.shutdown().await.unwrap();
    }
    eventually("the request is forwarded", || origin.accepted() == 1).await;
    let mut shutdown = JoinSet::new();
    shutdown.spawn(proxy.clone().shutdown(DRAIN));
    eventually("the shutdown has begun", || !proxy.is_listening(listen.port())).await;
    release.send_replace(true);
    sleep(PAUSE).await;
    assert!(shutdown.try_join_next().is_none(), "{protocol:?} {headers}: exited with data undelivered");
    send(&mut client, late).await;
    assert_eq!(read_slowly(&mut client).await, SIZE, "{protocol:?} {headers}");
    drop(client);
    timeout(TIMEOUT, shutdown.join_all()).await.expect("the shutdown ends with the connection");
}

#[tokio::test]
async fn a_shutdown_waits_until_http1_and_tcp_clients_have_their_data() {
    tokio::join!(
        check_shutdown_waits(Protocol::Http, "", "GET /pipelined HTTP/1.1\r\nhost: a\r\n\r\n"),
        check_shutdown_waits(Protocol::Http, "connection: close\r\n", ""),
        check_shutdown_waits(Protocol::Tcp, "", ""),
    );
}

/// Tests a download through a tunnel during a proxy shutdown: the target sends its data and closes, while the client
/// keeps sending as it reads.
async fn check_tunnel(protocol: Protocol, network: Network) {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(
                &mut stream,
                "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: tcp\r\n\r\n",
            )
            .await;
            receive(&mut stream, 1).await;
            send(&mut stream, vec![b'x'; SIZE]).await;
            stream.shutdown().await.unwrap();
            hold(stream).await;
        })
    })
    .await;
    let proxy = proxy();
    let (app, listen) = with_send_buffer(app(protocol, &[origin.address]), 4 * SIZE);
    serve(&proxy, &app).await;
    let link = network.tcp(listen);
    let mut client = connect_slowly(link.address).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: tcp\r\n\r\n").await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 101);
    let mut shutdown = JoinSet::new();
    shutdown.spawn(proxy.clone().shutdown(DRAIN));
    eventually("the shutdown has begun", || !proxy.is_listening(listen.port())).await;
    for _ in 0..64 {
        send(&mut client, "+").await;
        pace(receive(&mut client, SIZE / 64).await.len()).await;
    }
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"", "{protocol:?} {network:?}");
    drop(client);
    timeout(TIMEOUT, shutdown.join_all()).await.expect("the shutdown ends with the connection");
}

#[tokio::test]
async fn tunnels_and_tcp_sessions_deliver_everything_during_a_shutdown() {
    on_each_network(async |network| {
        tokio::join!(check_tunnel(Protocol::Http, network), check_tunnel(Protocol::Tcp, network));
    })
    .await;
}

#[tokio::test]
async fn a_tls_client_that_pauses_gets_the_buffered_records() {
    // The response is larger than the socket buffers, so its end stays in the buffer of the TLS session.
    const SMALL: usize = 80 << 10;
    let origin = Origin::respond_once(response_of(SMALL), AfterResponse::Close).await;
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let proxy = proxy();
    let (mut app, listen) = with_send_buffer(app(Protocol::Http, &[origin.address]), 4 << 10);
    app.ports[0].tls = Some(ca.tls(&["web"]));
    serve(&proxy, &app).await;
    let connector = ca.client().connector();
    let mut client = tls_over(&connector, connect_slowly(listen).await, "web.test").await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nhost: web.test\r\nconnection: close\r\n\r\n").await.unwrap();
    sleep(PAUSE).await;
    assert_eq!(read_slowly(&mut client).await, SMALL);
}

#[tokio::test]
async fn the_queued_end_of_a_response_outlasts_the_timeout_of_a_lingering_close() {
    const PIECE: usize = 3_000;
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            let head = read_head(&mut stream).await.unwrap();
            let pieces: usize = head.split(['/', ' ']).nth(2).unwrap().parse().unwrap();
            for piece in response_of(pieces * PIECE).chunks(PIECE) {
                stream.write_all(piece).await.unwrap();
                pace(PIECE).await;
            }
            hold(stream).await;
        })
    })
    .await;
    let proxy = proxy();
    let (mut app, listen) = with_send_buffer(app(Protocol::Http, &[origin.address]), 4 << 10);
    app.timeouts.idle = Duration::from_secs(1);
    app.pools.get_mut("default").unwrap().upstream.max_idle = 0;
    serve(&proxy, &app).await;
    // With one of these sizes, the last write is the first that does not fit into the socket buffers.
    let mut clients = Vec::new();
    for pieces in 4..16 {
        let mut client = connect_slowly(listen).await;
        send(&mut client, format!("GET /{pieces} HTTP/1.1\r\nhost: a\r\n\r\n")).await;
        clients.push(async move { assert_eq!(read_slowly(&mut client).await, pieces * PIECE) });
    }
    sleep(Duration::from_secs(30) + PAUSE).await;
    futures_util::future::join_all(clients).await;
}

#[tokio::test]
async fn a_tcp_session_is_not_idle_while_its_client_reads_what_is_queued() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            stream.write_all(&vec![b'x'; SIZE]).await.unwrap();
            stream.shutdown().await.unwrap();
            hold(stream).await;
        })
    })
    .await;
    let timer = Duration::from_secs(2);
    let proxy = proxy();
    let (mut app, listen) = with_send_buffer(app(Protocol::Tcp, &[origin.address]), 4 * SIZE);
    app.timeouts.tcp_idle = timer;
    serve(&proxy, &app).await;
    // The download takes more than twice the timer.
    let (mut client, mut piece) = (connect_slowly(listen).await, vec![0; SIZE / 64]);
    for _ in 0..64 {
        timeout(TIMEOUT, client.read_exact(&mut piece)).await.expect("timed out waiting for data").unwrap();
        sleep(timer / 24).await;
    }
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"");
}
