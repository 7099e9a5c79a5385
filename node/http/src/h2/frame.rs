//! HTTP/2 frame parsing and encoding (RFC 9113 §4 and §6). Pure.

use h2::Reason;

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const PRIORITY: u8 = 2;
pub(crate) const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PUSH_PROMISE: u8 = 5;
pub(crate) const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub const ACK: u8 = 0x1;
pub(crate) const END_STREAM: u8 = 0x1;
pub(crate) const END_HEADERS: u8 = 0x4;
pub(crate) const PADDED: u8 = 0x8;
/// The PRIORITY flag of a HEADERS frame: priority information precedes the header block.
pub(crate) const PRIORITY_FLAG: u8 = 0x20;

/// The client connection preface (RFC 9113 §3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Length of an HTTP/2 frame header, in bytes.
pub(crate) const HEADER_BYTES: usize = 9;
/// Maximum HTTP/2 frame payload that the peer may send, in bytes: the default of SETTINGS_MAX_FRAME_SIZE (RFC 9113
/// §4.2).
const FRAME_BYTES_MAX: usize = 16 * 1024;

/// A connection error, or a stream error with its stream ID (RFC 9113 §5.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum H2Error {
    Connection(Reason),
    Stream(u32, Reason),
}

impl From<Reason> for H2Error {
    fn from(reason: Reason) -> H2Error {
        H2Error::Connection(reason)
    }
}

/// A completely received HTTP/2 frame.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    pub kind: u8,
    pub flags: u8,
    /// The stream ID of the HTTP/2 frame; 0 if the frame applies to the whole connection.
    pub stream_id: u32,
    pub payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Parses the frame at the start of `bytes`, and returns it with its length including the frame header. Returns
    /// `None` if the frame is incomplete.
    pub fn parse(bytes: &'a [u8]) -> Result<Option<(Frame<'a>, usize)>, H2Error> {
        let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let [a, b, c, kind, flags, stream_id @ ..] = *header;
        let length = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
        if length > FRAME_BYTES_MAX {
            return Err(Reason::FRAME_SIZE_ERROR.into());
        }
        let end = HEADER_BYTES + length;
        let frame = |payload| Frame {
            kind,
            flags,
            stream_id: u32::from_be_bytes(stream_id) & u32::MAX >> 1,
            payload,
        };
        Ok(bytes.get(HEADER_BYTES..end).map(|payload| (frame(payload), end)))
    }

    #[inline]
    pub fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Returns the payload of the HTTP/2 frame without its padding.
    pub(crate) fn unpadded(&self) -> Result<&'a [u8], H2Error> {
        if !self.has_flag(PADDED) {
            return Ok(self.payload);
        }
        let padded = self.payload.split_first();
        let unpadded =
            padded.and_then(|(padding, rest)| rest.get(..rest.len().checked_sub((*padding).into())?));
        unpadded.ok_or(Reason::PROTOCOL_ERROR.into())
    }
}

/// Whether a frame of this type may have a payload of `size` bytes (RFC 9113 §6.3-§6.9).
pub(crate) fn is_valid_length(kind: u8, flags: u8, size: usize) -> bool {
    match kind {
        PRIORITY => size == 5,
        RST_STREAM | WINDOW_UPDATE => size == 4,
        PING => size == 8,
        SETTINGS if flags & ACK == 0 => size.is_multiple_of(6),
        SETTINGS => size == 0,
        _ => true,
    }
}

/// Reads a 31-bit integer from the start of `bytes`, ignoring the reserved bit.
pub(crate) fn read_u31(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|bytes| u32::from_be_bytes(*bytes) & u32::MAX >> 1)
}

/// Appends a frame to `out`. The payload must not exceed the maximum frame size.
pub(crate) fn write_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream_id: u32, payload: &[u8]) {
    out.extend_from_slice(&encode_header(payload.len(), kind, flags, stream_id));
    crate::copy::append(out, payload);
}

pub(crate) fn encode_header(length: usize, kind: u8, flags: u8, stream_id: u32) -> [u8; HEADER_BYTES] {
    let [.., a, b, c] = length.to_be_bytes();
    let [d, e, f, g] = stream_id.to_be_bytes();
    [a, b, c, kind, flags, d, e, f, g]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_round_trips_once_it_is_complete() {
        let mut bytes = Vec::new();
        write_frame(&mut bytes, DATA, PADDED | END_STREAM, 0x8000_0007, &[2, b'h', b'i', 0, 0]);
        for end in 0..bytes.len() {
            assert!(Frame::parse(&bytes[..end]).unwrap().is_none());
        }
        let (frame, length) = Frame::parse(&[&bytes[..], b"more"].concat())
            .map(Option::unwrap)
            .map(|(frame, length)| {
                assert_eq!(frame.unpadded(), Ok(&b"hi"[..]));
                ((frame.kind, frame.flags, frame.stream_id), length)
            })
            .unwrap();
        assert_eq!((frame, length), ((DATA, PADDED | END_STREAM, 7), bytes.len()));
    }

    #[test]
    fn oversized_frames_and_excess_padding_are_connection_errors() {
        let long = encode_header(FRAME_BYTES_MAX + 1, DATA, 0, 1);
        assert_eq!(Frame::parse(&long).unwrap_err(), H2Error::Connection(Reason::FRAME_SIZE_ERROR));
        for payload in [&[][..], &[1], &[3, 0, 0]] {
            let frame = Frame { kind: DATA, flags: PADDED, stream_id: 1, payload };
            assert_eq!(frame.unpadded(), Err(H2Error::Connection(Reason::PROTOCOL_ERROR)));
        }
    }
}
