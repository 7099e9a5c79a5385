//! Writes a condition as the `match` of a route: in its plain fields where they can say it, and else in `expr`.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{
    condition::{Condition, Test},
    pattern::{Kind, Pattern, Subject, to_regex},
    trust,
};
use crate::table::{Table, Value};

/// Returns an unknown test in place of one that no route can match on.
pub(super) fn check(test: &Test) -> Option<Condition> {
    let reason = match test {
        Test::Unknown(_) => return None,
        _ if expression_of(test).is_some() => return None,
        Test::Source(_) => "a route cannot match this IPv6 network; use `access`",
        Test::Authenticated(_) => "a route cannot depend on a login; use `access.basic`",
        Test::Exceeds { .. } => "a route cannot depend on a counter; use `limits.rate`",
        _ => "an HTTP route cannot test this",
    };
    Some(Condition::unknown(reason))
}

/// The condition has passed [`check`], and has no unknown test.
pub(super) fn table(condition: &Condition) -> Table {
    let (mut table, mut rest) = (Table::new(), Vec::new());
    for part in condition.conjuncts() {
        if let Condition::Test(test) | Condition::Not(test) = part
            && *test == trust::forwarded_https()
        {
            table.set("scheme", if matches!(part, Condition::Test(_)) { "https" } else { "http" });
            continue;
        }
        let is_set = matches!(part, Condition::Test(Test::Text(subject, patterns)) if set_field(&mut table, subject, patterns));
        if !is_set {
            rest.push(part.clone());
        }
    }
    if !rest.is_empty() {
        table.set("expr", expression(&Condition::all(rest)));
    }
    table
}

/// Returns the patterns as `match.host` writes them.
pub(super) fn hosts(patterns: &[Pattern]) -> Option<Vec<String>> {
    let is_label =
        |label: &str| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    let host = |pattern: &Pattern| {
        let (wildcard, name) = match pattern.kind {
            Kind::Exact => ("", pattern.text.as_str()),
            Kind::Suffix => ("*.", pattern.text.strip_prefix('.')?),
            Kind::Prefix | Kind::Substring | Kind::Regex | Kind::Found => return None,
        };
        name.split('.').all(is_label).then(|| format!("{wildcard}{}", name.to_ascii_lowercase()))
    };
    patterns.iter().map(host).collect()
}

fn set_field(table: &mut Table, subject: &Subject, patterns: &[Pattern]) -> bool {
    let is_exact = |pattern: &Pattern| pattern.kind == Kind::Exact && !pattern.ignores_case;
    let texts = || patterns.iter().map(|pattern| pattern.text.clone()).collect::<Vec<_>>();
    let regex = || to_regex(subject, patterns);
    let value_match = || match patterns {
        [Pattern { kind: Kind::Found, .. }] => Value::from(Table::new().with("present", true)),
        _ => Table::new().with("regex", regex()).into(),
    };
    let (field, value): (&str, Value) = match (subject, patterns) {
        (Subject::Host, _) => match hosts(patterns) {
            Some(hosts) => ("host", hosts.into()),
            None => return false,
        },
        (Subject::Method, _)
            if patterns.iter().all(|it| is_exact(it) && !it.text.contains(char::is_lowercase)) =>
        {
            ("methods", texts().into())
        }
        (Subject::Path, _) if table.entries.iter().any(|(field, _)| field.starts_with("path")) => {
            return false;
        }
        (Subject::Path, _) if !patterns.iter().all(is_plain_path) => return false,
        (Subject::Path, [only]) if is_exact(only) => ("path", only.text.as_str().into()),
        (Subject::Path, _) => match whole_segments(patterns) {
            Some(prefix) => ("path_prefix", prefix.into()),
            None => ("path_regex", regex().into()),
        },
        (Subject::HeaderValue(name) | Subject::Header(name), _) if name != "host" && !name.contains('.') => {
            (&format!("headers.{name}"), value_match())
        }
        (Subject::Parameter(name), _) if super::format::is_token(name) => {
            (&format!("query.{name}"), value_match())
        }
        _ => return false,
    };
    let is_free = table.get(field).is_none();
    if is_free {
        table.set(field, value);
    }
    is_free
}

/// The plain fields reject a path that no request can have, which in HAProxy is merely an ACL that never matches.
fn is_plain_path(pattern: &Pattern) -> bool {
    let is_anchored = matches!(pattern.kind, Kind::Exact | Kind::Prefix);
    let is_sendable = pattern.text.chars().all(|c| c.is_ascii_graphic() && !"?#*".contains(c));
    pattern.kind == Kind::Regex || is_sendable && (!is_anchored || pattern.text.starts_with('/'))
}

/// Recognises `path /a` together with `path_beg /a/`. Alone, `path_beg /a` also matches `/ab`, and `path_beg /a/` misses `/a`.
fn whole_segments(patterns: &[Pattern]) -> Option<&str> {
    let [one, other] = patterns else { return None };
    let (exact, prefix) = if one.kind == Kind::Exact { (one, other) } else { (other, one) };
    let is_pair = *exact == Pattern::new(Kind::Exact, &exact.text)
        && *prefix == Pattern::new(Kind::Prefix, &format!("{}/", exact.text));
    (is_pair && !exact.text.ends_with('/')).then_some(&exact.text)
}

fn expression(condition: &Condition) -> String {
    let of_test = |test| expression_of(test).expect("the condition has been checked");
    let operand = |part: &Condition| match part {
        Condition::All(_) | Condition::Any(_) => format!("({})", expression(part)),
        Condition::Constant(_) | Condition::Test(_) | Condition::Not(_) => expression(part),
    };
    match condition {
        Condition::Constant(value) => value.to_string(),
        Condition::Test(test) => of_test(test),
        Condition::Not(test) => format!("!({})", of_test(test)),
        Condition::All(parts) => parts.iter().map(operand).collect::<Vec<_>>().join(" && "),
        Condition::Any(parts) => parts.iter().map(operand).collect::<Vec<_>>().join(" || "),
    }
}

fn expression_of(test: &Test) -> Option<String> {
    match test {
        Test::Text(subject, patterns) => text_expression(subject, patterns),
        Test::Source(networks) => {
            let regexes: Vec<_> = networks.iter().map(network_regex).collect::<Option<_>>()?;
            Some(format!("source.ip.matches({})", string(&format!("^({})", regexes.join("|")))))
        }
        Test::Tls
        | Test::Port(_)
        | Test::Status(_)
        | Test::ClientHello
        | Test::Authenticated(_)
        | Test::Exceeds { .. }
        | Test::Unknown(_) => None,
    }
}

fn text_expression(subject: &Subject, patterns: &[Pattern]) -> Option<String> {
    let (map, name) = match subject {
        Subject::Path => (None, "request.path"),
        Subject::Method => (None, "request.method"),
        Subject::Host => (None, "request.host"),
        Subject::Base => (None, r#"(request.headers["host"] + request.path)"#),
        Subject::HeaderValue(name) | Subject::Header(name) => (Some("request.headers"), name.as_str()),
        Subject::Cookie(_) => (Some("request.headers"), "cookie"),
        Subject::Parameter(name) => (Some("request.query"), name.as_str()),
        Subject::ParameterName => {
            return Some(format!(
                "request.query.exists(name, name.matches({}))",
                string(&to_regex(subject, patterns))
            ));
        }
        Subject::PassedSni | Subject::TerminatedSni => return None,
    };
    let value = map.map_or(name.to_owned(), |map| format!("{map}[{}]", string(name)));
    let is_whole = !matches!(subject, Subject::HeaderValue(_) | Subject::Cookie(_));
    let regex = to_regex(subject, patterns);
    let comparison = match patterns {
        [Pattern { kind, text, ignores_case }]
            if is_whole && (!ignores_case || *subject == Subject::Host) =>
        {
            let text = string(&if *ignores_case { text.to_ascii_lowercase() } else { text.clone() });
            match kind {
                Kind::Exact => Some(format!("{value} == {text}")),
                Kind::Prefix => Some(format!("{value}.startsWith({text})")),
                Kind::Suffix => Some(format!("{value}.endsWith({text})")),
                Kind::Substring => Some(format!("{value}.contains({text})")),
                Kind::Regex | Kind::Found => None,
            }
        }
        _ => None,
    };
    let comparison = comparison.unwrap_or_else(|| format!("{value}.matches({})", string(&regex)));
    // A missing header or parameter reads as the empty string, but matches no ACL.
    let matches_empty = regex::bytes::Regex::new(&regex).is_ok_and(|regex| regex.is_match(b""));
    Some(match (map.filter(|_| matches_empty), patterns) {
        (Some(map), [Pattern { kind: Kind::Found, .. }]) => format!("{} in {map}", string(name)),
        (Some(map), _) => format!("({} in {map} && {comparison})", string(name)),
        // A request without `Host` has the empty host.
        (None, [Pattern { kind: Kind::Found, .. }]) if *subject == Subject::Host => {
            format!(r#"{value} != """#)
        }
        (None, _) if *subject == Subject::Host && matches_empty => {
            format!(r#"({value} != "" && {comparison})"#)
        }
        (None, _) => comparison,
    })
}

/// Returns a CEL string literal.
fn string(text: &str) -> String {
    if text.contains('\\') && !text.contains(|c: char| c == '"' || c.is_control()) && !text.ends_with('\\') {
        return format!("r\"{text}\"");
    }
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_control() => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

/// Returns a regular expression for the start of the text of each address in a network.
fn network_regex(network: &IpNet) -> Option<String> {
    let length = usize::from(network.prefix_len());
    match (network.network(), network.broadcast()) {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            let octets = first.octets().into_iter().zip(last.octets()).take(length.div_ceil(8).max(1));
            let octets: Vec<_> = octets.map(|(first, last)| number_regex(first, last)).collect();
            Some(octets.join(r"\.") + if octets.len() == 4 { "$" } else { r"\." })
        }
        (address, _) if length == 128 => Some(format!("{address}$")),
        _ if length == 0 => Some(".*:".to_owned()),
        // Zeros are left out of an IPv6 address, so only groups without them have a fixed text.
        (IpAddr::V6(first), IpAddr::V6(last)) if length <= 112 => {
            let groups = first.segments().into_iter().zip(last.segments()).take(length.div_ceil(16));
            let group = |(first, last): (u16, u16)| match first {
                1.. if first == last => Some(format!("{first:x}:")),
                0x1000.. => {
                    let digits = format!("{first:x}")
                        .chars()
                        .zip(format!("{last:x}").chars())
                        .map(|(from, to)| {
                            let class: String =
                                (from..=to).filter(|c| matches!(c, '0'..='9' | 'a'..='f')).collect();
                            if from == to {
                                class
                            } else if class.len() == 16 {
                                ".".to_owned()
                            } else {
                                format!("[{class}]")
                            }
                        })
                        .collect::<String>();
                    Some(digits + ":")
                }
                _ => None,
            };
            groups.map(group).collect()
        }
        _ => None,
    }
}

fn number_regex(first: u8, last: u8) -> String {
    if first == last {
        return first.to_string();
    } else if last - first == u8::MAX {
        return r"\d+".to_owned();
    }
    let decades = (first / 10..=last / 10).map(|tens| {
        let (from, to) = (first.saturating_sub(tens * 10), (last - tens * 10).min(9));
        format!("{}[{from}-{to}]", if tens == 0 { String::new() } else { tens.to_string() })
    });
    format!("({})", decades.collect::<Vec<_>>().join("|"))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    #[test]
    fn the_regex_of_a_network_matches_exactly_its_addresses() {
        let v4 = (0..=255)
            .flat_map(|n| [Ipv4Addr::new(172, n, 0, 1), Ipv4Addr::new(10, 0, 0, n)].map(IpAddr::from));
        let v6 = (0..=u16::MAX)
            .step_by(63)
            .chain([0x2001])
            .map(|n| Ipv6Addr::new(n, 0xdb8, 0, 0, 0, 0, 0, 1).into());
        let addresses: Vec<IpAddr> = v4.chain(v6).collect();
        for network in [
            "172.16.0.0/12",
            "10.0.0.0/8",
            "10.0.0.1/32",
            "10.0.0.128/25",
            "0.0.0.0/0",
            "fc00::/7",
            "fe80::/10",
            "2001:db8::/32",
            "::/0",
        ] {
            let network: IpNet = network.parse().unwrap();
            let regex = regex::Regex::new(&format!("^({})", network_regex(&network).unwrap())).unwrap();
            for address in &addresses {
                assert_eq!(
                    regex.is_match(&address.to_string()),
                    network.contains(address),
                    "{address} in {network}"
                );
            }
        }
        assert_eq!(network_regex(&"2001:db8::/48".parse().unwrap()), None);
    }
}
