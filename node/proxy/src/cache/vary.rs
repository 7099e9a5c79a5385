//! Selects among the cached responses for one URL, by comparing the request headers listed in each response's `Vary`
//! header (RFC 9111 §4.1).

use flotilla_http::head::Head;

use super::directives;

/// The request headers that carry a client's credentials, and so can make a cached response specific to one user.
const CREDENTIAL_HEADERS: [&[u8]; 3] = [b"authorization", b"client-cert", b"cookie"];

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
        Vary::with_names(directives::list(response, b"vary"), request)
    }

    /// Returns the values that `request` has for the headers listed in this cached response's `Vary` header.
    pub(crate) fn for_request(&self, request: &Head) -> Vary {
        Vary::with_names(self.0.iter().map(|header| &header.name[..]), request)
    }

    pub(crate) fn matches(&self, request: &Head) -> bool {
        self.0.iter().all(|Selecting { name, value }| normalized(request, name) == *value)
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
        directives::list(response, b"vary")
            .any(|name| self.0.iter().any(|own| name.eq_ignore_ascii_case(own)))
    }
}

/// Whether the proxy has removed or changed an `Authorization`, `Client-Cert` or `Cookie` header that the client `sent`.
pub(crate) fn has_rewritten_credentials(sent: &Head, forwarded: &Head) -> bool {
    CREDENTIAL_HEADERS.iter().any(|name| is_rewritten(name, sent, forwarded))
}

fn is_rewritten(name: &[u8], sent: &Head, forwarded: &Head) -> bool {
    sent.get_all_named(name).next().is_some() && normalized(sent, name) != normalized(forwarded, name)
}

/// Whether the `Vary` header of a response lists `Authorization`, `Client-Cert` or `Cookie`.
pub(super) fn varies_on_credentials(response: &Head) -> bool {
    directives::list(response, b"vary")
        .any(|name| CREDENTIAL_HEADERS.iter().any(|known| name.eq_ignore_ascii_case(known)))
}

/// Joins all values of the request header `name` into one, for comparing requests by `Vary`. Case and whitespace are
/// normalized only where they are known to be insignificant.
fn normalized(request: &Head, name: &[u8]) -> Option<Vec<u8>> {
    let mut lines = request.get_all_named(name);
    let mut value = lines.next()?.to_vec();
    for line in lines {
        value.extend_from_slice(b", ");
        value.extend_from_slice(line);
    }
    if matches!(name, b"accept-encoding" | b"accept-language") {
        value.retain(|byte| !byte.is_ascii_whitespace());
        value.make_ascii_lowercase();
    }
    Some(value)
}
