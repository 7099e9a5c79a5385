//! Refusals as gRPC statuses: one stable code each, and what to do about it.
//!
//! The code travels in the metadata `flotilla-code`, the advice in `flotilla-help` (percent-encoded,
//! because metadata is ASCII). `flotilla explain CODE` has the long form.

use std::fmt::Write as _;

use flotilla_raft_store::{NodeId, ProposeError, Rejection, TooNew};
use flotilla_spec::AppName;
use tonic::{Code, Status};

use crate::teams::Denial;

/// A refusal that did not come from `Fleet::apply`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    #[error("this node belongs to no cluster yet")]
    NoCluster,
    #[error("this node belongs to cluster {name} already (id {id})")]
    AlreadyInCluster { id: String, name: String },
    #[error("{address} belongs to a cluster of another name")]
    SeedInOtherCluster { address: String },
    #[error("no leader is known, so nothing can be changed now")]
    NoLeader,
    #[error("the answer did not come in time: the change may or may not have happened")]
    OutcomeUnknown,
    #[error("the data disk is nearly full ({free_bytes} bytes free)")]
    DiskFull { free_bytes: u64 },
    #[error("this node takes no changes: {0}")]
    DiskFailure(String),
    #[error("too many changes are waiting for the log")]
    Busy,
    #[error("the change has {bytes} bytes, and the log takes no more than {max} at once")]
    TooLarge { bytes: usize, max: usize },
    #[error("{0}")]
    InvalidSpec(String),
    #[error("{0}")]
    InvalidBalancer(String),
    #[error("{0}")]
    Malformed(#[from] crate::convert::MalformedMessage),
    #[error(transparent)]
    TooNew(#[from] TooNew),
    #[error("this message is for another node: {0}")]
    WrongNode(String),
    #[error("none of the addresses let this node in: {0}")]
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
    #[error("this node is starting, and has not come into its cluster yet")]
    Starting,
    #[error("this node is stopping: {0}")]
    Stopping(String),
    #[error("{0}")]
    InvalidModule(String),
    #[error("the backup {0}")]
    InvalidBackup(String),
    #[error("there is nothing to recover: {0}")]
    NothingToRecover(String),
    #[error("the cluster is as it was: {0}")]
    RecoveryFailed(String),
    #[error("app `{app}` has no target `{target}`")]
    NoSuchTarget { app: AppName, target: String },
    #[error("`{target}` is the last target that takes traffic in {pools} of app `{app}`")]
    LastTarget { app: AppName, target: String, pools: String },
    #[error("the cluster is led as before: {0}")]
    LeadershipTransferFailed(String),
    #[error("this node takes no part in Raft: {0}")]
    Inconsistent(String),
    #[error(
        "this cluster accepts no changes: it was split by `cluster recover`, and the other side accepts them"
    )]
    ReadOnly,
    #[error("there is no cluster to rejoin: no other node leads a quorum that would remain without this one")]
    NothingToRejoin,
}

impl ApiError {
    /// The kind of the refusal for programs, and its number.
    fn code(&self) -> (Code, &'static str) {
        match self {
            Self::NoCluster => (Code::FailedPrecondition, "E0502"),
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
            Self::NoSuchTarget { .. } => (Code::NotFound, "E0311"),
            Self::LastTarget { .. } => (Code::FailedPrecondition, "E0312"),
            Self::InvalidSpec(_) => (Code::InvalidArgument, "E0100"),
            Self::InvalidBalancer(_) => (Code::InvalidArgument, "E0322"),
            Self::Malformed(_) => (Code::InvalidArgument, "E0505"),
            Self::TooNew(_) => (Code::FailedPrecondition, "E0310"),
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

    /// What to do about it.
    fn help(&self) -> &'static str {
        match self {
            Self::NoCluster => {
                "make one with `flotilla cluster init`, or join one with `flotilla cluster join ADDRESS`"
            }
            Self::AlreadyInCluster { .. } => "a node changes clusters only with an empty data directory",
            Self::SeedInOtherCluster { .. } => {
                "this node is configured to join it ([join] addresses): use `flotilla cluster join`, or remove the addresses"
            }
            Self::NoLeader => {
                "traffic goes on as it is; look at `flotilla cluster status` and bring back a majority of the voters"
            }
            Self::OutcomeUnknown => "look before you try again: `flotilla app list`, `flotilla rollout list`",
            Self::DiskFull { .. } => {
                "free space in the data directory of the leader; reads and traffic go on"
            }
            Self::DiskFailure(_) => {
                "its traffic goes on as it is; it comes back by itself when the disk is well, ask another node until then"
            }
            Self::Busy => "nothing was changed; try again in a moment",
            Self::TooLarge { .. } => "apply fewer apps at a time",
            Self::DuplicateNode(_) => {
                "a data directory must not be copied to a second machine: give this node an empty one and another name"
            }
            Self::NoCompletedVersion(_) => {
                "`flotilla app history APP` shows what there is; `--to N` takes any of them"
            }
            Self::MissingExtension { .. } => {
                "run a program there that registers it, or keep the app away from that node with `placement.require`"
            }
            Self::NoSuchNode(_) | Self::NodeRemoved(_) => "`flotilla node list` shows who is there",
            Self::AmbiguousNode { .. } => "use the full name from `flotilla node list`",
            Self::WrongAvailability(_) => {
                "`flotilla node list` shows the state; `flotilla node undrain NODE` calls a drain off"
            }
            Self::NoSuchTarget { .. } => "`flotilla target list APP` shows what there is",
            Self::LastTarget { .. } => {
                "bring another target back first, or say --yes: clients get errors then"
            }
            Self::InvalidSpec(_) => "check the file with `flotilla app validate -f FILE`",
            Self::InvalidBalancer(_) => "see `flotilla balancer add --help`",
            Self::Malformed(_) => "use a `flotilla` of the same version as the nodes",
            Self::TooNew(_) => {
                "`flotilla node list` shows who runs what; a node that does not come back: `flotilla node remove NODE --force`"
            }
            Self::WrongNode(_) => {
                "an address is used by another node or cluster than expected; compare `flotilla cluster status` on both"
            }
            Self::JoinFailed(_) => "check the addresses and that a majority of the cluster's voters is up",
            Self::Starting => "try again in a moment, or ask another node",
            Self::Stopping(_) => "ask another node",
            Self::NothingToRecover(_) => {
                "a recovery is for a cluster that has lost most of its voters for good; `flotilla cluster status` shows them"
            }
            Self::RecoveryFailed(_) => {
                "its log says more; put that right and try again, or recover on another node"
            }
            Self::LeadershipTransferFailed(_) => {
                "`flotilla cluster status` shows who votes, is there, and has room on its disk"
            }
            Self::Inconsistent(_) | Self::ReadOnly => {
                "`flotilla cluster status` shows the alarm, with the command that resolves it"
            }
            Self::NothingToRejoin => {
                "start the voters that are down; on a leader, run `flotilla cluster transfer-leader` first"
            }
            Self::InvalidModule(_) => "build it anew, or bring it again if it was damaged on its way",
            Self::InvalidBackup(_) => "`flotilla cluster verify FILE` says what is in a file",
        }
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Status {
        let (code, name) = error.code();
        status(code, &error.to_string(), name, error.help())
    }
}

impl From<Denial> for Status {
    fn from(Denial { code, message, help }: Denial) -> Status {
        status(Code::PermissionDenied, &message, code, &help)
    }
}

/// The answer of `Fleet::apply`, for people.
pub(crate) fn rejected(rejection: &Rejection) -> Status {
    let (code, name, help) = match rejection {
        Rejection::NoSuchApp { .. } => (Code::NotFound, "E0301", "`flotilla app list` shows what there is"),
        Rejection::VersionConflict { .. } => (
            Code::Aborted,
            "E0302",
            "somebody changed the app meanwhile: look at `flotilla app history APP`, then apply again",
        ),
        Rejection::PortTaken { .. } => (
            Code::FailedPrecondition,
            "E0201",
            "`flotilla app ports` shows who has which; name `hosts` in `listen` to share it, or use `port = 0` to \
             let the cluster choose",
        ),
        Rejection::CannotShare { .. } => (
            Code::FailedPrecondition,
            "E0201",
            "`flotilla app ports` shows who has which; apps share a port if nothing but their hosts and TLS settings \
             differ there",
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
            (Code::NotFound, "E0303", "`flotilla app history APP` shows what there is")
        }
        Rejection::LastMember { .. } => {
            (Code::FailedPrecondition, "E0308", "stop its process instead; a cluster of no nodes is none")
        }
        Rejection::NoSuchNode { .. } => (Code::NotFound, "E0304", "`flotilla node list` shows who is there"),
        Rejection::NameTaken { .. } => (
            Code::AlreadyExists,
            "E0503",
            "give the node another name; a node that lost its data comes back as a new one",
        ),
        Rejection::CannotSteer { .. } => {
            (Code::FailedPrecondition, "E0307", "`flotilla rollout status APP` shows where it stands")
        }
        Rejection::TooManyApps { .. } => {
            (Code::ResourceExhausted, "E0205", "delete apps that are no longer used")
        }
        Rejection::NoModule { .. } => (
            Code::FailedPrecondition,
            "E0207",
            "apply it from a folder that has the file of the module: `flotilla app apply -f` brings it along",
        ),
        Rejection::NoRoomForModule { .. } => (
            Code::ResourceExhausted,
            "E0208",
            "delete apps that are no longer used; a module goes an hour after the last version that has it",
        ),
        Rejection::AlreadyInitialised { .. } => {
            (Code::AlreadyExists, "E0501", "join it instead: `flotilla cluster join`")
        }
        Rejection::NotInitialised => {
            (Code::FailedPrecondition, "E0502", "the first node is still starting; try again")
        }
        Rejection::NoSuchBalancer { .. } => {
            (Code::NotFound, "E0320", "`flotilla balancer list` shows what there is")
        }
        Rejection::BalancerExists { .. } => {
            (Code::AlreadyExists, "E0321", "give it another name, or replace what is there with --replace")
        }
        Rejection::InvalidBalancer { .. } => {
            (Code::InvalidArgument, "E0322", "see `flotilla balancer add --help`")
        }
        Rejection::Untrusted { .. } => (
            Code::FailedPrecondition,
            "E0607",
            "`flotilla cluster user list` and `flotilla cluster token list` show who is known or invited",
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
            (Code::Aborted, "E0305", "the fleet changed at the same moment; try again")
        }
        Rejection::StaleRequest { .. } => {
            (Code::Aborted, "E0306", "a later request of the same client was answered already")
        }
    };
    status(code, &rejection.to_string(), name, help)
}

/// A proposal that did not become an answer. `NotLeader` is handled by forwarding before it gets here.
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

pub(crate) fn status(code: Code, message: &str, name: &'static str, help: &str) -> Status {
    let mut status = Status::new(code, message);
    let metadata = status.metadata_mut();
    metadata.insert("flotilla-code", tonic::metadata::MetadataValue::from_static(name));
    if let Ok(help) = percent_encode(help).parse() {
        metadata.insert("flotilla-help", help);
    }
    status
}

/// The advice in a status; empty: there is none.
pub(crate) fn help_of(status: &Status) -> String {
    let help = status.metadata().get("flotilla-help").and_then(|help| help.to_str().ok());
    percent_decode(help.unwrap_or_default())
}

/// What is no percent-encoding stays as it is.
pub(crate) fn percent_decode(text: &str) -> String {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        let digits = after.get(..2).and_then(|digits| std::str::from_utf8(digits).ok());
        let byte = digits.filter(|_| first == b'%').and_then(|digits| u8::from_str_radix(digits, 16).ok());
        decoded.push(byte.unwrap_or(first));
        rest = if byte.is_some() { &after[2..] } else { after };
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

/// RFC 3986 §2.1, of everything that is not printable ASCII, and of `%` itself.
fn percent_encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'%' | 0..=0x1f | 0x7f..=0xff => {
                write!(encoded, "%{byte:02X}").expect("strings take every write")
            }
            _ => encoded.push(char::from(byte)),
        }
    }
    encoded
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
