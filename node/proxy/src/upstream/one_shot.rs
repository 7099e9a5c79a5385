//! Sends one HTTP/1.1 request over a connection, for requests that are not proxied: probes, JWKS, ACME and other APIs.

use std::{
    error::Error,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Limited};
use hyper::{
    body::{Body, Frame, Incoming},
    client::conn::http1,
};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// The response body of a one-off HTTP/1.1 request that is not proxied, such as a probe or a JWKS fetch. Reading it
/// drives the connection, and dropping it closes the connection.
pub struct ResponseBody {
    body: Incoming,
    /// The future that drives the HTTP connection; `None` once the connection has ended. Unread body data may still be
    /// buffered at that point.
    connection: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

/// Sends `request`, which must have a `Host` header, and returns once the head of the response has arrived.
pub async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<impl Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static>,
) -> hyper::Result<Response<ResponseBody>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let mut response = std::pin::pin!(sender.send_request(request));
    let mut connection: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(async move {
        // hyper also reports an error of the connection through the response or its body.
        let _ended = connection.await;
        drop(sender);
    });
    // Cancel-safe: both futures are pinned outside.
    let (response, connection) = tokio::select! {
        response = &mut response => (response, Some(connection)),
        () = &mut connection => (response.await, None),
    };
    Ok(response?.map(|body| ResponseBody { body, connection }))
}

impl ResponseBody {
    /// Reads the whole HTTP response body. Fails if it is larger than `bytes_max`.
    pub async fn read_to_end(self, bytes_max: usize) -> Result<Bytes, Box<dyn Error + Send + Sync>> {
        Ok(Limited::new(self, bytes_max).collect().await?.to_bytes())
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.connection.take_if(|connection| connection.as_mut().poll(cx).is_ready());
        Pin::new(&mut self.body).poll_frame(cx)
    }
}
