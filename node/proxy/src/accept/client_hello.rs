//! Extracts the server name (SNI) from a TLS ClientHello, without taking part in the handshake.
//!
//! Pure, and bounded in size. The ClientHello is sent unencrypted (RFC 8446 §4.1.2, RFC 6066 §3), possibly in several
//! records. Only the parts that routing needs are validated here; the TLS server validates the rest.

use rustls::NamedGroup;

/// Maximum number of bytes read for a ClientHello. Even with large post-quantum key shares, a ClientHello is below 2 KiB.
pub(crate) const HELLO_BYTES_MAX: usize = 16 * 1024;

const HANDSHAKE: u8 = 22;
const CLIENT_HELLO: u8 = 1;
const SERVER_NAME: u16 = 0;
const SUPPORTED_GROUPS: u16 = 10;
const HOST_NAME: u8 = 0;
/// Maximum payload of a plaintext TLS record, in bytes (RFC 8446 §5.1).
const RECORD_BYTES_MAX: usize = 1 << 14;

/// Result of parsing the bytes received so far as a ClientHello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PeekResult {
    /// The ClientHello is not complete yet.
    Incomplete,
    /// The ClientHello is complete. Holds its server name (SNI) in lower case, if it has one.
    Complete(Option<String>),
}

/// The bytes are not a valid TLS ClientHello, or the ClientHello exceeds the size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a valid TLS ClientHello")]
pub(crate) struct InvalidHello;

/// Parses the ClientHello from all bytes that a client has sent so far.
pub(crate) fn peek(bytes: &[u8]) -> Result<PeekResult, InvalidHello> {
    let mut message = Vec::new();
    let mut rest = bytes;
    loop {
        // Check each byte as soon as it arrives, so that a client that speaks another protocol is detected immediately.
        if rest.first().is_some_and(|kind| *kind != HANDSHAKE) || rest.get(1).is_some_and(|major| *major != 3)
        {
            return Err(InvalidHello);
        }
        let Some((header, body)) = rest.split_at_checked(5) else { return incomplete(bytes) };
        let length = usize::from(u16::from_be_bytes([header[3], header[4]]));
        if length == 0 || length > RECORD_BYTES_MAX {
            return Err(InvalidHello);
        }
        message.extend_from_slice(&body[..length.min(body.len())]);
        match peek_message(&message)? {
            PeekResult::Incomplete => {}
            PeekResult::Complete(name) => return Ok(PeekResult::Complete(name)),
        }
        let Some(next) = body.get(length..) else { return incomplete(bytes) };
        rest = next;
    }
}

/// Parses the ClientHello from raw handshake messages, which QUIC carries without TLS records (RFC 9001 §4.1.3).
pub(crate) fn peek_message(message: &[u8]) -> Result<PeekResult, InvalidHello> {
    match *message {
        [kind, ..] if kind != CLIENT_HELLO => Err(InvalidHello),
        [_, a, b, c, ..] => {
            let length = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
            if length > HELLO_BYTES_MAX {
                return Err(InvalidHello);
            }
            match message.get(4..4 + length) {
                Some(hello) => parse_hello(hello).map(PeekResult::Complete).ok_or(InvalidHello),
                None => Ok(PeekResult::Incomplete),
            }
        }
        _ => Ok(PeekResult::Incomplete),
    }
}

fn incomplete(bytes: &[u8]) -> Result<PeekResult, InvalidHello> {
    if bytes.len() < HELLO_BYTES_MAX { Ok(PeekResult::Incomplete) } else { Err(InvalidHello) }
}

/// Returns the key exchange groups that a complete ClientHello message offers.
pub(crate) fn offered_groups(message: &[u8]) -> Option<Vec<NamedGroup>> {
    let groups = Reader(extension(message.get(4..)?, SUPPORTED_GROUPS)??).read_vec16()?;
    Some(groups.as_chunks().0.iter().map(|group| u16::from_be_bytes(*group).into()).collect())
}

/// Returns the server name of a complete ClientHello. The outer `None` means that the message is malformed.
fn parse_hello(hello: &[u8]) -> Option<Option<String>> {
    extension(hello, SERVER_NAME)?.map_or(Some(None), parse_server_name)
}

/// The outer `None` means that the message is malformed.
fn extension(hello: &[u8], wanted: u16) -> Option<Option<&[u8]>> {
    let mut hello = Reader(hello);
    hello.take(2 + 32)?;
    let _session_id = hello.read_vec8()?;
    let _ciphers = hello.read_vec16()?;
    let _compression = hello.read_vec8()?;
    if hello.0.is_empty() {
        return Some(None);
    }
    let mut extensions = Reader(hello.read_vec16()?);
    while !extensions.0.is_empty() {
        let kind = extensions.read_u16()?;
        let body = extensions.read_vec16()?;
        if kind == wanted {
            return Some(Some(body));
        }
    }
    Some(None)
}

fn parse_server_name(body: &[u8]) -> Option<Option<String>> {
    let mut names = Reader(Reader(body).read_vec16()?);
    while !names.0.is_empty() {
        let kind = names.take(1)?[0];
        let name = names.read_vec16()?;
        if kind == HOST_NAME {
            let is_valid = !name.is_empty() && name.len() <= 255 && name.iter().all(|b| b.is_ascii_graphic());
            let text = std::str::from_utf8(name).ok().filter(|_| is_valid)?;
            return Some(Some(text.trim_end_matches('.').to_ascii_lowercase()));
        }
    }
    Some(None)
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, n: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(n)?;
        self.0 = rest;
        Some(taken)
    }

    fn read_u16(&mut self) -> Option<u16> {
        let bytes = self.take(2)?;
        Some(u16::from_be_bytes([bytes[0], bytes[1]]))
    }

    /// Reads a TLS variable-length vector with a two-byte length prefix.
    fn read_vec16(&mut self) -> Option<&'a [u8]> {
        let length = self.read_u16()?;
        self.take(usize::from(length))
    }

    /// Reads a TLS variable-length vector with a one-byte length prefix.
    fn read_vec8(&mut self) -> Option<&'a [u8]> {
        let length = self.take(1)?[0];
        self.take(usize::from(length))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use rustls::{ClientConfig, ClientConnection, RootCertStore, pki_types::ServerName};

    use super::*;

    /// Returns the ClientHello that a rustls client sends for `name`.
    fn hello(name: &str) -> Vec<u8> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let mut client = ClientConnection::new(Arc::new(config), name).unwrap();
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).unwrap();
        bytes
    }

    /// Splits a ClientHello into records of at most `n` bytes.
    fn fragmented(hello: &[u8], n: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        for part in hello[5..].chunks(n) {
            bytes.extend_from_slice(&hello[..3]);
            bytes.extend_from_slice(&u16::try_from(part.len()).unwrap().to_be_bytes());
            bytes.extend_from_slice(part);
        }
        bytes
    }

    #[test]
    fn the_offered_groups_are_read() {
        let offered = rustls::crypto::aws_lc_rs::DEFAULT_KX_GROUPS.iter().map(|group| group.name());
        assert_eq!(offered_groups(&hello("a.test")[5..]), Some(offered.collect()));
    }

    #[test]
    fn sni_is_found_in_a_whole_and_in_a_fragmented_client_hello() {
        let named = Ok(PeekResult::Complete(Some("www.example.com".to_owned())));
        let hello = hello("WWW.example.com");
        assert_eq!(peek(&hello), named);
        assert_eq!(peek(&[&hello[..], b"more"].concat()), named);
        for n in [1, 7, 100] {
            assert_eq!(peek(&fragmented(&hello, n)), named, "{n}");
        }
        for n in 0..hello.len() {
            assert_eq!(peek(&hello[..n]), Ok(PeekResult::Incomplete), "{n}");
        }
    }

    #[test]
    fn a_client_that_connects_to_an_ip_address_sends_no_sni() {
        assert_eq!(peek(&hello("192.0.2.1")), Ok(PeekResult::Complete(None)));
    }

    #[test]
    fn other_protocols_and_oversized_hellos_are_rejected_immediately() {
        for bytes in [
            &b"GET / HTTP/1.1\r\n"[..],
            b"SSH-2.0-x\r\n",
            b"\x16\x02",
            b"\x16\x03\x01\x00\x00",
            b"\x16\x03\x01\x00\x04\x02\x00\x00\x00",
            b"\x16\x03\x01\x00\x04\x01\xff\xff\xff",
            b"\x15\x03\x01",
        ] {
            assert_eq!(peek(bytes), Err(InvalidHello), "{bytes:?}");
        }
        let endless =
            fragmented(&[&b"\x16\x03\x01\0\0\x01\x00\x3f\xff"[..], &[0; HELLO_BYTES_MAX]].concat(), 100);
        assert_eq!(peek(&endless[..HELLO_BYTES_MAX]), Err(InvalidHello));
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(
            cut in 0usize..600,
            flips in proptest::collection::vec((0usize..600, any::<u8>()), 0..8),
        ) {
            let mut bytes = hello("www.example.com");
            for (at, value) in flips {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte = value;
                }
            }
            bytes.truncate(cut);
            let _any = peek(&bytes);
        }
    }
}
