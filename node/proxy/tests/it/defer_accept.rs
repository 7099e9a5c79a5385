//! Tests that the proxy enables `TCP_DEFER_ACCEPT` on a port whose clients send one request per connection, and still
//! serves clients that send nothing at first.

use std::{net::SocketAddr, process::Command};

use flotilla_proxy::{App, Proxy, model::Protocol};
use tokio::net::TcpStream;

use crate::peers::program;
use crate::support::*;

async fn serve_with_deferred_accept(origin: &Origin) -> (Proxy, App, SocketAddr) {
    let proxy = proxy_with(|config| config.workers = 1);
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &app).await;
    assert!(!is_deferred(&connect(listen).await));
    for _ in 0..1010 {
        let mut client = connect(listen).await;
        send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
        assert!(read_to_end(&mut client).await.unwrap().ends_with(b"hello"));
    }
    (proxy, app, listen)
}

/// Whether the server side of a connection is still in the `SYN-RECV` state.
fn is_deferred(client: &TcpStream) -> bool {
    let filter = format!("src {} dst {}", client.peer_addr().unwrap(), client.local_addr().unwrap());
    !Command::new("ss").args(["-Htn", "state", "syn-recv", &filter]).output().unwrap().stdout.is_empty()
}

#[tokio::test]
async fn an_idle_client_is_served_although_its_port_closes_while_its_accept_is_deferred() {
    let Some(_) = program("ss") else { return };
    let origin = Origin::http("hello").await;
    let (proxy, _, listen) = serve_with_deferred_accept(&origin).await;
    // The kernel defers a connection for a second, which may be over before `ss` has run.
    let mut silent = (0..10)
        .map(|_| std::net::TcpStream::connect(listen).unwrap())
        .map(|stream| {
            stream.set_nonblocking(true).unwrap();
            TcpStream::from_std(stream).unwrap()
        })
        .find(is_deferred)
        .expect("the accept is deferred");
    let late_request = async move {
        eventually("the kernel completes the handshake", || !is_deferred(&silent)).await;
        get(&mut silent, "/").await
    };
    let (reply, ()) = tokio::join!(late_request, proxy.shutdown(TIMEOUT));
    assert_eq!(reply, (200, "hello".to_owned()));
}

#[tokio::test]
async fn a_server_first_protocol_is_not_deferred_on_a_port_that_was_http() {
    let Some(_) = program("ss") else { return };
    let (origin, greeter) = (Origin::http("hello").await, Origin::greeter("220").await);
    let (proxy, mut app, listen) = serve_with_deferred_accept(&origin).await;
    app.generation += 1;
    app.ports[0].protocol = Protocol::Tcp;
    app.pools.insert("default".to_owned(), pool(&[greeter.address]));
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    assert!(!is_deferred(&client));
    assert_eq!(receive(&mut client, 3).await, b"220");
}
