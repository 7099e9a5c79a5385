//! The life cycle of a target's addresses, which is the same for DNS and for every discovery source. A source only
//! reports what it has found, or that it has failed; [`LifeCycle`], which is pure, decides what is in use.
//!
//! An address is *stale* while its source cannot confirm it. It stays in use, but only for as long as its server does:
//! once nothing listens there, the next server at that address may be another one. A source that hangs reports
//! its failure late, so such a vacancy also makes the source show that it still responds.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_spec::Family;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{Resolution, resolve::ResolvedAddress};
use crate::limit::lock;

/// How long the addresses of a name that no longer exists stay in use, as with HAProxy's `hold nx`.
pub(super) const ABSENT_HOLD: Duration = Duration::from_secs(30);

/// How long a source has to respond after a vacancy, before the vacant addresses are withdrawn.
pub(super) const OVERDUE_AFTER: Duration = Duration::from_secs(2);

/// The zone of each discovered endpoint that has one.
pub(super) type Zones = HashMap<SocketAddr, String>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Answer {
    /// In the order of the source.
    pub(super) addresses: Arc<[ResolvedAddress]>,
    pub(super) zones: Arc<Zones>,
}

pub(super) enum Report {
    /// `keep_for` limits how long the answer is used without another one.
    Found {
        answer: Answer,
        problem: Option<String>,
        keep_for: Option<Duration>,
    },
    /// The answer from before a restart. It is used once the source has failed.
    Stored {
        answer: Answer,
        keep_for: Option<Duration>,
    },
    Failed(String),
    /// DNS says that the name has no addresses. That is an answer, but often one of a registry that is restarting.
    Absent(String),
    /// A problem that does not put the last answer in doubt.
    Warning(String),
    /// A pool has found no server at this endpoint, or at this port of its health check.
    Vacant(SocketAddr),
    /// The source has responded after a vacancy, so it would have reported a change.
    Responsive,
    /// It has not, within [`OVERDUE_AFTER`].
    Overdue,
}

/// What the pools of a target know about its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NameState {
    pub(super) resolution: Resolution,
    pub(super) answer: Answer,
    /// Stale endpoints that were vacant, and are not used until the source lists them again.
    pub(super) withdrawn: BTreeSet<SocketAddr>,
}

pub(super) struct LifeCycle {
    family: Family,
    state: NameState,
    expires_at: Option<Instant>,
    /// Confirmed endpoints that have been vacant since the source last responded.
    vacant: BTreeSet<SocketAddr>,
    /// Whether those count as withdrawn.
    is_overdue: bool,
}

impl LifeCycle {
    pub(super) fn new(family: Family) -> Self {
        let state = NameState {
            resolution: Resolution::Pending,
            answer: Answer::default(),
            withdrawn: BTreeSet::new(),
        };
        Self { family, state, expires_at: None, vacant: BTreeSet::new(), is_overdue: false }
    }

    pub(super) fn apply(&mut self, report: Report, now: Instant) {
        let state = &mut self.state;
        if matches!(report, Report::Found { .. } | Report::Failed(_) | Report::Responsive) {
            let vacant = std::mem::take(&mut self.vacant);
            if std::mem::take(&mut self.is_overdue) {
                // Those that the report leaves confirmed are dropped again below.
                state.withdrawn.extend(vacant);
            }
        }
        match report {
            Report::Found { answer, mut problem, keep_for } => {
                state.answer = answer.of_family(self.family);
                if state.answer.addresses.is_empty() && !answer.addresses.is_empty() {
                    let family = if self.family == Family::V4 { "IPv4" } else { "IPv6" };
                    problem =
                        Some(format!("no endpoint has an {family} address, which `resolve.family` requires"));
                }
                state.resolution = problem.map_or(Resolution::Resolved, Resolution::Failed);
                self.expires_at = keep_for.and_then(|time| now.checked_add(time));
            }
            Report::Stored { answer, keep_for } => {
                state.answer = answer.of_family(self.family);
                self.expires_at = keep_for.and_then(|time| now.checked_add(time));
            }
            Report::Failed(reason) => {
                let is_expired = self.expires_at.take_if(|at| now >= *at).is_some();
                state.answer = if is_expired { Answer::default() } else { state.answer.to_stale() };
                state.resolution = Resolution::Failed(reason);
            }
            Report::Absent(reason) => {
                self.expires_at = self.expires_at.map(|at| at.min(now + ABSENT_HOLD));
                return self.apply(Report::Failed(reason), now);
            }
            Report::Warning(reason) => state.resolution = Resolution::Failed(reason),
            Report::Vacant(endpoint) => {
                state.withdrawn.insert(endpoint);
                if state.answer.addresses.iter().any(|one| !one.is_stale && one.ip == endpoint.ip()) {
                    self.vacant.insert(endpoint);
                }
            }
            Report::Responsive => {}
            Report::Overdue => self.is_overdue = !self.vacant.is_empty(),
        }
        let addresses = &state.answer.addresses;
        state
            .withdrawn
            .retain(|endpoint| addresses.iter().any(|one| one.is_stale && one.ip == endpoint.ip()));
    }

    pub(super) fn state(&self) -> NameState {
        match self.state.resolution {
            Resolution::Pending => Self::new(self.family).state,
            Resolution::Resolved | Resolution::Failed(_) if self.is_overdue => NameState {
                resolution: Resolution::Failed("the source does not respond".to_owned()),
                answer: self.state.answer.to_stale(),
                withdrawn: &self.state.withdrawn | &self.vacant,
            },
            Resolution::Resolved | Resolution::Failed(_) => self.state.clone(),
        }
    }

    /// How long the addresses may still be used without a new answer; `None` = without a limit.
    pub(super) fn time_left(&self, now: Instant) -> Option<Duration> {
        Some(self.expires_at? - now)
    }
}

impl Answer {
    pub(super) fn to_stale(&self) -> Self {
        let addresses = self.addresses.iter().map(|one| ResolvedAddress { is_stale: true, ..*one });
        Self { addresses: addresses.collect(), zones: self.zones.clone() }
    }

    fn of_family(&self, family: Family) -> Self {
        let is_wanted =
            |one: &&ResolvedAddress| family == Family::Any || one.ip.is_ipv6() == (family == Family::V6);
        Self {
            addresses: self.addresses.iter().filter(is_wanted).copied().collect(),
            zones: self.zones.clone(),
        }
    }
}

/// Passes the reports on one target through its life cycle, and the result to the pools that use the target.
pub(super) struct Publisher {
    cycle: Mutex<LifeCycle>,
    pub(super) sender: watch::Sender<NameState>,
    /// For the task that stores the state. A receiver would count as a pool.
    pub(super) changed: Notify,
    /// Notified when a client or a health check finds no server.
    pub(super) wanted: Notify,
    vacated: Notify,
    /// The name from the DNS search list that resolved last.
    pub(super) full_name: Mutex<Option<String>>,
}

impl Publisher {
    pub(super) fn new(family: Family) -> Self {
        let cycle = LifeCycle::new(family);
        let sender = watch::Sender::new(cycle.state());
        Self {
            cycle: Mutex::new(cycle),
            sender,
            changed: Notify::new(),
            wanted: Notify::new(),
            vacated: Notify::new(),
            full_name: Mutex::default(),
        }
    }

    pub(super) fn report(&self, report: Report) {
        let mut cycle = lock(&self.cycle);
        cycle.apply(report, Instant::now());
        if !cycle.vacant.is_empty() {
            self.vacated.notify_one();
        }
        let state = cycle.state();
        if *self.sender.borrow() != state {
            self.sender.send_replace(state);
            self.changed.notify_one();
        }
    }

    /// Waits until an endpoint has been vacant since the source last responded. Cancel-safe.
    pub(super) async fn vacancy(&self) {
        while lock(&self.cycle).vacant.is_empty() {
            self.vacated.notified().await;
        }
    }

    /// The first of the addresses that would stay in use if the source failed now.
    pub(super) fn first_address(&self) -> Option<ResolvedAddress> {
        lock(&self.cycle).state.answer.addresses.first().copied()
    }

    pub(super) fn time_left(&self) -> Option<Duration> {
        lock(&self.cycle).time_left(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    /// Applies one step a second, and describes the result. `?` marks a stale address, and `!` a withdrawn one.
    fn after(family: Family, steps: &str) -> String {
        let (mut cycle, start) = (LifeCycle::new(family), Instant::now());
        for (second, step) in (0..).zip(steps.split(", ")) {
            let (kind, rest) = step.split_once(' ').unwrap_or((step, ""));
            let ips = rest.split_whitespace().map(|ip| ip.parse::<IpAddr>().unwrap());
            let answer = Answer { addresses: ips.clone().map(Into::into).collect(), ..Answer::default() };
            let keep_for = Some(Duration::from_secs(5));
            let report = match kind {
                "found" => Report::Found { answer, problem: None, keep_for },
                "outdated" => {
                    Report::Found { answer: answer.to_stale(), problem: Some("old".into()), keep_for }
                }
                "stored" => Report::Stored { answer, keep_for },
                "failed" => Report::Failed("away".into()),
                "warning" => Report::Warning("polling".into()),
                "responsive" => Report::Responsive,
                "overdue" => Report::Overdue,
                _ => Report::Vacant((ips.clone().next().unwrap(), 80).into()),
            };
            cycle.apply(report, start + Duration::from_secs(second));
        }
        let NameState { resolution, answer, withdrawn } = cycle.state();
        let describe = |one: &ResolvedAddress| {
            let mark = if one.is_stale { "?" } else { "" };
            format!(" {}{}", one.ip, if withdrawn.contains(&(one.ip, 80).into()) { "!" } else { mark })
        };
        format!("{resolution:?}{}", answer.addresses.iter().map(describe).collect::<String>())
    }

    #[test]
    fn addresses_outlast_their_source_but_not_their_server() {
        for (steps, expected) in [
            ("found ::1 ::2, failed", r#"Failed("away") ::1? ::2?"#),
            ("found ::1, found", "Resolved"),
            ("found ::1 ::2, failed, vacant ::1, failed", r#"Failed("away") ::1! ::2?"#),
            ("found ::1, failed, vacant ::1, found ::1, failed", r#"Failed("away") ::1?"#),
            ("found ::1, failed, vacant ::1, outdated ::1", r#"Failed("old") ::1!"#),
            ("found ::1, vacant ::1, failed", r#"Failed("away") ::1?"#),
            ("found ::1, warning, vacant ::1", r#"Failed("polling") ::1"#),
            ("found ::1, failed, failed, failed, failed, failed", r#"Failed("away")"#),
            ("found ::1 ::2, vacant ::1, overdue", r#"Failed("the source does not respond") ::1! ::2?"#),
            ("found ::1 ::2, vacant ::1, overdue, vacant ::2, failed", r#"Failed("away") ::1! ::2!"#),
            ("found ::1, vacant ::1, overdue, responsive, failed", r#"Failed("away") ::1?"#),
            ("found ::1, vacant ::1, overdue, found ::1", "Resolved ::1"),
            ("found ::1, vacant ::1, responsive, overdue", "Resolved ::1"),
            ("stored ::1", "Pending"),
            ("stored ::1, failed", r#"Failed("away") ::1?"#),
            ("stored ::1, found ::2", "Resolved ::2"),
            ("stored ::1, failed, failed, failed, failed, failed", r#"Failed("away")"#),
        ] {
            assert_eq!(after(Family::Any, steps), expected, "{steps}");
        }
    }

    #[test]
    fn in_any_order_of_events_an_address_that_is_vacant_in_an_outage_stays_unused_until_the_source_returns() {
        let events = ["found ::1", "failed", "vacant ::1", "overdue", "responsive", "warning"];
        for number in 0..6_usize.pow(4) {
            let steps = [1, 6, 36, 216].map(|digit| events[number / digit % 6]);
            let (mut is_down, mut is_overdue, mut was_vacant, mut is_lost) = (false, false, false, false);
            for step in steps {
                match step {
                    "found ::1" => (is_down, is_overdue, was_vacant, is_lost) = (false, false, false, false),
                    "failed" => (is_down, is_overdue, was_vacant) = (true, false, false),
                    "responsive" => (is_overdue, was_vacant, is_lost) = (false, false, is_lost && is_down),
                    "overdue" => is_overdue = was_vacant,
                    "vacant ::1" => was_vacant = true,
                    _ => {}
                }
                is_lost |= was_vacant && (is_down || is_overdue);
            }
            let state = after(Family::Any, &format!("found ::1, {}", steps.join(", ")));
            assert_eq!(state.ends_with('!'), is_lost, "{steps:?}: {state}");
        }
    }

    #[test]
    fn the_family_applies_to_every_answer() {
        assert_eq!(after(Family::V4, "found ::1 10.0.0.1"), "Resolved 10.0.0.1");
        assert_eq!(after(Family::V6, "stored ::1 10.0.0.1, failed"), r#"Failed("away") ::1?"#);
        assert!(after(Family::V6, "found 10.0.0.1").contains("no endpoint has an IPv6 address"));
    }
}
