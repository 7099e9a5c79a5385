//! Finds the references to capture groups of `match.path_regex` in a redirect path or a request header value.

use regex::bytes::Regex;

/// A segment of a template string: literal text, or a reference to a regex capture group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TextPart<'a> {
    Literal(&'a str),
    /// A reference to a regex capture group, by its number.
    Group(usize),
}

/// Splits a template string into literal text and references to capture groups of the regex `pattern`: `$1` to `$9`,
/// `${NUMBER}` and `${NAME}`. Anything else is literal. If the template contains a space, it may be prose in which `$5`
/// is a price, so only the forms with braces are recognized.
pub(crate) fn split_at_groups<'a>(text: &'a str, pattern: &Regex) -> Vec<TextPart<'a>> {
    let group = |name: &str| match name.parse::<usize>() {
        Ok(number) => (1..pattern.captures_len()).contains(&number).then_some(number),
        Err(_) => pattern.capture_names().position(|known| known == Some(name)),
    };
    let (mut parts, mut literal_start) = (Vec::new(), 0);
    for (at, _) in text.match_indices('$') {
        let rest = &text[at + 1..];
        let reference = match rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
            Some((name, _)) => group(name).map(|number| (number, name.len() + 3)),
            None if text.contains(' ') || !rest.starts_with(|first: char| first.is_ascii_digit()) => None,
            None => group(&rest[..1]).map(|number| (number, 2)),
        };
        if let Some((number, len)) = reference {
            parts.extend([TextPart::Literal(&text[literal_start..at]), TextPart::Group(number)]);
            literal_start = at + len;
        }
    }
    parts.push(TextPart::Literal(&text[literal_start..]));
    parts.retain(|part| *part != TextPart::Literal(""));
    parts
}

#[cfg(test)]
mod tests {
    use super::{TextPart::*, *};

    #[test]
    fn only_existing_groups_are_references() {
        let pattern = Regex::new("^/(?<shop>[a-z]+)/(.*)").unwrap();
        for (text, expected) in [
            ("/new/$2", &[Literal("/new/"), Group(2)][..]),
            ("$1x${2}", &[Group(1), Literal("x"), Group(2)]),
            ("shop ${shop}", &[Literal("shop "), Group(1)]),
            ("/$3/$0/$filter/${other}/$ü/$", &[Literal("/$3/$0/$filter/${other}/$ü/$")]),
            ("only $1", &[Literal("only $1")]),
        ] {
            assert_eq!(split_at_groups(text, &pattern), expected, "{text}");
        }
    }
}
