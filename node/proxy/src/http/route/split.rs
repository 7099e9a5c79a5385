//! A route to several pools: chooses one of them for each request, by weight.

use std::sync::Arc;

use super::{CompileError, PoolCookie};
use crate::{
    config::{HashOn, RouteConfig, SplitConfig},
    http::head::Head,
    upstream::{self, hash_key::mix},
};

/// Mixed into the key, so that strategies which hash the same key choose independently. Otherwise each pool would see
/// only a part of the keys.
const SALT: u64 = 0x5371_6c69_7421_0001;

/// Pools with their weights.
#[derive(Debug)]
pub(crate) struct Split {
    /// The pools in the order of their names: where the stretch of each one ends, and its index.
    cumulative_weights: Vec<(u64, usize)>,
    /// The part of a request that ties it to one pool, such as a cookie; `None`: every request is drawn anew.
    pub(crate) sticky: Option<HashOn>,
    /// The index and the cookie of each pool; empty unless the split is sticky by cookie.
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
        // A pool of weight 0 gets nothing, not even the sessions that began there.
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

    /// The indexes of the pools that get requests.
    pub(crate) fn pools(&self) -> impl Iterator<Item = usize> {
        self.cumulative_weights.iter().map(|(_, pool)| *pool)
    }

    /// The cookie that names a pool; `None` unless the split is sticky by cookie.
    pub(crate) fn cookie(&self, pool: usize) -> Option<Arc<PoolCookie>> {
        self.cookies.iter().find(|(index, _)| *index == pool).map(|(_, cookie)| Arc::clone(cookie))
    }

    /// The pool that the cookie of a request names.
    pub(crate) fn pool_in_cookie(&self, request: &Head) -> Option<usize> {
        self.cookies.iter().find(|(_, cookie)| cookie.is_in(request)).map(|(pool, _)| *pool)
    }

    /// The index of the pool for a request. Equal keys get the same pool as long as the weights stay; `random` decides
    /// for requests without a key.
    pub(crate) fn choose(&self, key: Option<u64>, random: u64) -> usize {
        let total = self.cumulative_weights.last().map_or(0, |(end, _)| *end);
        let point = upstream::scale(key.map_or(random, |key| mix(key ^ SALT)), total);
        let at = self.cumulative_weights.partition_point(|(end, _)| *end <= point);
        self.cumulative_weights[at].1
    }
}
