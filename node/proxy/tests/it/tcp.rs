//! Tests the proxying of TCP sessions.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use flotilla_proxy::model::Protocol::Tcp;
use flotilla_spec::{Check, CheckKind};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use crate::support::*;

#[tokio::test]
async fn bytes_flow_both_ways_and_a_half_close_leaves_the_other_direction_open() {
    let origin = Origin::echo().await;
    let (_proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, "one").await;
    assert_eq!(receive(&mut client, 3).await, b"one");
    send(&mut client, "two").await;
    client.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"two");
}

#[tokio::test]
async fn a_client_can_keep_sending_after_the_origin_half_closes() {
    let (tx, mut rx) = tokio::sync::mpsc::channel(1);
    let origin = Origin::new(move |mut stream| {
        let tx = tx.clone();
        Box::pin(async move {
            send(&mut stream, "bye").await;
            stream.shutdown().await.unwrap();
            tx.send(read_to_end(&mut stream).await.unwrap()).await.unwrap();
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let mut client = connect(listen).await;
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"bye");
    send(&mut client, "still here").await;
    client.shutdown().await.unwrap();
    assert_eq!(rx.recv().await.unwrap(), b"still here");
}

#[tokio::test]
async fn a_reset_by_the_origin_is_propagated_to_the_client() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            receive(&mut stream, 2).await;
            reset(stream);
        })
    })
    .await;
    let (proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, "go").await;
    assert_reset(&mut client).await;
    eventually("the reset is counted", || proxy.status()[0].tally.resets == 1).await;
}

#[tokio::test]
async fn a_reset_by_the_client_is_propagated_to_the_origin_even_after_a_half_close() {
    for half_closed in [false, true] {
        let (tx, mut rx) = tokio::sync::mpsc::channel(1);
        let (arrived, mut has_arrived) = tokio::sync::watch::channel(false);
        let origin = Origin::new(move |mut stream| {
            let (tx, arrived) = (tx.clone(), arrived.clone());
            Box::pin(async move {
                receive(&mut stream, 2).await;
                arrived.send_replace(!half_closed);
                let mut end = read_to_end(&mut stream).await;
                if half_closed {
                    assert!(end.is_ok(), "the client's FIN arrives first");
                    arrived.send_replace(true);
                    // After EOF, only a write can detect the reset.
                    while stream.write_all(b"x").await.is_ok() {
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                    end = Err(std::io::ErrorKind::ConnectionReset.into());
                }
                tx.send(end.map_err(|error| error.kind())).await.unwrap();
            })
        })
        .await;
        let (proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
        let mut client = connect(listen).await;
        send(&mut client, "go").await;
        if half_closed {
            client.shutdown().await.unwrap();
        }
        // The data and the FIN must arrive before the reset, which would otherwise overtake them.
        tokio::time::timeout(TIMEOUT, has_arrived.wait_for(|arrived| *arrived)).await.unwrap().unwrap();
        reset(client);
        assert_eq!(rx.recv().await.unwrap(), Err(std::io::ErrorKind::ConnectionReset));
        eventually("the session ended", || proxy.status()[0].pins == 0).await;
        assert_eq!(proxy.status()[0].tally.resets, 0, "a client reset does not count against the generation");
    }
}

#[tokio::test]
async fn a_half_closed_idle_session_ends_when_its_client_resets() {
    let origin = Origin::new(|stream| Box::pin(async move { hold_open(stream).await })).await;
    let (proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let mut client = connect(listen).await;
    client.shutdown().await.unwrap();
    eventually("the session is open", || origin.accepted() == 1 && proxy.status()[0].pins == 1).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    reset(client);
    eventually("the session ended", || proxy.status()[0].pins == 0).await;
}

async fn hold_open(stream: tokio::net::TcpStream) {
    std::future::pending::<()>().await;
    drop(stream);
}

#[tokio::test]
async fn a_refused_connection_is_retried_on_another_endpoint() {
    let origin = Origin::greeter("here").await;
    let (_proxy, listen) = serve_targets(Tcp, &[free_addr(), free_addr(), free_addr(), origin.address]).await;
    for _ in 0..20 {
        assert_eq!(read_to_end(&mut connect(listen).await).await.unwrap(), b"here");
    }
}

#[tokio::test]
async fn a_client_is_reset_when_no_endpoint_can_be_reached() {
    let (proxy, listen) = serve_targets(Tcp, &[free_addr(), free_addr()]).await;
    assert_reset_at(listen).await;
    eventually("nothing is pinned", || proxy.status()[0].pins == 0).await;
    eventually("no connection is open", || proxy.connections() == 0).await;
}

#[tokio::test]
async fn an_idle_session_is_reset_after_the_idle_timeout() {
    let origin = Origin::echo().await;
    let timer = Duration::from_millis(1500);
    let proxy = proxy();
    let (mut app, listen) = app(Tcp, &[origin.address]);
    app.timeouts.tcp_idle = timer;
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    let start = tokio::time::Instant::now();
    for _ in 0..6 {
        client.write_all(b"x").await.unwrap();
        tokio::time::timeout(TIMEOUT, client.read_u8()).await.unwrap().unwrap();
        tokio::time::sleep(timer / 4).await;
    }
    assert_reset(&mut client).await;
    let elapsed = start.elapsed();
    assert!(elapsed > timer * 17 / 8, "traffic must restart the idle timer: {elapsed:?}");
}

#[tokio::test]
async fn a_slow_reader_applies_backpressure_instead_of_filling_memory() {
    let (sent, rx) = tokio::sync::watch::channel(0);
    let origin = Origin::new(move |mut stream| {
        let sent = sent.clone();
        Box::pin(async move {
            let chunk = vec![7; 64 * 1024];
            for _ in 0..4096 {
                if stream.write_all(&chunk).await.is_err() {
                    return;
                }
                sent.send_modify(|n| *n += chunk.len());
            }
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let client = connect(listen).await;
    // The count stops growing when the origin is blocked. At that point only the kernel's buffers hold data.
    let mut before = usize::MAX;
    while before != *rx.borrow() {
        before = *rx.borrow();
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    assert!(before < 64 * 1024 * 1024, "{before} bytes of 256 MiB were read from the origin");
    drop(client);
}

#[tokio::test]
async fn a_connection_over_the_limit_is_rejected_until_another_one_closes() {
    let origin = Origin::echo().await;
    let proxy = proxy_with(|config| config.max_connections_per_source = 2);
    let (app, listen) = app(Tcp, &[origin.address]);
    serve(&proxy, &app).await;
    let (mut one, mut two) = (connect(listen).await, connect(listen).await);
    for client in [&mut one, &mut two] {
        send(client, "x").await;
        receive(client, 1).await;
    }
    assert_reset_at(listen).await;
    drop(one);
    eventually("one connection is closed", || proxy.connections() == 1).await;
    let mut three = connect(listen).await;
    send(&mut three, "x").await;
    assert_eq!(receive(&mut three, 1).await, b"x");
}

#[tokio::test]
async fn sessions_to_an_unhealthy_target_are_closed_only_if_configured() {
    for closes_sessions in [true, false] {
        let origin = Origin::echo().await;
        // Simulates a database that reports its health on a separate port, and hangs with its connections open.
        let health = TcpListener::bind(free_addr()).await.unwrap();
        let proxy = proxy();
        let (mut config, listen) = app(Tcp, &[origin.address]);
        let pool = config.pools.get_mut("default").unwrap();
        pool.balance.panic_threshold = Some(30);
        pool.check = Check {
            kind: CheckKind::Tcp,
            close_sessions: Some(closes_sessions),
            port: Some(health.local_addr().unwrap().port()),
            interval: Duration::from_millis(20),
            ..Check::default()
        };
        serve(&proxy, &config).await;
        let is_up = |expected: bool| {
            proxy.status()[0].targets[0].endpoints.iter().all(|one| one.available == Some(expected))
        };
        eventually("the endpoint is healthy", || is_up(true)).await;
        let mut client = connect(listen).await;
        send(&mut client, "one").await;
        assert_eq!(receive(&mut client, 3).await, b"one");
        drop(health);
        if closes_sessions {
            assert_reset(&mut client).await;
            eventually("the session ended", || proxy.status()[0].pins == 0).await;
        }
        eventually("the endpoint is unhealthy", || is_up(false)).await;
        // Below the panic threshold the unhealthy target is still used, and its new sessions are not closed.
        let mut later = connect(listen).await;
        for client in if closes_sessions { vec![&mut later] } else { vec![&mut client, &mut later] } {
            send(client, "two").await;
            assert_eq!(receive(client, 3).await, b"two", "{closes_sessions}");
        }
    }
}

#[tokio::test]
async fn an_app_whose_target_is_itself_does_not_connect_to_itself() {
    let proxy = proxy();
    for (generation, address) in [(1, LOCALHOST), (2, Ipv4Addr::UNSPECIFIED.into())] {
        let port = free_addr_at(address).port();
        let listen = SocketAddr::new(LOCALHOST, port);
        let (mut app, _) = app(Tcp, &[listen]);
        app.generation = generation;
        (app.ports[0].listen.address, app.ports[0].listen.port) = (address, port);
        serve(&proxy, &app).await;
        assert_reset_at(listen).await;
        let status = proxy.status_of(["web"]).into_iter().find(|status| status.generation == app.generation);
        let endpoint = &status.unwrap().targets[0].endpoints[0];
        assert_eq!(endpoint.available, Some(false));
        assert!(
            endpoint.last_error.as_ref().unwrap().to_string().contains("a port of the app itself"),
            "{endpoint:?}"
        );
    }
}
