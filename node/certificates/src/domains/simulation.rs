//! Runs the schedule, the ledger and the real state machine for months, against a model of a CA with Let's Encrypt's
//! limits. No domain that the CA can validate may expire while the CA works, whatever its DNS records are.
//!
//! `DOMAINS=100000 ORDERS=300 DAYS=120` runs it at full size, and `SEED` chooses the elections.

#![allow(clippy::print_stderr, reason = "the seed and the totals")]

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_api::{health::Severity, state::DomainState};
use flotilla_node_core::testing::app;
use flotilla_raft_store::{
    Authority, Blob, Change, Command, DomainCertificate, DomainChange, Fleet, IssuanceChange, Issuer,
    IssuerChain, RenewalWindow, Timestamp,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    Policy, Progress,
    dns::Finding,
    schedule::{Job, Schedule},
    state_of,
    status::Survey,
};
use crate::{
    acme::{Cause, Failure},
    budget::{Attempt, Ledger, Ticket},
    desired::tests::add_app,
    later,
    plan::{self, ClockReadings},
};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const LIFETIME: u64 = 45 * DAY;
const STEP: u64 = 10 * MINUTE;
const DIRECTORIES: [&str; 2] = ["https://one.example/dir", "https://two.example/dir"];

#[derive(Clone, Copy)]
struct Scenario {
    has_windows: bool,
    /// Whether `max_orders` states the CA's limit.
    is_declared: bool,
    has_fallback: bool,
    /// The days on which the first CA is down.
    outage: (u64, u64),
}

struct World {
    scenario: Scenario,
    fleet: Arc<Fleet>,
    now: u64,
    /// The CAs' own token buckets, and the time in which each gains a token.
    full_at: [u64; 2],
    interval: u64,
    moved_away: BTreeSet<Arc<str>>,
    /// Their records differ too, but the CDN passes challenges on.
    behind_cdn: BTreeSet<Arc<str>>,
    issued: [u64; 2],
    rate_limited: u64,
    polls: u64,
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

impl World {
    fn new(scenario: Scenario, limit: u64) -> Self {
        let mut fleet = Fleet::default();
        fleet.cluster.id.0 = "simulated".to_owned();
        for name in ["import", "signups"] {
            let hosts = format!("hosts = ['{name}.example']\ntls.acme = true\ndomains = {{}}");
            add_app(
                &mut fleet,
                &format!("[[app]]\nname = '{name}'\nlisten = ['https:443']\ntargets = ['a:1']\n{hosts}"),
            );
        }
        let mut text = format!("directory = '{}'\nterms_agreed = true\n", DIRECTORIES[0]);
        text.extend(scenario.is_declared.then(|| format!("max_orders = {limit}\n")));
        text.extend(
            scenario
                .has_fallback
                .then(|| format!("fallback = {{ directory = '{}', max_orders = {limit} }}", DIRECTORIES[1])),
        );
        fleet.issuer =
            Some(Arc::new(Issuer { settings: toml::from_str(&text).unwrap(), account: Blob::default() }));
        let (fleet, interval, moved_away) = (Arc::new(fleet), 3 * HOUR / limit, BTreeSet::new());
        Self {
            scenario,
            fleet,
            now: 0,
            full_at: [0; 2],
            interval,
            moved_away,
            behind_cdn: BTreeSet::new(),
            issued: [0; 2],
            rate_limited: 0,
            polls: 0,
        }
    }

    fn apply(&mut self, change: impl Into<Change>) {
        let (index, command) = (
            self.fleet.index + 1,
            Command { request: None, time: Timestamp(self.now), change: change.into() },
        );
        Arc::make_mut(&mut self.fleet).apply(index, &command).unwrap();
    }

    fn add(&mut self, name: &str, hosts: Vec<String>) {
        self.apply(DomainChange::Add {
            app: app(name),
            hosts,
            moved_from: BTreeSet::new(),
            is_on_demand: false,
        });
    }

    fn check_dns(&mut self, host: &str) -> bool {
        let finding = match self.moved_away.contains(host) || self.behind_cdn.contains(host) {
            true => Finding::Differs("A 192.0.2.1".to_owned()),
            // Our resolver fails for a whole day of each week.
            false if self.now / DAY % 7 == 5 => Finding::Unknown("timed out".to_owned()),
            false => Finding::Matches,
        };
        let domain = self.fleet.domains.get(host).unwrap();
        let (may_order, change) =
            finding.apply_to(host, domain, &Policy::of(&self.fleet, &domain.app).unwrap());
        change.into_iter().for_each(|change| self.apply(change));
        may_order
    }

    fn is_down(&self, authority: Authority) -> bool {
        authority == Authority::First
            && (self.scenario.outage.0..self.scenario.outage.1).contains(&(self.now / DAY))
    }

    fn order(&mut self, host: &str, Ticket { authority, .. }: Ticket) -> Attempt {
        if !self.check_dns(host) {
            return Attempt::Skipped;
        }
        let (domain, now, ca) = (self.fleet.domains.get(host).unwrap().clone(), self.now, authority as usize);
        let window = domain
            .certificate
            .as_ref()
            .filter(|it| it.issuer.directory.as_deref() == Some(DIRECTORIES[ca]))
            .and_then(|it| it.renewal);
        let is_exempt = window.is_some_and(|window| window.start.0 <= now);
        let mut is_created = false;
        let full_at = self.full_at[ca].max(now) + self.interval;
        let failure = if self.is_down(authority) {
            Failure::new(Cause::Temporary, "connection refused")
        } else if !is_exempt && full_at > now + 3 * HOUR {
            self.rate_limited += 1;
            let retry_after = Some(Duration::from_millis(full_at - now - 3 * HOUR));
            Failure {
                cause: Cause::RateLimited,
                message: "too many new orders from this account".to_owned(),
                detail: String::new(),
                retry_after,
            }
        } else {
            self.full_at[ca] = if is_exempt { self.full_at[ca] } else { full_at };
            if !self.moved_away.contains(host) {
                self.issue(host, ca);
                return Attempt::Ordered;
            }
            is_created = true;
            Failure::new(Cause::Rejected, "invalid response")
        };
        let (order, one_of_two) =
            (domain.order.clone().unwrap_or_default(), self.scenario.has_fallback.then_some(authority));
        let retry = plan::retry_refused(&failure, &order, true, one_of_two);
        let (host, problem, not_before) =
            (host.to_owned(), failure.message.clone(), later(Timestamp(now), retry.after));
        self.apply(DomainChange::FailOrder { host, problem, not_before, ends: retry.ends_order });
        if is_created { Attempt::Interrupted(failure) } else { Attempt::Refused(failure) }
    }

    fn issue(&mut self, host: &str, ca: usize) {
        let at = |offset| Timestamp(self.now + offset);
        let window = RenewalWindow { start: at(29 * DAY), end: at(31 * DAY), poll_interval_ms: 6 * HOUR };
        let certificate = DomainCertificate {
            leaf: String::new(),
            issuer: Arc::new(IssuerChain { directory: Some(DIRECTORIES[ca].to_owned()), pem: String::new() }),
            key: Blob::default(),
            not_before: at(0),
            not_after: at(LIFETIME),
            renewal: self.scenario.has_windows.then_some(window),
            since: at(0),
            early_renewals: 0,
        };
        self.issued[ca] += 1;
        self.apply(DomainChange::Issue { certificates: vec![(host.to_owned(), certificate)] });
    }

    /// Runs one job at a time until none is due.
    fn work(&mut self, schedule: &mut Schedule, ledger: &mut Ledger) {
        let now = ClockReadings { fleet: Timestamp(self.now), wall: Timestamp(self.now) };
        ledger.update(self.fleet.issuer.as_ref().map(|issuer| &issuer.settings), now.fleet);
        loop {
            schedule.update(&self.fleet, now);
            let mut jobs = schedule.take_upkeep(ledger, now);
            if jobs.is_empty() {
                jobs.extend(
                    schedule
                        .take_renewal(ledger, now.fleet)
                        .or_else(|| schedule.take_new_order(ledger, now.fleet)),
                );
            }
            if jobs.is_empty() {
                break;
            }
            for job in jobs {
                match &job {
                    Job::CheckDns(host) => drop(self.check_dns(host)),
                    Job::PollWindow(_) => self.polls += 1,
                    Job::Order(host, ticket) => {
                        ledger.settle(*ticket, host, &self.order(host, *ticket), true, now.fleet)
                    }
                    Job::Sign(_) | Job::Remove(_) => panic!("{job:?}"),
                }
                schedule.finish(&job);
            }
        }
        if ledger.budgets != self.fleet.issuance.budgets {
            self.apply(Change::Issuance(IssuanceChange::Budgets(ledger.budgets.clone())));
        }
    }

    fn state(&self, host: &str) -> DomainState {
        let domain = self.fleet.domains.get(host).unwrap();
        state_of(domain, Policy::of(&self.fleet, &domain.app).as_ref(), Timestamp(self.now))
    }
}

/// Imports as many domains as the CA allows in about 40 days, while other customers sign up and some move away.
fn run(scenario: Scenario) -> World {
    let (seed, limit) = (setting("SEED", rand::random()), setting("ORDERS", 1));
    eprintln!("SEED={seed}");
    let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::new(scenario, limit));
    let count = setting("DOMAINS", if scenario.has_windows { 300 } else { 160 });
    world.add("import", (0..count).map(|number| format!("www.customer-{number}.test")).collect());
    let (mut schedule, mut ledger) = (Schedule::default(), Ledger::new(Default::default()));
    while world.now < setting("DAYS", 130) * DAY {
        let (day, is_midnight) = (world.now / DAY, world.now.is_multiple_of(DAY));
        if is_midnight && day % 7 == 1 {
            world.add("signups", vec![format!("signup-{day}.test")]);
        }
        // Each costs a few dozen orders, of the eight that the CA allows in a day.
        if is_midnight && day % 35 == 1 {
            world.moved_away.insert(format!("www.customer-{day}.test").into());
        }
        if is_midnight && day % 7 == 3 && day > 7 {
            let active = world.fleet.domains.iter().filter(|(_, domain)| domain.certificate.is_some());
            let host = active.map(|(host, _)| host.clone()).nth(usize::try_from(day / 7).unwrap());
            world.behind_cdn.extend(host);
        }
        if is_midnight && day == 2 {
            assert_eq!(world.state("signup-1.test"), DomainState::Active, "it waited behind the import");
        }
        let (is_election, polls) = (random.random_ratio(1, 1_000), world.polls);
        if is_election {
            (schedule, ledger) = (Schedule::default(), Ledger::new(world.fleet.issuance.budgets.clone()));
        }
        world.work(&mut schedule, &mut ledger);
        assert!(!is_election || world.polls == polls, "a new leader fetched renewal windows");
        for (host, domain) in world.fleet.domains.iter().take_while(|_| is_midnight) {
            let Some(certificate) = &domain.certificate else { continue };
            let has_left = world.moved_away.contains(host);
            assert!(has_left || world.now + DAY < certificate.not_after.0, "{host} expires on day {day}");
        }
        world.now += STEP;
    }
    for (host, domain) in world.fleet.domains.iter().filter(|(host, _)| !host.starts_with("signup")) {
        let expected = match &domain.certificate {
            None if world.moved_away.contains(host) => DomainState::WaitingForDns,
            Some(it) if world.moved_away.contains(host) && it.not_after.0 <= world.now => {
                DomainState::Failing
            }
            None | Some(_) => DomainState::Active,
        };
        assert_eq!(world.state(host), expected, "{host}");
    }
    eprintln!("issued {:?}, rate limited {}, polls {}", world.issued, world.rate_limited, world.polls);
    world
}

const USUAL: Scenario =
    Scenario { has_windows: true, is_declared: true, has_fallback: false, outage: (70, 73) };

#[test]
fn no_active_domain_expires_and_no_limit_is_hit() {
    assert_eq!(run(USUAL).rate_limited, 0);
}

#[test]
fn without_renewal_windows_renewals_share_the_budget_and_come_first() {
    assert_eq!(run(Scenario { has_windows: false, ..USUAL }).rate_limited, 0);
}

#[test]
fn an_undeclared_limit_is_learned_from_retry_after() {
    let world = run(Scenario { has_windows: false, is_declared: false, ..USUAL });
    assert!((1..=2 * world.issued[0]).contains(&world.rate_limited), "{}", world.rate_limited);
}

#[test]
fn the_fallback_renews_while_the_first_ca_is_down_for_longer_than_a_certificate_lasts() {
    let world = run(Scenario { has_windows: false, has_fallback: true, outage: (20, 80), ..USUAL });
    assert!(world.issued.iter().all(|count| *count > 0) && world.rate_limited == 0);
}

#[test]
fn after_a_change_of_ca_renewals_still_come_before_a_backlog() {
    let mut world = World::new(Scenario { has_windows: false, ..USUAL }, 1);
    world.add("signups", vec!["early.test".to_owned()]);
    world.issue("early.test", 1);
    world.add("import", (0..500).map(|number| format!("{number}.test")).collect());
    let (mut schedule, mut ledger) = (Schedule::default(), Ledger::new(Default::default()));
    while world.now < LIFETIME + DAY {
        world.work(&mut schedule, &mut ledger);
        assert_eq!(world.state("early.test"), DomainState::Active, "day {}", world.now / DAY);
        world.now += HOUR;
    }
}

#[test]
fn a_domain_that_has_left_is_reported_and_costs_few_orders_until_it_returns() {
    let mut world = World::new(USUAL, 300);
    world.add("signups", vec!["left.test".to_owned()]);
    world.issue("left.test", 0);
    world.moved_away.insert("left.test".into());
    let (mut schedule, mut ledger) = (Schedule::default(), Ledger::new(Default::default()));
    for (day, state, severity) in [
        (28, DomainState::Active, None),
        (33, DomainState::Active, Some(Severity::Warning)),
        (42, DomainState::Active, Some(Severity::Warning)),
        (365, DomainState::Failing, Some(Severity::Warning)),
    ] {
        while world.now < day * DAY {
            world.work(&mut schedule, &mut ledger);
            world.now += HOUR;
        }
        let survey = Survey::new(&world.fleet, &Progress::default(), Timestamp(world.now), |_| true);
        let described = survey.describe("left.test", world.fleet.domains.get("left.test").unwrap()).unwrap();
        assert_eq!(described.state, state.name(), "day {day}");
        assert_eq!(described.reason.contains("found A 192.0.2.1"), severity.is_some(), "day {day}");
        let severities = Vec::from_iter(survey.problems().into_iter().map(|problem| problem.severity));
        assert_eq!(severities, Vec::from_iter(severity.map(Severity::name)), "day {day}");
    }
    let failures = world.fleet.domains.get("left.test").unwrap().order.as_ref().unwrap().failures;
    assert!((20..60).contains(&failures), "{failures}");
    world.moved_away.clear();
    for _ in 0..7 {
        world.work(&mut schedule, &mut ledger);
        world.now += HOUR;
    }
    assert_eq!(world.state("left.test"), DomainState::Active);
}
