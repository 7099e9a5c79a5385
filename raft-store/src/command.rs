//! Everything that can be written to the log, and every answer.

use std::time::Duration;

use flotilla_spec::{AppName, AppSpec, ModuleDigest, Replicas};

use crate::fleet::{
    Availability, Balancer, CertificateChange, ClusterId, Desired, DrainPhase, GenerationId, HistoryEntry,
    Member, ModuleChange, NodeId, NodeKey, Presence, ReplaceMember, RestoreChange, RolloutAction, Step,
    TargetOverride, TeamChange, Timestamp, Trust, TrustChange, VoterPreference, WallClockOffset,
};

/// One log entry: commands of several writers, applied in order, each answered on its own.
#[derive(Clone, Debug, PartialEq)]
pub struct Batch(pub Vec<Command>);

/// One change of the fleet, stamped by the leader that proposed it.
#[derive(Clone, Debug, PartialEq)]
pub struct Command {
    /// Makes a retry safe: a command that comes again under the same id changes nothing and gets the first answer.
    /// `None`: the command is applied whenever it comes.
    pub request: Option<RequestId>,
    /// Time on the fleet's clock when the leader proposed the command.
    pub time: Timestamp,
    pub change: Change,
}

/// Identifies a request of a client, so that a retry is recognised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestId {
    pub client: String,
    /// Number of the request, which rises with each request of the client.
    pub sequence: u64,
}

/// What a command changes in the fleet.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Creates an open cluster. This is the first command of its log, and `member` gets node id 1.
    InitCluster {
        id: ClusterId,
        name: String,
        member: Member,
    },
    /// Creates a closed cluster (see [`Trust`]). This is the first command of its log, and `member` gets node id 1.
    FoundCluster {
        id: ClusterId,
        name: String,
        member: Member,
        trust: Trust,
    },
    /// Adds a node to an open cluster.
    AddMember {
        member: Member,
    },
    /// Adds a node to a closed cluster.
    AdmitMember {
        member: Member,
        key: NodeKey,
        /// Name of the invitation that the node used; `None` if somebody with the right to do so added it.
        invitation: Option<String>,
    },
    /// Admits a node under a new id in place of its former one.
    ReplaceMember(Box<ReplaceMember>),
    /// Clears alarms about stores that were set aside.
    ClearAlarms {
        ids: Vec<u64>,
    },
    /// Changes who may do what in a closed cluster.
    Trust(TrustChange),
    Team(TeamChange),
    /// A change of the apps, secrets, certificates or users of a team. The team owns what it creates.
    InTeam {
        team: String,
        /// Log index of the state against which the change was authorized.
        authorized_at: u64,
        change: Box<Change>,
    },
    /// Changes the certificates that all nodes serve with.
    Certificate(CertificateChange),
    /// Brings the code of a filter, or lets it go.
    Module {
        module: ModuleDigest,
        change: ModuleChange,
    },
    /// Makes a change that somebody asked for, and remembers who that was and what became of it.
    By {
        who: String,
        change: Box<Change>,
    },
    /// Updates the record of a node that came back with another address, version or label.
    UpdateMember {
        node: NodeId,
        member: Member,
    },
    SetAvailability {
        node: NodeId,
        availability: Availability,
    },
    /// Says whether a member is to vote.
    SetBallot {
        node: NodeId,
        ballot: VoterPreference,
    },
    /// Drains a node: it gives up its traffic phase by phase, and what is still open after `deadline` is cut off.
    DrainNode {
        node: NodeId,
        deadline: Duration,
        /// How long no new session may have begun before the node counts as quiet.
        quiet: Duration,
        /// Whether the node leaves the cluster after the drain.
        leaves: bool,
        /// Whether the drain skips to its end, because the node is gone already.
        cut: bool,
    },
    /// Creates or changes apps: all of them, or none if one is refused.
    ApplyApps {
        apps: Vec<ApplyApp>,
    },
    /// Brings back apps of a backup. This is like `ApplyApps`, but an app that the fleet does not have gets its past
    /// versions back as well.
    RestoreApps {
        apps: Vec<RestoreApp>,
    },
    /// Stores a part of a backup that takes effect later.
    Restore(RestoreChange),
    DeleteApp {
        app: AppName,
        if_version: Option<u64>,
    },
    /// Makes a new generation of an app from the spec of version `to`; `None` means the version before the wanted
    /// one.
    Rollback {
        app: AppName,
        to: Option<u64>,
        if_version: Option<u64>,
        placed: Vec<NodeId>,
    },
    /// Pauses, resumes, promotes or aborts the rollout of an app, as a user asked.
    Steer {
        app: AppName,
        if_version: Option<u64>,
        steer: RolloutAction,
    },
    /// Overrides the number of replicas that the spec of an app asks for; `None` removes the override.
    ScaleApp {
        app: AppName,
        replicas: Option<Replicas>,
        if_version: Option<u64>,
    },
    /// Takes a target out of service, takes that back, or weighs it otherwise than the spec.
    SetTarget {
        app: AppName,
        target: String,
        order: TargetOverride,
    },
    /// Like `SetTarget`, for a target of the serving spec that the wanted spec lacks: during a rollout, or after one
    /// has failed.
    SetServingTarget {
        app: AppName,
        target: String,
        order: TargetOverride,
    },
    /// Registers a load balancer outside the fleet, which is told from now on where apps serve.
    PutBalancer {
        name: String,
        balancer: Balancer,
        /// Whether to replace a balancer of the same name; if false, a different one of that name is an error.
        replace: bool,
    },
    RemoveBalancer {
        name: String,
    },
    /// Records as an event what a program outside says that brings specs to the fleet, and changes nothing else.
    Tell {
        /// Name of the program's source, for people.
        source: String,
        message: String,
    },
    /// Gives a new leader control of the rollouts, and records the time of day that it tells.
    TakeControl {
        term: u64,
        node: NodeId,
        day_offset: WallClockOffset,
    },
    /// Applies a decision of the coordinator of `term`; refused when another term has taken control.
    Coordinate {
        term: u64,
        transition: Transition,
    },
}

impl Change {
    /// Wraps the change in [`Change::InTeam`] if there is a team. `authorized_at` is a log index.
    #[must_use]
    pub fn in_team(self, team: Option<&str>, authorized_at: u64) -> Self {
        match team {
            Some(team) => Self::InTeam { team: team.to_owned(), authorized_at, change: Box::new(self) },
            None => self,
        }
    }

    /// The change without the wrappers that say who makes it, and for which team.
    pub fn inner(&self) -> &Self {
        let (Self::By { change, .. } | Self::InTeam { change, .. }) = self else { return self };
        change.inner()
    }

    /// The node that this change adds to the cluster, if it adds one.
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

/// One app of [`Change::ApplyApps`].
#[derive(Clone, Debug, PartialEq)]
pub struct ApplyApp {
    pub spec: AppSpec,
    /// Version that the app must be at. `Some(0)`: the app must not exist yet; `None`: any version.
    pub if_version: Option<u64>,
    /// Nodes that the leader's placement chose for the app.
    pub placed: Vec<NodeId>,
}

/// One app of [`Change::RestoreApps`].
#[derive(Clone, Debug, PartialEq)]
pub struct RestoreApp {
    pub apply: ApplyApp,
    /// Version of the restored app, counted from 1.
    pub version: u64,
    /// Versions before the one that is applied, oldest first. They were generations of another cluster, or of one
    /// that is no more, so each has the generation 0 here.
    pub past: Vec<HistoryEntry>,
}

/// A decision of the coordinator, which runs on the leader.
#[derive(Clone, Debug, PartialEq)]
pub enum Transition {
    /// Moves steps of the rollout to `generation`, all or none; the desired state of each node follows its step.
    /// `why` says, for the events, what let nodes go on that had finished their bake.
    Advance { app: AppName, generation: GenerationId, steps: Vec<(NodeId, Step)>, why: String },
    /// Ends a rollout in which every step is done, except on nodes that are down: the generation serves, all others
    /// drain, and a node that was down is asked to serve it when it returns.
    Complete { app: AppName, generation: GenerationId },
    /// Turns a rollout back: nodes return to the generation it started `from`; if there is none, the rollout fails.
    RollBack { app: AppName, generation: GenerationId, reason: String },
    /// Ends a rollback: every node is back at the old generation, or `missing` names those that ran out of time.
    RolledBack { app: AppName, generation: GenerationId, missing: String },
    /// Stops a rollout where it stands, because it may not turn back by itself or cannot get back. The user decides.
    Pause { app: AppName, generation: GenerationId, reason: String },
    /// Raises the desired state of one generation on one node to `Drain` or `Remove`, never to serve: for a
    /// generation that was withdrawn, or a node that gives an app back.
    Assign { node: NodeId, app: AppName, generation: GenerationId, desired: Desired },
    /// Forgets the assignment of a generation that its node reported as removed, and frees its ports.
    Forget { node: NodeId, app: AppName, generation: GenerationId },
    /// Places the serving generation on one more node, or again on a node that is giving it up.
    Place { app: AppName, generation: GenerationId, node: NodeId },
    /// Like `Place`, while a rollout is unfinished. `generation` is the stable one, from which the rollout started.
    PlaceStable { app: AppName, generation: GenerationId, node: NodeId },
    /// Adds a node to the unfinished rollout to `generation`. The node prepares it, and shifts in its turn.
    JoinRollout { app: AppName, generation: GenerationId, node: NodeId },
    /// Records something that a node reported as an event, and changes nothing else.
    Note { app: AppName, node: NodeId, message: String },
    /// Chooses new ports for entries of `listen` that leave the choice to the cluster, where processes outside the
    /// fleet hold the current ones. `taken` lists the ports that such processes hold on the node.
    ChoosePorts { node: NodeId, app: AppName, generation: GenerationId, taken: Vec<u16> },
    /// Moves the drain of a node to its next phase.
    AdvanceDrain { node: NodeId, phase: DrainPhase, why: String },
    /// Records that a node went away or came back.
    TellPresence { node: NodeId, presence: Presence, why: String },
    /// Sets the number of replicas that the autoscaler decided; `short` is how many of them no node has room for.
    Scale { app: AppName, replicas: u32, short: u32, reason: String },
}

impl Transition {
    /// The app that the transition is about; `None` if it is about a node.
    pub fn app(&self) -> Option<&AppName> {
        match self {
            Self::Advance { app, .. }
            | Self::Complete { app, .. }
            | Self::RollBack { app, .. }
            | Self::RolledBack { app, .. }
            | Self::Pause { app, .. }
            | Self::Assign { app, .. }
            | Self::Forget { app, .. }
            | Self::Place { app, .. }
            | Self::PlaceStable { app, .. }
            | Self::JoinRollout { app, .. }
            | Self::ChoosePorts { app, .. }
            | Self::Note { app, .. }
            | Self::Scale { app, .. } => Some(app),
            Self::AdvanceDrain { .. } | Self::TellPresence { .. } => None,
        }
    }
}

/// Answer to a command that was accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The command was applied, and there is nothing more to say.
    Done,
    Member {
        node: NodeId,
    },
    Apps {
        apps: Vec<AppChanged>,
    },
}

/// What a command did to one app.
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
    /// The spec equals the wanted one, so nothing was done.
    Unchanged,
    /// The app finishes its sessions, its nodes give it back, and then it is gone.
    Deleted,
}

/// Why a command was refused. The fleet is as it was before the command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("there is no app `{app}`")]
    NoSuchApp { app: AppName },
    #[error("app `{app}` is at version {actual}, not {expected}")]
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
    #[error("node {node} is the last one of the cluster")]
    LastMember { node: String },
    #[error("there is no node {node}")]
    NoSuchNode { node: NodeId },
    #[error("a node named `{name}` is a member already (id {node})")]
    NameTaken { name: String, node: NodeId },
    #[error("the region has {max} apps, which is the limit")]
    TooManyApps { max: usize },
    #[error("app `{app}` has a filter whose module the fleet has not got: {module}")]
    NoModule { app: AppName, module: ModuleDigest },
    #[error("the modules of all filters have {} MiB, which is the limit", .max >> 20)]
    NoRoomForModule { max: u64 },
    #[error("the rollout of app `{app}` cannot be told that: {why}")]
    CannotSteer { app: AppName, why: String },
    #[error("the cluster has been initialised already (id {id})")]
    AlreadyInitialised { id: ClusterId },
    #[error("the cluster has not been initialised")]
    NotInitialised,
    #[error("there is no balancer `{name}`")]
    NoSuchBalancer { name: String },
    #[error("there is a balancer `{name}` already")]
    BalancerExists { name: String },
    #[error("{why}")]
    InvalidBalancer { why: String },
    /// The rules about who may come in, or who may do what, forbid the command.
    #[error("{why}")]
    Untrusted { why: String },
    /// The command does not fit the teams that exist, or what they own.
    #[error("{why}")]
    Team { why: String },
    #[error("{why}")]
    QuotaExceeded { why: String },
    /// Another term took control after the coordinator had proposed the command.
    #[error("term {proposed} is over: term {current} is in control")]
    StaleTerm { proposed: u64, current: u64 },
    /// The fleet has moved on since the coordinator looked at it.
    #[error("stale: {why}")]
    Stale { why: String },
    /// The client has sent a later request since this one.
    #[error("request {sequence} of client {client} is older than its last one")]
    StaleRequest { client: String, sequence: u64 },
}
