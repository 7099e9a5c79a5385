//! Tests that a request ends at the target when its client has left, whatever the request is waiting for.

use std::time::Duration;

use bytes::Bytes;
use flotilla_proxy::model::Protocol;
use flotilla_spec::{Backoff, RetryOn};
use tokio::{io::Interest, net::TcpListener, sync::mpsc, time::timeout};

use crate::{
    any_client::{Site, Version},
    dual_stack::{black_hole, dual_stack_listeners},
    support::*,
};

const LENGTH: usize = 1 << 30;
/// An upload that takes nothing for this long is blocked.
const PAUSE: Duration = Duration::from_millis(500);

#[tokio::test]
async fn a_blocked_http1_upload_ends_with_its_client() {
    for response in ["", "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n"] {
        let target = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (_proxy, listen) = serve_targets(Protocol::Http, &[target.local_addr().unwrap()]).await;
        let mut client = connect(listen).await;
        send(&mut client, format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {LENGTH}\r\n\r\n")).await;
        let (mut upstream, _) = target.accept().await.unwrap();
        read_head(&mut upstream).await.unwrap();
        send(&mut upstream, response).await;
        while timeout(PAUSE, send(&mut client, vec![0; 64 << 10])).await.is_ok() {}
        reset(client);
        timeout(TIMEOUT, upstream.ready(Interest::ERROR)).await.expect(response).unwrap();
    }
}

#[tokio::test]
async fn a_blocked_multiplexed_upload_ends_with_its_client() {
    for version in [Version::Http2, Version::Http3] {
        let target = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let site = Site::new(&[target.local_addr().unwrap()], |_| ()).await;
        let (client, (body, chunks)) = (site.client(version).await, mpsc::channel(1));
        let block = async {
            let (upstream, _) = target.accept().await.unwrap();
            for _ in 0..8 {
                let _blocked = timeout(PAUSE / 4, body.send(Bytes::from(vec![0; 1 << 20]))).await;
            }
            tokio::time::sleep(PAUSE).await;
            upstream
        };
        let upstream = tokio::select! {
            upstream = block => upstream,
            response = client.post(&[], LENGTH, chunks) => panic!("{response:?}"),
        };
        drop(client);
        let ended = timeout(TIMEOUT, upstream.ready(Interest::ERROR)).await;
        assert!(ended.is_ok(), "{version:?}");
    }
}

#[tokio::test]
async fn a_request_that_connects_or_backs_off_ends_with_its_client() {
    let ((_, full), closing) = (dual_stack_listeners(1).await, Origin::greeter("").await);
    let _queued = black_hole(&full, 1).await;
    for target in [full.local_addr().unwrap(), closing.address] {
        let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[target]));
        app.timeouts.connect = HOUR;
        (app.retry.attempts, app.retry.on, app.retry.backoff) =
            (2, vec![RetryOn::Reset], Backoff { base: HOUR * 24, max: HOUR * 24 });
        serve(&proxy, &app).await;
        let mut client = connect(listen).await;
        send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert!(timeout(PAUSE, read_head(&mut client)).await.is_err(), "{target}");
        reset(client);
        eventually("the request ends", || proxy.connections() == 0).await;
    }
}

#[tokio::test]
async fn a_closed_long_poll_ends_at_the_target_if_half_closes_cancel() {
    for response in ["", "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"] {
        let (target, proxy) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), proxy());
        let (app, listen) = app(Protocol::Http, &[target.local_addr().unwrap()]);
        serve_with_spec(&proxy, &app, "cancel_on_half_close = true").await;
        let mut client = connect(listen).await;
        send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let (mut upstream, _) = target.accept().await.unwrap();
        read_head(&mut upstream).await.unwrap();
        if !response.is_empty() {
            send(&mut upstream, response).await;
            // With unread bytes, the close would be a reset.
            read_head(&mut client).await.unwrap();
        }
        drop(client);
        timeout(TIMEOUT, hold(upstream)).await.expect(response);
    }
}

#[tokio::test]
async fn a_queued_upload_or_session_ends_with_its_client() {
    for protocol in [Protocol::Http, Protocol::Tcp] {
        let (target, proxy) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), proxy());
        let (mut app, listen) = app(protocol, &[target.local_addr().unwrap()]);
        (app.limits.target_hard, app.limits.pending_timeout) = (1, HOUR);
        serve(&proxy, &app).await;
        let mut first = connect(listen).await;
        send(&mut first, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let (_occupied, mut queued) = (target.accept().await.unwrap(), connect(listen).await);
        send(&mut queued, format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {LENGTH}\r\n\r\n")).await;
        while timeout(PAUSE, send(&mut queued, vec![0; 64 << 10])).await.is_ok() {}
        eventually("both are admitted", || proxy.connections() == 2).await;
        reset(queued);
        eventually("the queued one ends", || proxy.connections() == 1).await;
    }
}
