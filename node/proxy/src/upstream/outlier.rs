//! Outlier detection: decides when an endpoint is ejected after failed sessions and requests, and for how long. Pure.

use std::time::Duration;

use flotilla_net::metrics::Outcome;
use flotilla_spec::Outlier;
use tokio::time::Instant;

/// Maximum ejection time, however often the endpoint was ejected before.
const EJECTION_MAX: Duration = Duration::from_secs(300);

/// The ejection state of an endpoint: whether it is ejected, and how many consecutive ejections it has had.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ejection {
    until: Option<Instant>,
    count: u32,
    restored_at: Option<Instant>,
}

impl Ejection {
    pub(super) fn is_ejected(&self) -> bool {
        self.until.is_some()
    }

    pub(super) fn until(&self) -> Option<Instant> {
        self.until
    }

    /// Ejects the endpoint for the base ejection time multiplied by its ejection count. The count decreases by one for
    /// each base ejection time that the endpoint has been in service since its last ejection ended.
    pub(super) fn eject(&mut self, config: &Outlier, now: Instant) {
        let served = self.restored_at.map_or(Duration::ZERO, |since| now - since);
        let decay = served.as_millis() / config.ejection.as_millis().max(1);
        let before = self.count.saturating_sub(u32::try_from(decay).unwrap_or(u32::MAX));
        self.count = before.saturating_add(1);
        let longest = EJECTION_MAX.max(config.ejection);
        self.until = Some(now + config.ejection.saturating_mul(self.count).min(longest));
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.until = self.until.and(Some(now));
    }

    /// Ends the endpoint's ejection by outlier detection if it has expired. Returns whether this call restored the
    /// endpoint.
    pub(super) fn restore_if_expired(&mut self, now: Instant) -> bool {
        let is_expired = self.until.is_some_and(|until| until <= now);
        if is_expired {
            self.until = None;
            self.restored_at = Some(now);
        }
        is_expired
    }
}

/// Whether outlier detection may eject one more of a pool's `total` endpoints when `ejected` are already ejected. It
/// never ejects more than the configured percentage, nor the last endpoint.
pub(super) fn may_eject(ejected: usize, total: usize, config: &Outlier) -> bool {
    ejected + 1 < total && (ejected + 1) * 100 <= total * config.max_ejected as usize
}

/// Classifies a response. A status says nothing about the endpoint's other requests, unless the spec lists it.
#[inline]
pub(super) fn outcome_of(status: u16, grpc_status: Option<u32>, config: &Outlier) -> Outcome {
    match grpc_status.and_then(http_status).unwrap_or(status) {
        ..400 => Outcome::Success,
        status if config.status.iter().any(|(from, to)| (*from..=*to).contains(&status)) => Outcome::Failed,
        500.. => Outcome::Error,
        _ => Outcome::Success,
    }
}

/// Maps a gRPC error as google/rpc/code.proto does.
fn http_status(grpc_status: u32) -> Option<u16> {
    const BY_CODE: [u16; 16] =
        [499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
    BY_CODE.get(grpc_status.checked_sub(1)? as usize).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ejection_time_grows_up_to_a_limit_and_decays_while_the_endpoint_is_healthy() {
        let config = Outlier { ejection: Duration::from_secs(30), ..Outlier::default() };
        let start = Instant::now();
        let mut ejection = Ejection::default();
        let mut now = start;
        // Seconds that the endpoint serves before it fails again, and seconds that it is then ejected for.
        for (served, out) in [(0, 30), (1, 60), (29, 90), (30, 90), (65, 60), (1, 90), (1000, 30)] {
            now += Duration::from_secs(served);
            ejection.eject(&config, now);
            assert_eq!(ejection.until(), Some(now + Duration::from_secs(out)), "after {served} s");
            assert!(
                !ejection.restore_if_expired(now + Duration::from_secs(out - 1)) && ejection.is_ejected()
            );
            now += Duration::from_secs(out);
            assert!(ejection.restore_if_expired(now) && !ejection.is_ejected());
        }
        for _ in 0..20 {
            ejection.eject(&config, now);
            now = ejection.until().unwrap();
            ejection.restore_if_expired(now);
        }
        ejection.eject(&config, now);
        assert_eq!(ejection.until(), Some(now + Duration::from_secs(300)));
    }

    #[test]
    fn at_most_max_ejected_percent_are_ejected_and_never_all() {
        for (max_ejected, all, expected) in [
            (50, 1, 0),
            (50, 2, 1),
            (50, 3, 1),
            (50, 4, 2),
            (50, 10, 5),
            (10, 9, 0),
            (10, 10, 1),
            (100, 3, 2),
            (0, 9, 0),
        ] {
            let config = Outlier { max_ejected, ..Outlier::default() };
            let out = (0..all).take_while(|&out| may_eject(out, all, &config)).count();
            assert_eq!(out, expected, "{max_ejected} % of {all}");
        }
    }

    #[test]
    fn only_a_listed_status_is_a_failure() {
        use Outcome::{Error, Failed, Success};
        let listed = Outlier { status: vec![(429, 429), (502, 504)], ..Outlier::default() };
        for (status, grpc_status, expected) in [
            (200, None, [Success, Success]),
            (404, None, [Success, Success]),
            (429, None, [Success, Failed]),
            (500, None, [Error, Error]),
            (503, None, [Error, Failed]),
            (503, Some(0), [Error, Failed]),
            (200, Some(8), [Success, Failed]),
            (200, Some(14), [Error, Failed]),
            (200, Some(17), [Success, Success]),
        ] {
            let outcomes = [&Outlier::default(), &listed].map(|it| outcome_of(status, grpc_status, it));
            assert_eq!(outcomes, expected, "{status} {grpc_status:?}");
        }
        assert!(
            (0..20).all(|code| (http_status(code) >= Some(500)) == crate::access_log::is_grpc_error(code))
        );
    }

    #[test]
    fn an_ejection_ends_on_time() {
        for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            let (mut ejection, start) = (Ejection::default(), Instant::now());
            ejection.eject(&Outlier { ejection: setting, ..Outlier::default() }, start);
            let restored = [setting - Duration::from_nanos(1), setting]
                .map(|age| ejection.restore_if_expired(start + age));
            assert_eq!(restored, [false, true], "{setting:?}");
        }
    }
}
