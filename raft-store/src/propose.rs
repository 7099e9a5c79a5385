//! The way into the log: commands of many writers share one entry.
//!
//! openraft 0.9 syncs the disk once per entry and does nothing else meanwhile. Commands that arrive during a sync go
//! into the next entry together, so the rate of commands can grow without more syncs.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use flotilla_spec::AppName;
use openraft::error::{ClientWriteError, RaftError};
use tokio::sync::{mpsc, oneshot};

use crate::{
    ApplyResult, Batch, Change, Command, NodeId, codec,
    types::{ApplyResults, Raft},
};

/// Most commands in one entry.
const COMMANDS_MAX: usize = 256;
/// Largest size of an entry in bytes, except for a single larger command.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Largest size of a command in bytes: with everything around it, a command must fit into a gRPC message of 4 MiB.
const COMMAND_BYTES_MAX: usize = 3 << 20;
/// Most commands that wait for their entry; the next one is refused as [`ProposeError::Busy`].
const WAITING_MAX: usize = 1_024;

/// How long proposing may take.
#[derive(Clone, Copy, Debug)]
pub struct ProposeOptions {
    /// How long an entry may take from being proposed to its answers. openraft 0.9 may never answer a leader that was
    /// deposed.
    pub write_timeout: Duration,
    /// How long a leader may go without an answer from a quorum before it stops proposing.
    pub quorum_timeout: Duration,
}

impl Default for ProposeOptions {
    fn default() -> Self {
        Self { write_timeout: Duration::from_secs(10), quorum_timeout: Duration::from_secs(3) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was proposed: another node leads, or none does.
    #[error("this node is not the leader")]
    NotLeader { leader: Option<NodeId> },
    /// Nothing was proposed: most voters do not answer.
    #[error("the leader has no quorum")]
    NoQuorum,
    /// Nothing was proposed: too many commands wait already.
    #[error("too many changes are waiting")]
    Busy,
    /// Nothing was proposed: the command is too large.
    #[error("a change of {bytes} bytes exceeds the {max} an entry may have")]
    TooLarge { bytes: usize, max: usize },
    /// The change may or may not have happened. Look, or send it again under the same request id.
    #[error("the outcome of the change is unknown")]
    Unknown,
    /// Raft has stopped on this node; the process has to exit.
    #[error("raft has stopped: {0}")]
    Fatal(String),
}

/// Handle that hands commands to the [`ProposerTask`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Proposer {
    waiting: mpsc::Sender<PendingCommand>,
}

/// Proposes the commands that the [`Proposer`]s hand over, until the last of them is dropped.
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
    /// Returns the handle and its task. The caller runs the task; nothing is proposed without it.
    pub fn new(raft: Raft, options: ProposeOptions) -> (Self, ProposerTask) {
        let (waiting, incoming) = mpsc::channel(WAITING_MAX);
        (Self { waiting }, ProposerTask { raft, options, incoming, waiting: VecDeque::new() })
    }

    /// Proposes a command, and returns its answer once it was applied on this node. Dropping the future before the
    /// command's turn has come withdraws it.
    pub async fn propose(&self, command: Command) -> Result<ApplyResult, ProposeError> {
        let (command, bytes) = with_encoded_len(command);
        if bytes > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes, max: COMMAND_BYTES_MAX });
        }
        let (result_tx, result_rx) = oneshot::channel();
        self.waiting.try_send(PendingCommand { command, bytes, result_tx }).map_err(|err| match err {
            mpsc::error::TrySendError::Full(_) => ProposeError::Busy,
            mpsc::error::TrySendError::Closed(_) => {
                ProposeError::Fatal("the proposer has stopped".to_owned())
            }
        })?;
        // A task that ended without an answer may have proposed the command.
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
                debug_assert_eq!(senders.len(), results.len(), "one answer per command");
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
            // openraft returns this error both to a node that did not lead and to a leader whose entry was cut off
            // since, and a third node may still bring that entry to a quorum.
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => Err(ProposeError::Unknown),
            Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(err)))) => {
                unreachable!("not a membership change: {err}")
            }
            Ok(Err(RaftError::Fatal(fatal))) => Err(ProposeError::Fatal(fatal.to_string())),
            Err(_elapsed) => Err(ProposeError::Unknown),
        }
    }

    /// Checks that this node leads before an entry is proposed: only here is it certain that nothing was proposed.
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

/// Takes the next entry's commands out of `waiting`, in order, as many as fit.
///
/// Ids come from the log index, so two changes that could make the same kind of id, of one app or of the
/// members, never share an entry. The later one waits, and with it everything of that app behind it. What
/// the coordinator decides makes no ids: all of one round may share an entry.
fn take_batch(waiting: &mut VecDeque<PendingCommand>) -> Vec<PendingCommand> {
    let mut batch: Vec<PendingCommand> = Vec::new();
    let mut bytes = 0;
    let mut seen: BTreeMap<ConflictKey, EntrySharing> = BTreeMap::new();
    let mut deferred = VecDeque::new();
    for next in waiting.drain(..) {
        let (sharing, keys) = conflict_keys(&next.command.change);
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

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ConflictKey {
    Members,
    App(AppName),
}

/// Whether changes of the same subject may be in one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntrySharing {
    Yes,
    No,
}

fn conflict_keys(change: &Change) -> (EntrySharing, Vec<ConflictKey>) {
    let keys = match change {
        Change::By { change, .. } | Change::InTeam { change, .. } => return conflict_keys(change),
        Change::InitCluster { .. }
        | Change::FoundCluster { .. }
        | Change::AddMember { .. }
        | Change::AdmitMember { .. }
        | Change::ReplaceMember(_)
        | Change::UpdateMember { .. }
        | Change::SetAvailability { .. }
        | Change::SetBallot { .. }
        | Change::DrainNode { .. } => vec![ConflictKey::Members],
        Change::ApplyApps { apps } => {
            apps.iter().map(|app| ConflictKey::App(app.spec.name.clone())).collect()
        }
        Change::RestoreApps { apps } => {
            apps.iter().map(|app| ConflictKey::App(app.apply.spec.name.clone())).collect()
        }
        Change::DeleteApp { app, .. }
        | Change::Rollback { app, .. }
        | Change::Steer { app, .. }
        | Change::ScaleApp { app, .. }
        | Change::SetTarget { app, .. }
        | Change::SetServingTarget { app, .. } => {
            vec![ConflictKey::App(app.clone())]
        }
        Change::PutBalancer { .. }
        | Change::RemoveBalancer { .. }
        | Change::Tell { .. }
        | Change::ClearAlarms { .. }
        | Change::Restore(_)
        | Change::Trust(_)
        | Change::Team(_)
        | Change::Certificate(_)
        | Change::Module { .. }
        | Change::TakeControl { .. } => Vec::new(),
        Change::Coordinate { transition, .. } => {
            let key = transition.app().map_or(ConflictKey::Members, |app| ConflictKey::App(app.clone()));
            return (EntrySharing::Yes, vec![key]);
        }
    };
    (EntrySharing::No, keys)
}

fn with_encoded_len(command: Command) -> (Command, usize) {
    let mut batch = Batch(vec![command]);
    let bytes = codec::encode_batch(&batch).len();
    (batch.0.pop().expect("just put there"), bytes)
}

#[cfg(test)]
mod tests;
