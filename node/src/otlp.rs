//! Sends traces and metrics to a receiver of OTLP, the protocol of OpenTelemetry.
//!
//! Requests know nothing of it: traced ones come in batches, behind them, and those for which there is no room are lost
//! and counted. So are those that the receiver does not take within [`EXPORT_TIMEOUT`] and some further attempts. Metrics
//! are totals, so the next report makes up for one that was lost.

use std::time::Duration;

use flotilla_proxy::log::Batch;
use metrics::counter;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{config::OtlpConfig, metrics::Exporter, node::NodeContext};

mod client;
mod common;
mod metric;
mod span;

use client::{CollectorClient, ExportError, OtlpRequest, PartialSuccess};

/// How long the receiver may take for one message.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long it may take once the node stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Pauses before a message is sent again.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];
/// How long traces are collected for one message.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// Number of traced requests from which on a message is full: with their spans some 2 MiB, and receivers take 4.
const REQUESTS_MAX: usize = 1_000;
/// Bounds of the number of metrics in a message, for the same reason.
const POINTS_MAX: usize = 4_000;

/// Sends what there is until the node has stopped, and then what is left.
pub(crate) async fn run(
    config: OtlpConfig,
    shared: NodeContext,
    exporter: Exporter,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let resource = common::resource(&shared.config);
    let period = config.metrics_every;
    let otlp = OtlpExporter { collector: CollectorClient::new(config), stop };
    let metrics = async {
        if period.is_zero() {
            return;
        }
        let mut interval = interval(period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut failure_logged = FailureLogged::default();
        // Cancel-safe: a tick is not lost, and there is nothing to lose.
        while otlp.stop.run_until_cancelled(interval.tick()).await.is_some() {
            let requests = metric::requests(&resource, &exporter.samples(&shared), POINTS_MAX);
            for request in requests {
                failure_logged.record("metrics", otlp.send(&OtlpRequest::Metrics(request)).await);
            }
        }
    };
    let traces = async {
        let mut traces = shared.proxy.traces();
        let mut failure_logged = FailureLogged::default();
        loop {
            // Cancel-safe: a batch that was not returned is still there.
            let first = match otlp.stop.run_until_cancelled(traces.next()).await {
                Some(first) => first,
                // All requests have ended by now.
                None => traces.take(),
            };
            let Some(first) = first else { return };
            otlp.stop.run_until_cancelled(sleep(BATCH_DELAY)).await;
            let mut requests = first.traces().count();
            let mut batches = vec![first];
            while requests < REQUESTS_MAX
                && let Some(next) = traces.take()
            {
                requests += next.traces().count();
                batches.push(next);
            }
            let spans = batches
                .iter()
                .flat_map(|batch| Batch::traces(batch))
                .flat_map(|trace| span::from_trace(&trace));
            let sent = otlp.send(&OtlpRequest::Traces(span::request(&resource, spans.collect()))).await;
            let requests = requests as u64;
            // One request has several spans, of which some may be taken.
            let lost =
                failure_logged.record("traces", sent).map_or(requests, |refused| refused.min(requests));
            counter!("flotilla_traces_total").increment(requests - lost);
            if lost > 0 {
                counter!("flotilla_traces_lost_total", "reason" => "receiver").increment(lost);
            }
        }
    };
    tokio::join!(metrics, traces);
    // Whoever takes the traces over does not end this node.
    otlp.stop.cancelled().await;
    Ok(())
}

struct OtlpExporter {
    collector: CollectorClient,
    stop: CancellationToken,
}

impl OtlpExporter {
    /// Sends a message, and sends it again if the receiver may take it later.
    async fn send(&self, message: &OtlpRequest) -> Result<PartialSuccess, String> {
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            let started = Instant::now();
            let shutdown = async {
                // A node that stops waits no longer than it must.
                self.stop.cancelled().await;
                sleep(SHUTDOWN_TIMEOUT).await;
            };
            // Cancel-safe: what was sent in vain is sent again, or lost.
            let sent = tokio::select! {
                sent = timeout(EXPORT_TIMEOUT, self.collector.send(message)) => sent,
                () = shutdown => return Err("the node stops".to_owned()),
            };
            let error = match sent {
                Ok(Ok(refused)) => return Ok(refused),
                Ok(Err(ExportError::Permanent(error))) => return Err(error),
                Ok(Err(ExportError::Retryable(error))) => error,
                Err(_elapsed) => format!("no answer within {:?}", started.elapsed()),
            };
            let Some(delay) = delays.next() else { return Err(error) };
            if self.stop.run_until_cancelled(sleep(delay)).await.is_none() {
                return Err(error);
            }
        }
    }
}

/// Whether it was said that the receiver does not take messages.
#[derive(Default)]
struct FailureLogged(bool);

impl FailureLogged {
    /// Says when that changes. Returns how many spans or series were refused; `None`: all of them.
    fn record(&mut self, what: &'static str, sent: Result<PartialSuccess, String>) -> Option<u64> {
        let result = if sent.is_ok() { "ok" } else { "failed" };
        counter!("flotilla_otlp_messages_total", "kind" => what, "result" => result).increment(1);
        let (refused, error) = match sent {
            Ok(PartialSuccess { rejected: 0, .. }) => (Some(0), None),
            Ok(PartialSuccess { rejected, error_message }) => {
                (Some(rejected), Some(format!("{rejected} parts were refused: {error_message}")))
            }
            Err(error_message) => (None, Some(error_message)),
        };
        match (&error, self.0) {
            (None, true) => info!(what, "the receiver of OTLP takes them again"),
            (Some(error), false) => warn!(what, error, "the receiver of OTLP does not take them"),
            (None, false) | (Some(_), true) => {}
        }
        self.0 = error.is_some();
        refused
    }
}
