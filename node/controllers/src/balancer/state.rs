//! The state shared by a cluster member's tasks that update external load balancers.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use flotilla_raft_store::NodeId;
use flotilla_spec::AppName;
use tokio::sync::{Notify, watch};

use super::{
    advice::advise,
    desired::Services,
    envoy::XdsSubscribers,
    leaving::{LeavingNode, truncate_reasons},
    local::LocalReadiness,
    status::{BalancerStatuses, ObservedServerState},
    sync::LocalSyncer,
};
use crate::{
    cluster::{
        observed::{self, Advice, ObservedBalancer, Replaced, Rotation},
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
    /// What this node serves to Envoy while it has no leader; the index is 0 at any other time.
    pub(super) presumed: watch::Sender<Arc<Services>>,
    pub local: Arc<LocalReadiness>,
    /// On the leader: the nodes that it has allowed to stop, and that have not yet reported that they do.
    released: Mutex<BTreeSet<NodeId>>,
    lost_after: Duration,
    /// Why this node, which wants to stop, should stay in the balancers; `None` until a leader has decided that.
    pub stop_blockers: watch::Sender<Option<Vec<String>>>,
    /// True once this node is stopping and the leader has confirmed that no external load balancer sends it new
    /// sessions.
    pub drained: watch::Sender<bool>,
}

impl Balancers {
    pub fn new(
        replica: Arc<Replica>,
        reports: Arc<Reports>,
        local: Arc<LocalReadiness>,
        config: &Config,
    ) -> Self {
        Self {
            replica,
            reports,
            observed: watch::Sender::default(),
            statuses: BalancerStatuses::default(),
            services: watch::Sender::default(),
            subscribed: Notify::new(),
            local_syncer: LocalSyncer::default(),
            xds_subscribers: XdsSubscribers::default(),
            presumed: watch::Sender::default(),
            local,
            released: Mutex::default(),
            lost_after: config.lost_after,
            stop_blockers: watch::Sender::default(),
            drained: watch::Sender::default(),
        }
    }

    /// Subscribes to the desired state of the external load balancers, which makes the leader compute it.
    pub fn subscribe_to_services(&self) -> watch::Receiver<Arc<Services>> {
        let services = self.services.subscribe();
        self.subscribed.notify_one();
        services
    }

    /// Returns why `node` should not begin to stop yet. Of nodes that want to stop at the same time, those that were
    /// allowed to go first do not count as replacements for the others.
    pub fn stop_blockers_of(&self, node: NodeId, wants_to_stop: bool) -> Vec<String> {
        let mut released = self.released.lock().unwrap_or_else(PoisonError::into_inner);
        released.remove(&node);
        if !wants_to_stop {
            return Vec::new();
        }
        let Some(mut observed) = self.observed_if_leader() else {
            return vec!["there is no leader".to_owned()];
        };
        for (other, report) in &mut observed.reports {
            report.stopping |= report.rotation.wants_to_stop && released.contains(other);
        }
        let blockers =
            LeavingNode { fleet: &self.replica.fleet(), observed: &observed, node }.stop_blockers();
        if blockers.is_empty() {
            released.insert(node);
        }
        truncate_reasons(blockers)
    }

    /// Returns the leader's part of the readiness of `node`, which has reported `rotation`.
    pub fn advice(&self, node: NodeId, rotation: &Rotation) -> Advice {
        let fleet = self.replica.fleet();
        let drains =
            fleet.members.get(&node).and_then(|one| one.drain).is_some_and(|one| !one.phase.is_over());
        let is_impaired = !rotation.impaired.down.is_empty() || !rotation.impaired.outdated.is_empty();
        let is_special = drains || is_impaired || self.reports.is_stuck(node);
        match is_special.then(|| self.reports.observed_if_leader()).flatten() {
            Some(observed) => advise(&fleet, &observed, node),
            None => Advice { replaced: Some(Replaced::default()), ..Advice::default() },
        }
    }

    /// Whether all managed balancers have stopped sending new sessions to `node`. Always false on a Raft follower.
    pub fn have_drained(&self, node: NodeId) -> bool {
        self.observed_if_leader().is_some_and(|observed| {
            LeavingNode { fleet: &self.replica.fleet(), observed: &observed, node }
                .routing_blockers()
                .is_empty()
        })
    }

    /// Whether the external load balancer named `balancer` is observed to have a ready backend server for `app` on
    /// `port`.
    pub fn routes_to(&self, balancer: &str, app: &AppName, port: u16) -> bool {
        let servers = self.statuses.get(balancer).unwrap_or_default().servers;
        let mut ready = servers.iter().filter(|server| server.observed == ObservedServerState::Ready);
        ready.any(|server| server.app.as_ref().is_none_or(|own| own == app) && server.address.port() == port)
    }

    /// Returns the nodes' reports together with the state of the balancers; `None` on a Raft follower.
    pub fn observed_if_leader(&self) -> Option<observed::ObservedState> {
        let balancers = Arc::new(self.statuses.observed(&self.replica.fleet()));
        let observed = self.reports.observed_if_leader()?;
        Some(observed::ObservedState { balancers, lost_after: Some(self.lost_after), ..observed })
    }
}
