//! The part of [`Proxy`] that tells deploy scripts when a backend may be stopped, and when it is back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_spec::CheckKind;
use futures_util::future::join_all;

use super::Proxy;
use crate::{
    Phase,
    upstream::{Endpoint, Upstream, is_named},
};

/// How a proxy uses some targets of an app.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TargetUsage {
    pub is_app_served: bool,
    /// Whether any of them gets new requests and sessions whenever it is healthy.
    pub is_in_rotation: bool,
    /// Whether clients with a sticky cookie reach any of them, as they do at weight 0 but not after a drain.
    pub is_sticky: bool,
    /// Open requests and sessions, in all config generations.
    pub in_flight: u64,
}

struct ServedEndpoint {
    endpoint: Endpoint,
    /// `None` if the pool has no health checks.
    checker: Option<Arc<Upstream>>,
}

impl Proxy {
    /// Returns the usage of an app's targets, each named as in the config or by the address of an endpoint.
    pub async fn target_usage(&self, app: &str, targets: &BTreeSet<String>) -> TargetUsage {
        // This comes first: a request that was sent to a target before it left the rotation is then counted.
        let served = self.served_endpoints(app, None, |one| is_named(targets, &one.target, &one.address));
        let any = |test: fn(&Endpoint) -> bool| served.iter().flatten().any(|one| test(&one.endpoint));
        let twins = served.iter().flatten().filter_map(|one| Some(one.endpoint.twin.as_ref()?.to_string()));
        let targets: BTreeSet<String> = twins.chain(targets.iter().cloned()).collect();
        TargetUsage {
            is_app_served: served.is_some(),
            is_in_rotation: any(|endpoint| endpoint.weight > 0),
            is_sticky: any(|endpoint| endpoint.keeps_sessions),
            in_flight: self.count_in_flight(app, Some(&targets)).await,
        }
    }

    /// Returns the addresses at which other targets of the app reach the same servers as `targets`.
    pub fn shared_addresses(&self, app: &str, targets: &BTreeSet<String>) -> BTreeSet<String> {
        let all = self.served_endpoints(app, None, |_| true).unwrap_or_default();
        let (own, others): (Vec<&Endpoint>, Vec<_>) =
            all.iter().map(|one| &one.endpoint).partition(|one| is_named(targets, &one.target, &one.address));
        let mut names = BTreeMap::<_, BTreeSet<_>>::new();
        for one in own {
            names.entry(&one.address).or_default().insert(one.name.as_deref());
        }
        // One address may lead to a different server for each name that is sent to it.
        let shared = others.iter().filter(|other| {
            let name = other.name.as_deref();
            names
                .get(&other.address)
                .is_some_and(|own| name.is_none() || own.contains(&None) || own.contains(&name))
        });
        shared.map(|other| other.address.to_string()).collect()
    }

    /// Health-checks the endpoints of an app's targets now, and succeeds if each target has a healthy one. The regular checks
    /// may not have noticed that a backend has been restarted.
    pub async fn check_targets(&self, app: &str, targets: &BTreeSet<String>) -> Result<(), String> {
        self.check_targets_in(app, None, targets).await
    }

    /// Like [`Proxy::check_targets`], for one pool. With `None` any pool counts, because a server may pass only the check
    /// of its role.
    pub async fn check_targets_in(
        &self,
        app: &str,
        pool: Option<&str>,
        targets: &BTreeSet<String>,
    ) -> Result<(), String> {
        let check = |ServedEndpoint { endpoint, checker }| async move {
            match checker {
                Some(upstream) => upstream.check_now(&endpoint).await,
                None => Ok(()),
            }
        };
        let mut by_target = BTreeMap::<_, Vec<_>>::new();
        let served = self.served_endpoints(app, pool, |one| is_named(targets, &one.target, &one.address));
        for served in served.into_iter().flatten() {
            by_target.entry(served.endpoint.target.clone()).or_default().push(check(served));
        }
        if by_target.is_empty() {
            return Err("the serving version has no such endpoint".to_owned());
        }
        // All checks are awaited, so that a drained endpoint is down wherever it fails before it is put back.
        let checks = Vec::from_iter(by_target.into_values().map(join_all));
        join_all(checks).await.into_iter().filter_map(|all| all.into_iter().reduce(Result::or)).collect()
    }

    /// Returns opaque ids of the healthy endpoints, for [`Proxy::presume_healthy`] in a proxy that replaces this one.
    pub fn healthy_endpoints(&self) -> Vec<u64> {
        self.0.pool_services.healthy.ids()
    }

    /// Until the returned guard is dropped, new pools start with these endpoints up, so that `fall` applies to their first checks.
    #[must_use]
    pub fn presume_healthy(&self, ids: &[u64]) -> impl Send + Sync + use<> {
        Vec::from_iter(ids.iter().map(|id| self.0.pool_services.healthy.insert(*id)))
    }

    /// Returns `None` if no generation of the app serves.
    fn served_endpoints(
        &self,
        app: &str,
        only: Option<&str>,
        is_wanted: impl Fn(&Endpoint) -> bool,
    ) -> Option<Vec<ServedEndpoint>> {
        let serving = self.status_of([app]).into_iter().filter(|status| status.phase == Phase::Serving);
        let serving: Vec<_> = serving.map(|status| status.generation).collect();
        let (state, mut served) = (self.0.state(), Vec::new());
        let generations =
            state.generations_in_use(app).filter(|one| serving.contains(&one.config.generation));
        let pools = generations.flat_map(|generation| &generation.pools);
        for pool in pools.filter(|pool| only.is_none_or(|only| *pool.name == *only)) {
            let checker = (pool.config.check.kind != CheckKind::None).then(|| Arc::clone(&pool.upstream));
            for endpoint in &pool.upstream.set().load().endpoints {
                if is_wanted(endpoint) {
                    served.push(ServedEndpoint { endpoint: endpoint.clone(), checker: checker.clone() });
                }
            }
        }
        (!serving.is_empty()).then_some(served)
    }
}
