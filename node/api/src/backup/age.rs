//! The age file format (<https://c2sp.org/age>), in which a backup holds its data key.
//!
//! Only what a recovery key needs is implemented: X25519 keys, and binary files whose payload is a single chunk.
//!
//! ```text
//! age-encryption.org/v1
//! -> X25519 EPHEMERAL-SHARE
//! WRAPPED-FILE-KEY
//! --- HEADER-MAC
//! nonce | encrypted payload
//! ```

use std::{fmt, str::FromStr};

use aws_lc_rs::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey},
    agreement::{self, PrivateKey, UnparsedPublicKey, X25519},
    hkdf, hmac,
};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD as BASE64};
use bech32::{Bech32, Hrp};

const VERSION_LINE: &str = "age-encryption.org/v1";
const RECIPIENT_PREFIX: Hrp = Hrp::parse_unchecked("age");
const IDENTITY_PREFIX: Hrp = Hrp::parse_unchecked("age-secret-key-");
/// Size of a payload chunk. A longer plaintext is rejected.
const CHUNK_BYTES: usize = 64 << 10;
/// The nonce of a payload's only chunk: a counter of zero, and the flag that marks the last chunk.
const LAST_CHUNK_NONCE: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];

/// A public key. Its text form starts with `age1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recipient([u8; 32]);

/// A private key. Its text form starts with `AGE-SECRET-KEY-1`.
pub struct Identity([u8; 32]);

/// Why a key cannot be parsed or used. The message never contains the key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("not a valid age X25519 key")]
    InvalidKey,
    #[error("the plaintext is longer than {CHUNK_BYTES} bytes")]
    TooLong,
}

impl Recipient {
    /// Encrypts up to 64 KiB to this key. Fails if the key is a point of low order (RFC 7748 §6.1).
    pub fn encrypt(&self, plaintext: &[u8]) -> Result<Vec<u8>, Error> {
        if plaintext.len() > CHUNK_BYTES {
            return Err(Error::TooLong);
        }
        let (file_key, nonce, ephemeral) = (random::<16>(), random::<16>(), Identity::generate());
        let share = ephemeral.to_public();
        let wrap_key = ephemeral.wrap_key(self, &share, self).ok_or(Error::InvalidKey)?;
        let (share, wrapped) = (BASE64.encode(share.0), BASE64.encode(seal(&wrap_key, [0; 12], &file_key)));
        let header = format!("{VERSION_LINE}\n-> X25519 {share}\n{wrapped}\n---");
        let mac = BASE64.encode(hmac::sign(&header_key(&file_key), header.as_bytes()));
        let payload = seal(&derive_key(&file_key, &nonce, "payload"), LAST_CHUNK_NONCE, plaintext);
        Ok([format!("{header} {mac}\n").as_bytes(), &nonce, &payload].concat())
    }
}

impl Identity {
    pub fn generate() -> Self {
        Self(random())
    }

    pub fn to_public(&self) -> Recipient {
        let public = self.private_key().compute_public_key().expect("an X25519 key has a public key");
        Recipient(public.as_ref().try_into().expect("an X25519 public key has 32 bytes"))
    }

    /// Returns the key's line in an identity file.
    pub fn to_secret_string(&self) -> String {
        bech32::encode_upper::<Bech32>(IDENTITY_PREFIX, &self.0).expect("a key is short enough for Bech32")
    }

    /// Decrypts a file; `None` if it is not encrypted to this key, was modified, or has more than one chunk.
    pub fn decrypt(&self, file: &[u8]) -> Option<Vec<u8>> {
        let (header, rest) = file.split_at(file.windows(5).position(|bytes| bytes == b"\n--- ")? + 4);
        let (mac, rest) = rest[1..].split_at(rest[1..].iter().position(|byte| *byte == b'\n')?);
        let (nonce, payload) = rest[1..].split_at_checked(16)?;
        let lines: Vec<&str> = str::from_utf8(header).ok()?.split('\n').collect();
        let stanzas = lines.strip_prefix(&[VERSION_LINE])?;
        // Stanzas of other types are skipped, but covered by the MAC. Writers of the format may add random ones.
        let file_key = stanzas.windows(2).find_map(|stanza| self.unwrap_file_key(stanza[0], stanza[1]))?;
        hmac::verify(&header_key(&file_key), header, &BASE64.decode(mac).ok()?).ok()?;
        open(&derive_key(&file_key, nonce, "payload"), LAST_CHUNK_NONCE, payload)
    }

    fn unwrap_file_key(&self, arguments: &str, body: &str) -> Option<[u8; 16]> {
        let share = Recipient(BASE64.decode(arguments.strip_prefix("-> X25519 ")?).ok()?.try_into().ok()?);
        let wrap_key = self.wrap_key(&share, &share, &self.to_public())?;
        open(&wrap_key, [0; 12], &BASE64.decode(body).ok()?)?.try_into().ok()
    }

    /// Derives the key that wraps a file key from a key exchange with `peer`; `None` if the shared secret is zero.
    fn wrap_key(&self, peer: &Recipient, share: &Recipient, recipient: &Recipient) -> Option<[u8; 32]> {
        let salt = [share.0, recipient.0].concat();
        let derive = |secret: &[u8]| Ok(derive_key(secret, &salt, "age-encryption.org/v1/X25519"));
        agreement::agree(&self.private_key(), UnparsedPublicKey::new(&X25519, peer.0), (), derive).ok()
    }

    fn private_key(&self) -> PrivateKey {
        PrivateKey::from_private_key(&X25519, &self.0).expect("any 32 bytes are an X25519 key")
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        bech32::encode_lower_to_fmt::<Bech32, _>(f, RECIPIENT_PREFIX, &self.0).map_err(|_| fmt::Error)
    }
}

impl FromStr for Recipient {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        parse_key(RECIPIENT_PREFIX, text).map(Self).ok_or(Error::InvalidKey)
    }
}

impl FromStr for Identity {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        parse_key(IDENTITY_PREFIX, text).map(Self).ok_or(Error::InvalidKey)
    }
}

fn parse_key(prefix: Hrp, text: &str) -> Option<[u8; 32]> {
    let (_, key) = bech32::decode(text).ok()?;
    // Encoding the key again checks the prefix, the padding bits, and that the checksum is not Bech32m.
    let is_canonical = bech32::encode::<Bech32>(prefix, &key).ok()?.eq_ignore_ascii_case(text);
    key.try_into().ok().filter(|_| is_canonical)
}

fn header_key(file_key: &[u8]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &derive_key(file_key, &[], "header"))
}

fn derive_key(secret: &[u8], salt: &[u8], label: &str) -> [u8; 32] {
    let mut key = [0; 32];
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret);
    let result =
        extracted.expand(&[label.as_bytes()], hkdf::HKDF_SHA256).and_then(|output| output.fill(&mut key));
    result.expect("HKDF-SHA-256 can derive 32 bytes");
    key
}

fn seal(key: &[u8; 32], nonce: [u8; 12], plaintext: &[u8]) -> Vec<u8> {
    let mut bytes = plaintext.to_vec();
    let result =
        cipher(key).seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes);
    result.expect("the plaintext is at most one chunk");
    bytes
}

fn open(key: &[u8; 32], nonce: [u8; 12], ciphertext: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = ciphertext.to_vec();
    Some(
        cipher(key)
            .open_in_place(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes)
            .ok()?
            .to_vec(),
    )
}

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("a ChaCha20 key has 32 bytes"))
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has a random number generator");
    bytes
}

#[cfg(test)]
mod tests {
    use bech32::Bech32m;

    use super::*;

    const IDENTITY: &str = "AGE-SECRET-KEY-1M4NSD6GDSLJNQCFMFUTFFKFJ7YNLDNQQPQJ3TAFDR8VX0MHARQPQNUX3SG";
    const RECIPIENT: &str = "age1w34eh6ssgdnw6gn5u00sdqnaxrzht6unxhzs5s5rl4krnzqhwsrs47ufqq";
    /// The text `data key`, encrypted by the library that version 0.3 used. It adds a stanza of a random type.
    const RELEASED: &[u8] = include_bytes!("../../testdata/0.3.age");

    #[test]
    fn a_file_of_a_released_version_decrypts_unless_it_is_modified() {
        let identity: Identity = IDENTITY.parse().unwrap();
        assert_eq!(identity.decrypt(RELEASED).unwrap(), b"data key");
        assert_eq!(Identity::generate().decrypt(RELEASED), None);
        assert_eq!(identity.decrypt(&[RELEASED, &[0]].concat()), None);
        for at in 0..RELEASED.len() {
            let mut modified = RELEASED.to_vec();
            modified[at] ^= 1;
            assert_eq!(
                (identity.decrypt(&modified), identity.decrypt(&RELEASED[..at])),
                (None, None),
                "{at}"
            );
        }
    }

    #[test]
    fn a_plaintext_of_up_to_one_chunk_round_trips() {
        let identity = Identity::generate();
        let encrypt = |length| identity.to_public().encrypt(&vec![7; length]);
        for length in [0, 64, CHUNK_BYTES] {
            assert_eq!(identity.decrypt(&encrypt(length).unwrap()), Some(vec![7; length]));
        }
        assert_ne!(encrypt(64), encrypt(64));
        assert_eq!(encrypt(CHUNK_BYTES + 1), Err(Error::TooLong));
    }

    #[test]
    fn nothing_is_encrypted_to_a_point_of_low_order() {
        for first_byte in [0, 1] {
            let mut point = [0; 32];
            point[0] = first_byte;
            assert_eq!(Recipient(point).encrypt(b""), Err(Error::InvalidKey));
        }
    }

    #[test]
    fn a_key_parses_in_either_case_but_only_as_its_own_kind() {
        let identity: Identity = IDENTITY.to_lowercase().parse().unwrap();
        assert_eq!(identity.to_secret_string(), IDENTITY);
        assert_eq!(identity.to_public().to_string(), RECIPIENT);
        assert_eq!(RECIPIENT.to_uppercase().parse(), Ok(identity.to_public()));
        assert!(RECIPIENT.parse::<Identity>().is_err());
        for text in [
            IDENTITY,
            "",
            &RECIPIENT[..RECIPIENT.len() - 1],
            &RECIPIENT.replacen("age", "AGE", 1),
            &bech32::encode::<Bech32>(RECIPIENT_PREFIX, &[9; 31]).unwrap(),
            &bech32::encode::<Bech32m>(RECIPIENT_PREFIX, &[9; 32]).unwrap(),
        ] {
            assert_eq!(text.parse::<Recipient>(), Err(Error::InvalidKey), "{text}");
        }
    }
}
