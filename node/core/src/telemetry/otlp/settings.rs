//! Combines `[otlp]` of the node config with the `OTEL_*` environment variables of the OpenTelemetry specification.
//! Performs no I/O.
//!
//! As in the OpenTelemetry SDKs, explicit configuration takes precedence. An invalid variable is a warning and does not
//! stop the node, because these variables are often set for all programs of a machine or a pod.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Context as _, bail};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::config::{OtlpConfig, OtlpProtocol, Remote};

/// Timeout for one OTLP export request, unless `OTEL_EXPORTER_OTLP_TIMEOUT` sets another.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between metric exports, unless `[otlp]` or `OTEL_METRIC_EXPORT_INTERVAL` sets another.
const DEFAULT_METRICS_INTERVAL: Duration = Duration::from_secs(60);
/// The port that OTLP reserves for gRPC.
const GRPC_PORT: u16 = 4317;
/// The OTLP exporter options that are not configurable in Flotilla, each with the fixed value that applies, if there is
/// one.
const UNSUPPORTED_OPTIONS: [(&str, Option<&str>); 4] = [
    ("COMPRESSION", Some("none")),
    ("CLIENT_CERTIFICATE", None),
    ("TEMPORALITY_PREFERENCE", Some("cumulative")),
    ("DEFAULT_HISTOGRAM_AGGREGATION", Some("explicit_bucket_histogram")),
];

/// What the node exports over OTLP, and where to.
#[derive(Debug, Default)]
pub struct Settings {
    /// The OTLP collector that traces are exported to; `None` disables the export.
    pub(super) traces: Option<Destination>,
    /// The OTLP collector that metrics are exported to; `None` disables the export.
    pub(super) metrics: Option<Destination>,
    pub(super) metrics_interval: Duration,
    /// OpenTelemetry resource attributes that are added to the node's default attributes, or replace them.
    pub(super) resource: BTreeMap<String, String>,
    /// One warning for each invalid `OTEL_*` environment variable.
    pub warnings: Vec<String>,
}

/// The OTLP collector and export settings for one kind of telemetry: traces or metrics.
#[derive(Debug)]
pub(super) struct Destination {
    pub(super) receiver: Remote,
    /// The request path for OTLP over HTTP, relative to the path in the collector's URL (`receiver`).
    pub(super) path: String,
    pub(super) protocol: OtlpProtocol,
    pub(super) headers: HeaderMap,
    /// Timeout for one OTLP export request.
    pub(super) timeout: Duration,
}

impl Settings {
    /// Resolves the OTLP export settings from the node's configuration and the `OTEL_*` environment variables. The
    /// callback `variable` returns the value of an environment variable.
    pub fn new(config: Option<&OtlpConfig>, variable: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut environment = Environment { variable, warnings: Vec::new() };
        if environment.get("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Self::default();
        }
        let metrics_interval = match config {
            Some(config) => config.metrics_every,
            None => environment
                .parse("OTEL_METRIC_EXPORT_INTERVAL", parse_millis)
                .unwrap_or(DEFAULT_METRICS_INTERVAL),
        };
        let traces = environment.destination("TRACES", config);
        let metrics = environment.destination("METRICS", config).filter(|_| !metrics_interval.is_zero());
        let mut resource = environment.parse("OTEL_RESOURCE_ATTRIBUTES", parse_pairs).unwrap_or_default();
        resource.extend(environment.get("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name)));
        Self { traces, metrics, metrics_interval, resource, warnings: environment.warnings }
    }

    /// Moves the export of traces into settings of its own.
    #[must_use]
    pub fn split_off_traces(&mut self) -> Self {
        Self { traces: self.traces.take(), resource: self.resource.clone(), ..Self::default() }
    }

    /// Whether traces or metrics are exported.
    pub fn is_enabled(&self) -> bool {
        self.traces.is_some() || self.metrics.is_some()
    }
}

/// Reads environment variables, and collects a warning for each invalid one.
struct Environment<'a> {
    variable: &'a dyn Fn(&str) -> Option<String>,
    warnings: Vec<String>,
}

impl Environment<'_> {
    /// Returns the value of an environment variable. An empty variable counts as unset.
    fn get(&self, name: &str) -> Option<String> {
        (self.variable)(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    /// Parses an OpenTelemetry environment variable. Returns `None` if it is unset or invalid.
    fn parse<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> anyhow::Result<T>) -> Option<T> {
        let error = match parse(&self.get(name)?) {
            Ok(value) => return Some(value),
            Err(error) => format!("{name}: {error:#}"),
        };
        if !self.warnings.contains(&error) {
            self.warnings.push(error);
        }
        None
    }

    /// Returns the name of the OpenTelemetry environment variable that sets an OTLP exporter option for traces or
    /// metrics: the signal-specific variable if it is set, and otherwise the general one.
    fn option_name(&self, signal: &str, option: &str) -> String {
        let own = format!("OTEL_EXPORTER_OTLP_{signal}_{option}");
        if self.get(&own).is_some() { own } else { format!("OTEL_EXPORTER_OTLP_{option}") }
    }

    /// Returns the OTLP collector settings for `signal`, which is `TRACES` or `METRICS`; `None` if the signal is not
    /// exported.
    fn destination(&mut self, signal: &str, config: Option<&OtlpConfig>) -> Option<Destination> {
        let exporters = self.get(&format!("OTEL_{signal}_EXPORTER"));
        if exporters
            .is_some_and(|names| !names.split(',').any(|name| name.trim().eq_ignore_ascii_case("otlp")))
        {
            return None;
        }
        let [endpoint, protocol, headers, timeout, ca, insecure] =
            ["ENDPOINT", "PROTOCOL", "HEADERS", "TIMEOUT", "CERTIFICATE", "INSECURE"]
                .map(|option| self.option_name(signal, option));
        let unsupported = UNSUPPORTED_OPTIONS.map(|(option, only)| (self.option_name(signal, option), only));
        for (name, only) in unsupported {
            self.parse(&name, |value| match only {
                Some(only) if value.eq_ignore_ascii_case(only) => Ok(()),
                Some(only) => bail!("only `{only}` is supported"),
                None => bail!("it is not supported"),
            });
        }
        let timeout = self.parse(&timeout, parse_millis).unwrap_or(DEFAULT_TIMEOUT);
        let mut headers = self.parse(&headers, parse_headers).unwrap_or_default();
        let mut path = format!("/v1/{}", signal.to_ascii_lowercase());
        if let Some(OtlpConfig { receiver, protocol, headers: configured, metrics_every: _ }) =
            config.cloned()
        {
            // If the environment names a collector, its headers are the credentials for that one.
            if self.get(&endpoint).is_some() {
                headers.clear();
            }
            headers.extend(configured);
            return Some(Destination { receiver, path, protocol, headers, timeout });
        }

        let protocol = self.parse(&protocol, parse_protocol);
        let is_insecure = self.get(&insecure).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let default_scheme = if is_insecure { "http" } else { "https" };
        let ca = self.get(&ca).map(PathBuf::from);
        let mut receiver = self.parse(&endpoint, |url| {
            let url = if url.contains("://") { url.to_owned() } else { format!("{default_scheme}://{url}") };
            Remote::parse(&url, ca.filter(|_| url.starts_with("https:")), None)
        })?;
        let url = self.get(&endpoint).unwrap_or_default();
        let (url, query) = url.split_at(url.find('?').unwrap_or(url.len()));
        // The URL for one signal is used as it is.
        if endpoint.contains(signal) {
            path = std::mem::take(&mut receiver.path);
            if path.is_empty() || url.ends_with('/') {
                path.push('/');
            }
        }
        path += query;
        let by_port = if receiver.port == GRPC_PORT { OtlpProtocol::Grpc } else { OtlpProtocol::Http };
        Some(Destination { receiver, path, protocol: protocol.unwrap_or(by_port), headers, timeout })
    }
}

fn parse_protocol(text: &str) -> anyhow::Result<OtlpProtocol> {
    match text.to_ascii_lowercase().as_str() {
        "grpc" => Ok(OtlpProtocol::Grpc),
        "http/protobuf" => Ok(OtlpProtocol::Http),
        _ => bail!("`{text}` is not supported: use `grpc` or `http/protobuf`"),
    }
}

fn parse_millis(text: &str) -> anyhow::Result<Duration> {
    let millis = text.parse::<u32>().ok().filter(|millis| *millis > 0);
    let millis = millis.with_context(|| format!("`{text}` is not a positive number of milliseconds"))?;
    Ok(Duration::from_millis(millis.into()))
}

/// Parses `key=value,key=value` with percent-encoded values. The error does not quote the text, which may be secret.
fn parse_pairs(text: &str) -> anyhow::Result<BTreeMap<String, String>> {
    let parse_pair = |pair: &str| {
        let (key, value) = pair.split_once('=').filter(|(key, _)| !key.trim().is_empty())?;
        let value = percent_encoding::percent_decode_str(value.trim()).decode_utf8().ok()?;
        Some((key.trim().to_owned(), value.into_owned()))
    };
    let pairs = text.split(',').filter(|pair| !pair.trim().is_empty());
    pairs.map(parse_pair).collect::<Option<_>>().context("expected `key=value`, separated by commas")
}

fn parse_headers(text: &str) -> anyhow::Result<HeaderMap> {
    let parse_header = |(name, value): (String, String)| {
        let mut value = HeaderValue::from_str(&value)?;
        value.set_sensitive(true);
        anyhow::Ok((HeaderName::from_bytes(name.as_bytes())?, value))
    };
    parse_pairs(text)?.into_iter().map(parse_header).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves the OTLP export settings for a test's environment variables, written as `NAME=VALUE`. A `*` in a name
    /// stands for `OTEL_EXPORTER_OTLP_`.
    fn resolve(config: Option<&OtlpConfig>, variables: &str) -> Settings {
        let variables = variables.replace('*', "OTEL_EXPORTER_OTLP_");
        let variables: BTreeMap<_, _> =
            variables.split(' ').filter_map(|pair| pair.split_once('=')).collect();
        Settings::new(config, &|name| variables.get(name).map(|value| (*value).to_owned()))
    }

    fn describe(destination: Option<Destination>) -> String {
        let Some(Destination { receiver, path, protocol, headers, .. }) = destination else {
            return "none".to_owned();
        };
        let headers = headers.iter().map(|(name, value)| format!(" {name}={}", value.to_str().unwrap()));
        let path = if protocol == OtlpProtocol::Grpc { " grpc" } else { &path };
        format!("{}{path}{}", receiver.url(), headers.collect::<String>())
    }

    #[test]
    fn the_environment_selects_a_collector_for_each_signal() {
        for (variables, traces, metrics) in [
            ("*ENDPOINT=", "none", "none"),
            ("*ENDPOINT=http://c:4317", "http://c:4317 grpc", "http://c:4317 grpc"),
            ("*ENDPOINT=https://c/otlp/", "https://c:443/otlp/v1/traces", "https://c:443/otlp/v1/metrics"),
            (
                "*ENDPOINT=c:9 *INSECURE=TRUE *TRACES_PROTOCOL=grpc",
                "http://c:9 grpc",
                "http://c:9/v1/metrics",
            ),
            ("*TRACES_ENDPOINT=http://t:1 *HEADERS=key=a%20b=", "http://t:1/ key=a b=", "none"),
            ("*ENDPOINT=http://c:1 *METRICS_ENDPOINT=http://m:2/in", "http://c:1/v1/traces", "http://m:2/in"),
            ("*TRACES_ENDPOINT=http://t:1/in/?key=1 *COMPRESSION=none", "http://t:1/in/?key=1", "none"),
            ("*ENDPOINT=http://c:1 OTEL_METRICS_EXPORTER=none", "http://c:1/v1/traces", "none"),
            ("*ENDPOINT=http://c:1 OTEL_SDK_DISABLED=true", "none", "none"),
        ] {
            let settings = resolve(None, variables);
            assert_eq!(settings.warnings, [""; 0], "{variables}");
            assert_eq!([settings.traces, settings.metrics].map(describe), [traces, metrics], "{variables}");
        }
    }

    #[test]
    fn the_node_config_takes_precedence_and_gets_no_credentials_of_another_collector() {
        let config = OtlpConfig {
            receiver: Remote::parse("http://own:1", None, None).unwrap(),
            protocol: OtlpProtocol::Grpc,
            headers: HeaderMap::new(),
            metrics_every: Duration::ZERO,
        };
        for (variables, traces) in [
            ("*HEADERS=key=a", "http://own:1 grpc key=a"),
            ("*HEADERS=key=a *ENDPOINT=http://other:2 *PROTOCOL=http/protobuf", "http://own:1 grpc"),
            ("OTEL_SDK_DISABLED=true", "none"),
        ] {
            let settings = resolve(Some(&config), variables);
            assert_eq!([settings.traces, settings.metrics].map(describe), [traces, "none"], "{variables}");
        }
    }

    #[test]
    fn the_service_name_takes_precedence_over_the_resource_attributes() {
        let settings =
            resolve(None, "OTEL_RESOURCE_ATTRIBUTES=service.name=a,env=x%2Cy OTEL_SERVICE_NAME=edge");
        let attributes: Vec<_> =
            settings.resource.iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(attributes, ["env=x,y", "service.name=edge"]);
    }

    #[test]
    fn an_invalid_variable_is_ignored_with_one_warning_that_reveals_no_secret() {
        for invalid in [
            "*PROTOCOL=http/json",
            "*TIMEOUT=5s",
            "*HEADERS=secret",
            "*COMPRESSION=gzip",
            "*CLIENT_CERTIFICATE=secret.pem",
            "*METRICS_TEMPORALITY_PREFERENCE=delta",
            "OTEL_METRIC_EXPORT_INTERVAL=0",
        ] {
            let settings = resolve(None, &format!("*ENDPOINT=http://c:1 {invalid}"));
            assert!(matches!(&settings.warnings[..], [one] if !one.contains("secret")), "{settings:?}");
            assert_eq!(describe(settings.metrics), "http://c:1/v1/metrics");
        }
        let settings = resolve(None, "*ENDPOINT=ftp://c");
        assert_eq!((settings.is_enabled(), settings.warnings.len()), (false, 1));
    }
}
