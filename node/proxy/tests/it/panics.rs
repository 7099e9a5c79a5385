//! Tests that a panic in a task of a worker leaves no client waiting, and that the worker serves again afterwards.

use std::{io::ErrorKind, net::SocketAddr, time::Duration};

use flotilla_proxy::{App, Proxy, model::Protocol};
use flotilla_spec::{Cache, UpstreamProtocol};
use h2::Reason;
use tokio::{io::AsyncReadExt as _, net::TcpStream, time::timeout};

use crate::{h2::Client, support::*};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";

fn one_worker() -> Proxy {
    flotilla_panics::allow("asked to fail");
    proxy_with(|config| config.workers = 1)
}

async fn serve_http(proxy: &Proxy, target: SocketAddr, change: impl FnOnce(&mut App)) -> SocketAddr {
    let (mut config, listen) = app(Protocol::Http, &[target]);
    change(&mut config);
    serve(proxy, &config).await;
    listen
}

async fn assert_closed(stream: &mut TcpStream) {
    let read = timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await.expect("the connection hangs");
    assert!(read.err().is_none_or(|error| error.kind() == ErrorKind::ConnectionReset));
}

#[tokio::test]
async fn a_worker_whose_event_loop_panics_resets_its_sessions_and_serves_all_ports_again() {
    let (echo, web, proxy) = (Origin::echo().await, Origin::http("ok").await, one_worker());
    let (mut tcp_app, tcp) = app(Protocol::Tcp, &[echo.address]);
    tcp_app.app = "echo".into();
    serve(&proxy, &tcp_app).await;
    let http = serve_http(&proxy, web.address, |_| ()).await;
    for _ in 0..2 {
        let mut session = connect(tcp).await;
        send(&mut session, "a").await;
        assert_eq!(receive(&mut session, 1).await, b"a");
        proxy.arm_failpoint(0, "event loop").await;
        assert_reset(&mut session).await;
        assert_eq!(get(&mut connect(http).await, "/").await.0, 200);
    }
    eventually("no connection is left", || proxy.connections() == 0).await;
    timeout(TIMEOUT, proxy.shutdown(TIMEOUT * 2)).await.expect("the shutdown hangs");
}

#[tokio::test]
async fn a_restarted_worker_continues_its_drain() {
    let (origin, proxy) = (Origin::http("ok").await, one_worker());
    let listen = serve_http(&proxy, origin.address, |_| ()).await;
    let mut silent = connect(listen).await;
    eventually("the connection is accepted", || proxy.connections() == 1).await;
    proxy.drain_connections(Some(Duration::ZERO));
    proxy.arm_failpoint(0, "event loop").await;
    assert_closed(&mut silent).await;
    let mut client = connect(listen).await;
    send(&mut client, GET).await;
    assert_eq!(header_value(&read_response(&mut client).await.0, "connection"), Some("close"));
}

#[tokio::test]
async fn no_parked_connection_hangs_if_the_task_that_wakes_them_panics() {
    let (origin, proxy) = (Origin::http("ok").await, one_worker());
    let listen = serve_http(&proxy, origin.address, |_| ()).await;
    proxy.arm_failpoint(0, "parking").await;
    // With this many connections, one is parked after its first response.
    let mut silent = Vec::new();
    for _ in 0..520 {
        silent.push(connect(listen).await);
    }
    eventually("all are accepted", || proxy.connections() == 520).await;
    let [mut first, mut second, mut third] = [(); 3].map(|()| silent.pop().unwrap());
    for client in [&mut first, &mut second, &mut third] {
        assert_eq!(get(client, "/").await.0, 200);
    }
    send(&mut first, GET).await;
    assert_closed(&mut first).await;
    assert_closed(&mut second).await;
    assert_eq!(get(&mut connect(listen).await, "/").await.0, 200);
    eventually("no connection is left", || proxy.connections() == 0).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_worker_whose_io_uring_task_panics_is_restarted() {
    let mut ring = io_uring::IoUring::<io_uring::squeue::Entry>::builder();
    if ring.setup_single_issuer().setup_defer_taskrun().build(1).is_err() {
        return flotilla_panics::skip("io_uring is not available");
    }
    let (origin, proxy) = (Origin::http("ok").await, one_worker());
    let listen = serve_http(&proxy, origin.address, |_| ()).await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.0, 200);
    proxy.arm_failpoint(0, "io_uring").await;
    send(&mut client, GET).await;
    assert_closed(&mut client).await;
    assert_eq!(get(&mut connect(listen).await, "/").await.0, 200);
}

#[tokio::test]
async fn a_panic_in_an_http2_request_resets_only_its_stream() {
    let (origin, proxy) = (Origin::http("ok").await, one_worker());
    let client = Client::over(connect(serve_http(&proxy, origin.address, |_| ()).await).await).await;
    proxy.arm_failpoint(0, "h2 request").await;
    for expected in [Err(Some(Reason::INTERNAL_ERROR)), Ok(200)] {
        let request = http::Request::get("http://a/").body(()).unwrap();
        let response = timeout(TIMEOUT, client.start_request(request, true).await.0).await.unwrap();
        assert_eq!(response.map(|head| head.status().as_u16()).map_err(|error| error.reason()), expected);
    }
}

#[tokio::test]
async fn a_panic_in_an_upstream_http2_connection_ends_its_requests() {
    let (origin, back, front) = (Origin::http("ok").await, proxy(), one_worker());
    let target = serve_http(&back, origin.address, |_| ()).await;
    let use_http2 =
        |app: &mut App| app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
    let listen = serve_http(&front, target, use_http2).await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.0, 200);
    front.arm_failpoint(0, "h2 upstream").await;
    send(&mut client, "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n").await;
    assert_eq!(status(&read_response(&mut client).await.0), 502);
    assert_eq!(get(&mut connect(listen).await, "/").await.0, 200);
}

#[tokio::test]
async fn a_panic_in_a_download_into_the_cache_ends_its_response_and_stores_nothing() {
    let response =
        "HTTP/1.1 200 OK\r\ncache-control: max-age=60\r\nconnection: close\r\ncontent-length: 2\r\n\r\nok";
    let (origin, proxy) = (Origin::respond_once(response, AfterResponse::Close).await, one_worker());
    let listen = serve_http(&proxy, origin.address, |app| app.cache = Some(Cache::default())).await;
    proxy.arm_failpoint(0, "cache download").await;
    let mut client = connect(listen).await;
    send(&mut client, GET).await;
    assert_closed(&mut client).await;
    assert_eq!(get(&mut connect(listen).await, "/").await, (200, "ok".to_owned()));
    assert_eq!(origin.accepted(), 2);
}
