//! `[otlp]`: who gets the traces and the metrics of the node.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::Deserialize;

use super::{Remote, duration};

/// How often metrics are sent, where nobody says another time: what collectors expect.
const DEFAULT_METRICS_INTERVAL: Duration = Duration::from_secs(60);

/// `[otlp]`: a receiver of OTLP, the protocol of OpenTelemetry. It gets the traces of apps that trace, and the metrics.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OtlpSection {
    /// `http://HOST:PORT` or `https://HOST:PORT` of the receiver. Default: there is none.
    pub endpoint: Option<String>,
    pub protocol: Option<OtlpProtocol>,
    /// Header fields of every message, such as a token.
    pub headers: BTreeMap<String, String>,
    /// PEM file with the authorities that the receiver's certificate may come from. Default: those of the machine.
    pub ca: Option<PathBuf>,
    /// Time between two reports of metrics; zero = none. Default: 1 minute.
    #[serde(with = "duration")]
    pub metrics_every: Option<Duration>,
}

/// How messages travel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OtlpProtocol {
    #[default]
    Grpc,
    /// Protobuf in requests of HTTP/1.1.
    Http,
}

/// The receiver of traces and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtlpConfig {
    pub receiver: Remote,
    pub protocol: OtlpProtocol,
    pub headers: HeaderMap,
    /// Time between two reports of metrics; zero = none.
    pub metrics_every: Duration,
}

impl OtlpSection {
    pub(super) fn resolve(self) -> anyhow::Result<Option<OtlpConfig>> {
        let Self { endpoint, protocol, headers, ca, metrics_every } = self;
        let Some(endpoint) = endpoint else {
            let is_empty =
                protocol.is_none() && headers.is_empty() && ca.is_none() && metrics_every.is_none();
            ensure!(is_empty, "[otlp] has no endpoint: write one, such as \"http://collector:4317\"");
            return Ok(None);
        };
        let protocol = protocol.unwrap_or_default();
        let default_port = match protocol {
            OtlpProtocol::Grpc => 4317,
            OtlpProtocol::Http => 4318,
        };
        let receiver = Remote::parse(&endpoint, ca, Some(default_port)).context("[otlp] endpoint")?;
        ensure!(
            protocol == OtlpProtocol::Http || receiver.path.is_empty(),
            "[otlp] endpoint = \"{endpoint}\": only protocol = \"http\" has a path"
        );
        let headers = headers.into_iter().map(|(name, value)| {
            let invalid_header = || format!("[otlp] headers: `{name}` cannot be sent with this value");
            let mut value = HeaderValue::from_str(&value).with_context(invalid_header)?;
            // It may be a token, which nobody shall find in a log.
            value.set_sensitive(true);
            anyhow::Ok((HeaderName::from_bytes(name.as_bytes()).with_context(invalid_header)?, value))
        });
        Ok(Some(OtlpConfig {
            receiver,
            protocol,
            headers: headers.collect::<anyhow::Result<_>>()?,
            metrics_every: metrics_every.unwrap_or(DEFAULT_METRICS_INTERVAL),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(text: &str) -> Result<Option<OtlpConfig>, String> {
        toml::from_str::<OtlpSection>(text).unwrap().resolve().map_err(|err| format!("{err:#}"))
    }

    #[test]
    fn an_endpoint_is_parsed_into_host_port_and_path() {
        for (text, host, port, path) in [
            ("endpoint = \"http://collector\"", "collector", 4317, ""),
            ("endpoint = \"http://collector:9/\"", "collector", 9, ""),
            ("endpoint = \"http://[::1]:9/otlp/\"\nprotocol = \"http\"", "::1", 9, "/otlp"),
            ("endpoint = \"https://c.example\"\nprotocol = \"http\"\nca = \"a.pem\"", "c.example", 4318, ""),
        ] {
            let config = resolve(text).unwrap().unwrap().receiver;
            assert_eq!(
                (config.host.as_str(), config.port, config.path.as_str()),
                (host, port, path),
                "{text}"
            );
        }
        let secret =
            resolve("endpoint = \"http://c\"\nheaders = { authorization = \"Bearer x\" }").unwrap().unwrap();
        assert_eq!(secret.headers["authorization"], "Bearer x");
        assert!(!format!("{secret:?}").contains("Bearer"));
        assert_eq!(resolve(""), Ok(None));
    }

    #[test]
    fn an_invalid_section_is_rejected_with_the_reason() {
        for (text, reason) in [
            ("protocol = \"http\"", "[otlp] has no endpoint"),
            ("endpoint = \"collector:4317\"", "is not http://HOST:PORT"),
            ("endpoint = \"ftp://collector\"", "is not http://HOST:PORT"),
            ("endpoint = \"http://collector\"\nca = \"a.pem\"", "this one is http"),
            ("endpoint = \"http://collector/otlp\"", "only protocol = \"http\" has a path"),
            ("endpoint = \"http://collector\"\nheaders = { \"a b\" = \"c\" }", "`a b` cannot be sent"),
        ] {
            let error = resolve(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
