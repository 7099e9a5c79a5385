//! Passes the addresses of the fleet's load balancers to the data plane, so that a load balancer is not mistaken for a
//! single client with very many connections.
//!
//! These are the addresses at which the fleet manages its registered load balancers, and the source addresses of agent
//! checks. A load balancer that connects from another address must be listed in a listener's `trusted_proxies`.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use flotilla_proxy::Proxy;
use flotilla_raft_store::{Balancer, BalancerKind, Fleet, LastKnownGood, NodeId};
use tokio::time::{Instant, MissedTickBehavior};

use super::local::LocalReadiness;

/// How often the set of external load balancer addresses is refreshed, from their host names and from the source
/// addresses of HAProxy agent checks.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for resolving one host name. A name that times out is skipped until the next refresh.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the data plane's set of external load balancer addresses up to date. It reads them from the last known good
/// cluster state instead of the Raft replica, because load balancers also send traffic while the Raft store is closed.
pub async fn run(proxy: Proxy, local: Arc<LocalReadiness>) -> anyhow::Result<()> {
    let mut served = local.served.clone();
    let mut ticker = tokio::time::interval(REFRESH_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_balancers = None;
    loop {
        // Cancel-safe: watch channels, notifications and intervals lose no events.
        let is_due = tokio::select! {
            changed = served.changed() => changed.map(|()| false)?,
            () = local.pollers.new_agent_check_source() => true,
            _ = ticker.tick() => true,
        };
        let LastKnownGood { identity, fleet } = served.borrow_and_update().clone();
        let balancers = Some((fleet.balancers.clone(), fleet.deferred_balancers.clone()));
        if !is_due && last_balancers == balancers {
            continue;
        }
        let mut addresses = local.pollers.agent_check_sources(Instant::now());
        for host in hosts(&fleet, identity.node) {
            addresses.extend(resolve(&host).await);
        }
        proxy.set_balancer_addresses(addresses);
        last_balancers = balancers;
    }
}

/// Returns the host names or addresses, with or without a port, from which load balancers may connect to this node.
fn hosts(fleet: &Fleet, me: NodeId) -> BTreeSet<String> {
    let node_address = |node: &NodeId| match *node == me {
        true => Some("127.0.0.1".to_owned()),
        false => fleet.members.get(node).map(|member| member.traffic_address.clone()),
    };
    let hosts_of = |balancer: &Balancer| -> Vec<String> {
        match &balancer.kind {
            BalancerKind::Haproxy(haproxy) => {
                let node_address = haproxy.node.as_ref().and_then(node_address);
                let own = Some(haproxy.address.clone()).filter(|address| !address.starts_with('/'));
                own.into_iter().chain(node_address).collect()
            }
            BalancerKind::Envoy { admin, .. } => admin.clone(),
            BalancerKind::Nginx { node } => node_address(node).into_iter().collect(),
            BalancerKind::AgentCheck { .. } | BalancerKind::TcpCheck { .. } | BalancerKind::Exported(_) => {
                Vec::new()
            }
        }
    };
    // A balancer that was restored as inactive may still have the nodes, and send them clients.
    let deferred = fleet.deferred_balancers.values().map(|deferred| &deferred.balancer);
    fleet.balancers.values().map(Arc::as_ref).chain(deferred).flat_map(hosts_of).collect()
}

/// Resolves a host name or address, with or without a port, to IP addresses. Returns an empty list if that fails.
pub(crate) async fn resolve(host: &str) -> Vec<IpAddr> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return vec![ip];
    }
    if let Ok(address) = host.parse::<std::net::SocketAddr>() {
        return vec![address.ip()];
    }
    let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let host_port = if has_port { host.to_owned() } else { format!("{host}:0") };
    match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(host_port)).await {
        Ok(Ok(found)) => found.map(|address| address.ip()).collect(),
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{DeferredBalancer, Haproxy};

    use super::*;
    use crate::testing::member;

    #[test]
    fn a_balancer_host_is_its_admin_address_or_the_node_it_runs_on() {
        let haproxy = |address: &str, node| {
            BalancerKind::Haproxy(Haproxy {
                address: address.to_owned(),
                node,
                backend: "{app}".to_owned(),
                prefix: String::new(),
                options: String::new(),
            })
        };
        let (me, other) = (NodeId(1), NodeId(2));
        for (kind, want) in [
            (haproxy("10.0.0.5:9999", None), vec!["10.0.0.5:9999"]),
            (haproxy("/run/haproxy.sock", Some(me)), vec!["127.0.0.1"]),
            (haproxy("/run/haproxy.sock", Some(other)), vec!["n2"]),
            (BalancerKind::Envoy { port: 1, admin: vec!["edge:9901".to_owned()] }, vec!["edge:9901"]),
            (BalancerKind::Nginx { node: other }, vec!["n2"]),
            (BalancerKind::AgentCheck { port: 1 }, vec![]),
        ] {
            let mut fleet = Fleet::default();
            let balancer = Balancer::new(kind);
            fleet.members.insert(other, Arc::new(member("n2")));
            let mut restored = fleet.clone();
            restored
                .deferred_balancers
                .insert("edge".to_owned(), DeferredBalancer::inactive(balancer.clone(), None));
            fleet.balancers.insert("edge".to_owned(), Arc::new(balancer));
            assert_eq!(hosts(&fleet, me), want.into_iter().map(str::to_owned).collect());
            assert_eq!(hosts(&restored.node_view(me), me), hosts(&fleet, me));
        }
    }

    #[tokio::test]
    async fn an_address_resolves_with_and_without_a_port() {
        for (host, want) in [
            ("10.0.0.5:9999", vec!["10.0.0.5"]),
            ("10.0.0.5", vec!["10.0.0.5"]),
            ("[2001:db8::1]:80", vec!["2001:db8::1"]),
            ("2001:db8::1", vec!["2001:db8::1"]),
            ("not a name", vec![]),
        ] {
            let want: Vec<IpAddr> = want.into_iter().map(|ip| ip.parse().unwrap()).collect();
            assert_eq!(resolve(host).await, want, "{host}");
        }
    }
}
