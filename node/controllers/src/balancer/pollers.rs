//! Records which load balancers check this node, and how often. Performs no I/O.
//!
//! This serves warnings, and lets the proxy recognize their addresses. It decides nothing about readiness.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};

use super::local::Subject;

/// How long a poller is remembered. It covers the slowest checks that a cloud load balancer has by default.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// Maximum number of pairs of a source address and a subject. Further checks are answered, but not recorded.
const POLLERS_MAX: usize = 65_536;
/// Maximum length of a parameter that is kept for a warning, in characters.
const PARAMETER_CHARS_MAX: usize = 40;

pub struct Pollers {
    delay: Duration,
    pollers: Mutex<BTreeMap<(IpAddr, Subject), Poller>>,
    has_new_agent: Notify,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Check {
    Agent,
    Tcp,
    Http {
        /// A part of the query that `/readyz` does not understand.
        unknown: Option<String>,
    },
}

/// A fault in the settings of a load balancer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckFault {
    /// Two checks, which is the fewest that most balancers need, take longer than `balancer_delay`.
    Slow {
        source: IpAddr,
        interval: Duration,
    },
    UnknownParameter {
        source: IpAddr,
        parameter: String,
    },
}

struct Poller {
    check: Check,
    last_at: Instant,
    /// The last two intervals, newest first.
    intervals: [Duration; 2],
}

impl Check {
    pub fn http(query: &str) -> Self {
        let is_known = |part: &&str| {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            matches!((name, value), ("" | "app" | "port" | "verbose", _) | ("draining", "ok" | "degraded"))
        };
        let unknown = query.split('&').find(|part| !is_known(part));
        Self::Http { unknown: unknown.map(|part| part.chars().take(PARAMETER_CHARS_MAX).collect()) }
    }
}

impl Pollers {
    pub(super) fn new(delay: Duration) -> Self {
        Self { delay, pollers: Mutex::default(), has_new_agent: Notify::new() }
    }

    pub(super) fn record(&self, source: IpAddr, subject: Subject, check: Check, now: Instant) {
        let mut pollers = self.lock();
        let (key, is_full) = ((source.to_canonical(), subject), pollers.len() >= POLLERS_MAX);
        match pollers.get_mut(&key) {
            Some(poller) => {
                let interval = now - poller.last_at;
                *poller = Poller { check, last_at: now, intervals: [interval, poller.intervals[0]] };
            }
            None if is_full => {}
            None => {
                if check == Check::Agent {
                    self.has_new_agent.notify_one();
                }
                pollers.insert(key, Poller { check, last_at: now, intervals: [Duration::ZERO; 2] });
            }
        }
    }

    /// Returns at most one fault of each kind.
    pub fn faults(&self, now: Instant) -> Vec<CheckFault> {
        let pollers = self.current(now);
        let slow = pollers.iter().find_map(|(&(source, _), &Poller { intervals: [last, before], .. })| {
            let is_regular = last.abs_diff(before) < last / 10;
            (is_regular && last * 2 > self.delay).then_some(CheckFault::Slow { source, interval: last })
        });
        let unknown = pollers.iter().find_map(|(&(source, _), poller)| match &poller.check {
            Check::Http { unknown } => {
                Some(CheckFault::UnknownParameter { source, parameter: unknown.clone()? })
            }
            Check::Agent | Check::Tcp => None,
        });
        slow.into_iter().chain(unknown).collect()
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
        pollers.retain(|_, poller| now - poller.last_at <= SILENCE_MAX.max(self.delay));
        pollers
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(IpAddr, Subject), Poller>> {
        self.pollers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));

    #[test]
    fn regular_checks_that_are_too_slow_are_a_fault() {
        // Each character is a second, with a check at `+`.
        for (seconds, slow) in [
            ("+.+.+", None),
            ("+..+..+", Some(3)),
            ("+.........+.........+", Some(10)),
            ("+.....+...........+", None),
        ] {
            let (pollers, mut now) = (Pollers::new(Duration::from_secs(5)), Instant::now());
            for second in seconds.chars() {
                now += Duration::from_secs(1);
                if second == '+' {
                    pollers.record(SOURCE, Subject::Node, Check::Tcp, now);
                }
            }
            let slow =
                slow.map(|secs| CheckFault::Slow { source: SOURCE, interval: Duration::from_secs(secs) });
            assert_eq!(pollers.faults(now).pop(), slow, "{seconds}");
        }
    }

    #[test]
    fn a_mistyped_parameter_is_kept() {
        for (query, unknown) in [
            ("", None),
            ("port=udp:53&app=dns&draining=ok&verbose", None),
            ("prot=443", Some("prot=443")),
            ("port=443&draining=true", Some("draining=true")),
        ] {
            assert_eq!(Check::http(query), Check::Http { unknown: unknown.map(str::to_owned) });
        }
    }
}
