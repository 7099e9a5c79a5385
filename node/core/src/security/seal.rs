//! Envelope encryption for the data that only the nodes of a cluster may read.
//!
//! Secrets are encrypted (sealed) with the cluster's data key, which is wrapped for the key of each node. Both are
//! stored in the Raft log, in snapshots and in backups. A node's key never leaves its data directory.

use crypto_box::{PublicKey, SecretKey, aead::OsRng};
use crypto_secretbox::{
    Nonce, XSalsa20Poly1305,
    aead::{Aead as _, AeadCore as _, KeyInit as _},
};
use flotilla_raft_store::Blob;

const NONCE_BYTES: usize = 24;

/// The key that encrypts and decrypts the secrets of a cluster, together with its predecessors.
#[derive(Clone)]
pub struct DataKey {
    /// The cluster's current data encryption key, which encrypts all new values.
    newest: [u8; 32],
    /// The cluster's earlier data encryption keys, newest first. They are kept to decrypt older values.
    former: Vec<[u8; 32]>,
}

#[derive(Debug, thiserror::Error)]
#[error("it was encrypted with another key, or is damaged")]
pub struct DecryptError;

impl DataKey {
    pub fn generate() -> Self {
        Self { newest: rand::random(), former: Vec::new() }
    }

    /// The version of this data encryption key: how many data keys the cluster had before it.
    pub fn number(&self) -> usize {
        self.former.len()
    }

    /// Generates the cluster's next data encryption key. Also returns the current key encrypted with the new one, for
    /// the cluster to store.
    pub fn rotate(&self) -> (Self, Blob) {
        let former = std::iter::once(&self.newest).chain(&self.former).copied().collect();
        let next = Self { newest: rand::random(), former };
        let sealed_previous = next.seal(&self.newest);
        (next, sealed_previous)
    }

    /// Wraps the current data encryption key for the node whose X25519 public key is `exchange`.
    pub(crate) fn wrap(&self, exchange: &Blob) -> Result<Blob, DecryptError> {
        let recipient = PublicKey::from_slice(&exchange.0).map_err(|_| DecryptError)?;
        recipient.seal(&mut OsRng, &self.newest).map(Blob).map_err(|_| DecryptError)
    }

    /// Decrypts the cluster's data encryption key with `secret`, the private key for which it was wrapped. `former`
    /// holds the cluster's earlier keys, oldest first, each encrypted with the next one.
    pub fn unwrap(wrapped: &Blob, former: &[Blob], secret: &SecretKey) -> Result<Self, DecryptError> {
        Self::with_former(key_from_bytes(secret.unseal(&wrapped.0).map_err(|_| DecryptError)?)?, former)
    }

    /// The cluster's current data encryption key, which encrypts its secrets. All earlier data keys can be recovered
    /// with it; see [`Self::with_former`].
    pub(super) fn newest(&self) -> [u8; 32] {
        self.newest
    }

    /// The cluster's first data encryption key, for deriving secrets that must not change when the key is rotated.
    pub(super) fn oldest(&self) -> &[u8; 32] {
        self.former.last().unwrap_or(&self.newest)
    }

    /// Builds the cluster's set of data encryption keys from the current key, `newest`, by decrypting the earlier keys
    /// in `sealed_keys`. Each earlier key is encrypted with the next newer one, as in [`Self::unwrap`].
    pub(super) fn with_former(newest: [u8; 32], sealed_keys: &[Blob]) -> Result<Self, DecryptError> {
        let mut former: Vec<[u8; 32]> = Vec::new();
        for sealed in sealed_keys.iter().rev() {
            former.push(key_from_bytes(open(former.last().unwrap_or(&newest), sealed)?)?);
        }
        Ok(Self { newest, former })
    }

    pub fn seal(&self, secret: &[u8]) -> Blob {
        let nonce = XSalsa20Poly1305::generate_nonce(&mut OsRng);
        let sealed = XSalsa20Poly1305::new(&self.newest.into()).encrypt(&nonce, secret);
        let mut bytes = nonce.to_vec();
        bytes.extend(sealed.expect("a plaintext that fits into memory is not too long to encrypt"));
        Blob(bytes)
    }

    pub fn open(&self, sealed: &Blob) -> Result<Vec<u8>, DecryptError> {
        let mut keys = std::iter::once(&self.newest).chain(&self.former);
        keys.find_map(|key| open(key, sealed).ok()).ok_or(DecryptError)
    }
}

fn key_from_bytes(bytes: Vec<u8>) -> Result<[u8; 32], DecryptError> {
    bytes.try_into().map_err(|_| DecryptError)
}

fn open(key: &[u8; 32], sealed: &Blob) -> Result<Vec<u8>, DecryptError> {
    let (nonce, sealed) = sealed.0.split_at_checked(NONCE_BYTES).ok_or(DecryptError)?;
    XSalsa20Poly1305::new(key.into()).decrypt(Nonce::from_slice(nonce), sealed).map_err(|_| DecryptError)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_that_the_key_is_wrapped_for_can_decrypt() {
        let (ours, theirs) = (SecretKey::generate(&mut OsRng), SecretKey::generate(&mut OsRng));
        let key = DataKey::generate();
        let sealed = key.seal(b"marked");
        assert!(!sealed.0.windows(6).any(|part| part == b"marked"));
        let wrapped = key.wrap(&Blob(ours.public_key().to_bytes().to_vec())).unwrap();
        assert_eq!(DataKey::unwrap(&wrapped, &[], &ours).unwrap().open(&sealed).unwrap(), b"marked");
        assert!(DataKey::unwrap(&wrapped, &[], &theirs).is_err());
        assert!(DataKey::generate().open(&sealed).is_err());
        assert!(key.open(&Blob(vec![1, 2])).is_err());
    }

    #[test]
    fn a_new_key_decrypts_the_values_of_earlier_keys_but_not_vice_versa() {
        let node = SecretKey::generate(&mut OsRng);
        let first = DataKey::generate();
        let (second, first_sealed) = first.rotate();
        let (third, second_sealed) = second.rotate();
        let (old, new) = (first.seal(b"old"), third.seal(b"new"));
        assert!(first.open(&new).is_err() && second.open(&new).is_err());
        let wrapped = third.wrap(&Blob(node.public_key().to_bytes().to_vec())).unwrap();
        let unwrapped = DataKey::unwrap(&wrapped, &[first_sealed, second_sealed], &node).unwrap();
        assert_eq!(
            (unwrapped.open(&old).unwrap(), unwrapped.open(&new).unwrap()),
            (b"old".to_vec(), b"new".to_vec())
        );
    }
}
