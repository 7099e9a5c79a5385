//! Infers from their health checks whether the load balancers that poll this node have it up. Performs no I/O.
//!
//! Such a balancer need not be known to the fleet. HAProxy states its view in each check if it has `http-check
//! send-state`; for any other, the view follows from the responses that it has received.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};

use super::local::Subject;

/// Number of equal responses in a row after which a balancer is taken to have changed its view. It covers the defaults
/// of HAProxy, Kubernetes and most cloud load balancers.
const THRESHOLD: u32 = 3;
/// How long checks must have continued before they count, so that a script that awaits readiness is no balancer.
const SPAN_MIN: Duration = Duration::from_secs(2);
/// A poller is forgotten after three of its intervals, but within these bounds.
const SILENCE_MIN: Duration = Duration::from_secs(2);
const SILENCE_MAX: Duration = Duration::from_secs(12);
/// Maximum number of pairs of a source address and a subject. Further checks are answered, but not waited for.
const POLLERS_MAX: usize = 65_536;

#[derive(Default)]
pub struct Pollers {
    pollers: Mutex<BTreeMap<(IpAddr, Subject), Poller>>,
    has_new_agent: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// An HAProxy agent check, whose response takes effect at once.
    Agent,
    /// A request for `/readyz`, with the balancer's own view if it has sent one.
    Http { is_up: Option<bool> },
}

struct Poller {
    check: Check,
    first_at: Instant,
    last_at: Instant,
    interval: Duration,
    /// The last response, how often it was given in a row, and since when.
    is_ready: bool,
    streak: u32,
    streak_since: Instant,
}

impl Check {
    /// Reads the header `X-Haproxy-Server-State`, such as `UP 1/2; address=10.0.0.11; …`.
    pub fn http(server_state: Option<&str>) -> Self {
        Self::Http { is_up: server_state.map(|state| state.starts_with("UP")) }
    }
}

impl Pollers {
    pub fn record(&self, source: IpAddr, subject: Subject, check: Check, is_ready: bool, now: Instant) {
        let mut pollers = self.lock();
        let key = (source.to_canonical(), subject);
        let is_full = pollers.len() >= POLLERS_MAX;
        match pollers.get_mut(&key) {
            Some(poller) if now - poller.last_at <= SILENCE_MAX => poller.record(check, is_ready, now),
            None if is_full => {}
            Some(_) | None => {
                pollers.insert(key, Poller::new(check, is_ready, now));
                if check == Check::Agent {
                    self.has_new_agent.notify_one();
                }
            }
        }
    }

    /// Returns a balancer that may still send this node new sessions, and what it checks.
    pub fn any_up(&self, now: Instant) -> Option<(IpAddr, Subject)> {
        let pollers = self.current(now);
        let found = pollers.iter().find(|(_, poller)| poller.is_active(now) && poller.may_be_up());
        found.map(|(key, _)| key.clone())
    }

    /// Returns the subjects that some balancer checks and is not known to have up.
    pub(super) fn not_up(&self, now: Instant) -> BTreeSet<Subject> {
        let pollers = self.current(now);
        let not_up = pollers.iter().filter(|(_, poller)| poller.is_active(now) && !poller.is_up());
        not_up.map(|((_, subject), _)| subject.clone()).collect()
    }

    pub(super) fn agent_check_sources(&self, now: Instant) -> BTreeSet<IpAddr> {
        let pollers = self.current(now);
        let agents = pollers.iter().filter(|(_, poller)| poller.check == Check::Agent);
        agents.map(|((source, _), _)| *source).collect()
    }

    pub(super) async fn new_agent_check_source(&self) {
        self.has_new_agent.notified().await;
    }

    fn current(&self, now: Instant) -> MutexGuard<'_, BTreeMap<(IpAddr, Subject), Poller>> {
        let mut pollers = self.lock();
        pollers.retain(|_, poller| now - poller.last_at <= SILENCE_MAX);
        pollers
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(IpAddr, Subject), Poller>> {
        self.pollers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Poller {
    fn new(check: Check, is_ready: bool, now: Instant) -> Self {
        Self {
            check,
            first_at: now,
            last_at: now,
            interval: SILENCE_MAX,
            is_ready,
            streak: 1,
            streak_since: now,
        }
    }

    fn record(&mut self, check: Check, is_ready: bool, now: Instant) {
        if is_ready != self.is_ready {
            (self.is_ready, self.streak, self.streak_since) = (is_ready, 0, now);
        }
        self.streak = self.streak.saturating_add(1);
        (self.check, self.interval, self.last_at) = (check, now - self.last_at, now);
    }

    fn is_active(&self, now: Instant) -> bool {
        let is_balancer = match self.check {
            Check::Agent | Check::Http { is_up: Some(_) } => true,
            Check::Http { is_up: None } => self.last_at - self.first_at >= SPAN_MIN,
        };
        is_balancer && now - self.last_at <= (self.interval * 3).max(SILENCE_MIN)
    }

    fn may_be_up(&self) -> bool {
        self.is_ready
            || match self.check {
                Check::Agent => false,
                Check::Http { is_up } => is_up.unwrap_or(self.streak < THRESHOLD),
            }
    }

    fn is_up(&self) -> bool {
        self.is_ready
            && match self.check {
                Check::Http { is_up: Some(is_up) } => is_up,
                // Beside an agent check there is usually a health check that has to pass too.
                Check::Agent | Check::Http { is_up: None } => {
                    self.streak >= THRESHOLD && self.last_at - self.streak_since >= SPAN_MIN
                }
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays one check per second: `+` and `-` are the responses, and `.` is a second without a check. Returns whether
    /// the balancer may have the node up, and whether it is known to check it without having it up.
    fn after(check: Check, responses: &str) -> (bool, bool) {
        let (pollers, mut now) = (Pollers::default(), Instant::now());
        for response in responses.chars() {
            now += Duration::from_secs(1);
            if response != '.' {
                pollers.record([10, 0, 0, 9].into(), Subject::Node, check, response == '+', now);
            }
        }
        (pollers.any_up(now).is_some(), !pollers.not_up(now).is_empty())
    }

    #[test]
    fn the_view_of_a_balancer_follows_from_its_checks() {
        let [silent, up, down] =
            [None, Some("UP 1/2; name=web/n1"), Some("DOWN 1/2; name=web/n1")].map(Check::http);
        for (check, responses, expected) in [
            (silent, "+", (false, false)),
            (silent, "+++", (true, false)),
            (silent, "--++", (true, true)),
            (silent, "--+++", (true, false)),
            (silent, "+++--", (true, true)),
            (silent, "+++---", (false, true)),
            (silent, "+++....", (false, false)),
            (up, "+", (true, false)),
            (up, "+++-----", (true, true)),
            (down, "+++++", (true, true)),
            (down, "+-", (false, true)),
            (Check::Agent, "+", (true, true)),
            (Check::Agent, "+++-", (false, true)),
        ] {
            assert_eq!(after(check, responses), expected, "{check:?} {responses}");
        }
    }

    #[test]
    fn a_node_may_be_up_until_the_last_balancer_has_received_the_drain() {
        let (pollers, now) = (Pollers::default(), Instant::now());
        let [first, second] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        let record = |source, is_ready| pollers.record(source, Subject::Node, Check::Agent, is_ready, now);
        record(first, true);
        record(second, true);
        record(first, false);
        assert_eq!(pollers.any_up(now), Some((second, Subject::Node)));
        assert_eq!(
            pollers.any_up(now + SILENCE_MAX * 2),
            None,
            "a balancer that has ended is not waited for"
        );
    }
}
