//! Parses the response directives of `Cache-Control` (RFC 9111 §5.2) and `CDN-Cache-Control` (RFC 9213).

use flotilla_http::head::Head;
use flotilla_rules::header_list::{list, split_unquoted};

/// The value used in place of a `delta-seconds` value, such as `max-age`, that is too large to represent (RFC 9111
/// §1.2.2).
const SECONDS_MAX: u64 = 1 << 31;
/// The cache directives that keep a shared cache from reusing a response without contacting the target.
const RESTRICTIONS: [&[u8]; 3] = [b"private", b"no-store", b"no-cache"];

/// The cache directives of a response that apply to a shared cache. Durations are in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Directives {
    /// Whether the response's cache directives come from `CDN-Cache-Control`, which replaces both `Cache-Control` and
    /// `Expires`.
    pub(super) is_targeted: bool,
    pub(super) max_age: Option<u64>,
    pub(super) s_maxage: Option<u64>,
    pub(super) stale_while_revalidate: Option<u64>,
    pub(super) stale_if_error: Option<u64>,
    pub(super) public: bool,
    /// Whether the response has the `private` cache directive. The qualified form, which lists header names, counts
    /// too, as RFC 9111 §5.2.2.7 allows. The `no_cache` field treats its qualified form the same way.
    pub(super) private: bool,
    pub(super) no_cache: bool,
    pub(super) no_store: bool,
    /// Whether the response has the `must-revalidate` or the `proxy-revalidate` cache directive.
    pub(super) must_revalidate: bool,
    pub(super) must_understand: bool,
}

impl Directives {
    /// Whether a shared cache may store the response to an authenticated request (RFC 9111 §3.5).
    pub(crate) fn is_public(&self) -> bool {
        self.public || self.s_maxage.is_some() || self.is_targeted && self.max_age.is_some()
    }

    pub(crate) fn of(response: &Head) -> Directives {
        let targeted = || list(response, b"cdn-cache-control");
        // RFC 9213 §2.2: an invalid header is ignored as a whole.
        let is_targeted = targeted().next().is_some() && targeted().all(is_structured_member);
        let general = Directives::default().with(list(response, b"cache-control"));
        if !is_targeted {
            return general;
        }
        let mut directives = Directives { is_targeted, ..Directives::default() }.with(targeted());
        // Only an explicit lifetime lifts the restrictions of `Cache-Control`. Otherwise a header such as
        // `CDN-Cache-Control: stale-if-error=60` would give a private page the default lifetime.
        if directives.max_age.or(directives.s_maxage).is_none() {
            directives.private |= general.private || general.no_store;
            directives.no_cache |= general.no_cache;
        }
        directives
    }

    /// Parses cache directives and adds them to this set. `members` are the comma-separated items of a header such as
    /// `Cache-Control`.
    fn with<'a>(mut self, members: impl Iterator<Item = &'a [u8]>) -> Directives {
        for member in members {
            let (name, value) = split_directive(member);
            self.add(name, value);
            // `max-age=600; private` is a common mistake, and ignoring its restriction would share a private page.
            for (name, value) in split_unquoted(member, b';').map(split_directive) {
                if RESTRICTIONS.iter().any(|known| name.eq_ignore_ascii_case(known)) {
                    self.add(name, value);
                }
            }
        }
        self
    }

    fn add(&mut self, name: &[u8], value: &[u8]) {
        // In a structured field, `?0` is the Boolean false.
        if self.is_targeted && value == b"?0" {
            return;
        }
        // RFC 9111 §4.2.1: the first of several values is used, and an invalid one makes the response stale.
        let unquoted = value.strip_circumfix(b"\"", b"\"").unwrap_or(value);
        let set = |seconds: &mut Option<u64>| *seconds = seconds.or(parse_seconds(unquoted).or(Some(0)));
        match &name.to_ascii_lowercase()[..] {
            b"max-age" => set(&mut self.max_age),
            b"s-maxage" => set(&mut self.s_maxage),
            b"stale-while-revalidate" => set(&mut self.stale_while_revalidate),
            b"stale-if-error" => set(&mut self.stale_if_error),
            b"public" => self.public = true,
            b"private" => self.private = true,
            b"no-cache" => self.no_cache = true,
            b"no-store" => self.no_store = true,
            b"must-revalidate" | b"proxy-revalidate" => self.must_revalidate = true,
            b"must-understand" => self.must_understand = true,
            _ => {}
        }
    }
}

/// Parses `delta-seconds` (RFC 9111 §1.2.2).
pub(super) fn parse_seconds(digits: &[u8]) -> Option<u64> {
    let add = |sum: u64, digit: &u8| {
        Some((sum * 10 + u64::from(char::from(*digit).to_digit(10)?)).min(SECONDS_MAX))
    };
    digits.iter().try_fold(0, add).filter(|_| !digits.is_empty())
}

/// Splits a `Cache-Control` directive into its name and its value, dropping any parameters after a semicolon.
fn split_directive(directive: &[u8]) -> (&[u8], &[u8]) {
    let directive = &directive[..memchr::memchr(b';', directive).unwrap_or(directive.len())];
    let end = memchr::memchr(b'=', directive).unwrap_or(directive.len());
    (directive[..end].trim_ascii(), directive.get(end + 1..).unwrap_or_default().trim_ascii())
}

/// Whether a cache directive is valid as a member of a structured field dictionary (RFC 9651 §3.2), and has an integer
/// value if it requires one.
fn is_structured_member(directive: &[u8]) -> bool {
    let (name, value) = split_directive(directive);
    let is_key = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_-.*".contains(byte));
    let needs_integer = [&b"max-age"[..], b"s-maxage"].iter().any(|known| known.eq_ignore_ascii_case(name));
    is_key && !name.is_empty() && (!needs_integer || parse_seconds(value).is_some())
}
