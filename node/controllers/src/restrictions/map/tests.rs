use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

const HOUR: u64 = 3_600_000;
const START: Now = Now { monotonic: 0, wall: 1_000 * HOUR };

fn ban(host: usize) -> Key {
    Key::Ban(BanKey { app: None, network: format!("10.0.0.{host}/32").parse().unwrap() })
}

fn send_all(from: &Map, to: &mut Map, now: u64) -> Vec<Key> {
    to.merge(from.missing(to.versions(), None, usize::MAX, now), now)
}

#[test]
fn a_removal_wins_over_what_its_node_has_received_whatever_the_wall_clocks_say() {
    let (mut ahead, mut behind) = (Map::new(1), Map::new(2));
    ahead.write(ban(1), HOUR, Arc::default(), Now { monotonic: 5_000, wall: 9_000 * HOUR });
    behind.merge(ahead.missing(&VersionVector::new(), None, 10, 6_000), 70);
    assert_eq!(behind.get(&ban(1), 70).unwrap().expires, 70 + HOUR - 1_000);
    behind.write(ban(1), 0, Arc::default(), Now { monotonic: 6_000, wall: 0 });
    assert_eq!(send_all(&behind, &mut ahead, 6_000), [ban(1)]);
    assert_eq!(ahead.get(&ban(1), 6_000), None);
}

#[test]
fn a_removal_is_kept_for_as_long_as_the_removed_entry_would_have_lasted() {
    let (mut present, mut absent) = (Map::new(1), Map::new(2));
    present.write(ban(1), 10 * HOUR, Arc::default(), START);
    send_all(&present, &mut absent, 0);
    present.write(ban(1), 0, Arc::default(), START);
    present.forget(9 * HOUR, |_, _| false);
    present.reset_versions();
    assert_eq!(send_all(&absent, &mut present, 9 * HOUR), []);
    assert_eq!(send_all(&present, &mut absent, 9 * HOUR), [ban(1)]);
    present.forget(11 * HOUR, |_, _| false);
    assert_eq!((present.len(), present.by_origin.len()), (0, 0));
}

#[test]
fn only_an_operator_shortens_the_ban_of_an_operator_across_a_partition() {
    let by = |role: AuthorRole| {
        let automatic = role == AuthorRole::Unspecified;
        Arc::new(RestrictionDetails { author_role: role.into(), automatic, ..RestrictionDetails::default() })
    };
    let later = Now { wall: START.wall + 1, ..START };
    for (role, duration, is_removed_first, expected) in [
        (AuthorRole::Deployer, HOUR, false, 9 * HOUR),
        (AuthorRole::Deployer, 0, false, 9 * HOUR),
        (AuthorRole::Unspecified, HOUR, false, 9 * HOUR),
        (AuthorRole::Deployer, 10 * HOUR, false, 10 * HOUR),
        (AuthorRole::Operator, HOUR, false, HOUR),
        (AuthorRole::Deployer, HOUR, true, HOUR),
    ] {
        for first_sender in [0, 1] {
            let mut maps = [Map::new(1), Map::new(2)];
            let [operator, other] = &mut maps;
            operator.write(ban(1), 9 * HOUR, by(AuthorRole::Operator), START);
            if is_removed_first {
                send_all(operator, other, 0);
                other.write(ban(1), 0, by(AuthorRole::Operator), later);
            }
            other.write(ban(1), duration, by(role), later);
            maps.swap(0, first_sender);
            let [first, second] = &mut maps;
            send_all(first, second, 0);
            send_all(second, first, 0);
            let ends = maps.map(|map| map.get(&ban(1), 0).map(|entry| entry.expires));
            assert_eq!(ends, [Some(expected); 2], "{role:?} {duration} {is_removed_first} {first_sender}");
        }
    }
}

#[test]
fn a_full_map_forgets_removed_then_automatic_then_old_bans() {
    let mut map = Map::new(1);
    let automatic = Arc::new(RestrictionDetails { automatic: true, ..RestrictionDetails::default() });
    map.write(Key::Maintenance("web".into()), NEVER, Arc::default(), START);
    map.write(ban(1), HOUR, Arc::default(), START);
    map.write(ban(2), HOUR, Arc::default(), START);
    map.write(ban(3), HOUR, automatic, START);
    map.write(ban(4), 0, Arc::default(), START);
    let ended = [5, 4, 3, 2, 1].map(|max| map.truncate(max, 0));
    assert_eq!(ended, [vec![], vec![], vec![ban(3)], vec![ban(1)], vec![ban(2)]]);
}

#[test]
fn invalid_and_unknown_entries_are_skipped() {
    let entry = |kind: i32, network: &str, counter| RestrictionEntry {
        kind,
        network: network.to_owned(),
        counter,
        remaining_ms: NEVER,
        ..RestrictionEntry::default()
    };
    let entries = vec![
        entry(9, "", 1),
        entry(1, "nonsense", 2),
        entry(2, "", 3),
        entry(1, "10.0.0.1/32", 4),
        entry(1, "10.0.0.2/32", 4),
        entry(1, "10.0.0.3/32", u64::MAX),
    ];
    let mut map = Map::new(1);
    assert_eq!(map.merge(vec![RestrictionRun { origin: 2, after: 0, entries }], 5), [ban(1)]);
    assert_eq!(map.versions()[&2], 4);
}

/// Tests that all nodes converge on the last write of each ban despite message loss, duplicates, partitions and
/// restarts. Setting an environment variable such as `SEED=7` repeats one randomized run.
#[test]
fn nodes_converge_on_the_last_writes_despite_loss_duplicates_partitions_and_restarts() {
    let only = std::env::var("SEED").ok().map(|seed| seed.parse().unwrap());
    only.map_or(0..300, |seed: u64| seed..seed + 1).for_each(simulate);
}

fn simulate(seed: u64) {
    const NODES: usize = 4;
    let mut random = StdRng::seed_from_u64(seed);
    let mut maps: Vec<Map> = (0..NODES).map(|_| Map::new(random.random())).collect();
    let skews: Vec<u64> = (0..NODES).map(|_| random.random_range(0..100 * HOUR)).collect();
    // What each sender last learned of each receiver, which may be out of date.
    let mut known = vec![vec![VersionVector::new(); NODES]; NODES];
    let mut in_flight: Vec<(usize, usize, Vec<RestrictionRun>)> = Vec::new();
    let mut last_writes = BTreeMap::<Key, (Version, bool)>::new();
    let (mut now, mut isolated) = (0, NODES);
    for _ in 0..400 {
        now += random.random_range(0..100);
        let (node, other) = (random.random_range(0..NODES), random.random_range(0..NODES));
        match random.random_range(0..20) {
            0..4 => {
                let key = ban(random.random_range(0..12));
                let duration = [0, 500, 100 * HOUR, NEVER][random.random_range(0..4)];
                let clocks = Now { monotonic: now, wall: now + skews[node] };
                let details = RestrictionDetails { index: duration, ..RestrictionDetails::default() };
                maps[node].write(key.clone(), duration, Arc::new(details), clocks);
                let write = (maps[node].entries[&key].version, duration > HOUR);
                last_writes.entry(key).and_modify(|last| *last = write.max(*last)).or_insert(write);
            }
            4..10 => {
                let origin = random.random_bool(0.5).then_some(maps[node].origin);
                let runs = maps[node].missing(&known[node][other], origin, random.random_range(1..6), now);
                in_flight.push((node, other, runs));
            }
            10..17 if !in_flight.is_empty() => {
                let at = random.random_range(0..in_flight.len());
                let (from, to, runs) =
                    if random.random_bool(0.2) { in_flight[at].clone() } else { in_flight.swap_remove(at) };
                if ![from, to].contains(&isolated) && random.random_bool(0.8) {
                    maps[to].merge(runs, now);
                    if random.random_bool(0.8) {
                        known[from][to] = maps[to].versions().clone();
                    }
                }
            }
            17 => isolated = random.random_range(0..=NODES),
            18 => {
                let mut saved = maps[node].missing(&VersionVector::new(), None, usize::MAX, now);
                let downtime = random.random_range(0..200);
                now += downtime;
                age(&mut saved, downtime);
                maps[node] = Map::new(random.random());
                maps[node].merge(saved, now);
                maps[node].reset_versions();
            }
            _ => drop(maps[node].forget(now, |_, _| false)),
        }
    }
    // The network heals, but only as a ring, so entries must be relayed.
    for step in 0..2 * NODES {
        let (from, to) = (step % NODES, (step + 1) % NODES);
        let runs = maps[from].missing(maps[to].versions(), None, usize::MAX, now);
        maps[to].merge(runs, now);
    }
    now += HOUR;
    let lasting = last_writes.iter().filter(|(_, (_, is_lasting))| *is_lasting);
    let expected: Vec<_> = lasting.map(|(key, (version, _))| (key, *version)).collect();
    for map in &mut maps {
        map.forget(now, |_, _| false);
        let active: Vec<_> = map.active(now).map(|(key, entry)| (key, entry.version)).collect();
        assert_eq!(active, expected, "SEED={seed}");
        assert!(map.active(now).all(|(_, entry)| entry.details.index > HOUR), "SEED={seed}");
        assert_eq!(map.by_origin.len(), map.len(), "SEED={seed}");
    }
}
