//! The properties of a request, under the names and in the encodings of Envoy's attributes.
//!
//! Numbers, timestamps and durations are 64-bit little-endian integers, the latter two in nanoseconds. A boolean is one
//! byte, and a map is encoded like headers.

use std::time::Duration;

use flotilla_filter::{Direction, write_pairs};
use flotilla_http::head::Head;
use flotilla_rules::connection_info::ConnectionInfo;
use flotilla_spec::TlsVersion;
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate, X509Name};

use super::context::{self, ContextState, RequestInfo};

type Value = Option<Vec<u8>>;

pub(super) fn get(info: &RequestInfo, state: &ContextState, path: &[&[u8]]) -> Value {
    let built_in = match path {
        [b"request", rest @ ..] => request(info, state, rest),
        [b"response", rest @ ..] => response(state, rest),
        [b"connection", name] => connection(&info.connection, name),
        [b"connection_id"] => Some(number(info.connection.id)),
        [b"source", b"address"] => Some(info.source.to_string().into()),
        [b"source", b"port"] => Some(number(info.source.port())),
        [b"destination", b"address"] => Some(info.connection.local.to_string().into()),
        [b"destination", b"port"] => Some(number(info.connection.local.port())),
        [b"upstream", b"address"] => state.upstream.clone().map(Vec::from),
        [b"upstream", b"port"] => state
            .upstream
            .as_deref()
            .and_then(|address| address.rsplit(':').next()?.parse::<u16>().ok())
            .map(number),
        [b"route_name"] | [b"xds", b"route_name"] => info.route.clone().map(Vec::from),
        [b"cluster_name"] | [b"xds", b"cluster_name"] => Some(info.pool.clone().into()),
        [b"filter_state", key] => key.strip_prefix(b"wasm.").and_then(|key| stored_property(state, key)),
        _ => None,
    };
    // A filter cannot override a built-in property, such as the client's address, for the filters after it.
    built_in.or_else(|| stored_property(state, &path.join(&b'.')))
}

fn stored_property(state: &ContextState, key: &[u8]) -> Value {
    state.stored_properties.iter().find(|(stored_key, _)| stored_key == key).map(|(_, value)| value.clone())
}

fn number(number: impl Into<u64>) -> Vec<u8> {
    number.into().to_le_bytes().to_vec()
}

fn nanoseconds(duration: Duration) -> Vec<u8> {
    number(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}

/// Returns the total size of the names and values of a message's headers, in bytes.
fn header_bytes(head: &Head, is_secure: bool) -> u64 {
    context::pairs(head, is_secure).iter().map(|(name, value)| (name.len() + value.len()) as u64).sum()
}

fn request(info: &RequestInfo, state: &ContextState, path: &[&[u8]]) -> Value {
    let head = &state.request;
    let header = |name: &[u8]| context::value(head, info.is_secure, name);
    let size = || head.framing().content_length.unwrap_or(state.body_bytes[Direction::Request as usize]);
    match path {
        [b"headers"] => Some(write_pairs(&context::pairs(head, info.is_secure))),
        [b"headers", name] => header(name),
        [b"path"] => header(b":path"),
        [b"url_path"] => Some(head.path().into()),
        [b"query"] => Some(head.query().into()),
        [b"host"] => header(b":authority"),
        [b"scheme"] => header(b":scheme"),
        [b"method"] => header(b":method"),
        [b"referer"] => header(b"referer"),
        [b"useragent"] => header(b"user-agent"),
        [b"id"] => header(b"x-request-id"),
        [b"protocol"] => Some(info.protocol.into()),
        [b"time"] => {
            #[expect(clippy::disallowed_methods, reason = "filters need wall-clock time")]
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
            Some(nanoseconds(now.saturating_sub(info.start.elapsed())))
        }
        [b"duration"] => Some(nanoseconds(info.start.elapsed())),
        [b"size"] => Some(number(size())),
        [b"total_size"] => Some(number(size().saturating_add(header_bytes(head, info.is_secure)))),
        _ => None,
    }
}

fn response(state: &ContextState, path: &[&[u8]]) -> Value {
    let head = state.response.as_ref()?;
    let trailers = &state.trailers[Direction::Response as usize];
    let trailer = |name: &[u8]| {
        trailers
            .iter()
            .find(|(stored_key, _)| stored_key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.clone())
    };
    let size = || context::content_length(head).unwrap_or(state.body_bytes[Direction::Response as usize]);
    match path {
        [b"code"] => Some(number(head.status())),
        [b"headers"] => Some(write_pairs(&context::pairs(head, false))),
        [b"headers", name] => context::value(head, false, name),
        [b"trailers"] => Some(write_pairs(trailers)),
        [b"trailers", name] => trailer(name),
        [b"grpc_status"] => {
            let status = trailer(b"grpc-status").or_else(|| context::value(head, false, b"grpc-status"))?;
            std::str::from_utf8(&status).ok()?.parse::<u32>().ok().map(number)
        }
        [b"size"] => Some(number(size())),
        [b"total_size"] => Some(number(size().saturating_add(header_bytes(head, false)))),
        _ => None,
    }
}

fn connection(connection: &ConnectionInfo, name: &[u8]) -> Value {
    let tls = connection.tls.as_ref();
    let der = tls.and_then(|tls| tls.peer_certificate.as_deref());
    let certificate = || X509Certificate::from_der(der?).ok().map(|(_, certificate)| certificate);
    match name {
        b"id" => Some(number(connection.id)),
        b"mtls" => Some(vec![der.is_some().into()]),
        b"requested_server_name" => Some(tls.and_then(|tls| tls.name.clone()).unwrap_or_default().into()),
        b"tls_version" => Some(match tls?.version? {
            TlsVersion::V12 => "TLSv1.2".into(),
            TlsVersion::V13 => "TLSv1.3".into(),
        }),
        b"subject_peer_certificate" => Some(distinguished_name(certificate()?.subject()).into()),
        b"dns_san_peer_certificate" | b"uri_san_peer_certificate" => {
            let certificate = certificate()?;
            let names = &certificate.subject_alternative_name().ok()??.value.general_names;
            names.iter().find_map(|general| match general {
                GeneralName::DNSName(dns) if name.starts_with(b"dns") => Some((*dns).into()),
                GeneralName::URI(uri) if name.starts_with(b"uri") => Some((*uri).into()),
                _ => None,
            })
        }
        b"sha256_peer_certificate_digest" => Some(hex::encode(Sha256::digest(der?)).into_bytes()),
        _ => None,
    }
}

/// Formats an X.509 distinguished name as in RFC 4514 §2: the last component first, and special characters escaped.
fn distinguished_name(name: &X509Name<'_>) -> String {
    let registry = x509_parser::objects::oid_registry();
    let component = |attribute: &x509_parser::x509::AttributeTypeAndValue<'_>| {
        let kind = attribute.attr_type();
        let mut text = x509_parser::objects::oid2abbrev(kind, registry)
            .map_or_else(|_| kind.to_id_string(), str::to_owned);
        text.push('=');
        for ch in String::from_utf8_lossy(attribute.as_slice()).chars() {
            if matches!(ch, '"' | '+' | ',' | ';' | '<' | '>' | '\\') {
                text.push('\\');
            }
            text.push(ch);
        }
        text
    };
    let mut components: Vec<_> =
        name.iter_rdn().map(|rdn| rdn.iter().map(component).collect::<Vec<_>>().join("+")).collect();
    components.reverse();
    components.join(",")
}
