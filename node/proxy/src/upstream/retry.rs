//! Retry policy: decides whether a failed request is retried, and when. Pure.
//!
//! A request is never retried once any part of a response was sent to the client, or if its body cannot be replayed. A
//! retry budget limits retries to a percentage of the requests, so that they do not make an overload worse.

use std::{cell::Cell, time::Duration};

use flotilla_spec::{Backoff, Retry, RetryMethods, RetryOn};

/// The reason why an attempt to forward a request to an endpoint failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryReason {
    /// No upstream endpoint could be reached, so no part of the request was sent.
    Connect,
    /// The endpoint reported that it did not process the request, for example with REFUSED_STREAM.
    RefusedStream,
    /// The endpoint reset or closed the connection before it had sent a complete response head.
    Reset,
    /// The endpoint did not send a response head before the timeout.
    Timeout,
    Status(u16),
}

/// Properties of a request that determine whether it can be retried.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryContext {
    /// Whether the request method is idempotent (RFC 9110 §9.2.2).
    pub(crate) is_idempotent: bool,
    /// Whether the whole request, including its body, is still available to be sent again.
    pub(crate) is_replayable: bool,
    /// Whether the request has a body, and this attempt has begun to send it.
    pub(crate) has_sent_body: bool,
    /// Number of attempts to forward the request so far, including the current one.
    pub(crate) attempts: u32,
}

/// Whether the retry policy allows another attempt to send the request upstream. The caller checks the retry budget
/// afterwards.
pub(crate) fn may_retry(config: &Retry, reason: RetryReason, request: RetryContext) -> bool {
    if request.attempts >= config.attempts || !request.is_replayable {
        return false;
    }
    let is_listed = config.on.iter().any(|on| match (on, reason) {
        (RetryOn::Connect, RetryReason::Connect)
        | (RetryOn::RefusedStream, RetryReason::RefusedStream)
        | (RetryOn::Reset, RetryReason::Reset)
        | (RetryOn::Timeout, RetryReason::Timeout)
        | (RetryOn::GatewayError, RetryReason::Status(502..=504))
        | (RetryOn::ServerError, RetryReason::Status(500..=599)) => true,
        (RetryOn::Status(wanted), RetryReason::Status(status)) => *wanted == status,
        (
            RetryOn::Connect
            | RetryOn::RefusedStream
            | RetryOn::Reset
            | RetryOn::Timeout
            | RetryOn::GatewayError
            | RetryOn::ServerError
            | RetryOn::Status(_),
            _,
        ) => false,
    });
    let is_safe = match (reason, config.methods) {
        // No endpoint has received the request, or the one that did has not processed it.
        (RetryReason::Connect | RetryReason::RefusedStream, _) => true,
        (_, RetryMethods::All) => request.is_idempotent || !request.has_sent_body,
        (_, RetryMethods::Idempotent) => request.is_idempotent,
    };
    is_listed && is_safe
}

/// Returns the backoff after this many attempts: a random time up to a limit that doubles each time (full jitter;
/// Brooker, "Exponential Backoff And Jitter", 2015), so that requests that failed together are not retried together.
pub(crate) fn backoff(config: &Retry, attempts: u32, random: u64) -> Duration {
    let Backoff { base, max } = config.backoff;
    let ceiling = base.saturating_mul(1 << attempts.saturating_sub(1).min(16)).min(max);
    let nanos = u64::try_from(ceiling.as_nanos()).unwrap_or(u64::MAX);
    Duration::from_nanos(crate::upstream::scale(random, nanos.saturating_add(1)))
}

/// The retry budget of an app on one worker: a percentage of its requests in the last ten seconds, plus a fixed minimum
/// (Finagle's `RetryBudget`, linkerd's `retryBudget`).
#[derive(Debug, Default)]
pub(crate) struct RetryBudget {
    /// One (second, requests, retries) bucket for each second of the retry budget's sliding window.
    buckets: [Cell<(u64, u32, u32)>; WINDOW_SECONDS],
}

const WINDOW_SECONDS: usize = 10;
/// Minimum number of retries that the retry budget always allows per time window, because an app with little traffic
/// could never retry otherwise.
const MIN_RETRIES_PER_WINDOW: u64 = 10;

impl RetryBudget {
    pub(crate) fn record_request(&self, now_millis: u64) {
        let (_, requests, retries) = self.bucket(now_millis).get();
        self.bucket(now_millis).set((now_millis / 1000, requests.saturating_add(1), retries));
    }

    /// Withdraws one retry from the retry budget. Returns false if the budget is exhausted.
    pub(crate) fn try_withdraw(&self, now_millis: u64, percent: u32) -> bool {
        let second = now_millis / 1000;
        self.bucket(now_millis);
        let recent = self
            .buckets
            .iter()
            .map(Cell::get)
            .filter(|(bucket_second, ..)| second - bucket_second.min(&second) < WINDOW_SECONDS as u64);
        let (requests, retries) =
            recent.fold((0_u64, 0_u64), |(requests, retries), (_, bucket_requests, bucket_retries)| {
                (requests + u64::from(bucket_requests), retries + u64::from(bucket_retries))
            });
        let is_allowed = retries < MIN_RETRIES_PER_WINDOW + requests * u64::from(percent) / 100;
        if is_allowed {
            let (bucket_second, requests, retries) = self.bucket(now_millis).get();
            self.bucket(now_millis).set((bucket_second, requests, retries.saturating_add(1)));
        }
        is_allowed
    }

    /// Returns the retry budget's bucket of counters for the current second. Buckets are reused in a ring, so the
    /// bucket is first reset if it holds the counts of an earlier second.
    fn bucket(&self, now_millis: u64) -> &Cell<(u64, u32, u32)> {
        let second = now_millis / 1000;
        let cell =
            &self.buckets[usize::try_from(second % WINDOW_SECONDS as u64).expect("an index fits in usize")];
        if cell.get().0 != second {
            cell.set((second, 0, 0));
        }
        cell
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: RetryContext =
        RetryContext { is_idempotent: true, is_replayable: true, has_sent_body: false, attempts: 1 };
    const POST: RetryContext = RetryContext { is_idempotent: false, ..GET };
    const POST_WITH_BODY: RetryContext = RetryContext { has_sent_body: true, ..POST };
    const NOT_REPLAYABLE: RetryContext = RetryContext { is_replayable: false, ..GET };
    const LAST_ATTEMPT: RetryContext = RetryContext { attempts: 3, ..GET };

    #[test]
    fn retries_depend_on_the_reason_method_body_and_attempt_count() {
        use RetryOn::{Connect, GatewayError, RefusedStream, Reset, ServerError, Status, Timeout};
        for (on, reason, get, post) in [
            (Connect, RetryReason::Connect, true, true),
            (Connect, RetryReason::Reset, false, false),
            (RefusedStream, RetryReason::RefusedStream, true, true),
            (RefusedStream, RetryReason::Reset, false, false),
            (Reset, RetryReason::RefusedStream, false, false),
            (Connect, RetryReason::Status(503), false, false),
            (Reset, RetryReason::Reset, true, false),
            (Reset, RetryReason::Timeout, false, false),
            (Timeout, RetryReason::Timeout, true, false),
            (GatewayError, RetryReason::Status(502), true, false),
            (GatewayError, RetryReason::Status(500), false, false),
            (ServerError, RetryReason::Status(500), true, false),
            (ServerError, RetryReason::Status(404), false, false),
            (Status(429), RetryReason::Status(429), true, false),
            (Status(429), RetryReason::Status(503), false, false),
        ] {
            let config = Retry { attempts: 3, on: vec![on], ..Retry::default() };
            let what = format!("{on:?} {reason:?}");
            assert_eq!(may_retry(&config, reason, GET), get, "{what} GET");
            assert_eq!(may_retry(&config, reason, POST), post, "{what} POST");
            assert!(!may_retry(&config, reason, NOT_REPLAYABLE), "{what}: the body cannot be replayed");
            assert!(!may_retry(&config, reason, LAST_ATTEMPT), "{what}: the attempt limit is reached");
            let all = Retry { methods: RetryMethods::All, ..config };
            assert_eq!(may_retry(&all, reason, POST), get, "{what} POST, when allowed");
            assert_eq!(may_retry(&all, reason, POST_WITH_BODY), post, "{what} POST with a body");
        }
        assert!(!may_retry(&Retry::default(), RetryReason::Connect, GET), "one attempt is the default");
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum_with_full_jitter() {
        let millis = Duration::from_millis;
        let config = Retry { backoff: Backoff { base: millis(25), max: millis(250) }, ..Retry::default() };
        for (attempts, longest) in [(1, 25), (2, 50), (3, 100), (4, 200), (5, 250), (60, 250)] {
            assert_eq!(backoff(&config, attempts, 0), Duration::ZERO);
            assert_eq!(backoff(&config, attempts, u64::MAX), millis(longest));
        }
    }

    #[test]
    fn the_budget_allows_a_percentage_of_requests_plus_a_minimum() {
        let budget = RetryBudget::default();
        let retries = |now| (0..1000).take_while(|_| budget.try_withdraw(now, 20)).count();
        assert_eq!(retries(0), 10);
        for _ in 0..100 {
            budget.record_request(500);
        }
        assert_eq!(retries(999), 20);
        assert_eq!(retries(9_999), 0);
        // The bucket with the requests and their retries leaves the window.
        assert_eq!(retries(10_000), 10);
        assert_eq!(retries(60_000), 10);
    }

    #[test]
    fn a_retry_storm_stays_within_the_budget() {
        let budget = RetryBudget::default();
        let mut retries = 0;
        for now in 0..100_000 {
            budget.record_request(now);
            retries += u32::from(budget.try_withdraw(now, 20));
        }
        // A fifth of the requests may be retried, and a few more in each window.
        assert!((20_000..=20_000 + 10 * 10).contains(&retries), "{retries}");
    }

    #[test]
    fn a_backoff_reaches_its_bound_and_never_exceeds_it() {
        for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            let config = Retry { backoff: Backoff { base: setting, max: setting * 3 }, ..Retry::default() };
            for (attempts, bound) in [(1, setting), (3, setting * 3), (60, setting * 3)] {
                let delays = [0, 1 << 40, 1 << 63, u64::MAX].map(|random| backoff(&config, attempts, random));
                assert_eq!(delays.into_iter().max(), Some(bound));
            }
        }
    }
}
