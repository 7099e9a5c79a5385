//! The values of spec fields that members of version 0.1 or 0.2 do not support, or would store differently.

use flotilla_spec::{
    AppSpec, Balance, CheckKind, HeaderEdits, Listen, MaxParallel, Pool, Protocol, Reference, Resource,
    Route, Tls,
};

use crate::{
    Fleet,
    FormatLevel::{V0_2, V0_3},
    schema_version::RequiredVersion,
    targets_of,
};

/// The default of the spec field `balance.panic_threshold` before version 0.3. Older versions omit this value from a
/// spec's canonical form.
const OLD_PANIC_THRESHOLD: u32 = 30;

impl Fleet {
    /// While the cluster has members older than version 0.3, rewrites an app spec so that members of all versions store
    /// it identically.
    ///
    /// Those members omit `max_parallel = 1` and `panic_threshold = 30` from a stored spec, because these are their
    /// defaults. Both values are therefore replaced with "not set". For `max_parallel` this has no effect, because
    /// rollouts default to one node at a time while older members remain. For `panic_threshold`, older members keep
    /// using 30, and newer ones use 0 until the spec is applied again after the upgrade.
    pub fn normalize_for_members(&self, spec: &mut AppSpec) {
        if spec.rollout.parallelism() == MaxParallel::Nodes(1) && self.supported_level() < V0_3 {
            spec.rollout.max_parallel = MaxParallel::Auto.into();
        }
        if spec.balance.panic_threshold == OLD_PANIC_THRESHOLD && self.supported_level() < V0_3 {
            spec.balance.panic_threshold = Balance::PANIC_THRESHOLD_UNSET;
        }
    }
}

/// The values that need the newest version are checked first.
pub(crate) fn required_up_to_0_3(spec: &AppSpec) -> Option<RequiredVersion> {
    if let Some(feature) = value_of_0_3(spec) {
        return Some(RequiredVersion::new(V0_3, feature));
    }
    let values =
        |edits: &HeaderEdits| edits.set.values().chain(edits.add.values()).cloned().collect::<String>();
    let used = |placeholders: &[&'static str]| {
        let mut values = spec.route.iter().map(|route| values(&route.request_headers));
        values
            .find_map(|values| placeholders.iter().copied().find(|placeholder| values.contains(placeholder)))
    };
    if let Some(placeholder) = used(&flotilla_spec::CLIENT_CERT_PLACEHOLDERS)
        .or_else(|| used(&flotilla_spec::CONNECTION_PLACEHOLDERS))
    {
        return Some(RequiredVersion::new(V0_3, format!("`{placeholder}` in a header")));
    }
    if spec.listen.iter().any(|listen| listen.protocol == Protocol::Udp) {
        return Some(RequiredVersion::new(V0_2, "UDP ports"));
    }
    if let Some(variable) = used(&flotilla_spec::REQUEST_PLACEHOLDERS) {
        return Some(RequiredVersion::new(V0_2, format!("`{variable}` in a header")));
    }
    let source = targets_of(spec).find_map(|(_, target)| target.source())?;
    Some(RequiredVersion::new(V0_2, format!("`{source}:` targets")))
}

/// Describes the first value that needs version 0.3, placeholders in headers aside.
fn value_of_0_3(spec: &AppSpec) -> Option<&'static str> {
    let parallelism = spec.rollout.parallelism();
    let route_hosts = spec.route.iter().flat_map(|route| {
        route.matches.host.iter().chain(route.redirect.iter().filter_map(|redirect| redirect.host.as_ref()))
    });
    let mut hosts = spec.listen.iter().flat_map(|listen| &listen.hosts).chain(route_hosts);
    let has_many_hosts = spec.listen.iter().any(|listen| listen.hosts.len() > 1_000);
    let any_route = |has: fn(&Route) -> bool| spec.route.iter().any(has);
    let uses_claim = |route: &Route| {
        let HeaderEdits { set, add, remove: _ } = &route.request_headers;
        set.values().chain(add.values()).any(|value| value.contains(flotilla_spec::CLAIM_PLACEHOLDER_PREFIX))
    };
    // This includes the targets of authorization services.
    let is_in_registry = |reference: &Reference<'_>| {
        matches!(reference.resource, Resource::KubernetesService(_) | Resource::ConsulService(_))
    };
    [
        (matches!(parallelism, MaxParallel::Percent(_)), "a percentage in `rollout.max_parallel`"),
        // Older versions omit this value from the canonical form, so they would compute another digest.
        (parallelism == MaxParallel::Nodes(1), "an explicit `rollout.max_parallel = 1`"),
        (spec.pool.values().any(Pool::has_overrides), "settings on a pool"),
        (spec.check.kind == CheckKind::Http && !spec.check.body.is_empty(), "`body` in an HTTP check"),
        (flotilla_spec::resources(spec).iter().any(is_in_registry), "`k8s:` and `consul:` targets"),
        (spec.has_path_prefix(), "a path prefix in `hosts`"),
        (!spec.limits.other_rates.is_empty(), "a list in `limits.rate`"),
        (any_route(|route| route.name.is_empty()), "routes without a name"),
        (any_route(|route| !route.matches.other_path_prefixes.is_empty()), "a list in `path_prefix`"),
        (any_route(Route::uses_capture_groups), "capture groups of `path_regex`"),
        (any_route(uses_claim), "a JWT claim in a header"),
        (spec.balance.panic_threshold == OLD_PANIC_THRESHOLD, "an explicit `balance.panic_threshold = 30`"),
        (has_many_hosts, "more than 1,000 hosts on a port of one app"),
        (flotilla_spec::header_secrets(spec).next().is_some(), "a secret as a header value"),
        (hosts.any(|host| host.starts_with('[')), "IPv6 addresses as hosts"),
    ]
    .into_iter()
    .find_map(|(is_used, feature)| is_used.then_some(feature))
}

/// Checks whether two listeners can share a port on nodes older than version 0.3, which support only one TLS
/// configuration per port. Returns the reason if they cannot.
pub(crate) fn tls_mismatch(one: &Listen, other: &Listen) -> Option<&'static str> {
    let settings = |tls: &Tls| Tls {
        certificate: Vec::new(),
        http3: false,
        acme: false,
        internal: false,
        ..tls.clone()
    };
    let is_same = one.tls.as_ref().map(settings) == other.tls.as_ref().map(settings);
    (!is_same).then_some("their TLS settings differ in more than the certificates")
}
