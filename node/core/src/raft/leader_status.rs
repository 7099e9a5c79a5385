//! Tracks whether this node has a leader, and since when, for `/readyz`, metrics, the cluster status and the log.

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use flotilla_raft_store::{Fleet, NodeId};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::raft::replica::Replica;

/// A node's current leader, if any, and when that last changed.
#[derive(Clone, Copy, Debug)]
pub struct LeaderStatus {
    /// The Raft leader, if it responds to this node and has a quorum; `None` otherwise. It may be this node itself.
    pub leader: Option<NodeId>,
    /// When this node last observed a change of leader, or when it started if there has been none.
    pub since: Instant,
}

impl LeaderStatus {
    pub fn new(leader: Option<NodeId>) -> Self {
        Self { leader, since: Instant::now() }
    }

    pub fn describe(&self, fleet: &Fleet) -> String {
        let elapsed = humantime::format_duration(Duration::from_secs(self.since.elapsed().as_secs()));
        match self.leader {
            Some(leader) => format!("led by {} for {elapsed}", fleet.node_name(leader)),
            None => format!(
                "no leader for {elapsed}; traffic continues, but changes wait for a leader with a quorum"
            ),
        }
    }
}

impl Replica {
    /// Returns which Raft leader this node currently knows, if any, and since when. Logs a change of leader.
    pub fn leader_status(&self) -> LeaderStatus {
        let leader = self.leader().filter(|_| self.has_live_leader());
        let mut status = self.leader_status.lock().unwrap_or_else(PoisonError::into_inner);
        if status.leader != leader {
            *status = LeaderStatus::new(leader);
            match leader {
                Some(leader) => info!(%leader, "this node has a leader"),
                None => warn!("this node has no leader, and keeps serving its current configuration"),
            }
        }
        *status
    }
}

/// Checks at every heartbeat interval which node is the Raft leader, so that leader changes are recorded even if
/// nothing else queries them. Announced addresses expire only while there is one.
pub async fn watch(replica: Arc<Replica>) -> anyhow::Result<()> {
    let mut ticker = tokio::time::interval(replica.heartbeat);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        replica.leader_status();
        // Not the leader's status: with a wrong address for the leader, this node's reports get no response.
        if replica.leader().is_some_and(|leader| leader != replica.me() || replica.has_quorum()) {
            replica.peers.age_announcements();
        }
    }
}
