//! Encrypts and authenticates (seals) the OpenID Connect sessions and login states that are stored in browsers.
//!
//! A sealed message is the base64url encoding of a format byte, a random salt, and the ChaCha20-Poly1305 ciphertext.
//! Each message has its own key, derived from the salt. A single key with random nonces would be unsafe: any client can
//! make the proxy seal any number of login states, so a nonce could eventually repeat.

use std::io::{Read as _, Write as _};

use aws_lc_rs::{aead, hmac, rand::SystemRandom};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flate2::{Compression, read::DeflateDecoder, write::DeflateEncoder};

use crate::{Secrets, Settings, cookie::CHUNK_BYTES};

/// The format byte at the start of an encrypted OIDC session or login state whose content is not compressed.
const FORMAT_PLAIN: u8 = 1;
/// The first byte of a sealed message whose content was compressed with DEFLATE before it was encrypted.
const FORMAT_DEFLATE: u8 = 2;
const SALT_BYTES: usize = 16;
/// Maximum plaintext length, in bytes, that fits into one cookie after encryption and encoding. Data up to this length
/// is not compressed.
const PLAIN_BYTES_MAX: usize = CHUNK_BYTES / 4 * 3 - 1 - SALT_BYTES - aead::MAX_TAG_LEN;

/// Encrypts and authenticates (seals) data that is stored in browsers, such as session cookies, and decrypts it again.
/// Its key is specific to one OpenID Connect client and one purpose, so data sealed for another client or purpose fails
/// to decrypt.
pub(crate) struct Sealer(hmac::Context);

impl Sealer {
    pub(crate) fn new(settings: &Settings, secrets: &Secrets, purpose: &str) -> Sealer {
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &secrets.cluster_key));
        let Settings { realm, issuer, client_id, path, .. } = settings;
        for part in ["flotilla oidc", purpose, realm, issuer, client_id, path, &secrets.client_secret] {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part.as_bytes());
        }
        Sealer(context)
    }

    pub(crate) fn seal(&self, message: &impl prost::Message) -> String {
        let plain = message.encode_to_vec();
        let (format, mut content) = match plain.len() <= PLAIN_BYTES_MAX {
            true => (FORMAT_PLAIN, plain),
            false => (FORMAT_DEFLATE, deflate(&plain).expect("writing to memory cannot fail")),
        };
        let header = [&[format][..], &random_bytes::<SALT_BYTES>()].concat();
        let (key, nonce) = self.key_for(&header);
        key.seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut content).expect("the message is short");
        URL_SAFE_NO_PAD.encode([header, content].concat())
    }

    /// Decrypts and decodes an OIDC session or login state that a browser has stored. Returns `None` if it is
    /// malformed, was modified, or was encrypted with different secrets.
    pub(crate) fn open<M: prost::Message + Default>(&self, sealed: &str) -> Option<M> {
        let mut bytes = URL_SAFE_NO_PAD.decode(sealed).ok()?;
        let (header, content) = bytes.split_at_mut_checked(1 + SALT_BYTES)?;
        let (key, nonce) = self.key_for(header);
        let content = &*key.open_in_place(nonce, aead::Aad::empty(), content).ok()?;
        match header[0] {
            FORMAT_PLAIN => M::decode(content).ok(),
            FORMAT_DEFLATE => {
                let mut plain = Vec::new();
                DeflateDecoder::new(content).read_to_end(&mut plain).ok()?;
                M::decode(&plain[..]).ok()
            }
            _ => None,
        }
    }

    fn key_for(&self, header: &[u8]) -> (aead::LessSafeKey, aead::Nonce) {
        let mut context = self.0.clone();
        context.update(header);
        let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, context.sign().as_ref());
        let key = aead::LessSafeKey::new(key.expect("SHA-256 has the length of the key"));
        (key, aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN]))
    }
}

/// Returns 256 random bits in base64url, which is also a valid PKCE code verifier (RFC 7636 §4.1).
pub(crate) fn random_token() -> String {
    URL_SAFE_NO_PAD.encode(random_bytes::<32>())
}

fn random_bytes<const N: usize>() -> [u8; N] {
    aws_lc_rs::rand::generate(&SystemRandom::new())
        .expect("the system has a random number generator")
        .expose()
}

fn deflate(plain: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(plain)?;
    encoder.finish()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use super::*;

    pub(crate) fn settings() -> Settings {
        Settings {
            realm: "wiki".to_owned(),
            issuer: "https://id.example".to_owned(),
            client_id: "client".to_owned(),
            scopes: Vec::new(),
            params: Default::default(),
            path: "/oauth2".to_owned(),
            session_lifetime: Duration::from_secs(3_600),
            logout_redirect: None,
            uses_userinfo: true,
            required_claims: Default::default(),
            keeps_access_token: false,
        }
    }

    fn sealer(realm: &str, key: u8, client_secret: &str, purpose: &str) -> Sealer {
        let secrets = Secrets { cluster_key: [key; 32], client_secret: client_secret.to_owned() };
        Sealer::new(&Settings { realm: realm.to_owned(), ..settings() }, &secrets, purpose)
    }

    #[test]
    fn a_message_opens_only_for_the_same_realm_secrets_and_purpose() {
        let sealed = sealer("wiki", 1, "s", "session").seal(&"ann".to_owned());
        assert_eq!(sealer("wiki", 1, "s", "session").open(&sealed), Some("ann".to_owned()));
        for other in [
            sealer("shop", 1, "s", "session"),
            sealer("wiki", 2, "s", "session"),
            sealer("wiki", 1, "t", "session"),
            sealer("wiki", 1, "s", "state"),
        ] {
            assert_eq!(other.open::<String>(&sealed), None);
        }
    }

    #[test]
    fn a_modified_or_truncated_message_does_not_open() {
        let sealer = sealer("wiki", 1, "s", "session");
        let bytes = URL_SAFE_NO_PAD.decode(sealer.seal(&"ann".to_owned())).unwrap();
        for at in 0..bytes.len() {
            let mut modified = bytes.clone();
            modified[at] ^= 3;
            assert_eq!(sealer.open::<String>(&URL_SAFE_NO_PAD.encode(modified)), None);
            assert_eq!(sealer.open::<String>(&URL_SAFE_NO_PAD.encode(&bytes[..at])), None);
        }
    }

    #[test]
    fn a_message_is_compressed_before_it_needs_a_second_cookie() {
        let sealer = sealer("wiki", 1, "s", "session");
        for length in (PLAIN_BYTES_MAX - 8..PLAIN_BYTES_MAX + 8).chain([100_000]) {
            let (message, sealed) = ("x".repeat(length), sealer.seal(&"x".repeat(length)));
            assert!(sealed.len() <= CHUNK_BYTES, "{length}");
            assert_eq!(sealer.open(&sealed), Some(message));
        }
    }
}
