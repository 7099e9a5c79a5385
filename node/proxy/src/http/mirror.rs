//! Copies of requests for another pool. Each is sent on its own, and its answer is thrown away.
//!
//! A copy can never delay or change the request itself. It is sent once the whole request is there. What does not fit
//! the limits is not copied, and counted.

use std::{cell::Cell, rc::Rc, time::Duration};

use super::{
    body::{Encode, Framing, Outgoing},
    head::Head,
    own::Errand,
};
use crate::{serving::generation::LocalServing, worker::Worker};

/// How many copies one worker may make or send at the same time. Further requests are not copied.
const COPIES_MAX: u32 = 64;
/// How long a copy may take, from sending it to the end of its answer. Then it is given up.
const TIME_MAX: Duration = Duration::from_secs(30);
/// Most bytes that are read of an answer so that its connection can be used again.
const ANSWER_BYTES_MAX: u64 = 1024 * 1024;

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
pub(crate) struct Copies(Rc<Cell<u32>>);

/// One copy among those that a worker may have; dropping it makes room for another.
struct Permit(Rc<Cell<u32>>);

impl Copies {
    fn begin(&self) -> Option<Permit> {
        let now = self.0.get();
        (now < COPIES_MAX).then(|| {
            self.0.set(now + 1);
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
pub(crate) struct Copy {
    head: Head,
    up: Outgoing,
    body: Vec<u8>,
    pool: usize,
    bytes_max: usize,
    has_body: bool,
    is_too_large: bool,
    worker: Rc<Worker>,
    serving: Rc<LocalServing>,
    permit: Permit,
}

impl Copy {
    /// Begins a copy of a request whose head is ready for the endpoint. `None`: this request is not copied.
    pub(crate) fn begin(
        mirror: &Mirror,
        worker: &Rc<Worker>,
        serving: &Rc<LocalServing>,
        request: &Head,
        body: Framing,
    ) -> Option<Copy> {
        if crate::upstream::scale_to(worker.random(), 100) >= usize::from(mirror.percent) {
            return None;
        }
        let cells = &serving.local.cells;
        if matches!(body, Framing::Length(bytes) if bytes > mirror.body_bytes_max) {
            cells.mirrored_too_large.one();
            return None;
        }
        let Some(permit) = worker.copies.begin() else {
            cells.mirrored_over_limit.one();
            return None;
        };
        let mut up = Outgoing::default();
        let out = up.begin(if matches!(body, Framing::Length(_)) { Encode::Plain } else { Encode::Chunked });
        request.write_request_line(out);
        request.write_fields(out);
        out.extend_from_slice(b"\r\n");
        Some(Copy {
            head: request.clone(),
            up,
            body: Vec::new(),
            pool: mirror.pool,
            bytes_max: usize::try_from(mirror.body_bytes_max).unwrap_or(usize::MAX),
            has_body: body != Framing::Length(0),
            is_too_large: false,
            worker: Rc::clone(worker),
            serving: Rc::clone(serving),
            permit,
        })
    }

    /// Adds bytes of the body.
    pub(crate) fn take(&mut self, bytes: &[u8]) {
        if self.is_too_large || self.body.len() + bytes.len() > self.bytes_max {
            self.is_too_large = true;
            self.body = Vec::new();
        } else {
            self.body.extend_from_slice(bytes);
        }
    }

    /// Sends the copy, unless a part of its body is missing. `is_whole`: all of the body has come.
    pub(crate) fn send(self, is_whole: bool) {
        let cells = &self.serving.local.cells;
        if self.is_too_large {
            cells.mirrored_too_large.one();
        } else if is_whole {
            tokio::task::spawn_local(deliver(self));
        } else {
            cells.mirrored_unfinished.one();
        }
    }
}

async fn deliver(copy: Copy) {
    let serving = Rc::clone(&copy.serving);
    let is_delivered = exchange(copy).await.is_some();
    let cells = &serving.local.cells;
    if is_delivered { cells.mirrored_ok.one() } else { cells.mirrored_failed.one() }
}

/// Sends a copy and reads its answer. `None`: no endpoint took it, or the answer was no proper response.
async fn exchange(copy: Copy) -> Option<()> {
    let Copy { head, up, body, pool, has_body, worker, serving, permit: _permit, .. } = copy;
    let errand = Errand {
        pool,
        request: &head,
        up,
        body: &body,
        has_body,
        is_idempotent: false,
        timeout: TIME_MAX,
        answer_bytes_max: ANSWER_BYTES_MAX,
    };
    errand.run(&worker, &serving, |_| ()).await.ok()?.map(drop)
}
