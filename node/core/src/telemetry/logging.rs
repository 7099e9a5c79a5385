//! Sets up logging to stderr: the log filter, and text or JSON format.

use std::{
    collections::VecDeque,
    io,
    sync::{Mutex, PoisonError},
};

use tracing::{Level, Metadata};
use tracing_subscriber::{EnvFilter, filter::filter_fn, prelude::*};

use super::log_queue::{self, QueueWriter};
use crate::config::{Config, LogFormat};

/// Turns off openraft's logs, unless the filter names `openraft` or sets `debug` or `trace` globally. Those logs are
/// meant for Raft developers: they are verbose, and report an error when a new member is not up yet. The node itself
/// logs cluster changes, and why it stops if Raft fails.
fn without_raft(filter: &str) -> String {
    let is_verbose = |part: &str| matches!(part.trim(), "debug" | "trace" | "4" | "5");
    match filter.contains("openraft") || filter.split(',').any(is_verbose) {
        true => filter.to_owned(),
        false => format!("{filter},openraft=off"),
    }
}

/// Repeats the directives for `flotilla_node` and `flotilla_proxy` with the names of the crates that they consist of, so
/// that a filter does not depend on which of them has a module.
pub fn filter_for_all_crates(filter: &str) -> String {
    let repeat = |directive: &str| {
        if let Some(module) = directive.strip_prefix("flotilla_node::") {
            // A module such as `discovery` is a crate of its own.
            ["core::", "controllers::", ""].map(|part| format!(",flotilla_node_{part}{module}")).concat()
        } else if let Some(rest) = directive.strip_prefix("flotilla_proxy") {
            format!(",flotilla_net{rest},flotilla_rules{rest}")
        } else {
            String::new()
        }
    };
    filter.split(',').fold(filter.to_owned(), |filter, directive| filter + &repeat(directive.trim()))
}

/// sled logs at `trace` from the destructor of a thread-local. Formatting needs another one, which may be gone by then,
/// and the process would abort.
fn is_safe_to_log(event: &Metadata<'_>) -> bool {
    *event.level() != Level::TRACE || !event.target().starts_with("sled")
}

/// Maximum total size of the log lines that are kept for bug reports, in bytes.
const RECENT_BYTES_MAX: usize = 1 << 20;

/// The most recent log lines of this process.
static RECENT: Mutex<RecentLines> = Mutex::new(RecentLines { lines: VecDeque::new(), bytes: 0 });

struct RecentLines {
    lines: VecDeque<Box<[u8]>>,
    bytes: usize,
}

/// A log writer that stores each write as one line in `RECENT`, the in-memory buffer of recent log lines.
struct RecentLinesWriter;

impl io::Write for RecentLinesWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
        recent.bytes += line.len();
        recent.lines.push_back(line.into());
        while recent.bytes > RECENT_BYTES_MAX
            && let Some(oldest) = recent.lines.pop_front()
        {
            recent.bytes -= oldest.len();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the most recent log lines, oldest first.
pub fn recent() -> String {
    let recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    recent.lines.iter().map(|line| String::from_utf8_lossy(line)).collect()
}

pub fn init(config: &Config) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(without_raft(&filter_for_all_crates(&config.log_level)))?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer((|| QueueWriter).and(|| RecentLinesWriter));
    log_queue::start()?;
    // An error would be reported with `eprintln!`, which blocks, and panics if standard error is a file on a full disk.
    let builder = builder.log_internal_errors(false);
    let safe = filter_fn(is_safe_to_log);
    match config.log_format {
        LogFormat::Text => builder.with_ansi(false).finish().with(safe).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).finish().with(safe).try_init(),
    }
    .map_err(|err| anyhow::anyhow!("failed to initialize logging: {err}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_a_module_of_the_node_applies_in_any_of_its_crates() {
        let filter =
            filter_for_all_crates("flotilla_node::telemetry=debug,flotilla_node::discovery=debug,warn");
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).finish();
        tracing::subscriber::with_default(subscriber, || {
            assert!(tracing::enabled!(tracing::Level::DEBUG));
            assert!(tracing::enabled!(target: "flotilla_node_discovery::follow", tracing::Level::DEBUG));
            assert!(!tracing::enabled!(target: "flotilla_node_core::raft", tracing::Level::DEBUG));
        });
    }

    #[test]
    fn a_filter_for_the_proxy_applies_in_all_of_its_crates() {
        assert_eq!(
            filter_for_all_crates("flotilla_proxy=debug,warn"),
            "flotilla_proxy=debug,warn,flotilla_net=debug,flotilla_rules=debug"
        );
    }

    #[test]
    fn openraft_logs_are_off_unless_requested() {
        for filter in ["info", "warn", "off", "flotilla_node=debug,info", "info,[session{app=web}]=debug"] {
            assert_eq!(without_raft(filter), format!("{filter},openraft=off"));
        }
        for filter in
            ["debug", "flotilla_proxy=info,trace", "info,openraft=warn", "openraft::core=debug,info"]
        {
            assert_eq!(without_raft(filter), filter);
        }
    }
}
