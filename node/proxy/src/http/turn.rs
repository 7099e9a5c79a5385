//! A request that waits for room: in its app, or at an endpoint.
//!
//! Requests wait only if the app limits how many may be in flight. None waits for longer than `pending_timeout`, or
//! after its client has gone.

use std::task::{Context, Poll};

use super::{
    ask::Front,
    deadline::{Awaited, Deadline},
    refusal::Refusal,
};
use crate::{
    serving::generation::LocalServing,
    upstream::{
        connect::{Attempts, Chosen, NoRoom, Waiting},
        room::{self, Berth, Room},
    },
    worker::{Worker, clock::Expired},
};

/// Waits for a berth among the requests of the app. `None`: the app sets no limit.
pub(super) async fn in_app<F: Front>(
    worker: &Worker,
    serving: &LocalServing,
    room: &Room,
    deadline: &mut Deadline,
    front: &mut F,
) -> Result<Option<Berth>, Refusal> {
    let limits = &serving.local.generation.config.limits;
    if limits.max_in_flight == 0 {
        return Ok(None);
    }
    let take = || room.requests.take(limits.max_in_flight);
    let line = &room.requests.line;
    if line.is_empty()
        && let Some(berth) = take()
    {
        return Ok(Some(berth));
    }
    worker.limits.in_flight.one();
    let Some(_waiting) = Waiting::begin(worker, serving) else { return Err(Refusal::Busy) };
    deadline.enter(&worker.clock, Awaited::Upstream, limits.pending_timeout);
    room::wait(line, take, |cx| give_up(worker, deadline, front, cx)).await.map(Some)
}

/// Waits for the first endpoint with room.
pub(super) async fn for_target<F: Front>(
    worker: &Worker,
    serving: &LocalServing,
    deadline: &mut Deadline,
    attempts: &mut Attempts<'_>,
    front: &mut F,
) -> Result<Chosen, Refusal> {
    let config = &serving.local.generation.config;
    deadline.enter(&worker.clock, Awaited::Upstream, config.limits.pending_timeout);
    let waited = attempts.wait(worker, serving, |cx| give_up(worker, deadline, front, cx)).await;
    deadline.enter(&worker.clock, Awaited::Upstream, config.timeouts.connect);
    attempts.until(deadline.timer.deadline());
    waited.map_err(|no_room| match no_room {
        NoRoom::TooMany => Refusal::Busy,
        NoRoom::Nobody => Refusal::NoTarget,
        NoRoom::GaveUp(refusal) => refusal,
    })
}

/// Ready with a refusal once the client has gone or the waiting time is over.
fn give_up<F: Front>(
    worker: &Worker,
    deadline: &Deadline,
    front: &mut F,
    cx: &mut Context<'_>,
) -> Poll<Refusal> {
    if front.poll_gone(cx).is_ready() {
        return Poll::Ready(Refusal::Gone);
    }
    deadline.poll_expired(&worker.clock, cx).map(|expired| match expired {
        Expired::Cut => Refusal::Cut,
        Expired::Deadline => {
            worker.limits.pending_timeout.one();
            Refusal::Busy
        }
    })
}
