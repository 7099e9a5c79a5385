//! Sticky sessions by a cookie that the proxy issues. Pure.
//!
//! The cookie's value is an HMAC of the app, the pool and the endpoint's address. Every node computes the same values
//! from its own endpoints, so nothing is stored, and a client can neither read an address nor choose an endpoint.

use std::{collections::HashMap, sync::Arc};

use aws_lc_rs::hmac;
use flotilla_http::head::Head;
use flotilla_net::address::Address;
use flotilla_rules::{model::StickyCookieConfig, sticky_cookie::add_set_cookie};
use flotilla_spec::StickyCookie;

use super::{EndpointSet, conn_pool::LocalEndpoint};

/// The value of a sticky session cookie: an HMAC-SHA-256, truncated to half its length (RFC 2104 §5).
type Token = [u8; 16];

/// The sticky session cookie values for the endpoints of one endpoint set.
pub(crate) struct StickySessions {
    cookie: StickyCookie,
    key: [u8; 32],
    /// The sticky session cookie value of each endpoint, by address and then by target.
    tokens: HashMap<Address, Vec<(Arc<str>, Token)>>,
    /// Maps the [`session_key`] of a sticky session cookie value to the index of the upstream endpoint that the cookie
    /// selects, and to the full cookie value. It has only the endpoints that can still serve their sticky sessions.
    endpoints: HashMap<u64, (u32, Token)>,
}

impl StickySessions {
    pub(crate) fn new(config: &StickyCookieConfig, app: &str, pool: &str, set: &EndpointSet) -> Self {
        let key = config.key.current();
        let hmac_key = hmac::Key::new(hmac::HMAC_SHA256, &key);
        let mut sessions =
            Self { cookie: config.cookie.clone(), key, tokens: HashMap::new(), endpoints: HashMap::new() };
        for (index, endpoint) in (0..).zip(&set.endpoints) {
            let [plain, named] = ["", &*endpoint.target].map(|name| -> Token {
                let tag =
                    hmac::sign(&hmac_key, format!("{app}\0{pool}\0{}{name}", endpoint.address).as_bytes());
                *tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
            });
            let issued = (endpoint.target.clone(), if endpoint.shares_address { named } else { plain });
            sessions.tokens.entry(endpoint.address.clone()).or_default().push(issued);
            // In panic mode, unhealthy endpoints are available too.
            if endpoint.keeps_sessions
                || !endpoint.is_half_open && set.available.binary_search(&index).is_ok()
            {
                // Both are accepted, so that sessions stay when a second name at the address is added or removed.
                for token in [plain, named] {
                    sessions.endpoints.entry(session_key(&token)).or_insert((index, token));
                }
            }
        }
        sessions
    }

    /// Whether the sticky session cookie values were computed with the current HMAC key.
    pub(crate) fn is_current(&self, config: &StickyCookieConfig) -> bool {
        self.key == config.key.current()
    }

    /// Returns the load balancing key from the request's sticky session cookie; `None` unless that cookie identifies a
    /// usable endpoint.
    ///
    /// The cookie is accepted under any name, so that sessions survive a change of the name, as when the app starts
    /// serving a URL path prefix. This is safe because the cookie's value is specific to the app and the pool.
    pub(crate) fn session_of(&self, request: &Head) -> Option<u64> {
        let under_any_name = request.all_cookies().map(|(_, value)| value);
        request.cookies(&self.cookie.name).chain(under_any_name).find_map(|value| {
            let mut token = Token::default();
            hex::decode_to_slice(value, &mut token).ok()?;
            let key = session_key(&token);
            self.endpoints.get(&key).is_some_and(|(_, expected)| *expected == token).then_some(key)
        })
    }

    /// Returns the index of the endpoint that a sticky session key from [`Self::session_of`] is pinned to.
    pub(crate) fn endpoint(&self, key: u64) -> Option<u32> {
        self.endpoints.get(&key).map(|(index, _)| *index)
    }

    /// Adds a sticky session cookie to `response` that pins the client to `endpoint`. Does nothing if the client
    /// already sent that cookie, which is detected from `key`, the request's load balancing key.
    pub(crate) fn set_cookie(
        &self,
        key: Option<u64>,
        endpoint: &LocalEndpoint,
        is_secure: bool,
        response: &mut Head,
    ) {
        let Some(all) = self.tokens.get(&endpoint.address) else { return };
        let issued = all.iter().find(|(target, _)| all.len() == 1 || *target == endpoint.target);
        let Some((_, token)) = issued.filter(|(_, token)| key != Some(session_key(token))) else {
            return;
        };
        add_set_cookie(&self.cookie, &hex::encode(token), is_secure, response);
    }
}

/// Derives the load balancing hash key of a sticky session from its cookie value. That value is an HMAC with a secret
/// key, so a client cannot choose a request whose own hash key collides with the result.
fn session_key(token: &Token) -> u64 {
    u64::from_le_bytes(*token.first_chunk().expect("a token has 16 bytes"))
}
