//! Exit codes, and the errors that map to them.
//!
//! This is the only place where a gRPC status is converted to an error message and an exit code.

use std::{fmt, io, process::ExitCode};

use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::style::Style;

/// Exit code of the program. Scripts rely on these numbers, so their meanings never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Done = 0,
    /// Exit code for an operation that was rejected or did not succeed, such as a rollout that was rolled back.
    Failed = 1,
    /// The command line or a spec is invalid. clap uses the same exit code.
    Usage = 2,
    /// No node could be reached, or none responded in time.
    Unreachable = 3,
    /// The cluster has no leader, so nothing can be changed.
    NoLeader = 4,
    /// Exit code for a version conflict: the cluster or the app is no longer at the version that the command expected.
    Conflict = 5,
    /// The named app, version, node or other object does not exist.
    NotFound = 6,
    /// The exit code when a change was accepted, but its rollout, drain or deletion has not finished within
    /// `--timeout`. The operation continues in the cluster.
    InProgress = 7,
    /// The exit code of `app plan --exit-code` when applying the specs would change something.
    Pending = 10,
    /// Exit code when the user pressed Ctrl-C: 128 + SIGINT, following the shell convention.
    Interrupted = 130,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// The error of a command: its exit code, message and hints for the user.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// Error code that the user can look up with `flotilla explain CODE`, such as `E0201`; `None` for a failure that
    /// has no code.
    pub(crate) code: Option<String>,
    pub(crate) message: String,
    pub(crate) help: Vec<String>,
}

/// gRPC metadata key for the error code sent by a node.
const CODE_KEY: &str = "flotilla-code";
/// gRPC metadata key for the help text sent by a node, percent-encoded.
const HELP_KEY: &str = "flotilla-help";
/// gRPC metadata key for the help text sent by a node, in UTF-8. It is a binary key because gRPC text metadata is ASCII.
const HELP_KEY_BINARY: &str = "flotilla-help-bin";

/// The CLI's error code for a cluster that has no leader or no quorum.
const NO_LEADER: &str = "E0401";
/// The error code with which a node ends a stream whose certificate is no longer valid.
const STREAM_REVOKED: &str = "E0614";
/// The error code of a node that already belongs to a cluster, for example because its data directory is reused.
pub(crate) const ALREADY_MEMBER: &str = "E0501";

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, code: None, message: message.into(), help: Vec::new() }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates a failure with no message and exit code 0, for a command that stops early because stdout was closed.
    fn silent() -> Self {
        Self::new(Exit::Done, "")
    }

    pub(crate) fn code(mut self, code: impl Into<String>) -> Self {
        self.code = Some(code.into());
        self
    }

    pub(crate) fn help(mut self, help: impl Into<String>) -> Self {
        self.help.push(help.into());
        self
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.message.is_empty()
    }

    pub(crate) fn json(&self) -> Value {
        json!({ "code": self.code, "message": self.message, "help": self.help, "exit": self.exit as u8 })
    }

    pub(crate) fn render(&self, style: Style) -> String {
        let prefix = match &self.code {
            Some(code) => format!("error[{code}]"),
            None => "error".to_owned(),
        };
        let mut text = format!("{}: {}\n", style.red(&style.bold(&prefix)), self.message);
        for help in &self.help {
            text += &format!("  {} {}\n", style.bold("help:"), help.trim_end().replace('\n', "\n        "));
        }
        text
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.render(Style::PLAIN).trim_end())
    }
}

impl From<io::Error> for Failure {
    fn from(err: io::Error) -> Self {
        match err.kind() {
            io::ErrorKind::BrokenPipe => Self::silent(),
            _ => Self::new(Exit::Failed, err.to_string()),
        }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(err: anyhow::Error) -> Self {
        Self::new(Exit::Failed, format!("{err:#}"))
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        if status.code() == Code::Unimplemented {
            let message =
                "the node runs an older version, which does not support this command: upgrade it first";
            return Self::new(Exit::Failed, message).code("E0310");
        }
        let code = server_code(&status).map(str::to_owned);
        Self {
            exit: exit_for_status(&status),
            message: status_message(&status),
            help: server_help(&status).into_iter().collect(),
            code,
        }
    }
}

/// Returns the error code that a node attached to a gRPC status, or `None` if the status did not come from a node.
pub(crate) fn server_code(status: &Status) -> Option<&str> {
    status.metadata().get(CODE_KEY).and_then(|value| value.to_str().ok())
}

/// Whether a gRPC call that failed with this status may succeed on another node, or on the same node later.
pub(crate) fn is_transient(status: &Status) -> bool {
    // With a token, the next call obtains a new certificate.
    matches!(exit_for_status(status), Exit::Unreachable | Exit::NoLeader)
        || (server_code(status) == Some(STREAM_REVOKED) && crate::token_env::is_set())
}

/// Whether the node rejected the API call with an error that every other node would return too, so that retrying
/// elsewhere is pointless.
pub(crate) fn is_final(status: &Status) -> bool {
    server_code(status).is_some() && !is_transient(status)
}

/// Returns the next message of a long-lived gRPC stream from a node, or `None` if the stream ended or broke and should
/// be reopened. Fails if the node closed it with a permanent error, as it does when the caller's access is revoked.
pub(crate) async fn next_message<T>(stream: &mut tonic::Streaming<T>) -> Result<Option<T>, Failure> {
    match stream.message().await {
        Err(status) if is_final(&status) => Err(status.into()),
        message => Ok(message.ok().flatten()),
    }
}

fn exit_for_status(status: &Status) -> Exit {
    match status.code() {
        Code::Ok => Exit::Done,
        Code::InvalidArgument | Code::OutOfRange => Exit::Usage,
        Code::NotFound => Exit::NotFound,
        Code::Aborted => Exit::Conflict,
        Code::Unavailable if server_code(status) == Some(NO_LEADER) => Exit::NoLeader,
        Code::Unavailable | Code::DeadlineExceeded => Exit::Unreachable,
        // hyper reports a connection that is lost during a call with these codes.
        Code::Cancelled | Code::Unknown if server_code(status).is_none() => Exit::Unreachable,
        Code::Cancelled
        | Code::Unknown
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss
        | Code::Unauthenticated => Exit::Failed,
    }
}

fn status_message(status: &Status) -> String {
    match status.message() {
        "" => format!("the node returned `{}`", status.code()),
        message => message.to_owned(),
    }
}

fn server_help(status: &Status) -> Option<String> {
    let metadata = status.metadata();
    if let Some(binary) = metadata.get_bin(HELP_KEY_BINARY) {
        return binary.to_bytes().ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    }
    metadata.get(HELP_KEY).and_then(|value| value.to_str().ok()).map(percent_decode)
}

/// Decodes percent-encoded text (RFC 3986 §2.1). Invalid escapes are left unchanged.
fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use tonic::metadata::{MetadataMap, MetadataValue};

    use super::*;

    fn status(code: Code, flotilla_code: Option<&'static str>) -> Status {
        let mut metadata = MetadataMap::new();
        if let Some(value) = flotilla_code {
            metadata.insert(CODE_KEY, MetadataValue::from_static(value));
        }
        Status::with_metadata(code, "no", metadata)
    }

    #[test]
    fn every_status_has_its_exit_code() {
        for (code, flotilla_code, exit) in [
            (Code::InvalidArgument, Some("E0105"), 2),
            (Code::NotFound, Some("E0301"), 6),
            (Code::Aborted, Some("E0302"), 5),
            (Code::Unavailable, Some("E0401"), 4),
            (Code::Unavailable, None, 3),
            (Code::DeadlineExceeded, None, 3),
            (Code::Unknown, None, 3),
            (Code::Unknown, Some("E0501"), 1),
            (Code::AlreadyExists, Some("E0201"), 1),
            (Code::FailedPrecondition, Some("E0203"), 1),
            (Code::Internal, None, 1),
        ] {
            assert_eq!(
                Failure::from(status(code, flotilla_code)).exit as u8,
                exit,
                "{code:?} {flotilla_code:?}"
            );
        }
    }

    #[test]
    fn the_help_text_of_a_node_is_shown_with_its_error_code() {
        let mut error = status(Code::AlreadyExists, Some("E0201"));
        error.metadata_mut().insert(HELP_KEY, MetadataValue::from_static("pick%20another%3A 100%"));
        assert_eq!(Failure::from(error).to_string(), "error[E0201]: no\n  help: pick another: 100%");
    }

    #[test]
    fn help_text_in_binary_metadata_is_utf_8() {
        let mut error = status(Code::NotFound, None);
        error.metadata_mut().insert_bin(HELP_KEY_BINARY, MetadataValue::from_bytes("→ `web`".as_bytes()));
        assert_eq!(Failure::from(error).help, ["→ `web`"]);
    }

    #[test]
    fn a_broken_pipe_exits_silently_with_success() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(failure.is_silent());
        assert_eq!(failure.exit, Exit::Done);
    }
}
