//! Identifies a configuration by its content.

use std::hash::{Hash, Hasher};

use sha2::{Digest as _, Sha256};

/// Returns the SHA-256 digest and the length of a configuration's canonical form: what its `Hash` implementation writes,
/// which has every field. It may change between versions, which is harmless: a node compares the digest of what it
/// serves only with digests that it computed itself.
pub(super) fn digest(config: &impl Hash) -> ([u8; 32], usize) {
    struct Sink(Sha256, usize);
    impl Hasher for Sink {
        fn write(&mut self, bytes: &[u8]) {
            self.0.update(bytes);
            self.1 += bytes.len();
        }

        /// Lengths and variants are most of the input, and nearly all fit into a byte.
        fn write_usize(&mut self, value: usize) {
            match u8::try_from(value) {
                Ok(byte) if byte < u8::MAX => self.write(&[byte]),
                _ => self.write(&[&[u8::MAX][..], &value.to_ne_bytes()].concat()),
            }
        }

        fn finish(&self) -> u64 {
            unreachable!("`Hash` only writes")
        }
    }
    let mut sink = Sink(Sha256::new(), 0);
    config.hash(&mut sink);
    (sink.0.finalize().into(), sink.1)
}
