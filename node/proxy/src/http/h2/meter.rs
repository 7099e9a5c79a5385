//! Counts frames that cost the proxy more than the client, and refuses frames whose size is wrong.
//!
//! Frames that belong to real work are not counted. A client that measures its bandwidth with a PING for the data it
//! gets (as grpc-go does), or gives up some calls beside those it waits for, is no flood, however long that goes on.
//!
//! Only frame headers (RFC 9113 §4.1) are looked at. Pure.

use super::frame::{ACK, DATA, HEADER_BYTES, PING, RST_STREAM, SETTINGS, is_sized};
use crate::config::Http2Limits;

/// How long frames are counted before the counts begin at zero again, in milliseconds.
pub(crate) const WINDOW_MILLIS: u64 = 10_000;
/// Length of the preface of a client, in bytes.
pub(crate) const PREFACE_BYTES: usize = 24;
/// How many bytes of data in one frame allow one more PING, besides the one that each frame allows. A client that gets
/// much data reads it in many pieces.
const BYTES_A_PING: usize = 1024;

/// Why a connection cannot go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Breach {
    /// Too many requests were begun and given up at once (CVE-2023-44487).
    Resets,
    /// Too many PING frames, which all want an answer (CVE-2019-9512).
    Pings,
    /// Too many SETTINGS frames, which all want an answer (CVE-2019-9515).
    Settings,
    /// The size of a frame is not one that its kind can have (RFC 9113 §6.3-§6.9).
    FrameSize,
    /// The first frame is not SETTINGS (RFC 9113 §3.4).
    NoSettings,
}

/// Finds the frames in bytes that arrive in pieces.
struct Frames {
    /// The header of the next frame, as far as it has come.
    header: [u8; HEADER_BYTES],
    /// How many bytes of `header` have come.
    have: usize,
    /// How many bytes come before the next header: first the preface of a client, later payloads.
    skip: usize,
}

impl Frames {
    fn after(preface: usize) -> Frames {
        Frames { header: [0; HEADER_BYTES], have: 0, skip: preface }
    }

    /// Takes the part of a payload that has come off the front of `bytes`.
    fn payload<'a>(&mut self, bytes: &mut &'a [u8]) -> &'a [u8] {
        let (payload, rest) = bytes.split_at(self.skip.min(bytes.len()));
        self.skip -= payload.len();
        *bytes = rest;
        payload
    }

    /// Takes the part of a header that has come off the front of `bytes`. Returns the kind and flags of the frame once
    /// the header is complete; `skip` is then the size of the payload.
    fn header(&mut self, bytes: &mut &[u8]) -> Option<(u8, u8)> {
        let (taken, rest) = bytes.split_at((HEADER_BYTES - self.have).min(bytes.len()));
        self.header[self.have..self.have + taken.len()].copy_from_slice(taken);
        self.have += taken.len();
        *bytes = rest;
        if self.have < HEADER_BYTES {
            return None;
        }
        self.have = 0;
        let [a, b, c, kind, flags, ..] = self.header;
        self.skip = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
        Some((kind, flags))
    }
}

/// The kinds of frames that are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Counted {
    Resets,
    Pings,
    Settings,
}

/// Counts the frames that a client sends.
pub(crate) struct Meter {
    frames: Frames,
    /// Whether the first frame has come.
    has_begun: bool,
    /// When the counting began, in milliseconds; `None` before the first counted frame.
    since: Option<u64>,
    /// How many resets, pings and settings were counted since then.
    counts: [u32; 3],
    /// How many resets, pings and settings are allowed in [`WINDOW_MILLIS`].
    max: [u32; 3],
    /// How many more resets, pings and settings are free because of work that was done, and how many can be saved up.
    earned: [u32; 3],
    earned_max: [u32; 3],
}

impl Meter {
    /// Creates a meter for the bytes of a client from the first one on, the preface included.
    pub(crate) fn new(limits: &Http2Limits) -> Meter {
        Meter {
            frames: Frames::after(PREFACE_BYTES),
            has_begun: false,
            since: None,
            counts: [0; 3],
            max: [limits.resets, limits.pings, limits.settings],
            earned: [0; 3],
            // A client may cancel all of its open responses at once.
            earned_max: [limits.resets.max(limits.streams), limits.pings, limits.settings],
        }
    }

    /// Allows `more` frames of a kind without counting them, because of work that was done.
    pub(crate) fn earn(&mut self, what: Counted, more: u32) {
        let at = what as usize;
        self.earned[at] = self.earned[at].saturating_add(more).min(self.earned_max[at]);
    }

    /// Looks at bytes from the client. `now`: the time in milliseconds.
    pub(crate) fn see(&mut self, mut bytes: &[u8], now: u64) -> Result<(), Breach> {
        while !bytes.is_empty() {
            self.frames.payload(&mut bytes);
            if let Some((kind, flags)) = self.frames.header(&mut bytes) {
                self.check(kind, flags)?;
                self.count(kind, flags, now)?;
            }
        }
        Ok(())
    }

    fn check(&mut self, kind: u8, flags: u8) -> Result<(), Breach> {
        let is_settings = kind == SETTINGS && flags & ACK == 0;
        if !std::mem::replace(&mut self.has_begun, true) && !is_settings {
            return Err(Breach::NoSettings);
        }
        if is_sized(kind, flags, self.frames.skip) { Ok(()) } else { Err(Breach::FrameSize) }
    }

    fn count(&mut self, kind: u8, flags: u8, now: u64) -> Result<(), Breach> {
        let (what, breach) = match (kind, flags & ACK) {
            (RST_STREAM, _) => (Counted::Resets, Breach::Resets),
            (PING, 0) => (Counted::Pings, Breach::Pings),
            (SETTINGS, 0) => (Counted::Settings, Breach::Settings),
            (DATA, _) => {
                self.earn(Counted::Pings, pings_for(self.frames.skip));
                return Ok(());
            }
            _ => return Ok(()),
        };
        let at = what as usize;
        if self.earned[at] > 0 {
            self.earned[at] -= 1;
            return Ok(());
        }
        if self.since.is_none_or(|since| now.saturating_sub(since) >= WINDOW_MILLIS) {
            (self.since, self.counts) = (Some(now), [0; 3]);
        }
        self.counts[at] += 1;
        if self.counts[at] <= self.max[at] { Ok(()) } else { Err(breach) }
    }
}

/// How many PINGs a frame with this many bytes of data allows.
pub(super) fn pings_for(bytes: usize) -> u32 {
    if bytes == 0 { 0 } else { u32::try_from(1 + bytes / BYTES_A_PING).unwrap_or(u32::MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::h2::frame::{PRIORITY, WINDOW_UPDATE};

    fn frame(kind: u8, flags: u8, length: usize) -> Vec<u8> {
        let mut bytes = vec![0, 0, u8::try_from(length).unwrap(), kind, flags, 0, 0, 0, 1];
        // A payload that looks like frames must not be taken for frames.
        bytes.extend(std::iter::repeat_n(RST_STREAM, length));
        bytes
    }

    fn check(frames: &[(u8, u8, usize, usize)], want: Result<(), Breach>) {
        let mut bytes = vec![0; PREFACE_BYTES];
        bytes.extend(frame(SETTINGS, 0, 0));
        for &(kind, flags, length, count) in frames {
            for _ in 0..count {
                bytes.extend(frame(kind, flags, length));
            }
        }
        for piece in [1, 2, 9, 10, bytes.len()] {
            let mut meter = Meter::new(&Http2Limits::default());
            let got = bytes.chunks(piece).try_for_each(|piece| meter.see(piece, 1));
            assert_eq!(got, want, "{frames:?} in pieces of {piece}");
        }
    }

    #[test]
    fn data_stands_for_as_many_pings_as_a_client_may_send_for_it() {
        assert_eq!([0, 1, 1023, 1024, 16_384].map(pings_for), [0, 1, 1, 2, 17]);
    }

    #[test]
    fn a_hundred_of_a_kind_are_fine_and_one_more_is_a_flood() {
        check(&[(RST_STREAM, 0, 4, 100), (PING, 0, 8, 100), (SETTINGS, 0, 0, 99)], Ok(()));
        check(&[(RST_STREAM, 0, 4, 101)], Err(Breach::Resets));
        check(&[(PING, 0, 8, 101)], Err(Breach::Pings));
        check(&[(SETTINGS, 0, 6, 101)], Err(Breach::Settings));
        check(&[(PING, ACK, 8, 500), (SETTINGS, ACK, 0, 500), (0, 0, 200, 500), (1, 4, 30, 500)], Ok(()));
    }

    #[test]
    fn what_comes_with_work_is_no_flood_and_no_more_than_twice_as_much_is_saved_up() {
        let data_and_ping = [(DATA, 0, 5, 1), (PING, 0, 8, 1)];
        check(&data_and_ping.repeat(1_000), Ok(()));
        check(&[(DATA, 0, 200, 5_000), (PING, 0, 8, 200)], Ok(()));
        check(&[(DATA, 0, 200, 5_000), (PING, 0, 8, 201)], Err(Breach::Pings));
        // Empty frames allow no pings, and data allows no resets.
        check(&[(DATA, 0, 0, 5_000), (WINDOW_UPDATE, 0, 4, 5_000), (PING, 0, 8, 101)], Err(Breach::Pings));
        check(&[(DATA, 0, 200, 5_000), (RST_STREAM, 0, 4, 101)], Err(Breach::Resets));
        let mut meter = Meter::new(&Http2Limits::default());
        meter.see(&[&[0; PREFACE_BYTES][..], &frame(SETTINGS, 0, 0)].concat(), 0).unwrap();
        for _ in 0..1_000 {
            assert_eq!(meter.see(&frame(RST_STREAM, 0, 4), 0), Ok(()));
            // A call that was answered.
            meter.earn(Counted::Resets, 1);
        }
        for _ in 0..100 {
            assert_eq!(meter.see(&frame(RST_STREAM, 0, 4), 0), Ok(()));
        }
        assert_eq!(meter.see(&frame(RST_STREAM, 0, 4), 0), Err(Breach::Resets));
    }

    #[test]
    fn a_frame_of_another_size_than_its_kind_has_is_wrong() {
        for (kind, flags, fits) in
            [(PRIORITY, 0, 5), (RST_STREAM, 0, 4), (WINDOW_UPDATE, 0, 4), (PING, 0, 8), (PING, ACK, 8)]
        {
            check(&[(kind, flags, fits, 1)], Ok(()));
            check(&[(kind, flags, fits - 1, 1)], Err(Breach::FrameSize));
            check(&[(kind, flags, fits + 1, 1)], Err(Breach::FrameSize));
        }
        check(&[(SETTINGS, 0, 12, 1), (SETTINGS, ACK, 0, 1), (0xee, 0, 77, 1)], Ok(()));
        check(&[(SETTINGS, 0, 5, 1)], Err(Breach::FrameSize));
        check(&[(SETTINGS, ACK, 6, 1)], Err(Breach::FrameSize));
    }

    #[test]
    fn it_begins_with_settings() {
        for first in [frame(PING, 0, 8), frame(SETTINGS, ACK, 0), frame(1, 5, 20)] {
            let mut meter = Meter::new(&Http2Limits::default());
            meter.see(&[0; PREFACE_BYTES], 0).unwrap();
            assert_eq!(meter.see(&first, 0), Err(Breach::NoSettings));
        }
    }

    #[test]
    fn a_connection_that_comes_late_has_no_more_of_them_than_the_first() {
        let mut meter = Meter::new(&Http2Limits::default());
        meter.see(&[0; PREFACE_BYTES], 3_600_000).unwrap();
        meter.see(&frame(SETTINGS, 0, 0), 3_600_000).unwrap();
        for n in 0..100 {
            assert_eq!(meter.see(&frame(RST_STREAM, 0, 4), 3_600_000 + n), Ok(()));
        }
        assert_eq!(meter.see(&frame(RST_STREAM, 0, 4), 3_609_999), Err(Breach::Resets));
    }

    #[test]
    fn time_forgives() {
        let mut meter = Meter::new(&Http2Limits::default());
        meter.see(&[0; PREFACE_BYTES], 0).unwrap();
        meter.see(&frame(SETTINGS, 0, 0), 0).unwrap();
        for second in 0..100 {
            for _ in 0..9 {
                meter.see(&frame(PING, 0, 8), second * 1000).unwrap();
            }
        }
    }
}
