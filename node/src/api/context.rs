//! The context of the API handlers: handles to the node components that they use to serve requests.

use std::{
    ops::Deref,
    sync::{Arc, atomic::Ordering},
};

use anyhow::Context as _;
use flotilla_proxy::Proxy;
use flotilla_raft_store::{Fleet, GenerationId};
use flotilla_spec::AppName;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    agent::last_known_good::ServingState,
    api::{auth::AuditQueue, fleet_health::CertificateCache},
    balancer::Balancers,
    certificates::domains::{Progress, default_apps::DefaultApps, on_demand::OnDemand},
    cluster::{
        duplicate_identity::DuplicateDetector, handle::MembershipHandle, reports::Reports,
        ticket_keys::SharedTicketKeys,
    },
    config::Config,
    coordinator::CoordinatorStatus,
    discovery::EndpointExchange,
    error::ApiError,
    limits::FleetLimits,
    raft::replica::Replica,
    restrictions::Restrictions,
    security::{Credentials, DecryptedSecrets, dashboard_tokens::DashboardTokens},
    telemetry::{
        metrics::{Exporter, TrackedRollouts},
        traffic_history::{StatsByGeneration, TrafficHistory},
    },
};

/// A shared handle to the node's [`Components`], such as its configuration and its proxy.
///
/// The components are behind a trait object to reduce compile time. With the concrete types visible, the compiler
/// proves `Send` for the whole data plane again in every gRPC method, which makes type checking this crate five times
/// slower.
#[derive(Clone)]
pub(crate) struct NodeContext(Arc<dyn AsRef<Components> + Send + Sync>);

/// The node's components that live as long as its process.
#[derive(Clone)]
pub(crate) struct Components {
    pub(crate) config: Arc<Config>,
    pub(crate) proxy: Proxy,
    pub(crate) endpoints: Arc<EndpointExchange>,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) dashboard_tokens: Arc<DashboardTokens>,
    pub(crate) secrets: Arc<DecryptedSecrets>,
    pub(crate) ticket_keys: Arc<SharedTicketKeys>,
    pub(crate) membership: MembershipHandle,
    pub(crate) limits: Arc<FleetLimits>,
    /// The node's control plane; `None` until the node belongs to a cluster.
    pub(crate) control_plane: watch::Receiver<Option<Arc<ControlPlane>>>,
    /// The app configuration that this node should run and the one that it is running; `None` until the node's agent,
    /// which applies the cluster state to the proxy, has started.
    pub(crate) serving: watch::Receiver<Option<ServingState>>,
    /// A cancellation token that is cancelled when the node begins to shut down. From then on, the node reports that it
    /// is not ready.
    pub(crate) stopping: CancellationToken,
    /// Cancelled when the cluster has removed this node.
    pub(crate) removed: CancellationToken,
    /// Each app's traffic on this node in the last few minutes.
    pub(crate) traffic: Arc<TrafficHistory>,
    pub(crate) exporter: Exporter,
    pub(crate) restrictions: Arc<Restrictions>,
    pub(crate) oidc_sessions: Arc<crate::oidc_sessions::OidcSessions>,
    pub(crate) applied_purges: crate::cache_purges::AppliedPurges,
    pub(crate) bundles: Arc<crate::bundles::Bundles>,
    pub(crate) audit_queue: Arc<AuditQueue>,
}

/// The control plane components, which exist while the node is a cluster member. They are replaced together when the
/// Raft store is reopened.
pub(crate) struct ControlPlane {
    pub(crate) replica: Arc<Replica>,
    pub(crate) reports: Arc<Reports>,
    /// Detects when two processes send status reports to this leader under the same node id.
    pub(crate) duplicates: DuplicateDetector,
    pub(crate) coordinator: Arc<CoordinatorStatus>,
    pub(crate) balancers: Arc<Balancers>,
    /// The apps for which this node exports rollout metrics.
    pub(crate) tracked_rollouts: TrackedRollouts,
    pub(crate) certificate_cache: CertificateCache,
    pub(crate) domains: Arc<Progress>,
    pub(crate) default_apps: DefaultApps,
    pub(crate) on_demand: Arc<OnDemand>,
    /// Held from the check that a pool keeps a target until the change is committed.
    pub(crate) target_changes: tokio::sync::Mutex<()>,
    /// Held from the check for conflicts between owners until the change is committed.
    pub(crate) claim_changes: Arc<tokio::sync::Mutex<()>>,
}

impl ControlPlane {
    pub(crate) fn new(replica: Arc<Replica>, serving: &ServingState, proxy: Proxy, config: &Config) -> Self {
        let default_apps = DefaultApps { proxy, running: serving.running.clone() };
        let reports =
            Arc::new(Reports::new(replica.liveness.clone()).watching(replica.peers.pending_appends.clone()));
        let (domains, claim_changes) = (Arc::<Progress>::default(), Arc::default());
        Self {
            on_demand: Arc::new(OnDemand::new(
                replica.clone(),
                domains.clone(),
                default_apps.clone(),
                Arc::clone(&claim_changes),
            )),
            default_apps,
            domains,
            duplicates: DuplicateDetector::new(config.raft.heartbeat * 6),
            coordinator: Arc::default(),
            balancers: Arc::new(Balancers::new(
                replica.clone(),
                reports.clone(),
                serving.readiness.clone(),
                config,
            )),
            tracked_rollouts: TrackedRollouts::default(),
            certificate_cache: CertificateCache::default(),
            target_changes: tokio::sync::Mutex::default(),
            claim_changes,
            replica,
            reports,
        }
    }
}

impl Deref for NodeContext {
    type Target = Components;

    fn deref(&self) -> &Components {
        (*self.0).as_ref()
    }
}

impl NodeContext {
    /// Records an operation that does not go through the Raft log in the audit log.
    pub(crate) fn audit(&self, who: Option<&crate::security::Principal>, what: String) {
        if let Some(who) = who.filter(|_| self.fleet().is_some_and(|fleet| fleet.trust.is_some())) {
            self.audit_queue.push(who.to_string(), what);
        }
    }

    pub(crate) fn new(components: Components) -> Self {
        Self(Arc::new(Box::new(components)))
    }

    pub(crate) fn control_plane(&self) -> Result<Arc<ControlPlane>, ApiError> {
        let absent = || if self.was_member() { ApiError::Starting } else { ApiError::NoCluster };
        self.control_plane.borrow().clone().ok_or_else(absent)
    }

    pub(crate) fn replica(&self) -> Result<Arc<Replica>, ApiError> {
        Ok(self.control_plane()?.replica.clone())
    }

    /// Whether the node was already a cluster member when this process started.
    pub(crate) fn was_member(&self) -> bool {
        self.membership.was_member.load(Ordering::Relaxed)
    }

    /// Returns the newest cluster state on this node. After a restart, the Raft state machine is out of date until the
    /// log has been replayed. Until then, this returns the last known good state, which the node saved to disk before
    /// the restart.
    pub(crate) fn fleet(&self) -> Option<Arc<Fleet>> {
        let applied = self.membership.replica.borrow().as_ref().map(|replica| replica.fleet());
        let served = self.serving.borrow().as_ref().map(|serving| serving.desired.borrow().fleet.clone());
        let is_behind = |applied: &Fleet, served: &Fleet| {
            let is_other_cluster =
                !applied.cluster.id.0.is_empty() && applied.cluster.id != served.cluster.id;
            applied.index < served.index && !is_other_cluster
        };
        match (applied, served) {
            (Some(applied), Some(served)) if is_behind(&applied, &served) => Some(served),
            (applied, served) => applied.or(served),
        }
    }

    /// Returns the cluster state in this node's Raft replica, but only in the period after the node has rejoined the
    /// cluster under a new node id and before its proxy has switched to that state. In this period, the proxy still
    /// uses the state from the node's old Raft log, which may have diverged from the cluster's.
    pub(crate) fn fleet_after_rejoin(&self) -> Option<Arc<Fleet>> {
        let replica = self.membership.replica.borrow().clone()?;
        let served = self.serving.borrow().as_ref()?.desired.borrow().identity.clone();
        (served != replica.identity).then(|| replica.fleet())
    }

    /// Whether this node requires API callers to authenticate.
    pub(crate) fn is_secured(&self) -> bool {
        self.credentials.is_secured(self.fleet().as_deref())
    }

    /// Returns the traffic counters of each running config generation that has received requests.
    pub(crate) fn generation_stats(&self) -> StatsByGeneration {
        let Some(serving) = self.serving.borrow().clone() else { return StatsByGeneration::new() };
        let running = serving.running.borrow().clone();
        let generations = running.generations.keys();
        let stats = |key: &(AppName, GenerationId)| {
            let stats = self.proxy.generation_stats(key.0.as_str(), key.1.0)?;
            (stats.requests > 0).then(|| (key.clone(), stats))
        };
        generations.filter_map(stats).collect()
    }

    /// Waits until a starting node has configured its proxy with the cluster state that it was serving before the
    /// restart or binary upgrade. Returns immediately if the node was not a cluster member.
    pub(crate) async fn wait_until_caught_up(&self) -> anyhow::Result<()> {
        if !self.was_member() {
            return Ok(());
        }
        let serving = self.serving.clone().wait_for(Option::is_some).await?.clone();
        let ServingState { desired, mut running, .. } = serving.context("the agent has not started")?;
        let target_index = desired.borrow().fleet.index.max(1);
        running.wait_for(|running| running.applied >= target_index).await?;
        Ok(())
    }
}
