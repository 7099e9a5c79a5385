//! The handle through which tasks and API calls request that this node become a cluster member.

use std::sync::{Arc, atomic::AtomicBool};

use flotilla_raft_store::Identity;
use tokio::sync::{mpsc, oneshot, watch};

use super::bootstrap::BootstrapElection;
use crate::{
    config::Config,
    error::ApiError,
    raft::{consistency::Destination, peer::Connector, replica::Replica},
    security::{BootstrapAdmin, BootstrapResult},
};

#[derive(Clone)]
pub struct MembershipHandle {
    pub config: Arc<Config>,
    pub connector: Connector,
    /// This node's Raft replica; `None` until the node belongs to a cluster.
    pub replica: watch::Receiver<Option<Arc<Replica>>>,
    pub requests: mpsc::Sender<MembershipRequest>,
    /// The bootstrap election, which decides which node creates the cluster when none exists yet.
    pub bootstrap: Arc<BootstrapElection>,
    /// Whether the node was already a cluster member when this process started. If so, its status is "starting" until
    /// its Raft replica is open.
    pub was_member: Arc<AtomicBool>,
}

/// A request to make this node a cluster member. The node's main loop handles one at a time.
pub enum MembershipRequest {
    /// A request to create a cluster. If no `admin` user is given, the cluster does not use mTLS.
    Init {
        name: String,
        admin: Option<BootstrapAdmin>,
        reply: oneshot::Sender<Result<(Identity, BootstrapResult), ApiError>>,
    },
    Join {
        addresses: Vec<String>,
        reply: oneshot::Sender<Result<Identity, ApiError>>,
    },
    /// Disaster recovery: force a new cluster from this node's copy of the cluster state, with this node as its only
    /// member.
    Recover {
        reply: oneshot::Sender<Result<Identity, ApiError>>,
    },
    /// Move the node's Raft store aside, and join the cluster again under a new node id.
    Rejoin {
        destination: Destination,
    },
}

impl MembershipHandle {
    /// Sends a cluster membership request to the node's main loop, which handles one at a time, and waits for the
    /// result.
    pub async fn request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<Result<T, ApiError>>) -> MembershipRequest,
    ) -> Result<T, ApiError> {
        let (reply, response) = oneshot::channel();
        let stopping = || ApiError::Stopping("it no longer accepts requests".to_owned());
        self.requests.send(request(reply)).await.map_err(|_| stopping())?;
        response.await.map_err(|_| stopping())?
    }
}
