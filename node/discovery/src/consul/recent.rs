//! Keeps the instances of a Consul service in use while the Consul agent on their host restarts. Performs no I/O.
//!
//! Consul reports an agent's instances as critical while the agent is down, and after its restart until their health
//! checks have run. If an agent leaves the Consul cluster, its instances are removed from the catalog. In neither case
//! have the instances failed, so they stay in use for a limited time if the service has no healthy instance.
//! An instance that yields no endpoint, because it has no port or its name does not resolve, never counts as healthy.

use std::{collections::BTreeMap, time::Duration};

use flotilla_spec::ConsulService;
use tokio::time::Instant;

use super::instances::{HostNames, Instance, InstanceKey, Node};

/// How long a previously healthy instance of a Consul service keeps getting traffic while its health is unknown. This
/// allows for a restart of its Consul agent and the first run of its health checks, which Consul delays by up to one
/// check interval.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The instances of a Consul service that may be used as endpoints: the healthy ones, and for a grace period those that
/// were healthy before their health became unknown, for example because their Consul agent restarted.
#[derive(Default)]
pub(super) struct RecentInstances {
    entries: BTreeMap<InstanceKey, Entry>,
    /// When a query to the Consul agent last failed.
    outage_at: Option<Instant>,
    /// Whether the last query to the Consul agent has failed.
    is_in_outage: bool,
}

struct Entry {
    /// The Consul service instance, with the data from the last response in which it was healthy.
    instance: Instance,
    /// Since when the health of the Consul instance has been unknown; `None` while it is healthy.
    unknown_since: Option<Instant>,
    /// Whether the latest response from Consul contains the instance.
    is_listed: bool,
    /// Whether the service instance disappeared during a Consul outage, possibly because Consul lost its data. Such a
    /// loss looks like a deregistration, because the new catalog can register a node with the same id and index as
    /// before.
    may_be_lost: bool,
}

impl RecentInstances {
    /// Records that a query to Consul has failed, and restarts the grace period of each service instance whose health
    /// is unknown. The last known endpoints stay in use during a Consul outage of any length, so the outage must not
    /// use up those periods.
    pub(super) fn record_outage(&mut self, now: Instant) {
        (self.outage_at, self.is_in_outage) = (Some(now), true);
        for since in self.entries.values_mut().filter_map(|entry| entry.unknown_since.as_mut()) {
            *since = now;
        }
    }

    /// Updates the set of recently healthy instances of a Consul service from the instances in Consul's latest
    /// response. `host_names` may lack the names that are new in it.
    pub(super) fn update(
        &mut self,
        instances: &[Instance],
        service: &ConsulService,
        host_names: &HostNames,
        now: Instant,
    ) {
        let listed: BTreeMap<_, _> = instances.iter().map(|instance| (instance.key(), instance)).collect();
        let has_healthy = instances.iter().any(|instance| instance.is_usable(service, host_names));
        let follows_outage = self.follows_outage(now);
        let ends_outage = std::mem::take(&mut self.is_in_outage);
        self.entries.retain(|key, entry| {
            entry.is_listed = listed.contains_key(key);
            entry.may_be_lost = !entry.is_listed && (ends_outage || entry.may_be_lost);
            let may_return = entry.may_be_lost || entry.instance.has_agent();
            let is_unknown = listed.get(key).map_or(!has_healthy && may_return, |instance| {
                // A failure without any output looks like a check that has not run.
                let may_have_restarted = follows_outage || entry.unknown_since.is_some();
                instance.is_health_unknown()
                    && (may_have_restarted || !instance.may_fail_silently(&entry.instance))
            });
            is_unknown && now - *entry.unknown_since.get_or_insert(now) < GRACE_PERIOD
        });
        let passing = instances.iter().filter(|instance| instance.weight(service).is_some());
        self.entries.extend(passing.map(|instance| {
            (
                instance.key(),
                Entry {
                    instance: instance.clone(),
                    unknown_since: None,
                    is_listed: true,
                    may_be_lost: false,
                },
            )
        }));
    }

    pub(super) fn follows_outage(&self, now: Instant) -> bool {
        self.outage_at.is_some_and(|at| now - at < GRACE_PERIOD)
    }

    pub(super) fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.entries.values().map(|entry| &entry.instance)
    }

    /// Returns the Consul nodes that host service instances which were recently healthy, but are missing from Consul's
    /// latest response.
    pub(super) fn nodes_of_unlisted(&self) -> Vec<Node> {
        let unlisted = self.entries.values().filter(|entry| !entry.is_listed && !entry.may_be_lost);
        let mut nodes: Vec<_> = unlisted.map(|entry| entry.instance.node.clone()).collect();
        nodes.dedup_by(|one, other| one.is_same_registration(other));
        nodes
    }

    /// Forgets the service instances on a Consul node that Consul no longer lists, so that they are not used as a
    /// fallback.
    ///
    /// Call this only if the node is still in the Consul catalog. That shows that the instances were deregistered on
    /// purpose, and did not disappear because the node's agent left the cluster.
    pub(super) fn remove_unlisted_of(&mut self, node: &Node) {
        self.entries.retain(|_, entry| {
            entry.is_listed || entry.may_be_lost || !entry.instance.node.is_same_registration(node)
        });
    }

    /// Returns the recently healthy instances of a Consul service whose health is now unknown, for use as a fallback.
    /// Returns none while the service has a healthy instance.
    pub(super) fn fallback(&self, service: &ConsulService, host_names: &HostNames) -> Vec<Instance> {
        let usable = || self.entries.values().filter(|entry| entry.instance.is_usable(service, host_names));
        if usable().any(|entry| entry.unknown_since.is_none()) {
            return Vec::new();
        }
        usable().map(|entry| entry.instance.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses a Consul instance written as `ADDRESS=STATE`, where the state names the result of its only check. The
    /// address `no-port` is registered without a port.
    fn instance(text: &str) -> Instance {
        let (address, state) = text.split_once('=').unwrap();
        let check = match state {
            "passing" => json!({ "Status": "passing", "CheckID": "serfHealth" }),
            "quiet" => json!({ "Status": "passing", "Type": "http" }),
            "external" => json!({ "Status": "passing" }),
            "unchecked" => json!({ "Status": "critical", "Type": "http" }),
            "failed" => json!({ "Status": "critical", "Type": "http", "Output": "refused" }),
            "ttl" | "script" => json!({ "Status": "critical", "Type": state }),
            "maintenance" => json!({ "Status": "critical", "CheckID": "_service_maintenance:web" }),
            "agent-down" => json!({ "Status": "critical", "CheckID": "serfHealth", "Output": "not live" }),
            other => panic!("unknown state {other}"),
        };
        let service = json!({ "Address": address, "Port": if address == "no-port" { 0 } else { 80 } });
        let own = (state == "passing").then(|| json!({ "Status": "passing", "Output": "200 OK" }));
        let checks = Vec::from_iter(own.into_iter().chain([check]));
        serde_json::from_value(json!({ "Node": { "Node": "n" }, "Service": service, "Checks": checks }))
            .unwrap()
    }

    #[test]
    fn instances_of_unknown_health_are_a_fallback_for_a_limited_time() {
        // Each step is a time in seconds, and a response or an event. The instances `a` and `b` start healthy.
        let cases: [(&[(u64, &str)], &str); 32] = [
            (&[(1, "a=quiet b=quiet"), (2, "a=unchecked b=unchecked")], ""),
            (&[(1, "a=quiet b=quiet"), (2, "outage"), (3, "a=unchecked b=unchecked")], "a b"),
            (&[(1, "a=quiet b=quiet"), (2, "a=agent-down"), (3, "a=unchecked b=failed")], "a"),
            (&[(1, "a=script b=script")], ""),
            (&[(1, "outage"), (2, "a=script b=script")], "a b"),
            (&[(1, "a=external b=passing"), (2, "")], "b"),
            (&[(1, "a=external"), (2, "outage"), (3, "")], "a"),
            (&[(1, "a=unchecked b=unchecked")], "a b"),
            (&[(1, "a=unchecked b=passing")], ""),
            (&[(1, "a=unchecked b=passing"), (2, "a=unchecked b=unchecked")], "a b"),
            (&[(1, "a=unchecked b=failed c=unchecked")], "a"),
            (&[(1, "a=failed b=failed"), (2, "a=unchecked b=unchecked")], ""),
            (&[(1, "a=maintenance b=agent-down")], "b"),
            (&[(1, "a=agent-down b=failed"), (60, "a=unchecked")], "a"),
            (&[(1, "a=agent-down b=failed"), (61, "a=unchecked")], ""),
            (&[(1, "a=agent-down b=failed"), (300, "outage"), (301, "a=unchecked")], "a"),
            (&[(1, "a=ttl b=ttl")], ""),
            (&[(1, "outage"), (2, "a=ttl b=ttl")], "a b"),
            (&[(1, "a=agent-down b=agent-down"), (2, "a=ttl b=ttl")], "a b"),
            (&[(1, ""), (2, "a=unchecked")], "a b"),
            (&[(1, ""), (1, "node is registered")], ""),
            (&[(1, "outage"), (2, ""), (3, ""), (3, "node is registered")], "a b"),
            (&[(1, "outage"), (2, "a=passing b=passing"), (3, ""), (3, "node is registered")], ""),
            (&[(1, "a=unchecked"), (1, "node is registered")], "a"),
            (&[(1, "a=passing"), (2, "")], "a"),
            (&[(1, "a=agent-down b=unchecked no-port=passing")], "a b"),
            (&[(1, "a=agent-down b=unchecked unresolved=passing")], "a b"),
            (&[(1, "no-port=passing")], "a b"),
            (&[(1, "unresolved=passing")], "a b"),
            (&[(1, "no-port=passing"), (1, "node is registered")], ""),
            (&[(1, "a=failed b=failed no-port=passing"), (2, "no-port=unchecked")], ""),
            (&[(1, "c=passing no-port=passing"), (2, "c=unchecked no-port=passing")], "c"),
        ];
        let names = ["a", "b", "c", "no-port"].map(|name| (name.to_owned(), vec![[10, 0, 0, 1].into()]));
        let names = HostNames::from(names);
        let (service, start) = (ConsulService::default(), Instant::now());
        for (steps, expected) in cases {
            let mut recent = RecentInstances::default();
            for (seconds, step) in [(0, "a=passing b=passing")].iter().chain(steps) {
                let now = start + Duration::from_secs(*seconds);
                match *step {
                    "outage" => recent.record_outage(now),
                    "node is registered" => {
                        recent.nodes_of_unlisted().iter().for_each(|node| recent.remove_unlisted_of(node));
                    }
                    _ => recent.update(
                        &Vec::from_iter(step.split_whitespace().map(instance)),
                        &service,
                        &names,
                        now,
                    ),
                }
            }
            let fallback = recent.fallback(&service, &names);
            assert_eq!(Vec::from_iter(fallback.iter().map(Instance::host)).join(" "), expected, "{steps:?}");
        }
    }
}
