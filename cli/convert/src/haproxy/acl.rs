//! Parses ACLs and the `if` and `unless` of rules into conditions. What cannot be converted becomes an unknown test.

use super::{
    condition::{Condition, Test},
    config::Section,
    context::Context,
    edits,
    lexer::Line,
    pattern::{self, Kind, Pattern, Subject},
    trust, units,
};

const MATCH_SUFFIXES: [&str; 7] = ["beg", "end", "sub", "reg", "dir", "dom", "len"];

/// An ACL without its name.
#[derive(Default)]
struct Acl<'w> {
    fetch: &'w str,
    argument: &'w str,
    converters: Vec<&'w str>,
    /// The value of `-m`, or the suffix of the fetch.
    method: Option<&'w str>,
    /// The index of the first value that ignores case. `-i` does not apply to the files before it.
    ignores_case_from: Option<usize>,
    values: Vec<String>,
}

/// Splits a rule into the words of its action and its condition.
pub(super) fn split<'a, 'w>(
    cx: &mut Context<'a>,
    proxy: &'a Section,
    line: &Line,
    words: &'w [&'w str],
) -> (&'w [&'w str], Condition) {
    let Some(at) = words.iter().position(|word| ["if", "unless"].contains(word)) else {
        return (words, Condition::ALWAYS);
    };
    let (mut alternatives, mut terms, mut is_negated) = (Vec::new(), Vec::new(), false);
    let mut rest = words[at + 1..].iter().copied();
    while let Some(word) = rest.next() {
        let name = word.trim_start_matches('!');
        is_negated ^= (word.len() - name.len()) % 2 == 1;
        let term = match name {
            "" => continue,
            "or" | "OR" | "||" => {
                alternatives.push(Condition::all(std::mem::take(&mut terms)));
                continue;
            }
            "{" => {
                let words: Vec<_> = rest.by_ref().take_while(|word| *word != "}").collect();
                expression(cx, line, &without_variable(proxy, &words))
            }
            name => named(cx, proxy, line, name),
        };
        terms.push(if std::mem::take(&mut is_negated) { !term } else { term });
    }
    let condition = Condition::any(alternatives.into_iter().chain([Condition::all(terms)]));
    (&words[..at], if words[at] == "if" { condition } else { !condition })
}

fn named<'a>(cx: &mut Context<'a>, proxy: &'a Section, rule: &Line, name: &str) -> Condition {
    let lines = proxy.lines.iter().filter(|line| line.is("acl") && line.word(1) == name);
    let parts: Vec<_> = lines
        .map(|line| {
            cx.note(crate::NoteKind::Converted, line, "");
            match &line.unknown_variable {
                Some(variable) => Condition::unknown(super::preprocessor::variable_advice(variable)),
                None => {
                    let words = line.after("acl").unwrap_or_default();
                    expression(cx, line, &without_variable(proxy, words.get(1..).unwrap_or_default()))
                }
            }
        })
        .collect();
    let predefined: &[&str] = match name {
        _ if !parts.is_empty() => return Condition::any(parts),
        "TRUE" => &["always_true"],
        "FALSE" => &["always_false"],
        "LOCALHOST" => &["src", "127.0.0.1/8", "::1"],
        "METH_GET" => &["method", "GET", "HEAD"],
        _ => match name.strip_prefix("METH_") {
            Some(method) => &["method", method],
            None => return Condition::unknown(format!("the ACL `{name}` is not supported or not defined")),
        },
    };
    expression(cx, rule, predefined)
}

/// Replaces `var(NAME)` by the host or the path, if the section copies that into it before any rule can read it.
/// Configuration generators do so to have these values in response rules too.
fn without_variable<'w>(proxy: &'w Section, words: &[&'w str]) -> Vec<&'w str> {
    let mut words = words.to_vec();
    if let Some(fetch) = words.first_mut()
        && let ("var", name) = call(fetch)
    {
        let assigns = |line: &Line| {
            line.words
                .iter()
                .any(|word| word.contains("set-var") && call(word).1.split(',').next() == Some(name))
        };
        let mut unconditional = proxy
            .all("http-request")
            .into_iter()
            .take_while(|line| line.words.len() == 3 && line.word(1).starts_with("set-var("));
        if let Some(line) = unconditional.find(|line| call(line.word(1)).1 == name)
            && proxy.lines.iter().filter(|line| assigns(line)).count() == 1
            && proxy.all("tcp-request").is_empty()
            && ["hdr(host)", "req.hdr(host)", "path"]
                .iter()
                .any(|sample| line.word(2).eq_ignore_ascii_case(sample))
        {
            *fetch = line.word(2);
        }
    }
    words
}

pub(super) fn expression(cx: &mut Context<'_>, line: &Line, words: &[&str]) -> Condition {
    let test = Acl::parse(cx, words).and_then(|acl| acl.condition(cx, line));
    test.unwrap_or_else(|reason| Condition::unknown(format!("`{}`: {reason}", words.first().unwrap_or(&""))))
}

/// Splits a sample expression at the commas that are outside parentheses.
pub(super) fn split_sample(sample: &str) -> Vec<&str> {
    let mut depth = 0;
    let is_separator = |c| {
        depth += i64::from(c == '(') - i64::from(c == ')');
        c == ',' && depth == 0
    };
    sample.split(is_separator).collect()
}

/// Splits `name(argument)`.
pub(super) fn call(text: &str) -> (&str, &str) {
    text.strip_suffix(')').and_then(|text| text.split_once('(')).unwrap_or((text, ""))
}

impl<'w> Acl<'w> {
    fn parse(cx: &Context<'_>, words: &[&'w str]) -> Result<Self, String> {
        let mut words = words.iter().copied().peekable();
        let mut converters = split_sample(words.next().unwrap_or_default());
        let (fetch, argument) = call(converters.remove(0));
        let mut acl = Self { fetch, argument, converters, ..Self::default() };
        if let Some((fetch, suffix)) =
            fetch.rsplit_once('_').filter(|(_, suffix)| MATCH_SUFFIXES.contains(suffix))
        {
            (acl.fetch, acl.method) = (fetch, Some(suffix));
        }
        while let Some(flag) = words.next_if(|word| word.starts_with('-')) {
            match flag {
                "--" => break,
                "-i" => acl.ignores_case_from = acl.ignores_case_from.or(Some(acl.values.len())),
                "-m" => acl.method = words.next(),
                "-n" => {}
                "-f" => {
                    let text = cx.read(words.next().unwrap_or_default())?;
                    let lines =
                        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
                    acl.values.extend(lines.map(str::to_owned));
                }
                _ => return Err(format!("the flag `{flag}` is not supported")),
            }
        }
        acl.values.extend(words.map(str::to_owned));
        Ok(acl)
    }

    fn condition(&self, cx: &mut Context<'_>, line: &Line) -> Result<Condition, String> {
        let ranges = || units::ranges(&self.values).ok_or("expected numbers");
        let is_plain =
            self.converters.is_empty() && matches!(self.method, None | Some("int" | "ip" | "bool"));
        let test = match self.fetch {
            _ if !is_plain => return self.text(cx, line),
            "always_true" | "always_false" => return Ok(Condition::Constant(self.fetch == "always_true")),
            "ssl_fc" if self.values.is_empty() => Test::Tls,
            "dst_port" => Test::Port(ranges()?),
            "status" => Test::Status(ranges()?),
            "req.ssl_hello_type" | "req_ssl_hello_type" if self.values == ["1"] => Test::ClientHello,
            "http_auth" => Test::Authenticated(self.argument.to_owned()),
            "src" if self.values.is_empty() => return Ok(Condition::NEVER),
            "src" => {
                let networks = self.values.iter().map(|value| units::network(value));
                let mut networks: Vec<_> =
                    networks.collect::<Option<_>>().ok_or("write addresses instead of host names")?;
                for network in Vec::from_iter(networks.iter().filter_map(units::mapped_ipv4)) {
                    if !networks.contains(&network) {
                        networks.push(network);
                    }
                }
                Test::Source(networks)
            }
            "hdr_cnt" | "req.hdr_cnt" | "req.fhdr_cnt" if !self.argument.is_empty() => {
                let found =
                    Self { fetch: "hdr", argument: self.argument, method: Some("found"), ..Self::default() };
                return match &ranges()?[..] {
                    [range] if *range == (0..=0) => Ok(!found.text(cx, line)?),
                    [range] if *range == (1..=u64::MAX) => found.text(cx, line),
                    _ => Err("routes cannot count headers".to_owned()),
                };
            }
            _ => return self.counter().map_or_else(|| self.text(cx, line), |test| Ok(Condition::Test(test))),
        };
        Ok(Condition::Test(test))
    }

    /// Recognises `sc_http_req_rate(0) gt 20` and its other spellings.
    fn counter(&self) -> Option<Test> {
        let (prefix, counter) = self.fetch.split_once('_')?;
        let table = match prefix {
            "sc" => self.argument.split_once(',').map(|(_, table)| table),
            "src" | "sc0" | "sc1" | "sc2" => Some(self.argument).filter(|table| !table.is_empty()),
            _ => return None,
        };
        let [range] = &units::ranges(&self.values)?[..] else { return None };
        let limit = range.start().checked_sub(1).filter(|limit| *limit > 0 && *range.end() == u64::MAX)?;
        Some(Test::Exceeds { counter: counter.to_owned(), table: table.map(str::to_owned), limit })
    }

    fn text(&self, cx: &mut Context<'_>, line: &Line) -> Result<Condition, String> {
        if self.fetch == "env" && self.converters.is_empty() && matches!(self.method, None | Some("str")) {
            let value = cx.config.environment.get(self.argument);
            let value = value.ok_or_else(|| super::preprocessor::variable_advice(self.argument))?;
            let is_equal = |(index, own): (usize, &String), value: &String| {
                own == value || self.ignores_case(index) && own.eq_ignore_ascii_case(value)
            };
            return Ok(Condition::Constant(
                value.iter().any(|value| self.values.iter().enumerate().any(|own| is_equal(own, value))),
            ));
        }
        if ["hdr", "fhdr"].contains(&self.fetch.trim_start_matches("req."))
            && self.argument.eq_ignore_ascii_case("x-forwarded-proto")
            && self.converters.is_empty()
            && matches!(self.method, None | Some("str"))
            && self.values == ["https"]
        {
            return Ok(Condition::Test(trust::forwarded_https()));
        }
        let mut subject = self.subject(cx, line)?;
        let mut patterns = self.patterns()?;
        if subject == Subject::Path {
            // No path has a space, and a spec that tests for one is invalid. Pattern files are often shared with headers.
            patterns.retain(|pattern| pattern.kind == Kind::Regex || !pattern.text.contains([' ', '\t']));
        }
        let mut ignores_port = false;
        for converter in &self.converters {
            match *converter {
                "lower" => {
                    patterns.retain(|pattern| {
                        pattern.kind == Kind::Regex
                            || pattern.ignores_case
                            || !pattern.text.contains(char::is_uppercase)
                    });
                    patterns.iter_mut().for_each(|pattern| pattern.ignores_case = true);
                }
                "host_only" | "field(1,:)" | "word(1,:)" | "regsub(:[0-9]+$,)"
                    if subject.header() == Some("host") && subject != Subject::Base =>
                {
                    ignores_port = true
                }
                _ => return Err(format!("the converter `{}` is not supported", call(converter).0)),
            }
        }
        if subject != Subject::Base && subject.header() == Some("host") {
            // `a.example a.example:443` is how HAProxy's users ignore the port.
            let is_listed = |name: &str| patterns.iter().any(|pattern| pattern.text == name);
            let mut names = patterns.clone();
            names.retain(|it| {
                it.kind == Kind::Regex || !it.text.rsplit_once(':').is_some_and(|(name, _)| is_listed(name))
            });
            subject = Subject::Header("host".to_owned());
            if ignores_port
                || names.iter().all(|pattern| !pattern.text.contains(':') && pattern.kind != Kind::Regex)
            {
                patterns = names;
                subject = Subject::Host;
                if !ignores_port || patterns.iter().any(|pattern| !pattern.ignores_case) {
                    cx.difference(line, "the host is matched in any case, and with any port");
                }
                patterns.iter_mut().for_each(|pattern| pattern.ignores_case = true);
            }
        }
        if patterns.iter().any(|pattern| pattern.kind == Kind::Regex) {
            match subject {
                Subject::Cookie(_) => return Err("a cookie cannot be matched with a regular expression".to_owned()),
                Subject::HeaderValue(_) => cx.difference(line, "the pattern is matched against the whole header, not against each of its comma-separated values"),
                _ => {}
            }
        }
        Ok(if patterns.is_empty() {
            Condition::NEVER
        } else {
            Condition::Test(Test::Text(subject, patterns))
        })
    }

    fn subject(&self, cx: &mut Context<'_>, line: &Line) -> Result<Subject, String> {
        let name = self.argument.to_ascii_lowercase();
        let has_name = !name.is_empty() && !name.contains(',');
        let is_path = |value: &String| value.starts_with('/') && !value.contains('?');
        Ok(match self.fetch.strip_prefix("req.").unwrap_or(self.fetch) {
            "path" => Subject::Path,
            "url" | "pathq" if self.method == Some("beg") && self.values.iter().all(is_path) => {
                cx.difference(
                    line,
                    "the path is matched, also where HAProxy sees an absolute URL, as in HTTP/2",
                );
                Subject::Path
            }
            "base" => Subject::Base,
            "method" => {
                let has = |method: &str| self.values.iter().any(|value| value.eq_ignore_ascii_case(method));
                if has("GET") && !has("HEAD") {
                    cx.difference(line, "a route that restricts or redirects `GET` does the same to `HEAD`");
                }
                Subject::Method
            }
            "hdr" | "fhdr" if edits::is_forwarding_header(&name.replace('_', "-")) => {
                return Err(trust::FORWARDING_HEADERS.to_owned());
            }
            "hdr" if has_name => Subject::HeaderValue(name),
            "fhdr" if has_name => Subject::Header(name),
            "cook" if has_name => Subject::Cookie(self.argument.to_owned()),
            "urlp" | "url_param" if has_name => {
                cx.difference(line, "a parameter without `=` counts as empty, `;` separates none, a guard also matches the decoded value, and an `expr` sees only the first of a name");
                Subject::Parameter(self.argument.to_owned())
            }
            "ssl_sni" | "req_ssl_sni" => Subject::PassedSni,
            "ssl_fc_sni" => Subject::TerminatedSni,
            "nbsrv" | "srv_is_up" => {
                return Err(
                    "routes cannot depend on health; use `backup` targets, or a check of the role".to_owned()
                );
            }
            _ => return Err("routes cannot test this; use a filter, or decide at the target".to_owned()),
        })
    }

    fn ignores_case(&self, index: usize) -> bool {
        self.ignores_case_from.is_some_and(|first| index >= first)
    }

    fn patterns(&self) -> Result<Vec<Pattern>, String> {
        let delimited = |value: &str, delimiters: &str| {
            let word = pattern::escape(value.trim_matches(|c| delimiters.contains(c)));
            Pattern::new(Kind::Regex, &format!("(^|[{delimiters}]){word}([{delimiters}]|$)"))
        };
        let pattern = |(index, value): (usize, &String)| {
            let pattern = match self.method.unwrap_or("str") {
                "str" => Pattern::new(Kind::Exact, value),
                "beg" => Pattern::new(Kind::Prefix, value),
                "end" => Pattern::new(Kind::Suffix, value),
                "sub" => Pattern::new(Kind::Substring, value),
                "dir" => delimited(value, "/?"),
                "dom" => delimited(value, "/?.:"),
                "reg" if pattern::is_supported_regex(value) => Pattern::new(Kind::Regex, value),
                "reg" => {
                    return Err(
                        r"write the regular expression without look-around, backreferences, `\<` and `\>`, and escape `[`, `&&`, `--` and `~~` in a class".to_owned()
                    );
                }
                method => return Err(format!("the match method `{method}` is not supported")),
            };
            Ok(Pattern { ignores_case: self.ignores_case(index), ..pattern })
        };
        match self.method {
            Some("found") => Ok(vec![Pattern::new(Kind::Found, "")]),
            None | Some("bool") if self.values.is_empty() && !self.fetch.is_empty() => {
                Err("it has no value to match".to_owned())
            }
            _ => self.values.iter().enumerate().map(pattern).collect(),
        }
    }
}
