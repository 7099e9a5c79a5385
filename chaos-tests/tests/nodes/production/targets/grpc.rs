//! The gRPC upstream servers of the test deployment. Their protobuf messages are small enough to be encoded by hand.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue, header::CONTENT_TYPE};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;

use super::{
    STAFF_COOKIE,
    server::{Request, Response},
};
use crate::production::clients::PAUSE;

/// A length-prefixed, uncompressed gRPC message.
pub(in crate::production) fn frame(message: &[u8]) -> Bytes {
    [&[0], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], message].concat().into()
}

/// Handles a request to the test gRPC backend. It implements the gRPC health service, and a method that streams the
/// request message back as many times as the `x-count` header specifies.
pub(super) fn orders(request: Request) -> std::future::Ready<Response> {
    std::future::ready(match request.headers().get("x-count") {
        Some(count) => respond(vec![request.body().clone(); count.to_str().unwrap().parse().unwrap()]),
        // `HealthCheckResponse { status: SERVING }`
        None => respond(vec![frame(&[0x08, 1])]),
    })
}

/// Handles a check request of Envoy's `ext_authz` gRPC protocol, and allows requests that carry the test's staff
/// session cookie.
pub(super) fn authorize(request: &Request) -> Response {
    let is_staff = request.body().windows(STAFF_COOKIE.len()).any(|bytes| bytes == STAFF_COOKIE.as_bytes());
    // `CheckResponse { status: { code: OK or PERMISSION_DENIED } }`
    respond(vec![frame(&[0x0a, 2, 0x08, if is_staff { 0 } else { 7 }])])
}

fn respond(messages: Vec<Bytes>) -> Response {
    let messages = stream::iter(messages).enumerate().then(async |(index, message)| {
        tokio::time::sleep(if index == 0 { Duration::ZERO } else { PAUSE }).await;
        Frame::data(message)
    });
    let trailers = HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from(0))]);
    let frames = messages.chain(stream::iter([Frame::trailers(trailers)])).map(Ok);
    let response = http::Response::builder().header(CONTENT_TYPE, "application/grpc");
    response.body(StreamBody::new(frames).boxed_unsync()).unwrap()
}
