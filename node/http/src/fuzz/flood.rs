//! Fuzz target for HTTP/2 flood protection, which inspects frames in whatever fragments they are read.

use super::choices::Choices;
use crate::h2::{
    Http2Limits,
    flood::{FloodError, FloodGuard, PREFACE_BYTES, WINDOW_MILLIS},
};

/// Fuzz target that compares the HTTP/2 flood detector, fed with reads of any size and timing, with a reference
/// implementation that parses whole frames.
pub fn h2_meter(data: &[u8]) {
    let mut choices = Choices(data);
    let (piece, interval) = (1 + choices.below(64), u64::from(choices.byte()) * 4);
    let bytes = choices.0;
    let limits = Http2Limits { resets: 5, pings: 7, settings: 9, ..Http2Limits::default() };
    let mut flood_guard = FloodGuard::new(&limits);
    let got = (0_u64..)
        .zip(bytes.chunks(piece))
        .filter_map(|(number, piece)| flood_guard.scan(piece, number * interval).err())
        .reduce(|first, next| if first == FloodError::Resets { next } else { first });
    assert_eq!(
        got,
        reference_check(bytes, |at| (at / piece) as u64 * interval),
        "with reads of {piece} bytes"
    );
}

/// Reference implementation that finds the first violation of the HTTP/2 flood limits by parsing whole frames. Too many
/// resets end no connection, so any later violation takes their place. `time` returns
/// when the byte at an offset arrived, in milliseconds.
fn reference_check(bytes: &[u8], time: impl Fn(usize) -> u64) -> Option<FloodError> {
    let (mut at, mut violation) = (PREFACE_BYTES, None);
    let (mut since, mut counts, mut ping_credit) = (None, [0; 3], 0);
    while let Some([a, b, c, kind, flags, ..]) = bytes.get(at..at + 9) {
        let length = usize::from(*a) << 16 | usize::from(*b) << 8 | usize::from(*c);
        let is_not_ack = flags & 1 == 0;
        if at == PREFACE_BYTES && !(*kind == 4 && is_not_ack) {
            return Some(FloodError::NoSettings);
        }
        let is_valid_length = match (kind, is_not_ack) {
            (2, _) => length == 5,
            (3 | 8, _) => length == 4,
            (6, _) => length == 8,
            (4, true) => length % 6 == 0,
            (4, false) => length == 0,
            _ => true,
        };
        if !is_valid_length {
            return Some(FloodError::FrameSize);
        }
        let counted = match (kind, is_not_ack) {
            (3, _) => Some((0, FloodError::Resets)),
            (6, true) => Some((1, FloodError::Pings)),
            (4, true) => Some((2, FloodError::Settings)),
            _ => None,
        };
        // Data allows more PINGs: one for each frame, and one more for each KiB.
        if *kind == 0 && length > 0 {
            ping_credit = (ping_credit + 1 + length / 1024).min(7);
        }
        let uses_credit = counted.is_some_and(|(index, _)| index == 1) && ping_credit > 0;
        ping_credit -= usize::from(uses_credit);
        if let Some((index, error)) = counted.filter(|_| !uses_credit) {
            let now = time(at + 8);
            if since.is_none_or(|since| now - since >= WINDOW_MILLIS) {
                (since, counts) = (Some(now), [0; 3]);
            }
            counts[index] += 1;
            if counts[index] > [5, 7, 9][index] {
                violation = Some(error);
                if error != FloodError::Resets {
                    break;
                }
            }
        }
        at += 9 + length;
    }
    violation
}
