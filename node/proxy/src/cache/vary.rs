//! Selects among the cached responses for one URL, by comparing the request headers listed in each response's `Vary`
//! header (RFC 9111 §4.1).

use std::collections::BTreeSet;

use flotilla_http::head::{Head, protected::is_same_variable};
use flotilla_rules::{
    header_list::{self, varies_on},
    model::AccessSettings,
};

use super::freshness::Credentials;

const STANDARD_CREDENTIAL_HEADERS: [&[u8]; 3] = [b"authorization", b"client-cert", b"cookie"];

/// The request headers that carry a client's credentials, and so can make a cached response specific to one user.
#[derive(Debug, Default)]
pub(crate) struct CredentialHeaders {
    /// The request headers from which an app reads JWTs and API keys, in lower case.
    custom: BTreeSet<String>,
}

/// The request headers named in a response's `Vary` header, each with its value in the request that produced the
/// response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Vary(Vec<Selecting>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Selecting {
    /// The header's name, in lower case.
    name: Vec<u8>,
    /// The request's normalised value for a header listed in `Vary`; `None` if the request does not have the header.
    value: Option<Vec<u8>>,
}

/// The names of the headers that an authenticated client sent, and that the proxy removed or changed before the cache
/// lookup. Any of them may have identified the client, so a response that varies on one must not be cached: all clients
/// would seem to have the same value.
#[derive(Debug, Default)]
pub(super) struct RewrittenHeaders(Vec<Vec<u8>>);

impl Vary {
    pub(crate) fn new(response: &Head, request: &Head) -> Vary {
        // By default, nginx compresses without a `Vary`.
        let coding = response.get_all_named(b"content-encoding").map(|_| &b"accept-encoding"[..]);
        Vary::with_names(header_list::list(response, b"vary").chain(coding), request)
    }

    /// Returns the values that `request` has for the headers listed in this cached response's `Vary` header.
    pub(crate) fn for_request(&self, request: &Head) -> Vary {
        Vary::with_names(self.0.iter().map(|header| &header.name[..]), request)
    }

    pub(crate) fn matches(&self, request: &Head) -> bool {
        self.0.iter().all(|Selecting { name, value }| normalized(request, name) == *value)
    }

    /// Whether one request could match both cached responses: they agree on every header that both of them vary on.
    pub(super) fn overlaps(&self, other: &Vary) -> bool {
        self.0
            .iter()
            .all(|own| other.0.iter().all(|other| own.name != other.name || own.value == other.value))
    }

    pub(super) fn size(&self) -> usize {
        let size = |header: &Selecting| header.name.len() + header.value.as_ref().map_or(0, Vec::capacity);
        self.0.iter().map(size).sum::<usize>() + self.0.capacity() * size_of::<Selecting>()
    }

    fn with_names<'a>(names: impl Iterator<Item = &'a [u8]>, request: &Head) -> Vary {
        let mut names: Vec<_> = names.map(<[u8]>::to_ascii_lowercase).collect();
        names.sort();
        names.dedup();
        Vary(names.into_iter().map(|name| Selecting { value: normalized(request, &name), name }).collect())
    }
}

impl RewrittenHeaders {
    /// Finds the client's request headers that the proxy has rewritten, by comparing the request as `sent` and as
    /// `forwarded`. Content negotiation headers, such as `Accept-Encoding`, are ignored: routes often normalize them,
    /// and they hold no credentials.
    pub(super) fn between(sent: &Head, forwarded: &Head) -> RewrittenHeaders {
        let names = sent.iter().map(|header| header.name.to_ascii_lowercase());
        let is_negotiation = |name: &[u8]| name == b"accept" || name.starts_with(b"accept-");
        Self(names.filter(|name| !is_negotiation(name) && is_rewritten(name, sent, forwarded)).collect())
    }

    pub(super) fn is_in_vary_of(&self, response: &Head) -> bool {
        self.0.iter().any(|name| varies_on(response, name))
    }
}

impl CredentialHeaders {
    pub(crate) fn new<'a>(configs: impl Iterator<Item = &'a AccessSettings>) -> Self {
        let custom = |access: &'a AccessSettings| {
            [
                access.spec.jwt.as_ref().map(|jwt| &jwt.header),
                access.spec.api_key.as_ref().map(|key| &key.header),
            ]
        };
        Self { custom: configs.flat_map(custom).flatten().map(|name| name.to_ascii_lowercase()).collect() }
    }

    /// Whether the proxy has removed or changed a header with credentials that the client `sent`.
    pub(crate) fn are_rewritten(&self, sent: &Head, forwarded: &Head) -> bool {
        let is_credential = |name: &[u8]| {
            Credentials::may_be_in(name) || self.names().any(|it| it.eq_ignore_ascii_case(name))
        };
        sent.iter().any(|it| is_credential(it.name) && is_rewritten(it.name, sent, forwarded))
    }

    pub(super) fn are_in_vary_of(&self, response: &Head) -> bool {
        self.names().any(|name| varies_on(response, name))
    }

    fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.custom.iter().map(String::as_bytes).chain(STANDARD_CREDENTIAL_HEADERS)
    }
}

fn is_rewritten(name: &[u8], sent: &Head, forwarded: &Head) -> bool {
    normalized(sent, name) != normalized(forwarded, name)
}

/// Joins all values of the request header `name` into one, for comparing requests by `Vary`. Case and whitespace are
/// normalized only where they are known to be insignificant.
///
/// An alias such as `Accept_Language` is included with its spelling and its position, because a target may read it
/// instead of the header, merge the two, or ignore it.
pub(super) fn normalized(request: &Head, name: &[u8]) -> Option<Vec<u8>> {
    let mut lines = request.iter().filter(|header| is_same_variable(header.name, name)).map(|header| {
        match header.name.eq_ignore_ascii_case(name) {
            true => header.value.to_vec(),
            // No header value contains NUL.
            false => [b"\0", header.name, b":", header.value, b"\0"].concat(),
        }
    });
    let mut value = lines.next()?;
    for line in lines {
        value.extend_from_slice(b", ");
        value.extend(line);
    }
    if matches!(name, b"accept-encoding" | b"accept-language") {
        value.retain(|byte| !byte.is_ascii_whitespace());
        value.make_ascii_lowercase();
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_header_that_is_named_like_a_credential_counts_as_one() {
        for (name, is_credential) in [("X-Api-Key", true), ("X-Debug", false)] {
            let (mut sent, headers) = (Head::default(), CredentialHeaders::default());
            sent.add(name, &[b"ann"]);
            assert_eq!(headers.are_rewritten(&sent, &Head::default()), is_credential, "{name}");
            assert!(!headers.are_rewritten(&sent, &sent), "{name}");
        }
    }
}
