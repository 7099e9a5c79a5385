//! Resource usage of the process and its runtimes, collected at scrape time.

use std::time::Duration;

use flotilla_proxy::Proxy;
use metrics::{Key, counter, gauge};
use metrics_process::collector;
use tokio::runtime::{Handle, RuntimeMetrics};

use super::Registry;

const CPU: &str = "process_cpu_seconds_total";
const BUSY: &str = "flotilla_runtime_busy_seconds_total";

/// Sets the standard Prometheus `process_*` metrics, the runtime metrics, and the panic and series counts.
pub(super) fn observe(registry: &Registry, proxy: &Proxy) {
    let process = collector::collect();
    if let Some(seconds) = process.cpu_seconds_total {
        registry.set_total(&Key::from_static_name(CPU), seconds);
    }
    for (name, value) in [
        ("process_open_fds", process.open_fds),
        ("process_max_fds", process.max_fds),
        ("process_threads", process.threads),
        ("process_resident_memory_bytes", process.resident_memory_bytes),
        ("process_virtual_memory_bytes", process.virtual_memory_bytes),
        ("process_start_time_seconds", process.start_time_seconds),
    ] {
        #[allow(
            clippy::cast_precision_loss,
            reason = "a gauge is a float; these numbers stay far below 2^53"
        )]
        value.into_iter().for_each(|value| gauge!(name).set(value as f64));
    }
    counter!("flotilla_panics_total").absolute(crate::telemetry::panics::count());
    counter!("flotilla_node_log_dropped_total").absolute(crate::telemetry::log_queue::dropped());
    observe_runtimes(registry, "traffic", proxy.runtimes());
    observe_runtimes(registry, "control", &[Handle::current().metrics()]);
    #[allow(
        clippy::cast_precision_loss,
        reason = "a gauge is a float; there are far fewer series than 2^53"
    )]
    gauge!("flotilla_metrics_series").set(registry.len() as f64);
}

/// Updates the Tokio runtime metrics for one named group of threads, summed over all of the group's runtimes.
#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; there are few threads and tasks")]
fn observe_runtimes(registry: &Registry, name: &'static str, runtimes: &[RuntimeMetrics]) {
    let threads: usize = runtimes.iter().map(RuntimeMetrics::num_workers).sum();
    let waiting: usize = runtimes.iter().map(RuntimeMetrics::global_queue_depth).sum();
    let busy = |runtime: &RuntimeMetrics| {
        (0..runtime.num_workers()).map(|worker| runtime.worker_total_busy_duration(worker)).sum::<Duration>()
    };
    let labels = [("runtime", name)];
    registry.set_total(
        &Key::from_parts(BUSY, &labels),
        runtimes.iter().map(busy).sum::<Duration>().as_secs_f64(),
    );
    gauge!("flotilla_runtime_workers", &labels).set(threads as f64);
    gauge!("flotilla_runtime_queue_depth", &labels).set(waiting as f64);
}
