//! Maps unary gRPC calls to HTTP calls, and local responses to gRPC responses ("gRPC over HTTP2"). Performs no I/O.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};

use crate::{
    abi::Pairs,
    state::{CallResponse, LocalReply},
};

const UNKNOWN: u32 = 2;
const DEADLINE_EXCEEDED: u32 = 4;
const INTERNAL: u32 = 13;
const UNAVAILABLE: u32 = 14;
/// The highest status code that gRPC defines.
const STATUS_MAX: u32 = 16;

/// Largest number in `grpc-timeout`, which has at most eight digits.
const TIMEOUT_MAX: u128 = 99_999_999;

/// The status code and message of a failed gRPC call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GrpcError {
    pub(crate) code: u32,
    pub(crate) message: Vec<u8>,
}

/// Returns the cluster name in Envoy's `GrpcService` message, by which the C++ SDK names an upstream.
pub(crate) fn cluster_name(service: &[u8]) -> Option<&[u8]> {
    // The name is field 1 of `envoy_grpc`, which is field 1 of the message.
    first_field(first_field(service)?)
}

/// Returns the length-delimited field 1 at the start of a protobuf message, if it is shorter than 16 KiB.
fn first_field(message: &[u8]) -> Option<&[u8]> {
    match *message {
        [0x0a, length @ 0..0x80, ref rest @ ..] => rest.get(..usize::from(length)),
        [0x0a, low, high @ 0..0x80, ref rest @ ..] => {
            rest.get(..usize::from(low & 0x7f) | usize::from(high) << 7)
        }
        _ => None,
    }
}

/// Returns the request headers of a gRPC call. A zero `timeout` means no timeout.
pub(crate) fn request_headers(
    authority: &str,
    service: &[u8],
    method: &[u8],
    metadata: Pairs,
    timeout: Duration,
) -> Pairs {
    let path = [b"/", service, b"/", method].concat();
    let fixed: [(&[u8], &[u8]); 5] = [
        (b":method", b"POST"),
        (b":path", &path),
        (b":authority", authority.as_bytes()),
        (b"content-type", b"application/grpc"),
        (b"te", b"trailers"),
    ];
    let mut headers: Pairs = fixed.iter().map(|(name, value)| (name.to_vec(), value.to_vec())).collect();
    if !timeout.is_zero() {
        let timeout = format!("{}m", timeout.as_millis().min(TIMEOUT_MAX));
        headers.push((b"grpc-timeout".to_vec(), timeout.into_bytes()));
    }
    headers.extend(metadata.into_iter().map(|(name, value)| {
        let value = if name.ends_with(b"-bin") { STANDARD_NO_PAD.encode(value).into_bytes() } else { value };
        (name, value)
    }));
    headers
}

/// Frames a message with the gRPC prefix: the compressed flag (0) and the length.
pub(crate) fn frame(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[0][..], &length.to_be_bytes(), message].concat()
}

/// Returns the response message of a call, or its status if it has failed.
pub(crate) fn parse_response(response: &CallResponse) -> Result<&[u8], GrpcError> {
    let header = |name: &[u8]| {
        let mut all = response.trailers.iter().chain(&response.fields);
        all.find(|(key, _)| key == name).map(|(_, value)| value.as_slice())
    };
    let number = |name: &[u8]| std::str::from_utf8(header(name)?).ok()?.parse::<u16>().ok();
    let code = match (number(b"grpc-status"), number(b":status")) {
        (Some(code), _) => code.into(),
        // The proxy reports the timeout of a call as 504.
        (None, Some(504)) => DEADLINE_EXCEEDED,
        (None, Some(status)) => status_from_http(status),
        (None, None) => UNAVAILABLE,
    };
    if code != 0 {
        return Err(GrpcError { code, message: header(b"grpc-message").unwrap_or_default().to_vec() });
    }
    match response.body.split_first_chunk::<5>() {
        Some((&[0, length @ ..], message)) if message.len() == u32::from_be_bytes(length) as usize => {
            Ok(message)
        }
        _ => Err(GrpcError {
            code: INTERNAL,
            message: b"the response is not one uncompressed message".to_vec(),
        }),
    }
}

/// Maps an HTTP status to a gRPC status code, as specified in gRPC's "HTTP to gRPC Status Code Mapping".
fn status_from_http(status: u16) -> u32 {
    match status {
        400 => INTERNAL,
        401 => 16,
        403 => 7,
        404 => 12,
        429 | 502..=504 => UNAVAILABLE,
        _ => UNKNOWN,
    }
}

impl LocalReply {
    /// Converts a local response for a gRPC client: a trailers-only response with the body as its message.
    #[must_use]
    pub fn into_grpc(self) -> LocalReply {
        let LocalReply { status, mut fields, body, grpc_status } = self;
        let code = grpc_status.filter(|code| *code <= STATUS_MAX).unwrap_or_else(|| status_from_http(status));
        fields.retain(|(name, _)| !name.eq_ignore_ascii_case(b"content-type"));
        let mut add = |name: &[u8], value: Vec<u8>| {
            if !value.is_empty() && !fields.iter().any(|(key, _)| key.eq_ignore_ascii_case(name)) {
                fields.push((name.to_vec(), value));
            }
        };
        add(b"content-type", b"application/grpc".to_vec());
        add(b"grpc-status", code.to_string().into_bytes());
        add(b"grpc-message", percent_encode(&body));
        LocalReply { status: 200, fields, body: Vec::new(), grpc_status: Some(code) }
    }
}

fn percent_encode(message: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(message.len());
    for &byte in message {
        match byte {
            b' '..=b'~' if byte != b'%' => encoded.push(byte),
            _ => encoded.extend_from_slice(format!("%{byte:02X}").as_bytes()),
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(list: &[(&str, &str)]) -> Pairs {
        list.iter().map(|(name, value)| (name.as_bytes().to_vec(), value.as_bytes().to_vec())).collect()
    }

    #[test]
    fn a_response_is_one_message_or_a_status() {
        let check =
            |headers: &[(&str, &str)], body: &[u8], trailers: &[(&str, &str)], want: Result<&[u8], u32>| {
                let given =
                    CallResponse { fields: pairs(headers), body: body.to_vec(), trailers: pairs(trailers) };
                assert_eq!(parse_response(&given).map_err(|failure| failure.code), want, "{given:?}");
            };
        let (ok, done) = (&[(":status", "200")], &[("grpc-status", "0")]);
        check(ok, &frame(b"hi"), done, Ok(b"hi"));
        check(ok, &frame(b""), done, Ok(b""));
        check(ok, &frame(b"hi"), &[("grpc-status", "5")], Err(5));
        check(&[(":status", "200"), ("grpc-status", "7")], b"", &[], Err(7));
        check(ok, &frame(b"hi"), &[], Err(UNKNOWN));
        check(ok, &frame(b"hi")[..6], done, Err(INTERNAL));
        check(ok, b"\x01\0\0\0\0", done, Err(INTERNAL));
        check(&[(":status", "503")], b"", &[], Err(UNAVAILABLE));
        check(&[(":status", "504")], b"", &[], Err(DEADLINE_EXCEEDED));
        check(&[], b"", &[], Err(UNAVAILABLE));
    }

    #[test]
    fn a_local_response_gets_the_grpc_status_of_its_http_status() {
        for (status, given, want) in [
            (401, None, 16),
            (403, None, 7),
            (429, None, 14),
            (418, None, 2),
            (403, Some(10), 10),
            (404, Some(99), 12),
        ] {
            let reply =
                LocalReply { status, grpc_status: given, body: "5% é\n".into(), ..LocalReply::default() }
                    .into_grpc();
            let code = want.to_string();
            let headers = [
                ("content-type", "application/grpc"),
                ("grpc-status", &code),
                ("grpc-message", "5%25 %C3%A9%0A"),
            ];
            assert_eq!((reply.status, reply.fields, reply.body), (200, pairs(&headers), Vec::new()));
        }
    }

    #[test]
    fn the_cluster_name_is_read_from_a_grpc_service_message() {
        assert_eq!(cluster_name(b"\x0a\x06\x0a\x04auth\x1a\x02\x08\x01"), Some(&b"auth"[..]));
        for other in [&b"auth"[..], b"", b"\x0a\x06\x0a\x04au", b"\x12\x06\x0a\x04auth"] {
            assert_eq!(cluster_name(other), None);
        }
    }
}
