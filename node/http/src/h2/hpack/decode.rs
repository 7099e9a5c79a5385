//! The HPACK decoder.

use std::ops::Range;

use super::{DEFAULT_TABLE_BYTES, DynamicTable, Entry};
use crate::{h2::mux::RETAINED_BYTES_MAX, huffman, prefix_int};

/// A header block is invalid. This is a COMPRESSION_ERROR, because the dynamic table is no longer reliable.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DecodeError;

pub(crate) struct Decoder {
    table: DynamicTable,
    /// The maximum HPACK dynamic table size that the peer may use, in bytes.
    max_table_size: usize,
    /// Scratch buffer for Huffman-decoded strings.
    huffman_buf: Vec<u8>,
}

/// Where the bytes of a decoded HPACK string literal are stored.
enum StringLiteral<'a> {
    Raw(&'a [u8]),
    /// The HPACK string literal was Huffman-encoded, and its decoded bytes are in [`Decoder::huffman_buf`].
    Huffman(Range<usize>),
}

impl<'a> StringLiteral<'a> {
    fn resolve<'b>(&self, huffman_buf: &'b [u8]) -> &'b [u8]
    where
        'a: 'b,
    {
        match self {
            StringLiteral::Raw(string) => string,
            StringLiteral::Huffman(at) => &huffman_buf[at.clone()],
        }
    }
}

impl Decoder {
    /// Creates an HPACK decoder. `limit` is the advertised dynamic table size; the peer may use the default size until
    /// it acknowledges that setting.
    #[inline]
    pub(crate) fn new(limit: usize) -> Decoder {
        Decoder {
            table: DynamicTable::new(),
            max_table_size: limit.max(DEFAULT_TABLE_BYTES),
            huffman_buf: Vec::new(),
        }
    }

    /// Sets the maximum HPACK dynamic table size that the peer may use, once it has acknowledged the setting.
    pub(crate) fn set_max_table_size(&mut self, limit: usize) {
        self.max_table_size = limit;
    }

    /// Decodes an HPACK header block, and calls `on_header` for each header.
    pub(crate) fn decode(
        &mut self,
        mut block: &[u8],
        mut on_header: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), DecodeError> {
        // RFC 7541 §4.2: a dynamic table size update is allowed only at the start of a block.
        let mut may_resize = true;
        while let Some(first) = block.first().copied() {
            if first >> 5 == 1 {
                let size = decode_int(&mut block, 5)?;
                if !may_resize || size > self.max_table_size {
                    return Err(DecodeError);
                }
                self.table.resize(size);
                continue;
            }
            may_resize = false;
            if first >= 0x80 {
                let (name, value) = self.table.get(decode_int(&mut block, 7)?).ok_or(DecodeError)?;
                on_header(name, value);
                continue;
            }
            let Decoder { table, huffman_buf, .. } = self;
            huffman_buf.clear();
            let is_inserted = first & 0x40 != 0;
            let name_ref = match decode_int(&mut block, if is_inserted { 6 } else { 4 })? {
                0 => Err(decode_string(&mut block, huffman_buf)?),
                index => Ok(index),
            };
            let value = decode_string(&mut block, huffman_buf)?;
            let value = value.resolve(huffman_buf);
            let name = match &name_ref {
                Ok(index) => table.get(*index).ok_or(DecodeError)?.0,
                Err(name) => name.resolve(huffman_buf),
            };
            on_header(name, value);
            if is_inserted {
                let entry = Entry::new(name, value);
                table.insert(entry);
            }
        }
        if self.huffman_buf.capacity() > RETAINED_BYTES_MAX {
            self.huffman_buf = Vec::new();
        }
        Ok(())
    }
}

#[inline]
fn decode_int(block: &mut &[u8], bits: u32) -> Result<usize, DecodeError> {
    prefix_int::decode(block, bits).and_then(|number| usize::try_from(number).ok()).ok_or(DecodeError)
}

/// Decodes an HPACK string literal (RFC 7541 §5.2).
fn decode_string<'a>(
    block: &mut &'a [u8],
    huffman_buf: &mut Vec<u8>,
) -> Result<StringLiteral<'a>, DecodeError> {
    let is_huffman = block.first().ok_or(DecodeError)? & 0x80 != 0;
    let length = decode_int(block, 7)?;
    let (string, rest) = block.split_at_checked(length).ok_or(DecodeError)?;
    *block = rest;
    if !is_huffman {
        return Ok(StringLiteral::Raw(string));
    }
    let start = huffman_buf.len();
    huffman::decode_to(string, huffman_buf).ok_or(DecodeError)?;
    Ok(StringLiteral::Huffman(start..huffman_buf.len()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Decodes an HPACK header block, and returns its headers as text together with the resulting dynamic table size.
    fn read(decoder: &mut Decoder, block: &[u8]) -> Result<(String, usize), DecodeError> {
        let mut lines = String::new();
        decoder.decode(block, |name, value| {
            lines += &format!("{}={} ", String::from_utf8_lossy(name), String::from_utf8_lossy(value));
        })?;
        Ok((lines, decoder.table.size))
    }

    /// Tests the HPACK decoder with the examples of RFC 7541 appendix C.4 and C.6: consecutive requests and responses
    /// with Huffman coding.
    #[test]
    fn the_rfc_examples_decode_correctly() {
        let mut decoder = Decoder::new(DEFAULT_TABLE_BYTES);
        for (block, want, size) in [
            (
                &b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff"[..],
                ":method=GET :scheme=http :path=/ :authority=www.example.com ",
                57,
            ),
            (
                b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf",
                ":method=GET :scheme=http :path=/ :authority=www.example.com cache-control=no-cache ",
                110,
            ),
            (
                b"\x82\x87\x85\xbf\x40\x88\x25\xa8\x49\xe9\x5b\xa9\x7d\x7f\x89\x25\xa8\x49\xe9\x5b\xb8\xe8\xb4\xbf",
                ":method=GET :scheme=https :path=/index.html :authority=www.example.com custom-key=custom-value ",
                164,
            ),
        ] {
            assert_eq!(read(&mut decoder, block), Ok((want.to_owned(), size)));
        }
        let mut small = Decoder::new(DEFAULT_TABLE_BYTES);
        small.table.resize(256);
        let first = b"\x48\x82\x64\x02\x58\x85\xae\xc3\x77\x1a\x4b\x61\x96\xd0\x7a\xbe\x94\x10\x54\xd4\x44\xa8\x20\x05\
            \x95\x04\x0b\x81\x66\xe0\x82\xa6\x2d\x1b\xff\x6e\x91\x9d\x29\xad\x17\x18\x63\xc7\x8f\x0b\x97\xc8\xe9\xae\
            \x82\xae\x43\xd3";
        let rest =
            "cache-control=private date=Mon, 21 Oct 2013 20:13:21 GMT location=https://www.example.com ";
        assert_eq!(read(&mut small, first), Ok((format!(":status=302 {rest}"), 222)));
        // The oldest entry is evicted for the new status.
        assert_eq!(
            read(&mut small, b"\x48\x83\x64\x0e\xff\xc1\xc0\xbf"),
            Ok((format!(":status=307 {rest}"), 222))
        );
    }

    #[test]
    fn invalid_header_blocks_are_rejected() {
        for block in [
            &b"\x80"[..],
            b"\xbe",
            b"\x7f\x00\x01a",
            b"\x00\x05x",
            b"\x82\x20",
            b"\x3f\xe2\x1f",
            b"\x00\x81\x00\x00",
            b"\xff\x80\x80\x80\x80\x80\x00",
        ] {
            assert_eq!(Decoder::new(100).decode(block, |_, _| ()), Err(DecodeError), "{block:x?}");
        }
        let mut decoder = Decoder::new(100);
        assert_eq!(decoder.decode(b"\x3f\xe1\x1f", |_, _| ()), Ok(()), "the limit is not acknowledged yet");
        decoder.set_max_table_size(100);
        assert_eq!(decoder.decode(b"\x3f\x46", |_, _| ()), Err(DecodeError), "one byte over the limit");
        assert_eq!(decoder.decode(b"\x3f\x45", |_, _| ()), Ok(()));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_decoded_or_rejected(blocks in proptest::collection::vec(any::<Vec<u8>>(), 0..9)) {
            let mut decoder = Decoder::new(DEFAULT_TABLE_BYTES);
            for block in blocks {
                let _any = decoder.decode(&block, |_, _| ());
                let size: usize = decoder.table.entries.iter().map(Entry::size).sum();
                prop_assert!(size == decoder.table.size && size <= decoder.table.max);
            }
        }
    }
}
