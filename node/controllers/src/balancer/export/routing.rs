//! Decides to which backend a load balancer sends the clients of each host on a port. Performs no I/O.
//!
//! This depends only on the specs: an app that may run on only some nodes has a backend of its own, wherever it runs
//! today. So an export stays right as apps move and scale.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft_store::{Fleet, PortId};
use flotilla_spec::{ANY_HOST, AppName, AppSpec, Listen, ProxyMode};

use crate::balancer::{
    hosts::{self, spec_of},
    names,
    readiness::{is_restricted, ports_of},
};

const EXPORT_AGAIN: &str = "run `flotilla balancer export` again, or update your load balancer";
/// The bounds of a load balancer's idle timeout. HAProxy accepts less than 25 days.
pub(super) const IDLE_HOURS_MIN: u64 = 2;
const IDLE_HOURS_MAX: u64 = 24 * 24;

/// The backend of one app, or with `None` that of the whole port.
type Destination<'a> = Option<&'a AppName>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Routing<'a> {
    /// Most specific first. A wildcard begins with `*.`.
    pub routes: Vec<(String, Destination<'a>)>,
    pub default: Destination<'a>,
}

impl<'a> Routing<'a> {
    /// `specs` are those of all apps on the port, two for one in a rollout. The last one that claims a host has it.
    pub(super) fn new(fleet: &Fleet, port: PortId, specs: &[&'a AppSpec]) -> Self {
        let placed: BTreeSet<_> =
            specs.iter().filter(|spec| is_restricted(fleet, spec)).map(|spec| &spec.name).collect();
        let destination = |spec: &'a AppSpec| placed.contains(&spec.name).then_some(&spec.name);
        // A balancer cannot read the host of a datagram.
        if port.is_udp || placed.is_empty() {
            return Self::default();
        }
        if let [only, others @ ..] = specs
            && others.iter().all(|spec| spec.name == only.name)
        {
            return Self { routes: Vec::new(), default: destination(only) };
        }
        let mut hosts = BTreeMap::new();
        for spec in specs {
            let claims = listeners_on(spec, port).flat_map(|listen| flotilla_spec::claims(spec, listen));
            hosts.extend(claims.map(|host| (host, destination(spec))));
        }
        // A balancer does not know customers' domains, so they are among the other hosts.
        let with_domains = specs.iter().rfind(|spec| spec.domains.is_some()).map(|spec| destination(spec));
        let default = hosts.remove(ANY_HOST).or(with_domains).flatten();
        // An app below a path runs wherever its host does, and an IPv6 address is no server name.
        hosts.retain(|host, _| !host.contains(['/', ':']));
        if !hosts.iter().any(|(host, to)| host.starts_with("*.") && *to != default) {
            hosts.retain(|_, to| *to != default);
        }
        let mut routes: Vec<_> = hosts.into_iter().collect();
        routes.sort_by_key(|(host, _)| host.starts_with("*.").then_some(std::cmp::Reverse(host.len())));
        Self { routes, default }
    }
}

pub(super) fn listeners_on(spec: &AppSpec, port: PortId) -> impl Iterator<Item = &Listen> {
    spec.listen.iter().filter(move |listen| ports_of(listen, listen.port).any(|own| own == port))
}

/// Returns an idle timeout for the load balancer that outlasts those of an app, so that the app's own ones apply.
pub(super) fn idle_hours(fleet: &Fleet, app: &AppName) -> u64 {
    let Some(spec) = spec_of(fleet, app) else { return IDLE_HOURS_MIN };
    let routes: Vec<_> = spec.route.iter().map(|route| route.timeouts.resolve(&spec.timeouts)).collect();
    let all = routes.iter().chain([&spec.timeouts]);
    all.flat_map(|one| [one.effective_response_header(), one.idle, one.stream_idle, one.tcp_idle, one.tunnel])
        .map(|limit| if limit.is_zero() { IDLE_HOURS_MAX } else { limit.as_secs() / 3600 + 1 })
        .fold(IDLE_HOURS_MIN, u64::max)
        .min(IDLE_HOURS_MAX)
}

/// Says for which ports a load balancer needs a new configuration after `apps` have changed. New ports are mentioned
/// only if `has_balancer`, because every first app has one.
pub fn export_warnings(before: &Fleet, after: &Fleet, apps: &[&AppName], has_balancer: bool) -> Vec<String> {
    let claims = |fleet: &Fleet, app: &AppName| {
        let spec = spec_of(fleet, app)?;
        let fixed = spec.listen.iter().filter(|listen| listen.port != 0);
        let ports = fixed.flat_map(|listen| {
            ports_of(listen, listen.port).map(move |port| (port, flotilla_spec::claims(spec, listen)))
        });
        Some((ports.collect::<Vec<_>>(), is_restricted(fleet, spec), spec.domains.is_some()))
    };
    let changed =
        apps.iter().map(|app| [claims(before, app), claims(after, app)]).filter(|[old, new]| old != new);
    let ports: BTreeSet<PortId> =
        changed.flatten().flatten().flat_map(|(ports, ..)| ports).map(|(port, _)| port).collect();
    let unroutable = |port: PortId| {
        let (new, name) = (specs_on(after, port), names::of_port(port));
        let is_placed = |spec: &&&AppSpec| is_restricted(after, spec);
        if let Some(placed) = new.iter().find(is_placed).filter(|_| port.is_udp && new.len() > 1) {
            return Some(format!(
                "`{}` does not run on every node, and a load balancer cannot route `{name}` by host: turn `http3` off for it",
                placed.name
            ));
        }
        let routing = Routing::new(after, port, &new);
        let is_missed = |spec: &&&AppSpec| {
            let wildcards = routing.routes.iter().filter(|(host, _)| host.starts_with("*."));
            let mut destinations = wildcards.map(|(_, to)| *to).chain([routing.default]);
            spec.domains.is_some()
                && destinations.any(|to| to != Some(&spec.name) && (to.is_some() || is_placed(spec)))
        };
        let missed = &new.iter().find(is_missed)?.name;
        Some(format!(
            "a load balancer may send the domains of `{missed}` to nodes without it: run all apps on `{name}` on every node"
        ))
    };
    let outdated = |port: PortId| {
        let ([old, new], name) = ([before, after].map(|fleet| specs_on(fleet, port)), names::of_port(port));
        let cause = match (old.is_empty(), new.is_empty()) {
            (true, false) if has_balancer => format!("`{name}` is a new port"),
            (false, false) if Routing::new(before, port, &old) != Routing::new(after, port, &new) => {
                format!("the apps on `{name}` need other backends, because not all of them run on every node")
            }
            _ => return None,
        };
        Some(format!("{cause}: {EXPORT_AGAIN}"))
    };
    let longer = apps.iter().filter(|app| has_balancer && idle_hours(after, app) > idle_hours(before, app));
    let longer = longer.map(|app| format!("`{app}` may need a longer idle timeout: {EXPORT_AGAIN}"));
    let plain = apps.iter().filter_map(|app| {
        let (old, new) = (spec_of(before, app)?, spec_of(after, app)?);
        let is_off = |listen: &Listen| listen.proxy_protocol == ProxyMode::Off;
        let is_dropped =
            |one: &Listen| !is_off(one) && listeners_on(new, PortId::of(one, one.port)).any(is_off);
        old.listen
            .iter()
            .any(is_dropped)
            .then(|| format!("`{app}` no longer takes PROXY headers: {EXPORT_AGAIN}"))
    });
    let closed = apps.iter().filter(|_| has_balancer).filter_map(|app| {
        let (old, new) = (spec_of(before, app)?, spec_of(after, app)?);
        let is_public = |listen: &Listen| listen.port != 0 && !listen.address.is_loopback();
        let mut ports = old.listen.iter().filter(|one| is_public(one)).map(|one| PortId::of(one, one.port));
        let port = ports.find(|port| !listeners_on(new, *port).any(is_public))?;
        Some(format!("load balancers will no longer reach `{app}` on port {port}"))
    });
    let ambiguous = hosts::ambiguity(after, apps.iter().copied(), |_| true).into_iter();
    let of_ports = ports.into_iter().flat_map(|port| [unroutable(port), outdated(port)]).flatten();
    ambiguous.chain(of_ports).chain(plain).chain(closed).chain(longer).collect()
}

pub(super) fn specs_on(fleet: &Fleet, port: PortId) -> Vec<&AppSpec> {
    // The owners of an HTTP/3 port are recorded under its TCP port.
    let keys = fleet.members.keys().flat_map(|node| [(*node, port), (*node, PortId::tcp(port.number))]);
    let owners = keys.filter_map(|key| fleet.ports.get(&key)).flat_map(|owners| &owners.apps);
    let specs = owners.collect::<BTreeSet<_>>().into_iter().filter_map(|app| spec_of(fleet, app));
    specs.filter(|spec| listeners_on(spec, port).next().is_some()).collect()
}
