//! A /24 of loopback addresses that no other test on the same host uses.

use std::{
    net::{Ipv4Addr, TcpListener},
    process,
    sync::atomic::{AtomicU32, Ordering},
};

/// The port that a test binds to reserve a block of loopback addresses for itself. The test listens on it at the last
/// address of the block.
const LOCK_PORT: u16 = 7399;

static NEXT: AtomicU32 = AtomicU32::new(0);

#[derive(Debug)]
pub struct AddressBlock {
    second: u8,
    third: u8,
    /// A TCP listener that acts as a lock, reserving a block of loopback addresses for one test. The kernel closes it
    /// however the process exits.
    _lock: TcpListener,
}

impl AddressBlock {
    /// Reserves a /24 of loopback addresses for one test, until the returned value is dropped.
    pub fn reserve() -> Self {
        for _ in 0..10_000 {
            // 127.16.0.0 to 127.215.255.0 avoids the commonly used 127.0.0.x and the source addresses of `load`.
            let number = process::id().wrapping_mul(61).wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
            let [_, _, second, third] = (number % (200 << 8)).to_be_bytes();
            let (second, third) = (16 + second, third);
            if let Ok(lock) = TcpListener::bind((Ipv4Addr::new(127, second, third, 254), LOCK_PORT)) {
                return Self { second, third, _lock: lock };
            }
        }
        panic!("no block of loopback addresses is free");
    }

    /// Returns the address at `index` in the block of loopback addresses reserved for this test. `index` must be below
    /// 250.
    pub fn address(&self, index: usize) -> Ipv4Addr {
        assert!(index < 250, "a block has 250 addresses");
        Ipv4Addr::new(127, self.second, self.third, u8::try_from(index + 1).expect("below 251"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_do_not_overlap() {
        let blocks: Vec<_> = (0..50).map(|_| AddressBlock::reserve()).collect();
        let mut addresses: Vec<_> = blocks.iter().map(|block| block.address(0)).collect();
        addresses.sort();
        addresses.dedup();
        assert_eq!(addresses.len(), 50);
    }
}
