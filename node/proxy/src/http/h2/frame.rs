//! The frames of HTTP/2 (RFC 9113 §4 and §6). Pure.

use h2::Reason;

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const PRIORITY: u8 = 2;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PUSH_PROMISE: u8 = 5;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

pub(super) const ACK: u8 = 0x1;
pub(super) const END_STREAM: u8 = 0x1;
pub(super) const END_HEADERS: u8 = 0x4;
pub(super) const PADDED: u8 = 0x8;
/// Whether a priority stands before the fields of HEADERS.
pub(super) const PRIORITIZED: u8 = 0x20;

/// The bytes that a client begins with (RFC 9113 §3.4).
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Length of a frame header, in bytes.
pub(super) const HEADER_BYTES: usize = 9;
/// Longest payload that the peer may send, in bytes, because no more was allowed (RFC 9113 §4.2).
const FRAME_BYTES_MAX: usize = 16 * 1024;

/// What a mistake of the peer ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Connection(Reason),
    Stream(u32, Reason),
}

impl From<Reason> for Fault {
    fn from(reason: Reason) -> Fault {
        Fault::Connection(reason)
    }
}

/// A frame that has come whole.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame<'a> {
    pub(super) kind: u8,
    pub(super) flags: u8,
    /// The stream; 0 = the connection.
    pub(super) number: u32,
    pub(super) payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// The frame at the front of `bytes`, and its length with the header. `None`: it has not come whole.
    pub(super) fn first(bytes: &'a [u8]) -> Result<Option<(Frame<'a>, usize)>, Fault> {
        let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let [a, b, c, kind, flags, number @ ..] = *header;
        let length = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
        if length > FRAME_BYTES_MAX {
            return Err(Reason::FRAME_SIZE_ERROR.into());
        }
        let end = HEADER_BYTES + length;
        let frame =
            |payload| Frame { kind, flags, number: u32::from_be_bytes(number) & u32::MAX >> 1, payload };
        Ok(bytes.get(HEADER_BYTES..end).map(|payload| (frame(payload), end)))
    }

    pub(super) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The payload without its padding.
    pub(super) fn unpadded(&self) -> Result<&'a [u8], Fault> {
        if !self.has(PADDED) {
            return Ok(self.payload);
        }
        let padded = self.payload.split_first();
        let unpadded =
            padded.and_then(|(padding, rest)| rest.get(..rest.len().checked_sub((*padding).into())?));
        unpadded.ok_or(Reason::PROTOCOL_ERROR.into())
    }
}

/// Whether a frame of this kind can have a payload of `size` bytes (RFC 9113 §6.3-§6.9).
pub(super) fn is_sized(kind: u8, flags: u8, size: usize) -> bool {
    match kind {
        PRIORITY => size == 5,
        RST_STREAM | WINDOW_UPDATE => size == 4,
        PING => size == 8,
        SETTINGS if flags & ACK == 0 => size.is_multiple_of(6),
        SETTINGS => size == 0,
        _ => true,
    }
}

/// The number that `bytes` begin with, without the reserved bit.
pub(super) fn number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|bytes| u32::from_be_bytes(*bytes) & u32::MAX >> 1)
}

/// Appends a frame. Its payload must not be longer than a frame can be.
pub(super) fn put(out: &mut Vec<u8>, kind: u8, flags: u8, number: u32, payload: &[u8]) {
    out.extend_from_slice(&header(payload.len(), kind, flags, number));
    out.extend_from_slice(payload);
}

pub(super) fn header(length: usize, kind: u8, flags: u8, number: u32) -> [u8; HEADER_BYTES] {
    let [.., a, b, c] = length.to_be_bytes();
    let [d, e, f, g] = number.to_be_bytes();
    [a, b, c, kind, flags, d, e, f, g]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_read_as_it_was_written_once_it_is_whole() {
        let mut bytes = Vec::new();
        put(&mut bytes, DATA, PADDED | END_STREAM, 0x8000_0007, &[2, b'h', b'i', 0, 0]);
        for end in 0..bytes.len() {
            assert!(Frame::first(&bytes[..end]).unwrap().is_none());
        }
        let (frame, length) = Frame::first(&[&bytes[..], b"more"].concat())
            .map(Option::unwrap)
            .map(|(frame, length)| {
                assert_eq!(frame.unpadded(), Ok(&b"hi"[..]));
                ((frame.kind, frame.flags, frame.number), length)
            })
            .unwrap();
        assert_eq!((frame, length), ((DATA, PADDED | END_STREAM, 7), bytes.len()));
    }

    #[test]
    fn more_than_was_allowed_and_more_padding_than_payload_are_faults() {
        let long = header(FRAME_BYTES_MAX + 1, DATA, 0, 1);
        assert_eq!(Frame::first(&long).unwrap_err(), Fault::Connection(Reason::FRAME_SIZE_ERROR));
        for payload in [&[][..], &[1], &[3, 0, 0]] {
            let frame = Frame { kind: DATA, flags: PADDED, number: 1, payload };
            assert_eq!(frame.unpadded(), Err(Fault::Connection(Reason::PROTOCOL_ERROR)));
        }
    }
}
