//! Says what a change of apps requires of the load balancers. Performs no I/O.

use std::collections::BTreeSet;

use flotilla_raft_store::{Fleet, PortId};
use flotilla_spec::{AppName, Listen, ProxyMode};

use super::layout::idle_hours;
use crate::balancer::{
    groups::{CHOOSE_A_GROUP, Selection, listeners_on, selector, specs_on},
    hosts::spec_of,
    names,
    readiness::fixed_ports,
};

const EXPORT_AGAIN: &str = "run `flotilla balancer export` again, or update your load balancer";

/// Returns a warning for each reason why a load balancer needs a new configuration after `apps` have changed. Ports that
/// open or close are mentioned only if a balancer is registered, because every first app has one.
pub fn export_warnings(before: &Fleet, after: &Fleet, apps: &[&AppName]) -> Vec<String> {
    let has_balancer = !before.balancers.is_empty();
    let changes =
        Vec::from_iter(apps.iter().map(|app| (*app, [before, after].map(|fleet| spec_of(fleet, app)))));
    let footprints = changes.iter().map(|(_, specs)| {
        specs.map(|spec| spec.map(|spec| (Vec::from_iter(fixed_ports(spec)), selector(spec))))
    });
    let changed = footprints.filter(|[old, new]| old != new).flatten().flatten();
    let of_ports = BTreeSet::from_iter(changed.flat_map(|(ports, _)| ports)).into_iter().filter_map(|port| {
        let [old, new] = [before, after].map(|fleet| specs_on(fleet, port));
        match (Selection::ALL.split(before, port, &old), Selection::ALL.split(after, port, &new)) {
            (None, Some(split)) => Some(format!("{split}: {CHOOSE_A_GROUP}")),
            _ if has_balancer && old.is_empty() && !new.is_empty() => {
                Some(format!("`{}` is a new port: {EXPORT_AGAIN}", names::of_port(port)))
            }
            _ => None,
        }
    });
    let kept = || changes.iter().filter_map(|(app, [old, new])| Some((app, (*old)?, (*new)?)));
    let plain = BTreeSet::from_iter(kept().flat_map(|(_, old, new)| {
        let (old, new) = (&before.effective_spec(old), &after.effective_spec(new));
        let is_off = |listen: &Listen| listen.proxy_protocol == ProxyMode::Off;
        let is_dropped =
            |one: &&Listen| !is_off(one) && listeners_on(new, PortId::of(one, one.port)).any(is_off);
        Vec::from_iter(old.listen.iter().filter(is_dropped).map(|one| one.port))
    }));
    let plain =
        plain.into_iter().map(|port| format!("port {port} no longer takes PROXY headers: {EXPORT_AGAIN}"));
    let closed = kept().filter(|_| has_balancer).filter_map(|(app, old, new)| {
        let is_public = |listen: &Listen| listen.port != 0 && !listen.address.is_loopback();
        let mut ports = old.listen.iter().filter(|one| is_public(one)).map(|one| PortId::of(one, one.port));
        let port = ports.find(|port| !listeners_on(new, *port).any(is_public))?;
        Some(format!("load balancers will no longer reach `{app}` on port {port}"))
    });
    let longer = apps.iter().filter(|app| has_balancer && idle_hours(after, app) > idle_hours(before, app));
    let longer = longer.map(|app| format!("`{app}` may need a longer idle timeout: {EXPORT_AGAIN}"));
    of_ports.chain(plain).chain(closed).chain(longer).collect()
}
