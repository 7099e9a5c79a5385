//! Hash keys for consistent hashing: the request attributes that can be hashed, and the hash function.
//!
//! All nodes, of all versions, must send a client to the same target. So the hash function is implemented here rather
//! than taken from a library that may change it.

use std::net::IpAddr;

/// Hashes bytes with FNV-1a (Fowler, Noll, Vo) and mixes the result, because FNV's high bits alone are poor for short
/// inputs.
///
/// A client that can choose the input can choose its endpoint; that is inherent in hashing on the input.
#[inline]
pub fn hash(bytes: &[u8]) -> u64 {
    let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01B3);
    mix(bytes.iter().fold(0xCBF2_9CE4_8422_2325, fnv))
}

/// Hashes a 64-bit value with the finaliser of SplitMix64, so that the output looks independent of the input.
#[inline]
pub fn mix(random: u64) -> u64 {
    let z = random.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// Hashes a client address. An IPv4 client has the same hash on a dual-stack socket and on an IPv4 socket.
#[inline]
pub fn hash_client_ip(address: IpAddr) -> u64 {
    match address.to_canonical() {
        IpAddr::V4(address) => hash(&address.octets()),
        IpAddr::V6(address) => hash(&address.octets()),
    }
}

/// Maps 64 random bits evenly to `0..bound`.
#[inline]
pub fn scale(random: u64, bound: u64) -> u64 {
    ((u128::from(random) * u128::from(bound)) >> 64) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_is_the_same_on_every_node_and_in_every_version() {
        // If this fails, a rolling update would send every client to another target.
        for (bytes, expected) in [
            (&b""[..], 0xC381_7C01_6BA4_FF30),
            (b"a", 0x5F29_C2AA_DD9B_8527),
            (b"192.0.2.1", 0xD307_492F_BA64_DA08),
        ] {
            assert_eq!(hash(bytes), expected, "{bytes:?}");
        }
    }

    #[test]
    fn an_ipv4_mapped_address_hashes_like_the_ipv4_address() {
        let [v4, mapped, other]: [IpAddr; 3] =
            ["192.0.2.1", "::ffff:192.0.2.1", "192.0.2.2"].map(|text| text.parse().unwrap());
        assert_eq!(hash_client_ip(v4), hash_client_ip(mapped));
        assert_ne!(hash_client_ip(v4), hash_client_ip(other));
    }
}
