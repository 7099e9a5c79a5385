//! Converts API errors to gRPC statuses, each with a stable error code and a hint.
//!
//! The error code is sent in the `flotilla-code` metadata, and the hint in `flotilla-help` (percent-encoded, because
//! metadata is ASCII). `flotilla explain CODE` prints the long explanation.

use flotilla_raft_store::{NodeId, ProposeError, Rejection, TooNew};
use flotilla_spec::AppName;
use tonic::{Code, Status};

/// A protobuf message with a missing required field or an invalid value.
#[derive(Debug, thiserror::Error)]
#[error("malformed message: {0}")]
pub struct MalformedMessage(pub String);

/// An API error other than the rejection of a command by the Raft state machine.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("this node belongs to no cluster yet")]
    NoCluster,
    #[error("this node (id {0}) was removed from its cluster")]
    Removed(NodeId),
    #[error("this node belongs to cluster {name} already (id {id})")]
    AlreadyInCluster { id: String, name: String },
    #[error("{address} belongs to a cluster with a different name")]
    SeedInOtherCluster { address: String },
    #[error("no leader is known, so nothing can be changed now")]
    NoLeader,
    #[error("request timed out: the change may or may not have been applied")]
    OutcomeUnknown,
    #[error("the data disk is nearly full ({free_bytes} bytes free)")]
    DiskFull { free_bytes: u64 },
    #[error("this node cannot accept changes: {0}")]
    DiskFailure(String),
    #[error("too many changes are waiting for the log")]
    Busy,
    #[error("the change has {bytes} bytes, which exceeds the limit of {max} for a log entry")]
    TooLarge { bytes: usize, max: usize },
    #[error("{0}")]
    InvalidSpec(String),
    #[error("{0}")]
    InvalidBalancer(String),
    /// A load balancer would send clients to the wrong nodes, or hide their addresses.
    #[error("{0}")]
    UnsafeBalancer(String),
    #[error("{0}")]
    Malformed(#[from] MalformedMessage),
    #[error(transparent)]
    TooNew(#[from] TooNew),
    #[error("{0}")]
    TooOld(String),
    #[error("this message is for another node: {0}")]
    WrongNode(String),
    #[error("failed to join the cluster at any of the addresses: {0}")]
    JoinFailed(String),
    #[error("another process runs as node {0}, at another address")]
    DuplicateNode(NodeId),
    #[error("no earlier version of `{0}` has completed its rollout")]
    NoCompletedVersion(AppName),
    #[error("app {app} needs {extension}, which node {node} does not have")]
    MissingExtension { app: AppName, node: String, extension: String },
    #[error("there is no node `{0}`")]
    NoSuchNode(String),
    #[error("there is no node `{0}`: it was removed")]
    NodeRemoved(String),
    #[error("there is no node `{prefix}`: the prefix matches {matches}")]
    AmbiguousNode { prefix: String, matches: String },
    #[error("{0}")]
    WrongAvailability(String),
    #[error("this node is starting and has not joined its cluster yet")]
    Starting,
    #[error("this node is stopping: {0}")]
    Stopping(String),
    #[error("{0}")]
    InvalidModule(String),
    #[error("the backup {0}")]
    InvalidBackup(String),
    #[error("there is nothing to recover: {0}")]
    NothingToRecover(String),
    #[error("recovery failed, the cluster is unchanged: {0}")]
    RecoveryFailed(String),
    #[error("app `{0}` has a path prefix, so it must run on every node that serves its host")]
    PrefixAppScaled(AppName),
    #[error("app `{app}` has no target `{target}`")]
    NoSuchTarget { app: AppName, target: String },
    #[error("`{target}` is the last target that takes traffic in {pools} of app `{app}`")]
    LastTarget { app: AppName, target: String, pools: String },
    #[error("failed to transfer leadership: {0}")]
    LeadershipTransferFailed(String),
    #[error("this node is not participating in Raft: {0}")]
    Inconsistent(String),
    #[error(
        "this cluster accepts no changes: it was split by `cluster recover`, and the other side accepts them"
    )]
    ReadOnly,
    #[error("there is no cluster to rejoin: no other node is the leader of a quorum that excludes this node")]
    NothingToRejoin,
}

impl ApiError {
    /// Returns the gRPC status code of this API error and its stable Flotilla error code, such as `E0502`.
    fn code(&self) -> (Code, &'static str) {
        match self {
            Self::NoCluster | Self::Removed(_) => (Code::FailedPrecondition, "E0502"),
            Self::AlreadyInCluster { .. } => (Code::AlreadyExists, "E0501"),
            Self::SeedInOtherCluster { .. } => (Code::AlreadyExists, "E0501"),
            Self::NoLeader => (Code::Unavailable, "E0401"),
            Self::OutcomeUnknown => (Code::DeadlineExceeded, "E0402"),
            Self::DiskFull { .. } => (Code::ResourceExhausted, "E0403"),
            Self::DiskFailure(_) => (Code::Unavailable, "E0406"),
            Self::Busy => (Code::Unavailable, "E0404"),
            Self::TooLarge { .. } => (Code::InvalidArgument, "E0405"),
            Self::DuplicateNode(_) => (Code::AlreadyExists, "E0504"),
            Self::NoCompletedVersion(_) => (Code::NotFound, "E0303"),
            Self::MissingExtension { .. } => (Code::FailedPrecondition, "E0206"),
            Self::NoSuchNode(_) | Self::NodeRemoved(_) | Self::AmbiguousNode { .. } => {
                (Code::NotFound, "E0304")
            }
            Self::WrongAvailability(_) => (Code::FailedPrecondition, "E0309"),
            Self::PrefixAppScaled(_) => (Code::InvalidArgument, "E0113"),
            Self::NoSuchTarget { .. } => (Code::NotFound, "E0311"),
            Self::LastTarget { .. } => (Code::FailedPrecondition, "E0312"),
            Self::InvalidSpec(_) => (Code::InvalidArgument, "E0100"),
            Self::InvalidBalancer(_) => (Code::InvalidArgument, "E0322"),
            Self::UnsafeBalancer(_) => (Code::FailedPrecondition, "E0324"),
            Self::Malformed(_) => (Code::InvalidArgument, "E0505"),
            Self::TooNew(_) => (Code::FailedPrecondition, "E0310"),
            Self::TooOld(_) => (Code::FailedPrecondition, "E0606"),
            Self::WrongNode(_) => (Code::FailedPrecondition, "E0504"),
            Self::JoinFailed(_) => (Code::Unavailable, "E0506"),
            Self::Starting => (Code::Unavailable, "E0507"),
            Self::Stopping(_) => (Code::Unavailable, "E0507"),
            Self::NothingToRecover(_) => (Code::FailedPrecondition, "E0521"),
            Self::RecoveryFailed(_) => (Code::Internal, "E0522"),
            Self::LeadershipTransferFailed(_) => (Code::FailedPrecondition, "E0523"),
            Self::Inconsistent(_) => (Code::Unavailable, "E0524"),
            Self::ReadOnly => (Code::FailedPrecondition, "E0524"),
            Self::NothingToRejoin => (Code::FailedPrecondition, "E0525"),
            Self::InvalidModule(_) => (Code::InvalidArgument, "E0209"),
            Self::InvalidBackup(_) => (Code::InvalidArgument, "E0520"),
        }
    }

    /// Returns a hint that tells the user how to resolve this API error.
    fn help(&self) -> &'static str {
        match self {
            Self::NoCluster => {
                "create one with `flotilla cluster init`, or join one with `flotilla cluster join ADDRESS`"
            }
            Self::Removed(_) => "give the address of a member in --addr or FLOTILLA_ADDR",
            Self::AlreadyInCluster { .. } => {
                "if that is the right cluster, nothing needs to be done; `flotilla explain E0501` says how to move the node to another"
            }
            Self::SeedInOtherCluster { .. } => {
                "this node is configured to join it ([join] addresses): use `flotilla cluster join`, or remove the addresses"
            }
            Self::NoLeader => {
                "traffic is unaffected; check `flotilla cluster status` and restore a majority of the voters"
            }
            Self::OutcomeUnknown => {
                "check the result before retrying: `flotilla app list`, `flotilla rollout list`"
            }
            Self::DiskFull { .. } => {
                "free up space in the leader's data directory; reads and traffic are unaffected"
            }
            Self::DiskFailure(_) => {
                "traffic is unaffected, and the node recovers automatically once its disk works; use another node until then"
            }
            Self::Busy => "nothing was changed; try again in a moment",
            Self::TooLarge { .. } => "apply fewer apps at a time",
            Self::DuplicateNode(_) => {
                "a data directory must not be copied to a second machine: give this node an empty one and a different name"
            }
            Self::NoCompletedVersion(_) => {
                "`flotilla app history APP` lists the versions; select one with `--to N`"
            }
            Self::MissingExtension { .. } => {
                "run a binary that registers the extension on that node, or exclude the node with `placement.require`"
            }
            Self::NoSuchNode(_) | Self::NodeRemoved(_) => "`flotilla node list` lists the nodes",
            Self::AmbiguousNode { .. } => "use the full name from `flotilla node list`",
            Self::WrongAvailability(_) => {
                "`flotilla node list` shows the state; `flotilla node undrain NODE` cancels a drain"
            }
            Self::PrefixAppScaled(_) => {
                "give the app its own host: a load balancer chooses a node before the path is known"
            }
            Self::NoSuchTarget { .. } => "`flotilla target list APP` lists the targets",
            Self::LastTarget { .. } => {
                "re-enable another target first, or pass --yes to accept that clients will get errors"
            }
            Self::InvalidSpec(_) => "check the file with `flotilla app validate -f FILE`",
            Self::InvalidBalancer(_) => "see `flotilla balancer add --help`",
            Self::UnsafeBalancer(_) => "see `flotilla balancer export --help`",
            Self::Malformed(_) => "use a `flotilla` of the same version as the nodes",
            Self::TooNew(TooNew::NotFinalized { .. }) => {
                "to give up the way back, run `flotilla cluster finalize`"
            }
            Self::TooNew(TooNew::ForMembers { .. } | TooNew::ForNewcomer { .. }) => {
                "`flotilla node list` shows each node's version; remove a node that is permanently down with `flotilla node remove NODE --force`"
            }
            Self::TooOld(_) => {
                "upgrade through each release in turn, or stop all nodes and start them on this version"
            }
            Self::WrongNode(_) => {
                "the address belongs to a different node or cluster than expected; compare `flotilla cluster status` on both nodes"
            }
            Self::JoinFailed(_) => "check the addresses and that a majority of the cluster's voters is up",
            Self::Starting => "try again in a moment, or use another node",
            Self::Stopping(_) => "use another node",
            Self::NothingToRecover(_) => {
                "recovery is for a cluster that has permanently lost its quorum; `flotilla cluster status` shows the voters"
            }
            Self::RecoveryFailed(_) => {
                "check the node's log, fix the cause and try again, or recover on another node"
            }
            Self::LeadershipTransferFailed(_) => {
                "`flotilla cluster status` shows which nodes are voters, are up, and have free disk space"
            }
            Self::Inconsistent(_) | Self::ReadOnly => {
                "`flotilla cluster status` shows the alarm, with the command that resolves it"
            }
            Self::NothingToRejoin => {
                "start the voters that are down; on a leader, run `flotilla cluster transfer-leader` first"
            }
            Self::InvalidModule(_) => "rebuild the module, or upload it again if it was corrupted in transit",
            Self::InvalidBackup(_) => "`flotilla cluster verify FILE` checks a backup and shows its contents",
        }
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Status {
        let (code, name) = error.code();
        let mut status = status(code, &error.to_string(), name, error.help());
        if let ApiError::Removed(node) = error {
            status.metadata_mut().insert(flotilla_api::REMOVED_KEY, node.0.into());
        }
        status
    }
}

/// Converts the Raft state machine's rejection of a command to a gRPC status with an error code and a hint.
pub fn rejected(rejection: &Rejection) -> Status {
    let (code, name, help) = match rejection {
        Rejection::DomainConflict { .. } => (
            Code::FailedPrecondition,
            "E0631",
            "`flotilla domain remove` removes domains, and `flotilla domain add --move` gives them to another app",
        ),
        Rejection::NoSuchApp { .. } => (Code::NotFound, "E0301", "`flotilla app list` lists the apps"),
        Rejection::VersionConflict { .. } => (
            Code::Aborted,
            "E0302",
            "the app was modified concurrently: check `flotilla app history APP`, then apply again",
        ),
        Rejection::PortTaken { .. } => (
            Code::FailedPrecondition,
            "E0201",
            "`flotilla app ports` shows which app uses each port; set `hosts` in `listen` to share the port, or use \
             `port = 0` to let the cluster choose. An app can list a port only once, with one address or none",
        ),
        Rejection::CannotShare { .. } => (
            Code::FailedPrecondition,
            "E0201",
            "`flotilla app ports` shows which app uses each port; apps can share a port only if their listeners \
             differ in nothing but hosts and TLS settings",
        ),
        Rejection::PortReserved { .. } => (
            Code::FailedPrecondition,
            "E0202",
            "choose another port, or change [ports] reserved in node.toml",
        ),
        Rejection::PortPoolExhausted { .. } => {
            (Code::ResourceExhausted, "E0203", "delete apps, or widen [ports] pool in node.toml")
        }
        Rejection::NoPlacement { .. } => (
            Code::FailedPrecondition,
            "E0204",
            "`flotilla node list -o wide` shows regions, zones and labels",
        ),
        Rejection::NoSuchVersion { .. } => {
            (Code::NotFound, "E0303", "`flotilla app history APP` lists the versions")
        }
        Rejection::LastMember { .. } => {
            (Code::FailedPrecondition, "E0308", "a cluster needs at least one node; stop the process instead")
        }
        Rejection::NoSuchNode { .. } => (Code::NotFound, "E0304", "`flotilla node list` lists the nodes"),
        Rejection::NameTaken { .. } => (
            Code::AlreadyExists,
            "E0503",
            "give the node a different name; a node that lost its data must join as a new node",
        ),
        Rejection::CannotSteer { .. } => {
            (Code::FailedPrecondition, "E0307", "`flotilla rollout status APP` shows the rollout's state")
        }
        Rejection::TooManyApps { .. } => {
            (Code::ResourceExhausted, "E0205", "delete apps that are no longer used")
        }
        Rejection::NoModule { .. } => (
            Code::FailedPrecondition,
            "E0207",
            "apply the app from a directory that contains the module file: `flotilla app apply -f` uploads it",
        ),
        Rejection::NoRoomForModule { .. } => (
            Code::ResourceExhausted,
            "E0208",
            "delete unused apps; a module is removed an hour after the last app version that uses it",
        ),
        Rejection::AlreadyInitialised { .. } => {
            (Code::AlreadyExists, "E0501", "join it instead: `flotilla cluster join`")
        }
        Rejection::NotInitialised => {
            (Code::FailedPrecondition, "E0502", "the first node is still starting; try again")
        }
        Rejection::NoSuchBalancer { .. } => {
            (Code::NotFound, "E0320", "`flotilla balancer list` lists the balancers")
        }
        Rejection::BalancerExists { .. } => {
            (Code::AlreadyExists, "E0321", "use a different name, or overwrite the balancer with --replace")
        }
        Rejection::InvalidBalancer { .. } => {
            (Code::InvalidArgument, "E0322", "see `flotilla balancer add --help`")
        }
        Rejection::NoSuchSecret { .. } => {
            (Code::FailedPrecondition, "E0612", "`flotilla secret list` lists the secrets")
        }
        Rejection::Untrusted { .. } => (
            Code::FailedPrecondition,
            "E0607",
            "`flotilla cluster user list`, `flotilla cluster token list` and `flotilla secret list` show what the cluster holds",
        ),
        Rejection::Team { .. } => {
            (Code::FailedPrecondition, "E0622", "`flotilla team describe TEAM` shows a team and what it owns")
        }
        Rejection::QuotaExceeded { .. } => (
            Code::ResourceExhausted,
            "E0623",
            "`flotilla team describe TEAM` shows the quotas and their usage",
        ),
        Rejection::StaleTerm { .. } | Rejection::Stale { .. } => {
            (Code::Aborted, "E0305", "the fleet was modified concurrently; try again")
        }
        Rejection::StaleRequest { .. } => {
            (Code::Aborted, "E0306", "a later request from the same client has already been processed")
        }
    };
    status(code, &rejection.to_string(), name, help)
}

/// Converts the error of a failed Raft proposal to an API error. `NotLeader` is normally avoided by forwarding the
/// request to the leader.
impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { .. } | ProposeError::NoQuorum => Self::NoLeader,
            ProposeError::Unknown => Self::OutcomeUnknown,
            ProposeError::Busy => Self::Busy,
            ProposeError::TooLarge { bytes, max } => Self::TooLarge { bytes, max },
            ProposeError::Fatal(reason) => Self::Stopping(reason),
        }
    }
}

pub fn status(code: Code, message: &str, name: &'static str, help: &str) -> Status {
    let mut status = Status::new(code, message);
    let metadata = status.metadata_mut();
    metadata.insert("flotilla-code", tonic::metadata::MetadataValue::from_static(name));
    if let Ok(help) = percent_encode(help).parse() {
        metadata.insert("flotilla-help", help);
    }
    status
}

/// Returns the hint on resolving the error that is attached to a gRPC status, or an empty string if it has none.
pub fn help_of(status: &Status) -> String {
    let help = status.metadata().get("flotilla-help").and_then(|help| help.to_str().ok());
    percent_decode(help.unwrap_or_default())
}

/// Decodes percent-encoded text. Invalid escape sequences are left unchanged.
pub fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Percent-encodes (RFC 3986 §2.1) `%` and every byte that is not printable ASCII.
fn percent_encode(text: &str) -> String {
    const ESCAPED: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS.add(b'%');
    percent_encoding::utf8_percent_encode(text, ESCAPED).to_string()
}

/// Unwraps a required field of a protobuf message, or returns an error that names the missing field.
pub fn required<T>(field: Option<T>, name: &'static str) -> Result<T, MalformedMessage> {
    field.ok_or_else(|| MalformedMessage(format!("{name} is missing")))
}

#[allow(clippy::needless_pass_by_value, reason = "it is passed to map_err")]
pub fn internal_error(err: anyhow::Error) -> Status {
    Status::internal(format!("{err:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_encoding_round_trips() {
        for text in ["", "plain", "100 % sure", "a\nb", "größer → kleiner", "%2", "%"] {
            assert_eq!(percent_decode(&percent_encode(text)), text);
        }
        assert_eq!(percent_decode("%2%zz+"), "%2%zz+");
    }
}
