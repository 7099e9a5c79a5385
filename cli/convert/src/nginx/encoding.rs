//! Makes a pattern for a decoded path, which nginx matches, fit the percent-encoded one that a route matches.

use std::{collections::BTreeMap, ops::Range};

use regex_syntax::{
    ast::{AssertionKind, Ast, RepetitionKind, parse::Parser},
    hir::{Class, HirKind},
};

/// Returns `None` if the pattern is invalid, or tests for a word boundary that an escape's digits would hide.
pub(super) fn encode_pattern(source: &str) -> Option<String> {
    let mut encoder = Encoder { source, edits: Vec::new() };
    encoder.visit(&Parser::new().parse(source).ok()?, Edges { is_first: true, is_last: true })?;
    let mut encoded = source.to_owned();
    for (range, text) in encoder.edits.into_iter().rev() {
        encoded.replace_range(range, &text);
    }
    Some(encoded)
}

/// An expression with `%`, `;` or `#` is true if it is for any spelling of the path, which would let a client evade a
/// negated pattern. This writes them as codes.
pub(super) fn for_normalised_path(source: &str) -> String {
    let (mut written, mut chars) = (String::new(), source.chars());
    while let Some(first) = chars.next() {
        let escaped = (first == '\\').then(|| chars.next()).flatten();
        match escaped.unwrap_or(first) {
            c @ ('%' | ';' | '#') => written.push_str(&format!("\\x{:X}", u32::from(c))),
            _ => written.extend([first].into_iter().chain(escaped)),
        }
    }
    written
}

/// Whether a normalised path never has the byte as an escape (RFC 3986 §2.3).
pub(super) fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

pub(super) fn decode_path(path: &str) -> String {
    let mut parts = path.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => bytes.extend([byte].into_iter().chain(part[2..].bytes())),
            None => bytes.extend("%".bytes().chain(part.bytes())),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

struct Encoder<'a> {
    source: &'a str,
    /// In the order of the source.
    edits: Vec<(Range<usize>, String)>,
}

/// Where nothing constrains the text beside a wildcard, it need not match a whole escape.
#[derive(Clone, Copy, Default)]
struct Edges {
    is_first: bool,
    is_last: bool,
}

impl Encoder<'_> {
    /// Returns whether the match may be empty or contain an escape.
    fn visit(&mut self, ast: &Ast, edges: Edges) -> Option<bool> {
        match ast {
            Ast::Empty(_) | Ast::Flags(_) => Some(true),
            Ast::Assertion(assertion) => (!is_word_boundary(&assertion.kind)).then_some(false),
            Ast::Literal(literal) if literal.c == '/' || u8::try_from(literal.c).is_ok_and(is_unreserved) => {
                Some(false)
            }
            Ast::Literal(_)
            | Ast::Dot(_)
            | Ast::ClassUnicode(_)
            | Ast::ClassPerl(_)
            | Ast::ClassBracketed(_) => self.atom(ast, edges),
            Ast::Repetition(repetition) => {
                let kind = &repetition.op.kind;
                let is_open = matches!(kind, RepetitionKind::ZeroOrMore | RepetitionKind::OneOrMore)
                    && !matches!(*repetition.ast, Ast::Group(_));
                let is_encoded =
                    self.visit(&repetition.ast, Edges { is_first: is_open, is_last: is_open })?;
                Some(is_encoded || *kind != RepetitionKind::OneOrMore)
            }
            Ast::Group(group) => {
                self.visit(&group.ast, if group.is_capturing() { Edges::default() } else { edges })
            }
            Ast::Alternation(alternation) => {
                alternation.asts.iter().try_fold(false, |any, ast| Some(self.visit(ast, edges)? || any))
            }
            Ast::Concat(concat) => {
                let (mut is_first, mut follows_escape) = (edges.is_first, true);
                for (index, ast) in concat.asts.iter().enumerate() {
                    if matches!(ast, Ast::Assertion(it) if is_word_boundary(&it.kind) && !follows_escape) {
                        continue;
                    }
                    let is_last = edges.is_last && index + 1 == concat.asts.len();
                    follows_escape = self.visit(ast, Edges { is_first, is_last })?;
                    is_first &= matches!(ast, Ast::Flags(_));
                }
                Some(follows_escape)
            }
        }
    }

    fn atom(&mut self, ast: &Ast, edges: Edges) -> Option<bool> {
        let range = ast.span().start.offset..ast.span().end.offset;
        let text = &self.source[range.clone()];
        if matches!(ast, Ast::Literal(_)) && !text.is_ascii() {
            let escapes: String =
                text.trim_start_matches('\\').bytes().map(|byte| format!("%{byte:02X}")).collect();
            self.edits.push((range, format!("(?:{escapes})")));
            return Some(true);
        }
        let bytes = bytes_of(text)?;
        if bytes.iter().all(|&byte| is_unreserved(byte)) {
            return Some(false);
        }
        // At the start, it must match the last digit of an escape; at the end, only the `%`.
        let is_optional = |byte: u8| {
            b"/\n".contains(&byte) || (is_unreserved(byte) && !(edges.is_first && byte.is_ascii_hexdigit()))
        };
        let is_wildcard = (0..=u8::MAX).all(|byte| is_optional(byte) || bytes.contains(&byte));
        if is_wildcard && (edges.is_first || edges.is_last) {
            return Some(true);
        }
        let plain = match text {
            _ if !bytes.iter().any(|byte| byte.is_ascii_graphic() && !b"%#?".contains(byte)) => String::new(),
            "." => "[^%]|".to_owned(),
            _ if bytes.contains(&b'%') => format!("[{text}--%]|"),
            _ => format!("{text}|"),
        };
        self.edits.push((range, format!("(?:{plain}{})", escapes(&bytes))));
        Some(true)
    }
}

fn is_word_boundary(kind: &AssertionKind) -> bool {
    use AssertionKind::{EndLine, EndText, StartLine, StartText};
    !matches!(kind, StartLine | EndLine | StartText | EndText)
}

/// Returns the bytes that a class or a single character matches.
fn bytes_of(atom: &str) -> Option<Vec<u8>> {
    let hir = regex_syntax::ParserBuilder::new().unicode(false).utf8(false).build().parse(atom).ok()?;
    match hir.kind() {
        HirKind::Literal(literal) => Some(literal.0.to_vec()),
        HirKind::Class(Class::Bytes(class)) => {
            Some(class.iter().flat_map(|it| it.start()..=it.end()).collect())
        }
        _ => None,
    }
}

/// Returns alternatives such as `%2[0B]|%40`.
fn escapes(bytes: &[u8]) -> String {
    let mut rows: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    for row in bytes.chunk_by(|a, b| a >> 4 == b >> 4) {
        let needed = row.iter().filter(|&&byte| row.len() == 16 || !is_unreserved(byte));
        rows.entry(needed.map(|byte| byte & 15).collect()).or_default().push(row[0] >> 4);
    }
    let class = |digits: &[u8]| match digits {
        [digit] => format!("{digit:X}"),
        _ if digits.len() == 16 => "[0-9A-F]".to_owned(),
        _ => format!("[{}]", digits.iter().map(|digit| format!("{digit:X}")).collect::<String>()),
    };
    let rows = rows.iter().filter(|(low, _)| !low.is_empty());
    Vec::from_iter(rows.map(|(low, high)| format!("%{}{}", class(high), class(low)))).join("|")
}
