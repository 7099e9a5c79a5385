//! The map of client bans, app pauses, maintenance periods and OpenID Connect logouts that is replicated between nodes.
//! Performs no I/O.
//!
//! The last writer wins, ordered by a hybrid logical clock (Kulkarni et al., 2014). A node's write therefore overrides
//! every entry that the node has received for that key, regardless of wall clock skew. The exception is an operator's
//! ban, which is written again if a deployer or a rate limit has shortened it on a node that had not received it.
//!
//! A removal is stored as an already expired entry (a tombstone). Each entry is kept until all entries that it overrode
//! would have expired. Otherwise a node that was offline could reintroduce them.
//!
//! Nodes reconcile by version vectors, as in Scuttlebutt (van Renesse et al., 2008). Times are milliseconds of the
//! local monotonic clock, and are sent as remaining durations.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use flotilla_api::v1::{
    RestrictionDetails, RestrictionEntry, RestrictionRun, restriction_details::AuthorRole,
    restriction_entry::Kind,
};
use flotilla_oidc::Digest;
use flotilla_proxy::BanKey;

/// The expiry time that marks a ban, app pause or maintenance entry as lasting until it is explicitly removed.
pub const NEVER: u64 = u64::MAX;
/// How long the record of a client ban, an app pause or an app's maintenance mode is kept after it expires, in
/// milliseconds. This allows for other nodes, where replication delay makes the same record expire slightly later.
const GRACE_MS: u64 = 60_000;
/// Upper bound of the version counter in a replicated client ban, app pause or maintenance entry. It is far below
/// `u64::MAX`, so later writes can increment the counter without overflow.
const COUNTER_MAX: u64 = 1 << 62;

/// A version vector for the replicated bans, app pauses and maintenance entries: for each writer, the sequence number
/// up to which a node has received all of its entries.
pub(crate) type VersionVector = BTreeMap<u64, u64>;

/// Identifies an entry in the replicated map of traffic restrictions: an app's pause, an app's maintenance mode, its
/// resume barrier, a client ban, or an OpenID Connect logout. Keys sort in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Pause(Arc<str>),
    Maintenance(Arc<str>),
    /// What a node must have applied before it forwards the app's traffic again. The entry is never active.
    ResumeBarrier(Arc<str>),
    Ban(BanKey),
    /// The key of an entry that records an OpenID Connect logout. The digest identifies the sessions that the logout
    /// has ended.
    Logout(Digest),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    pub version: Version,
    pub expires: u64,
    /// The time after which this record of a client ban, app pause or maintenance period may be deleted from the
    /// replicated map.
    retain_until: u64,
    pub details: Arc<RestrictionDetails>,
}

/// The version of a write to a replicated client ban, app pause or maintenance period, which orders the writes to the
/// same entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub(crate) counter: u64,
    /// The random id of the process that wrote this version of a replicated ban, app pause or maintenance entry.
    origin: u64,
}

/// The current time on the monotonic clock and on the wall clock, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub monotonic: u64,
    pub wall: u64,
}

pub struct Map {
    origin: u64,
    /// The logical clock that orders writes to the replicated map of client bans, app pauses and maintenance settings:
    /// the highest version counter that this node has assigned or received.
    counter: u64,
    entries: BTreeMap<Key, Entry>,
    /// An index of the replicated ban, pause and maintenance entries: maps each entry's writer and sequence number to
    /// its key.
    by_origin: BTreeMap<(u64, u64), Key>,
    versions: VersionVector,
}

impl Key {
    pub fn ban(&self) -> Option<&BanKey> {
        match self {
            Key::Ban(ban) => Some(ban),
            Key::Pause(_) | Key::Maintenance(_) | Key::ResumeBarrier(_) | Key::Logout(_) => None,
        }
    }

    /// Returns the app that a client ban, app pause or maintenance period applies to; `None` for a ban from all apps.
    pub fn app(&self) -> Option<&Arc<str>> {
        match self {
            Key::Pause(app) | Key::Maintenance(app) | Key::ResumeBarrier(app) => Some(app),
            Key::Ban(ban) => ban.app.as_ref(),
            Key::Logout(_) => None,
        }
    }
}

impl Entry {
    pub fn is_active(&self, now: u64) -> bool {
        self.expires > now
    }

    /// Whether this is an operator's ban that `other` overrides without permission. An entry is retained beyond the end
    /// of all that its writer had received, so a shorter retention shows that the writer could not check it.
    fn is_bypassed_by(&self, other: &Self, now: u64) -> bool {
        self.version < other.version
            && self.is_active(now)
            && other.retain_until < self.expires
            && self.details.author_role() == AuthorRole::Operator
            && (other.details.automatic || other.details.author_role() == AuthorRole::Deployer)
    }
}

impl Map {
    pub fn new(origin: u64) -> Map {
        Map {
            origin,
            counter: 0,
            entries: BTreeMap::new(),
            by_origin: BTreeMap::new(),
            versions: BTreeMap::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn versions(&self) -> &VersionVector {
        &self.versions
    }

    /// Returns the client ban, app pause or maintenance period stored under a key, unless it has expired or was
    /// removed.
    pub fn get(&self, key: &Key, now: u64) -> Option<&Entry> {
        self.entries.get(key).filter(|entry| entry.is_active(now))
    }

    /// Returns the details of an entry, even if it has ended.
    pub(super) fn details(&self, key: &Key) -> Option<&Arc<RestrictionDetails>> {
        self.entries.get(key).map(|entry| &entry.details)
    }

    /// Returns the client bans, app pauses and maintenance periods that are in effect.
    pub fn active(&self, now: u64) -> impl Iterator<Item = (&Key, &Entry)> {
        self.entries.iter().filter(move |(_, entry)| entry.is_active(now))
    }

    /// Returns the app pauses and maintenance periods that are in effect, without iterating over the client bans in the
    /// same map.
    pub(crate) fn suspensions(&self, now: u64) -> impl Iterator<Item = (&Key, &Entry)> {
        let entries =
            self.entries.iter().take_while(|(key, _)| matches!(key, Key::Pause(_) | Key::Maintenance(_)));
        entries.filter(move |(_, entry)| entry.is_active(now))
    }

    /// Returns the app pauses and maintenance periods that are in effect, each as a separate batch for replication to
    /// another node.
    pub(crate) fn suspension_runs(&self, now: u64) -> Vec<RestrictionRun> {
        let run = |(_, entry): (&Key, &Entry)| {
            let Version { counter, origin } = entry.version;
            self.missing(&VersionVector::from([(origin, counter.saturating_sub(1))]), Some(origin), 1, now)
        };
        self.suspensions(now).flat_map(run).collect()
    }

    /// Sets a client ban, app pause or maintenance period for `duration` milliseconds, and returns the version counter
    /// of this write. A duration of 0 removes the entry.
    pub fn write(&mut self, key: Key, duration: u64, details: Arc<RestrictionDetails>, now: Now) -> u64 {
        // In microseconds, so that a write of many entries does not move the counter far ahead of the clock.
        self.counter = (self.counter + 1).max(now.wall.saturating_mul(1_000).min(COUNTER_MAX / 2));
        let version = Version { counter: self.counter, origin: self.origin };
        let expires = now.monotonic.saturating_add(duration);
        self.insert(key, Entry { version, expires, retain_until: expires.saturating_add(GRACE_MS), details });
        self.versions.insert(self.origin, self.counter);
        self.counter
    }

    /// Merges the client bans, app pauses and maintenance periods received from another node, and returns the keys of
    /// the entries that have changed. Entries may arrive in any order and any number of times. Those that this Flotilla
    /// version does not support are skipped.
    pub fn merge(&mut self, runs: Vec<RestrictionRun>, now: u64) -> Vec<Key> {
        let mut changed = Vec::new();
        for RestrictionRun { origin, after, entries } in runs {
            let (mut details, mut last) = (Arc::default(), after);
            for mut received in entries.into_iter().filter(|entry| entry.counter < COUNTER_MAX) {
                details = received.details.take().map_or(details, Arc::new);
                last = last.max(received.counter);
                let Some(key) = key_from_pb(&received) else { continue };
                let expires = now.saturating_add(received.remaining_ms);
                let entry = Entry {
                    version: Version { counter: received.counter, origin },
                    expires,
                    retain_until: now.saturating_add(received.retain_ms).max(expires),
                    details: Arc::clone(&details),
                };
                self.counter = self.counter.max(received.counter);
                let bypassed = self.entries.get(&key).and_then(|current| {
                    let mut pairs = [(current, &entry), (&entry, current)].into_iter();
                    pairs.find(|(ban, other)| ban.is_bypassed_by(other, now)).map(|(ban, _)| ban.clone())
                });
                if let Some(Entry { expires, details, .. }) = bypassed {
                    // Without the wall clock, so that an operator's later change still wins.
                    self.write(key.clone(), expires - now, details, Now { monotonic: now, wall: 0 });
                    changed.push(key);
                } else if self.insert(key.clone(), entry) {
                    changed.push(key);
                }
            }
            let known = self.versions.entry(origin).or_default();
            if after <= *known {
                *known = last.max(*known);
            }
        }
        changed
    }

    /// Returns the entries of the replicated map of bans, app pauses and maintenance periods that a peer has not
    /// received yet, at most `limit` of them. `known` is the peer's version vector. If `origin` is given, returns only
    /// the entries written by the process with that id.
    pub fn missing(
        &self,
        known: &VersionVector,
        origin: Option<u64>,
        mut limit: usize,
        now: u64,
    ) -> Vec<RestrictionRun> {
        let next_origin =
            |from| self.by_origin.range((from, Bound::Unbounded)).next().map(|((origin, _), _)| *origin);
        let origins = std::iter::successors(next_origin(Bound::Unbounded), |origin| {
            next_origin(Bound::Excluded((*origin, u64::MAX)))
        });
        let mut runs = Vec::new();
        for origin in origins.filter(|candidate| origin.is_none_or(|origin| origin == *candidate)) {
            let after = known.get(&origin).copied().unwrap_or(0);
            let keys =
                self.by_origin.range((Bound::Excluded((origin, after)), Bound::Included((origin, u64::MAX))));
            let mut previous = None;
            let to_pb = |(_, key)| {
                let entry = &self.entries[key];
                let is_repeated = previous.replace(&entry.details) == Some(&entry.details);
                let details = (!is_repeated).then(|| RestrictionDetails::clone(&entry.details));
                RestrictionEntry { details, ..entry_to_pb(key, entry, now) }
            };
            let entries: Vec<_> = keys.take(limit).map(to_pb).collect();
            limit -= entries.len();
            if !entries.is_empty() {
                runs.push(RestrictionRun { origin, after, entries });
            }
        }
        runs
    }

    /// Returns the per-app client bans that were removed early and whose original expiry time has not passed yet. Each
    /// item is the ban's key, the wall-clock milliseconds since the removal, and the original expiry time on the
    /// monotonic clock.
    pub(crate) fn removed_bans(&self, now: Now) -> impl Iterator<Item = (&BanKey, u64, u64)> {
        self.entries.iter().filter_map(move |(key, entry)| {
            let ban = key.ban().filter(|ban| ban.app.is_some() && !entry.is_active(now.monotonic))?;
            let ends = entry.retain_until.saturating_sub(GRACE_MS);
            (ends > now.monotonic)
                .then(|| (ban, now.wall.saturating_sub(entry.version.counter / 1_000), ends))
        })
    }

    /// Clears the version vector, which records the client bans, app pauses and maintenance periods that this node has
    /// already received. The other nodes then send all their entries again.
    pub(crate) fn reset_versions(&mut self) {
        self.versions.clear();
    }

    /// Deletes the ban, pause and maintenance entries whose retention time has passed, and those for which
    /// `is_obsolete` is true. Returns the keys of those that were still in effect. The deletion is not replicated to
    /// other nodes.
    pub fn forget(&mut self, now: u64, mut is_obsolete: impl FnMut(&Key, &Entry) -> bool) -> Vec<Key> {
        let mut ended = Vec::new();
        self.entries.retain(|key, entry| {
            let is_kept = entry.retain_until > now && !is_obsolete(key, entry);
            if !is_kept {
                self.by_origin.remove(&(entry.version.origin, entry.version.counter));
                ended.extend(entry.is_active(now).then(|| key.clone()));
            }
            is_kept
        });
        ended
    }

    /// Shrinks the replicated map of bans, app pauses and maintenance to `max` entries. Evicts expired and removed bans
    /// first, then automatic bans, and then the other entries, each oldest first. Returns the keys of the evicted
    /// entries that were still in effect.
    pub fn truncate(&mut self, max: usize, now: u64) -> Vec<Key> {
        let Some(excess) = self.entries.len().checked_sub(max).filter(|excess| *excess > 0) else {
            return Vec::new();
        };
        let rank = |key: &Key, entry: &Entry| {
            let is_active = entry.is_active(now);
            (!matches!(key, Key::Ban(_)), is_active, is_active && !entry.details.automatic, entry.version)
        };
        let mut ranks: Vec<_> = self.entries.iter().map(|(key, entry)| rank(key, entry)).collect();
        let last = *ranks.select_nth_unstable(excess - 1).1;
        self.forget(now, |key, entry| rank(key, entry) <= last)
    }

    /// Inserts an entry into the replicated map of bans, app pauses and maintenance, unless its key has the same or a
    /// newer version. Returns whether it was inserted.
    fn insert(&mut self, key: Key, mut entry: Entry) -> bool {
        let position = (entry.version.origin, entry.version.counter);
        match self.entries.get_mut(&key) {
            Some(current) if current.version == entry.version => return false,
            Some(current) if current.version > entry.version => {
                current.retain_until = current.retain_until.max(entry.retain_until);
                return false;
            }
            // No correct node gives two keys the same version.
            Some(_) | None if self.by_origin.contains_key(&position) => return false,
            Some(current) => {
                entry.retain_until = entry.retain_until.max(current.retain_until);
                self.by_origin.remove(&(current.version.origin, current.version.counter));
            }
            None => {}
        }
        self.by_origin.insert(position, key.clone());
        self.entries.insert(key, entry);
        true
    }
}

/// Subtracts `elapsed` milliseconds, the time since they were saved to disk, from the remaining durations of client
/// bans, app pauses and maintenance periods.
pub fn age(runs: &mut [RestrictionRun], elapsed: u64) {
    for entry in runs.iter_mut().flat_map(|run| &mut run.entries) {
        entry.remaining_ms = remaining(entry.remaining_ms, elapsed);
        entry.retain_ms = remaining(entry.retain_ms, elapsed);
    }
}

fn remaining(until: u64, now: u64) -> u64 {
    if until == NEVER { NEVER } else { until.saturating_sub(now) }
}

fn entry_to_pb(key: &Key, entry: &Entry, now: u64) -> RestrictionEntry {
    let (kind, network, sessions) = match key {
        Key::Pause(_) => (Kind::Pause, String::new(), Vec::new()),
        Key::Maintenance(_) => (Kind::Maintenance, String::new(), Vec::new()),
        Key::ResumeBarrier(_) => (Kind::ResumeBarrier, String::new(), Vec::new()),
        Key::Ban(ban) => (Kind::Ban, ban.network.to_string(), Vec::new()),
        Key::Logout(digest) => (Kind::Logout, String::new(), digest.0.to_be_bytes().into()),
    };
    RestrictionEntry {
        kind: kind.into(),
        app: key.app().map(ToString::to_string).unwrap_or_default(),
        network,
        sessions,
        counter: entry.version.counter,
        remaining_ms: remaining(entry.expires, now),
        retain_ms: remaining(entry.retain_until, now),
        details: None,
    }
}

fn key_from_pb(entry: &RestrictionEntry) -> Option<Key> {
    let app = (!entry.app.is_empty()).then(|| Arc::from(entry.app.as_str()));
    match entry.kind() {
        Kind::Unspecified => None,
        Kind::Ban => Some(Key::Ban(BanKey { app, network: entry.network.parse().ok()? })),
        Kind::Pause => app.map(Key::Pause),
        Kind::Maintenance => app.map(Key::Maintenance),
        Kind::ResumeBarrier => app.map(Key::ResumeBarrier),
        Kind::Logout => Some(Key::Logout(Digest(u128::from_be_bytes(entry.sessions[..].try_into().ok()?)))),
    }
}

#[cfg(test)]
mod tests;
