//! The cookie that keeps a session in the pool that created it. Pure.
//!
//! The target generates the value of its session cookie, so the hash of that value may select a different pool.
//! Whenever a response sets the session cookie, the proxy therefore adds a second cookie that identifies the pool. It
//! has the same attributes, so both are sent and expire together, and every node can read it without shared state.

use flotilla_http::head::Head;

use crate::upstream::hash_key;

/// The suffix that is appended to the session cookie's name to name the pool affinity cookie. Using a suffix keeps a
/// prefix such as `__Host-` in effect.
const SUFFIX: &str = "-flotilla-pool";

/// The affinity cookie for one pool of a traffic split.
#[derive(Debug)]
pub(crate) struct PoolCookie {
    /// The name of the session cookie that the upstream server sets.
    session: String,
    name: String,
    /// The value of the affinity cookie: a hash of the upstream pool's name, the same on every node and in every config
    /// generation.
    value: String,
}

impl PoolCookie {
    pub(super) fn new(session: &str, pool: &str) -> PoolCookie {
        let value = format!("{:016x}", hash_key::hash(pool.as_bytes()));
        PoolCookie { session: session.to_owned(), name: format!("{session}{SUFFIX}"), value }
    }

    pub(super) fn is_in(&self, request: &Head) -> bool {
        hash_key::find_cookie(header_values(request, "cookie"), &self.name) == Some(self.value.as_bytes())
    }

    /// Adds the pool affinity cookie to a response, once for each `Set-Cookie` header that sets or deletes the target's
    /// session cookie.
    pub(crate) fn add_to(&self, response: &mut Head) {
        let attributes = |line: &[u8]| {
            let (pair, attributes) = line.split_at(memchr::memchr(b';', line).unwrap_or(line.len()));
            let name = &pair[..memchr::memchr(b'=', pair)?];
            (name.trim_ascii() == self.session.as_bytes()).then(|| attributes.to_vec())
        };
        let all: Vec<Vec<u8>> = header_values(response, "set-cookie").filter_map(attributes).collect();
        for attributes in all {
            response.add("Set-Cookie", &[self.name.as_bytes(), b"=", self.value.as_bytes(), &attributes]);
        }
    }
}

fn header_values<'a>(head: &'a Head, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    head.iter().filter(|header| header.name.eq_ignore_ascii_case(name.as_bytes())).map(|header| header.value)
}
