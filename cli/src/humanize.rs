//! Formats numbers, sizes and times for display.

use std::time::Duration;

use jiff::{Timestamp, tz::TimeZone};

/// Formats an elapsed time in stopwatch style: `0:38`, `1:02:09`.
pub(crate) fn clock_time(elapsed: Duration) -> String {
    let seconds = elapsed.as_secs();
    let (hours, minutes, seconds) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    if hours > 0 { format!("{hours}:{minutes:02}:{seconds:02}") } else { format!("{minutes}:{seconds:02}") }
}

/// Formats a short elapsed time in seconds: `1.2s`.
pub(crate) fn seconds(elapsed: Duration) -> String {
    format!("{:.1}s", elapsed.as_secs_f64())
}

/// Formats an age, given in milliseconds, in its two largest units: `4d2h`, `3m12s`, `0s`.
pub(crate) fn age(ms: u64) -> String {
    let seconds = ms / 1000;
    let units =
        [(seconds / 86400, "d"), (seconds / 3600 % 24, "h"), (seconds / 60 % 60, "m"), (seconds % 60, "s")];
    let first = units.iter().position(|(count, _)| *count > 0).unwrap_or(units.len() - 1);
    units[first..]
        .iter()
        .take(2)
        .enumerate()
        .filter(|(position, (count, _))| *position == 0 || *count > 0)
        .map(|(_, (count, unit))| format!("{count}{unit}"))
        .collect()
}

/// Formats a duration exactly, in the syntax that flags accept: `30d`, `1d12h`, `1m30s`. Days are the largest unit.
pub(crate) fn duration(duration: Duration) -> String {
    const DAY: u64 = 24 * 3600;
    let days = duration.as_secs() / DAY;
    let rest = Duration::new(duration.as_secs() % DAY, duration.subsec_nanos());
    let rest_text = humantime::format_duration(rest).to_string().replace(' ', "");
    match days {
        0 => rest_text,
        _ if rest.is_zero() => format!("{days}d"),
        _ => format!("{days}d{rest_text}"),
    }
}

/// Formats a byte count in the largest unit that fits: `11.2MiB`.
#[allow(clippy::cast_precision_loss, reason = "one decimal is shown")]
pub(crate) fn bytes(bytes: u64) -> String {
    let mut value = bytes as f64;
    let mut units = ["B", "KiB", "MiB", "GiB"].into_iter();
    let mut unit = units.next().unwrap_or_default();
    for larger in units {
        if value < 1024.0 {
            break;
        }
        value /= 1024.0;
        unit = larger;
    }
    if unit == "B" { format!("{bytes}B") } else { format!("{value:.1}{unit}") }
}

/// Formats a Unix timestamp in milliseconds as a date and time in `zone`.
pub(crate) fn local_time(ms: u64, zone: &TimeZone) -> String {
    timestamp(ms).to_zoned_datetime(zone.clone()).strftime("%Y-%m-%d %H:%M:%S").to_string()
}

/// Formats a Unix timestamp in milliseconds as RFC 3339, in UTC.
pub(crate) fn rfc3339(ms: u64) -> String {
    format!("{:.3}", timestamp(ms))
}

/// Replaces the control characters in untrusted text, so that it is safe to print to a terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(crate::output::sanitize::is_unsafe, "\u{fffd}")
}

pub(crate) fn plural(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Converts Unix milliseconds to a timestamp. Values beyond the year 9999 are clamped, so that a wrong clock does not
/// make the command fail.
fn timestamp(ms: u64) -> Timestamp {
    i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_sizes_are_human_readable() {
        assert_eq!(clock_time(Duration::from_secs(38)), "0:38");
        assert_eq!(clock_time(Duration::from_secs(3729)), "1:02:09");
        assert_eq!(seconds(Duration::from_millis(1249)), "1.2s");
        for (ms, text) in [(0, "0s"), (999, "0s"), (192_000, "3m12s"), (180_000, "3m"), (352_800_000, "4d2h")]
        {
            assert_eq!(age(ms), text);
        }
        for (count, text) in [(0, "0B"), (1023, "1023B"), (11_744_051, "11.2MiB"), (1 << 40, "1024.0GiB")] {
            assert_eq!(bytes(count), text);
        }
        assert_eq!(local_time(0, &TimeZone::UTC), "1970-01-01 00:00:00");
        assert_eq!(rfc3339(1_748_779_200_123), "2025-06-01T12:00:00.123Z");
        assert_eq!(plural(1, "node"), "1 node");
        assert_eq!(plural(3, "node"), "3 nodes");
    }

    #[test]
    fn a_duration_is_formatted_as_flags_accept_it() {
        for text in ["0s", "250ms", "1m30s", "1d", "1d12h", "365d"] {
            assert_eq!(duration(humantime::parse_duration(text).unwrap()), text);
        }
    }

    #[test]
    fn an_out_of_range_timestamp_is_clamped_and_does_not_panic() {
        assert!(rfc3339(u64::MAX).starts_with("9999-12-"));
    }
}
