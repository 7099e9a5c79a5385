//! HPACK header compression (RFC 7541): the tables that the encoder and decoder share. Pure.
//!
//! Neither direction allocates for a header, unless the header is inserted into the dynamic table.

use std::collections::VecDeque;

mod decode;
mod encode;

pub(crate) use decode::{DecodeError, Decoder};
pub use encode::{Encoder, PseudoOptions};

/// Size of an HPACK dynamic table entry in addition to its name and value, in bytes (RFC 7541 §4.1).
const ENTRY_OVERHEAD_BYTES: usize = 32;
/// The default of SETTINGS_HEADER_TABLE_SIZE, in bytes (RFC 9113 §6.5.2).
const DEFAULT_TABLE_BYTES: usize = 4096;

/// The HPACK static table; its first entry has index 1 (RFC 7541 appendix A).
#[rustfmt::skip]
pub(crate) const STATIC_TABLE: [(&str, &str); 61] = [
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

/// The HPACK dynamic table of one direction of a connection (RFC 7541 §2.3.2).
struct DynamicTable {
    /// The entries of the HPACK dynamic table, newest first.
    entries: VecDeque<Entry>,
    /// The current size and the maximum size of the HPACK dynamic table, in bytes.
    size: usize,
    max: usize,
}

struct Entry {
    /// The bytes of a dynamic table entry: the header name, followed by the header value.
    bytes: Box<[u8]>,
    name_len: usize,
}

impl Entry {
    fn new(name: &[u8], value: &[u8]) -> Entry {
        Entry { bytes: [name, value].concat().into(), name_len: name.len() }
    }

    fn header(&self) -> (&[u8], &[u8]) {
        self.bytes.split_at(self.name_len)
    }

    fn size(&self) -> usize {
        self.bytes.len() + ENTRY_OVERHEAD_BYTES
    }
}

impl DynamicTable {
    fn new() -> DynamicTable {
        DynamicTable { entries: VecDeque::new(), size: 0, max: DEFAULT_TABLE_BYTES }
    }

    /// Returns the header at this HPACK index, from the static or the dynamic table.
    fn get(&self, index: usize) -> Option<(&[u8], &[u8])> {
        let at = index.checked_sub(1)?;
        match STATIC_TABLE.get(at) {
            Some((name, value)) => Some((name.as_bytes(), value.as_bytes())),
            None => self.entries.get(at - STATIC_TABLE.len()).map(Entry::header),
        }
    }

    /// Inserts an entry into the HPACK dynamic table. An entry that is larger than the table only empties it (RFC 7541
    /// §4.4).
    fn insert(&mut self, entry: Entry) {
        self.evict_to(self.max.saturating_sub(entry.size()));
        if entry.size() <= self.max {
            self.size += entry.size();
            self.entries.push_front(entry);
        }
    }

    fn resize(&mut self, max: usize) {
        self.max = max;
        self.evict_to(max);
    }

    /// Evicts the oldest entries until the HPACK dynamic table has at most `size` bytes.
    fn evict_to(&mut self, size: usize) {
        while self.size > size
            && let Some(oldest) = self.entries.pop_back()
        {
            self.size -= oldest.size();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::head::Head;

    proptest! {
        /// Tests that HPACK-encoded responses decode to the same headers while the client keeps changing the dynamic
        /// table size.
        #[test]
        fn encoded_responses_round_trip(
            heads in proptest::collection::vec(
                (200_u16..600, proptest::collection::vec(("[A-Za-z][a-z-]{0,70}", "[!-~]{0,3}"), 0..6)), 1..40),
            sizes in proptest::collection::vec((0_usize..40, 0_usize..9000), 0..6),
        ) {
            let (mut encoder, mut decoder) = (Encoder::new(), Decoder::new(DEFAULT_TABLE_BYTES));
            for (at, (status, fields)) in heads.iter().enumerate() {
                sizes.iter().filter(|(when, _)| *when == at).for_each(|(_, size)| encoder.set_max_table_size(*size));
                let mut text = format!("HTTP/1.1 {status} x\r\n");
                fields.iter().for_each(|(name, value)| text += &format!("{name}: {value}\r\n"));
                let (mut head, mut out) = (Head::default(), Vec::new());
                head.parse_response(format!("{text}\r\n").as_bytes(), 64 * 1024).unwrap().unwrap();
                encoder.encode_response(&head, &mut out);
                let mut got = Vec::new();
                let read = decoder.decode(&out, |name, value| got.push((name.to_vec(), value.to_vec())));
                prop_assert!(read.is_ok());
                let mut want = vec![(b":status".to_vec(), status.to_string().into_bytes())];
                let kept = head.iter().filter(|field| !field.kind.is_connection_specific());
                want.extend(kept.map(|field| (field.name.to_ascii_lowercase(), field.value.to_vec())));
                prop_assert_eq!(got, want);
            }
        }
    }
}
