//! Records in the audit log those operations that do not go through the Raft log, such as client bans.
//!
//! The operation takes effect without waiting for its audit record. The record is queued in memory until a leader
//! accepts it.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{debug, warn};

use super::audit::send_to_leader;
use crate::raft::replica::Replica;

/// Maximum number of audit log records that a node queues for sending to the leader. While the queue is full, further
/// audited changes are recorded only in the node's local log.
const RECORDS_MAX: usize = 1_024;
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A queue of audit log records that the leader has not accepted yet, oldest first. Each record names a caller and the
/// change that it made.
#[derive(Default)]
pub(crate) struct AuditQueue(watch::Sender<VecDeque<(String, String)>>);

impl AuditQueue {
    pub(crate) fn push(&self, who: String, what: String) {
        if self.0.borrow().len() >= RECORDS_MAX {
            return warn!(
                who,
                what, "failed to record a change in the audit log: too many are waiting for a leader"
            );
        }
        self.0.send_modify(|records| records.push_back((who, what)));
    }

    /// Sends the queued audit log records to the leader, until the future is dropped. A record whose delivery is not
    /// confirmed is sent again.
    pub(crate) async fn run(self: Arc<Self>, replica: Arc<Replica>) -> anyhow::Result<()> {
        let mut records = self.0.subscribe();
        loop {
            let (who, what) = records.wait_for(|records| !records.is_empty()).await?[0].clone();
            // A record without a reason for a denial is that of a change that was made.
            match timeout(SEND_TIMEOUT, send_to_leader(&replica, who, what, String::new())).await {
                Ok(Ok(())) => self.0.send_modify(|records| drop(records.pop_front())),
                result => {
                    debug!(?result, "failed to record a change in the audit log");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}
