//! Copies of requests for another pool. Each is sent on its own, and its answer is thrown away.
//!
//! A copy can never delay or change the request itself. It is sent once the whole request is there. What does not fit
//! the limits is not copied, and counted.

use std::{cell::Cell, rc::Rc, time::Duration};

use super::{
    body::{BodyEncoding, Framing, MessageWriter},
    head::Head,
    subrequest::Subrequest,
};
use crate::{generation::state::WorkerConfig, worker::Worker};

/// How many copies one worker may make or send at the same time. Further requests are not copied.
const IN_FLIGHT_MAX: u32 = 64;
/// How long a copy may take, from sending it to the end of its answer. Then it is given up.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Most bytes that are read of an answer so that its connection can be used again.
const RESPONSE_BYTES_MAX: u64 = 1024 * 1024;

/// Where the copies of a route's requests go, and which requests are copied.
#[derive(Debug)]
pub(crate) struct Mirror {
    /// The index of the pool that gets the copies.
    pub(crate) pool: usize,
    /// How many of the requests are copied, in percent.
    pub(crate) percent: u8,
    /// Largest body that is copied, in bytes.
    pub(crate) body_bytes_max: u64,
}

/// Counts the copies that one worker is making or sending.
#[derive(Default)]
pub(crate) struct MirrorLimiter(Rc<Cell<u32>>);

/// One copy among those that a worker may have; dropping it makes room for another.
struct Permit(Rc<Cell<u32>>);

impl MirrorLimiter {
    fn try_acquire(&self) -> Option<Permit> {
        let in_flight = self.0.get();
        (in_flight < IN_FLIGHT_MAX).then(|| {
            self.0.set(in_flight + 1);
            Permit(Rc::clone(&self.0))
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// A copy that is being made.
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
    permit: Permit,
}

impl MirrorRequest {
    /// Begins a copy of a request whose head is ready for the endpoint. `None`: this request is not copied.
    pub(crate) fn start(
        mirror: &Mirror,
        worker: &Rc<Worker>,
        worker_config: &Rc<WorkerConfig>,
        request: &Head,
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
        let Some(permit) = worker.mirrors.try_acquire() else {
            metrics.mirrored_over_limit.inc();
            return None;
        };
        let mut writer = MessageWriter::default();
        let out = writer.begin(if matches!(body, Framing::Length(_)) {
            BodyEncoding::Plain
        } else {
            BodyEncoding::Chunked
        });
        request.write_request_line(out);
        request.write_headers(out);
        out.extend_from_slice(b"\r\n");
        Some(MirrorRequest {
            head: request.clone(),
            writer,
            body: Vec::new(),
            pool: mirror.pool,
            bytes_max: usize::try_from(mirror.body_bytes_max).unwrap_or(usize::MAX),
            has_body: body != Framing::Length(0),
            is_too_large: false,
            worker: Rc::clone(worker),
            worker_config: Rc::clone(worker_config),
            permit,
        })
    }

    /// Adds bytes of the body.
    pub(crate) fn append_body(&mut self, bytes: &[u8]) {
        if self.is_too_large || self.body.len() + bytes.len() > self.bytes_max {
            self.is_too_large = true;
            self.body = Vec::new();
        } else {
            self.body.extend_from_slice(bytes);
        }
    }

    /// Sends the copy, unless a part of its body is missing. `is_whole`: all of the body has come.
    pub(crate) fn send(self, is_complete: bool) {
        let metrics = &self.worker_config.local.metrics;
        if self.is_too_large {
            metrics.mirrored_too_large.inc();
        } else if is_complete {
            tokio::task::spawn_local(send_and_count(self));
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

/// Sends a copy and reads its answer. `None`: no endpoint took it, or the answer was no proper response.
async fn exchange(mirror_request: MirrorRequest) -> Option<()> {
    let MirrorRequest { head, writer, body, pool, has_body, worker, worker_config, permit: _permit, .. } =
        mirror_request;
    let subrequest = Subrequest {
        pool,
        request: &head,
        writer,
        body: &body,
        has_body,
        is_idempotent: false,
        timeout: TIMEOUT,
        response_bytes_max: RESPONSE_BYTES_MAX,
    };
    subrequest.run(&worker, &worker_config, |_| ()).await.ok()?.map(drop)
}
