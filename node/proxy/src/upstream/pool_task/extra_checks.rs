//! Health checks between the regular ones, for cases in which the interval is too long: clients are refused because no
//! endpoint is healthy, DNS or a discovery source has failed and its servers may be about to change addresses, or a
//! deploy script waits for a backend.

use std::{collections::HashSet, net::SocketAddr, sync::Mutex, time::Duration};

use flotilla_net::metrics;
use flotilla_spec::ReplicationRole;
use futures_util::{FutureExt as _, future::join_all};
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, sleep_until, timeout},
};

use super::{CHECKS_PER_UPSTREAM_MAX, EndpointState, PoolTask, with_port};
use crate::{
    limit::lock,
    upstream::{
        NamedAddress,
        health::{CheckError, CheckResult, FailureKind},
        life_cycle::Report,
    },
};

/// Minimum time between two rounds of extra checks, and between two looks at the failures of clients.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// How long the rounds continue after a client was refused.
const REFUSAL_PERIOD: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

type CheckResults = Vec<(NamedAddress, CheckResult)>;

/// Tells a pool's task that requests or sessions have found no server.
#[derive(Default)]
pub(in crate::upstream) struct ClientFailures {
    refusing: Mutex<Vec<SocketAddr>>,
    notify: Notify,
}

impl ClientFailures {
    /// `refused_by` is `None` if there was no endpoint to try, or the connect has timed out.
    #[cold]
    pub(in crate::upstream) fn record(&self, refused_by: Option<SocketAddr>) {
        if let Some(endpoint) = refused_by {
            let mut refusing = lock(&self.refusing);
            if refusing.len() < CHECKS_PER_UPSTREAM_MAX && !refusing.contains(&endpoint) {
                refusing.push(endpoint);
            }
        }
        self.notify.notify_one();
    }

    /// Waits for a failure, and returns the endpoints that have refused connections. Cancel-safe.
    pub(super) async fn next(&self, not_before: Option<Instant>) -> Vec<SocketAddr> {
        if let Some(at) = not_before {
            sleep_until(at).await;
        }
        self.notify.notified().await;
        std::mem::take(&mut lock(&self.refusing))
    }
}

/// Asks a pool's task to check single endpoints now.
#[derive(Default)]
pub(in crate::upstream) struct CheckRequests {
    waiting: Mutex<Vec<CheckRequest>>,
    notify: Notify,
}

pub(super) struct CheckRequest {
    pub(super) address: NamedAddress,
    reply: oneshot::Sender<Result<(), String>>,
}

impl CheckRequests {
    pub(in crate::upstream) async fn send(&self, address: NamedAddress) -> Result<(), String> {
        let (reply, result) = oneshot::channel();
        lock(&self.waiting).push(CheckRequest { address, reply });
        self.notify.notify_one();
        // The task may have ended with its generation.
        let result = timeout(REQUEST_TIMEOUT, result).await.ok().and_then(Result::ok);
        result.unwrap_or_else(|| Err("its health check has no result yet".to_owned()))
    }

    /// Cancel-safe.
    pub(super) async fn next(&self) -> Vec<CheckRequest> {
        self.notify.notified().await;
        std::mem::take(&mut lock(&self.waiting))
    }
}

/// Decides when the next round of extra checks is due.
#[derive(Default)]
pub(super) struct Rounds {
    pub(super) failures_due_at: Option<Instant>,
    refused_at: Option<Instant>,
    stale_since: Option<Instant>,
    last_at: Option<Instant>,
    /// The last endpoint of the previous round, after which the next one of a large pool continues.
    cursor: Option<NamedAddress>,
    running: HashSet<NamedAddress>,
}

impl Rounds {
    pub(super) fn set_stale(&mut self, is_stale: bool, now: Instant) {
        self.stale_since = is_stale.then(|| self.stale_since.unwrap_or(now));
    }

    /// `interval` is that of the regular checks, to which the rounds for stale endpoints slow down.
    pub(super) fn next_at(&self, interval: Duration) -> Option<Instant> {
        let Some(last_at) = self.last_at else { return self.refused_at.or(self.stale_since) };
        let refused = self.refused_at.filter(|at| last_at < *at + REFUSAL_PERIOD).map(|_| ROUND_INTERVAL);
        let stale = self.stale_since.map(|since| ((last_at - since) / 16).max(ROUND_INTERVAL));
        Some(last_at + refused.or(stale).filter(|delay| *delay < interval)?)
    }
}

impl PoolTask {
    pub(super) fn record_client_failures(&mut self, refusing: &[SocketAddr]) {
        let now = Instant::now();
        self.rounds.failures_due_at = Some(now + ROUND_INTERVAL);
        self.report_vacant(None, |one| one.inet().is_some_and(|at| refusing.contains(&at)));
        if self.lacks_healthy_endpoint() {
            self.rounds.refused_at = self.has_health_checks().then_some(now);
        }
        self.targets.iter().for_each(super::Target::request_lookup);
    }

    /// Returns the checks of a round, if one is due.
    pub(super) fn start_round(&mut self) -> Vec<impl Future<Output = (NamedAddress, CheckResult)> + use<>> {
        let mut round = Vec::new();
        if self.rounds.next_at(self.check.interval).is_some_and(|at| at <= Instant::now()) {
            self.rounds.last_at = Some(Instant::now());
            self.rounds.refused_at = self.rounds.refused_at.filter(|_| self.lacks_healthy_endpoint());
            let Rounds { refused_at, cursor, running, .. } = &self.rounds;
            let in_doubt = self.targets.iter().flat_map(|target| &target.addresses).filter(|one| {
                let state = &self.endpoints[&one.address];
                let is_wanted =
                    if state.is_down() { refused_at.is_some() } else { one.is_stale && state.is_usable() };
                is_wanted && !running.contains(&one.address)
            });
            round.extend(in_doubt.map(|one| one.address.clone()));
            round.sort_by(|one, other| {
                (Some(one) <= cursor.as_ref(), one).cmp(&(Some(other) <= cursor.as_ref(), other))
            });
            round.dedup();
            round.truncate(CHECKS_PER_UPSTREAM_MAX - running.len());
            self.rounds.cursor = round.last().cloned().or(self.rounds.cursor.take());
            self.rounds.running.extend(round.iter().cloned());
        }
        round.into_iter().map(|address| self.recheck(&address).map(|result| (address, result))).collect()
    }

    /// A result counts towards `rise`, but not towards `fall`, which would then tolerate much shorter hiccups.
    pub(super) fn record_extra_check(&mut self, address: &NamedAddress, result: CheckResult) -> bool {
        self.rounds.running.remove(address);
        metrics::target_checks(&self.app, result.is_ok()).increment(1);
        if result.as_ref().is_err_and(|error| error.kind == FailureKind::Refused) {
            self.report_vacant(self.check.port, |one| one == address);
        }
        self.endpoints.get(address).is_some_and(EndpointState::is_down)
            && self.record_health(address, result, self.check.rise)
    }

    /// Records the result of a requested check, and returns whether the endpoint has changed.
    pub(super) fn answer(&mut self, request: CheckRequest, result: CheckResult) -> bool {
        let mut has_changed = self.record_extra_check(&request.address, result.clone());
        let set = self.upstream.set.load_full();
        if set.endpoints.iter().any(|one| one.weight == 0 && one.key() == request.address) {
            has_changed |= result.clone().is_err_and(|error| self.mark_down(&request.address, error));
        }
        let is_usable = self.endpoints.get(&request.address).is_some_and(EndpointState::is_usable);
        let recovering = || "it passes its check, but is still down or ejected".to_owned();
        let result = result.map_err(|error| error.reason.to_string());
        drop(request.reply.send(result.and_then(|_| is_usable.then_some(()).ok_or_else(recovering))));
        has_changed
    }

    /// Checks every endpoint that would get the held clients of a paused app, and yields when it began.
    pub(super) fn recheck_usable(&mut self) -> impl Future<Output = (Instant, CheckResults)> + use<> {
        // Held clients need an endpoint as soon as refused ones do.
        self.record_client_failures(&[]);
        let now = Instant::now();
        // A replica may have been promoted during the pause.
        let has_primary = self.config.check.role == Some(ReplicationRole::Primary);
        let usable =
            self.endpoints.iter().filter(|(_, state)| state.is_usable() || has_primary && state.is_down());
        let checks = Vec::from_iter(
            usable.map(|(one, _)| one.clone()).map(|one| self.recheck(&one).map(|result| (one, result))),
        );
        join_all(checks).map(move |results| (now, results))
    }

    /// Returns whether any has passed, and none that has is still down.
    pub(super) fn record_rechecks(&mut self, results: CheckResults) -> bool {
        let passed = results.iter().filter(|(_, result)| result.is_ok());
        let is_up = |(address, _): &(NamedAddress, _)| {
            !self.endpoints.get(address).is_some_and(EndpointState::is_down)
        };
        let has_passed = passed.map(is_up).min() == Some(true);
        for (address, result) in results {
            match result {
                Err(error) => _ = self.mark_down(&address, error),
                Ok(_) if self.endpoints.get(&address).is_some_and(EndpointState::is_down) => {
                    self.record_extra_check(&address, result);
                }
                Ok(_) => {}
            }
        }
        has_passed
    }

    /// `fall` is for hiccups of a server in use. One that was drained or paused has probably been restarted.
    fn mark_down(&mut self, address: &NamedAddress, error: CheckError) -> bool {
        let Some(state) = self.endpoints.get_mut(address).filter(|state| state.is_usable()) else {
            return false;
        };
        // A pool that leaves its checks to another would not learn that they pass.
        state.subscription = None;
        self.record_health(address, Err(error), 1)
    }

    /// Reports the endpoints that are vacant to their life cycle, which may take them from all pools that use or
    /// check the port that was tried. That is `port`, or else the endpoint's own.
    pub(super) fn report_vacant(&self, port: Option<u16>, is_vacant: impl Fn(&NamedAddress) -> bool) {
        for target in &self.targets {
            let Some((publisher, _)) = &target.source else { continue };
            let vacant = target.addresses.iter().filter(|one| is_vacant(&one.address));
            for at in vacant.filter_map(|one| one.address.inet()) {
                publisher.report(Report::Vacant(with_port(at, port)));
            }
        }
    }

    fn lacks_healthy_endpoint(&self) -> bool {
        self.published.as_ref().is_some_and(|selection| selection.chosen.is_empty() || selection.is_panic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of all rounds, in milliseconds.
    fn times(mut rounds: Rounds, start: Instant, interval: Duration) -> Vec<u128> {
        let next = || {
            rounds.last_at = Some(rounds.next_at(interval)?);
            Some((rounds.last_at? - start).as_millis())
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn rounds_are_bounded_in_rate_and_in_time() {
        let (now, interval) = (Instant::now(), Duration::from_secs(5));
        assert_eq!(times(Rounds::default(), now, interval), []);
        let refused = || Rounds { refused_at: Some(now), ..Rounds::default() };
        assert_eq!(times(refused(), now, interval), Vec::from_iter((0..=10_000).step_by(200)));
        assert_eq!(times(refused(), now, ROUND_INTERVAL), [0]);
        let stale = times(Rounds { stale_since: Some(now), ..Rounds::default() }, now, interval);
        assert_eq!((&stale[..3], stale.len()), (&[0, 200, 400][..], 71));
    }
}
