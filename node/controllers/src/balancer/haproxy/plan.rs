//! Computes the runtime API commands that bring HAProxy's backend servers from their observed state to the desired
//! state. Performs no I/O.
//!
//! Within each backend, new servers are enabled before old ones are removed, so that capacity never drops. If HAProxy
//! is already in the desired state, there are no commands.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use flotilla_raft_store::{Haproxy, NodeId};

use super::{
    Memory, Target,
    table::{Backends, Server},
};
use crate::balancer::{
    desired::{Endpoint, EndpointState, Service},
    status::{self, ObservedServerState},
    sync::Authority,
};

#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) commands: Vec<String>,
    /// HAProxy runtime API commands that delete backend servers. HAProxy rejects them while a server has sessions,
    /// which is not treated as an error.
    pub(super) deletions: Vec<String>,
    /// The current state of the HAProxy backend server for each node address that should receive traffic.
    pub(super) servers: Vec<status::Server>,
    /// The next value of [`Memory::taken_out`].
    pub(super) taken_out: BTreeSet<(String, NodeId)>,
}

/// `wanted` has the service of each backend that the fleet manages.
pub(super) fn plan(
    target: Target<'_>,
    memory: &Memory,
    wanted: &BTreeMap<String, &Service>,
    backends: &Backends,
) -> Plan {
    let mut plan = Plan::default();
    for (name, service) in wanted {
        let sends_proxy_header = needs_proxy_header(target.settings, service);
        let backend = Backend { target, memory, name, sends_proxy_header };
        backend.plan(service, backends.get(name).map_or(&[][..], Vec::as_slice), &mut plan);
    }
    plan
}

/// The settings that all servers of one HAProxy backend share.
struct Backend<'a> {
    target: Target<'a>,
    memory: &'a Memory,
    name: &'a str,
    /// Whether `send-proxy-v2` is appended to the options of the HAProxy servers that the cluster adds.
    sends_proxy_header: bool,
}

/// Whether to add `send-proxy-v2` to servers that are added to an HAProxy backend. An explicit `send-proxy` or
/// `no-send-proxy-v2` in the configured server options takes precedence.
fn needs_proxy_header(settings: &Haproxy, service: &Service) -> bool {
    service.accepts_proxy_protocol() && !settings.options.contains("send-proxy")
}

impl Backend<'_> {
    fn plan(&self, service: &Service, servers: &[Server], plan: &mut Plan) {
        let Self { target: Target { settings, authority, members }, name: backend, .. } = *self;
        let mut free: Vec<&Server> =
            servers.iter().filter(|server| server.name.starts_with(&settings.prefix)).collect();
        let matched: Vec<(&Endpoint, Option<&Server>)> = service
            .endpoints
            .iter()
            .map(|endpoint| (endpoint, self.take_server(&mut free, endpoint)))
            .collect();
        let mut slots: Vec<&Server> =
            free.iter().copied().filter(|server| is_slot(settings, server)).collect();
        // Slots in maintenance are free and come first; the others are still going out of service.
        slots.sort_by_key(|server| server.observed_state() != ObservedServerState::Maint);
        if let (Authority::OwnServers, Some(own)) = (authority, service.endpoints.first()) {
            slots.retain(|server| server.observed_state() == ObservedServerState::Maint);
            // All nodes look for a slot at the same time, and should rarely take the same one.
            let first = own.node.0.checked_rem(slots.len() as u64).unwrap_or(0);
            slots.rotate_left(usize::try_from(first).unwrap_or(0));
        }
        let mut slots = slots.into_iter();
        let mut filled = Vec::new();
        let mut leaving = Vec::new();
        for (endpoint, server) in matched {
            let observed = server.map_or(ObservedServerState::Absent, Server::observed_state);
            plan.servers.push(status::Server::new(service, endpoint, observed));
            // HAProxy may refuse a replacement, or fail its check.
            if endpoint.state == EndpointState::Ready && observed != ObservedServerState::Ready {
                let outdated = self.dynamic_server_name(endpoint, !self.sends_proxy_header);
                free.retain(|server| server.name != outdated || !has_address(server, endpoint));
            }
            let key = (backend.to_owned(), endpoint.node);
            let has_returned = observed == ObservedServerState::Ready && self.memory.taken_out.contains(&key);
            if endpoint.state == EndpointState::Silent
                && (has_returned || observed == ObservedServerState::Maint || server.is_none())
            {
                plan.taken_out.insert(key);
            }
            match (server, endpoint.state) {
                (Some(_), EndpointState::Silent) if has_returned => {}
                (Some(server), EndpointState::Ready) => self.make_ready(server, endpoint, &mut plan.commands),
                (Some(server), EndpointState::Drain)
                    if !matches!(observed, ObservedServerState::Drain | ObservedServerState::Maint) =>
                {
                    leaving.push(format!("set server {backend}/{} state drain", server.name));
                }
                (Some(server), EndpointState::Down | EndpointState::Silent)
                    if observed != ObservedServerState::Maint =>
                {
                    leaving.push(format!("set server {backend}/{} state maint", server.name));
                }
                (None, EndpointState::Ready) => match slots.next() {
                    Some(slot) => {
                        filled.push(&slot.name);
                        self.fill_slot(slot, endpoint, &mut plan.commands);
                    }
                    None => self.add_server(endpoint, servers, &mut plan.commands),
                },
                (
                    _,
                    EndpointState::Drain
                    | EndpointState::Down
                    | EndpointState::Silent
                    | EndpointState::Unknown,
                ) => {}
            }
        }
        plan.commands.extend(leaving);
        // While this leader lacks reports from some nodes, an unmatched server may belong to one of them.
        let has_unknown = service.endpoints.iter().any(|endpoint| endpoint.state == EndpointState::Unknown);
        if has_unknown || authority == Authority::OwnServers {
            return;
        }
        // A member's server may come from the configuration file, with options that an added one would lack.
        let is_kept = |server: &Server| {
            let name = server.name.strip_prefix(&settings.prefix).and_then(|name| name.strip_prefix('-'));
            let node = name.map(|name| name.strip_suffix(".proxy").unwrap_or(name));
            let is_replaced =
                |node: &&str| service.endpoints.iter().any(|endpoint| endpoint.node_name == *node);
            node.is_some_and(|node| members.contains_key(node) && !is_replaced(&node))
        };
        for server in free.into_iter().filter(|server| !filled.contains(&&server.name)) {
            if server.observed_state() != ObservedServerState::Maint {
                plan.commands.push(format!("set server {backend}/{} state maint", server.name));
            }
            if !is_slot(settings, server) && !is_kept(server) {
                plan.deletions.push(format!("del server {backend}/{}", server.name));
            }
        }
    }

    /// Finds the HAProxy backend server that corresponds to an endpoint, by address or by node name, and removes it
    /// from `free`, the list of servers not yet matched.
    ///
    /// A server that was added with a different PROXY protocol setting does not match. It is deleted after its
    /// replacement is up.
    fn take_server<'a>(&self, free: &mut Vec<&'a Server>, endpoint: &Endpoint) -> Option<&'a Server> {
        let [name, other] = [self.sends_proxy_header, !self.sends_proxy_header]
            .map(|sends| self.dynamic_server_name(endpoint, sends));
        let is_outdated = |server: &Server| endpoint.state == EndpointState::Ready && server.name == other;
        let at = free
            .iter()
            .position(|server| has_address(server, endpoint) && !is_outdated(server))
            .or_else(|| free.iter().position(|server| server.name == name))?;
        Some(free.remove(at))
    }

    /// Returns the name for a backend server that is added to HAProxy at run time. HAProxy cannot change a server's
    /// options afterwards, so the name has a `.proxy` suffix if the server was added with the PROXY protocol enabled.
    fn dynamic_server_name(&self, endpoint: &Endpoint, sends_header: bool) -> String {
        let suffix = if sends_header { ".proxy" } else { "" };
        format!("{}-{}{suffix}", self.target.settings.prefix, endpoint.node_name)
    }

    fn make_ready(&self, server: &Server, endpoint: &Endpoint, commands: &mut Vec<String>) {
        let (backend, name) = (self.name, &server.name);
        if !has_address(server, endpoint) {
            commands.push(set_address(backend, name, endpoint));
        }
        self.set_weight(server, endpoint, commands);
        if !matches!(server.observed_state(), ObservedServerState::Ready | ObservedServerState::Failing) {
            commands.push(format!("set server {backend}/{name} state ready"));
        }
    }

    fn fill_slot(&self, slot: &Server, endpoint: &Endpoint, commands: &mut Vec<String>) {
        let (backend, name) = (self.name, &slot.name);
        commands.push(set_address(backend, name, endpoint));
        self.set_weight(slot, endpoint, commands);
        commands.push(format!("set server {backend}/{name} state ready"));
    }

    fn set_weight(&self, server: &Server, endpoint: &Endpoint, commands: &mut Vec<String>) {
        let is_static = self.memory.static_backends.contains_key(self.name);
        let weight = if is_static { server.initial_weight } else { endpoint.weight };
        // An agent check sets the weight itself, as a percentage of the configured weight.
        if server.weight != weight && !server.has_agent {
            commands.push(format!("set server {}/{} weight {weight}", self.name, server.name));
        }
    }

    /// Appends the HAProxy commands that add a server for an endpoint. A new server starts in maintenance with its
    /// checks disabled (management.txt, `add server`).
    fn add_server(&self, endpoint: &Endpoint, others: &[Server], commands: &mut Vec<String>) {
        let (backend, name) = (self.name, self.dynamic_server_name(endpoint, self.sends_proxy_header));
        let Endpoint { address, weight, .. } = endpoint;
        let mut words: Vec<&str> = self.target.settings.options.split_whitespace().collect();
        if self.sends_proxy_header {
            words.push("send-proxy-v2");
        }
        let mut options: String = words.iter().flat_map(|word| [" ", word]).collect();
        let admin =
            self.target.members.get(&*endpoint.node_name).and_then(|admin| admin.parse::<SocketAddr>().ok());
        // Like the exported servers, if the admin ports are on another network.
        if let Some(admin) = admin.filter(|admin| !admin.ip().is_unspecified() && !words.contains(&"addr"))
            && others
                .iter()
                .any(|other| other.has_check_address && other.name.starts_with(&self.target.settings.prefix))
        {
            options += &format!(" addr {} port {}", admin.ip(), admin.port());
        }
        commands.push(format!("add server {backend}/{name} {address} weight {weight}{options}"));
        if words.contains(&"check") {
            commands.push(format!("enable health {backend}/{name}"));
        }
        if words.contains(&"agent-check") {
            commands.push(format!("enable agent {backend}/{name}"));
        }
        commands.push(format!("enable server {backend}/{name}"));
    }
}

fn has_address(server: &Server, endpoint: &Endpoint) -> bool {
    server.address == Some(endpoint.address.ip()) && server.port == endpoint.address.port()
}

/// Whether an HAProxy server comes from a `server-template`, that is, its name is the template's prefix followed by a
/// number.
fn is_slot(settings: &Haproxy, server: &Server) -> bool {
    let number = server.name.strip_prefix(&settings.prefix).unwrap_or_default();
    !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}

fn set_address(backend: &str, name: &str, endpoint: &Endpoint) -> String {
    format!("set server {backend}/{name} addr {} port {}", endpoint.address.ip(), endpoint.address.port())
}

#[cfg(test)]
mod tests;
