//! Validates one version (generation) of an app's configuration and compiles it into its runtime form. All
//! configuration errors are detected here.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Weak},
};

use flotilla_rules::{
    model::{App, AppSettings, NamesPolicy, PoolSettings, PortSettings, Protocol, TransportProtocol},
    route::{DEFAULT_POOL, Router},
    validate,
    virtual_hosts::HostClaims,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{PrepareError, preflight::preflight};
use crate::{
    app_group::Membership,
    auth::{OnChange, Signers},
    file_server::{RootWatch, Sites},
    generation::{
        filters::{Filter, Filters},
        layers::Layers,
        listener_filters::ListenerFilters,
        state::{Generation, UserCount},
        stats::SharedStats,
    },
    limit::admission::ConnectionLimit,
    policy::{Policies, access::AccessRules},
    tls::{
        tickets::{TicketKeyStore, TicketScope},
        upstream::UpstreamTransport,
    },
    upstream::{
        Exclusions, PoolContext, PoolServices, TargetOverrides, Upstream,
        balance::Strategies,
        concurrency_limit::ConcurrencyLimits,
        pool::{Pool, RunningPool},
    },
};

/// Maximum size of an app's configuration in its canonical form, in bytes. The largest possible app spec needs less than
/// a quarter of this limit.
const COMPILED_BYTES_MAX: usize = 16 << 20;

/// The proxy-wide settings and services that are needed to compile an app's configuration into a config generation.
pub(crate) struct Compiler<'a> {
    pub(crate) caches: &'a crate::cache::Caches,
    pub(crate) workers: usize,
    pub(crate) strategies: &'a Strategies,
    pub(crate) signers: &'a Signers,
    pub(crate) sessions: &'a Arc<flotilla_oidc::SessionStore>,
    pub(crate) ticket_keys: Arc<TicketKeyStore>,
    pub(crate) names: NamesPolicy,
    /// Zone in which this proxy runs.
    pub(crate) zone: Option<&'a str>,
    pub(crate) pool_services: PoolServices,
    /// Tracks the background tasks that resolve and health-check the targets of upstream pools.
    pub(crate) tasks: &'a TaskTracker,
    pub(crate) runtime: &'a tokio::runtime::Handle,
    pub(crate) on_change: OnChange,
    /// Callback that makes the workers open connections to an upstream pool's endpoints in advance.
    pub(crate) preconnect: Arc<dyn Fn(Weak<RunningPool>) + Send + Sync>,
}

impl Compiler<'_> {
    pub(super) fn ticket_scope(&self, app: &Arc<str>) -> TicketScope {
        TicketScope { app: Arc::clone(app), keys: Arc::clone(&self.ticket_keys) }
    }

    fn pool_context<'a>(&'a self, app: &'a str, pool: &'a str) -> PoolContext<'a> {
        PoolContext { app, pool, zone: self.zone, workers: self.workers }
    }
}

impl RunningPool {
    /// Overrides the load balancing weights of an upstream pool's targets, for new sessions and requests.
    pub(super) fn set_overrides(&self, overrides: &Arc<TargetOverrides>, compiler: &Compiler<'_>) {
        let _runtime_guard = compiler.runtime.enter();
        let layout = compiler.strategies.layout(self.config.strategy());
        self.upstream.set_overrides(
            overrides,
            &self.config,
            compiler.pool_context(&self.app, &self.name),
            layout,
        );
    }
}

/// The limits and runtime state, such as the connection limit, that a new config generation shares with the app's other
/// generations.
pub(crate) struct AppResources {
    pub(crate) connection_limit: Arc<ConnectionLimit>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) concurrency_limits: Option<Arc<ConcurrencyLimits>>,
    pub(crate) policies: Policies,
    pub(crate) access_rules: Option<Arc<AccessRules>>,
    pub(crate) listener_filters: Vec<Option<Arc<ListenerFilters>>>,
    pub(crate) overrides: Arc<TargetOverrides>,
    /// The generation of the same number whose sessions and counters it takes over.
    pub(crate) amended: Option<Arc<Generation>>,
}

/// A validated and compiled app configuration that has not been loaded into the proxy yet.
#[derive(Clone)]
pub struct Compiled {
    pub(crate) config: AppSettings,
    pub(crate) router: Arc<Router>,
    pub(crate) sites: Arc<Sites>,
    pub(crate) claims: Arc<[HostClaims]>,
    pub(crate) filters: Arc<[Arc<Filter>]>,
}

impl Compiled {
    /// Returns the digest of an app's compiled configuration. [`super::GenerationStatus::digest`] reports the same
    /// value while the proxy serves exactly this configuration.
    pub fn digest(&self) -> [u8; 32] {
        self.config.digest
    }
}

/// Validates and compiles an app's proxy configuration, without affecting the running proxy.
pub(crate) fn check(
    app: App,
    strategies: &Strategies,
    layers: &Layers,
    filters: &Filters,
    workers: usize,
) -> Result<Compiled, PrepareError> {
    let config = AppSettings::new(app);
    let invalid = |reason: String| Err(PrepareError::Invalid(reason));
    for (name, pool) in &config.pools {
        let strategy = pool.strategy();
        if strategies.get(strategy).is_none() {
            return invalid(format!("pool `{name}`: there is no balance strategy `{strategy}`"));
        }
    }
    if let Some(unknown) = config.layers.iter().find(|name| !layers.names().any(|known| known == *name)) {
        return invalid(format!("there is no layer `{unknown}`"));
    }
    let bytes = config.digested_bytes;
    if bytes > COMPILED_BYTES_MAX {
        return invalid(format!(
            "configuration is too large: {bytes} bytes, the limit is {COMPILED_BYTES_MAX}"
        ));
    }
    let router = Arc::new(validate::compile(&config).map_err(PrepareError::Invalid)?);
    preflight(&config).map_err(PrepareError::Invalid)?;
    let filters = filters.get_or_start(&config, workers).map_err(PrepareError::Invalid)?;
    let claims = config.ports.iter().map(|port| HostClaims::of(&config, port)).collect();
    let sites = Arc::new(Sites::of(&router));
    Ok(Compiled { config: config.without_routes(), router, sites, claims, filters })
}

/// Builds a config generation with the unique id `uid`, and starts those of its upstream pools that no other generation
/// is already running.
pub(crate) fn compile(
    uid: u64,
    compiled: &Compiled,
    existing: &[Arc<RunningPool>],
    resources: AppResources,
    compiler: &Compiler<'_>,
) -> Result<(Arc<Generation>, Vec<Arc<RunningPool>>), String> {
    let Compiled { config, router, sites, claims, filters } = compiled;
    let AppResources {
        connection_limit,
        membership,
        concurrency_limits,
        policies,
        access_rules,
        listener_filters,
        overrides,
        amended,
    } = resources;
    let running = start_pools(config, existing, &membership, &overrides, compiler)?;
    for filter in filters.iter().filter(|filter| filter.pending_target().is_some()) {
        let (filter, on_change) = (Arc::clone(filter), Arc::clone(&compiler.on_change));
        let notify = async move {
            filter.wait_for_first_calls().await;
            on_change(&filter.setup.app, &[]);
        };
        compiler.tasks.spawn_on(notify, compiler.runtime);
    }
    let roots = RootWatch::of(sites);
    for root in &roots {
        let (app, on_change) = (Arc::clone(&config.app), Arc::clone(&compiler.on_change));
        let watch = RootWatch::run(Arc::downgrade(root), move |messages| on_change(&app, messages));
        compiler.tasks.spawn_on(watch, compiler.runtime);
    }
    let pools = running.iter().map(|running| Pool {
        name: running.name.as_str().into(),
        upstream: Arc::clone(&running.upstream),
        config: Arc::clone(&running.config),
        transport: running.transport.clone(),
        task: Arc::downgrade(&running.task),
    });
    let (users, stats) = match &amended {
        Some(amended) => (Arc::clone(&amended.users), Arc::clone(&amended.stats)),
        None => (
            Arc::new(UserCount::new(compiler.workers)),
            Arc::new(SharedStats::new(compiler.workers, policies.app_cache.is_some())),
        ),
    };
    let generation = Generation {
        uid,
        earlier_uids: amended.iter().flat_map(|amended| amended.uids()).collect(),
        config: config.clone().with_pools(BTreeMap::new()),
        router: Arc::clone(router),
        sites: Arc::clone(sites),
        pools: pools.collect(),
        users,
        stats,
        connection_limit,
        membership,
        concurrency_limits,
        policies,
        verifies_client_certificates: config.verifies_client_certificates(),
        access_rules,
        listener_filters,
        host_claims: Arc::clone(claims),
        other_logins: Default::default(),
        filters: Arc::clone(filters),
        roots,
    };
    Ok((Arc::new(generation), running))
}

/// Returns the pools of `config`, and starts those that are not among `existing`.
pub(super) fn start_pools(
    config: &AppSettings,
    existing: &[Arc<RunningPool>],
    membership: &Arc<Membership>,
    overrides: &Arc<TargetOverrides>,
    compiler: &Compiler<'_>,
) -> Result<Vec<Arc<RunningPool>>, String> {
    config
        .pools
        .iter()
        .map(|(name, pool)| -> Result<Arc<RunningPool>, String> {
            let listen_addresses = own_ports(config, pool);
            let is_same = |existing: &&Arc<RunningPool>| {
                existing.name == *name
                    && *existing.config == *pool
                    && existing.upstream.listen_addresses() == listen_addresses
                    && existing.upstream.protocol == upstream_protocol(config, name)
            };
            let same = existing.iter().find(is_same);
            match same {
                Some(same) => Ok(Arc::clone(same)),
                None => {
                    let exclusions = Exclusions { listen_addresses, membership: Arc::clone(membership) };
                    let old = existing.iter().rfind(|old| old.name == *name).map(|old| &*old.upstream);
                    let running =
                        Arc::new(start_pool(config, name, pool, exclusions, overrides, old, compiler)?);
                    if pool.upstream.warm > 0 {
                        (compiler.preconnect)(Arc::downgrade(&running));
                    }
                    Ok(running)
                }
            }
        })
        .collect()
}

/// Returns the app's own listening addresses that a target of the pool might point to, which would create a forwarding
/// loop. HTTP ports are excluded: a request may legitimately come back with another path, and HTTP loops are detected
/// by counting hops.
fn own_ports(config: &AppSettings, pool: &PoolSettings) -> Vec<SocketAddr> {
    let may_target = |port: u16| {
        let mut targets = pool.targets.iter().map(|target| target.address.rsplit_once(':'));
        targets.any(|parts| parts.and_then(|(_, port)| port.parse::<u16>().ok()).is_none_or(|to| to == port))
    };
    let own = config.ports.iter().filter(|port| !port.protocol.is_http() && may_target(port.listen.port));
    own.map(PortSettings::address).collect()
}

fn start_pool(
    config: &AppSettings,
    name: &str,
    pool: &PoolSettings,
    exclusions: Exclusions,
    overrides: &Arc<TargetOverrides>,
    predecessor: Option<&Upstream>,
    compiler: &Compiler<'_>,
) -> Result<RunningPool, String> {
    let has_http = config.ports.iter().any(|port| port.protocol.is_http());
    let transport =
        UpstreamTransport::compile(pool, has_http).map_err(|error| format!("pool `{name}`: {error}"))?;
    let check_transport = crate::upstream::health_check_transport(pool)
        .map_err(|error| format!("the health check of pool `{name}`: {error}"))?;
    let stop = CancellationToken::new();
    let upstream = {
        let _runtime_guard = compiler.runtime.enter();
        let context = compiler.pool_context(&config.app, name);
        let layout = compiler.strategies.layout(pool.strategy());
        let (on_change, app) = (Arc::clone(&compiler.on_change), Arc::clone(&config.app));
        let on_change = Arc::new(move |events: &[String]| on_change(&app, events));
        Upstream::start_with(
            compiler.pool_services.clone(),
            pool,
            check_transport,
            upstream_protocol(config, name),
            exclusions,
            overrides,
            predecessor,
            context,
            layout,
            compiler.tasks,
            stop.clone(),
            on_change,
        )
    };
    let (app, config, task) = (Arc::clone(&config.app), Arc::new(pool.clone()), Arc::new(stop.drop_guard()));
    Ok(RunningPool { app, name: name.to_owned(), config, transport, upstream, task })
}

/// Returns the protocol with which an app reaches the targets of a pool: UDP if only UDP ports forward to the pool, and
/// otherwise TCP.
fn upstream_protocol(config: &AppSettings, pool: &str) -> TransportProtocol {
    let mut ports = config.ports.iter().filter(|port| port.listen.pool.as_deref() == Some(pool)).peekable();
    let is_udp_pool =
        pool != DEFAULT_POOL && ports.peek().is_some() && ports.all(|port| port.protocol == Protocol::Udp);
    match is_udp_pool || config.ports.iter().all(|port| port.protocol == Protocol::Udp) {
        true => TransportProtocol::Udp,
        false => TransportProtocol::Tcp,
    }
}

impl Generation {
    /// Returns the compiled configuration of this config generation, so that it can be loaded into the proxy again.
    pub(crate) fn compiled(&self) -> Compiled {
        let pools = self.pools.iter().map(|pool| (pool.name.to_string(), PoolSettings::clone(&pool.config)));
        let config = self.config.clone().with_pools(pools.collect());
        let (router, claims) = (Arc::clone(&self.router), Arc::clone(&self.host_claims));
        let sites = Arc::clone(&self.sites);
        Compiled { config, router, sites, claims, filters: Arc::clone(&self.filters) }
    }
}
