//! Encrypts and decrypts TLS session tickets (RFC 5077, RFC 8446 §4.6.1) with ticket keys that the embedding program
//! supplies.
//!
//! A ticket is `key id (16 bytes) | salt (16) | ciphertext | tag (16)`. Each ticket is encrypted with its own
//! AES-256-GCM key, which is derived from the ticket key as the HMAC-SHA256 of the salt and the *session context*. The
//! context is a digest of the app's name and its client certificate policy.
//!
//! A resumed handshake does not authenticate the client again. The context ensures that a ticket cannot be used with
//! another app or policy, even on the same port (compare nginx's CVE-2025-23419).

use std::{fmt, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hmac,
    rand::{SecureRandom as _, SystemRandom},
};
use flotilla_spec::ClientAuth;
use rustls::server::ProducesTickets;
use sha2::{Digest as _, Sha256};

use super::client_auth::ClientPolicy;

const ID_BYTES: usize = 16;
const SALT_BYTES: usize = 16;

/// A key for TLS session tickets. Its `Debug` output contains only the id.
#[derive(Clone, PartialEq, Eq)]
pub struct TicketKey {
    /// The random identifier of a TLS session ticket key. Every ticket encrypted with that key carries it in plaintext.
    pub id: [u8; ID_BYTES],
    /// The random secret of a TLS session ticket key. Whoever has it can decrypt and forge tickets.
    pub secret: [u8; 32],
}

/// The keys for TLS session tickets; see [`crate::Proxy::set_ticket_keys`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TicketKeys {
    /// The key that encrypts new TLS session tickets, and also decrypts them; `None` = no tickets are issued.
    pub current: Option<TicketKey>,
    /// TLS session ticket keys that are used only for decryption: previous keys, and those that other servers may
    /// already be encrypting with.
    pub accepted: Vec<TicketKey>,
    /// The lifetime that is advertised to clients for a new TLS session ticket.
    pub ticket_lifetime: Duration,
}

/// A proxy's TLS session ticket keys; empty unless the program that embeds the proxy supplies them.
pub(crate) type TicketKeyStore = ArcSwapOption<TicketKeys>;

/// The context in which a port issues TLS session tickets: the app that the tickets are valid for, and the proxy's
/// ticket keys.
#[derive(Clone)]
pub(crate) struct TicketScope {
    pub(crate) app: Arc<str>,
    pub(crate) keys: Arc<TicketKeyStore>,
}

/// Issues and decrypts TLS session tickets for one app and one client certificate policy (client CAs, CRLs and
/// authentication mode).
pub(super) struct Ticketer {
    keys: Arc<TicketKeyStore>,
    context: [u8; 32],
    /// rustls's default session ticket encrypter, which generates its own random keys. Used if the proxy has not been
    /// given any ticket keys.
    fallback: Arc<dyn ProducesTickets>,
}

impl Ticketer {
    pub(super) fn new(scope: &TicketScope, policy: Option<&ClientPolicy>) -> Result<Self, rustls::Error> {
        Ok(Self {
            keys: Arc::clone(&scope.keys),
            context: session_context(&scope.app, policy),
            fallback: rustls::crypto::aws_lc_rs::Ticketer::new()?,
        })
    }

    /// Derives the encryption key of one TLS session ticket. The key encrypts only that ticket, so the nonce can be
    /// constant.
    fn derive(&self, key: &TicketKey, salt: &[u8; SALT_BYTES]) -> (LessSafeKey, Nonce) {
        let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &key.secret));
        mac.update(salt);
        mac.update(&self.context);
        let derived = UnboundKey::new(&AES_256_GCM, mac.sign().as_ref()).expect("SHA-256 gives 32 bytes");
        (LessSafeKey::new(derived), Nonce::assume_unique_for_key([0; 12]))
    }
}

impl ProducesTickets for Ticketer {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        match &*self.keys.load() {
            Some(keys) => u32::try_from(keys.ticket_lifetime.as_secs()).unwrap_or(u32::MAX),
            None => self.fallback.lifetime(),
        }
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        let keys = self.keys.load();
        let Some(keys) = &*keys else { return self.fallback.encrypt(session) };
        let key = keys.current.as_ref()?;
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new().fill(&mut salt).ok()?;
        let mut ticket = [&key.id, &salt, session].concat();
        let (cipher, nonce) = self.derive(key, &salt);
        let body = &mut ticket[ID_BYTES + SALT_BYTES..];
        let tag = cipher.seal_in_place_separate_tag(nonce, Aad::from(key.id), body).ok()?;
        ticket.extend(tag.as_ref());
        Some(ticket)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let keys = self.keys.load();
        let Some(keys) = &*keys else { return self.fallback.decrypt(ticket) };
        let (id, rest) = ticket.split_first_chunk::<ID_BYTES>()?;
        let (salt, body) = rest.split_first_chunk::<SALT_BYTES>()?;
        let key = keys.current.iter().chain(&keys.accepted).find(|key| key.id == *id)?;
        let (cipher, nonce) = self.derive(key, salt);
        let mut session = body.to_vec();
        let length = cipher.open_in_place(nonce, Aad::from(id), &mut session).ok()?.len();
        session.truncate(length);
        Some(session)
    }
}

impl fmt::Debug for Ticketer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticketer").finish_non_exhaustive()
    }
}

impl fmt::Debug for TicketKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TicketKey").field("id", &hex::encode(self.id)).finish_non_exhaustive()
    }
}

/// Returns a digest of the settings that must be unchanged for a TLS session to be resumed: the app's name and its
/// client certificate policy. The address and port are left out, because a session may resume on another node. The
/// server name is left out because rustls compares it itself.
fn session_context(app: &str, policy: Option<&ClientPolicy>) -> [u8; 32] {
    let mut digest = Sha256::new_with_prefix(b"flotilla session ticket 1");
    let mut add = |field: &[u8]| {
        digest.update((field.len() as u64).to_be_bytes());
        digest.update(field);
    };
    add(app.as_bytes());
    if let Some(ClientPolicy { mode, ca, crls }) = policy {
        add(match mode {
            ClientAuth::Require => b"required",
            ClientAuth::Optional => b"optional",
        });
        add(ca);
        crls.iter().for_each(|crls| add(crls));
    }
    digest.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> TicketKey {
        TicketKey { id: [number; 16], secret: [number + 100; 32] }
    }

    fn ticketer(app: &str, policy: Option<&ClientPolicy>, current: Option<u8>, accepted: &[u8]) -> Ticketer {
        let accepted = accepted.iter().copied().map(key).collect();
        let keys = TicketKeys { current: current.map(key), accepted, ..TicketKeys::default() };
        let keys = Arc::new(TicketKeyStore::from_pointee(keys));
        Ticketer::new(&TicketScope { app: app.into(), keys }, policy).unwrap()
    }

    #[test]
    fn a_ticket_decrypts_only_for_the_same_app_and_client_policy() {
        let policy = |mode, ca: &str, crls: Option<&str>| {
            Some(ClientPolicy { mode, ca: ca.into(), crls: crls.map(Into::into) })
        };
        let contexts = [
            ("web", None),
            ("admin", None),
            ("web", policy(ClientAuth::Require, "ca", None)),
            ("admin", policy(ClientAuth::Require, "ca", None)),
            ("web", policy(ClientAuth::Optional, "ca", None)),
            ("web", policy(ClientAuth::Require, "cacrl", None)),
            ("web", policy(ClientAuth::Require, "ca", Some("crl"))),
            ("web", policy(ClientAuth::Require, "ca", Some("newer crl"))),
        ];
        for (issuer, (app, policy)) in contexts.iter().enumerate() {
            let ticket = ticketer(app, policy.as_ref(), Some(1), &[]).encrypt(b"session").unwrap();
            for (receiver, (app, policy)) in contexts.iter().enumerate() {
                let session = ticketer(app, policy.as_ref(), Some(1), &[]).decrypt(&ticket);
                assert_eq!(session, (issuer == receiver).then(|| b"session".to_vec()), "{issuer} {receiver}");
            }
        }
    }

    #[test]
    fn a_ticket_decrypts_for_as_long_as_its_key_is_listed() {
        let ticket = ticketer("web", None, Some(1), &[2]).encrypt(b"session").unwrap();
        assert!(ticketer("web", None, Some(2), &[3, 1]).decrypt(&ticket).is_some());
        assert!(ticketer("web", None, None, &[1]).decrypt(&ticket).is_some());
        assert_eq!(ticketer("web", None, Some(2), &[3]).decrypt(&ticket), None);
        assert_eq!(ticketer("web", None, None, &[1]).encrypt(b"session"), None);
    }

    #[test]
    fn a_modified_or_truncated_ticket_is_rejected() {
        let ticketer = ticketer("web", None, Some(1), &[]);
        let ticket = ticketer.encrypt(b"session").unwrap();
        assert_ne!(ticketer.encrypt(b"session").unwrap()[32..], ticket[32..]);
        for at in 0..ticket.len() {
            let mut modified = ticket.clone();
            modified[at] ^= 1;
            assert_eq!((ticketer.decrypt(&modified), ticketer.decrypt(&ticket[..at])), (None, None), "{at}");
        }
    }

    #[test]
    fn debug_output_omits_the_secret() {
        assert_eq!(format!("{:?}", key(1)), format!("TicketKey {{ id: \"{}\", .. }}", "01".repeat(16)));
    }
}
