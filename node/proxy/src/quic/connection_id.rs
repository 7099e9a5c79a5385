//! QUIC connection IDs that encode the worker and the process that own the connection.
//!
//! A client may migrate to another address during a connection (RFC 9000 §9). Its datagrams can then reach any worker,
//! which reads their owner from the connection ID. The owner is encrypted, so an ID looks random to an observer, who
//! cannot link two IDs of one client.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use aws_lc_rs::{
    aead::quic::{AES_128, HeaderProtectionKey},
    rand::{SecureRandom, SystemRandom},
};
use quinn::{ConnectionId, ConnectionIdGenerator};
use quinn_proto::InvalidCid;

/// Length of a QUIC connection ID in bytes: a random nonce, followed by the encrypted ids of the worker and process
/// that own the connection.
pub(crate) const ID_BYTES: usize = NONCE_BYTES + OWNER_BYTES;
const NONCE_BYTES: usize = 8;
const OWNER_BYTES: usize = 4;
/// Size in bytes of one AES block. A QUIC connection ID contains the ids of the worker and process that own the
/// connection, and these are encrypted with a mask computed from one such block.
const SAMPLE_BYTES: usize = 16;

/// The worker thread and the process that own a QUIC connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) worker: u16,
    /// A one-byte id of the proxy process that owns a QUIC connection, encoded in the connection ID. After a hot
    /// restart, it distinguishes the new process's connections from those that the old process still has on the same
    /// port.
    pub(crate) process: u8,
}

/// The key that encrypts and decrypts the worker and process ids in a QUIC connection ID. All workers share it.
pub(crate) struct CidKey(HeaderProtectionKey);

impl CidKey {
    pub(crate) fn new(secret: [u8; 16]) -> CidKey {
        CidKey(HeaderProtectionKey::new(&AES_128, &secret).expect("16 bytes is the key length of AES-128"))
    }

    fn mask(&self, nonce: &[u8]) -> [u8; OWNER_BYTES] {
        let mut sample = [0; SAMPLE_BYTES];
        sample[..NONCE_BYTES].copy_from_slice(nonce);
        let mask = self.0.new_mask(&sample).expect("16 bytes is the sample length of AES-128");
        [mask[0], mask[1], mask[2], mask[3]]
    }

    fn encode(&self, owner: Owner, nonce: [u8; NONCE_BYTES]) -> [u8; ID_BYTES] {
        let [high, low] = owner.worker.to_be_bytes();
        // The last byte is always zero, which distinguishes our IDs from most foreign ones.
        let plain = [high, low, owner.process, 0];
        let mask = self.mask(&nonce);
        let mut id = [0; ID_BYTES];
        id[..NONCE_BYTES].copy_from_slice(&nonce);
        for (at, byte) in id[NONCE_BYTES..].iter_mut().enumerate() {
            *byte = plain[at] ^ mask[at];
        }
        id
    }

    /// Decodes from a QUIC connection ID which proxy process and worker thread own the connection. Returns `None` for
    /// an ID that this proxy did not issue. The check uses only one byte, so one in 256 foreign IDs is decoded anyway.
    pub(crate) fn decode(&self, id: &[u8]) -> Option<Owner> {
        let (nonce, masked) = id.split_at_checked(NONCE_BYTES)?;
        let masked: [u8; OWNER_BYTES] = masked.try_into().ok()?;
        let mask = self.mask(nonce);
        let [high, low, process, zero] = std::array::from_fn(|at| masked[at] ^ mask[at]);
        (zero == 0).then(|| Owner { worker: u16::from_be_bytes([high, low]), process })
    }

    /// Returns the process and the worker thread that own the connection of a QUIC datagram. The process matters during
    /// a hot restart, when the old and the new one both run. The owner is encoded in the destination connection ID of
    /// the datagram's first packet. Returns `None` if this proxy did not issue that ID, in which case the datagram may
    /// start a new connection.
    pub(crate) fn owner(&self, datagram: &[u8]) -> Option<Owner> {
        /// The QUIC header form bit. It is set in long header packets, which carry both connection IDs with their
        /// lengths (RFC 8999 §5.1).
        const LONG_HEADER: u8 = 0x80;
        let (first, rest) = datagram.split_first()?;
        if first & LONG_HEADER == 0 {
            return self.decode(rest.get(..ID_BYTES)?);
        }
        let (_version, rest) = rest.split_at_checked(4)?;
        let (length, rest) = rest.split_first()?;
        if usize::from(*length) == ID_BYTES { self.decode(rest.get(..ID_BYTES)?) } else { None }
    }
}

/// Generates the QUIC connection IDs of one worker thread.
pub(crate) struct CidGenerator {
    pub(crate) key: Arc<CidKey>,
    pub(crate) owner: Owner,
    /// Whether a new process is taking over in a hot restart. It may own QUIC connections that this process does not
    /// know.
    pub(crate) has_new_process: Arc<AtomicBool>,
}

impl ConnectionIdGenerator for CidGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut nonce = [0; NONCE_BYTES];
        SystemRandom::new().fill(&mut nonce).expect("failed to get random bytes from the system");
        ConnectionId::new(&self.key.encode(self.owner, nonce))
    }

    /// Decides whether a QUIC packet with an unknown connection ID gets a stateless reset (`Ok`) or not (`Err`).
    ///
    /// The ID itself is not verified, because an earlier proxy process may have generated it with a different key, and
    /// its connections must be reset too. Once a hot restart has started a new process, no resets are sent, because the
    /// connection may belong to that process.
    fn validate(&self, _: &ConnectionId) -> Result<(), InvalidCid> {
        if self.has_new_process.load(Relaxed) { Err(InvalidCid) } else { Ok(()) }
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<std::time::Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_id_decodes_to_its_owner_only_with_the_right_key() {
        let (key, other) = (Arc::new(CidKey::new([7; 16])), CidKey::new([8; 16]));
        let mut misread = 0;
        for worker in [0, 1, 255, 256, u16::MAX] {
            for process in [0, 9, u8::MAX] {
                let owner = Owner { worker, process };
                let mut generator =
                    CidGenerator { key: Arc::clone(&key), owner, has_new_process: Arc::default() };
                let (one, two) = (generator.generate_cid(), generator.generate_cid());
                assert_ne!(
                    one[NONCE_BYTES..],
                    two[NONCE_BYTES..],
                    "the same owner is encoded differently each time"
                );
                assert_eq!((key.decode(&one), key.decode(&two)), (Some(owner), Some(owner)));
                misread += usize::from(other.decode(&one).is_some());
            }
        }
        assert!(misread < 5, "{misread} of 15 IDs were decoded with the wrong key");
    }

    #[test]
    fn the_owner_is_found_in_short_and_long_header_packets() {
        let (key, owner) = (CidKey::new([1; 16]), Owner { worker: 3, process: 1 });
        let id = key.encode(owner, [5; NONCE_BYTES]);
        let long = |length: u8, id: &[u8]| [&[0xc0, 0, 0, 0, 1, length], id, &[0; 9]].concat();
        for (datagram, want) in [
            ([&[0x40][..], &id, &[0; 20]].concat(), Some(owner)),
            (long(12, &id), Some(owner)),
            // The ID that a client chooses for its Initial packets.
            (long(8, &id[..8]), None),
            (long(12, &id[..5]), None),
            ([&[0x40][..], &id[..11]].concat(), None),
            (vec![0xc0, 0, 0], None),
            (Vec::new(), None),
        ] {
            assert_eq!(key.owner(&datagram), want, "{datagram:x?}");
        }
    }
}
