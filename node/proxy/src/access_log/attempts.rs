//! The upstream attempts of a request or session. For a traced request, also their timing and outcome.

use std::{
    cell::{Cell, RefCell},
    time::Instant,
};

use flotilla_net::{address::Address, metrics::Outcome};

use super::{SpanId, template::UpstreamTimes};

/// A record of the attempts to reach an upstream target for one request or session.
#[derive(Default)]
pub(crate) struct AttemptLog {
    tries: Cell<u32>,
    last_target: RefCell<Option<Address>>,
    /// When the proxy started selecting the target for the request's next upstream attempt. `None` if the request is
    /// not traced, or if no start was recorded, in which case the selection counts as instantaneous.
    selection_started_at: Cell<Option<Instant>>,
    /// The details of each upstream attempt of a request; `None` if the request is not traced.
    attempts: RefCell<Option<Vec<AttemptRecord>>>,
    /// The id of the traced request's server span, which is the parent of the spans of its attempts.
    server_span_id: Cell<SpanId>,
    /// `None` unless a log template may show them.
    times: RefCell<Option<Box<UpstreamTimes>>>,
}

/// One upstream attempt of a traced request.
#[derive(Clone, Debug)]
pub(super) struct AttemptRecord {
    pub(super) target: Address,
    pub(super) selection_started_at: Instant,
    pub(super) selected_at: Instant,
    /// The end time and outcome (a response or a failure) of this attempt to reach an upstream; `None` if the attempt
    /// was abandoned.
    pub(super) ended: Option<(Instant, Outcome)>,
    /// The status code of the target's response; `None` if there was no response.
    pub(super) status: Option<u16>,
    /// The id of the attempt's client span, which the target receives in `traceparent`; `None` if the request was not
    /// sent.
    pub(super) span_id: Option<SpanId>,
    /// The HTTP version of the upstream connection, `1.1` or `2`; `None` if the request was not sent.
    pub(super) http_version: Option<&'static str>,
}

impl AttemptLog {
    /// Enables tracing: records the start and end times of all upstream attempts from now on.
    pub(super) fn enable_tracing(&self, server_span_id: SpanId) {
        *self.attempts.borrow_mut() = Some(Vec::new());
        self.server_span_id.set(server_span_id);
    }

    pub(super) fn enable_timing(&self) {
        *self.times.borrow_mut() = Some(Box::default());
    }

    pub(super) fn times(&self) -> UpstreamTimes {
        self.times.take().map(|times| *times).unwrap_or_default()
    }

    #[inline]
    pub(crate) fn record_connected(&self) {
        self.times.borrow_mut().iter_mut().for_each(|times| times.connect = Some(now()));
    }

    #[inline]
    pub(crate) fn is_traced(&self) -> bool {
        self.attempts.borrow().is_some()
    }

    pub(crate) fn server_span_id(&self) -> SpanId {
        self.server_span_id.get()
    }

    /// Records that a traced request is being sent to `target`, and returns the span id of that attempt. The id is
    /// `new_id`, unless the same attempt is resending the request over another connection.
    pub(crate) fn record_send(
        &self,
        target: &Address,
        http_version: &'static str,
        new_id: SpanId,
    ) -> Option<SpanId> {
        let mut attempts = self.attempts.borrow_mut();
        let pending = attempts
            .iter_mut()
            .flatten()
            .filter(|attempt| attempt.ended.is_none() && attempt.target == *target);
        // Hedged attempts may run concurrently at the same target, so one that has not sent yet comes first.
        let attempt = pending.max_by_key(|attempt| attempt.span_id.is_none())?;
        attempt.http_version = Some(http_version);
        Some(*attempt.span_id.get_or_insert(new_id))
    }

    /// Records when a traced request starts to select an upstream target, which may take a while if all targets are
    /// busy.
    pub(crate) fn start_selection(&self) {
        if self.attempts.borrow().is_some() {
            self.selection_started_at.set(Some(now()));
        }
    }

    pub(crate) fn record_attempt(&self, target: &Address) {
        self.tries.set(self.tries.get() + 1);
        self.set_last_target(target);
        self.times
            .borrow_mut()
            .iter_mut()
            .for_each(|times| times.start = times.start.or_else(|| Some(now())));
        if let Some(attempts) = &mut *self.attempts.borrow_mut() {
            let selected_at = now();
            let selection_started_at = self.selection_started_at.take().unwrap_or(selected_at);
            attempts.push(AttemptRecord {
                target: target.clone(),
                selection_started_at,
                selected_at,
                ended: None,
                status: None,
                span_id: None,
                http_version: None,
            });
        }
    }

    pub(crate) fn set_last_target(&self, target: &Address) {
        *self.last_target.borrow_mut() = Some(target.clone());
    }

    /// Records the response status of a traced request's latest unfinished attempt at the upstream address `target`.
    pub(crate) fn record_status(&self, target: &Address, status: u16) {
        self.times.borrow_mut().iter_mut().for_each(|times| times.header = Some(now()));
        let mut attempts = self.attempts.borrow_mut();
        let is_pending = |attempt: &&mut AttemptRecord| attempt.ended.is_none() && attempt.target == *target;
        if let Some(attempt) = attempts.iter_mut().flatten().rev().find(is_pending) {
            attempt.status = Some(status);
        }
    }

    /// Records the outcome of a traced request's latest unfinished attempt at the upstream address `target`.
    pub(crate) fn record_outcome(&self, target: &Address, outcome: Outcome) {
        if let Some(attempts) = &mut *self.attempts.borrow_mut() {
            let is_pending =
                |attempt: &&mut AttemptRecord| attempt.ended.is_none() && attempt.target == *target;
            let ended = now();
            if let Some(attempt) = attempts.iter_mut().rev().find(is_pending) {
                attempt.ended = Some((ended, outcome));
            }
            // If there is another attempt, its target selection starts now.
            self.selection_started_at.set(Some(ended));
        }
    }

    pub(super) fn tries(&self) -> u32 {
        self.tries.get()
    }

    /// Returns the number of upstream attempts, the last target tried and the details of each attempt, and resets them.
    pub(super) fn take(&self) -> (u32, Option<Address>, Vec<AttemptRecord>) {
        self.selection_started_at.set(None);
        (self.tries.take(), self.last_target.take(), self.attempts.take().unwrap_or_default())
    }
}

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_attempt_has_its_own_selection_time_and_outcome() {
        let [a, b] = [1_u16, 2].map(|port| Address::Inet(([127, 0, 0, 1], port).into()));
        let attempt_log = AttemptLog::default();
        attempt_log.start_selection();
        attempt_log.record_attempt(&a);
        assert_eq!((attempt_log.tries(), attempt_log.take().2.len()), (1, 0), "tracing is not enabled");
        attempt_log.enable_tracing([9; 8]);
        attempt_log.start_selection();
        attempt_log.record_attempt(&a);
        attempt_log.record_attempt(&b);
        attempt_log.record_outcome(&a, Outcome::Failed);
        attempt_log.record_attempt(&a);
        attempt_log.record_outcome(&a, Outcome::Success);
        let (tries, last, attempts) = attempt_log.take();
        assert_eq!((tries, last), (3, Some(a)));
        let outcomes: Vec<_> =
            attempts.iter().map(|attempt| attempt.ended.map(|(_, outcome)| outcome)).collect();
        assert_eq!(outcomes, [Some(Outcome::Failed), None, Some(Outcome::Success)]);
        assert_eq!(attempts[2].selection_started_at, attempts[0].ended.unwrap().0);
        assert!(attempts.iter().all(|attempt| attempt.selection_started_at <= attempt.selected_at));
    }

    #[test]
    fn each_attempt_has_its_own_span_id_and_keeps_it_when_it_resends() {
        let target = Address::Inet(([127, 0, 0, 1], 1).into());
        let attempt_log = AttemptLog::default();
        attempt_log.enable_tracing([9; 8]);
        let send = |id| attempt_log.record_send(&target, "1.1", [id; 8]).unwrap()[0];
        attempt_log.record_attempt(&target);
        assert_eq!([send(1), send(2)], [1, 1]);
        attempt_log.record_outcome(&target, Outcome::Failed);
        attempt_log.record_attempt(&target);
        attempt_log.record_attempt(&target);
        assert_eq!([send(3), send(4)], [3, 4], "hedged attempts");
    }
}
