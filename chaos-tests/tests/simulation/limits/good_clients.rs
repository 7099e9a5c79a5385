//! The invariant that a client below a rate limit is never rejected, and thus never banned, whatever fails, as long as
//! its node reaches a majority.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use flotilla_chaos_tests::simulation::{limits::LimitFleet, random::Random};
use flotilla_spec::Rate;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{MILLISECOND, SECOND, SETTLE, faults, per_second, simulate};

/// A client that keeps its own token bucket, and stays one token and 2 % below the limit.
struct Client {
    address: IpAddr,
    full_at: Instant,
    is_active: bool,
}

#[test]
fn a_client_below_the_limit_is_never_rejected() {
    for seed in crate::seeds_or(0..24) {
        simulate(seed, check);
    }
}

#[test]
fn a_client_is_not_rejected_when_a_process_stalls_before_its_first_report() {
    simulate(876_335_624, check);
}

async fn check(seed: u64) {
    let random = Random::new(seed);
    let (requests, burst) = random.pick(&[(2, 20), (20, 5), (20, 3), (100, 100), (400, 400)]);
    let (ban_for, sends_headers) = (SECOND * u32::from(random.chance(50)), random.chance(30));
    let rate = Rate { ban_for, headers: sends_headers, ..per_second(requests, burst) };
    let mut fleet = LimitFleet::start(seed, random.pick(&[3, 5]), rate, 1).await;
    let client = |is_active| Client { address: fleet.clients.next(), full_at: Instant::now(), is_active };
    let (mut clients, mut sent) = ([true; 3].map(client), JoinSet::new());
    let (interval, start) = (SECOND * 102 / 100 / requests, Instant::now());
    let (mut old_processes, mut joining, mut last_minority) = (Vec::new(), None, BTreeMap::new());
    for _ in 0..14 {
        let size = fleet.running().len() as u64;
        let (id, other) = (random.below(size) + 1, random.below(size) + 1);
        let fault = random.below(9);
        println!("{:?}: fault {fault} of node {id}", start.elapsed());
        match fault {
            0 => fleet.start_node(id),
            1 => old_processes.push(fleet.upgrade(id)),
            2 => joining = Some(fleet.add_member()),
            3 | 4 => {
                let until =
                    Instant::now() + MILLISECOND * 500 + random.duration_up_to(random.pick(&[100, 3000]));
                fleet.network.state().stalls.insert(id, until);
            }
            5 => fleet.network.state().blocked = [[id, other]].into(),
            6 => _ = fleet.network.state().delays.insert(id, random.duration_up_to(random.pick(&[20, 300]))),
            7 => fleet.network.state().isolated = [id].into(),
            _ => faults::heal(&fleet),
        }
        clients[0].is_active = random.chance(50);
        for step in 0..500 {
            joining.take_if(|_| step == 400).into_iter().for_each(|id| fleet.start_node(id));
            sleep(MILLISECOND * 5).await;
            for client in &mut clients {
                while client.full_at <= Instant::now() + interval * (burst - 2) && client.is_active {
                    client.full_at = client.full_at.max(Instant::now()) + interval;
                    let id = random.below(size) + 1;
                    let (node, network, address) = (fleet.node(id), fleet.network.clone(), client.address);
                    let at = start.elapsed();
                    sent.spawn(async move { (network.run_on(id, node.rate.allows(address)).await, id, at) });
                }
            }
            while let Some(result) = sent.try_join_next() {
                let (is_allowed, id, at) = result.unwrap();
                let is_excused = last_minority.get(&id).is_some_and(|seen: &Duration| at < *seen + SETTLE);
                assert!(
                    is_allowed || is_excused,
                    "{requests}/s, burst {burst}: node {id} rejected at {at:?}"
                );
            }
            for id in
                (1..=size).filter(|id| !reaches_majority(&fleet, *id, size + u64::from(joining.is_some())))
            {
                last_minority.insert(id, start.elapsed());
            }
        }
    }
}

/// Whether a node gets timely responses from at least half of the members, including itself.
fn reaches_majority(fleet: &LimitFleet, from: u64, members: u64) -> bool {
    let (running, network) = (fleet.running(), fleet.network.state());
    let delay = |id: u64| network.delays.get(&id).copied().unwrap_or_default();
    let responds = |to: &&u64| {
        network.isolated.contains(&from) == network.isolated.contains(to)
            && !network.blocked.contains(&[from, **to])
            && network.stalls.get(to).is_none_or(|until| *until <= Instant::now())
            && delay(from) + delay(**to) < MILLISECOND * 245
    };
    (running.iter().filter(|to| **to != from).filter(responds).count() as u64 + 1) * 2 >= members
}
