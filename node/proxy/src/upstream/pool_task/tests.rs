//! Drives a pool's state without its task. The tests never yield, so no lookup or check runs.

use std::net::IpAddr;

use flotilla_rules::model::{PoolSettings, StickyCookieConfig, StickyKey, TransportProtocol};
use flotilla_spec::ResolveMode;
use tokio_util::task::TaskTracker;

use super::*;
use crate::upstream::{
    Exclusions, PoolServices,
    health::CheckError,
    life_cycle::{Answer, Report},
    resolve::{ResolvedAddress, Resolver, SrvData},
};

const BACKUP: u16 = 9;
const TARGETS: [&str; 2] = ["custom:test:web", "srv:_http._tcp.test"];

fn address(port: u16) -> NamedAddress {
    NamedAddress { address: SocketAddr::from(([127, 0, 0, 1], port)).into(), name: None }
}

fn with_backup(target: &str) -> PoolTask {
    let mut config = PoolSettings::new([target.to_owned(), address(BACKUP).to_string()]);
    config.targets[1].backup = true;
    let context = PoolContext { app: "app", pool: "default", zone: None, workers: 1 };
    let upstream = Upstream::start_with(
        PoolServices::new(Resolver::system()),
        &config,
        None,
        TransportProtocol::Tcp,
        Exclusions::default(),
        &Arc::default(),
        None,
        context,
        None,
        &TaskTracker::new(),
        CancellationToken::new(),
        Arc::new(|_| ()),
    );
    let mut task = PoolTask::new(upstream, context, &config, None, None);
    task.record_health(&address(BACKUP), Ok(None), 1);
    task
}

/// Lists ports with their priorities, passes the checks of some, and returns those that get traffic.
fn step(task: &mut PoolTask, listed: &[(u16, u16)], passing: &[u16]) -> Vec<u16> {
    let resolved = |&(port, priority): &(u16, u16)| ResolvedAddress {
        host: port,
        service: Some(SrvData { priority, weight: 1, port }),
        ..IpAddr::from([127, 0, 0, 1]).into()
    };
    let answer = Answer { addresses: listed.iter().map(resolved).collect(), ..Answer::default() };
    task.targets[0].source.as_ref().unwrap().0.report(Report::Found {
        answer,
        problem: None,
        keep_for: None,
    });
    task.apply_weights();
    for port in passing {
        task.record_health(&address(*port), Ok(None), 1);
    }
    task.settle_targets();
    task.publish();
    let set = task.upstream.set.load();
    set.available.iter().map(|index| set.endpoints[*index as usize].address.inet().unwrap().port()).collect()
}

#[tokio::test]
async fn no_order_of_changes_and_passed_checks_moves_clients_to_a_lower_rank() {
    let listing = |number: u16| {
        let priorities = [1, 3, 9].map(|digit| number / digit % 3);
        Vec::from_iter((1..).zip(priorities).filter(|(_, priority)| *priority < 2))
    };
    let listings: Vec<Vec<(u16, u16)>> =
        (0..27).map(listing).filter(|all| all.iter().any(|one| one.1 == 0)).collect();
    for (target, drained) in TARGETS.into_iter().flat_map(|one| [(one, None), (one, Some(8))]) {
        let task = &mut with_backup(target);
        let addresses = drained.iter().map(|port| address(*port).to_string()).collect();
        task.upstream.overrides.store(Arc::new(TargetOverrides { drained: addresses, ..Default::default() }));
        let step = |task: &mut PoolTask, listed: &[(u16, u16)], passing: &[u16]| {
            let listed = [listed, drained.map(|port| (port, 0)).as_slice()].concat();
            step(task, &listed, &[passing, drained.as_slice()].concat())
        };
        for (first, second) in listings.iter().flat_map(|one| listings.iter().map(move |other| (one, other)))
        {
            for passing in [&[][..], &[2], &[3], &[2, 3]] {
                step(task, &[(1, 0)], &[1]);
                for (listed, passing) in [(first, passing), (second, &[][..])] {
                    let chosen = step(task, listed, passing);
                    let is_best =
                        !chosen.is_empty() && chosen.iter().all(|port| listed.contains(&(*port, 0)));
                    assert!(is_best, "{target}: {first:?} {passing:?} {second:?}: {chosen:?}");
                }
            }
        }
        step(task, &[(1, 0)], &[1]);
        step(task, &[(1, 1)], &[]);
        assert!(!step(task, &[(1, 1), (2, 0)], &[]).contains(&2), "it replaces nothing");
    }
}

#[tokio::test]
async fn a_passed_check_ends_an_ejection_only_after_a_restart() {
    for (error, is_ejected) in [(CheckError::refused(), false), ("status 500".to_owned().into(), true)] {
        let task = &mut with_backup("127.0.0.1:1");
        task.record_health(&address(1), Ok(None), 1);
        assert!(task.eject(&[address(1)], Instant::now()));
        task.record_health(&address(1), Err(error.clone()), 3);
        task.record_health(&address(1), Ok(None), 1);
        task.evaluate_outcomes();
        assert_eq!(task.has_ejected, is_ejected, "{error:?}");
    }
}

#[tokio::test]
async fn sessions_are_closed_only_once_their_endpoint_is_published_as_down() {
    let (task, sessions) = (&mut with_backup("127.0.0.1:1"), Arc::<CancellationToken>::default());
    task.endpoints.get_mut(&address(1)).unwrap().session_token = Some(Arc::clone(&sessions));
    task.record_health(&address(1), Err(CheckError::refused()), 1);
    assert!(!sessions.is_cancelled(), "queued sessions would take their place");
    task.publish();
    assert!(sessions.is_cancelled());
}

#[tokio::test]
async fn a_stale_endpoint_is_checked_often_and_withdrawn_from_the_pools_that_use_the_closed_port() {
    for (target, port) in TARGETS.into_iter().flat_map(|one| [(one, None), (one, Some(7))]) {
        let task = &mut with_backup(target);
        let context = PoolContext { app: "other", pool: "default", zone: None, workers: 1 };
        let other = &mut PoolTask::new(Arc::clone(&task.upstream), context, &task.config, None, None);
        (task.check.port, task.config.check.port) = (port, port);
        step(task, &[(1, 0)], &[1]);
        task.targets[0].source.as_ref().unwrap().0.report(Report::Failed(String::new()));
        task.update_targets();
        assert!(task.rounds.next_at(task.check.interval).is_some(), "{target}");
        task.record_extra_check(&address(1), Err(CheckError::refused()));
        let kept = [task, other].map(|pool| {
            pool.update_targets();
            pool.endpoints.contains_key(&address(1))
        });
        assert_eq!(kept, [false, port.is_some()], "{target}");
    }
}

#[tokio::test]
async fn an_endpoint_that_has_refused_a_client_is_withdrawn_once_its_source_is_overdue() {
    for target in TARGETS {
        let task = &mut with_backup(target);
        step(task, &[(1, 0)], &[1]);
        task.record_client_failures(&[address(1).inet().unwrap()]);
        for (report, is_kept) in [(Report::Overdue, false), (Report::Responsive, true)] {
            task.targets[0].source.as_ref().unwrap().0.report(report);
            task.update_targets();
            assert_eq!(task.endpoints.contains_key(&address(1)), is_kept, "{target}");
        }
    }
}

#[tokio::test]
async fn a_backup_keeps_its_sticky_sessions_only_while_no_primary_is_available() {
    let task = &mut with_backup("127.0.0.1:1");
    let cookie = flotilla_spec::StickyCookie::new("srv");
    task.config.sticky_cookie = Some(StickyCookieConfig { cookie, key: StickyKey::default() });
    for primary in [Err("status 503".to_owned().into()), Ok(None)] {
        task.record_health(&address(1), primary.clone(), 1);
        task.publish();
        let kept = Vec::from_iter(task.upstream.set.load().endpoints.iter().map(|one| one.keeps_sessions));
        assert_eq!(kept, [primary.is_ok(), primary.is_err()]);
    }
}

#[tokio::test]
async fn a_drain_ends_sticky_sessions_and_a_weight_of_zero_does_not() {
    for (target, name) in [(TARGETS[0], TARGETS[0]), (TARGETS[0], "127.0.0.1:1")] {
        let task = &mut with_backup(target);
        let cookie = flotilla_spec::StickyCookie::new("srv");
        task.config.sticky_cookie = Some(StickyCookieConfig { cookie, key: StickyKey::default() });
        let unweighted = TargetOverrides { weights: [(name.to_owned(), 0)].into(), ..Default::default() };
        let drained = TargetOverrides { drained: [name.to_owned()].into(), ..Default::default() };
        for (overrides, keeps_sessions) in [(unweighted, true), (drained, false)] {
            task.upstream.overrides.store(Arc::new(overrides));
            assert!(!step(task, &[(1, 0)], &[1]).contains(&1));
            assert_eq!(task.upstream.set.load().endpoints[0].keeps_sessions, keeps_sessions, "{name}");
        }
    }
}

#[tokio::test]
async fn a_host_has_one_identity_in_the_pools_of_its_ports() {
    let identities = |pool: &str, port: u16| {
        let task = &mut with_backup(&address(port).to_string());
        task.pool = pool.to_owned();
        task.record_health(&address(port), Ok(None), 1);
        task.publish();
        Vec::from_iter(task.upstream.set.load().endpoints.iter().map(crate::upstream::Endpoint::identity))
    };
    let of_first = identities("port-21", 21);
    assert_eq!(of_first, identities("port-22", 22));
    assert_ne!(of_first[0], of_first[1]);
    assert_ne!(identities("default", 21), identities("default", 22));
}

#[tokio::test]
async fn every_mode_finds_the_best_server_that_is_up_after_any_failures() {
    let modes = [ResolveMode::All, ResolveMode::First];
    for (target, mode) in TARGETS.into_iter().flat_map(|one| modes.map(|mode| (one, mode))) {
        for priorities in [[0, 0, 0], [0, 0, 1], [1, 0, 1], [0, 1, 2]] {
            let (task, listed) = (&mut with_backup(target), Vec::from_iter((1..=3_u16).zip(priorities)));
            (task.config.resolve.mode, task.check.fall, task.config.balance.panic_threshold) =
                (mode, 1, None);
            task.targets.pop();
            for up in (0..64_u16).flat_map(|pair| [pair / 8, pair % 8]) {
                let (is_up, mut chosen) = (|port: u16| up & (1 << (port - 1)) != 0, Vec::new());
                for port in (1..=3).cycle().take(12) {
                    task.record_health(
                        &address(port),
                        is_up(port).then_some(None).ok_or_else(|| String::new().into()),
                        1,
                    );
                    chosen = step(task, &listed, &[]);
                }
                let working = || listed.iter().filter(|one| is_up(one.0));
                let best = Vec::from_iter(
                    working().filter(|one| working().all(|other| one.1 <= other.1)).map(|one| one.0),
                );
                let count = if mode == ResolveMode::All { best.len() } else { best.len().min(1) };
                let is_right = chosen.len() == count && chosen.iter().all(|port| best.contains(port));
                assert!(is_right, "{target} {mode:?} {listed:?} {up:03b}: {chosen:?}");
            }
        }
    }
}
