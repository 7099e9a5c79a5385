//! The compression of fields (RFC 7541): the table that both sides keep. Pure.
//!
//! Neither direction allocates for a field, except for one that is added to the table.

use std::collections::VecDeque;

mod decode;
mod encode;

pub(super) use decode::{Decoder, Unread};
pub(super) use encode::{Encoder, Manner};

/// What an entry of the table costs beside its name and value, in bytes (RFC 7541 §4.1).
const ENTRY_BYTES: usize = 32;
/// Size of a table before anybody has asked for another one, in bytes (RFC 9113 §6.5.2).
const TABLE_BYTES: usize = 4096;

/// Entries that are always there, the first one with number 1 (RFC 7541 appendix A).
#[rustfmt::skip]
pub(super) const FIXED: [(&str, &str); 61] = [
    (":authority", ""), (":method", "GET"), (":method", "POST"), (":path", "/"), (":path", "/index.html"),
    (":scheme", "http"), (":scheme", "https"), (":status", "200"), (":status", "204"), (":status", "206"),
    (":status", "304"), (":status", "400"), (":status", "404"), (":status", "500"), ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"), ("accept-language", ""), ("accept-ranges", ""), ("accept", ""),
    ("access-control-allow-origin", ""), ("age", ""), ("allow", ""), ("authorization", ""), ("cache-control", ""),
    ("content-disposition", ""), ("content-encoding", ""), ("content-language", ""), ("content-length", ""),
    ("content-location", ""), ("content-range", ""), ("content-type", ""), ("cookie", ""), ("date", ""), ("etag", ""),
    ("expect", ""), ("expires", ""), ("from", ""), ("host", ""), ("if-match", ""), ("if-modified-since", ""),
    ("if-none-match", ""), ("if-range", ""), ("if-unmodified-since", ""), ("last-modified", ""), ("link", ""),
    ("location", ""), ("max-forwards", ""), ("proxy-authenticate", ""), ("proxy-authorization", ""), ("range", ""),
    ("referer", ""), ("refresh", ""), ("retry-after", ""), ("server", ""), ("set-cookie", ""),
    ("strict-transport-security", ""), ("transfer-encoding", ""), ("user-agent", ""), ("vary", ""), ("via", ""),
    ("www-authenticate", ""),
];

/// Fields that a connection has added to the fixed ones.
struct Table {
    /// The latest one comes first.
    added: VecDeque<Entry>,
    /// Size of all entries, and the largest it may become, in bytes.
    size: usize,
    max: usize,
}

struct Entry {
    /// The name, and the value behind it.
    text: Box<[u8]>,
    /// Length of the name.
    name: usize,
}

impl Entry {
    fn new(name: &[u8], value: &[u8]) -> Entry {
        Entry { text: [name, value].concat().into(), name: name.len() }
    }

    fn field(&self) -> (&[u8], &[u8]) {
        self.text.split_at(self.name)
    }

    fn size(&self) -> usize {
        self.text.len() + ENTRY_BYTES
    }
}

impl Table {
    fn new() -> Table {
        Table { added: VecDeque::new(), size: 0, max: TABLE_BYTES }
    }

    /// The field with this number.
    fn get(&self, number: usize) -> Option<(&[u8], &[u8])> {
        let at = number.checked_sub(1)?;
        match FIXED.get(at) {
            Some((name, value)) => Some((name.as_bytes(), value.as_bytes())),
            None => self.added.get(at - FIXED.len()).map(Entry::field),
        }
    }

    /// Adds a field. One that is larger than the table only empties it (RFC 7541 §4.4).
    fn add(&mut self, entry: Entry) {
        self.shrink(self.max.saturating_sub(entry.size()));
        if entry.size() <= self.max {
            self.size += entry.size();
            self.added.push_front(entry);
        }
    }

    fn resize(&mut self, max: usize) {
        self.max = max;
        self.shrink(max);
    }

    /// Removes the oldest fields until the others need no more than `size` bytes.
    fn shrink(&mut self, size: usize) {
        while self.size > size
            && let Some(oldest) = self.added.pop_back()
        {
            self.size -= oldest.size();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::http::head::Head;

    proptest! {
        /// Responses of a few origins that repeat themselves, to a client that changes its mind about the table.
        #[test]
        fn what_is_written_is_read(
            heads in proptest::collection::vec(
                (200_u16..600, proptest::collection::vec(("[A-Za-z][a-z-]{0,70}", "[!-~]{0,3}"), 0..6)), 1..40),
            sizes in proptest::collection::vec((0_usize..40, 0_usize..9000), 0..6),
        ) {
            let (mut encoder, mut decoder) = (Encoder::new(), Decoder::new(TABLE_BYTES));
            for (at, (status, fields)) in heads.iter().enumerate() {
                sizes.iter().filter(|(when, _)| *when == at).for_each(|(_, size)| encoder.limit(*size));
                let mut text = format!("HTTP/1.1 {status} x\r\n");
                fields.iter().for_each(|(name, value)| text += &format!("{name}: {value}\r\n"));
                let (mut head, mut out) = (Head::default(), Vec::new());
                head.parse_response(format!("{text}\r\n").as_bytes(), 64 * 1024).unwrap().unwrap();
                encoder.put_response(&head, &mut out);
                let mut got = Vec::new();
                let read = decoder.read(&out, |name, value| got.push((name.to_vec(), value.to_vec())));
                prop_assert!(read.is_ok());
                let mut want = vec![(b":status".to_vec(), status.to_string().into_bytes())];
                let kept = head.iter().filter(|field| !field.tag.is_of_http1());
                want.extend(kept.map(|field| (field.name.to_ascii_lowercase(), field.value.to_vec())));
                prop_assert_eq!(got, want);
            }
        }
    }
}
