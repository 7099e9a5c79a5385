//! Request mirroring: sends copies of requests to another pool, and discards the responses.
//!
//! Mirroring never delays or changes the original request. The copy is sent once the whole request has been received.
//! Requests that exceed the limits are counted and not mirrored.

use std::{rc::Rc, time::Duration};

use flotilla_http::{h1::Framing, head::Head};
use flotilla_net::runtime::task::spawn_detached;
use flotilla_rules::route::Mirror;

use super::{
    body::{BodyEncoding, MessageWriter},
    subrequest::Subrequest,
};
use crate::{
    limit::{
        memory::{Need, Reservation},
        slots::Slot,
    },
    worker::{Worker, generation::WorkerConfig},
};

/// How many mirrored requests of one app a worker may buffer or send at once. Further requests are not mirrored.
const IN_FLIGHT_MAX: usize = 64;
/// What a mirrored request holds besides its body: its task, its heads and a read buffer.
const REQUEST_BYTES: u64 = 32 << 10;
/// Timeout for a mirrored request, from sending it to the end of its response.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of body bytes of a mirrored request's response that are read and discarded, so that the upstream
/// connection can be reused.
const RESPONSE_BYTES_MAX: u64 = 1024 * 1024;

/// A mirrored request, buffered until the body of the original is complete.
pub(crate) struct MirrorRequest {
    head: Head,
    writer: MessageWriter,
    body: Vec<u8>,
    pool: usize,
    bytes_max: usize,
    has_body: bool,
    is_too_large: bool,
    worker: Rc<Worker>,
    worker_config: Rc<WorkerConfig>,
    permit: (Slot, Reservation),
}

impl MirrorRequest {
    /// Starts mirroring a request whose head is ready to be sent upstream. Returns `None` if this request is not mirrored.
    pub(crate) fn start(
        mirror: &Mirror,
        worker: &Rc<Worker>,
        worker_config: &Rc<WorkerConfig>,
        request: &Head,
        host: Option<&str>,
        body: Framing,
    ) -> Option<MirrorRequest> {
        if crate::upstream::scale_to(worker.random(), 100) >= usize::from(mirror.percent) {
            return None;
        }
        let metrics = &worker_config.local.metrics;
        if matches!(body, Framing::Length(bytes) if bytes > mirror.body_bytes_max) {
            metrics.mirrored_too_large.inc();
            return None;
        }
        let body_bytes = if let Framing::Length(bytes) = body { bytes } else { mirror.body_bytes_max };
        let mut memory = worker_config.local.memory.reservation();
        let slot = worker.apps.slots(&metrics.app).mirrors.try_acquire(IN_FLIGHT_MAX);
        let Some(slot) =
            slot.filter(|_| memory.grow(REQUEST_BYTES.saturating_add(body_bytes), Need::Optional))
        else {
            metrics.mirrored_over_limit.inc();
            return None;
        };
        let mut writer = MessageWriter::default();
        let mut head = request.clone();
        if let Some(host) = worker_config.local.generation.pools[mirror.pool].config.host().or(host) {
            flotilla_rules::headers::set_host(&mut head, host);
        }
        let has_length = matches!(body, Framing::Length(_));
        writer.start_request(&head, if has_length { BodyEncoding::Plain } else { BodyEncoding::Chunked });
        Some(MirrorRequest {
            head,
            writer,
            body: Vec::new(),
            pool: mirror.pool,
            bytes_max: usize::try_from(mirror.body_bytes_max).unwrap_or(usize::MAX),
            has_body: body != Framing::Length(0),
            is_too_large: false,
            worker: Rc::clone(worker),
            worker_config: Rc::clone(worker_config),
            permit: (slot, memory),
        })
    }

    /// Appends bytes to the buffered body of the mirrored request, or discards that body once it exceeds the mirror's
    /// size limit.
    pub(crate) fn append_body(&mut self, bytes: &[u8]) {
        if self.is_too_large || self.body.len() + bytes.len() > self.bytes_max {
            self.is_too_large = true;
            self.body = Vec::new();
        } else {
            self.body.extend_from_slice(bytes);
        }
    }

    /// Sends the mirrored request, unless part of its body is missing. `is_complete` means that the whole body was
    /// received.
    pub(crate) fn send(self, is_complete: bool) {
        let metrics = &self.worker_config.local.metrics;
        if self.is_too_large {
            metrics.mirrored_too_large.inc();
        } else if is_complete {
            spawn_detached(send_and_count(self));
        } else {
            metrics.mirrored_unfinished.inc();
        }
    }
}

async fn send_and_count(mirror_request: MirrorRequest) {
    let worker_config = Rc::clone(&mirror_request.worker_config);
    let is_delivered = exchange(mirror_request).await.is_some();
    let metrics = &worker_config.local.metrics;
    if is_delivered { metrics.mirrored_ok.inc() } else { metrics.mirrored_failed.inc() }
}

/// Sends a mirrored request and drains its response. Returns `None` if the request failed or the response was invalid.
async fn exchange(mirror_request: MirrorRequest) -> Option<()> {
    let MirrorRequest { head, writer, body, pool, has_body, worker, worker_config, permit: _permit, .. } =
        mirror_request;
    let subrequest = Subrequest {
        pool,
        policy: &worker_config.local.generation.policies.app,
        request: &head,
        writer,
        body: &body,
        has_body,
        is_idempotent: false,
        may_queue: false,
        timeout: TIMEOUT,
        response_bytes_max: RESPONSE_BYTES_MAX,
    };
    subrequest.run(&worker, &worker_config, |_| ()).await.ok()?.map(drop)
}
