//! Connection ids that say which worker of which process has the connection.
//!
//! A client may change its address in the middle of a connection (RFC 9000 §9). Its datagrams then reach any worker,
//! which reads in the id whose they are. To everybody else an id is random, so two ids of one client cannot be told to
//! belong together.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use quinn::{ConnectionId, ConnectionIdGenerator};
use quinn_proto::InvalidCid;
use ring::{
    aead::quic::{AES_128, HeaderProtectionKey},
    rand::{SecureRandom, SystemRandom},
};

/// Length of an id: a random part, and behind it the place that only the key makes readable.
pub(crate) const ID_BYTES: usize = NONCE_BYTES + OWNER_BYTES;
const NONCE_BYTES: usize = 8;
const OWNER_BYTES: usize = 4;
/// Number of bytes that the mask is computed from.
const SAMPLE_BYTES: usize = 16;

/// The worker that has a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) worker: u16,
    /// Tells a process from the one before it, which may still have connections on the same port.
    pub(crate) process: u8,
}

/// The key that hides and finds the place in an id. All workers have the same.
pub(crate) struct CidKey(HeaderProtectionKey);

impl CidKey {
    pub(crate) fn new(secret: [u8; 16]) -> CidKey {
        CidKey(
            HeaderProtectionKey::new(&AES_128, &secret).expect("the key has the length that AES-128 wants"),
        )
    }

    fn mask(&self, nonce: &[u8]) -> [u8; OWNER_BYTES] {
        let mut sample = [0; SAMPLE_BYTES];
        sample[..NONCE_BYTES].copy_from_slice(nonce);
        let mask = self.0.new_mask(&sample).expect("the sample has the length that AES-128 wants");
        [mask[0], mask[1], mask[2], mask[3]]
    }

    fn encode(&self, owner: Owner, nonce: [u8; NONCE_BYTES]) -> [u8; ID_BYTES] {
        let [high, low] = owner.worker.to_be_bytes();
        // The last byte is always zero, which tells an id of ours from most others.
        let plain = [high, low, owner.process, 0];
        let mask = self.mask(&nonce);
        let mut id = [0; ID_BYTES];
        id[..NONCE_BYTES].copy_from_slice(&nonce);
        for (at, byte) in id[NONCE_BYTES..].iter_mut().enumerate() {
            *byte = plain[at] ^ mask[at];
        }
        id
    }

    /// Returns the place in an id. `None`: the id is not one of ours. One in 256 others passes for ours.
    pub(crate) fn decode(&self, id: &[u8]) -> Option<Owner> {
        let (nonce, masked) = id.split_at_checked(NONCE_BYTES)?;
        let masked: [u8; OWNER_BYTES] = masked.try_into().ok()?;
        let mask = self.mask(nonce);
        let [high, low, process, zero] = std::array::from_fn(|at| masked[at] ^ mask[at]);
        (zero == 0).then(|| Owner { worker: u16::from_be_bytes([high, low]), process })
    }

    /// Finds out whose a datagram is, from its first packet. `None`: no id of ours is in it, so it may begin a
    /// connection.
    pub(crate) fn owner(&self, datagram: &[u8]) -> Option<Owner> {
        /// Set in packets that name both ids with their lengths (RFC 8999 §5.1).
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

/// Makes the ids of one worker.
pub(crate) struct CidGenerator {
    pub(crate) key: Arc<CidKey>,
    pub(crate) owner: Owner,
    /// Whether another process takes over, which may have the connections that this one does not know.
    pub(crate) has_new_process: Arc<AtomicBool>,
}

impl ConnectionIdGenerator for CidGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut nonce = [0; NONCE_BYTES];
        SystemRandom::new().fill(&mut nonce).expect("the system has random bytes");
        ConnectionId::new(&self.key.encode(self.owner, nonce))
    }

    /// Whether the client with this id is told that its connection is gone. A process before this one may have had it,
    /// with another key.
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
                    "the same place looks different each time"
                );
                assert_eq!((key.decode(&one), key.decode(&two)), (Some(owner), Some(owner)));
                misread += usize::from(other.decode(&one).is_some());
            }
        }
        assert!(misread < 5, "{misread} of 15 were read with another key");
    }

    #[test]
    fn the_owner_is_found_in_short_and_long_header_packets() {
        let (key, owner) = (CidKey::new([1; 16]), Owner { worker: 3, process: 1 });
        let id = key.encode(owner, [5; NONCE_BYTES]);
        let long = |length: u8, id: &[u8]| [&[0xc0, 0, 0, 0, 1, length], id, &[0; 9]].concat();
        for (datagram, want) in [
            ([&[0x40][..], &id, &[0; 20]].concat(), Some(owner)),
            (long(12, &id), Some(owner)),
            // The id that a client chooses for its first packets.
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
