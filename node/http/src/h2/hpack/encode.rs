//! The HPACK encoder.
//!
//! A header is inserted into the dynamic table the second time it is sent. Values that change every time, such as
//! lengths, therefore never evict stable ones.

use super::{DEFAULT_TABLE_BYTES, DynamicTable, ENTRY_OVERHEAD_BYTES, Entry, STATIC_TABLE};
use crate::{
    ascii::{CASE_BITS, eq_ignore_case, last_word, leading_words},
    head::{
        Head, KnownHeader, escape_target,
        header_lines::{lowercase_name, parse_lines},
    },
    prefix_int,
};

/// Number of recently sent headers that the HPACK encoder tracks to detect repeated ones.
const CACHE_SLOTS: usize = 64;
/// Maximum length of a header value that the HPACK encoder inserts into its dynamic table, in bytes.
const VALUE_BYTES_MAX: usize = 512;

pub struct Encoder {
    table: DynamicTable,
    /// Total number of insertions into the HPACK encoder's dynamic table.
    insert_count: u32,
    /// The HPACK encoder's cache of recently sent headers, each in a slot chosen by its hash.
    cache: Box<[CacheEntry; CACHE_SLOTS]>,
    /// The smallest HPACK dynamic table size since the last size update was sent; `None` if the size has not changed.
    pending_min_size: Option<usize>,
}

/// Options for encoding a request's HTTP/2 pseudo-headers: whether the scheme is `https`, and whether it is a WebSocket
/// handshake.
#[derive(Clone, Copy)]
pub struct PseudoOptions {
    pub is_secure: bool,
    pub is_websocket: bool,
}

#[derive(Clone, Copy, Default)]
struct CacheEntry {
    /// The bits of a header's hash that are not used to choose its slot in the HPACK encoder's cache. They distinguish
    /// headers that map to the same slot.
    fingerprint: u32,
    /// The HPACK dynamic table's insertion count right after this header was inserted, which identifies its entry; 0 if
    /// the header is not in the table.
    inserted_at: u32,
    /// The reference bit of an entry in the HPACK encoder's header cache: whether the entry has been used since a
    /// different header last collided with its slot.
    is_referenced: bool,
}

impl Default for Encoder {
    fn default() -> Encoder {
        Encoder::new()
    }
}

impl Encoder {
    #[inline]
    pub fn new() -> Encoder {
        Encoder {
            table: DynamicTable::new(),
            insert_count: 0,
            cache: Box::new([CacheEntry::default(); CACHE_SLOTS]),
            pending_min_size: None,
        }
    }

    /// Applies the peer's SETTINGS_HEADER_TABLE_SIZE, in bytes. The HPACK dynamic table never grows beyond the default
    /// size.
    pub(crate) fn set_max_table_size(&mut self, max: usize) {
        let max = max.min(DEFAULT_TABLE_BYTES);
        if max != self.table.max {
            self.pending_min_size = Some(self.pending_min_size.map_or(max, |smallest| smallest.min(max)));
            self.table.resize(max);
        }
    }

    /// Appends a response's HPACK header block to `out`. Connection-specific headers are omitted.
    #[inline]
    pub fn encode_response(&mut self, head: &Head, out: &mut Vec<u8>) {
        self.encode_status(head.status(), out);
        for header in head.iter().filter(|header| !header.kind.is_connection_specific()) {
            // A length rarely repeats, and cookies must not be exposed to probing of the table (RFC 7541 §7.1).
            let may_index =
                header.kind != KnownHeader::ContentLength && !header.name.eq_ignore_ascii_case(b"set-cookie");
            self.encode_header(header.name, header.value, may_index, out);
        }
    }

    /// Appends the header block of a request. A WebSocket handshake becomes an extended CONNECT (RFC 8441 §4).
    pub fn encode_request(&mut self, head: &Head, options: PseudoOptions, out: &mut Vec<u8>) {
        self.encode_size_update(out);
        match head.method() {
            _ if options.is_websocket => {
                self.encode_header(b":method", b"CONNECT", true, out);
                self.encode_header(b":protocol", b"websocket", true, out);
            }
            b"GET" => out.push(0x82),
            b"POST" => out.push(0x83),
            method => self.encode_header(b":method", method, true, out),
        }
        out.push(if options.is_secure { 0x87 } else { 0x86 });
        // An HTTP/1.0 request may have no host.
        let host = head.get(KnownHeader::Host).filter(|host| !host.is_empty());
        self.encode_header(b":authority", host.unwrap_or(b"localhost"), true, out);
        // Clients share the table, and must not be able to probe it for each other's secrets (RFC 7541 §7.1).
        let path = escape_target(head.path_and_query());
        self.encode_header(b":path", path.as_bytes(), !path.contains('?'), out);
        for header in head.iter() {
            let is = |name: &[u8]| header.name.eq_ignore_ascii_case(name);
            let is_omitted = header.kind.is_connection_specific()
                || matches!(
                    header.kind,
                    KnownHeader::Host | KnownHeader::Http2Settings | KnownHeader::Expect
                )
                || options.is_websocket && is(b"sec-websocket-key");
            if !is_omitted {
                let may_index =
                    header.kind != KnownHeader::ContentLength && !is(b"cookie") && !is(b"authorization");
                self.encode_header(header.name, header.value, may_index, out);
            }
        }
    }

    /// Starts the HPACK header block of a response by encoding its `:status` pseudo-header.
    pub(crate) fn encode_status(&mut self, status: u16, out: &mut Vec<u8>) {
        self.encode_size_update(out);
        let entry = match status {
            200 => 8,
            204 => 9,
            206 => 10,
            304 => 11,
            400 => 12,
            404 => 13,
            500 => 14,
            _ => {
                out.extend_from_slice(&[8, 3]);
                return crate::head::write_status(status, out);
            }
        };
        out.push(0x80 | entry);
    }

    /// Encodes trailers, given as HTTP/1.1 header lines, as an HPACK header block and appends it to `out`.
    #[inline]
    pub fn encode_trailers(&mut self, lines: &[u8], out: &mut Vec<u8>) {
        self.encode_size_update(out);
        for (name, value) in parse_lines(lines) {
            self.encode_header(name, value, true, out);
        }
    }

    /// Appends a dynamic table size update if the size has changed (RFC 7541 §4.2).
    fn encode_size_update(&mut self, out: &mut Vec<u8>) {
        if let Some(smallest) = self.pending_min_size.take() {
            if smallest < self.table.max {
                prefix_int::encode(out, 0x20, 5, smallest as u64);
            }
            prefix_int::encode(out, 0x20, 5, self.table.max as u64);
        }
    }

    /// HPACK-encodes a header, with its name in lower case, and appends it to the output. `may_index` allows inserting
    /// it into the dynamic table.
    fn encode_header(&mut self, name: &[u8], value: &[u8], may_index: bool, out: &mut Vec<u8>) {
        let is_inserted = may_index && value.len() <= VALUE_BYTES_MAX && {
            let (slot, fingerprint) = cache_key(name, value);
            let cached = &mut self.cache[slot];
            if cached.fingerprint == fingerprint {
                if let Some(offset) =
                    self.insert_count.checked_sub(cached.inserted_at).filter(|_| cached.inserted_at > 0)
                    && let Some(entry) = self.table.entries.get(offset as usize)
                    && let (known_name, known_value) = entry.header()
                    && eq_ignore_case(known_name, name)
                    && known_value == value
                {
                    cached.is_referenced = true;
                    return prefix_int::encode(
                        out,
                        0x80,
                        7,
                        (1 + STATIC_TABLE.len()) as u64 + u64::from(offset),
                    );
                }
                let is_inserted = name.len() + value.len() + ENTRY_OVERHEAD_BYTES <= self.table.max;
                self.insert_count += u32::from(is_inserted);
                cached.inserted_at = if is_inserted { self.insert_count } else { 0 };
                is_inserted
            } else {
                if !std::mem::take(&mut cached.is_referenced) {
                    *cached = CacheEntry { fingerprint, ..CacheEntry::default() };
                }
                false
            }
        };
        let mut scratch = [0; 64];
        let name = &*lowercase_name(name, &mut scratch);
        let (kind, bits) = if is_inserted { (0x40, 6) } else { (0, 4) };
        match static_name_index(name) {
            Some(index) => prefix_int::encode(out, kind, bits, index.into()),
            None => {
                out.push(kind);
                prefix_int::encode(out, 0, 7, name.len() as u64);
                out.extend_from_slice(name);
            }
        }
        prefix_int::encode(out, 0, 7, value.len() as u64);
        out.extend_from_slice(value);
        if is_inserted {
            self.table.insert(Entry::new(name, value));
        }
    }
}

/// Hashes a header, and returns its slot in the HPACK encoder's cache and a fingerprint that distinguishes it from
/// other headers in that slot.
fn cache_key(name: &[u8], value: &[u8]) -> (usize, u32) {
    let hash = hash_bytes(hash_bytes(value.len() as u64, name, CASE_BITS), value, 0);
    let [a, b, c, d, slot, ..] = hash.to_be_bytes();
    (usize::from(slot) % CACHE_SLOTS, u32::from_be_bytes([a, b, c, d]))
}

#[inline]
fn hash_bytes(hash: u64, bytes: &[u8], ignored_bits: u64) -> u64 {
    let mix = |hash: u64, word: u64| {
        (hash.rotate_left(5) ^ (word | ignored_bits)).wrapping_mul(0x517c_c1b7_2722_0a95)
    };
    mix(leading_words(bytes).fold(hash, mix), last_word(bytes))
}

/// Returns the static table index of a common header name.
fn static_name_index(name: &[u8]) -> Option<u8> {
    Some(match name {
        b":authority" => 1,
        b":method" => 2,
        b":path" => 4,
        b"accept-encoding" => 16,
        b"accept-language" => 17,
        b"accept-ranges" => 18,
        b"accept" => 19,
        b"access-control-allow-origin" => 20,
        b"age" => 21,
        b"allow" => 22,
        b"authorization" => 23,
        b"cache-control" => 24,
        b"content-disposition" => 25,
        b"content-encoding" => 26,
        b"content-language" => 27,
        b"content-length" => 28,
        b"content-location" => 29,
        b"content-range" => 30,
        b"content-type" => 31,
        b"cookie" => 32,
        b"date" => 33,
        b"etag" => 34,
        b"expires" => 36,
        b"if-modified-since" => 40,
        b"if-none-match" => 41,
        b"last-modified" => 44,
        b"link" => 45,
        b"location" => 46,
        b"proxy-authenticate" => 48,
        b"range" => 50,
        b"referer" => 51,
        b"refresh" => 52,
        b"retry-after" => 53,
        b"server" => 54,
        b"set-cookie" => 55,
        b"strict-transport-security" => 56,
        b"user-agent" => 58,
        b"vary" => 59,
        b"via" => 60,
        b"www-authenticate" => 61,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_indexes_match_the_static_table() {
        let indexes =
            STATIC_TABLE.iter().filter_map(|(name, _)| Some((name, static_name_index(name.as_bytes())?)));
        let all: Vec<_> = indexes.collect();
        assert!(
            all.len() > 20
                && all.iter().all(|(name, index)| STATIC_TABLE[usize::from(*index) - 1].0 == **name)
        );
    }

    #[test]
    fn repeated_headers_are_indexed_and_unique_ones_are_not() {
        let mut encoder = Encoder::new();
        let mut sizes = Vec::new();
        for at in 0..200 {
            let text = format!(
                "HTTP/1.1 200 OK\r\nserver: nginx\r\ncontent-type: text/html; charset=utf-8\r\ncontent-length: 11\r\n\
                 x-id: {at}\r\nset-cookie: same\r\n\r\n"
            );
            let (mut head, mut out) = (Head::default(), Vec::new());
            head.parse_response(text.as_bytes(), 4096).unwrap().unwrap();
            encoder.encode_response(&head, &mut out);
            sizes.push(out.len());
        }
        assert!(sizes[0] > 50 && sizes[2..].iter().all(|size| *size < 30), "{sizes:?}");
        assert_eq!(encoder.table.entries.len(), 2);
    }
}
