//! Settings for health checks, which test single upstream targets, and for probes, which test a whole config generation
//! of an app.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::units;

/// Health check of a target, written as `"/path"`, `"tcp"`, `"udp"`, `"grpc"`, `"none"` or a table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(remote = "Self", default, deny_unknown_fields)]
pub struct Check {
    #[serde(rename = "type")]
    pub kind: CheckKind,
    /// Request path of an `http` health check.
    pub path: String,
    /// `Host` header of an `http` health check; `None` = the target's host as written in the spec.
    pub host: Option<String>,
    /// Port that health checks connect to; `None` = the target's own port.
    pub port: Option<u16>,
    /// Interval between health checks.
    #[serde(deserialize_with = "units::duration")]
    pub interval: Duration,
    /// Timeout for one health check.
    #[serde(deserialize_with = "units::duration")]
    pub timeout: Duration,
    /// Number of consecutive checks that must pass before a target is marked healthy again.
    pub rise: u32,
    /// Number of consecutive checks that must fail before a target is marked unhealthy.
    pub fall: u32,
    /// HTTP status codes that pass the health check, as inclusive ranges, written as `"200-399"` or `204`.
    #[serde(deserialize_with = "units::statuses")]
    pub expect: Vec<(u16, u16)>,
    /// Service name for gRPC health checks; empty = the server as a whole.
    pub service: String,
    /// Whether TCP sessions are closed when their target is marked unhealthy, so that clients reconnect to another target.
    pub close_sessions: bool,
    /// Payload of the datagram that a `udp` health check sends.
    pub send: String,
    /// Text that the health check response must contain: in the reply datagram for a `udp` check, or in the first 64
    /// KiB of the body for an `http` check. If it is empty, a `udp` check also passes without a response, unless the
    /// port is reported unreachable.
    pub body: String,
    /// Additional request headers of an `http` health check. A value `secret:NAME` expands to that secret of the fleet.
    pub headers: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckKind {
    /// The health check type is derived from the listeners: `udp` if every port of the app is UDP, otherwise `tcp`.
    #[default]
    Auto,
    /// A health check that opens a TCP connection to the target.
    Tcp,
    /// A health check that sends a UDP datagram to the target.
    Udp,
    Http,
    /// Uses the gRPC health checking protocol, `grpc.health.v1`.
    Grpc,
    None,
}

/// An end-to-end readiness or liveness probe of a config generation: each node connects to a port of the app and sends
/// a test request through the app's routes to its targets. Unlike a health check (`check`), which tests a single
/// target, it tests what a client would get.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Probe {
    pub name: String,
    pub kind: ProbeKind,
    #[serde(rename = "type")]
    pub ask: ProbeType,
    /// Port of the app that a readiness or liveness probe connects to; `None` = the first port with a suitable
    /// protocol.
    pub port: Option<u16>,
    /// Request path of an app's HTTP readiness or liveness probe.
    pub path: String,
    /// `Host` header of an app's HTTP readiness or liveness probe.
    pub host: Option<String>,
    /// HTTP status codes that pass the probe, as inclusive ranges, written as `"200-399"` or `204`.
    #[serde(deserialize_with = "units::statuses")]
    pub expect: Vec<(u16, u16)>,
    /// Text that a `tcp` probe sends after it connects.
    pub send: String,
    /// Text that the response to a probe must contain. Empty: any response passes.
    pub body: String,
    /// Service name that a gRPC probe checks with `grpc.health.v1`. Empty: the server as a whole.
    pub service: String,
    /// The command that a readiness or liveness probe runs: a program in the directory set by `[probes] commands` in
    /// the node's config file, followed by its arguments.
    pub command: Vec<String>,
    /// Interval between two runs of a readiness or liveness probe.
    #[serde(deserialize_with = "units::duration")]
    pub interval: Duration,
    /// Timeout for one run of a readiness or liveness probe.
    #[serde(deserialize_with = "units::duration")]
    pub timeout: Duration,
    /// Number of consecutive successes after which the probe counts as passing.
    pub rise: u32,
    /// Number of consecutive failures after which an app's readiness or liveness probe counts as failing.
    pub fall: u32,
}

/// Whether a probe is a readiness or a liveness probe, which determines when it runs and what a failure causes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeKind {
    /// A readiness probe, which must pass before a new config generation of the app may serve traffic. A later failure,
    /// while the rollout is monitoring that generation, fails the rollout.
    #[default]
    Readiness,
    /// A liveness probe, which runs while the app's config generation serves traffic. A failure during that
    /// generation's rollout triggers a rollback.
    Liveness,
}

/// The mechanism that a readiness or liveness probe uses, such as an HTTP request or a TCP connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeType {
    #[default]
    Http,
    Tcp,
    Grpc,
    Command,
}

impl Default for Check {
    fn default() -> Self {
        Self {
            kind: CheckKind::Auto,
            path: "/".to_owned(),
            host: None,
            port: None,
            interval: Duration::from_secs(5),
            timeout: Duration::from_secs(2),
            rise: 2,
            fall: 3,
            expect: vec![(200, 399)],
            service: String::new(),
            close_sessions: false,
            send: String::new(),
            headers: BTreeMap::new(),
            body: String::new(),
        }
    }
}

impl Default for Probe {
    fn default() -> Self {
        Self {
            name: String::new(),
            kind: ProbeKind::Readiness,
            ask: ProbeType::Http,
            port: None,
            path: "/".to_owned(),
            host: None,
            expect: vec![(200, 399)],
            send: String::new(),
            body: String::new(),
            service: String::new(),
            command: Vec::new(),
            interval: Duration::from_secs(5),
            timeout: Duration::from_secs(2),
            rise: 1,
            fall: 3,
        }
    }
}

impl Check {
    /// Returns the names of the health check's fields that are set and apply only to HTTP health checks.
    pub(crate) fn http_fields(&self) -> impl Iterator<Item = &'static str> {
        let default = Check::default();
        [
            ("path", self.path != default.path),
            ("host", self.host.is_some()),
            ("expect", self.expect != default.expect),
            ("headers", !self.headers.is_empty()),
        ]
        .into_iter()
        .filter_map(|(name, is_set)| is_set.then_some(name))
    }
}
