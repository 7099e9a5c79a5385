//! User-facing diagnostics for spec files: error codes, messages and source locations.

use std::{collections::HashSet, ops::Range};

use crate::{
    decode::{DecodeError, DecodeErrorKind},
    document::SyntaxError,
    suggestions,
    validate::Violation,
};

/// An error in a spec file, with its source location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    /// The diagnostic's error code, of the form `E01xx`; see [`explain`].
    pub code: &'static str,
    pub message: String,
    pub help: Option<String>,
    /// Byte range of the error in the source text.
    pub span: Option<Range<usize>>,
    /// Line number of the error in the source text, counted from 1.
    pub line: usize,
    /// Column of the error in its source line, in characters, counted from 1.
    pub column: usize,
}

/// A diagnostic about a spec file, located by a byte range that has not been converted to a line and column yet.
#[derive(Debug)]
pub(crate) struct Finding {
    pub(crate) span: Range<usize>,
    pub(crate) code: &'static str,
    pub(crate) message: String,
    pub(crate) help: Option<String>,
}

pub(crate) const SYNTAX: &str = "E0101";
pub(crate) const UNKNOWN_FIELD: &str = "E0102";
pub(crate) const NOT_SUPPORTED: &str = "E0103";
pub(crate) const MISSING: &str = "E0104";
pub(crate) const WRONG_TYPE: &str = "E0105";
pub(crate) const WRONG_VALUE: &str = "E0106";
pub(crate) const WRONG_VERSION: &str = "E0107";
pub(crate) const OUT_OF_RANGE: &str = "E0110";
pub(crate) const DUPLICATE: &str = "E0111";
pub(crate) const UNKNOWN_NAME: &str = "E0112";
pub(crate) const CONTRADICTION: &str = "E0113";
pub(crate) const TOO_LARGE: &str = "E0114";
/// The code of the errors about the order of routes.
pub const ROUTE_ORDER: &str = "E0115";

const EXPLANATIONS: [(&str, &str); 13] = [
    (SYNTAX, "The file is not valid TOML, YAML or JSON at the location shown, so none of it was read."),
    (
        UNKNOWN_FIELD,
        "The spec has an unknown field. It is rejected rather than ignored, since a misspelt limit would have no effect.",
    ),
    (
        NOT_SUPPORTED,
        "The spec language has this field or value, but this version does not support it. It is rejected so \
         that it is not silently ignored.",
    ),
    (MISSING, "A required field is missing, or a list that must not be empty is empty."),
    (WRONG_TYPE, "The value has the wrong type, such as a number where a list is expected."),
    (
        WRONG_VALUE,
        "The value has the right type but is invalid, such as a duration without a unit, an address without \
         a port, or a name that is not a DNS label.",
    ),
    (
        WRONG_VERSION,
        "`version` at the top of the file is the version of the spec language; only version 1 is supported.",
    ),
    (OUT_OF_RANGE, "The value is outside the range given in the message."),
    (DUPLICATE, "Two apps or routes have the same name, or two listeners use the same port on one address."),
    (UNKNOWN_NAME, "The spec refers to a name that it does not define, such as a pool."),
    (CONTRADICTION, "Two settings are valid on their own but conflict with each other."),
    (TOO_LARGE, "The spec exceeds a size limit, such as 1 MiB in total or 10,000 targets."),
    (
        ROUTE_ORDER,
        "Only the first matching route applies, and an earlier route takes requests that a later one was written for: \
         all of them, or some that it guards. Put the later route first, or name it in the earlier one's `exempt_from`.",
    ),
];

/// Explains a diagnostic's error code in a sentence or two; `None` if there is no such code.
pub fn explain(code: &str) -> Option<&'static str> {
    EXPLANATIONS.iter().find(|(known, _)| *known == code).map(|(_, text)| *text)
}

/// Sorts the errors by source position and turns them into diagnostics with line and column, in a single pass over the
/// text.
pub(crate) fn to_diagnostics(text: &str, mut findings: Vec<Finding>) -> Vec<Diagnostic> {
    findings.sort_by_key(|finding| finding.span.start);
    // A wrong value is found again in each table that inherits it.
    let mut seen = HashSet::new();
    findings.retain(|finding| seen.insert((finding.span.clone(), finding.message.clone())));
    let (mut at, mut line, mut column) = (0, 1, 1);
    let locate = |Finding { span, code, message, help }: Finding| {
        let between = &text[at..span.start];
        match between.rfind('\n') {
            Some(newline) => {
                line += between.matches('\n').count();
                column = between[newline + 1..].chars().count() + 1;
            }
            None => column += between.chars().count(),
        }
        at = span.start;
        Diagnostic { code, message, help, span: Some(span), line, column }
    };
    findings.into_iter().map(locate).collect()
}

impl Finding {
    pub(crate) fn syntax(error: SyntaxError) -> Self {
        Self { span: error.span, code: SYNTAX, message: error.message, help: error.help }
    }

    pub(crate) fn violation(span: Range<usize>, violation: Violation) -> Self {
        Self { span, code: violation.code, message: violation.message, help: violation.help }
    }

    pub(crate) fn decode_error(text: &str, error: DecodeError) -> Self {
        let span = error.span.unwrap_or(0..0);
        let (code, message, help) = match error.kind {
            DecodeErrorKind::UnknownField { table, field, expected } => {
                let help = suggestions::for_unknown_field(&table, &field, expected);
                (UNKNOWN_FIELD, format!("unknown field `{field}`"), Some(help))
            }
            DecodeErrorKind::UnknownKeyword { word, expected } => (
                WRONG_VALUE,
                format!("unknown value `{word}`"),
                Some(suggestions::for_unknown_keyword(&word, expected)),
            ),
            DecodeErrorKind::Missing(field) => (MISSING, format!("missing field `{field}`"), None),
            DecodeErrorKind::WrongType { found, expected } => {
                let help = suggestions::for_wrong_type(&text[span.clone()], &found, &expected);
                (WRONG_TYPE, format!("expected {expected}, found {found}"), help)
            }
            DecodeErrorKind::WrongValue(message) => (WRONG_VALUE, message, None),
        };
        Self { span, code, message, help }
    }
}
