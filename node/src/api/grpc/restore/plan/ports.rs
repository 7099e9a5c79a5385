//! Plans how apps restored from a backup keep their automatically allocated ports (`port = 0`), and reports the ports
//! that they cannot keep.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft_store::{
    App, Change, Fleet, ListenerHost, PortTable, PortsByNode, Reservation, RestoreChange,
};
use flotilla_spec::{ANY_HOST, AppName, Replicas, claims, split_claim};

use super::{CHANGE_BYTES, RestorePlanner, already_serving, is_absent, live_apps, version_of};

impl RestorePlanner<'_> {
    pub(super) fn restore_port_tables(&mut self) {
        for (&port, PortTable { trust, .. }) in &self.backup.port_tables {
            if self.fleet.port_tables.get(&port).is_none_or(|table| table.trust != *trust) {
                self.restore_item(
                    format!("[[port]] {port}"),
                    Change::SetPorts { ports: [(port, trust.clone())].into() },
                );
            }
        }
    }

    /// Reserves the ports of all apps in the backup before the first app is restored, so that no app is allocated the
    /// port of another. Their hosts are reserved too, so that a wildcard does not serve them without their access rules.
    pub(super) fn reserve_ports(&mut self) {
        let served = served_claims(&self.fleet);
        let (mut apps, mut size) = (BTreeMap::new(), 0);
        for app in live_apps(self.backup) {
            let mut new = Reservation { ports: saved_ports(self.backup, app), hosts: BTreeSet::new() };
            let reserved = self.fleet.port_reservations.get(&app.spec.name);
            for host in self.backup.serving_spec(app).into_iter().flat_map(|spec| ListenerHost::all_of(spec))
            {
                let team = self.backup.teams.team_of_app(&app.spec.name).map(str::to_owned);
                let host = ListenerHost { team, ..host };
                // What a running app serves moves only with a rollout, which may be denied or fail.
                if reserved.is_some_and(|all| all.hosts.contains(&host))
                    || host.is_shareable && !is_served(&served, host.address.port(), &host.host)
                {
                    new.hosts.insert(host);
                }
            }
            if new == Reservation::default()
                || reserved == Some(&new)
                || already_serving(&self.fleet, version_of(self.backup, app).spec).is_some()
            {
                continue;
            }
            // With room for the framing and the app's name.
            size += new.ports.iter().map(|(node, ports)| node.len() + 4 * ports.len() + 80).sum::<usize>();
            size += new
                .hosts
                .iter()
                .map(|host| serde_json::to_vec(host).map_or(0, |json| json.len()) + 80)
                .sum::<usize>();
            apps.insert(app.spec.name.clone(), new);
            if size >= CHANGE_BYTES {
                self.reserve(std::mem::take(&mut apps));
                size = 0;
            }
        }
        if !apps.is_empty() {
            self.reserve(apps);
        }
    }

    fn reserve(&mut self, apps: BTreeMap<AppName, Reservation>) {
        if let Err(reason) = self.attempt(Change::Restore(RestoreChange::ReservePorts { apps })) {
            self.warn("the hosts and allocated ports of apps", format!("failed to reserve them: {reason}"));
        }
    }

    /// Reports the apps whose ports, after a backup is restored, differ from those recorded in the backup.
    pub(super) fn report_ports(&mut self) {
        for app in live_apps(self.backup) {
            let (name, saved) = (&app.spec.name, saved_ports(self.backup, app));
            let spec = version_of(self.backup, app).spec;
            if saved.is_empty() || is_absent(&self.fleet, name) || self.fleet.apps[name].spec != *spec {
                continue;
            }
            let current = self.fleet.allocated_ports(name, self.fleet.apps[name].wanted);
            // An app that runs on all nodes is placed on a node as soon as the node joins.
            let follows_nodes = self.fleet.replicas(spec) == Replicas::All
                && self.fleet.port_reservations.get(name).is_some();
            for (what, reason) in differences(name, &saved, &current, follows_nodes) {
                self.warn(&what, reason);
            }
        }
    }
}

pub(super) fn served_claims(fleet: &Fleet) -> BTreeSet<(u16, String)> {
    let mut served = BTreeSet::new();
    for spec in live_apps(fleet).filter_map(|app| fleet.serving_spec(app)) {
        for listen in &spec.listen {
            served.extend(claims(spec, listen).into_iter().map(|host| (listen.port, host)));
        }
    }
    served
}

/// Whether one of the `served` ports and claims covers a host.
pub(super) fn is_served(served: &BTreeSet<(u16, String)>, port: u16, host: &str) -> bool {
    let name = split_claim(host).0;
    let wildcards = name.match_indices('.').map(|(at, _)| format!("*{}", &name[at..]));
    let prefixes = host.match_indices('/').map(|(at, _)| host[..at].to_owned());
    let mut wider = wildcards.chain(prefixes).chain([host.to_owned(), ANY_HOST.to_owned()]);
    wider.any(|claim| served.contains(&(port, claim)))
}

/// Lists the client-visible differences between an app's ports in a backup and its ports after the restore. Each entry
/// names what is affected and explains the difference.
fn differences(
    app: &AppName,
    saved: &PortsByNode,
    current: &PortsByNode,
    follows_nodes: bool,
) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (node, ports) in saved {
        for (entry, old) in ports.iter().enumerate().filter(|(_, port)| **port != 0) {
            let reason = match current.get(node).and_then(|ports| ports.get(entry)) {
                Some(new) if new == old => continue,
                Some(new) => format!("it cannot be kept; the app has port {new} there"),
                None if follows_nodes => continue,
                None => format!("the app is not on that node; it has {}", locations(current, entry)),
            };
            found.push((format!("port {old} of app {app} on node {node}"), reason));
        }
    }
    for (node, ports) in current.iter().filter(|(node, _)| follows_nodes && !saved.contains_key(*node)) {
        for (entry, new) in ports.iter().enumerate() {
            if saved.values().all(|ports| ports.get(entry) != Some(new)) {
                let reason =
                    format!("it has port {new} there; in the backup it has {}", locations(saved, entry));
                found.push((format!("app {app} on node {node}"), reason));
            }
        }
    }
    found
}

/// Formats the port that one of an app's listeners has on each node, such as `port 20000 on n1, port 20003 on n2`.
fn locations(by_node: &PortsByNode, entry: usize) -> String {
    let all =
        by_node.iter().filter_map(|(node, ports)| Some(format!("port {} on {node}", ports.get(entry)?)));
    let all: Vec<_> = all.collect();
    if all.is_empty() { "no node".to_owned() } else { all.join(", ") }
}

fn saved_ports(backup: &Fleet, app: &App) -> PortsByNode {
    backup.allocated_ports(&app.spec.name, app.serving.unwrap_or(app.wanted))
}
