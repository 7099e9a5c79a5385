//! Load balancing strategies, which pick an endpoint for the next session or request.
//!
//! A strategy runs on each worker thread. It need not consider health, because it is offered
//! only available endpoints. Nor does it track retries, because the caller passes in the endpoints that were already
//! tried.

use std::{any::Any, collections::BTreeMap, sync::Arc};

use super::{EndpointSet, weighted_index};

mod maglev;
mod p2c;
mod rendezvous;
mod ring;
mod round_robin;

pub use flotilla_rules::hash_key::{hash, mix};

/// The inputs of a load balancing decision. Reading them takes no lock.
pub struct Candidates<'a> {
    pub set: &'a EndpointSet,
    /// Number of requests or sessions that all workers have in progress at an endpoint, by index in `set.endpoints`.
    pub pending: &'a dyn Fn(usize) -> u32,
    /// Returns the expected response time of an endpoint in microseconds: a peak EWMA in which failures count as slow
    /// responses. Returns `None` before the endpoint's first response, and always `None` unless
    /// [`Balance::wants_latency`] returns true.
    pub latency: &'a dyn Fn(usize) -> Option<f64>,
    /// Hash of the request attribute that is configured for hash-based load balancing. `None` if the request lacks that
    /// attribute, and always `None` unless [`Balance::wants_key`] returns true.
    pub key: Option<u64>,
    /// Upstream endpoints that were already tried for this session or request and must not be picked again, as indexes
    /// into the pool's endpoint list (`set.endpoints`).
    pub tried: &'a [u32],
    /// A random number for the load balancing strategy, generated anew for each pick.
    pub random: u64,
}

/// A load balancing strategy with its per-worker state. It runs on the hot path and must not allocate, lock or block.
pub trait Balance {
    /// Picks an available upstream endpoint that has not been tried yet, and returns its index in the pool's endpoint
    /// set; `None` if there is none.
    fn pick(&self, candidates: &Candidates<'_>) -> Option<u32>;

    /// Whether the load balancing strategy needs [`Candidates::latency`], so that response times must be measured.
    fn wants_latency(&self) -> bool {
        false
    }

    /// Whether the load balancing strategy needs the request's hash key, [`Candidates::key`].
    fn wants_key(&self) -> bool {
        false
    }
}

/// Function that creates an instance of a load balancing strategy for one worker and one pool.
pub type Factory = Arc<dyn Fn() -> Box<dyn Balance> + Send + Sync>;

/// Function that builds the lookup data for an endpoint set, such as a Maglev table or a hash ring. It runs once on the
/// control runtime, and all workers read the result.
pub type Layout = Arc<dyn Fn(&EndpointSet) -> Arc<dyn Any + Send + Sync> + Send + Sync>;

/// The registry of load balancing strategies, by the name used in the configuration.
#[derive(Clone)]
pub struct Strategies(BTreeMap<String, Strategy>);

#[derive(Clone)]
struct Strategy {
    factory: Factory,
    layout: Option<Layout>,
}

impl Default for Strategies {
    /// Returns the built-in strategies: `least_conn`, `maglev`, `p2c`, `peak_ewma`, `random`, `rendezvous`, `ring_hash`
    /// and `round_robin`.
    fn default() -> Self {
        let mut strategies = Self(BTreeMap::new());
        strategies.register("p2c", || Box::new(p2c::P2c));
        strategies.register("peak_ewma", || Box::new(p2c::PeakEwma));
        strategies.register("least_conn", || Box::new(p2c::LeastConn));
        strategies.register("random", || Box::new(p2c::Random));
        strategies.register("round_robin", || Box::<round_robin::RoundRobin>::default());
        strategies.register_with_layout("maglev", || Box::new(maglev::Maglev), maglev::Table::new);
        strategies.register_with_layout("ring_hash", || Box::new(ring::RingHash), ring::Ring::new);
        strategies.register_with_layout(
            "rendezvous",
            || Box::new(rendezvous::Rendezvous),
            rendezvous::Scores::new,
        );
        strategies
    }
}

impl Strategies {
    /// Registers a load balancing strategy. An existing strategy of the same name is replaced for pools that are
    /// compiled from now on.
    pub fn register(
        &mut self,
        name: impl Into<String>,
        factory: impl Fn() -> Box<dyn Balance> + Send + Sync + 'static,
    ) {
        self.0.insert(name.into(), Strategy { factory: Arc::new(factory), layout: None });
    }

    /// Registers a load balancing strategy that needs precomputed lookup data, such as a hash ring. `layout` runs once
    /// for each published endpoint set, and every worker gets its result from [`EndpointSet::layout`].
    pub fn register_with_layout<T: Any + Send + Sync>(
        &mut self,
        name: impl Into<String>,
        factory: impl Fn() -> Box<dyn Balance> + Send + Sync + 'static,
        layout: impl Fn(&EndpointSet) -> T + Send + Sync + 'static,
    ) {
        let layout: Layout = Arc::new(move |set| Arc::new(layout(set)));
        self.0.insert(name.into(), Strategy { factory: Arc::new(factory), layout: Some(layout) });
    }

    /// Creates an instance of the named load balancing strategy for one worker and one pool; `None` if the name is not
    /// registered.
    pub fn get(&self, name: &str) -> Option<Box<dyn Balance>> {
        self.0.get(name).map(|strategy| (strategy.factory)())
    }

    /// Returns the function that precomputes the named load balancing strategy's lookup data, such as a hash ring, if
    /// it needs any.
    pub fn layout(&self, name: &str) -> Option<Layout> {
        self.0.get(name)?.layout.clone()
    }

    /// Returns the names of all registered load balancing strategies.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

/// Picks an available endpoint at random by weight, and returns its position in the list of available endpoints. The
/// position `except` and endpoints that were already tried are excluded.
fn sample(candidates: &Candidates<'_>, except: Option<usize>, random: u64) -> Option<usize> {
    let EndpointSet { available, weighted_index, .. } = candidates.set;
    if candidates.tried.is_empty() {
        // Sample from the total weight minus that of `except`, then skip over the range of `except`.
        let (start, length) = except.map_or((u64::MAX, 0), |entry| weighted_index.span(entry));
        let total_weight = weighted_index.total_weight() - length;
        if total_weight == 0 {
            return None;
        }
        let point = weighted_index::scale(random, total_weight);
        return Some(weighted_index.entry_at(if point < start { point } else { point + length }));
    }
    // This is a retry, which is rare enough to scan the whole set twice.
    let remaining = || {
        (0..available.len())
            .filter(|&entry| Some(entry) != except && !candidates.tried.contains(&available[entry]))
            .map(|entry| (entry, weighted_index.span(entry).1))
    };
    let mut point = weighted_index::scale(random, remaining().map(|(_, weight)| weight).sum());
    for (entry, weight) in remaining() {
        if point < weight {
            return Some(entry);
        }
        point -= weight;
    }
    None
}

/// Returns the effective weights of the available endpoints, in tenths. The least reduced keep their configured weight,
/// so that a step of one endpoint's slow start moves no keys between the others.
fn hash_weights(set: &EndpointSet) -> impl Iterator<Item = (u32, u32)> + '_ {
    let effective = move |entry| set.weighted_index.span(entry).1;
    let ratios = set.eligible().enumerate().map(|(entry, (_, weight))| (effective(entry), u64::from(weight)));
    let (full, configured) = ratios.max_by(|a, b| (a.0 * b.1).cmp(&(b.0 * a.1))).unwrap_or((1, 1));
    set.available.iter().enumerate().map(move |(entry, &endpoint)| {
        let tenths = (effective(entry) * configured).saturating_mul(10).div_ceil(full.max(1));
        (endpoint, u32::try_from(tenths).unwrap_or(u32::MAX))
    })
}

/// Picks an endpoint by weight, using the hash key as the random number so that equal keys get the same endpoint. This
/// is the fallback of hash strategies when there is no lookup data, or when it yields no untried endpoint.
fn sample_by_key(candidates: &Candidates<'_>) -> Option<u32> {
    let random = mix(candidates.key.unwrap_or(candidates.random));
    sample(candidates, None, random).map(|entry| candidates.set.available[entry])
}

#[cfg(test)]
mod tests;
