//! The endpoints that are up in any pool of a proxy, so that a changed pool or a new process does not judge them by one check.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::{Arc, Mutex},
};

use flotilla_net::address::Address;
use flotilla_rules::model::PoolSettings;

use super::health_check::without_timing;
use crate::limit::lock;

/// The number of guards for each [`id`].
#[derive(Default)]
pub(crate) struct KnownHealthy(Mutex<HashMap<u64, usize>>);

pub(crate) struct HealthyGuard(Arc<KnownHealthy>, u64);

/// Identifies an app's check of an endpoint, without its timing. If another version computes other ids, an upgrade
/// starts with unchecked endpoints.
pub(super) fn id(app: &str, pool: &PoolSettings, host: &str, address: &Address) -> u64 {
    let check = (without_timing(&pool.check), &pool.check_headers);
    let connection = (
        address,
        pool.check.port,
        pool.check_tls(),
        pool.check.send_proxy.unwrap_or(pool.upstream.send_proxy),
    );
    BuildHasherDefault::<DefaultHasher>::new().hash_one((app, host, check, connection))
}

/// Marks the endpoint with this [`id`] as down in a failover pool, where one pass must not bring all traffic back.
pub(super) fn down_id(id: u64) -> u64 {
    !id
}

/// Marks it as up in a failover pool, but with fewer than `rise` passes.
pub(super) fn rising_id(id: u64) -> u64 {
    id ^ 1
}

/// Identifies the choice of a failover pool, which is passed on in the same way.
pub(super) fn active_id(app: &str, pool: &str, server: &Address) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(("active", app, pool, server.to_string()))
}

impl KnownHealthy {
    pub(crate) fn insert(self: &Arc<Self>, id: u64) -> HealthyGuard {
        *lock(&self.0).entry(id).or_default() += 1;
        HealthyGuard(Arc::clone(self), id)
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        lock(&self.0).contains_key(&id)
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        lock(&self.0).keys().copied().collect()
    }
}

impl Drop for HealthyGuard {
    fn drop(&mut self) {
        let mut all = lock(&self.0.0);
        if let Some(count @ 2..) = all.remove(&self.1) {
            all.insert(self.1, count - 1);
        }
    }
}
