//! The node's log, its metrics, their export over OTLP, and the recent traffic of each app.

pub mod limit_usage;
pub mod log_queue;
pub mod logging;
pub mod metrics;
pub mod otlp;
pub mod panics;
pub mod traffic_history;
