//! Turns a configuration into a generation. Everything that can be wrong with a configuration is found here.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    rc::Rc,
    sync::{Arc, Weak},
};

use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use sha2::{Digest as _, Sha256};

use super::{PortKey, PrepareError, port_keys};
use crate::{
    Layers,
    accept::{
        address::is_unix_socket,
        admission::ConnectionLimit,
        listener_filters::{AccessRules, ListenerFilters},
        rate_limit::RateLimiter,
    },
    config::{
        AccessConfig, AppConfig, NamesPolicy, PoolConfig, Protocol, ProxyProtocol, RateKey, UpstreamProtocol,
    },
    generation::{
        filters::{Filter, Filters},
        state::{Generation, Pool, UserCount},
        stats::SharedStats,
    },
    group::Membership,
    http::{
        auth::{Auth, AuthPools, Signers},
        error_page,
        route::{DEFAULT_POOL, PathForm, Router, is_host_pattern},
    },
    port::HostClaims,
    tls::upstream::UpstreamTransport,
    upstream::{
        Endpoint, Exclusions, PoolContext, Resolver, Upstream, Weights, balance::Strategies,
        concurrency_limit::ConcurrencyLimits, conn_pool::LocalEndpoint,
    },
    worker::Worker,
};

/// Largest size of a configuration in its canonical form, in bytes. The longest possible spec takes about a quarter of
/// it.
const COMPILED_BYTES_MAX: usize = 16 << 20;

/// Function that is called when one of an app's targets has changed: with the name of the app, and with what happened
/// in words.
type OnChange = Arc<dyn Fn(&Arc<str>, &[String]) + Send + Sync>;

/// The things from outside that compiling needs.
pub(crate) struct Compiler<'a> {
    pub(crate) workers: usize,
    pub(crate) strategies: &'a Strategies,
    pub(crate) signers: &'a Signers,
    pub(crate) names: NamesPolicy,
    /// Zone in which this proxy runs.
    pub(crate) zone: Option<&'a str>,
    /// Resolver for the names of targets; `None` = the resolver of the system.
    pub(crate) resolver: Option<&'a Arc<Resolver>>,
    /// The tasks that resolve and check are spawned here.
    pub(crate) tasks: &'a TaskTracker,
    pub(crate) runtime: &'a tokio::runtime::Handle,
    pub(crate) on_change: OnChange,
    /// Tells the workers to open connections of a pool in advance.
    pub(crate) preconnect: Arc<dyn Fn(Weak<RunningPool>) + Send + Sync>,
}

impl Compiler<'_> {
    fn pool_context<'a>(&'a self, app: &'a str, pool: &'a str) -> PoolContext<'a> {
        PoolContext { app, pool, zone: self.zone, workers: self.workers }
    }
}

/// A pool whose targets are resolved and checked. Generations of an app with the same settings share it.
pub(crate) struct RunningPool {
    app: Arc<str>,
    name: String,
    config: Arc<PoolConfig>,
    transport: Option<Arc<UpstreamTransport>>,
    pub(crate) upstream: Arc<Upstream>,
    /// Stops the tasks once the last generation has released the pool.
    _stop: DropGuard,
}

impl RunningPool {
    /// Returns a worker's view of one of the endpoints.
    pub(crate) fn endpoint(&self, worker: &Worker, endpoint: &Endpoint) -> Rc<LocalEndpoint> {
        worker.endpoint(&self.app, endpoint, &self.config, self.transport.as_ref())
    }

    /// Replaces weights of targets, for the sessions and requests to come.
    pub(super) fn set_weights(&self, weights: &Arc<Weights>, compiler: &Compiler<'_>) {
        let _runtime_guard = compiler.runtime.enter();
        let layout = compiler.strategies.layout(&self.config.balance.strategy);
        self.upstream.set_weights(
            weights,
            &self.config,
            compiler.pool_context(&self.app, &self.name),
            layout,
        );
    }
}

/// Things that all generations of an app share.
pub(crate) struct AppResources {
    pub(crate) connection_limit: Arc<ConnectionLimit>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) concurrency_limits: Option<Arc<ConcurrencyLimits>>,
    pub(crate) rate_limits: Option<Arc<RateLimiter>>,
    pub(crate) auth: Option<Arc<Auth>>,
    pub(crate) access_rules: Option<Arc<AccessRules>>,
    pub(crate) listener_filters: Vec<Option<Arc<ListenerFilters>>>,
    pub(crate) weights: Arc<Weights>,
}

/// A configuration without errors, with everything that was computed from it. The proxy does not know about it yet.
#[derive(Clone)]
pub struct Compiled {
    /// The configuration without its routes, which are in `router`.
    pub(crate) config: AppConfig,
    pub(crate) router: Arc<Router>,
    pub(crate) claims: Arc<[HostClaims]>,
    pub(crate) filters: Arc<[Arc<Filter>]>,
    pub(crate) digest: [u8; 32],
}

impl Compiled {
    /// Returns the value that [`super::GenerationStatus::digest`] has while exactly this configuration is served.
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }
}

/// Checks a configuration and compiles it, without changing anything.
pub(crate) fn check(
    config: AppConfig,
    strategies: &Strategies,
    layers: &Layers,
    filters: &Filters,
    workers: usize,
) -> Result<Compiled, PrepareError> {
    let invalid = |reason: String| Err(PrepareError::Invalid(reason));
    let mut seen = BTreeSet::new();
    if let Some(PortKey { port, .. }) = port_keys(&config).find(|key| !seen.insert(*key)) {
        return invalid(format!("port {port} is named twice"));
    }
    if let Some(port) = config.ports.iter().find(|port| port.port == 0) {
        return invalid(format!("port 0 of {} is not a port to listen on", port.address));
    }
    let has_http = config.ports.iter().any(|port| port.protocol.is_http());
    let has_udp = config.ports.iter().any(|port| port.protocol == Protocol::Udp);
    let has_tcp = has_udp || config.ports.iter().any(|port| port.protocol == Protocol::Tcp);
    if has_udp {
        check_udp(&config).map_err(PrepareError::Invalid)?;
    }
    let routes_by_sni = !has_http && !has_udp && !config.routes.is_empty();
    if has_tcp && !routes_by_sni && !config.pools.contains_key(DEFAULT_POOL) {
        return invalid(format!("a port that is not HTTP needs the pool `{DEFAULT_POOL}`"));
    }
    for port in &config.ports {
        let speaks_http3 = port.tls.as_ref().is_some_and(|tls| tls.alpn == ["h3"]);
        if port.protocol == Protocol::Http3 && !speaks_http3 {
            return invalid(format!("port {}: HTTP/3 needs TLS with the protocol `h3`", port.port));
        }
        if port.proxy_protocol != ProxyProtocol::Off && port.trusted_proxies.is_empty() {
            return invalid(format!("port {} takes PROXY headers from nobody", port.port));
        }
        if let Some(host) = port.hosts.iter().find(|host| !is_host_pattern(host)) {
            return invalid(format!(
                "port {}: `{host}` is no host name, and neither `*.` nor `.*` with one",
                port.port
            ));
        }
    }
    for (name, pool) in &config.pools {
        if pool.send_proxy.is_some() && (has_http || pool.tls.is_some()) {
            return invalid(format!("pool `{name}`: PROXY headers are sent for TCP ports, and in the clear"));
        }
        let is_auth_pool = config.access.grpc.as_ref().is_some_and(|grpc| grpc.pool == *name);
        if pool.warm > 0 && !has_http {
            return invalid(format!("pool `{name}`: connections are opened ahead for HTTP ports"));
        }
        if pool.protocol == UpstreamProtocol::Http2 && has_tcp && !is_auth_pool {
            return invalid(format!("pool `{name}`: HTTP/2 is for HTTP ports"));
        }
        let strategy = &pool.balance.strategy;
        if strategies.get(strategy).is_none() {
            return invalid(format!("pool `{name}`: there is no balance strategy `{strategy}`"));
        }
    }
    if let Some(unknown) = config.layers.iter().find(|name| !layers.names().any(|known| known == *name)) {
        return invalid(format!("there is no layer `{unknown}`"));
    }
    if !config.filters.is_empty() && has_tcp {
        return invalid("filters are for HTTP ports, and a port is not HTTP".to_owned());
    }
    for page in &config.error_pages {
        error_page::validate(page).map_err(PrepareError::Invalid)?;
    }
    let forward = config.access.forward.as_ref().map(|forward| &forward.pool);
    let grpc = config.access.grpc.as_ref().map(|grpc| &grpc.pool);
    for name in forward.into_iter().chain(grpc) {
        if !config.pools.contains_key(name) {
            return invalid(format!("access: there is no pool `{name}` to ask"));
        }
    }
    let AccessConfig { allow: _, deny: _, basic, jwt, forward, grpc, signer } = &config.access;
    let has_auth =
        basic.is_some() || jwt.is_some() || forward.is_some() || grpc.is_some() || signer.is_some();
    if has_auth && has_tcp {
        return invalid("access: only requests can be looked at, and a port is not HTTP".to_owned());
    }
    let (digest, bytes) = digest(&config);
    if bytes > COMPILED_BYTES_MAX {
        return invalid(format!("it is {bytes} bytes long, and at most {COMPILED_BYTES_MAX} are served"));
    }
    crate::files::preflight(&config).map_err(PrepareError::Invalid)?;
    let router = Arc::new(router(&config).map_err(PrepareError::Invalid)?);
    let filters = filters.get_or_start(&config, workers).map_err(PrepareError::Invalid)?;
    let claims = config.ports.iter().map(|port| HostClaims::of(&config, port)).collect();
    // The routes are dropped, because the router has them, and many routes are most of an app's memory.
    let config = AppConfig { routes: Vec::new(), ..config };
    Ok(Compiled { config, router, claims, filters, digest })
}

/// Refuses what UDP does not have.
fn check_udp(config: &AppConfig) -> Result<(), String> {
    if cfg!(not(target_os = "linux")) {
        return Err("UDP ports are served on Linux only".to_owned());
    }
    for port in config.ports.iter().filter(|port| port.protocol == Protocol::Udp) {
        let number = port.port;
        if port.tls.is_some() || port.redirect_https.is_some() || !port.hosts.is_empty() {
            return Err(format!("port {number} is UDP: it has no TLS, no hosts and no redirects"));
        }
        if port.proxy_protocol != ProxyProtocol::Off || !port.trusted_proxies.is_empty() {
            return Err(format!("port {number} is UDP: nobody names its clients"));
        }
    }
    for (name, pool) in &config.pools {
        if pool.tls.is_some() || pool.send_proxy.is_some() {
            return Err(format!("pool `{name}`: there is no TLS and no PROXY header over UDP"));
        }
        if let Some(file) = pool.targets.iter().find(|target| is_unix_socket(&target.address)) {
            return Err(format!(
                "pool `{name}`: {} is a socket file, which UDP does not reach",
                file.address
            ));
        }
    }
    Ok(())
}

/// Returns the SHA-256 and the length of everything that a generation does. The input is the `Debug` form, which
/// contains every field, so that none can be forgotten, and all maps are sorted. This form may change with the version
/// of the program: nodes compare what they serve with what they compiled themselves, never with each other.
fn digest(config: &AppConfig) -> ([u8; 32], usize) {
    struct Sink(Sha256, usize);
    impl std::fmt::Write for Sink {
        fn write_str(&mut self, text: &str) -> std::fmt::Result {
            self.0.update(text);
            self.1 += text.len();
            Ok(())
        }
    }
    let mut sink = Sink(Sha256::new(), 0);
    std::fmt::write(&mut sink, format_args!("{config:?}")).expect("a hash takes any text");
    (sink.0.finalize().into(), sink.1)
}

/// Makes the generation `uid`, and starts those of its pools that no other generation runs already.
pub(crate) fn compile(
    uid: u64,
    compiled: &Compiled,
    existing: &[Arc<RunningPool>],
    resources: AppResources,
    compiler: &Compiler<'_>,
) -> Result<(Arc<Generation>, Vec<Arc<RunningPool>>), String> {
    let Compiled { config, router, claims, filters, digest } = compiled;
    let AppResources {
        connection_limit,
        membership,
        concurrency_limits,
        rate_limits,
        auth,
        access_rules,
        listener_filters,
        weights,
    } = resources;
    let running: Vec<Arc<RunningPool>> = config
        .pools
        .iter()
        .map(|(name, pool)| -> Result<Arc<RunningPool>, String> {
            let listen_addresses = own_ports(config, pool);
            let is_same = |existing: &&Arc<RunningPool>| {
                existing.name == *name
                    && *existing.config == *pool
                    && existing.upstream.listen_addresses() == listen_addresses
            };
            let same = existing.iter().find(is_same);
            match same {
                Some(same) => Ok(Arc::clone(same)),
                None => {
                    let exclusions = Exclusions { listen_addresses, membership: Arc::clone(&membership) };
                    let running = Arc::new(start_pool(config, name, pool, exclusions, &weights, compiler)?);
                    if pool.warm > 0 {
                        (compiler.preconnect)(Arc::downgrade(&running));
                    }
                    Ok(running)
                }
            }
        })
        .collect::<Result<_, _>>()?;
    let pools = running.iter().map(|running| Pool {
        name: running.name.as_str().into(),
        upstream: Arc::clone(&running.upstream),
        config: Arc::clone(&running.config),
        transport: running.transport.clone(),
    });
    let generation = Generation {
        uid,
        config: AppConfig { pools: BTreeMap::new(), ..config.clone() },
        router: Arc::clone(router),
        digest: *digest,
        pools: pools.collect(),
        default_pool: config.pools.keys().position(|name| name == DEFAULT_POOL),
        users: Arc::new(UserCount::new(compiler.workers)),
        stats: Arc::new(SharedStats::new(compiler.workers)),
        connection_limit,
        membership,
        concurrency_limits,
        rate_limits,
        auth,
        auth_pools: AuthPools::resolve(&config.access, config.pools.keys()),
        verifies_client_certificates: config
            .ports
            .iter()
            .any(|port| port.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some())),
        access_rules,
        listener_filters,
        host_claims: Arc::clone(claims),
        filters: Arc::clone(filters),
    };
    Ok((Arc::new(generation), running))
}

fn router(config: &AppConfig) -> Result<Router, String> {
    let pools: Vec<String> = config.pools.keys().cloned().collect();
    let form = if config.raw_paths { PathForm::Raw } else { PathForm::Normalized };
    let router = Router::compile(&config.routes, &pools, form).map_err(|error| error.to_string())?;
    Ok(router.with_per_route_rate_limit(
        config.limits.rate.as_ref().is_some_and(|rate| rate.key == RateKey::Route),
    ))
}

/// The ports of an app that a target of the pool may lead back to. Those of HTTP are not among them: there a request may
/// come back with another path, and is counted on its way.
fn own_ports(config: &AppConfig, pool: &PoolConfig) -> Vec<SocketAddr> {
    let may_target = |port: u16| {
        let mut targets = pool.targets.iter().map(|target| target.address.rsplit_once(':'));
        targets.any(|parts| parts.and_then(|(_, port)| port.parse::<u16>().ok()).is_none_or(|to| to == port))
    };
    let own = config.ports.iter().filter(|port| !port.protocol.is_http() && may_target(port.port));
    own.map(|port| SocketAddr::new(port.address, port.port)).collect()
}

fn start_pool(
    config: &AppConfig,
    name: &str,
    pool: &PoolConfig,
    exclusions: Exclusions,
    weights: &Arc<Weights>,
    compiler: &Compiler<'_>,
) -> Result<RunningPool, String> {
    let has_http = config.ports.iter().any(|port| port.protocol.is_http());
    let transport =
        UpstreamTransport::compile(pool, has_http).map_err(|error| format!("pool `{name}`: {error}"))?;
    let stop = CancellationToken::new();
    let upstream = {
        let _runtime_guard = compiler.runtime.enter();
        let context = compiler.pool_context(&config.app, name);
        let layout = compiler.strategies.layout(&pool.balance.strategy);
        let (on_change, app) = (Arc::clone(&compiler.on_change), Arc::clone(&config.app));
        let on_change = Arc::new(move |events: &[String]| on_change(&app, events));
        let resolver = compiler.resolver.cloned();
        Upstream::start_with(
            resolver,
            pool,
            exclusions,
            weights,
            context,
            layout,
            compiler.tasks,
            stop.clone(),
            on_change,
        )
    };
    let (app, config) = (Arc::clone(&config.app), Arc::new(pool.clone()));
    Ok(RunningPool { app, name: name.to_owned(), config, transport, upstream, _stop: stop.drop_guard() })
}
