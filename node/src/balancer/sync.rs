//! Runs rounds with balancers on this node, for this leader or for another one that asks for it.
//!
//! A unix socket or an nginx is on one machine, so the leader has the node on that machine run the round. The node
//! refuses a term that is older than one it has seen: a leader that was deposed meanwhile may still have a request on
//! its way.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_raft_store::{Balancer, BalancerKind, Fleet, NodeId};
use tokio::sync::Mutex;

use super::{
    desired::Service,
    haproxy,
    nginx::{self, NginxConfig},
    status::SyncOutcome,
};
use crate::{convert, replica::Replica};

/// Why a round did not take place, or did not finish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SyncError {
    /// Nothing was changed, because another node leads.
    Fenced(String),
    /// The round failed, and the balancer may have been told a part.
    Failed(String),
}

pub(crate) struct LocalSyncer {
    nginx: Option<NginxConfig>,
    balancers: Mutex<BTreeMap<String, Arc<Mutex<SyncState>>>>,
}

/// What is remembered between the rounds with one balancer, which run one at a time.
#[derive(Default)]
struct SyncState {
    /// The highest term whose leader had a round.
    term: u64,
    /// The configuration that an nginx was loaded with.
    loaded: Option<nginx::LoadedConfig>,
    /// The backends of an HAProxy that refuse weights.
    static_backends: haproxy::StaticBackends,
}

impl LocalSyncer {
    pub(crate) fn new(nginx: Option<NginxConfig>) -> Self {
        Self { nginx, balancers: Mutex::default() }
    }

    pub(crate) async fn reconcile(
        &self,
        term: u64,
        name: &str,
        kind: &BalancerKind,
        services: &[Service],
    ) -> Result<SyncOutcome, SyncError> {
        let balancer = self.balancers.lock().await.entry(name.to_owned()).or_default().clone();
        let mut state = balancer.lock().await;
        if term < state.term {
            return Err(SyncError::Fenced(format!("term {term} is over: term {} talks to it", state.term)));
        }
        state.term = term;
        match kind {
            BalancerKind::Haproxy(settings) => {
                haproxy::reconcile(settings, &mut state.static_backends, services)
                    .await
                    .map_err(SyncError::Failed)
            }
            BalancerKind::Nginx { .. } => {
                let missing = "this node has no [nginx] in its node.toml";
                let config = self.nginx.as_ref().ok_or_else(|| SyncError::Failed(missing.to_owned()))?;
                nginx::reconcile(config, &mut state.loaded, services).await.map_err(SyncError::Failed)
            }
            BalancerKind::AgentCheck { .. } | BalancerKind::TcpCheck { .. } | BalancerKind::Envoy { .. } => {
                Err(SyncError::Failed("nobody tells it anything".to_owned()))
            }
        }
    }
}

/// Refuses a round for another leader if this node knows of a later term.
pub(crate) fn check_term(fleet: &Fleet, term: u64) -> Result<(), SyncError> {
    let known = fleet.cluster.controller.term;
    match term < known {
        true => Err(SyncError::Fenced(format!("term {term} is over: term {known} is in control"))),
        false => Ok(()),
    }
}

/// Has another node run a round.
pub(crate) async fn reconcile_remote(
    replica: &Replica,
    node: NodeId,
    term: u64,
    name: &str,
    settings: &Balancer,
    services: &[Service],
) -> Result<SyncOutcome, SyncError> {
    let fleet = replica.fleet();
    let node_name = fleet.node_name(node);
    let failed = |reason: &str| SyncError::Failed(format!("node {node_name}: {reason}"));
    let mut client = replica.peers.client(node).map_err(|err| failed(&err.to_string()))?;
    let request =
        convert::balance_to_pb(&fleet, replica.peers.envelope(node), term, name, settings, services);
    let result = tokio::time::timeout(super::REMOTE_SYNC_TIMEOUT, client.balance(request)).await;
    match result {
        Ok(Ok(reply)) => convert::outcome(reply.into_inner()).map_err(|err| failed(&err.to_string())),
        Ok(Err(status)) if status.code() == tonic::Code::Aborted => {
            Err(SyncError::Fenced(status.message().to_owned()))
        }
        Ok(Err(status)) => Err(failed(status.message())),
        Err(_) => Err(failed("no answer")),
    }
}
