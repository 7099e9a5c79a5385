//! The desired and observed state of external load balancers, for operators and the rollout coordinator. It is kept
//! only in the leader's memory, and is not replicated.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
};

pub use flotilla_api::state::ObservedServerState;
use flotilla_raft_store::{Fleet, NodeId};
use flotilla_spec::AppName;
use tokio::{sync::watch, time::Instant};

use super::desired::{Endpoint, EndpointState, Service};
use crate::cluster::observed::{ObservedBalancer, Route, Routes};

/// Status of one external load balancer, as observed by this leader in its current Raft term.
#[derive(Clone, Debug, Default)]
pub struct Status {
    pub health: Health,
    /// The reasons why an external load balancer's configuration differs from the one that the cluster wants it to
    /// have.
    pub problems: Vec<String>,
    pub(crate) pushes: u64,
    pub(crate) pushed_at: Option<Instant>,
    pub observed_at: Option<Instant>,
    pub servers: Vec<Server>,
    pub clients: Vec<Client>,
    /// `None` if unknown.
    pub(crate) routes: Option<Arc<Routes>>,
    /// See [`ObservedBalancer::with_proxy_header`].
    pub(crate) with_proxy_header: Arc<BTreeSet<String>>,
}

/// Whether the observed state of an external load balancer matches the state that the cluster wants it to have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// The state of the external load balancer has not been observed yet.
    #[default]
    Unknown,
    /// The external load balancer's observed backend servers match those that the cluster wants it to have.
    InSync,
    /// The external load balancer's observed state differs from the desired state.
    Drifting,
    /// The last attempt to sync the external load balancer failed, so its state is unknown.
    Failing,
    /// No Envoy instance of this external load balancer is connected to the cluster's xDS server.
    Waiting,
    /// The load balancer polls the nodes with health checks; the cluster pushes no configuration to it.
    Polling,
}

/// The desired and observed state of one backend server in an external load balancer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    pub service: String,
    pub app: Option<AppName>,
    pub node: NodeId,
    pub node_name: String,
    pub address: SocketAddr,
    pub desired: EndpointState,
    pub observed: ObservedServerState,
}

/// A connected xDS client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Client {
    pub id: String,
    pub(crate) connected_via: String,
    pub kind: String,
    pub sent: String,
    pub(crate) acknowledged: String,
    pub error: String,
}

/// The result of one attempt to update an external load balancer's configuration to the desired state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SyncOutcome {
    /// Number of changes that one reconciliation pass made to the configuration of an external load balancer.
    pub changes: u64,
    pub problems: Vec<String>,
    pub(crate) servers: Vec<Server>,
}

impl Server {
    pub fn new(service: &Service, endpoint: &Endpoint, observed: ObservedServerState) -> Self {
        Self {
            service: service.name.clone(),
            app: service.app.clone(),
            node: endpoint.node,
            node_name: endpoint.node_name.clone(),
            address: endpoint.address,
            desired: endpoint.state,
            observed,
        }
    }

    /// Whether the load balancer sends new sessions to the server, or may start to without further commands from the
    /// cluster.
    pub(crate) fn receives_traffic(&self) -> bool {
        match self.observed {
            ObservedServerState::Ready | ObservedServerState::Failing | ObservedServerState::Unknown => true,
            ObservedServerState::Drain | ObservedServerState::Maint | ObservedServerState::Absent => false,
        }
    }

    pub(crate) fn is_in_sync(&self) -> bool {
        match self.desired {
            EndpointState::Ready => {
                matches!(self.observed, ObservedServerState::Ready | ObservedServerState::Failing)
            }
            EndpointState::Drain | EndpointState::Down | EndpointState::Silent => !self.receives_traffic(),
            EndpointState::Unknown => true,
        }
    }
}

/// Returns the servers to which the load balancer sends new sessions, or will once they are enabled or pass its checks.
pub(crate) fn routes(servers: &[Server]) -> Routes {
    let mut routes = Routes::new();
    for server in
        servers.iter().filter(|server| server.receives_traffic() || server.desired == EndpointState::Ready)
    {
        let route = if server.observed == ObservedServerState::Ready { Route::Up } else { Route::Possible };
        routes.entry(server.service.clone()).or_default().insert(server.node, route);
    }
    routes
}

/// The status of each external load balancer, by name.
#[derive(Default)]
pub struct BalancerStatuses {
    states: Mutex<BTreeMap<String, Status>>,
    changed: watch::Sender<()>,
}

impl BalancerStatuses {
    pub fn update(&self, name: &str, change: impl FnOnce(&mut Status)) {
        let mut states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        change(states.entry(name.to_owned()).or_default());
        drop(states);
        self.changed.send_replace(());
    }

    /// Removes the status of each external load balancer whose name the predicate `keep` rejects. All are removed when
    /// this node loses leadership.
    pub fn retain(&self, keep: impl Fn(&str) -> bool) {
        let mut states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        let before = states.len();
        states.retain(|name, _| keep(name));
        if states.len() != before {
            drop(states);
            self.changed.send_replace(());
        }
    }

    pub fn get(&self, name: &str) -> Option<Status> {
        self.states.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns the last observed state of the external load balancers, for the leader's task that drives rollouts.
    pub fn observed(&self, fleet: &Fleet) -> Vec<ObservedBalancer> {
        let states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        let managed = fleet.balancers.iter().filter(|(_, balancer)| balancer.kind.is_managed());
        let observed = managed.map(|(name, balancer)| ObservedBalancer {
            name: name.clone(),
            apps: balancer.apps.clone(),
            routes: states.get(name).and_then(|status| status.routes.clone()),
            with_proxy_header: states
                .get(name)
                .map(|status| status.with_proxy_header.clone())
                .unwrap_or_default(),
        });
        observed.collect()
    }
}
