//! Expresses the path and the query that a target or a file lookup gets as a route's `rewrite`.

use super::{
    pattern::{Pattern, encode_path, escape},
    request::Query,
    template::{Piece, Template},
};
use crate::table::Table;

/// Returns the old and the new prefix if `path` is the client's with one replaced by the other.
pub(super) fn replaced_prefix(path: &Template) -> Option<(String, &str)> {
    let old = match path.strip_prefix(path.start())?.pieces() {
        [Piece::Path] => String::new(),
        [Piece::Group(pattern, 1)] => {
            pattern.literal_before("(.*)").or_else(|| pattern.literal_before("(/.*)"))?
        }
        _ => return None,
    };
    Some((old, path.start()))
}

/// Returns what follows `prefix` in a path that starts with it.
pub(super) fn after_prefix(path: &Template, prefix: &str) -> Option<Template> {
    if let Some(rest) = path.strip_prefix(prefix) {
        return Some(rest);
    }
    // The prefix reaches into the part that comes from the client's path.
    let (old, new) = replaced_prefix(path)?;
    let pattern =
        Pattern::new(&format!("^{}(.*)$", escape(&(old + &encode_path(prefix.strip_prefix(new)?)))))?;
    Some(Piece::Group(pattern, 1).into())
}

/// The error says what cannot be expressed.
pub(super) fn path_table(path: &Template) -> Result<Table, String> {
    let mut table = Table::new();
    let start = path.start();
    let rest = path.strip_prefix(start).unwrap_or_default();
    let stripped = match rest.pieces() {
        [Piece::Path] => Some((String::new(), start)),
        [Piece::Group(pattern, 1)] => stripped_prefix(pattern, start),
        _ => None,
    };
    if let Some((strip, add)) = stripped {
        let add = encode_path(add.trim_end_matches('/'));
        for (key, prefix) in [("strip_prefix", &strip), ("add_prefix", &add)] {
            if !prefix.is_empty() && strip != add {
                table.set(key, prefix.as_str());
            }
        }
        return Ok(table);
    }
    // As in `$uri/index.html`, where the client's own trailing slash must not be doubled.
    let is_directory = matches!(rest.pieces(), [Piece::Path, Piece::Text(name)] if name.starts_with('/'));
    let mut regex = None;
    let mut replace = String::new();
    for piece in path.pieces() {
        match piece {
            Piece::Text(text) => replace.push_str(&encode_path(text).replace('$', "$$").replace('{', "%7B")),
            Piece::Path => replace.push_str(if is_directory { "${1}" } else { "${0}" }),
            Piece::Group(pattern, number) if *regex.get_or_insert(pattern) == pattern => {
                replace.push_str(&format!("${{{number}}}"))
            }
            Piece::Group(..) => {
                return Err("a rewrite has the groups of only one regular expression".to_owned());
            }
            Piece::Variable(name) | Piece::Unknown(name) => {
                return Err(format!("a rewrite cannot use `${name}`"));
            }
        }
    }
    if let [Piece::Group(pattern, 1)] = rest.pieces()
        && pattern.source() == format!("^{}(.*)$", escape(start))
    {
        return Ok(table);
    }
    Ok(table
        .with(
            "regex",
            regex.map_or(if is_directory { "^(.*?)/?$" } else { "^.*$" }.to_owned(), Pattern::whole),
        )
        .with("replace", replace))
}

/// Returns the `strip_prefix` and the `add_prefix` if `start` followed by the pattern's group replaces whole segments.
fn stripped_prefix<'a>(pattern: &Pattern, start: &'a str) -> Option<(String, &'a str)> {
    let prefix = pattern
        .literal_before("(/.*)")
        .or_else(|| pattern.literal_before("/(.*)").filter(|_| start.ends_with('/')))?;
    (!prefix.contains('*')).then_some((prefix, start))
}

/// Returns `rewrite.query`.
pub(super) fn query_table(query: &Query, captures: &mut Option<Pattern>) -> Result<Table, String> {
    let mut table = Table::new();
    if !query.keeps_original {
        table.set("remove", vec!["*"]);
    }
    let mut rest = query.added.clone();
    while !rest.is_empty() {
        let (parameter, later) = rest.split_once('&').unwrap_or((rest, Template::default()));
        let (name, value) =
            parameter.split_once('=').ok_or("`rewrite.query` needs a name and a value for each parameter")?;
        let (name, value) = (
            name.constant().ok_or("the name of a parameter must be constant")?,
            value.to_placeholders(captures)?,
        );
        if name.contains(['%', '+']) || value.contains(['%', '+']) {
            return Err("`rewrite.query` would encode the parameter a second time".to_owned());
        }
        table.table("add").insert(name, value);
        rest = later;
    }
    Ok(table)
}
