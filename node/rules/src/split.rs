//! Decides whether an app's old or new config generation serves a client while a rollout splits traffic between them by
//! percentage.
//!
//! The decision is based on a hash of the client's address, so a client stays on one generation while the percentage is
//! unchanged. As the percentage grows, clients only move to the new generation. The hash is seeded with the generation
//! number, so each rollout selects different clients, and all nodes select the same ones.
//!
//! Behind a load balancer that does not forward client addresses, all clients have the same address. Traffic is then
//! split per connection, or per request where one connection carries most of the requests.

use std::net::{IpAddr, SocketAddr};

use crate::heavy_hitters::HeavyHitters;

/// The information about a client's connection or request that a traffic split uses to choose between the old and the
/// new version of an app's configuration.
#[derive(Clone, Copy, Debug)]
pub struct SplitKey {
    /// The client address by which a traffic split chooses between two config generations: the connection's peer
    /// address, or the address forwarded by a trusted proxy.
    pub address: SocketAddr,
    pub kind: AddressKind,
    /// Whether the traffic split is choosing a config generation for a single HTTP request rather than for a whole
    /// connection. The request's connection may carry further requests.
    pub is_request: bool,
}

/// The source of the address that assigns a client to a config generation in a traffic split: an address forwarded by a
/// trusted proxy, the connection's peer address, or the address of a known load balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressKind {
    /// The client is identified for a traffic split by the address that a trusted proxy has forwarded.
    Forwarded,
    /// A traffic split identifies the client by the source address of its connection. That address belongs either to
    /// the client itself, or to a load balancer that the proxy is not configured to recognize.
    Peer,
    /// The source address is that of a known load balancer that did not forward the client's address.
    Balancer,
}

impl SplitKey {
    #[inline]
    pub fn peer(address: SocketAddr) -> SplitKey {
        SplitKey { address, kind: AddressKind::Peer, is_request: false }
    }

    /// Returns the key that is hashed to split traffic between two config generations during a rollout. It is normally
    /// the client's IP address.
    ///
    /// If one address sends a large share of all traffic, the key also includes the source port, so that each
    /// connection is assigned separately. If one connection sends a large share, the key is the argument `random`, so
    /// that each request is assigned separately.
    fn hash_key(self, heavy_hitters: &HeavyHitters, random: u64) -> u64 {
        let address = address_bits(self.address.ip());
        if self.kind == AddressKind::Forwarded {
            return address;
        }
        let connection = mix(address ^ u64::from(self.address.port()).rotate_left(32));
        // Count the connection from its first request, whether or not the address is a heavy hitter.
        let is_shared_connection = self.is_request && heavy_hitters.connections.observe(connection);
        let is_shared_address =
            self.kind == AddressKind::Balancer || heavy_hitters.addresses.observe(address);
        match (is_shared_address, is_shared_connection) {
            (false, _) => address,
            (true, false) => connection,
            (true, true) => random,
        }
    }
}

/// Whether a traffic split sends this client to the newer config generation. `newer` is that generation's number, and
/// `percent` is its share of the clients.
pub fn selects_newer(
    newer: u64,
    percent: u8,
    split_key: SplitKey,
    heavy_hitters: &HeavyHitters,
    random: u64,
) -> bool {
    is_in_share(newer, percent, split_key.hash_key(heavy_hitters, random))
}

/// Whether the client identified by `key` is among the `percent` percent of clients that a traffic split sends to the
/// newer of two app configurations. The upper 32 bits of the key's hash are scaled to 0..100 by a multiplication, which
/// avoids the bias and the cost of a modulo, and compared with `percent`.
fn is_in_share(newer: u64, percent: u8, key: u64) -> bool {
    ((mix(key ^ mix(newer)) >> 32) * 100) >> 32 < u64::from(percent)
}

fn address_bits(address: IpAddr) -> u64 {
    match address.to_canonical() {
        IpAddr::V4(address) => u64::from(address.to_bits()),
        IpAddr::V6(address) => {
            let bits = address.to_bits().to_be_bytes();
            let (high, low) = bits.split_at(8);
            let half = |half: &[u8]| u64::from_be_bytes(half.try_into().expect("eight bytes"));
            mix(half(high)) ^ half(low)
        }
    }
}

/// Hashes the value that identifies a client when traffic is split between two config generations. It uses the
/// finalizer of SplitMix64 (Steele, Lea and Flood 2014): every input bit affects every output bit. The hash has no
/// secret key, so a client that can choose its address can choose which config generation serves it.
fn mix(bits: u64) -> u64 {
    let mut z = bits.wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    fn clients() -> impl Iterator<Item = IpAddr> {
        let v4 = (0..20_000_u32).map(|n| IpAddr::V4(Ipv4Addr::from_bits(0x0a00_0000 + n)));
        let v6 = (0..20_000_u128).map(|n| IpAddr::V6(Ipv6Addr::from_bits((0x2001_0db8 << 96) + (n << 64))));
        v4.chain(v6)
    }

    fn newer_share(newer: u64, percent: u8, client: IpAddr) -> bool {
        is_in_share(newer, percent, address_bits(client))
    }

    #[test]
    fn every_percentage_is_met_and_a_client_never_moves_back_as_it_grows() {
        for generation in [1, 7, 1 << 40] {
            let mut before: Vec<IpAddr> = Vec::new();
            for percent in [0, 1, 5, 10, 50, 99, 100] {
                let taken: Vec<IpAddr> =
                    clients().filter(|client| newer_share(generation, percent, *client)).collect();
                let share = taken.len() as f64 / 400.0;
                let allowed = if percent % 100 == 0 { 0.0 } else { 1.0 };
                assert!((share - f64::from(percent)).abs() <= allowed, "{share} % instead of {percent} %");
                assert!(before.iter().all(|client| newer_share(generation, percent, *client)), "{percent} %");
                before = taken;
            }
        }
    }

    #[test]
    fn another_rollout_selects_other_clients_and_a_mapped_address_is_the_same_client() {
        let taken = |generation| clients().filter(move |client| newer_share(generation, 10, *client));
        let again = taken(7).filter(|client| newer_share(8, 10, *client)).count();
        assert!((200..800).contains(&again), "{again} of 4,000 were selected twice");
        for client in clients().take(1_000) {
            let IpAddr::V4(address) = client else { panic!("the first ones are IPv4") };
            let mapped = IpAddr::V6(address.to_ipv6_mapped());
            assert_eq!(newer_share(7, 50, client), newer_share(7, 50, mapped));
        }
    }

    /// Runs a traffic split between two config generations for a thousand test keys, and returns how many of them
    /// select the newer generation.
    fn newer_per_thousand(
        percent: u8,
        heavy_hitters: &HeavyHitters,
        split_key: impl Fn(u16) -> SplitKey,
    ) -> usize {
        let random = |n: u16| mix(u64::from(n) + 1);
        (0..1_000)
            .filter(|n| super::selects_newer(7, percent, split_key(*n), heavy_hitters, random(*n)))
            .count()
    }

    fn peer(last: u8, port: u16, is_request: bool) -> SplitKey {
        SplitKey { is_request, ..SplitKey::peer(SocketAddr::from(([10, 0, 0, last], port))) }
    }

    #[test]
    fn the_percentage_is_met_when_clients_share_addresses_or_connections() {
        type Clients = fn(u16) -> SplitKey;
        let cases: [(&str, Clients); 6] = [
            ("one address", |n| peer(1, 1_024 + n, false)),
            ("three addresses", |n| peer(n.to_be_bytes()[1] % 3, 1_024 + n, false)),
            ("requests on connections of their own", |n| peer(1, 1_024 + n, true)),
            ("requests on one connection", |_| peer(1, 1_024, true)),
            ("requests on four connections", |n| peer(1, 1_024 + n % 4, true)),
            ("a known load balancer", |n| SplitKey {
                kind: AddressKind::Balancer,
                ..peer(1, 1_024 + n, false)
            }),
        ];
        for percent in [10, 50, 90] {
            for (name, split_key) in cases {
                let taken = newer_per_thousand(percent, &HeavyHitters::default(), split_key);
                let expected = usize::from(percent) * 10;
                assert!(taken.abs_diff(expected) < 200, "{name}: {taken} of 1,000 at {percent} %");
            }
        }
    }

    #[test]
    fn a_forwarded_client_stays_on_its_generation_at_any_request_rate() {
        let heavy_hitters = HeavyHitters::default();
        for client in 0..20 {
            let split_key = |n| SplitKey {
                address: SocketAddr::from(([192, 0, 2, client], n)),
                kind: AddressKind::Forwarded,
                is_request: true,
            };
            assert!(
                [0, 1_000].contains(&newer_per_thousand(50, &heavy_hitters, split_key)),
                "client {client}"
            );
        }
    }

    #[test]
    fn the_same_session_key_always_selects_the_same_generation() {
        let heavy_hitters = HeavyHitters::default();
        let session = SplitKey { kind: AddressKind::Balancer, ..peer(1, 1_024, false) };
        let first = super::selects_newer(7, 50, session, &heavy_hitters, 0);
        assert!(
            (0..1_000).all(|random| super::selects_newer(7, 50, session, &heavy_hitters, random) == first)
        );
    }
}
