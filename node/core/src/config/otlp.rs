//! `[otlp]`: export of the node's traces and metrics to an OTLP collector.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::Deserialize;

use super::{Remote, duration};

/// Default interval between metric exports, which is what collectors expect.
const DEFAULT_METRICS_INTERVAL: Duration = Duration::from_secs(60);

/// `[otlp]`: the OpenTelemetry (OTLP) collector that receives the metrics, and the traces of apps with tracing enabled.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OtlpSection {
    /// `http://HOST:PORT` or `https://HOST:PORT` of the OTLP collector. Default: none, which disables the export of
    /// traces and metrics.
    pub endpoint: Option<String>,
    pub protocol: Option<OtlpProtocol>,
    /// Headers added to every export request, such as an authorization token.
    pub headers: BTreeMap<String, String>,
    /// PEM file with the CA certificates used to verify the OTLP collector. Default: the system roots.
    pub ca: Option<PathBuf>,
    /// Interval between metric exports; zero disables them. Default: 1 minute.
    #[serde(with = "duration")]
    pub metrics_every: Option<Duration>,
}

/// The OTLP transport protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OtlpProtocol {
    #[default]
    Grpc,
    /// OTLP export as protobuf over HTTP/1.1.
    Http,
}

/// Validated settings for exporting traces and metrics to an OTLP collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtlpConfig {
    pub receiver: Remote,
    pub protocol: OtlpProtocol,
    pub headers: HeaderMap,
    /// Interval between metric exports; zero disables them.
    pub metrics_every: Duration,
}

impl OtlpSection {
    pub(super) fn resolve(self) -> anyhow::Result<Option<OtlpConfig>> {
        let Self { endpoint, protocol, headers, ca, metrics_every } = self;
        let Some(endpoint) = endpoint else {
            let is_empty =
                protocol.is_none() && headers.is_empty() && ca.is_none() && metrics_every.is_none();
            ensure!(is_empty, "[otlp] has no endpoint: set one, such as \"http://collector:4317\"");
            return Ok(None);
        };
        let protocol = protocol.unwrap_or_default();
        let default_port = match protocol {
            OtlpProtocol::Grpc => 4317,
            OtlpProtocol::Http => 4318,
        };
        ensure!(
            !endpoint.contains('?')
                && !endpoint.split('/').nth(2).is_some_and(|authority| authority.contains('@')),
            "[otlp] endpoint cannot have a user or a query: put credentials into `headers`"
        );
        let receiver = Remote::parse(&endpoint, ca, Some(default_port)).context("invalid [otlp] endpoint")?;
        ensure!(
            protocol == OtlpProtocol::Http || receiver.path.is_empty(),
            "[otlp] endpoint = \"{endpoint}\": a path requires protocol = \"http\""
        );
        let headers = headers.into_iter().map(|(name, value)| {
            let invalid_header = || format!("[otlp] headers: `{name}` has an invalid name or value");
            let mut value = HeaderValue::from_str(&value).with_context(invalid_header)?;
            // The value may be a token, which must not appear in logs.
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
            ("endpoint = \"http://u:p@collector\"", "a user or a query"),
            ("endpoint = \"http://collector/?k=v\"", "a user or a query"),
            ("endpoint = \"collector:4317\"", "is not http://HOST:PORT"),
            ("endpoint = \"ftp://collector\"", "is not http://HOST:PORT"),
            ("endpoint = \"http://collector\"\nca = \"a.pem\"", "this one is http"),
            ("endpoint = \"http://collector/otlp\"", "a path requires protocol = \"http\""),
            ("endpoint = \"http://collector\"\nheaders = { \"a b\" = \"c\" }", "`a b` has an invalid name"),
        ] {
            let error = resolve(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
