//! The access log of an app.

use serde::Deserialize;

use crate::{LogField, table::Table};

/// Access log: a line for each HTTP request, and one at the end of each TCP session.
#[derive(Clone, Debug, PartialEq, Table)]
pub struct Log {
    /// Format of the lines.
    #[setting(on = All, or = r#""logfmt", "common", "combined""#)]
    pub format: LogFormat,
    /// Destination.
    #[setting(on = All)]
    #[setting(
        or = r#""journal", "none", "file:NAME", "syslog:udp:HOST:514", "syslog:tcp:HOST:601", "syslog:unix:/dev/log""#
    )]
    pub output: LogOutput,
    /// Fields of JSON and logfmt lines, in this order; default: all that have a value.
    #[setting(on = All, example = r#"["time", "path", "status"]"#)]
    pub fields: Vec<LogField>,
    /// Request headers to log.
    #[setting(on = Http, example = r#"["user-agent"]"#)]
    pub headers: Vec<String>,
    /// Fraction of requests and sessions to log; failed ones are always logged.
    #[setting(default = 1.0, on = All)]
    pub sample: f64,
    /// `false`: strip the query string from logged paths.
    #[setting(default = true, on = Http)]
    pub query: bool,
    /// The line, with placeholders; instead of format, fields and headers.
    #[setting(on = All, example = r#""{client_ip} {user} {method} {uri} {status} {duration_s}""#)]
    pub template: Option<String>,
}

/// Line format of an access log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    #[default]
    Json,
    Logfmt,
    /// Common Log Format of web servers.
    Common,
    /// Common Log Format followed by referrer and user agent.
    Combined,
}

/// Destination of an access log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum LogOutput {
    #[default]
    Stdout,
    /// The access log is written to the systemd journal.
    Journal,
    /// The access log is not written anywhere; its most recent lines are available only through `flotilla logs`.
    /// Written as `"none"`.
    Nowhere,
    /// A file in the node's directory for access logs, written as `"file:NAME"`.
    File(String),
    /// Sends the access log to a syslog server over UDP, written as `"syslog:udp:HOST:PORT"`.
    SyslogUdp(String),
    /// Sends the access log to a syslog server over TCP, written as `"syslog:tcp:HOST:PORT"`.
    SyslogTcp(String),
    /// A syslog Unix socket on the node, written as `"syslog:unix:/PATH"`.
    SyslogUnix(String),
}

impl std::hash::Hash for Log {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        let Self { format, output, fields, headers, sample, query, template } = self;
        (format, output, fields, headers, sample.to_bits(), query, template).hash(state);
    }
}

impl LogOutput {
    pub(crate) const WORDS: [&str; 7] = [
        "stdout",
        "journal",
        "none",
        "file:NAME",
        "syslog:udp:HOST:PORT",
        "syslog:tcp:HOST:PORT",
        "syslog:unix:/PATH",
    ];

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let after_prefix = |prefix| text.strip_prefix(prefix).map(str::to_owned);
        match text {
            "stdout" => Some(Self::Stdout),
            "journal" => Some(Self::Journal),
            "none" => Some(Self::Nowhere),
            _ => after_prefix("file:")
                .map(Self::File)
                .or_else(|| after_prefix("syslog:udp:").map(Self::SyslogUdp))
                .or_else(|| after_prefix("syslog:tcp:").map(Self::SyslogTcp))
                .or_else(|| after_prefix("syslog:unix:").map(Self::SyslogUnix)),
        }
    }
}
