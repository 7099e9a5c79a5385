//! Decides which unknown names of handshakes reach the leader and the app. Performs no I/O.
//!
//! One rate limit would let a scanner starve the customers. So there are several, and all but one admit only a name with
//! a trait that a scanner's lack: it comes a second time, or its client or its parent domain has had no name refused.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, Hash, RandomState},
    net::IpAddr,
    time::Duration,
};

use tokio::time::Instant;

/// For each of the four limits, and for the whole fleet: every node has an equal share.
const QUESTIONS_PER_SECOND: u32 = 10;
const BURST: Duration = Duration::from_secs(3);
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// A [`Recent`] has up to twice as many. Then the older half is dropped.
const KEYS_MAX: usize = 20_000;

/// A bounded set whose keys expire.
#[derive(Default)]
pub(super) struct Recent {
    halves: [HashMap<u64, Instant>; 2],
    hasher: RandomState,
}

#[derive(Default)]
pub(super) struct Gate {
    clients: Recent,
    parents: Recent,
    names: Recent,
    /// For each limit, when its whole burst is available again.
    full_at: [Option<Instant>; 4],
}

impl Recent {
    pub(super) fn contains(&self, key: impl Hash, now: Instant) -> bool {
        let key = self.hasher.hash_one(key);
        self.halves.iter().find_map(|half| half.get(&key)).is_some_and(|until| now < *until)
    }

    pub(super) fn insert(&mut self, key: impl Hash, until: Instant) {
        if self.halves[0].len() >= KEYS_MAX {
            self.halves[1] = std::mem::take(&mut self.halves[0]);
        }
        self.halves[0].insert(self.hasher.hash_one(key), until);
    }
}

impl Gate {
    pub(super) fn admits(&mut self, host: &str, client: IpAddr, nodes: u32, now: Instant) -> bool {
        let (client, parent) = (flotilla_proxy::counted_address(client), parent_of(host));
        let qualifies = [
            true,
            !self.parents.contains(parent, now),
            !self.clients.contains(client, now),
            self.names.contains(host, now),
        ];
        // Until the app has approved it, the name counts as refused.
        self.clients.insert(client, now + REMEMBERED_FOR);
        self.parents.insert(parent, now + REMEMBERED_FOR);
        self.names.insert(host, now + REMEMBERED_FOR);
        let interval = Duration::from_secs(1) * nodes / QUESTIONS_PER_SECOND;
        let mut open = self.full_at.iter_mut().zip(qualifies).filter(|(_, qualifies)| *qualifies);
        let Some((full_at, _)) = open.find(|(full_at, _)| full_at.is_none_or(|at| at < now + BURST)) else {
            return false;
        };
        *full_at = Some(full_at.map_or(now, |at| at.max(now)) + interval);
        true
    }

    pub(super) fn approve(&mut self, host: &str, client: IpAddr, now: Instant) {
        self.clients.insert(flotilla_proxy::counted_address(client), now);
        self.parents.insert(parent_of(host), now);
    }
}

/// The last two labels.
fn parent_of(host: &str) -> &str {
    host.rmatch_indices('.').nth(1).map_or(host, |(dot, _)| &host[dot + 1..])
}

#[test]
fn a_scanner_gets_few_questions_and_starves_no_customer() {
    type Scanner = fn(u32) -> (String, IpAddr);
    let customer = IpAddr::from([192, 0, 2, 1]);
    let scanners: [(Scanner, u32); 4] = [
        (|n| (format!("x.random-{n}.test"), [198, 51, 100, 1].into()), 1),
        // Behind a load balancer without the PROXY protocol.
        (|n| (format!("{n}.scan.test"), [192, 0, 2, 1].into()), 1),
        (|n| (format!("x.random-{n}.test"), [192, 0, 2, 1].into()), 2),
        (|n| (format!("x.random-{n}.test"), std::net::Ipv4Addr::from(n).into()), 2),
    ];
    for (scanner, tries) in scanners {
        let (mut gate, start, mut questions) = (Gate::default(), Instant::now(), 0);
        for n in 0..60_000 {
            let (now, (name, client)) = (start + Duration::from_millis(n.into()), scanner(n));
            questions += u32::from(gate.admits(&name, client, 3, now));
            if n % 1_000 == 999 {
                let host = format!("www.customer-{n}.test");
                assert!((0..tries).any(|_| gate.admits(&host, customer, 3, now)), "{name} starved {host}");
                gate.approve(&host, customer, now);
            }
        }
        assert!(questions <= 3 * (63 * QUESTIONS_PER_SECOND / 3 + 1), "{questions}");
    }
}
