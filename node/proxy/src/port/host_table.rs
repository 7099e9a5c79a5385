//! A map from hosts, wildcards and path prefixes to values, for any number of them.
//!
//! The table is copy-on-write. A modified clone shares all untouched shards with the original, so only a few hundred
//! entries are copied when a name is added to a table of 100,000 names.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use flotilla_rules::virtual_hosts::HostClaim;

const SHARDS: usize = 256;

#[derive(Clone)]
pub(crate) struct HostTable<T> {
    exact: ShardedMap<T>,
    /// `*.example.com` is stored under `example.com`.
    by_suffix: ShardedMap<T>,
    /// `api.*` is stored under `api`.
    by_prefix: ShardedMap<T>,
    /// By host, and then by path prefix.
    by_path: ShardedMap<BTreeMap<Box<str>, T>>,
    /// By the app whose customer domains are meant.
    domains: Arc<BTreeMap<Box<str>, T>>,
}

/// A borrowed [`HostClaim`].
#[derive(Clone, Copy)]
pub(super) enum Key<'a> {
    Path { host: &'a str, prefix: &'a str },
    Exact(&'a str),
    Suffix(&'a str),
    Prefix(&'a str),
    Domains(&'a str),
}

#[derive(Clone)]
struct ShardedMap<T> {
    /// Empty as long as there are no names.
    shards: Vec<Arc<HashMap<Box<str>, T>>>,
    len: usize,
    hasher: RandomState,
}

impl<'a> Key<'a> {
    /// Returns the keys that match a normalised host and path, the narrowest first: path prefixes, the exact name, wildcards
    /// at its start, and wildcards at its end.
    pub(super) fn matching(host: &'a str, path: Option<&'a str>) -> impl Iterator<Item = Self> {
        let paths = path.into_iter().flat_map(move |path| {
            let ends = path.match_indices('/').map(|(slash, _)| slash).chain([path.len()]).rev();
            ends.map(move |end| Key::Path { host, prefix: &path[..end] })
        });
        let dots = move || host.match_indices('.').map(|(dot, _)| dot).filter(|&dot| dot > 0);
        let suffixes = dots().map(move |dot| Key::Suffix(&host[dot + 1..]));
        let prefixes = dots().rev().map(move |dot| Key::Prefix(&host[..dot]));
        paths.chain([Key::Exact(host)]).chain(suffixes).chain(prefixes)
    }

    /// `None` for the claim of a catch-all app, which no table holds.
    pub(super) fn of(claim: &'a HostClaim) -> Option<Self> {
        Some(match claim {
            HostClaim::Any => return None,
            HostClaim::Exact(name) => Key::Exact(name),
            HostClaim::Suffix(name) => Key::Suffix(name),
            HostClaim::Prefix(name) => Key::Prefix(name),
            HostClaim::Domains(app) => Key::Domains(app),
            HostClaim::Path(claim) => {
                let (host, prefix) = flotilla_spec::split_claim(claim);
                Key::Path { host, prefix }
            }
        })
    }
}

impl<T: Clone> HostTable<T> {
    #[inline]
    pub(super) fn get(&self, key: Key<'_>) -> Option<&T> {
        match key {
            Key::Exact(name) => self.exact.get(name),
            Key::Suffix(name) => self.by_suffix.get(name),
            Key::Prefix(name) => self.by_prefix.get(name),
            Key::Domains(app) => self.domains.get(app),
            Key::Path { host, prefix } => self.by_path.get(host)?.get(prefix),
        }
    }

    /// `None` removes the entry.
    pub(super) fn set(&mut self, key: Key<'_>, value: Option<T>) {
        match key {
            Key::Exact(name) => self.exact.set(name, value),
            Key::Suffix(name) => self.by_suffix.set(name, value),
            Key::Prefix(name) => self.by_prefix.set(name, value),
            Key::Domains(app) => {
                let domains = Arc::make_mut(&mut self.domains);
                domains.remove(app);
                domains.extend(value.map(|value| (app.into(), value)));
            }
            Key::Path { host, prefix } => {
                let mut prefixes = self.by_path.get(host).cloned().unwrap_or_default();
                prefixes.remove(prefix);
                prefixes.extend(value.map(|value| (prefix.into(), value)));
                self.by_path.set(host, Some(prefixes).filter(|prefixes| !prefixes.is_empty()));
            }
        }
    }

    pub(super) fn with_domains(&self) -> impl Iterator<Item = &T> {
        self.domains.values()
    }

    pub(super) fn path_prefixes(&self, host: &str) -> Option<&BTreeMap<Box<str>, T>> {
        self.by_path.get(host)
    }
}

impl<T> Default for HostTable<T> {
    fn default() -> Self {
        let (exact, by_suffix, by_prefix, by_path, domains) = Default::default();
        Self { exact, by_suffix, by_prefix, by_path, domains }
    }
}

impl<T> Default for ShardedMap<T> {
    fn default() -> Self {
        Self { shards: Vec::new(), len: 0, hasher: RandomState::new() }
    }
}

impl<T: Clone> ShardedMap<T> {
    fn get(&self, name: &str) -> Option<&T> {
        if self.len == 0 {
            return None;
        }
        self.shards[self.shard(name)].get(name)
    }

    fn set(&mut self, name: &str, value: Option<T>) {
        if self.shards.is_empty() {
            self.shards = vec![Arc::default(); SHARDS];
        }
        let shard = self.shard(name);
        let shard = Arc::make_mut(&mut self.shards[shard]);
        self.len -= shard.len();
        match value {
            Some(value) => shard.insert(name.into(), value),
            None => shard.remove(name),
        };
        self.len += shard.len();
    }

    fn shard(&self, name: &str) -> usize {
        usize::try_from(self.hasher.hash_one(name) % SHARDS as u64).expect("a shard number is small")
    }
}
