//! Incremental parsing of HTTP/3 frames (RFC 9114 §7). Pure.

use bytes::{Buf, Bytes};

pub const DATA: u64 = 0;
pub const HEADERS: u64 = 1;
pub const CANCEL_PUSH: u64 = 3;
pub const SETTINGS: u64 = 4;
pub const PUSH_PROMISE: u64 = 5;
pub const GOAWAY: u64 = 7;
pub const MAX_PUSH_ID: u64 = 13;
/// Frame types that exist only in HTTP/2. Receiving one is a connection error (RFC 9114 §7.2.8).
pub const RESERVED_H2_TYPES: [u64; 4] = [2, 6, 8, 9];

/// Maximum length of an HTTP/3 frame header, in bytes: two variable-length integers.
const HEADER_BYTES_MAX: usize = 16;

/// Reads a variable-length integer from the start of `bytes` (RFC 9000 §16), and returns it with its encoded length.
/// Returns `None` if it is incomplete.
#[inline]
pub fn read_varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let first = *bytes.first()?;
    let length = 1 << (first >> 6);
    let rest = bytes.get(1..length)?;
    let number = rest.iter().fold(u64::from(first & 0x3f), |number, byte| number << 8 | u64::from(*byte));
    Some((number, length))
}

/// Appends a QUIC variable-length integer, which must be below 2^62.
pub fn write_varint(number: u64, out: &mut Vec<u8>) {
    let bytes = number.to_be_bytes();
    let (length_bits, skip) = match number {
        0..0x40 => (0, 7),
        0x40..0x4000 => (0x40, 6),
        0x4000..0x4000_0000 => (0x80, 4),
        _ => (0xc0, 0),
    };
    out.push(bytes[skip] | length_bits);
    out.extend_from_slice(&bytes[skip + 1..]);
}

/// The state of frame parsing on one QUIC stream.
#[derive(Default)]
pub struct FrameReader {
    /// The partially received header of the next HTTP/3 frame.
    header: [u8; HEADER_BYTES_MAX],
    /// Number of bytes of the next HTTP/3 frame header received so far.
    filled: usize,
    /// The type of the HTTP/3 frame that is being read.
    pub kind: u64,
    /// Payload bytes of the current HTTP/3 frame that have not been consumed yet.
    pub payload_left: u64,
}

impl FrameReader {
    /// Whether the HTTP/3 frame reader is between two frames, where a stream may end.
    #[inline]
    pub fn is_at_boundary(&self) -> bool {
        self.filled == 0 && self.payload_left == 0
    }

    /// Consumes HTTP/3 frame header bytes from the start of `bytes`. Returns true once the header is complete; the
    /// reader then holds the new frame's type and payload length.
    pub fn read_header(&mut self, bytes: &mut Bytes) -> bool {
        debug_assert_eq!(self.payload_left, 0, "the previous frame must be consumed first");
        while bytes.has_remaining() {
            self.header[self.filled] = bytes.get_u8();
            self.filled += 1;
            let header = &self.header[..self.filled];
            if let Some((kind, used)) = read_varint(header)
                && let Some((length, _)) = read_varint(&header[used..])
            {
                (self.kind, self.payload_left, self.filled) = (kind, length, 0);
                return true;
            }
        }
        false
    }

    /// Splits at most `max` payload bytes of the current HTTP/3 frame off the start of `bytes`.
    #[inline]
    pub fn take_payload(&mut self, bytes: &mut Bytes, max: usize) -> Bytes {
        let left = usize::try_from(self.payload_left).unwrap_or(usize::MAX);
        let taken = bytes.split_to(left.min(bytes.len()).min(max));
        self.payload_left -= taken.len() as u64;
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_match_the_rfc_examples_and_round_trip() {
        // The examples of RFC 9000 appendix A.1.
        for (bytes, want) in [
            (&[0xc2, 0x19, 0x7c, 0x5e, 0xff, 0x14, 0xe8, 0x8c][..], 151_288_809_941_952_652),
            (&[0x9d, 0x7f, 0x3e, 0x7d], 494_878_333),
            (&[0x7b, 0xbd], 15_293),
            (&[0x25], 37),
        ] {
            assert_eq!(read_varint(bytes), Some((want, bytes.len())));
            assert_eq!(read_varint(&bytes[..bytes.len() - 1]), None);
            let mut out = Vec::new();
            write_varint(want, &mut out);
            assert_eq!(out, bytes);
        }
        assert_eq!(read_varint(&[0x40, 0x25]), Some((37, 2)), "a non-minimal encoding is valid");
    }

    #[test]
    fn frames_are_parsed_in_chunks_of_any_size() {
        let mut stream = Vec::new();
        let sent = [(HEADERS, 3), (0x21 + 0x1f * 900, 70), (DATA, 0), (DATA, 20_000)];
        for (kind, length) in sent {
            write_varint(kind, &mut stream);
            write_varint(length, &mut stream);
            stream.extend(std::iter::repeat_n(7, usize::try_from(length).unwrap()));
        }
        for chunk_size in [1, 2, 7, 1_000, stream.len()] {
            let (mut frames, mut got) = (FrameReader::default(), Vec::new());
            for bytes in stream.chunks(chunk_size) {
                let mut bytes = Bytes::copy_from_slice(bytes);
                while !bytes.is_empty() {
                    if frames.payload_left > 0 {
                        frames.take_payload(&mut bytes, 999);
                    } else if frames.read_header(&mut bytes) {
                        got.push((frames.kind, frames.payload_left));
                    }
                }
            }
            assert_eq!(got, sent, "in chunks of {chunk_size}");
            assert!(frames.is_at_boundary());
        }
    }
}
