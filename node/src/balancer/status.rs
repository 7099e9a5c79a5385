//! What balancers were told and were seen to have, for people and for the coordinator. This is soft state of the
//! leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
};

use flotilla_raft_store::{Balancer, BalancerKind, Fleet, NodeId};
use flotilla_spec::AppName;
use tokio::{sync::watch, time::Instant};

use super::desired::{Endpoint, EndpointState, Service};
use crate::rollout::observed::ObservedBalancer;

/// State of one balancer. Everything in it was seen by this leader, in this term.
#[derive(Clone, Debug, Default)]
pub(crate) struct Status {
    pub(crate) health: Health,
    /// Why the balancer does not have what it should.
    pub(crate) problems: Vec<String>,
    pub(crate) pushes: u64,
    pub(crate) pushed_at: Option<Instant>,
    pub(crate) observed_at: Option<Instant>,
    pub(crate) servers: Vec<Server>,
    pub(crate) clients: Vec<Client>,
    /// Nodes where it sends new sessions of each app, or may by now; `None` if that is not known.
    pub(crate) routed: Option<Arc<BTreeSet<(NodeId, AppName)>>>,
}

/// Whether a balancer has what it should.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Health {
    /// The balancer has not been looked at yet.
    #[default]
    Unknown,
    /// The balancer was seen to have what it should.
    InSync,
    /// The balancer was seen to have something else than it should.
    Drifting,
    /// The last round with the balancer failed, so what it has is not known.
    Failing,
    /// No client of the balancer has connected yet.
    Waiting,
    /// The balancer asks the nodes by itself, and is not told anything.
    Polling,
}

/// What a balancer has for one endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Server {
    pub(crate) service: String,
    pub(crate) app: AppName,
    pub(crate) node: NodeId,
    pub(crate) node_name: String,
    pub(crate) address: SocketAddr,
    pub(crate) desired: EndpointState,
    pub(crate) observed: ObservedState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObservedState {
    /// How a balancer treats a server.
    Ready,
    Drain,
    /// Out of service because somebody asked for it.
    Maint,
    /// Out of service because the balancer's own check fails; comes back by itself.
    Failing,
    Absent,
    Unknown,
}

/// A connected xDS client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Client {
    pub(crate) id: String,
    pub(crate) connected_via: String,
    pub(crate) kind: String,
    pub(crate) sent: String,
    pub(crate) acknowledged: String,
    pub(crate) error: String,
}

/// Result of one round with a balancer.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SyncOutcome {
    /// Number of changes that were made.
    pub(crate) changes: u64,
    pub(crate) problems: Vec<String>,
    pub(crate) servers: Vec<Server>,
}

impl Server {
    pub(crate) fn new(service: &Service, endpoint: &Endpoint, observed: ObservedState) -> Self {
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

    /// Whether new sessions go to the server, or will without anybody asking for it.
    pub(crate) fn receives_traffic(&self) -> bool {
        match self.observed {
            ObservedState::Ready | ObservedState::Failing | ObservedState::Unknown => true,
            ObservedState::Drain | ObservedState::Maint | ObservedState::Absent => false,
        }
    }

    pub(crate) fn is_in_sync(&self) -> bool {
        match self.desired {
            EndpointState::Ready => matches!(self.observed, ObservedState::Ready | ObservedState::Failing),
            EndpointState::Drain | EndpointState::Down => !self.receives_traffic(),
            EndpointState::Unknown => true,
        }
    }
}

/// Nodes where any of these servers gets new sessions, with the app.
pub(crate) fn routed_pairs(servers: &[Server]) -> BTreeSet<(NodeId, AppName)> {
    let active = servers.iter().filter(|server| server.receives_traffic());
    active.map(|server| (server.node, server.app.clone())).collect()
}

/// State of all balancers.
#[derive(Default)]
pub(crate) struct BalancerStatuses {
    states: Mutex<BTreeMap<String, Status>>,
    changed: watch::Sender<()>,
}

impl BalancerStatuses {
    pub(crate) fn update(&self, name: &str, change: impl FnOnce(&mut Status)) {
        let mut states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        change(states.entry(name.to_owned()).or_default());
        drop(states);
        self.changed.send_replace(());
    }

    /// Forgets the state of balancers for which `keep` is false: all of them when this node no longer leads.
    pub(crate) fn retain(&self, keep: impl Fn(&str) -> bool) {
        let mut states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        let before = states.len();
        states.retain(|name, _| keep(name));
        if states.len() != before {
            drop(states);
            self.changed.send_replace(());
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<Status> {
        self.states.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// What the coordinator knows about the balancers.
    pub(crate) fn observed(&self, fleet: &Fleet) -> Vec<ObservedBalancer> {
        let states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        // Nobody knows who connects to a check port, or what they make of it.
        let is_observable =
            |(_, balancer): &(_, &Arc<Balancer>)| !matches!(balancer.kind, BalancerKind::TcpCheck { .. });
        let observed =
            fleet.balancers.iter().filter(is_observable).map(|(name, balancer)| ObservedBalancer {
                name: name.clone(),
                apps: balancer.apps.clone(),
                routes: states.get(name).and_then(|status| status.routed.clone()),
            });
        observed.collect()
    }
}
