//! The settings of an app that a route or a pool can override.
//!
//! `timeouts`, `limits` and `upstream` have optional fields. Parsing has completed any other table with the app's.

use crate::{
    AppSpec, Balance, Breaker, Check, Outlier, Pool, PoolLimits, Resolve, Target, UpstreamHost,
    UpstreamOptions, port_sharing::DEFAULT_POOL,
};

/// A route's or pool's override of an optional app-level settings table. It is written as a table, or as `false` to
/// turn the feature off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Override<T> {
    /// The route or pool has no override and inherits the app's setting.
    #[default]
    Inherit,
    Off,
    Set(T),
}

impl<T> Override<T> {
    /// Returns the value of a setting that is in effect for a route or pool, which may inherit, override or disable the
    /// app's value; `None` = off.
    pub fn resolve<'a>(&'a self, app: Option<&'a T>) -> Option<&'a T> {
        match self {
            Self::Inherit => app,
            Self::Off => None,
            Self::Set(own) => Some(own),
        }
    }
}

/// The settings in effect for one upstream pool: the pool's own overrides, and the app's settings for everything else.
#[derive(Clone, Debug)]
pub struct PoolSettings<'a> {
    pub name: &'a str,
    pub targets: &'a [Target],
    pub resolve: &'a Resolve,
    pub balance: &'a Balance,
    pub check: &'a Check,
    pub outlier: &'a Outlier,
    pub breaker: Option<&'a Breaker>,
    pub upstream: UpstreamOptions,
    pub limits: PoolLimits,
}

impl AppSpec {
    /// Returns the effective settings of every upstream pool of the app. The pool named `default` comes last, if the
    /// app has top-level `targets`.
    pub fn pools(&self) -> impl Iterator<Item = PoolSettings<'_>> {
        let named = self.pool.iter().map(|(name, pool)| {
            let Pool { targets, resolve, balance, check, outlier, breaker, upstream, limits } = pool;
            PoolSettings {
                name,
                targets,
                resolve: resolve.as_ref().unwrap_or(&self.resolve),
                balance: balance.as_ref().unwrap_or(&self.balance),
                check: check.as_ref().unwrap_or(&self.check),
                outlier: outlier.as_ref().unwrap_or(&self.outlier),
                breaker: breaker.resolve(self.breaker.as_ref()),
                upstream: upstream.resolve(&self.upstream),
                limits: limits.clone(),
            }
        });
        named.chain((!self.targets.is_empty()).then(|| self.default_pool()))
    }

    /// Returns the settings of the app's default upstream pool, which consists of the app's top-level `targets` and may
    /// be empty.
    pub(crate) fn default_pool(&self) -> PoolSettings<'_> {
        PoolSettings {
            name: DEFAULT_POOL,
            targets: &self.targets,
            resolve: &self.resolve,
            balance: &self.balance,
            check: &self.check,
            outlier: &self.outlier,
            breaker: self.breaker.as_ref(),
            upstream: self.upstream.clone(),
            limits: PoolLimits::default(),
        }
    }
}

impl PoolSettings<'_> {
    /// Returns the `Host` header for all requests to this upstream pool; `None` if the client's `Host` is kept or the
    /// value differs per target.
    pub fn host_header(&self) -> Option<&str> {
        match &self.upstream.host {
            UpstreamHost::Client => None,
            UpstreamHost::Literal(host) => Some(host),
            UpstreamHost::Target => self.authorities().next().filter(|_| !self.has_host_per_target()),
        }
    }

    /// Whether the `Host` header of a request depends on the target that is picked for it.
    pub fn has_host_per_target(&self) -> bool {
        let first = self.authorities().next();
        self.upstream.host == UpstreamHost::Target && self.authorities().any(|host| Some(host) != first)
    }

    /// Returns the address of each target in the upstream pool in the form of a `Host` header value, without the
    /// scheme's default port.
    pub(crate) fn authorities(&self) -> impl Iterator<Item = &str> {
        let has_tls = self.upstream.tls.as_ref().is_some_and(|tls| tls.enabled);
        self.targets.iter().map(move |target| authority(&target.address, has_tls))
    }
}

/// Returns `host:port` without the default port of the scheme (RFC 9110 §7.2).
pub fn authority(address: &str, has_tls: bool) -> &str {
    address.strip_suffix(if has_tls { ":443" } else { ":80" }).unwrap_or(address)
}
