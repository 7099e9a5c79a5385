//! The routes of an app.

use std::{collections::BTreeMap, mem::take, path::PathBuf};

use flotilla_spec::{self as spec, AppSpec, HeaderEdits, Override, Route, Scheme, ValueMatch};

use super::{
    AccessSettings, DEFAULT_POOL, EditConfig, FieldMatch, NodeSettings, PathMatch, PoolSettings,
    RedirectConfig, RespondConfig, SplitConfig, app::normalize_rate, app_headers, pool::normalize_hash_key,
};

/// A route. It matches a request that meets all of its conditions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RouteSettings {
    /// With a name, and hosts in lower case. Of its `access`, only `inherit` is left.
    pub spec: Route,
    /// A request must match one of them; empty = any path.
    pub paths: Vec<PathMatch>,
    pub headers: Vec<FieldMatch>,
    pub query: Vec<FieldMatch>,
    pub action: Action,
    /// Whether the response of `action` is only recorded, and the connection is closed.
    pub closes: bool,
    /// With the app's edits.
    pub request_headers: EditConfig,
    pub response_headers: EditConfig,
    pub response_rules: Vec<spec::ResponseRule>,
    /// Applied after the app's.
    pub access: Option<Box<AccessSettings>>,
    /// The later routes that get the requests which both match. Only a stored spec has any: a new one is rejected.
    pub yields_to: Vec<usize>,
}

/// What happens to the requests that a route matches.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    Pool(String),
    Split(SplitConfig),
    Respond(RespondConfig),
    Redirect(RedirectConfig),
    Files(Box<FilesSettings>),
}

/// Static files that a route serves.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FilesSettings {
    pub spec: spec::Files,
    pub source: FileSource,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum FileSource {
    /// `allowed_by` is the directory of the node's settings that contains the root; `None` if the node does not allow it.
    Root {
        path: String,
        allowed_by: Option<PathBuf>,
    },
    Bundle {
        directory: PathBuf,
        id: spec::BundleId,
    },
}

impl RouteSettings {
    /// Returns a route that sends all requests for `hosts` to `pool`. Without hosts, it matches any.
    pub fn hosts<H: Into<String>>(name: &str, hosts: impl IntoIterator<Item = H>, pool: &str) -> Self {
        let mut route = Self { action: Action::Pool(pool.to_owned()), ..Self::catch_all(name) };
        route.spec.matches.host = hosts.into_iter().map(Into::into).collect();
        route
    }

    /// Resolves the routes, and adds their authorization services to `pools`.
    pub(super) fn of_app(
        app: &AppSpec,
        node: &NodeSettings,
        pools: &mut BTreeMap<String, PoolSettings>,
    ) -> Vec<Self> {
        let mut routes = Vec::from_iter(app.route.iter().enumerate().map(|(index, route)| {
            let name = route.label(index).into_owned();
            let access = AccessSettings::new(app, Some((&name, route)), node, pools);
            Self::new(app, Route { name, ..route.clone() }, access, node)
        }));
        for bypass in app.bypasses().into_iter().filter(|bypass| bypass.is_certain) {
            routes[bypass.earlier].yields_to.push(bypass.guarded);
        }
        app_headers::add_to(&mut routes, app);
        routes.iter_mut().flat_map(Self::values_mut).for_each(|value| node.resolve_secret(value));
        routes
    }

    fn new(app: &AppSpec, mut route: Route, access: AccessSettings, node: &NodeSettings) -> Self {
        route.access = spec::Access { inherit: route.access.inherit, ..Default::default() };
        route.exempt_from.clear();
        if let Override::Set(cache) = &mut route.cache {
            cache.inherit_key(app.cache.as_ref());
        }
        route.timeout = route.timeout.or(route.timeouts.request);
        route.log.take_if(|is_logged| *is_logged);
        route.limits.rate.iter_mut().for_each(normalize_rate);
        // With a cache policy of its own, no ambiguous path can reach another route's pages through it.
        if let (true, Override::Inherit, Some(cache)) = (route.share_cache, &route.cache, &app.cache) {
            route.cache = Override::Set(cache.clone());
        }
        let matches = &mut route.matches;
        matches.host.iter_mut().for_each(|host| host.make_ascii_lowercase());
        let mut paths = Vec::from_iter(matches.path.take().map(PathMatch::Exact));
        paths.extend(take(&mut matches.path_prefix).into_iter().map(PathMatch::Prefix));
        paths.extend(matches.path_regex.take().map(PathMatch::Regex));
        let [headers, query] = [take(&mut matches.headers), take(&mut matches.query)]
            .map(|values| values.into_iter().map(|(name, value)| FieldMatch { name, value }).collect());
        Self {
            paths,
            headers,
            query,
            closes: route.respond.as_ref().is_some_and(|respond| respond.close),
            action: Action::take_from(&mut route, node),
            response_rules: take(&mut route.response_rule),
            request_headers: edits(&take(&mut route.request_headers)),
            response_headers: edits(&take(&mut route.response_headers)),
            access: (access != AccessSettings::default()).then(|| Box::new(access)),
            yields_to: Vec::new(),
            spec: route,
        }
    }

    /// Returns a route that sends every request to the default pool.
    pub fn catch_all(name: &str) -> Self {
        Self {
            spec: Route { name: name.to_owned(), ..Route::default() },
            paths: Vec::new(),
            headers: Vec::new(),
            query: Vec::new(),
            action: Action::Pool(DEFAULT_POOL.to_owned()),
            closes: false,
            response_rules: Vec::new(),
            request_headers: EditConfig::default(),
            response_headers: EditConfig::default(),
            access: None,
            yields_to: Vec::new(),
        }
    }

    pub fn skips_app_access(&self) -> bool {
        !self.spec.access.inherit
    }

    /// Returns the settings that override the app's. A new setting counts unless it is reset here.
    fn overrides(&self) -> Route {
        Route {
            name: String::new(),
            matches: Default::default(),
            timeout: None,
            rewrite: Default::default(),
            mirror: None,
            connect: false,
            ..self.spec.clone()
        }
    }

    pub(super) fn has_policy(&self) -> bool {
        self.access.is_some() || self.overrides() != Route::default()
    }

    /// Whether a client could gain by making its request match another route, as with access rules, limits or CORS.
    pub(crate) fn is_security_relevant(&self) -> bool {
        let mut own = self.overrides();
        (
            own.timeouts,
            own.retry,
            own.compression,
            own.share_cache,
            own.limits.buffer_requests,
            own.error_page,
        ) = Default::default();
        self.access.is_some() || own != Route::default()
    }

    /// The values that may name a secret: those that the route sets, and those that it matches exactly.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let edits = [&mut self.request_headers, &mut self.response_headers];
        let edited = edits.into_iter().flat_map(|edits| edits.set.iter_mut().chain(&mut edits.add));
        let fixed = match &mut self.action {
            Action::Respond(response) => response.headers.as_mut_slice(),
            Action::Pool(_) | Action::Split(_) | Action::Redirect(_) | Action::Files(_) => &mut [],
        };
        let conditions = self.headers.iter_mut().chain(&mut self.query);
        let matched = conditions.filter_map(|condition| match &mut condition.value {
            ValueMatch::Exact(value) => Some(value),
            ValueMatch::Present(_) | ValueMatch::Regex(_) => None,
        });
        let of_rules = self
            .response_rules
            .iter_mut()
            .flat_map(|rule| rule.set.values_mut().chain(rule.add.values_mut()));
        edited.chain(fixed).map(|(_, value)| value).chain(matched).chain(of_rules)
    }

    /// The texts that may have placeholders.
    pub(super) fn templates(&self) -> impl Iterator<Item = &String> {
        let edits = [&self.request_headers, &self.response_headers];
        let (fixed, redirect) = match &self.action {
            Action::Respond(response) => (&response.headers[..], None),
            Action::Redirect(redirect) => (&[][..], redirect.path.as_ref()),
            Action::Pool(_) | Action::Split(_) | Action::Files(_) => (&[][..], None),
        };
        let headers = edits.into_iter().flat_map(|edits| edits.set.iter().chain(&edits.add)).chain(fixed);
        let spec::Rewrite { add_prefix, replace, query, .. } = &self.spec.rewrite;
        let maps = self
            .response_rules
            .iter()
            .flat_map(|rule| [&rule.set, &rule.add])
            .chain([&query.set, &query.add]);
        (headers.map(|(_, value)| value).chain(maps.flat_map(BTreeMap::values))).chain(
            redirect
                .into_iter()
                .chain(add_prefix)
                .chain([replace])
                .chain(self.spec.cache.resolve(None).and_then(|cache| cache.key.template.as_ref())),
        )
    }
}

impl Action {
    fn take_from(route: &mut Route, node: &NodeSettings) -> Self {
        if let Some(spec) = route.files.take() {
            let source = match (spec.bundle(), spec.root.clone().unwrap_or_default()) {
                (Some(id), _) => FileSource::Bundle { directory: node.bundles.clone(), id },
                (None, path) => FileSource::Root { allowed_by: node.allowing_root(&path), path },
            };
            return Self::Files(Box::new(FilesSettings { spec, source }));
        }
        let (pool, split, mut sticky) = (route.pool.take(), take(&mut route.split), route.sticky.take());
        match (route.respond.take(), route.redirect.take()) {
            (Some(spec::Respond { status, headers, body, close: _ }), _) => {
                Self::Respond(RespondConfig { status, headers: pairs(&headers), body })
            }
            (None, Some(spec::Redirect { status, scheme, host, port, path })) => {
                let scheme = scheme.map(|scheme| match scheme {
                    Scheme::Http => "http".to_owned(),
                    Scheme::Https => "https".to_owned(),
                });
                Self::Redirect(RedirectConfig { status, scheme, host, port, path })
            }
            (None, None) if split.is_empty() => Self::Pool(pool.unwrap_or_else(|| DEFAULT_POOL.to_owned())),
            (None, None) => {
                sticky.iter_mut().for_each(normalize_hash_key);
                Self::Split(SplitConfig { pools: split.into_iter().collect(), sticky })
            }
        }
    }
}

pub(crate) fn edits(HeaderEdits { set, add, remove }: &HeaderEdits) -> EditConfig {
    EditConfig { set: pairs(set), add: pairs(add), remove: remove.clone() }
}

pub(super) fn pairs(headers: &BTreeMap<String, String>) -> Vec<(String, String)> {
    headers.clone().into_iter().collect()
}
