//! Proposes commands to Raft, batching those of concurrent writers into one log entry.
//!
//! openraft 0.9 syncs the disk once per entry and does nothing else meanwhile. Commands that arrive during a sync are
//! batched into the next entry, so the command rate can grow without more syncs.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use openraft::error::{ClientWriteError, RaftError};
use tokio::sync::{mpsc, oneshot};

use crate::{
    ApplyResult, Batch, Change, Command, NodeId, codec,
    command::properties::ConflictKey,
    types::{ApplyResults, Raft},
};

/// Maximum number of commands in one Raft log entry.
const COMMANDS_MAX: usize = 256;
/// Maximum size of a Raft log entry in bytes; only an entry with a single command may be larger.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a Raft command in bytes. With its framing, a command must fit into a gRPC message of 4 MiB.
const COMMAND_BYTES_MAX: usize = 3 << 20;
/// Maximum number of commands waiting to be proposed to Raft; further ones are rejected with [`ProposeError::Busy`].
const WAITING_MAX: usize = 1_024;

/// Timeouts for proposing commands to the Raft log.
#[derive(Clone, Copy, Debug)]
pub struct ProposeOptions {
    /// Maximum time from proposing a Raft log entry to receiving its results. The timeout is needed because openraft
    /// 0.9 may never complete a write that was proposed by a leader that has since lost leadership.
    pub write_timeout: Duration,
    /// How long a leader may go without an acknowledgement from a quorum before it stops proposing.
    pub quorum_timeout: Duration,
}

impl Default for ProposeOptions {
    fn default() -> Self {
        Self { write_timeout: Duration::from_secs(10), quorum_timeout: Duration::from_secs(3) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The command was not proposed to Raft, because another node is the leader or there is no leader.
    #[error("this node is not the leader")]
    NotLeader { leader: Option<NodeId> },
    /// The command was not proposed to Raft, because a majority of voters is not responding.
    #[error("the leader has no quorum")]
    NoQuorum,
    /// The command was not proposed to Raft, because the proposal queue is full.
    #[error("too many changes are waiting")]
    Busy,
    /// The command was not proposed to Raft because it is too large.
    #[error("the change is too large: {bytes} bytes, but the limit is {max}")]
    TooLarge { bytes: usize, max: usize },
    /// The change proposed to Raft may or may not have been applied. Check the cluster state, or retry with the same
    /// request id.
    #[error("the outcome of the change is unknown")]
    Unknown,
    /// Raft has stopped on this node; the process has to exit.
    #[error("raft has stopped: {0}")]
    Fatal(String),
}

/// A handle for submitting Raft commands to the [`ProposerTask`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Proposer {
    waiting: mpsc::Sender<PendingCommand>,
}

/// The task that proposes to Raft the commands submitted through [`Proposer`] handles. It runs until the last handle is
/// dropped.
pub struct ProposerTask {
    raft: Raft,
    options: ProposeOptions,
    incoming: mpsc::Receiver<PendingCommand>,
    waiting: VecDeque<PendingCommand>,
}

#[derive(Debug)]
struct PendingCommand {
    command: Command,
    bytes: usize,
    result_tx: oneshot::Sender<Result<ApplyResult, ProposeError>>,
}

impl Proposer {
    /// Returns the handle for proposing Raft commands, and the task that proposes them. The caller runs the task;
    /// nothing is proposed without it.
    pub fn new(raft: Raft, options: ProposeOptions) -> (Self, ProposerTask) {
        let (waiting, incoming) = mpsc::channel(WAITING_MAX);
        (Self { waiting }, ProposerTask { raft, options, incoming, waiting: VecDeque::new() })
    }

    /// Proposes a command, and returns its result once it has been applied on this node. Dropping the future while the
    /// command is still queued cancels it.
    pub async fn propose(&self, command: Command) -> Result<ApplyResult, ProposeError> {
        let (command, bytes) = check_size(command)?;
        let (result_tx, result_rx) = oneshot::channel();
        self.waiting.try_send(PendingCommand { command, bytes, result_tx }).map_err(|err| match err {
            mpsc::error::TrySendError::Full(_) => ProposeError::Busy,
            mpsc::error::TrySendError::Closed(_) => {
                ProposeError::Fatal("the proposer has stopped".to_owned())
            }
        })?;
        // If the task exited without sending a result, it may still have proposed the command.
        result_rx.await.unwrap_or(Err(ProposeError::Unknown))
    }
}

impl ProposerTask {
    pub async fn run(mut self) {
        loop {
            if self.waiting.is_empty() {
                let Some(first) = self.incoming.recv().await else { return };
                self.waiting.push_back(first);
            }
            while self.waiting.len() < WAITING_MAX {
                let Ok(next) = self.incoming.try_recv() else { break };
                self.waiting.push_back(next);
            }
            self.waiting.retain(|waiting| !waiting.result_tx.is_closed());
            let batch = take_batch(&mut self.waiting);
            if !batch.is_empty() {
                self.propose(batch).await;
            }
        }
    }

    async fn propose(&self, batch: Vec<PendingCommand>) {
        let (commands, senders): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|waiting| (waiting.command, waiting.result_tx)).unzip();
        match self.write(Batch(commands)).await {
            Ok(ApplyResults(results)) => {
                debug_assert_eq!(senders.len(), results.len(), "one result per command");
                for (sender, result) in senders.into_iter().zip(results) {
                    let _closed = sender.send(Ok(result));
                }
            }
            Err(err) => {
                for sender in senders {
                    let _closed = sender.send(Err(err.clone()));
                }
            }
        }
    }

    async fn write(&self, batch: Batch) -> Result<ApplyResults, ProposeError> {
        self.require_leadership()?;
        let written = tokio::time::timeout(self.options.write_timeout, self.raft.client_write(batch)).await;
        match written {
            Ok(Ok(response)) => Ok(response.data),
            // openraft returns this error both on a node that was not the leader and on a leader whose entry has since
            // been truncated. In the second case, another node may still commit that entry.
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => Err(ProposeError::Unknown),
            Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(err)))) => {
                unreachable!("not a membership change: {err}")
            }
            Ok(Err(RaftError::Fatal(fatal))) => Err(ProposeError::Fatal(fatal.to_string())),
            Err(_elapsed) => Err(ProposeError::Unknown),
        }
    }

    /// Checks that this node is the leader before it proposes a Raft command. Only a failure at this point guarantees
    /// that nothing was proposed.
    fn require_leadership(&self) -> Result<(), ProposeError> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        if let Err(fatal) = &metrics.running_state {
            return Err(ProposeError::Fatal(fatal.to_string()));
        }
        if metrics.current_leader != Some(metrics.id) {
            return Err(ProposeError::NotLeader { leader: metrics.current_leader });
        }
        let since_quorum_ack = metrics.millis_since_quorum_ack.map(Duration::from_millis);
        match since_quorum_ack.is_some_and(|since_quorum_ack| since_quorum_ack > self.options.quorum_timeout)
        {
            true => Err(ProposeError::NoQuorum),
            false => Ok(()),
        }
    }
}

/// Takes as many commands as fit into the next Raft log entry from the queue `waiting`, in order.
///
/// A new config generation of an app and a new cluster member get their ids from the entry's log index. To keep the ids
/// unique, an entry holds at most one command that could create a generation of a given app, and at most one that could
/// create a member. A conflicting command is deferred, along with all later commands for the same app. The rollout
/// coordinator's commands create no ids, so all those of one planning round may share an entry.
fn take_batch(waiting: &mut VecDeque<PendingCommand>) -> Vec<PendingCommand> {
    let mut batch: Vec<PendingCommand> = Vec::new();
    let mut bytes = 0;
    let mut seen: BTreeMap<ConflictKey, EntrySharing> = BTreeMap::new();
    let mut deferred = VecDeque::new();
    for next in waiting.drain(..) {
        let keys = next.command.change.properties().conflicts;
        let is_decision = matches!(next.command.change.inner(), Change::Coordinate { .. });
        let sharing = if is_decision { EntrySharing::Yes } else { EntrySharing::No };
        let fits = batch.is_empty() || (batch.len() < COMMANDS_MAX && bytes + next.bytes <= ENTRY_BYTES_MAX);
        let has_no_conflict = keys.iter().all(|key| match (seen.get(key), sharing) {
            (None, _) | (Some(EntrySharing::Yes), EntrySharing::Yes) => true,
            (Some(EntrySharing::Yes | EntrySharing::No), _) => false,
        });
        let joins = fits && has_no_conflict;
        let later_sharing = if joins { sharing } else { EntrySharing::No };
        seen.extend(keys.into_iter().map(|key| (key, later_sharing)));
        match joins {
            true => {
                bytes += next.bytes;
                batch.push(next);
            }
            false => deferred.push_back(next),
        }
    }
    *waiting = deferred;
    batch
}

/// Whether two proposed changes that affect the same app, or that both affect cluster members, may be batched into one
/// Raft log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntrySharing {
    Yes,
    No,
}

fn with_encoded_len(command: Command) -> (Command, usize) {
    let mut batch = Batch(vec![command]);
    let bytes = codec::encode_batch(&batch).len();
    (batch.0.pop().expect("the batch has one command"), bytes)
}

/// Returns the command with its encoded size, unless that is too large for a log entry.
pub fn check_size(command: Command) -> Result<(Command, usize), ProposeError> {
    match with_encoded_len(command) {
        (_, bytes) if bytes > COMMAND_BYTES_MAX => {
            Err(ProposeError::TooLarge { bytes, max: COMMAND_BYTES_MAX })
        }
        fitting => Ok(fitting),
    }
}

#[cfg(test)]
mod tests;
