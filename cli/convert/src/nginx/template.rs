//! A string of the configuration whose variables are resolved as far as possible without a request.

use flotilla_spec::{SECRET_PREFIX, template::Part};

use super::pattern::Pattern;

/// Adjacent texts are joined, and none is empty, so that equal strings are equal templates.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Template(Vec<Piece>);

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Piece {
    Text(String),
    /// The path that the client has requested.
    Path,
    /// A group of a pattern that has matched [`Piece::Path`].
    Group(Pattern, usize),
    /// One of nginx's variables, or a `map` that has not been evaluated.
    Variable(String),
    /// A variable whose value no spec can express.
    Unknown(String),
}

impl Template {
    /// Splits a string at `$name`, `${name}` and `$1`.
    pub(super) fn parse(mut text: &str) -> Self {
        let mut pieces = Vec::new();
        while let Some((before, rest)) = text.split_once('$') {
            let end = match rest.starts_with(|c: char| c.is_ascii_digit()) {
                true => 1,
                false => rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len()),
            };
            let braced = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let (name, after) = braced.unwrap_or(rest.split_at(end));
            pieces.push(Piece::Text(before.to_owned()));
            pieces.push(match name {
                "" => Piece::Text("$".to_owned()),
                _ => Piece::Variable(name.to_ascii_lowercase()),
            });
            text = after;
        }
        pieces.into_iter().chain([Piece::Text(text.to_owned())]).collect()
    }

    pub(super) fn text(text: &str) -> Self {
        Piece::Text(text.to_owned()).into()
    }

    pub(super) fn variable(name: &str) -> Self {
        Piece::Variable(name.to_owned()).into()
    }

    pub(super) fn pieces(&self) -> &[Piece] {
        &self.0
    }

    pub(super) fn constant(&self) -> Option<&str> {
        (self.0.len() <= 1 && self.0.iter().all(|piece| matches!(piece, Piece::Text(_))))
            .then(|| self.start())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_path(&self) -> bool {
        self.0 == [Piece::Path]
    }

    /// Returns the text before the first variable.
    pub(super) fn start(&self) -> &str {
        if let Some(Piece::Text(text)) = self.0.first() { text } else { "" }
    }

    pub(super) fn join(&self, other: &Self) -> Self {
        self.0.iter().chain(&other.0).cloned().collect()
    }

    pub(super) fn strip_prefix(&self, prefix: &str) -> Option<Self> {
        let rest = Piece::Text(self.start().strip_prefix(prefix)?.to_owned());
        Some(
            [rest]
                .into_iter()
                .chain(self.0.iter().skip(usize::from(!self.start().is_empty())).cloned())
                .collect(),
        )
    }

    pub(super) fn strip_suffix(&self, suffix: &Self) -> Option<Self> {
        let (first, others) = suffix.0.split_first()?;
        let (last, before) = self.0.strip_suffix(others)?.split_last()?;
        let rest = match (last, first) {
            (Piece::Text(text), Piece::Text(end)) => text.strip_suffix(end.as_str())?,
            _ => (last == first).then_some("")?,
        };
        Some(before.iter().cloned().chain([Piece::Text(rest.to_owned())]).collect())
    }

    /// Splits at the first `separator` in a text.
    pub(super) fn split_once(&self, separator: char) -> Option<(Self, Self)> {
        self.0.iter().enumerate().find_map(|(index, piece)| {
            let Piece::Text(text) = piece else { return None };
            let (before, after) = text.split_once(separator)?;
            let head = self.0[..index].iter().cloned().chain([Piece::Text(before.to_owned())]);
            let tail = [Piece::Text(after.to_owned())].into_iter().chain(self.0[index + 1..].iter().cloned());
            Some((head.collect(), tail.collect()))
        })
    }

    /// Writes the template with the placeholders of a spec. All groups of a route must be of one pattern, which is
    /// kept in `captures`. The error says what cannot be expressed.
    pub(super) fn to_placeholders(&self, captures: &mut Option<Pattern>) -> Result<String, String> {
        let is_text = |text: &str| {
            flotilla_spec::template::parse(text, None).iter().all(|part| matches!(part, Part::Text(_)))
        };
        if self.start().starts_with(SECRET_PREFIX) {
            return Err("the text would be read as the name of a secret".to_owned());
        }
        let mut chosen = captures.clone();
        let written = self.0.iter().map(|piece| match piece {
            Piece::Text(text) if is_text(text) => Ok(text.clone()),
            Piece::Text(_) => Err("the text would be read as a placeholder".to_owned()),
            Piece::Path => Ok("{path}".to_owned()),
            Piece::Group(pattern, number) => match chosen.get_or_insert_with(|| pattern.clone()) == pattern {
                true => Ok(format!("${{{number}}}")),
                false => Err("a route has the groups of only one regular expression".to_owned()),
            },
            Piece::Variable(name) => placeholder(name).ok_or_else(|| format!("`${name}` has no placeholder")),
            Piece::Unknown(name) => Err(format!("the value of `${name}` cannot be expressed")),
        });
        let written = written.collect::<Result<String, String>>()?;
        *captures = chosen;
        Ok(written)
    }
}

impl Piece {
    pub(super) fn starts_with_slash(&self) -> bool {
        match self {
            Self::Text(text) => text.starts_with('/'),
            Self::Path => true,
            Self::Group(pattern, number) => {
                *number == 1
                    && pattern
                        .source()
                        .split_once('(')
                        .is_some_and(|(_, group)| group.starts_with('/') && !group.contains('|'))
            }
            Self::Variable(name) => name == "request_uri",
            Self::Unknown(_) => false,
        }
    }
}

impl From<Piece> for Template {
    fn from(piece: Piece) -> Self {
        [piece].into_iter().collect()
    }
}

impl FromIterator<Piece> for Template {
    fn from_iter<I: IntoIterator<Item = Piece>>(source: I) -> Self {
        let mut pieces: Vec<Piece> = Vec::new();
        for piece in source {
            match (pieces.last_mut(), piece) {
                (_, Piece::Text(text)) if text.is_empty() => {}
                (Some(Piece::Text(last)), Piece::Text(text)) => last.push_str(&text),
                (_, Piece::Group(pattern, 1)) if ["(.*)", "(.+)", "(/.*)"].contains(&pattern.core()) => {
                    pieces.push(Piece::Path)
                }
                (Some(Piece::Text(last)), Piece::Group(pattern, 1))
                    if pattern.core() == "/(.*)" && last.ends_with('/') =>
                {
                    last.pop();
                    pieces.pop_if(|last| *last == Piece::Text(String::new()));
                    pieces.push(Piece::Path);
                }
                (_, piece) => pieces.push(piece),
            }
        }
        Self(pieces)
    }
}

/// Returns the placeholder for one of nginx's variables.
pub(super) fn placeholder(variable: &str) -> Option<String> {
    let name = match variable {
        "remote_addr" => "client_ip",
        "host" | "http_host" => "host",
        "scheme" => "scheme",
        "request_method" => "method",
        "request_uri" => "uri",
        "args" | "query_string" => "query",
        "server_protocol" => "protocol",
        "server_port" => "port",
        "request_id" => "request_id",
        "ssl_protocol" => "tls_version",
        "ssl_cipher" => "tls_cipher",
        "ssl_server_name" => "tls_sni",
        "ssl_client_s_dn" => "client_cert_subject",
        "content_type" => "header.content-type",
        "proxy_add_x_forwarded_for" => "header.x-forwarded-for",
        _ => {
            return match variable.split_once('_')? {
                ("http", header) => Some(format!("{{header.{}}}", header.replace('_', "-"))),
                ("cookie", cookie) => Some(format!("{{cookie.{cookie}}}")),
                _ => None,
            };
        }
    };
    Some(format!("{{{name}}}"))
}
