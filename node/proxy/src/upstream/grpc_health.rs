//! Client for a single gRPC health check (grpc.health.v1).
//!
//! It is used for health checks of endpoints, and by callers that have their own connection.

use std::{future::poll_fn, pin::pin};

use bytes::{BufMut, Bytes, BytesMut};
use h2::{RecvStream, client};
use http::{HeaderMap, Request, Response};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};

/// Maximum size of the body of a gRPC health check response, in bytes; a normal one has seven.
const RESPONSE_BYTES_MAX: usize = 4 << 10;
/// Size of the prefix of each gRPC message, in bytes: a one-byte compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;
/// The gRPC status `NOT_FOUND`. In a health check, it means that the server does not know the requested service.
const NOT_FOUND: &str = "5";
const UNIMPLEMENTED: &str = "12";

#[derive(Clone, PartialEq, Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Runs a gRPC health check for `service` over a new connection; an empty name means the server as a whole. The error
/// is a short human-readable reason. The caller must apply a timeout.
pub async fn grpc_health<S>(stream: S, authority: &str, service: &str) -> Result<(), String>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    check_origin(stream, &format!("http://{authority}"), service).await
}

/// Like [`grpc_health`], with a scheme. Kestrel rejects one that does not match the transport.
pub(super) async fn check_origin(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    origin: &str,
    service: &str,
) -> Result<(), String> {
    let (sender, connection) = client::handshake(stream).await.map_err(|err| describe_error(&err))?;
    let mut response = pin!(send_check(sender, origin, service));
    // The connection makes progress only while it is polled. If it ends first it must be dropped, because h2 does not
    // fail the open streams after a write error until then.
    let result = tokio::select! {
        result = &mut response => Some(result),
        _ended = connection => None,
    };
    match result {
        Some(result) => result,
        None => response.await,
    }
}

async fn send_check(sender: client::SendRequest<Bytes>, origin: &str, service: &str) -> Result<(), String> {
    let request = Request::post(format!("{origin}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "flotilla-check")
        .body(())
        .map_err(|err| format!("failed to build the health check request for `{origin}`: {err}"))?;
    let mut sender = sender.ready().await.map_err(|err| describe_error(&err))?;
    let (response, mut send) = sender.send_request(request, false).map_err(|err| describe_error(&err))?;
    send.send_data(encode_request(service), true).map_err(|err| describe_error(&err))?;
    let response = response.await.map_err(|err| describe_error(&err))?;
    check_response(response).await
}

fn encode_request(service: &str) -> Bytes {
    let request = HealthCheckRequest { service: service.to_owned() };
    let length = request.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    request.encode(&mut bytes).expect("a BytesMut grows");
    bytes.freeze()
}

async fn check_response(response: Response<RecvStream>) -> Result<(), String> {
    let (head, mut body) = response.into_parts();
    if head.status != 200 {
        return Err(format!("HTTP status {}: not a gRPC server", head.status.as_u16()));
    }
    // A trailers-only response carries its gRPC status in the headers.
    check_grpc_status(&head.headers)?;
    let mut message = BytesMut::new();
    while let Some(data) = poll_fn(|cx| body.poll_data(cx)).await {
        let data = data.map_err(|err| describe_error(&err))?;
        if message.len() + data.len() > RESPONSE_BYTES_MAX {
            return Err("gRPC health response is too large".to_owned());
        }
        // This fails only if the stream has ended.
        let _ended = body.flow_control().release_capacity(data.len());
        message.extend_from_slice(&data);
    }
    if let Some(trailers) = poll_fn(|cx| body.poll_trailers(cx)).await.map_err(|err| describe_error(&err))? {
        check_grpc_status(&trailers)?;
    }
    let message = message.get(PREFIX_BYTES..).ok_or("gRPC health response has no message")?;
    match HealthCheckResponse::decode(message).map_err(|_| "invalid gRPC health response")?.status {
        0 => Err("gRPC health is UNKNOWN, expected SERVING".to_owned()),
        1 => Ok(()),
        2 => Err("gRPC health is NOT_SERVING, expected SERVING".to_owned()),
        3 => Err("gRPC health is SERVICE_UNKNOWN, expected SERVING".to_owned()),
        other => Err(format!("gRPC health is {other}, expected SERVING")),
    }
}

/// Returns an error if the `grpc-status` header is present and not OK.
fn check_grpc_status(headers: &HeaderMap) -> Result<(), String> {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let detail = header("grpc-message").map(|text| format!(": {text}")).unwrap_or_default();
    match header("grpc-status") {
        None | Some("0") => Ok(()),
        Some(NOT_FOUND) => Err(format!("gRPC service not found{detail}")),
        Some(UNIMPLEMENTED) => Err(format!("gRPC health service not available (Unimplemented){detail}")),
        Some(code) => Err(format!("gRPC status {code}{detail}")),
    }
}

fn describe_error(err: &h2::Error) -> String {
    match err.get_io() {
        Some(_) if err.is_io() => "connection closed without a response".to_owned(),
        _ => format!("invalid gRPC response: {err}"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    /// Response of the test server to a gRPC health check: a health status, a gRPC status, or only an HTTP status.
    enum MockResponse {
        Health(i32),
        /// The test server responds with this gRPC status, and without a response message.
        Grpc(&'static str),
        Http(u16),
    }

    async fn serve(io: tokio::io::DuplexStream, mock: MockResponse) -> (String, Vec<u8>) {
        let mut connection = h2::server::handshake(io).await.unwrap();
        let (request, mut respond) = connection.accept().await.unwrap().unwrap();
        let path = request.uri().to_string();
        let mut body = request.into_body();
        let request_body = async {
            let mut request_body = Vec::new();
            while let Some(data) = body.data().await {
                request_body.extend_from_slice(&data.unwrap());
            }
            match mock {
                MockResponse::Health(status) => {
                    let mut send = respond.send_response(Response::new(()), false).unwrap();
                    let message = HealthCheckResponse { status }.encode_to_vec();
                    let mut frame = vec![0, 0, 0, 0, u8::try_from(message.len()).unwrap()];
                    frame.extend(message);
                    send.send_data(frame.into(), false).unwrap();
                    let mut trailers = HeaderMap::new();
                    trailers.insert("grpc-status", "0".parse().unwrap());
                    send.send_trailers(trailers).unwrap();
                }
                MockResponse::Grpc(status) => {
                    let response = Response::builder().header("grpc-status", status).body(()).unwrap();
                    respond.send_response(response, true).unwrap();
                }
                MockResponse::Http(status) => {
                    let response = Response::builder().status(status).body(()).unwrap();
                    respond.send_response(response, true).unwrap();
                }
            }
            request_body
        };
        tokio::pin!(request_body);
        let request_body = loop {
            tokio::select! {
                request_body = &mut request_body => break request_body,
                _ = connection.accept() => {}
            }
        };
        connection.graceful_shutdown();
        // An error also ends the connection; it would be returned on every further call.
        while matches!(connection.accept().await, Some(Ok(_))) {}
        (path, request_body)
    }

    async fn check(service: &str, mock: MockResponse, expected: Result<(), &str>) {
        let (client, server) = duplex(64 << 10);
        let (result, (path, request_body)) =
            tokio::join!(grpc_health(client, "web.test:80", service), serve(server, mock));
        assert_eq!(result, expected.map_err(str::to_owned));
        assert_eq!(path, "http://web.test:80/grpc.health.v1.Health/Check");
        assert_eq!(HealthCheckRequest::decode(&request_body[PREFIX_BYTES..]).unwrap().service, service);
    }

    #[tokio::test]
    async fn a_serving_server_passes_and_other_responses_give_specific_errors() {
        check("", MockResponse::Health(1), Ok(())).await;
        check("shop.Cart", MockResponse::Health(1), Ok(())).await;
        check("", MockResponse::Health(0), Err("gRPC health is UNKNOWN, expected SERVING")).await;
        check("", MockResponse::Health(2), Err("gRPC health is NOT_SERVING, expected SERVING")).await;
        check("x", MockResponse::Health(3), Err("gRPC health is SERVICE_UNKNOWN, expected SERVING")).await;
        check("x", MockResponse::Grpc("5"), Err("gRPC service not found")).await;
        check("", MockResponse::Grpc("12"), Err("gRPC health service not available (Unimplemented)")).await;
        check("", MockResponse::Grpc("14"), Err("gRPC status 14")).await;
        check("", MockResponse::Http(404), Err("HTTP status 404: not a gRPC server")).await;
    }
}
