//! QPACK encoding and decoding of header blocks (RFC 9204 §4.5). Performs no I/O.
//!
//! Only the static table is used. A dynamic table would save some bytes on later requests, but a lost packet could then
//! block requests that have arrived completely.

use std::borrow::Cow;

use super::{
    super::{
        head::{
            Head,
            header_lines::{lowercase_name, parse_lines},
        },
        huffman, prefix_int,
    },
    static_table::{STATIC_TABLE, name_index},
};
use crate::head::{
    MalformedHead,
    builder::{HeadBuilder, push_trailer},
};

/// Per-header overhead in bytes that counts towards the header list size limit, in addition to the name and value (RFC
/// 9114 §4.2.2).
const HEADER_OVERHEAD_BYTES: usize = 32;

/// Why a QPACK header block was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QpackError {
    /// The QPACK encoding is invalid or refers to the dynamic table, which is disabled. This is an HTTP/3 connection
    /// error.
    Compression,
    /// The headers do not form a valid HTTP message (RFC 9114 §4.1.2), or exceed a limit.
    Head(MalformedHead),
}

/// The name and value of a decoded header.
type DecodedHeader<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

/// A reader over the unread part of a QPACK header block.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Reads a QPACK prefixed integer that starts in the low `bits` bits of the next byte.
    fn read_int(&mut self, bits: u32) -> Option<usize> {
        usize::try_from(prefix_int::decode(&mut self.0, bits)?).ok()
    }

    /// Reads a QPACK string literal, whose length is an integer with a prefix of `bits` bits, preceded by the Huffman
    /// flag.
    fn read_string(&mut self, bits: u32) -> Option<Cow<'a, [u8]>> {
        let is_huffman = self.0.first()? >> bits & 1 == 1;
        let length = self.read_int(bits)?;
        let (string, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        if is_huffman { Some(huffman::decode(string)?.into()) } else { Some(string.into()) }
    }

    /// Reads a QPACK table index, encoded as an integer with a prefix of `bits` bits, and returns that entry of the
    /// static table. Returns `None` unless the bit before the prefix, which selects the static table, is set.
    fn read_static_entry(&mut self, bits: u32) -> Option<(&'static str, &'static str)> {
        let is_static = self.0.first()? >> bits & 1 == 1;
        let entry = self.read_int(bits)?;
        STATIC_TABLE.get(entry).copied().filter(|_| is_static)
    }
}

/// Decodes a header block, and calls `on_header` for each header. `max` is the header list size limit, in bytes.
fn decode(
    block: &[u8],
    max: usize,
    mut on_header: impl FnMut(&[u8], &[u8]) -> Result<(), QpackError>,
) -> Result<(), QpackError> {
    let mut reader = Reader(block);
    // The Required Insert Count must be 0, because the dynamic table is disabled.
    let required_insert_count = reader.read_int(8).ok_or(QpackError::Compression)?;
    // RFC 9204 §4.5.1.2: without insertions, the sign bit makes the base negative, which is invalid.
    let is_base_negative = reader.0.first().is_some_and(|first| first & 0x80 != 0);
    let _base = reader.read_int(7).ok_or(QpackError::Compression)?;
    if required_insert_count != 0 || is_base_negative {
        return Err(QpackError::Compression);
    }
    let mut size = 0;
    while let Some(first) = reader.0.first() {
        let field: Option<DecodedHeader<'_>> = match first {
            0x80.. => reader
                .read_static_entry(6)
                .map(|(name, value)| (name.as_bytes().into(), value.as_bytes().into())),
            0x40.. => reader
                .read_static_entry(4)
                .and_then(|(name, _)| Some((name.as_bytes().into(), reader.read_string(7)?))),
            0x20.. => reader.read_string(3).and_then(|name| Some((name, reader.read_string(7)?))),
            _ => None,
        };
        let (name, value) = field.ok_or(QpackError::Compression)?;
        size += name.len() + value.len() + HEADER_OVERHEAD_BYTES;
        if size > max {
            return Err(QpackError::Head(MalformedHead::HeadTooLarge));
        }
        on_header(&name, &value)?;
    }
    Ok(())
}

/// Decodes the QPACK header block of a request into `head`, assuming that a body follows.
#[inline]
pub fn decode_request(block: &[u8], max: usize, head: &mut Head) -> Result<(), QpackError> {
    let mut cookies = Vec::new();
    let mut builder = HeadBuilder::for_http3(head, &mut cookies, max);
    decode(block, max, |name, value| {
        builder.push_header(name, value);
        Ok(())
    })?;
    builder.finish(false).map_err(QpackError::Head)
}

/// Decodes a trailer section, and returns the trailers that may be forwarded as HTTP/1.1 header lines.
#[inline]
pub fn decode_trailers(block: &[u8], max: usize) -> Result<Vec<u8>, QpackError> {
    let mut lines = Vec::new();
    decode(block, max, |name, value| match name.first() {
        // RFC 9114 §4.3.
        Some(b':') => Err(QpackError::Head(MalformedHead::Syntax)),
        _ => push_trailer(name, value, &mut lines).map_err(QpackError::Head),
    })?;
    Ok(lines)
}

/// Appends a header to a QPACK header block, with its name in lower case.
fn encode_header(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    let mut scratch = [0; 64];
    let name = lowercase_name(name, &mut scratch);
    let name = &*name;
    match name_index(name) {
        Some(first) => {
            let same = STATIC_TABLE[first..].iter().take_while(|(known, _)| known.as_bytes() == name);
            if let Some(at) = same.into_iter().position(|(_, known)| known.as_bytes() == value) {
                return prefix_int::encode(out, 0xc0, 6, (first + at) as u64);
            }
            prefix_int::encode(out, 0x50, 4, first as u64);
        }
        None => {
            prefix_int::encode(out, 0x20, 3, name.len() as u64);
            out.extend_from_slice(name);
        }
    }
    prefix_int::encode(out, 0, 7, value.len() as u64);
    out.extend_from_slice(value);
}

/// Appends the QPACK-encoded header block of an HTTP/3 response to `out`. Connection-specific headers are omitted.
#[inline]
pub fn encode_response(head: &Head, out: &mut Vec<u8>) {
    out.extend_from_slice(&[0, 0]);
    let status = head.status();
    let digit = |n: u16| b'0' + u8::try_from(n % 10).expect("a digit fits in u8");
    encode_header(b":status", &[digit(status / 100), digit(status / 10), digit(status)], out);
    for field in head.iter().filter(|field| !field.kind.is_connection_specific()) {
        encode_header(field.name, field.value, out);
    }
}

/// Appends the header block for trailers, which are given as HTTP/1.1 header lines.
#[inline]
pub fn encode_trailers(lines: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&[0, 0]);
    for (name, value) in parse_lines(lines) {
        encode_header(name, value, out);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAX: usize = 4096;

    fn encode_block(fields: &[(&str, &str)]) -> Vec<u8> {
        let mut out = vec![0, 0];
        fields.iter().for_each(|(name, value)| encode_header(name.as_bytes(), value.as_bytes(), &mut out));
        out
    }

    /// Encodes and decodes request headers with QPACK, and returns the method, target and headers as text, or the
    /// decoding error.
    fn check(fields: &[(&str, &str)]) -> Result<String, QpackError> {
        let mut head = Head::default();
        decode_request(&encode_block(fields), MAX, &mut head)?;
        let mut text = format!("{} {}", head.method().escape_ascii(), head.path_and_query());
        for field in head.iter() {
            text += &format!(" {}={}", field.name.escape_ascii(), field.value.escape_ascii());
        }
        Ok(text)
    }

    #[test]
    fn a_request_is_decoded_or_rejected_as_the_rfc_requires() {
        let get = [(":method", "GET"), (":scheme", "https"), (":authority", "a.test"), (":path", "/x?y")];
        let with = |more: &[(&'static str, &'static str)]| check(&[&get[..], more].concat());
        assert_eq!(with(&[]).unwrap(), "GET /x?y Host=a.test");
        assert_eq!(with(&[("age", "0"), ("x-own", "1")]).unwrap(), "GET /x?y Host=a.test age=0 x-own=1");
        assert_eq!(
            check(&[get[0], get[1], get[2], (":path", "/?q=<b>")]).unwrap(),
            "GET /?q=<b> Host=a.test"
        );
        let by_host = [(":method", "GET"), (":scheme", "https"), (":path", "/"), ("host", "a.test")];
        assert_eq!(check(&by_host).unwrap(), "GET / Host=a.test");
        let connect = [(":method", "CONNECT"), (":authority", "a.test:443")];
        assert_eq!(check(&connect).unwrap(), "CONNECT  Host=a.test:443");
        let transport = [&get[1..], &[(":method", "CONNECT"), (":protocol", "webtransport")]].concat();
        assert_eq!(check(&transport).unwrap(), "CONNECT /x?y Host=a.test");
        for invalid in [
            &[("x", "1"), (":method", "GET")][..],
            &[(":path", "/")],
            &[(":status", "200")],
            &[(":protocol", "websocket")],
            &[("a b", "1")],
            &[("x", "a\0b")],
        ] {
            assert_eq!(with(invalid), Err(QpackError::Head(MalformedHead::Syntax)), "{invalid:?}");
        }
        for at in [0, 1, 3] {
            let mut less = get.to_vec();
            less.remove(at);
            assert_eq!(check(&less), Err(QpackError::Head(MalformedHead::Syntax)), "without {}", get[at].0);
        }
        assert_eq!(
            check(&[get[0], get[1], get[2], (":path", "")]),
            Err(QpackError::Head(MalformedHead::Syntax))
        );
        assert_eq!(
            check(&[(":method", "CONNECT"), (":authority", "a"), (":path", "/")]),
            Err(QpackError::Head(MalformedHead::Syntax))
        );
        // An upper-case name, which `encode_header` never writes.
        let mut capital = encode_block(&get);
        capital.extend_from_slice(&[0x21, b'X', 1, b'1']);
        assert_eq!(
            decode_request(&capital, MAX, &mut Head::default()).err(),
            Some(QpackError::Head(MalformedHead::Syntax))
        );
        let long = "y".repeat(MAX);
        assert_eq!(
            check(&[&get[..], &[("x", &long)]].concat()),
            Err(QpackError::Head(MalformedHead::HeadTooLarge))
        );
    }

    #[test]
    fn the_rfc_example_decodes_and_dynamic_table_references_are_rejected() {
        // RFC 9204 appendix B.1.
        let example = [&[0, 0, 0x51, 0x0b][..], b"/index.html"].concat();
        let mut got = Vec::new();
        decode(&example, MAX, |name, value| {
            got.push((name.to_vec(), value.to_vec()));
            Ok(())
        })
        .unwrap();
        assert_eq!(got, [(b":path".to_vec(), b"/index.html".to_vec())]);
        for invalid in [
            &[][..],
            &[0],
            // The Required Insert Count is not 0.
            &[2, 0, 0x80],
            // The base is negative.
            &[0, 0x80, 0xd1],
            // Dynamic table references, relative and post-base.
            &[0, 0, 0x80],
            &[0, 0, 0x40, 0],
            &[0, 0, 0x10],
            &[0, 0, 0x00, 0],
            // Index 99 does not exist, and the other two blocks are truncated.
            &[0, 0, 0xff, 36],
            &[0, 0, 0x51, 0x0b, b'/'],
            &[0, 0, 0x51, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
        ] {
            assert_eq!(decode_trailers(invalid, MAX).err(), Some(QpackError::Compression), "{invalid:x?}");
        }
    }

    #[test]
    fn a_response_round_trips_without_connection_specific_headers() {
        let mut head = Head::default();
        let text = b"HTTP/1.1 418 Teapot\r\nContent-Type: text/css\r\nX-Own: Yes\r\nConnection: close\r\n\
                     Transfer-Encoding: chunked\r\nServer: s\r\n\r\n";
        head.parse_response(text, MAX).unwrap().unwrap();
        let (mut out, mut got) = (Vec::new(), String::new());
        encode_response(&head, &mut out);
        decode(&out, MAX, |name, value| {
            got += &format!("{}={} ", String::from_utf8_lossy(name), String::from_utf8_lossy(value));
            Ok(())
        })
        .unwrap();
        assert_eq!(got, ":status=418 content-type=text/css x-own=Yes server=s ");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_decoded_or_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let block = [&[0, 0], &bytes[..]].concat();
            let _any = (decode_request(&block, MAX, &mut Head::default()), decode_trailers(&bytes, MAX));
        }

        #[test]
        fn encoded_headers_round_trip(
            fields in proptest::collection::vec(("[a-z][a-z-]{0,70}", "[!-~]{0,300}"), 0..9),
        ) {
            let fields: Vec<(&str, &str)> = fields.iter().map(|(name, value)| (&name[..], &value[..])).collect();
            let mut got = Vec::new();
            decode(&encode_block(&fields), usize::MAX, |name, value| {
                got.push((String::from_utf8(name.to_vec()).unwrap(), String::from_utf8(value.to_vec()).unwrap()));
                Ok(())
            })
            .unwrap();
            let want: Vec<_> = fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            prop_assert_eq!(got, want);
        }
    }
}
