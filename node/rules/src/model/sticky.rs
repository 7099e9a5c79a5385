//! Settings of sticky sessions by cookie.

use std::{fmt, sync::Arc};

use arc_swap::ArcSwap;
use aws_lc_rs::{hmac, rand::SystemRandom};
use flotilla_spec::StickyCookie;

/// The cookie that keeps a client on one endpoint of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StickyCookieConfig {
    pub cookie: StickyCookie,
    pub key: StickyKey,
}

/// The key that authenticates sticky session cookies; random by default. Proxies whose keys are derived from the same
/// secret accept each other's cookies. Clones share the key, also when it changes.
#[derive(Clone)]
pub struct StickyKey(Arc<ArcSwap<[u8; 32]>>);

impl StickyKey {
    /// Replaces the sticky cookie key with one derived from `secret`. The secret cannot be recovered from the key.
    pub fn derive_from(&self, secret: &[u8]) {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"flotilla sticky cookie");
        self.0.store(Arc::new(tag.as_ref().try_into().expect("SHA-256 has 32 bytes")));
    }

    /// Returns the bytes of the key that currently authenticates sticky session cookies.
    pub fn current(&self) -> [u8; 32] {
        **self.0.load()
    }
}

impl Default for StickyKey {
    fn default() -> Self {
        let key = aws_lc_rs::rand::generate(&SystemRandom::new())
            .expect("the system has a random number generator");
        Self(Arc::new(ArcSwap::from_pointee(key.expose())))
    }
}

/// Two sticky cookie keys are equal if one is a clone of the other.
impl PartialEq for StickyKey {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for StickyKey {}

impl fmt::Debug for StickyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}

/// A new key is no new configuration.
impl std::hash::Hash for StickyKey {
    fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
}
