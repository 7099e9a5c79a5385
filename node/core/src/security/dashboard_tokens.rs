//! The tokens with which `flotilla dashboard` gives its caller's access to a browser or a script.
//!
//! A token names its holder and is signed by one node, so it needs neither a leader nor storage, and outlasts a restart. It
//! has no role: the holder is authenticated again for each request. A link has a one-time code instead of a token, because
//! a browser keeps URLs in its history.

use std::{
    collections::VecDeque,
    path::Path,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use aws_lc_rs::hmac;
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use flotilla_raft_store::{Fleet, KeyDigest, Timestamp};
use serde::{Deserialize, Serialize};

use super::{
    add_duration,
    caller::{AuthError, Caller, Clocks, Principal, authenticate_key},
    identity::{NodeSecret, digest},
};

const PREFIX: &str = "flotilla-session-";
/// Lifetime of a code, and of a token that is printed.
pub const SHORT_TTL: Duration = Duration::from_secs(600);
/// Lifetime of the token that a browser gets for a code.
const SESSION_TTL: Duration = Duration::from_secs(8 * 3600);
/// Maximum number of unused codes; a further one displaces the oldest.
const CODES_MAX: usize = 1_024;

#[derive(Default)]
pub struct DashboardTokens {
    key: OnceLock<hmac::Key>,
    /// The unused codes, as their hashes, oldest first.
    codes: Mutex<VecDeque<(KeyDigest, Claims)>>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Claims {
    holder: Holder,
    /// By the wall clock.
    until: Timestamp,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Holder {
    /// Any caller of an insecure cluster.
    Anyone,
    Machine(u32),
    UserKey(KeyDigest),
}

impl DashboardTokens {
    /// Derives the signing key from the node's. Without that, it is random, and tokens end with the process.
    pub fn load_key(&self, data_dir: &Path) {
        if let Ok(Some(secret)) = NodeSecret::read(data_dir) {
            self.key
                .get_or_init(|| hmac::Key::new(hmac::HMAC_SHA256, &secret.derive(b"flotilla dashboard\0")));
        }
    }

    /// Returns a code and a token for a caller of the gRPC API; `None` if that is a node.
    pub fn issue(&self, principal: &Principal, now: Timestamp) -> Option<(String, String)> {
        let holder = match principal.caller {
            Caller::Anyone => Holder::Anyone,
            Caller::Machine(uid) => Holder::Machine(uid),
            Caller::User { .. } => Holder::UserKey(principal.key?),
            Caller::Node(_) | Caller::Returning(_) | Caller::Left(_) | Caller::Nobody(_) => return None,
        };
        let claims = Claims { holder, until: add_duration(now, SHORT_TTL) };
        let (code, mut codes) = (format!("{:032x}", rand::random::<u128>()), self.codes());
        if codes.len() == CODES_MAX {
            codes.pop_front();
        }
        codes.push_back((digest(code.as_bytes()), claims));
        Some((code, self.sign(claims)))
    }

    /// Exchanges a code for the token of a session, once.
    pub fn redeem(&self, code: &str, now: Timestamp) -> Option<String> {
        let (hash, mut codes) = (digest(code.as_bytes()), self.codes());
        let position = codes.iter().position(|(other, claims)| *other == hash && now < claims.until)?;
        let (_, claims) = codes.remove(position)?;
        Some(self.sign(Claims { until: add_duration(now, SESSION_TTL), ..claims }))
    }

    /// Returns the claims of a token that this node has signed.
    pub fn verify(&self, token: &str) -> Option<Claims> {
        let (claims, signature) = token.strip_prefix(PREFIX)?.split_once('.')?;
        hmac::verify(self.key(), claims.as_bytes(), &BASE64.decode(signature).ok()?).ok()?;
        serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()
    }

    fn sign(&self, claims: Claims) -> String {
        let claims = BASE64.encode(serde_json::to_vec(&claims).expect("the claims have no map"));
        format!("{PREFIX}{claims}.{}", BASE64.encode(hmac::sign(self.key(), claims.as_bytes())))
    }

    fn key(&self) -> &hmac::Key {
        self.key.get_or_init(|| hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()))
    }

    fn codes(&self) -> MutexGuard<'_, VecDeque<(KeyDigest, Claims)>> {
        self.codes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Claims {
    /// Returns who the holder is now.
    pub fn caller(&self, fleet: Option<&Fleet>, is_secured: bool, now: Clocks) -> Caller {
        match self.holder {
            _ if self.until <= now.wall => Caller::Nobody(AuthError::Token),
            Holder::Anyone if is_secured => Caller::Nobody(AuthError::Token),
            Holder::Anyone => Caller::Anyone,
            Holder::Machine(uid) => Caller::Machine(uid),
            Holder::UserKey(key) => authenticate_key(fleet, &key, now),
        }
    }

    pub fn key(&self) -> Option<KeyDigest> {
        match self.holder {
            Holder::UserKey(key) => Some(key),
            Holder::Anyone | Holder::Machine(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issue(tokens: &DashboardTokens, caller: Caller) -> (String, String) {
        let principal = Principal { caller, from: [10, 0, 0, 9].into(), key: None, token: None };
        tokens.issue(&principal, Timestamp(0)).unwrap()
    }

    fn is_valid(tokens: &DashboardTokens, token: &str, is_secured: bool, after: Duration) -> bool {
        let now = Clocks { wall: add_duration(Timestamp(0), after), ..Clocks::default() };
        tokens.verify(token).is_some_and(|claims| claims.caller(None, is_secured, now).role().is_some())
    }

    #[test]
    fn a_code_gives_one_session_and_is_no_token() {
        let tokens = DashboardTokens::default();
        let (code, token) = issue(&tokens, Caller::Machine(0));
        assert_eq!(tokens.redeem(&code, add_duration(Timestamp(0), SHORT_TTL)), None);
        let session = tokens.redeem(&code, Timestamp(0)).unwrap();
        assert_eq!(tokens.redeem(&code, Timestamp(0)), None);
        assert_eq!(tokens.redeem(&token, Timestamp(0)), None);
        for (after, expected) in [
            (Duration::ZERO, [false, true, true]),
            (SHORT_TTL, [false, false, true]),
            (SESSION_TTL, [false, false, false]),
        ] {
            assert_eq!([&code, &token, &session].map(|text| is_valid(&tokens, text, true, after)), expected);
        }
    }

    #[test]
    fn a_token_is_valid_only_unchanged_on_its_node_and_for_the_access_that_it_came_from() {
        let tokens = DashboardTokens::default();
        let ((_, root), (_, anyone)) = (issue(&tokens, Caller::Machine(0)), issue(&tokens, Caller::Anyone));
        assert!(!is_valid(&DashboardTokens::default(), &root, true, Duration::ZERO));
        let mixed = format!("{}.{}", root.split_once('.').unwrap().0, anyone.split_once('.').unwrap().1);
        assert!(!is_valid(&tokens, &mixed, true, Duration::ZERO));
        assert_eq!(
            [false, true].map(|is_secured| is_valid(&tokens, &anyone, is_secured, Duration::ZERO)),
            [true, false]
        );
    }
}
