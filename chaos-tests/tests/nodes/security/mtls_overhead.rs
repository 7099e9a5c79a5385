//! Measures the overhead of mTLS between nodes.

use flotilla_chaos_tests::{
    client::propose_rejected_change,
    process::{NodeSettings, TestFleet},
};

use crate::PROGRAM;

/// Measures how many changes to the cluster state are committed per second with `callers` concurrent API clients. Each
/// change is a Raft log entry replicated to three nodes.
async fn changes_per_second(fleet: &TestFleet, callers: usize) -> f64 {
    const CHANGES_PER_CALLER: usize = 200;
    let leader = fleet.leader().await;
    let started = tokio::time::Instant::now();
    let call = async || {
        let mut client = fleet.node(leader).client().await.unwrap();
        for _ in 0..CHANGES_PER_CALLER {
            propose_rejected_change(&mut client).await;
        }
    };
    futures_util::future::join_all((0..callers).map(|_| call())).await;
    f64::from(u32::try_from(callers * CHANGES_PER_CALLER).unwrap()) / started.elapsed().as_secs_f64()
}

#[tokio::test]
#[ignore = "a measurement"]
async fn manual_what_a_change_costs_with_mtls() {
    let secured = TestFleet::start(PROGRAM, 3).await;
    let mut insecure = TestFleet::empty(PROGRAM);
    for _ in 0..3 {
        insecure.add(NodeSettings::default()).await;
    }
    insecure.cli_at(0, ["cluster", "init", "--insecure"]).await.assert_exit(0);
    insecure.join(1, 0).await;
    insecure.join(2, 0).await;
    insecure.wait_until_settled().await;
    for callers in [1, 16] {
        let mut ratios = Vec::new();
        for _ in 0..7 {
            let (secured, insecure) =
                (changes_per_second(&secured, callers).await, changes_per_second(&insecure, callers).await);
            eprintln!("{callers} callers: mTLS {secured:.0}/s, insecure {insecure:.0}/s");
            ratios.push(secured / insecure);
        }
        ratios.sort_by(f64::total_cmp);
        eprintln!("{callers} callers: mTLS / insecure = {:.2}, median of {}", ratios[3], ratios.len());
    }
}
