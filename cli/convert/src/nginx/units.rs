//! Parses nginx's times and sizes.

use std::time::Duration;

const DAY_MS: u64 = 86_400_000;
const TIME_UNITS: [(&str, u64); 9] = [
    ("ms", 1),
    ("s", 1000),
    ("m", 60_000),
    ("h", 3_600_000),
    ("d", DAY_MS),
    ("w", 7 * DAY_MS),
    ("M", 30 * DAY_MS),
    ("y", 365 * DAY_MS),
    ("", 1000),
];

/// Parses a time such as `30`, `500ms` or `1h 30m`.
pub(super) fn duration(text: &str) -> Option<Duration> {
    let (mut rest, mut millis) = (text, 0_u64);
    loop {
        let (number, after) = split_number(rest)?;
        let (after, unit) =
            TIME_UNITS.iter().find_map(|(name, unit)| Some((after.strip_prefix(name)?, unit)))?;
        millis = millis.checked_add(number.checked_mul(*unit)?)?;
        rest = after.trim_start();
        if rest.is_empty() {
            return Some(Duration::from_millis(millis));
        }
    }
}

/// Parses a size such as `512`, `16k` or `1G` to bytes.
pub(super) fn size(text: &str) -> Option<u64> {
    let (number, unit) = split_number(text)?;
    let power = ["", "k", "m", "g"].iter().position(|name| name.eq_ignore_ascii_case(unit))?;
    number.checked_mul(1 << (10 * power))
}

fn split_number(text: &str) -> Option<(u64, &str)> {
    let (digits, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    Some((digits.parse().ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_sizes_have_the_units_of_nginx() {
        let millis = ["30", "500ms", "1h 30m", "1M", "1x", "", "99999999999999999y"]
            .map(|text| duration(text).map(|time| time.as_millis()));
        assert_eq!(millis, [Some(30_000), Some(500), Some(5_400_000), Some(2_592_000_000), None, None, None]);
        assert_eq!(["512", "16k", "1G", "1kb"].map(size), [Some(512), Some(16 << 10), Some(1 << 30), None]);
    }
}
