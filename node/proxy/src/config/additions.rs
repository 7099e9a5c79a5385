//! The settings that were added after version 0.4. [`AppConfig`] and its parts are exhaustive, so they cannot hold them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use flotilla_spec::{Access, AppSpec, OtherJwtAlgorithm};

use super::{AppConfig, EditConfig, Override};
use crate::filesystem::SecretValue;

/// The settings of an app spec that [`AppConfig`] has no field for. They apply to its routes and pools by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Additions {
    pub(crate) cancels_on_half_close: bool,
    /// How long sessions may outlast a port that is removed; `None` = for ever.
    pub(crate) drain: Option<Duration>,
    pub(crate) per_datagram_pools: BTreeSet<String>,
    pub(crate) access: AccessAdditions,
    /// Only the routes that have any.
    pub(crate) routes: BTreeMap<String, RouteAdditions>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RouteAdditions {
    pub(crate) shares_cache: bool,
    pub(crate) access: AccessAdditions,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct AccessAdditions {
    pub(crate) jwt_algorithms: Vec<OtherJwtAlgorithm>,
    pub(crate) forward_headers: EditConfig,
    /// The headers that a route with claims of its own inherits from an app with claims. They read the app's.
    pub(crate) app_headers: Vec<String>,
}

impl Additions {
    /// Takes the settings from a parsed spec. `secrets` is the directory with the file for each `secret:NAME`.
    pub fn from_spec(spec: &AppSpec, secrets: &Path) -> Self {
        let routes = spec.route.iter().enumerate().filter_map(|(index, route)| {
            let mut access = AccessAdditions::from_spec(&route.access, secrets);
            if [&spec.access, &route.access]
                .iter()
                .all(|it| it.inherit && (it.jwt.is_some() || it.oidc.is_some()))
            {
                let [of_app, own] = [&spec.request_headers, &route.request_headers]
                    .map(|it| it.set.keys().chain(it.add.keys()));
                let inherited = of_app.filter(|name| !own.clone().any(|own| own.eq_ignore_ascii_case(name)));
                access.app_headers = inherited.cloned().collect();
            }
            let own = RouteAdditions { shares_cache: route.share_cache, access };
            (own != RouteAdditions::default()).then(|| (route.label(index).into_owned(), own))
        });
        let per_datagram = spec.pools().filter(|pool| pool.balance.per_datagram);
        Self {
            cancels_on_half_close: spec.cancel_on_half_close,
            drain: Some(spec.rollout.drain),
            per_datagram_pools: per_datagram.map(|pool| pool.name.to_owned()).collect(),
            access: AccessAdditions::from_spec(&spec.access, secrets),
            routes: routes.collect(),
        }
    }

    /// Like [`crate::files::validate()`], for the files that these settings name.
    ///
    /// # Errors
    ///
    /// The error names the file's purpose and the problem.
    pub fn validate_file(&self, file: &Path) -> Result<(), String> {
        let access = self.routes.values().map(|route| &route.access).chain([&self.access]);
        access
            .flat_map(|access| access.forward_headers.set.iter().chain(&access.forward_headers.add))
            .filter(|(_, value)| Path::new(value) == file)
            .try_for_each(|(_, value)| SecretValue::resolve(value).map(drop))
            .map_err(|error| format!("as a header value: {error}"))
    }

    /// Gives each route that shares its responses a cache policy of its own, so that no ambiguous path can reach
    /// another route's pages through it.
    pub(crate) fn separate_sharing_routes(&self, config: &mut AppConfig) {
        for route in &mut config.routes {
            if let Some(cache) = &config.cache
                && self.routes.get(&route.name).is_some_and(|own| own.shares_cache)
                && let own @ Override::Inherit = &mut route.policy.get_or_insert_default().cache
            {
                *own = Override::Set(cache.clone());
            }
        }
    }
}

impl AccessAdditions {
    fn from_spec(access: &Access, secrets: &Path) -> Self {
        let resolve = |(name, value): (&String, &String)| {
            // Not `join`, which would drop the directory for a name that starts with `/`.
            let file = value.strip_prefix("secret:").map(|secret| format!("{}/{secret}", secrets.display()));
            (name.clone(), file.unwrap_or_else(|| value.clone()))
        };
        let forward_headers = access.forward.as_ref().map(|forward| {
            let flotilla_spec::HeaderEdits { set, add, remove } = &forward.request_headers;
            // As for a target, the client's own value must not stand beside a verified one.
            let (verified, add): (Vec<_>, _) = add
                .iter()
                .map(resolve)
                .partition(|(_, value)| flotilla_spec::has_identity_placeholder(value));
            EditConfig { set: set.iter().map(resolve).chain(verified).collect(), add, remove: remove.clone() }
        });
        Self {
            jwt_algorithms: access.jwt.iter().flat_map(|jwt| &jwt.other_algorithms).copied().collect(),
            forward_headers: forward_headers.unwrap_or_default(),
            app_headers: Vec::new(),
        }
    }
}
