//! Exports traces and metrics to an OpenTelemetry collector over OTLP.
//!
//! Exporting never delays requests: traces are buffered and sent in batches afterwards. Traces are dropped and counted
//! if the buffer is full, or if the collector does not accept them within the export timeout and a few retries. Metrics
//! are cumulative, so the next export makes up for a lost one.

use std::{sync::Arc, time::Duration};

use flotilla_proxy::Proxy;
use metrics::counter;
use opentelemetry_proto::tonic::{resource::v1::Resource, trace::v1::Span};
use prost::Message as _;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::{config::Config, telemetry::metrics::Samples};

mod client;
mod common;
mod metric;
mod settings;
mod span;

use client::{CollectorClient, ExportError, OtlpRequest, PartialSuccess};
use settings::Destination;
pub use settings::Settings;

/// Upper bound on the retry delay that an OTLP collector can impose with `Retry-After`, so that a wrong value does not
/// stop exports indefinitely.
const THROTTLE_MAX: Duration = Duration::from_secs(3600);
/// Timeout for an OTLP export request once the node is stopping.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before each retry of a failed OTLP export request.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];
/// How long traces are batched for one export request.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// The size at which an export request takes no more traces. Collectors accept 4 MiB.
const SPAN_BYTES_MAX: usize = 2 << 20;
/// Maximum number of metric data points in one export request, to stay below the collector's size limit.
const POINTS_MAX: usize = 4_000;

/// Exports traces and metrics until the node stops, and then flushes the remaining traces.
pub async fn run(
    settings: Settings,
    node: Arc<Config>,
    proxy: Proxy,
    samples: impl Fn() -> Samples,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let resource = common::resource(&node, &settings.resource);
    let period = settings.metrics_interval;
    let metrics = async {
        let Some(destination) = settings.metrics else { return };
        let mut otlp = OtlpExporter::new(destination, stop.clone());
        let mut interval = interval(period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let results = ExportResults::default();
        // Cancel-safe: waiting for a tick loses nothing.
        while otlp.stop.run_until_cancelled(interval.tick()).await.is_some() {
            let requests = metric::requests(&resource, &samples(), POINTS_MAX);
            for request in requests {
                results.record("metrics", otlp.send(&OtlpRequest::Metrics(request)).await);
            }
        }
    };
    let traces = async {
        let Some(destination) = settings.traces else { return };
        let mut otlp = OtlpExporter::new(destination, stop.clone());
        let mut traces = proxy.traces();
        let results = ExportResults::default();
        loop {
            // Cancel-safe: a batch that was not returned stays queued.
            let first = match otlp.stop.run_until_cancelled(traces.next()).await {
                Some(first) => first,
                // All requests have ended by now.
                None => traces.take(),
            };
            let Some(first) = first else { return };
            otlp.stop.run_until_cancelled(sleep(BATCH_DELAY)).await;
            let (mut next, mut pending) = (Some(first), PendingSpans::default());
            while let Some(batch) = next {
                for spans in Vec::from_iter(batch.traces().map(|trace| span::from_trace(&trace))) {
                    if pending.bytes >= SPAN_BYTES_MAX {
                        std::mem::take(&mut pending).export(&mut otlp, &resource, &results).await;
                    }
                    pending.add(spans);
                }
                next = traces.take();
            }
            pending.export(&mut otlp, &resource, &results).await;
        }
    };
    tokio::join!(metrics, traces);
    // Wait for the stop, so that losing the trace queue to another consumer does not end this task early.
    stop.cancelled().await;
    Ok(())
}

/// The content of the next export request.
#[derive(Default)]
struct PendingSpans {
    spans: Vec<Span>,
    requests: u64,
    bytes: usize,
}

impl PendingSpans {
    fn add(&mut self, of_request: Vec<Span>) {
        self.requests += 1;
        self.bytes += of_request.iter().map(Span::encoded_len).sum::<usize>();
        self.spans.extend(of_request);
    }

    async fn export(self, otlp: &mut OtlpExporter, resource: &Resource, results: &ExportResults) {
        let Self { spans, requests, .. } = self;
        let sent = otlp.send(&OtlpRequest::Traces(span::request(resource, spans))).await;
        // The collector counts rejected spans, and one request has several, so this is an upper bound.
        let lost = results.record("traces", sent).map_or(requests, |refused| refused.min(requests));
        counter!("flotilla_traces_total").increment(requests - lost);
        if lost > 0 {
            counter!("flotilla_traces_lost_total", "reason" => "receiver").increment(lost);
        }
    }
}

/// Exports one OTLP signal, either traces or metrics, to the collector.
struct OtlpExporter {
    collector: CollectorClient,
    /// Timeout for one OTLP export request to the OpenTelemetry collector.
    timeout: Duration,
    /// Until when the OTLP collector has throttled exports. Both retries and new export requests wait until then.
    throttled_until: Option<Instant>,
    stop: CancellationToken,
}

impl OtlpExporter {
    fn new(destination: Destination, stop: CancellationToken) -> Self {
        Self {
            timeout: destination.timeout,
            collector: CollectorClient::new(destination),
            throttled_until: None,
            stop,
        }
    }

    /// Sends an OTLP export request, and retries after retryable errors.
    async fn send(&mut self, message: &OtlpRequest) -> Result<PartialSuccess, String> {
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            if let Some(until) = self.throttled_until.filter(|until| *until > Instant::now())
                && self.stop.run_until_cancelled(sleep_until(until)).await.is_none()
            {
                return Err("the node is stopping".to_owned());
            }
            let started = Instant::now();
            let shutdown = async {
                // Use a shorter timeout during shutdown.
                self.stop.cancelled().await;
                sleep(SHUTDOWN_TIMEOUT).await;
            };
            // Cancel-safe: an interrupted request is either retried or dropped.
            let sent = tokio::select! {
                sent = timeout(self.timeout, self.collector.send(message)) => sent,
                () = shutdown => return Err("the node is stopping".to_owned()),
            };
            let error = match sent {
                Ok(Ok(refused)) => return Ok(refused),
                Ok(Err(ExportError::Permanent(error))) => return Err(error),
                Ok(Err(ExportError::Retryable(error))) => error,
                Ok(Err(ExportError::Throttled { message, delay })) => {
                    self.throttled_until = Some(Instant::now() + delay.min(THROTTLE_MAX));
                    message
                }
                Err(_elapsed) => {
                    self.collector.disconnect();
                    format!("no response within {:?}", started.elapsed())
                }
            };
            let Some(delay) = delays.next() else { return Err(error) };
            if self.stop.run_until_cancelled(sleep(delay)).await.is_none() {
                return Err(error);
            }
        }
    }
}

/// Raised from a failed export until the next successful one.
#[derive(Default)]
struct ExportResults(flotilla_proxy::Concern);

impl ExportResults {
    /// Counts the result of an OTLP export in the metrics, and logs when exports start or stop failing. Returns how
    /// many spans or data points the collector rejected; `None` if the whole request failed.
    fn record(&self, what: &'static str, sent: Result<PartialSuccess, String>) -> Option<u64> {
        let result = if sent.is_ok() { "ok" } else { "failed" };
        counter!("flotilla_otlp_messages_total", "kind" => what, "result" => result).increment(1);
        let (refused, error) = match sent {
            Ok(PartialSuccess { rejected: 0, .. }) => (Some(0), None),
            Ok(PartialSuccess { rejected, error_message }) => {
                (Some(rejected), Some(format!("{rejected} items were rejected: {error_message}")))
            }
            Err(error_message) => (None, Some(error_message)),
        };
        match error {
            Some(error) => self.0.raise(&format!("failed to export to the OTLP collector ({what}): {error}")),
            None if self.0.clear() => info!(what, "export to the OTLP collector has recovered"),
            None => {}
        }
        refused
    }
}
