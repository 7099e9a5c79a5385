//! Access logs: a record of each HTTP request, and one of each TCP session when it ends.
//!
//! A worker puts records into a [`Batch`] of its own, and hands the batch on when it is full or when the clock ticks.
//! That is a push into a vector for a request, and never a wait: batches for which there is no room are dropped, and
//! counted. A thread of its own turns records into lines and sends them to where the app wants them, see `writer`.
//! It also keeps the last batches for whoever wants to read them, see [`Watch`].
//!
//! Nothing is recorded for an app that has no log and that nobody watches.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use tokio::sync::{broadcast, mpsc, oneshot};

use crate::metrics;

mod attempts;
mod builder;
mod format;
mod record;
mod sink;
mod trace;
pub(crate) mod writer;

pub(crate) use attempts::AttemptLog;
pub(crate) use builder::{RecordBuilder, WorkerLog};
pub use record::{Batch, Kind, Reason, Record};
pub(crate) use record::{LogSource, TextField};
pub use trace::{Attempt, SpanId, Trace, Traces};

/// How many batches of each worker may wait for the writer.
const QUEUED_BATCHES_MAX: usize = 64;
/// Largest size of the last batches that are kept, in bytes: about 20,000 records.
const HISTORY_BYTES_MAX: usize = 8 << 20;
/// How many batches a reader may be behind before it loses the oldest.
const READER_LAG_MAX: usize = 256;

/// What the writer is told.
pub(crate) enum WriterMessage {
    Batch(Batch),
    /// Write everything that came before, and then answer.
    Flush(oneshot::Sender<()>),
}

/// What workers, the writer and readers share.
pub(crate) struct AccessLog {
    writer: mpsc::Sender<WriterMessage>,
    /// Whether `watched` names any app, so that a request looks at one flag if it does not.
    is_watched: AtomicBool,
    /// How many readers each app has. The empty name stands for all apps.
    watched: ArcSwap<BTreeMap<Box<str>, usize>>,
    history: Mutex<History>,
    /// Whether somebody takes traces.
    is_traced: AtomicBool,
    trace_sender: Mutex<Option<mpsc::Sender<Arc<Batch>>>>,
}

/// The last batches, and those who wait for the next ones.
struct History {
    batches: VecDeque<Arc<Batch>>,
    bytes: usize,
    live: broadcast::Sender<Arc<Batch>>,
}

impl AccessLog {
    /// Returns the log, and what its writer reads.
    pub(crate) fn new(workers: usize) -> (AccessLog, mpsc::Receiver<WriterMessage>) {
        let (writer, inbox) = mpsc::channel(workers * QUEUED_BATCHES_MAX);
        let history =
            History { batches: VecDeque::new(), bytes: 0, live: broadcast::Sender::new(READER_LAG_MAX) };
        let (is_watched, watched) = (AtomicBool::new(false), ArcSwap::default());
        let (history, is_traced, trace_sender) =
            (Mutex::new(history), AtomicBool::new(false), Mutex::default());
        (AccessLog { writer, is_watched, watched, history, is_traced, trace_sender }, inbox)
    }

    /// Tells readers something about an app that is neither a request nor a session.
    pub(crate) fn add_note(&self, app: &Arc<str>, text: &str) {
        // It is in the node's own log as well.
        let _queue_full = self.writer.try_send(WriterMessage::Batch(Batch::note(app, text)));
    }

    /// Waits until everything that was recorded is written, as far as its receivers take it.
    pub(crate) async fn flush(&self) {
        let (done, flushed) = oneshot::channel();
        if self.writer.send(WriterMessage::Flush(done)).await.is_ok() {
            // The writer may have ended before.
            let _closed = flushed.await;
        }
    }

    fn has_reader(&self, app: &str) -> bool {
        self.is_watched.load(Relaxed) && {
            let watched = self.watched.load();
            watched.contains_key("") || watched.contains_key(app)
        }
    }

    /// Adds a reader of an app, or takes one away.
    fn update_readers(&self, app: &str, is_new: bool) {
        let history = self.lock_history();
        let mut watched = BTreeMap::clone(&self.watched.load());
        let readers = watched.entry(app.into()).or_default();
        *readers = if is_new { *readers + 1 } else { *readers - 1 };
        watched.retain(|_, readers| *readers > 0);
        self.is_watched.store(!watched.is_empty(), Relaxed);
        self.watched.store(Arc::new(watched));
        drop(history);
    }

    fn publish(&self, batch: Arc<Batch>) {
        let mut history = self.lock_history();
        history.bytes += batch.size();
        history.batches.push_back(Arc::clone(&batch));
        while history.bytes > HISTORY_BYTES_MAX
            && let Some(oldest) = history.batches.pop_front()
        {
            history.bytes -= oldest.size();
        }
        // An error says that there is no reader.
        let _no_readers = history.live.send(batch);
    }

    /// Hands a batch that has traces to whoever takes them. There is no waiting: who is slow loses some.
    fn export_traces(&self, batch: &Arc<Batch>) {
        let traces = batch.traces().count() as u64;
        let send = |trace_sender: &mpsc::Sender<Arc<Batch>>| trace_sender.try_send(Arc::clone(batch)).is_ok();
        if traces > 0 && !self.lock_trace_sender().as_ref().is_some_and(send) {
            metrics::traces_lost("receiver", traces);
        }
    }

    fn lock_trace_sender(&self) -> MutexGuard<'_, Option<mpsc::Sender<Arc<Batch>>>> {
        self.trace_sender.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A reader of the records of one app or of all: first of those that are kept, then of new ones. While there is one,
/// apps without a log are recorded as well.
pub struct Watch {
    log: Arc<AccessLog>,
    app: Box<str>,
    backlog: VecDeque<Arc<Batch>>,
    live: broadcast::Receiver<Arc<Batch>>,
    /// Number of the next record, if none is lost.
    next_sequence: u64,
}

impl Watch {
    /// `app`: the name of the app, or empty for all apps.
    pub(crate) fn new(log: &Arc<AccessLog>, app: &str) -> Watch {
        log.update_readers(app, true);
        let history = log.lock_history();
        let (batches, live) = (history.batches.clone(), history.live.subscribe());
        let next_sequence = batches.front().map_or(0, |first| first.first_sequence);
        drop(history);
        Watch { log: Arc::clone(log), app: app.into(), backlog: batches, live, next_sequence }
    }

    /// Whether everything that was kept when this reader began has been returned.
    pub fn is_live(&self) -> bool {
        self.backlog.is_empty()
    }

    /// Returns the next batch, which may hold records of other apps, and how many records were lost before it: because
    /// this reader is slow, or because the proxy had more to do. `None`: the proxy has ended. Cancel-safe.
    pub async fn next(&mut self) -> Option<(u64, Arc<Batch>)> {
        let batch = match self.backlog.pop_front() {
            Some(batch) => batch,
            None => loop {
                match self.live.recv().await {
                    Ok(batch) => break batch,
                    // The numbers of the records tell how many.
                    Err(broadcast::error::RecvError::Lagged(_)) => {}
                    Err(broadcast::error::RecvError::Closed) => return None,
                }
            },
        };
        let lost =
            if self.next_sequence == 0 { 0 } else { batch.first_sequence.saturating_sub(self.next_sequence) };
        self.next_sequence = batch.first_sequence + batch.len() as u64;
        Some((lost, batch))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.log.update_readers(&self.app, false);
    }
}
