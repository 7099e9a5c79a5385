//! Fuzz targets for the bytes that precede the application protocol: the PROXY header, and SNI in the ClientHello.

use std::net::SocketAddr;

use flotilla_net::proxy_protocol::{ParseOutcome, Tlvs, V2_BYTES_MAX, parse, write};
use flotilla_rules::model::ProxyVersion;
use rustls::server::Acceptor;

use crate::accept::client_hello::{HELLO_BYTES_MAX, PeekResult, peek};

/// Fuzz target for the PROXY protocol parser: checks that every truncation of a valid header parses as incomplete, and
/// that its addresses are unchanged after it is written and parsed again.
pub fn proxy_header(data: &[u8]) {
    let Ok(ParseOutcome::Complete(header, length)) = parse(data) else { return };
    assert!(length <= data.len(), "the header length exceeds the input");
    for n in (0..length).rev().take(300).chain(0..length.min(20)) {
        assert_eq!(parse(&data[..n]), Ok(ParseOutcome::Incomplete), "{n} of {length}");
    }
    assert_eq!(parse(&data[..length]), Ok(ParseOutcome::Complete(header.clone(), length)));
    if data.starts_with(b"PROXY TCP4 ") {
        let line = write(ProxyVersion::V1, header.addresses, &Tlvs::default());
        assert_eq!(line, &data[..length], "a TCP4 header has only one encoding");
    }
    let canonical = |(from, to): (SocketAddr, SocketAddr)| {
        [from, to].map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()))
    };
    for (version, received) in [(ProxyVersion::V1, &[][..]), (ProxyVersion::V2, &header.tlvs)] {
        let tlvs = Tlvs { alpn: Some(b"h2"), unique_id: Some(b"id"), received, ..Tlvs::default() };
        let sent = write(version, header.addresses, &tlvs);
        let Ok(ParseOutcome::Complete(read, whole)) = parse(&sent) else { panic!("{}", sent.escape_ascii()) };
        assert_eq!((read.addresses.map(canonical), whole), (header.addresses.map(canonical), sent.len()));
        assert!(read.tlvs.len() <= V2_BYTES_MAX);
    }
}

/// Checks that further input does not change a final ClientHello parse result, and that rustls finds the same SNI in
/// every ClientHello that it accepts.
pub fn client_hello(data: &[u8]) {
    let whole = peek(data);
    for n in [1, 5, 6, 9, 43, data.len() / 2, data.len().saturating_sub(1)] {
        let early = peek(&data[..n.min(data.len())]);
        assert!(early == Ok(PeekResult::Incomplete) || early == whole, "{early:?} after {n}, then {whole:?}");
    }
    let (mut acceptor, mut rest) = (Acceptor::default(), data);
    let accepted = loop {
        match acceptor.accept() {
            Ok(None) if !rest.is_empty() && acceptor.read_tls(&mut rest).is_ok() => {}
            Ok(accepted) => break accepted,
            Err(_) => break None,
        }
    };
    if let Some(accepted) = accepted
        && data.len() - rest.len() < HELLO_BYTES_MAX
    {
        let theirs = accepted.client_hello().server_name().map(str::to_ascii_lowercase);
        match whole {
            Ok(PeekResult::Complete(ours)) if theirs.is_some() => {
                assert_eq!(ours.as_deref(), theirs.as_deref().map(|name| name.trim_end_matches('.')));
            }
            // rustls ignores some server names, such as IP addresses.
            Ok(PeekResult::Complete(_)) => {}
            other => panic!("rustls parsed {theirs:?}, but the proxy parsed {other:?}"),
        }
    }
}
