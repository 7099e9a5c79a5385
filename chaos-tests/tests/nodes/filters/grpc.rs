//! A gRPC client and server for calls through a proxy, with trailers in both directions.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use h2::RecvStream;
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::{net::TcpStream, task::JoinSet};

use super::targets::{RequestLog, format_headers};

/// A length-prefixed gRPC message with a five-byte payload.
const MESSAGE: &[u8] = b"\0\0\0\0\x05hello";

/// Whether the next response to a filter's call has a `content-length`. Every second one does.
static HAS_LENGTH: AtomicBool = AtomicBool::new(false);

async fn read_body(mut body: RecvStream) -> Result<(usize, HeaderMap), h2::Error> {
    let mut size = 0;
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        size += chunk.len();
    }
    Ok((size, body.trailers().await?.unwrap_or_default()))
}

fn trailers(headers: [(&'static str, &'static str); 2]) -> HeaderMap {
    headers
        .into_iter()
        .map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value)))
        .collect()
}

pub(crate) async fn serve_connection(stream: TcpStream, request_log: RequestLog) {
    // A health check connects without an HTTP/2 handshake.
    let Ok(mut connection) = h2::server::handshake(stream).await else { return };
    let mut calls = JoinSet::new();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        let request_log = request_log.clone();
        calls.spawn(async move {
            let (mut head, body) = request.into_parts();
            // `content-length` is optional in gRPC, and only Flotilla sends it with a filter's call.
            head.headers.remove("content-length");
            let Ok((size, trailing)) = read_body(body).await else { return };
            let headers = format_headers(&head.headers);
            request_log.record(&format!(
                "calls: {}\n{headers}\n{size} bytes\n{}",
                head.uri.path(),
                format_headers(&trailing)
            ));
            let mut response =
                Response::builder().header("content-type", "application/grpc").body(()).unwrap();
            if head.headers.contains_key("x-text") && HAS_LENGTH.fetch_xor(true, Relaxed) {
                response.headers_mut().insert("content-length", MESSAGE.len().into());
            }
            let mut send = respond.send_response(response, false).unwrap();
            send.send_data(Bytes::from_static(MESSAGE), false).unwrap();
            send.send_trailers(trailers([("grpc-status", "0"), ("grpc-message", "fine")])).unwrap();
        });
    }
}

/// Calls a gRPC method and returns the status, headers, body size and trailers of the response as text.
pub(crate) async fn call(address: SocketAddr, method: &str) -> String {
    let stream = TcpStream::connect(address).await.unwrap();
    let (send, connection) = h2::client::handshake(stream).await.unwrap();
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    let request = Request::post(format!("http://calls.test{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .unwrap();
    let (response, mut body) = send.ready().await.unwrap().send_request(request, false).unwrap();
    body.send_data(Bytes::from_static(MESSAGE), false).unwrap();
    // A rejected call may already have ended.
    let _result = body.send_trailers(trailers([("x-old", "1"), ("x-new", "2")]));
    let (mut head, body) = response.await.unwrap().into_parts();
    // The proxies differ in whether they send `content-length: 0`.
    head.headers.remove("content-length");
    let (size, trailing) = read_body(body).await.unwrap();
    format!(
        "{}\n{}\n{size} bytes\n{}",
        head.status.as_u16(),
        format_headers(&head.headers),
        format_headers(&trailing)
    )
}
