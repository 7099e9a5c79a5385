//! The recent purges of the nodes' HTTP caches. They are ordered by the Raft log, so a node that was down can apply the
//! purges that it missed.

use std::sync::Arc;

use flotilla_spec::AppName;
use imbl::Vector;
use serde::{Deserialize, Serialize};

use super::Fleet;
use crate::{ApplyResult, Rejection, Reply};

/// Number of recent cache purges that the cluster state keeps. A node that has missed more clears its whole cache.
const PURGES_MAX: usize = 256;

/// A request to remove an app's cached responses on all nodes: those that match any of its URLs, prefixes or tags, or
/// all of them if it has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachePurge {
    pub app: AppName,
    pub urls: Vec<String>,
    pub prefixes: Vec<String>,
    pub tags: Vec<String>,
    /// Whether the purge only marks the cached responses as stale, instead of removing them.
    pub is_soft: bool,
}

/// The most recent cache purges, and how many there have been.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CachePurges {
    /// Number of HTTP cache purges since the cluster was created, which is also the sequence number of the latest
    /// purge.
    pub count: u64,
    /// The most recent HTTP cache purges, oldest first.
    pub recent: Vector<Arc<CachePurge>>,
}

impl CachePurges {
    /// Returns the HTTP cache purges that a node has yet to apply, given the sequence number `applied` of the last one
    /// that it has applied. Returns `None` if some of those purges are no longer retained, or if `applied` is above the
    /// latest sequence number.
    pub fn after(&self, applied: u64) -> Option<impl Iterator<Item = &CachePurge>> {
        let missed = usize::try_from(self.count.checked_sub(applied)?).ok()?;
        Some(self.recent.iter().skip(self.recent.len().checked_sub(missed)?).map(Arc::as_ref))
    }
}

impl Fleet {
    pub(super) fn purge_cache(&mut self, purge: &CachePurge) -> ApplyResult {
        if !self.apps.contains_key(&purge.app) {
            return Err(Rejection::NoSuchApp { app: purge.app.clone() });
        }
        let CachePurges { count, recent } = &mut self.cache_purges;
        *count += 1;
        recent.push_back(Arc::new(purge.clone()));
        if recent.len() > PURGES_MAX {
            recent.pop_front();
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_purges_that_are_all_still_known_can_be_replayed() {
        let purge = |tag: u64| {
            let (app, tags) = (AppName::parse("web").unwrap(), vec![tag.to_string()]);
            Arc::new(CachePurge { app, urls: Vec::new(), prefixes: Vec::new(), tags, is_soft: false })
        };
        let purges = CachePurges { count: 7, recent: [6, 7].map(purge).into_iter().collect() };
        let tags = |applied| Some(purges.after(applied)?.map(|one| &*one.tags[0]).collect::<String>());
        assert_eq!(
            [4, 5, 6, 7, 8].map(tags),
            [None, Some("67".into()), Some("7".into()), Some("".into()), None]
        );
    }
}
