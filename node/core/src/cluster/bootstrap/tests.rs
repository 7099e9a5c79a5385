use std::cell::RefCell;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

fn ticket(number: u64, address: &str) -> BootstrapTicket {
    BootstrapTicket { number, address: address.to_owned() }
}

#[test]
fn the_lowest_ticket_creates_the_cluster_unless_another_node_has_decided() {
    let me = ticket(5, "n1:1");
    let competing = |number, address| BootstrapReply {
        tickets: vec![ticket(number, address)],
        ..BootstrapReply::default()
    };
    let in_cluster = BootstrapReply { name_matches: Some(true), ..BootstrapReply::default() };
    let check = |replies: &[(&str, Option<BootstrapReply>)],
                 received: &[BootstrapTicket],
                 expected: NextStep| {
        let replies = replies.iter().map(|(address, reply)| ((*address).to_owned(), reply.clone())).collect();
        assert_eq!(decide(&me, &replies, received), expected, "{replies:?}, {received:?}");
    };
    check(&[], &[], NextStep::Create);
    check(&[("n2:1", Some(BootstrapReply::default())), ("n3:1", None)], &[], NextStep::Create);
    check(&[("n2:1", Some(competing(9, "n2:1")))], &[], NextStep::Create);
    check(&[("n2:1", Some(competing(3, "n2:1")))], &[], NextStep::Wait);
    check(&[("n2:1", Some(BootstrapReply { decided: true, ..competing(9, "n2:1") }))], &[], NextStep::Wait);
    let join = NextStep::Join { address: "n3:1".to_owned(), name_matches: true };
    check(&[("n2:1", Some(competing(3, "n2:1"))), ("n3:1", Some(in_cluster))], &[], join);
    // A node that started its own `cluster init` after it replied.
    check(&[("n2:1", Some(BootstrapReply::default()))], &[ticket(3, "n2:1")], NextStep::Wait);
    // A node that is known only through other nodes, or only from its own ticket.
    check(&[("n2:1", Some(competing(9, "n3:1")))], &[], NextStep::Query(["n3:1".to_owned()].into()));
    check(&[], &[ticket(9, "n3:1")], NextStep::Query(["n3:1".to_owned()].into()));
    check(&[("n3:1", None)], &[ticket(9, "n3:1")], NextStep::Wait);
}

/// Checks that exactly one cluster is created when nodes start at random times, with random message delays, and one
/// node is unresponsive for a while.
async fn check_one_cluster_is_created(seed: u64) {
    let random = RefCell::new(StdRng::seed_from_u64(seed));
    let below = |limit: u64| random.borrow_mut().random_range(0..limit);
    let pause = |millis: u64| tokio::time::sleep(Duration::from_millis(millis));
    let count = 2 + seed % 4;
    let nodes: BTreeMap<String, BootstrapElection> =
        (0..count).map(|number| (format!("n{number}:1"), BootstrapElection::default())).collect();
    let created: RefCell<Vec<String>> = RefCell::default();
    let (busy, from) = (format!("n{}:1", below(count)), Instant::now() + Duration::from_millis(below(5_000)));
    let until = from + Duration::from_millis(below(3_000));
    let run = async |address: &String| {
        pause(below(4_000)).await;
        let me = BootstrapTicket { number: below(u64::MAX), address: address.clone() };
        let _guard = nodes[address].register(&me);
        let seeds = nodes.keys().filter(|other| *other != address).cloned().collect();
        let query = async |to: String| {
            pause(below(800)).await;
            let mut reply = nodes[&to].handle_ticket(me.clone());
            reply.name_matches = created.borrow().contains(&to).then_some(true);
            let late = to == busy && (from..until).contains(&Instant::now());
            pause(below(800) + if late { 2_500 } else { 0 }).await;
            Some(reply)
        };
        match run_rounds(&nodes[address], &me, seeds, query).await {
            Decision::Create { .. } => {
                pause(below(1_500)).await;
                created.borrow_mut().push(address.clone());
            }
            Decision::Join { name_matches, .. } => assert!(name_matches),
        }
    };
    let all = join_all(nodes.keys().map(run));
    let ended = tokio::time::timeout(Duration::from_secs(60), all).await;
    assert!(ended.is_ok(), "no node created the cluster with seed {seed}");
    assert_eq!(created.borrow().len(), 1, "with seed {seed}: {created:?}");
}

#[tokio::test(start_paused = true)]
async fn concurrent_inits_create_exactly_one_cluster() {
    for seed in 0..500 {
        check_one_cluster_is_created(seed).await;
    }
}
