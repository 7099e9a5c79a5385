//! The commands that can be written to the Raft log, and their replies and rejections.

use std::{collections::BTreeMap, time::Duration};

use flotilla_spec::{AppName, AppSpec, ModuleDigest, Replicas};

use crate::fleet::{
    Availability, Balancer, CachePurge, CertificateChange, ChosenTarget, ClusterId, Desired, DomainChange,
    DrainPhase, GenerationId, HistoryEntry, IssuanceChange, Member, ModuleChange, NodeId, NodeKey, Presence,
    ReplaceMember, RestoreChange, RolloutAction, Step, SyncState, TargetOverride, TeamChange, Timestamp,
    Trust, TrustChange, VoterPreference, WallClockOffset,
};

pub(crate) mod properties;

/// The payload of one log entry: commands from several writers, applied in order, each with its own result.
#[derive(Clone, Debug, PartialEq)]
pub struct Batch(pub Vec<Command>);

/// A Raft command: one operation on the replicated cluster state, with a timestamp from the leader that proposed it.
#[derive(Clone, Debug, PartialEq)]
pub struct Command {
    /// Idempotency key: a command that repeats this id changes nothing and gets the original result. With `None`, the
    /// command is applied every time.
    pub request: Option<RequestId>,
    /// Time on the cluster's monotonic clock at which the leader proposed the command.
    pub time: Timestamp,
    pub change: Change,
}

/// Identifies a client request, so that retries can be deduplicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestId {
    pub client: String,
    /// Sequence number, which increases with each request from this client.
    pub sequence: u64,
}

/// The operation that a Raft command performs on the replicated cluster state, such as applying an app or adding a
/// member.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Bootstraps a cluster without mTLS. This is the first command in its log, and `member` gets node id 1.
    InitCluster {
        id: ClusterId,
        name: String,
        member: Member,
    },
    /// Bootstraps a cluster with mTLS (see [`Trust`]). This is the first command in its log, and `member` gets node id 1.
    FoundCluster {
        id: ClusterId,
        name: String,
        member: Member,
        trust: Trust,
    },
    /// Adds a node to a cluster without mTLS.
    AddMember {
        member: Member,
    },
    /// A Raft command that adds a node to a cluster that uses mTLS.
    AdmitMember {
        member: Member,
        key: NodeKey,
        /// Name of the join token that the node used; `None` if an authorized user added the node.
        invitation: Option<String>,
    },
    /// A Raft command that readmits a node to the cluster under a new id, which replaces its old one.
    ReplaceMember(Box<ReplaceMember>),
    /// Clears alarms that were raised when a node's Raft store diverged from the cluster and was moved to a backup
    /// directory.
    ClearAlarms {
        ids: Vec<u64>,
    },
    /// Changes the CAs, users, join tokens, secrets or mTLS mode of the cluster.
    Trust(TrustChange),
    Team(TeamChange),
    /// Applies the nested Raft command, which modifies apps, secrets, certificates or users, on behalf of a team. The
    /// team owns whatever that command creates.
    InTeam {
        team: String,
        /// Raft log index of the cluster state that was used to check the team's permission to make this change.
        authorized_at: u64,
        change: Box<Change>,
    },
    /// Changes the TLS certificates that all nodes serve.
    Certificate(CertificateChange),
    /// Changes customer domains.
    Domain(DomainChange),
    /// Stores what a new leader must know about the CAs.
    Issuance(IssuanceChange),
    /// A Raft command that uploads or removes the module of a WebAssembly filter.
    Module {
        module: ModuleDigest,
        change: ModuleChange,
    },
    /// Applies a change on behalf of the caller `who`, and records the caller and the result in the audit log.
    By {
        who: String,
        change: Box<Change>,
    },
    /// Updates the record of a node that restarted with a different address, version or labels.
    UpdateMember {
        node: NodeId,
        member: Member,
    },
    SetAvailability {
        node: NodeId,
        availability: Availability,
    },
    /// Sets whether a member should be a Raft voter.
    SetBallot {
        node: NodeId,
        ballot: VoterPreference,
    },
    /// Drains a node in phases. Sessions that are still open after `deadline` are force-closed.
    DrainNode {
        node: NodeId,
        deadline: Duration,
        /// The quiet period of a node drain: how long the node must go without a new session before it starts to close
        /// its existing connections.
        quiet: Duration,
        /// Whether the node leaves the cluster once it has been drained.
        leaves: bool,
        /// Whether the node drain skips to its final phase because the node is already down.
        cut: bool,
    },
    /// Creates or updates apps atomically: if one is rejected, none is changed.
    ApplyApps {
        apps: Vec<ApplyApp>,
    },
    /// Like `ApplyApps`, and records that `flotilla sync` has sent these specs.
    SyncApps {
        apps: Vec<ApplyApp>,
    },
    /// Restores apps from a backup. Applies their specs as the command `ApplyApps` does, and also restores the version
    /// history of each app that does not exist yet.
    RestoreApps {
        apps: Vec<RestoreApp>,
    },
    /// A Raft command that stores settings from a backup which cannot take effect yet: either the ports reserved for
    /// apps that are being restored, or an external load balancer. The load balancer is added once the node named in
    /// its settings has joined the cluster.
    Restore(RestoreChange),
    DeleteApp {
        app: AppName,
        if_version: Option<u64>,
    },
    /// Rolls an app back by creating a new config generation from the spec of its earlier version `to`; `None` means
    /// the version before the latest.
    Rollback {
        app: AppName,
        to: Option<u64>,
        if_version: Option<u64>,
        placed: Vec<NodeId>,
    },
    /// Pauses, resumes, promotes or aborts the rollout of an app at a user's request.
    Steer {
        app: AppName,
        if_version: Option<u64>,
        steer: RolloutAction,
    },
    /// Overrides the replica count in an app's spec; `None` removes the override.
    ScaleApp {
        app: AppName,
        replicas: Option<Replicas>,
        if_version: Option<u64>,
    },
    /// Replaces the specs of existing generations with ones that differ only in their targets.
    AmendApp {
        app: AppName,
        if_version: u64,
        specs: Vec<(GenerationId, AppSpec)>,
    },
    /// Drains or undrains a target, or overrides its weight.
    SetTarget {
        app: AppName,
        target: String,
        order: TargetOverride,
    },
    /// Drains, undrains or reweights an upstream target that is in the app spec currently being served but not in the
    /// latest spec, as can happen during a rollout or after a failed one.
    SetServingTarget {
        app: AppName,
        target: String,
        order: TargetOverride,
    },
    /// Removes responses from the HTTP caches of all nodes.
    PurgeCache(CachePurge),
    /// Registers an external load balancer, which is then kept in sync with the nodes that serve each app.
    PutBalancer {
        name: String,
        balancer: Balancer,
        /// Whether to replace an existing load balancer of the same name; if false, an existing one with different
        /// settings is an error.
        replace: bool,
    },
    RemoveBalancer {
        name: String,
    },
    /// Stores `[[port]]` tables. Empty settings remove those of their port.
    SetPorts {
        ports: flotilla_spec::PortTrusts,
    },
    /// Adds a message to the cluster's event log on behalf of an external program that syncs app specs to the cluster.
    /// Changes no other state.
    RecordSyncEvent {
        /// The team of the caller, whose members see the event.
        team: Option<String>,
        /// Human-readable name of the location from which the external sync program reads app specs.
        source: String,
        message: String,
    },
    /// Ends an upgrade: migrates the state to the newest format level, after which no node can return to the previous
    /// release. Rejected while a member runs that.
    Finalize,
    /// Makes a new Raft leader the rollout coordinator, and records the offset between its wall clock and the cluster's
    /// monotonic clock.
    TakeControl {
        term: u64,
        node: NodeId,
        day_offset: WallClockOffset,
    },
    /// Applies a decision of the rollout coordinator, which runs on the leader of Raft term `term`. Rejected if the
    /// leader of another term has taken over coordination.
    Coordinate {
        term: u64,
        transition: Transition,
    },
}

impl From<DomainChange> for Change {
    fn from(change: DomainChange) -> Self {
        Self::Domain(change)
    }
}

impl Change {
    /// The apps that this command applies, for a user or for sync.
    pub fn applied_apps(&self) -> Option<&[ApplyApp]> {
        let (Self::ApplyApps { apps } | Self::SyncApps { apps }) = self.inner() else { return None };
        Some(apps)
    }

    /// Wraps a cluster state change in [`Change::InTeam`] if it is made on behalf of a team. `authorized_at` is the log
    /// index of the cluster state against which the change was authorized.
    #[must_use]
    pub fn in_team(self, team: Option<&str>, authorized_at: u64) -> Self {
        match team {
            Some(team) => Self::InTeam { team: team.to_owned(), authorized_at, change: Box::new(self) },
            None => self,
        }
    }

    /// Returns this Raft command without its `By` and `InTeam` wrappers, which record the user who issued the command
    /// and that user's team.
    pub fn inner(&self) -> &Self {
        let (Self::By { change, .. } | Self::InTeam { change, .. }) = self else { return self };
        change.inner()
    }

    /// The node that this Raft command adds to the cluster, if it adds one.
    pub fn joining_member(&self) -> Option<&Member> {
        if let Self::By { change, .. } = self {
            return change.joining_member();
        }
        if let Self::ReplaceMember(change) = self {
            return Some(&change.member);
        }
        let (Self::AddMember { member } | Self::AdmitMember { member, .. }) = self else { return None };
        Some(member)
    }
}

/// The new spec and placement of one app in a [`Change::ApplyApps`] command.
#[derive(Clone, Debug, PartialEq)]
pub struct ApplyApp {
    pub spec: AppSpec,
    /// Expected current version of the app. `Some(0)`: the app must not exist yet; `None`: any version.
    pub if_version: Option<u64>,
    /// Nodes on which the leader placed the app.
    pub placed: Vec<NodeId>,
}

/// One app that a [`Change::RestoreApps`] command restores from a backup.
#[derive(Clone, Debug, PartialEq)]
pub struct RestoreApp {
    pub apply: ApplyApp,
    /// Version number of an app that is restored from a backup, counted from 1.
    pub version: u64,
    /// Earlier versions of an app that is restored from a backup, oldest first. Their config generations existed only
    /// in the cluster that was backed up, so each has generation number 0.
    pub past: Vec<HistoryEntry>,
    pub sync: Option<SyncState>,
    /// The choice of each failover pool. It arrives with the app, so that no node returns to a former primary.
    pub chosen: BTreeMap<String, ChosenTarget>,
    pub port_trust: flotilla_spec::PortTrusts,
}

/// A decision of the coordinator, the task on the leader that drives rollouts, drains and scaling.
#[derive(Clone, Debug, PartialEq)]
pub enum Transition {
    /// Atomically moves each node in `steps` to the given step in the rollout of the app's config generation
    /// `generation`, and updates the nodes' desired state to match. `why` is a message for the event log: the reason
    /// why monitoring these nodes has allowed the rollout to continue.
    Advance { app: AppName, generation: GenerationId, steps: Vec<(NodeId, Step)>, why: String },
    /// Completes a rollout that has finished on every node that is up. The new config generation becomes the app's
    /// serving generation, and all its other generations drain. A node that was down switches to the new generation
    /// when it returns.
    Complete { app: AppName, generation: GenerationId },
    /// Starts a rollback: nodes return to the config generation that served before the rollout (the rollout's `from`
    /// field). If there is none, the rollout fails.
    RollBack { app: AppName, generation: GenerationId, reason: String },
    /// Finishes a rollback. Every node is back on the old config generation, except those named in `missing`, which
    /// timed out.
    RolledBack { app: AppName, generation: GenerationId, missing: String },
    /// Pauses a failing rollout because automatic rollback is disabled or impossible. The user decides how to proceed.
    Pause { app: AppName, generation: GenerationId, reason: String },
    /// Records that a rollout has come as far as it may without a promotion.
    AwaitPromotion { app: AppName, generation: GenerationId },
    /// Makes a candidate stable although its rollout has failed, because the stable version is dead.
    Adopt { app: AppName, generation: GenerationId, reason: String },
    /// Ends a candidate that waits for a person, so that the version behind it gets its turn.
    Replace { app: AppName, generation: GenerationId },
    /// Sets the desired state of one config generation on one node to draining (`Drain`) or removed (`Remove`), never
    /// to serving (`Serve`). Used when a generation is no longer wanted or an app is moved off a node.
    Assign { node: NodeId, app: AppName, generation: GenerationId, desired: Desired },
    /// Deletes the record that a config generation is placed on a node, once the node has reported removing it, and
    /// frees the generation's ports.
    Forget { node: NodeId, app: AppName, generation: GenerationId },
    /// Assigns an app's currently serving config generation to an additional node, or reassigns it to a node that is
    /// draining or removing it.
    Place { app: AppName, generation: GenerationId, node: NodeId },
    /// Assigns an app to an additional node while a rollout of that app is in progress. The node gets the stable config
    /// generation, the one that was serving before the rollout.
    PlaceStable { app: AppName, generation: GenerationId, node: NodeId },
    /// Adds a node to the unfinished rollout of the config generation `generation`. The node prepares that generation,
    /// and shifts traffic to it when its turn in the rollout comes.
    JoinRollout { app: AppName, generation: GenerationId, node: NodeId },
    /// A Raft command that adds a node's message about an app to the cluster's event log, and changes nothing else.
    Note { app: AppName, node: NodeId, message: String },
    /// Allocates new ports on a node for an app's listeners with automatically allocated ports (`port = 0`), if their
    /// current ports are in use by other processes. `taken` lists the ports that such processes use on the node.
    ChoosePorts { node: NodeId, app: AppName, generation: GenerationId, taken: Vec<u16> },
    /// Moves the drain of a node to its next phase.
    AdvanceDrain { node: NodeId, phase: DrainPhase, why: String },
    /// Cancels a drain that has reached its deadline, and whose node is still needed.
    FailDrain { node: NodeId, why: String },
    /// Records that a node went down, was stopped or came back up.
    RecordPresence { node: NodeId, presence: Presence, why: String },
    /// Sets the target that all nodes use in a pool with `balance = "failover"`.
    ChooseTarget { app: AppName, pool: String, chosen: ChosenTarget },
    /// Sets the replica count chosen by the autoscaler; `short` is the number of replicas that no node has capacity for.
    Scale { app: AppName, replicas: u32, short: u32, reason: String },
}

impl Transition {
    /// Returns the app that this Raft command applies to; `None` if the command applies only to a node. The command is
    /// one of the leader's rollout, drain or scaling decisions.
    pub fn app(&self) -> Option<&AppName> {
        match self {
            Self::Advance { app, .. }
            | Self::Complete { app, .. }
            | Self::RollBack { app, .. }
            | Self::RolledBack { app, .. }
            | Self::Pause { app, .. }
            | Self::AwaitPromotion { app, .. }
            | Self::Adopt { app, .. }
            | Self::Replace { app, .. }
            | Self::Assign { app, .. }
            | Self::Forget { app, .. }
            | Self::Place { app, .. }
            | Self::PlaceStable { app, .. }
            | Self::JoinRollout { app, .. }
            | Self::ChoosePorts { app, .. }
            | Self::Note { app, .. }
            | Self::ChooseTarget { app, .. }
            | Self::Scale { app, .. } => Some(app),
            Self::AdvanceDrain { .. } | Self::FailDrain { .. } | Self::RecordPresence { .. } => None,
        }
    }
}

/// The result of a Raft command that the state machine accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The Raft command was applied and returns no data.
    Done,
    Member {
        node: NodeId,
    },
    Apps {
        apps: Vec<AppChanged>,
    },
}

/// The result of a Raft command for one app: the outcome, and the app's version and config generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppChanged {
    pub app: AppName,
    pub outcome: Outcome,
    pub version: u64,
    pub generation: GenerationId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Created,
    Changed,
    /// The submitted app spec equals the latest applied one, so nothing changed.
    Unchanged,
    /// The app was marked as deleted. It is removed once it has drained from all its nodes.
    Deleted,
}

/// Why the state machine rejected a Raft command. A rejected command has no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("there is no app `{app}`")]
    NoSuchApp { app: AppName },
    #[error("version conflict: app `{app}` is at version {actual}, expected {expected}")]
    VersionConflict { app: AppName, expected: u64, actual: u64 },
    #[error("port {port} is taken on node {node} by app `{owner}`")]
    PortTaken { port: u16, node: String, owner: AppName },
    #[error("port {port} on node {node}: app `{app}` cannot share it with app `{owner}`: {why}")]
    CannotShare { port: u16, node: String, app: AppName, owner: AppName, why: String },
    #[error("port {port} is reserved on node {node}")]
    PortReserved { port: u16, node: String },
    #[error("node {node} has no free port left in its pool {from}-{to}")]
    PortPoolExhausted { node: String, from: u16, to: u16 },
    #[error("app `{app}` would be placed on no node: {why}")]
    NoPlacement { app: AppName, why: String },
    #[error("app `{app}` has no version {version} in its history")]
    NoSuchVersion { app: AppName, version: u64 },
    #[error("node {node} is the last member of the cluster")]
    LastMember { node: String },
    #[error("there is no node {node}")]
    NoSuchNode { node: NodeId },
    #[error("a node named `{name}` is already a member (id {node})")]
    NameTaken { name: String, node: NodeId },
    #[error("the region has {max} apps, which is the limit")]
    TooManyApps { max: usize },
    #[error("app `{app}` has a filter whose module was not uploaded: {module}")]
    NoModule { app: AppName, module: ModuleDigest },
    #[error("the modules of all filters have {} MiB, which is the limit", .max >> 20)]
    NoRoomForModule { max: u64 },
    #[error("failed to change the rollout of app `{app}`: {why}")]
    CannotSteer { app: AppName, why: String },
    #[error("the cluster is already initialised (id {id})")]
    AlreadyInitialised { id: ClusterId },
    #[error("the cluster has not been initialised")]
    NotInitialised,
    #[error("there is no balancer `{name}`")]
    NoSuchBalancer { name: String },
    #[error("balancer `{name}` already exists")]
    BalancerExists { name: String },
    #[error("{why}")]
    InvalidBalancer { why: String },
    /// The cluster's admission or authorization rules forbid the command.
    #[error("{why}")]
    Untrusted { why: String },
    /// The Raft command is rejected because it conflicts with the cluster's existing teams or with the resources that
    /// they own.
    #[error("{why}")]
    Team { why: String },
    #[error("{why}")]
    DomainConflict { why: String },
    #[error("{why}")]
    NoSuchSecret { why: String },
    #[error("{why}")]
    QuotaExceeded { why: String },
    /// The command is stale: after it was proposed, the leader of another Raft term took over the coordination of
    /// rollouts.
    #[error("term {proposed} has ended: the current term is {current}")]
    StaleTerm { proposed: u64, current: u64 },
    /// The Raft command is rejected because the cluster state changed after the command was built, so its preconditions
    /// no longer hold.
    #[error("stale: {why}")]
    Stale { why: String },
    /// The Raft command is rejected as stale, because its client has already sent a request with a higher sequence
    /// number.
    #[error("request {sequence} of client {client} is older than its last one")]
    StaleRequest { client: String, sequence: u64 },
}
