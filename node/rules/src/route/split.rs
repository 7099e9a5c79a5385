//! A weighted traffic split: selects one of a route's pools for each request.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use flotilla_http::head::Head;
use flotilla_spec::HashOn;

use super::{CompileError, PoolCookie};
use crate::{
    hash_key::{mix, scale},
    model::{PoolSettings, RouteSettings, SplitConfig},
};

/// Salt for the hash that splits traffic between upstream pools. A pool's load balancer may hash the same value, such
/// as the client address, to pick an endpoint. Without the salt, the two choices would be correlated, and each pool
/// would receive only part of the hash range.
const SALT: u64 = 0x5371_6c69_7421_0001;

/// A weighted traffic split between upstream pools.
#[derive(Debug)]
pub struct Split {
    /// The cumulative weight and the index of each upstream pool in a weighted traffic split, sorted by pool name.
    cumulative_weights: Vec<(u64, usize)>,
    /// The part of a request, such as a cookie, that pins it to one upstream pool of a traffic split. With `None`, new
    /// clients are assigned to a pool at random.
    pub sticky: Option<HashOn>,
    /// The index and the affinity cookie of each upstream pool; empty unless the traffic split is sticky by cookie, or
    /// one of its pools has a sticky cookie.
    cookies: Vec<(usize, Arc<PoolCookie>)>,
}

impl Split {
    pub(super) fn compile(
        route: &RouteSettings,
        config: &SplitConfig,
        pool: impl Fn(&str) -> Result<usize, CompileError>,
    ) -> Result<Split, CompileError> {
        let mut weights = config.pools.clone();
        weights.sort();
        let mut end = 0;
        let cumulative_weights = weights.iter().map(|(name, weight)| {
            end += u64::from(*weight);
            Ok((end, pool(name)?))
        });
        let mut cumulative_weights = cumulative_weights.collect::<Result<Vec<_>, _>>()?;
        if end == 0 {
            return Err(CompileError::NoWeight { route: route.spec.name.clone() });
        }
        // A pool with weight 0 receives no traffic, not even its existing sticky sessions.
        let mut is_weighted = weights.iter().map(|(_, weight)| *weight > 0);
        cumulative_weights.retain(|_| is_weighted.next() == Some(true));
        weights.retain(|(_, weight)| *weight > 0);
        let cookies = match &config.sticky {
            Some(HashOn::Cookie(session)) => {
                let pools = cumulative_weights.iter().zip(&weights);
                pools
                    .map(|((_, pool), (name, _))| (*pool, Arc::new(PoolCookie::with_session(session, name))))
                    .collect()
            }
            Some(HashOn::ClientIp | HashOn::Header(_) | HashOn::Path) | None => Vec::new(),
        };
        Ok(Split { cumulative_weights, sticky: config.sticky.clone(), cookies })
    }

    /// Returns the indexes of the upstream pools that receive requests in this traffic split.
    pub fn pools(&self) -> impl Iterator<Item = usize> {
        self.cumulative_weights.iter().map(|(_, pool)| *pool)
    }

    /// Enables an affinity cookie for a weighted traffic split, so that each client stays in one upstream pool. Does so
    /// only if one of the split's pools uses sticky sessions, and the split has no `sticky` key of its own. `pools`
    /// holds all upstream pools of the app.
    pub(super) fn keep_sticky_sessions(
        &mut self,
        config: &SplitConfig,
        pools: &BTreeMap<String, PoolSettings>,
    ) {
        let mut names: Vec<&str> = config.pools.iter().map(|(name, _)| name.as_str()).collect();
        names.sort_unstable();
        let sticky = names.iter().find_map(|name| pools.get(*name)?.sticky_cookie.as_ref());
        let Some(sticky) = sticky.filter(|_| self.sticky.is_none()) else { return };
        let weighted = pools.keys().enumerate().filter(|(index, _)| self.pools().any(|pool| pool == *index));
        self.cookies = weighted
            .map(|(index, name)| (index, Arc::new(PoolCookie::standalone(&sticky.cookie, &names, name))))
            .collect();
    }

    /// Whether the proxy pins each client to one upstream pool of this traffic split with a standalone affinity cookie.
    /// That is the case if one of the pools uses sticky sessions and the split has no `sticky` key configured.
    #[inline]
    pub fn has_own_cookie(&self) -> bool {
        self.sticky.is_none() && !self.cookies.is_empty()
    }

    /// Returns the cookie that pins a client to one upstream pool of a traffic split, if the response to this request
    /// may have to set it.
    #[inline]
    pub fn cookie(&self, pool: usize, request: &Head) -> Option<Arc<PoolCookie>> {
        let (_, cookie) = self.cookies.iter().find(|(index, _)| *index == pool)?;
        (!self.has_own_cookie() || !cookie.is_in(request)).then(|| Arc::clone(cookie))
    }

    /// The pool that the request's affinity cookie identifies.
    pub fn pool_in_cookie(&self, request: &Head) -> Option<usize> {
        self.cookies.iter().find(|(_, cookie)| cookie.is_in(request)).map(|(pool, _)| *pool)
    }

    /// Returns an upstream pool of this traffic split in which the client already has a sticky session. Used for
    /// requests that lack the split's affinity cookie, which pins a client to one pool.
    ///
    /// The name of that cookie changes when a pool is added or removed, so the client may still send one with an
    /// earlier name. If so, the pool that the earlier cookie selects is preferred.
    pub fn pool_with_session(&self, request: &Head, has_session: impl Fn(usize) -> bool) -> Option<usize> {
        let candidates = self.cookies.iter().filter(|(pool, _)| self.has_own_cookie() && has_session(*pool));
        candidates
            .min_by_key(|(_, cookie)| Reverse(cookie.position_in_any_split(request)))
            .map(|(pool, _)| *pool)
    }

    /// Returns the index of the pool for a request. Equal keys get the same pool as long as the weights are unchanged;
    /// `random` is used for requests without a key.
    #[inline]
    pub fn choose(&self, key: Option<u64>, random: u64) -> usize {
        let total = self.cumulative_weights.last().map_or(0, |(end, _)| *end);
        let point = scale(key.map_or(random, |key| mix(key ^ SALT)), total);
        let at = self.cumulative_weights.partition_point(|(end, _)| *end <= point);
        self.cumulative_weights[at].1
    }
}
