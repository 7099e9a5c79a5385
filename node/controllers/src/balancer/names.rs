//! The names under which load balancers know the ports of the fleet. Performs no I/O.
//!
//! | Name | Nodes |
//! |---|---|
//! | `tcp_443`, `udp_53` | those that serve the port, for whichever apps |
//! | `tcp_443.shop` | those that serve one app on the port |
//! | `tcp_auto.shop`, `tcp_auto2.shop` | those that serve the app, at its first or second port that the fleet allocates |
//! | `shop`, `shop-8443`, `shop-udp-53`, `shop-2` | those that serve the app, at its first or a further listener |
//!
//! App names contain neither `_` nor `.`, so the first three kinds are unique. The last are the names of version 0.3.
//! They depend on the order of `listen` and can equal the name of another app, so [`check`] guards their meaning.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft_store::{Fleet, PortId};
use flotilla_spec::{AppName, AppSpec, Protocol, ProxyMode};

use super::local::{Subject, parse_port};

/// For each managed balancer, the names that it has a backend for.
pub type NamesInUse = BTreeMap<String, BTreeSet<String>>;

/// Returns the name of a port with all its apps.
pub(super) fn of_port(port: PortId) -> String {
    format!("{}_{}", transport(port), port.number)
}

/// Returns the name of one app on a port of the listener `spec.listen[entry]`.
pub(super) fn of_app_port(spec: &AppSpec, entry: usize, port: PortId) -> String {
    let listen = &spec.listen[entry];
    if listen.port != 0 {
        return format!("{}.{}", of_port(port), spec.name);
    }
    let has_transport = |other| super::readiness::ports_of(other, 0).any(|other| other.is_udp == port.is_udp);
    match spec.listen[..entry].iter().filter(|other| other.port == 0 && has_transport(other)).count() {
        0 => format!("{}_auto.{}", transport(port), spec.name),
        earlier => format!("{}_auto{}.{}", transport(port), earlier + 1, spec.name),
    }
}

/// Returns the name that version 0.3 gave the listener `spec.listen[entry]`.
pub(super) fn legacy(spec: &AppSpec, entry: usize) -> String {
    let (app, listen) = (&spec.name, &spec.listen[entry]);
    match (entry, listen.port) {
        (0, _) => app.to_string(),
        (entry, 0) => format!("{app}-{}", entry + 1),
        // The app may have the same port over TCP.
        (_, port) if listen.protocol == Protocol::Udp => format!("{app}-udp-{port}"),
        (_, port) => format!("{app}-{port}"),
    }
}

pub(super) fn is_legacy(name: &str) -> bool {
    !name.contains('_')
}

/// Returns all names of the listener `spec.listen[entry]`.
pub(super) fn of_listener(spec: &AppSpec, entry: usize) -> [String; 3] {
    let port = PortId::of(&spec.listen[entry], spec.listen[entry].port);
    [of_port(port), of_app_port(spec, entry, port), legacy(spec, entry)]
}

/// Returns all names of the TCP ports of an app that take no PROXY header.
pub(crate) fn without_proxy_header(spec: &AppSpec) -> Vec<String> {
    let plain = spec.listen.iter().enumerate().filter(|(_, listen)| listen.proxy_protocol == ProxyMode::Off);
    let tcp = plain.filter(|(_, listen)| listen.protocol != Protocol::Udp);
    tcp.flat_map(|(entry, _)| of_listener(spec, entry)).collect()
}

/// Returns what a name stands for. It need not be served.
pub(super) fn parse(fleet: &Fleet, name: &str) -> Option<Subject> {
    if let Some((transport, rest)) = name.split_once('_') {
        let (number, app) = rest.split_once('.').map_or((rest, None), |(number, app)| (number, Some(app)));
        let port = parse_port(&format!("{transport}:{number}"))?;
        return Some(Subject::new(app.map(AppName::parse).transpose().ok()?, Some(port)));
    }
    let app = AppName::parse(name).ok();
    if app.as_ref().is_some_and(|app| fleet.apps.contains_key(app)) {
        return app.map(Subject::App);
    }
    let further_port = owners(name).flat_map(|app| specs_of(fleet, &app)).find_map(|spec| {
        let listen = &spec.listen[(0..spec.listen.len()).find(|entry| legacy(spec, *entry) == name)?];
        let port = Some(PortId::of(listen, listen.port)).filter(|port| port.number != 0);
        Some(Subject::new(Some(spec.name.clone()), port))
    });
    further_port.or(app.map(Subject::App))
}

/// Returns the apps that could have a name of version 0.3.
fn owners(name: &str) -> impl Iterator<Item = AppName> {
    let without_port = name.rsplit_once('-').map(|(app, _)| app);
    let apps = [Some(name), without_port, without_port.and_then(|app| app.strip_suffix("-udp"))];
    apps.into_iter().flatten().filter_map(|app| AppName::parse(app).ok())
}

/// Checks that a change of apps gives no name a second meaning, and takes no name that a balancer uses away from a port
/// that still has clients. `changes` has the new spec of each app, or `None` if it is deleted.
pub fn check(
    fleet: &Fleet,
    changes: &BTreeMap<&AppName, Option<&AppSpec>>,
    in_use: &NamesInUse,
) -> Result<(), String> {
    for (app, after) in changes {
        let current = specs_of(fleet, app);
        if let Some(after) = after {
            check_new_names(fleet, changes, &current, after)?;
        }
        for balancer in in_use {
            for before in &current {
                (0..before.listen.len())
                    .try_for_each(|entry| check_kept(fleet, balancer, before, entry, *after))?;
            }
        }
    }
    Ok(())
}

fn check_new_names(
    fleet: &Fleet,
    changes: &BTreeMap<&AppName, Option<&AppSpec>>,
    current: &[&AppSpec],
    after: &AppSpec,
) -> Result<(), String> {
    let has_name =
        |spec: &AppSpec, name: &str| (0..spec.listen.len()).any(|entry| legacy(spec, entry) == name);
    for name in (0..after.listen.len()).map(|entry| legacy(after, entry)) {
        let is_taken = owners(&name).filter(|other| *other != after.name).any(|other| {
            let changed = changes.get(&other).copied().flatten();
            specs_of(fleet, &other).into_iter().chain(changed).any(|spec| has_name(spec, &name))
        });
        if is_taken && !current.iter().any(|spec| has_name(spec, &name)) {
            let app = &after.name;
            return Err(format!(
                "app `{app}` needs the name `{name}` in load balancers, where it stands for a port of another app: \
                 give the app another name"
            ));
        }
    }
    Ok(())
}

/// Checks that a balancer that reaches the listener `before.listen[entry]` by a name of its app keeps reaching that port.
fn check_kept(
    fleet: &Fleet,
    (balancer, in_use): (&String, &BTreeSet<String>),
    before: &AppSpec,
    entry: usize,
    after: Option<&AppSpec>,
) -> Result<(), String> {
    let (name, own_name) = (legacy(before, entry), identity(before, entry));
    let has_listener =
        |spec: &AppSpec, wanted: &str| (0..spec.listen.len()).any(|entry| identity(spec, entry) == wanted);
    let port = PortId::of(&before.listen[entry], before.listen[entry].port);
    let advice = |name: &str| {
        let better = if port.number == 0 { own_name.clone() } else { of_port(port) };
        format!("rename the backend `{name}` to `{better}` there first")
    };
    let is_kept = after.is_some_and(|after| has_listener(after, &own_name));
    if let Some(after) = after.filter(|_| in_use.contains(&name)) {
        let successor = (0..after.listen.len()).find(|entry| legacy(after, *entry) == name);
        let successor = successor.map(|entry| identity(after, entry));
        // A name may follow a port that moves to a new number.
        let is_redirected = match successor {
            Some(successor) => successor != own_name && (is_kept || has_listener(before, &successor)),
            None => is_kept,
        };
        if is_redirected {
            return Err(format!(
                "balancer {balancer} has the backend `{name}`, whose name depends on the order of the ports of app `{}`: \
                 keep that order, or {}",
                before.name,
                advice(&name)
            ));
        }
    }
    let used = [&name, &own_name].into_iter().find(|name| in_use.contains(*name));
    match used {
        Some(name) if !is_kept && is_only_name(fleet, in_use, before, port) => Err(format!(
            "other apps on port {port} get their clients through the backend `{name}` of balancer {balancer}: {}",
            advice(name)
        )),
        Some(_) | None => Ok(()),
    }
}

/// Whether other apps share a port of `spec`, and the balancer has no name for the port or for one of them.
fn is_only_name(fleet: &Fleet, in_use: &BTreeSet<String>, spec: &AppSpec, port: PortId) -> bool {
    let owners = fleet.members.keys().filter_map(|node| fleet.ports.get(&(*node, port)));
    let apps: BTreeSet<_> = owners.flat_map(|owners| &owners.apps).collect();
    let others = apps.into_iter().filter(|app| **app != spec.name).flat_map(|app| specs_of(fleet, app));
    let mut names = others
        .flat_map(|other| {
            let has_port =
                move |entry: &usize| PortId::of(&other.listen[*entry], other.listen[*entry].port) == port;
            (0..other.listen.len())
                .filter(has_port)
                .flat_map(move |entry| [legacy(other, entry), identity(other, entry)])
        })
        .peekable();
    names.peek().is_some() && !in_use.contains(&of_port(port)) && !names.any(|name| in_use.contains(&name))
}

/// Returns a name for a listener that does not depend on its position among the fixed ports.
fn identity(spec: &AppSpec, entry: usize) -> String {
    let listen = &spec.listen[entry];
    of_app_port(spec, entry, PortId::of(listen, listen.port))
}

/// Returns the spec that an app serves, and the one that it is rolling out.
fn specs_of<'a>(fleet: &'a Fleet, app: &AppName) -> Vec<&'a AppSpec> {
    let Some(app) = fleet.apps.get(app).filter(|app| !app.deleted) else { return Vec::new() };
    let mut specs: Vec<&AppSpec> =
        fleet.serving_spec(app).into_iter().chain([fleet.current_spec(app)]).map(AsRef::as_ref).collect();
    specs.dedup_by(|one, other| std::ptr::eq(*one, *other));
    specs
}

fn transport(port: PortId) -> &'static str {
    if port.is_udp { "udp" } else { "tcp" }
}

#[cfg(test)]
mod tests;
