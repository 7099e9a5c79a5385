//! State from a backup that cannot take effect until the nodes that it refers to have joined the restored cluster. This
//! covers the ports reserved for apps on each node, and external load balancers that a specific node updates.
//!
//! Nodes are identified by name, because they get new ids in a new cluster, and a restore may run while only the first
//! node is a member.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use flotilla_spec::{ANY_HOST, AppName, AppSpec, Protocol};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::{
    APPS_MAX, ApplyResult, BALANCERS_MAX, Balancer, BalancerKind, Desired, Fleet, GenerationId, HistoryEntry,
    LogPosition, NodeId, assignment::stale,
};
use crate::{Rejection, Reply};

/// The ports that the cluster allocated automatically to one app, by node name. Each list has one port per listener in
/// the app spec's `listen`, and 0 where the spec sets a fixed port.
pub type PortsByNode = BTreeMap<String, Vec<u16>>;

/// What is kept for an app where it does not run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    pub ports: PortsByNode,
    /// A wider claim of another app does not get these until the app serves again.
    pub hosts: BTreeSet<ListenerHost>,
}

/// One host of one listener.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ListenerHost {
    pub host: String,
    pub address: SocketAddr,
    pub is_shareable: bool,
    pub regions: Vec<String>,
    /// In a reservation, the team that owned the app in the backup.
    pub team: Option<String>,
}

impl ListenerHost {
    pub fn all_of(spec: &AppSpec) -> impl Iterator<Item = Self> {
        spec.listen.iter().flat_map(move |listen| {
            let hosts = flotilla_spec::claims(spec, listen).into_iter().filter(|host| host != ANY_HOST);
            hosts.map(move |host| Self {
                host,
                address: SocketAddr::new(listen.address, listen.port),
                is_shareable: listen.port != 0 && listen.protocol == Protocol::Http,
                regions: spec.placement.regions.clone(),
                team: None,
            })
        })
    }

    /// Returns the hosts that a restore has reserved for an app that it has not created yet.
    pub fn awaiting_restore<'a>(fleet: &'a Fleet, app: &AppName) -> impl Iterator<Item = &'a Self> + use<'a> {
        let reserved = fleet.port_reservations.get(app).filter(|_| !fleet.apps.contains_key(app));
        reserved.into_iter().flat_map(|reserved| &reserved.hosts)
    }
}

/// A Raft command that is used only when restoring a backup.
#[derive(Clone, Debug, PartialEq)]
pub enum RestoreChange {
    /// Reserves the ports that apps in a backup had been allocated dynamically (`port = 0`), so that they get them back
    /// after the restore. Replaces those apps' earlier reservations.
    ReservePorts { apps: BTreeMap<AppName, Reservation> },
    /// Stores the settings of an external load balancer, restored from a backup, that refer to a node that has not
    /// joined the cluster yet. The settings take effect when that node joins.
    DeferBalancer { name: String, deferred: DeferredBalancer },
    /// Puts a version in front of its app's history, for a history that does not fit into one command.
    PrependVersion { entry: HistoryEntry },
}

/// An external load balancer that was restored from a backup, and that the cluster does not update yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeferredBalancer {
    pub deferral: Deferral,
    /// A node that these settings name has its id in the cluster that was backed up.
    pub balancer: Balancer,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deferral {
    /// The balancer is added once the node that it is bound to has joined.
    UntilJoined { node: String },
    /// The balancer waits until a user puts it again. `node` is the node that it is bound to, if any.
    Inactive { node: Option<String> },
}

impl DeferredBalancer {
    pub fn inactive(balancer: Balancer, node: Option<&str>) -> Self {
        Self { deferral: Deferral::Inactive { node: node.map(str::to_owned) }, balancer }
    }

    pub fn is_inactive(&self) -> bool {
        matches!(self.deferral, Deferral::Inactive { .. })
    }

    /// The name of the node that the balancer is bound to, if any.
    pub fn node_name(&self) -> Option<&str> {
        match &self.deferral {
            Deferral::UntilJoined { node } => Some(node),
            Deferral::Inactive { node } => node.as_deref(),
        }
    }
}

/// Ports that apps had in a backup. The port allocator prefers them for those apps after a restore, and avoids them for
/// all others. An app's reservation is removed with the app.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortReservations {
    by_app: OrdMap<AppName, Arc<Reservation>>,
    /// An index of the port reservations as (port, node name, app), for lookups by port.
    by_port: OrdSet<(u16, String, String)>,
}

impl PortReservations {
    pub fn get(&self, app: &AppName) -> Option<&Reservation> {
        self.by_app.get(app).map(AsRef::as_ref)
    }

    /// The apps whose reservations differ from those in `before`.
    pub fn changed_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a AppName> {
        super::diff::changed_keys(&before.by_app, &self.by_app)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&AppName, &Reservation)> {
        self.by_app.iter().map(|(app, reserved)| (app, reserved.as_ref()))
    }

    pub(crate) fn insert(&mut self, app: AppName, reserved: Reservation) {
        self.remove(&app);
        self.by_port.extend(index_entries(&app, &reserved.ports));
        self.by_app.insert(app, Arc::new(reserved));
    }

    pub(super) fn remove(&mut self, app: &AppName) {
        let Some(reserved) = self.by_app.remove(app) else { return };
        for entry in index_entries(app, &reserved.ports) {
            self.by_port.remove(&entry);
        }
    }

    /// Returns the port that the app's listener at index `entry` should get on `node` after a restore from backup: the
    /// port that it had there before. If the app did not run on `node` before, returns the port that it had on another
    /// node, unless that port is reserved for another app on `node`.
    pub(super) fn preferred(&self, app: &AppName, node: &str, entry: usize) -> Option<u16> {
        let by_node = &self.get(app)?.ports;
        if let Some(ports) = by_node.get(node) {
            return ports.get(entry).copied();
        }
        let mut candidates = by_node.values().filter_map(|ports| ports.get(entry).copied());
        candidates.find(|port| self.first_node_from(*port, node) != Some(node))
    }

    /// Whether the port is reserved on any node for an app restored from a backup.
    pub(super) fn contains(&self, port: u16) -> bool {
        !self.by_port.is_empty() && self.first_node_from(port, "").is_some()
    }

    /// Returns the name of the first node, in alphabetical order starting at `node`, on which `port` is reserved for an
    /// app restored from a backup.
    fn first_node_from(&self, port: u16, node: &str) -> Option<&str> {
        let next = self.by_port.range((port, node.to_owned(), String::new())..).next();
        next.filter(|(found, ..)| *found == port).map(|(_, node, _)| node.as_str())
    }
}

fn index_entries(app: &AppName, by_node: &PortsByNode) -> impl Iterator<Item = (u16, String, String)> {
    by_node.iter().flat_map(move |(node, ports)| {
        ports.iter().filter(|port| **port != 0).map(move |port| (*port, node.clone(), app.to_string()))
    })
}

impl Balancer {
    /// Returns the node that must apply updates to this external load balancer, if the balancer's settings name one.
    pub fn bound_node(&self) -> Option<NodeId> {
        match &self.kind {
            BalancerKind::Haproxy(haproxy) => haproxy.node,
            BalancerKind::Nginx { node } => Some(*node),
            BalancerKind::AgentCheck { .. }
            | BalancerKind::TcpCheck { .. }
            | BalancerKind::Envoy { .. }
            | BalancerKind::Exported(_) => None,
        }
    }

    /// Returns a copy of an external load balancer's settings with `node` as the cluster node that updates the load
    /// balancer. Settings that name no such node are returned unchanged.
    pub fn bound_to(&self, node: NodeId) -> Self {
        let mut balancer = self.clone();
        match &mut balancer.kind {
            BalancerKind::Haproxy(haproxy) => haproxy.node = haproxy.node.map(|_| node),
            BalancerKind::Nginx { node: bound } => *bound = node,
            BalancerKind::AgentCheck { .. }
            | BalancerKind::TcpCheck { .. }
            | BalancerKind::Envoy { .. }
            | BalancerKind::Exported(_) => {}
        }
        balancer
    }
}

impl Fleet {
    pub(super) fn apply_restore(&mut self, at: LogPosition, change: &RestoreChange) -> ApplyResult {
        match change {
            RestoreChange::ReservePorts { apps } => {
                let added = apps.keys().filter(|app| self.port_reservations.get(app).is_none()).count();
                if self.port_reservations.by_app.len() + added > APPS_MAX {
                    return Err(Rejection::TooManyApps { max: APPS_MAX });
                }
                for (app, reserved) in apps {
                    self.port_reservations.insert(app.clone(), reserved.clone());
                }
            }
            RestoreChange::DeferBalancer { name, deferred } => {
                if self.deferred_balancers.len() >= BALANCERS_MAX
                    && !self.deferred_balancers.contains_key(name)
                {
                    return Err(stale("too many balancers are waiting for their nodes"));
                }
                self.deferred_balancers.insert(name.clone(), deferred.clone());
                let message = match &deferred.deferral {
                    Deferral::Inactive { .. } => format!("balancer {name} restored as inactive"),
                    Deferral::UntilJoined { node } => {
                        format!("balancer {name} will be added when node {node} joins")
                    }
                };
                self.record_event(at, None, None, message);
                // The node may have joined since the restore was planned.
                self.add_deferred_balancers(at);
            }
            RestoreChange::PrependVersion { entry } => self.prepend_version(entry)?,
        }
        Ok(Reply::Done)
    }

    /// The ports that the cluster allocated to a config generation's listeners; empty if its spec sets a fixed port for
    /// all of them.
    pub fn allocated_ports(&self, app: &AppName, generation: GenerationId) -> PortsByNode {
        let Ok(record) = self.generation(app, generation) else { return PortsByNode::new() };
        let listen = &record.spec.listen;
        if listen.iter().all(|listen| listen.port != 0) {
            return PortsByNode::new();
        }
        let on_node = |node| {
            let assignment = self.assignment(node, app, generation)?;
            let ports = listen.iter().zip(&assignment.ports);
            let ports = ports.map(|(listen, port)| if listen.port == 0 { *port } else { 0 });
            (assignment.desired <= Desired::Serve).then(|| (self.node_name(node), ports.collect()))
        };
        self.nodes_of(app, generation).filter_map(on_node).collect()
    }

    /// The id of the member with this name, ignoring members that have left the cluster.
    pub fn member_named(&self, name: &str) -> Option<NodeId> {
        let mut named = self.members.iter().filter(|(_, member)| member.name == name);
        named.find(|(node, _)| self.member(**node).is_ok()).map(|(node, _)| *node)
    }

    /// Adds the external load balancers that a restore from a backup had to postpone. Each refers to a node that was
    /// not a cluster member at the time of the restore, and is added once that node has joined.
    pub(super) fn add_deferred_balancers(&mut self, at: LogPosition) {
        for (name, deferred) in std::mem::take(&mut self.deferred_balancers) {
            let awaited = deferred.node_name().filter(|_| !deferred.is_inactive());
            let Some(node) = awaited.and_then(|node| self.member_named(node)) else {
                self.deferred_balancers.insert(name, deferred);
                continue;
            };
            if let Err(rejection) = self.put_balancer(at, &name, &deferred.balancer.bound_to(node), true) {
                self.record_event(
                    at,
                    None,
                    Some(node),
                    format!("failed to restore balancer {name}: {rejection}"),
                );
            }
        }
    }
}
