//! Access logs: a record of each HTTP request, and one of each TCP session when it ends.
//!
//! Each worker collects records in its own [`Batch`], and submits the batch when it is full or on a clock tick. A
//! request costs one push to a vector and never blocks: if the queue is full, the batch is dropped and counted. A
//! dedicated thread formats the records and sends them to the app's log sink, see `writer`. It also retains the most
//! recent batches for readers, see [`Watch`].
//!
//! Nothing is recorded for an app that has neither an access log nor a reader.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use arc_swap::ArcSwap;
use flotilla_net::metrics;
use tokio::sync::{broadcast, mpsc, oneshot};

mod attempts;
mod builder;
mod format;
mod record;
mod sink;
mod stdout;
mod template;
pub(crate) mod trace;
pub(crate) mod writer;

pub(crate) use attempts::AttemptLog;
pub(crate) use builder::{RecordBuilder, WorkerLog, fix_request_id, request_id};
pub use record::{Batch, Kind, Reason, Record};
pub(crate) use record::{LogSource, TextField};
pub use trace::{Attempt, AttemptDetails, SpanId, Trace, Traces};

/// Capacity of the access log writer's queue, in record batches per worker.
const QUEUED_BATCHES_MAX: usize = 64;
/// Maximum total size of the recent access log batches kept in memory, in bytes: about 20,000 records.
const HISTORY_BYTES_MAX: usize = 8 << 20;
/// How many record batches an access log reader may lag behind before it loses the oldest.
const READER_LAG_MAX: usize = 256;

/// A message to the access log writer thread.
pub(crate) enum WriterMessage {
    Batch(Batch),
    /// Makes the access log writer write all earlier batches, and then acknowledge on this channel. It waits
    /// this long for a sink that is unavailable.
    Flush(Duration, oneshot::Sender<()>),
}

/// The access log state shared by workers, the writer thread and readers.
pub(crate) struct AccessLog {
    writer: mpsc::Sender<WriterMessage>,
    /// Whether any app's access log has a live reader, cached so that a request checks only one flag if there are none.
    is_watched: AtomicBool,
    /// The number of live access log readers of each app, by app name. The empty name counts the readers of all apps'
    /// logs.
    watched: ArcSwap<BTreeMap<Box<str>, usize>>,
    history: Mutex<History>,
    /// Whether a consumer, such as the OTLP exporter, has subscribed to request traces.
    is_traced: AtomicBool,
    trace_sender: Mutex<Option<mpsc::Sender<Arc<Batch>>>>,
}

/// The most recent batches of access log records, and the channel that broadcasts new ones to readers.
struct History {
    batches: VecDeque<Arc<Batch>>,
    bytes: usize,
    /// For each app, the time of the last batch with its records that was evicted.
    evicted_at: BTreeMap<Arc<str>, SystemTime>,
    live: broadcast::Sender<Arc<Batch>>,
}

impl AccessLog {
    /// Creates the access log, and returns it with the receiving end of the writer thread's queue.
    pub(crate) fn new(workers: usize) -> (AccessLog, mpsc::Receiver<WriterMessage>) {
        let (writer, inbox) = mpsc::channel(workers * QUEUED_BATCHES_MAX);
        let history = History {
            batches: VecDeque::new(),
            bytes: 0,
            evicted_at: BTreeMap::new(),
            live: broadcast::Sender::new(READER_LAG_MAX),
        };
        let (is_watched, watched) = (AtomicBool::new(false), ArcSwap::default());
        let (history, is_traced, trace_sender) =
            (Mutex::new(history), AtomicBool::new(false), Mutex::default());
        (AccessLog { writer, is_watched, watched, history, is_traced, trace_sender }, inbox)
    }

    /// Publishes an app event that is neither a request nor a session to access log readers.
    pub(crate) fn add_note(&self, app: &Arc<str>, text: &str) {
        // The note may be dropped, because it is also in the node's own log.
        let _queue_full = self.writer.try_send(WriterMessage::Batch(Batch::note(app, text)));
    }

    /// Waits until all submitted access log records are written, as far as their sinks accept them within `patience`.
    pub(crate) async fn flush(&self, patience: Duration) {
        let (done, flushed) = oneshot::channel();
        if self.writer.send(WriterMessage::Flush(patience, done)).await.is_ok() {
            // The writer may have exited already.
            let _closed = flushed.await;
        }
    }

    #[inline]
    fn has_reader(&self, app: &str) -> bool {
        self.is_watched.load(Relaxed) && self.is_read(app)
    }

    #[cold]
    fn is_read(&self, app: &str) -> bool {
        let watched = self.watched.load();
        watched.contains_key("") || watched.contains_key(app)
    }

    /// Registers a reader of an app's access log if `is_new` is true, and otherwise unregisters one.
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
            if let Some((_, time)) = oldest.clock_reference {
                history
                    .evicted_at
                    .extend(oldest.sources.iter().map(|source| (Arc::clone(&source.app), time)));
            }
        }
        // An error only means that there is no reader.
        let _no_readers = history.live.send(batch);
    }

    /// Passes a batch of access log records with traced requests to the trace exporter. Never blocks: a slow exporter
    /// loses batches.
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

/// A subscription to the access log records of one app or of all apps, which yields the recent records first and then
/// new ones. While it exists, records are produced for those apps even if they have no access log configured.
pub struct Watch {
    log: Arc<AccessLog>,
    app: Box<str>,
    backlog: VecDeque<Arc<Batch>>,
    live: broadcast::Receiver<Arc<Batch>>,
    /// Sequence number of the next access log record that the reader expects, if none is lost.
    next_sequence: u64,
    evicted_at: Option<SystemTime>,
}

impl Watch {
    /// Creates an access log reader for `app`, or for all apps if `app` is empty.
    pub(crate) fn new(log: &Arc<AccessLog>, app: &str) -> Watch {
        log.update_readers(app, true);
        let history = log.lock_history();
        let (batches, live) = (history.batches.clone(), history.live.subscribe());
        let next_sequence = batches.front().map_or(0, |first| first.first_sequence);
        let evicted = history.evicted_at.iter().filter(|(name, _)| app.is_empty() || ***name == *app);
        let evicted_at = evicted.map(|(_, time)| *time).max();
        drop(history);
        Watch { log: Arc::clone(log), app: app.into(), backlog: batches, live, next_sequence, evicted_at }
    }

    /// Returns the time up to which the app's records were displaced by newer ones; `None` if none were.
    pub fn evicted_until(&self) -> Option<SystemTime> {
        self.evicted_at
    }

    /// Whether this access log reader has caught up: it has returned all batches that were retained when it was
    /// created.
    pub fn is_live(&self) -> bool {
        self.backlog.is_empty()
    }

    /// Returns the next batch of access log records, which may include other apps' records, and the number of records
    /// lost before it because this reader was slow or the proxy was overloaded. Returns `None` once the proxy has shut
    /// down. Cancel-safe.
    pub async fn next(&mut self) -> Option<(u64, Arc<Batch>)> {
        let batch = match self.backlog.pop_front() {
            Some(batch) => batch,
            None => loop {
                match self.live.recv().await {
                    Ok(batch) => break batch,
                    // The gap in the sequence numbers shows how many records were lost.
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

/// Whether google/rpc/code.proto maps this gRPC status to a 5xx.
pub fn is_grpc_error(status: u32) -> bool {
    matches!(status, 2 | 4 | 12..=15)
}

#[test]
fn a_reader_learns_that_the_records_of_its_app_were_displaced() {
    let (log, text) = (Arc::new(AccessLog::new(1).0), "x".repeat(60_000));
    let clock_reference = Some((tokio::time::Instant::now().into_std(), SystemTime::UNIX_EPOCH));
    for app in ["web"].into_iter().chain(["busy"; 200]).chain(["new"]) {
        log.publish(Arc::new(Batch { clock_reference, ..Batch::note(&app.into(), &text) }));
    }
    let is_displaced = ["web", "", "new"].map(|app| Watch::new(&log, app).evicted_until().is_some());
    assert_eq!(is_displaced, [true, true, false]);
}
