//! Settings for health checks, which test single upstream targets, and for probes, which test a whole config generation
//! of an app.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    Override, SendProxy, UpstreamTls,
    table::{Table, millis, secs},
};

/// Health check of a target, written as `"/path"`, its type or a table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
#[table(short_form)]
pub struct Check {
    /// Kind of check; auto is http if a path is set, udp if every port is UDP, else tcp.
    #[setting(key = "type")]
    #[setting(or = r#""tcp", "udp", "http", "grpc", "postgres", "mysql", "redis", "smtp", "none""#)]
    pub kind: CheckKind,
    /// Path to request, for http.
    #[setting(default = "/".into())]
    pub path: String,
    /// `Host` header, for http; default: the host of the target.
    #[setting(example = r#""shop.internal""#)]
    pub host: Option<String>,
    /// Port to check; default: the port of the target.
    #[setting(range = 1..=65_535, example = "3001")]
    pub port: Option<u16>,
    /// Time between two checks.
    #[setting(default = secs(5), range = millis(10)..=secs(3600))]
    pub interval: Duration,
    /// Timeout of one check.
    #[setting(default = secs(2), range = millis(1)..=secs(3600))]
    pub timeout: Duration,
    /// Consecutive successes that mark a target healthy.
    #[setting(default = 2, range = 1..=100)]
    pub rise: u32,
    /// Consecutive failures that mark a target unhealthy.
    #[setting(default = 3, range = 1..=100)]
    pub fall: u32,
    /// Status codes that pass, for http.
    #[setting(default = vec![(200, 399)])]
    pub expect: Vec<(u16, u16)>,
    /// Service name for grpc.health.v1; empty = the whole server.
    pub service: String,
    /// Close TCP sessions when their target is marked unhealthy, or failover leaves it; default: only with failover.
    #[setting(example = "true")]
    pub close_sessions: Option<bool>,
    /// Payload of the datagram, for udp.
    pub send: String,
    /// Text that the response must contain, for http and udp; without it, a udp check passes unless the port is closed.
    ///
    /// An HTTP check searches the first 64 KiB.
    pub body: String,
    /// Additional request headers, for http; a value may be "secret:NAME".
    #[setting(example = r#"{ x-probe = "1" }"#)]
    pub headers: BTreeMap<String, String>,
    /// Request method, for http.
    #[setting(default = "GET".into())]
    pub method: String,
    /// User name, for mysql (required), postgres (default: postgres) and redis.
    #[setting(example = r#""flotilla""#)]
    pub user: Option<String>,
    /// Password, for redis; may be "secret:NAME".
    #[setting(example = r#""secret:redis""#)]
    pub password: Option<String>,
    /// Database name, for postgres; default: postgres.
    #[setting(example = r#""shop""#)]
    pub database: Option<String>,
    /// The replication role that passes, for redis; default: any.
    #[setting(example = r#""primary""#, or = r#""replica""#)]
    pub role: Option<ReplicationRole>,
    /// PROXY protocol header of the check; default: upstream.send_proxy.
    #[setting(example = r#""off""#, or = r#""v1", "v2""#)]
    pub send_proxy: Option<SendProxy>,
    /// TLS of the check; false = off; default: the traffic's.
    #[setting(table, same_as = "upstream.tls")]
    pub tls: Override<UpstreamTls>,
    /// What a tcp check sends and expects, in order.
    #[setting(table)]
    pub steps: Vec<CheckStep>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationRole {
    #[serde(alias = "master")]
    Primary,
    Replica,
}

/// One step of a TCP health check. It sends, and then waits for what it expects; either part may be missing.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct CheckStep {
    /// Text to send, or "secret:NAME".
    #[setting(example = r#""PING\r\n""#)]
    pub send: Option<String>,
    /// Bytes to send, in hexadecimal.
    #[setting(example = r#""00 00 00 08""#)]
    pub send_hex: Option<String>,
    /// Text to wait for, after what the previous step has matched.
    #[setting(example = r#""+PONG""#)]
    pub expect: Option<String>,
    /// A regular expression to wait for.
    #[setting(example = r#""role:(master|primary)""#)]
    pub expect_regex: Option<String>,
    /// Bytes to wait for, in hexadecimal.
    #[setting(example = r#""52""#)]
    pub expect_hex: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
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
    Postgres,
    Mysql,
    Redis,
    Smtp,
}

/// An end-to-end readiness or liveness probe of a config generation: each node connects to a port of the app and sends
/// a test request through the app's routes to its targets. Unlike a health check (`check`), which tests a single
/// target, it tests what a client would get.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct Probe {
    /// Name in events and metrics.
    #[setting(always_written, required, example = r#""cart""#)]
    pub name: String,
    /// Must pass before the app serves; or "liveness": checked while it serves.
    pub kind: ProbeKind,
    /// Kind of request.
    #[setting(key = "type", or = r#""tcp", "grpc", "command""#)]
    pub ask: ProbeType,
    /// Port of the app; default: the first with a matching protocol.
    #[setting(example = "8080")]
    pub port: Option<u16>,
    /// Path to request, for http.
    #[setting(default = "/".into())]
    pub path: String,
    /// `Host` header, for http.
    #[setting(example = r#""shop.example.com""#)]
    pub host: Option<String>,
    /// Status codes that pass, for http.
    #[setting(default = vec![(200, 399)])]
    pub expect: Vec<(u16, u16)>,
    /// Text to send first, for tcp.
    pub send: String,
    /// Text that the response must contain.
    pub body: String,
    /// Service name to check, for grpc; empty = the whole server.
    pub service: String,
    /// A program in the node's `[probes]` commands directory, with arguments.
    #[setting(example = r#"["smoke", "--fast"]"#)]
    pub command: Vec<String>,
    /// Time between two probes.
    #[setting(default = secs(5), range = millis(10)..=secs(3600))]
    pub interval: Duration,
    /// Timeout of one probe.
    #[setting(default = secs(2), range = millis(1)..=secs(3600))]
    pub timeout: Duration,
    /// Consecutive successes after which the probe passes.
    #[setting(default = 1, range = 1..=100)]
    pub rise: u32,
    /// Consecutive failures after which the probe fails.
    #[setting(default = 3, range = 1..=100)]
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

impl CheckKind {
    /// Returns the value of `type`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Http => "http",
            Self::Grpc => "grpc",
            Self::None => "none",
            Self::Postgres => "postgres",
            Self::Mysql => "mysql",
            Self::Redis => "redis",
            Self::Smtp => "smtp",
        }
    }

    /// Whether the check is a built-in dialogue with a database or a mail server.
    pub fn is_dialogue(self) -> bool {
        match self {
            Self::Postgres | Self::Mysql | Self::Redis | Self::Smtp => true,
            Self::Auto | Self::Tcp | Self::Udp | Self::Http | Self::Grpc | Self::None => false,
        }
    }
}

impl Check {
    /// Returns the values of `password` and `steps` that may name a secret.
    pub fn secret_values(&self) -> impl Iterator<Item = &String> {
        self.password.iter().chain(self.steps.iter().flat_map(|step| &step.send))
    }

    /// Returns the names of the health check's fields that are set and apply only to HTTP health checks.
    pub(crate) fn http_fields(&self) -> impl Iterator<Item = &'static str> {
        let default = Check::default();
        [
            ("path", self.path != default.path),
            ("host", self.host.is_some()),
            ("expect", self.expect != default.expect),
            ("headers", !self.headers.is_empty()),
            ("method", self.method != default.method),
        ]
        .into_iter()
        .filter_map(|(name, is_set)| is_set.then_some(name))
    }
}
