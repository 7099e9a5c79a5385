//! Expands `use_backend %[SAMPLE,map(FILE,DEFAULT)]` into one condition for each backend.

use super::{acl, condition::Condition, context::Context, lexer::Line};

/// Returns the backends in the order in which they are tried. The last has no condition, and may have an empty name.
pub(super) fn backends(
    cx: &mut Context<'_>,
    line: &Line,
    format: &str,
) -> Result<Vec<(Condition, String)>, String> {
    let unsupported = || {
        "a computed backend name is supported only with a map file; write a route for each backend".to_owned()
    };
    let sample = format.strip_circumfix("%[", ']').ok_or_else(unsupported)?;
    let mut parts = acl::split_sample(sample);
    let (converter, arguments) = acl::call(parts.pop().unwrap_or_default());
    let method =
        if converter == "map" { "str" } else { converter.strip_prefix("map_").ok_or_else(unsupported)? };
    let (path, default) = arguments.split_once(',').unwrap_or((arguments, ""));
    let text = cx.read(path)?;
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let mut entries: Vec<_> = lines.filter_map(|line| line.split_once([' ', '\t'])).collect();
    if method == "beg" {
        // HAProxy finds the longest prefix.
        entries.sort_by_key(|(key, _)| std::cmp::Reverse(key.len()));
    } else if method == "ip" {
        entries
            .sort_by_key(|(key, _)| std::cmp::Reverse(super::units::network(key).map(|it| it.prefix_len())));
    }
    let sample = parts.join(",");
    let groups = entries.chunk_by(|(_, one), (_, other)| one.trim() == other.trim()).map(|group| {
        let words =
            [sample.as_str(), "-m", method, "--"].into_iter().chain(group.iter().map(|(key, _)| *key));
        (acl::expression(cx, line, &words.collect::<Vec<_>>()), group[0].1.trim().to_owned())
    });
    Ok(groups.chain([(Condition::ALWAYS, default.to_owned())]).collect())
}
