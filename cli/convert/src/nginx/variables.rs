//! Resolves variables: those of `set` and capture groups, nginx's own, and the cases of a `map`.

use super::{
    condition::{Condition, Test},
    fidelity::{has_replaced_header, rejects_by_path, variables},
    files,
    pattern::{Pattern, encode_path, escape, split_exception},
    request::{Decision, Query, Request},
    router::Router,
    scope::Scope,
    syntax::Directive,
    template::{Piece, Template, placeholder},
};

/// Longer values and longer chains of variables are treated as unknown. They can grow exponentially.
const VALUE_BYTES_MAX: usize = 64 << 10;
const PIECES_MAX: usize = 64;
const INDIRECTIONS_MAX: usize = 3;

/// One entry of a `map`, with the requests that take it. The last case has no conditions.
pub(super) struct Case<'a> {
    pub(super) conditions: Vec<Condition>,
    /// With the map's variable set.
    pub(super) request: Request<'a>,
}

/// A test of an `if` or a `map`, with the value that it is applied to.
pub(super) struct Comparison {
    pub(super) value: Template,
    pub(super) test: Test,
}

impl<'a> Router<'a> {
    pub(super) fn expand(&self, text: &str, scope: &Scope<'a>, request: &Request<'a>) -> Template {
        self.resolve(&Template::parse(text), scope, request, 0)
    }

    fn resolve(
        &self,
        template: &Template,
        scope: &Scope<'a>,
        request: &Request<'a>,
        depth: usize,
    ) -> Template {
        let mut resolved = Template::default();
        for piece in template.pieces() {
            let Piece::Variable(name) = piece else {
                resolved = resolved.join(&piece.clone().into());
                continue;
            };
            let value = match request.variables.get(name) {
                // The value of `set` is final, except for the maps in it that have been evaluated since.
                Some(value) => self.resolve_maps(value, request, depth),
                None => self.builtin(name, scope, request).unwrap_or_else(|| piece.clone().into()),
            };
            resolved = resolved.join(&value);
            let bytes = resolved
                .pieces()
                .iter()
                .map(|piece| if let Piece::Text(text) = piece { text.len() } else { 0 });
            if bytes.sum::<usize>() > VALUE_BYTES_MAX || resolved.pieces().len() > PIECES_MAX {
                return Piece::Unknown(name.clone()).into();
            }
        }
        resolved
    }

    fn resolve_maps(&self, value: &Template, request: &Request<'a>, depth: usize) -> Template {
        let pieces = value.pieces().iter().flat_map(|piece| match piece {
            Piece::Variable(name) if self.map(name).is_some() => match request.variables.get(name) {
                Some(value) if depth < INDIRECTIONS_MAX => {
                    self.resolve_maps(value, request, depth + 1).pieces().to_vec()
                }
                Some(_) => vec![Piece::Unknown(name.clone())],
                None => vec![piece.clone()],
            },
            _ => vec![piece.clone()],
        });
        pieces.take(PIECES_MAX + 1).collect()
    }

    fn builtin(&self, name: &str, scope: &Scope<'a>, request: &Request<'a>) -> Option<Template> {
        let is_original_query = request.query == Query::original(Template::default());
        let scheme = || self.server.scheme().map_or(Template::variable("scheme"), Template::text);
        let is_set = |directive: &Directive| {
            directive.name == "set" && variable_name(directive.arg(0)) == name && !is_builtin(name)
        };
        Some(match name {
            "uri" | "document_uri" => request.path.clone(),
            "args" | "query_string" if is_original_query => Template::variable("args"),
            "args" | "query_string" | "is_args" if !is_original_query => {
                Piece::Unknown(name.to_owned()).into()
            }
            "scheme" => scheme(),
            "https" => Template::text(if self.server.scheme()? == "https" { "on" } else { "" }),
            "server_name" if self.server.first_name() != "$hostname" => {
                Template::text(self.server.first_name())
            }
            "http_x_forwarded_proto" if self.server.is_behind_proxy() => Template::variable("scheme"),
            "http_x_forwarded_proto" => scheme(),
            "http_x_forwarded_host" => Template::variable("http_host"),
            // Early data is never accepted.
            "ssl_early_data" => Template::default(),
            "document_root" | "realpath_root" => {
                Template::text(&self.locate_file(scope, request, &Template::text("/")).ok()?.root)
            }
            "request_filename" => files::absolute(&self.locate_file(scope, request, &request.path).ok()?),
            _ if name.starts_with(|c: char| c.is_ascii_digit()) => Template::default(),
            _ if self.server.scope.directives().any(|other| other.contains(&is_set))
                && !self.has_own_value(name) =>
            {
                // nginx reads a variable that no `set` has reached as empty.
                Template::default()
            }
            _ => return None,
        })
    }

    /// Whether a module computes the variable wherever no `set` has replaced its value.
    fn has_own_value(&self, name: &str) -> bool {
        let is_named =
            |text: &str| text.strip_prefix('$').is_some_and(|text| text.eq_ignore_ascii_case(name));
        let defines = |directive: &Directive| match directive.name.as_str() {
            "map" | "geo" | "split_clients" => directive.args.last().is_some_and(|last| is_named(last)),
            "js_set" | "js_var" | "perl_set" => is_named(directive.arg(0)),
            "geoip2" => directive.children().iter().any(|entry| is_named(&entry.name)),
            "server_name" => {
                directive.args.iter().any(|arg| arg.to_ascii_lowercase().contains(&format!("<{name}>")))
            }
            _ => false,
        };
        name == "invalid_referer" || self.server.scope.directives().any(defines)
    }

    pub(super) fn map(&self, name: &str) -> Option<&'a Directive> {
        self.maps.get(name).copied()
    }

    /// Evaluates the first map that one of the strings depends on, if there is one.
    pub(super) fn map_cases(
        &self,
        texts: &[&str],
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Option<Vec<Case<'a>>> {
        let pending = |text: &str| {
            self.expand(text, scope, request).pieces().iter().find_map(|piece| match piece {
                Piece::Variable(name) => Some((name.clone(), self.map(name)?)),
                _ => None,
            })
        };
        let (mut name, mut map) = texts.iter().find_map(|text| pending(text))?;
        for _ in 0..INDIRECTIONS_MAX {
            (name, map) = pending(map.arg(0)).unwrap_or((name, map));
        }
        Some(self.evaluate(map, &name, scope, request).unwrap_or_else(|| {
            let mut request = request.clone();
            request.variables.insert(name.clone(), Piece::Unknown(name).into());
            vec![Case { conditions: Vec::new(), request }]
        }))
    }

    fn evaluate(
        &self,
        map: &'a Directive,
        name: &str,
        scope: &Scope<'a>,
        request: &Request<'a>,
    ) -> Option<Vec<Case<'a>>> {
        let bind = |mut request: Request<'a>, value: &str| {
            request.variables.insert(name.to_owned(), self.expand(value, scope, &request));
            request
        };
        let (mut cases, mut has_empty_case) = (Vec::new(), false);
        let is_case_relevant = !["$host", "$scheme", "$request_method"].contains(&map.arg(0));
        let must_ignore_case = is_case_relevant && (map.arg(0) == "$http_host" || self.feeds_guard(map));
        for entry in map_entries(map)? {
            let (operator, key) = match map_key(map, entry) {
                ("=", key) if must_ignore_case && key.contains(char::is_alphabetic) => {
                    ("~*", format!("^{}$", escape(&key)))
                }
                other => other,
            };
            let (key, exception) = match split_exception(&key).filter(|_| operator != "=") {
                Some((key, exception)) => (key, Some(exception)),
                None => (key, None),
            };
            let compare = |key: &str| {
                self.comparison(map, self.expand(map.arg(0), scope, request), operator, key, scope)
            };
            let Comparison { value, test } = compare(&key)?;
            // nginx tries no regular expression on an empty value.
            if operator != "=" && test.passes("") && !has_empty_case {
                has_empty_case = true;
                match request.decide(&value, &Test::equals(""))? {
                    Decision::Never => {}
                    Decision::Always => break,
                    Decision::When(empty) => cases.push(Case {
                        request: bind(request.assuming(std::slice::from_ref(&empty)), map_default(map)),
                        conditions: vec![empty],
                    }),
                }
            }
            has_empty_case |= operator == "=" && key.is_empty();
            let mut decisions = vec![request.decide(&value, &test)?];
            if let Some(exception) = exception {
                let exception = compare(&exception)?;
                decisions.push(request.decide(&exception.value, &exception.test)?.negated());
            }
            let Some(conditions) = Decision::all(decisions) else { continue };
            let is_last = conditions.is_empty();
            if operator == "=" && !is_last && is_case_relevant && key.contains(char::is_alphabetic) {
                self.notes.difference(map, "nginx ignores the case of the keys, but the routes do not");
            }
            let mut matching = request.assuming(&conditions);
            if let Test::Matches(pattern) = &test {
                matching.capture(&value, pattern);
            }
            cases.push(Case { conditions, request: bind(matching, entry.arg(0)) });
            if is_last {
                return Some(cases);
            }
        }
        cases.push(Case { conditions: Vec::new(), request: bind(request.clone(), map_default(map)) });
        Some(cases)
    }

    /// Builds the test of `value` against an `operand`, for the operators `=`, `~` and `~*`.
    /// Returns `None` if a route would read another value, unless the difference cannot weaken a guard.
    pub(super) fn comparison(
        &self,
        directive: &Directive,
        value: Template,
        operator: &str,
        operand: &str,
        scope: &Scope<'a>,
    ) -> Option<Comparison> {
        let reads_address = variables(&value).any(|name| name == "remote_addr");
        if has_replaced_header(&value) || (reads_address && self.server.check_client_address(scope).is_err())
        {
            return None;
        }
        // These two have been expanded to the scheme and the host, which are never missing.
        let reads = |name: &str| directive.args.iter().any(|arg| arg.to_ascii_lowercase().contains(name));
        if reads("http_x_forwarded_proto") || reads("http_x_forwarded_host") {
            let is_trusted =
                self.server.is_behind_proxy() && !reads("http_x_forwarded_host") && !operand.is_empty();
            if (operand.is_empty() && directive.name == "if") || (!is_trusted && self.feeds_guard(directive))
            {
                return None;
            }
            let message = "the header counts only from `trusted_proxies`; from other clients it is replaced by what the node sees. List your load balancer there";
            self.notes.difference(directive, message);
        }
        let is_about_path = (operator == "=" || operand.starts_with('^'))
            && !operand.contains(['=', '&', '%'])
            && !operand.contains(if operator == "=" { "?" } else { "\\?" });
        let value = match value == Template::variable("request_uri") && is_about_path {
            true if !rejects_by_path(directive, operand) && self.feeds_guard(directive) => return None,
            true => {
                self.notes.difference(
                    directive,
                    "`$request_uri` is compared as the normalised path, without the query",
                );
                Piece::Path.into()
            }
            false => value,
        };
        let test = match (operator, value.is_path()) {
            ("=", true) => Test::equals(&encode_path(operand)),
            ("=", false) => Test::equals(operand),
            (_, true) => Test::Matches(Pattern::for_path(operand, operator)?),
            (_, false) => Test::Matches(Pattern::from_pcre(operand, operator)?),
        };
        Some(Comparison { value, test })
    }
}

pub(super) fn variable_name(argument: &str) -> String {
    argument.trim_start_matches('$').to_ascii_lowercase()
}

fn is_builtin(name: &str) -> bool {
    placeholder(name).is_some() || name.starts_with("arg_")
}

/// Returns the entries in the order in which nginx tries them, or `None` if an included file is missing.
pub(super) fn map_entries(map: &Directive) -> Option<Vec<&Directive>> {
    let mut entries: Vec<_> =
        map.children().iter().filter(|entry| entry.name != "default" && !entry.args.is_empty()).collect();
    entries.sort_by_key(|entry| match map_key(map, entry) {
        ("=", _) => 0,
        _ if entry.name.starts_with('~') => usize::MAX,
        // The longest wildcard wins.
        _ => usize::MAX - entry.name.len(),
    });
    entries.iter().all(|entry| entry.name != "include").then_some(entries)
}

pub(super) fn map_default(map: &Directive) -> &str {
    map.children().iter().find(|entry| entry.name == "default").map_or("", |entry| entry.arg(0))
}

/// Returns the operator and the operand of an entry.
pub(super) fn map_key(map: &Directive, entry: &Directive) -> (&'static str, String) {
    let key = entry.name.as_str();
    if let Some(operator) = ["~*", "~"].into_iter().find(|operator| key.starts_with(operator)) {
        return (operator, key[operator.len()..].to_owned());
    }
    match wildcard_regex(key).filter(|_| map.children().iter().any(|flag| flag.name == "hostnames")) {
        Some(regex) => ("~*", regex),
        None if map.arg(0) == "$host" => ("=", key.to_ascii_lowercase()),
        None => ("=", key.strip_prefix('\\').unwrap_or(key).to_owned()),
    }
}

/// Translates `*.example`, `.example` and `www.*`.
pub(super) fn wildcard_regex(name: &str) -> Option<String> {
    let below = name.strip_prefix("*.").map(|domain| format!(r"\.{}$", escape(domain)));
    let within = name.strip_prefix('.').map(|domain| format!(r"(?:^|\.){}$", escape(domain)));
    below.or(within).or(name.strip_suffix(".*").map(|start| format!(r"^{}\.", escape(start))))
}
