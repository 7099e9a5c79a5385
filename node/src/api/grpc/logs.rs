//! Merges the access logs of all nodes into one stream, ordered by time.
//!
//! The node that receives the call reads its own log and those of the other nodes, and reorders records within
//! [`REORDER_WINDOW`]. Fleet events about the app are interleaved with them.

use std::{
    collections::BTreeSet,
    mem,
    sync::{Arc, Weak},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use flotilla_api::v1::{LogRecord, LogsReply, WatchEventsRequest, WatchLogsRequest, log_record::Kind};
use flotilla_proxy::access_log::{Batch, Watch};
use flotilla_raft_store::{Availability, Member, NodeId};
use futures_util::{Stream, StreamExt as _};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, Interval, MissedTickBehavior, interval, sleep, timeout, timeout_at},
};
use tonic::{Request, Status};

use super::{fleet, forward, watches::EventWatch};
use crate::{
    api::{context::NodeContext, convert},
    raft::{peer::channel::PeerChannel, replica::Replica},
    security::teams::Visibility,
    telemetry::metrics::TapSessionGuard,
};

/// How long log records are buffered, so that records from different nodes can be sorted by time.
const REORDER_WINDOW: Duration = Duration::from_millis(300);
/// How long a node may take to respond and send its past log records. After that, the merged log stream continues
/// without waiting for it.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a followed stream looks for new nodes, and reconnects to those that it has lost.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// For a request to read the access log without `follow` (continuous streaming): how long the node waits for further
/// records after it has sent the stored ones. The wait picks up the newest records, which a worker thread may buffer
/// for up to one timer tick.
const FLUSH_GRACE: Duration = Duration::from_millis(250);
/// Maximum number of log records that are buffered while the log streams of several nodes are merged. The oldest are
/// dropped first.
const BUFFERED_MAX: usize = 100_000;
/// Maximum number of log records in one gRPC message.
const RECORDS_MAX: usize = 1000;
/// Maximum number of messages with log records from the nodes that can be queued for the client of a log stream.
const CHANNEL_CAPACITY: usize = 16;

/// Streams only this node's log records, to the node that merges the logs of all nodes.
pub(super) fn local(
    shared: &NodeContext,
    visibility: Visibility,
    request: WatchLogsRequest,
) -> impl Stream<Item = LogsReply> + Send + use<> {
    let log = shared.proxy.watch_log(&request.app);
    let since = request.since_ms.map_or(0, |since| now_micros().saturating_sub(since.saturating_mul(1000)));
    let limiter = RateLimiter::new(request.per_second_max);
    let evicted = log.evicted_until().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let gap = evicted.filter(|until| !request.follow && until.as_micros() > u128::from(since)).map(|until| {
        let age = Duration::from_secs((now_micros() / 1_000_000).saturating_sub(until.as_secs()));
        let reason = format!(
            "{} has room only for those of the last {}",
            shared.config.name,
            humantime::format_duration(age)
        );
        LogsReply { silent: vec![reason], ..LogsReply::default() }
    });
    let stream = LocalLogStream {
        shared: shared.clone(),
        visibility,
        log,
        since,
        request,
        live_sent: false,
        deadline: None,
        limiter,
        _reader: TapSessionGuard::start(),
    };
    futures_util::stream::iter(gap).chain(futures_util::stream::unfold(Some(stream), LocalLogStream::next))
}

struct LocalLogStream {
    shared: NodeContext,
    visibility: Visibility,
    log: Watch,
    /// Time of the oldest log record to return, in microseconds since the Unix epoch.
    since: u64,
    request: WatchLogsRequest,
    /// Whether the log stream has sent the `is_live` message, which marks the end of the past records and the start of
    /// live ones.
    live_sent: bool,
    /// The deadline for ending a stream of access log records whose client requested only past records, without
    /// following the log. It is set once those records have been sent.
    deadline: Option<Instant>,
    limiter: RateLimiter,
    _reader: TapSessionGuard,
}

/// A fixed-window rate limiter for the number of log records streamed per second.
struct RateLimiter {
    /// Maximum number of log records streamed per second; 0 means unlimited.
    max: usize,
    window_start: Instant,
    passed: usize,
}

impl RateLimiter {
    fn new(max: u32) -> Self {
        Self { max: usize::try_from(max).unwrap_or(usize::MAX), window_start: Instant::now(), passed: 0 }
    }

    /// Drops the access log records that exceed the log stream's limit on records per second, and returns how many were
    /// dropped.
    fn limit(&mut self, records: &mut Vec<LogRecord>, now: Instant) -> u64 {
        if self.max == 0 {
            return 0;
        }
        if now.duration_since(self.window_start) >= Duration::from_secs(1) {
            (self.window_start, self.passed) = (now, 0);
        }
        let remaining = self.max - self.passed;
        let dropped = records.len().saturating_sub(remaining);
        records.truncate(remaining);
        self.passed += records.len();
        dropped as u64
    }
}

impl LocalLogStream {
    async fn next(this: Option<Self>) -> Option<(LogsReply, Option<Self>)> {
        let mut this = this?;
        loop {
            let is_live = this.log.is_live();
            if is_live && this.request.follow && !mem::replace(&mut this.live_sent, true) {
                return Some((LogsReply { is_live, ..LogsReply::default() }, Some(this)));
            }
            let next = match is_live && !this.request.follow {
                true => {
                    let deadline = *this.deadline.get_or_insert_with(|| Instant::now() + FLUSH_GRACE);
                    timeout_at(deadline, this.log.next()).await.ok().flatten()
                }
                false => this.log.next().await,
            };
            // Ends the stream if there are no more records to read, or the proxy has shut down.
            let (lost, batch) = next?;
            let mut records = this.select(&batch);
            let rate_limited = this.limiter.limit(&mut records, Instant::now());
            if lost + rate_limited > 0 || !records.is_empty() {
                return Some((
                    LogsReply { records, lost, passed_over: rate_limited, ..LogsReply::default() },
                    Some(this),
                ));
            }
        }
    }

    fn select(&self, batch: &Arc<Batch>) -> Vec<LogRecord> {
        let WatchLogsRequest { app, .. } = &self.request;
        let records = batch.records().filter(|record| app.is_empty() || record.app() == app);
        let recent = records.filter(|record| record.time_micros() >= self.since);
        let converted = recent.map(|record| convert::log_record_to_pb(record, &self.shared.config.name));
        let fleet = self.shared.fleet().unwrap_or_default();
        let visible =
            converted.filter(|record| self.visibility.shows_entry(&fleet, &record.app, record.generation));
        visible.filter(|record| matches_filters(&self.request, record)).collect()
    }
}

/// Whether a log record passes the filters of a log request. Event records always pass unless the request sets
/// `without_events`, because they give context for the other records. Performs no I/O.
fn matches_filters(request: &WatchLogsRequest, record: &LogRecord) -> bool {
    let WatchLogsRequest { status_min, status_max, path, slow_ms, method, without_events, .. } = request;
    let has_status = (*status_min == 0 || record.status >= *status_min)
        && (*status_max == 0 || record.status != 0 && record.status <= *status_max);
    let is_slow = record.took_us >= slow_ms.saturating_mul(1000);
    let has_method = method.is_empty() || record.method == *method;
    match record.kind() {
        Kind::Event => !without_events,
        Kind::Request | Kind::Session => {
            has_status && has_method && is_slow && record.path.starts_with(path.as_str())
        }
    }
}

/// Streams the log records of all requested nodes, ordered by time.
pub(super) fn merged(
    shared: &NodeContext,
    replica: &Arc<Replica>,
    request: &Request<WatchLogsRequest>,
) -> Result<impl Stream<Item = Result<LogsReply, Status>> + Send + use<>, Status> {
    let query = &since_after(request.get_ref(), now_micros());
    let (out, inbox) = mpsc::channel(CHANNEL_CAPACITY);
    let mut tasks = JoinSet::new();
    let WatchLogsRequest { app, since_ms, follow, after_us, without_events, per_second_max, .. } =
        query.clone();
    let visibility = Visibility::of_request(request);
    let events =
        EventWatch::new(replica, visibility.clone(), WatchEventsRequest { app, after: 0, since_ms, follow })?;
    // With `without_events` the event stream is still read, but only to send its `is_live` marker.
    let should_send = move |reply: &LogsReply| reply.is_live || !without_events;
    let sender = out.clone();
    tasks.spawn(async move {
        let mut events = Box::pin(futures_util::stream::unfold(Some(events), EventWatch::next));
        let mut is_live = follow;
        while let Some(Ok(reply)) = events.next().await {
            let records = match without_events {
                true => Vec::new(),
                false => reply.events.into_iter().map(convert::event_to_log_record).collect(),
            };
            let reply = LogsReply { records, is_live: mem::take(&mut is_live), ..LogsReply::default() };
            if should_send(&reply) && sender.send(reply).await.is_err() {
                return;
            }
        }
    });
    let wanted = wanted_nodes(replica, query);
    if wanted.is_empty() {
        return Err(Status::not_found(format!("there is no node `{}`", query.node)));
    }
    let sources = wanted.len() + 1;
    if wanted.contains(&replica.me()) {
        let (stream, sender) = (local(shared, visibility, query.clone()), out.clone());
        tasks.spawn(async move {
            let mut stream = std::pin::pin!(stream);
            while let Some(reply) = stream.next().await
                && sender.send(reply).await.is_ok()
            {}
        });
    }
    let mut forwarded = forward::mark(fleet::clone_request(request));
    forwarded.get_mut().since_ms = since_ms;
    tasks.spawn(stream_from_peers(Arc::downgrade(replica), forwarded, out));
    let mut tick = interval(REORDER_WINDOW);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let merging = MergedLogStream {
        inbox,
        after_us,
        _tasks: tasks,
        pending_sources: if follow { sources } else { usize::MAX },
        deadline: Instant::now() + NODE_TIMEOUT,
        tick,
        buffer: LogsReply::default(),
        is_finished: false,
        limiter: RateLimiter::new(per_second_max),
    };
    Ok(futures_util::stream::unfold(merging, MergedLogStream::next))
}

/// Returns a copy of a request for access log records, with its maximum record age (`since_ms`) lowered to skip the
/// records that the caller already has. The request's `after_us` is the timestamp of the last such record. Each node
/// applies the maximum age to its own clock. Performs no I/O.
fn since_after(request: &WatchLogsRequest, now_us: u64) -> WatchLogsRequest {
    let age_ms = now_us.saturating_sub(request.after_us).div_ceil(1000);
    let since_ms = match (request.after_us, request.since_ms) {
        (0, since_ms) => since_ms,
        (_, since_ms) => Some(since_ms.map_or(age_ms, |since_ms| since_ms.min(age_ms))),
    };
    WatchLogsRequest { since_ms, ..request.clone() }
}

fn wanted_nodes(replica: &Replica, query: &WatchLogsRequest) -> Vec<NodeId> {
    let fleet = replica.fleet();
    let present = fleet.members.iter().filter(|(_, member)| member.availability != Availability::Left);
    present
        .filter(|(_, member)| query.node.is_empty() || member.name == query.node)
        .map(|(node, _)| *node)
        .collect()
}

/// Relays the log records of the other nodes to `sender`; with `follow`, also of those that join later.
async fn stream_from_peers(
    replica: Weak<Replica>,
    request: Request<WatchLogsRequest>,
    sender: mpsc::Sender<LogsReply>,
) {
    let (mut tasks, mut known) = (JoinSet::new(), BTreeSet::new());
    while let Some((me, wanted)) = replica.upgrade().map(|it| (it.me(), wanted_nodes(&it, request.get_ref())))
    {
        for node in wanted.into_iter().filter(|node| *node != me && known.insert(*node)) {
            tasks.spawn(stream_from_node(
                replica.clone(),
                node,
                fleet::clone_request(&request),
                sender.clone(),
            ));
        }
        if !request.get_ref().follow {
            break;
        }
        sleep(RECONNECT_INTERVAL).await;
    }
    while tasks.join_next().await.is_some() {}
}

/// Relays another node's log records to `sender`, or the reason why they are unavailable. With `follow`, it reconnects
/// until the node has left, and reports each outage once.
async fn stream_from_node(
    replica: Weak<Replica>,
    node: NodeId,
    request: Request<WatchLogsRequest>,
    sender: mpsc::Sender<LogsReply>,
) -> Option<()> {
    let (mut since_ms, mut since, mut is_reported) = (request.get_ref().since_ms, Instant::now(), false);
    loop {
        let member = Member::clone(replica.upgrade()?.fleet().members.get(&node)?);
        let Member { name, .. } = Some(member).filter(|it| it.availability != Availability::Left)?;
        let channel = replica
            .upgrade()?
            .peers
            .channel(node, PeerChannel::for_watch())
            .map_err(|err| Status::unavailable(err.to_string()));
        let mut attempt = fleet::clone_request(&request);
        let elapsed_ms = u64::try_from(since.elapsed().as_millis()).ok()?;
        attempt.get_mut().since_ms = since_ms.map(|ms| ms.saturating_add(elapsed_ms));
        let call = async { fleet::client(channel?).watch_logs(attempt).await };
        let reason = match timeout(NODE_TIMEOUT, call).await {
            Ok(Ok(mut stream)) => loop {
                match stream.get_mut().message().await {
                    Ok(Some(reply)) => sender.send(reply).await.ok()?,
                    Ok(None) if !request.get_ref().follow => return None,
                    Ok(None) | Err(_) => break format!("{name} disconnected"),
                }
                (since_ms, since, is_reported) = (Some(0), Instant::now(), false);
            },
            Ok(Err(_)) | Err(_) => format!("{name} did not respond"),
        };
        if !mem::replace(&mut is_reported, true) {
            sender
                .send(LogsReply { silent: vec![reason], is_live: true, ..LogsReply::default() })
                .await
                .ok()?;
        }
        if !request.get_ref().follow {
            return None;
        }
        sleep(RECONNECT_INTERVAL).await;
    }
}

struct MergedLogStream {
    inbox: mpsc::Receiver<LogsReply>,
    /// Timestamp of the last log record that the caller has already received, in microseconds.
    after_us: u64,
    /// The tasks that read log records from the nodes. They are aborted when the merged stream is dropped.
    _tasks: JoinSet<()>,
    /// Number of nodes that have yet to send all their past access log records to a stream that merges the logs of
    /// several nodes. It is `usize::MAX` if the client requested only past records and does not follow the log.
    pending_sources: usize,
    /// The deadline for all nodes to send their past access log records. After it, the stream that merges the nodes'
    /// logs continues without waiting for the missing ones.
    deadline: Instant,
    tick: Interval,
    buffer: LogsReply,
    is_finished: bool,
    limiter: RateLimiter,
}

impl MergedLogStream {
    async fn next(mut self) -> Option<(Result<LogsReply, Status>, Self)> {
        loop {
            if self.is_finished && self.buffer == LogsReply::default() {
                return None;
            }
            if self.is_finished {
                return Some((Ok(take_oldest(&mut self.buffer)), self));
            }
            // Both branches are cancel-safe.
            tokio::select! {
                reply = self.inbox.recv() => match reply {
                    Some(reply) => self.push(reply),
                    None => self.is_finished = true,
                },
                now = self.tick.tick() => {
                    let is_late = now >= self.deadline;
                    self.is_finished |= is_late && self.pending_sources == usize::MAX;
                    let is_ready = self.pending_sources == 0 || is_late;
                    if is_ready && self.buffer != LogsReply::default() {
                        return Some((Ok(take_oldest(&mut self.buffer)), self));
                    }
                }
            }
        }
    }

    fn push(&mut self, reply: LogsReply) {
        let LogsReply { mut records, lost, silent, is_live, passed_over: rate_limited } = reply;
        records.retain(|record| record.time_us > self.after_us);
        self.buffer.passed_over += rate_limited + self.limiter.limit(&mut records, Instant::now());
        self.buffer.records.extend(records);
        let excess = self.buffer.records.len().saturating_sub(BUFFERED_MAX);
        if excess > 0 {
            self.buffer.records.sort_by_key(|record| record.time_us);
            self.buffer.records.drain(..excess);
        }
        self.buffer.lost += lost + excess as u64;
        self.buffer.silent.extend(silent);
        if is_live && self.pending_sources != usize::MAX {
            self.pending_sources = self.pending_sources.saturating_sub(1);
        }
    }
}

/// Removes and returns the oldest buffered access log records, up to the limit for one gRPC message.
fn take_oldest(buffer: &mut LogsReply) -> LogsReply {
    buffer.records.sort_by_key(|record| record.time_us);
    let rest = buffer.records.split_off(buffer.records.len().min(RECORDS_MAX));
    mem::replace(buffer, LogsReply { records: rest, ..LogsReply::default() })
}

fn now_micros() -> u64 {
    #[allow(clippy::disallowed_methods, reason = "log records use wall-clock time")]
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| u64::try_from(now.as_micros()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(time_us: u64) -> LogRecord {
        LogRecord {
            time_us,
            status: 200,
            took_us: 5_000,
            method: "GET".into(),
            path: "/cart/1".into(),
            ..LogRecord::default()
        }
    }

    #[test]
    fn messages_are_sorted_by_time_and_limited_in_size() {
        let records = (0..1500).rev().map(record).collect();
        let mut buffer = LogsReply { records, lost: 3, ..LogsReply::default() };
        let first = take_oldest(&mut buffer);
        let times: Vec<_> = first.records.iter().map(|record| record.time_us).collect();
        assert_eq!((times, first.lost), ((0..1000).collect(), 3));
        let second = take_oldest(&mut buffer);
        assert_eq!((second.records.len(), second.lost, buffer), (500, 0, LogsReply::default()));
    }

    #[test]
    fn resumed_stream_requests_only_new_records() {
        let check = |after_us, since_ms, expected| {
            let request = WatchLogsRequest { after_us, since_ms, ..WatchLogsRequest::default() };
            assert_eq!(since_after(&request, 10_000_000).since_ms, expected, "{after_us} {since_ms:?}");
        };
        check(0, None, None);
        check(0, Some(500), Some(500));
        check(8_999_500, None, Some(1001));
        check(8_999_500, Some(500), Some(500));
        check(8_999_500, Some(60_000), Some(1001));
    }

    #[test]
    fn filters_apply_to_requests_but_not_to_events() {
        let any = WatchLogsRequest::default();
        let event = LogRecord { kind: Kind::Event.into(), ..LogRecord::default() };
        for (request, passes) in [
            (any.clone(), true),
            (WatchLogsRequest { status_min: 200, status_max: 299, ..any.clone() }, true),
            (WatchLogsRequest { status_min: 500, ..any.clone() }, false),
            (WatchLogsRequest { path: "/cart".into(), slow_ms: 5, ..any.clone() }, true),
            (WatchLogsRequest { path: "/other".into(), ..any.clone() }, false),
            (WatchLogsRequest { method: "GET".into(), ..any.clone() }, true),
            (WatchLogsRequest { method: "POST".into(), ..any.clone() }, false),
            (WatchLogsRequest { slow_ms: 6, ..any }, false),
        ] {
            assert_eq!(matches_filters(&request, &record(1)), passes, "{request:?}");
            assert!(matches_filters(&request, &event));
            assert!(!matches_filters(&WatchLogsRequest { without_events: true, ..request }, &event));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn records_above_the_rate_limit_are_dropped_and_counted() {
        let mut limiter = RateLimiter::new(3);
        let mut pass = |count: u64| {
            let mut records = (0..count).map(record).collect();
            let dropped = limiter.limit(&mut records, Instant::now());
            (records.len(), dropped)
        };
        assert_eq!((pass(2), pass(2), pass(5)), ((2, 0), (1, 1), (0, 5)));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(pass(4), (3, 1));
        assert_eq!(RateLimiter::new(0).limit(&mut vec![record(1); 9], Instant::now()), 0);
    }
}
