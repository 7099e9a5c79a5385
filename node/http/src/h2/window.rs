//! Sizes the receive window of an HTTP/2 stream by the bandwidth-delay product (RFC 9113 §5.2.3). Performs no I/O.
//!
//! Bandwidth is measured as the rate at which the body is read from its buffer, so a window grows only while both the
//! sender and the next hop keep up.
//!
//! The window reaches its final size in one round trip, instead of doubling once per round trip. This works because a
//! sender that is limited by the window sends the whole window as one burst. Each bandwidth sample covers only a
//! quarter of the window, so some samples fall within the burst and measure the link's full speed.

use std::time::Duration;

/// The largest size to which an HTTP/2 receive window grows, in bytes. It allows 670 Mbit/s at a round-trip time of 100
/// ms.
pub const GROWN_BYTES_MAX: u64 = 8 << 20;
/// The round-trip time that is assumed until the peer has acknowledged the SETTINGS frame.
pub(crate) const INITIAL_RTT: Duration = Duration::from_millis(100);
/// A WINDOW_UPDATE is sent each time `1 / UPDATES_PER_WINDOW` of the window has been read.
pub(crate) const UPDATES_PER_WINDOW: i64 = 4;
/// Interval after which a WINDOW_UPDATE is sent for an enlarged HTTP/2 receive window even if little data was consumed,
/// so that the sender makes progress when the data is read slowly.
pub(crate) const UPDATE_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// A read rate sample for sizing an HTTP/2 stream's receive window: the bytes read since the stream's last window
/// update.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub bytes: u64,
    pub elapsed: Duration,
    pub(crate) rtt: Duration,
    /// Number of bytes of the HTTP body that have not been read yet, if its length is known.
    pub remaining: Option<u64>,
}

/// Returns the new size for a stream's receive window, currently `size` bytes, based on the measured read rate. The
/// result is never below `initial`.
pub(crate) fn next_size(size: u64, initial: u64, sample: Sample) -> u64 {
    let Sample { bytes, elapsed, rtt, remaining } = sample;
    let product = u128::from(bytes) * rtt.as_nanos() / elapsed.as_nanos().max(1);
    // Twice the product leaves capacity for the bytes whose update is not yet due, and for a rate that still rises.
    let needed = u64::try_from(2 * product).unwrap_or(u64::MAX).min(GROWN_BYTES_MAX);
    let needed = needed.min(remaining.unwrap_or(u64::MAX));
    if needed < size / 4 {
        // Advertised credit cannot be revoked, so a window shrinks by returning less than was read. A sample that only
        // includes the wait for one round trip does not reach this branch.
        size.saturating_sub(bytes / 2).max(initial)
    } else {
        size.max(needed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1024;

    #[test]
    fn a_window_follows_the_bandwidth_delay_product() {
        // Sizes in KiB, times in microseconds.
        for (what, size, bytes, elapsed, rtt, remaining, expected) in [
            ("a local peer", 64, 32, 200, 100, None, 64),
            ("a slow link", 64, 16, 100_000, 100_000, None, 64),
            ("a burst at 16 MB/s", 64, 16, 1_000, 100_000, None, 3_200),
            ("a burst on a very fast link", 64, 32, 10, 100_000, None, 8_192),
            ("a clock that has not advanced", 64, 32, 0, 100_000, None, 8_192),
            ("a short body", 64, 32, 10, 100_000, Some(300), 300),
            ("a paced sender that the window limits", 1_024, 256, 25_000, 100_000, None, 2_048),
            ("a window of the right size", 1_024, 256, 50_000, 100_000, None, 1_024),
            ("the wait between two bursts", 1_024, 256, 110_000, 100_000, None, 1_024),
            ("a reader that has slowed down", 1_024, 256, 900_000, 100_000, None, 896),
            ("the end of a body", 1_024, 256, 25_000, 100_000, Some(10), 896),
            ("the initial size is the smallest", 70, 32, 900_000, 100_000, None, 64),
        ] {
            let sample = Sample {
                bytes: bytes * KIB,
                elapsed: Duration::from_micros(elapsed),
                rtt: Duration::from_micros(rtt),
                remaining: remaining.map(|remaining| remaining * KIB),
            };
            assert_eq!(next_size(size * KIB, 64 * KIB, sample), expected * KIB, "{what}");
        }
    }

    #[test]
    fn a_configured_window_above_the_maximum_keeps_its_size() {
        let size = 8 * GROWN_BYTES_MAX;
        let sample = Sample { bytes: size / 4, elapsed: Duration::ZERO, rtt: INITIAL_RTT, remaining: None };
        assert_eq!(next_size(size, size, sample), size);
    }
}
