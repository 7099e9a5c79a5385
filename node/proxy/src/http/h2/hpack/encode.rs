//! Writes lists of fields.
//!
//! A field is added to the table when it comes for the second time. Values that are new each time, such as lengths, thus
//! never push out the ones that stay.

use super::{ENTRY_BYTES, Entry, FIXED, TABLE_BYTES, Table};
use crate::http::{
    head::{
        Head, Tag, encoded,
        lines::{fields_in, lower},
    },
    prefixed,
};

/// How many fields are remembered.
const PLACES: usize = 64;
/// Longest value that is worth a place in the table, in bytes.
const VALUE_BYTES_MAX: usize = 512;

pub(in super::super) struct Encoder {
    table: Table,
    /// How many fields were ever added.
    added: u32,
    /// Fields that came lately, each at a place that follows from its hash.
    known: Box<[Known; PLACES]>,
    /// The smallest table since the peer last heard of its size, if that has changed.
    smallest: Option<usize>,
}

/// What a request says in HTTP/2 beside its head.
#[derive(Clone, Copy)]
pub(in super::super) struct Manner {
    pub(in super::super) is_secure: bool,
    pub(in super::super) is_websocket: bool,
}

#[derive(Clone, Copy, Default)]
struct Known {
    /// The part of the hash that does not follow from the place.
    mark: u32,
    /// How many fields had been added when this one was; 0 = it is not in the table.
    added: u32,
    /// Whether the field has come again since another one wanted its place.
    is_used: bool,
}

impl Encoder {
    pub(in super::super) fn new() -> Encoder {
        Encoder { table: Table::new(), added: 0, known: Box::new([Known::default(); PLACES]), smallest: None }
    }

    /// Sets the largest table that the peer keeps, in bytes. A larger one than usual is not used.
    pub(in super::super) fn limit(&mut self, max: usize) {
        let max = max.min(TABLE_BYTES);
        if max != self.table.max {
            self.smallest = Some(self.smallest.map_or(max, |smallest| smallest.min(max)));
            self.table.resize(max);
        }
    }

    /// Appends the list of fields of a response. Fields about a connection of HTTP/1.1 are left out.
    pub(in super::super) fn put_response(&mut self, head: &Head, out: &mut Vec<u8>) {
        self.put_status(head.status(), out);
        for field in head.iter().filter(|field| !field.tag.is_of_http1()) {
            // A length is hardly ever the same, and what a cookie says must not be found out by asking (RFC 7541 §7.1).
            let is_lasting =
                field.tag != Tag::ContentLength && !field.name.eq_ignore_ascii_case(b"set-cookie");
            self.put_field(field.name, field.value, is_lasting, out);
        }
    }

    /// Appends the list of fields of a request. A WebSocket is asked for as RFC 8441 §4 says.
    pub(in super::super) fn put_request(&mut self, head: &Head, manner: Manner, out: &mut Vec<u8>) {
        self.begin(out);
        match head.method() {
            _ if manner.is_websocket => {
                self.put_field(b":method", b"CONNECT", true, out);
                self.put_field(b":protocol", b"websocket", true, out);
            }
            b"GET" => out.push(0x82),
            b"POST" => out.push(0x83),
            method => self.put_field(b":method", method, true, out),
        }
        out.push(if manner.is_secure { 0x87 } else { 0x86 });
        // A request in HTTP/1.0 may have no host.
        let host = head.get(Tag::Host).filter(|host| !host.is_empty());
        self.put_field(b":authority", host.unwrap_or(b"localhost"), true, out);
        // Clients share the table, and must not find out each other's secrets by it (RFC 7541 §7.1).
        let path = encoded(head.path_and_query());
        self.put_field(b":path", path.as_bytes(), !path.contains('?'), out);
        for field in head.iter() {
            let is = |name: &[u8]| field.name.eq_ignore_ascii_case(name);
            let is_left_out = field.tag.is_of_http1()
                || matches!(field.tag, Tag::Host | Tag::Http2Settings | Tag::Expect)
                || manner.is_websocket && is(b"sec-websocket-key");
            if !is_left_out {
                let is_lasting = field.tag != Tag::ContentLength && !is(b"cookie") && !is(b"authorization");
                self.put_field(field.name, field.value, is_lasting, out);
            }
        }
    }

    /// Begins a list with a status.
    pub(in super::super) fn put_status(&mut self, status: u16, out: &mut Vec<u8>) {
        self.begin(out);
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
                return crate::http::head::write_status(status, out);
            }
        };
        out.push(0x80 | entry);
    }

    /// Appends the list of trailers, which come as field lines.
    pub(in super::super) fn put_trailers(&mut self, lines: &[u8], out: &mut Vec<u8>) {
        self.begin(out);
        for (name, value) in fields_in(lines) {
            self.put_field(name, value, true, out);
        }
    }

    /// Tells the peer about another size of the table (RFC 7541 §4.2).
    fn begin(&mut self, out: &mut Vec<u8>) {
        if let Some(smallest) = self.smallest.take() {
            if smallest < self.table.max {
                prefixed::write(out, 0x20, 5, smallest as u64);
            }
            prefixed::write(out, 0x20, 5, self.table.max as u64);
        }
    }

    /// Appends a field. Its name goes in lower case. `is_lasting`: the field may come again as it is.
    fn put_field(&mut self, name: &[u8], value: &[u8], is_lasting: bool, out: &mut Vec<u8>) {
        let mut room = [0; 64];
        let name = lower(name, &mut room);
        let name = &*name;
        let is_added = is_lasting && value.len() <= VALUE_BYTES_MAX && {
            let (place, mark) = place_of(name, value);
            let known = &mut self.known[place];
            if known.mark == mark {
                if let Some(back) = self.added.checked_sub(known.added).filter(|_| known.added > 0)
                    && let Some(entry) = self.table.added.get(back as usize)
                    && entry.field() == (name, value)
                {
                    known.is_used = true;
                    return prefixed::write(out, 0x80, 7, (1 + FIXED.len()) as u64 + u64::from(back));
                }
                let is_added = name.len() + value.len() + ENTRY_BYTES <= self.table.max;
                self.added += u32::from(is_added);
                known.added = if is_added { self.added } else { 0 };
                is_added
            } else {
                if !std::mem::take(&mut known.is_used) {
                    *known = Known { mark, ..Known::default() };
                }
                false
            }
        };
        let (kind, bits) = if is_added { (0x40, 6) } else { (0, 4) };
        match fixed(name) {
            Some(number) => prefixed::write(out, kind, bits, number.into()),
            None => {
                out.push(kind);
                prefixed::write(out, 0, 7, name.len() as u64);
                out.extend_from_slice(name);
            }
        }
        prefixed::write(out, 0, 7, value.len() as u64);
        out.extend_from_slice(value);
        if is_added {
            self.table.add(Entry::new(name, value));
        }
    }
}

/// The place of a field among the known ones, and its mark there.
fn place_of(name: &[u8], value: &[u8]) -> (usize, u32) {
    let hash = mixed(mixed(value.len() as u64, name), value);
    let [a, b, c, d, place, ..] = hash.to_be_bytes();
    (usize::from(place) % PLACES, u32::from_be_bytes([a, b, c, d]))
}

fn mixed(hash: u64, bytes: &[u8]) -> u64 {
    let mix = |hash: u64, word: u64| (hash.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95);
    let (words, rest) = bytes.as_chunks();
    let hash = words.iter().fold(hash, |hash, word| mix(hash, u64::from_le_bytes(*word)));
    mix(hash, rest.iter().fold(1, |rest, byte| rest << 8 | u64::from(*byte)))
}

/// The number of a fixed entry with this name, for the usual names.
fn fixed(name: &[u8]) -> Option<u8> {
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
    fn a_name_has_the_number_that_the_table_gives_it() {
        let numbers = FIXED.iter().filter_map(|(name, _)| Some((name, fixed(name.as_bytes())?)));
        let all: Vec<_> = numbers.collect();
        assert!(
            all.len() > 20 && all.iter().all(|(name, number)| FIXED[usize::from(*number) - 1].0 == **name)
        );
    }

    #[test]
    fn what_comes_again_goes_as_a_number_and_what_is_new_each_time_takes_no_place() {
        let mut encoder = Encoder::new();
        let mut sizes = Vec::new();
        for at in 0..200 {
            let text = format!(
                "HTTP/1.1 200 OK\r\nserver: nginx\r\ncontent-type: text/html; charset=utf-8\r\ncontent-length: 11\r\n\
                 x-id: {at}\r\nset-cookie: same\r\n\r\n"
            );
            let (mut head, mut out) = (Head::default(), Vec::new());
            head.parse_response(text.as_bytes(), 4096).unwrap().unwrap();
            encoder.put_response(&head, &mut out);
            sizes.push(out.len());
        }
        assert!(sizes[0] > 50 && sizes[2..].iter().all(|size| *size < 30), "{sizes:?}");
        assert_eq!(encoder.table.added.len(), 2);
    }
}
