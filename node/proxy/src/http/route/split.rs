//! A weighted traffic split: selects one of a route's pools for each request.

use std::sync::Arc;

use flotilla_http::head::Head;

use super::{CompileError, PoolCookie};
use crate::{
    config::{HashOn, RouteConfig, SplitConfig},
    upstream::{self, hash_key::mix},
};

/// Salt for the hash that splits traffic between pools, which makes the split independent of load balancers that hash
/// the same key. Otherwise each pool would receive only part of the key space.
const SALT: u64 = 0x5371_6c69_7421_0001;

/// A weighted traffic split between upstream pools.
#[derive(Debug)]
pub(crate) struct Split {
    /// The cumulative weight and the index of each upstream pool in a weighted traffic split, sorted by pool name.
    cumulative_weights: Vec<(u64, usize)>,
    /// The part of a request that pins it to one pool, such as a cookie. With `None`, each request is assigned at random.
    pub(crate) sticky: Option<HashOn>,
    /// The index and the affinity cookie of each upstream pool; empty unless the traffic split is sticky by cookie.
    cookies: Vec<(usize, Arc<PoolCookie>)>,
}

impl Split {
    pub(super) fn compile(
        route: &RouteConfig,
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
            return Err(CompileError::NoWeight { route: route.name.clone() });
        }
        // A pool with weight 0 receives no traffic, not even its existing sticky sessions.
        let mut is_weighted = weights.iter().map(|(_, weight)| *weight > 0);
        cumulative_weights.retain(|_| is_weighted.next() == Some(true));
        weights.retain(|(_, weight)| *weight > 0);
        let cookies = match &config.sticky {
            Some(HashOn::Cookie(session)) => {
                let pools = cumulative_weights.iter().zip(&weights);
                pools
                    .map(|((_, pool), (name, _))| (*pool, Arc::new(PoolCookie::new(session, name))))
                    .collect()
            }
            Some(HashOn::ClientIp | HashOn::Header(_) | HashOn::Path) | None => Vec::new(),
        };
        Ok(Split { cumulative_weights, sticky: config.sticky.clone(), cookies })
    }

    /// Returns the indexes of the upstream pools that receive requests in this traffic split.
    pub(crate) fn pools(&self) -> impl Iterator<Item = usize> {
        self.cumulative_weights.iter().map(|(_, pool)| *pool)
    }

    /// The affinity cookie for a pool; `None` unless the split is sticky by cookie.
    pub(crate) fn cookie(&self, pool: usize) -> Option<Arc<PoolCookie>> {
        self.cookies.iter().find(|(index, _)| *index == pool).map(|(_, cookie)| Arc::clone(cookie))
    }

    /// The pool that the request's affinity cookie identifies.
    pub(crate) fn pool_in_cookie(&self, request: &Head) -> Option<usize> {
        self.cookies.iter().find(|(_, cookie)| cookie.is_in(request)).map(|(pool, _)| *pool)
    }

    /// Returns the index of the pool for a request. Equal keys get the same pool as long as the weights are unchanged;
    /// `random` is used for requests without a key.
    pub(crate) fn choose(&self, key: Option<u64>, random: u64) -> usize {
        let total = self.cumulative_weights.last().map_or(0, |(end, _)| *end);
        let point = upstream::scale(key.map_or(random, |key| mix(key ^ SALT)), total);
        let at = self.cumulative_weights.partition_point(|(end, _)| *end <= point);
        self.cumulative_weights[at].1
    }
}
