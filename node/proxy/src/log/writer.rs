//! The writer of the log: a thread that turns records into lines, and gives them to their receivers.
//!
//! Each receiver has a task with a queue of its own, so that one which is slow or absent neither delays nor loses the
//! lines of another.

use std::{collections::BTreeMap, io, sync::Arc, thread, time::Duration};

use tokio::{
    runtime::Builder,
    sync::mpsc,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

use super::{
    AccessLog, Batch, WriterMessage, format,
    sink::{self, Lines},
};
use crate::{
    config::{LogConfig, LogTo},
    metrics,
};

/// How many pieces of up to 256 lines may wait for a receiver.
const QUEUE_MAX: usize = 64;
/// How long a file or connection stays open without a line.
const SINK_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long receivers may take to accept what is left when the proxy ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

struct SinkHandle {
    lines: mpsc::Sender<Lines>,
    last_used: Instant,
}

#[derive(Default)]
struct Writer {
    sinks: BTreeMap<LogTo, SinkHandle>,
    tasks: JoinSet<()>,
    /// Number of the last record.
    last_sequence: u64,
}

/// Starts the thread. It ends when the log is dropped.
pub(crate) fn start(log: &Arc<AccessLog>, inbox: mpsc::Receiver<WriterMessage>) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let log = Arc::downgrade(log);
    let run = move || {
        runtime.block_on(run(log, inbox));
        // Not dropped: a write to a file or to stdout may hang for ever.
        runtime.shutdown_background();
    };
    // Nobody joins it: everything that matters is written before `AccessLog::end` returns.
    thread::Builder::new().name("proxy-log".into()).spawn(run).map(drop)
}

async fn run(log: std::sync::Weak<AccessLog>, mut inbox: mpsc::Receiver<WriterMessage>) {
    let mut writer = Writer::default();
    let mut sweep = interval(SINK_IDLE_TIMEOUT / 2);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // All arms are cancel-safe: they return one thing or nothing.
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
                Some(WriterMessage::Flush(done)) => {
                    writer.flush().await;
                    // Whoever asked may not wait any more.
                    let _closed = done.send(());
                }
                None => return,
            },
            _ = sweep.tick() => writer.sinks.retain(|_, handle| handle.last_used.elapsed() < SINK_IDLE_TIMEOUT),
            Some(_) = writer.tasks.join_next() => {}
        }
    }
}

impl Writer {
    /// Writes the lines of a batch, and numbers its records.
    fn write_batch(&mut self, mut batch: Batch) -> Batch {
        #[allow(clippy::disallowed_methods, reason = "the time of day is what lines have")]
        let wall_clock = std::time::SystemTime::now();
        batch.clock_reference = Some((Instant::now().into_std(), wall_clock));
        batch.first_sequence = self.last_sequence + batch.lost + 1;
        self.last_sequence = batch.first_sequence + batch.len() as u64 - 1;
        metrics::log_lines("traffic", batch.lost);
        metrics::traces_lost("traffic", batch.traces_lost);
        let mut lines: Vec<Lines> = batch.sources.iter().map(|_| Lines::default()).collect();
        for record in batch.records().filter(|record| record.entry.is_for_sink) {
            let Some(config) = &record.source().config else { continue };
            let lines = &mut lines[record.entry.source as usize];
            lines.add(|out| {
                sink::write_prefix(record, config, out);
                format::write(record, config, out);
            });
        }
        for (source, lines) in batch.sources.iter().zip(lines) {
            if let (Some(LogConfig { to, .. }), false) = (&source.config, lines.is_empty()) {
                self.send(to, lines);
            }
        }
        batch.text.shrink_to_fit();
        batch.entries.shrink_to_fit();
        batch
    }

    fn send(&mut self, to: &LogTo, lines: Lines) {
        if !self.sinks.contains_key(to) {
            let (sender, queue) = mpsc::channel(QUEUE_MAX);
            self.tasks.spawn(sink::run(to.clone(), queue));
            self.sinks.insert(to.clone(), SinkHandle { lines: sender, last_used: Instant::now() });
        }
        let handle = self.sinks.get_mut(to).expect("it was added");
        handle.last_used = Instant::now();
        if let Err(full) = handle.lines.try_send(lines) {
            metrics::log_lines("receiver", full.into_inner().len());
        }
    }

    /// Gives every receiver the time to accept what waits for it.
    async fn flush(&mut self) {
        self.sinks.clear();
        let all = async { while self.tasks.join_next().await.is_some() {} };
        // One that takes longer loses its last lines.
        let _timed_out = timeout(FLUSH_TIMEOUT, all).await;
    }
}
