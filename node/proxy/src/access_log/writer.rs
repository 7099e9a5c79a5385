//! The access log writer: a thread that formats records as lines, and sends them to their sinks.
//!
//! Each sink has its own task and queue, so that a slow or unavailable sink neither delays nor loses the lines of another.

use std::{collections::BTreeMap, io, sync::Arc, thread, time::Duration};

use flotilla_net::metrics;
use flotilla_rules::model::{LogSettings, LogTo};
use tokio::{
    runtime::Builder,
    sync::mpsc,
    task::{AbortHandle, JoinSet},
    time::{Instant, MissedTickBehavior, interval, timeout},
};

use super::{
    AccessLog, Batch, WriterMessage, format,
    sink::{self, Lines},
};

/// How long an idle access log file, or an idle connection to a log server, stays open.
const SINK_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The least time that the access log destinations get to write the remaining lines at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// About how much a line of the Combined Log Format adds to the text of its record.
const LINE_OVERHEAD_BYTES: usize = 64;

struct SinkHandle {
    queue: sink::Queue,
    task: AbortHandle,
    last_used: Instant,
}

#[derive(Default)]
struct Writer {
    sinks: BTreeMap<LogTo, SinkHandle>,
    tasks: JoinSet<()>,
    /// Sequence number of the last access log record that the writer has processed.
    last_sequence: u64,
}

/// Starts the access log writer thread. It exits when the access log is dropped.
pub(crate) fn start(log: &Arc<AccessLog>, inbox: mpsc::Receiver<WriterMessage>) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let log = Arc::downgrade(log);
    let run = move || {
        runtime.block_on(run(log, inbox));
        // Dropping the runtime would block, because a write to a file or to stdout may hang forever.
        runtime.shutdown_background();
    };
    // The thread is never joined: pending records are written before `AccessLog::flush` returns.
    thread::Builder::new().name("proxy-log".into()).spawn(run).map(drop)
}

async fn run(log: std::sync::Weak<AccessLog>, mut inbox: mpsc::Receiver<WriterMessage>) {
    let mut writer = Writer::default();
    let mut sweep = interval(SINK_IDLE_TIMEOUT / 2);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // All arms are cancel-safe: each yields one item or nothing.
        tokio::select! {
            message = inbox.recv() => match message {
                Some(WriterMessage::Batch(batch)) => {
                    let batch = Arc::new(writer.write_batch(batch));
                    match log.upgrade() {
                        Some(log) => {
                            log.export_traces(&batch);
                            log.publish(batch);
                        }
                        None => return,
                    }
                }
                Some(WriterMessage::Flush(patience, done)) => {
                    writer.flush(patience).await;
                    // The caller may have stopped waiting.
                    let _closed = done.send(());
                }
                None => return,
            },
            _ = sweep.tick() => writer.sinks.retain(|_, handle| {
                let is_in_use = handle.last_used.elapsed() < SINK_IDLE_TIMEOUT;
                if !is_in_use {
                    handle.task.abort();
                }
                is_in_use
            }),
            Some(_) = writer.tasks.join_next() => {}
        }
    }
}

impl Writer {
    /// Assigns sequence numbers to a batch of access log records, and sends the formatted lines to the log sinks.
    fn write_batch(&mut self, mut batch: Batch) -> Batch {
        #[allow(clippy::disallowed_methods, reason = "log lines need wall-clock time")]
        let wall_clock = std::time::SystemTime::now();
        batch.clock_reference = Some((Instant::now().into_std(), wall_clock));
        batch.first_sequence = self.last_sequence + batch.lost + 1;
        self.last_sequence = batch.first_sequence + batch.len() as u64 - 1;
        metrics::log_lines("traffic", batch.lost);
        metrics::traces_lost("traffic", batch.traces_lost);
        // Growing a buffer would copy it several times.
        let (records, bytes) = (batch.len(), batch.text.len() + batch.len() * LINE_OVERHEAD_BYTES);
        let share = |_| Lines::with_capacity(records / batch.sources.len(), bytes / batch.sources.len());
        let mut lines: Vec<Lines> = batch.sources.iter().map(share).collect();
        for record in batch.records().filter(|record| record.entry.is_for_sink) {
            let Some(config) = &record.source().config else { continue };
            let lines = &mut lines[record.entry.source as usize];
            lines.add(|out| {
                sink::write_prefix(record, config, out);
                format::write(record, config, out);
            });
        }
        for (source, lines) in batch.sources.iter().zip(lines) {
            if let (Some(LogSettings { to, .. }), false) = (&source.config, lines.is_empty()) {
                self.send(to, lines);
            }
        }
        batch.text.shrink_to_fit();
        batch.entries.shrink_to_fit();
        batch
    }

    fn send(&mut self, to: &LogTo, lines: Lines) {
        if !self.sinks.contains_key(to) {
            let (queue, task) = sink::Queue::new(to.clone());
            let task = self.tasks.spawn(task);
            self.sinks.insert(to.clone(), SinkHandle { queue, task, last_used: Instant::now() });
        }
        let handle = self.sinks.get_mut(to).expect("the sink was just inserted");
        handle.last_used = Instant::now();
        handle.queue.push(lines);
    }

    /// Closes all access log sinks, and gives them time to write their queued lines.
    async fn flush(&mut self, patience: Duration) {
        self.sinks.clear();
        let all = async { while self.tasks.join_next().await.is_some() {} };
        // A sink that takes longer loses its last lines.
        let _timed_out = timeout(patience.clamp(FLUSH_TIMEOUT, SINK_IDLE_TIMEOUT), all).await;
        self.tasks.shutdown().await;
    }
}
