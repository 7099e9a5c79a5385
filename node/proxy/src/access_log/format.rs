//! Formats records as log lines. Control characters are escaped, so that a client cannot inject lines or terminal
//! escape sequences. Performs no I/O.

use std::{
    cell::RefCell,
    io::Write as _,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use flotilla_http::byte_set::ByteSet;
use flotilla_net::address::Address;
use flotilla_rules::model::LogSettings;
use flotilla_spec::{
    LogField, LogFormat,
    template::{Interval, LogPart, Unit},
};

use super::{Kind, Record, record::micros};

/// The bytes that need no escaping in any access log format.
static UNESCAPED: ByteSet = ByteSet::range(b' '..=b'~').without(b"\"\\");

/// Writes the log line for a record, without the trailing newline.
pub(super) fn write(record: Record<'_>, config: &LogSettings, out: &mut Vec<u8>) {
    match config.spec.format {
        _ if config.spec.template.is_some() => write_template(record, config, out),
        LogFormat::Json => write_json(record, config, out),
        LogFormat::Logfmt => write_logfmt(record, config, out),
        LogFormat::Common => write_common(record, out),
        LogFormat::Combined => {
            write_common(record, out);
            for (_, value) in record.headers() {
                out.extend_from_slice(b" \"");
                write_hex_escaped(if value.is_empty() { b"-" } else { value }, out);
                out.push(b'"');
            }
        }
    }
}

/// The value of an access log field, independent of the output format.
enum FieldValue<'a> {
    None,
    Text(&'a [u8]),
    /// A log field value whose text needs no escaping.
    Plain(&'a str),
    Number(u64),
    Time(u64),
    Millis(Duration),
    Seconds(Duration),
    Client(IpAddr),
    Target(&'a Address),
}

fn field_value<'a>(record: Record<'a>, config: &'a LogSettings, field: LogField) -> FieldValue<'a> {
    let text = |text: &'a [u8]| if text.is_empty() { FieldValue::None } else { FieldValue::Text(text) };
    let plain = |text: &'a str| if text.is_empty() { FieldValue::None } else { FieldValue::Plain(text) };
    match field {
        LogField::Time => FieldValue::Time(record.time_micros()),
        LogField::App => FieldValue::Plain(record.app()),
        LogField::Generation => FieldValue::Number(record.generation()),
        LogField::Node => text(config.node.as_bytes()),
        LogField::Port => FieldValue::Number(record.port().into()),
        LogField::Client => record.client().map_or(FieldValue::None, FieldValue::Client),
        LogField::Method => text(record.method()),
        LogField::Host => text(record.host()),
        LogField::Path => text(record.path()),
        LogField::Protocol => FieldValue::Plain(record.protocol()),
        LogField::Status if record.status() == 0 => FieldValue::None,
        LogField::Status => FieldValue::Number(record.status().into()),
        LogField::Received => FieldValue::Number(record.received()),
        LogField::Sent => FieldValue::Number(record.sent()),
        LogField::Duration => FieldValue::Millis(record.took()),
        LogField::FirstByte => record.first_byte().map_or(FieldValue::None, FieldValue::Millis),
        LogField::Target => record.target().map_or(FieldValue::None, FieldValue::Target),
        LogField::Tries => FieldValue::Number(record.tries().into()),
        LogField::Tls => plain(record.tls()),
        LogField::Route => text(record.route().as_bytes()),
        LogField::RequestId => text(record.request_id()),
        LogField::TraceId => text(record.trace_id()),
        LogField::End => FieldValue::Plain(record.reason().word()),
        LogField::Cache => plain(record.cache()),
        LogField::Version => record.version().map_or(FieldValue::None, FieldValue::Number),
    }
}

/// Returns the names and values of the fields that have a value.
fn fields<'a>(
    record: Record<'a>,
    config: &'a LogSettings,
) -> impl Iterator<Item = (&'static str, FieldValue<'a>)> {
    let fields = if config.spec.fields.is_empty() { LogField::ALL } else { &config.spec.fields[..] };
    let grpc_status = record.grpc_status().filter(|_| fields.contains(&LogField::Status));
    let values = fields.iter().map(move |field| (field.name(), field_value(record, config, *field)));
    let values = values.filter(|(_, value)| !matches!(value, FieldValue::None));
    values.chain(grpc_status.map(|status| ("grpc_status", FieldValue::Number(status.into()))))
}

fn write_json(record: Record<'_>, config: &LogSettings, out: &mut Vec<u8>) {
    let mut separator = b'{';
    let mut key = |name: &str, out: &mut Vec<u8>| {
        out.extend_from_slice(&[separator, b'"']);
        out.extend_from_slice(name.as_bytes());
        out.extend_from_slice(b"\":");
        separator = b',';
    };
    for (name, value) in fields(record, config) {
        key(name, out);
        write_json_value(&value, out);
    }
    let mut headers = record.headers().filter(|(_, value)| !value.is_empty()).peekable();
    if headers.peek().is_some() {
        key("headers", out);
        let mut separator = b'{';
        for (name, value) in headers {
            out.extend_from_slice(&[separator, b'"']);
            write_escaped(name.as_bytes(), out);
            out.extend_from_slice(b"\":\"");
            write_escaped(value, out);
            out.push(b'"');
            separator = b',';
        }
        out.push(b'}');
    }
    if separator == b'{' {
        out.push(b'{');
    }
    out.push(b'}');
}

fn write_logfmt(record: Record<'_>, config: &LogSettings, out: &mut Vec<u8>) {
    let begin = out.len();
    let pair = |name: &str, value: &FieldValue<'_>, out: &mut Vec<u8>| {
        if out.len() > begin {
            out.push(b' ');
        }
        out.extend_from_slice(name.as_bytes());
        out.push(b'=');
        match value {
            FieldValue::Text(text) if !text.iter().all(is_logfmt_safe) => {
                out.push(b'"');
                write_escaped(text, out);
                out.push(b'"');
            }
            value => write_unquoted(value, out),
        }
    };
    fields(record, config).for_each(|(name, value)| pair(name, &value, out));
    for (name, value) in record.headers().filter(|(_, value)| !value.is_empty()) {
        pair(name, &FieldValue::Text(value), out);
    }
}

/// Writes an access log record in the Common Log Format. A TCP or UDP session appears as the request `TCP :PORT` or
/// `UDP :PORT`.
fn write_common(record: Record<'_>, out: &mut Vec<u8>) {
    match record.client() {
        Some(client) => write_ip(client, out),
        None => out.push(b'-'),
    }
    out.extend_from_slice(b" - - [");
    write_common_time(record, out);
    out.extend_from_slice(b"] \"");
    match record.kind() {
        Kind::Session => write_args(out, format_args!("{} :{}\" - ", record.protocol(), record.port())),
        Kind::Request | Kind::Note if record.method().is_empty() => {
            write_args(out, format_args!("-\" {} ", record.status()));
        }
        Kind::Request | Kind::Note => {
            write_hex_escaped(record.method(), out);
            out.push(b' ');
            write_hex_escaped(record.path(), out);
            out.push(b' ');
            out.extend_from_slice(record.protocol().as_bytes());
            out.extend_from_slice(b"\" ");
            write_number(record.status().into(), out);
            out.push(b' ');
        }
    }
    write_number(record.sent(), out);
}

fn write_common_time(record: Record<'_>, out: &mut Vec<u8>) {
    thread_local! {
        /// The last second that was written, and its text.
        static LAST: RefCell<(Option<u64>, Vec<u8>)> = const { RefCell::new((None, Vec::new())) };
    }
    let seconds = record.time_micros() / 1_000_000;
    LAST.with_borrow_mut(|(last, text)| {
        if last.replace(seconds) != Some(seconds) {
            text.clear();
            write_common_seconds(seconds, text);
        }
        out.extend_from_slice(text);
    });
}

fn write_common_seconds(seconds: u64, out: &mut Vec<u8>) {
    let UtcDateTime { year, month, day, hour, minute, second } = UtcDateTime::from_unix_seconds(seconds);
    let months = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
    let month = months[usize::try_from(month).map_or(0, |month| month - 1)];
    write_padded::<2>(day, out);
    out.push(b'/');
    out.extend_from_slice(month.as_bytes());
    out.push(b'/');
    write_padded::<4>(year, out);
    for value in [hour, minute, second] {
        out.push(b':');
        write_padded::<2>(value, out);
    }
    out.extend_from_slice(b" +0000");
}

/// A template that is a JSON object gets JSON's escapes. Any other gets those of the Common Log Format, and its `-`.
fn write_template(record: Record<'_>, config: &LogSettings, out: &mut Vec<u8>) {
    let template = config.spec.template.as_deref().unwrap_or_default();
    let is_json = template.strip_prefix('{').is_some_and(|rest| rest.trim_start().starts_with('"'));
    let values = record.entry.values.as_deref();
    let mut of_request = values.iter().flat_map(|values| &values.request);
    let mut is_in_string = false;
    for part in &record.source().template {
        let value = match part {
            LogPart::Text(text) => {
                is_in_string ^= (text.matches('"').count() - text.matches("\\\"").count()) % 2 == 1;
                out.extend_from_slice(text.as_bytes());
                continue;
            }
            LogPart::TimeLocal => {
                let quote = (is_json && !is_in_string).then_some(b'"');
                out.extend(quote);
                write_common_time(record, out);
                out.extend(quote);
                continue;
            }
            LogPart::Field(field) => Some(field_value(record, config, *field)),
            LogPart::Request(_) => of_request.next().map(|value| FieldValue::Text(value)),
            LogPart::User => values.map(|values| FieldValue::Text(&values.user)),
            LogPart::Connection => values.map(|values| FieldValue::Number(values.connection)),
            LogPart::ConnectionRequests => {
                values.map(|values| FieldValue::Number(values.connection_requests.into()))
            }
            LogPart::Time(interval, Unit::Millis) => elapsed(record, *interval).map(FieldValue::Millis),
            LogPart::Time(interval, Unit::Seconds) => elapsed(record, *interval).map(FieldValue::Seconds),
        };
        match value.unwrap_or(FieldValue::None) {
            FieldValue::None | FieldValue::Text([]) if !is_json => out.push(b'-'),
            FieldValue::Text(text) if !is_json => write_hex_escaped(text, out),
            FieldValue::Text([]) if !is_in_string => write_json_value(&FieldValue::None, out),
            // Outside of quotes, a client's text could add members.
            value if is_json && !is_in_string => write_json_value(&value, out),
            value => write_unquoted(&value, out),
        }
    }
}

fn elapsed(record: Record<'_>, interval: Interval) -> Option<Duration> {
    let upstream = record.entry.values.as_ref().map(|values| values.upstream).unwrap_or_default();
    let end = match interval {
        Interval::Duration => return Some(record.took()),
        Interval::FirstByte => return record.first_byte(),
        Interval::UpstreamConnect => upstream.connect,
        Interval::UpstreamHeader => upstream.header,
        Interval::UpstreamResponse => record.entry.ended_at,
    };
    Some(end?.saturating_duration_since(upstream.start?))
}

fn write_json_value(value: &FieldValue<'_>, out: &mut Vec<u8>) {
    match value {
        FieldValue::None => out.extend_from_slice(b"null"),
        FieldValue::Number(_) | FieldValue::Millis(_) | FieldValue::Seconds(_) => write_unquoted(value, out),
        _ => {
            out.push(b'"');
            write_unquoted(value, out);
            out.push(b'"');
        }
    }
}

/// Writes the value of an access log field without surrounding quotes.
fn write_unquoted(value: &FieldValue<'_>, out: &mut Vec<u8>) {
    match value {
        FieldValue::None => {}
        FieldValue::Text(text) => write_escaped(text, out),
        FieldValue::Plain(text) => out.extend_from_slice(text.as_bytes()),
        FieldValue::Number(value) => write_number(*value, out),
        FieldValue::Time(micros) => write_rfc3339(*micros, out),
        FieldValue::Millis(time) => {
            let micros = micros(*time);
            write_number(micros / 1000, out);
            if !micros.is_multiple_of(1000) {
                out.push(b'.');
                write_padded::<3>(micros % 1000, out);
            }
        }
        FieldValue::Seconds(time) => {
            write_number(time.as_secs(), out);
            out.push(b'.');
            write_padded::<3>(time.subsec_millis().into(), out);
        }
        FieldValue::Client(client) => write_ip(*client, out),
        FieldValue::Target(Address::Inet(SocketAddr::V4(target))) => {
            write_ip(IpAddr::V4(*target.ip()), out);
            out.push(b':');
            write_number(target.port().into(), out);
        }
        FieldValue::Target(target) => write_escaped(target.to_string().as_bytes(), out),
    }
}

/// Writes microseconds since the Unix epoch as an RFC 3339 timestamp, in UTC and with milliseconds.
pub(super) fn write_rfc3339(micros: u64, out: &mut Vec<u8>) {
    let UtcDateTime { year, month, day, hour, minute, second } =
        UtcDateTime::from_unix_seconds(micros / 1_000_000);
    write_padded::<4>(year, out);
    for (separator, value) in [(b'-', month), (b'-', day), (b'T', hour), (b':', minute), (b':', second)] {
        out.push(separator);
        write_padded::<2>(value, out);
    }
    out.push(b'.');
    write_padded::<3>(micros / 1000, out);
    out.push(b'Z');
}

fn write_ip(address: IpAddr, out: &mut Vec<u8>) {
    match address {
        IpAddr::V4(address) => {
            for (index, byte) in address.octets().into_iter().enumerate() {
                if index > 0 {
                    out.push(b'.');
                }
                write_number(byte.into(), out);
            }
        }
        IpAddr::V6(address) => write_args(out, format_args!("{address}")),
    }
}

fn write_args(out: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to a Vec cannot fail");
}

#[inline]
fn write_number(value: u64, out: &mut Vec<u8>) {
    match value {
        0..10 => write_padded::<1>(value, out),
        10..100 => write_padded::<2>(value, out),
        100..1000 => write_padded::<3>(value, out),
        _ => write_long_number(value, out),
    }
}

fn write_long_number(mut value: u64, out: &mut Vec<u8>) {
    let mut text = [0; 20];
    let mut at = text.len();
    loop {
        at -= 1;
        text[at] = b"0123456789"[(value % 10) as usize];
        value /= 10;
        if value == 0 {
            return out.extend_from_slice(&text[at..]);
        }
    }
}

/// Writes the last `N` digits of a number, padded with leading zeros.
fn write_padded<const N: usize>(mut value: u64, out: &mut Vec<u8>) {
    let mut text = [0; N];
    for digit in text.iter_mut().rev() {
        *digit = b"0123456789"[(value % 10) as usize];
        value /= 10;
    }
    out.extend_from_slice(&text);
}

/// Whether a byte may appear in an unquoted logfmt value.
fn is_logfmt_safe(byte: &u8) -> bool {
    UNESCAPED.contains(*byte) && !matches!(byte, b' ' | b'=')
}

/// Writes text with the escapes that parsers of the Common Log Format expect.
fn write_hex_escaped(text: &[u8], out: &mut Vec<u8>) {
    if UNESCAPED.contains_all(text) {
        return out.extend_from_slice(text);
    }
    for &byte in text {
        match byte {
            b'"' | b'\\' => out.extend_from_slice(&[b'\\', byte]),
            _ if UNESCAPED.contains(byte) => out.push(byte),
            _ => write_args(out, format_args!("\\x{byte:02x}")),
        }
    }
}

/// Writes text escaped as the contents of a JSON string (RFC 8259 §7). Invalid UTF-8 becomes U+FFFD.
fn write_escaped(text: &[u8], out: &mut Vec<u8>) {
    if UNESCAPED.contains_all(text) {
        return out.extend_from_slice(text);
    }
    for character in String::from_utf8_lossy(text).chars() {
        match character {
            '"' | '\\' => out.extend_from_slice(&[b'\\', character as u8]),
            // U+0080 to U+009F also control terminals (ECMA-48 §8.2.1). The other ranges are line separators and
            // bidirectional text controls.
            character
                if character.is_control()
                    || matches!(character, '\u{061c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') =>
            {
                write_args(out, format_args!("\\u{:04x}", character as u32));
            }
            character => out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

/// A date and time in UTC.
struct UtcDateTime {
    year: u64,
    month: u64,
    day: u64,
    hour: u64,
    minute: u64,
    second: u64,
}

impl UtcDateTime {
    /// Converts seconds since the Unix epoch to a UTC date and time. The algorithm counts months from March, so that a
    /// leap day is the last day of its year (Hinnant, "chrono-Compatible Low-Level Date Algorithms",
    /// `civil_from_days`).
    fn from_unix_seconds(seconds: u64) -> UtcDateTime {
        let days = seconds / 86_400 + 719_468;
        let (era, day) = (days / 146_097, days % 146_097);
        let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
        let day = day - (365 * year + year / 4 - year / 100);
        let month = (5 * day + 2) / 153;
        let (day, month) = (day - (153 * month + 2) / 5 + 1, if month < 10 { month + 3 } else { month - 9 });
        let year = era * 400 + year + u64::from(month <= 2);
        let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
        UtcDateTime { year, month, day, hour, minute, second }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Instant, SystemTime, UNIX_EPOCH};

    use super::*;
    use crate::access_log::{
        Batch, LogSource, Reason,
        record::{Entry, TEXT_FIELDS},
    };

    fn batch(
        config: LogSettings,
        entry: Entry,
        text_lengths: [&str; TEXT_FIELDS],
        headers: &[(&str, &str)],
    ) -> Batch {
        #[allow(
            clippy::disallowed_methods,
            reason = "the logged time is fixed by the test, so any instant will do"
        )]
        let clock_reference = Instant::now();
        let mut text = text_lengths.concat().into_bytes();
        for (_, value) in headers {
            text.extend_from_slice(&u16::try_from(value.len()).unwrap().to_le_bytes());
            text.extend_from_slice(value.as_bytes());
        }
        let source = LogSource {
            app: "web".into(),
            generation: 7,
            version: Some(2),
            config: Some(config),
            headers: headers.iter().map(|(name, _)| (*name).to_owned()).collect(),
            identity_headers: Vec::new(),
            template: Vec::new(),
            generates_trace_ids: false,
            samples_traces: false,
            routes: vec!["all".into()],
        };
        let text_lengths = text_lengths.map(|text| u16::try_from(text.len()).unwrap());
        let wall_clock: SystemTime = UNIX_EPOCH + Duration::from_micros(1_709_210_096_789_012);
        let range = 0..u32::try_from(text.len()).unwrap();
        let entry = Entry {
            ended_at: Some(clock_reference),
            text_lengths,
            text: range,
            is_for_readers: true,
            ..entry
        };
        let (sources, clock_reference) = (vec![source.into()], Some((clock_reference, wall_clock)));
        Batch { entries: vec![entry], text, sources, clock_reference, ..Batch::default() }
    }

    #[track_caller]
    fn check(format: LogFormat, fields: &[LogField], path: &str, headers: &[(&str, &str)], expected: &str) {
        let spec = flotilla_spec::Log { format, fields: fields.to_vec(), ..Default::default() };
        let config = LogSettings { spec, node: "n1".into(), ..LogSettings::default() };
        let entry = Entry {
            client: Some("203.0.113.7".parse().unwrap()),
            port: 443,
            status: 200,
            protocol: "HTTP/1.1",
            sent: 1234,
            duration: Duration::from_micros(12_345),
            first_byte: Some(Duration::from_millis(3)),
            target: Some(Address::Inet("10.0.0.11:3000".parse().unwrap())),
            tries: 1,
            tls: Some(flotilla_spec::TlsVersion::V13),
            route: Some(0),
            reason: Reason::Done,
            ..Entry::default()
        };
        let batch = batch(config.clone(), entry, ["GET", "example.com", path, "abc", ""], headers);
        let mut line = Vec::new();
        write(batch.records().next().unwrap(), &config, &mut line);
        assert_eq!(String::from_utf8(line).unwrap(), expected);
    }

    #[test]
    fn a_record_is_written_in_each_format() {
        check(
            LogFormat::Json,
            &[],
            "/cart?a=1",
            &[("x-user", "ann")],
            "{\"time\":\"2024-02-29T12:34:56.789Z\",\"app\":\"web\",\"generation\":7,\"node\":\"n1\",\"port\":443,\
             \"client\":\"203.0.113.7\",\"method\":\"GET\",\"host\":\"example.com\",\"path\":\"/cart?a=1\",\
             \"protocol\":\"HTTP/1.1\",\"status\":200,\"received\":0,\"sent\":1234,\"duration_ms\":12.345,\
             \"first_byte_ms\":3,\"target\":\"10.0.0.11:3000\",\"tries\":1,\"tls\":\"1.3\",\"route\":\"all\",\
             \"request_id\":\"abc\",\"end\":\"done\",\"version\":2,\"headers\":{\"x-user\":\"ann\"}}",
        );
        let few = [LogField::Path, LogField::Status, LogField::TraceId];
        check(
            LogFormat::Logfmt,
            &few,
            "/a=b",
            &[("x-user", "ann b")],
            "path=\"/a=b\" status=200 x-user=\"ann b\"",
        );
        check(LogFormat::Json, &[LogField::TraceId], "/", &[], "{}");
        let common = "203.0.113.7 - - [29/Feb/2024:12:34:56 +0000] \"GET /a HTTP/1.1\" 200 1234";
        check(LogFormat::Common, &[], "/a", &[], common);
        check(LogFormat::Common, &[], "/\tä", &[], &common.replace("/a ", r"/\x09\xc3\xa4 "));
        let agent = [("referer", ""), ("user-agent", "a \"b\"")];
        check(LogFormat::Combined, &[], "/a", &agent, &format!("{common} \"-\" \"a \\\"b\\\"\""));
    }

    #[test]
    fn newlines_and_terminal_control_characters_are_escaped() {
        for (text, expected) in [
            ("a\nb\r", "a\\u000ab\\u000d"),
            ("\u{1b}[31m", "\\u001b[31m"),
            ("\u{9b}31m\u{7f}", "\\u009b31m\\u007f"),
            ("\u{202e}x", "\\u202ex"),
            ("käse\\\"", "käse\\\\\\\""),
        ] {
            let mut out = Vec::new();
            write_escaped(text.as_bytes(), &mut out);
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
        let mut out = Vec::new();
        write_escaped(b"\xff\x00", &mut out);
        assert_eq!(String::from_utf8(out).unwrap(), "\u{fffd}\\u0000");
    }

    #[test]
    fn timestamps_follow_the_gregorian_calendar() {
        for (seconds, written) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400, "2000-02-29T00:00:00.000Z"),
            (4_107_542_399, "2100-02-28T23:59:59.000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000Z"),
        ] {
            let mut out = Vec::new();
            write_rfc3339(seconds * 1_000_000, &mut out);
            assert_eq!(String::from_utf8(out).unwrap(), written);
        }
    }
}
