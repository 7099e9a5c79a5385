//! What TLS between the nodes costs.

use flotilla_api::v1::RemoveBalancerRequest;
use flotilla_chaos_tests::process::{NodeSettings, TestFleet};

use crate::PROGRAM;

/// Changes per second of one node's fleet with this many callers: each is an entry of the log that three nodes agree on.
async fn changes_per_second(fleet: &TestFleet, callers: usize) -> f64 {
    const EACH: usize = 200;
    let leader = fleet.leader().await;
    let begun = tokio::time::Instant::now();
    let call = async || {
        let mut client = fleet.node(leader).client().await.unwrap();
        for _ in 0..EACH {
            let request =
                RemoveBalancerRequest { name: "none".to_owned(), ..RemoveBalancerRequest::default() };
            client.remove_balancer(request).await.unwrap_err();
        }
    };
    futures_util::future::join_all((0..callers).map(|_| call())).await;
    f64::from(u32::try_from(callers * EACH).unwrap()) / begun.elapsed().as_secs_f64()
}

#[tokio::test]
#[ignore = "a measurement"]
async fn what_a_change_costs_in_a_closed_cluster() {
    let closed = TestFleet::start(PROGRAM, 3).await;
    let mut open = TestFleet::empty(PROGRAM);
    for _ in 0..3 {
        open.add(NodeSettings::default()).await;
    }
    open.cli_at(0, ["cluster", "init", "--open"]).await.exits(0);
    open.join(1, 0).await;
    open.join(2, 0).await;
    open.settled().await;
    for callers in [1, 16] {
        let mut ratios = Vec::new();
        for _ in 0..7 {
            let (closed, open) =
                (changes_per_second(&closed, callers).await, changes_per_second(&open, callers).await);
            eprintln!("{callers} callers: closed {closed:.0}/s, open {open:.0}/s");
            ratios.push(closed / open);
        }
        ratios.sort_by(f64::total_cmp);
        eprintln!("{callers} callers: closed has {:.2} of open, the median of {}", ratios[3], ratios.len());
    }
}
