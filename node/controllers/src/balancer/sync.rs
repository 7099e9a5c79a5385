//! Updates external load balancers from this node, either as the leader or at the leader's request.
//!
//! An HAProxy that is controlled through a Unix socket can be updated from only one host.
//! The leader delegates its updates to the node on that host. That node rejects a request whose Raft term is older
//! than the latest it has seen, because a former leader may still have a request in flight.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_raft_store::{Balancer, BalancerKind, Fleet, NodeId};
use tokio::sync::Mutex;

use super::{convert, desired::Service, haproxy, status::SyncOutcome};
use crate::raft::replica::Replica;

/// Why an update of an external load balancer's backends did not start or did not finish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncError {
    /// The external load balancer was not updated, because the node that requested the update could not be confirmed as
    /// the Raft leader.
    Fenced(String),
    /// Updating the external load balancer to match the cluster failed, and may have left it partly updated.
    Failed(String),
}

#[derive(Default)]
pub struct LocalSyncer {
    balancers: Mutex<BTreeMap<String, Arc<Mutex<SyncState>>>>,
}

/// State that is kept between the configuration updates of one external load balancer, which run one at a time.
#[derive(Default)]
struct SyncState {
    /// The highest Raft term in which a leader has requested that this node update the external load balancer's
    /// configuration.
    term: u64,
    /// The settings under which `haproxy` was gathered.
    settings: Option<Balancer>,
    haproxy: haproxy::Memory,
}

/// By what right a node updates a balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authority {
    Leader {
        term: u64,
    },
    /// There is no leader, and no other node can reach the balancer.
    Sole,
    /// There is no leader, and the services have only this node's endpoints. All other servers stay as they are.
    OwnServers,
}

impl LocalSyncer {
    pub async fn reconcile(
        &self,
        fleet: &Fleet,
        authority: Authority,
        name: &str,
        settings: &Balancer,
        services: &[Service],
    ) -> Result<SyncOutcome, SyncError> {
        let balancer = self.balancers.lock().await.entry(name.to_owned()).or_default().clone();
        let mut state = balancer.lock().await;
        if let Authority::Leader { term } = authority {
            if term < state.term {
                let reason = format!("term {term} has ended: already synced in term {}", state.term);
                return Err(SyncError::Fenced(reason));
            }
            state.term = term;
        }
        if state.settings.as_ref() != Some(settings) {
            (state.settings, state.haproxy) = (Some(settings.clone()), haproxy::Memory::default());
        }
        match &settings.kind {
            BalancerKind::Haproxy(settings) => {
                let members = fleet.members.keys().filter_map(|node| fleet.member(*node).ok());
                let members = members.map(|member| (&*member.name, &*member.admin_address)).collect();
                let target = haproxy::Target { settings, authority, members: &members };
                haproxy::reconcile(target, &mut state.haproxy, services).await.map_err(SyncError::Failed)
            }
            BalancerKind::Nginx { .. }
            | BalancerKind::AgentCheck { .. }
            | BalancerKind::Exported(_)
            | BalancerKind::TcpCheck { .. }
            | BalancerKind::Envoy { .. } => {
                Err(SyncError::Failed("this kind of balancer does not support pushed updates".to_owned()))
            }
        }
    }
}

/// Rejects a leader's request to update an external load balancer's backend servers if this node knows of a later Raft
/// term.
pub fn check_term(fleet: &Fleet, term: u64) -> Result<(), SyncError> {
    let known = fleet.cluster.controller.term;
    match term < known {
        true => Err(SyncError::Fenced(format!("term {term} has ended: the current term is {known}"))),
        false => Ok(()),
    }
}

/// Requests another node, via RPC, to update an external load balancer's backends to the desired state.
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
        Err(_) => Err(failed("request timed out")),
    }
}
