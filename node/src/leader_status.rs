//! The one answer to "is this node led, and since when", for `/readyz`, metrics, the cluster's status and the log.

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use flotilla_raft_store::{Fleet, NodeId};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::replica::Replica;

/// The leader of a node, or the lack of one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderStatus {
    /// The leader that answers this node and has a majority, which may be the node itself; `None`: there is none.
    pub(crate) leader: Option<NodeId>,
    /// When the node noticed that, or started.
    pub(crate) since: Instant,
}

impl LeaderStatus {
    pub(crate) fn new(leader: Option<NodeId>) -> Self {
        Self { leader, since: Instant::now() }
    }

    pub(crate) fn describe(&self, fleet: &Fleet) -> String {
        let elapsed = humantime::format_duration(Duration::from_secs(self.since.elapsed().as_secs()));
        match self.leader {
            Some(leader) => format!("led by {} for {elapsed}", fleet.node_name(leader)),
            None => format!(
                "not led for {elapsed}; traffic goes on, and changes wait for a leader with a majority"
            ),
        }
    }
}

impl Replica {
    /// Returns who leads this node now, and logs it if that has changed.
    pub(crate) fn leader_status(&self) -> LeaderStatus {
        let leader = self.leader().filter(|_| self.has_live_leader());
        let mut status = self.leader_status.lock().unwrap_or_else(PoisonError::into_inner);
        if status.leader != leader {
            *status = LeaderStatus::new(leader);
            match leader {
                Some(leader) => info!(%leader, "this node is led"),
                None => warn!("this node is not led, and serves on what it has"),
            }
        }
        *status
    }
}

/// Notices changes while nobody asks.
pub(crate) async fn watch(replica: Arc<Replica>) -> anyhow::Result<()> {
    loop {
        replica.leader_status();
        tokio::time::sleep(replica.heartbeat).await;
    }
}
