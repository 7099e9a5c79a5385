//! Parses JSON with serde_json. Its raw values are slices of the source text, which gives their spans.

use std::{fmt, ops::Range};

use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{Entry, Format, MAX_DEPTH, Node, SyntaxError, Value, duplicate_key, too_deep};

pub(super) fn parse(text: &str) -> Result<Node, SyntaxError> {
    if text.trim().is_empty() {
        return Ok(Node::new(Value::Table(Vec::new()), 0..0));
    }
    let raw: &RawValue = serde_json::from_str(text).map_err(|error| syntax_error(text, &error))?;
    node(text, raw.get(), 0)
}

fn node(text: &str, raw: &str, depth: usize) -> Result<Node, SyntaxError> {
    let span = range_of(text, raw);
    let to_syntax_error =
        |error: serde_json::Error| SyntaxError { message: reason(&error), help: None, span: span.clone() };
    if depth > MAX_DEPTH {
        return Err(too_deep(span));
    }
    let value = match raw.as_bytes().first() {
        Some(b'{') => {
            let Pairs(pairs) = serde_json::from_str(raw).map_err(to_syntax_error)?;
            Value::Table(entries(text, pairs, &span, depth)?)
        }
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(raw).map_err(to_syntax_error)?;
            Value::List(
                items.into_iter().map(|item| node(text, item.get(), depth + 1)).collect::<Result<_, _>>()?,
            )
        }
        Some(b'"') => Value::Text(serde_json::from_str(raw).map_err(to_syntax_error)?),
        Some(b't' | b'f') => Value::Bool(serde_json::from_str(raw).map_err(to_syntax_error)?),
        Some(b'n') => Value::Null,
        _ => match serde_json::from_str(raw) {
            Ok(integer) => Value::Integer(integer),
            Err(_) => Value::Float(serde_json::from_str(raw).map_err(to_syntax_error)?),
        },
    };
    Ok(Node::new(value, span))
}

fn entries(
    text: &str,
    pairs: Vec<(Key<'_>, &RawValue)>,
    table: &Range<usize>,
    depth: usize,
) -> Result<Vec<Entry>, SyntaxError> {
    let mut entries: Vec<Entry> = Vec::with_capacity(pairs.len());
    for (key, value) in pairs {
        let (key, key_span) = match key {
            Key::Borrowed(key) => (key.to_owned(), range_of(text, key)),
            // A key with escapes is not a slice of the source text, so the table's span is the closest one known.
            Key::Owned(key) => (key, table.clone()),
        };
        entries.push(Entry { key, key_span, value: node(text, value.get(), depth + 1)? });
    }
    match duplicate_key(&entries) {
        None => Ok(entries),
        Some(error) => Err(error),
    }
}

/// Returns the byte range of `part`, which must be a slice of `text`.
fn range_of(text: &str, part: &str) -> Range<usize> {
    let start = part.as_ptr().addr() - text.as_ptr().addr();
    start..start + part.len()
}

fn syntax_error(text: &str, error: &serde_json::Error) -> SyntaxError {
    let line_start: usize =
        text.split_inclusive('\n').take(error.line().saturating_sub(1)).map(str::len).sum();
    let start = (line_start + error.column().saturating_sub(1)).min(text.len());
    let start = text.floor_char_boundary(start);
    SyntaxError::with_hint(&reason(error), start..start, text, Format::Json)
}

/// Returns a JSON error's message without the ` at line 1 column 2` that serde_json appends.
fn reason(error: &serde_json::Error) -> String {
    let message = error.to_string();
    match message.rsplit_once(" at line ") {
        Some((reason, _)) => reason.to_owned(),
        None => message,
    }
}

enum Key<'a> {
    Borrowed(&'a str),
    Owned(String),
}

struct Pairs<'a>(Vec<(Key<'a>, &'a RawValue)>);

impl<'de> Deserialize<'de> for Key<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct KeyVisitor;
        impl<'de> Visitor<'de> for KeyVisitor {
            type Value = Key<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a key")
            }
            fn visit_borrowed_str<E>(self, key: &'de str) -> Result<Key<'de>, E> {
                Ok(Key::Borrowed(key))
            }
            fn visit_str<E>(self, key: &str) -> Result<Key<'de>, E> {
                Ok(Key::Owned(key.to_owned()))
            }
        }
        deserializer.deserialize_str(KeyVisitor)
    }
}

impl<'de> Deserialize<'de> for Pairs<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct PairsVisitor;
        impl<'de> Visitor<'de> for PairsVisitor {
            type Value = Pairs<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Pairs<'de>, A::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = map.next_entry()? {
                    pairs.push(pair);
                }
                Ok(Pairs(pairs))
            }
        }
        deserializer.deserialize_map(PairsVisitor)
    }
}
