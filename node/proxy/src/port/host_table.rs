//! Maps host names to apps, for any number of apps.
//!
//! The table is copy-on-write. A modified clone shares all untouched shards with the original, so adding one name to a
//! hundred thousand copies only a few hundred entries.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use super::{HostClaim, PortBinding};
use crate::http::{
    headers::without_port,
    route::{HOST_BYTES_MAX, normalize_host},
};

const SHARDS: usize = 256;

type Shard = HashMap<Box<str>, Arc<PortBinding>>;

#[derive(Clone, Default)]
pub(crate) struct HostTable {
    exact: ShardedMap,
    /// The apps for wildcard host names like `*.example.com`, keyed by `example.com`.
    by_suffix: ShardedMap,
    /// The apps for wildcard host names like `api.*`, keyed by `api`.
    by_prefix: ShardedMap,
}

#[derive(Clone, Default)]
struct ShardedMap {
    /// The copy-on-write shards of the map from host names to apps; empty as long as there are no names.
    shards: Vec<Arc<Shard>>,
    len: usize,
    hasher: RandomState,
}

impl HostTable {
    pub(crate) fn insert(&mut self, claim: &HostClaim, binding: &Arc<PortBinding>) {
        if let Some((map, name)) = self.map(claim) {
            map.insert(name, binding);
        }
    }

    pub(crate) fn remove(&mut self, claim: &HostClaim) {
        if let Some((map, name)) = self.map(claim) {
            map.remove(name);
        }
    }

    fn map<'a>(&mut self, claim: &'a HostClaim) -> Option<(&mut ShardedMap, &'a str)> {
        match claim {
            HostClaim::Any => None,
            HostClaim::Exact(name) => Some((&mut self.exact, name)),
            HostClaim::Suffix(name) => Some((&mut self.by_suffix, name)),
            HostClaim::Prefix(name) => Some((&mut self.by_prefix, name)),
        }
    }

    /// Finds the app for `host`, which may be in any case and have a port. An exact name is preferred, then the longest
    /// suffix, then the longest prefix.
    pub(crate) fn find(&self, host: &str) -> Option<&Arc<PortBinding>> {
        let mut lower = [0; HOST_BYTES_MAX];
        let host = normalize_host(without_port(host), &mut lower)?;
        if let Some(binding) = self.exact.get(host) {
            return Some(binding);
        }
        let dots = || host.match_indices('.').map(|(dot, _)| dot).filter(|&dot| dot > 0);
        let by_suffix = || dots().find_map(|dot| self.by_suffix.get(&host[dot + 1..]));
        let by_prefix = || dots().rev().find_map(|dot| self.by_prefix.get(&host[..dot]));
        by_suffix().or_else(by_prefix)
    }
}

impl ShardedMap {
    fn get(&self, name: &str) -> Option<&Arc<PortBinding>> {
        if self.len == 0 {
            return None;
        }
        self.shards[self.shard(name)].get(name)
    }

    fn insert(&mut self, name: &str, binding: &Arc<PortBinding>) {
        if self.shards.is_empty() {
            self.shards = vec![Arc::default(); SHARDS];
        }
        let shard = self.shard(name);
        let previous = Arc::make_mut(&mut self.shards[shard]).insert(name.into(), Arc::clone(binding));
        self.len += usize::from(previous.is_none());
    }

    fn remove(&mut self, name: &str) {
        if self.len == 0 {
            return;
        }
        let shard = self.shard(name);
        let removed = Arc::make_mut(&mut self.shards[shard]).remove(name);
        self.len -= usize::from(removed.is_some());
    }

    fn shard(&self, name: &str) -> usize {
        usize::try_from(self.hasher.hash_one(name) % SHARDS as u64).expect("a shard number is small")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a table from whitespace-separated `app=name` pairs.
    fn host_table(claims: &str) -> HostTable {
        let mut table = HostTable::default();
        for claim in claims.split_whitespace() {
            let (app, name) = claim.split_once('=').unwrap();
            table.insert(&HostClaim::parse(name), &Arc::new(PortBinding::new(&app.into())));
        }
        table
    }

    #[track_caller]
    fn check(table: &HostTable, host: &str, app: &str) {
        assert_eq!(table.find(host).map_or("", |binding| &*binding.app), app, "{host}");
    }

    #[test]
    fn the_most_specific_claim_wins() {
        let table = host_table(
            "a=example.com b=*.example.com c=*.shop.example.com d=www.shop.example.com e=api.* f=[::1] \
             g=[2001:DB8:0::A] h=192.0.2.1",
        );
        for (host, app) in [
            ("example.com", "a"),
            ("EXAMPLE.com.:443", "a"),
            ("www.example.com", "b"),
            ("a.b.example.com", "b"),
            ("shop.example.com", "b"),
            ("x.shop.example.com", "c"),
            ("www.shop.example.com", "d"),
            ("api.example.com", "b"),
            ("api.example.org", "e"),
            ("[::1]:8080", "f"),
            ("[0:0:0:0:0:0:0:1]", "f"),
            ("[2001:db8::a]:443", "g"),
            ("[2001:0DB8::000A]", "g"),
            ("[::ffff:192.0.2.1]:443", "h"),
            ("[::2]", ""),
            ("[:::1]", ""),
            ("example.org", ""),
            (".example.com", ""),
            ("", ""),
        ] {
            check(&table, host, app);
        }
        check(&table, &"x.".repeat(200), "");
    }

    #[test]
    fn a_change_does_not_affect_earlier_clones() {
        let before = host_table("a=a.example.com b=b.example.com");
        let mut after = before.clone();
        after.remove(&HostClaim::parse("a.example.com"));
        after.insert(&HostClaim::parse("c.example.com"), &Arc::new(PortBinding::new(&"c".into())));
        check(&before, "a.example.com", "a");
        check(&before, "c.example.com", "");
        check(&after, "a.example.com", "");
        check(&after, "b.example.com", "b");
        check(&after, "c.example.com", "c");
    }
}
