//! How a setting is declared: as a field of a struct with `#[derive(Table)]`.
//!
//! ```text
//! /// Wait for the response headers.
//! #[setting(default = secs(60), range = OFF..=days(30), on = Http, route)]
//! pub response_header: Duration,
//! ```
//!
//! The derive writes the table's defaults, its parser, its canonical form, and [`Table::FIELDS`]. The keys are stored in
//! the order of the fields, so never reorder them. The first paragraph of a doc comment is the field's line in the
//! reference.
//!
//! | In `#[setting]` | Meaning |
//! |---|---|
//! | `default = VALUE` | Without it, `Default::default()`. A default is not stored, so it can never change |
//! | `no_default` | The parser requires the key |
//! | `always_written` | The key is stored even with its default |
//! | `range = MIN..=MAX` | For [`Table::check_ranges`] |
//! | `table` | The field's type is a table, or an option, list or map of one |
//! | `route`, `pool` | The key may also stand there |
//! | `key`, `alias` | The name in a spec if it is not the field's, and another that is accepted |
//! | `read`, `write` | Functions for serde, if the type does not determine the written form |
//! | `one_or_more` | The field is a list, and a single item is written without brackets |
//!
//! Any other option calls the method of [`Field`] that has its name.
//!
//! | In `#[table]` | Meaning |
//! |---|---|
//! | `short_form` | `serde_impls` has the serde traits, which fall back to `deserialize` and `serialize_table` |
//! | `route = NAME`, `pool = NAME` | Declares the struct with the keys that may stand there and, unless one is `one_or_more`, its `resolve` |

use std::time::Duration;

pub(crate) use flotilla_spec_macros::Table;
use serde_json::Value;

use crate::{Protocol, validate::Findings};

pub(crate) trait Table {
    const FIELDS: &[Field];

    /// Checks the table's own fields, not those of nested tables.
    fn check_ranges(&self, path: &str, findings: &mut Findings);
}

/// The declaration of one key.
#[derive(Clone, Copy)]
pub(crate) struct Field {
    pub key: &'static str,
    /// The Rust type, without spaces.
    pub ty: &'static str,
    /// Empty unless the value is a table.
    pub fields: &'static [Field],
    /// `None` if the fields of the nested table differ in this, or an outer table has declared it.
    pub protocols: Option<Protocols>,
    pub instead: Option<&'static str>,
    pub inheritance: Option<Inheritance>,
    pub manual: Manual,
}

/// What only the reference shows of a key.
#[derive(Clone, Copy)]
#[cfg_attr(not(test), expect(dead_code, reason = "a test writes the reference"))]
pub(crate) struct Manual {
    pub doc: &'static str,
    pub alias: &'static str,
    pub default: Option<fn() -> Value>,
    pub shown_default: &'static str,
    pub example: &'static str,
    pub alternatives: &'static str,
    pub same_as: &'static str,
    pub note: &'static str,
    pub is_required: bool,
    pub is_override: bool,
    pub is_one_or_more: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum Protocols {
    All,
    Http,
    HttpOrTcp,
    Tcp,
    Udp,
}

/// How a setting of a route or a pool combines with the same setting of its app.
#[derive(Clone, Copy)]
pub(crate) enum Inheritance {
    Adds,
    Replaces,
    /// Each key of the table is optional, and declares how it combines.
    ReplacesFields,
    /// Parsing completes the table with the keys of the app's; see `inherit.rs`.
    Merges,
}

impl Field {
    pub(crate) const fn new(key: &'static str, ty: &'static str, doc: &'static str) -> Self {
        let manual = Manual {
            doc,
            alias: "",
            default: None,
            shown_default: "",
            example: "",
            alternatives: "",
            same_as: "",
            note: "",
            is_required: false,
            is_override: false,
            is_one_or_more: false,
        };
        let (protocols, instead, inheritance) = (None, None, None);
        Self { key, ty, fields: &[], protocols, instead, inheritance, manual }
    }

    pub(crate) const fn table(self, fields: &'static [Field]) -> Self {
        Self { fields, ..self }
    }

    /// The protocols that it applies to. In an app without such a port it is an error.
    pub(crate) const fn on(self, protocols: Protocols) -> Self {
        Self { protocols: Some(protocols), ..self }
    }

    /// What to do on other protocols.
    pub(crate) const fn instead(self, help: &'static str) -> Self {
        Self { instead: Some(help), ..self }
    }

    /// On a field of a route or a pool: how it combines with the app's.
    pub(crate) const fn inherit(self, inheritance: Inheritance) -> Self {
        Self { inheritance: Some(inheritance), ..self }
    }

    pub(crate) const fn default(self, value: fn() -> Value) -> Self {
        Self { manual: Manual { default: Some(value), ..self.manual }, ..self }
    }

    /// An alias in lower case is the name that the reference shows.
    pub(crate) const fn alias(self, alias: &'static str) -> Self {
        Self { manual: Manual { alias, ..self.manual }, ..self }
    }

    /// The default in TOML, if the real one is unset or reads badly.
    pub(crate) const fn shown_default(self, shown_default: &'static str) -> Self {
        Self { manual: Manual { shown_default, ..self.manual }, ..self }
    }

    /// A value in TOML, for a key that is unset by default.
    pub(crate) const fn example(self, example: &'static str) -> Self {
        Self { manual: Manual { example, ..self.manual }, ..self }
    }

    /// The other allowed values, in TOML. A single one starts the doc comment instead, in backticks.
    pub(crate) const fn or(self, alternatives: &'static str) -> Self {
        Self { manual: Manual { alternatives, ..self.manual }, ..self }
    }

    /// The path at which the reference lists the keys of this table.
    pub(crate) const fn same_as(self, same_as: &'static str) -> Self {
        Self { manual: Manual { same_as, ..self.manual }, ..self }
    }

    /// A line of its own in the reference.
    pub(crate) const fn note(self, note: &'static str) -> Self {
        Self { manual: Manual { note, ..self.manual }, ..self }
    }

    /// Validation rejects the default.
    pub(crate) const fn required(self) -> Self {
        Self { manual: Manual { is_required: true, ..self.manual }, ..self }
    }

    pub(crate) const fn overrides(self) -> Self {
        Self { manual: Manual { is_override: true, ..self.manual }, ..self }
    }

    pub(crate) const fn one_or_more(self) -> Self {
        Self { manual: Manual { is_one_or_more: true, ..self.manual }, ..self }
    }

    /// Whether the nested tables have names that the user chooses.
    pub(crate) fn is_map(&self) -> bool {
        self.ty.starts_with("BTreeMap<")
    }
}

impl Protocols {
    pub(crate) fn list(self) -> &'static [Protocol] {
        match self {
            Self::All => &[Protocol::Http, Protocol::Tcp, Protocol::Udp],
            Self::Http => &[Protocol::Http],
            Self::HttpOrTcp => &[Protocol::Http, Protocol::Tcp],
            Self::Tcp => &[Protocol::Tcp],
            Self::Udp => &[Protocol::Udp],
        }
    }
}

/// Returns all keys of a table and its nested tables by their paths, in which `*` stands for the name of a pool.
#[cfg(test)]
pub(crate) fn paths(fields: &'static [Field]) -> Vec<(String, &'static Field)> {
    let with_nested = |field: &'static Field| {
        let table = format!("{}.{}", field.key, if field.is_map() { "*." } else { "" });
        let nested =
            paths(field.fields).into_iter().map(move |(path, field)| (format!("{table}{path}"), field));
        [(field.key.to_owned(), field)].into_iter().chain(nested)
    };
    fields.iter().flat_map(with_nested).collect()
}

/// The start of a range of durations in which zero turns the setting off.
pub(crate) const OFF: Duration = Duration::ZERO;

pub(crate) const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(crate) const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub(crate) const fn days(count: u64) -> Duration {
    secs(count * 24 * 3600)
}

pub(crate) fn texts<const N: usize>(texts: [&str; N]) -> Vec<String> {
    texts.map(str::to_owned).into()
}
