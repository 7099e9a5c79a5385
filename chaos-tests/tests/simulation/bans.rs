//! Tests the guarantees that `docs/bans.md` gives for the replication of client bans, on 3 and 9 simulated nodes with
//! skewed wall clocks.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use flotilla_chaos_tests::simulation::{RunSummary, bans::BanFleet, random::Random};
use tokio::time::sleep;

const SIZES: [u64; 2] = [3, 9];
const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// How long simulated nodes may take to agree on the client bans after a network fault has ended. It is the sum of the
/// timeout of a call whose message was lost, the retry delay, and a margin of one second.
const RECOVERY: Duration = Duration::from_millis(3250);

fn client(number: u64) -> IpAddr {
    IpAddr::from([192, 0, 2, u8::try_from(number).unwrap()])
}

async fn assert_banned_everywhere(fleet: &BanFleet, clients: impl IntoIterator<Item = u64>) {
    let expected: Vec<IpAddr> = clients.into_iter().map(client).collect();
    for (node, banned) in fleet.banned().await {
        assert_eq!(banned, expected, "node {node}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_ban_and_its_removal_reach_every_node_within_a_second_while_one_is_dead_and_one_silent() {
    for size in SIZES.map(|size| size + 2) {
        let mut fleet = BanFleet::start(size, size);
        fleet.kill(size);
        fleet.kill(size - 1);
        fleet.state().cut_links = (1..size).map(|id| [id, size]).collect();
        for id in 1..=size - 2 {
            fleet.node(id).ban(client(id), DAY).await;
            sleep(SECOND).await;
            assert_banned_everywhere(&fleet, [id]).await;
            fleet.node(id % (size - 2) + 1).ban(client(id), Duration::ZERO).await;
            sleep(SECOND).await;
            assert_banned_everywhere(&fleet, []).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_nodes_relay_a_ban_around_a_broken_link_within_a_second() {
    for size in SIZES {
        let fleet = BanFleet::start(size, size);
        fleet.state().cut_links = (3..=size).map(|id| [1, id]).collect();
        fleet.node(1).ban(client(1), DAY).await;
        sleep(SECOND).await;
        assert_banned_everywhere(&fleet, [1]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_ban_survives_a_restart_of_all_nodes_and_ends_on_time() {
    for size in SIZES {
        let mut fleet = BanFleet::start(size, size);
        fleet.state().full_disks.insert(1);
        fleet.node(1).ban(client(1), SECOND * 20).await;
        sleep(SECOND).await;
        (1..=size).for_each(|id| fleet.kill(id));
        sleep(SECOND * 10).await;
        (1..=size).for_each(|id| fleet.restart(id));
        sleep(SECOND * 8).await;
        assert_banned_everywhere(&fleet, [1]).await;
        sleep(SECOND * 2).await;
        assert_banned_everywhere(&fleet, []).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_down_does_not_bring_back_a_removed_ban() {
    for size in SIZES {
        let mut fleet = BanFleet::start(size, size);
        fleet.node(1).ban(client(1), DAY).await;
        sleep(SECOND).await;
        fleet.kill(1);
        fleet.node(2).ban(client(1), Duration::ZERO).await;
        fleet.node(2).ban(client(2), DAY).await;
        sleep(SECOND * 5).await;
        (1..=size).for_each(|id| fleet.restart(id));
        sleep(SECOND).await;
        assert_banned_everywhere(&fleet, [2]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_send_nothing_without_bans_and_no_ban_that_all_have() {
    let fleet = BanFleet::start(0, 9);
    sleep(SECOND * 5).await;
    assert_eq!(fleet.state().messages, 0);
    fleet.node(1).ban(client(1), DAY).await;
    sleep(SECOND * 2).await;
    let entries = fleet.state().entries;
    sleep(SECOND * 5).await;
    assert_eq!(fleet.state().entries, entries);
}

/// Checks that all nodes have the same bans soon after random faults, and that none is lost.
pub(super) async fn run(seed: u64) -> RunSummary {
    let random = Random::new(seed);
    let size = random.pick(&SIZES);
    let mut fleet = BanFleet::start(seed, size);
    // Each of these clients is banned once. Clients 100 to 102 are banned and unbanned by any node at any time.
    let mut banned = BTreeSet::new();
    for step in 1..=20 {
        let id = random.below(size) + 1;
        let links = (1..=size).flat_map(|low| (low + 1..=size).map(move |high| [low, high]));
        match random.below(4) {
            0 => fleet.restart(id),
            1 => fleet.state().cut_links = links.filter(|_| random.chance(60)).collect(),
            2 => fleet.state().unreliable_percent = random.below(30),
            _ => fleet.state().cut_links.clear(),
        }
        fleet.node(id).ban(client(step), DAY).await;
        fleet.node(id).ban(client(100 + random.below(3)), random.pick(&[Duration::ZERO, DAY])).await;
        banned.insert(step);
        // The node confirms a change once it has saved it.
        sleep(SECOND / 10 + random.duration_up_to(900)).await;
    }
    fleet.state().cut_links.clear();
    fleet.state().unreliable_percent = 0;
    sleep(RECOVERY).await;
    let on_first = fleet.node(1).banned().await;
    banned.extend((100..103).filter(|number| on_first.contains(&client(*number))));
    assert_banned_everywhere(&fleet, banned).await;
    let state = fleet.state();
    RunSummary {
        steps: state.messages,
        writes: 40,
        trace: state.trace.clone().finalize(),
        reached: Default::default(),
    }
}
