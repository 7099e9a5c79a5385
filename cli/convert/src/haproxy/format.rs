//! Converts log-format strings, which HAProxy also uses for headers and redirects, to text with placeholders.

/// Returns `None` for a sample without a placeholder, and for text that the proxy would not send as it is.
pub(super) fn template(format: &str) -> Option<String> {
    convert(format, placeholder)
}

/// For a rule on responses. There `hdr` and `cook` read the response, and little of the request is left, whereas every
/// placeholder reads the request.
pub(super) fn response_template(format: &str) -> Option<String> {
    const GONE: [&str; 6] = ["cook", "fhdr", "hdr", "path", "pathq", "query"];
    let is_gone = |sample: &str| GONE.contains(&super::acl::call(sample.trim_start_matches("req.")).0);
    convert(format, |sample| placeholder(sample).filter(|_| !is_gone(sample)))
}

fn convert(format: &str, placeholder: impl Fn(&str) -> Option<String>) -> Option<String> {
    let (mut text, mut rest) = (String::new(), format);
    while let Some((before, after)) = rest.split_once('%') {
        text.push_str(literal(before)?);
        let (sample, after) = match after.strip_prefix('[') {
            Some(after) => after.split_once(']')?,
            None if after.starts_with('%') => after.split_at(1),
            None => after.split_at(after.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(after.len())),
        };
        text.push_str(&placeholder(sample)?);
        rest = after;
    }
    Some(text + literal(rest)?)
}

/// Returns the text unless the proxy would read a placeholder, a group or a secret in it, or cannot send it in a header.
pub(super) fn literal(text: &str) -> Option<&str> {
    let is_name =
        |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    let has_placeholder =
        text.split('{').skip(1).any(|rest| rest.split_once('}').is_some_and(|(name, _)| is_name(name)));
    let has_group = text.split('$').skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_alphanumeric()));
    let is_printable = text.chars().all(|c| matches!(c, '\t' | ' '..='~'));
    (is_printable && !has_placeholder && !has_group && !text.starts_with(flotilla_spec::SECRET_PREFIX))
        .then_some(text)
}

fn placeholder(sample: &str) -> Option<String> {
    let name = match super::acl::call(sample.strip_prefix("req.").unwrap_or(sample)) {
        ("%", _) => return Some("%".to_owned()),
        ("src" | "ci", "") => "client_ip",
        ("dst_port" | "fp", "") => "port",
        ("method" | "HM" | "capture.req.method", "") => "method",
        ("path" | "HPO", "") => "path",
        ("pathq" | "capture.req.uri", "") => "uri",
        ("query", "") => "query",
        ("unique-id" | "ID" | "uuid", "") => "request_id",
        ("ssl_fc_protocol" | "sslv", "") => "tls_version",
        ("ssl_fc_sni", "") => "tls_sni",
        ("ssl_fc,iif", "https,http") => "scheme",
        ("hdr" | "fhdr", name) if name.eq_ignore_ascii_case("host") => "host",
        ("hdr" | "fhdr", name) if is_token(name) => &format!("header.{}", name.to_ascii_lowercase()),
        ("cook", name) if is_token(name) => &format!("cookie.{name}"),
        _ => return None,
    };
    Some(format!("{{{name}}}"))
}

pub(super) fn is_token(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_become_placeholders_and_other_text_stays_text() {
        for (format, expected) in [
            ("https://%[req.hdr(Host)]%[capture.req.uri]", Some("https://{host}{uri}")),
            ("%ci, 100%% %[hdr(X-User)]", Some("{client_ip}, 100% {header.x-user}")),
            (r#"{"a":1}"#, Some(r#"{"a":1}"#)),
            ("%[hdr(a),sha1]", None),
            ("%[src", None),
            ("{client_ip}", None),
            ("secret:token", None),
            ("$1", None),
        ] {
            assert_eq!(template(format).as_deref(), expected, "{format}");
        }
    }
}
