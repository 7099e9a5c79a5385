//! What callers may use of this node before it is known who they are: so many connections, for so long, and so many calls.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// Most connections of one address whose callers are not identified yet. Further ones are closed, so whoever opens many
/// keeps nobody else out.
const BEGINNING_MAX: usize = 32;
/// Most connections of one address whose callers have turned out to be strangers. Further ones are closed.
const STAYING_MAX: usize = 32;
/// Most connections of strangers from all addresses together. Members and users do not count against it.
const STRANGERS_MAX: usize = 1_024;
/// How long a connection of a stranger lasts: long enough to be let in.
pub(super) const STAY: Duration = Duration::from_secs(60);
/// Most addresses that are counted apart within one second. The others share one count.
const SOURCES_MAX: usize = 4_096;

/// Number of connections at one stage.
#[derive(Debug)]
struct Stage {
    all: usize,
    of: BTreeMap<IpAddr, usize>,
}

static BEGINNING: Mutex<Stage> = Mutex::new(Stage { all: 0, of: BTreeMap::new() });
static STAYING: Mutex<Stage> = Mutex::new(Stage { all: 0, of: BTreeMap::new() });

/// The place of one connection among those of its address. Others can have it once this is dropped.
#[derive(Debug)]
pub(super) struct Place {
    source: IpAddr,
    stage: &'static Mutex<Stage>,
}

impl Place {
    /// Takes a place for a new connection; `None` = its address has too many connections.
    pub(super) fn to_begin(from: IpAddr) -> Option<Self> {
        Self::take(source(from), &BEGINNING, (BEGINNING_MAX, usize::MAX))
    }

    /// Takes a place for a caller who has turned out to be a stranger; `None` = there are too many strangers.
    pub(super) fn to_stay(&self) -> Option<Self> {
        Self::take(self.source, &STAYING, (STAYING_MAX, STRANGERS_MAX))
    }

    fn take(
        source: IpAddr,
        stage: &'static Mutex<Stage>,
        (own_max, all_max): (usize, usize),
    ) -> Option<Self> {
        let mut taken = stage.lock().unwrap_or_else(PoisonError::into_inner);
        let own = taken.of.get(&source).copied().unwrap_or(0);
        if own >= own_max || taken.all >= all_max {
            return None;
        }
        taken.of.insert(source, own + 1);
        taken.all += 1;
        Some(Self { source, stage })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.stage.lock().unwrap_or_else(PoisonError::into_inner);
        taken.all -= 1;
        if let Some(own) = taken.of.get_mut(&self.source) {
            *own -= 1;
            if *own == 0 {
                taken.of.remove(&self.source);
            }
        }
    }
}

/// Counts what each address does within one second.
#[derive(Debug)]
pub(super) struct Rate {
    per_second: u32,
    second: Mutex<Option<(Instant, BTreeMap<IpAddr, u32>)>>,
}

impl Rate {
    pub(super) const fn new(per_second: u32) -> Self {
        Self { per_second, second: Mutex::new(None) }
    }

    /// Whether the address has had its share of this second.
    pub(super) fn is_used_up(&self, from: IpAddr) -> bool {
        self.with(from, |count| *count >= self.per_second)
    }

    pub(super) fn count(&self, from: IpAddr) {
        self.with(from, |count| *count = count.saturating_add(1));
    }

    fn with<T>(&self, from: IpAddr, look: impl FnOnce(&mut u32) -> T) -> T {
        let mut second = self.second.lock().unwrap_or_else(PoisonError::into_inner);
        if second.as_ref().is_some_and(|(since, _)| since.elapsed() >= Duration::from_secs(1)) {
            *second = None;
        }
        let (_, counts) = second.get_or_insert_with(|| (Instant::now(), BTreeMap::new()));
        let mut source = source(from);
        if counts.len() >= SOURCES_MAX && !counts.contains_key(&source) {
            source = Ipv6Addr::UNSPECIFIED.into();
        }
        look(counts.entry(source).or_default())
    }
}

/// The address under which a caller is counted. Whoever has one IPv6 address has all of its /64 (RFC 4291 §2.5.4).
fn source(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        ip @ IpAddr::V4(_) => ip,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn an_address_has_so_many_places_and_gets_them_back() {
        let (one, same, other) = (address("2001:db8::1"), address("2001:db8::2"), address("2001:db8:0:1::1"));
        let mut taken: Vec<_> = (0..BEGINNING_MAX).map(|_| Place::to_begin(one).unwrap()).collect();
        assert!(Place::to_begin(same).is_none(), "it is the same network");
        assert!(Place::to_begin(other).is_some());
        let staying: Vec<_> = (0..STAYING_MAX).map(|_| taken[0].to_stay().unwrap()).collect();
        assert!(taken[0].to_stay().is_none());
        taken.pop();
        assert!(Place::to_begin(same).is_some(), "those who stay keep nobody from saying who he is");
        drop(staying);
        assert!(taken[0].to_stay().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn each_address_has_its_share_of_every_second() {
        let rate = Rate::new(2);
        let (one, other) = (address("192.0.2.1"), address("192.0.2.2"));
        for _ in 0..2 {
            assert!(!rate.is_used_up(one));
            rate.count(one);
        }
        assert!(rate.is_used_up(one));
        assert!(!rate.is_used_up(other));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!rate.is_used_up(one));
    }
}
