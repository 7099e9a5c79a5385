//! The state that each worker derives from a generation on first use, which holds only `Rc`s and cells.
//!
//! A session holds only a [`GenerationGuard`]: a two-word handle that marks the generation as in use.

use std::{cell::OnceCell, rc::Rc, sync::Arc};

use flotilla_net::{
    metrics::{AppMetrics, AuthMetrics, CacheMetrics, PortMetrics, TlsMetrics, UdpMetrics},
    runtime::client::AppId,
};
use flotilla_rules::model::Protocol;
use metrics::Counter;

use crate::{
    access_log,
    bans::LocalBans,
    generation::{
        layers::Next,
        state::{ActiveConfig, Generation, UserCount},
        stats::LocalStats,
    },
    limit::memory::Account,
    suspension::LocalSuspensions,
    upstream::{connect::PendingQueue, pool::LocalPool, retry},
    worker::{Worker, filter::LocalFilter},
};

/// One worker's counter of the sessions, requests and tunnels that use a config generation; part of a [`UserCount`].
pub(crate) struct LocalUserCount {
    shared: Arc<UserCount>,
    worker: usize,
    pub(crate) generation: u64,
}

impl LocalUserCount {
    pub(crate) fn new(generation: &Generation, worker: usize) -> LocalUserCount {
        LocalUserCount { shared: Arc::clone(&generation.users), worker, generation: generation.uid }
    }

    pub(crate) fn acquire(self: &Rc<Self>) -> GenerationGuard {
        self.shared.adjust(self.worker, 1);
        GenerationGuard(Rc::clone(self))
    }
}

/// A guard that marks a config generation as in use by one TCP session, request or tunnel.
pub(crate) struct GenerationGuard(Rc<LocalUserCount>);

impl GenerationGuard {
    /// Returns the id of the config generation that this guard keeps in use. Passing it to
    /// [`flotilla_net::runtime::clock::Clock::abort_generation`] aborts the session or request that holds the guard.
    pub(crate) fn generation(&self) -> u64 {
        self.0.generation
    }
}

impl Drop for GenerationGuard {
    fn drop(&mut self) {
        self.0.shared.adjust(self.0.worker, -1);
    }
}

/// One worker thread's local state for a config generation of an app.
pub(crate) struct LocalGeneration {
    pub(crate) generation: Arc<Generation>,
    pub(crate) app_id: AppId,
    pub(crate) bans: Rc<LocalBans>,
    pub(crate) suspensions: Rc<LocalSuspensions>,
    pub(crate) pools: Vec<LocalPool>,
    pub(crate) metrics: Rc<AppMetrics>,
    pub(crate) memory: Rc<Account>,
    pub(crate) auth_metrics: Option<Rc<AuthMetrics>>,
    pub(crate) cache_metrics: Option<Rc<CacheMetrics>>,
    pub(crate) users: Rc<LocalUserCount>,
    pub(crate) retries: retry::RetryBudget,
    /// Middleware layers that requests pass through, registered by the program that embeds the proxy; `None` = none.
    pub(crate) layers: Option<Next>,
    /// WebAssembly filters that requests pass through before the middleware layers.
    pub(crate) filters: Vec<Rc<LocalFilter>>,
    /// The app name, config generation and log settings that the app's access log records share; created with the first
    /// record.
    log: OnceCell<Arc<access_log::LogSource>>,
}

impl LocalGeneration {
    pub(crate) fn pending_queue(&self) -> PendingQueue<'_> {
        PendingQueue {
            limits: &self.generation.config.limits,
            concurrency: self.generation.concurrency_limits.as_ref(),
            metrics: &self.metrics,
        }
    }

    pub(crate) fn log_source(&self) -> &Arc<access_log::LogSource> {
        self.log.get_or_init(|| {
            Arc::new(access_log::LogSource::new(&self.generation.config, self.generation.router.names()))
        })
    }

    pub(crate) fn new(worker: &Worker, generation: &Arc<Generation>) -> LocalGeneration {
        let limits = generation.concurrency_limits.as_deref();
        let local = |pool| {
            LocalPool::new(
                pool,
                &generation.config,
                limits,
                &worker.shared.strategies,
                Rc::clone(&worker.apps),
            )
        };
        let pools = generation.pools.iter().map(local).collect();
        LocalGeneration {
            generation: Arc::clone(generation),
            app_id: AppId::of(&generation.config.app),
            bans: Rc::clone(&worker.bans),
            suspensions: Rc::clone(&worker.suspensions),
            pools,
            metrics: worker.apps.metrics(worker, &generation.config.app),
            memory: worker.apps.memory(worker, &generation.config.app),
            auth_metrics: generation
                .policies
                .has_auth()
                .then(|| worker.registry.add(AuthMetrics::new(&generation.config.app))),
            cache_metrics: generation
                .policies
                .app_cache
                .as_ref()
                .map(|_| worker.registry.add(CacheMetrics::new(&generation.config.app))),
            users: Rc::new(LocalUserCount::new(generation, worker.index)),
            retries: retry::RetryBudget::default(),
            layers: Some(&generation.config.layers).filter(|layers| !layers.is_empty()).map(|layers| {
                let stack = worker.shared.layers.stack(layers);
                stack.expect("the layers were looked up when the generation was compiled")
            }),
            filters: worker.filters(generation),
            log: OnceCell::new(),
        }
    }
}

/// One worker thread's local state for a port's current configuration ([`ActiveConfig`]), used for new connections and
/// requests.
pub(crate) struct WorkerConfig {
    pub(crate) shared: Arc<ActiveConfig>,
    pub(crate) local: Rc<LocalGeneration>,
    /// Traffic metrics of the app. The node's own health probes connect through private listeners, and are counted in
    /// separate metrics.
    pub(crate) app_metrics: Rc<AppMetrics>,
    /// Traffic counters by which a rollout compares the old and the new config generation; `None` on the private
    /// listener for this node's own health probes, whose traffic is not counted.
    pub(crate) stats: Option<Rc<LocalStats>>,
    pub(crate) port_metrics: Rc<PortMetrics>,
    /// TLS metrics, if this port terminates TLS.
    pub(crate) tls: Option<Rc<TlsMetrics>>,
    /// Datagram metrics, if this is a UDP port.
    pub(crate) udp: Option<Rc<UdpMetrics>>,
    /// During a traffic split between two config generations: the percentage of clients that this generation serves,
    /// and the configuration that serves the remaining clients.
    pub(crate) split: Option<(u8, Rc<WorkerConfig>)>,
}

impl WorkerConfig {
    pub(crate) fn new(worker: &Worker, port: u16, active: &Arc<ActiveConfig>) -> WorkerConfig {
        let config = &active.generation.config;
        let routes = active.generation.router.names().map(str::to_owned).collect();
        let rest = active
            .split
            .as_ref()
            .map(|split| (split.percent, Rc::new(WorkerConfig::new(worker, port, &split.older))));
        let terminates_tls = active.listener_filters.as_ref().is_some_and(|filters| filters.tls.is_some());
        let local = worker.generation(&active.generation);
        let (app_metrics, stats) = match active.is_probe_listener {
            true => (worker.registry.add(AppMetrics::new(&config.app, Counter::noop())), None),
            false => {
                let stats = LocalStats::new(&active.generation.stats, worker.index);
                (Rc::clone(&local.metrics), Some(Rc::new(stats)))
            }
        };
        WorkerConfig {
            tls: terminates_tls.then(|| worker.registry.add(TlsMetrics::new(&config.app))),
            udp: (active.protocol == Protocol::Udp)
                .then(|| worker.registry.add(UdpMetrics::new(&config.app))),
            split: rest,
            shared: Arc::clone(active),
            local,
            app_metrics,
            stats,
            port_metrics: worker.registry.add(PortMetrics::new(
                &config.app,
                port,
                active.protocol,
                routes,
                config.metrics,
            )),
        }
    }
}
