//! Converts `set-path` and `replace-path` to the `rewrite` of a route.

use super::{acl, format, pattern};
use crate::table::Table;

pub(super) fn set_path(format: &str) -> Option<Table> {
    if let Some(prefix) = format.strip_suffix("%[path]") {
        return Some(
            Table::new().with(
                "add_prefix",
                path_text(prefix).filter(|it| it.starts_with('/') && !it.ends_with('/'))?,
            ),
        );
    }
    let Some(sample) = format.strip_circumfix("%[", ']') else {
        return regex_rewrite("^.*$", path_text(format)?);
    };
    let ["path", converter] = acl::split_sample(sample)[..] else { return None };
    let ("regsub", arguments) = acl::call(converter) else { return None };
    let arguments: Vec<_> = arguments.split(',').map(|argument| argument.trim_matches(['"', '\''])).collect();
    match arguments[..] {
        [regex, replacement] | [regex, replacement, ""] => regex_rewrite(regex, replacement),
        [regex, replacement, "i"] => regex_rewrite(&format!("(?i){regex}"), replacement),
        [regex, replacement, "g"] if regex.starts_with('^') && !regex.contains('|') => {
            regex_rewrite(regex, replacement)
        }
        _ => None,
    }
}

/// HAProxy replaces the whole path wherever the expression matches, and a route only the part that matches.
pub(super) fn replace_path(regex: &str, replacement: &str) -> Option<Table> {
    let regex = if regex.contains('|') { format!("(?:{regex})") } else { regex.to_owned() };
    let start = if regex.starts_with('^') { "" } else { "^.*?" };
    let is_open =
        !["$", "(.*)"].iter().any(|end| regex.strip_suffix(end).is_some_and(|rest| !rest.ends_with('\\')));
    let whole = format!("{start}{regex}{}", if is_open { ".*" } else { "" });
    regex_rewrite(&whole, replacement).filter(|_| !replacement.contains("\\0"))
}

/// Whether an expression needs a space, which no path has. Such ones are left over from `reqrep`, which read the request line.
pub(super) fn needs_space(regex: &str) -> bool {
    let mut depth = 0;
    let is_required_space = |(at, c): (usize, char)| {
        depth += i64::from("([".contains(c)) - i64::from(")]".contains(c));
        c == ' ' && depth == 0 && !regex[at + 1..].starts_with(['?', '*', '{'])
    };
    !regex.contains('|') && regex.char_indices().any(is_required_space)
}

fn regex_rewrite(regex: &str, replacement: &str) -> Option<Table> {
    let mut parts = path_text(replacement)?.split('\\');
    let mut replace = parts.next()?.to_owned();
    for part in parts {
        let (group, rest) = part.split_at_checked(1).filter(|(group, _)| group.parse::<u8>().is_ok())?;
        let is_ambiguous = rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_');
        replace += &if is_ambiguous { format!("${{{group}}}{rest}") } else { format!("${group}{rest}") };
    }
    pattern::is_supported_regex(regex).then(|| Table::new().with("regex", regex).with("replace", replace))
}

fn path_text(text: &str) -> Option<&str> {
    format::literal(text).filter(|text| !text.contains(['%', '$', '?', '#', ' ', '\t', '<', '>', '`']))
}
