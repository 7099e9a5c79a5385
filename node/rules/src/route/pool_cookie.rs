//! The affinity cookie that keeps a client's session in the same upstream pool of a weighted traffic split. Every node
//! can read it without shared state. Performs no I/O.
//!
//! A split may select the pool by hashing a session cookie that the upstream sets. However, the hash of a newly set
//! cookie may select a different pool than the one that created the session. So whenever a response sets the session
//! cookie, the proxy adds the affinity cookie, which identifies the pool. Both cookies have the same attributes, so
//! they are sent and expire together.
//!
//! The proxy also issues an affinity cookie if the pools use the proxy's own sticky session cookies. A sticky cookie
//! cannot identify the pool that the split chose, because a client may have received one for each pool through other
//! routes.

use flotilla_http::head::Head;
use flotilla_spec::StickyCookie;

use crate::{hash_key, sticky_cookie::add_set_cookie};

/// Suffix that is appended to the sticky session cookie's name to form the name of a second cookie, which pins the
/// client to one upstream pool of a traffic split. It is a suffix so that a name prefix such as `__Host-` stays in
/// effect.
const SUFFIX: &str = "-flotilla-pool";

/// The separator in the name of the cookie that pins a client to one upstream pool of a traffic split. That name
/// consists of the sticky session cookie's name, this separator, and a hash of the pool names.
const SPLIT_INFIX: &str = "-split-";

/// The affinity cookie for one pool of a traffic split.
#[derive(Debug)]
pub struct PoolCookie {
    name: String,
    kind: Kind,
    /// The value of the affinity cookie: a hash of the upstream pool's name, the same on every node and in every config
    /// generation.
    value: String,
}

/// Determines when the cookie that keeps a client on one upstream pool of a traffic split is set, and with which
/// attributes.
#[derive(Debug)]
enum Kind {
    /// The pool affinity cookie, which pins a client to one upstream pool, is set only together with the sticky session
    /// cookie that pins it to one target. The string is the name of that session cookie.
    WithSession(String),
    /// The affinity cookie, which pins a client to one upstream pool of a traffic split, is set whenever a request
    /// lacks it. Holds the cookie's attributes.
    Standalone(StickyCookie),
}

impl PoolCookie {
    /// Creates the cookie that keeps a client in one upstream pool of a traffic split. The proxy sets it in the same
    /// response as the sticky session cookie, whose name is given in `session`.
    pub(super) fn with_session(session: &str, pool: &str) -> PoolCookie {
        PoolCookie::new(format!("{session}{SUFFIX}"), Kind::WithSession(session.to_owned()), pool)
    }

    /// Creates the cookie that keeps a client on one upstream pool of a traffic split. It has the same attributes as
    /// the sticky session cookie `sticky`. Its name is derived from `pools`, the sorted names of the split's pools.
    /// Splits between the same pools therefore share one cookie, and a split between other pools cannot overwrite it.
    pub(super) fn standalone(sticky: &StickyCookie, pools: &[&str], pool: &str) -> PoolCookie {
        let name =
            format!("{}{SPLIT_INFIX}{:08x}", sticky.name, hash_key::hash(pools.join(" ").as_bytes()) >> 32);
        PoolCookie::new(name.clone(), Kind::Standalone(StickyCookie { name, ..sticky.clone() }), pool)
    }

    fn new(name: String, kind: Kind, pool: &str) -> PoolCookie {
        PoolCookie { name, kind, value: format!("{:016x}", hash_key::hash(pool.as_bytes())) }
    }

    pub(super) fn is_in(&self, request: &Head) -> bool {
        request.cookies(&self.name).next() == Some(self.value.as_bytes())
    }

    /// Returns the position, among the request's cookies, of the last affinity cookie that selects this upstream pool.
    /// Affinity cookies of all weighted traffic splits are considered. A higher position means a newer cookie, because
    /// browsers send newer cookies later (RFC 6265 §5.4).
    pub(super) fn position_in_any_split(&self, request: &Head) -> Option<usize> {
        let is_match = |name: &[u8], value: &[u8]| {
            value == self.value.as_bytes() && memchr::memmem::find(name, SPLIT_INFIX.as_bytes()).is_some()
        };
        let cookies = request.all_cookies().enumerate();
        cookies.filter_map(|(position, (name, value))| is_match(name, value).then_some(position)).last()
    }

    /// Adds the pool affinity cookie, which keeps a client on the same upstream pool, to a response. The cookie can be
    /// configured to follow the upstream's own session cookie. In that case, it is added once for each `Set-Cookie`
    /// header that sets or deletes the session cookie.
    pub fn add_to(&self, response: &mut Head, is_secure: bool) {
        let session = match &self.kind {
            Kind::WithSession(session) => session,
            Kind::Standalone(cookie) => return add_set_cookie(cookie, &self.value, is_secure, response),
        };
        let attributes = |line: &[u8]| {
            let (pair, attributes) = line.split_at(memchr::memchr(b';', line).unwrap_or(line.len()));
            let name = &pair[..memchr::memchr(b'=', pair)?];
            (name.trim_ascii() == session.as_bytes()).then(|| attributes.to_vec())
        };
        let all: Vec<Vec<u8>> = response.get_all_named(b"set-cookie").filter_map(attributes).collect();
        for attributes in all {
            response.add("Set-Cookie", &[self.name.as_bytes(), b"=", self.value.as_bytes(), &attributes]);
        }
    }
}
