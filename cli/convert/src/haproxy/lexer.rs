//! Splits a line into words, with the quoting, escapes and variables of HAProxy's manual (sections 2.2 and 2.3).

use std::{collections::BTreeMap, iter::Peekable, str::CharIndices};

use crate::{Position, SourceError};

/// Variables can refer to each other, so each `setenv` could otherwise double the length.
const WORD_BYTES_MAX: usize = 64 << 10;

/// The variables whose state the configuration itself decides; `None` = unset.
pub(super) type Environment = BTreeMap<String, Option<String>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) position: Position,
    /// As written, without the comment.
    pub(super) text: String,
    pub(super) words: Vec<String>,
    /// A variable that the line depends on, and whose value is unknown.
    pub(super) unknown_variable: Option<String>,
}

impl Line {
    pub(super) fn parse(
        position: Position,
        text: &str,
        environment: &Environment,
    ) -> Result<Self, SourceError> {
        let mut line = Self { position, text: text.to_owned(), words: Vec::new(), unknown_variable: None };
        let (mut chars, mut word, mut quote) = (text.char_indices().peekable(), None::<String>, None);
        while let Some((at, c)) = chars.next() {
            match (quote, c) {
                (None, '#') => {
                    line.text.truncate(at);
                    break;
                }
                (None, ' ' | '\t') => line.words.extend(word.take()),
                (None, '"' | '\'') => {
                    quote = Some(c);
                    word.get_or_insert_default();
                }
                (Some(open), _) if c == open => quote = None,
                (None | Some('"'), '\\') => word.get_or_insert_default().push(unescape(&mut chars, quote)),
                (Some('"'), '$') if chars.peek().is_some_and(|(_, c)| *c == '{' || is_name_char(*c)) => {
                    let word = word.get_or_insert_default();
                    match expand(&mut chars, environment) {
                        Ok(value) => word.push_str(&value),
                        Err(name) => line.unknown_variable = Some(name),
                    }
                    if word.len() > WORD_BYTES_MAX {
                        return Err(SourceError::new(&line.position, "variables expand to more than 64 KiB"));
                    }
                }
                _ => word.get_or_insert_default().push(c),
            }
        }
        if quote.is_some() {
            return Err(SourceError::new(&line.position, "a quote is not closed"));
        }
        line.words.extend(word);
        line.text = line.text.split_whitespace().collect::<Vec<_>>().join(" ");
        Ok(line)
    }

    /// Returns the word at an index, or the empty string.
    pub(super) fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// Returns the words after a keyword such as `timeout connect`, if the line begins with it.
    pub(super) fn after(&self, keyword: &str) -> Option<Vec<&str>> {
        let mut words = self.words.iter().map(String::as_str);
        keyword.split(' ').all(|part| words.next() == Some(part)).then(|| words.collect())
    }

    pub(super) fn is(&self, keyword: &str) -> bool {
        keyword.split(' ').enumerate().all(|(index, part)| self.word(index) == part)
    }

    /// Returns a comment that says where something in the specs comes from.
    pub(super) fn origin(&self) -> String {
        format!("{}: {}", self.position, self.text)
    }
}

/// An unknown escape keeps its backslash, which is how regular expressions get theirs.
fn unescape(chars: &mut Peekable<CharIndices<'_>>, quote: Option<char>) -> char {
    let ahead: String = chars.clone().take(3).map(|(_, c)| c).collect();
    let (c, length) = match ahead.chars().next() {
        Some(c @ (' ' | '#' | '\\' | '\'' | '"')) => (c, 1),
        Some('$') if quote.is_some() => ('$', 1),
        Some('n') => ('\n', 1),
        Some('r') => ('\r', 1),
        Some('t') => ('\t', 1),
        Some('x') => match ahead.get(1..3).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => (char::from(byte), 3),
            None => return '\\',
        },
        _ => return '\\',
    };
    chars.nth(length - 1);
    c
}

/// Expands `NAME`, `{NAME}` or `{NAME-default}`. The error is the name of an unknown variable.
fn expand(chars: &mut Peekable<CharIndices<'_>>, environment: &Environment) -> Result<String, String> {
    let reference: String = match chars.next_if(|(_, c)| *c == '{') {
        Some(_) => chars.map(|(_, c)| c).take_while(|c| *c != '}').collect(),
        None => std::iter::from_fn(|| chars.next_if(|(_, c)| is_name_char(*c))).map(|(_, c)| c).collect(),
    };
    let (name, default) = reference.split_once('-').map_or((&*reference, None), |(a, b)| (a, Some(b)));
    match environment.get(name) {
        Some(value) => Ok(value.as_deref().or(default).unwrap_or_default().to_owned()),
        None => Err(name.to_owned()),
    }
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Line, SourceError> {
        let environment = [("A".to_owned(), Some("1 2".to_owned())), ("OFF".to_owned(), None)].into();
        Line::parse(Position { file: "f".into(), line: 1 }, text, &environment)
    }

    #[test]
    fn words_are_split_as_haproxy_splits_them() {
        for (text, words) in [
            ("\ta  b#c", &["a", "b"][..]),
            (r#"a\ b "c # d"e '' \#"#, &["a b", "c # de", "", "#"]),
            (r#"PING\r\n '\r' "\x41\"""#, &["PING\r\n", r"\r", "A\""]),
            (r"^/a\.b\\ \1 \xZ", &[r"^/a\.b\", r"\1", r"\xZ"]),
            (r#""$A:${A}" $A '$A' "\$A" "${OFF-x}" "^a$""#, &["1 2:1 2", "$A", "$A", "$A", "x", "^a$"]),
        ] {
            assert_eq!(parse(text).unwrap().words, words, "{text}");
        }
    }

    #[test]
    fn unknown_variables_and_open_quotes_are_reported() {
        assert_eq!(parse(r#"bind ":${PORT-80}""#).unwrap().unknown_variable.as_deref(), Some("PORT"));
        assert_eq!(parse("a 'b").unwrap_err().to_string(), "f:1: a quote is not closed");
    }
}
