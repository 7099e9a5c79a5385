//! The parts of a request that ACLs read, and the text patterns that they are compared with.

use regex_syntax::ast::{self, AssertionKind, Ast};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Path,
    Method,
    /// The host in lower case and without its port.
    Host,
    /// The `Host` header and the path.
    Base,
    /// Any of the comma-separated values of a header, as `hdr` reads it.
    HeaderValue(String),
    /// A whole header, as `fhdr` reads it.
    Header(String),
    Cookie(String),
    Parameter(String),
    /// The name of any query parameter.
    ParameterName,
    /// The server name in a ClientHello that is passed through.
    PassedSni,
    /// The server name of a TLS connection that the proxy terminates.
    TerminatedSni,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Exact,
    Prefix,
    Suffix,
    Substring,
    Regex,
    /// The subject exists.
    Found,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pattern {
    pub(super) kind: Kind,
    pub(super) text: String,
    pub(super) ignores_case: bool,
}

impl Subject {
    pub(super) fn is_single_valued(&self) -> bool {
        matches!(self, Self::Path | Self::Method | Self::Host | Self::Base)
    }

    pub(super) fn header(&self) -> Option<&str> {
        match self {
            Self::Host | Self::Base => Some("host"),
            Self::Cookie(_) => Some("cookie"),
            Self::HeaderValue(name) | Self::Header(name) => Some(name),
            Self::Path
            | Self::Method
            | Self::Parameter(_)
            | Self::ParameterName
            | Self::PassedSni
            | Self::TerminatedSni => None,
        }
    }
}

impl Pattern {
    pub(super) fn new(kind: Kind, text: &str) -> Self {
        Self { kind, text: text.to_owned(), ignores_case: false }
    }

    /// Whether this certainly matches whatever `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let (own, theirs) = self.texts(other);
        let is_wider = match (self.kind, other.kind) {
            (Kind::Exact, Kind::Exact) => own == theirs,
            (Kind::Prefix, Kind::Exact | Kind::Prefix) => theirs.starts_with(&own),
            (Kind::Suffix, Kind::Exact | Kind::Suffix) => theirs.ends_with(&own),
            _ => false,
        };
        self == other || self.kind == Kind::Found || is_wider && (self.ignores_case || !other.ignores_case)
    }

    /// Whether certainly no text matches both.
    pub(super) fn excludes(&self, other: &Self) -> bool {
        let (own, theirs) = self.texts(other);
        match (self.kind, other.kind) {
            (Kind::Exact, Kind::Exact) => own != theirs,
            (Kind::Exact, Kind::Prefix) => !own.starts_with(&theirs),
            (Kind::Exact, Kind::Suffix) => !own.ends_with(&theirs),
            (Kind::Prefix | Kind::Suffix, Kind::Exact) => other.excludes(self),
            (Kind::Prefix, Kind::Prefix) => !own.starts_with(&theirs) && !theirs.starts_with(&own),
            _ => false,
        }
    }

    fn texts(&self, other: &Self) -> (String, String) {
        match self.ignores_case || other.ignores_case {
            true => (self.text.to_ascii_lowercase(), other.text.to_ascii_lowercase()),
            false => (self.text.clone(), other.text.clone()),
        }
    }
}

/// Returns one regular expression that matches where any of the patterns does, in the text that holds the subject.
pub(super) fn to_regex(subject: &Subject, patterns: &[Pattern]) -> String {
    let (start, inside, end) = match subject {
        Subject::HeaderValue(_) => (r"(^|,)\s*".to_owned(), "", r"\s*(,|$)"),
        Subject::Cookie(name) => {
            (format!(r"(^|[;,])\s*(?-i:{})\s*=\s*", escape(name)), "[^;]*", r"\s*([;,]|$)")
        }
        _ => ("^".to_owned(), "", "$"),
    };
    let anywhere = if inside.is_empty() { String::new() } else { format!("{start}{inside}") };
    let ignores_case = patterns.iter().all(|pattern| pattern.ignores_case);
    let groups = patterns
        .chunk_by(|a, b| a.kind == b.kind && a.kind != Kind::Regex && a.ignores_case == b.ignores_case);
    let alternatives = groups.map(|group| {
        let texts: Vec<_> = group.iter().map(|pattern| escape(&pattern.text)).collect();
        let text = if let [only] = &texts[..] { only.clone() } else { format!("({})", texts.join("|")) };
        let regex = match group[0].kind {
            Kind::Exact => format!("{start}{text}{end}"),
            Kind::Prefix => format!("{start}{text}"),
            Kind::Suffix => format!("{anywhere}{text}{end}"),
            Kind::Substring => format!("{anywhere}{text}"),
            // HAProxy does not find a cookie whose `=` ends the header.
            Kind::Found if matches!(subject, Subject::Cookie(_)) => format!("{start}."),
            Kind::Found => start.clone(),
            Kind::Regex => group[0].text.clone(),
        };
        let has_flags = regex.contains("(?i)") && patterns.len() > 1;
        match group[0].ignores_case && !ignores_case {
            true => format!("(?i:{regex})"),
            false if has_flags => format!("(?:{regex})"),
            false => regex,
        }
    });
    format!("{}{}", if ignores_case { "(?i)" } else { "" }, alternatives.collect::<Vec<_>>().join("|"))
}

/// Escapes less than `regex::escape`, which also escapes the `-` of most paths.
pub(super) fn escape(text: &str) -> String {
    text.chars().flat_map(|c| r"\.+*?()|[]{}^$".contains(c).then_some('\\').into_iter().chain([c])).collect()
}

/// Whether the proxy can compile a PCRE, and reads it the same way. It has no look-around and no backreferences.
pub(super) fn is_supported_regex(regex: &str) -> bool {
    regex::bytes::RegexBuilder::new(regex).unicode(false).size_limit(128 << 10).build().is_ok()
        && ast::parse::Parser::new().parse(regex).is_ok_and(|ast| ast::visit(&ast, SameInPcre).is_ok())
}

/// Fails on syntax that is literal text in PCRE: `&&`, `--`, `~~` and `[` in a class, `\<` and `\>`.
struct SameInPcre;

impl ast::Visitor for SameInPcre {
    type Output = ();
    type Err = ();

    fn finish(self) -> Result<(), ()> {
        Ok(())
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), ()> {
        let angles = [AssertionKind::WordBoundaryStartAngle, AssertionKind::WordBoundaryEndAngle];
        if matches!(ast, Ast::Assertion(it) if angles.contains(&it.kind)) { Err(()) } else { Ok(()) }
    }

    fn visit_class_set_item_pre(&mut self, item: &ast::ClassSetItem) -> Result<(), ()> {
        if matches!(item, ast::ClassSetItem::Bracketed(_)) { Err(()) } else { Ok(()) }
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ast::ClassSetBinaryOp) -> Result<(), ()> {
        Err(())
    }
}
