//! Parses YAML 1.2 from the events of its parser: a single document, without tags.
//!
//! Aliases are rejected in a spec: a few lines of nested aliases can expand to gigabytes, and a spec does not need them.
//! In other documents they are expanded up to a size limit.

use std::{collections::HashMap, ops::Range};

use granit_parser::{Event, Marker, Options, Parser, ScalarStyle, Span};

use super::{Entry, Format, MAX_DEPTH, Node, SyntaxError, Value, duplicate_key, too_deep};

/// Maximum size of the values that the YAML aliases of one document expand to, in bytes. A larger document is rejected.
const ALIAS_BYTES_MAX: usize = 16 << 20;

/// A YAML sequence or mapping whose end the parser has not reached yet.
enum OpenCollection {
    List(Range<usize>, Vec<Node>),
    Table(Range<usize>, Vec<Entry>, Option<(String, Range<usize>)>),
}

pub(super) fn parse(text: &str) -> Result<Node, SyntaxError> {
    build_tree(text, events(text))
}

/// Parses a YAML document, and replaces each alias with a copy of the value that its anchor marks.
pub(super) fn parse_with_aliases(text: &str) -> Result<Node, SyntaxError> {
    let mut expanded: Vec<(Event<'_>, Span)> = Vec::new();
    // The events of each complete value that has an anchor, by anchor id.
    let mut anchors: HashMap<usize, Range<usize>> = HashMap::new();
    // The anchor id and the first event of each open collection.
    let mut open = Vec::new();
    let mut alias_bytes = 0;
    for event in events(text) {
        let (event, span) = event?;
        let index = expanded.len();
        let completed = match event {
            Event::Alias { anchor_id: anchor, .. } => {
                let error = |message| syntax_error(message, "repeat the value instead", range(text, &span));
                let value = anchors.get(&anchor).ok_or_else(|| error("the alias is recursive"))?.clone();
                alias_bytes += expanded[value.clone()].iter().map(|(event, _)| size(event)).sum::<usize>();
                if alias_bytes > ALIAS_BYTES_MAX {
                    return Err(error("the aliases expand to too much data"));
                }
                expanded.extend_from_within(value);
                continue;
            }
            Event::SequenceStart { anchor_id, .. } | Event::MappingStart { anchor_id, .. } => {
                open.push((anchor_id, index));
                None
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => open.pop(),
            Event::Scalar { anchor_id, .. } => Some((anchor_id, index)),
            _ => None,
        };
        anchors.extend(completed.map(|(anchor, start)| (anchor, start..index + 1)));
        expanded.push((event, span));
    }
    build_tree(text, expanded.into_iter().map(Ok))
}

fn events(text: &str) -> impl Iterator<Item = Result<(Event<'_>, Span), SyntaxError>> {
    let mut options = Options::default();
    options.set_emit_comments(false);
    Parser::new_from_str_with_options(text, options).map(move |event| {
        event.map_err(|error| {
            let at = offset(text, error.marker());
            SyntaxError::with_hint(&error.info(), at..at, text, Format::Yaml)
        })
    })
}

/// Returns the approximate memory that a copy of a YAML event needs, in bytes.
fn size(event: &Event<'_>) -> usize {
    size_of::<(Event<'_>, Span)>() + if let Event::Scalar { value, .. } = event { value.len() } else { 0 }
}

fn build_tree<'a>(
    text: &str,
    events: impl Iterator<Item = Result<(Event<'a>, Span), SyntaxError>>,
) -> Result<Node, SyntaxError> {
    let mut open: Vec<OpenCollection> = Vec::new();
    let mut root: Option<Node> = None;
    for event in events {
        let (event, span) = event?;
        let span = range(text, &span);
        let completed = match event {
            Event::Scalar { tag: Some(_), .. }
            | Event::SequenceStart { tag: Some(_), .. }
            | Event::MappingStart { tag: Some(_), .. } => {
                return Err(syntax_error(
                    "tags (`!`) are not supported",
                    "remove the tag, and quote the value if it is a string",
                    span,
                ));
            }
            Event::Alias { .. } => {
                let help = "repeat the value instead; a string that begins with `*` must be quoted: \"*.example.com\"";
                return Err(syntax_error("aliases (`*`) are not supported", help, span));
            }
            Event::SequenceStart { .. } | Event::MappingStart { .. } if open.len() >= MAX_DEPTH => {
                return Err(too_deep(span));
            }
            Event::SequenceStart { .. } => {
                open.push(OpenCollection::List(span, Vec::new()));
                continue;
            }
            Event::MappingStart { .. } => {
                open.push(OpenCollection::Table(span, Vec::new(), None));
                continue;
            }
            Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } => {
                Node::new(Value::Plain(value.into_owned()), span)
            }
            Event::Scalar { value, .. } => Node::new(Value::Text(value.into_owned()), span),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => match open.pop() {
                Some(OpenCollection::List(start, items)) => {
                    Node::new(Value::List(items), start.start..span.end)
                }
                Some(OpenCollection::Table(start, entries, _)) => match duplicate_key(&entries) {
                    None => Node::new(Value::Table(entries), start.start..span.end),
                    Some(error) => return Err(error),
                },
                None => continue,
            },
            // The other events are only about presentation. The enum is non-exhaustive, so they cannot be listed.
            _ => continue,
        };
        match open.last_mut() {
            // Empty documents between two `---` are ignored.
            None if completed.is_null() => {}
            None if root.is_some() => {
                let help = "put all apps in a single `app:` list, or move each document to its own file";
                return Err(syntax_error("more than one document in the file", help, completed.span));
            }
            None => root = Some(completed),
            Some(OpenCollection::List(_, items)) => items.push(completed),
            Some(OpenCollection::Table(_, _, pending_key @ None)) => *pending_key = Some(key(completed)?),
            Some(OpenCollection::Table(_, entries, pending_key @ Some(_))) => {
                entries.extend(pending_key.take().map(|(key, key_span)| Entry {
                    key,
                    key_span,
                    value: completed,
                }));
            }
        }
    }
    Ok(root.unwrap_or_else(|| Node::new(Value::Table(Vec::new()), 0..0)))
}

fn key(node: Node) -> Result<(String, Range<usize>), SyntaxError> {
    match node.value {
        Value::Plain(key) | Value::Text(key) => Ok((key, node.span)),
        _ => Err(syntax_error("a key must be a string", "write `key: value`", node.span)),
    }
}

fn syntax_error(message: &str, help: &str, span: Range<usize>) -> SyntaxError {
    SyntaxError { message: message.to_owned(), help: Some(help.to_owned()), span }
}

fn range(text: &str, span: &Span) -> Range<usize> {
    let (start, end) = (offset(text, &span.start), offset(text, &span.end));
    // A block ends where the next one begins, but the whitespace between them should not be underlined.
    let end = start + text[start..end.max(start)].trim_end().len();
    start..end
}

fn offset(text: &str, marker: &Marker) -> usize {
    marker.byte_offset().filter(|&at| text.is_char_boundary(at)).unwrap_or(text.len()).min(text.len())
}
