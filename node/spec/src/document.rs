//! Parses a file into a tree of values with their source spans.
//!
//! TOML, YAML and JSON produce the same tree, so that all later stages (types, messages, locations) are implemented
//! only once.

use std::{
    cell::{Cell, OnceCell},
    collections::{HashMap, HashSet},
    ops::Range,
};

use serde::{Serialize, Serializer};

use crate::suggestions;

mod json;
mod toml;
mod yaml;

/// The format of an app spec file: TOML, YAML or JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Toml,
    Yaml,
    Json,
}

impl Format {
    /// Guesses the format from the first line that is neither empty nor a comment: `{` is JSON, a `[table]` or `key =`
    /// is TOML, everything else is YAML.
    pub fn guess(text: &str) -> Self {
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let Some(line) = lines.next() else { return Self::Toml };
        match line.as_bytes() {
            [b'{', ..] | [b'/', b'/' | b'*', ..] => Self::Json,
            // This is a list of objects, and not the name of a table.
            [b'[', rest @ ..] if matches!(rest.trim_ascii_start().first(), None | Some(b'{')) => Self::Json,
            [b'[', ..] => Self::Toml,
            _ => match line.find(['=', ':']) {
                Some(at) if line.as_bytes()[at] == b'=' => Self::Toml,
                _ => Self::Yaml,
            },
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Toml => "TOML",
            Self::Yaml => "YAML",
            Self::Json => "JSON",
        }
    }
}

/// Maximum nesting depth of a spec file, more than any valid spec needs. A deeper file is rejected before it can
/// overflow the stack.
const MAX_DEPTH: usize = 32;

/// Number of entries in a parsed table up to which a linear search for a key is faster than building an index.
const LINEAR_SEARCH_MAX: usize = 32;

/// A value in a parsed spec file, with its source span.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) value: Value,
    pub(crate) span: Range<usize>,
    /// Whether this value of a spec file is skipped during deserialization, usually because it has already caused an
    /// error.
    pub(crate) is_skipped: Cell<bool>,
    /// Number of leading items of a list or table in a spec file that have already been deserialized. After an error,
    /// the file is deserialized again to find further errors, and that pass skips these items.
    pub(crate) decoded_prefix: Cell<usize>,
    /// Index for looking up entries by key in a large table of a parsed spec file. It is boxed to keep syntax tree
    /// nodes small, because few of them have one.
    #[expect(
        clippy::box_collection,
        reason = "a map is six times as large, and there are thousands of nodes"
    )]
    by_name: OnceCell<Box<HashMap<String, usize>>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Integer(i64),
    Float(f64),
    Text(String),
    /// An unquoted YAML scalar. Its type depends on the field, so that `NO` can be a country code rather than the
    /// boolean false.
    Plain(String),
    /// A TOML date or time; no field of a spec takes one.
    Date,
    List(Vec<Node>),
    Table(Vec<Entry>),
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) key_span: Range<usize>,
    pub(crate) value: Node,
}

/// A syntax error in a TOML, YAML or JSON spec file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SyntaxError {
    pub(crate) message: String,
    pub(crate) help: Option<String>,
    pub(crate) span: Range<usize>,
}

impl SyntaxError {
    /// Creates a syntax error for a spec file from the parser's message, with a hint about the likely cause.
    fn with_hint(message: &str, span: Range<usize>, text: &str, format: Format) -> Self {
        let help = suggestions::for_syntax_error(text, span.start, message, format);
        Self { message: message.to_owned(), help, span }
    }
}

impl Node {
    pub(crate) fn parse(text: &str, format: Format) -> Result<Self, Vec<SyntaxError>> {
        match format {
            Format::Toml => toml::parse(text),
            Format::Yaml => yaml::parse(text).map_err(|error| vec![error]),
            Format::Json => json::parse(text).map_err(|error| vec![error]),
        }
    }

    /// Reads JSON that this crate has written.
    pub(crate) fn from_json(json: &[u8]) -> Self {
        json::parse(&String::from_utf8_lossy(json)).expect("serde_json writes valid JSON")
    }

    pub(crate) fn table(entries: Vec<Entry>) -> Self {
        Self::new(Value::Table(entries), 0..0)
    }

    pub(crate) fn new(value: Value, span: Range<usize>) -> Self {
        Self {
            value,
            span,
            is_skipped: Cell::new(false),
            decoded_prefix: Cell::new(0),
            by_name: OnceCell::new(),
        }
    }

    pub(crate) fn is_null(&self) -> bool {
        match &self.value {
            Value::Null => true,
            Value::Plain(text) => matches!(resolve_plain(text), Value::Null),
            _ => false,
        }
    }

    pub(crate) fn is_false(&self) -> bool {
        match &self.value {
            Value::Plain(text) => resolve_plain(text) == Value::Bool(false),
            value => *value == Value::Bool(false),
        }
    }

    pub(crate) fn as_text(&self) -> Option<&str> {
        if let Value::Text(text) | Value::Plain(text) = &self.value { Some(text) } else { None }
    }

    /// Returns the items of a list; none for any other value.
    pub(crate) fn items(&self) -> &[Node] {
        if let Value::List(items) = &self.value { items } else { &[] }
    }

    /// Returns the entries of a table; none for any other value.
    pub(crate) fn entries(&self) -> &[Entry] {
        if let Value::Table(entries) = &self.value { entries } else { &[] }
    }

    /// The node must be a table.
    pub(crate) fn entries_mut(&mut self) -> &mut Vec<Entry> {
        let Value::Table(entries) = &mut self.value else { unreachable!("the caller has found a table") };
        entries
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Node> {
        self.entries().iter().find(|entry| entry.is_named(key)).map(|entry| &entry.value)
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut Node> {
        let Value::Table(entries) = &mut self.value else { return None };
        entries.iter_mut().find(|entry| entry.is_named(key)).map(|entry| &mut entry.value)
    }

    /// Returns a lower bound for the length of the value in JSON.
    pub(crate) fn text_bytes(&self) -> usize {
        let entries = self.entries().iter().map(|entry| entry.key.len() + entry.value.text_bytes());
        let nested: usize = self.items().iter().map(Self::text_bytes).chain(entries).sum();
        1 + nested + self.as_text().map_or(0, str::len)
    }

    /// Returns the span of the value at `path`, such as `listen[0].port` or `labels.team`. For a default or a short
    /// form, returns the span of the closest enclosing value in the source text.
    pub(crate) fn locate(&self, path: &str) -> Range<usize> {
        let path = path.strip_prefix('.').unwrap_or(path);
        let is_boundary = |rest: &str| rest.is_empty() || rest.starts_with(['.', '[']);
        let found = match &self.value {
            Value::List(items) => path
                .strip_prefix('[')
                .and_then(|path| path.split_once(']'))
                .and_then(|(index, rest)| Some((items.get(index.parse::<usize>().ok()?)?, rest))),
            // Keys may contain dots themselves, so each key is tried as a whole.
            Value::Table(entries) if entries.len() <= LINEAR_SEARCH_MAX => entries.iter().find_map(|entry| {
                let rest = path.strip_prefix(resolve_alias(&entry.key))?;
                is_boundary(rest).then_some((&entry.value, rest))
            }),
            Value::Table(entries) => {
                let by_name = self.by_name.get_or_init(|| {
                    let names = entries.iter().enumerate();
                    Box::new(names.map(|(at, entry)| (resolve_alias(&entry.key).to_owned(), at)).collect())
                });
                let parts = path.rmatch_indices(['.', '[']).map(|(at, _)| at);
                [path.len()].into_iter().chain(parts).find_map(|end| {
                    let (name, rest) = path.split_at(end);
                    Some((&entries[*by_name.get(name)?].value, rest))
                })
            }
            _ => None,
        };
        match found {
            Some((node, rest)) => node.locate(rest),
            None => self.span.clone(),
        }
    }
}

impl Entry {
    pub(crate) fn new(key: &str, value: Node) -> Self {
        Self { key: key.to_owned(), key_span: value.span.clone(), value }
    }

    fn is_named(&self, key: &str) -> bool {
        self.key == key || resolve_alias(&self.key) == key
    }
}

// Values are equal wherever they stand.
impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        (&self.key, &self.value) == (&other.key, &other.value)
    }
}

impl Serialize for Node {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.value {
            Value::Null | Value::Date => serializer.serialize_none(),
            Value::Bool(flag) => flag.serialize(serializer),
            Value::Integer(number) => number.serialize(serializer),
            Value::Float(number) => number.serialize(serializer),
            Value::Text(text) | Value::Plain(text) => text.serialize(serializer),
            Value::List(items) => items.serialize(serializer),
            Value::Table(entries) => serializer.collect_map(entries.iter().map(|it| (&it.key, &it.value))),
        }
    }
}

/// Parses a YAML document that is not a spec, such as a kubeconfig. Every scalar except null becomes a string. Aliases
/// and merge keys (`<<`) are resolved. The error is only the line number of the syntax error, because the text may
/// contain credentials.
pub fn parse_untyped_yaml(text: &str) -> Result<serde_json::Value, usize> {
    fn convert(node: Node) -> serde_json::Value {
        if node.is_null() {
            return serde_json::Value::Null;
        }
        match node.value {
            Value::Text(text) | Value::Plain(text) => text.into(),
            Value::List(items) => items.into_iter().map(convert).collect(),
            Value::Table(entries) => {
                let mut table: serde_json::Map<_, _> =
                    entries.into_iter().map(|entry| (entry.key, convert(entry.value))).collect();
                let merged = match table.remove("<<") {
                    Some(serde_json::Value::Array(tables)) => tables,
                    other => Vec::from_iter(other),
                };
                // The table's own keys take precedence, and then those of earlier merged tables.
                for (key, value) in merged.iter().filter_map(serde_json::Value::as_object).flatten() {
                    table.entry(key).or_insert_with(|| value.clone());
                }
                table.into()
            }
            // The YAML parser does not produce these.
            Value::Null | Value::Bool(_) | Value::Integer(_) | Value::Float(_) | Value::Date => {
                serde_json::Value::Null
            }
        }
    }
    let line =
        |error: SyntaxError| text.bytes().take(error.span.start).filter(|byte| *byte == b'\n').count() + 1;
    yaml::parse_with_aliases(text).map(convert).map_err(line)
}

/// Maps an alias of a field in an app spec file to the field's name. For example, `Ports`, a key in the JSON config of
/// the proxy fproxy, maps to `listen`.
fn resolve_alias(key: &str) -> &str {
    match key {
        "Apps" => "app",
        "Name" => "name",
        "Ports" => "listen",
        "Targets" => "targets",
        "responses" => "answers",
        key => key,
    }
}

/// Determines the type of an unquoted YAML scalar ([`Value::Plain`]) as the YAML core schema does (YAML 1.2.2 §10.3.2).
pub(crate) fn resolve_plain(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        _ if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) => {
            Value::Text(text.to_owned())
        }
        // With a leading zero, some parsers read the number as decimal and others as octal, or it is a name.
        _ if has_leading_zero(text) => Value::Text(text.to_owned()),
        _ => match (text.parse(), text.parse()) {
            (Ok(integer), _) => Value::Integer(integer),
            (_, Ok(float)) => Value::Float(float),
            _ => Value::Text(text.to_owned()),
        },
    }
}

/// Whether the text of a number has leading zeros.
pub(crate) fn has_leading_zero(text: &str) -> bool {
    matches!(text.trim_start_matches(['+', '-']).as_bytes(), [b'0', b'0'..=b'9', ..])
}

fn too_deep(span: Range<usize>) -> SyntaxError {
    SyntaxError { message: format!("nested more than {MAX_DEPTH} levels deep"), help: None, span }
}

/// Returns a syntax error if a parsed YAML or JSON table has a duplicate key. The TOML parser detects duplicates
/// itself.
fn duplicate_key(entries: &[Entry]) -> Option<SyntaxError> {
    let mut keys = HashSet::with_capacity(entries.len());
    let second = entries.iter().find(|entry| !keys.insert(entry.key.as_str()))?;
    let message = format!("duplicate key `{}`", second.key);
    let help = match second.key.as_str() {
        "app" => "put all apps in a single list",
        _ => "remove one of the duplicates",
    };
    Some(SyntaxError { message, help: Some(help.to_owned()), span: second.key_span.clone() })
}
