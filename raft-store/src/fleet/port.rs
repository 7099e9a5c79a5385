//! Node ports: which apps own them, and how a free one is allocated.
//!
//! Ports are allocated only inside `apply`, so two leaders cannot allocate the same port twice.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
};

use flotilla_spec::{ANY_HOST, AppName, AppSpec, HTTP3_TAKES_UDP, Listen, Protocol};
use imbl::OrdMap;

use super::{Desired, Fleet, GenerationId, Grant, NodeId, RolloutState, Rule};
use crate::Rejection;

type PortKey = (NodeId, PortId);

/// A port of a node. A UDP port is distinct from the TCP port with the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortId {
    pub is_udp: bool,
    pub number: u16,
}

impl PortId {
    pub fn tcp(number: u16) -> Self {
        Self { is_udp: false, number }
    }

    pub fn udp(number: u16) -> Self {
        Self { is_udp: true, number }
    }

    /// Builds a port id from the protocol of the listener `listen` and the port `number`, which is either set by the
    /// spec or allocated.
    pub fn of(listen: &Listen, number: u16) -> Self {
        Self { is_udp: listen.protocol == Protocol::Udp, number }
    }

    /// The range of all TCP and UDP ports, in sort order.
    pub(super) fn all() -> std::ops::RangeInclusive<Self> {
        Self::tcp(0)..=Self::udp(u16::MAX)
    }
}

/// As in `listen`: `443` or `udp:53`.
impl std::fmt::Display for PortId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", if self.is_udp { "udp:" } else { "" }, self.number)
    }
}

/// A host name on a shared port, and the app that receives its traffic.
type OwnedHost = (String, AppName);

/// The apps that share a port of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortOwners {
    pub apps: BTreeSet<AppName>,
    /// For each host name on a shared port, the app that receives its traffic; see [`flotilla_spec::claims`].
    pub hosts: BTreeMap<String, AppName>,
    /// The host names on this port that are being transferred between apps. Each maps to all apps that list the name in
    /// one of their config generations.
    ///
    /// The app with the newest such generation owns the name, both in the cluster state and on the node. The previous
    /// owner still serves the name until that newest generation starts serving, and serves it again if that generation
    /// is removed.
    pub moving: BTreeMap<String, BTreeSet<AppName>>,
}

impl PortOwners {
    fn sole(app: &AppName, hosts: BTreeSet<String>) -> Self {
        let mut owners = Self::default();
        owners.add(app, hosts);
        owners
    }

    fn add(&mut self, app: &AppName, hosts: BTreeSet<String>) {
        self.apps.insert(app.clone());
        self.hosts.extend(hosts.into_iter().map(|host| (host, app.clone())));
    }

    /// Whether `app` owns all of `hosts`, and none of them is moving.
    fn are_settled(&self, app: &AppName, hosts: &BTreeSet<String>) -> bool {
        let is_settled = |host| self.hosts.get(host) == Some(app) && !self.moving.contains_key(host);
        self.apps.contains(app) && hosts.iter().all(is_settled)
    }

    fn claimants(&self, host: &str) -> impl Iterator<Item = &AppName> {
        let moving = self.moving.get(host);
        let owner = self.hosts.get(host).filter(|_| moving.is_none());
        moving.into_iter().flatten().chain(owner)
    }

    fn other_than(&self, app: &AppName) -> Option<&AppName> {
        self.apps.iter().find(|holder| *holder != app)
    }

    /// Sets the owner of a host name on a shared port to the app with the newest config generation in `claims`.
    /// `claims` must list every generation, with its app, that is configured to serve that name.
    fn assign_host(&mut self, host: &str, mut claims: Vec<(GenerationId, AppName)>) {
        claims.sort_unstable();
        match claims.last() {
            Some((_, owner)) => drop(self.hosts.insert(host.to_owned(), owner.clone())),
            None => drop(self.hosts.remove(host)),
        }
        let apps: BTreeSet<AppName> = claims.into_iter().map(|(_, app)| app).collect();
        if apps.len() > 1 {
            self.moving.insert(host.to_owned(), apps);
        } else {
            self.moving.remove(host);
        }
    }
}

/// The ports that a Raft command would reserve for apps. They are collected while the command is validated, before it
/// changes any state.
#[derive(Default)]
pub(super) struct PortClaims {
    /// Whether apps that conflict may share a port, if they already do on another node.
    follows_other_nodes: bool,
    /// The apps that own each port, with the listener settings (`listen` entry) of one of them; all apps on a port have
    /// matching settings.
    taken: BTreeMap<PortKey, Arc<(PortOwners, Listen)>>,
    /// The value in `taken` of a port that only one app uses, by app and listener index. All nodes of the app share it.
    sole: BTreeMap<(AppName, usize), Arc<(PortOwners, Listen)>>,
    /// For each port with HTTP/3 enabled, one app that enables it.
    http3: BTreeMap<(NodeId, u16), AppName>,
    /// The new spec of each app that the Raft command changes, and the nodes on which that app will be placed.
    changed: BTreeMap<AppName, (Arc<AppSpec>, BTreeSet<NodeId>)>,
    /// Host names that one Raft command moves from one app to another, keyed by (receiving app, previous app).
    host_moves: BTreeMap<(AppName, AppName), HostMove>,
    /// For each node, the lowest port that may still be free; tracked separately for UDP, HTTP/3 and other listeners.
    /// Automatic port allocation resumes its search there. Otherwise, a command that adds a thousand apps would scan
    /// the first thousand ports a thousand times.
    lowest_free: BTreeMap<(NodeId, [bool; 2]), u16>,
    /// The apps that the Raft command being applied restores from a backup.
    pub(super) restored: BTreeSet<AppName>,
}

struct HostMove {
    node: NodeId,
    port: u16,
    host: String,
}

impl PortClaims {
    pub(super) fn record_change(&mut self, spec: &Arc<AppSpec>, placed: &BTreeSet<NodeId>) {
        self.changed.insert(spec.name.clone(), (Arc::clone(spec), placed.clone()));
    }

    fn taken_by_other(
        &self,
        key: PortKey,
        app: &AppName,
        hosts: &BTreeSet<String>,
    ) -> Option<(String, AppName)> {
        let (owners, _) = self.get(key)?;
        let mut owned = hosts.iter().filter_map(|host| Some((host, owners.hosts.get(host)?)));
        owned.find(|(_, owner)| *owner != app).map(|(host, owner)| (host.clone(), owner.clone()))
    }

    fn get(&self, key: PortKey) -> Option<&(PortOwners, Listen)> {
        self.taken.get(&key).map(Arc::as_ref)
    }

    /// Reserves a port for the listener `spec.listen[entry]`.
    fn take(&mut self, key: PortKey, spec: &AppSpec, entry: usize, hosts: BTreeSet<String>) {
        let (app, listen) = (&spec.name, &spec.listen[entry]);
        match self.taken.entry(key) {
            Entry::Occupied(shared) => Arc::make_mut(shared.into_mut()).0.add(app, hosts),
            Entry::Vacant(free) => {
                let new = || Arc::new((PortOwners::sole(app, hosts), listen.clone()));
                free.insert(Arc::clone(self.sole.entry((app.clone(), entry)).or_insert_with(new)));
            }
        }
        if listen.has_http3() {
            self.http3.entry((key.0, key.1.number)).or_insert_with(|| app.clone());
        }
    }

    /// Finds a host name that is moving between apps as part of a cycle of such moves. An app that gives up a host name
    /// waits until the new owner serves it, so the apps in a cycle would deadlock.
    fn find_move_cycle(&self) -> Option<(&(AppName, AppName), &HostMove)> {
        let next_owners = |previous_owner: &AppName| {
            let previous_owner = previous_owner.clone();
            self.host_moves
                .keys()
                .filter(move |(_, from)| *from == previous_owner)
                .map(|(next_owner, _)| next_owner)
        };
        self.host_moves.iter().find(|((next_owner, previous_owner), _)| {
            let (mut visited, mut pending) = (BTreeSet::new(), vec![next_owner]);
            while let Some(app) = pending.pop() {
                if visited.insert(app) {
                    pending.extend(next_owners(app));
                }
            }
            visited.contains(previous_owner)
        })
    }
}

impl Fleet {
    /// The ports that a config generation with this spec would get on a node now, one per listener in `spec.listen`.
    pub fn choose_ports(&self, node: NodeId, spec: &AppSpec) -> Result<Vec<u16>, Rejection> {
        let follows_other_nodes = self.follows(Rule::PortsFollowOtherNodes);
        self.choose_free_ports(PortClaims { follows_other_nodes, ..PortClaims::default() }, node, spec)
    }

    pub(super) fn choose_free_ports(
        &self,
        mut claims: PortClaims,
        node: NodeId,
        spec: &AppSpec,
    ) -> Result<Vec<u16>, Rejection> {
        self.claim_fixed_ports(&mut claims, node, spec)?;
        self.claim_ports(&mut claims, node, spec)
    }

    /// Reserves, on one node, the ports for which an app spec gives an explicit number. A Raft command does this for
    /// all of its apps before it allocates ports dynamically, so that no allocated port conflicts with an explicit one.
    pub(super) fn claim_fixed_ports(
        &self,
        claims: &mut PortClaims,
        node: NodeId,
        spec: &AppSpec,
    ) -> Result<(), Rejection> {
        let member = self.member(node)?;
        for (entry, listen) in spec.listen.iter().enumerate().filter(|(_, listen)| listen.port != 0) {
            let port = listen.port;
            if member.reserved_ports.contains(&port) || self.is_balancer_port(port) {
                return Err(Rejection::PortReserved { port, node: member.name.clone() });
            }
            let key = (node, PortId::of(listen, port));
            if claims.get(key).is_some_and(|(owners, _)| owners.apps.contains(&spec.name)) {
                // An assignment cannot use the same port twice.
                return Err(Rejection::PortTaken {
                    port,
                    node: member.name.clone(),
                    owner: spec.name.clone(),
                });
            }
            if let Some(owner) =
                self.udp_conflicts(claims, node, listen, port).find(|owner| **owner != spec.name)
            {
                let (app, owner, node) = (spec.name.clone(), owner.clone(), member.name.clone());
                return Err(Rejection::CannotShare {
                    port,
                    node,
                    app,
                    owner,
                    why: HTTP3_TAKES_UDP.to_owned(),
                });
            }
            let hosts = flotilla_spec::claims(spec, listen);
            let moves = self.check_shared(claims, node, spec, listen, &hosts).map_err(
                |(owner, reason)| match reason {
                    Some(reason) => {
                        let (app, node) = (spec.name.clone(), member.name.clone());
                        Rejection::CannotShare { port, node, app, owner, why: reason }
                    }
                    None => Rejection::PortTaken { port, node: member.name.clone(), owner },
                },
            )?;
            for (host, from) in moves.into_iter().filter(|(_, from)| claims.changed.contains_key(from)) {
                claims.host_moves.entry((spec.name.clone(), from)).or_insert(HostMove { node, port, host });
            }
            claims.take(key, spec, entry, hosts);
        }
        Ok(())
    }

    pub(super) fn check_host_moves(&self, claims: &PortClaims) -> Result<(), Rejection> {
        let Some(((next_owner, previous_owner), HostMove { node, port, host })) = claims.find_move_cycle()
        else {
            return Ok(());
        };
        let reason = if host == ANY_HOST {
            "it takes the port from that app, which takes over another port or host in the same apply: \
             move one of them in another apply"
                .to_owned()
        } else {
            format!(
                "it takes the host `{host}` from there, and hosts go back there in the same apply: \
                 move those in another one, before or after"
            )
        };
        let (app, owner) = (next_owner.clone(), previous_owner.clone());
        Err(Rejection::CannotShare { port: *port, node: self.node_name(*node), app, owner, why: reason })
    }

    /// Checks whether an app may share a port with the apps that already use it. On success, returns the host names
    /// that the app takes over from apps that will stop serving them.
    ///
    /// On a conflict, returns the other app and the reason. The reason is `None` if the conflict is that both apps are
    /// the port's catch-all for unmatched hosts.
    fn check_shared(
        &self,
        claims: &PortClaims,
        node: NodeId,
        spec: &AppSpec,
        listen: &Listen,
        hosts: &BTreeSet<String>,
    ) -> Result<Vec<OwnedHost>, (AppName, Option<String>)> {
        let app = &spec.name;
        let key = (node, PortId::of(listen, listen.port));
        let held = self.ports.get(&key).map(Arc::as_ref);
        let taken = claims.get(key);
        if taken.is_none() && held.is_none_or(|held| held.other_than(app).is_none()) {
            return Ok(Vec::new());
        }
        let is_catch_all = hosts.iter().all(|host| host == ANY_HOST);
        let is_strict = !self.follows(Rule::SharedPortChanges);
        let differ = |other: &Listen| {
            self.listener_mismatch(listen, other)
                .or_else(|| Self::tls_mismatch(listen, other).filter(|_| is_strict))
        };
        // The rollouts of one apply end independently, and can leave versions side by side that no apply would admit.
        // Any further node must be able to run them too.
        let runs_beside = |owner: &AppName, generation| {
            let has_both = |other: &NodeId| {
                self.assignment(*other, owner, generation).is_some()
                    && self.listeners_at((*other, key.1), app).any(|(_, own, _)| own == spec)
            };
            // A rollback repeats an earlier spec, but the newest generations of two apps must never conflict.
            let are_newest = self.apps.get(owner).is_some_and(|record| record.wanted == generation)
                && self.apps.get(app).is_some_and(|record| *record.spec == *spec);
            claims.follows_other_nodes && !are_newest && self.assignments.keys().any(has_both)
        };
        // All owners of the port have matching settings, so comparing with one is enough. Prefer an owner that this
        // command does not change, because its settings will remain.
        let is_unchanged =
            |holder: &&AppName| !is_strict && *holder != app && !claims.changed.contains_key(*holder);
        let unchanged_owner = held.and_then(|owners| owners.apps.iter().find(is_unchanged));
        let owner = unchanged_owner.or_else(|| held?.other_than(app));
        let held_conflicts = owner.into_iter().flat_map(|owner| {
            let wanted = self.apps.get(owner).map(|record| record.wanted);
            self.listeners_at(key, owner).filter_map(move |(generation, _, other)| {
                let is_leaving =
                    unchanged_owner.is_none() || self.has_forward_rollout(owner) && Some(generation) < wanted;
                let reason = if is_leaving && !is_strict {
                    flotilla_spec::conflict(listen, other)
                } else {
                    differ(other)
                };
                Some((owner, reason.filter(|_| !runs_beside(owner, generation))?))
            })
        });
        let claimed_conflict =
            taken.and_then(|(owners, other)| Some((owners.other_than(app)?, differ(other)?)));
        if let Some((owner, reason)) = held_conflicts.chain(claimed_conflict).next() {
            return Err((
                owner.clone(),
                Some(format!("{reason}; give them the same settings, or use another port")),
            ));
        }
        let reject = |host: &str, owner: AppName| {
            let help = "remove it from that app first, or in the same apply";
            let reason = (!is_catch_all).then(|| format!("that app already has the host `{host}`: {help}"));
            Err((owner, reason))
        };
        if let Some((host, owner)) = claims.taken_by_other(key, app, hosts) {
            return reject(&host, owner);
        }
        let Some(held) = held.filter(|held| held.other_than(app).is_some()) else { return Ok(Vec::new()) };
        let mut moves = Vec::new();
        for host in hosts {
            let others = held.claimants(host).filter(|owner| *owner != app);
            for owner in others.filter(|_| !self.wants_host(key, app, host)) {
                if !self.releases_host(claims, key, owner, host)
                    && !self.listeners_at(key, owner).all(|(generation, ..)| runs_beside(owner, generation))
                {
                    return reject(host, owner.clone());
                }
                moves.push((host.clone(), owner.clone()));
            }
        }
        Ok(moves)
    }

    /// Returns the apps whose use of a UDP port conflicts with the listener `listen`. A UDP socket can serve either
    /// HTTP/3 or plain UDP, so an app conflicts if it uses the port for one and the listener for the other. An app's
    /// old config generations count too, until they have drained and are removed.
    fn udp_conflicts<'a>(
        &'a self,
        claims: &'a PortClaims,
        node: NodeId,
        listen: &Listen,
        number: u16,
    ) -> impl Iterator<Item = &'a AppName> + use<'a> {
        let (tcp, udp) = ((node, PortId::tcp(number)), (node, PortId::udp(number)));
        let is_udp = listen.protocol == Protocol::Udp;
        let held = self.ports.get(if is_udp { &tcp } else { &udp }).filter(|_| is_udp || listen.has_http3());
        let has_http3 =
            move |app: &&AppName| self.listeners_at(tcp, app).any(|(.., listen)| listen.has_http3());
        let held =
            held.into_iter().flat_map(|owners| &owners.apps).filter(move |app| !is_udp || has_http3(app));
        let for_datagrams = listen.has_http3().then(|| claims.get(udp)).flatten();
        let for_datagrams = for_datagrams.into_iter().flat_map(|(owners, _)| &owners.apps);
        let for_http3 = claims.http3.get(&(node, number)).filter(|_| is_udp);
        held.chain(for_datagrams).chain(for_http3)
    }

    /// Whether `app` is giving up the host name `host` on a port, because its new spec no longer lists the name there.
    /// Other apps on the port can use the name once the new spec has been rolled out.
    fn releases_host(&self, claims: &PortClaims, key: PortKey, app: &AppName, host: &str) -> bool {
        if let Some((spec, placed)) = claims.changed.get(app) {
            let entries = spec.listen.iter().filter(|listen| PortId::of(listen, listen.port) == key.1);
            let keeps = |listen| flotilla_spec::claims(spec, listen).contains(host);
            return !(placed.contains(&key.0) && entries.into_iter().any(keeps));
        }
        self.has_forward_rollout(app) && !self.wants_host(key, app, host)
    }

    /// Whether the rollout to an app's latest generation is progressing, paused or completed; false for a deleted app.
    fn has_forward_rollout(&self, app: &AppName) -> bool {
        let is_deleted = self.apps.get(app).is_none_or(|record| record.deleted);
        let is_forward = self.newest_rollout(app).is_some_and(|(_, rollout)| match rollout.state {
            RolloutState::Progressing | RolloutState::Paused | RolloutState::Completed => true,
            RolloutState::RollingBack
            | RolloutState::RolledBack
            | RolloutState::Failed
            | RolloutState::Superseded => false,
        });
        !is_deleted && is_forward
    }

    /// Whether the latest generation of an app is configured to serve a host name on a port.
    fn wants_host(&self, key: PortKey, app: &AppName, host: &str) -> bool {
        let Some(wanted) = self.apps.get(app).map(|record| record.wanted) else { return false };
        let mut entries = self.listeners_at(key, app).filter(|(generation, ..)| *generation == wanted);
        entries.any(|(_, spec, listen)| flotilla_spec::claims(spec, listen).contains(host))
    }

    /// Returns the apps that will take over host names from `app`, each with one such name. These are names that `app`
    /// still serves, but that its latest config generation no longer lists.
    ///
    /// The rollout of `app` waits until the returned apps serve those names. An app that is itself waiting to hand over
    /// a name is omitted if the waits could otherwise form a cycle.
    pub fn next_host_owners(&self, app: &AppName) -> BTreeMap<AppName, String> {
        let wanted = |app: &AppName| self.apps.get(app).map(|record| record.wanted);
        let mut next_owners = self.all_next_host_owners(app);
        next_owners.retain(|next_owner, _| {
            wanted(next_owner) >= wanted(app) || self.all_next_host_owners(next_owner).is_empty()
        });
        next_owners
    }

    fn all_next_host_owners(&self, app: &AppName) -> BTreeMap<AppName, String> {
        let mut next_owners = BTreeMap::new();
        if !self.has_forward_rollout(app) {
            return next_owners;
        }
        for (key, owners, host) in self.moving_hosts_of(app) {
            let others = owners.claimants(host).filter(|other| *other != app);
            let mut others = others.filter(|other| self.wants_host(key, other, host)).peekable();
            if others.peek().is_some() && self.serves_host(key, app, host) && !self.wants_host(key, app, host)
            {
                next_owners.extend(others.map(|other| (other.clone(), host.to_owned())));
            }
        }
        next_owners
    }

    /// Returns the host names that other apps have taken over from `app`, each mapped to the app that took it. Older
    /// versions of the configuration of `app` still list these names.
    pub(super) fn lost_hosts(&self, app: &AppName) -> BTreeMap<String, AppName> {
        let lost = self.moving_hosts_of(app).flat_map(|(key, owners, host)| {
            let others = owners.claimants(host).filter(move |other| *other != app);
            let new_owners = others
                .filter(move |other| self.has_forward_rollout(other) && self.wants_host(key, other, host));
            new_owners.map(|other| (host.to_owned(), other.clone()))
        });
        lost.collect()
    }

    fn moving_hosts_of<'a>(
        &'a self,
        app: &'a AppName,
    ) -> impl Iterator<Item = (PortKey, &'a PortOwners, &'a str)> {
        let keys: BTreeSet<PortKey> = self
            .assignments
            .keys()
            .flat_map(|node| self.assignments_of(*node, app).map(move |(_, assignment)| (*node, assignment)))
            // Only TCP ports are shared by host names.
            .flat_map(|(node, assignment)| {
                assignment.ports.iter().map(move |port| (node, PortId::tcp(*port)))
            })
            .collect();
        let held = keys.into_iter().filter_map(|key| Some((key, self.ports.get(&key)?.as_ref())));
        held.flat_map(move |(key, owners)| {
            let moving = owners.moving.iter().filter(move |(_, apps)| apps.contains(app));
            moving.map(move |(host, _)| (key, owners, host.as_str()))
        })
    }

    /// Whether the node is assigned to serve a config generation of the app that lists the given host name on this
    /// port.
    fn serves_host(&self, key: PortKey, app: &AppName, host: &str) -> bool {
        let serves = |generation| {
            self.assignment(key.0, app, generation)
                .is_some_and(|assignment| assignment.desired == Desired::Serve)
        };
        let mut entries = self.listeners_at(key, app).filter(|(generation, ..)| serves(*generation));
        entries.any(|(_, spec, listen)| flotilla_spec::claims(spec, listen).contains(host))
    }

    /// The config generations of an app on a node, oldest first, each with its listeners (`listen` entries) on the
    /// given port.
    fn listeners_at(
        &self,
        (node, port): PortKey,
        app: &AppName,
    ) -> impl Iterator<Item = (GenerationId, &AppSpec, &Listen)> {
        self.assignments_of(node, app).flat_map(move |(generation, assignment)| {
            let spec = self.generations.get(&(app.clone(), generation)).map(|generation| &*generation.spec);
            let entries = spec
                .into_iter()
                .flat_map(move |spec| spec.listen.iter().map(move |listen| (generation, spec, listen)));
            let held = entries.zip(&assignment.ports);
            held.filter(move |((_, _, listen), held)| PortId::of(listen, **held) == port)
                .map(|(entry, _)| entry)
        })
    }

    /// Maps each host name that an app is configured to serve on a port to the app's newest config generation that
    /// lists it.
    fn host_claims_at(&self, key: PortKey, app: &AppName) -> BTreeMap<String, GenerationId> {
        let entries = self.listeners_at(key, app);
        let claims = entries.flat_map(|(generation, spec, listen)| {
            flotilla_spec::claims(spec, listen).into_iter().map(move |host| (host, generation))
        });
        claims.collect()
    }

    /// Allocates a port on a node for each of an app's listeners (`spec.listen`). A listener with port 0 keeps its
    /// current port, or else gets the one reserved for it when a backup was restored, or else the lowest free port in
    /// the node's pool.
    pub(super) fn claim_ports(
        &self,
        claims: &mut PortClaims,
        node: NodeId,
        spec: &AppSpec,
    ) -> Result<Vec<u16>, Rejection> {
        let member = self.member(node)?;
        let before = self.newest_assignment(node, &spec.name).map_or(&[][..], |newest| &newest.ports);
        let reserved: BTreeSet<u16> = member.reserved_ports.iter().copied().collect();
        let usable = |claims: &PortClaims, PortId { number, is_udp }: PortId| {
            number != 0
                && !reserved.contains(&number)
                && !self.is_balancer_port(number)
                && !claims.taken.contains_key(&(node, PortId { number, is_udp }))
        };
        let (from, to) = member.port_pool;
        let mut ports = Vec::with_capacity(spec.listen.len());
        for (entry, listen) in spec.listen.iter().enumerate() {
            if listen.port != 0 {
                ports.push(listen.port);
                continue;
            }
            let id = |number| PortId::of(listen, number);
            let is_own = |port| {
                self.ports.get(&(node, id(port))).is_none_or(|held| held.other_than(&spec.name).is_none())
            };
            let usable = |claims: &PortClaims, port| {
                usable(claims, id(port)) && self.udp_conflicts(claims, node, listen, port).next().is_none()
            };
            let mut preferred = [
                before.get(entry).copied(),
                self.port_reservations.preferred(&spec.name, &member.name, entry),
            ];
            if claims.restored.contains(&spec.name) {
                preferred.reverse();
            }
            let sticky = preferred.into_iter().flatten().find(|port| usable(claims, *port) && is_own(*port));
            let chosen = sticky.or_else(|| {
                let is_set_aside = self.ports_set_aside(member.port_pool);
                let pool_key = (node, [id(0).is_udp, listen.has_http3()]);
                let lowest = claims.lowest_free.get(&pool_key).copied().unwrap_or(from);
                let mut held = self.held_ports_between(node, id(lowest), to).peekable();
                let free = (lowest..=to).find(|port| {
                    held.next_if_eq(port).is_none() && !is_set_aside(*port) && usable(claims, *port)
                });
                claims.lowest_free.insert(pool_key, free.unwrap_or(to));
                // A reserved port is the last resort.
                free.or_else(|| {
                    let mut reserved = (from..=to).filter(|port| is_set_aside(*port));
                    reserved
                        .find(|port| !self.ports.contains_key(&(node, id(*port))) && usable(claims, *port))
                })
            });
            let exhausted = || Rejection::PortPoolExhausted { node: member.name.clone(), from, to };
            let port = chosen.ok_or_else(exhausted)?;
            claims.take((node, id(port)), spec, entry, flotilla_spec::claims(spec, listen));
            ports.push(port);
        }
        Ok(ports)
    }

    /// Returns the lowest port in the node's range of allocatable ports that is unused, usable for the listener
    /// `listen`, and accepted by the predicate `fits`.
    pub(super) fn find_free_port(
        &self,
        node: NodeId,
        listen: &Listen,
        fits: impl Fn(u16) -> bool,
    ) -> Result<u16, Rejection> {
        let member = self.member(node)?;
        let (from, to) = member.port_pool;
        let mut held = self.held_ports_between(node, PortId::of(listen, from), to).peekable();
        let claims = PortClaims::default();
        let mut free = (from..=to).filter(|port| {
            held.next_if_eq(port).is_none()
                && *port != 0
                && !self.is_balancer_port(*port)
                && !member.reserved_ports.contains(port)
                && self.udp_conflicts(&claims, node, listen, *port).next().is_none()
                && fits(*port)
        });
        let (lowest, is_set_aside) = (free.next(), self.ports_set_aside(member.port_pool));
        let unreserved = lowest.into_iter().chain(free).find(|port| !is_set_aside(*port));
        unreserved.or(lowest).ok_or_else(|| Rejection::PortPoolExhausted {
            node: member.name.clone(),
            from,
            to,
        })
    }

    /// Returns a predicate for the ports of a pool that are allocated last: those that are reserved for restored apps,
    /// or granted to a team. A grant of the whole pool sets nothing aside.
    fn ports_set_aside(&self, (from, to): (u16, u16)) -> impl Fn(u16) -> bool {
        let has_grants = self.follows(Rule::GrantedPortsLast);
        let grants = self.teams.iter().filter(|_| has_grants).flat_map(|(_, team)| &team.grants);
        let granted = Vec::from_iter(grants.filter_map(|grant| {
            let Grant::Ports { first, last } = *grant else { return None };
            (from < first || last < to).then_some(first..=last)
        }));
        move |port| self.port_reservations.contains(port) || granted.iter().any(|range| range.contains(&port))
    }

    /// Returns the port numbers that apps use on a node, in the inclusive range `from` to `to`, in ascending order.
    fn held_ports_between(&self, node: NodeId, from: PortId, to: u16) -> impl Iterator<Item = u16> {
        let last = PortId { number: to, ..from };
        let held = (from <= last).then(|| self.ports.range((node, from)..=(node, last)));
        held.into_iter().flatten().map(|((_, port), _)| port.number)
    }

    /// Marks a node's ports as in use by an app that is assigned to it. `ports` has one port for each listener in the
    /// app's spec (`spec.listen`).
    pub(super) fn hold_ports(&mut self, node: NodeId, spec: &AppSpec, ports: &[u16]) {
        let app = &spec.name;
        for (listen, port) in spec.listen.iter().zip(ports) {
            let key = (node, PortId::of(listen, *port));
            let hosts = flotilla_spec::claims(spec, listen);
            let Some(owners) = self.ports.get(&key) else {
                let owners = self.shared_with_previous_node(&self.ports, key, PortOwners::sole(app, hosts));
                self.ports.insert(key, owners);
                continue;
            };
            // Most changes keep an app's hosts, and need no copy of what all apps on the port own.
            if owners.are_settled(app, &hosts) {
                continue;
            }
            let owners = Arc::make_mut(&mut self.ports[&key]);
            owners.apps.insert(app.clone());
            let mut moving = BTreeSet::new();
            for host in hosts {
                match owners.hosts.get(&host) {
                    Some(owner) if owner != app || owners.moving.contains_key(&host) => {
                        moving.insert(host);
                    }
                    Some(_) | None => drop(owners.hosts.insert(host, app.clone())),
                }
            }
            self.reassign_hosts(key, app, &moving);
        }
    }

    /// A port usually has the same owners on all nodes. A copy for each would be most of the state of a large cluster.
    fn shared_with_previous_node(
        &self,
        ports: &OrdMap<PortKey, Arc<PortOwners>>,
        (node, port): PortKey,
        owners: PortOwners,
    ) -> Arc<PortOwners> {
        let previous = node.0.checked_sub(1).and_then(|id| self.assignments.get_prev(&NodeId(id)));
        let there = previous.and_then(|(previous, _)| ports.get(&(*previous, port)));
        there.filter(|there| ***there == owners).cloned().unwrap_or_else(|| Arc::new(owners))
    }

    /// Releases an app's ownership of the given listening ports on a node, except for ports that another config
    /// generation of the app still uses on that node.
    pub(super) fn release_ports(&mut self, node: NodeId, spec: &AppSpec, ports: &[u16]) {
        let app = &spec.name;
        for (listen, port) in spec.listen.iter().zip(ports) {
            let key = (node, PortId::of(listen, *port));
            let kept = self.host_claims_at(key, app);
            let hosts = flotilla_spec::claims(spec, listen);
            let keeps_all = !kept.is_empty() && hosts.iter().all(|host| kept.contains_key(host));
            if keeps_all && self.ports.get(&key).is_some_and(|owners| owners.are_settled(app, &hosts)) {
                continue;
            }
            let Some(owners) = self.ports.get_mut(&key).map(Arc::make_mut) else { continue };
            let mut moving = BTreeSet::new();
            for host in hosts {
                if owners.moving.contains_key(&host) {
                    moving.insert(host);
                } else if !kept.contains_key(&host) {
                    owners.hosts.remove(&host);
                }
            }
            if kept.is_empty() {
                owners.apps.remove(app);
            }
            if owners.apps.is_empty() {
                self.ports.remove(&key);
            }
            self.reassign_hosts(key, app, &moving);
        }
    }

    /// Recomputes which app receives the traffic for each of `hosts` on a port that several apps share. The candidates
    /// for a host name are the apps already recorded as using it, plus `app`.
    fn reassign_hosts(&mut self, key: PortKey, app: &AppName, hosts: &BTreeSet<String>) {
        if hosts.is_empty() {
            return;
        }
        let Some(held) = self.ports.get(&key) else { return };
        let mut claims_by_app: BTreeMap<AppName, BTreeMap<String, GenerationId>> = BTreeMap::new();
        let mut ranked = Vec::with_capacity(hosts.len());
        for host in hosts {
            let apps: BTreeSet<&AppName> = held.claimants(host).chain([app]).collect();
            let mut claims = Vec::new();
            for app in apps {
                let app_claims =
                    claims_by_app.entry(app.clone()).or_insert_with(|| self.host_claims_at(key, app));
                claims.extend(app_claims.get(host).map(|generation| (*generation, app.clone())));
            }
            ranked.push((host, claims));
        }
        let Some(owners) = self.ports.get_mut(&key).map(Arc::make_mut) else { return };
        for (host, claims) in ranked {
            owners.assign_host(host, claims);
        }
    }

    /// Rebuilds the table of which apps own each node's ports, from the config generations assigned to the nodes. Fails
    /// if the latest generations of two apps use the same host name.
    pub(crate) fn held_ports(&self) -> Result<OrdMap<PortKey, Arc<PortOwners>>, String> {
        let mut held: BTreeMap<PortKey, BTreeMap<AppName, BTreeMap<String, GenerationId>>> = BTreeMap::new();
        for (node, assignments) in &self.assignments {
            for (key @ (app, number), assignment) in assignments {
                let generation =
                    self.generations.get(key).ok_or_else(|| format!("{app}: no such generation"))?;
                for (listen, port) in generation.spec.listen.iter().zip(&assignment.ports) {
                    let key = (*node, PortId::of(listen, *port));
                    let claims = held.entry(key).or_default().entry(app.clone()).or_default();
                    let hosts = flotilla_spec::claims(&generation.spec, listen);
                    claims.extend(hosts.into_iter().map(|host| (host, *number)));
                }
            }
        }
        let is_wanted = |(generation, app): &&(GenerationId, AppName)| {
            self.apps.get(app).is_some_and(|record| record.wanted == *generation)
        };
        let mut ports = OrdMap::new();
        for ((node, port), claims_by_app) in held {
            let mut owners =
                PortOwners { apps: claims_by_app.keys().cloned().collect(), ..PortOwners::default() };
            let mut claims: BTreeMap<String, Vec<(GenerationId, AppName)>> = BTreeMap::new();
            for (app, hosts) in claims_by_app {
                for (host, generation) in hosts {
                    claims.entry(host).or_default().push((generation, app.clone()));
                }
            }
            for (host, claims) in claims {
                let wanted: Vec<_> = claims.iter().filter(is_wanted).map(|(_, app)| app).collect();
                if let [one, other, ..] = wanted[..] {
                    return Err(format!(
                        "host {host} on port {} of node {node} is claimed by both {one} and {other}",
                        port.number
                    ));
                }
                owners.assign_host(&host, claims);
            }
            ports.insert((node, port), self.shared_with_previous_node(&ports, (node, port), owners));
        }
        Ok(ports)
    }
}
