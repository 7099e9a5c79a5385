//! The policy in effect for a request: the app's settings, overridden by those of the matched route.
//!
//! The settings are merged for each route when the app's configuration is compiled. A request only looks up the result
//! by route index.

use std::{sync::Arc, time::Duration};

use flotilla_net::ip_rules::IpAccessList;
use flotilla_rules::{
    cors::Cors,
    model::{AccessSettings, AppSettings, Dependency, FilterSettings, KeyServer, RouteSettings},
    rewrite::HeaderEdits,
    route::PathConsumers,
};
use flotilla_spec::{Compression, ErrorPage, Override, Rate, Retry, Timeouts};

use crate::{
    auth::{Auth, AuthContext, AuthPools, Logins},
    cache::{AppCache, CachePolicy, vary::CredentialHeaders},
    limit::{
        rate_limit::{RateLimitId, RateLimiter},
        shared::SharedLimits,
    },
    upstream::TargetStatus,
};

pub(crate) mod access;

/// The settings that apply to a request once its route is known.
#[derive(Clone)]
pub(crate) struct Policy {
    /// IP access rules that are checked for each request, as opposed to those that are checked when a connection is
    /// accepted.
    pub(crate) address_rules: Vec<Arc<IpAccessList>>,
    /// The rate limiters for a request: first the route's, then the app's, so that requests rejected by a stricter
    /// route limit do not count against the app's limit.
    pub(crate) rate_limits: Vec<Arc<RateLimiter>>,
    /// The auth providers that check a request: first the app's, then the route's.
    pub(crate) auth: Vec<AuthCheck>,
    /// Whether the request must pass through the access control phase of request processing. True if authentication or
    /// WebAssembly filters apply to the request. Also true if any route of the app uses OpenID Connect, because its
    /// login endpoints and cookies are handled on all routes.
    pub(crate) needs_access_phase: bool,
    /// Maximum size of a request body, in bytes; 0 = no limit.
    pub(crate) max_body_bytes: u64,
    /// Whether the whole request body is read before a target is picked.
    pub(crate) buffers_requests: bool,
    /// Whether a body that was read in this way is discarded.
    pub(crate) drops_body: bool,
    pub(crate) error_pages: Arc<[ErrorPage]>,
    /// The indexes of the app's WebAssembly filters that apply to the request, in ascending order.
    pub(crate) filters: Vec<usize>,
    /// Whether the request path is used only for route matching, or also by an authorization service, a WebAssembly
    /// filter or a middleware layer.
    pub(crate) path_consumers: PathConsumers,
    pub(crate) timeouts: Timeouts,
    pub(crate) retry: Retry,
    pub(crate) cors: Option<Arc<Cors>>,
    pub(crate) cache: Option<Arc<CachePolicy>>,
    /// Whether the responses are declared to be the same for every user.
    pub(crate) shares_cache: bool,
    pub(crate) compression: Option<Compression>,
    pub(crate) is_logged: bool,
}

type AuthCheck = (Arc<Auth>, Arc<AuthOptions>);

/// The settings of an [`Auth`] that its state does not depend on, and that may differ between the routes that share it.
pub(crate) struct AuthOptions {
    pub(crate) pools: AuthPools,
    /// For the request to a forward auth service.
    pub(crate) forward_headers: HeaderEdits,
    /// See [`AccessSettings::app_headers`].
    pub(crate) app_headers: Arc<[String]>,
}

/// The compiled request policies (such as access rules, rate limits and auth) of one config generation, for the app and
/// its routes.
pub(crate) struct Policies {
    pub(crate) app: Policy,
    /// For the requests to authorization services and the calls of filters, which have their own timeouts.
    pub(crate) auth_service: Option<Box<Policy>>,
    /// The request policy (such as access rules, rate limits and auth) of each route, by route index, with `None` where
    /// the app's policy applies. Empty if no route has its own.
    routes: Vec<Option<Box<Policy>>>,
    /// The OpenID Connect clients of the app and its routes, if there are any.
    pub(crate) logins: Option<Logins>,
    /// Whether browsers may send it the login cookies of the app that has the rest of its host. An app with a login of
    /// its own removes them later, with its own.
    pub(crate) gets_foreign_logins: bool,
    /// Whether the app or any route has a CORS policy.
    pub(crate) has_cors: bool,
    /// The app's HTTP cache, if caching is enabled for the app or any of its routes.
    pub(crate) app_cache: Option<Arc<AppCache>>,
}

/// The rate limiters and auth providers of the latest version of an app's configuration. The next version reuses the
/// limiters whose settings have not changed, so that a rollout does not refill their buckets. The providers keep their
/// state alive for it.
#[derive(Default)]
pub(crate) struct PolicyState {
    pub(crate) rate_limits: Vec<Arc<RateLimiter>>,
    pub(crate) auth: Vec<Arc<Auth>>,
}

/// Whether the app or any of its routes has an HTTP cache.
pub(crate) fn has_cache(config: &AppSettings) -> bool {
    config.cache.is_some() || config.policies().any(|policy| matches!(policy.spec.cache, Override::Set(_)))
}

/// Whether the app's IP allow and deny rules can be enforced once per connection, rather than for each request. This is
/// not possible if a route is exempt from the rules. Nor is it possible if the app serves only a path prefix of a host,
/// because one connection may then carry requests for several apps.
pub(crate) fn has_connection_wide_access(config: &AppSettings) -> bool {
    !config.policies().any(RouteSettings::skips_app_access) && !has_path_prefix(config)
}

fn has_path_prefix(config: &AppSettings) -> bool {
    config
        .ports
        .iter()
        .flat_map(|port| &port.listen.hosts)
        .any(|claim| !flotilla_spec::split_claim(claim).1.is_empty())
}

impl Policies {
    /// Compiles the request policies of an app and its routes. `previous` holds the rate limiters and auth providers of
    /// the app's previous configuration, and the returned state replaces it. If `context` is `None`, no auth providers
    /// are built, and the policies must not be used to serve traffic.
    pub(crate) fn compile(
        config: &AppSettings,
        previous: &PolicyState,
        context: Option<&AuthContext<'_>>,
        shared_limits: &Arc<SharedLimits>,
        app_cache: Option<Arc<AppCache>>,
    ) -> Result<(Policies, PolicyState), String> {
        let mut builder = Builder {
            config,
            previous,
            context,
            shared_limits,
            app_cache,
            credential_headers: Arc::new(CredentialHeaders::new(config.access_configs())),
            state: PolicyState::default(),
        };
        let logins = context.map(|context| Logins::compile(config, context)).transpose()?.flatten();
        let mut app = Policy {
            address_rules: address_rules(&config.access)
                .filter(|_| !has_connection_wide_access(config))
                .into_iter()
                .collect(),
            rate_limits: config.limits.rate.iter().map(|rate| builder.rate_limiter("", rate)).collect(),
            auth: builder.auth(&config.access)?.into_iter().collect(),
            needs_access_phase: false,
            max_body_bytes: config.limits.max_body_size,
            buffers_requests: config.limits.buffer_requests,
            drops_body: false,
            error_pages: config.error_pages.as_slice().into(),
            filters: filter_indexes(config, None),
            path_consumers: path_consumers(config, None),
            timeouts: config.timeouts.clone(),
            retry: config.retry.clone(),
            cors: config.cors.as_ref().map(Cors::compile).transpose()?.map(Arc::new),
            cache: builder.cache(config.cache.as_ref()),
            shares_cache: false,
            compression: config.compression.clone(),
            is_logged: true,
        };
        let mut compile_route = |own: &Option<Box<RouteSettings>>| {
            let Some(own) = own else { return Ok(None) };
            let policy =
                builder.route(own, &app).map_err(|error| format!("route `{}`: {error}", own.spec.name))?;
            Ok::<_, String>(Some(Box::new(policy)))
        };
        let mut routes: Vec<_> =
            config.summary.route_policies.iter().map(&mut compile_route).collect::<Result<_, _>>()?;
        for policy in routes.iter_mut().flatten().map(Box::as_mut).chain([&mut app]) {
            policy.needs_access_phase =
                logins.is_some() || !policy.auth.is_empty() || !policy.filters.is_empty();
        }
        let has_cors = app.cors.is_some() || routes.iter().flatten().any(|policy| policy.cors.is_some());
        let gets_foreign_logins = logins.is_none() && has_path_prefix(config);
        let timeouts = Timeouts { response_header: Some(Duration::ZERO), ..app.timeouts.clone() };
        let retry = Retry { per_try_timeout: Duration::ZERO, ..app.retry.clone() };
        let auth_service = (config.summary.has_auth_service || !config.filters.is_empty())
            .then(|| Box::new(Policy { timeouts, retry, ..app.clone() }));
        let Builder { app_cache, state, .. } = builder;
        Ok((Policies { app, auth_service, routes, logins, gets_foreign_logins, has_cors, app_cache }, state))
    }

    /// Returns the request policy of the route at the given index, or the app's policy if the index is `None`.
    #[inline]
    pub(crate) fn of(&self, route: Option<usize>) -> &Policy {
        route.and_then(|index| self.routes.get(index)?.as_deref()).unwrap_or(&self.app)
    }

    /// Whether the client IP allow and deny lists and the body size limit are applied after a request is routed, rather
    /// than before.
    pub(crate) fn apply_after_routing(&self) -> bool {
        !self.routes.is_empty() || !self.app.address_rules.is_empty()
    }

    /// Returns the request body size limit that is enforced before a request is matched to a route, in bytes; 0 = no
    /// limit.
    #[inline]
    pub(crate) fn max_body_bytes_before_routing(&self) -> u64 {
        if self.apply_after_routing() { 0 } else { self.app.max_body_bytes }
    }

    /// Returns the JWKS servers and OpenID providers whose keys the proxy does not have.
    pub(crate) fn missing_keys(&self) -> Vec<TargetStatus> {
        let of = |(auth, _): &AuthCheck| auth.jwt.as_ref()?.keys.missing();
        let mut missing = Vec::from_iter(self.app.auth.iter().filter_map(of));
        for server in self.routes.iter().flatten().flat_map(|policy| &policy.auth).filter_map(of) {
            if missing.iter().all(|other| other.target != server.target) {
                let dependency = Dependency::Keys(KeyServer::RouteJwks { url: server.target.to_string() });
                missing.push(TargetStatus { dependency, ..server });
            }
        }
        missing.extend(self.logins.iter().flat_map(Logins::missing));
        missing
    }

    /// Returns the rate limiters of the app and its routes, without repeating those that routes inherit from the app.
    pub(crate) fn rate_limiters(&self) -> impl Iterator<Item = &RateLimiter> {
        let inherited = self.app.rate_limits.len();
        let of_routes = self.routes.iter().flatten().map(|policy| &policy.rate_limits);
        let own = of_routes.flat_map(move |limiters| &limiters[..limiters.len() - inherited]);
        self.app.rate_limits.iter().chain(own).map(Arc::as_ref)
    }

    /// Returns the rate limiters of a route, without those of the app.
    pub(crate) fn own_rate_limits(&self, route: usize) -> &[Arc<RateLimiter>] {
        let all = &self.of(Some(route)).rate_limits;
        &all[..all.len() - self.app.rate_limits.len()]
    }

    pub(crate) fn are_all_logged(&self) -> bool {
        self.routes.iter().flatten().all(|policy| policy.is_logged)
    }

    pub(crate) fn has_auth(&self) -> bool {
        !self.app.auth.is_empty() || self.routes.iter().flatten().any(|policy| !policy.auth.is_empty())
    }
}

struct Builder<'a> {
    config: &'a AppSettings,
    previous: &'a PolicyState,
    context: Option<&'a AuthContext<'a>>,
    shared_limits: &'a Arc<SharedLimits>,
    app_cache: Option<Arc<AppCache>>,
    credential_headers: Arc<CredentialHeaders>,
    state: PolicyState,
}

impl Builder<'_> {
    fn route(&mut self, route: &RouteSettings, app: &Policy) -> Result<Policy, String> {
        let own = &route.spec;
        let (mut rules, mut auth) = match route.skips_app_access() {
            true => (Vec::new(), Vec::new()),
            false => (app.address_rules.clone(), app.auth.clone()),
        };
        if let Some(access) = &route.access {
            rules.extend(address_rules(access));
            auth.extend(self.auth(access)?);
        }
        let own_limits = own.limits.rate.iter().map(|rate| self.rate_limiter(&own.name, rate));
        Ok(Policy {
            address_rules: rules,
            rate_limits: own_limits.chain(app.rate_limits.iter().cloned()).collect(),
            auth,
            needs_access_phase: false,
            max_body_bytes: own.limits.max_body_size.unwrap_or(app.max_body_bytes),
            buffers_requests: own.limits.buffer_requests.unwrap_or(app.buffers_requests) || !own.forward_body,
            drops_body: !own.forward_body,
            error_pages: own.error_page.as_deref().map_or_else(|| Arc::clone(&app.error_pages), Into::into),
            filters: filter_indexes(self.config, own.filter.as_deref()),
            path_consumers: path_consumers(self.config, Some(route)),
            timeouts: own.timeouts.resolve(&app.timeouts),
            retry: own.retry.as_ref().unwrap_or(&app.retry).clone(),
            cors: match &own.cors {
                Override::Inherit => app.cors.clone(),
                Override::Off => None,
                Override::Set(own) => Some(Arc::new(Cors::compile(own)?)),
            },
            cache: match &own.cache {
                Override::Inherit => app.cache.clone(),
                cache => self.cache(cache.resolve(None)),
            },
            shares_cache: own.share_cache,
            compression: own.compression.resolve(app.compression.as_ref()).cloned(),
            is_logged: own.log != Some(false),
        })
    }

    fn cache(&self, config: Option<&flotilla_spec::Cache>) -> Option<Arc<CachePolicy>> {
        Some(self.app_cache.as_ref()?.policy(
            self.config.summary.cache_scope,
            config?,
            Arc::clone(&self.credential_headers),
        ))
    }

    fn rate_limiter(&mut self, route: &str, config: &Rate) -> Arc<RateLimiter> {
        let id = RateLimitId::new(&self.config.app, route, config, &self.state.rate_limits);
        let existing =
            self.previous.rate_limits.iter().find(|limiter| limiter.id == id && limiter.config == *config);
        let limiter =
            existing.cloned().unwrap_or_else(|| Arc::new(RateLimiter::new(id, config, self.shared_limits)));
        self.state.rate_limits.push(Arc::clone(&limiter));
        limiter
    }

    /// Returns the auth providers for the given access settings. Routes with equal settings share their providers, so
    /// that they fetch a JWKS only once.
    fn auth(&mut self, access: &AccessSettings) -> Result<Option<AuthCheck>, String> {
        let Some(context) = self.context else { return Ok(None) };
        let options = Arc::new(AuthOptions {
            pools: AuthPools::resolve(access, self.config.pools.keys()),
            app_headers: access.app_headers.as_slice().into(),
            forward_headers: HeaderEdits::compile_for_requests(&access.forward_headers, None)
                .map_err(|error| format!("access.forward: {error}"))?,
        });
        if let Some(auth) = self.state.auth.iter().find(|auth| auth.has_config(access)) {
            return Ok(Some((Arc::clone(auth), options)));
        }
        let auth = Auth::compile(access, context)?;
        self.state.auth.extend(auth.clone());
        Ok(auth.map(|auth| (auth, options)))
    }
}

/// Returns the indexes of the WebAssembly filters that apply to a route. `own` is the route's list of filter names;
/// with `None`, the app's default applies.
fn filter_indexes(config: &AppSettings, own: Option<&[String]>) -> Vec<usize> {
    let applies =
        |filter: &FilterSettings| own.map_or(filter.spec.enabled, |own| own.contains(&filter.spec.name));
    (0..config.filters.len()).filter(|index| applies(&config.filters[*index])).collect()
}

fn path_consumers(config: &AppSettings, route: Option<&RouteSettings>) -> PathConsumers {
    let has_service = config.access_on(route).any(|access| access.pools().next().is_some());
    let has_filters = !filter_indexes(config, route.and_then(|it| it.spec.filter.as_deref())).is_empty();
    match has_service || has_filters || !config.layers.is_empty() {
        true => PathConsumers::External,
        false => PathConsumers::Routes,
    }
}

fn address_rules(access: &AccessSettings) -> Option<Arc<IpAccessList>> {
    IpAccessList::new(&access.spec.allow, &access.spec.deny).map(Arc::new)
}
