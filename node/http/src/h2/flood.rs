//! Flood protection: limits control frames that cost the proxy more than the client, and rejects frames of invalid size.
//!
//! Frames that accompany real work are not counted. A client that estimates its bandwidth with a PING for the data it
//! receives (as grpc-go does), or cancels some requests while completing others, is never treated as a flood.
//!
//! Only frame headers (RFC 9113 §4.1) are inspected. Pure.

use super::frame::{ACK, DATA, HEADER_BYTES, PING, RST_STREAM, SETTINGS, is_valid_length};
use crate::h2::Http2Limits;

/// Length of the rate limit window in which a client's HTTP/2 control frames are counted, in milliseconds.
pub(crate) const WINDOW_MILLIS: u64 = 10_000;
/// Length of the HTTP/2 client connection preface, in bytes.
pub(crate) const PREFACE_BYTES: usize = 24;
/// Number of DATA bytes sent to an HTTP/2 client that exempt one of its PINGs from the PING rate limit. Each non-empty
/// DATA frame also exempts one PING. The exemption per byte count is needed because a client reads a large frame in
/// several chunks, and may send a PING for each.
const BYTES_PER_PING: usize = 1024;

/// The HTTP/2 flood limit or framing rule that a client has violated. A violation closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloodError {
    /// Too many RST_STREAM frames (rapid reset, CVE-2023-44487).
    Resets,
    /// Too many PING frames, each of which requires an ACK (CVE-2019-9512).
    Pings,
    /// The HTTP/2 client sent too many SETTINGS frames, each of which requires an ACK (CVE-2019-9515).
    Settings,
    /// The size of a frame is invalid for its type (RFC 9113 §6.3-§6.9).
    FrameSize,
    /// The first frame on the HTTP/2 connection is not SETTINGS (RFC 9113 §3.4).
    NoSettings,
}

/// Finds the HTTP/2 frame headers in a byte stream that arrives in arbitrary chunks.
struct FrameScanner {
    /// The partially received header of the next HTTP/2 frame.
    header: [u8; HEADER_BYTES],
    /// Number of bytes of the next HTTP/2 frame header received so far.
    filled: usize,
    /// Number of bytes to skip before the next HTTP/2 frame header: initially the client preface, later the current
    /// frame's payload.
    skip: usize,
}

impl FrameScanner {
    fn new(preface: usize) -> FrameScanner {
        FrameScanner { header: [0; HEADER_BYTES], filled: 0, skip: preface }
    }

    /// Consumes and returns the bytes at the start of `bytes` that belong to the payload of the current HTTP/2 frame.
    fn skip_payload<'a>(&mut self, bytes: &mut &'a [u8]) -> &'a [u8] {
        let (payload, rest) = bytes.split_at(self.skip.min(bytes.len()));
        self.skip -= payload.len();
        *bytes = rest;
        payload
    }

    /// Consumes HTTP/2 frame header bytes from the start of `bytes`. Once the header is complete, returns the frame
    /// type and flags, and stores the payload size as the number of bytes to skip.
    fn read_header(&mut self, bytes: &mut &[u8]) -> Option<(u8, u8)> {
        let (taken, rest) = bytes.split_at((HEADER_BYTES - self.filled).min(bytes.len()));
        self.header[self.filled..self.filled + taken.len()].copy_from_slice(taken);
        self.filled += taken.len();
        *bytes = rest;
        if self.filled < HEADER_BYTES {
            return None;
        }
        self.filled = 0;
        let [a, b, c, kind, flags, ..] = self.header;
        self.skip = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
        Some((kind, flags))
    }
}

/// The HTTP/2 frame types that are rate limited for flood protection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloodCounter {
    Resets,
    Pings,
    Settings,
}

/// Rate limits the control frames that a client sends.
pub struct FloodGuard {
    scanner: FrameScanner,
    /// Whether the client's first HTTP/2 frame, which must be SETTINGS, has been received.
    has_first_frame: bool,
    /// Start of the current rate limit window for a client's HTTP/2 control frames, in milliseconds; `None` before the
    /// first counted frame.
    window_start: Option<u64>,
    /// The numbers of RST_STREAM, PING and SETTINGS frames, one count each, in the current window of HTTP/2 flood
    /// protection.
    counts: [u32; 3],
    /// Maximum numbers of RST_STREAM, PING and SETTINGS frames that a client may send in one rate limit window of
    /// [`WINDOW_MILLIS`].
    max: [u32; 3],
    /// How many more RST_STREAM, PING and SETTINGS frames a client may send that do not count against the HTTP/2 flood
    /// limit, one number per frame type. A client earns these credits, up to `credits_max`, through legitimate traffic
    /// such as the responses and DATA frames sent to it.
    credits: [u32; 3],
    credits_max: [u32; 3],
}

impl FloodGuard {
    /// Creates a rate limiter for HTTP/2 control frames. It must be given the client's bytes from the start of the
    /// connection, including the preface.
    pub fn new(limits: &Http2Limits) -> FloodGuard {
        FloodGuard {
            scanner: FrameScanner::new(PREFACE_BYTES),
            has_first_frame: false,
            window_start: None,
            counts: [0; 3],
            max: [limits.resets, limits.pings, limits.settings],
            credits: [0; 3],
            // A client may cancel all of its open responses at once.
            credits_max: [limits.resets.max(limits.streams), limits.pings, limits.settings],
        }
    }

    /// Allows the client to send `credit` more HTTP/2 control frames of one type without counting them against the
    /// flood limit. A well-behaved client sends such frames in reaction to the responses and DATA frames that it
    /// receives.
    #[inline]
    pub fn add_credit(&mut self, counter: FloodCounter, credit: u32) {
        let index = counter as usize;
        self.credits[index] = self.credits[index].saturating_add(credit).min(self.credits_max[index]);
    }

    /// Scans bytes received from an HTTP/2 client, and fails if its frames exceed a control frame rate limit or violate
    /// a framing rule. `now` is the time in milliseconds. Scanning may continue after [`FloodError::Resets`].
    #[inline]
    pub fn scan(&mut self, mut bytes: &[u8], now: u64) -> Result<(), FloodError> {
        let mut result = Ok(());
        while !bytes.is_empty() {
            self.scanner.skip_payload(&mut bytes);
            if let Some((kind, flags)) = self.scanner.read_header(&mut bytes) {
                self.check(kind, flags)?;
                match self.count(kind, flags, now) {
                    resets @ Err(FloodError::Resets) => result = resets,
                    other => other?,
                }
            }
        }
        result
    }

    fn check(&mut self, kind: u8, flags: u8) -> Result<(), FloodError> {
        let is_settings = kind == SETTINGS && flags & ACK == 0;
        if !std::mem::replace(&mut self.has_first_frame, true) && !is_settings {
            return Err(FloodError::NoSettings);
        }
        if is_valid_length(kind, flags, self.scanner.skip) { Ok(()) } else { Err(FloodError::FrameSize) }
    }

    fn count(&mut self, kind: u8, flags: u8, now: u64) -> Result<(), FloodError> {
        let (counter, error) = match (kind, flags & ACK) {
            (RST_STREAM, _) => (FloodCounter::Resets, FloodError::Resets),
            (PING, 0) => (FloodCounter::Pings, FloodError::Pings),
            (SETTINGS, 0) => (FloodCounter::Settings, FloodError::Settings),
            (DATA, _) => {
                self.add_credit(FloodCounter::Pings, ping_credit_for(self.scanner.skip));
                return Ok(());
            }
            _ => return Ok(()),
        };
        let index = counter as usize;
        if self.credits[index] > 0 {
            self.credits[index] -= 1;
            return Ok(());
        }
        if self.window_start.is_none_or(|since| now.saturating_sub(since) >= WINDOW_MILLIS) {
            (self.window_start, self.counts) = (Some(now), [0; 3]);
        }
        self.counts[index] += 1;
        if self.counts[index] <= self.max[index] { Ok(()) } else { Err(error) }
    }
}

/// Returns how many of a client's PINGs are exempt from the rate limit after a DATA frame of this size is sent to it.
pub(crate) fn ping_credit_for(bytes: usize) -> u32 {
    if bytes == 0 { 0 } else { u32::try_from(1 + bytes / BYTES_PER_PING).unwrap_or(u32::MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::h2::frame::{PRIORITY, WINDOW_UPDATE};

    fn frame(kind: u8, flags: u8, length: usize) -> Vec<u8> {
        let mut bytes = vec![0, 0, u8::try_from(length).unwrap(), kind, flags, 0, 0, 0, 1];
        // A payload that looks like frame headers must not be parsed as frames.
        bytes.extend(std::iter::repeat_n(RST_STREAM, length));
        bytes
    }

    fn check(frames: &[(u8, u8, usize, usize)], want: Result<(), FloodError>) {
        let mut bytes = vec![0; PREFACE_BYTES];
        bytes.extend(frame(SETTINGS, 0, 0));
        for &(kind, flags, length, count) in frames {
            for _ in 0..count {
                bytes.extend(frame(kind, flags, length));
            }
        }
        for chunk in [1, 2, 9, 10, bytes.len()] {
            let mut guard = FloodGuard::new(&Http2Limits::default());
            let got = bytes.chunks(chunk).try_for_each(|chunk| guard.scan(chunk, 1));
            assert_eq!(got, want, "{frames:?} in chunks of {chunk}");
        }
    }

    #[test]
    fn ping_credit_grows_with_the_size_of_a_data_frame() {
        assert_eq!([0, 1, 1023, 1024, 16_384].map(ping_credit_for), [0, 1, 1, 2, 17]);
    }

    #[test]
    fn a_hundred_frames_of_a_type_are_allowed_and_one_more_is_a_flood() {
        check(&[(RST_STREAM, 0, 4, 100), (PING, 0, 8, 100), (SETTINGS, 0, 0, 99)], Ok(()));
        check(&[(RST_STREAM, 0, 4, 101)], Err(FloodError::Resets));
        check(&[(PING, 0, 8, 101)], Err(FloodError::Pings));
        check(&[(SETTINGS, 0, 6, 101)], Err(FloodError::Settings));
        check(&[(PING, ACK, 8, 500), (SETTINGS, ACK, 0, 500), (0, 0, 200, 500), (1, 4, 30, 500)], Ok(()));
    }

    #[test]
    fn frames_covered_by_credit_are_not_a_flood_and_credit_is_capped_at_the_limit() {
        let data_and_ping = [(DATA, 0, 5, 1), (PING, 0, 8, 1)];
        check(&data_and_ping.repeat(1_000), Ok(()));
        check(&[(DATA, 0, 200, 5_000), (PING, 0, 8, 200)], Ok(()));
        check(&[(DATA, 0, 200, 5_000), (PING, 0, 8, 201)], Err(FloodError::Pings));
        // Empty frames allow no pings, and data allows no resets.
        check(
            &[(DATA, 0, 0, 5_000), (WINDOW_UPDATE, 0, 4, 5_000), (PING, 0, 8, 101)],
            Err(FloodError::Pings),
        );
        check(&[(DATA, 0, 200, 5_000), (RST_STREAM, 0, 4, 101)], Err(FloodError::Resets));
        let mut guard = FloodGuard::new(&Http2Limits::default());
        guard.scan(&[&[0; PREFACE_BYTES][..], &frame(SETTINGS, 0, 0)].concat(), 0).unwrap();
        for _ in 0..1_000 {
            assert_eq!(guard.scan(&frame(RST_STREAM, 0, 4), 0), Ok(()));
            // A request that got its response.
            guard.add_credit(FloodCounter::Resets, 1);
        }
        for _ in 0..100 {
            assert_eq!(guard.scan(&frame(RST_STREAM, 0, 4), 0), Ok(()));
        }
        assert_eq!(guard.scan(&frame(RST_STREAM, 0, 4), 0), Err(FloodError::Resets));
    }

    #[test]
    fn a_frame_with_the_wrong_size_for_its_type_is_rejected() {
        for (kind, flags, valid_length) in
            [(PRIORITY, 0, 5), (RST_STREAM, 0, 4), (WINDOW_UPDATE, 0, 4), (PING, 0, 8), (PING, ACK, 8)]
        {
            check(&[(kind, flags, valid_length, 1)], Ok(()));
            check(&[(kind, flags, valid_length - 1, 1)], Err(FloodError::FrameSize));
            check(&[(kind, flags, valid_length + 1, 1)], Err(FloodError::FrameSize));
        }
        check(&[(SETTINGS, 0, 12, 1), (SETTINGS, ACK, 0, 1), (0xee, 0, 77, 1)], Ok(()));
        check(&[(SETTINGS, 0, 5, 1)], Err(FloodError::FrameSize));
        check(&[(SETTINGS, ACK, 6, 1)], Err(FloodError::FrameSize));
    }

    #[test]
    fn the_first_frame_must_be_settings() {
        for first in [frame(PING, 0, 8), frame(SETTINGS, ACK, 0), frame(1, 5, 20)] {
            let mut guard = FloodGuard::new(&Http2Limits::default());
            guard.scan(&[0; PREFACE_BYTES], 0).unwrap();
            assert_eq!(guard.scan(&first, 0), Err(FloodError::NoSettings));
        }
    }

    #[test]
    fn the_window_starts_at_the_first_counted_frame() {
        let mut guard = FloodGuard::new(&Http2Limits::default());
        guard.scan(&[0; PREFACE_BYTES], 3_600_000).unwrap();
        guard.scan(&frame(SETTINGS, 0, 0), 3_600_000).unwrap();
        for n in 0..100 {
            assert_eq!(guard.scan(&frame(RST_STREAM, 0, 4), 3_600_000 + n), Ok(()));
        }
        assert_eq!(guard.scan(&frame(RST_STREAM, 0, 4), 3_609_999), Err(FloodError::Resets));
    }

    #[test]
    fn counts_are_reset_after_each_window() {
        let mut guard = FloodGuard::new(&Http2Limits::default());
        guard.scan(&[0; PREFACE_BYTES], 0).unwrap();
        guard.scan(&frame(SETTINGS, 0, 0), 0).unwrap();
        for second in 0..100 {
            for _ in 0..9 {
                guard.scan(&frame(PING, 0, 8), second * 1000).unwrap();
            }
        }
    }
}
