use std::cell::RefCell;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

fn lot(number: u64, address: &str) -> Lot {
    Lot { number, address: address.to_owned() }
}

#[test]
fn the_lowest_lot_makes_the_cluster_unless_another_has_decided() {
    let me = lot(5, "n1:1");
    let wants = |number, address| Answer { lots: vec![lot(number, address)], ..Answer::default() };
    let has = Answer { is_namesake: Some(true), ..Answer::default() };
    let check = |answers: &[(&str, Option<Answer>)], heard: &[Lot], expected: Next| {
        let answers =
            answers.iter().map(|(address, answer)| ((*address).to_owned(), answer.clone())).collect();
        assert_eq!(next(&me, &answers, heard), expected, "{answers:?}, {heard:?}");
    };
    check(&[], &[], Next::Make);
    check(&[("n2:1", Some(Answer::default())), ("n3:1", None)], &[], Next::Make);
    check(&[("n2:1", Some(wants(9, "n2:1")))], &[], Next::Make);
    check(&[("n2:1", Some(wants(3, "n2:1")))], &[], Next::Wait);
    check(&[("n2:1", Some(Answer { decided: true, ..wants(9, "n2:1") }))], &[], Next::Wait);
    let join = Next::Join { address: "n3:1".to_owned(), is_namesake: true };
    check(&[("n2:1", Some(wants(3, "n2:1"))), ("n3:1", Some(has))], &[], join);
    // A node that began after it was asked.
    check(&[("n2:1", Some(Answer::default()))], &[lot(3, "n2:1")], Next::Wait);
    // A node that is known only to others, or has only asked.
    check(&[("n2:1", Some(wants(9, "n3:1")))], &[], Next::Ask(["n3:1".to_owned()].into()));
    check(&[], &[lot(9, "n3:1")], Next::Ask(["n3:1".to_owned()].into()));
    check(&[("n3:1", None)], &[lot(9, "n3:1")], Next::Wait);
}

/// Nodes that begin at any moment, whose every message takes its time, and of which one does not answer for a while.
async fn one_cluster_is_made(seed: u64) {
    let random = RefCell::new(StdRng::seed_from_u64(seed));
    let below = |limit: u64| random.borrow_mut().random_range(0..limit);
    let pause = |millis: u64| tokio::time::sleep(Duration::from_millis(millis));
    let count = 2 + seed % 4;
    let nodes: BTreeMap<String, Lots> =
        (0..count).map(|number| (format!("n{number}:1"), Lots::default())).collect();
    let made: RefCell<Vec<String>> = RefCell::default();
    let (busy, from) = (format!("n{}:1", below(count)), Instant::now() + Duration::from_millis(below(5_000)));
    let until = from + Duration::from_millis(below(3_000));
    let run = async |address: &String| {
        pause(below(4_000)).await;
        let me = Lot { number: below(u64::MAX), address: address.clone() };
        let _standing = nodes[address].stand(&me);
        let seeds = nodes.keys().filter(|other| *other != address).cloned().collect();
        let ask = async |to: String| {
            pause(below(800)).await;
            let mut answer = nodes[&to].answer(me.clone());
            answer.is_namesake = made.borrow().contains(&to).then_some(true);
            let late = to == busy && (from..until).contains(&Instant::now());
            pause(below(800) + if late { 2_500 } else { 0 }).await;
            Some(answer)
        };
        match settle(&nodes[address], &me, seeds, ask).await {
            Settled::Here { .. } => {
                pause(below(1_500)).await;
                made.borrow_mut().push(address.clone());
            }
            Settled::There { is_namesake, .. } => assert!(is_namesake),
        }
    };
    let all = join_all(nodes.keys().map(run));
    let ended = tokio::time::timeout(Duration::from_secs(60), all).await;
    assert!(ended.is_ok(), "nobody makes the cluster with seed {seed}");
    assert_eq!(made.borrow().len(), 1, "with seed {seed}: {made:?}");
}

#[tokio::test(start_paused = true)]
async fn nodes_that_begin_together_make_one_cluster() {
    for seed in 0..500 {
        one_cluster_is_made(seed).await;
    }
}
