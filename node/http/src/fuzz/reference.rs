//! Slow and simple reference decoders that follow the HTTP RFCs line by line, for fuzz targets to compare with the
//! production decoders. The two share only their constant tables, which the differential fuzz target checks against the
//! `h2` crate.

use std::sync::LazyLock;

use super::choices::Choices;
use crate::{head::Head, huffman::LENGTHS};

/// The name and value of a header.
pub(crate) type Header = (Vec<u8>, Vec<u8>);

/// A static table of HPACK or QPACK.
type StaticTable = &'static [(&'static str, &'static str)];

/// The Huffman code of each octet, as length and bits, in ascending order (RFC 7541 appendix B).
static CODES: LazyLock<Vec<((u8, u32), u8)>> = LazyLock::new(|| {
    let mut octets: Vec<u8> = (0..=u8::MAX).collect();
    octets.sort_by_key(|octet| LENGTHS[usize::from(*octet)]);
    let (mut next, mut previous) = (0_u32, 0);
    let code = |octet: u8| {
        let length = LENGTHS[usize::from(octet)];
        let bits = next << (length - previous);
        (next, previous) = (bits + 1, length);
        ((length, bits), octet)
    };
    octets.into_iter().map(code).collect()
});

fn decode_huffman(coded: &[u8]) -> Option<Vec<u8>> {
    let (mut decoded, mut length, mut bits) = (Vec::new(), 0, 0);
    for bit in coded.iter().flat_map(|byte| (0..8).rev().map(move |at| byte >> at & 1)) {
        (length, bits) = (length + 1, bits << 1 | u32::from(bit));
        if let Ok(at) = CODES.binary_search_by_key(&(length, bits), |(code, _)| *code) {
            decoded.push(CODES[at].1);
            (length, bits) = (0, 0);
        } else if length == 30 {
            // RFC 7541 §5.2: the EOS symbol is an error.
            return None;
        }
    }
    // The padding is at most seven one bits.
    (length < 8 && bits == (1 << length) - 1).then_some(decoded)
}

/// Decodes an HPACK integer with a prefix of `bits` bits (RFC 7541 §5.1). This implementation accepts at most four
/// bytes after the prefix.
fn decode_integer(input: &mut &[u8], bits: u32) -> Option<usize> {
    let mask = (1 << bits) - 1;
    let prefix = usize::from(*input.split_off_first()?) & mask;
    if prefix < mask {
        return Some(prefix);
    }
    let last = input.iter().take(4).position(|byte| *byte < 0x80)?;
    let digits = input.split_off(..=last)?;
    Some(prefix + digits.iter().rev().fold(0, |sum, digit| sum * 128 + usize::from(digit % 128)))
}

/// Decodes an HPACK or QPACK string literal, whose length is encoded as an integer with a `bits`-bit prefix (RFC 7541
/// §5.2).
fn decode_string(input: &mut &[u8], bits: u32) -> Option<Vec<u8>> {
    let is_huffman = input.first()? & 1 << bits != 0;
    let length = decode_integer(input, bits)?;
    let bytes = input.split_off(..length)?;
    if is_huffman { decode_huffman(bytes) } else { Some(bytes.to_vec()) }
}

fn static_entry(table: StaticTable, index: usize) -> Option<Header> {
    table.get(index).map(|(name, value)| (name.as_bytes().to_vec(), value.as_bytes().to_vec()))
}

/// Returns the size of a header list or an HPACK dynamic table, in bytes (RFC 7541 §4.1).
pub(crate) fn list_size(headers: &[Header]) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len() + 32).sum()
}

/// The HPACK state of one direction of a connection (RFC 7541).
#[derive(Clone)]
pub(crate) struct Hpack {
    static_table: StaticTable,
    /// The HPACK dynamic table, with the newest entry first.
    dynamic_table: Vec<Header>,
    pub(crate) table_size: usize,
    /// The largest HPACK dynamic table size that a table size update may set.
    pub(crate) limit: usize,
}

impl Hpack {
    pub(crate) fn new(static_table: StaticTable) -> Hpack {
        Hpack { static_table, dynamic_table: Vec::new(), table_size: 4096, limit: 4096 }
    }

    /// Decodes an HPACK header block. Returns `None` on a compression error.
    pub(crate) fn decode(&mut self, mut block: &[u8]) -> Option<Vec<Header>> {
        let (block, mut headers) = (&mut block, Vec::new());
        while let Some(first) = block.first() {
            match first {
                0x80.. => headers.push(self.entry(decode_integer(block, 7)?)?),
                0x40.. => {
                    let header = self.literal(block, 6)?;
                    self.dynamic_table.insert(0, header.clone());
                    headers.push(header);
                    self.evict();
                }
                0x20.. => {
                    self.table_size =
                        decode_integer(block, 5).filter(|size| *size <= self.limit && headers.is_empty())?;
                    self.evict();
                }
                _ => headers.push(self.literal(block, 4)?),
            }
        }
        Some(headers)
    }

    /// HPACK-encodes headers of up to 126 bytes per string, with the fuzz input choosing each header's representation.
    /// The dynamic table changes only when the block is decoded.
    pub(crate) fn encode(&self, headers: &[Header], choices: &mut Choices<'_>) -> Vec<u8> {
        let (mut state, mut block) = (self.clone(), Vec::new());
        let string =
            |bytes: &[u8]| [&[u8::try_from(bytes.len()).expect("the string is short")], bytes].concat();
        for header in headers {
            let indexed = (0..65).zip(&state.dynamic_table).find(|(_, entry)| *entry == header);
            let encoded = match indexed {
                Some((age, _)) => vec![0x80 + 62 + age],
                None => {
                    [vec![choices.pick(&[0x40, 0x00, 0x10])], string(&header.0), string(&header.1)].concat()
                }
            };
            state.decode(&encoded);
            block.extend(encoded);
        }
        block
    }

    fn entry(&self, index: usize) -> Option<Header> {
        let index = index.checked_sub(1)?;
        let dynamic = || self.dynamic_table.get(index - self.static_table.len()).cloned();
        static_entry(self.static_table, index).or_else(dynamic)
    }

    fn literal(&self, block: &mut &[u8], bits: u32) -> Option<Header> {
        let name = match decode_integer(block, bits)? {
            0 => decode_string(block, 7)?,
            index => self.entry(index)?.0,
        };
        Some((name, decode_string(block, 7)?))
    }

    fn evict(&mut self) {
        while list_size(&self.dynamic_table) > self.table_size {
            self.dynamic_table.pop();
        }
    }
}

/// Decodes a QPACK field section without a dynamic table (RFC 9204 §4.5). `None` is a compression error.
pub(crate) fn decode_qpack(table: StaticTable, mut section: &[u8]) -> Option<Vec<Header>> {
    let (section, mut headers) = (&mut section, Vec::new());
    decode_integer(section, 8).filter(|required_insert_count| *required_insert_count == 0)?;
    // §4.5.1.2: the sign bit would make the base negative.
    section.first().filter(|first| **first < 0x80)?;
    decode_integer(section, 7)?;
    while let Some(first) = section.first() {
        headers.push(match first {
            0xc0.. => static_entry(table, decode_integer(section, 6)?)?,
            0x50..0x60 | 0x70..0x80 => {
                (static_entry(table, decode_integer(section, 4)?)?.0, decode_string(section, 7)?)
            }
            0x20..0x40 => (decode_string(section, 3)?, decode_string(section, 7)?),
            _ => return None,
        });
    }
    Some(headers)
}

/// Whether a header is valid in HTTP/1.1 and has a lower-case name (RFC 9110 §5.1 and §5.5). Whitespace around the
/// value is not checked.
pub(crate) fn is_valid((name, value): &Header) -> bool {
    let is_token = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9') || b"!#$%&'*+-.^_`|~".contains(byte);
    !name.is_empty()
        && name.iter().all(is_token)
        && value.iter().all(|byte| *byte == b'\t' || !byte.is_ascii_control())
}

/// Serializes headers as HTTP/1.1 header lines.
pub(crate) fn lines(headers: &[Header]) -> Vec<u8> {
    headers.iter().flat_map(|(name, value)| [name, &b": "[..], value, b"\r\n"].concat()).collect()
}

/// Returns the headers of a request or response, with their names in lower case.
pub(crate) fn headers_of(head: &Head) -> Vec<Header> {
    head.iter().map(|header| (header.name.to_ascii_lowercase(), header.value.to_vec())).collect()
}

/// Sorts headers by name. Headers with the same name keep their order, the only order that matters (RFC 9110 §5.3).
pub(crate) fn sorted(mut headers: Vec<Header>) -> Vec<Header> {
    headers.sort_by(|one, other| one.0.cmp(&other.0));
    headers
}

/// Checks that a parsed HTTP/2 or HTTP/3 request contains exactly what its header list `sent` specified, and that it is
/// unchanged by a round trip through HTTP/1.1 serialization and parsing.
pub(crate) fn check_request(head: &Head, sent: &[Header]) {
    let trim = |(name, value): &Header| {
        (name.clone(), if name.starts_with(b":") { value.clone() } else { value.trim_ascii().to_vec() })
    };
    let sent: &[Header] = &sent.iter().map(trim).collect::<Vec<_>>();
    assert_eq!(build_padded(sent, b" \t"), build_padded(sent, b""), "whitespace around values matters");
    let values = |wanted: &'static [u8]| {
        sent.iter().filter(move |(name, _)| name == wanted).map(|(_, value)| value.as_slice())
    };
    assert_eq!(values(b":method").collect::<Vec<_>>(), [head.method()]);
    if head.method() == b"CONNECT" {
        return;
    }
    let path = values(b":path").next().unwrap_or(b"/");
    assert_eq!(head.path_and_query().as_bytes().escape_ascii().to_string(), path.escape_ascii().to_string());

    let is_regular = |(name, _): &&Header| !name.starts_with(b":") && name != b"host" && name != b"cookie";
    let mut expected: Vec<Header> = sent.iter().filter(is_regular).cloned().collect();
    let host = values(b":authority").chain(values(b"host")).next();
    expected.extend(host.map(|host| (b"host".to_vec(), host.to_vec())));
    let cookies: Vec<&[u8]> = values(b"cookie").filter(|value| !value.is_empty()).collect();
    expected.extend((!cookies.is_empty()).then(|| (b"cookie".to_vec(), cookies.join(&b"; "[..]))));
    assert_eq!(sorted(headers_of(head)), sorted(expected));

    let mut text = Vec::new();
    head.write_request_line(&mut text);
    head.write_headers(&mut text);
    text.extend_from_slice(b"\r\n");
    let mut parsed = Head::default();
    assert_eq!(parsed.parse_request(&text, usize::MAX), Ok(Some(text.len())), "{}", text.escape_ascii());
    assert_eq!((parsed.method(), parsed.path_and_query()), (head.method(), head.path_and_query()));
    assert_eq!(headers_of(&parsed), headers_of(head));
}

/// Returns the headers of a request that is built with `padding` around each regular value; `None` if it is rejected.
fn build_padded(sent: &[Header], padding: &[u8]) -> Option<Vec<Header>> {
    let (mut head, mut cookies) = (Head::default(), Vec::new());
    let mut builder = crate::head::builder::HeadBuilder::new(&mut head, &mut cookies, usize::MAX);
    for (name, value) in sent {
        let padding = if name.starts_with(b":") { &[][..] } else { padding };
        builder.push_header(name, &[padding, &value[..], padding].concat());
    }
    builder.finish(false).ok()?;
    Some(headers_of(&head))
}
