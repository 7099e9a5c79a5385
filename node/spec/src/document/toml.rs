//! Parses TOML, and finds every syntax error in the text.

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{Entry, Format, Node, SyntaxError, Value};

/// Maximum number of TOML syntax errors that get a hint about their likely cause. A hint is expensive, because it scans
/// the text around the error, and more hints would not help.
const MAX_ERRORS_WITH_HINTS: usize = 100;

pub(super) fn parse(text: &str) -> Result<Node, Vec<SyntaxError>> {
    let (document, errors) = DeTable::parse_recoverable(text);
    let mut errors: Vec<_> = errors
        .into_iter()
        .enumerate()
        .map(|(number, error)| {
            let (message, span) = (error.message(), error.span().unwrap_or(0..0));
            match number < MAX_ERRORS_WITH_HINTS {
                true => SyntaxError::with_hint(message, span, text, Format::Toml),
                false => SyntaxError { message: message.to_owned(), help: None, span },
            }
        })
        .collect();
    let root = Node::new(table(document.get_ref(), &mut errors), document.span());
    if errors.is_empty() { Ok(root) } else { Err(errors) }
}

fn table(table: &DeTable<'_>, errors: &mut Vec<SyntaxError>) -> Value {
    let mut entries: Vec<_> = table
        .iter()
        .map(|(key, value)| Entry {
            key: key.get_ref().clone().into_owned(),
            key_span: key.span(),
            value: node(value, errors),
        })
        .collect();
    entries.sort_by_key(|entry| entry.key_span.start);
    Value::Table(entries)
}

/// Converts a parsed TOML value to a document node. The TOML parser already limits the nesting depth.
fn node(value: &Spanned<DeValue<'_>>, errors: &mut Vec<SyntaxError>) -> Node {
    let span = value.span();
    let value = match value.get_ref() {
        DeValue::String(text) => Value::Text(text.clone().into_owned()),
        DeValue::Integer(number) => match i64::from_str_radix(number.as_str(), number.radix()) {
            Ok(number) => Value::Integer(number),
            Err(_) => {
                let message = format!("number `{number}` is too large");
                errors.push(SyntaxError { message, help: None, span: span.clone() });
                Value::Null
            }
        },
        DeValue::Float(number) => Value::Float(number.as_str().parse().unwrap_or(f64::NAN)),
        DeValue::Boolean(flag) => Value::Bool(*flag),
        DeValue::Datetime(_) => Value::Date,
        DeValue::Array(items) => Value::List(items.iter().map(|item| node(item, errors)).collect()),
        DeValue::Table(inner) => table(inner, errors),
    };
    Node::new(value, span)
}
