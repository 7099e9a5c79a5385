//! Serves endpoints to Envoy over xDS. Every node accepts xDS streams, but a follower forwards them to the leader,
//! which produces all responses. When leadership changes, the streams end; Envoy keeps its configuration and
//! reconnects. A node that has long been without a leader serves what it presumes (see `leaderless`), in short streams,
//! so that Envoy reconnects to a node that has a leader if there is one.
//!
//! Both state-of-the-world and incremental xDS are served (module `session`), over ADS and EDS. An ACK only shows what
//! Envoy has accepted. If the address of Envoy's admin interface is known, Envoy's actual state is therefore queried
//! too (module `admin`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use flotilla_raft_store::{Balancer, BalancerKind, NodeId};
use tokio::sync::watch;

use super::{
    desired::{EndpointState, Service},
    status::{Client, Health, ObservedServerState, Server, SyncOutcome},
};

mod admin;
mod quic;
pub(super) mod serve;
mod session;

/// What has been sent on one xDS stream, and what the client has acknowledged.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subscriber {
    pub balancer: String,
    pub client: Client,
    /// For each service that the xDS stream subscribes to, the last version that Envoy acknowledged; `None` if there is
    /// none yet.
    pub(crate) acked: BTreeMap<String, Option<Arc<Service>>>,
}

/// All xDS streams that this leader serves.
#[derive(Default)]
pub(crate) struct XdsSubscribers {
    streams: Mutex<(u64, BTreeMap<u64, Subscriber>)>,
    changed: watch::Sender<()>,
}

impl XdsSubscribers {
    fn register(&self, subscriber: Subscriber) -> u64 {
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        streams.0 += 1;
        let id = streams.0;
        streams.1.insert(id, subscriber);
        drop(streams);
        self.changed.send_replace(());
        id
    }

    fn update(&self, id: u64, change: impl FnOnce(&mut Subscriber)) {
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(subscriber) = streams.1.get_mut(&id) {
            change(subscriber);
        }
        drop(streams);
        self.changed.send_replace(());
    }

    fn unregister(&self, id: u64) {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner).1.remove(&id);
        self.changed.send_replace(());
    }

    pub(super) fn for_balancer(&self, balancer: &str) -> Vec<Subscriber> {
        let streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        streams.1.values().filter(|subscriber| subscriber.balancer == balancer).cloned().collect()
    }

    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

/// The observed state of the Envoy instances that make up one load balancer.
pub(super) struct Observation {
    pub(super) health: Option<Health>,
    pub(super) outcome: SyncOutcome,
    pub(super) clients: Vec<Client>,
}

pub(super) async fn observe(
    settings: &Balancer,
    subscribers: &[Subscriber],
    services: &[Service],
) -> Observation {
    let mut outcome = SyncOutcome { servers: servers(subscribers, services), ..SyncOutcome::default() };
    for Subscriber { client, .. } in subscribers {
        if !client.error.is_empty() {
            outcome.problems.push(format!("{} rejected the xDS update: {}", client.id, client.error));
        }
    }
    let known: BTreeSet<&str> = services.iter().map(|service| service.name.as_str()).collect();
    let subscribed: BTreeSet<&String> =
        subscribers.iter().flat_map(|subscriber| subscriber.acked.keys()).collect();
    for name in subscribed.into_iter().filter(|name| !known.contains(name.as_str())) {
        outcome.problems.push(format!("an Envoy subscribes to service `{name}`, which does not exist"));
    }
    if let BalancerKind::Envoy { admin, .. } = &settings.kind {
        for address in admin {
            match admin::fetch_clusters(address).await {
                Ok(clusters) => admin::apply_actual_state(&mut outcome.servers, &clusters),
                Err(reason) => outcome.problems.push(format!("{address}: {reason}")),
            }
        }
    }
    Observation {
        health: subscribers.is_empty().then_some(Health::Waiting),
        clients: subscribers.iter().map(|subscriber| subscriber.client.clone()).collect(),
        outcome,
    }
}

/// Returns the state (such as ready or draining) that Envoy load balancers have acknowledged over xDS for each endpoint
/// that they subscribe to. If the Envoy instances disagree, a state that is out of sync takes precedence.
fn servers(subscribers: &[Subscriber], services: &[Service]) -> Vec<Server> {
    let mut servers = Vec::new();
    for service in services {
        let acked: Vec<&Option<Arc<Service>>> =
            subscribers.iter().filter_map(|subscriber| subscriber.acked.get(&service.name)).collect();
        if acked.is_empty() {
            continue;
        }
        for endpoint in &service.endpoints {
            let observed = acked.iter().map(|acked| match acked {
                None => ObservedServerState::Unknown,
                Some(acked) => state_of(acked, endpoint.node),
            });
            let wanted = Server::new(service, endpoint, ObservedServerState::Ready);
            let mut all: Vec<Server> =
                observed.map(|observed| Server { observed, ..wanted.clone() }).collect();
            all.sort_by_key(Server::is_in_sync);
            servers.extend(all.into_iter().next());
        }
    }
    servers
}

fn state_of(service: &Service, node: NodeId) -> ObservedServerState {
    match service.endpoints.iter().find(|endpoint| endpoint.node == node).map(|endpoint| endpoint.state) {
        Some(EndpointState::Ready) => ObservedServerState::Ready,
        Some(EndpointState::Drain) => ObservedServerState::Drain,
        Some(EndpointState::Down | EndpointState::Silent) => ObservedServerState::Maint,
        Some(EndpointState::Unknown) => ObservedServerState::Unknown,
        None => ObservedServerState::Absent,
    }
}
