//! Translates PCRE patterns to the dialect of the `regex` crate, which routes use.

use std::rc::Rc;

use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::hir::{Look, literal::Extractor};

use super::encoding::encode_pattern;

#[derive(Clone, Debug)]
pub(super) struct Pattern(Rc<Compiled>);

#[derive(Debug)]
struct Compiled {
    regex: Regex,
    /// Every matching text starts with one of these.
    prefixes: Vec<String>,
    is_anchored: bool,
    is_anchored_at_end: bool,
}

impl Pattern {
    /// Returns `None` for what only PCRE has, such as most lookarounds and backreferences.
    pub(super) fn from_pcre(pcre: &str, operator: &str) -> Option<Self> {
        Self::new(&translate(pcre, operator))
    }

    /// Like [`Self::from_pcre`] for a path, which nginx matches decoded and a route matches percent-encoded.
    pub(super) fn for_path(pcre: &str, operator: &str) -> Option<Self> {
        Self::new(&encode_pattern(&translate(pcre, operator))?)
    }

    /// Like [`split_exception`] for a path.
    pub(super) fn with_exception(pcre: &str, operator: &str) -> Option<(Self, Self)> {
        let (pattern, exception) = split_exception(pcre)?;
        Self::for_path(&pattern, operator).zip(Self::for_path(&exception, operator))
    }

    /// Returns a pattern that matches at least the paths that an untranslatable one does.
    pub(super) fn superset(pcre: &str, operator: &str) -> Option<Self> {
        let optional = |text: String, start: &&str| text.replace(start, "(?:|");
        let pcre = pcre.replace("\\b", "").replace("\\B", "");
        Self::for_path(&["(?!", "(?=", "(?<!", "(?<="].iter().fold(pcre, optional), operator)
    }

    pub(super) fn new(source: &str) -> Option<Self> {
        let regex = RegexBuilder::new(source).unicode(false).size_limit(1 << 20).build().ok()?;
        let hir = regex_syntax::ParserBuilder::new().unicode(false).utf8(false).build().parse(source).ok()?;
        let is_anchored = hir.properties().look_set_prefix().contains(Look::Start);
        let is_anchored_at_end = hir.properties().look_set_suffix().contains(Look::End);
        let literals = Extractor::new().extract(&hir);
        let prefixes = match literals.literals().filter(|_| is_anchored) {
            Some(literals) => {
                literals.iter().map(|one| String::from_utf8_lossy(one.as_bytes()).into()).collect()
            }
            None => vec![String::new()],
        };
        Some(Self(Rc::new(Compiled { regex, prefixes, is_anchored, is_anchored_at_end })))
    }

    pub(super) fn regex(&self) -> &Regex {
        &self.0.regex
    }

    pub(super) fn source(&self) -> &str {
        self.0.regex.as_str()
    }

    pub(super) fn prefixes(&self) -> &[String] {
        &self.0.prefixes
    }

    /// Returns the source without its flags and its anchors.
    pub(super) fn core(&self) -> &str {
        let source = self.source().trim_start_matches("(?i)");
        let source = source.strip_prefix('^').unwrap_or(source);
        source.strip_suffix('$').filter(|rest| rest.ends_with(['*', ')'])).unwrap_or(source)
    }

    /// Returns the plain text of a pattern that consists of `^`, that text and `group`.
    pub(super) fn literal_before(&self, group: &str) -> Option<String> {
        let escaped = self.core().strip_suffix(group).filter(|_| self.source().starts_with('^'))?;
        Some(escaped.replace('\\', "")).filter(|text| escape(text) == escaped)
    }

    /// Returns the prefix if the pattern matches all texts that have it, as `^/a/(.*)` does.
    pub(super) fn as_prefix(&self) -> Option<String> {
        self.literal_before("(.*)").or_else(|| Some(self.literal_before("(/.*)")? + "/"))
    }

    /// Whether a match ends the text and has no slash, as with `\.php$`.
    pub(super) fn is_within_last_segment(&self) -> bool {
        let source = self.source().replace("\\.", "");
        !self.0.is_anchored && self.0.is_anchored_at_end && !source.contains(['/', '.', '^', '\\'])
    }

    /// Whether it only tests that a path other than `/` ends with a slash.
    pub(super) fn is_trailing_slash(&self) -> bool {
        ["/(.*)/$", "(.*)/$", "(.+)/$"].contains(&self.core())
    }

    /// Returns the number of the group in a final `/(.*)`, if every match has it.
    pub(super) fn rest_group(&self) -> Option<usize> {
        // What precedes it is a pattern by itself unless the group is nested, and a `|` outside groups makes it optional.
        let before = self.core().strip_suffix("/(.*)")?;
        let mut parser = regex_syntax::ast::parse::Parser::new();
        let is_sequence = !matches!(parser.parse(before).ok()?, regex_syntax::ast::Ast::Alternation(_));
        is_sequence.then(|| self.regex().captures_len() - 1)
    }

    pub(super) fn matches_every_path(&self) -> bool {
        ["", "/", ".", ".*", ".+", "(.*)", "(.+)", "/.*", "/(.*)", "(/.*)"].contains(&self.core())
    }

    /// Returns a source that matches the whole text: nginx's `rewrite` replaces all of it, and a route only the match.
    pub(super) fn whole(&self) -> String {
        match (self.0.is_anchored, self.0.is_anchored_at_end) {
            (true, true) => self.source().to_owned(),
            (true, false) => format!("(?:{}).*", self.source()),
            (false, _) => format!("^.*?(?:{}).*", self.source()),
        }
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.source() == other.source()
    }
}

/// Splits `^/text(?!a)b` into `^/textb` and the exception `^/text(?:a)`.
pub(super) fn split_exception(pcre: &str) -> Option<(String, String)> {
    let (start, rest) = pcre.split_once("(?!")?;
    let is_fixed = start
        .strip_prefix('^')?
        .replace("\\.", "")
        .replace("\\/", "")
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/-_".contains(c));
    // The lookahead ends at the first parenthesis that leaves two valid patterns.
    let (sources, pattern, exception) = rest.match_indices(')').find_map(|(end, _)| {
        let sources = (format!("{start}{}", &rest[end + 1..]), format!("{start}(?:{})", &rest[..end]));
        let (pattern, exception) =
            Pattern::from_pcre(&sources.0, "~").zip(Pattern::from_pcre(&sources.1, "~"))?;
        Some((sources, pattern, exception))
    })?;
    // Groups inside the lookahead would shift the numbers of the later ones.
    let keeps_groups = exception.regex().captures_len() == 1 || pattern.regex().captures_len() == 1;
    (is_fixed && keeps_groups && pattern.0.is_anchored).then_some(sources)
}

fn translate(pcre: &str, operator: &str) -> String {
    let flags = if operator.ends_with('*') { "(?i)" } else { "" };
    let source = escape_literals(pcre);
    format!("{flags}{}", expand_negative_lookahead(&source).unwrap_or(source))
}

pub(super) fn encode_path(path: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"#?<>`".contains(&byte);
    path.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}

/// Like `regex::escape`, but leaves the characters that are special only in a class.
pub(super) fn escape(text: &str) -> String {
    text.chars()
        .map(|c| if "-&~#".contains(c) { c.to_string() } else { regex::escape(&c.to_string()) })
        .collect()
}

/// Escapes what PCRE reads as a literal and the `regex` crate as syntax, and the reverse.
fn escape_literals(pcre: &str) -> String {
    let (mut out, mut in_class, mut rest) = (String::new(), false, pcre);
    while let Some(c) = rest.chars().next() {
        let mut length = c.len_utf8();
        let is_repetition = || {
            let counts = rest[1..].split_once('}').map_or("", |(counts, _)| counts);
            counts.starts_with(|c: char| c.is_ascii_digit())
                && counts.chars().all(|c| c.is_ascii_digit() || c == ',')
        };
        match c {
            '\\' => {
                let escaped = rest[1..].chars().next();
                length += escaped.map_or(0, char::len_utf8);
                match escaped {
                    Some(c @ ('/' | '<' | '>')) => out.push(c),
                    Some('Z') => out.push('$'),
                    _ => out.push_str(&rest[..length]),
                }
            }
            '[' if in_class && rest.starts_with("[:") => {
                length = rest.find(":]").map_or(1, |end| end + 2);
                out.push_str(&rest[..length]);
            }
            '[' | '&' | '~' if in_class => out.extend(['\\', c]),
            '{' if !in_class && !is_repetition() => out.push_str("\\{"),
            _ => {
                in_class = c == '[' || (in_class && (c != ']' || out.ends_with('[') || out.ends_with("[^")));
                out.push(c);
            }
        }
        rest = &rest[length..];
    }
    out
}

/// Rewrites a final `(?!a|b)` of plain words, as in `/\.(?!well-known).*`, to the texts that start with none of them.
fn expand_negative_lookahead(source: &str) -> Option<String> {
    let (before, rest) = source.split_once("(?!")?;
    let (words, after) = rest.split_once(')')?;
    let is_plain = words
        .replace("\\.", "")
        .replace("\\-", "")
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "|/_-".contains(c));
    let words = words.replace('\\', "");
    let words: Vec<&str> = words.split('|').collect();
    let is_short = words.iter().all(|word| (1..=64).contains(&word.len()));
    (is_plain && is_short && ["", ".*", ".*$"].contains(&after))
        .then(|| format!("{before}{}", none_of(&words)))
}

fn none_of(words: &[&str]) -> String {
    let mut firsts: Vec<&str> = words.iter().map(|word| &word[..1]).collect();
    firsts.sort_unstable();
    firsts.dedup();
    let continued = firsts.iter().filter(|first| !words.contains(first)).map(|first| {
        let rests: Vec<_> = words.iter().filter_map(|word| word.strip_prefix(first)).collect();
        format!("|{}{}", escape(first), none_of(&rests))
    });
    format!("(?:$|[^{}]{})", regex::escape(&firsts.concat()), continued.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_translated_pattern_matches_what_pcre_does() {
        for (pcre, operator, matching, other) in [
            (r"\.PNG$", "~*", "/a.png", "/a.png/b"),
            (r"^\/a{b}[[x]\Z", "~", "/a{b}[", "/ab["),
            (r"^/(?<n>[[:digit:]]{2,})$", "~", "/12", "/1"),
            (r"/@a\+#", "~", "/@a+%23", "/@a"),
            ("^/my café", "~", "/my%20caf%C3%A9", "/my"),
            (r"/\.(?!well-known).*", "~", "/.well-known/.git", "/.well-known/a"),
            (r"/\.(?!well-known).*", "~", "/.well", "/a"),
            ("^/(?!api/|app)", "~", "/api", "/apple"),
        ] {
            let pattern = Pattern::for_path(pcre, operator).unwrap();
            let results = [matching, other].map(|path| pattern.regex().is_match(path.as_bytes()));
            assert_eq!(results, [true, false], "{pcre}");
        }
    }

    #[test]
    fn an_untranslatable_pattern_has_a_superset() {
        let pcre = r"^/a/\w+(?<!b)\.php$";
        assert_eq!(Pattern::for_path(pcre, "~"), None);
        let superset = Pattern::superset(pcre, "~").unwrap();
        assert_eq!(
            ["/a/c.php", "/c.php"].map(|path| superset.regex().is_match(path.as_bytes())),
            [true, false]
        );
    }
}
