//! The sum of what the rules have done to a request so far.

use std::collections::BTreeSet;

use super::{
    access::IpRules,
    condition::{Condition, Test},
    format,
    pattern::{Kind, Subject},
};
use crate::table::{Table, Value};

/// The proxy sets these itself (RFC 9110 §7.6.1, RFC 9112 §6).
const PROTECTED_HEADERS: [&str; 13] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "http2-settings",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Edit {
    /// The name is in lower case. That of a removal may have a `*`.
    Header(String, HeaderEdit),
    /// Removes a header in place of an edit that cannot be converted. Its value in HAProxy is unknown from here on.
    Discard(String),
    /// Changes nothing, in place of an edit that cannot be converted.
    LeftOut(Part),
    Host(String),
    Rewrite(Table),
    Restrict(IpRules),
    /// The fields of `access.basic`.
    Authenticate(Table),
}

/// A part of a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// The name is in lower case, and may have a `*`.
    Header(String),
    Query,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HeaderEdit {
    Set(String),
    Add(String),
    Remove,
}

/// At most one edit for each header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HeaderEdits(Vec<(String, HeaderEdit)>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Edits {
    pub(super) headers: HeaderEdits,
    pub(super) host: Option<String>,
    pub(super) rewrite: Option<Table>,
    pub(super) ip_rules: IpRules,
    /// Whether an `http-request` rule is among the `ip_rules`, so that a rejected client gets a response.
    pub(super) has_http_ip_rules: bool,
    pub(super) basic: Option<Table>,
    /// What HAProxy may have changed in a way that is not converted, so that no later rule can read it.
    pub(super) unknown: BTreeSet<Part>,
}

pub(super) fn is_editable(header: &str) -> bool {
    format::is_token(header) && !PROTECTED_HEADERS.contains(&header.to_ascii_lowercase().as_str())
}

/// Whether the proxy removes a client's header of this name before anything reads it.
pub(super) fn is_forwarding_header(name: &str) -> bool {
    name.starts_with("x-forwarded-")
        || ["forwarded", "x-real-ip", "client-cert", "client-cert-chain"].contains(&name)
}

impl HeaderEdits {
    pub(super) fn apply(&mut self, name: &str, edit: HeaderEdit) {
        let earlier = self.0.iter().find(|(known, _)| known == name).map(|(_, edit)| edit.clone());
        let edit = match (earlier, edit) {
            (Some(HeaderEdit::Set(first)), HeaderEdit::Add(next)) => {
                HeaderEdit::Set(format!("{first}, {next}"))
            }
            (Some(HeaderEdit::Add(first)), HeaderEdit::Add(next)) => {
                HeaderEdit::Add(format!("{first}, {next}"))
            }
            (Some(HeaderEdit::Remove), HeaderEdit::Add(value)) => HeaderEdit::Set(value),
            (_, edit) => edit,
        };
        self.0.retain(|(known, _)| !name_matches(name, known));
        self.0.push((name.to_owned(), edit));
    }

    pub(super) fn get(&self, name: &str) -> Option<&HeaderEdit> {
        self.0.iter().rfind(|(pattern, _)| name_matches(pattern, name)).map(|(_, edit)| edit)
    }

    /// `ssl_fc` describes the connection itself, whereas `{scheme}` is what a proxy in front reports.
    pub(super) fn fix_scheme(&mut self, scheme: &str) {
        for (_, edit) in &mut self.0 {
            if let HeaderEdit::Set(value) | HeaderEdit::Add(value) = edit {
                *value = value.replace("{scheme}", scheme);
            }
        }
    }

    /// Drops the edits whose result the proxy gives to every request anyway. `scheme` is `None` if it varies.
    pub(super) fn without_defaults(&self, scheme: Option<&str>, port: u16) -> Self {
        let edits = self.0.iter().filter_map(|(name, edit)| match (name.as_str(), edit) {
            (_, HeaderEdit::Remove) if is_forwarding_header(name) => None,
            (_, HeaderEdit::Set(value) | HeaderEdit::Add(value)) if is_forwarding_header(name) => {
                let is_default = match name.as_str() {
                    "x-forwarded-for" => value == "{client_ip}",
                    "x-forwarded-host" => value == "{host}",
                    "x-forwarded-proto" => scheme == Some(value.as_str()) || value == "{scheme}",
                    "x-forwarded-port" => value == "{port}" || *value == port.to_string(),
                    _ => false,
                };
                (!is_default).then(|| (name.clone(), HeaderEdit::Set(value.clone())))
            }
            _ => Some((name.clone(), edit.clone())),
        });
        Self(edits.collect())
    }

    /// A trusted proxy's forwarding headers are kept, so their edits are needed. Targets always get `X-Forwarded-For`.
    pub(super) fn behind_trusted_proxy(&self) -> Self {
        let edits = self.0.iter().filter_map(|(name, edit)| match (name.as_str(), edit) {
            ("x-forwarded-for", HeaderEdit::Add(value)) if value == "{client_ip}" => None,
            ("x-forwarded-for", HeaderEdit::Remove) => {
                Some((name.clone(), HeaderEdit::Set("{client_ip}".to_owned())))
            }
            (_, HeaderEdit::Add(value)) if is_forwarding_header(name) => {
                Some((name.clone(), HeaderEdit::Set(value.clone())))
            }
            _ => Some((name.clone(), edit.clone())),
        });
        Self(edits.collect())
    }

    pub(super) fn table(&self) -> Table {
        let mut table = Table::new();
        for (name, edit) in &self.0 {
            match edit {
                HeaderEdit::Set(value) => table.table("set").insert(name, value.as_str()),
                HeaderEdit::Add(value) => table.table("add").insert(name, value.as_str()),
                HeaderEdit::Remove => table.push("remove", name.as_str()),
            }
        }
        table
    }
}

impl Edits {
    /// The error says why one route cannot do both this and the earlier edits.
    pub(super) fn apply(&mut self, edit: &Edit) -> Result<(), &'static str> {
        match edit {
            Edit::Header(name, edit) => {
                if let HeaderEdit::Set(value) | HeaderEdit::Add(value) = edit {
                    self.check_placeholders(&value.as_str().into())?;
                }
                if !matches!(edit, HeaderEdit::Add(_)) {
                    self.unknown.remove(&Part::Header(name.clone()));
                }
                self.headers.apply(name, edit.clone());
            }
            Edit::Discard(name) => {
                self.headers.apply(name, HeaderEdit::Remove);
                self.unknown.insert(Part::Header(name.clone()));
            }
            Edit::LeftOut(part) => drop(self.unknown.insert(part.clone())),
            Edit::Host(host) => self.host = Some(host.clone()),
            Edit::Rewrite(_) if self.rewrite.is_some() => {
                return Err("a route rewrites the path only once; combine the rules in one `rewrite`");
            }
            Edit::Rewrite(rewrite) => self.rewrite = Some(rewrite.clone()),
            Edit::Restrict(rules) => self.ip_rules.restrict(rules),
            Edit::Authenticate(basic)
                if self.basic.as_ref().is_some_and(|earlier| earlier.get("file") != basic.get("file")) =>
            {
                return Err("a route checks only one list of users; combine them");
            }
            Edit::Authenticate(basic) => drop(self.basic.get_or_insert_with(|| basic.clone())),
        }
        Ok(())
    }

    /// Placeholders have the values that the client sent, and HAProxy's samples those after the earlier rules.
    pub(super) fn check_placeholders(&self, value: &Value) -> Result<(), &'static str> {
        let is_edited = |name: &str| self.headers.get(name).is_some() || self.is_unknown(name);
        let is_changed = |placeholder: &str| match placeholder.split_once('.') {
            Some(("header", name)) => is_edited(name),
            Some(("cookie", _)) => is_edited("cookie"),
            _ if placeholder == "host" => self.host.is_some(),
            _ => self.rewrite.is_some() && ["path", "uri"].contains(&placeholder),
        };
        match value {
            Value::Text(text)
                if text.split('{').skip(1).filter_map(|rest| rest.split('}').next()).any(is_changed) =>
            {
                Err("it uses a value that an earlier rule has changed; write the result into the route")
            }
            Value::Table(table) => {
                table.entries.iter().try_for_each(|(_, value)| self.check_placeholders(value))
            }
            Value::Text(_) | Value::Integer(_) | Value::Bool(_) | Value::List(_) => Ok(()),
        }
    }

    /// Routes match the request as it arrived, so a test of something that a rule has changed needs another answer.
    pub(super) fn decide(&self, test: &Test) -> Option<Condition> {
        let Test::Text(subject, patterns) = test else { return None };
        if subject.header().is_some_and(|name| self.is_unknown(name))
            || matches!(subject, Subject::Parameter(_)) && self.unknown.contains(&Part::Query)
        {
            return Some(Condition::unknown("it tests the result of an earlier rule that is not supported"));
        }
        let is_presence =
            !matches!(subject, Subject::Cookie(_)) && patterns.iter().any(|it| it.kind == Kind::Found);
        let is_changed = match subject.header().and_then(|name| self.headers.get(name)) {
            Some(HeaderEdit::Remove) => return Some(Condition::NEVER),
            Some(_) if is_presence => return Some(Condition::ALWAYS),
            Some(_) => true,
            None => {
                self.host.is_some() && subject.header() == Some("host")
                    || self.rewrite.is_some() && matches!(subject, Subject::Path | Subject::Base)
            }
        };
        is_changed.then(|| {
            Condition::unknown("it tests what an earlier rule has changed; test the original request instead")
        })
    }

    fn is_unknown(&self, header: &str) -> bool {
        self.unknown.iter().any(|part| matches!(part, Part::Header(pattern) if name_matches(pattern, header)))
    }
}

fn name_matches(pattern: &str, name: &str) -> bool {
    pattern
        .split_once('*')
        .map_or(pattern == name, |(start, end)| name.starts_with(start) && name.ends_with(end))
}
