//! Reads lists of fields.

use std::ops::Range;

use super::{Entry, TABLE_BYTES, Table};
use crate::http::{h2::mux::KEPT_BYTES, huffman, prefixed};

/// The compression is wrong, so nothing that follows on the connection can be believed.
#[derive(Debug, PartialEq, Eq)]
pub(in super::super) struct Unread;

pub(in super::super) struct Decoder {
    table: Table,
    /// The largest table that the peer may use, in bytes.
    limit: usize,
    /// Room for strings in Huffman code.
    text: Vec<u8>,
}

/// Where a string is.
enum Found<'a> {
    Plain(&'a [u8]),
    /// The string was in Huffman code, and is now in [`Decoder::text`].
    Coded(Range<usize>),
}

impl<'a> Found<'a> {
    fn within<'b>(&self, text: &'b [u8]) -> &'b [u8]
    where
        'a: 'b,
    {
        match self {
            Found::Plain(string) => string,
            Found::Coded(at) => &text[at.clone()],
        }
    }
}

impl Decoder {
    /// `limit`: the table that the peer is offered. It may use one of the usual size before it has heard of that.
    pub(in super::super) fn new(limit: usize) -> Decoder {
        Decoder { table: Table::new(), limit: limit.max(TABLE_BYTES), text: Vec::new() }
    }

    /// Sets the largest table that the peer may use, because it has heard of it.
    pub(in super::super) fn limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Reads all fields of a list, and hands them over one by one.
    pub(in super::super) fn read(
        &mut self,
        mut list: &[u8],
        mut each: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), Unread> {
        // RFC 7541 §4.2: the size of the table changes only at the beginning of a list.
        let mut may_resize = true;
        while let Some(first) = list.first().copied() {
            if first >> 5 == 1 {
                let size = number(&mut list, 5)?;
                if !may_resize || size > self.limit {
                    return Err(Unread);
                }
                self.table.resize(size);
                continue;
            }
            may_resize = false;
            if first >= 0x80 {
                let (name, value) = self.table.get(number(&mut list, 7)?).ok_or(Unread)?;
                each(name, value);
                continue;
            }
            let Decoder { table, text, .. } = self;
            text.clear();
            let is_added = first & 0x40 != 0;
            let named = match number(&mut list, if is_added { 6 } else { 4 })? {
                0 => Err(string(&mut list, text)?),
                number => Ok(number),
            };
            let value = string(&mut list, text)?;
            let value = value.within(text);
            let name = match &named {
                Ok(number) => table.get(*number).ok_or(Unread)?.0,
                Err(name) => name.within(text),
            };
            each(name, value);
            if is_added {
                let entry = Entry::new(name, value);
                table.add(entry);
            }
        }
        if self.text.capacity() > KEPT_BYTES {
            self.text = Vec::new();
        }
        Ok(())
    }
}

fn number(list: &mut &[u8], bits: u32) -> Result<usize, Unread> {
    prefixed::read(list, bits).and_then(|number| usize::try_from(number).ok()).ok_or(Unread)
}

/// Reads a string (RFC 7541 §5.2).
fn string<'a>(list: &mut &'a [u8], text: &mut Vec<u8>) -> Result<Found<'a>, Unread> {
    let is_coded = list.first().ok_or(Unread)? & 0x80 != 0;
    let length = number(list, 7)?;
    let (string, rest) = list.split_at_checked(length).ok_or(Unread)?;
    *list = rest;
    if !is_coded {
        return Ok(Found::Plain(string));
    }
    let start = text.len();
    huffman::decode_to(string, text).ok_or(Unread)?;
    Ok(Found::Coded(start..text.len()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reads a list of fields as lines, and returns the size of the table behind it.
    fn read(decoder: &mut Decoder, list: &[u8]) -> Result<(String, usize), Unread> {
        let mut lines = String::new();
        decoder.read(list, |name, value| {
            lines += &format!("{}={} ", String::from_utf8_lossy(name), String::from_utf8_lossy(value));
        })?;
        Ok((lines, decoder.table.size))
    }

    /// From RFC 7541 appendix C.4 and C.6: requests and responses in a row, in Huffman code.
    #[test]
    fn the_examples_of_the_standard_are_read_as_it_says() {
        let mut decoder = Decoder::new(TABLE_BYTES);
        for (list, want, size) in [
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
            assert_eq!(read(&mut decoder, list), Ok((want.to_owned(), size)));
        }
        let mut small = Decoder::new(TABLE_BYTES);
        small.table.resize(256);
        let first = b"\x48\x82\x64\x02\x58\x85\xae\xc3\x77\x1a\x4b\x61\x96\xd0\x7a\xbe\x94\x10\x54\xd4\x44\xa8\x20\x05\
            \x95\x04\x0b\x81\x66\xe0\x82\xa6\x2d\x1b\xff\x6e\x91\x9d\x29\xad\x17\x18\x63\xc7\x8f\x0b\x97\xc8\xe9\xae\
            \x82\xae\x43\xd3";
        let rest =
            "cache-control=private date=Mon, 21 Oct 2013 20:13:21 GMT location=https://www.example.com ";
        assert_eq!(read(&mut small, first), Ok((format!(":status=302 {rest}"), 222)));
        // The oldest entry makes room for another status.
        assert_eq!(
            read(&mut small, b"\x48\x83\x64\x0e\xff\xc1\xc0\xbf"),
            Ok((format!(":status=307 {rest}"), 222))
        );
    }

    #[test]
    fn what_cannot_be_meant_is_refused() {
        for list in [
            &b"\x80"[..],
            b"\xbe",
            b"\x7f\x00\x01a",
            b"\x00\x05x",
            b"\x82\x20",
            b"\x3f\xe2\x1f",
            b"\x00\x81\x00\x00",
            b"\xff\x80\x80\x80\x80\x80\x00",
        ] {
            assert_eq!(Decoder::new(100).read(list, |_, _| ()), Err(Unread), "{list:x?}");
        }
        let mut decoder = Decoder::new(100);
        assert_eq!(decoder.read(b"\x3f\xe1\x1f", |_, _| ()), Ok(()), "it has not heard of the limit");
        decoder.limit(100);
        assert_eq!(decoder.read(b"\x3f\x46", |_, _| ()), Err(Unread), "a byte too many");
        assert_eq!(decoder.read(b"\x3f\x45", |_, _| ()), Ok(()));
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(lists in proptest::collection::vec(any::<Vec<u8>>(), 0..9)) {
            let mut decoder = Decoder::new(TABLE_BYTES);
            for list in lists {
                let _any = decoder.read(&list, |_, _| ());
                let size: usize = decoder.table.added.iter().map(Entry::size).sum();
                prop_assert!(size == decoder.table.size && size <= decoder.table.max);
            }
        }
    }
}
