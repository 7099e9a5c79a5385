//! A port whose clients ask once has the kernel wait for their requests. Clients that are silent lose nothing by that.

use std::{net::SocketAddr, process::Command};

use flotilla_proxy::{AppConfig, Proxy, config::Protocol};
use tokio::net::TcpStream;

use crate::support::*;

async fn deferring(origin: &Origin) -> (Proxy, AppConfig, SocketAddr) {
    let proxy = proxy_with(|config| config.workers = 1);
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &app).await;
    assert!(!is_kept_back(&connect(listen).await));
    for _ in 0..1010 {
        let mut client = connect(listen).await;
        send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
        assert!(rest(&mut client).await.unwrap().ends_with(b"hello"));
    }
    (proxy, app, listen)
}

/// Whether the server's end of a connection is still in its handshake.
fn is_kept_back(client: &TcpStream) -> bool {
    let ends = format!("src {} dst {}", client.peer_addr().unwrap(), client.local_addr().unwrap());
    !Command::new("ss").args(["-Htn", "state", "syn-recv", &ends]).output().unwrap().stdout.is_empty()
}

#[tokio::test]
async fn a_silent_client_is_served_although_its_port_closes_while_the_kernel_keeps_it() {
    let Some(_) = program("ss") else { return };
    let origin = Origin::http("hello").await;
    let (proxy, _, listen) = deferring(&origin).await;
    let mut silent = connect(listen).await;
    assert!(is_kept_back(&silent));
    let asks_late = async move {
        eventually("the kernel lets go of the client", || !is_kept_back(&silent)).await;
        get(&mut silent, "/").await
    };
    let (answer, ()) = tokio::join!(asks_late, proxy.shutdown(PATIENCE));
    assert_eq!(answer, (200, "hello".to_owned()));
}

#[tokio::test]
async fn a_server_that_speaks_first_is_not_kept_waiting_on_a_port_that_was_http() {
    let Some(_) = program("ss") else { return };
    let (origin, greeter) = (Origin::http("hello").await, Origin::greeter("220").await);
    let (proxy, mut app, listen) = deferring(&origin).await;
    app.generation += 1;
    app.ports[0].protocol = Protocol::Tcp;
    app.pools.insert("default".to_owned(), pool(&[greeter.address]));
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    assert!(!is_kept_back(&client));
    assert_eq!(receive(&mut client, 3).await, b"220");
}
