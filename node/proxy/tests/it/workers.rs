//! Tests how TCP connections are spread over the two workers. A worker's connections are those that stall with it.

use std::time::Duration;

use flotilla_proxy::{Proxy, model::Protocol};
use futures_util::future::join_all;
use tokio::net::TcpStream;

use crate::support::*;

const STALLED: Duration = Duration::from_millis(500);

async fn stall_second_worker(proxy: &Proxy, time: Duration) {
    proxy.stall_worker(1, STALLED + time);
    eventually("the worker stalls", || proxy.stalled_for() >= STALLED).await;
}

async fn echo(stream: &mut TcpStream) {
    send(stream, "ping").await;
    assert_eq!(receive(stream, 4).await, b"ping");
}

#[tokio::test]
async fn few_connections_are_spread_evenly() {
    let origin = Origin::echo().await;
    let timer = Duration::from_secs(2);
    let (proxy, address) = serve_targets(Protocol::Tcp, &[origin.address]).await;
    let mut streams = join_all((0..16).map(|_| connect(address))).await;
    join_all(streams.iter_mut().map(echo)).await;
    stall_second_worker(&proxy, timer * 2).await;
    let answered = streams.iter_mut().map(|stream| tokio::time::timeout(timer, echo(stream)));
    let on_first_worker = join_all(answered).await.into_iter().flatten().count();
    assert_eq!(on_first_worker, 8);
}

#[tokio::test]
async fn connections_that_wait_for_a_stalled_worker_outlive_their_port() {
    let origin = Origin::echo().await;
    let (proxy, address) = serve_targets(Protocol::Tcp, &[origin.address]).await;
    stall_second_worker(&proxy, Duration::from_secs(2)).await;
    let mut streams = join_all((0..32).map(|_| connect(address))).await;
    let sessions = async move {
        join_all(streams.iter_mut().map(echo)).await;
    };
    tokio::join!(proxy.shutdown(Duration::from_secs(30)), sessions);
}

#[tokio::test]
async fn a_shutdown_does_not_wait_for_a_stalled_worker() {
    let proxy = proxy();
    stall_second_worker(&proxy, Duration::from_secs(3600)).await;
    tokio::time::timeout(Duration::from_secs(60), proxy.shutdown(Duration::ZERO)).await.unwrap();
}
