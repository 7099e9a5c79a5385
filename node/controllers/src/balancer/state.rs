//! The state shared by a cluster member's tasks that update external load balancers.

use std::sync::Arc;

use flotilla_raft_store::NodeId;
use flotilla_spec::AppName;
use tokio::sync::{Notify, watch};

use super::{
    app_health::AppHealthMap,
    checks::AgentCheckClients,
    desired::Services,
    envoy::XdsSubscribers,
    status::{BalancerStatuses, ObservedState},
    sync::LocalSyncer,
};
use crate::{
    cluster::{
        observed::{self, BalancerDrainStatus, ObservedBalancer},
        reports::Reports,
    },
    config::Config,
    raft::replica::Replica,
};

pub struct Balancers {
    pub(super) replica: Arc<Replica>,
    pub(super) reports: Arc<Reports>,
    /// The nodes to which the external load balancers were observed to route traffic, published for the rollout
    /// coordinator; empty unless this node is the leader.
    pub observed: watch::Sender<Arc<Vec<ObservedBalancer>>>,
    /// The status of each external load balancer, as shown to users.
    pub statuses: BalancerStatuses,
    /// The desired state of the external load balancers. It is computed only on the leader, and only on demand.
    pub services: watch::Sender<Arc<Services>>,
    /// Wakes the task that computes the desired state of the external load balancers when that state gets a subscriber.
    pub(super) subscribed: Notify,
    /// Updates the configuration of the external load balancers that this node connects to directly, so that it matches
    /// the desired state.
    pub local_syncer: LocalSyncer,
    /// The xDS streams over which this leader sends endpoint updates to Envoy load balancers.
    pub(super) xds_subscribers: XdsSubscribers,
    /// The health of each app on this node, as reported to the health checks of external load balancers.
    pub app_health: watch::Sender<Arc<AppHealthMap>>,
    /// The external load balancers that poll this node's HAProxy agent-check port.
    pub(crate) agent_check_clients: AgentCheckClients,
    /// True once this node is stopping and the leader has confirmed that no external load balancer sends it new
    /// sessions.
    pub drained: watch::Sender<bool>,
}

impl Balancers {
    pub fn new(replica: Arc<Replica>, reports: Arc<Reports>, config: &Config) -> Self {
        Self {
            replica,
            reports,
            observed: watch::Sender::default(),
            statuses: BalancerStatuses::default(),
            services: watch::Sender::default(),
            subscribed: Notify::new(),
            local_syncer: LocalSyncer::new(config.nginx.clone()),
            xds_subscribers: XdsSubscribers::default(),
            app_health: watch::Sender::default(),
            agent_check_clients: AgentCheckClients::default(),
            drained: watch::Sender::default(),
        }
    }

    /// Subscribes to the desired state of the external load balancers, which makes the leader compute it.
    pub fn subscribe_to_services(&self) -> watch::Receiver<Arc<Services>> {
        let services = self.services.subscribe();
        self.subscribed.notify_one();
        services
    }

    /// Whether all external load balancers have stopped sending new sessions to `node`, which is shutting down, for
    /// every app that it serves. Always false on a Raft follower. Load balancers whose state cannot be observed are
    /// ignored.
    pub fn have_drained(&self, node: NodeId) -> bool {
        let balancers = self.statuses.observed(&self.replica.fleet());
        let is_drained = |app: &AppName| match observed::drain_status(&balancers, node, app) {
            BalancerDrainStatus::NoneConfigured | BalancerDrainStatus::Confirmed => true,
            BalancerDrainStatus::Unknown | BalancerDrainStatus::StillRouting => false,
        };
        self.replica.leader_term().is_some() && self.reports.serving(node).iter().all(is_drained)
    }

    /// Whether the external load balancer named `balancer` is observed to have a ready backend server for `app` on
    /// `port`.
    pub fn routes_to(&self, balancer: &str, app: &AppName, port: u16) -> bool {
        let servers = self.statuses.get(balancer).unwrap_or_default().servers;
        let mut ready = servers.iter().filter(|server| server.observed == ObservedState::Ready);
        ready.any(|server| server.app == *app && server.address.port() == port)
    }
}
