//! Parses and formats durations, sizes and status codes: `"1m30s"`, `"64KiB"`, `"200-399"`.
//!
//! Formatted values parse back to exactly the same value.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytesize::ByteSize;
use ipnet::IpNet;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, Visitor},
};

pub(crate) fn format_duration(duration: Duration) -> String {
    humantime::format_duration(duration).to_string().replace(' ', "")
}

/// Parses a duration such as `"250ms"` or `"1m30s"`. Only `"0"` needs no unit.
///
/// # Errors
///
/// Returns a message that describes the problem and the expected format.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if let Some(number) = without_unit(text) {
        return if number == 0 { Ok(Duration::ZERO) } else { Err(missing_unit_message("duration", number)) };
    }
    // humantime adds up the numbers and can overflow in the last step. With at most nine digits per number and 64 bytes
    // in all, the sum stays far below the limit.
    let longest_number = text.split(|c: char| !c.is_ascii_digit()).map(str::len).max().unwrap_or(0);
    if text.len() > 64 || longest_number > 9 {
        return Err(format!("`{text}` is too long for a duration"));
    }
    match humantime::parse_duration(text) {
        // humantime reads `M` as months, but users mean minutes.
        Ok(_) if text.contains('M') => {
            Err(format!("`{text}` is in months: write \"{}\" for minutes", text.replace('M', "m")))
        }
        Ok(duration) => Ok(duration),
        Err(_) => Err(format!(
            "`{text}` is not a duration: write numbers with units, such as \"250ms\", \"5s\" or \"1m30s\""
        )),
    }
}

/// Parses a duration or size that was written as digits only, without a unit; `None` for any other text.
fn without_unit(text: &str) -> Option<u64> {
    let text = text.trim();
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| text.parse().unwrap_or(u64::MAX))
}

fn missing_unit_message(what: &str, number: u64) -> String {
    let (small, large) = if what == "size" { ("B", "KiB") } else { ("s", "ms") };
    format!("a {what} needs a unit: write \"{number}{small}\" or \"{number}{large}\"")
}

/// Formats a byte size in the largest unit that divides it evenly, so that nothing is rounded.
pub(crate) fn format_size(bytes: u64) -> String {
    const UNITS: [(u32, &str); 4] = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match UNITS.iter().find(|(shift, _)| bytes != 0 && bytes.trailing_zeros() >= *shift) {
        Some((shift, unit)) => format!("{}{unit}", bytes >> shift),
        None if bytes == 0 => "0".to_owned(),
        None => format!("{bytes}B"),
    }
}

/// Parses a size such as `"64KiB"` (powers of 1024) or `"10MB"` (powers of 1000). Only `"0"` needs no unit.
///
/// # Errors
///
/// Returns a message that describes the problem and the expected format.
pub fn parse_size(text: &str) -> Result<u64, String> {
    if let Some(number) = without_unit(text) {
        return if number == 0 { Ok(0) } else { Err(missing_unit_message("size", number)) };
    }
    match text.trim().parse::<ByteSize>() {
        Ok(size) => Ok(size.as_u64()),
        Err(_) => Err(format!("`{text}` is not a size: write a number with its unit, such as \"64KiB\"")),
    }
}

/// Parses a port from a string, such as a quoted number. Leading zeros and a `+` sign are rejected.
pub(crate) fn parse_port(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(port) if text == format!("{port}") => Ok(port),
        Ok(port) => Err(format!("`{text}` has a leading zero or a sign: write {port}")),
        Err(_) => Err(format!("`{text}` is not a port (0 to 65535)")),
    }
}

/// Parses an IP address to bind to. Host names are rejected, because they may resolve to several addresses.
pub(crate) fn parse_address(text: &str) -> Result<IpAddr, String> {
    let inner = text.strip_circumfix('[', ']').unwrap_or(text);
    match (inner.parse(), inner.parse::<SocketAddr>()) {
        (Ok(address), _) => Ok(address),
        (Err(_), _) if text == "*" => Ok(IpAddr::from([0u16; 8])),
        (Err(_), _) if text.eq_ignore_ascii_case("localhost") => {
            Err("`localhost` is a host name, not an IP address: write \"127.0.0.1\" or \"::1\"".to_owned())
        }
        (Err(_), Ok(socket_addr)) => Err(format!(
            "`{text}` includes a port: write \"{}\" and `port = {}`",
            socket_addr.ip(),
            socket_addr.port()
        )),
        (Err(_), Err(_)) => {
            Err(format!("`{text}` is not an address: write \"127.0.0.1\", or \"::\" for all interfaces"))
        }
    }
}

pub(crate) fn address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<IpAddr, D::Error> {
    struct AddressVisitor;
    impl Visitor<'_> for AddressVisitor {
        type Value = IpAddr;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an address such as \"127.0.0.1\"")
        }
        fn visit_str<E: de::Error>(self, text: &str) -> Result<IpAddr, E> {
            parse_address(text).map_err(E::custom)
        }
    }
    deserializer.deserialize_str(AddressVisitor)
}

fn parse_statuses(text: &str) -> Result<(u16, u16), String> {
    let (from, to) = text.split_once('-').unwrap_or((text, text));
    match (from.trim().parse(), to.trim().parse()) {
        (Ok(from), Ok(to)) => Ok((from, to)),
        _ => Err(format!("`{text}` is not a range of status codes: write \"200-399\" or 204")),
    }
}

pub(crate) fn duration_text(duration: &Duration) -> String {
    format_duration(*duration)
}

pub(crate) fn some_duration_text(duration: &Option<Duration>) -> Option<String> {
    duration.map(format_duration)
}

pub(crate) fn size_text(bytes: &u64) -> String {
    format_size(*bytes)
}

pub(crate) fn some_size_text(bytes: &Option<u64>) -> Option<String> {
    bytes.map(format_size)
}

pub(crate) struct StatusesText<'a>(pub &'a [(u16, u16)]);

impl Serialize for StatusesText<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        #[serde(untagged)]
        enum Form {
            Code(u16),
            Range(String),
        }
        serializer.collect_seq(self.0.iter().map(|(from, to)| match from == to {
            true => Form::Code(*from),
            false => Form::Range(format!("{from}-{to}")),
        }))
    }
}

/// Parses a CIDR such as `10.0.0.0/8`, or a single address. Host bits are rejected: either the address or the prefix
/// length is wrong.
fn parse_network(text: &str) -> Result<IpNet, String> {
    let network = match (text.parse::<IpNet>(), text.parse::<IpAddr>()) {
        (Ok(network), _) => network,
        (Err(_), Ok(address)) => IpNet::from(address),
        (Err(_), Err(_)) => {
            return Err(format!("`{text}` is not a network: write \"10.0.0.0/8\" or an address"));
        }
    };
    match network.trunc() {
        truncated if truncated == network => Ok(network),
        truncated => Err(format!("`{text}` has host bits set: write \"{truncated}\"")),
    }
}

pub(crate) fn networks<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    struct Network(IpNet);
    impl<'de> Deserialize<'de> for Network {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            struct NetworkVisitor;
            impl Visitor<'_> for NetworkVisitor {
                type Value = Network;
                fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                    f.write_str("a network such as \"10.0.0.0/8\"")
                }
                fn visit_str<E: de::Error>(self, text: &str) -> Result<Network, E> {
                    parse_network(text).map(Network).map_err(E::custom)
                }
            }
            deserializer.deserialize_str(NetworkVisitor)
        }
    }
    let networks = Vec::<Network>::deserialize(deserializer)?;
    Ok(networks.into_iter().map(|Network(network)| network).collect())
}

pub(crate) fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    struct DurationVisitor;
    impl Visitor<'_> for DurationVisitor {
        type Value = Duration;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a duration such as \"250ms\", \"5s\" or \"1m30s\"")
        }
        fn visit_str<E: de::Error>(self, text: &str) -> Result<Duration, E> {
            parse_duration(text).map_err(E::custom)
        }
        fn visit_u64<E: de::Error>(self, number: u64) -> Result<Duration, E> {
            parse_duration(&number.to_string()).map_err(E::custom)
        }
        fn visit_i64<E: de::Error>(self, number: i64) -> Result<Duration, E> {
            match u64::try_from(number) {
                Ok(number) => self.visit_u64(number),
                Err(_) => Err(E::custom(format!("a duration cannot be negative: {number}"))),
            }
        }
    }
    deserializer.deserialize_any(DurationVisitor)
}

pub(crate) fn some_duration<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    duration(deserializer).map(Some)
}

pub(crate) fn some_size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    size(deserializer).map(Some)
}

pub(crate) fn size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    struct SizeVisitor;
    impl Visitor<'_> for SizeVisitor {
        type Value = u64;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a size such as \"64KiB\" or \"10MiB\"; \"0\" = off")
        }
        fn visit_str<E: de::Error>(self, text: &str) -> Result<u64, E> {
            parse_size(text).map_err(E::custom)
        }
        fn visit_u64<E: de::Error>(self, number: u64) -> Result<u64, E> {
            parse_size(&number.to_string()).map_err(E::custom)
        }
        fn visit_i64<E: de::Error>(self, number: i64) -> Result<u64, E> {
            match u64::try_from(number) {
                Ok(number) => self.visit_u64(number),
                Err(_) => Err(E::custom(format!("a size cannot be negative: {number}"))),
            }
        }
    }
    deserializer.deserialize_any(SizeVisitor)
}

pub(crate) fn statuses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<(u16, u16)>, D::Error> {
    struct Statuses((u16, u16));
    struct StatusesVisitor;
    impl Visitor<'_> for StatusesVisitor {
        type Value = Statuses;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a status code or a range such as \"200-399\"")
        }
        fn visit_str<E: de::Error>(self, text: &str) -> Result<Statuses, E> {
            parse_statuses(text).map(Statuses).map_err(E::custom)
        }
        fn visit_u64<E: de::Error>(self, code: u64) -> Result<Statuses, E> {
            match u16::try_from(code) {
                Ok(code) => Ok(Statuses((code, code))),
                Err(_) => Err(E::custom(format!("{code} is not a status code"))),
            }
        }
        fn visit_i64<E: de::Error>(self, code: i64) -> Result<Statuses, E> {
            match u64::try_from(code) {
                Ok(code) => self.visit_u64(code),
                Err(_) => Err(E::custom(format!("{code} is not a status code"))),
            }
        }
    }
    impl<'de> Deserialize<'de> for Statuses {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            deserializer.deserialize_any(StatusesVisitor)
        }
    }
    let ranges = Vec::<Statuses>::deserialize(deserializer)?;
    Ok(ranges.into_iter().map(|Statuses(range)| range).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_trip_in_human_readable_form() {
        for (millis, text) in
            [(0, "0s"), (250, "250ms"), (5_000, "5s"), (90_000, "1m30s"), (600_000, "10m"), (3_600_000, "1h")]
        {
            assert_eq!(format_duration(Duration::from_millis(millis)), text);
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)));
        }
    }

    #[test]
    fn an_overflowing_duration_is_rejected_without_a_panic() {
        for text in ["18446744073709551615s1000000000ns", "999999999999y", "", "5", "-5s", "5 parsecs"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_zero_is_accepted_without_a_unit() {
        for text in ["0", "0s", " 0"] {
            assert_eq!(parse_duration(text), Ok(Duration::ZERO), "{text}");
        }
        assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1500)));
        for (text, expected) in [
            ("30", "a duration needs a unit: write \"30s\" or \"30ms\""),
            ("10M", "`10M` is in months: write \"10m\" for minutes"),
        ] {
            assert_eq!(parse_duration(text), Err(expected.to_owned()));
        }
        assert_eq!(parse_size("0"), Ok(0));
        assert_eq!(parse_size("10MB"), Ok(10_000_000));
        assert_eq!(parse_size("10"), Err("a size needs a unit: write \"10B\" or \"10KiB\"".to_owned()));
    }

    #[test]
    fn host_names_and_socket_addresses_are_rejected_as_ip_addresses() {
        for text in ["::", "[::]", "*"] {
            assert_eq!(parse_address(text), Ok("::".parse().unwrap()), "{text}");
        }
        for (text, expected) in [
            ("localhost", "write \"127.0.0.1\" or \"::1\""),
            ("127.0.0.1:80", "write \"127.0.0.1\" and `port = 80`"),
            ("web", "is not an address"),
            ("", "is not an address"),
        ] {
            let error = parse_address(text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(parse_port("80"), Ok(80));
        for text in ["080", "+80", "65536", ""] {
            assert!(parse_port(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_size_is_written_in_the_largest_unit_that_divides_it() {
        for (bytes, text) in
            [(0, "0"), (1, "1B"), (1024, "1KiB"), (1025, "1025B"), (65536, "64KiB"), (3 << 30, "3GiB")]
        {
            assert_eq!(format_size(bytes), text);
            assert_eq!(parse_size(text), Ok(bytes));
        }
        assert_eq!(parse_size(&format_size(u64::MAX)), Ok(u64::MAX));
    }
}
