//! Finds the media type of a `return`, and converts `add_header` and `expires` whose value is a
//! `map $sent_http_content_type` to rules by media type.

use super::{
    condition::{Condition, Subject, Test},
    headers::on_success_rule,
    pattern::Pattern,
    request::Request,
    router::Router,
    scope::Scope,
    syntax::Directive,
    variables::{map_default, map_entries, map_key},
};
use crate::table::Table;

/// A rule lists media types, so the patterns of a map are evaluated for these and for its own keys.
const COMMON_TYPES: &str = "text/html text/css text/javascript text/plain text/xml text/markdown text/calendar
    application/javascript application/json application/manifest+json application/xml application/atom+xml application/rss+xml
    application/pdf application/wasm image/png image/jpeg image/gif image/webp image/avif image/svg+xml image/x-icon
    font/woff font/woff2 font/ttf font/otf audio/mpeg video/mp4 video/webm";

/// The text formats of the usual `mime.types`, for an input without that file.
const USUAL_TYPES: [(&str, &str); 8] = [
    ("html", "text/html"),
    ("htm", "text/html"),
    ("css", "text/css"),
    ("xml", "text/xml"),
    ("txt", "text/plain"),
    ("js", "application/javascript"),
    ("json", "application/json"),
    ("svg", "image/svg+xml"),
];

impl<'a> Router<'a> {
    /// nginx types the text of a `return` by the extension of the path, and only otherwise by `default_type`.
    pub(super) fn media_type_of_text(
        &self,
        directive: &Directive,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Option<&'a str> {
        let default = scope.get("default_type").map(|default| default.arg(0));
        let blocks = scope.all(&["types"]);
        let mut types =
            Vec::from_iter(blocks.iter().flat_map(|block| block.children()).flat_map(|entry| {
                entry.args.iter().map(|extension| (extension.as_str(), entry.name.as_str()))
            }));
        types.extend(USUAL_TYPES.into_iter().filter(|_| blocks.is_empty()));
        let located =
            request.facts.iter().rev().filter(|_| request.path.is_path()).find_map(|fact| match fact {
                Condition { subject: Subject::Path, test: Test::OneOf(paths), is_negated: false }
                    if paths.len() == 1 =>
                {
                    Some((paths[0].as_str(), true))
                }
                Condition { subject: Subject::Path, test: Test::Prefix(prefix), is_negated: false } => {
                    Some((prefix.as_str(), false))
                }
                _ => None,
            });
        let (path, is_exact) =
            request.path.constant().map(|path| (path, true)).or(located).unwrap_or_default();
        if !is_exact && !types.is_empty() {
            self.notes.difference(
                directive,
                "the media type does not vary with the extension of the requested path",
            );
        }
        let extension = path.rsplit_once('.').map_or("", |(_, extension)| extension);
        types
            .iter()
            .rfind(|(listed, _)| listed.eq_ignore_ascii_case(extension))
            .map(|(_, name)| *name)
            .or(default)
    }

    pub(super) fn media_type_map(&self, value: &str) -> Option<&'a Directive> {
        let map = self.map(value.strip_prefix('$')?)?;
        let is_constant =
            map_entries(map).is_some() && map.children().iter().all(|entry| !entry.arg(0).contains('$'));
        (map.arg(0) == "$sent_http_content_type" && is_constant).then_some(map)
    }

    pub(super) fn media_type_rules(&self, scope: &Scope<'a>) -> Vec<Table> {
        let mut rules = Vec::new();
        for directive in scope.get("expires").into_iter().chain(scope.all(&["add_header"])) {
            let is_expires = directive.name == "expires";
            let Some(map) = self.media_type_map(directive.arg(usize::from(!is_expires))) else { continue };
            let message = "the map is evaluated for common media types without their charset, and applies only to targets and files. Its header replaces a target's, and the redirect to a directory gets the map's default";
            self.notes.difference(directive, message);
            let name =
                if is_expires { "cache-control".to_owned() } else { directive.arg(0).to_ascii_lowercase() };
            let header = |value: &str| match is_expires {
                true => self.expiry_headers(directive, value).remove("cache-control"),
                false => (!value.is_empty()).then(|| value.into()),
            };
            let base = if directive.arg(2) == "always" { Table::new() } else { on_success_rule() };
            let setting =
                |rule: Table, value| rule.with("set", Table { entries: vec![(name.clone(), value)] });
            rules.extend(header(map_default(map)).map(|value| setting(base.clone(), value)));
            for (value, types) in types_by_value(map) {
                let rule = base.clone().with("type", types);
                rules.push(match header(value) {
                    Some(value) => setting(rule, value),
                    None => rule.with("remove", vec![name.as_str()]),
                });
            }
        }
        rules
    }
}

/// Returns each value other than the default, with its media types.
fn types_by_value(map: &Directive) -> Vec<(&str, Vec<&str>)> {
    let entries = map_entries(map).unwrap_or_default();
    let keys = entries
        .iter()
        .map(|entry| entry.name.as_str())
        .filter(|key| key.contains('/') && !key.contains(['~', ';', ' ']));
    let mut types: Vec<_> = keys.chain(COMMON_TYPES.split_whitespace()).collect();
    types.sort_unstable();
    types.dedup();
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    for entry in entries {
        let (operator, key) = map_key(map, entry);
        let pattern = Pattern::from_pcre(&key, operator).filter(|_| operator != "=");
        let matches = |name: &mut &str| {
            pattern.as_ref().map_or(key == *name, |pattern| pattern.regex().is_match(name.as_bytes()))
        };
        let matching: Vec<_> = types.extract_if(.., matches).collect();
        match groups.iter_mut().find(|(value, _)| *value == entry.arg(0)) {
            Some((_, known)) => known.extend(matching),
            None => groups.push((entry.arg(0), matching)),
        }
    }
    groups.retain(|(value, types)| *value != map_default(map) && !types.is_empty());
    groups
}
