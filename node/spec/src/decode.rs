//! Deserializes serde types from a document and collects all errors, not only the first.
//!
//! serde stops at its first error. The invalid value is therefore marked as skipped and the document is deserialized
//! again, until the rest succeeds or a skipped value is a required field. These later passes only look for errors, so
//! they omit values that have already succeeded. The total time thus grows with the length of the document, not with
//! the number of errors.
//!
//! A key without a value (`access:` in YAML, `null` in JSON) is an error: it is what a template makes of an unset
//! variable, and omitting it could lift a restriction.

use std::{fmt, ops::Range};

use serde::{
    Deserialize, Deserializer,
    de::{
        self, DeserializeSeed, Error as _, Expected, IntoDeserializer as _, MapAccess, SeqAccess, Unexpected,
        Visitor,
        value::{StrDeserializer, StringDeserializer},
    },
    forward_to_deserialize_any,
};

use crate::{
    document::{Entry, Node, Value, has_leading_zero, resolve_plain},
    suggestions::SIMILARITY_THRESHOLD,
};

/// Maximum number of errors to collect while deserializing a spec file, far more than a user would read.
const MAX_ERRORS: usize = 100_000;

/// Upper bound on the number of fields of any struct in an app spec. A table with more entries must therefore be a map
/// with user-defined keys.
const MAX_STRUCT_FIELDS: usize = 64;

/// Marker name that a `Deserialize` impl passes to `deserialize_newtype_struct` so that the spec deserializer returns a
/// number as its source text. For example, the header value in `x-build: 007` stays `007`.
pub(crate) const STRING_NEWTYPE: &str = "flotilla text";

/// An error from deserializing an app spec, with its span in the source document.
#[derive(Debug)]
pub(crate) struct DecodeError {
    pub(crate) kind: DecodeErrorKind,
    pub(crate) span: Option<Range<usize>>,
    /// Whether the invalid value behind this error was marked to be skipped in the spec document, so that
    /// deserialization of the rest of the document can continue.
    is_skipped: bool,
    /// Whether this deserialization error is a consequence of one that was already reported.
    is_cascading: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DecodeErrorKind {
    UnknownField { table: String, field: String, expected: &'static [&'static str] },
    UnknownKeyword { word: String, expected: &'static [&'static str] },
    Missing(&'static str),
    WrongType { found: String, expected: String },
    WrongValue(String),
}

pub(crate) fn decode<'de, T: Deserialize<'de>>(document: &'de Node) -> Result<T, Vec<DecodeError>> {
    let mut errors = Vec::new();
    loop {
        match T::deserialize(NodeDeserializer {
            node: document,
            table: "",
            expects_string: false,
            has_errors: !errors.is_empty(),
        }) {
            Ok(value) if errors.is_empty() => return Ok(value),
            Ok(_) => return Err(errors),
            Err(error) => {
                let can_continue = error.is_skipped;
                if !error.is_cascading {
                    errors.push(error);
                }
                if !can_continue || errors.len() >= MAX_ERRORS {
                    return Err(errors);
                }
            }
        }
    }
}

/// A deserializer for one value in a parsed app spec file. `table` is the key under which the value appears; for a list
/// item, it is the key of the list.
#[derive(Clone, Copy)]
struct NodeDeserializer<'de> {
    node: &'de Node,
    table: &'de str,
    /// Whether a value that looks like a number in the spec file must be passed to the serde visitor as a string,
    /// exactly as it was written.
    expects_string: bool,
    /// Whether deserializing the document has already failed once, so that this pass only collects further errors.
    has_errors: bool,
}

impl<'de> NodeDeserializer<'de> {
    fn visit<V: Visitor<'de>>(self, visitor: V, value: &'de Value) -> Result<V::Value, DecodeError> {
        match value {
            Value::Null => visitor.visit_unit(),
            Value::Bool(flag) => visitor.visit_bool(*flag),
            Value::Integer(number) if self.expects_string => visitor.visit_string(number.to_string()),
            Value::Integer(number) => match u64::try_from(*number) {
                Ok(number) => visitor.visit_u64(number),
                Err(_) => visitor.visit_i64(*number),
            },
            // The source text of a float is lost here: 1.20 has become 1.2. A float may stand for an integer, since
            // some programs write 50.0 for 50.
            Value::Float(number) => match number.to_string().parse() {
                Ok(whole) if !self.expects_string => visitor.visit_u64(whole),
                Ok(_) | Err(_) => visitor.visit_f64(*number),
            },
            Value::Text(text) => visitor.visit_borrowed_str(text),
            Value::Date => Err(DecodeError::invalid_type(Unexpected::Other("a date"), &visitor)),
            Value::Plain(text) => match resolve_plain(text) {
                Value::Null => visitor.visit_unit(),
                Value::Bool(flag) => visitor.visit_bool(flag),
                _ if self.expects_string => visitor.visit_borrowed_str(text),
                Value::Integer(number) => match u64::try_from(number) {
                    Ok(number) => visitor.visit_u64(number),
                    Err(_) => visitor.visit_i64(number),
                },
                Value::Float(number) => visitor.visit_f64(number),
                _ => visitor.visit_borrowed_str(text),
            },
            Value::List(items) => {
                visitor.visit_seq(ListAccess { parent: self, items, index: self.node.decoded_prefix.get() })
            }
            Value::Table(entries) => self.visit_table(visitor, entries),
        }
        .map_err(|error| error.with_span(&self.node.span))
    }

    fn visit_table<V: Visitor<'de>>(
        self,
        visitor: V,
        entries: &'de [Entry],
    ) -> Result<V::Value, DecodeError> {
        let done = self.node.decoded_prefix.get();
        let fields = TableAccess { parent: self, entries, index: done, current: None };
        visitor.visit_map(fields).map_err(|mut error| {
            let DecodeErrorKind::Missing(field) = error.kind else { return error };
            // The field is missing from a nested table, so the entries of this table are irrelevant.
            if error.is_skipped {
                return error;
            }
            // The field may be present but skipped, under its own name or a misspelling.
            let was_skipped = |(at, entry): (usize, &Entry)| {
                (at < done || entry.value.is_skipped.get()) && is_similar(&entry.key, field)
            };
            // If every entry was skipped, the table was probably meant to be something else.
            let all_skipped = !entries.is_empty() && entries.iter().all(|entry| entry.value.is_skipped.get());
            error.is_cascading |= all_skipped || entries.iter().enumerate().any(was_skipped);
            error
        })
    }

    /// Deserializes an unsigned integer, which may be quoted.
    fn visit_unsigned<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let (Value::Text(text) | Value::Plain(text)) = &self.node.value else {
            return self.deserialize_any(visitor);
        };
        let number = match parse_integer(text) {
            Some(Ok(number)) => visitor.visit_u64(number),
            Some(Err(message)) => Err(DecodeError::custom(message)),
            None => return self.deserialize_any(visitor),
        };
        number.map_err(|error| error.with_span(&self.node.span))
    }
}

impl<'de> Deserializer<'de> for NodeDeserializer<'de> {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.visit(visitor, &self.node.value)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match &self.node.value {
            // An unquoted scalar stays a string: `NO` is a country code. Only null values such as `~` are excepted.
            Value::Plain(text) if !self.node.is_null() => visitor
                .visit_borrowed_str(text)
                .map_err(|error: DecodeError| error.with_span(&self.node.span)),
            Value::Bool(flag) => visitor.visit_string(flag.to_string()),
            _ => NodeDeserializer { expects_string: true, ..self }.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.deserialize_str(visitor)
    }

    /// Deserializes a boolean, which may be quoted or a YAML 1.1 boolean such as `yes`.
    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let word = match &self.node.value {
            Value::Text(text) | Value::Plain(text) => text.to_ascii_lowercase(),
            _ => return self.deserialize_any(visitor),
        };
        match (word.as_str(), &self.node.value) {
            ("true", _) | ("yes" | "on", Value::Plain(_)) => visitor.visit_bool(true),
            ("false", _) | ("no" | "off", Value::Plain(_)) => visitor.visit_bool(false),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.visit_unsigned(visitor)
    }

    fn deserialize_u16<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.visit_unsigned(visitor)
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.visit_unsigned(visitor)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.visit_unsigned(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_some(self)
    }

    /// Deserializes a struct, accepting only a table. By default serde would also accept a list of the field values in
    /// order.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match &self.node.value {
            Value::Table(_) => self.deserialize_any(visitor),
            other => {
                let kind =
                    DecodeErrorKind::WrongType { found: other.to_string(), expected: "a table".to_owned() };
                Err(DecodeError::new(kind).with_span(&self.node.span))
            }
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_newtype_struct(NodeDeserializer {
            expects_string: self.expects_string || name == STRING_NEWTYPE,
            ..self
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        // Versions look like numbers, and programs that write YAML turn `off` into false.
        let word = match &self.node.value {
            Value::Plain(text) | Value::Text(text) => Some(text.clone()),
            Value::Integer(number) => Some(number.to_string()),
            Value::Float(number) => Some(number.to_string()),
            Value::Bool(false) if variants.contains(&"off") => Some("off".to_owned()),
            Value::Null | Value::Bool(_) | Value::Date | Value::List(_) | Value::Table(_) => None,
        };
        let word = match word.filter(|_| !self.node.is_null()) {
            Some(word) => {
                let word: StringDeserializer<DecodeError> = word.into_deserializer();
                visitor.visit_enum(word)
            }
            None => Err(DecodeError::new(DecodeErrorKind::WrongType {
                found: self.node.value.to_string(),
                expected: one_of(variants),
            })),
        };
        word.map_err(|error| error.with_span(&self.node.span))
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u128 f32 f64 char bytes byte_buf unit unit_struct seq tuple tuple_struct map ignored_any
    }
}

struct TableAccess<'de> {
    parent: NodeDeserializer<'de>,
    entries: &'de [Entry],
    index: usize,
    current: Option<&'de Entry>,
}

impl<'de> TableAccess<'de> {
    fn deserialize_key<K: DeserializeSeed<'de>>(
        &self,
        entry: &'de Entry,
        seed: K,
    ) -> Result<K::Value, DecodeError> {
        let key: StrDeserializer<'_, DecodeError> = entry.key.as_str().into_deserializer();
        seed.deserialize(key).map_err(|mut error| {
            if let DecodeErrorKind::UnknownField { table, .. } = &mut error.kind {
                self.parent.table.clone_into(table);
            }
            error.with_span(&entry.key_span).skip(&entry.value)
        })
    }

    /// Records how many entries of a table in a spec file have been deserialized. After an error, the file is
    /// deserialized again to collect further errors, and that pass can skip these entries.
    fn save_progress(&self) {
        if self.parent.has_errors && self.entries.len() > MAX_STRUCT_FIELDS {
            self.parent.node.decoded_prefix.set(self.index);
        }
    }
}

impl<'de> MapAccess<'de> for TableAccess<'de> {
    type Error = DecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, DecodeError> {
        while let Some(entry) = self.entries.get(self.index) {
            self.index += 1;
            if !entry.value.is_skipped.get() {
                self.current = Some(entry);
                let key = self.deserialize_key(entry, seed);
                if key.is_err() {
                    self.save_progress();
                }
                return key.map(Some);
            }
        }
        Ok(None)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, DecodeError> {
        let entry = self.current.expect("serde requests a value only after its key");
        let deserializer =
            NodeDeserializer { node: &entry.value, table: &entry.key, expects_string: false, ..self.parent };
        let value = if entry.value.is_null() {
            let (found, expected) = ("nothing".to_owned(), format!("a value for `{}`", entry.key));
            Err(DecodeError::new(DecodeErrorKind::WrongType { found, expected }).with_span(&entry.key_span))
        } else {
            seed.deserialize(deserializer)
        };
        let value = value.map_err(|error| error.with_span(&entry.value.span).skip(&entry.value));
        if value.is_ok() || entry.value.is_skipped.get() {
            self.save_progress();
        }
        value
    }
}

struct ListAccess<'de> {
    parent: NodeDeserializer<'de>,
    items: &'de [Node],
    index: usize,
}

impl<'de> SeqAccess<'de> for ListAccess<'de> {
    type Error = DecodeError;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, DecodeError> {
        while let Some(node) = self.items.get(self.index) {
            self.index += 1;
            if node.is_skipped.get() {
                continue;
            }
            let value = seed
                .deserialize(NodeDeserializer { node, expects_string: false, ..self.parent })
                .map_err(|error| error.with_span(&node.span).skip(node));
            if self.parent.has_errors && (value.is_ok() || node.is_skipped.get()) {
                self.parent.node.decoded_prefix.set(self.index);
            }
            return value.map(Some);
        }
        Ok(None)
    }
}

impl DecodeError {
    fn new(kind: DecodeErrorKind) -> Self {
        Self { kind, span: None, is_skipped: false, is_cascading: false }
    }

    /// Sets the source span of the deserialization error, unless a more precise one is already set.
    fn with_span(mut self, span: &Range<usize>) -> Self {
        self.span.get_or_insert_with(|| span.clone());
        self
    }

    fn skip(mut self, node: &Node) -> Self {
        if !self.is_skipped {
            node.is_skipped.set(true);
            self.is_skipped = true;
        }
        self
    }
}

impl de::Error for DecodeError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(DecodeErrorKind::WrongValue(message.to_string()))
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::new(DecodeErrorKind::WrongType {
            found: describe_type(&found.to_string()),
            expected: describe_type(&expected.to_string()),
        })
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(found, expected)
    }

    fn unknown_field(field: &str, expected: &'static [&'static str]) -> Self {
        Self::new(DecodeErrorKind::UnknownField { table: String::new(), field: field.to_owned(), expected })
    }

    fn unknown_variant(word: &str, expected: &'static [&'static str]) -> Self {
        Self::new(DecodeErrorKind::UnknownKeyword { word: word.to_owned(), expected })
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new(DecodeErrorKind::Missing(field))
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.kind)
    }
}

impl std::error::Error for DecodeError {}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("nothing"),
            Self::Bool(flag) => write!(f, "`{flag}`"),
            Self::Integer(number) => write!(f, "the number `{number}`"),
            Self::Float(number) => write!(f, "the number `{number}`"),
            Self::Plain(text) if matches!(resolve_plain(text), Self::Null) => f.write_str("nothing"),
            Self::Text(text) | Self::Plain(text) => write!(f, "{text:?}"),
            Self::Date => f.write_str("a date"),
            Self::List(_) => f.write_str("a list"),
            Self::Table(_) => f.write_str("a table"),
        }
    }
}

/// Translates serde's type names into terms for users who write TOML.
fn describe_type(text: &str) -> String {
    match text {
        "u8" => "a whole number from 0 to 255".to_owned(),
        "u16" => "a whole number from 0 to 65535".to_owned(),
        "u32" => "a whole number from 0 to 4294967295".to_owned(),
        "a boolean" => "`true` or `false`".to_owned(),
        "a sequence" | "sequence" => "a list".to_owned(),
        "a map" | "map" => "a table".to_owned(),
        "unit value" => "nothing".to_owned(),
        text if text.starts_with("struct ") => "a table".to_owned(),
        text => {
            let words = text.strip_prefix("integer ").or_else(|| text.strip_prefix("floating point "));
            match words {
                Some(number) => format!("the number {number}"),
                None => text
                    .strip_prefix("string ")
                    .or_else(|| text.strip_prefix("boolean "))
                    .unwrap_or(text)
                    .to_owned(),
            }
        }
    }
}

/// Whether one word is probably a misspelling of the other.
pub(crate) fn is_similar(a: &str, b: &str) -> bool {
    similarity(a, b) >= SIMILARITY_THRESHOLD
}

pub(crate) fn similarity(a: &str, b: &str) -> f64 {
    strsim::jaro_winkler(&a.to_lowercase(), b)
}

pub(crate) fn one_of(words: &[&str]) -> String {
    match words {
        [word] => format!("`{word}`"),
        words => format!("one of {}", quoted(words)),
    }
}

pub(crate) fn quoted(words: &[&str]) -> String {
    words.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", ")
}

/// Parses a string value in a spec file as an unsigned integer. Returns `None` if it is not an integer, and an error if
/// it has a leading zero.
pub(crate) fn parse_integer(text: &str) -> Option<Result<u64, String>> {
    let number = text.parse().ok()?;
    Some(match has_leading_zero(text) {
        true => Err(format!("`{text}` has a leading zero, which some parsers read as octal: write {number}")),
        false => Ok(number),
    })
}

#[cfg(test)]
mod tests {
    use crate::{Format, parse};

    #[test]
    fn a_missing_field_is_reported_if_its_table_is_the_only_entry_of_its_parent() {
        for (line, field) in [
            ("placement = { autoscale = { target_connections = 1 } }", "max"),
            ("tls = { certificate = { cert = '/shop.pem' } }", "key"),
        ] {
            let text = format!("[[app]]\nname = 'a'\nlisten = ['https:443']\ntargets = ['b:1']\n{line}");
            let errors = parse(&text, Format::Toml).expect_err(line);
            assert_eq!(errors[0].message, format!("missing field `{field}`"));
        }
    }
}
